"""Brokers of a cluster as processes, the metadata stores they share, and a network between them that can be cut."""

import select
import shutil
import signal
import socket
import subprocess
import threading

import languages
from bookies import Bookie, ZooKeeper
from hulse import BINARY, HERE, Server, free_port, until

# As short as the servers allow: a test waits for the end of a session.
SESSION_MS = 4000


class Etcd:
    """The Debian package's server on a free port, with a folder of its own."""

    def __init__(self, folder, *options):
        self.folder, self.port, self.process, self.options = folder, free_port(), None, options
        self.store = f"etcd:http://127.0.0.1:{self.port}"

    def start(self):
        client, peer = f"http://127.0.0.1:{self.port}", f"http://127.0.0.1:{free_port()}"
        urls = ["--listen-client-urls", client, "--advertise-client-urls", client]
        urls += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
        self.process = subprocess.Popen(
            ["etcd", "--data-dir", str(self.folder), *urls, *self.options],
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )
        until(self.answers, what="etcd")
        return self

    def answers(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self):
        self.process.kill()
        self.process.wait()


def zookeeper(folder, host=HERE):
    if not ZooKeeper.is_installed():
        languages.missing("ZooKeeper")
    return ZooKeeper(folder, host).start()


def etcd(folder, *options):
    if shutil.which("etcd") is None:
        languages.missing("etcd")
    return Etcd(folder, *options).start()


def etcd_version():
    printed = subprocess.run(["etcd", "--version"], check=True, capture_output=True, text=True).stdout
    return printed.split()[2]


def etcd_is_outdated():
    """Debian 12 has such a release."""
    major, minor, patch = map(int, etcd_version().split("."))
    return major == 3 and patch < {4: 38, 5: 23, 6: 5}.get(minor, 0)


def initialize(store, *options, binary=BINARY):
    """Sets up the cluster `test` in a metadata store."""
    command = [binary, "initialize-cluster-metadata", "-c", "test", "-md", store, "-uw", "http://127.0.0.1:1", *options]
    subprocess.run(command, check=True, capture_output=True, timeout=60)


class Broker(Server):
    """One `hulse broker`; its log is scanned as a server's is."""

    OUTPUT = {"stdout": subprocess.DEVNULL}

    def __init__(self, folder, store, bookies=(1, 1, 1), host=HERE, binary=BINARY, **settings):
        super().__init__(folder, host=host, binary=binary)
        self.id = f"{host.address}:{self.web_port}"
        ensemble, write, ack = bookies
        self.settings = {
            "clusterName": "test",
            "authenticationEnabled": "false",
            "metadataStoreUrl": store,
            "metadataStoreSessionTimeoutMillis": SESSION_MS,
            "advertisedAddress": host.address,
            "brokerServicePort": self.port,
            "webServicePort": self.web_port,
            "managedLedgerDefaultEnsembleSize": ensemble,
            "managedLedgerDefaultWriteQuorum": write,
            "managedLedgerDefaultAckQuorum": ack,
            **settings,
        }

    def command(self, **changed):
        return self.command_line(["broker"], self.settings | changed)

    def start(self, wait=True):
        super().start(wait)
        if wait:
            self.wait_while_starting()
        return self

    def owner(self, topic):
        """The binary protocol's address of the broker that serves the topic, by this one's account."""
        return self.get(f"/lookup/v2/topic/persistent/public/default/{topic}")["brokerUrl"]


class Cluster:
    """A metadata store with a cluster in it, a bookie on each host, and brokers on both. At the end all logs are scanned."""

    def __init__(self, folder, server, hosts, binary=BINARY, uri=None, **settings):
        """With `uri`, the bookies join what is set up there already, and there can be no brokers."""
        self.folder, self.server, self.store, self.binary = folder, server, server.store, binary
        if not uri:
            login = settings.get("metadataStoreConfigPath")
            initialize(self.store, *(["-mscp", login] if login else []), binary=binary)
        self.uri = uri or f"metadata-store:{self.store}"
        self.bookies = [Bookie(folder / f"bookie{index}", self.uri, host, binary, **settings) for index, host in enumerate(hosts)]
        for bookie in self.bookies:
            bookie.start(wait=False)
        for bookie in self.bookies:
            until(bookie.healthy, what="the bookie")
        self.brokers, self.made = [], 0

    def broker(self, *arguments, store=None, wait=True, **settings):
        broker = Broker(self.folder / f"broker{self.made}", store or self.store, *arguments, binary=self.binary, **settings)
        self.made += 1
        self.brokers.append(broker)
        return broker.start(wait)

    def stop_brokers(self):
        """The next test finds its cluster without any."""
        brokers, self.brokers = self.brokers, []
        earlier = [line for broker in brokers for line in broker.unannounced()]
        for broker in brokers:
            # It may have a connection to one that stops before it.
            broker.announce("connection lost")
            # It may stand still.
            broker.process.send_signal(signal.SIGCONT)
            broker.stop()
        assert earlier == []
        for broker in brokers:
            assert broker.unannounced() == []

    def stop(self):
        for each in [*self.bookies, self.server]:
            each.stop()
        for bookie in self.bookies:
            assert bookie.unannounced() == []

    def kill(self):
        """Ends every process at once. No log is scanned."""
        for server in [*self.brokers, *self.bookies]:
            if server.process:
                server.kill9()
        self.server.stop()


class Proxy:
    """A port that leads to another one until it is cut: then nothing passes any more, and nobody is told."""

    def __init__(self, port):
        self.target, self.whole = port, threading.Event()
        self.whole.set()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            near, _ = self.listener.accept()
            threading.Thread(target=self.carry, args=(near,), daemon=True).start()

    def carry(self, near):
        with near, socket.create_connection(("127.0.0.1", self.target)) as far:
            while True:
                readable, _, _ = select.select([near, far], [], [], 0.05)
                if not self.whole.is_set():
                    # Silent, not closed, as when a cable is pulled; what comes after that is a new connection's.
                    self.whole.wait()
                    return
                for one in readable:
                    data = one.recv(1 << 16)
                    if not data:
                        return
                    self.observe(data)
                    (far if one is near else near).sendall(data)

    def observe(self, data: bytes) -> None:
        """Is called with everything that passes, in both directions."""
