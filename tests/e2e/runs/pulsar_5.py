"""Checks Hulse with the V5 client of Pulsar 5.0.1, and in a cluster with its broker. It needs Java 25."""

import argparse
import contextlib
import json
import pathlib
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial

import cluster
import languages
import pulsar
from harness import E2E, running_cluster
from hulse import BINARY, Server, until
from proxies import Proxy
from scalable_traffic import connect, create
from zookeeper_wire import Nodes

TOPICS = "/admin/v2/persistent/public/default"
SCHEMAS = "/admin/v2/schemas/public/default"
SCALABLE = "/admin/v2/scalable/public/scaled/x"
EXTERNAL = {"type": "EXTERNAL", "schema": "", "properties": {}}
# The methods of `Clients.java`.
CHECKS = [
    *("classic", "routing", "changes", "deduplication", "migration", "parents", "buckets", "grace"),
    *(
        "checkpointGroup",
        "namespaces",
        "transactions",
        "transactionsKilled",
        "kills",
        "lostAcknowledgement",
        "straggler",
    ),
]
CLIENT_SETTINGS = {
    "transactionCoordinatorEnabled": "true",
    "scalableTopicAutoScaleEnabled": "false",
    "scalableTopicConsumerSessionGracePeriodSeconds": 6,
}


def change(server: Server, method: str, path: str, body: object = None) -> None:
    answer = server.call(method, path, body)
    assert answer[0] < 300, (path, answer)


def run_checks(java: list[str], checks: list[str], entry: Server, servers: list[Server]) -> None:
    """Runs the V5 client against `entry`, and makes the requests and kills that it asks for."""
    command = [*java, str(E2E / "pulsar_5/Clients.java"), entry.url, *checks]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        for line in client.stdout or ():
            match line.split():
                case ["?", "KILL"]:
                    for server in servers:
                        server.kill9()
                        server.start()
                    print(204, file=client.stdin, flush=True)
                case ["?", method, path, *body]:
                    status, _ = entry.call(method, f"/admin/v2/{path}", *map(json.loads, body))
                    print(status, file=client.stdin, flush=True)
                case ["!", *words]:
                    print(" ", *words, flush=True)
    assert client.returncode == 0, [server.unannounced() for server in servers]


def clients(checks: list[str], java: list[str], folder: pathlib.Path) -> None:
    server = Server(folder / "data", settings=CLIENT_SETTINGS).start()
    try:
        create(server, "scaled")
        subprocess.run([*java, str(E2E / "pulsar_5/Classic.java"), server.url], check=True, stdout=subprocess.DEVNULL)
        run_checks(java, checks, server, [server])
    finally:
        server.stop()
    assert server.unannounced() == []


def proxied(checks: list[str], java: list[str], folder: pathlib.Path) -> None:
    with running_cluster(folder) as running:
        brokers = [running.broker(**CLIENT_SETTINGS) for _ in range(2)]
        for broker in brokers:
            broker.announce("connection lost")
        proxy = Proxy(folder / "proxy", settings={"metadataStoreUrl": running.store}).start()
        try:
            run_checks(java, checks, proxy, brokers)
        finally:
            proxy.stop()


def take_turn(broker: Server, turn: int) -> None:
    """Checks the ack holes and the compacted data that the previous owner has left, and leaves others."""
    with contextlib.closing(connect(broker)) as client:
        consumer, producer = client.subscribe("moved", "s", pulsar.ConsumerType.Shared), client.create_producer("moved")
        first = 100 * turn
        if turn:
            reader = client.create_reader("moved", pulsar.MessageId.earliest, is_read_compacted=True)
            assert [int(reader.read_next(60_000).data()) for _ in range(10)] == list(range(first - 10, first))
        for number in range(first, first + 100):
            producer.send(b"%d" % number, partition_key=str(number % 10))
        for number in [*range(0, first, 2), *range(first, first + 100)]:
            message = consumer.receive(60_000)
            assert int(message.data()) == number
            if number % 2:
                consumer.acknowledge(message)
        path = f"{TOPICS}/moved/stats?getPreciseBacklog=true"
        until(lambda: broker.get(path)["subscriptions"]["s"]["msgBacklog"] == first // 2 + 50)
    change(broker, "PUT", f"{TOPICS}/moved/compaction")
    until(lambda: broker.get(f"{TOPICS}/moved/compaction")["status"] == "SUCCESS", seconds=120)
    change(broker, "PUT", f"{TOPICS}/moved/unload")


def mixed(java: list[str], folder: pathlib.Path) -> None:
    with running_cluster(folder, store=cluster.zookeeper, zkTimeout=10_000) as running:
        settings = {"forceDeleteNamespaceAllowed": "true", "metadataStoreSessionTimeoutMillis": 10_000}
        theirs = cluster.Broker(folder / "java", running.store, loadBalancerEnabled="false", **settings)
        conf = folder / "java.conf"
        conf.write_text("".join(f"{key}={value}\n" for key, value in theirs.settings.items()))
        theirs.command = lambda: [*java, "org.apache.pulsar.PulsarBrokerStarter", "--broker-conf", conf]
        theirs.start(wait=False)
        try:
            until(theirs.healthy, seconds=240, what="the Java broker")
            change(theirs, "PUT", f"{TOPICS}/t")
            change(theirs, "POST", f"{TOPICS}/t/subscriptionExpirationTime?subscriptionExpirationTime=9")
            change(theirs, "POST", f"{SCHEMAS}/t/schema", EXTERNAL)
            change(theirs, "PUT", "/admin/v2/namespaces/public/scaled", {"replication_clusters": ["test"]})
            change(theirs, "PUT", f"{SCALABLE}?numInitialSegments=2", {})
            change(theirs, "PUT", f"{SCALABLE}/subscriptions/s")
            take_turn(theirs, 0)
            theirs.kill9()
            nodes = Nodes(running.server.port)
            until(lambda: nodes.count_children("/loadbalance/brokers") == 0, seconds=60)

            ours = running.broker(**settings)
            assert ours.get(f"{SCHEMAS}/t/schema")["type"] == "EXTERNAL"
            change(ours, "POST", f"{SCHEMAS}/u/schema", EXTERNAL)
            change(ours, "POST", f"{TOPICS}/t/maxProducers", 7)
            assert ours.call("DELETE", "/admin/v2/namespaces/public/scaled")[0] == 409
            verify = [BINARY, "verify", "--admin-url", ours.web, "public/scaled", "--repair", "--yes"]
            subprocess.run(verify, check=True)
            take_turn(ours, 1)
            running.stop_brokers()

            theirs.start(wait=False)
            until(theirs.healthy, seconds=240, what="the Java broker")
            assert [theirs.get(f"{TOPICS}/t/{name}") for name in ("subscriptionExpirationTime", "maxProducers")] == [
                9,
                7,
            ]
            assert theirs.get(f"{SCHEMAS}/u/schema")["type"] == "EXTERNAL"
            assert "s" in theirs.get(f"{SCALABLE}/stats")["subscriptions"]
            take_turn(theirs, 2)
        finally:
            theirs.kill9()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("clients", "proxied", "mixed"), help="run one part instead of all")
    parser.add_argument("--checks", nargs="+", choices=CHECKS, default=CHECKS, help="what the V5 client does")
    arguments = parser.parse_args()
    only, checks = arguments.only, arguments.checks
    parts: dict[str, Callable[[list[str], pathlib.Path], None]] = {
        "clients": partial(clients, checks),
        "proxied": partial(proxied, checks),
        "mixed": mixed,
    }
    opened = ("java.nio", "jdk.internal.misc", "sun.nio.ch", "java.io", "java.util.zip")
    options = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in opened]
    *java, _ = languages.jvm("pulsar_5", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *options, "")
    for part in [only] if only else parts:
        with tempfile.TemporaryDirectory(prefix="hulse-pulsar-5-") as folder:
            parts[part](java, pathlib.Path(folder))
        print(f"{part}: passed")


if __name__ == "__main__":
    main()
