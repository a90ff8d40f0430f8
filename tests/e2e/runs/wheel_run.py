"""Installs the Python wheel outside the checkout, and measures how soon its servers are ready: cargo xtask wheel"""

import argparse
import os
import pathlib
import statistics
import subprocess
import sys
import sysconfig
import tempfile

from hulse import BINARY

TIMED_FIXTURE = """
import time, pytest

@pytest.mark.parametrize("repeat", range(20))
def test_start(request, repeat):
    began = time.monotonic()
    request.getfixturevalue("hulse_server")
    with open("milliseconds", "a") as file:
        print((time.monotonic() - began) * 1000, file=file)
"""

# All servers run at the same moment, and each has only its own message.
PARALLEL = """
import concurrent.futures, threading, time, hulse, pulsar

everyone, began = threading.Barrier(20, timeout=240), time.monotonic()

def use(number):
    with hulse.standalone(timeout=240) as server:
        everyone.wait()
        ready = time.monotonic() - began
        client = pulsar.Client(server.pulsar_url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        consumer = client.subscribe("t", "s")
        client.create_producer("t").send(b"%d" % number)
        assert consumer.receive(60_000).data() == b"%d" % number
        client.close()
        return ready

with concurrent.futures.ThreadPoolExecutor(20) as threads:
    print(f"20 servers in parallel are ready after {min(threads.map(use, range(20))) * 1000:.0f} ms")
"""


class Installation:
    """A virtual environment with the wheel and the tests' clients. Nothing else is on its PATH."""

    def __init__(self, folder: pathlib.Path, binary: str = BINARY) -> None:
        package = [os.environ["HULSE_XTASK"], "package", "--only-wheel", "--binary", binary, "--out", folder]
        subprocess.run(package, check=True)
        (self.wheel,) = folder.glob("*.whl")
        self.folder, self.temporary, programs = folder, folder / "tmp", folder / "venv/bin"
        self.temporary.mkdir()
        self.variables = {"PATH": str(programs), "TMPDIR": str(self.temporary)}
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", programs.parent], check=True)
        (packages,) = folder.glob("venv/lib/*/site-packages")
        (packages / "clients.pth").write_text(sysconfig.get_path("purelib"))
        self.run("python", "-m", "pip", "install", "--no-index", "--disable-pip-version-check", str(self.wheel))

    def run(self, *command: str, **variables: str) -> str:
        done = subprocess.run(
            command, cwd=self.folder, env=self.variables | variables, capture_output=True, text=True, timeout=600
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def pytest(self, source: str, **variables: str) -> str:
        (self.folder / "test_user.py").write_text(source)
        return self.run("python", "-m", "pytest", "-W", "error", "test_user.py", **variables)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        installed = Installation(pathlib.Path(folder))
        # Otherwise the first server's fsync would wait for the files of the installation.
        os.sync()
        installed.pytest(TIMED_FIXTURE)
        times = [float(line) for line in (installed.folder / "milliseconds").read_text().split()]
        print(f"the fixture is ready after {statistics.median(times):.0f} ms (median), at most {max(times):.0f} ms")
        print(installed.run("python", "-c", PARALLEL), end="")
    assert max(times) <= 200, "the fixture must be ready within 200 ms"


if __name__ == "__main__":
    main()
