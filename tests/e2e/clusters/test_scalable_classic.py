"""Classic clients on scalable topics. The Python client is the C++ client; `go/scalable.go` has the Go client."""

import contextlib
import random
import re

import pulsar
import pytest
import wire
from functions_support import PYTHON, Functions
from hulse import until
from pulsar import ConsumerType
from scalable_traffic import SCALABLE, active, change, change_at_random, connect, consuming, create, producer_of, send
from test_authentication import guarded, token
from wire import field

assert guarded  # A fixture.

DEDUPLICATING = {"brokerDeduplicationEnabled": "true"}


@pytest.fixture
def client(server):
    with contextlib.closing(connect(server)) as connected:
        yield connected


def backlog(server):
    return server.get(f"{SCALABLE}/x/stats")["subscriptions"]["s"]["msgBacklog"]


@pytest.mark.parametrize(
    "options",
    [
        {"batching_enabled": False},
        {"compression_type": pulsar.CompressionType.LZ4},
        {"batching_type": pulsar.BatchingType.KeyBased},
    ],
    ids=["single", "mixed", "by key"],
)
def test_each_message_comes_once_and_in_order_across_splits_and_merges(configured, options):
    server, dice = configured(**DEDUPLICATING), random.Random(1)
    create(server, "x")
    with contextlib.closing(connect(server)) as client, consuming(client, "x", "s", consumers=3) as order:
        producer = producer_of(client, "x", **options)
        for first in range(0, 3000, 500):
            send(producer, range(first, first + 500))
            change_at_random(server, "x", dice)
        order.wait_for(3000)
        until(lambda: backlog(server) == 0)
    assert order.repeated == 0


def test_surplus_key_shared_consumers_get_entry_buckets(configured):
    intervals = {f"scalableTopic{name}IntervalSeconds": 1 for name in ("AutoScale", "LoadReport")}
    server = configured(statsUpdateFrequencyInSecs=1, scalableTopicMaxSegments=1, **intervals)
    create(server, "x")
    with contextlib.closing(connect(server)) as client, consuming(client, "x", "s", consumers=6) as order:
        producer = producer_of(client, "x")

        def all_work():
            end = order.count + 100
            send(producer, range(order.count, end))
            order.wait_for(end)
            if active(server, "x") == [0]:
                return False
            consumers = server.get(f"{SCALABLE}/x/segments/1/stats")["subscriptions"]["s"]["consumers"]
            return sum(one["msgOutCounter"] > 0 for one in consumers) == 6

        until(all_work, 120)
    assert len(server.get(f"{SCALABLE}/x")["segments"]["1"]["entryBucketSplits"]) == 7


def test_children_wait_for_the_acknowledgement_of_their_ancestors(server, client):
    create(server, "x")
    producer = client.create_producer("x")
    producer.send(b"before the subscriptions", partition_key="a")
    ordered, shared = (
        client.subscribe("x", "s", ConsumerType.KeyShared),
        client.subscribe("x", "q", ConsumerType.Shared),
    )
    producer.send(b"0", partition_key="a")
    change(server, "x", 0)
    change(server, "x", 1, 2)
    producer.send(b"1", partition_key="a")
    assert {shared.receive(30_000).data() for _ in "01"} == {b"0", b"1"}
    assert ordered.receive(30_000).data() == b"0"
    with pytest.raises(pulsar.Timeout):
        ordered.receive(300)
    ordered.redeliver_unacknowledged_messages()
    again = ordered.receive(30_000)
    ordered.acknowledge(again)
    assert [again.data(), ordered.receive(30_000).data()] == [b"0", b"1"]


def test_a_seek_reaches_the_segments_that_a_consumer_has_left(server, client):
    create(server, "x", "keep")
    consumer = client.subscribe("x", "s", ConsumerType.KeyShared)
    client.create_producer("x").send(b"0")
    change(server, "x", 0)
    consumer.acknowledge(consumer.receive(30_000))
    until(lambda: not server.get(f"{SCALABLE}/x/segments/0/stats")["subscriptions"]["s"]["consumers"])
    assert server.call("POST", f"{SCALABLE}/x/subscriptions/s/seek?timestamp=1")[0] == 204
    assert consumer.receive(30_000).data() == b"0"


def test_what_a_sealed_segment_has_is_not_stored_again_after_a_crash(configured):
    server = configured(**DEDUPLICATING)
    create(server, "x", "s")
    for last_id, count in (-1, 150), (150, 400):
        with contextlib.closing(connect(server)) as client:
            producer = producer_of(client, "x", producer_name="p")
            assert producer.last_sequence_id() == last_id
            # The client takes the sequence id 0 for none.
            for number in range(count):
                producer.send_async(b"%d" % number, None, partition_key=f"k{number % 100}", sequence_id=number + 1)
            producer.flush()
        change_at_random(server, "x", random.Random(0))
        server.kill9()
        server.start()
    with contextlib.closing(connect(server)) as client, consuming(client, "x", "s") as order:
        order.wait_for(400)
    assert order.repeated == 0


def test_segments_on_other_brokers_survive_a_kill(start_cluster):
    running, dice = start_cluster(), random.Random(2)
    brokers = [running.broker(**DEDUPLICATING) for _ in range(2)]
    create(brokers[0], "x", "audit", segments=4)
    relay, other = sorted(brokers, key=lambda one: one.url != one.owner("x"))
    for broker in brokers:
        broker.announce('"level":"WARN"')
    with contextlib.closing(connect(*brokers)) as client:
        with consuming(client, "x", "s") as order:
            producer = producer_of(client, "x")
            for step, victim in enumerate([None, other, None, relay, None]):
                send(producer, range(step * 400, step * 400 + 400))
                if victim:
                    victim.kill9()
                    victim.start()
                change_at_random(relay, "x", dice)
                order.wait_for(step * 400 + 400)
        with consuming(client, "x", "audit") as stored:
            stored.wait_for(2000)
    assert stored.repeated == 0


@pytest.mark.parametrize("partitions", [0, 2])
def test_clients_go_on_after_a_migration(configured, partitions):
    server = configured(**DEDUPLICATING)
    if partitions:
        server.call("PUT", "/admin/v2/persistent/public/default/x/partitions", partitions)
    with contextlib.closing(connect(server)) as client:
        client.subscribe("x", "s", ConsumerType.KeyShared)
        producer = client.create_producer("x", producer_name="p")
        for number in range(150):
            producer.send(b"%d" % number, partition_key=f"k{number % 100}", sequence_id=number + 1)
    until(lambda: server.call("POST", f"{SCALABLE}/x/migrate")[0] == 204)
    with contextlib.closing(connect(server)) as client:
        producer = producer_of(client, "x", producer_name="p")
        assert producer.last_sequence_id() == 150
        send(producer, range(150, 500))
        with consuming(client, re.compile("persistent://public/default/.*"), "s") as order:
            order.wait_for(500)
            until(lambda: backlog(server) == 0)
    assert order.repeated == 0


def test_a_pattern_finds_scalable_topics_over_http(server):
    create(server, "x", segments=2)
    with contextlib.closing(pulsar.Client(server.web)) as client:
        consumer = client.subscribe(re.compile("persistent://public/default/.*"), "s", ConsumerType.KeyShared)
        client.create_producer("x").send(b"found")
        assert consumer.receive(30_000).data() == b"found"
    for query in "", "?mode=ALL&includeSystemTopic=false":
        assert server.get(f"/admin/v2/namespaces/public/default/topics{query}") == []


def test_a_watcher_follows_scalable_topics(configured):
    server, name = configured(scalableTopicAutoScaleIntervalSeconds=1), "persistent://public/default/"
    server.call("PUT", "/admin/v2/persistent/public/default/x")
    watcher = wire.Connection(server.port, 60)
    watcher.command(64, field(1, 1) + field(2, 1) + field(3, "public/default") + field(4, f"{name}."))
    assert watcher.read()[1][3].decode() == f"{name}x"
    server.call("POST", f"{SCALABLE}/x/migrate")
    until(lambda: "0" not in server.get(f"{SCALABLE}/x")["segments"])
    # The fields of an update are 2 for a new name and 3 for a deleted one.
    for method, topic, number in ("PUT", "y", 2), ("DELETE", "x", 3):
        server.call(method, f"{SCALABLE}/{topic}")
        update = watcher.read()[1]
        assert (update.keys(), update[number].decode()) == ({1, number, 4}, name + topic)


def test_schemas_and_producer_names_hold_for_the_whole_topic(server, client):
    create(server, "x", segments=2)
    text = pulsar.schema.StringSchema()
    consumer = client.subscribe("x", "s", ConsumerType.KeyShared, schema=text, receiver_queue_size=1)
    producer = client.create_producer("x", producer_name="p", schema=text)
    with pytest.raises(pulsar.ProducerBusy):
        client.create_producer("x", producer_name="p", schema=text)
    stored = producer.send("typed")
    message = consumer.receive(30_000)
    assert (message.value(), message.message_id().ledger_id()) == ("typed", stored.ledger_id())
    assert server.get("/admin/v2/schemas/public/default/x/schema")["type"] == "STRING"
    producer.close()
    client.create_producer("x", producer_name="p", schema=text).send("again")
    assert consumer.receive(30_000).value() == "again"


def test_what_cannot_work_is_refused(server, client):
    create(server, "x")
    for attempt in (
        lambda: client.subscribe("x", "s"),
        lambda: client.subscribe("x", "s", ConsumerType.Failover),
        lambda: client.create_reader("x", pulsar.MessageId.earliest),
        lambda: client.create_producer("x", access_mode=pulsar.ProducerAccessMode.Exclusive),
    ):
        with pytest.raises(pulsar.NotAllowedError):
            attempt()
    connection = wire.Connection(server.port)
    wire.create_producer(connection, "x")
    for metadata, reason in (field(27, 2), "disable chunking"), (field(11, 3), "corrupt"):
        assert reason in str(wire.send(connection, b"x", more=metadata))
    assert wire.send(connection, b"x")[0] == wire.SEND_RECEIPT
    connection.close()


def test_the_rights_of_the_topic_apply(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    server.announce("denied")
    create(server, "x")
    assert server.call("POST", f"{SCALABLE}/x/permissions/app", ["produce"])[0] == 204
    with contextlib.closing(connect(server, authentication=pulsar.AuthenticationToken(token("app")))) as client:
        producer = client.create_producer("x")
        producer.send(b"x")
        with pytest.raises(pulsar.AuthorizationError):
            client.subscribe("x", "s", ConsumerType.Shared)
        assert server.call("DELETE", f"{SCALABLE}/x/permissions/app")[0] == 204
        until(lambda: not server.get(f"{SCALABLE}/x/stats")["producers"])


def test_the_statistics_list_a_consumer_once(server, client):
    create(server, "x", segments=2)
    with contextlib.closing(client.subscribe("x", "s", ConsumerType.KeyShared, consumer_name="c")):
        consumers = server.get(f"{SCALABLE}/x/stats")["subscriptions"]["s"]["consumers"]
    assert [(one["consumerName"], one["segmentIds"]) for one in consumers] == [("c", [0, 1])]


def test_the_subscriptions_of_a_function_come_and_go_with_it(configured, tmp_path):
    def subscriptions(topic):
        return list(server.get(f"{SCALABLE}/{topic}/stats")["subscriptions"])

    server = configured(**PYTHON)
    functions = Functions(server, tmp_path)
    for topic in "in", "out", "dead":
        create(server, topic)
    assert "use retainKeyOrdering" in functions.refused(*functions.up("--retain-ordering"))
    assert "as persistent://public/default/in" in functions.refused(*functions.up(inputs="topic://public/default/in"))
    with contextlib.closing(connect(server)) as client:
        consumer, producer = client.subscribe("out", "s", ConsumerType.KeyShared), client.create_producer("in")
        producer.send(b"earlier", partition_key="k")
        functions.run(*functions.up("--retain-key-ordering", "--max-message-retries", 1, "--dead-letter-topic", "dead"))
        assert subscriptions("in") == ["public/default/up"]
        producer.send(b"a", partition_key="k")
        change(server, "in", 0)
        producer.send(b"b", partition_key="k")
        assert [consumer.receive(120_000).data() for _ in range(2)] == [b"A", b"B"]
    until(lambda: subscriptions("dead"))
    functions.run("delete", "--name", "up")
    until(lambda: subscriptions("in") == [], 120)
