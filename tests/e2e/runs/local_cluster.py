"""Starts a cluster on this machine: a metadata store, bookies, auto-recovery, brokers and a proxy.
With --nodes, each server is a broker and a bookie.

Everything listens on 127.0.0.1 only. Ctrl+C stops the cluster, and the next start with the same options finds its data
again. A server that you kill stays down until you press Enter.
"""

import argparse
import dataclasses
import itertools
import os
import pathlib
import select
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator

BINARY = os.environ.get("HULSE_BIN", "target/release/hulse")
HOST = "127.0.0.1"
ZOOKEEPER_JAR = "/usr/share/java/zookeeper.jar"
START_SECONDS = 120
STOP_SECONDS = 90


@dataclasses.dataclass
class Node:
    """One server. It is ready once `health_url` answers; the metadata store has none, because its clients wait."""

    name: str
    address: str
    command: list[str]
    log: pathlib.Path
    health_url: str = ""
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with open(self.log, "ab") as log:
            # In a session of its own it does not get the terminal's Ctrl+C, so the servers can be stopped in order.
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def last_words(self) -> str:
        return "\n".join([f"see {self.log}, which ends with:", *self.log.read_text(errors="replace").splitlines()[-3:]])

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while self.health_url and not answers(self.health_url):
            if not self.is_running() or time.monotonic() > deadline:
                sys.exit(f"{self.name} did not start; {self.last_words()}")
            time.sleep(0.05)
        assert self.process
        print(f"  {self.name:<14}pid {self.process.pid:<9}{self.address}", flush=True)


def main() -> None:
    options = parse_options()
    options.dir.mkdir(parents=True, exist_ok=True)
    ports = itertools.count(options.first_port)
    store, url = metadata_store(options, ports)
    stages = [[store], *servers(options, url, ports)]
    # A process that a shell starts in the background inherits an ignored SIGINT.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        print(f"Starting a cluster with its data and logs in {options.dir}", flush=True)
        for stage in stages:
            start(stage)
            if stage[0] is store:
                initialize(options, url, store)
        print(f"The cluster is ready: pulsar://{HOST}:{options.port} and http://{HOST}:{options.web_port}")
        print("Ctrl+C stops it.", flush=True)
        supervise([node for stage in stages for node in stage])
    except KeyboardInterrupt:
        print("Stopping the cluster", flush=True)
    finally:
        # Cargo may pass the same Ctrl+C on, and an interrupted shutdown would leave servers behind.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        for stage in reversed(stages):
            stop(stage)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="cargo xtask cluster", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    option = parser.add_argument
    option("--nodes", type=int, help="number of nodes, instead of brokers, bookies and auto-recovery")
    option("--brokers", type=int, default=3, help="number of brokers")
    option("--bookies", type=int, default=3, help="number of bookies")
    option("--metadata", choices=["etcd", "zookeeper"], default="etcd", help="metadata store")
    option("--dir", type=pathlib.Path, default="data/cluster", help="directory for data and logs")
    option("--port", type=int, default=6650, help="the proxy's port for Pulsar clients")
    option("--web-port", type=int, default=8080, help="the proxy's HTTP port")
    option("--first-port", type=int, default=7650, help="the other servers use the ports from this one on")
    option("--broker-set", action="append", default=[], metavar="KEY=VALUE", help="a key for the brokers")
    option("--bookie-set", action="append", default=[], metavar="KEY=VALUE", help="a key for the bookies")
    options = parser.parse_args()
    if options.brokers < 1 or options.bookies < 1:
        parser.error("a cluster needs at least one broker and one bookie")
    if options.nodes is not None and (options.nodes < 1 or (options.brokers, options.bookies) != (3, 3)):
        parser.error("--nodes must be at least 1, and replaces --brokers and --bookies")
    if (options.dir / ("bookie-1" if options.nodes else "node-1")).exists():
        parser.error(f"{options.dir} holds a cluster {'without' if options.nodes else 'with'} --nodes: choose a --dir")
    options.dir = options.dir.absolute()
    return options


def metadata_store(options: argparse.Namespace, ports: Iterator[int]) -> tuple[Node, str]:
    """Returns the server and its metadataStoreUrl."""
    port, peer_port, data = next(ports), next(ports), options.dir / options.metadata
    other = "zookeeper" if options.metadata == "etcd" else "etcd"
    if (options.dir / other).exists():
        sys.exit(f"{options.dir} holds a cluster on {other}: use --metadata {other}, or another --dir")
    if options.metadata == "etcd":
        if not shutil.which("etcd"):
            sys.exit("etcd is not installed: run `apt-get install etcd-server`, or use --metadata zookeeper")
        client, peer = f"http://{HOST}:{port}", f"http://{HOST}:{peer_port}"
        command = ["etcd", f"--data-dir={data}", "--auto-compaction-retention=15m", f"--initial-cluster=default={peer}"]
        command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        url = f"etcd:{client}"
    else:
        if not (shutil.which("java") and os.path.exists(ZOOKEEPER_JAR)):
            sys.exit("ZooKeeper is not installed: run `apt-get install zookeeper`, or use --metadata etcd")
        settings = options.dir / "zoo.cfg"
        settings.write_text(
            f"dataDir={data}\nclientPort={port}\nclientPortAddress={HOST}\ntickTime=2000\nadmin.enableServer=false\n"
            # Otherwise ZooKeeper keeps every snapshot and transaction log.
            "autopurge.purgeInterval=1\n"
        )
        main_class = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        command = ["java", "-Xmx256m", "-cp", ZOOKEEPER_JAR, main_class, str(settings)]
        url = f"zk:{HOST}:{port}"
    return Node(options.metadata, url, command, options.dir / f"{options.metadata}.log"), url


def servers(options: argparse.Namespace, url: str, ports: Iterator[int]) -> list[list[Node]]:
    """Returns the Hulse servers in the stages in which they start."""

    def node(name: str, address: str, health_url: str, keys: dict[str, object], more: list[str]) -> Node:
        pairs = [f"{key}={value}" for key, value in keys.items()] + more
        command = [BINARY, name.split("-")[0], *(f"--set={pair}" for pair in pairs)]
        return Node(name, address, command, options.dir / f"{name}.log", health_url)

    def storage_node(name: str) -> Node:
        port, web_port = next(ports), next(ports)
        keys: dict[str, object] = {
            "metadataServiceUri": f"metadata-store:{url}",
            "advertisedAddress": HOST,
            "allowLoopback": "true",
            "listeningInterface": "lo",
            "bookiePort": port,
            "httpServerEnabled": "true",
            "httpServerHost": HOST,
            "httpServerPort": web_port,
            "journalDirectories": options.dir / name,
            "ledgerDirectories": options.dir / name,
        }
        web = f"http://{HOST}:{web_port}"
        address = web if name == "autorecovery" else f"{HOST}:{port}  {web}"
        return node(name, address, f"{web}/heartbeat", keys, options.bookie_set)

    def frontend(name: str, port: int, web_port: int, keys: dict[str, object], more: list[str]) -> Node:
        keys |= {"metadataStoreUrl": url, "bindAddress": HOST, "webServicePort": web_port}
        keys |= {"webSocketServiceEnabled": "true"}
        web = f"http://{HOST}:{web_port}"
        return node(name, f"pulsar://{HOST}:{port}  {web}", f"{web}/status.html", keys, more)

    def broker(name: str) -> Node:
        port, web_port = next(ports), next(ports)
        keys: dict[str, object] = {"clusterName": "local", "advertisedAddress": HOST, "brokerServicePort": port}
        if options.bookies == 1:
            keys |= {f"managedLedgerDefault{name}": 1 for name in ("EnsembleSize", "WriteQuorum", "AckQuorum")}
        return frontend(name, port, web_port, keys, options.broker_set)

    def whole_node(name: str) -> Node:
        port, web_port = next(ports), next(ports)
        keys: dict[str, object] = {"brokerServicePort": port, "bookiePort": next(ports)}
        server = frontend(name, port, web_port, keys, options.broker_set + options.bookie_set)
        server.command.append(f"--data-dir={options.dir / name}")
        return server

    proxy = frontend("proxy", options.port, options.web_port, {"servicePort": options.port}, [])
    if options.nodes:
        return [[whole_node(f"node-{number + 1}") for number in range(options.nodes)], [proxy]]
    # A bookie's port is part of its identity, so the bookies get theirs first, whatever the number of brokers.
    bookies = [storage_node(f"bookie-{number + 1}") for number in range(options.bookies)]
    recovery = storage_node("autorecovery")
    brokers = [broker(f"broker-{number + 1}") for number in range(options.brokers)]
    return [bookies, [recovery], brokers, [proxy]]


def initialize(options: argparse.Namespace, url: str, store: Node) -> None:
    command = [BINARY, "initialize-cluster-metadata", "--only-if-new", "--cluster=local", f"--metadata-store={url}"]
    command += [f"--web-service-url=http://{HOST}:{options.web_port}"]
    command += [f"--broker-service-url=pulsar://{HOST}:{options.port}"]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode or not store.is_running():
        sys.exit(f"cannot set up the cluster in {store.name}; {store.last_words()}\n{done.stderr}")


def answers(url: str) -> bool:
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5).close()
    except OSError:
        return False
    return True


def start(nodes: list[Node]) -> None:
    # Another program on a port would be taken for the server that is ready.
    for node in nodes:
        if node.health_url and answers(node.health_url):
            sys.exit(f"{node.health_url} is in use: stop that server, or choose other ports (see --help)")
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_ready()


def supervise(nodes: list[Node]) -> None:
    """Reports the servers that end, and starts them again when the user presses Enter. It never returns."""
    down: list[Node] = []
    inputs = [sys.stdin]
    while True:
        for node in nodes:
            if node not in down and not node.is_running():
                print(f"{node.name} has ended; Enter starts it again", flush=True)
                down.append(node)
        if select.select(inputs, [], [], 0.2)[0]:
            if os.read(sys.stdin.fileno(), 1024):
                start(down)
                down.clear()
            else:
                inputs.clear()


def stop(nodes: list[Node]) -> None:
    processes = [node.process for node in nodes if node.process and node.is_running()]
    for process in processes:
        process.terminate()
        # It may have been paused for an experiment.
        process.send_signal(signal.SIGCONT)
    for process in processes:
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


if __name__ == "__main__":
    main()
