"""What a producer sends again is not stored again, whatever happened in between."""

import json
import random
import time

import pulsar

import pytest
from crash import Producer
from hulse import until

TOPIC = "persistent://public/default/once"
STATS = "/admin/v2/persistent/public/default/once/"
POLICY = "/admin/v2/namespaces/public/default/deduplication"
EARLIEST = pulsar.InitialPosition.Earliest


def received(server, topic, count, quiet_ms=1000):
    """Everything that a new subscription gets. It waits for `count` messages before it takes a pause for the end."""
    client = pulsar.Client(server.url)
    consumer = client.subscribe(topic, "audit", initial_position=EARLIEST)
    messages = []
    while True:
        try:
            message = consumer.receive(30_000 if len(messages) < count else quiet_ms)
        except pulsar.Timeout:
            break
        messages.append(message.data())
        consumer.acknowledge(message)
    client.close()
    return messages


def test_the_same_sequence_ids_are_stored_once(server):
    assert server.call("POST", POLICY, True)[0] == 204
    assert server.get(POLICY) is True
    client = pulsar.Client(server.url)
    client.subscribe(TOPIC, "audit", initial_position=EARLIEST).close()
    producer = client.create_producer(TOPIC, producer_name="me")
    assert producer.last_sequence_id() == -1
    for number in (0, 1, 2, 1, 2):
        producer.send(f"hello-{number}".encode(), sequence_id=number)
    assert producer.last_sequence_id() == 2
    producer.close()

    # Whoever comes back under the name learns how far it was, also after an unload and a restart.
    producer = client.create_producer(TOPIC, producer_name="me")
    assert producer.last_sequence_id() == 2
    producer.send(b"hello-2", sequence_id=2)
    producer.send(b"hello-3")
    producer.close()
    assert server.call("PUT", STATS + "unload")[0] == 204
    producer = client.create_producer(TOPIC, producer_name="me")
    assert producer.last_sequence_id() == 3
    producer.send(b"hello-3", sequence_id=3)
    client.close()
    server.stop()
    server.start()
    client = pulsar.Client(server.url)
    producer = client.create_producer(TOPIC, producer_name="me")
    assert producer.last_sequence_id() == 3
    producer.send(b"hello-3", sequence_id=3)
    producer.send(b"hello-4")
    # Of others nothing is known.
    assert client.create_producer(TOPIC, producer_name="other").last_sequence_id() == -1
    client.close()
    assert received(server, TOPIC, 5) == [f"hello-{number}".encode() for number in range(5)]


def test_of_a_batch_that_is_stored_in_part_only_the_rest_is_stored(server):
    assert server.call("POST", POLICY, True)[0] == 204
    client = pulsar.Client(server.url)
    kinds = pulsar.CompressionType
    for codec in (kinds.NONE, kinds.LZ4, kinds.ZLib, kinds.ZSTD, kinds.SNAPPY):
        for numbers in (range(10), range(5, 15)):
            producer = client.create_producer(
                f"{TOPIC}-{codec.name}", producer_name="me", compression_type=codec, batching_enabled=True,
                batching_max_publish_delay_ms=10_000, batching_max_messages=10,
            )
            receipts = []
            for number in numbers:
                body = f"message {number}".encode()
                producer.send_async(body, lambda result, _id: receipts.append(result), sequence_id=number)
            producer.flush()
            # A flush does not wait for callbacks that are already running.
            until(lambda: len(receipts) >= 10, what="the receipts")
            assert receipts == [pulsar.Result.Ok] * 10
            producer.close()
    client.close()
    for codec in (kinds.NONE, kinds.LZ4, kinds.ZLib, kinds.ZSTD, kinds.SNAPPY):
        topic = f"{TOPIC}-{codec.name}"
        assert received(server, topic, 15, 300) == [f"message {number}".encode() for number in range(15)], codec
        stats = server.get(f"{STATS[:-1]}-{codec.name}/internalStats")
        assert stats["numberOfEntries"] == 2


def test_the_cursor_is_no_subscription_and_holds_nothing_back(server):
    client = pulsar.Client(server.url)
    producer = client.create_producer(TOPIC, producer_name="me")
    status = lambda: server.get(STATS + "stats")["deduplicationStatus"]  # noqa: E731
    assert status() == "Disabled"
    assert server.call("POST", POLICY, True)[0] == 204
    until(lambda: status() == "Enabled", what="deduplication")
    producer.send(b"a", sequence_id=7)
    producer.send(b"a", sequence_id=7)
    assert server.get(STATS + "stats")["subscriptions"] == {}
    assert server.get(STATS + "subscriptions") == []
    assert list(server.get(STATS + "internalStats")["cursors"]) == ["pulsar.dedup"]
    assert server.get(STATS + "internalStats")["numberOfEntries"] == 1

    assert server.call("DELETE", POLICY)[0] == 204
    until(lambda: status() == "Disabled", what="no deduplication")
    producer.send(b"a", sequence_id=7)
    assert server.get(STATS + "internalStats")["numberOfEntries"] == 2
    assert server.get(STATS + "internalStats")["cursors"] == {}
    assert server.call("POST", POLICY, True)[0] == 204
    until(lambda: status() == "Enabled", what="deduplication again")
    client.close()
    assert server.call("DELETE", STATS[:-1])[0] == 204
    assert server.get("/admin/v2/persistent/public/default") == []


def test_what_is_trimmed_is_known_after_a_kill(configured):
    server = configured(
        brokerDeduplicationEnabled="true", brokerDeduplicationEntriesInterval=50,
        managedLedgerMaxEntriesPerLedger=100, managedLedgerMinLedgerRolloverTimeMinutes=0,
    )
    client = pulsar.Client(server.url)
    producer = client.create_producer(TOPIC, producer_name="me", batching_enabled=False)
    for _ in range(1000):
        producer.send_async(b"x", lambda result, _id: None)
    producer.flush()
    ledgers = lambda: len(server.get(STATS + "internalStats")["ledgers"])  # noqa: E731
    until(lambda: server.call("POST", STATS + "trim")[0] == 200 and ledgers() <= 2, what="trimming")
    server.kill9()
    server.start()
    client.close()
    client = pulsar.Client(server.url)
    producer = client.create_producer(TOPIC, producer_name="me")
    assert producer.last_sequence_id() == 999
    client.close()


@pytest.mark.long
def test_every_message_is_stored_exactly_once_over_kills(configured):
    """Official clients under load, batched and not, that send again what has no receipt."""
    seed = random.randrange(1 << 32)
    print("seed", seed)
    random.seed(seed)
    server = configured(
        brokerDeduplicationEnabled="true", brokerDeduplicationEntriesInterval=200,
        managedLedgerMaxEntriesPerLedger=1000, managedLedgerMinLedgerRolloverTimeMinutes=0,
    )
    client = pulsar.Client(server.url)
    client.subscribe(TOPIC, "audit", initial_position=EARLIEST).close()
    client.close()
    producers = [Producer(server.url, "single", False, TOPIC), Producer(server.url, "batched", True, TOPIC)]
    for producer in producers:
        producer.start()
    for _ in range(6):
        before = [len(producer.received) for producer in producers]
        until(
            lambda: all(len(producer.received) > count for producer, count in zip(producers, before, strict=True)),
            60, "receipts since the last kill",
        )
        time.sleep(random.uniform(0.0, 0.4))
        server.kill9()
        server.start()
    for producer in producers:
        producer.finish()
        assert producer.failures == []
    messages = received(server, TOPIC, sum(producer.sent for producer in producers), 2000)
    for producer in producers:
        mine = [int(data.split(b":")[1]) for data in messages if data.startswith(producer.name_.encode())]
        assert mine == list(range(producer.sent)), producer.name_
    print(json.dumps({producer.name_: producer.sent for producer in producers}))
