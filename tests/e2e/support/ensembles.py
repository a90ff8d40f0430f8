"""etcd and ZooKeeper with three members and their default timing."""

import contextlib
import json
import pathlib
import re
import socket
import subprocess
import urllib.request

from bookies import ZooKeeper
from hulse import free_port, until


class Ensemble:
    """A subclass says how to start a member, and asks for its role."""

    def __init__(self, folder: pathlib.Path, address: str) -> None:
        self.folder, self.address = folder, address
        # The first port of each member is for clients.
        self.ports = [[free_port() for _ in range(3)] for _ in range(3)]
        self.servers = [f"{address}:{ports[0]}" for ports in self.ports]
        self.processes = []

    def start(self) -> Ensemble:
        self.processes = []
        for index in range(3):
            folder = self.folder / str(index)
            folder.mkdir(parents=True, exist_ok=True)
            with open(folder / "log", "ab") as log:
                command = self.command(index, folder)
                self.processes.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        self.followers()
        return self

    def followers(self) -> list[subprocess.Popen]:
        def found():
            with contextlib.suppress(OSError):
                processes = [process for index, process in enumerate(self.processes) if self.is_follower(index)]
                return len(processes) == 2 and processes

        return until(found, 120, "an election")

    def stop(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


class EtcdEnsemble(Ensemble):
    @property
    def store(self) -> str:
        return "etcd:" + ",".join(f"http://{server}" for server in self.servers)

    def command(self, index: int, folder: pathlib.Path) -> list[str]:
        peers, client = [f"http://127.0.0.1:{ports[1]}" for ports in self.ports], f"http://{self.servers[index]}"
        return [
            *("etcd", "--name", str(index), "--data-dir", str(folder / "data"), "--auto-compaction-retention", "5m"),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peers[index], "--initial-advertise-peer-urls", peers[index]),
            *("--initial-cluster", ",".join(f"{name}={peer}" for name, peer in enumerate(peers))),
        ]

    def ask(self, index: int, path: str, **request) -> dict:
        url = f"http://{self.servers[index]}/v3/{path}"
        with urllib.request.urlopen(url, json.dumps(request).encode(), timeout=10) as answer:
            return json.load(answer)

    def is_follower(self, index: int) -> bool:
        status = self.ask(index, "maintenance/status")
        return status.get("leader") not in (None, status["header"]["member_id"])

    def nodes(self) -> int:
        return int(self.ask(0, "kv/range", key="AA==", range_end="AA==", count_only=True)["count"])


class ZooKeeperEnsemble(Ensemble):
    @property
    def store(self) -> str:
        return "zk:" + ",".join(self.servers)

    def command(self, index: int, folder: pathlib.Path) -> list[str]:
        lines = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false", f"dataDir={folder}"]
        lines += [f"clientPortAddress={self.address}", f"clientPort={self.ports[index][0]}"]
        lines += [f"server.{number}=127.0.0.1:{ports[1]}:{ports[2]}" for number, ports in enumerate(self.ports, 1)]
        (folder / "zoo.cfg").write_text("\n".join(lines))
        (folder / "myid").write_text(str(index + 1))
        java = ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", ZooKeeper.JAR]
        return [*java, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(folder / "zoo.cfg")]

    def status(self, index: int) -> str:
        with socket.create_connection((self.address, self.ports[index][0]), timeout=10) as connection:
            connection.sendall(b"srvr")
            return connection.makefile().read()

    def is_follower(self, index: int) -> bool:
        return "Mode: follower" in self.status(index)

    def nodes(self) -> int:
        return int(until(lambda: re.search(r"Node count: (\d+)", self.status(0)), what="a quorum")[1])
