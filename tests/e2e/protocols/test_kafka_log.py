"""What a topic of Kafka clients keeps: retention, compaction, sizes, keys, and offsets after a loss."""

import base64
import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import struct
import subprocess
import time
import urllib.request

import pulsar
import pytest
from cluster_faults import freeze
from confluent_kafka import Consumer, KafkaError, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from hulse import free_port, until
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka_records_wire import EARLIEST, LATEST, batch, keyed, string
from kafka_support import SECONDS, error_code, kafka, result
from nodes import AFTER_A_FAULT, running_nodes
from test_kafka_records import TOPICS, Clients, clients, common, numbered, own, receive, send

assert clients and common and kafka and own  # Fixtures.

FUTURE_MS = 2**42
EAGER = {"cleanup_policy": "compact", "segment_ms": "100", "min_cleanable_dirty_ratio": "0"}


def alter(clients, topic, **configs):
    """Returns the error code."""
    set_to = {"incremental_operation": AlterConfigOpType.SET}
    changes = [ConfigEntry(name.replace("_", "."), value, **set_to) for name, value in configs.items()]
    return error_code(
        clients.admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=changes)])
    )


def config(clients, topic, name):
    return result(clients.admin.describe_configs([ConfigResource("topic", topic)]))[name].value


def compact(clients, topic):
    path = f"{TOPICS}{topic}-partition-0/compaction"
    until(lambda: clients.server.call("PUT", path)[0] == 204, what="the start of the compaction")
    until(lambda: clients.server.get(path)["status"] == "SUCCESS", what="the compaction")


def stored_bytes(clients, topic):
    stats = clients.server.get(f"{TOPICS}{topic}-partition-0/internalStats")
    return stats["totalSize"] + max(stats["compactedLedger"]["size"], 0)


def log_start(wire, topic):
    return wire.list_offset(topic, EARLIEST)[1]


def restart(clients):
    clients.server.kill9()
    clients.server.start()
    return clients.wire()


def days(count):
    return {"retentionTimeInMinutes": count * 24 * 60, "retentionSizeInMB": -1}


def test_a_topic_that_is_being_read_is_deleted_only_by_force(clients):
    clients.rest("PUT", f"{TOPICS}whole")
    topic, wire = clients.topic(), clients.wire()
    paths = [f"{TOPICS}whole", f"{TOPICS}{topic}/partitions"]
    assert [wire.fetch(name, 0).error for name in ("whole", topic)] == [0, 0]
    assert [clients.server.call("DELETE", path)[0] for path in paths] == [412, 412]
    clients.rest("DELETE", paths[0] + "?force=true")
    wire.close()
    until(lambda: clients.server.call("DELETE", paths[1])[0] == 204, what="the deletion")


def test_what_pulsars_compaction_dropped_is_taken_from_the_log(clients):
    topic, wire = clients.topic(), clients.wire()
    wire.produce(topic, keyed((b"a", b"1"), (b"a", b""), (b"b", b"1")))
    compact(clients, topic)
    assert wire.read_all(topic) == [(0, b"1"), (1, b""), (2, b"1")]
    assert alter(clients, topic, cleanup_policy="compact") == 0
    compact(clients, topic)
    assert wire.read_all(topic) == [(1, b""), (2, b"1")]


@pytest.mark.long
def test_a_consumer_reaches_the_end_of_a_compacted_topic_that_ends_in_a_marker(own):
    clients = own()
    topic, producer = clients.topic(cleanup_policy="compact,delete"), clients.producer(transactional_id="t")
    producer.list_topics(topic, SECONDS)
    producer.init_transactions(SECONDS)
    for value in numbered(3):
        producer.begin_transaction()
        send(producer, topic, value, key="a")
        producer.commit_transaction(SECONDS)
        compact(clients, topic)
    stats = f"{TOPICS}{topic}-partition-0/internalStats"
    until(lambda: clients.server.get(stats)["totalSize"] == 0, what="the trimming")
    wire = restart(clients)
    # The event for the end of a partition would move the position by itself.
    consumer, partition = clients.consumer(topic), [TopicPartition(topic, 0)]
    assert receive(consumer, 1)[0].offset() == 4
    until(lambda: consumer.poll(0.1) is None and consumer.position(partition)[0].offset == 6, what="the position")
    reader = clients.pulsar().create_reader(f"{topic}-partition-0", pulsar.MessageId.earliest, is_read_compacted=True)
    assert (reader.read_next(SECONDS * 1000).data(), reader.has_message_available()) == (b"2", False)
    reader.close()
    until(lambda: alter(clients, topic, retention_ms="1") == 0, what="the change")
    until(lambda: (log_start(wire, topic), stored_bytes(clients, topic)) == (6, 0), what="the expiry")


def test_compaction_stops_at_an_open_transaction_and_drops_an_aborted_one(clients):
    topic, wire = clients.topic(cleanup_policy="compact"), clients.wire()
    wire.produce(topic, keyed((b"a", b"1"), (b"a", b"2")))
    producer = clients.producer(transactional_id=topic)
    producer.init_transactions(SECONDS)
    producer.begin_transaction()
    send(producer, topic, b"aborted", key="a")
    compact(clients, topic)
    assert wire.read_all(topic) == [(1, b"2"), (2, b"aborted")]
    producer.abort_transaction(SECONDS)
    compact(clients, topic)
    assert wire.read_all(topic) == [(1, b"2")]
    consumer = clients.consumer(topic, 2, enable_partition_eof=True)
    end = consumer.poll(SECONDS)
    assert (end.error().code(), end.offset()) == (KafkaError._PARTITION_EOF, 4)


def listed_ledgers(clients, topic):
    """It does not load the topic."""
    info = clients.server.get(f"{TOPICS}{topic}-partition-0/internal-info")
    return {ledger["ledgerId"] for ledger in info["ledgers"]}


def test_a_burst_does_not_end_up_in_one_ledger(clients):
    topic, producer = clients.topic(retention_bytes=str(2 << 20), segment_bytes=str(1 << 20)), clients.producer()
    for _ in range(3000):
        producer.produce(topic, bytes(10_000))
    assert producer.flush(SECONDS) == 0
    until(lambda: stored_bytes(clients, topic) < 3 << 20, what="the trimming")


def test_the_partitions_of_a_large_topic_are_opened_by_their_clients(clients):
    topic = clients.topic(500)
    assert not clients.server.get(f"{TOPICS}{topic}-partition-499/internal-info").get("ledgers")
    assert clients.wire().produce(topic, batch(b"a"), partition=499) == (0, 0)


def test_a_search_by_time_finds_a_lone_record_dated_in_the_future(own):
    clients = own()
    topic, wire, thousand = clients.topic(), clients.wire(), batch(*[b""] * 1000)
    soon_ms = int(time.time() * 1000) + 3_000_000
    for records in [thousand, batch(b"a", time_ms=soon_ms), batch(b"b", time_ms=FUTURE_MS), *[thousand] * 101]:
        assert wire.produce(topic, records)[0] == 0
    wire = restart(clients)
    assert [wire.list_offset(topic, one)[1] for one in (soon_ms, soon_ms + 1, FUTURE_MS + 1)] == [1000, 1001, -1]


@pytest.mark.parametrize("source", ["Pulsar", "a wrong header", "a large batch with a wrong header"])
def test_a_search_by_time_finds_a_future_record_that_no_header_announces(clients, source):
    topic, wire, thousand = clients.topic(), clients.wire(), batch(*[b""] * 1000)
    if source == "Pulsar":
        producer = clients.pulsar_producer(topic, batching_enabled=True, compression_type=pulsar.CompressionType.LZ4)
        producer.send_async(b"a", None)
        producer.send(b"b", event_timestamp=FUTURE_MS)
    else:
        builder = DefaultRecordBatchBuilder(2, 1, False, -1, -1, -1, 1 << 30)
        for index, time_ms in enumerate([1, FUTURE_MS]):
            builder.append(index, time_ms, None, bytes(100_000 * ("large" in source)), [])
        builder._max_timestamp = 1
        assert wire.produce(topic, bytes(builder.build())) == (0, 0)
    assert {wire.produce(topic, thousand)[0] for _ in range(101)} == {0}
    assert wire.list_offset(topic, FUTURE_MS) == (0, 1, FUTURE_MS)
    path = f"{TOPICS}{topic}-partition-0/internal-info"
    until(lambda: clients.server.get(path)["properties"].get("hulse.time-index-1"), what="the index")


def test_a_request_beyond_the_memory_limit_is_answered(clients):
    topic, wire = clients.topic(), clients.wire()
    for records in (batch(b"a"), bytes(70_000_000), batch(b"b")):
        wire.send_produce(topic, records)
    assert [wire.produced() for _ in range(3)] == [(0, 0), (10, -1), (0, 1)]
    assert send(clients.producer(message_max_bytes=20_000_000), topic, bytes(15_000_000)).code() == 10


@pytest.mark.parametrize("codec", ["none", "lz4"])
def test_a_topic_takes_records_above_the_size_limit_of_the_broker(clients, codec):
    topic, value = clients.topic(max_message_bytes="10485760"), os.urandom(8_000_000)
    producer = clients.producer(message_max_bytes=20_000_000, compression_type=codec)
    headers = [("a", b"\xff"), ("b", None)]
    offset = send(producer, topic, value, key=b"\xfe", headers=headers, timestamp=5).offset()
    (one,) = receive(clients.consumer(topic), 1)
    assert (one.offset(), one.key(), one.headers(), one.timestamp()[1]) == (offset, b"\xfe", headers, 5)
    assert [one.value(), clients.pulsar_read(topic, 1)[0].data()].count(value) == 2
    assert send(producer, topic, os.urandom(11_000_000)).code() == KafkaError.MSG_SIZE_TOO_LARGE


def test_a_large_batch_keeps_its_offsets_through_a_crash_a_deletion_and_compaction(own):
    clients = own(maxMessageSize=100_000)
    topic, wire = clients.topic(max_message_bytes="400000", cleanup_policy="compact,delete"), clients.wire()
    values = [os.urandom(size) for size in (1, 110_000, 60_000, 60_000, 2, 120_000)]
    records = keyed(*zip(numbered(6), values, strict=True), producer=(wire.producer_id(), 0, 0))
    # The first chunks of the two large records take the offsets 0 and 1.
    expected = list(enumerate(values, 2))
    assert wire.produce(topic, records) == (0, 2)
    wire = restart(clients)
    assert (wire.produce(topic, records), wire.read_all(topic)) == ((0, 2), expected)
    assert [one.data() for one in clients.pulsar_read(topic, 6)] == values
    assert wire.produce(topic, keyed((bytes(150_000), b"value")))[0] == KafkaError.MSG_SIZE_TOO_LARGE
    assert wire.produce(topic, keyed((b"1", b"new"))) == (0, 8)
    compact(clients, topic)
    assert wire.read_all(topic) == [expected[0], *expected[2:], (8, b"new")]
    assert (wire.delete_records(topic, 7), wire.read_all(topic, 7)) == ((0, 1), [expected[5], (8, b"new")])
    assert wire.delete_records(topic, 8) == (0, 8)

    topic = clients.topic(max_message_bytes="400000")
    assert wire.produce(topic, batch(values[1], time_ms=0)) == (0, 1)
    assert wire.list_offset(topic, 0) == (0, 1, 0)
    producer = clients.producer(transactional_id=topic)
    producer.init_transactions(SECONDS)
    for value, end in ((values[1], producer.abort_transaction), (values[5], producer.commit_transaction)):
        producer.begin_transaction()
        send(producer, topic, value)
        end(SECONDS)
    assert wire.read_all(topic, 2, isolation=1) == [(6, values[5])]


@pytest.mark.long
def test_a_record_of_many_chunks_outlives_its_size_limit(own):
    clients = own(maxMessageSize=100_000)
    topic, wire = clients.topic(max_message_bytes="5000000"), clients.wire()
    values = [b"first", os.urandom(4_999_000)]
    error, offset = wire.produce(topic, batch(*values))
    assert (error, wire.delete_records(topic, offset + 1)) == (0, (0, 0))
    assert alter(clients, topic, max_message_bytes="1000") == 0
    assert clients.wire().read_all(topic) == list(enumerate(values, offset))


@pytest.mark.long
def test_any_size_limit_is_accepted_and_works_up_to_the_limit_for_requests(own):
    clients = own()
    topic, value = clients.topic(max_message_bytes="104857600"), os.urandom(50 << 20)
    assert alter(clients, topic, max_message_bytes=str(2**31 - 1)) == 0
    producer = clients.producer(message_max_bytes=100 << 20)
    assert send(producer, topic, bytes(70_000_000)).code() == KafkaError.MSG_SIZE_TOO_LARGE
    offset = send(producer, topic, value).offset()
    for consumer in [clients.consumer(topic, start) for start in (0, 1, offset)]:
        assert [(one.offset(), one.value() == value) for one in receive(consumer, 1)] == [(offset, True)]


def test_consumers_that_pause_before_a_large_record_stall_no_other(kafka):
    server = kafka("--memory-limit", "128MB")
    clients = Clients(server, [server.kafka_port])
    with clients.cleanup:
        topic, wire = clients.topic(2, max_message_bytes="20000000"), clients.wire()
        offset = send(clients.producer(message_max_bytes=20_000_000), topic, bytes(9_000_000)).offset()
        assert wire.produce(topic, batch(b"small"), partition=1) == (0, 0)
        for _ in range(3):
            wire = clients.wire()
            wire.send_fetch(topic, [offset, 0], wait_ms=30_000)
            assert any(one.records for one in wire.fetched())


def test_topics_are_created_with_the_version_that_faust_sends(clients):
    wire, configs = clients.wire(), string("cleanup.policy") + string("compact")
    topics = struct.pack(">i", 1) + string("old")
    wire.send(19, 1, topics + struct.pack(">ihii", 1, 1, 0, 1) + configs + struct.pack(">i?", 30_000, False))
    assert wire.answer().data == topics + struct.pack(">hh", 0, -1)
    assert config(clients, "old", "cleanup.policy") == "compact"


def test_each_key_reaches_one_key_shared_consumer(own):
    clients = own()
    topic, wire, client, received = clients.topic(), clients.wire(), clients.pulsar(), {}

    def subscribe(name, first, last):
        def listener(consumer, message):
            received.setdefault(message.partition_key(), []).append((name, int(message.data())))
            consumer.acknowledge(message)

        policy = pulsar.ConsumerKeySharedPolicy(pulsar.KeySharedMode.Sticky, sticky_ranges=[(first, last)])
        options = {"key_shared_policy": policy, "message_listener": listener}
        return client.subscribe(topic, "s", pulsar.ConsumerType.KeyShared, **options)

    consumers = [subscribe("low", 0, 32767), subscribe("high", 32768, 65535)]
    records = [(b"key%d" % (number % 20), b"%d" % number) for number in range(3000)]
    first = keyed(*records[:30], producer=(wire.producer_id(), 0, 0), codec=1)
    assert [wire.produce(topic, first) for _ in range(2)] == [(0, 0)] * 2
    producer = clients.producer(batch_num_messages=701)
    for key, value in records[30:]:
        producer.produce(topic, value, key)
    assert producer.flush(SECONDS) == 0
    until(lambda: sum(map(len, list(received.values()))) == 3000, what="all messages")
    owners = [received[f"key{key}"][0][0] for key in range(20)]
    assert received == {f"key{key}": [(owners[key], one) for one in range(key, 3000, 20)] for key in range(20)}
    assert set(owners) == {"low", "high"}

    # Batches are split while the consumers are away too, and are still recognized.
    path = f"{TOPICS}{topic}-partition-0"
    until(lambda: "keyed-subscription" in clients.server.get(f"{path}/internal-info", True), what="the property")
    for consumer in consumers:
        consumer.close()
    wire = restart(clients)
    assert (wire.produce(topic, first), wire.read_all(topic)) == ((0, 0), list(enumerate(numbered(3000))))
    assert wire.produce(topic, keyed((b"a", b"1"), (b"a", b"2"), (None, b"3"))) == (0, 3000)
    assert clients.server.get(f"{path}/internalStats")["numberOfEntries"] == 3002


@contextlib.contextmanager
def consumed_by_key(clients, topic, count):
    """Checks that two consumers get the first `count` of `rotating_keys`, each key in order and at one of them."""
    client, received = clients.pulsar(), {}
    options = {"initial_position": pulsar.InitialPosition.Earliest, "receiver_queue_size": 2}
    consumers = [
        client.subscribe(f"{topic}-partition-0", "s", pulsar.ConsumerType.KeyShared, consumer_name=name, **options)
        for name in "ab"
    ]
    yield

    def has_all():
        for consumer in consumers:
            with contextlib.suppress(pulsar.Timeout):
                while message := consumer.receive(50):
                    received.setdefault(message.partition_key(), []).append((consumer, int(message.data().strip())))
                    consumer.acknowledge(message)
        return sum(map(len, received.values())) == count

    until(has_all, SECONDS, "all messages")
    for key, messages in received.items():
        assert messages == [(messages[0][0], number) for number in range(int(key), count, 20)]


def rotating_keys(wire, topic, count, size=0):
    """Produces batches of 7 records with 20 keys."""
    records = [(b"%d" % (number % 20), (b"%d" % number).ljust(size)) for number in range(count)]
    for first in range(0, count, 7):
        assert wire.produce(topic, keyed(*records[first : first + 7], codec=first % 2 * (size == 0)))[0] == 0


@pytest.mark.parametrize("source", ["backlog", "large batches"])
def test_each_key_of_unsplit_batches_reaches_one_key_shared_consumer(own, source):
    clients = own(maxMessageSize=100_000)
    topic = clients.topic(max_message_bytes="400000")
    if source == "backlog":
        rotating_keys(clients.wire(), topic, 141)
    with consumed_by_key(clients, topic, 141):
        if source == "large batches":
            rotating_keys(clients.wire(), topic, 141, 30_000)


def test_batches_of_pulsar_producers_go_by_their_first_key(clients):
    topic, client = clients.topic(), clients.pulsar()
    for name in "ab":
        consumer = client.subscribe(topic, "s", pulsar.ConsumerType.KeyShared, consumer_name=name)
        clients.cleanup.callback(consumer.close)
    producer = clients.pulsar_producer(topic, batching_enabled=True, batching_max_messages=2)
    for key in range(100):
        producer.send_async(b"", None, partition_key=str(key))
    path = f"{TOPICS}{topic}-partition-0/stats"
    until(lambda: all(one["msgOutCounter"] for one in clients.server.get(path)["subscriptions"]["s"]["consumers"]))


@pytest.mark.long
def test_an_unreadable_ledger_is_kept_until_it_can_be_read(own, tmp_path):
    store = tmp_path / "objects"
    store.mkdir()
    offload = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{store}"}
    clients = own(
        **offload,
        managedLedgerOffloadDeletionLagMs=0,
        managedLedgerOffloadAutoTriggerSizeThresholdBytes=0,
        brokerServiceCompactionMonitorIntervalInSeconds=1,
    )
    clients.server.announce("cannot check which records")
    topic = clients.topic()
    assert clients.wire().produce(topic, batch(b"a")) == (0, 0)
    assert restart(clients).produce(topic, batch(b"b")) == (0, 1)
    written = listed_ledgers(clients, topic)
    until(lambda: "deleting it from its bookies" in clients.server.log_text(), SECONDS, "the offloading")
    files = {file: file.read_bytes() for file in store.rglob("*-ledger-*")}
    for file in files:
        file.unlink()
    until(lambda: alter(clients, topic, retention_ms="1") == 0, what="the change")
    # The checks back off, so that the last of these comes after more than ten intervals.
    until(lambda: clients.server.log_text().count("they are kept until") >= 5, 2 * SECONDS, "the warnings")
    assert written <= listed_ledgers(clients, topic)
    for file, content in files.items():
        file.write_bytes(content)
    until(lambda: not written & listed_ledgers(clients, topic), 2 * SECONDS, "the expiry")


@pytest.mark.long
def test_no_offset_is_used_twice_after_the_only_bookie_is_restored(start_cluster, tmp_path):
    running, port = start_cluster(), free_port()
    (bookie,), broker = running.bookies, running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}")
    for server in (bookie, broker):
        server.announce(AFTER_A_FAULT)
    clients = Clients(broker, [port])

    def produce(values):
        with contextlib.closing(clients.wire()) as wire:
            until(lambda: wire.fetch(topic, 0).error == 0, SECONDS, "the topic")
            return wire.produce(topic, batch(*values))

    with clients.cleanup:
        topic, empty = clients.topic(), clients.topic()
        assert produce(numbered(10)) == (0, 0)
        bookie.stop()
        shutil.copytree(bookie.folder, tmp_path / "copy")
        bookie.start()
        assert produce(numbered(10, 10)) == (0, 10)
        broker.kill9()
        bookie.stop()
        shutil.rmtree(bookie.folder)
        shutil.move(tmp_path / "copy", bookie.folder)
        bookie.start()
        broker.start()
        after_gap, wire = 10 + 2**40, clients.wire()
        until(lambda: wire.fetch(topic, 0).error == 0, SECONDS, "the topic")
        assert (wire.list_offset(topic, LATEST)[1], wire.fetch(topic, 20).error) == (10, 0)
        assert produce([b"new"]) == (0, after_gap)
        assert clients.wire().read_all(topic, 20) == [(after_gap, b"new")]
        assert "the offsets skip ahead" in broker.log_text()
        clients.rest("PUT", f"{TOPICS}{topic}/unload")
        assert produce([b"next"]) == (0, after_gap + 1)
        consumer = clients.consumer(topic)
        consumer.commit(offsets=[TopicPartition(topic, 0, 9)], asynchronous=False)
        lag = r"kop_server_GROUP_LAG{.*} (\d+)"
        assert until(lambda: re.findall(lag, broker.get("/metrics/", True)), SECONDS, "the lag") == ["3"]

        # A crash alone is no sign of a loss.
        for stop, offset in (bookie.stop, after_gap + 2), (bookie.kill9, after_gap + 3):
            broker.stop()
            stop()
            bookie.start()
            broker.start()
            assert produce([b"more"]) == (0, offset)
        topic = empty
        assert (produce([b"first"]), clients.wire().read_all(topic)) == ((0, 2**40), [(2**40, b"first")])


def call_etcd(nodes, verb, **fields):
    body = json.dumps({name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}).encode()
    with urllib.request.urlopen(f"http://127.0.0.1:{nodes.server.port}/v3/kv/{verb}", body, SECONDS) as response:
        return json.load(response)


@pytest.mark.long
def test_consumers_notice_a_truncation_of_which_the_only_node_has_no_sign(tmp_path):
    with running_nodes(tmp_path) as nodes:
        port = free_port()
        node = nodes.add(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}").start()
        node.announce(AFTER_A_FAULT)
        clients = Clients(node, [port])

        def produce(values):
            wire = clients.wire()
            until(lambda: wire.fetch(topic, 0).error == 0, SECONDS, "the topic")
            return wire.produce(topic, batch(*values))

        with clients.cleanup:
            topic = clients.topic()
            strict = clients.consumer(topic)
            lenient = Consumer(clients.settings(group_id="unused", enable_auto_commit=False))
            clients.cleanup.callback(lenient.close)
            lenient.assign([TopicPartition(topic, 0, 0)])
            assert produce(numbered(30)) == (0, 0)
            assert [receive(one, 30)[-1].offset() for one in (strict, lenient)] == [29, 29]
            restart(clients)
            assert produce([b"kept"]) == (0, 30)
            freeze(node.process)
            subprocess.run(["cp", "-a", node.folder, tmp_path / "copy"], check=True)
            recorded = call_etcd(nodes, "range", key="/", range_end="0")["kvs"]
            node.process.send_signal(signal.SIGCONT)
            assert produce([b"lost"]) == (0, 31)
            assert [receive(one, 2)[-1].value() for one in (strict, lenient)] == [b"lost"] * 2
            node.kill9()
            shutil.rmtree(node.folder)
            shutil.move(tmp_path / "copy", node.folder)
            # It is as if the node had died before it recorded how far its disk had come.
            for pair in recorded:
                if "/progress/" in (key := base64.b64decode(pair["key"]).decode()):
                    call_etcd(nodes, "put", key=key, value=base64.b64decode(pair["value"]).decode())
            node.start()
            assert produce([b"new", b"next"]) == (0, 31)
            assert [(one.offset(), one.value()) for one in receive(lenient, 2)] == [(31, b"new"), (32, b"next")]
            assert "truncation" in strict.poll(SECONDS).error().str()


def test_offsets_skip_ahead_if_only_the_log_of_a_standalone_is_replaced(own, tmp_path):
    clients = own()
    server, topic = clients.server, clients.topic()
    if subprocess.run(["stat", "-c", "%W", server.folder], capture_output=True).stdout.strip() == b"0":
        pytest.skip("the file system has no creation times")
    server.announce("the offsets skip ahead")
    undecided = clients.topic()
    assert clients.wire().produce(undecided, batch(b"a")) == (0, 0)
    for folder, offset in (pathlib.Path(server.folder), 0), (pathlib.Path(server.folder, "log"), 1):
        assert clients.wire().produce(topic, batch(b"a")) == (0, offset)
        server.stop()
        # File times are coarser than the clock.
        time.sleep(0.05)
        shutil.copytree(folder.rename(tmp_path / f"old{offset}"), folder)
        server.start()
    assert clients.wire().produce(topic, batch(b"a")) == (0, 2 + 2**40)
    assert restart(clients).produce(topic, batch(b"a")) == (0, 3 + 2**40)

    # No readable record follows this gap. The hundreds of fetches that cross it must not wait for one.
    producer, wire, offset = clients.producer(transactional_id="t", transaction_timeout_ms=600_000), clients.wire(), 1
    producer.init_transactions(SECONDS)
    producer.begin_transaction()
    assert send(producer, undecided, b"open").offset() == 1 + 2**40
    for _ in range(512):
        offset = wire.fetch(undecided, offset, isolation=1, min_bytes=10_000, wait_ms=600_000).next_offset
    assert wire.fetch(undecided, offset, isolation=1).next_offset == 1 + 2**40


def test_the_unopened_partitions_of_a_large_topic_are_served_to_pulsar(own):
    clients = own()
    server, topic = clients.server, clients.topic(201)
    last, listed = f"{topic}-partition-200", TOPICS.rstrip("/")
    assert sum(topic in name for name in server.get(listed)) == 201
    assert server.get(f"{TOPICS}{topic}-partition-199/stats")["subscriptions"] == {}
    assert server.call("GET", f"{TOPICS}{topic}-partition-198/internal-info")[0] == 200
    clients.rest("PUT", f"{TOPICS}{last}/subscription/s")
    clients.pulsar().create_producer(last).send(b"a")
    assert clients.pulsar().subscribe(last, "s").receive(SECONDS * 1000).data() == b"a"
    clients.rest("DELETE", f"{TOPICS}{topic}/partitions?force=true")
    assert not any(topic in name for name in server.get(listed))
