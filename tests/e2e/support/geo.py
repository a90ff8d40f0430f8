"""Clusters that replicate to each other: standalone servers of both kinds, and the links between them."""

import contextlib
import pathlib
import queue
import socket
import subprocess
import threading
import time

import languages
import pulsar
import pulsar_support
from hulse import Server, free_port, until

NAMESPACE = "/admin/v2/namespaces/public/geo"
EARLIEST = pulsar.InitialPosition.Earliest
OPENED = ["java.io", "java.lang", "java.nio", "java.util.zip", "jdk.internal.misc", "sun.net", "sun.nio.ch"]


class Hulse(Server):
    """A standalone server that is the cluster `name`."""

    def __init__(self, folder: pathlib.Path, name: str, **settings: object) -> None:
        super().__init__(folder / name, settings={"clusterName": name, **settings})
        self.name = name
        # The other clusters are stopped, killed and cut off.
        self.announce("connection lost")
        self.announce("cannot replicate")


class Java(Hulse):
    """Pulsar's standalone server."""

    def start(self, wait: bool = True) -> Java:
        folder = pathlib.Path(self.folder)
        folder.mkdir(exist_ok=True)
        self.bookie_port = getattr(self, "bookie_port", None) or free_port()
        settings = {
            **{f"managedLedgerDefault{size}": 1 for size in ("EnsembleSize", "WriteQuorum", "AckQuorum")},
            "advertisedAddress": "127.0.0.1",
            "bindAddress": "127.0.0.1",
            "brokerServicePort": self.port,
            "webServicePort": self.web_port,
            "loadManagerClassName": "org.apache.pulsar.broker.loadbalance.NoopLoadManager",
            "allowLoopback": "true",
            "diskUsageThreshold": 0.999,
            "diskUsageWarnThreshold": 0.999,
            **self.settings,
        }
        (folder / "conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        options = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENED]
        options.append("-Dio.netty.tryReflectionSetAccessible=true")
        command = languages.jvm("broker", *options, "org.apache.pulsar.PulsarStandaloneStarter")
        command += ["--config", str(folder / "conf"), "--bookkeeper-port", str(self.bookie_port), "-nfw", "-nss"]
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        until(self.has_namespace, seconds=240, what="Pulsar")
        return self

    def has_namespace(self) -> bool:
        assert self.process.poll() is None, self.log_text()[-2000:]
        time.sleep(0.2)
        with contextlib.suppress(OSError):
            return self.call("GET", "/admin/v2/namespaces/public/default")[0] == 200
        return False

    def stop(self) -> None:
        self.kill9()

    def unannounced(self) -> list[str]:
        return []


class Link:
    """A port that leads to another one, after `delay` seconds in each direction. While it is cut, nothing passes and
    nobody is told; connections that were open do not come back."""

    def __init__(self, port: int, delay: float = 0.0) -> None:
        self.target, self.delay = port, delay
        self.cuts, self.whole = 0, threading.Event()
        self.whole.set()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def cut(self) -> None:
        self.whole.clear()
        self.cuts += 1

    def heal(self) -> None:
        self.whole.set()

    def accept(self) -> None:
        while True:
            near, _ = self.listener.accept()
            threading.Thread(target=self.connect, args=(near,), daemon=True).start()

    def connect(self, near: socket.socket) -> None:
        self.whole.wait()
        with near, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as far:
            back = threading.Thread(target=self.carry, args=(far, near), daemon=True)
            back.start()
            self.carry(near, far)
            back.join()

    def carry(self, source: socket.socket, sink: socket.socket) -> None:
        cuts, on_the_way = self.cuts, queue.Queue[tuple[float, bytes]](4096)
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def receive() -> None:
            with contextlib.suppress(OSError):
                while data := source.recv(1 << 20):
                    on_the_way.put((time.monotonic() + self.delay, data))
            on_the_way.put((0.0, b""))

        threading.Thread(target=receive, daemon=True).start()
        with contextlib.suppress(OSError):
            while (item := on_the_way.get())[1] and cuts == self.cuts:
                time.sleep(max(0.0, item[0] - time.monotonic()))
                sink.sendall(item[1])
        self.whole.wait()
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def ask(server: Server, method: str, path: str, body: object = None) -> None:
    status, text = server.call(method, path, body)
    assert status in (200, 204), (method, path, status, text)


def register(server: Hulse, other: Hulse, port: int | None = None, **more: object) -> None:
    """Tells `server` where `other` is; `port` replaces the port of its binary protocol."""
    data = {"serviceUrl": other.web, "brokerServiceUrl": f"pulsar://127.0.0.1:{port or other.port}", **more}
    exists = other.name in server.get("/admin/v2/clusters")
    ask(server, "POST" if exists else "PUT", f"/admin/v2/clusters/{other.name}", data)


def join(servers: list[Hulse], delay: float = 0.0, **policies: object) -> dict[tuple[str, str], Link]:
    """Makes a full mesh for the namespace public/geo. Returns the links, by source and destination."""
    names, links = [server.name for server in servers], {}
    for server in servers:
        for other in servers:
            if other is not server:
                links[server.name, other.name] = link = Link(other.port, delay)
                register(server, other, link.port)
        ask(server, "POST", "/admin/v2/tenants/public", {"allowedClusters": names})
        ask(server, "PUT", NAMESPACE, {"replication_clusters": names, **policies})
    return links


def topic(name: str) -> str:
    return f"persistent://public/geo/{name}"


def path(name: str) -> str:
    return f"/admin/v2/persistent/public/geo/{name}"


def replicator(server: Server, name: str, remote: str) -> dict:
    """The statistics of a replicator; empty while it or its topic does not exist."""
    with contextlib.suppress(OSError):
        return server.get(path(name) + "/stats")["replication"].get(remote, {})
    return {}


def caught_up(server: Server, name: str, remote: str) -> bool:
    stats = replicator(server, name, remote)
    return stats.get("connected", False) and stats["replicationBacklog"] == 0


def connected(server: Server, **options: object) -> contextlib.closing[pulsar.Client]:
    return pulsar_support.connected(server, operation_timeout_seconds=60, **options)
