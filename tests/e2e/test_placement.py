"""Brokers and bookies keep to what operators say about where namespaces are; ports have listeners of their own."""

import re
import subprocess

import pulsar
import pytest

import cluster
import wire
from bookies import Bookie
from hulse import BINARY, HERE, free_port

pytestmark = pytest.mark.long

LOOKUP = 23
WHOLE = "0x00000000_0xffffffff"


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    folder = tmp_path_factory.mktemp("placement")
    running = cluster.Cluster(folder, cluster.etcd(folder / "etcd"), hosts=[HERE], zkTimeout=30_000)
    yield running
    running.stop()


@pytest.fixture
def start(store):
    """Starts a broker. It reads no policies of topics from others, so that they may stop in any order."""
    yield lambda **settings: store.broker(topicLevelPoliciesEnabled="false", metadataStoreSessionTimeoutMillis=30_000, **settings)
    store.stop_brokers()


def admin(broker, line):
    done = subprocess.run([BINARY, "admin", "--admin-url", broker.web, *line.split()], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def isolate(broker, namespace, primary, secondary):
    failover = "--auto-failover-policy-type min_available --auto-failover-policy-params min_limit=1,usage_threshold=80"
    admin(broker, f"ns-isolation-policy set test p --namespaces {namespace} --primary {primary.id} --secondary {secondary.id} {failover}")


def test_isolation_policies_say_which_broker_takes_a_bundle(start):
    shared, primary, secondary = start(), start(), start()
    admin(shared, "namespaces create public/kept -b 1")
    assert admin(shared, "topics lookup public/kept/t") == shared.url
    isolate(shared, "public/kept", primary, secondary)
    try:
        assert shared.call("GET", "/lookup/v2/topic/persistent/public/kept/t?authoritative=true")[0] == 503
        assert admin(shared, "topics lookup public/kept/t") == primary.url
        assert primary.owner("t") != primary.url and primary.healthy()
        primary.stop()
        assert admin(shared, "topics lookup public/kept/t") == secondary.url
        secondary.stop()
        status, reason = shared.call("GET", "/lookup/v2/topic/persistent/public/kept/t")
        assert status == 503 and "isolation" in reason
    finally:
        admin(shared, "ns-isolation-policy delete test p")


def test_namespaces_of_a_group_go_to_other_domains_and_then_to_other_brokers(start):
    first, near, far = [start(failureDomainsEnabled="true") for _ in range(3)]
    admin(first, f"clusters create-failure-domain test --domain-name d --broker-list {first.id},{near.id}")
    for name, expected in zip("abc", [first, far, near]):
        admin(first, f"namespaces create public/{name} -b 1")
        admin(first, f"namespaces set-anti-affinity-group public/{name} -g apart")
        assert admin(first, f"topics lookup public/{name}/t") == expected.url


def test_messages_stay_when_their_bundle_is_moved_and_split(start):
    one, two = start(), start()
    admin(one, "namespaces create public/split -b 1")
    admin(one, "topics create public/split/other")
    admin(two, f"namespaces unload public/split -b {WHOLE} -d {two.id}")
    client = pulsar.Client(two.url)
    client.subscribe("public/split/t", "s").close()
    producer = client.create_producer("public/split/t")
    producer.send(b"before")
    admin(one, f"namespaces split-bundle public/split -b {WHOLE} -san topic_count_equally_divide")
    producer.send(b"after")
    assert admin(two, "topics bundle-range public/split/t") != admin(two, "topics bundle-range public/split/other")
    assert admin(two, "topics lookup public/split/t") == two.url
    consumer = client.subscribe("public/split/t", "s")
    assert [consumer.receive(30_000).data() for _ in range(2)] == [b"before", b"after"]
    client.close()


def test_a_port_has_its_listener(start):
    port = free_port()
    listeners = f"in:pulsar://127.0.0.1:{(own := free_port())},out:pulsar://outside.invalid:1"
    broker = start(brokerServicePort=own, advertisedListeners=listeners, bindAddresses=f"out:pulsar://127.0.0.1:{port}")
    for at, named, expected in [(own, b"", f"127.0.0.1:{own}"), (port, b"", "outside.invalid:1"), (port, wire.field(7, "in"), f"127.0.0.1:{own}")]:
        connection = wire.Connection(at, timeout=60)
        connection.command(LOOKUP, wire.field(1, "persistent://public/default/t") + wire.field(2, 1) + named)
        assert connection.read()[1][1].decode() == f"pulsar://{expected}"
        connection.close()
    assert broker.metric("pulsar_connection_created_total_count") == 3
    assert "advertisedListeners" in broker.refused(advertisedListeners="")


def test_ledgers_lie_on_the_bookies_of_their_group(store, start, tmp_path):
    """Also when one of them has to be replaced."""
    groups = {group: Bookie(tmp_path / group, store.uri, zkTimeout=30_000).start() for group in ("fast", "spare")}
    try:
        first = start()
        for group, bookie in [*groups.items(), ("default", store.bookies[0])]:
            admin(first, f"bookies set-bookie-rack -b {bookie.id} -g {group} -r /r")
        admin(first, "namespaces create public/fast")
        admin(first, "namespaces set-bookie-affinity-group public/fast -pg fast -sg spare")
        # One that has known all this from its start.
        broker = start(bookkeeperClientIsolationGroups="default")
        for each in (first, broker):
            each.announce("bookie|ledger")
        first.stop()
        client = pulsar.Client(broker.url)
        producer = client.create_producer("public/fast/t")

        def bookies():
            ledger = producer.send(b"x").ledger_id()
            said = store.bookies[0].get(f"/api/v1/ledger/metadata?ledger_id={ledger}", raw=True)
            return set(re.findall(r"127\.0\.0\.1:\d+", said))

        assert bookies() == {groups["fast"].id}
        groups["fast"].stop()
        assert bookies() - {groups["fast"].id} == {groups["spare"].id}
        client.close()
        broker.stop()
    finally:
        for bookie in groups.values():
            bookie.stop()
