"""`hulse node` as processes. Each has a loopback address to itself, so that all can open the usual ports."""

import base64
import contextlib
import json
import os
import pathlib
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import cluster
from hulse import BINARY, Host, Server, free_port, until

# What nodes may log when one fails or is thawed. The errors need a slow machine.
AFTER_A_FAULT = '"level":"WARN"|(timeout reading|cannot read) topic-level policies'


def host(number: int) -> Any:
    """Tests that run beside each other get different addresses."""
    return Host(f"127.{1 + os.getpid() // 256 % 250}.{os.getpid() % 256}.{1 + number}")


class Node(Server):
    def __init__(self, folder: pathlib.Path, store: str, number: int, *arguments: str, **settings: object) -> None:
        super().__init__(folder, *arguments, host=host(number))
        port, address = free_port(), self.host.address
        self.id = f"{address}:{port}"
        self.settings = {"metadataStoreUrl": store, "bindAddress": address, "bookiePort": port}
        self.settings |= {"diskUsageThreshold": 0.999, "diskUsageWarnThreshold": 0.999}
        self.settings |= {"brokerServicePort": self.port, "webServicePort": self.web_port} | settings

    def command(self, **changed: object) -> list[str]:
        return self.command_line(["node", "--data-dir", self.folder], self.settings | changed)

    def start(self, wait: bool = True) -> Node:
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(self.command(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        if wait:
            until(self.healthy, 120, "the health check")
            self.wait_while_starting()
        return self

    @contextlib.contextmanager
    def without_metadata(self) -> Iterator[None]:
        """Runs only the bookie, for a restore."""
        with subprocess.Popen([*self.command(), "--without-metadata"], stdout=subprocess.PIPE) as bookie:
            try:
                assert bookie.stdout and bookie.stdout.readline()
                yield
            finally:
                bookie.kill()


class Nodes:
    """A metadata store, and the nodes that use it."""

    def __init__(self, folder: pathlib.Path, server: Any) -> None:
        self.folder, self.server = folder, server
        self.all: list[Node] = []

    def fill_etcd(self) -> None:
        """Writes the keys of a golden directory, from its file `etcd.json`."""
        for key, value, version in json.loads((self.folder / "etcd.json").read_text()):
            url, body = f"http://127.0.0.1:{self.server.port}/v3/kv/put", json.dumps({"key": key, "value": value})
            # Counters are the versions of keys.
            for _ in range(version):
                urllib.request.urlopen(url, body.encode(), timeout=120).close()

    def etcd(self, verb: str, **fields: bytes) -> Any:
        body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()}).encode()
        with urllib.request.urlopen(f"http://127.0.0.1:{self.server.port}/v3/kv/{verb}", body, timeout=120) as answer:
            return json.load(answer)

    def stored(self, key: bytes) -> bytes | None:
        """The value of a key in etcd."""
        found = self.etcd("range", key=key).get("kvs")
        return base64.b64decode(found[0].get("value", "")) if found else None

    def add(self, *arguments: str, **settings: object) -> Node:
        """Returns a node that is not started yet."""
        number = len(self.all)
        self.all.append(Node(self.folder / f"node{number}", self.server.store, number, *arguments, **settings))
        return self.all[-1]

    def start(self, count: int, *arguments: str, **settings: object) -> list[Node]:
        """Starts nodes at the same time."""
        started = [self.add(*arguments, **settings).start(wait=False) for _ in range(count)]
        until(lambda: all(node.healthy() for node in started), 120, "the health checks")
        return started

    def command(self, *words: str) -> list[str]:
        return [BINARY, "node", *words, f"--set=metadataStoreUrl={self.server.store}"]

    def run(self, *words: str) -> str:
        done = subprocess.run(self.command(*words), capture_output=True, text=True, timeout=240)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def announce(self, pattern: str) -> None:
        for node in self.all:
            node.announce(pattern)


def refusal(command: list[str]) -> str:
    """What a command says that must fail."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stderr


@contextlib.contextmanager
def running_nodes(folder: pathlib.Path, store: Callable[[pathlib.Path], Any] = cluster.etcd) -> Iterator[Nodes]:
    """At the end every process is killed. A warning or error that the test has not announced fails it."""
    nodes = Nodes(folder, store(folder / "store"))
    try:
        yield nodes
        assert not (lines := [line for node in nodes.all if node.process for line in node.unannounced()]), lines
    finally:
        for node in nodes.all:
            if node.process:
                node.kill9()
        nodes.server.stop()
