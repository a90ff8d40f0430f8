"""What the tests and the long run of tiered storage share: a fast client for large messages, and the admin requests."""

import json
import random
import struct
import subprocess
import time

import wire
from hulse import until
from wire import field

NAMESPACE = "/admin/v2/namespaces/public/default"

# Everything is kept, and a ledger leaves its bookies as soon as it is offloaded.
SETTINGS = {
    "defaultRetentionTimeInMinutes": -1,
    "defaultRetentionSizeInMB": -1,
    "managedLedgerOffloadDeletionLagMs": 0,
    "brokerDeleteInactiveTopicsEnabled": "false",
}

NOISE = random.Random(1).randbytes(2 << 20)


def payload(number, size):
    """The message with this number: incompressible, and different from all others."""
    start = number * 7919 % (1 << 20)
    return struct.pack(">Q", number) + NOISE[start : start + size - 8]


def send(connection, body, sequence, metadata=b"", command=b""):
    """Publishes without a checksum, and does not wait for the receipt."""
    metadata = field(1, "wire") + field(2, sequence) + field(3, 1) + metadata
    message = field(1, wire.SEND) + field(wire.SEND, field(1, 1) + field(2, sequence) + command)
    head = struct.pack(">I", len(message)) + message + struct.pack(">I", len(metadata)) + metadata
    connection.socket.sendall(struct.pack(">I", len(head) + len(body)) + head + body)


class Topic:
    def __init__(self, server, name, namespace="public/default"):
        self.server, self.name, self.path = (
            server,
            f"persistent://{namespace}/{name}",
            f"/admin/v2/persistent/{namespace}/{name}",
        )

    def producer(self):
        connection = wire.Connection(self.server.port, timeout=120)
        kind, answer = wire.create_producer(connection, self.name)
        assert kind == wire.PRODUCER_SUCCESS, answer
        return connection

    def publish(self, numbers, size, window=16):
        connection = self.producer()
        for at in range(0, len(numbers), window):
            for number in numbers[at : at + window]:
                send(connection, payload(number, size), number)
            for _ in numbers[at : at + window]:
                kind, answer, _ = connection.read()
                assert kind == wire.SEND_RECEIPT, answer
        connection.close()

    def fill(self, numbers, size, entries=20):
        """Publishes ledgers of so many entries. The last one stays open unless it is full."""
        for at in range(0, len(numbers), entries):
            self.publish(numbers[at : at + entries], size)
            if at + entries <= len(numbers):
                self.unload()

    def bodies(self, permits=64, timeout=120):
        """Yields the payloads from the start, as a reader gets them."""
        connection = wire.Connection(self.server.port, timeout=timeout)
        earliest = field(1, 2**64 - 1) + field(2, 2**64 - 1)
        reader = field(1, self.name) + field(2, f"reader-{random.random()}") + field(3, 0) + field(4, 1) + field(5, 1)
        try:
            connection.command(wire.SUBSCRIBE, reader + field(8, 0) + field(9, earliest) + field(13, 1))
            kind, answer, _ = connection.read()
            assert kind == wire.SUCCESS, answer
            connection.flow(permits)
            while True:
                for _ in range(permits // 2):
                    while (frame := connection.read())[0] != wire.MESSAGE:
                        pass
                    rest = memoryview(frame[2])
                    rest = rest[6:] if rest[:2] == b"\x0e\x01" else rest
                    yield bytes(rest[4 + struct.unpack(">I", rest[:4])[0] :])
                connection.flow(permits // 2)
        finally:
            connection.close()

    def check(self, numbers, size):
        """Reads from the start, and compares every byte."""
        for number, body in zip(numbers, self.bodies(), strict=False):
            if body != payload(number, size):
                raise AssertionError(
                    f"message {number} of {self.name} differs: {len(body)} bytes, starting with {body[:8].hex()}"
                )

    def ledgers(self):
        """The ledgers as the metadata has them."""
        return self.server.get(self.path + "/internal-info")["ledgers"]

    def closed(self):
        return [ledger for ledger in self.ledgers() if ledger.get("entries")]

    def status(self):
        return self.server.get(self.path + "/offload")

    def offload(self):
        """Starts offloading all closed ledgers."""
        assert self.server.call("PUT", self.path + "/offload", {"ledgerId": 2**62, "entryId": 0}) == (204, "")

    def on_bookies(self):
        """The closed ledgers that the bookies still have."""
        return [ledger for ledger in self.closed() if not ledger.get("bookkeeperDeleted")]

    def await_offloaded(self, seconds=60):
        def left():
            # Asking without a pause would slow the server down.
            time.sleep(0.05)
            return len(self.on_bookies())

        until(lambda: left() == 0, seconds, f"{self.name} to leave its bookies", left)

    def unload(self):
        """Closes the current ledger, and forgets what is cached."""
        assert self.server.call("PUT", self.path + "/unload")[0] == 204
        self.server.get(self.path + "/stats")


def command(server, verb, *arguments):
    """The exit code and the output of `hulse admin` or `hulse verify`."""
    done = subprocess.run(
        [server.binary, verb, "--admin-url", server.web, *arguments], capture_output=True, text=True, timeout=900
    )
    return done.returncode, done.stdout + done.stderr


def verify(server, target="public/default"):
    """The exit code and the report."""
    code, text = command(server, "verify", "--output", "json", target)
    assert text.startswith("{"), text
    return code, json.loads(text.splitlines()[0])
