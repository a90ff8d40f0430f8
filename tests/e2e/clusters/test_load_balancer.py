"""Three brokers elect a leader, which places, moves and splits bundles, and explains why."""

import collections
import subprocess

import cluster
import pulsar
import pytest
from balancing import QUICK, SteadyLoad, create_namespace, leader, logged, owner, shares, topic_of_each_bundle
from harness import running_cluster
from hulse import BINARY, until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("balancer"), zkTimeout=30_000) as running:
        yield running


@pytest.fixture
def start(store):
    """Starts three brokers, of which the first is the leader."""

    def three(**settings):
        settings = {"topicLevelPoliciesEnabled": "false", "metadataStoreSessionTimeoutMillis": 30_000, **settings}
        first = store.broker(**settings)
        until(lambda: first.metric("hulse_lb_leader") == 1, what="a leader")
        return [first, store.broker(**settings), store.broker(**settings)]

    yield three
    store.stop_brokers()


def test_bundles_are_spread_although_clients_enter_by_one_broker(start):
    first, second, third = brokers = start()
    create_namespace(first, "public/spread", 12)
    topics = topic_of_each_bundle(first, "public/spread")
    client = pulsar.Client(second.url)
    for (topic,) in topics.values():
        client.create_producer(topic).close()
    client.close()
    owners = {bundle: owner(third, topic) for bundle, (topic,) in topics.items()}
    assert collections.Counter(owners.values()) == {broker.id: 4 for broker in brokers}
    assert {line["bundle"]: line["to"] for line in logged(first, "load balancer placed a bundle")} == owners
    # Only a bundle without an owner is decided on.
    assert first.get(f"/lookup/v2/topic/persistent/{topic}?askedBroker=x") == {"chosenBroker": None}
    assert first.metric("hulse_lb_decisions_total") == 12

    first.stop()
    until(lambda: second.metric("hulse_lb_leader") + third.metric("hulse_lb_leader") == 1, what="the next leader")
    until(lambda: leader(second) == leader(third) != first.id, what="agreement on the leader")
    assert collections.Counter(owner(third, topic) for (topic,) in topics.values()) == {second.id: 6, third.id: 6}


def test_traffic_is_evened_out_and_explained(start):
    first, second, third = brokers = start(**QUICK, loadBalancerSheddingEnabled="false")
    create_namespace(first, "public/skewed", 3)
    topics = [topic for (topic,) in topic_of_each_bundle(first, "public/skewed").values()]
    assert {owner(second, topic, "?authoritative=true") for topic in topics} == {second.id}
    load = SteadyLoad(brokers, topics)
    load.rates = dict.fromkeys(topics, 40)

    def explained():
        command = [BINARY, "admin", "--admin-url", third.web, "brokers", "load"]
        return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout

    until(lambda: second.get("/admin/v2/broker-stats/load-report")["msgRateIn"] > 100, what="the load report")
    assert f"Leader: {first.id}" in explained() and "shedding is turned off" in explained()
    assert third.call("POST", "/admin/v2/brokers/configuration/loadBalancerSheddingEnabled/true")[0] == 200
    try:
        until(lambda: first.metric("pulsar_lb_unload_bundle_total") == 2, seconds=60, what="two moves")
    finally:
        third.call("DELETE", "/admin/v2/brokers/configuration/loadBalancerSheddingEnabled")
    assert shares(load, brokers) == [1, 1, 1]
    moves = logged(first, "load balancer moved a bundle")
    assert {(line["from"], line["to"]) for line in moves} == {(second.id, first.id), (second.id, third.id)}
    text = explained()
    for line in moves:
        assert line["reason"] == "traffic_above_average"
        assert f"move {line['bundle']} from {second.id} to {line['to']}: {line['explanation']}" in text
    load.goes_on("receipts after the moves")
    load.check()


def test_bundles_beyond_a_limit_are_split(start):
    limits = {"loadBalancerNamespaceBundleMaxTopics": 5, "loadBalancerNamespaceBundleMaxMsgRate": 10}
    algorithm = {"defaultNamespaceBundleSplitAlgorithm": "topic_count_equally_divide"}
    first, second, _ = brokers = start(**QUICK, **limits, **algorithm, loadBalancerSheddingEnabled="false")
    create_namespace(first, "public/many", 1)
    topics = [f"public/many/t{index}" for index in range(6)]
    owner(second, topics[0], "?authoritative=true")
    load = SteadyLoad(brokers, topics)
    until(lambda: first.metric("pulsar_lb_bundles_split_total") == 1, seconds=60, what="the split")
    assert [line["reason"] for line in logged(first, "load balancer split a bundle")] == ["too_many_topics"]
    until(lambda: second.get("/admin/v2/namespaces/public/many/bundles")["numBundles"] == 2, what="the parts")
    parts = collections.defaultdict(list)
    for topic in topics:
        parts[second.get(f"/lookup/v2/topic/persistent/{topic}/bundle", raw=True)].append(topic)
    assert [len(part) for part in parts.values()] == [3, 3]

    key = "/admin/v2/brokers/configuration/defaultNamespaceBundleSplitAlgorithm"
    assert first.call("POST", f"{key}/flow_or_qps_equally_divide")[0] == 200
    try:
        busy = next(iter(parts.values()))
        load.rates = dict.fromkeys(busy, 30)
        bundle_of = lambda topic: second.get(f"/lookup/v2/topic/persistent/{topic}/bundle", raw=True)  # noqa: E731
        until(lambda: len({bundle_of(topic) for topic in busy}) == 3, seconds=60, what="a bundle for each busy topic")
    finally:
        first.call("DELETE", key)
    load.goes_on("receipts after the splits")
    load.check()


def test_the_extensible_load_manager_is_refused(store):
    broker = cluster.Broker(store.folder / "refused", store.store)
    extensible = "org.apache.pulsar.broker.loadbalance.extensions.ExtensibleLoadManagerImpl"
    assert "does not implement the extensible load manager" in broker.refused(loadManagerClassName=extensible)
