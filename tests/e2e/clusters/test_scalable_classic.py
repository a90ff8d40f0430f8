"""Classic clients on scalable topics. The Python client is the C++ client; `go/scalable.go` has the Go client."""

import contextlib
import datetime
import json
import random
import re
import socket
import time

import pulsar
import pytest
import wire
from functions_support import PYTHON, Functions
from hulse import until
from pulsar import ConsumerType
from pulsar_support import quiet_client
from scalable_traffic import (
    SCALABLE,
    Order,
    active,
    change,
    change_at_random,
    consuming,
    create,
    producer_of,
    send,
    status_of,
)
from test_authentication import guarded, token
from test_deletion import etcdctl, nodes
from test_streams import JAVA, LAYOUT, Client
from wire import field

assert guarded  # A fixture.

CLASSIC = "/admin/v2/persistent/public/default"
DEDUPLICATING = {"brokerDeduplicationEnabled": "true"}


@pytest.fixture
def client(server):
    with contextlib.closing(quiet_client(server)) as connected:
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
    with contextlib.closing(quiet_client(server)) as client, consuming(client, "x", "s", consumers=3) as order:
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
    with contextlib.closing(quiet_client(server)) as client, consuming(client, "x", "s", consumers=6) as order:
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


def test_children_follow_their_ancestors_also_in_a_redelivery(server, client):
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
    assert ordered.receive(30_000).data() == b"1"
    ordered.redeliver_unacknowledged_messages()
    assert [ordered.receive(30_000).data() for _ in "01"] == [b"0", b"1"]


def test_only_the_bucket_that_another_consumer_holds_waits(server, client):
    """Of four buckets, `key-1` is in the first, `a` in the second, and `hello` in the last."""
    create(server, "x")
    # Its name sorts after those of relays, so they get the lower buckets.
    holder = wire.Connection(server.port, 60)
    ranges = [field(1, n << 14) + field(2, (n + 1 << 14) - 1) for n in range(4)]
    buckets = field(17, field(1, 1) + b"".join(field(3, one) for one in ranges) + field(5, 1))
    request = enumerate(["segment://public/default/x/0000-ffff-0", "s", 3, 1, 1, "z"], 1)
    holder.command(wire.SUBSCRIBE, b"".join(field(*pair) for pair in request) + buckets)
    assert holder.read()[0] == wire.SUCCESS
    holder.flow(1)
    producer, consumer = client.create_producer("x"), client.subscribe("x", "s", ConsumerType.KeyShared)
    producer.send(b"held", partition_key="hello")
    assert holder.read()[0] == wire.MESSAGE
    change(server, "x", 0)
    change(server, "x", 1, 2)
    for key in "key-1", "a", "hello":
        producer.send(key.encode(), partition_key=key)
    assert [consumer.receive(30_000).data() for _ in range(2)] == [b"key-1", b"a"]
    with pytest.raises(pulsar.Timeout):
        consumer.receive(300)
    holder.close()
    assert [consumer.receive(30_000).data() for _ in range(2)] == [b"held", b"hello"]


def test_a_delayed_message_does_not_hold_back_the_children(server, client):
    create(server, "x")
    with consuming(client, "x", "s", consumers=5) as order:
        producer = producer_of(client, "x")
        producer.send(b"1000", partition_key="k0", deliver_after=datetime.timedelta(days=1))
        change(server, "x", 0)
        send(producer, range(100))
        order.wait_for(100, 60)
        until(lambda: backlog(server) == 1)


@pytest.fixture
def brokers(start_cluster):
    running = start_cluster()
    settings = {"activeConsumerFailoverDelayTimeMillis": 0, "exposingBrokerEntryMetadataToClientEnabled": "true"}
    return [running.broker(**settings) for _ in range(2)]


@pytest.mark.long
def test_single_consumers_and_chunks_on_the_segments_of_two_brokers(brokers):
    server = brokers[0]
    create(server, "x", "keep", segments=4)
    assert len({one["ownerBroker"] for one in server.get(f"{SCALABLE}/x/stats")["layout"]["segments"].values()}) == 2

    def take(consumer, count):
        order, messages = Order(), [consumer.receive(30_000) for _ in range(count)]
        for message in messages:
            order.got(int(message.data()))
        assert order.count == count
        return messages[-1]

    with contextlib.closing(quiet_client(server)) as client:
        exclusive = client.subscribe("x", "s")
        with pytest.raises(pulsar.ConsumerBusy):
            client.subscribe("x", "s")
        pair = {name: client.subscribe("x", "f", ConsumerType.Failover, consumer_name=name) for name in "ab"}
        producer = producer_of(client, "x")
        for step, segments in enumerate([(0, 1), (2, 3), (4,)]):
            send(producer, range(100 * step, 100 * step + 100))
            producer.flush()
            change(server, "x", *segments)
        take(exclusive, 300)
        exclusive.redeliver_unacknowledged_messages()
        exclusive.acknowledge_cumulative(take(exclusive, 300))
        until(lambda: backlog(server) == 0)
        exclusive.seek(pulsar.MessageId.earliest)
        take(exclusive, 300)
        first = pair.pop(server.get(f"{CLASSIC}/x/stats")["subscriptions"]["f"]["activeConsumerName"])
        with pytest.raises(pulsar.PulsarException):
            first.unsubscribe()
        take(first, 300)
        first.close()
        (second,) = pair.values()
        take(second, 300)
        second.unsubscribe()
        assert server.get(f"{CLASSIC}/x/subscriptions") == ["keep", "s"]
        large, chunking = random.randbytes(6_000_000), client.create_producer("x", chunking_enabled=True)
        for key in "a", "key-1":
            chunking.send(large, partition_key=key)
            assert exclusive.receive(60_000).data() == large


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_chunks_before_a_split_are_copied_to_the_child(configured, is_killed):
    server, now = configured(**DEDUPLICATING), int(time.time() * 1000)
    create(server, "x", "s", "q")
    connection = None
    for index, segments in enumerate([(), (0,), (), (1, 2), ()]):
        if not connection:
            connection = wire.Connection(server.port, 60)
            connection.command(wire.PRODUCER, field(1, "x") + field(2, 1) + field(3, 1) + field(4, "wire"))
            connection.read()
        chunk = field(3, now) + field(6, "a") + field(26, "wire-0") + field(27, 5) + field(28, 5) + field(29, index)
        assert wire.send(connection, b"%d" % index, more=chunk)[0] == wire.SEND_RECEIPT
        if segments:
            change(server, "x", *segments)
        if is_killed and index in (1, 2):
            server.kill9()
            server.start()
            connection = None
    with contextlib.closing(quiet_client(server)) as client:
        for name, kind in ("s", ConsumerType.KeyShared), ("q", ConsumerType.Shared):
            assert client.subscribe("x", name, kind).receive(30_000).data() == b"01234"


def test_a_new_relay_finds_chunks_behind_other_messages(server):
    ahead = int(time.time() * 1000) + 3_600_000
    create(server, "x", "s")
    for index in range(2):
        connection = wire.Connection(server.port, 60)
        connection.command(wire.PRODUCER, field(1, "x") + field(2, 1) + field(3, 1) + field(4, f"wire-{index}"))
        connection.read()
        chunk = field(3, ahead) + field(6, "a") + field(26, "wire-0") + field(27, 2) + field(28, 2) + field(29, index)
        assert wire.send(connection, b"%d" % index, more=chunk)[0] == wire.SEND_RECEIPT
        if index == 0:
            for _ in range(70):
                assert wire.send(connection, b"old", more=field(6, "a"))[0] == wire.SEND_RECEIPT
            change(server, "x", 0)
        connection.close()
    with contextlib.closing(quiet_client(server)) as client:
        consumer = client.subscribe("x", "s", ConsumerType.Shared)
        assert sorted(consumer.receive(30_000).data() for _ in range(71)) == [b"01"] + [b"old"] * 70


def test_a_refused_send_fails_at_once_and_keeps_the_connection(server, client):
    create(server, "x")
    server.call("POST", f"{CLASSIC}/x/maxMessageSize", 1000)
    producer = client.create_producer("x", send_timeout_millis=0)
    with pytest.raises(pulsar.ChecksumError):
        producer.send(bytes(2000))
    producer.send(b"small")


def test_compressed_batches_take_at_most_twice_the_bytes(server, client):
    def publish(topic):
        options = {"batching_max_messages": 500, "batching_max_publish_delay_ms": 600_000}
        producer = producer_of(client, topic, compression_type=pulsar.CompressionType.ZSTD, **options)
        dice = random.Random(0)
        for number in range(3000):
            record = {"order": number, "customer": dice.randrange(1000), "status": "paid", "sum": dice.randrange(9999)}
            producer.send_async(json.dumps(record).encode(), None, partition_key=f"customer-{record['customer']}")
        producer.flush()
        stats = server.get(f"{CLASSIC}/{topic}/stats")
        return stats["subscriptions"]["s"]["msgBacklog"], stats["storageSize"]

    server.call("PUT", f"{CLASSIC}/classic/subscription/s")
    batches, classic_bytes = publish("classic")
    for topic, kind, expected in ("x", ConsumerType.KeyShared, 4 * batches), ("y", ConsumerType.Shared, batches + 3):
        create(server, topic)
        client.subscribe(topic, "s", kind)
        entries, size = publish(topic)
        assert entries == expected and size <= 2 * classic_bytes, (entries, size / classic_bytes)


def test_batches_that_were_stored_uncut_keep_their_keys_in_order(server, client):
    create(server, "x", "s")
    producer = producer_of(client, "x", compression_type=pulsar.CompressionType.LZ4, batching_max_messages=30)
    send(producer, range(3000))
    producer.flush()
    with consuming(client, "x", "s", consumers=3) as order:
        send(producer, range(3000, 4000))
        order.wait_for(4000)
    assert order.repeated == 0


def test_the_size_of_retention_holds_across_segments(configured):
    server = configured(scalableTopicAutoScaleIntervalSeconds=1, scalableTopicAutoScaleEnabled="false")
    create(server, "x", "s")
    server.call("POST", f"{CLASSIC}/x/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": 1})
    with contextlib.closing(quiet_client(server)) as client:
        producer = client.create_producer("x")
        for segment in range(5):
            producer.send(bytes(600_000))
            assert server.call("POST", f"{SCALABLE}/x/rebucket/{segment}?bucketCount={segment + 5}")[0] == 204
    assert backlog(server) == 5
    assert server.call("POST", f"{CLASSIC}/x/subscription/s/skip_all")[0] == 204
    until(lambda: list(server.get(f"{SCALABLE}/x")["segments"]) == ["3", "4", "5"])
    counted = re.compile(r'hulse_discarded_topics_total{.*reason="retention".*} 3\b')
    until(lambda: counted.search(server.get("/metrics/", raw=True)), what="the count of the segments")


@pytest.mark.long
def test_active_segments_on_two_brokers_share_the_size_of_retention(start_cluster):
    settings = {"managedLedgerMaxEntriesPerLedger": 1, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
    running = start_cluster()
    server, other = (running.broker(scalableTopicAutoScaleIntervalSeconds=1, **settings) for _ in range(2))

    def await_rollovers(count):
        # The topics of the health checks roll over too.
        sealed = re.compile('"ledger sealed".*"public/default/segment/x/')
        until(lambda: len(sealed.findall(server.log_text() + other.log_text())) >= count, what="the rollover")

    retention = {"retentionTimeInMinutes": -1, "retentionSizeInMB": 1}
    server.call("POST", "/admin/v2/namespaces/public/default/retention", retention)
    create(server, "x", "s", segments=4)
    with contextlib.closing(quiet_client(server)) as client:
        producer = client.create_producer("x")
        for number in range(80):
            producer.send(b"%50000d" % number, partition_key=f"k{number}")
            # Only whole ledgers are trimmed, and a ledger grows beyond its limit until the store has listed the next.
            await_rollovers(number + 1)
        assert status_of(server, "POST", f"{server.web}{CLASSIC}/x/trim") == 204
        assert server.get(f"{CLASSIC}/x/stats")["storageSize"] > 4_000_000
        assert status_of(server, "POST", f"{server.web}{CLASSIC}/x/subscription/s/skip_all") == 204
        until(lambda: server.get(f"{CLASSIC}/x/stats")["storageSize"] < 1_300_000)
        late = client.subscribe("x", "late", initial_position=pulsar.InitialPosition.Earliest)
        newest = set(range(59, 80))
        while newest:
            newest.discard(int(late.receive(30_000).data()))


def test_another_broker_than_the_owner_finishes_a_migration(start_cluster):
    running, node = start_cluster(), "/topics/public/default/x"
    brokers = [running.broker() for _ in range(2)]
    owner, other = sorted(brokers, key=lambda one: one.url != one.owner("x"))
    owner.call("PUT", f"{CLASSIC}/x/subscription/s")
    assert owner.call("POST", f"{SCALABLE}/x/migrate")[0] == 204

    def has_taken_over():
        etcdctl(running, "del", f"{node}/controller")
        return other.call("PUT", f"{SCALABLE}/x/subscriptions/s")[0] == 204

    until(has_taken_over)
    etcdctl(running, "put", node, json.dumps(owner.get(f"{SCALABLE}/x") | {"hulseChange1": "create"}))
    assert other.call("PUT", f"{SCALABLE}/x/subscriptions/q") == (204, "")


def test_the_verbs_that_discard_reach_the_new_messages_of_a_migrated_topic(server, client):
    server.call("PUT", f"{CLASSIC}/x/subscription/s")
    assert server.call("POST", f"{SCALABLE}/x/migrate")[0] == 204
    assert server.call("POST", f"{CLASSIC}/x/terminate")[0] == 405
    producer = client.create_producer("x")

    def check(method, path):
        producer.send(b"new")
        until(lambda: server.call(method, f"{CLASSIC}/x/{path}")[0] == 204 and backlog(server) == 0)

    check("POST", "subscription/s/expireMessages/1")
    check("POST", "all_subscription/expireMessages/1")
    check("DELETE", "truncate")
    assert server.call("POST", f"{CLASSIC}/x/subscription/missing/expireMessages/1")[0] == 404


def test_the_end_of_a_topic_does_not_close_a_shared_connection(server, client):
    jobs, producer = client.subscribe("jobs", "s"), client.create_producer("jobs")
    server.call("PUT", f"{CLASSIC}/ended")
    assert server.call("POST", f"{CLASSIC}/ended/terminate")[0] == 200
    producer.send(b"job")
    assert jobs.receive(30_000).data() == b"job"
    with contextlib.closing(client.subscribe("ended", "s")), pytest.raises(pulsar.Timeout):
        jobs.receive(700)


def test_a_migration_leaves_no_consumer_with_only_the_old_messages(server, client):
    for topic in "table", "x":
        server.call("PUT", f"{CLASSIC}/{topic}/subscription/s")
        client.create_producer(topic).send(b"old", partition_key="k")
    server.call("PUT", f"{CLASSIC}/table/compaction")
    until(lambda: server.get(f"{CLASSIC}/table/compaction")["status"] == "SUCCESS")
    assert [server.call("POST", f"{SCALABLE}/{topic}/migrate?force=true")[0] for topic in ("table", "x")] == [412, 204]
    assert client.create_reader("x", pulsar.MessageId.earliest).read_next(30_000).data() == b"old"
    client.create_producer("x").send(b"new", partition_key="k")
    with pytest.raises(pulsar.NotAllowedError):
        client.create_reader("x", pulsar.MessageId.earliest)
    consumer = client.subscribe("x", "s")
    assert [consumer.receive(30_000).data() for _ in range(2)] == [b"old", b"new"]
    forwarded = "excludePublishers=true&excludeConsumers=true&subscriptionBacklogSize=false"
    forwarded += "&getEarliestTimeInBacklog=false"
    for path, expected in ("stats", 2), ("partitioned-stats", 2), (f"stats?{forwarded}", 1):
        assert server.get(f"{CLASSIC}/x/{path}")["subscriptions"]["s"]["msgBacklog"] == expected


def test_a_java_reader_is_refused_beside_a_checkpoint_consumer(server, client):
    def read(topic, consumer):
        request = enumerate([topic, f"reader-{consumer}", 0, consumer, consumer, "aZ3x9", 0, 0], 1)
        return java.ask(wire.SUBSCRIBE, more=b"".join(field(*pair) for pair in request))

    server.call("PUT", f"{CLASSIC}/x/subscription/s")
    assert server.call("POST", f"{SCALABLE}/x/migrate")[0] == 204
    client.create_producer("x").send(b"new")
    with contextlib.closing(Client(server, version=JAVA)) as java:
        layout = java.ask(LAYOUT, 1, "topic://public/default/x")[2]
        assert field(11, "public/default/x") in layout
        assert read("segment://public/default/x/0000-ffff-1", 1) == {1: 1}
        assert read("public/default/x", 2) == {1: 2}
        for consumer, name in enumerate(["x", "persistent://public/default/x"], 3):
            assert b"is a scalable topic" in read(name, consumer)[3]


def test_a_pattern_consumer_of_the_default_type_starts(server, client):
    create(server, "x", segments=2)
    producers = [client.create_producer(topic) for topic in ("classic", "x")]
    consumer = client.subscribe(re.compile("persistent://public/default/.*"), "s")
    for producer in producers:
        producer.send(b"found")
        assert consumer.receive(30_000).topic_name() == producer.topic()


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
        with contextlib.closing(quiet_client(server)) as client:
            producer = producer_of(client, "x", producer_name="p")
            assert producer.last_sequence_id() == last_id
            # The client takes the sequence id 0 for none.
            for number in range(count):
                producer.send_async(b"%d" % number, None, partition_key=f"k{number % 100}", sequence_id=number + 1)
            producer.flush()
        change_at_random(server, "x", random.Random(0))
        server.kill9()
        server.start()
    with contextlib.closing(quiet_client(server)) as client, consuming(client, "x", "s") as order:
        order.wait_for(400)
    assert order.repeated == 0


def test_a_producer_that_dies_leaves_no_gap_below_its_last_sequence_id(configured):
    """`a` belongs to segment 0, which takes nothing until it is split, and `key-1` to segment 1."""
    server = configured(**DEDUPLICATING)
    create(server, "x", segments=2)
    with contextlib.closing(quiet_client(server)) as client:
        consumer, link = client.subscribe("x", "s", ConsumerType.Shared), wire.Connection(server.port, 60)
        link.command(wire.PRODUCER, field(1, "x") + field(2, 1) + field(3, 1) + field(4, "wire"))
        assert link.read()[0] == wire.PRODUCER_SUCCESS
        assert server.call("POST", "/admin/v2/segments/public/default/x/0000-7fff-0/terminate")[0] == 204
        singles = [field(2, key) + field(3, 0) + field(8, number) for number, key in enumerate(["a", "key-1"])]
        link.socket.settimeout(0.1)
        with pytest.raises(TimeoutError):
            wire.send(link, b"".join(len(one).to_bytes(4) + one for one in singles), more=field(11, 2))
        assert consumer.receive(30_000).partition_key() == "key-1"
        link.close()
        with pytest.raises(pulsar.Timeout):
            consumer.receive(1000)
        change(server, "x", 0)
        assert consumer.receive(20_000).partition_key() == "a"


def send_past_a_stuck_segment(server, is_batch=True):
    """Segment 0 takes nothing, so of the messages 1 and 2 only the second is stored, and neither is confirmed."""
    link = wire.Connection(server.port, 60)
    link.command(wire.PRODUCER, field(1, "x") + field(2, 1) + field(3, 1) + field(4, "wire"))
    assert link.read()[0] == wire.PRODUCER_SUCCESS
    assert server.call("POST", "/admin/v2/segments/public/default/x/0000-7fff-0/terminate")[0] == 204
    messages = list(enumerate(["a", "key-1"], 1))
    singles = [field(2, key) + field(3, 0) + field(8, number) for number, key in messages]
    batch = b"".join(len(one).to_bytes(4) + one for one in singles), 1, field(11, 2)
    link.socket.settimeout(0.1)
    for payload, number, more in [batch] if is_batch else [(b"", number, field(6, key)) for number, key in messages]:
        with pytest.raises(TimeoutError):
            wire.send(link, payload, sequence=number, more=more)
    return link


@pytest.mark.parametrize("is_batch", [True, False])
def test_a_producer_that_dies_with_its_broker_skips_nothing_and_repeats_nothing(configured, is_batch):
    server = configured(**DEDUPLICATING)
    create(server, "x", "s", segments=2)
    with contextlib.closing(send_past_a_stuck_segment(server, is_batch)):
        until(lambda: backlog(server) == 1)
        server.kill9()
    server.start()
    change(server, "x", 0)
    with contextlib.closing(quiet_client(server)) as client:
        producer = client.create_producer("x", producer_name="wire")
        assert (producer.last_sequence_id(), backlog(server)) == (2, 2)
        for number, key in enumerate(["a", "key-1", "key-1"], 1):
            producer.send(b"", partition_key=key, sequence_id=number)
        assert backlog(server) == 3
        consumer = client.subscribe("x", "s")
        assert sorted(consumer.receive(30_000).partition_key() for _ in range(3)) == ["a", "key-1", "key-1"]


def test_a_journal_ends_with_its_producer_or_its_topic(start_cluster):
    def journals():
        """Counts the nodes that name a journal, and the ledgers."""
        found = nodes(running)
        return sum("/hulse-journals-1/" in path for path in found), sum(
            b"hulse-journal" in one for one in found.values()
        )

    running = start_cluster()
    server = running.broker(**DEDUPLICATING)
    create(server, "x", "s", segments=2)
    with contextlib.closing(quiet_client(server)) as client:
        for name, expected in (None, (0, 0)), ("p", (1, 1)):
            producer = producer_of(client, "x", producer_name=name, batching_max_publish_delay_ms=600_000)
            send(producer, range(100))
            producer.flush()
            assert journals() == expected
            producer.close()
            # A producer waits at most two seconds for the deletion.
            until(lambda: journals() == (0, 0), what="the deletion of the journal")
    with contextlib.closing(send_past_a_stuck_segment(server)):
        until(lambda: journals() == (1, 1))
        assert any(re.fullmatch(r"/topics/public/default/x/hulse-journals-1/\d+@wire", path) for path in nodes(running))
        server.announce('"level":"WARN"')
        assert server.call("DELETE", f"{SCALABLE}/x?force=true")[0] == 204
        assert journals() == (0, 0)


def test_the_live_producers_of_a_killed_broker_store_each_message_once(configured):
    server = configured(**DEDUPLICATING)
    create(server, "x", "s", segments=3)
    with contextlib.closing(quiet_client(server)) as client:
        options = {"batched": {"batching_max_messages": 30}, "single": {"batching_enabled": False}}
        for step, (name, own) in enumerate(options.items()):
            producer = producer_of(client, "x", producer_name=name, **own)
            stored = backlog(server)
            send(producer, range(1000 * step, 1000 * step + 1000))
            until(lambda stored=stored: backlog(server) > stored)
            server.kill9()
            server.start()
            producer.flush()
        with consuming(client, "x", "s") as order:
            order.wait_for(2000)
            until(lambda: backlog(server) == 0)
    assert order.repeated == 0


@pytest.mark.long
def test_segments_on_other_brokers_survive_a_kill(start_cluster):
    running, dice = start_cluster(), random.Random(2)
    brokers = [running.broker(**DEDUPLICATING) for _ in range(2)]
    create(brokers[0], "x", "audit", segments=4)
    relay, other = sorted(brokers, key=lambda one: one.url != one.owner("x"))
    for broker in brokers:
        broker.announce('"level":"WARN"')
    with contextlib.closing(quiet_client(*brokers)) as client:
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
    with contextlib.closing(quiet_client(server)) as client:
        client.subscribe("x", "s", ConsumerType.KeyShared)
        producer = client.create_producer("x", producer_name="p")
        for number in range(150):
            producer.send(b"%d" % number, partition_key=f"k{number % 100}", sequence_id=number + 1)
    until(lambda: server.call("POST", f"{SCALABLE}/x/migrate")[0] == 204)
    with contextlib.closing(quiet_client(server)) as client:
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
        lambda: client.create_reader("x", pulsar.MessageId.earliest),
        lambda: client.create_producer("x", access_mode=pulsar.ProducerAccessMode.Exclusive),
    ):
        with pytest.raises(pulsar.NotAllowedError):
            attempt()
    connection = wire.Connection(server.port)
    wire.create_producer(connection, "x")
    for metadata, reason in (field(11, 20_000), "smaller batches"), (field(11, 3), "corrupt"):
        assert reason in str(wire.send(connection, b"x", more=metadata))
    assert wire.send(connection, b"x")[0] == wire.SEND_RECEIPT
    connection.close()


def test_the_rights_of_the_topic_apply(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    server.announce("denied")
    create(server, "x")
    assert server.call("POST", f"{SCALABLE}/x/permissions/app", ["produce"])[0] == 204
    with contextlib.closing(quiet_client(server, authentication=pulsar.AuthenticationToken(token("app")))) as client:
        producer = client.create_producer("x")
        producer.send(b"x")
        with pytest.raises(pulsar.AuthorizationError):
            client.subscribe("x", "s", ConsumerType.Shared)
        assert server.call("DELETE", f"{SCALABLE}/x/permissions/app")[0] == 204
        until(lambda: not server.get(f"{SCALABLE}/x/stats")["producers"])
    server.call("POST", "/admin/v2/tenants/public", {"adminRoles": ["owner"], "allowedClusters": ["standalone"]})
    server.headers = {"Authorization": f"Bearer {token('owner')}"}
    assert [server.call("POST", f"{CLASSIC}/x/trim{query}")[0] for query in ("", "?beforeLedger=9")] == [204, 401]


def test_the_statistics_list_a_consumer_once(server, client):
    create(server, "x", segments=2)
    with contextlib.closing(client.subscribe("x", "s", ConsumerType.KeyShared, consumer_name="c")):
        consumers = server.get(f"{SCALABLE}/x/stats")["subscriptions"]["s"]["consumers"]
        with contextlib.closing(client.subscribe("x", "s", ConsumerType.KeyShared, consumer_name="c")):
            plain = server.get(f"{CLASSIC}/x/stats")["subscriptions"]["s"]["consumers"]
    assert [one["consumerName"] for one in plain] == ["c", "c"]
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
    with contextlib.closing(quiet_client(server)) as client:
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


def entry_metadata(server, topic, count, reads_it=True):
    """Returns the broker entry metadata in front of the first messages."""
    link = wire.Connection.__new__(wire.Connection)
    link.socket, link.buffer = socket.create_connection(("127.0.0.1", server.port), 60), bytearray()
    link.command(wire.CONNECT, field(1, "wire-test") + field(4, 21) + field(10, field(2, int(reads_it))))
    link.read()
    link.subscribe(topic, "s")
    link.flow(count)
    entries = [link.read()[2] for _ in range(count)]
    link.close()
    return [wire.fields(one[6 : 6 + int.from_bytes(one[2:6])]) for one in entries if one.startswith(b"\x0e\x02")]


def test_consumers_get_broker_entry_metadata_if_it_is_exposed(server, client, brokers):
    client.create_producer("t").send(b"x")
    assert entry_metadata(server, "t", 1) == []
    create(brokers[0], "x", segments=4)
    with contextlib.closing(quiet_client(*brokers)) as other:
        for topic, logs in ("t", 1), ("x", 4):
            producer, start = producer_of(other, topic, batching_enabled=False), int(time.time() * 1000)
            send(producer, range(30))
            producer.flush()
            owner = next(one for one in brokers if one.url == one.owner(topic))
            found = entry_metadata(owner, topic, 30)
            assert [(one.keys(), start <= one[1] <= time.time() * 1000) for one in found] == [({1, 2}, True)] * 30
            assert [one[2] for one in found].count(0) == logs
            assert entry_metadata(owner, topic, 30, reads_it=False) == []
