"""Messages and offsets through Kafka's protocol, and between it and Pulsar's."""

import contextlib
import itertools
import os
import re
import select
import threading
import time
import unittest.mock

import pulsar
import pytest
from cluster_faults import frozen
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from harness import faulty_cluster
from hulse import free_port, reset, until
from kafka import KafkaConsumer, KafkaProducer
from kafka import TopicPartition as PythonPartition
from kafka_records_wire import EARLIEST, LATEST, MAX_TIMESTAMP, Wire, batch
from kafka_support import KafkaServer, kafka  # noqa: F401
from pulsar_support import quiet_client

NAMESPACE = "/admin/v2/namespaces/public/default"
TOPICS = "/admin/v2/persistent/public/default/"
NOW_MS = 1_700_000_000_000
NUMBERS = itertools.count()


class Clients:
    """Makes topics and clients, and closes them at the end."""

    def __init__(self, server, ports):
        self.server, self.port, self.cleanup = server, ports[0], contextlib.ExitStack()
        self.address = ",".join(f"127.0.0.1:{port}" for port in ports)
        self.admin = AdminClient(self.settings())

    def settings(self, **keys):
        quick = {"retry.backoff.ms": 20, "retry.backoff.max.ms": 100, "reconnect.backoff.max.ms": 100, "log_level": 0}
        return {"bootstrap.servers": self.address} | quick | {key.replace("_", "."): one for key, one in keys.items()}

    def topic(self, partitions=1, name=None, **config):
        name = name or f"t{next(NUMBERS)}"
        config = {key.replace("_", "."): value for key, value in config.items()}
        self.admin.create_topics([NewTopic(name, partitions, config=config)])[name].result(60)
        return name

    def producer(self, **keys):
        return Producer(self.settings(**keys))

    def consumer(self, topic, offset=0, **keys):
        fixed = {
            "enable_auto_commit": False,
            "auto_offset_reset": "error",
            "check_crcs": True,
            "fetch_wait_max_ms": 100,
        }
        consumer = Consumer(self.settings(group_id="unused", **fixed, **keys))
        self.cleanup.callback(consumer.close)
        consumer.assign([TopicPartition(topic, 0, offset)])
        return consumer

    def wire(self):
        return self.cleanup.enter_context(contextlib.closing(Wire(self.port)))

    def pulsar(self):
        client = quiet_client(self.server)
        self.cleanup.callback(client.close)
        return client

    def pulsar_producer(self, topic, **options):
        return self.pulsar().create_producer(f"{topic}-partition-0", **options)

    def pulsar_read(self, topic, count):
        reader = self.pulsar().create_reader(f"{topic}-partition-0", pulsar.MessageId.earliest)
        return [reader.read_next(60_000) for _ in range(count)]

    def rest(self, method, path, body=None):
        answer = self.server.call(method, path, body)
        assert answer[0] in (200, 204), answer

    def counter(self, name, topic):
        series = re.search(
            rf'^kop_server_{name}{{.*topic="{topic}".*}} (\S+)', self.server.get("/metrics/", True), re.M
        )
        return float(series[1])


def send(producer, topic, value, **fields):
    """Returns the delivered message, or the error."""
    outcome = []
    producer.produce(topic, value, partition=0, on_delivery=lambda error, sent: outcome.append(error or sent), **fields)
    assert producer.flush(60) == 0
    return outcome[0]


def receive(consumer, count):
    messages = []
    while len(messages) < count:
        message = consumer.poll(60)
        assert message is not None and message.error() is None, (len(messages), message and message.error())
        messages.append(message)
    return messages


def numbered(count, first=0):
    return [str(number).encode() for number in range(first, first + count)]


@pytest.fixture(scope="module")
def common(tmp_path_factory):
    server = KafkaServer(tmp_path_factory.mktemp("kafka") / "data").start()
    yield server
    server.stop()


@pytest.fixture
def clients(common):
    made = Clients(common, [common.kafka_port])
    with made.cleanup:
        yield made
    assert common.unannounced() == []


@pytest.fixture
def own(kafka):  # noqa: F811
    """Starts a server with settings of its own, and returns its clients."""
    with contextlib.ExitStack() as cleanup:

        def make(**settings):
            server = kafka(**settings)
            made = Clients(server, [server.kafka_port])
            cleanup.enter_context(made.cleanup)
            return made

        yield make


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_both_protocols_read_what_kafka_wrote(clients, codec):
    topic, producer = clients.topic(), clients.producer(compression_type=codec, linger_ms=10_000)
    # The last batch is large enough to be converted in the background.
    values = [b"%d " % number * 100 for number in range(5)] + [os.urandom(50_000).hex().encode() * 2]
    for number, value in enumerate(values):
        producer.produce(topic, value, f"key{number}", 0, timestamp=NOW_MS + number, headers={"a": "1", "b": "é"})
        if number >= 4:
            assert producer.flush(60) == 0
    expected = [(f"key{number}", value, {"a": "1", "b": "é"}, NOW_MS + number) for number, value in enumerate(values)]
    read = clients.pulsar_read(topic, 6)
    assert [(one.partition_key(), one.data(), one.properties(), one.event_timestamp()) for one in read] == expected
    read = receive(clients.consumer(topic), 6)
    headers = [{name: value.decode() for name, value in one.headers()} for one in read]
    fields = [
        (one.key().decode(), one.value(), own, one.timestamp()[1]) for one, own in zip(read, headers, strict=True)
    ]
    assert fields == expected
    # The client compressed, and the broker compresses for storage and for consumers.
    stored = clients.server.get(f"{TOPICS}{topic}-partition-0/stats")["bytesInCounter"]
    sizes = [stored, clients.counter("BYTES_IN", topic), clients.counter("BYTES_OUT", topic)]
    plain = clients.producer(compression_type=codec)
    send(plain, topic, b"x" * 500_000)
    receive(clients.consumer(topic, 6), 1)
    stored = clients.server.get(f"{TOPICS}{topic}-partition-0/stats")["bytesInCounter"]
    after = [stored, clients.counter("BYTES_IN", topic), clients.counter("BYTES_OUT", topic)]
    assert [new - old < 100_000 for new, old in zip(after, sizes, strict=True)] == [codec != "none"] * 3


@pytest.mark.parametrize("codec", ["NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY"])
def test_kafka_reads_a_pulsar_batch_from_any_of_its_offsets(clients, codec):
    topic = clients.topic()
    producer = clients.pulsar_producer(
        topic,
        batching_enabled=True,
        batching_max_publish_delay_ms=60_000,
        compression_type=getattr(pulsar.CompressionType, codec),
    )
    for number in range(5):
        producer.send_async(b"v%d" % number, None, {"n": str(number)}, f"k{number}", event_timestamp=NOW_MS + number)
    producer.flush()
    read = receive(clients.consumer(topic), 5)
    assert [(one.offset(), one.key(), one.value(), one.headers(), one.timestamp()[1]) for one in read] == [
        (number, b"k%d" % number, b"v%d" % number, [("n", b"%d" % number)], NOW_MS + number) for number in range(5)
    ]
    assert [one.value() for one in receive(clients.consumer(topic, 3), 2)] == [b"v3", b"v4"]


def test_binary_repeated_null_and_empty_fields_stay_apart(clients):
    topic, producer = clients.topic(), clients.producer()
    headers = [("h", b"\xff\x00"), ("h", b"text"), ("n", None), ("e", b"")]
    sent = [(b"k", None, None), (b"k", b"", None), (None, b"v", None), (b"", b"v", None), (b"\xfe", b"v", headers)]
    for key, value, own in sent:
        send(producer, topic, value, key=key, headers=own or [])
    python = KafkaConsumer(bootstrap_servers=clients.address, consumer_timeout_ms=60_000)
    clients.cleanup.callback(python.close)
    python.assign([PythonPartition(topic, 0)])
    python.seek_to_beginning()
    assert [(one.key, one.value, one.headers or None) for one in itertools.islice(python, 5)] == sent
    # Pulsar's Python client shows null as empty. The tests of `kafka-records` check the stored flags.
    read = clients.pulsar_read(topic, 5)
    assert [(one.partition_key(), one.data()) for one in read] == [
        ("k", b""), ("k", b""), ("", b"v"), ("", b"v"), ("/g==", b"v"),
    ]  # fmt: skip
    assert read[4].properties()["__kafka_encoding.n"] == "null"


def test_writers_of_both_protocols_share_one_order(clients):
    topic, values = clients.topic(), numbered(1000)
    python = KafkaProducer(bootstrap_servers=clients.address, linger_ms=0)
    clients.cleanup.callback(python.close)
    other = clients.pulsar_producer(topic, batching_enabled=True)
    for turn in range(0, 1000, 40):
        sent = [python.send(topic, value, partition=0) for value in values[turn : turn + 20]]
        assert [one.get(60).offset for one in sent] == list(range(turn, turn + 20))
        for value in values[turn + 20 : turn + 40]:
            other.send_async(value, None)
        other.flush()
    assert [(one.offset(), one.value()) for one in receive(clients.consumer(topic), 1000)] == list(enumerate(values))
    assert [one.data() for one in clients.pulsar_read(topic, 1000)] == values


def test_offsets_by_time(clients):
    topic, wire = clients.topic(), clients.wire()
    assert wire.list_offset(topic, 5) == (0, -1, -1)
    for time_ms in (100, 300, 200):
        wire.produce(topic, batch(b"a", b"b", time_ms=time_ms, codec=1))
    asked = [0, 101, 102, 250, 301, 302, MAX_TIMESTAMP]
    found = [(0, 100), (1, 101), (2, 300), (2, 300), (3, 301), (-1, -1), (3, 301)]
    assert [wire.list_offset(topic, time_ms) for time_ms in asked] == [(0, *one) for one in found]
    assert clients.consumer(topic).offsets_for_times([TopicPartition(topic, 0, 102)], 60)[0].offset == 2


def test_a_search_by_time_in_a_long_log_finds_messages_dated_in_the_future(clients):
    topic, producer = clients.topic(), clients.producer(linger_ms=100, queue_buffering_max_messages=200_000)
    future_ms = int(time.time() * 1000) + 10**9
    for number in range(110_000):
        producer.produce(topic, b"", partition=0, timestamp=future_ms + number)
    assert producer.flush(120) == 0
    wire = clients.wire()
    for number in (5, 109_999):
        assert wire.list_offset(topic, future_ms + number) == (0, number, future_ms + number)


def test_the_offsets_of_an_empty_and_of_a_trimmed_topic(clients):
    topic, wire = clients.topic(), clients.wire()
    assert [wire.list_offset(topic, which)[:2] for which in (EARLIEST, LATEST)] == [(0, 0), (0, 0)]
    wire.produce(topic, batch(*numbered(10)))
    # Only closed ledgers are trimmed.
    clients.rest("PUT", f"{TOPICS}{topic}/unload")
    clients.rest("DELETE", f"{TOPICS}{topic}/truncate")
    until(lambda: wire.list_offset(topic, EARLIEST)[:2] == (0, 10), what="the log start")
    assert wire.list_offset(topic, LATEST)[:2] == (0, 10)
    assert (wire.fetch(topic, 9).error, wire.fetch(topic, 10).error) == (1, 0)
    assert wire.end_of_epoch(topic, 4) == (0, 4, 10)


def test_delete_records_moves_the_log_start(clients):
    topic, wire = clients.topic(), clients.wire()
    for value in numbered(10):
        wire.produce(topic, batch(value))
    assert wire.delete_records(topic, 50) == (1, -1)
    assert wire.delete_records(topic, 5) == (0, 5)
    assert wire.delete_records(topic, 2) == (0, 5)
    clients.rest("PUT", f"{TOPICS}{topic}/unload")
    assert [wire.fetch(topic, offset).error for offset in (-1, 0, 4, 5, 10, 11)] == [1, 1, 1, 0, 0, 1]
    fetched = wire.fetch(topic, 5)
    assert (fetched.start, fetched.end, fetched.records[0], wire.fetch(topic, 10).records) == (5, 10, (5, b"5"), [])
    assert wire.list_offset(topic, 0)[1] == 5


def test_refused_batches_leave_the_connection_and_the_offsets_alone(clients):
    topic, wire = clients.topic(max_message_bytes="2000000"), clients.wire()
    good = batch(b"v")
    for records, options, code in [
        (good[:-1] + b"?", {}, 2),
        (good[:30], {}, 2),
        (good + good, {}, 87),
        (good[:16] + b"\x01" + good[17:], {}, 87),
        (batch(bytes(21 << 20), codec=1), {}, 10),
        (good, {"partition": 1}, 3),
        (good, {"acks": 2}, 21),
        (good, {"version": 2}, 35),
        (good, {"version": 0}, 35),
    ]:
        assert wire.produce(topic, records, **options) == (code, -1)
    assert [wire.produce(name, good)[0] for name in ("missing", "a b")] == [3, 17]
    assert wire.produce(clients.topic(cleanup_policy="compact"), good)[0] == 87
    assert wire.produce(topic, good) == (0, 0)
    producer = clients.producer(message_max_bytes=8_000_000)
    assert send(producer, topic, bytes(2_100_000)).code() == KafkaError.MSG_SIZE_TOO_LARGE
    assert send(producer, topic, bytes(6_000_000)).code() == KafkaError.MSG_SIZE_TOO_LARGE
    assert send(producer, topic, bytes(1_900_000)).offset() == 1


def test_a_batch_larger_than_the_consumers_limits_is_delivered(clients):
    topic, value = clients.topic(), os.urandom(900_000)
    send(clients.producer(), topic, value)
    assert receive(clients.consumer(topic, max_partition_fetch_bytes=1000), 1)[0].value() == value


def test_fetch_keeps_its_limits_and_starves_no_partition(clients):
    topic, wire = clients.topic(partitions=20), clients.wire()
    for partition, _ in itertools.product(range(20), range(4)):
        wire.send_produce(topic, batch(bytes(1000)), partition)
    assert {wire.produced()[0] for _ in range(80)} == {0}
    offsets = [0] * 20
    while offsets != [4] * 20:
        wire.send_fetch(topic, offsets, max_bytes=5000, partition_bytes=2500)
        fetched = wire.fetched()
        counts = [len(one.records) for one in fetched]
        assert sum(counts) <= 4 and max(counts) <= 2
        offsets = [one.next_offset or offset for one, offset in zip(fetched, offsets, strict=True)]


def test_a_backlog_of_plain_and_compressed_batches_is_read_whole_and_in_order(clients):
    topic, wire = clients.topic(), clients.wire()
    values = [os.urandom(1500) + bytes(1500) for _ in range(200)]
    for at in range(0, 200, 2):
        wire.send_produce(topic, batch(*values[at : at + 2], codec=int(at % 46 == 44)), 0)
    assert {wire.produced()[0] for _ in range(100)} == {0}
    for offset, partition_bytes in [(0, 50_000), (1, 200_000), (40, 1 << 20)]:
        records = wire.read_all(topic, offset, partition_bytes=partition_bytes)
        assert [one for one in records if one[0] >= offset] == list(enumerate(values))[offset:]


def test_a_long_poll_ends_when_enough_has_arrived(clients):
    topic, reader, writer = clients.topic(partitions=2), clients.wire(), clients.wire()
    reader.send_fetch(topic, [0, 0], wait_ms=600_000, min_bytes=1000)
    writer.produce(topic, batch(b"small"))
    assert select.select([reader.socket], [], [], 0.2)[0] == []
    writer.produce(topic, batch(bytes(1000)), partition=1)
    assert [one.records for one in reader.fetched()] == [[(0, b"small")], [(0, bytes(1000))]]
    # An error ends it too, and so does the time.
    reader.send_fetch(topic, [1, 1, 0], wait_ms=600_000)
    assert [one.error for one in reader.fetched()] == [0, 0, 3]
    assert reader.fetch(topic, 1, wait_ms=50).next_offset is None


def test_acks_0_gets_no_answer_and_keeps_its_order_while_the_topic_loads(clients):
    topic, wire = clients.topic(), clients.wire()
    clients.rest("PUT", f"{TOPICS}{topic}/unload")
    for value in numbered(1000):
        wire.send_produce(topic, batch(value), acks=0)
    assert wire.list_offset(topic, LATEST)[:2] == (0, 1000)
    assert wire.read_all(topic) == list(enumerate(numbered(1000)))
    wire.send_produce("missing", batch(b"v"), acks=0)
    assert wire.input.read(1) == b""


@pytest.mark.parametrize("has_request", [False, True])
def test_records_with_acks_0_that_arrived_before_a_reset_are_stored(clients, has_request):
    topic, wire, reader = clients.topic(), clients.wire(), clients.wire()
    sent = [value.ljust(1000) for value in numbered(25)]
    assert wire.list_offset(topic, LATEST)[:2] == (0, 0)
    clients.rest("PUT", f"{TOPICS}{topic}/unload")
    with unittest.mock.patch.object(wire, "socket") as recorder:
        if has_request:
            wire.send(18, 0, b"")
        for value in sent:
            wire.send_produce(topic, batch(value), acks=0)
    with frozen(clients.server.process):
        # The response to ApiVersions cannot be written. All of this fits into the server's socket buffer.
        wire.socket.sendall(b"".join(call.args[0] for call in recorder.sendall.call_args_list))
        wire.input.close()
        reset(wire.socket)
    until(lambda: reader.list_offset(topic, LATEST)[:2] == (0, len(sent)), what="all records")
    assert reader.read_all(topic) == list(enumerate(sent))


def test_an_idempotent_producer_stores_each_batch_once(own):
    clients = own(brokerDeduplicationEnabled="true")
    topic, wire = clients.topic(), clients.wire()
    producer = wire.producer_id()

    def produce(epoch, sequence):
        return wire.produce(topic, batch(b"a", b"b", producer=(producer, epoch, sequence)))

    assert [produce(0, 0), produce(0, 2), produce(0, 0), produce(0, 9)] == [(0, 0), (0, 2), (0, 0), (45, -1)]
    clients.server.kill9()
    clients.server.start()
    wire = clients.wire()
    assert wire.producer_id() > producer
    assert [produce(0, 2), produce(1, 0), produce(0, 4)] == [(0, 2), (0, 4), (47, -1)]
    # Pulsar's deduplication has no say in Kafka's batches.
    assert [wire.produce(topic, batch(b"v")) for _ in range(2)] == [(0, 6), (0, 7)]
    assert [clients.wire().produce(topic, batch(b"v"))] == [(0, 8)]


def test_batches_behind_a_refused_first_batch_are_not_stored_before_it(clients):
    name, wire = f"t{next(NUMBERS)}", clients.wire()
    producer = wire.producer_id()
    first, second = (batch(value, producer=(producer, 0, sequence)) for sequence, value in enumerate([b"a", b"b"]))
    assert wire.produce(name, first)[0] == 3
    clients.topic(name=name)
    assert [wire.produce(name, one) for one in (second, first, second)] == [(6, -1), (0, 0), (0, 1)]


def test_batches_behind_one_that_will_be_sent_again_are_not_called_out_of_order(clients):
    """librdkafka would give up its transaction."""
    topic, wire = clients.topic(), clients.wire()
    producer = wire.producer_id()
    first, second, third = (batch(b"a", producer=(producer, 0, sequence)) for sequence in range(3))
    assert [wire.produce(topic, one) for one in (first, third)] == [(0, 0), (45, -1)]
    quota = f"{TOPICS}{topic}/backlogQuota"
    clients.rest("PUT", f"{TOPICS}{topic}/subscription/s", {"ledgerId": -1, "entryId": -1})
    clients.rest("POST", quota, {"limitSize": 1, "policy": "producer_request_hold"})
    until(lambda: clients.wire().produce(topic, first)[0] == 56, what="the quota")
    wire = clients.wire()
    assert wire.produce(topic, second) == (56, -1)
    clients.rest("DELETE", quota)
    until(lambda: clients.wire().produce(topic, first)[0] == 0, what="the end of the quota")
    assert [wire.produce(topic, one) for one in (third, second, third)] == [(6, -1), (0, 1), (0, 2)]


def test_a_topic_may_set_the_timestamps(clients):
    topic = clients.topic(message_timestamp_type="LogAppendTime")
    before = time.time() * 1000 - 1
    confirmed = send(clients.producer(), topic, b"v", timestamp=5).timestamp()
    assert receive(clients.consumer(topic), 1)[0].timestamp() == confirmed and confirmed[1] >= before


def test_a_compacted_topic_keeps_its_offsets_and_tombstones_delete(clients):
    topic, producer = clients.topic(cleanup_policy="compact"), clients.producer(linger_ms=10_000)
    for together in [[("a", b"1"), ("b", b"1"), ("c", b"1")], [("a", b"2")], [("c", b"2")], [("c", None)]]:
        for key, value in together:
            producer.produce(topic, value, key, 0)
        assert producer.flush(60) == 0
    wire, path = clients.wire(), f"{TOPICS}{topic}-partition-0/compaction"
    assert len(wire.read_all(topic)) == 6
    clients.rest("PUT", path)
    until(lambda: clients.server.get(path)["status"] == "SUCCESS", what="the compaction")
    assert wire.read_all(topic) == [(1, b"1"), (3, b"2"), (5, None)]
    consumer = clients.consumer(topic)
    assert [one.offset() for one in receive(consumer, 3)] == [1, 3, 5]
    send(producer, topic, b"3", key="d")
    assert receive(consumer, 1)[0].offset() == 6


def test_chunks_are_joined_although_other_messages_lie_between_them(own):
    clients = own(maxMessageSize=100_000)
    topic, values = clients.topic(), [os.urandom(450_000) for _ in range(4)]
    producers = [clients.pulsar_producer(topic, chunking_enabled=True) for _ in values]
    threads = [threading.Thread(target=one.send, args=(value,)) for one, value in zip(producers, values, strict=True)]
    for step in (threading.Thread.start, threading.Thread.join):
        for thread in threads:
            step(thread)
    read = receive(clients.consumer(topic), 4)
    assert sorted(one.value() for one in read) == sorted(values) and read[-1].offset() == 19
    assert clients.wire().read_all(topic, 19, partition_bytes=1) == [(19, read[-1].value())]


@pytest.mark.parametrize("codec", [0, 1])
def test_a_connected_consumer_gets_the_records_as_they_were_sent(clients, codec):
    topic, wire = clients.topic(), clients.wire()
    producer, values = wire.producer_id(), [os.urandom(1500).hex().encode() for _ in range(8)]
    sent = [batch(*values[at : at + 4], producer=(producer, 0, at), codec=codec) for at in (0, 4)]
    refused = batch(*reversed(values), producer=(producer, 0, 99), codec=codec)
    assert wire.read_all(topic) == []
    assert [wire.produce(topic, one) for one in (sent[0], refused, *sent)] == [(0, 0), (45, -1), (0, 0), (0, 4)]
    assert wire.read_all(topic) == list(enumerate(values))

    def is_passed_on():
        """The copies are dropped every few seconds."""
        records = batch(*values, codec=codec)
        wire.send_fetch(topic, [wire.produce(topic, records)[1]])
        return wire.answer().data.endswith(records[16:])

    until(is_passed_on, what="a batch that was not compressed again")


def test_a_batch_that_is_passed_on_is_cached_only_if_there_are_other_consumers(clients: Clients) -> None:
    topic, first, second = clients.topic(), clients.wire(), clients.wire()

    def conversions(*readers: Wire) -> float:
        before, value = clients.counter("CONSUME_MESSAGE_CONVERSIONS", topic), os.urandom(5000)
        offset = first.produce(topic, batch(value))[1]
        assert [reader.read_all(topic, offset) for reader in readers] == [[(offset, value)]] * 2
        return clients.counter("CONSUME_MESSAGE_CONVERSIONS", topic) - before

    assert first.read_all(topic) == []
    # The producer's batches are dropped every few seconds.
    until(lambda: conversions(first, first) == 2, what="a batch that was not cached")
    assert second.read_all(topic)
    assert conversions(first, second) == 1


def test_ten_consumers_cost_one_conversion(clients):
    topic, writer, readers = clients.topic(), clients.wire(), [clients.wire() for _ in range(10)]
    for offset in range(0, 50, 10):
        for reader in readers:
            reader.send_fetch(topic, [offset], wait_ms=600_000)
        writer.produce(topic, batch(*numbered(10)))
        assert [len(reader.fetched()[0].records) for reader in readers] == [10] * 10
    assert [clients.counter(name, topic) for name in ("CONSUME_MESSAGE_CONVERSIONS", "MESSAGE_OUT")] == [50, 500]


@pytest.mark.long
def test_consumers_that_do_not_read_stay_connected_and_leave_their_memory_to_others(kafka):  # noqa: F811
    server = kafka("--memory-limit", "128MB")
    clients = Clients(server, [server.kafka_port])
    with clients.cleanup:
        topic, producer = clients.topic(), clients.producer()
        for _ in range(2):
            send(producer, topic, bytes(900_000))
        stopped = [clients.wire() for _ in range(25)]
        for wire in stopped:
            for _ in range(20):
                wire.send_fetch(topic, [0], wait_ms=600_000)
        until(lambda: server.metric("hulse_spilled_bytes") > 0, what="the memory to be used up")
        assert clients.wire().fetch(topic, 1, wait_ms=200).records == [(1, bytes(900_000))]
        for wire in stopped:
            for _ in range(20):
                assert wire.fetched()[0].records == [(0, bytes(900_000))]
        until(lambda: server.metric("hulse_spilled_bytes") == 0, what="the files to be closed")


def test_the_entry_format_kafka_is_read_under_any_setting(own):
    clients = own(entryFormat="kafka")
    topic, wire = clients.topic(), clients.wire()
    assert [wire.produce(topic, batch(*numbered(3, first), codec=1)) for first in (0, 3)] == [(0, 0), (0, 3)]
    assert clients.counter("PRODUCE_MESSAGE_CONVERSIONS", topic) == 0
    clients.server.stop()
    clients.server.settings["entryFormat"] = "pulsar"
    clients.server.start()
    wire = clients.wire()
    assert wire.produce(topic, batch(b"6")) == (0, 6)
    assert wire.read_all(topic) == list(enumerate(numbered(7)))


def test_the_policies_of_a_namespace_hold_for_kafka_producers(own):
    clients = own(backlogQuotaCheckIntervalInSeconds=1)
    topic, wire, record = clients.topic(), clients.wire(), batch(bytes(2000))

    def until_refused(code):
        until(lambda: wire.produce(topic, record)[0] == code, what=f"error {code}")

    clients.rest(
        "POST", f"{NAMESPACE}/publishRate", {"publishThrottlingRateInMsg": 20, "publishThrottlingRateInByte": 0}
    )
    until(lambda: wire.produce(topic, batch(*numbered(5)))[0] == 0 and wire.throttle_ms > 0, what="the rate limit")
    clients.rest("DELETE", f"{NAMESPACE}/publishRate")

    clients.rest("POST", f"{NAMESPACE}/encryptionRequired", True)
    until(lambda: clients.wire().produce(topic, record)[0] == 44, what="encryption to be required")
    clients.rest("POST", f"{NAMESPACE}/encryptionRequired", False)

    clients.server.announce("backlog")
    clients.rest("PUT", f"{TOPICS}{topic}/subscription/slow")
    for policy, code in (("producer_exception", 44), ("producer_request_hold", 56)):
        clients.rest("POST", f"{NAMESPACE}/backlogQuota", {"limitSize": 1000, "limitTime": -1, "policy": policy})
        until_refused(code)
    assert wire.throttle_ms == 1000
    clients.rest("DELETE", f"{NAMESPACE}/backlogQuota")

    typed = clients.topic()
    clients.rest("POST", f"/admin/v2/schemas/public/default/{typed}/schema", {"type": "STRING", "schema": ""})
    clients.rest("POST", f"{NAMESPACE}/schemaValidationEnforced", True)
    until(lambda: clients.wire().produce(typed, record)[0] == 87, what="the schema to be enforced")


def test_a_producer_outlives_its_topic(clients):
    topic, producer = clients.topic(), clients.producer(topic_metadata_refresh_interval_ms=100)
    assert [send(producer, topic, b"old").offset() for _ in range(2)] == [0, 1]
    wire = clients.wire()
    assert wire.fetch(topic, 0).records
    clients.admin.delete_topics([topic])[topic].result(60)
    # The producer's request for metadata may have created the topic again already.
    with contextlib.suppress(KafkaException):
        clients.topic(name=topic)

    def send_new():
        with contextlib.suppress(KafkaException):
            sent = send(producer, topic, b"new")
            return not isinstance(sent, KafkaError) and [sent.offset()]

    assert until(send_new, what="a delivery") == [0]
    assert wire.read_all(topic) == [(0, b"new")]


def disturbed(clients, topic, disturbances):
    """Sends and reads during each disturbance. Every message must arrive once and in order."""
    producer, consumer = clients.producer(enable_idempotence=True, linger_ms=1), clients.consumer(topic)
    outcomes, read, sent = [], [], 0
    for disturb in disturbances:
        thread = threading.Timer(0.05, disturb)
        thread.start()
        while thread.is_alive():
            for value in numbered(5, sent):
                producer.produce(topic, value, partition=0, on_delivery=lambda error, _: outcomes.append(error))
            sent += 5
            producer.poll(0.002)
        assert producer.flush(120) == 0
        read += receive(consumer, sent - len(read))
    assert outcomes == [None] * sent
    assert [one.value() for one in read] == numbered(sent)
    assert send(producer, topic, b"end").offset() == receive(consumer, 1)[0].offset()


def test_unloading_loses_and_repeats_nothing(own):
    clients = own()
    # On a slow machine, several unloads in a row interrupt the opening of the topic that has the policies.
    clients.server.announce("cannot read topic-level policies")
    disturbed(clients, clients.topic(), [lambda: clients.rest("PUT", f"{NAMESPACE}/unload")] * 5)


@pytest.mark.long
def test_clients_follow_a_partition_whose_owner_is_killed(tmp_path):
    with contextlib.ExitStack() as cleanup:
        running = cleanup.enter_context(faulty_cluster(tmp_path))
        ports = [free_port(), free_port()]
        for port in ports:
            running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}")
        running.brokers[0].call("PUT", NAMESPACE)
        clients = Clients(running.brokers[0], ports)
        cleanup.enter_context(clients.cleanup)
        topic = clients.topic()
        url = running.brokers[0].owner(f"{topic}-partition-0")
        index = [broker.url for broker in running.brokers].index(url)
        other = cleanup.enter_context(contextlib.closing(Wire(ports[1 - index])))
        answers = (
            other.produce(topic, batch(b"v"))[0],
            other.fetch(topic, 99).error,
            other.list_offset(topic, LATEST)[0],
        )
        assert answers == (6, 6, 6)
        disturbed(clients, topic, [lambda: None, running.brokers[index].kill9])
