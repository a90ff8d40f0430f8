"""A message that a consumer of a queue holds does not keep the acknowledged ledgers after it."""

import contextlib

import confluent_kafka
import pulsar
import pytest
from amqp_support import Inbox, confirming, connect, drain, listening, publish, ready
from hulse import free_port, until
from kafka_support import client_options, consume

TOPIC = "/admin/v2/persistent/public/default/q"
RETENTION = "/admin/v2/namespaces/public/default/retention"


@pytest.mark.parametrize("node_bytes", [0, 1], ids=["one node", "paged"])
def test_only_what_no_subscription_and_no_retention_keeps_is_freed(configured, node_bytes):
    kafka = f"127.0.0.1:{free_port()}"
    server = configured(
        kafkaListeners=f"PLAINTEXT://{kafka}",
        managedLedgerInfoMaxSizeInBytes=node_bytes,
        managedLedgerMaxEntriesPerLedger=2,
        managedLedgerMinLedgerRolloverTimeMinutes=0,
        **listening(),
    )
    channel = confirming(connect(server))
    channel.queue_declare("q", durable=True)
    assert server.call("PUT", f"{TOPIC}/subscription/other")[0] == 204
    assert server.call("POST", RETENTION, {"retentionTimeInMinutes": 60, "retentionSizeInMB": -1})[0] == 204
    for first in range(0, 16, 2):
        publish(channel, "q", b"%d" % first, b"%d" % (first + 1))
        until(lambda: server.get(f"{TOPIC}/internalStats")["currentLedgerEntries"] == 0, what="the rollover")

    def stored():
        assert server.call("POST", f"{TOPIC}/trim")[0] == 200
        return server.get(f"{TOPIC}/internalStats")["numberOfEntries"]

    def backlog():
        return server.get(f"{TOPIC}/stats")["subscriptions"]["defaultSubscription"]["msgBacklog"]

    worker = channel.connection.channel()
    worker.tx_select()
    Inbox(worker, "q").wait(16)
    for number in set(range(16)) - {1, 8}:
        worker.basic_ack(number + 1)
    worker.tx_commit()
    assert server.call("POST", f"{TOPIC}/subscription/other/skip/5")[0] == 204
    assert stored() == 16
    assert server.call("DELETE", RETENTION)[0] == 204
    until(lambda: stored() < 16)
    assert (stored(), backlog()) == (14, 2)
    assert server.call("DELETE", f"{TOPIC}/subscription/other")[0] == 204
    assert (stored(), backlog()) == (6, 2)

    assert ("is now paged" in server.log_text()) == bool(node_bytes)
    server.kill9()
    server.start()
    left = [0, 1, 8, 9, 14, 15]
    with contextlib.closing(pulsar.Client(server.url)) as client:
        reader = client.create_reader("q", pulsar.MessageId.earliest)
        assert [int(reader.read_next(60_000).data()) for _ in left] == left
    with contextlib.closing(confluent_kafka.Consumer(client_options(kafka, group_id="g"))) as consumer:
        for offset, expected in ((0, left), (4, left[2:]), (10, left[4:])):
            consumer.assign([confluent_kafka.TopicPartition("q", 0, offset)])
            got = consume(consumer, len(expected))
            assert [one.offset() for one in got] == [int(one.value()) for one in got] == expected
    channel = connect(server).channel()
    assert (ready(channel, "q"), drain(channel, "q")) == (2, [b"1", b"8"])
    until(lambda: backlog() == 0)


def stored_bytes(server):
    return server.get(f"{TOPIC}/stats")["storageSize"]


@pytest.mark.long
@pytest.mark.parametrize("moves", [False, True], ids=["one owner", "moved"])
def test_with_default_settings_a_held_message_keeps_two_small_ledgers(configured, moves):
    server = configured(**listening())
    channel = confirming(connect(server))
    channel.queue_declare("q", durable=True)
    publish(channel, "q", b"held")
    for _ in range(60):
        publish(channel, "q", bytes(1_000_000))
        until(lambda: server.get(f"{TOPIC}/internalStats")["currentLedgerSize"] < 8 << 20, what="the rollover")
    if moves:
        assert server.call("PUT", f"{TOPIC}/unload")[0] == 204
    assert channel.basic_get("q")[2] == b"held"
    Inbox(channel, "q", auto_ack=True).wait(60)
    until(lambda: len(server.get(f"{TOPIC}/internalStats")["ledgers"]) <= 3, what="the trimming")
    until(lambda: stored_bytes(server) < 19_000_000)
    until(lambda: server.get(f"{TOPIC}/stats")["subscriptions"]["defaultSubscription"]["msgBacklog"] == 1)
    print(f"a held message keeps {stored_bytes(server) / 1e6:.0f} of 60 MB")
    server.stop()
    assert Inbox(connect(server.start()).channel(), "q").wait(1) == [b"held"]


@pytest.mark.long
def test_a_held_message_keeps_the_marker_of_its_transaction(configured):
    kafka = f"127.0.0.1:{free_port()}"
    server = configured(
        kafkaListeners=f"PLAINTEXT://{kafka}",
        managedLedgerMaxEntriesPerLedger=1,
        managedLedgerMinLedgerRolloverTimeMinutes=0,
        **listening(),
    )
    channel = confirming(connect(server))
    channel.queue_declare("q", durable=True)

    def await_entries(count):
        def entries():
            stats = server.get(f"{TOPIC}/internalStats")
            return stats["numberOfEntries"], stats["currentLedgerEntries"]

        until(lambda: entries() == (count, 0), 60, f"{count} entries in closed ledgers", entries)

    producer = confluent_kafka.Producer(client_options(kafka, transactional_id="t"))
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce("q", b"committed")
    producer.flush()
    await_entries(1)
    producer.commit_transaction()
    for count in (2, 3, 4):
        await_entries(count)
        publish(channel, "q", b"later")
    await_entries(5)
    # The Kafka producer has given the topic a retention.
    assert server.call("POST", f"{TOPIC}/retention", {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0})[0] == 204
    assert (channel.basic_get("q")[2], drain(channel, "q")) == (b"committed", [b"later"] * 3)
    await_entries(3)
    server.stop()
    assert Inbox(connect(server.start()).channel(), "q").wait(1) == [b"committed"]
