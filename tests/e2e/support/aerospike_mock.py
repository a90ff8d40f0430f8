"""A mock of one Aerospike node, as far as a client needs it to log in and to read, write and delete records."""

import base64
import contextlib
import socket
import socketserver
import struct
import threading

INFO, ADMIN, RECORD = 1, 2, 3
NOT_FOUND, TOO_BIG, NO_NAMESPACE, INVALID_USER, NOT_AUTHENTICATED = 2, 13, 20, 60, 80
NAMESPACE, USER, TOKEN = "test", b"hulse", b"session"
MAX_RECORD_BYTES = 4096
FACTS = {
    "node": "BB9000000000001",
    "cluster-name": "null",
    "build": "7.1.0.0",
    "partition-generation": "1",
    "peers-generation": "1",
    "peers-clear-std": "1,3000,[]",
    # This node owns all 4096 partitions.
    "replicas": f"{NAMESPACE}:0,1,{base64.b64encode(bytes([255]) * 512).decode()}",
}


def parts(data: bytes, count: int) -> tuple[list[bytes], bytes]:
    """Splits off `count` fields or operations, each of which begins with its size."""
    found = []
    for _ in range(count):
        end = 4 + int.from_bytes(data[:4], "big")
        found.append(data[4:end])
        data = data[end:]
    return found, data


class Connection(socketserver.StreamRequestHandler):
    server: Node
    is_authenticated = False

    def handle(self) -> None:
        self.server.sockets.append(self.connection)
        answers = {INFO: self.info, ADMIN: self.log_in, RECORD: self.change}
        with contextlib.suppress(OSError):
            while len(head := self.rfile.read(8)) == 8:
                answer = answers[head[1]](self.rfile.read(int.from_bytes(head[2:], "big")))
                self.wfile.write(bytes([2, head[1]]) + len(answer).to_bytes(6, "big") + answer)

    def info(self, request: bytes) -> bytes:
        return "".join(f"{name}\t{FACTS.get(name, '')}\n" for name in request.decode().split()).encode()

    def log_in(self, request: bytes) -> bytes:
        fields = {field[0]: field[1:] for field in parts(request[16:], request[3])[0]}
        # The credential is a bcrypt hash, which is not checked.
        self.is_authenticated = fields.get(0) == USER and (fields.get(5) == TOKEN or fields.get(3, b"")[:2] == b"$2")
        if not self.is_authenticated:
            return bytes([0, INVALID_USER]) + bytes(14)
        if 5 in fields:
            return bytes(16)
        return bytes([0, 0, 0, 1]) + bytes(12) + struct.pack(">IB", 1 + len(TOKEN), 5) + TOKEN

    def change(self, request: bytes) -> bytes:
        field_count, operation_count = struct.unpack(">HH", request[18:22])
        found, rest = parts(request[22:], field_count)
        fields = {field[0]: field[1:] for field in found}
        bins = {one[4 : 4 + one[3]].decode(): one[4 + one[3] :] for one in parts(rest, operation_count)[0]}
        key, code = (fields.get(1, b"").decode(), fields[4]), 0
        if self.server.needs_login and not self.is_authenticated:
            code = NOT_AUTHENTICATED
        elif fields[0].decode() != NAMESPACE:
            code = NO_NAMESPACE
        elif len(rest) > MAX_RECORD_BYTES:
            code = TOO_BIG
        elif request[1] & 1:
            return self.read(key)
        elif request[2] & 2:
            code = 0 if self.server.records.pop(key, None) else NOT_FOUND
        else:
            self.server.records[key] = bins
        return bytes([22, 0, 0, 0, 0, code]) + bytes(16)

    def read(self, key: tuple[str, bytes]) -> bytes:
        bins = self.server.records.get(key, {})
        # Each operation is a read (1) of a string (3).
        operations = [bytes([1, 3, 0, len(name)]) + name.encode() + value for name, value in bins.items()]
        head = bytes([22, 0, 0, 0, 0, 0 if bins else NOT_FOUND]) + bytes(14) + struct.pack(">H", len(bins))
        return head + b"".join(struct.pack(">I", len(one)) + one for one in operations)


class Node(socketserver.ThreadingTCPServer):
    """`records` holds the bins by set and key digest."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 256

    def __init__(self, port: int, records: dict[tuple[str, bytes], dict[str, bytes]], needs_login: bool) -> None:
        super().__init__(("127.0.0.1", port), Connection)
        self.records, self.needs_login = records, needs_login
        self.sockets: list[socket.socket] = []
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def kill(self) -> None:
        self.shutdown()
        self.server_close()
        for one in self.sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
