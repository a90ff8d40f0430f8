"""What the tests and the long run of SQL share: starting the program, and publishing with any schema and time."""

import contextlib
import json
import os
import pathlib
import socket
import struct
import subprocess
import time

import wire
from hulse import BINARY, free_port, until
from wasm_support import BUILD
from wire import field

TOPICS = "/admin/v2/persistent/public/default"


def environment(profile="debug"):
    """With it, `hulse` finds `hulse-sql`, unless one is beside it."""
    return os.environ | {"PATH": f"{BUILD / profile}{os.pathsep}{os.environ['PATH']}"}


def command(server, *arguments, priority=("--normal-priority",)):
    """With the default priority of queries, the tests that run beside them would leave them no time."""
    cluster = ["--url", server.url, "--admin-url", server.web]
    return [os.path.abspath(BINARY), "sql", *cluster, *priority, *map(str, arguments)]


def shell(server, *arguments, **options):
    """Runs `hulse sql` to its end."""
    return subprocess.run(
        command(server, *arguments), env=environment(), capture_output=True, timeout=300, check=False, **options
    )


class SqlServer:
    """One `hulse sql serve` on a free port."""

    def __init__(self, server, folder, *arguments, port=None):
        self.port, self.folder = port or free_port(), pathlib.Path(folder)
        self.folder.mkdir(exist_ok=True)
        self.log = self.folder.with_suffix(".log")
        with open(self.log, "wb") as log:
            line = command(server, "serve", "--port", self.port, *arguments)
            self.process = subprocess.Popen(line, env=environment(), cwd=self.folder, stderr=log)
        until(self.listens, 120, "the SQL server")

    def listens(self):
        assert self.process.poll() is None, self.log.read_text()
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
            return True
        return False

    def connect(self, **options):
        import psycopg

        defaults = {"host": "127.0.0.1", "port": self.port, "user": "u", "dbname": "pulsar", "autocommit": True}
        return psycopg.connect(**defaults | options)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        assert self.process.wait(30) == 0
        assert "panicked" not in self.log.read_text()


def record(**fields):
    """An Avro schema. A field is its type, or a dictionary with `type` and more."""
    whole = [{"name": name} | (of if "default" in of else {"type": of}) for name, of in fields.items()]
    return {"type": "record", "name": "R", "fields": whole}


def upload(server, topic, kind, definition):
    """Returns the version of the schema."""
    body = {"type": kind, "schema": json.dumps(definition) if definition else "", "properties": {}}
    path = f"/admin/v2/schemas/public/default/{topic}/schema"
    status, answer = server.call("POST", path, body)
    assert status in (200, 202), answer
    return server.get(path)["version"]


def batch(messages):
    """The payload of an entry. A message is its payload, or a key and its payload."""
    parts = []
    for message in messages:
        key, payload = message if isinstance(message, tuple) else (None, message)
        metadata = (b"" if key is None else field(2, key)) + field(3, len(payload))
        parts += [struct.pack(">I", len(metadata)), metadata, payload]
    return b"".join(parts)


class Producer:
    """Publishes to one partition, with the schema version and the publish time that the caller chooses."""

    def __init__(self, server, topic):
        self.topic, self.sequence = f"persistent://public/default/{topic}", 0
        assert server.get(f"/lookup/v2/topic/persistent/public/default/{topic}")
        self.connection = wire.Connection(server.port, timeout=120)
        kind, answer = wire.create_producer(self.connection, self.topic)
        assert kind == wire.PRODUCER_SUCCESS, answer

    def send(self, messages, **options):
        self.send_entry(batch(messages), len(messages), **options)
        self.receipt()

    def send_entry(self, payload, count=None, version=None, at=None, metadata=b"", within=b""):
        metadata += field(1, "wire") + field(2, self.sequence) + field(3, int(1000 * (at or time.time())))
        metadata += b"" if count is None else field(11, count)
        metadata += b"" if version is None else field(16, struct.pack(">Q", version))
        send = field(1, 1) + field(2, self.sequence) + field(3, count or 1) + within
        message = field(1, wire.SEND) + field(wire.SEND, send)
        head = struct.pack(">I", len(message)) + message + struct.pack(">I", len(metadata)) + metadata
        self.connection.socket.sendall(struct.pack(">I", len(head) + len(payload)) + head + payload)
        self.sequence += count or 1

    def receipt(self):
        kind, answer, _ = self.connection.read()
        assert kind == wire.SEND_RECEIPT, answer

    def close(self):
        self.connection.close()


def avro_long(number):
    return wire.varint(number << 1 ^ number >> 63)


def avro_text(text):
    return avro_long(len(text.encode())) + text.encode()
