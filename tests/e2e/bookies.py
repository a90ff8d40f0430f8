"""`hulse bookie` as a process, the ZooKeeper it registers in, and a client of one connection that knows no ensembles."""

import glob
import json
import os
import socket
import struct
import subprocess

from hulse import BINARY, HERE, Server, free_port, until

ADD, READ = 1, 2
OK, READ_ONLY = 0, 105
KEY = b"k" * 20


class ZooKeeper:
    """The Debian package's server on a free port, with a folder of its own."""

    JAR = "/usr/share/java/zookeeper.jar"

    def __init__(self, folder, host=HERE):
        self.folder, self.host, self.port, self.process = folder, host, free_port(), None
        folder.mkdir()
        self.conf = folder / "zoo.cfg"
        self.conf.write_text(
            f"tickTime=500\ndataDir={folder}/data\nclientPort={self.port}\nclientPortAddress={host.address}\n"
            # Without syncs, what other tests write does not hold up sessions.
            "admin.enableServer=false\nmaxClientCnxns=0\n4lw.commands.whitelist=isro\nforceSync=no\n"
        )
        self.uri = f"zk+hierarchical://{host.address}:{self.port}/ledgers"
        self.store = f"zk:{host.address}:{self.port}"

    @classmethod
    def is_installed(cls):
        return os.path.exists(cls.JAR)

    def start(self):
        jars = [self.JAR, *glob.glob("/usr/share/java/slf4j-nop.jar")]
        java = [*self.host.enter, "java", "-Xmx64m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", ":".join(jars)]
        command = [*java, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(self.conf)]
        log = open(self.folder / "log", "ab")
        self.process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        until(self.answers, seconds=60, what="ZooKeeper")
        return self

    def answers(self):
        assert self.process.poll() is None, (self.folder / "log").read_text()[-2000:]
        try:
            with socket.create_connection((self.host.address, self.port), timeout=5) as connection:
                connection.sendall(b"isro")
                return connection.recv(4) == b"rw"
        except OSError:
            return False

    def initialize(self):
        """Sets up a cluster of bookies without brokers, at `uri`."""
        shell = [BINARY, "shell", "--set", f"metadataServiceUri={self.uri}", "initnewcluster"]
        subprocess.run(shell, check=True, capture_output=True, timeout=60)

    def stop(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class Bookie(Server):
    """One `hulse bookie`; its log is scanned as a server's is."""

    HEALTH = "/heartbeat", "OK\n"
    OUTPUT = {"stdout": subprocess.PIPE}

    def __init__(self, folder, uri, host=HERE, binary=BINARY, **settings):
        super().__init__(folder, host=host, binary=binary)
        self.id = f"{host.address}:{self.port}"
        self.settings = {
            "metadataServiceUri": uri,
            "bookiePort": self.port,
            "advertisedAddress": host.address,
            "allowLoopback": "true",
            "journalDirectories": f"{folder}/journal",
            "ledgerDirectories": f"{folder}/ledgers",
            "httpServerEnabled": "true",
            "httpServerHost": host.address,
            "httpServerPort": self.web_port,
            "zkTimeout": 4000,
            # However full the disk of the machine is.
            "diskUsageThreshold": "1.0",
            "diskUsageWarnThreshold": "1.0",
            **settings,
        }

    def command(self, **changed):
        return self.command_line(["bookie"], self.settings | changed)

    def listed(self, kind="rw"):
        """The ids in one of the cluster's lists, as this bookie reads it."""
        return sorted(self.get(f"/api/v1/bookie/list_bookies?type={kind}"))

    def gauge(self, name):
        for line in self.get("/metrics", raw=True).splitlines():
            if line.startswith(name + " "):
                return float(line.rsplit(" ", 1)[1])
        raise AssertionError(f"no series {name}")

    def connect(self):
        return Connection(self.host.address, self.port)


class Connection:
    """Version 2 of the protocol: one request, one answer."""

    def __init__(self, address, port):
        self.socket = socket.create_connection((address, port), timeout=30)

    def close(self):
        self.socket.close()

    def ask(self, opcode, body):
        frame = struct.pack(">I", 2 << 24 | opcode << 16) + body
        self.socket.sendall(struct.pack(">I", len(frame)) + frame)
        answer = self.take(struct.unpack(">I", self.take(4))[0])
        return struct.unpack(">I", answer[4:8])[0], answer[24:]

    def take(self, count):
        taken = b""
        while len(taken) < count:
            part = self.socket.recv(count - len(taken))
            assert part, "the bookie closed the connection"
            taken += part
        return taken

    def add(self, ledger, entry, payload):
        """The result code; the bookie does not look behind the ids."""
        header = struct.pack(">qqqq", ledger, entry, entry - 1, 0)
        return self.ask(ADD, KEY + header + payload)[0]

    def read(self, ledger, entry):
        code, whole = self.ask(READ, struct.pack(">qq", ledger, entry))
        return whole[32:] if code == OK else code


def put(bookie, path, body):
    """Status and JSON of a PUT."""
    status, text = bookie.call("PUT", path, body)
    return status, json.loads(text) if status == 200 else text
