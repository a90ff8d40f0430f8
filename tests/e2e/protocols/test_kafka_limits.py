"""The limits that have keys under Kafka's names, and those on requests with several items."""

import contextlib
import struct
import subprocess

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from hulse import BINARY, until
from kafka_records_wire import PRODUCE, Answer, Wire, batch, one_topic, string
from kafka_share_wire import ShareSession, compact_bytes
from kafka_support import SECONDS, error_code, kafka, result  # noqa: F401

METADATA, OFFSET_FETCH, JOIN_GROUP, DESCRIBE_CONFIGS, DESCRIBE_LOG_DIRS = 3, 9, 11, 32, 35
CONSUMER_GROUP_HEARTBEAT, SHARE_GROUP_HEARTBEAT = 68, 76
INVALID_RECORD_STATE = 121


def configure(admin, group, name, value):
    """Returns the error code."""
    entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
    return error_code(admin.incremental_alter_configs([ConfigResource("group", group, incremental_configs=[entry])]))


def described(admin, kind, name):
    return {key: one.value for key, one in result(admin.describe_configs([ConfigResource(kind, name)])).items()}


def compact(text):
    return bytes([len(text) + 1]) + text.encode()


def take_string(answer: Answer):
    return answer.bytes(max(answer.take("h")[0], 0)).decode()


def test_the_longest_transaction_timeout_can_be_raised(kafka):  # noqa: F811
    def init(server, timeout_ms):
        server.producer(transactional_id="sink", transaction_timeout_ms=timeout_ms).init_transactions(SECONDS)

    for settings, longest_ms in ({}, 900_000), ({"transaction.max.timeout.ms": 3_600_000}, 3_600_000):
        server = kafka(**settings)
        init(server, longest_ms)
        with pytest.raises(KafkaException) as refused:
            init(server, longest_ms + 1)
        assert refused.value.args[0].code() == KafkaError.INVALID_TRANSACTION_TIMEOUT
        until(lambda server=server: "to transaction.max.timeout.ms" in server.log_text(), SECONDS, "the reason")
        assert described(server.admin(), "broker", "0")["transaction.max.timeout.ms"] == str(longest_ms)
        found = subprocess.run([BINARY, "check-source", "kafka", server.bootstrap], capture_output=True, text=True)
        assert ("set transaction.max.timeout.ms=3600000" in found.stdout) == bool(settings), found
        assert "group.share" not in found.stdout and "group.consumer" not in found.stdout


def test_a_share_group_has_the_limits_of_the_broker_or_its_own(kafka):  # noqa: F811
    server = kafka(**{"group.share.delivery.count.limit": 2, "group.share.partition.max.record.locks": 100})
    server.create_topic("jobs")
    admin = server.admin()
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        assert wire.produce("jobs", batch(*[b"job"] * 1000)) == (0, 0)
    assert configure(admin, "own", "share.delivery.count.limit", "26") == KafkaError.INVALID_CONFIG
    assert configure(admin, "own", "share.delivery.count.limit", "7") == 0
    assert configure(admin, "own", "share.partition.max.record.locks", "150") == 0
    for group, deliveries, locks in ("inherited", 2, 100), ("own", 7, 150):
        assert configure(admin, group, "share.auto.offset.reset", "earliest") == 0
        configs = described(admin, "group", group)
        assert configs["share.delivery.count.limit"] == str(deliveries)
        assert configs["share.partition.max.record.locks"] == str(locks)
        session = ShareSession(server, group, "jobs")
        taken = session.poll()
        assert taken == [(offset, b"job", 1) for offset in range(locks)]
        for delivery in range(1, deliveries + 1):
            assert (taken[0], session.release(0, taken[-1][0])) == ((0, b"job", delivery), 0)
            taken = session.poll()
        assert taken[0][0] > 0
        session.wire.close()


def test_a_member_takes_only_what_it_asks_for_and_renews_only_its_own_locks(kafka):  # noqa: F811
    server = kafka(**{"group.share.record.lock.duration.ms": 600_000})
    server.create_topic("jobs")
    assert configure(server.admin(), "workers", "share.auto.offset.reset", "earliest") == 0
    first, second = (ShareSession(server, "workers", "jobs", record_limit=True) for _ in range(2))
    with contextlib.closing(first.wire), contextlib.closing(second.wire):
        assert first.wire.produce("jobs", batch(b"a", b"b", b"c", b"d")) == (0, 0)
        assert first.poll(1) == [(0, b"a", 1)]
        assert second.poll(2) == [(1, b"b", 1), (2, b"c", 1)]
        assert (first.renew(0), first.renew(1)) == (0, INVALID_RECORD_STATE)
        assert second.poll(2) == [(3, b"d", 1)]
        assert first.release(0, 0) == 0
        assert second.poll(2) == [(0, b"a", 2)]


@pytest.mark.parametrize(
    ("timeout_ms", "interval_ms", "expected"), [(60_000, 700, (700, 700)), (9000, 8000, (3000, 4500))]
)
def test_members_are_told_the_heartbeat_interval_of_the_broker(kafka, timeout_ms, interval_ms, expected):  # noqa: F811
    settings = {f"group.{kind}.session.timeout.ms": timeout_ms for kind in ("consumer", "share")}
    settings |= {f"group.{kind}.heartbeat.interval.ms": interval_ms for kind in ("consumer", "share")}
    with contextlib.closing(Wire(kafka(**settings).kafka_port)) as wire:

        def join(key, group, fields):
            """Returns the interval."""
            wire.send(key, 1, b"\0" + compact(group) + compact("m") + bytes(4) + fields)
            answer = wire.answer()
            assert (answer.take("5xh"), compact_bytes(answer), compact_bytes(answer)) == ((0,), b"", b"m")
            return answer.take("4xi")[0]

        # Each has no rack and no topics. The first also has a rebalance timeout, and owns no partitions.
        of_consumer = join(CONSUMER_GROUP_HEARTBEAT, "readers", b"\0\0" + struct.pack(">i", 60_000) + b"\1\0\0\1\0")
        assert (of_consumer, join(SHARE_GROUP_HEARTBEAT, "workers", b"\0\1\0")) == expected


def test_the_log_names_the_keys_for_a_refused_session_timeout(kafka):  # noqa: F811
    server = kafka()
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        protocols = string("consumer") + struct.pack(">i", 1) + string("range") + bytes(4)
        wire.send(JOIN_GROUP, 0, string("g") + struct.pack(">i", 1_800_001) + string("") + protocols)
        assert wire.answer().take("h") == (KafkaError.INVALID_SESSION_TIMEOUT,)
    until(lambda: "to groupMaxSessionTimeoutMs" in server.log_text(), SECONDS, "the reason")


def test_a_full_share_group_names_the_key(kafka):  # noqa: F811
    with contextlib.closing(Wire(kafka(**{"group.share.max.size": 2}).kafka_port)) as wire:

        def join(member):
            # The epoch 0, no rack and no topics.
            wire.send(SHARE_GROUP_HEARTBEAT, 1, b"\0" + compact("g") + compact(member) + bytes(4) + b"\0\1\0")
            answer = wire.answer()
            return answer.take("5xh")[0], compact_bytes(answer)

        assert join("a") == join("b") == (0, b"")
        message = b"a share group may have at most 2 members: raise group.share.max.size"
        assert join("c") == (KafkaError.GROUP_MAX_SIZE_REACHED, message)


def test_one_answer_names_a_limited_number_of_invalid_records(kafka):  # noqa: F811
    server = kafka()
    server.create_topic("table", 3, config={"cleanup.policy": "compact"})
    keyless = batch(*[b""] * 600)
    partitions = [struct.pack(">ii", index, len(keyless)) + keyless for index in range(3)]
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        wire.send(PRODUCE, 8, struct.pack(">hhi", -1, -1, 30_000) + one_topic("table", partitions))
        answer = wire.answer()
    assert answer.partitions() == 3
    for named in 600, 400, 0:
        assert answer.take("4xh24xi") == (KafkaError.INVALID_RECORD, named)
        for index in range(named):
            assert answer.take("i") == (index,) and f"record {index} " in take_string(answer)
        assert "without a key" in take_string(answer)


@pytest.mark.parametrize("name", [b"\0", b"\1"], ids=["null", "empty"])
def test_metadata_describes_each_topic_id_once(kafka, name):  # noqa: F811
    server, topics = kafka(), ["log-a", "log-b", "log-c"]
    admin, asked = server.admin(), []
    for topic in topics:
        server.create_topic(topic)
        uuid = result(admin.describe_topics(TopicCollection([topic]))).topic_id
        asked.append(struct.pack(">qq", uuid.get_most_significant_bits(), uuid.get_least_significant_bits()))
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        wire.send(METADATA, 12, b"\0\7" + b"".join(one + name + b"\0" for one in asked * 2) + b"\0\0\0")
        data = wire.answer().data
    assert [data.count(compact(topic) + one) for topic, one in zip(topics, asked, strict=True)] == [1, 1, 1]


def test_an_item_that_is_named_twice_gets_all_that_was_asked(kafka):  # noqa: F811
    server = kafka()
    server.create_topic("t", 2)
    with contextlib.closing(server.consumer("g")) as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, 5), TopicPartition("t", 1, 6)], asynchronous=False)
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        assert [wire.produce("t", batch(b"x"), partition=index) for index in (0, 1)] == [(0, 0)] * 2

        keys = ["retention.ms", "segment.ms"]
        resources = b"".join(b"\2" + string("t") + struct.pack(">i", 1) + string(key) for key in keys)
        wire.send(DESCRIBE_CONFIGS, 1, struct.pack(">i", 2) + resources + b"\0")
        data = wire.answer().data
        assert [data.count(string(key)) for key in keys] == [1, 1]

        topics = b"".join(string("t") + struct.pack(">ii", 1, index) for index in (0, 1))
        wire.send(DESCRIBE_LOG_DIRS, 1, struct.pack(">i", 2) + topics)
        answer = wire.answer()
        assert (answer.take("4xih"), take_string(answer), answer.partitions()) == ((1, 0), "bookkeeper", 2)

        groups = b"".join(compact("g") + b"\2" + compact("t") + struct.pack(">Bixx", 2, index) for index in (0, 1))
        wire.send(OFFSET_FETCH, 8, b"\0\3" + groups + b"\0\0")
        data = wire.answer().data
        assert struct.pack(">iq", 0, 5) in data and struct.pack(">iq", 1, 6) in data
