"""Data directories that were written once, with the first version of a format, and must open for ever."""

import contextlib
import tarfile

import pulsar
import runtimes_support
from confluent_kafka import TopicCollection, TopicPartition
from harness import E2E
from hulse import until
from kafka_support import SECONDS, consume, kafka, produce, result

assert kafka  # A fixture.


def unpack(name, directory):
    with tarfile.open(E2E / "golden" / f"{name}.tar.gz") as archive:
        archive.extractall(directory)


def test_kafka_topics_groups_and_transactions(kafka, tmp_path):
    unpack("kafka-1", tmp_path / "kafka0")
    server = kafka(offsetsRetentionMinutes=100 * 365 * 24 * 60, kafkaTransactionalIdExpirationEnable="false")
    admin = server.admin()
    assert str(result(admin.describe_topics(TopicCollection(["golden"]))).topic_id) == "MPF9Pw38jByEB869CREgmg"
    # The last group's offset was committed in a transaction.
    for group, offset in [("classic", 1), ("modern", 1), ("staged", 2)]:
        with contextlib.closing(server.consumer(group)) as consumer:
            assert consumer.committed([TopicPartition("golden", 0)], SECONDS)[0].offset == offset

    producer = server.producer(transactional_id="golden")
    producer.init_transactions(SECONDS)
    producer.begin_transaction()
    assert produce(producer, "golden", [b"new"]) == [6]
    producer.commit_transaction(SECONDS)
    with contextlib.closing(server.consumer("fresh", isolation_level="read_committed")) as consumer:
        consumer.subscribe(["golden"])
        records = [(one.offset(), one.key(), one.headers(), one.value()) for one in consume(consumer, 4)]
    first = [(offset, b"k", [("h", b"v")], value) for offset, value in enumerate([b"a", b"b"])]
    assert records == [*first, (4, None, None, b"committed"), (6, None, None, b"new")]


def test_a_function_with_its_package_and_state(configured, tmp_path):
    """The function appends a counter to each message, and has seen two."""
    unpack("functions-1", tmp_path / "data0")
    server = configured(**runtimes_support.SETTINGS)
    with contextlib.closing(runtimes_support.quiet_client(server)) as client:
        results = client.subscribe("golden-out", "fresh", initial_position=pulsar.InitialPosition.Earliest)
        client.create_producer("golden-in").send(b"third")
        until(lambda: results.receive(120_000).data() == b"third 3", what="the third result")
