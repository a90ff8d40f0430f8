"""The commands of the V5 client on scalable topics. `cargo xtask clients pulsar-5` runs the client itself."""

import socket
from concurrent.futures import ThreadPoolExecutor

import cluster
import pytest
import wire
from hulse import until
from test_authentication import guarded, token
from wire import field
from zookeeper_wire import Nodes

__all__ = ["guarded"]

TOPIC = "topic://public/default/x"
REST = "/admin/v2/scalable/public/default"
PARENT, LOW, HIGH = (f"segment://public/default/x/{name}" for name in ("0000-ffff-0", "0000-7fff-1", "8000-ffff-2"))
FIXED = {"scalableTopicAutoScaleEnabled": "false", "defaultRetentionTimeInMinutes": -1, "defaultRetentionSizeInMB": -1}
END_OF_TOPIC, LAST_MESSAGE_ID, NEW_TXN, ADD_PARTITION, END_TXN, CONNECT_COORDINATOR = 27, 29, 50, 52, 56, 62
LAYOUT, JOIN, WATCH_TOPICS, WATCH_COORDINATORS, LEAVE = 70, 73, 76, 79, 82
UNAUTHORIZED, TOPIC_NOT_FOUND, TERMINATED = 4, 11, 15
CLOSE_PRODUCER, CLOSE_CONSUMER, JAVA = 15, 16, "Pulsar-Java-v5.0.1"


class Client(wire.Connection):
    def __init__(self, server, role="admin", version="wire-test"):
        self.socket, self.buffer = socket.create_connection(("127.0.0.1", server.port), 60), bytearray()
        self.ask(wire.CONNECT, version, 0, token(role), 21, "token")

    def ask(self, kind, *values, more=b""):
        self.command(kind, b"".join(field(*pair) for pair in enumerate(values, 1)) + more)
        return self.read()[1]

    def join(self, name, topic=TOPIC):
        return segments(self.ask(JOIN, 1, topic, "s", name, 1, 0)[4])

    def assignment(self):
        return segments(self.read()[1][2])

    def receive(self, payload):
        _, message, frame = self.read()
        assert frame.endswith(payload)
        return wire.position(message)


def segments(assignment):
    """The topics of an assignment. A `*` marks a shared one."""
    found = []
    while last := wire.fields(assignment).get(2):
        found.insert(0, wire.fields(last)[4].decode() + "*" * (5 in wire.fields(last)))
        assignment = assignment.removesuffix(field(2, last))
    return found


def change(server, method, path, body=None):
    assert server.call(method, f"{REST}/{path}", body) == (204, "")


def send_entry(server, topic, payload, **options):
    producer = Client(server)
    wire.create_producer(producer, topic)
    assert wire.send(producer, payload, **options)[0] == wire.SEND_RECEIPT
    producer.close()


def consume(server, topic, earliest=True, **options):
    consumer = Client(server, **options)
    consumer.subscribe(topic, "s", shared=False, earliest=earliest)
    consumer.flow(10)
    return consumer


def test_layouts_and_lists_are_pushed(configured):
    server = configured(**FIXED)
    layouts, lists = Client(server), Client(server)
    assert lists.ask(WATCH_TOPICS, 1, "public/default", field(1, "team") + field(2, "a")) == {1: 1, 2: b""}
    assert layouts.ask(LAYOUT, 1, TOPIC, 0)[3] == TOPIC_NOT_FOUND
    assert b"brokerMaxNameSize" in layouts.ask(LAYOUT, 1, "x" * 40_000)[4]
    assert wire.fields(layouts.ask(LAYOUT, 1, TOPIC)[2])[1] == 0
    change(server, "POST", "x/split/0")
    last = wire.fields(wire.fields(layouts.read()[1][2])[2])
    assert [last[number] for number in (1, 2, 3, 4, 5, 7, 12)] == [2, 32768, 65535, 0, 0, 1, 32768]
    change(server, "PUT", "y", {"team": "a"})
    assert lists.read()[1][3] == field(1, "topic://public/default/y")
    change(server, "DELETE", "y")
    assert lists.read()[1][3] == field(2, "topic://public/default/y")


def test_the_rights_of_the_topic_apply_through_a_proxy(guarded, proxied):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", **FIXED)
    proxy = proxied(server)
    change(server, "PUT", "x", {})
    change(server, "POST", "x/permissions/reader", ["consume"])
    stranger, reader = Client(proxy, "stranger"), Client(proxy, "reader")
    assert stranger.ask(LAYOUT, 1, TOPIC)[3] == stranger.ask(JOIN, 1, TOPIC, "s", "a", 1, 0)[2] == UNAUTHORIZED
    assert stranger.ask(wire.SUBSCRIBE, PARENT, "s", 0, 1, 1)[2] == UNAUTHORIZED
    assert reader.ask(wire.PRODUCER, PARENT, 1, 1)[2] == UNAUTHORIZED
    assert reader.ask(WATCH_TOPICS, 1, "public/default")[4] == UNAUTHORIZED
    assert 2 in reader.ask(LAYOUT, 1, TOPIC)
    assert reader.join("a") == [PARENT]
    Client(proxy, "reader").subscribe(PARENT, "s")
    change(server, "DELETE", "x/permissions/reader")
    with pytest.raises(ConnectionError):
        reader.read()


def test_children_follow_their_acknowledged_parent_and_a_seek_goes_back(configured):
    server = configured(**FIXED)
    change(server, "PUT", "x", {})
    send_entry(server, PARENT, b"old")
    change(server, "POST", "x/split/0")
    consumer, member = consume(server, PARENT), Client(server)
    position = consumer.receive(b"old")
    assert member.join("a") == [PARENT]
    consumer.ack(position, 2)
    assert member.assignment() == [LOW, HIGH]
    change(server, "POST", "x/subscriptions/s/seek?timestamp=1")
    assert member.assignment() == [PARENT]


def test_a_java_producer_is_told_twice_to_give_up_its_sends_to_a_sealed_segment(configured):
    server = configured(**FIXED)
    change(server, "PUT", "x", {})
    java, without_layout, other = Client(server, version=JAVA), Client(server, version=JAVA), Client(server)
    for producer in java, without_layout, other:
        wire.create_producer(producer, PARENT)
    change(server, "POST", "x/split/0")
    assert other.read()[0] == CLOSE_PRODUCER
    assert java.ask(wire.PING) == {}
    assert java.ask(CLOSE_PRODUCER, 1, 7)[3] == TERMINATED
    assert java.read()[:2] == (wire.SUCCESS, {1: 7})
    assert wire.send(without_layout, b"late")[0] == CLOSE_PRODUCER


@pytest.mark.long
def test_a_sealed_segment_is_assigned_anew_to_a_java_consumer_that_acknowledges_nothing(configured):
    server = configured(**FIXED)
    change(server, "PUT", "x", {})
    consumer, member = consume(server, PARENT, version=JAVA), Client(server)
    send_entry(server, PARENT, b"old")
    ledger, entry = consumer.receive(b"old")
    assert member.join("a") == [PARENT]
    change(server, "POST", "x/split/0")
    assert member.assignment() == [PARENT]
    # The application is restarted.
    consumer.ask(CLOSE_CONSUMER, 1, 2)
    consumer = consume(server, PARENT, version=JAVA)
    consumer.receive(b"old")
    # Only a consumer that has reconnected can have lost an acknowledgement.
    member.socket.settimeout(9)
    with pytest.raises(TimeoutError):
        member.assignment()
    member.socket.settimeout(60)
    consumer.close()
    until(lambda: not server.get(f"{REST}/x/segments/0/stats")["subscriptions"]["s"]["consumers"])
    consumer = consume(server, PARENT, version=JAVA)
    consumer.receive(b"old")
    assert [member.assignment() for _ in range(2)] == [[], [PARENT]]
    consumer.ask(wire.ACK, 1, 1, field(1, ledger) + field(2, entry))
    assert server.get(f"{REST}/x/segments/0/stats")["subscriptions"]["s"]["consumers"][0]["lastAckedTimestamp"] > 0
    until(lambda: member.assignment() == [LOW, HIGH])


def test_a_slow_java_consumer_answers_a_probe_and_is_not_silent(configured):
    server = configured(**FIXED)
    change(server, "PUT", "x", {})
    change(server, "PUT", "x/subscriptions/s")
    send_entry(server, PARENT, b"old")
    change(server, "POST", "x/split/0")
    server.call("PUT", "/admin/v2/persistent/public/default/x/unload")
    consumer = Client(server, version=JAVA)
    consumer.ask(wire.SUBSCRIBE, PARENT, "s", 0, 1, 1, "a-seg-0")
    consumer.flow(10)
    ledger, entry = consumer.receive(b"old")
    assert consumer.receive(b"probe") == (ledger, entry)
    consumer.command(wire.ACK, field(1, 1) + field(2, 0) + field(3, field(1, ledger) + field(2, entry)) + field(4, 1))
    consumer.ask(wire.PING)
    subscription = server.get(f"{REST}/x/segments/0/stats")["subscriptions"]["s"]
    assert (subscription["msgBacklog"], subscription["consumers"][0]["lastAckedTimestamp"] > 0) == (1, True)


def test_the_statistics_have_groups_and_the_last_operation_on_every_broker(start_cluster):
    running = start_cluster()
    brokers = [running.broker(scalableTopicAutoScaleIntervalSeconds=3600) for _ in range(2)]
    change(brokers[0], "PUT", "x?numInitialSegments=2", {})
    members = [Client(brokers[1]) for _ in range(6)]
    members[0].ask(JOIN, 1, TOPIC, "readers", "r", 1, 1)
    for index, member in enumerate(members[1:]):
        member.join(f"m{index}")
    # Five members are more than the four buckets.
    until(lambda: brokers[0].get(f"{REST}/x/stats")["layout"].get("lastOperation", {}).get("segmentIds") == [1])
    for broker in brokers:
        stats = broker.get(f"{REST}/x/stats")
        last, stream, readers = stats["layout"]["lastOperation"], *map(stats["subscriptions"].get, ("s", "readers"))
        assert [last[name] for name in ("operation", "trigger", "status")] == ["rebucket", "auto", "success"]
        assert stats["autoScale"].keys() == {"policy", "lastRebucketAt"}
        assert [one["entryBuckets"] for one in stats["layout"]["segments"].values()] == [2, 2, 4, 4]
        assert (stream["type"], stream["uncoveredSegmentIds"]) == ("STREAM", [2, 3])
        assert stream["segments"]["2"]["blocked"]
        assert [(one["connected"], one["segmentIds"]) for one in readers["consumers"]] == [(True, [0, 1, 2, 3])]
        assert "uncoveredSegmentIds" not in readers


def test_the_end_of_a_segment_confirms_its_acknowledgements(configured):
    server = configured(**FIXED)
    change(server, "PUT", "x", {})
    consumer = consume(server, PARENT)
    for _ in range(2):
        send_entry(server, PARENT, b"old")
    first, (ledger, entry) = consumer.receive(b"old"), consumer.receive(b"old")
    change(server, "POST", "x/split/0")
    # The next write of the cursor is not due for a second after this one.
    consumer.ack(first, 2)
    assert consumer.read()[0] == wire.ACK_RESPONSE
    consumer.command(wire.ACK, field(1, 1) + field(2, 0) + field(3, field(1, ledger) + field(2, entry)))
    assert consumer.read()[0] == END_OF_TOPIC
    server.kill9()
    server.start()
    assert consume(server, PARENT).read()[0] == END_OF_TOPIC


@pytest.mark.long
def test_a_subscription_expires_when_it_is_unused_on_all_segments(start_cluster):
    running = start_cluster(store=cluster.zookeeper)
    server = running.broker(subscriptionExpirationTimeMinutes=60, scalableTopicAutoScaleIntervalSeconds=1, **FIXED)
    nodes, path = Nodes(running.server.port), "/hulse/stream-groups-1/public/default/x/{}@unused".format
    change(server, "PUT", "x", {})
    for name in "left", "brief":
        change(server, "PUT", f"x/subscriptions/{name}")
    consumer, brief = consume(server, PARENT), Client(server)
    change(server, "POST", "x/split/0")
    until(lambda: nodes.get(path("left")))
    nodes.put(path("brief"), b"3000000")
    brief.subscribe(LOW, "brief")
    brief.close()
    assert int(until(lambda: nodes.get(path("brief")))) < 3_000_000
    nodes.put(path("brief"), b"unreadable")
    until(lambda: (nodes.get(path("brief")) or b"").isdigit())
    nodes.put(path("left"), b"3598000")
    until(lambda: not nodes.get(path("left")))
    for segment in range(3):
        assert set(server.get(f"{REST}/x/segments/{segment}/stats")["subscriptions"]) == {"brief", "s"}
    assert not nodes.get(path("s"))
    consumer.close()


def test_a_subscription_at_the_end_of_a_sealed_segment_begins_then_on_its_children(configured):
    server = configured(**FIXED)
    change(server, "PUT", "x", {})
    change(server, "POST", "x/split/0")
    send_entry(server, LOW, b"before")
    consume(server, PARENT, earliest=False)
    send_entry(server, LOW, b"after")
    consume(server, LOW, earliest=False).receive(b"after")


@pytest.mark.long
def test_a_group_spans_brokers_and_waits_for_a_lost_member(start_cluster):
    running = start_cluster(store=cluster.zookeeper)
    one, other = (running.broker(scalableTopicConsumerSessionGracePeriodSeconds=3600, **FIXED) for _ in range(2))
    change(one, "PUT", "x", {})
    first, second = Client(one), Client(other)
    assert first.join("a") == [PARENT]
    assert second.join("b") == first.assignment() == [PARENT + "*"]
    second.close()
    nodes, group = Nodes(running.server.port), "/hulse/stream-groups-1/public/default/x/s@stream"
    until(lambda: nodes.count_children(group) == 3)
    assert not nodes.get(f"{group}/b@")
    successor = Client(other)
    assert (successor.join("a"), first.assignment()) == ([PARENT + "*"], [])
    second = Client(one)
    second.join("b")
    second.ask(LEAVE, 2, 1)
    assert successor.assignment() == [PARENT]


def test_a_group_on_a_classic_topic_follows_partitions_and_grace_periods(configured):
    server = configured(scalableTopicConsumerSessionGracePeriodSeconds=1)
    path = "/admin/v2/persistent/public/default/p/partitions"
    parts = [f"persistent://public/default/p-partition-{index}" for index in range(3)]
    server.call("PUT", path, 2)
    first, second = Client(server), Client(server)
    assert (first.join("a", "p"), second.join("b", "p"), first.assignment()) == (parts[:2], parts[1:2], parts[:1])
    server.call("POST", path, 3)
    assert first.assignment() == parts[::2]
    second.close()
    assert first.assignment() == parts
    consumers = [consume(server, part) for part in parts]
    change(server, "POST", "p/migrate")
    assert all(consumer.read()[0] == END_OF_TOPIC for consumer in consumers)
    stored = server.get("/admin/v2/persistent/public/default/p-partition-0/internal-info")
    assert stored["properties"]["hulse.segment-1"] == "true"
    until(lambda: [name.startswith("segment://") for name in first.assignment()] == [True] * 3)


def test_a_bucket_moves_as_a_whole_once_it_is_acknowledged(configured):
    server = configured(**FIXED)
    change(server, "PUT", "x", {})

    def share(name, split=32768):
        ranges = b"".join(field(3, field(1, start) + field(2, end)) for start, end in ((0, split - 1), (split, 65535)))
        consumer, buckets = Client(server), field(17, field(1, 1) + ranges + field(5, 1))
        answer = consumer.ask(wire.SUBSCRIBE, PARENT, "s", 3, 1, 1, name, more=buckets)
        consumer.flow(10)
        return answer.get(3, consumer)

    first = share("a")
    send_entry(server, PARENT, b"held", more=field(6, "hello"))
    held = first.receive(b"held")
    second = share("b")
    assert b"the same for all consumers" in share("c", split=5)
    send_entry(server, PARENT, b"high", more=field(33, 40_000))
    send_entry(server, PARENT, b"low", more=field(33, 0))
    first.receive(b"low")
    second.command(wire.PING, b"")
    assert second.read()[0] == wire.PONG
    first.ack(held, 2)
    second.receive(b"high")


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_split_after_a_lost_connection_waits_for_resends(configured, is_killed):
    server = configured(brokerDeduplicationEnabled="true", **FIXED)
    change(server, "PUT", "x", {})

    def send(*sequence_ids):
        producer = Client(server)
        assert producer.ask(wire.PRODUCER, PARENT, 1, 1, "wire")[2] == b"wire"
        assert all(wire.send(producer, b"x", sequence=one)[0] == wire.SEND_RECEIPT for one in sequence_ids)
        return producer

    send(0).close()
    until(lambda: not server.get(f"{REST}/x/stats")["producers"])
    if is_killed:
        server.kill9()
        server.start()
    with ThreadPoolExecutor() as threads:
        split = threads.submit(change, server, "POST", "x/split/0")
        until(lambda: "Split(0)" in server.log_text())
        assert server.get(f"{REST}/x/segments/0/stats")["awaitsResends"]
        producer = send(0, 1)
        split.result()
    producer.close()


@pytest.mark.parametrize("aborts", [0, 1])
def test_a_transaction_stays_open_across_a_split_and_a_kill(configured, aborts):
    server = configured(transactionCoordinatorEnabled="true", **FIXED)
    change(server, "PUT", "x", {})
    change(server, "PUT", "x/subscriptions/s")
    client = Client(server)
    assert str(server.port).encode() in client.ask(WATCH_COORDINATORS, 1)[2]
    client.ask(CONNECT_COORDINATOR, 1, 0, 1)
    number = client.ask(NEW_TXN, 2, 600_000, 0, 1).get(2, 0)
    client.ask(ADD_PARTITION, 3, number, 0, PARENT, 1)
    send_entry(server, PARENT, b"within", transaction=number, more=field(22, number) + field(23, 0))
    send_entry(server, PARENT, b"after")
    change(server, "POST", "x/split/0")
    server.kill9()
    server.start()

    client, member, reader, consumer = Client(server), Client(server), Client(server), consume(server, PARENT)
    assert wire.create_producer(client, PARENT)[1][2] == TERMINATED
    stored = server.get("/admin/v2/segment/public/default/x%2F0000-ffff-0/internal-info")
    assert stored["properties"]["hulse.sealed-1"] == "true"
    assert member.join("a") == [PARENT]
    reader.subscribe(PARENT, "r")
    reader.command(LAST_MESSAGE_ID, field(1, 1) + field(2, 2))
    client.ask(CONNECT_COORDINATOR, 1, 0, 1)
    assert 4 not in client.ask(END_TXN, 4, number, 0, aborts, 1)
    positions = [consumer.receive(payload) for payload in (b"within", b"after")[aborts:]]
    last = reader.read()[1]
    while b"is not known" in last.get(3, b""):
        last = reader.ask(LAST_MESSAGE_ID, 1, 2)
    assert wire.position({2: last[1]}) == positions[-1]
    for position in positions:
        consumer.ack(position, 5)
    until(lambda: consumer.read()[0] == END_OF_TOPIC)
    assert member.assignment() == [LOW, HIGH]
