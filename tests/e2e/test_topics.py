"""Kinds of topics and their life with the official client: partitioned, non-persistent, patterns, unloading, exclusive producers."""

import collections
import re
import socket
import threading
import time

import pulsar
import pytest

from hulse import slowed, until
from pulsar_support import send_all

SHARED, EXCLUSIVE, FAILOVER = pulsar.ConsumerType.Shared, pulsar.ConsumerType.Exclusive, pulsar.ConsumerType.Failover
EARLIEST = pulsar.InitialPosition.Earliest
PERSISTENT, NON_PERSISTENT = "/admin/v2/persistent/public/default/", "/admin/v2/non-persistent/public/default/"


def number(message):
    return int(message.data().split(b":")[0])


def publish(producer, numbers):
    """Sends each number and waits for all receipts; returns their message ids."""
    return send_all(producer, [f"{each}:".encode().ljust(200, b".") for each in numbers])


def receive_all(consumer, count, acknowledge=True):
    numbers = []
    for _ in range(count):
        message = consumer.receive(20_000)
        numbers.append(number(message))
        if acknowledge:
            consumer.acknowledge(message)
    with pytest.raises(pulsar.Timeout):
        consumer.receive(300)
    return numbers


def test_sixteen_partitions_and_then_twenty(server):
    count = 16_000
    assert server.call("PUT", PERSISTENT + "many/partitions", 16)[0] == 204
    client = pulsar.Client(server.url)
    consumer = client.subscribe("many", "sub", consumer_type=SHARED)
    producer = client.create_producer("many", block_if_queue_full=True)
    ids = publish(producer, range(count))
    assert collections.Counter(each.partition() for each in ids) == {each: count // 16 for each in range(16)}
    stats = server.get(PERSISTENT + "many/partitioned-stats")
    assert (stats["msgInCounter"], stats["metadata"]["partitions"], len(stats["partitions"])) == (count, 16, 16)
    assert {part["msgInCounter"] for part in stats["partitions"].values()} == {count // 16}
    assert sorted(receive_all(consumer, count)) == list(range(count))
    client.close()

    assert server.call("POST", PERSISTENT + "many/partitions", 12)[0] == 422
    assert server.call("POST", PERSISTENT + "many/partitions", 20)[0] == 204
    # Nobody consumes, but the subscription is there before the first message.
    client = pulsar.Client(server.url)
    publish(client.create_producer("many", block_if_queue_full=True), range(2000))
    server.stop()
    server.start()
    client = pulsar.Client(server.url)
    assert sorted(receive_all(client.subscribe("many", "sub", consumer_type=SHARED), 2000)) == list(range(2000))
    until(lambda: server.get(PERSISTENT + "many/partitioned-stats")["subscriptions"]["sub"]["msgBacklog"] == 0, what="the acknowledgements")
    stats = server.get(PERSISTENT + "many/partitioned-stats?perPartition=false")
    assert stats["partitions"] == {} and stats["subscriptions"]["sub"]["msgBacklog"] == 0
    client.close()


@pytest.mark.parametrize("kind", [EXCLUSIVE, FAILOVER], ids=["exclusive", "failover"])
def test_the_order_of_a_key_is_kept_on_its_partition(server, kind):
    assert server.call("PUT", PERSISTENT + "keyed/partitions", 4)[0] == 204
    client = pulsar.Client(server.url)
    consumer = client.subscribe("keyed", "sub", consumer_type=kind)
    producer = client.create_producer("keyed", batching_enabled=True, block_if_queue_full=True)
    for each in range(4000):
        producer.send_async(f"{each}:".encode(), lambda *_: None, partition_key=f"key-{each % 7}")
    producer.flush()
    seen = collections.defaultdict(list)
    for _ in range(4000):
        message = consumer.receive(20_000)
        seen[message.partition_key()].append(number(message))
    assert seen == {f"key-{each}": list(range(each, 4000, 7)) for each in range(7)}
    client.close()


def test_topics_come_into_being_with_partitions(configured):
    server = configured(allowAutoTopicCreationType="partitioned", defaultNumPartitions=5)
    client = pulsar.Client(server.url)
    consumer = client.subscribe("auto", "sub")
    publish(client.create_producer("auto"), range(50))
    assert sorted(receive_all(consumer, 50)) == list(range(50))
    assert server.get(PERSISTENT + "partitioned") == ["persistent://public/default/auto"]
    assert server.get(PERSISTENT + "auto/partitions")["partitions"] == 5
    assert len(client.get_topic_partitions("auto")) == 5
    client.close()


def test_rest_of_partitioned_topics(server):
    def code(method, path, body=None):
        return server.call(method, path, body)[0]

    for prefix in (PERSISTENT, NON_PERSISTENT):
        steps = [
            ("PUT", "p/partitions", 0, 406),
            ("PUT", "p/partitions", 2, 204),
            ("PUT", "p/partitions", 2, 409),
            ("PUT", "p", None, 409),
            ("PUT", "p-partition-7", None, 412),
            ("PUT", "p-partition-1/partitions", 2, 412),
            ("GET", "p/stats", None, 404),
            ("GET", "p/partitioned-stats", None, 200),
            ("GET", "q/partitioned-stats", None, 404),
            ("GET", "q/partitions", None, 404),
            ("POST", "q/partitions", 3, 409),
            ("POST", "p/partitions", 1, 422),
            ("POST", "p/partitions", 3, 204),
            ("POST", "p/createMissedPartitions", None, 204),
            ("PUT", "p/unload", None, 204),
            ("DELETE", "q/partitions", None, 404),
            ("DELETE", "p/partitions", None, 204),
            ("DELETE", "p/partitions", None, 404),
            ("PUT", "p", None, 204),
            ("PUT", "p", None, 409),
            ("DELETE", "p", None, 204),
            ("DELETE", "p", None, 404),
        ]
        for method, path, body, expected in steps:
            assert code(method, prefix + path, body) == expected, (method, prefix + path, body)
        assert server.get(prefix + "partitioned") == []
        assert server.get(prefix.rstrip("/")) == []

    metadata = {"partitions": 2, "properties": {"owner": "me"}}
    assert code("PUT", PERSISTENT + "p/partitions", metadata) == 204
    assert code("PUT", PERSISTENT + "t", {"owner": "me"}) == 204
    for topic in ("p", "t"):
        path = PERSISTENT + topic + "/properties"
        assert server.get(path) == {"owner": "me"}
        assert code("PUT", path, {"team": "a"}) == 204
        assert code("DELETE", path + "?key=owner") == 204
        assert server.get(path) == {"team": "a"}
    assert code("GET", PERSISTENT + "missing/properties") == 404
    assert code("GET", NON_PERSISTENT + "t/properties") == 406
    server.stop()
    server.start()
    assert server.get(PERSISTENT + "p/properties") == server.get(PERSISTENT + "t/properties") == {"team": "a"}


@pytest.mark.long
def test_a_non_persistent_topic_reaches_who_listens(server):
    topic, count = "non-persistent://public/default/news", 2000
    client = pulsar.Client(server.url)
    producer = client.create_producer(topic, block_if_queue_full=True)
    publish(producer, [0])
    listeners = [client.subscribe(topic, f"s{each}", consumer_type=kind) for each, kind in enumerate([EXCLUSIVE, FAILOVER])]
    shared = [client.subscribe(topic, "shared", consumer_type=SHARED) for _ in range(2)]
    keyed = client.subscribe(topic, "keyed", consumer_type=pulsar.ConsumerType.KeyShared)
    # Batches of what the consumers have permits for, so that nothing is dropped.
    for first in range(0, count, 500):
        publish(producer, range(first, first + 500))
        for consumer in [*listeners, keyed]:
            assert [number(consumer.receive(10_000)) for _ in range(500)] == list(range(first, first + 500))
        both = []
        while len(both) < 500:
            for consumer in shared:
                try:
                    both.append(number(consumer.receive(100)))
                except pulsar.Timeout:
                    pass
        assert sorted(both) == list(range(first, first + 500))
    stats = server.get(NON_PERSISTENT + "news/stats")
    assert (stats["msgInCounter"], stats["msgOutCounter"], stats["storageSize"]) == (count + 1, 4 * count, 0)
    assert server.get(NON_PERSISTENT.rstrip("/")) == [topic]
    assert server.get(PERSISTENT.rstrip("/")) == []
    client.close()


def test_what_a_slow_listener_cannot_take_is_dropped_and_counted(configured):
    server = configured(statsUpdateFrequencyInSecs=5)
    topic = "non-persistent://public/default/flood"
    client = pulsar.Client(server.url)
    slow = client.subscribe(topic, "slow", receiver_queue_size=10)
    fast = client.subscribe(topic, "fast")
    producer = client.create_producer(topic, block_if_queue_full=True)
    heard = []

    def listen():
        while len(heard) < 4000:
            heard.append(number(fast.receive(20_000)))

    listener = threading.Thread(target=listen)
    listener.start()
    for first in range(0, 4000, 200):
        publish(producer, range(first, first + 200))
        until(lambda: len(heard) == first + 200, what="the listener to keep up")
    listener.join(30)
    assert heard == list(range(4000)), "who keeps up gets everything, whatever others do"
    first = [number(slow.receive(1000)) for _ in range(10)]
    assert first == list(range(10))
    # What it gets now was sent after it had room again.
    publish(producer, [9999])
    while (later := number(slow.receive(5000))) != 9999:
        assert later > 9
    stats = until(
        lambda: (found := server.get(NON_PERSISTENT + "flood/stats"))["msgDropRate"] > 0 and found, what="a drop rate"
    )
    assert stats["subscriptions"]["slow"]["msgDropRate"] > 0 == stats["subscriptions"]["fast"]["msgDropRate"]
    assert stats["publishers"][0]["msgDropRate"] == 0
    client.close()


def test_non_persistent_partitions(server):
    topic = "non-persistent://public/default/parts"
    assert server.call("PUT", NON_PERSISTENT + "parts/partitions", 4)[0] == 204
    client = pulsar.Client(server.url)
    consumer = client.subscribe(topic, "sub")
    publish(client.create_producer(topic), range(400))
    assert sorted(receive_all(consumer, 400)) == list(range(400))
    stats = server.get(NON_PERSISTENT + "parts/partitioned-stats")
    assert stats["msgInCounter"] == 400 and len(stats["partitions"]) == 4
    client.close()
    until(lambda: server.call("DELETE", NON_PERSISTENT + "parts/partitions")[0] == 204, what="clients to be gone")
    assert server.get(NON_PERSISTENT + "partitioned") == []


def test_a_pattern_finds_the_topics_that_match(server):
    client = pulsar.Client(server.url)
    assert server.call("PUT", PERSISTENT + "pat-parted/partitions", 3)[0] == 204
    old = client.create_producer("pat-old")
    client.create_producer("other").send(b"-1:")
    client.create_producer("a-pat-").send(b"-1:")
    pattern = re.compile("persistent://public/default/pat-.*")
    options = dict(consumer_type=SHARED, initial_position=EARLIEST)
    consumer = client.subscribe(pattern, "sub", **options)
    publish(old, range(100))
    publish(client.create_producer("pat-parted"), range(100, 400))
    assert sorted(receive_all(consumer, 400)) == list(range(400))
    # This client looks for new topics once a minute, whatever it is told; a new one finds them at once.
    publish(client.create_producer("pat-new"), range(400, 500))
    late = client.subscribe(pattern, "sub", **options)
    assert sorted(receive_all(late, 100)) == list(range(400, 500))
    client.close()


def mark_deleted(server, subscription):
    """Up to where the server knows all messages of the topic `busy` to be acknowledged."""
    position = server.get(PERSISTENT + "busy/internalStats")["cursors"][subscription]["markDeletePosition"]
    return tuple(int(part) for part in position.split(":"))


def unload_under_traffic(server, unload, rounds):
    """Publishes while `unload` is called again and again. Every message is stored once and in order, every one is delivered, and
    what the server knew to be acknowledged does not come again."""
    client, auditor = pulsar.Client(server.url), pulsar.Client(server.url)
    audit = auditor.subscribe("busy", "audit", receiver_queue_size=5000)
    # A round receives more than the client may still hold, so that it ends with messages that came after its unload.
    consumer = client.subscribe("busy", "live", receiver_queue_size=20)
    producer = client.create_producer("busy", block_if_queue_full=True, max_pending_messages=500)
    stop, sent, failures, repeated = threading.Event(), [0], [], []
    # Positions before the last two unloads. Behind the later one, the client may hand out what was on its way to it when
    # the server heard of the acknowledgement.
    acknowledged, known = set(), [(-1, -1), (-1, -1)]

    def receipt(result, _):
        if result != pulsar.Result.Ok:
            failures.append(result)

    def send():
        while not stop.is_set():
            producer.send_async(f"{sent[0]}:".encode(), receipt)
            sent[0] += 1
            if sent[0] % 100 == 0:
                time.sleep(0.005)
        producer.flush()

    sender = threading.Thread(target=send)

    def consume():
        while sender.is_alive() or len(acknowledged) < sent[0]:
            before = known[0]
            try:
                message = consumer.receive(500)
            except pulsar.Timeout:
                continue
            position = (message.message_id().ledger_id(), message.message_id().entry_id())
            if position <= before:
                repeated.append((number(message), position, before))
            acknowledged.add(number(message))
            consumer.acknowledge(message)

    receiver = threading.Thread(target=consume)
    for thread in (sender, receiver):
        thread.start()
    for _ in range(rounds):
        before = len(acknowledged)
        known[:] = [known[1], mark_deleted(server, "live")]
        unload()
        until(lambda: len(acknowledged) > before + 50, what="traffic after the unload")
        time.sleep(0.1)
    stop.set()
    for thread in (sender, receiver):
        thread.join(60)
        assert not thread.is_alive(), f"{sent[0]} sent, {len(acknowledged)} received"
    assert failures == []
    assert repeated == [], "acknowledged before an unload, and sent again"
    assert known[0] > (-1, -1), "acknowledgements were known to the server before an unload"
    assert sorted(acknowledged) == list(range(sent[0])), "every message was delivered"
    assert receive_all(audit, sent[0]) == list(range(sent[0])), "every message was stored once and in order"
    client.close()
    auditor.close()
    server.stop()
    server.start()
    client = pulsar.Client(server.url)
    for name in ("live", "audit"):
        with pytest.raises(pulsar.Timeout):
            client.subscribe("busy", name).receive(500)
    client.close()


@pytest.mark.long
def test_unloading_a_topic_under_traffic(server):
    unload_under_traffic(server, lambda: server.call("PUT", PERSISTENT + "busy/unload"), rounds=15)


@pytest.mark.long
def test_unloading_a_namespace_under_traffic(server):
    def unload():
        assert server.call("PUT", "/admin/v2/namespaces/public/default/unload")[0] == 204

    unload_under_traffic(server, unload, rounds=8)


def test_unloading_bundles(server):
    client = pulsar.Client(server.url)
    producer = client.create_producer("bundled")
    consumer = client.subscribe("bundled", "sub")
    producer.send(b"1:")
    bundle = server.get("/lookup/v2/topic/persistent/public/default/bundled/bundle", raw=True)
    assert re.fullmatch("0x[0-9a-f]{8}_0x[0-9a-f]{8}", bundle)
    assert server.call("PUT", f"/admin/v2/namespaces/public/default/{bundle}/unload")[0] == 204
    producer.send(b"2:")
    assert [number(consumer.receive(10_000)) for _ in range(2)] in ([1, 2], [1, 1])
    for wrong in ("0x00000000_0x00000001", "nonsense"):
        assert server.call("PUT", f"/admin/v2/namespaces/public/default/{wrong}/unload")[0] == 412
    client.close()


def test_deleting_a_topic_with_its_clients(server):
    client = pulsar.Client(server.url)
    producer = client.create_producer("doomed")
    # After the deletion, the producer may be back before the consumer.
    consumer = client.subscribe("doomed", "sub", initial_position=EARLIEST)
    producer.send(b"1:")
    assert server.call("DELETE", PERSISTENT + "doomed")[0] == 412
    assert number(consumer.receive(10_000)) == 1
    assert server.call("DELETE", PERSISTENT + "doomed?force=true")[0] == 204
    # The clients come back, to a new topic.
    producer.send(b"2:")
    while (got := number(consumer.receive(10_000))) != 2:
        assert got == 1
    assert server.get(PERSISTENT + "doomed/stats")["msgInCounter"] == 1
    client.close()


def test_exclusive_producers(server):
    mode = pulsar.ProducerAccessMode
    client, other = pulsar.Client(server.url), pulsar.Client(server.url)
    first = client.create_producer("mine", access_mode=mode.Exclusive)
    first.send(b"1:")
    with pytest.raises(pulsar.ProducerFenced):
        other.create_producer("mine", access_mode=mode.Exclusive)
    with pytest.raises(pulsar.ProducerBusy):
        pulsar.Client(server.url, operation_timeout_seconds=2).create_producer("mine")
    assert server.call("PUT", PERSISTENT + "mine/unload")[0] == 204
    first.send(b"2:")
    waiting = []
    thread = threading.Thread(
        target=lambda: waiting.append(
            other.create_producer("mine", access_mode=mode.WaitForExclusive, send_timeout_millis=5000)
        )
    )
    thread.start()
    until(lambda: server.get(PERSISTENT + "mine/stats")["waitingPublishers"] == 1, what="the queue")
    first.close()
    thread.join(20)
    waiting[0].send(b"3:")
    stats = server.get(PERSISTENT + "mine/stats")
    assert [each["accessMode"] for each in stats["publishers"]] == ["WaitForExclusive"]

    fencing = client.create_producer("mine", access_mode=mode.ExclusiveWithFencing)
    fencing.send(b"4:")
    with pytest.raises(pulsar.PulsarException):
        waiting[0].send(b"lost:")
    epoch = server.get(PERSISTENT + "mine/stats")["topicEpoch"]
    consumer = client.subscribe("mine", "sub", initial_position=EARLIEST)
    fencing.close()
    server.stop()
    server.start()
    assert server.call("PUT", PERSISTENT + "mine/unload")[0] == 204
    assert server.get(PERSISTENT + "mine/stats")["topicEpoch"] == epoch
    del consumer
    client.close()
    other.close()


def test_a_consumer_that_stands_still_holds_up_nobody(server):
    """All on one connection: the others of a topic and of a connection go on."""
    client = pulsar.Client(server.url)
    still = [client.subscribe("left", "still", receiver_queue_size=1000), client.subscribe("right", "still")]
    moving = client.subscribe("left", "moving")
    producers = {name: client.create_producer(name, block_if_queue_full=True) for name in ("left", "right")}
    large = b".".ljust(20_000, b".")
    for each in range(3000):
        producers["left"].send_async(f"{each}:".encode() + large, lambda *_: None)
        producers["right"].send_async(f"{each}:".encode() + large, lambda *_: None)
    assert [number(moving.receive(20_000)) for _ in range(3000)] == list(range(3000))
    for each in producers.values():
        each.flush()
    # They may begin at any time.
    for consumer in still:
        assert [number(consumer.receive(20_000)) for _ in range(3000)] == list(range(3000))
    client.close()


@pytest.mark.long
def test_a_deletion_that_was_cut_short_can_be_asked_for_again(server):
    topics = "/admin/v2/persistent/public/default"
    assert server.call("PUT", topics + "/many/partitions", 200)[0] == 204
    with slowed(server), socket.create_connection(("127.0.0.1", server.web_port)) as connection:
        connection.sendall(f"DELETE {topics}/many/partitions?force=true HTTP/1.1\r\nhost: x\r\n\r\n".encode())
        until(lambda: len(server.get(topics)) < 200, what="the first partition to go")
        server.kill9()
    server.start()
    assert server.call("DELETE", topics + "/many/partitions")[0] == 204
    assert server.get(topics) == server.get(topics + "/partitioned") == []


def test_a_delay_beyond_the_longest_is_refused(configured):
    server = configured(delayedDeliveryMaxDelayInMillis=60_000)
    produce = lambda ms: server.call("POST", "/topics/persistent/public/default/t", {"messages": [{"payload": "x", "deliverAfterMs": ms}]})[1]
    assert server.call("PUT", "/admin/v2/persistent/public/default/t")[0] == 204
    assert "Exceeds" not in produce(59_000)
    assert "Exceeds max allowed delivery delay of 60000 milliseconds" in produce(61_000)
    assert server.get("/admin/v2/persistent/public/default/t/internalStats")["numberOfEntries"] == 1


def test_what_can_never_work_is_refused_for_good(server):
    topics, long = "/admin/v2/persistent/public/default/", "x" * 5000
    client = pulsar.Client(server.url)
    for topic, subscription in [(long, "s"), ("t", long)]:
        with pytest.raises(pulsar.NotAllowedError):
            client.subscribe(topic, subscription)
    # The longest that there can be.
    client.subscribe("t", long[: 4096 - len("/managed-ledgers/public/default/persistent/t/")]).close()
    assert server.call("PUT", topics + "t/unload")[0] == 204
    client.create_producer("t").send(b"it opens again")
    client.close()
    assert server.call("POST", topics + "t/maxProducers", 1)[0] in (200, 204)
    for method, what in [("POST", "terminate"), ("DELETE", "truncate")]:
        status, reason = server.call(method, f"{topics}__change_events/{what}")
        assert (status, "of a system topic is not allowed" in reason) == (405, True)
