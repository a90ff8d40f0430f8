"""Checks Hulse with the V5 client of Pulsar 5.0.1, against its broker and in a cluster with it."""

import base64
import contextlib
import json
import pathlib
import subprocess
from collections.abc import Callable
from functools import partial

import cluster
import geo
import languages
import pulsar
from harness import E2E, running_cluster
from hulse import BINARY, Server, until
from long_runs import Options, run_cases
from proxies import Proxy
from pulsar_support import connected
from scalable_load import pulsar_broker, start
from scalable_traffic import create
from test_authentication import CLASSES, SECRET, token
from zookeeper_wire import Nodes

TOPICS = "/admin/v2/persistent/public/default"
SCHEMAS = "/admin/v2/schemas/public/default"
SCALABLE = "/admin/v2/scalable/public/scaled/x"
EXTERNAL = {"type": "EXTERNAL", "schema": "", "properties": {}}
# The methods of `Clients.java`.
CHECKS = [
    *("requests", "classicQueue", "classic", "routing", "changes", "deduplication", "migration", "parents", "buckets"),
    *("grace", "checkpointGroup", "namespaces", "rights", "scaling", "straggler", "lostReceipt", "transactions"),
    *("transactionsKilled", "kills", "lostAcknowledgement", "lateAcknowledgement", "migratedReaders"),
    "admittedReader",
]
CLIENT_SETTINGS = {
    "transactionCoordinatorEnabled": "true",
    "scalableTopicAutoScaleEnabled": "false",
    "scalableTopicConsumerSessionGracePeriodSeconds": 6,
    "scalableTopicAutoScaleIntervalSeconds": 2,
    "scalableTopicLoadReportIntervalSeconds": 1,
    "statsUpdateFrequencyInSecs": 2,
    # Only the check `rights` has credentials.
    "authenticationEnabled": "true",
    "authenticationProviders": f"{CLASSES}Token",
    "tokenSecretKey": f"data:;base64,{base64.b64encode(SECRET).decode()}",
    "authorizationEnabled": "true",
    "anonymousUserRole": "admin",
    "superUserRoles": "admin",
    "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
    "brokerClientAuthenticationParameters": f"token:{token('admin')}",
}


def change(server: Server, method: str, path: str, body: object = None) -> None:
    answer = server.call(method, path, body)
    assert answer[0] < 300, (path, answer)


def run_checks(java: list[str], checks: list[str], entry: Server, servers: list[Server]) -> int:
    """Runs the V5 client against `entry`, and makes the requests and kills that it asks for. Returns the failures."""
    command = [*java, f"-Dtoken={token('app')}", str(E2E / "pulsar_5/Clients.java"), entry.url, *checks]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        for line in client.stdout or ():
            match line.split():
                case ["?", "KILL"]:
                    for server in servers:
                        server.kill9()
                        start(server)
                    print(204, file=client.stdin, flush=True)
                case ["?", method, path, *body]:
                    status, _ = entry.call(method, f"/admin/v2/{path}", *map(json.loads, body))
                    print(status, file=client.stdin, flush=True)
                case ["!", *words]:
                    print(" ", *words, flush=True)
    return client.returncode


def run_classic(java: list[str], server: Server, *topics: str) -> None:
    command = [*java, str(E2E / "pulsar_5/Classic.java"), server.url, *topics]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def clients(checks: list[str], java: list[str], folder: pathlib.Path) -> None:
    server = Server(folder / "data", settings=CLIENT_SETTINGS).start()
    try:
        create(server, "scaled")
        run_classic(java, server, "plain", "scaled")
        assert run_checks(java, checks, server, [server]) == 0, server.unannounced()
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
            assert run_checks(java, checks, proxy, brokers) == 0
        finally:
            proxy.stop()


def on_pulsar(checks: list[str], java: list[str], folder: pathlib.Path) -> None:
    """The same checks on Pulsar's broker, for comparison. Their failures do not fail the run."""
    settings = CLIENT_SETTINGS | {"metadataStoreSessionTimeoutMillis": 10_000, "statsUpdateInitialDelayInSecs": 2}
    with (
        running_cluster(folder, store=cluster.zookeeper, zkTimeout=10_000) as running,
        pulsar_broker(java, running, **settings) as theirs,
    ):
        run_classic(java, theirs, "plain")
        print(f"  Pulsar fails {run_checks(java, checks, theirs, [theirs])} of {len(checks)} checks")


def replicated(java: list[str], folder: pathlib.Path) -> None:
    """Pulsar copies messages and markers. Only source positions tell its producer `p` from the one here."""
    ours = geo.Hulse(folder, "b").start()
    with contextlib.ExitStack() as stack:
        stack.callback(ours.stop)
        running = stack.enter_context(running_cluster(folder, store=cluster.zookeeper, zkTimeout=10_000))
        theirs = stack.enter_context(pulsar_broker(java, running, metadataStoreSessionTimeoutMillis=10_000))
        theirs.name = "test"
        geo.join([theirs, ours], deduplicationEnabled=True)
        there, here = (stack.enter_context(geo.connected(server)) for server in (theirs, ours))
        change(ours, "PUT", f"{geo.path('t')}/subscription/audit")
        change(theirs, "PUT", f"{geo.path('t')}/subscription/s?replicated=true")
        producer = there.create_producer(geo.topic("t"), producer_name="p")
        local = here.create_producer(geo.topic("t"), producer_name="p")
        local.send(b"0", sequence_id=1_000_000, disable_replication=True)
        for number in range(1, 1000):
            producer.send(b"%d" % number)
            if number % 400 == 0:
                ours.kill9()
                ours.start()
        consumer = here.subscribe(geo.topic("t"), "audit")
        assert [int(consumer.receive(90_000).data()) for _ in range(1000)] == list(range(1000))
        # The subscription appears here once markers have gone both ways.
        following = there.subscribe(geo.topic("t"), "s", replicate_subscription_state_enabled=True)

        def has_followed() -> bool:
            producer.send(b"more")
            for message in following.batch_receive():
                following.acknowledge_cumulative(message)
            return "s" in ours.get(f"{geo.path('t')}/subscriptions")

        until(has_followed, seconds=90)
        until(lambda: geo.caught_up(theirs, "t", "b"))


def take_turn(broker: Server, turn: int) -> None:
    """Checks the ack holes and the compacted data that the previous owner has left, and leaves others."""
    with connected(broker) as client:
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
        with pulsar_broker(java, running, loadBalancerEnabled="false", **settings) as theirs:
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

            start(theirs)
            assert [theirs.get(f"{TOPICS}/t/{name}") for name in ("subscriptionExpirationTime", "maxProducers")] == [
                9,
                7,
            ]
            assert theirs.get(f"{SCHEMAS}/u/schema")["type"] == "EXTERNAL"
            assert "s" in theirs.get(f"{SCALABLE}/stats")["subscriptions"]
            take_turn(theirs, 2)


def main() -> None:
    parser = Options("clients pulsar-5", __doc__)
    parser.add(
        "--only", about="run one part instead of all", choices=("clients", "proxied", "mixed", "replicated", "pulsar")
    )
    parser.add_list("--checks", CHECKS, "what the V5 client does")
    arguments = parser.parse_args()
    only, checks = arguments.only, arguments.checks
    parts: dict[str, Callable[[list[str], pathlib.Path], None]] = {
        "clients": partial(clients, checks),
        "proxied": partial(proxied, checks),
        "mixed": mixed,
        "replicated": replicated,
        "pulsar": partial(on_pulsar, checks),
    }
    opened = ("java.nio", "jdk.internal.misc", "sun.nio.ch", "java.io", "java.util.zip")
    options = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in opened]
    *java, _ = languages.jvm("pulsar_5", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *options, "")
    run_cases([only] if only else parts, lambda part, folder: parts[part](java, folder))


if __name__ == "__main__":
    main()
