"""Just enough of ZooKeeper's protocol to read and write nodes as another program would."""

import socket
import struct

CREATE, GET, SET, CHILDREN = 1, 4, 5, 8


def counted(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


class Nodes:
    def __init__(self, port: int) -> None:
        self.port = port

    def ask(self, operation: int, path: str, rest: bytes) -> bytes | None:
        """Makes one request in a session of its own, and returns None if it fails."""
        hello = struct.pack(">iqiq", 0, 0, 10_000, 0) + counted(bytes(16))
        with socket.create_connection(("127.0.0.1", self.port), 30) as link, link.makefile("rb") as answers:
            for request in (hello, struct.pack(">ii", 1, operation) + counted(path.encode()) + rest):
                link.sendall(counted(request))
                answer = answers.read(int.from_bytes(answers.read(4), "big"))
        return answer[16:] if answer[12:16] == bytes(4) else None

    def get(self, path: str) -> bytes | None:
        answer = self.ask(GET, path, b"\0")
        return answer and answer[4 : 4 + int.from_bytes(answer[:4], "big", signed=True)]

    def count_children(self, path: str) -> int:
        return int.from_bytes((self.ask(CHILDREN, path, b"\0") or b"")[:4], "big")

    def put(self, path: str, value: bytes) -> None:
        anyone = struct.pack(">ii", 1, 31) + counted(b"world") + counted(b"anyone")
        parts = path.split("/")
        for end in range(2, len(parts) + 1):
            self.ask(CREATE, "/".join(parts[:end]), counted(b"") + anyone + bytes(4))
        assert self.ask(SET, path, counted(value) + struct.pack(">i", -1))
