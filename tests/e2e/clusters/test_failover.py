"""Topics keep working when brokers and bookies fail, without waiting for a timeout.

No time is measured here; `cargo xtask soak failover` does that. Instead the timeouts are longer than any test waits.
"""

import itertools
import signal
import socket

import pytest
import wire
from cluster import Broker
from cluster_faults import freeze
from harness import running_cluster
from hulse import HERE, until
from steady_load import PythonLoad

PATIENT = {"metadataStoreSessionTimeoutMillis": 600_000, "bookkeeperClientTimeoutInSeconds": 600}
CLOSE_PRODUCER, CLOSE_CONSUMER = 15, 16
NAMESPACES = (f"failover-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def three_bookies(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("failover"), bookies=3) as running:
        yield running


@pytest.fixture
def running(three_bookies):
    yield three_bookies
    three_bookies.stop_brokers()


@pytest.fixture
def load():
    """Starts a load on a new namespace, whose one bundle the first broker owns. It is judged at the end."""
    started = []

    def start(*brokers):
        namespace = f"public/{next(NAMESPACES)}"
        assert brokers[0].call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 1}})[0] == 204
        lookup = f"/lookup/v2/topic/persistent/{namespace}/t0"
        assert brokers[0].get(f"{lookup}?authoritative=true")["brokerUrl"] == brokers[0].url
        one = PythonLoad(brokers[-1].url, f"persistent://{namespace}/t", topics=6, rate=100)
        one.namespace, one.owner = namespace, lambda: brokers[-1].get(lookup)["brokerUrl"]
        started.append(one)
        one.lap()
        return one

    yield start
    for one in started:
        verdict = one.finish()
        one.close()
        assert verdict.is_clean(), verdict


@pytest.mark.long
def test_a_bundle_always_arrives_at_its_destination(running, load):
    brokers = [running.broker(**PATIENT) for _ in range(3)]
    flow = load(*brokers)
    for number in range(6):
        owner, to = brokers[number % 3], brokers[(number + 1) % 3]
        unload = f"/admin/v2/namespaces/{flow.namespace}/0x00000000_0xffffffff/unload?destinationBroker={to.id}"
        assert owner.call("PUT", unload) == (204, "")
        assert flow.owner() == to.url
        flow.lap()


def test_producers_and_consumers_get_the_new_address_with_the_close(running):
    owner, to = running.broker(**PATIENT), running.broker(**PATIENT)
    namespace = f"public/{next(NAMESPACES)}"
    assert owner.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 1}})[0] == 204
    # A bundle can be moved before it has a topic.
    unload = f"/admin/v2/namespaces/{namespace}/0x00000000_0xffffffff/unload?destinationBroker="
    assert to.call("PUT", unload + owner.id) == (204, "")
    # A move that takes more than a second, as on a busy machine, omits the address.
    for _ in range(10):
        connection = wire.Connection(owner.port, timeout=60)
        connection.subscribe(f"persistent://{namespace}/t", "s")
        assert wire.create_producer(connection, f"persistent://{namespace}/t")[0] == wire.PRODUCER_SUCCESS
        assert owner.call("PUT", unload + to.id) == (204, "")
        closes = {kind: fields.get(3) for kind, fields, _ in (connection.read(), connection.read())}
        connection.close()
        if None not in closes.values():
            break
        owner, to = to, owner
    assert closes == {CLOSE_PRODUCER: to.url.encode(), CLOSE_CONSUMER: to.url.encode()}


def test_a_live_broker_that_refuses_connections_keeps_its_bundles(running):
    other = running.broker(**PATIENT)
    other.announce("broker is running but refuses connections from here")
    # It advertises an address at which this test holds its ports without listening.
    hidden = Broker(running.folder / "hidden", running.store, bindAddress=HERE.address, **PATIENT)
    hidden.settings["advertisedAddress"] = advertised = "127.0.0.2"
    hidden.announce("regist")
    with socket.socket() as binary, socket.socket() as web:
        binary.bind((advertised, hidden.port))
        web.bind((advertised, hidden.web_port))
        running.brokers.append(hidden.start())
        namespace = f"public/{next(NAMESPACES)}"
        assert hidden.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 1}})[0] == 204
        lookup = f"/lookup/v2/topic/persistent/{namespace}/t"
        url = hidden.get(f"{lookup}?authoritative=true")["brokerUrl"]
        until(lambda: other.get(lookup) and "refuses connections from here" in other.log_text(), what="the refutation")
        assert other.get(lookup)["brokerUrl"] == url == f"pulsar://{advertised}:{hidden.port}"
        assert f"{advertised}:{hidden.web_port}" in other.get("/admin/v2/brokers")

        # A destination that does not answer gets nothing.
        namespace = f"public/{next(NAMESPACES)}"
        assert other.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 1}})[0] == 204
        other.get(f"/lookup/v2/topic/persistent/{namespace}/t?authoritative=true")
        other.announce(str(hidden.web_port))
        unload = f"/admin/v2/namespaces/{namespace}/0x00000000_0xffffffff/unload"
        assert other.call("PUT", f"{unload}?destinationBroker={advertised}:{hidden.web_port}")[0] == 503
        assert "bundle unloaded" not in other.log_text()
        other.stop()


@pytest.mark.long
def test_a_stopping_broker_hands_over_and_a_killed_one_is_not_waited_for(running, load):
    first, second = running.broker(**PATIENT), running.broker(**PATIENT)
    flow = load(first, second)
    first.stop()
    assert "bundle handed over" in first.log_text()
    flow.lap()

    first.start()
    assert second.call(
        "PUT", f"/admin/v2/namespaces/{flow.namespace}/0x00000000_0xffffffff/unload?destinationBroker=" + first.id
    ) == (204, "")
    flow.lap()
    first.kill9()
    flow.lap()
    assert flow.owner() == second.url
    assert second.get("/admin/v2/brokers") == [second.id]


@pytest.mark.long
def test_a_broker_that_is_killed_and_restarted_at_once_serves_its_bundle_again(running):
    first, second = running.broker(**PATIENT), running.broker(**PATIENT)
    namespace = f"public/{next(NAMESPACES)}"
    assert first.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 8}})[0] == 204
    lookups = [f"/lookup/v2/topic/persistent/{namespace}/t{number}" for number in range(30)]
    assert {first.get(f"{lookup}?authoritative=true")["brokerUrl"] for lookup in lookups} == {first.url}
    first.kill9()
    first.start()
    assert {broker.get(lookup)["brokerUrl"] for lookup in lookups for broker in (first, second)} == {first.url}


def test_topics_open_although_their_owner_died_while_a_bookie_stood_still(running, load):
    for bookie in running.bookies:
        until(bookie.healthy, what="the bookie")
    # The first broker never replaces the bookie, so the last entries of its ledgers lack a replica.
    first = running.broker((2, 2, 2), bookkeeperClientSlowBookieThresholdInMillis=0, **PATIENT)
    second = running.broker((2, 2, 2), **PATIENT)
    second.announce("quarantined")
    flow = load(first, second)
    ledger = first.get(f"/admin/v2/persistent/{flow.namespace}/t0/internalStats?metadata=true")["ledgers"][-1]
    bookie = next(bookie for bookie in running.bookies if f":{bookie.port}" in ledger["metadata"])
    bookie.announce("session|regist")
    freeze(bookie.process)
    try:
        first.kill9()
        flow.lap()
    finally:
        bookie.process.send_signal(signal.SIGCONT)
    assert "bookie replaced during recovery" in second.log_text()


def test_the_load_is_explained_while_the_leader_stands_still(running):
    leader = running.broker(**PATIENT)
    until(lambda: leader.metric("hulse_lb_leader") == 1, what="a leader")
    other = running.broker(**PATIENT)
    until(lambda: other.call("GET", "/admin/v2/brokers/leaderBroker")[0] == 200, what="the leader's name")
    leader.announce("paused")
    freeze(leader.process)
    try:
        explained = other.get("/admin/v2/broker-stats/load-balancer")
    finally:
        leader.process.send_signal(signal.SIGCONT)
    assert explained["leader"] == leader.id and explained["remarks"][0].startswith("the leader does not answer")


def test_a_bookie_that_stands_still_is_replaced(running, load):
    broker = running.broker((2, 2, 2), **PATIENT)
    flow = load(broker)
    # Each ledger is on two of the three bookies.
    for bookie in running.bookies[:2]:
        bookie.announce("session|regist")
        freeze(bookie.process)
        try:
            flow.lap()
        finally:
            bookie.process.send_signal(signal.SIGCONT)
    assert "bookie replaced" in broker.log_text()


@pytest.mark.long
@pytest.mark.parametrize("stripes", ["false", "true"])
def test_no_publish_fails_while_a_bookie_without_a_spare_is_away(running, load, stripes):
    for bookie in running.bookies:
        until(bookie.healthy, what="the bookie")
    broker = running.broker((3, 2, 2), bookkeeper_opportunisticStriping=stripes, **PATIENT)
    broker.announce("quarantined|cannot create a cursor ledger")
    flow = load(broker)
    running.bookies[0].stop()
    try:
        if stripes == "true":
            flow.lap()
        else:
            until(lambda: "adds wait for its return" in broker.log_text(), what="the wait")
    finally:
        running.bookies[0].start()
    flow.lap()
    assert "write failed" not in broker.log_text()
