"""Gives a real server wrong clocks, with a preloaded library. It needs Linux and a C compiler."""

import pathlib
import struct
import subprocess
from typing import Any


class ShiftedClocks:
    """The clocks of a server from its next start on. At first they are right."""

    def __init__(self, server: Any, folder: pathlib.Path) -> None:
        library, self.path = folder / "shifted_clocks.so", folder / "shifted_clocks"
        source = pathlib.Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o", library, source, "-ldl"], check=True)
        self.path.touch()
        self.shift()
        command = server.command
        server.command = lambda: ["env", f"LD_PRELOAD={library}", f"SHIFTED_CLOCKS={self.path}", *command()]

    def shift(self, wall: int = 0, monotonic: int = 0) -> None:
        """Sets by how many seconds each clock is ahead."""
        # The server has mapped the file, so it must not become shorter.
        with self.path.open("r+b") as file:
            file.write(struct.pack("=qq", wall, monotonic))
