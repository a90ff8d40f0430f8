"""Every subscription type with the official client: who gets what, take-overs, the order of keys, queue sizes."""

import random
import subprocess
import sys
import threading
import time

import pulsar
import pytest

from exchange import produce
from hulse import until

KINDS = {
    "exclusive": pulsar.ConsumerType.Exclusive,
    "shared": pulsar.ConsumerType.Shared,
    "failover": pulsar.ConsumerType.Failover,
    "key_shared": pulsar.ConsumerType.KeyShared,
}

# Consumes and acknowledges until it is killed, and says on stderr what it has had (on stdout the client logs).
ONE_CONSUMER = """
import pulsar, sys
url, topic, name = sys.argv[1:]
consumer = pulsar.Client(url).subscribe(topic, "sub", consumer_type=pulsar.ConsumerType.Failover, consumer_name=name)
print("ready", file=sys.stderr, flush=True)
while True:
    message = consumer.receive()
    print(message.data().split(b":")[1].decode(), file=sys.stderr, flush=True)
    consumer.acknowledge(message)
"""


def subscription(server, topic, name="sub"):
    return server.get(f"/admin/v2/persistent/public/default/{topic}/stats")["subscriptions"][name]


def index_of(message):
    return int(message.data().split(b":")[1])


@pytest.mark.long
def test_a_killed_active_consumer_is_followed_without_loss_and_in_order(server):
    count, topic = 20_000, "t"
    arguments = [sys.executable, "-c", ONE_CONSUMER, server.url, topic, "b"]
    active = subprocess.Popen(arguments, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    assert active.stderr.readline() == "ready\n"
    client = pulsar.Client(server.url)
    standby = client.subscribe(topic, "sub", consumer_type=KINDS["failover"], consumer_name="a")
    # Of these two the original chooses the consumer "b" for this topic, too.
    assert subscription(server, topic)["activeConsumerName"] == "b"
    sender = threading.Thread(target=produce, args=(pulsar.Client(server.url), topic, "p", count, False, 100))
    sender.start()
    had = [int(active.stderr.readline()) for _ in range(2000)]
    active.kill()
    had += [int(line) for line in active.stderr.read().split()]
    assert had == list(range(len(had)))

    first = standby.receive(20_000)
    assert first.redelivery_count() == 0
    # What it has acknowledged without asking for a receipt may have got lost with it, and nothing else.
    assert 0 < index_of(first) <= len(had)
    indexes = [index_of(first)]
    standby.acknowledge(first)
    while indexes[-1] < count - 1:
        message = standby.receive(20_000)
        indexes.append(index_of(message))
        standby.acknowledge(message)
    assert indexes == list(range(indexes[0], count))
    sender.join()
    assert subscription(server, topic)["activeConsumerName"] == "a"
    with pytest.raises(pulsar.Timeout):
        standby.receive(300)
    client.close()


def test_partitions_of_a_failover_subscription_are_spread(server):
    assert server.call("PUT", "/admin/v2/persistent/public/default/parted/partitions", 4)[0] == 204
    client = pulsar.Client(server.url)
    consumers = [
        client.subscribe("parted", "sub", consumer_type=KINDS["failover"], consumer_name=name) for name in ("b", "a")
    ]
    for partition in range(4):
        expected = "ab"[partition % 2]
        found = lambda: subscription(server, f"parted-partition-{partition}")["activeConsumerName"] == expected  # noqa: E731, B023
        until(found, what=f"{expected} being active on partition {partition}")
    producer = client.create_producer("parted", message_routing_mode=pulsar.PartitionsRoutingMode.RoundRobinDistribution)
    for index in range(400):
        producer.send_async(f"p:{index}".encode(), None)
    producer.flush()
    indexes = []
    for consumer in consumers:
        # Who was active before keeps what it got, so all may come to both; but each partition in order.
        last = {}
        for _ in range(200):
            message = consumer.receive(10_000)
            partition, index = message.message_id().partition(), index_of(message)
            assert index > last.get(partition, -1)
            last[partition] = index
            indexes.append(index)
            consumer.acknowledge(message)
        assert len(last) == 2
    assert sorted(indexes) == list(range(400))
    client.close()


class Reader:
    """One consumer in a thread of its own, with a connection of its own."""

    def __init__(self, url, topic, kind, name, seen, lock, queue=1000, pause=0):
        self.client = pulsar.Client(url)
        self.consumer = self.client.subscribe(
            topic, "sub", consumer_type=KINDS[kind], consumer_name=name, receiver_queue_size=queue
        )
        self.name, self.seen, self.lock, self.pause = name, seen, lock, pause
        self.leaving = threading.Event()
        self.failures = []
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def run(self):
        try:
            while not self.leaving.is_set():
                try:
                    message = self.consumer.receive(100)
                except pulsar.Timeout:
                    continue
                with self.lock:
                    self.seen.append((message.partition_key(), index_of(message), self.name))
                if self.pause:
                    time.sleep(self.pause)
                self.consumer.acknowledge(message)
        except BaseException as error:  # Nobody else would hear of it.
            self.failures.append(error)

    def leave(self):
        self.leaving.set()
        self.thread.join(30)
        assert not self.thread.is_alive() and self.failures == [], self.failures
        self.client.close()


def without_returned_batches(deliveries):
    """The deliveries of one key: a batch that a leaving consumer had acknowledged in part comes whole to the next one."""
    kept = []
    for index, name in deliveries:
        if kept and index <= kept[-1][0] and name != kept[-1][1]:
            kept = [one for one in kept if one[0] < index]
        kept.append((index, name))
    return kept


@pytest.mark.long
@pytest.mark.parametrize("batched", [False, True], ids=["single", "key-batches"])
def test_keys_stay_in_order_while_consumers_come_and_go(server, batched):
    keys, per_key, topic = 200, 100, "orders"
    seen, lock = [], threading.Lock()
    number = iter(range(1000))
    # The slow ones keep messages unacknowledged when their keys move.
    start = lambda: Reader(  # noqa: E731
        server.url,
        topic,
        "key_shared",
        f"reader-{next(number)}",
        seen,
        lock,
        queue=random.choice([1, 10, 1000]),
        pause=random.choice([0, 0.001]),
    )
    readers = [start() for _ in range(3)]

    def send():
        options = dict(batching_enabled=batched, block_if_queue_full=True, batching_max_publish_delay_ms=2)
        if batched:
            options["batching_type"] = pulsar.BatchingType.KeyBased
        client = pulsar.Client(server.url)
        producer = client.create_producer(topic, **options)
        for index in range(per_key):
            for key in range(keys):
                producer.send_async(f"p:{index}".encode(), None, partition_key=f"key-{key}")
            time.sleep(0.02)
        producer.flush()
        client.close()

    sender = threading.Thread(target=send)
    sender.start()
    changes = 0
    while sender.is_alive():
        time.sleep(0.2)
        if len(readers) > 2 and random.random() < 0.5:
            readers.pop(random.randrange(len(readers))).leave()
        else:
            readers.append(start())
        changes += 1
        if len(readers) > 5:
            readers.pop(0).leave()
    sender.join()
    # With a queue of one, each message is a way there and back.
    until(lambda: len(seen) >= keys * per_key, seconds=60, what="all messages", progress=lambda: len(seen))
    until(lambda: subscription(server, topic)["msgBacklog"] == 0, what="all acknowledgements")
    final = subscription(server, topic)
    for reader in readers:
        reader.leave()
    assert changes >= 5
    by_key = {}
    for key, index, name in seen:
        by_key.setdefault(key, []).append((index, name))
    assert len(by_key) == keys
    for key, deliveries in by_key.items():
        if batched:
            deliveries = without_returned_batches(deliveries)
        assert [index for index, _ in deliveries] == list(range(per_key)), f"{key}: {deliveries}"
    assert len({name for _, _, name in seen}) > 3
    assert (final["type"], final["keySharedMode"], final["unackedMessages"]) == ("Key_Shared", "AUTO_SPLIT", 0)
    assert (final["msgInReplay"], final["drainingHashesCount"]) == (0, 0)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["failover", "key_shared"])
def test_keys_stay_in_order_when_the_server_is_killed(server, kind):
    keys, per_key, topic = 50, 200, "crashed"
    seen, lock = [], threading.Lock()
    readers = [Reader(server.url, topic, kind, f"reader-{number}", seen, lock) for number in range(3)]

    def send():
        client = pulsar.Client(server.url)
        # For ever: it sends again what had no receipt.
        producer = client.create_producer(topic, send_timeout_millis=0, block_if_queue_full=True)
        for index in range(per_key):
            for key in range(keys):
                producer.send_async(f"p:{index}".encode(), None, partition_key=f"key-{key}")
            time.sleep(0.02)
        producer.flush()
        client.close()

    sender = threading.Thread(target=send)
    sender.start()
    for share in (0.2, 0.5):
        until(lambda: len(seen) >= keys * per_key * share, seconds=60, what="messages to come")  # noqa: B023
        server.kill9()
        server.start()
    sender.join(120)
    assert not sender.is_alive()
    until(lambda: len({(key, index) for key, index, _ in list(seen)}) == keys * per_key, seconds=60, what="everything")
    until(lambda: subscription(server, topic)["msgBacklog"] == 0, what="all acknowledgements")
    for reader in readers:
        reader.leave()
    # Something may come twice, but nothing for the first time after what follows it.
    by_key = {}
    for key, index, _ in seen:
        known = by_key.setdefault(key, [])
        if index not in known:
            known.append(index)
    for key, indexes in by_key.items():
        assert indexes == list(range(per_key)), f"{key}: {indexes}"


@pytest.mark.parametrize("queue", [0, 1, 10, 1000, 50_000])
@pytest.mark.parametrize("kind", KINDS)
def test_every_size_of_the_receiver_queue(server, kind, queue):
    count = 500
    client = pulsar.Client(server.url)
    consumers = [
        client.subscribe("queues", "sub", consumer_type=KINDS[kind], receiver_queue_size=queue)
        for _ in range(2 if kind in ("shared", "key_shared") else 1)
    ]
    producer = client.create_producer("queues", batching_enabled=queue > 0)
    for index in range(count):
        producer.send_async(f"p:{index}".encode(), None, partition_key=f"key-{index % 50}")
    producer.flush()
    seen, lock = [], threading.Lock()

    def consume(consumer):
        # Without a queue the client has no receive with a deadline, and closing it does not always end the wait: a last message does.
        while (message := consumer.receive() if queue == 0 else consumer.receive(60_000)).data() != b"end":
            with lock:
                seen.append(index_of(message))
            consumer.acknowledge(message)
        consumer.close()

    threads = [threading.Thread(target=consume, args=(consumer,), daemon=True) for consumer in consumers]
    for thread in threads:
        thread.start()
    until(lambda: len(seen) >= count, what="all messages")
    until(lambda: subscription(server, "queues")["msgBacklog"] == 0, what="all acknowledgements")
    # Nobody acknowledges it, so it goes from one to the next.
    producer.send(b"end", partition_key="end")
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
    client.close()
    assert sorted(seen) == list(range(count))
    if len(consumers) == 1:
        assert seen == sorted(seen)


@pytest.mark.long
def test_the_chunks_of_a_message_go_to_one_consumer(server):
    client = pulsar.Client(server.url)
    consumers = [client.subscribe("chunks", "sub", consumer_type=KINDS["shared"]) for _ in range(3)]
    # Two producers, so that chunks of several messages are mixed.
    producers = [
        client.create_producer("chunks", producer_name=name, chunking_enabled=True, batching_enabled=False)
        for name in "ab"
    ]
    payload = bytes(range(256)) * (60 << 10)
    for index in range(10):
        for producer in producers:
            producer.send_async(b"p:%d:" % index + payload, None)
    for producer in producers:
        producer.flush()
    assert server.get("/admin/v2/persistent/public/default/chunks/stats")["msgInCounter"] == 20 * 4
    seen = []

    def receive(consumer):
        while True:
            try:
                message = consumer.receive(500)
            except pulsar.Timeout:
                return
            assert message.data().split(b":", 2)[2] == payload
            seen.append(index_of(message))
            consumer.acknowledge(message)

    def all_received():
        for consumer in consumers:
            receive(consumer)
        return len(seen) >= 20

    until(all_received, seconds=60, what="all messages")
    assert sorted(seen) == sorted(list(range(10)) * 2)
    until(lambda: subscription(server, "chunks")["msgBacklog"] == 0, what="all acknowledgements")
    client.close()


def test_declared_ranges_of_keys(server):
    client = pulsar.Client(server.url)

    def subscribe(*ranges):
        policy = pulsar.ConsumerKeySharedPolicy(
            key_shared_mode=pulsar.KeySharedMode.Sticky, sticky_ranges=list(ranges)
        )
        return client.subscribe("ranges", "sub", consumer_type=KINDS["key_shared"], key_shared_policy=policy)

    low = subscribe((0, 20_000), (30_000, 40_000))
    with pytest.raises(pulsar.ConsumerAssignError):
        subscribe((35_000, 65_535))
    with pytest.raises(pulsar.ConsumerBusy):
        client.subscribe("ranges", "sub", consumer_type=KINDS["key_shared"])
    high = subscribe((20_001, 29_999), (40_001, 65_535))
    producer = client.create_producer("ranges", batching_enabled=False)
    # Hashes 27058, 27204, 5536, 31675 and 38793 (Murmur3, modulo 65536).
    for key in ("a", "key", "key-1", "pulsar", "p-0"):
        producer.send(key.encode(), partition_key=key)
    assert [high.receive(10_000).partition_key() for _ in range(2)] == ["a", "key"]
    assert [low.receive(10_000).partition_key() for _ in range(3)] == ["key-1", "pulsar", "p-0"]
    ranges = [consumer["keyHashRanges"] for consumer in subscription(server, "ranges")["consumers"]]
    assert ranges == [["[0, 20000]", "[30000, 40000]"], ["[20001, 29999]", "[40001, 65535]"]]
    client.close()


@pytest.mark.parametrize("present", KINDS)
def test_a_subscription_has_one_type_at_a_time(server, present):
    client = pulsar.Client(server.url)
    consumer = client.subscribe("types", "sub", consumer_type=KINDS[present])
    for other in KINDS:
        if other != present or other == "exclusive":
            with pytest.raises(pulsar.ConsumerBusy):
                client.subscribe("types", "sub", consumer_type=KINDS[other])
    names = {"exclusive": "Exclusive", "shared": "Shared", "failover": "Failover", "key_shared": "Key_Shared"}
    assert subscription(server, "types")["type"] == names[present]
    consumer.close()
    # With nobody there any type may come.
    for other in KINDS:
        client.subscribe("types", "sub", consumer_type=KINDS[other]).close()
    client.close()
