"""Brokers of a cluster: on ZooKeeper and etcd, on one bookie and on several, alone and beside each other."""

import signal
import subprocess
import time
import urllib.request

import pulsar
import pytest

import cluster
import wire
from bookies import Bookie
from cluster import Broker, Cluster, Proxy
from exchange import produce
from handover import Flow, owner_and_successor
from hulse import BINARY, HERE, free_port, until
from websocket import WebSocket

GET_TOPICS_OF_NAMESPACE = 32


@pytest.fixture(scope="module")
def on_zookeeper(tmp_path_factory):
    """Three bookies; each test brings its brokers."""
    folder = tmp_path_factory.mktemp("cluster")
    running = Cluster(folder, cluster.zookeeper(folder / "zk"), hosts=[HERE] * 3)
    yield running
    running.stop()


@pytest.fixture
def brokers(on_zookeeper):
    yield on_zookeeper
    on_zookeeper.stop_brokers()


@pytest.fixture
def on_etcd(tmp_path):
    running = Cluster(tmp_path, cluster.etcd(tmp_path / "etcd"), hosts=[HERE])
    yield running
    running.stop_brokers()
    running.stop()


def indexes(url, topic, count, subscription="check"):
    """What the first messages of the topic say, in the order of their coming."""
    client = pulsar.Client(url)
    consumer = client.subscribe(topic, subscription, initial_position=pulsar.InitialPosition.Earliest)
    found = []
    for _ in range(count):
        message = consumer.receive(20_000)
        found.append(int(message.data()[:32].split(b":")[1]))
        consumer.acknowledge(message)
    client.close()
    return found


def keeps_what_it_was_given(running, topic, bookies):
    broker = running.broker(bookies)
    client = pulsar.Client(broker.url)
    # From the beginning, or the topic may be trimmed when "sub" has acknowledged everything.
    client.subscribe(topic, "check").close()
    consumer = client.subscribe(topic, "sub")
    produce(client, topic, "p", 1000, batched=False)
    for _ in range(400):
        consumer.acknowledge(consumer.receive(20_000))
    client.close()
    stored = broker.get(f"/admin/v2/persistent/public/default/{topic}/internalStats")
    assert stored["numberOfEntries"] == 1000
    broker.stop()
    broker.start()
    assert indexes(broker.url, topic, 600, "sub") == list(range(400, 1000))
    assert indexes(broker.url, topic, 1000) == list(range(1000))


@pytest.mark.parametrize("bookies", [(1, 1, 1), (2, 2, 2), (3, 3, 2)], ids=["one", "two of three", "three"])
def test_on_zookeeper(brokers, bookies):
    keeps_what_it_was_given(brokers, f"kept-{bookies[0]}", bookies)


def test_with_ledger_ids_above_32_bits(on_etcd):
    endpoint = f"--endpoints=127.0.0.1:{on_etcd.server.port}"
    subprocess.run(["etcdctl", endpoint, "put", "/ledgers/idgen-long", ""], check=True, capture_output=True)
    keeps_what_it_was_given(on_etcd, "kept", (1, 1, 1))
    ledgers = on_etcd.brokers[-1].get("/admin/v2/persistent/public/default/kept/internalStats")["ledgers"]
    assert {ledger["ledgerId"] >> 32 for ledger in ledgers} == {1}


def test_on_etcd(on_etcd):
    keeps_what_it_was_given(on_etcd, "kept", (1, 1, 1))


def test_refusals_say_what_to_do(brokers):
    broker = brokers.broker()
    for changed, expected in [
        ({"clusterName": "other"}, "there is no cluster `other` in zk:"),
        ({"clusterName": "other"}, "hulse initialize-cluster-metadata --cluster other"),
        ({"metadataStoreUrl": "memory:local"}, "`hulse standalone`"),
        ({"authenticationEnabled": "true"}, "no provider is configured: set authenticationProviders"),
    ]:
        assert expected in broker.refused(brokerServicePort=0, webServicePort=0, **changed)


@pytest.mark.long
def test_a_killed_bookie_is_replaced_while_messages_flow(brokers):
    broker = brokers.broker((2, 2, 2))
    broker.announce("bookie")
    flow = Flow([broker], "bookies")
    flow.goes_on("the first receipts")
    # Two of the three have the topic's ledger.
    for bookie in brokers.bookies[:2]:
        bookie.kill9()
        flow.goes_on("receipts after the loss of a bookie")
        bookie.start()
    flow.check(broker.url)


def test_two_brokers_know_each_other(brokers):
    one, two = brokers.broker(), brokers.broker()
    assert one.get("/admin/v2/brokers") == sorted([one.id, two.id]) == two.get("/admin/v2/brokers")
    client = pulsar.Client(one.url)
    client.create_producer("of-one").send(b"x")
    assert one.owner("of-one") == two.owner("of-one") == one.url
    # A client that comes to the other one is shown the way, and so is a tool.
    other = pulsar.Client(two.url)
    other.create_producer("of-one").send(b"y")
    path = "/admin/v2/persistent/public/default/of-one"
    with urllib.request.urlopen(f"{two.web}{path}/lastMessageId", timeout=10) as answer:
        assert answer.geturl() == f"{one.web}{path}/lastMessageId"
    assert two.get(f"{path}/internalStats")["numberOfEntries"] == 2
    # Whoever stops gives its topics away, and clients go on where they are then.
    one.stop()
    assert two.owner("of-one") == two.url and two.get("/admin/v2/brokers") == [two.id]
    other.create_producer("of-one").send(b"z")
    other.close()
    client.close()


@pytest.mark.long
def test_a_partitioned_topic_over_two_brokers_is_one_to_tools(brokers):
    one, two = brokers.broker(), brokers.broker()
    base = "/admin/v2/persistent/public/default/parts"
    # Each is asked for some bundles first.
    for index in range(12):
        (one if index % 2 else two).owner(f"parts-partition-{index}")
    assert one.call("PUT", f"{base}/partitions", 12) == (204, "")
    owners = {one.owner(f"parts-partition-{index}") for index in range(12)}
    assert owners == {one.url, two.url}
    assert len(two.get("/admin/v2/persistent/public/default")) >= 12

    client = pulsar.Client(one.url)
    consumer = client.subscribe("parts", "sub")
    producer = client.create_producer("parts", message_routing_mode=pulsar.PartitionsRoutingMode.RoundRobinDistribution)
    for index in range(24):
        producer.send(b"%d" % index)
    assert sorted(int(consumer.receive(20_000).data()) for _ in range(24)) == list(range(24))
    client.close()
    for broker in (one, two):
        stats = broker.get(f"{base}/partitioned-stats")
        assert (stats["msgInCounter"], len(stats["partitions"])) == (24, 12)
        assert stats["subscriptions"]["sub"]["msgBacklog"] == 24
    assert one.call("POST", f"{base}/subscription/sub/skip_all") == (204, "")
    assert two.get(f"{base}/partitioned-stats")["subscriptions"]["sub"]["msgBacklog"] == 0
    assert one.call("PUT", f"{base}/subscription/other") == (204, "")
    assert two.get(f"{base}/subscriptions") == ["other", "sub"]
    assert one.call("POST", f"{base}/partitions", 16) == (204, "")
    assert two.get(f"{base}/partitioned-internalStats")["metadata"]["partitions"] == 16
    assert one.call("PUT", "/admin/v2/namespaces/public/default/unload") == (204, "")
    assert one.call("DELETE", f"{base}/partitions?force=true") == (204, "")
    assert not [name for name in two.get("/admin/v2/persistent/public/default") if "parts-partition" in name]


def test_a_killed_broker_is_replaced(brokers):
    one, two = brokers.broker((3, 3, 2)), brokers.broker((3, 3, 2))
    flow = Flow([one, two], "killed")
    flow.goes_on("the first receipts")
    owner, other = (one, two) if two.owner("killed") == one.url else (two, one)
    owner.kill9()
    until(lambda: other.owner("killed") == other.url, what="the next owner")
    flow.goes_on("receipts of the next owner")
    # Its own former registrations do not keep it from coming back at once.
    owner.start()
    flow.check(owner.url)


def test_a_broker_that_stood_still_acknowledges_nothing_that_is_lost(brokers):
    one, two = owner_and_successor(brokers, "still")
    flow = Flow([one, two], "still")
    flow.goes_on("the first receipts")
    # Its clients notice nothing for a minute: what they sent lies in its sockets when it wakes up.
    one.announce("write failed, recovering|managed ledger fenced|topic fenced")
    one.process.send_signal(signal.SIGSTOP)
    until(lambda: two.owner("still") == two.url, what="the next owner")
    other = Flow([two], "still", "other")
    other.goes_on("receipts of the next owner")
    assert one.process.poll() is None, f"it ended with {one.process.returncode} while it stood still"
    one.process.send_signal(signal.SIGCONT)
    until(lambda: one.id in two.get("/admin/v2/brokers"), what="the new registration")
    until(lambda: one.owner("still") == two.url, what="the first owner's insight")
    flow.goes_on("receipts after the first owner is back")
    assert "process paused for longer than the metadata session may have lasted; closing all topics" in one.log_text()
    other.check(one.url)
    flow.check(one.url)


@pytest.mark.long
def test_a_broker_without_metadata_gives_its_topics_up_once_others_can_take_them(brokers):
    proxy = Proxy(brokers.server.port)
    one, two = owner_and_successor(brokers, "cut", store=f"zk:127.0.0.1:{proxy.port}")
    flow = Flow([one, two], "cut")
    flow.goes_on("the first receipts")
    proxy.whole.clear()
    until(lambda: "while others reach it: closing all topics" in one.log_text(), what="the end of the first owner's patience")
    assert one.id not in two.get("/admin/v2/brokers"), "its session is over"
    until(lambda: two.owner("cut") == two.url, what="the next owner")
    flow.goes_on("receipts of the next owner")
    proxy.whole.set()
    until(lambda: one.id in two.get("/admin/v2/brokers"), what="the new registration")
    until(lambda: one.owner("cut") == two.url, what="the first owner's insight")
    flow.check(one.url)


@pytest.mark.parametrize("store", ["zk:127.0.0.1:{}", "etcd:http://127.0.0.1:{}"], ids=["zookeeper", "etcd"])
def test_who_waits_for_the_metadata_store_says_so_and_can_be_stopped(tmp_path, store):
    address = store.format(free_port())
    broker, bookie = Broker(tmp_path / "broker", address), Bookie(tmp_path / "bookie", f"metadata-store:{address}")
    recovery = [word if word != "bookie" else "autorecovery" for word in bookie.command(httpServerPort=free_port())]
    founding = [BINARY, "initialize-cluster-metadata", "-c", "test", "-md", address, "-uw", "http://127.0.0.1:1"]
    began = time.monotonic()
    commands = [(broker.command(), 0), (bookie.command(), 0), (recovery, 0), (founding, 1)]
    waiting = []
    for index, (command, code) in enumerate(commands):
        log = tmp_path / f"log{index}"
        waiting.append((subprocess.Popen(command, stderr=open(log, "wb"), stdin=subprocess.DEVNULL), log, code))
    for process, log, code in waiting:
        until(lambda: "waiting for the metadata store" in log.read_text(), what=f"a word of {process.args[1]}")
        assert str(address.rsplit(":", 1)[1]) in log.read_text()
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == code, log.read_text()
    assert time.monotonic() - began < 15, "that is no answer at once"


def test_websockets_reach_the_topics_of_every_broker(on_etcd):
    first, second = (on_etcd.broker(webSocketServiceEnabled="true") for _ in range(2))
    # Whichever broker owns the topic, one session is on the other.
    for index, (near, far) in enumerate([(first, second), (second, first)]):
        receiving = WebSocket(near, f"/ws/v2/consumer/persistent/public/default/t/s{index}")
        sending = WebSocket(far, "/ws/v2/producer/persistent/public/default/t")
        sending.send({"payload": "eHh4" * 100_000})
        assert sending.receive()["result"] == "ok" and receiving.receive()["payload"] == "eHh4" * 100_000
        sending.close()
        receiving.close()
    until(lambda: all(broker.get("/admin/v2/proxy-stats/stats") == {} for broker in (first, second)), what="the end of the sessions")


@pytest.mark.long
def test_a_pattern_consumer_tells_new_topics_from_old_ones_on_etcd(on_etcd):
    """etcd does not store when a key was created."""
    broker, topics = on_etcd.broker(), "/admin/v2/persistent/public/default"
    client = pulsar.Client(broker.url)

    def fill(topic):
        assert broker.call("PUT", f"{topics}/{topic}")[0] == 204
        assert broker.call("PUT", f"{topics}/{topic}/subscription/keep")[0] == 204
        produce(client, topic, "p", 3, batched=False)
        assert broker.call("PUT", f"{topics}/{topic}/unload")[0] == 204

    fill("old")
    # The official client looks for new topics only once a minute, so these are the commands that it sends.
    connection = wire.Connection(broker.port, timeout=60)

    def list_topics():
        connection.command(GET_TOPICS_OF_NAMESPACE, wire.field(1, 1) + wire.field(2, "public/default"))
        assert connection.read()[0] == GET_TOPICS_OF_NAMESPACE + 1

    list_topics()
    fill("new")
    list_topics()
    for consumer, (topic, backlog) in enumerate({"new": 3, "old": 0}.items()):
        name = wire.field(1, f"persistent://public/default/{topic}") + wire.field(2, "s")
        ids, no_creation = wire.field(4, consumer) + wire.field(5, 2 + consumer), wire.field(15, 0)
        connection.command(wire.SUBSCRIBE, name + wire.field(3, 0) + ids + no_creation)
        assert connection.read()[0] == wire.SUCCESS
        assert broker.get(f"{topics}/{topic}/stats")["subscriptions"]["s"]["msgBacklog"] == backlog, topic
    connection.close()
    client.close()
