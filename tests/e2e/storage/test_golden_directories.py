"""Data directories that were written once, with the first version of a format, and must open for ever."""

import contextlib
import subprocess
import tarfile

import amqp_support as amqp
import cluster
import pulsar
import pytest
import runtimes_support
from confluent_kafka import Consumer, TopicCollection, TopicPartition
from harness import E2E
from hulse import BINARY, free_port, until
from kafka_records_wire import EARLIEST, Wire, batch, keyed
from kafka_support import SECONDS, client_options, consume, kafka, produce, result
from nodes import AFTER_A_FAULT, running_nodes
from pulsar_support import connected

assert kafka  # A fixture.

TOPICS = "/admin/v2/persistent/public/default"
FOR_EVER = {"defaultRetentionTimeInMinutes": -1, "defaultRetentionSizeInMB": -1}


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
    with connected(server) as client:
        results = client.subscribe("golden-out", "fresh", initial_position=pulsar.InitialPosition.Earliest)
        client.create_producer("golden-in").send(b"third")
        until(lambda: results.receive(120_000).data() == b"third 3", what="the third result")


def test_priorities_chunks_a_migrated_topic_and_an_unused_subscription(kafka, tmp_path):
    unpack("properties-1", tmp_path / "kafka0")
    server = kafka(**FOR_EVER, **amqp.listening())
    # The last three messages of this quorum queue are urgent.
    with contextlib.closing(amqp.connect(server)) as connection:
        assert b"".join(amqp.drain(connection.channel(), "q")) == b"23041"
    # This record of Confluent's Avro serializer is stored in two chunks.
    tool = [BINARY, "client", "--url", server.url, "consume", "t", "-s", "cli", "-p", "Earliest"]
    shown = subprocess.check_output([*tool, "--schema-type", "auto_consume"], text=True, timeout=SECONDS)
    assert '{"id":42,"item":"' + "x" * 150_000 + '"}' in shown
    with connected(server) as client:
        assert client.subscribe("migrated", "s", pulsar.ConsumerType.Shared).receive(120_000).data() == b"old"
    stored = server.get("/admin/v2/persistent/public/default/migrated/internal-info")
    assert stored["properties"]["hulse.segment-1"] == "true"

    def subscriptions():
        return list(server.get("/admin/v2/scalable/public/default/x/stats")["subscriptions"])

    # It has been unused for more than a minute. Without the stored time, it would outlast the wait.
    assert subscriptions() == ["left"]
    unpack("properties-1", tmp_path / "kafka1")
    server = kafka(subscriptionExpirationTimeMinutes=1, scalableTopicAutoScaleIntervalSeconds=1)
    until(lambda: subscriptions() == [], 55)


def test_properties_of_topics_cursors_and_schemas_that_0_4_0_wrote(kafka, tmp_path):
    unpack("properties-2", tmp_path / "kafka0")
    server = kafka(**FOR_EVER)
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        # The first record was deleted, and batches are split for a Key_Shared subscription without consumers.
        assert wire.list_offset("keyed", EARLIEST)[:2] == (0, 1)
        assert wire.produce("keyed", keyed((b"a", b"2"), (b"b", b"3"))) == (0, 2)
    assert server.get(f"{TOPICS}/keyed-partition-0/internalStats")["numberOfEntries"] == 4
    assert server.get("/admin/v2/schemas/public/default/typed/schema")["properties"] == {"__from_subject": "true"}
    assert server.get("/schema-registry/public/default/subjects/typed-value/versions") == [1]
    with connected(server) as client:
        assert client.subscribe("truncated", "s", is_read_compacted=True).receive(120_000).data() == b"new"
        assert client.subscribe("shadow", "s").receive(120_000).data() == b"announced"
    assert server.get(f"{TOPICS}/q/internalStats")["cursors"]["left"]["properties"]["hulse.unused-ms"] > 60_000


@pytest.mark.long
def test_the_next_index_in_the_label_of_a_compacted_ledger(tmp_path, monkeypatch):
    """A node of 0.4.0, and a backup from before the five messages of which only the compacted ledger is left."""
    unpack("compacted-label-1", tmp_path)
    monkeypatch.chdir(tmp_path)
    with running_nodes(tmp_path) as nodes:
        node = nodes.add(bookieId="golden", journalDirectory="node0", ledgerDirectories="node0")
        with node.without_metadata():
            restore = [BINARY, "metadata", "restore", "backup", "--yes", f"--bookie=golden={node.id}"]
            subprocess.run([*restore, f"--metadata-store={nodes.server.store}"], check=True, timeout=300)
        assert node.start().get(f"{TOPICS}/table/internalStats")["numberOfEntries"] == 0
        assert node.get(f"{TOPICS}/table/internal-info")["properties"]["hulse.next-index"] == "5"
        with connected(node) as client:
            reader = client.create_reader("table", pulsar.MessageId.earliest, is_read_compacted=True)
            assert reader.read_next(120_000).data() == b"4"


@pytest.mark.long
def test_the_offsets_of_restored_topics(tmp_path, monkeypatch):
    """A node, and a backup of its store after restores. Only the topic `old` was in the backup that brought it back."""
    unpack("restored-1", tmp_path)
    monkeypatch.chdir(tmp_path)
    with running_nodes(tmp_path, cluster.zookeeper) as nodes:
        cookie = {"bookieId": "golden", "journalDirectory": "node0", "ledgerDirectories": "node0"}
        offsets = {"offsetsTopicNumPartitions": 1, "offsetsRetentionMinutes": 100 * 365 * 24 * 60}
        node = nodes.add("--kafka", **cookie, **offsets, **FOR_EVER)
        with node.without_metadata():
            restore = [BINARY, "metadata", "restore", "backup", "--yes", f"--bookie=golden={node.id}"]
            subprocess.run([*restore, f"--metadata-store={nodes.server.store}"], check=True, timeout=300)
        with contextlib.closing(Consumer(client_options(node.start().host.address, group_id="g"))) as consumer:
            asked = [TopicPartition(topic, 0) for topic in ("partitioned", "old", "new")]
            assert [one.offset for one in consumer.committed(asked, SECONDS)] == [1, 1, 1]


@pytest.mark.long
def test_expired_and_skipped_offsets_of_a_killed_node(tmp_path, monkeypatch):
    """Two records expired before the retention became unlimited, and a subscription keeps them. The other topic got its
    only record between two kills."""
    unpack("kafka-offsets-1", tmp_path)
    monkeypatch.chdir(tmp_path)
    with running_nodes(tmp_path) as nodes, contextlib.ExitStack() as cleanup:
        nodes.fill_etcd()
        cookie, port = {"bookieId": "golden", "journalDirectory": "node0", "ledgerDirectories": "node0"}, free_port()
        node = nodes.add(**cookie, kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}").start()
        node.announce(AFTER_A_FAULT)
        wire = cleanup.enter_context(contextlib.closing(Wire(port)))
        for topic, start, record in ("expired", 2, (2, b"c")), ("skipped", 0, (2**40, b"a")):
            stored = node.get(f"/admin/v2/persistent/public/default/{topic}-partition-0/internal-info")
            assert stored["properties"]["hulse.has-log-configs"] == "1"
            until(lambda topic=topic: wire.list_offset(topic, EARLIEST)[0] == 0, SECONDS, "the topic")
            assert (wire.list_offset(topic, EARLIEST)[1], wire.read_all(topic, start)) == (start, [record])
        # The second kill has lost nothing.
        assert wire.produce("skipped", batch(b"b")) == (0, 2**40 + 1)
        consumer = cleanup.enter_context(
            contextlib.closing(Consumer(client_options(f"127.0.0.1:{port}", group_id="g")))
        )
        consumer.assign([TopicPartition("skipped", 0, 0)])
        assert [one.offset() for one in consume(consumer, 2)] == [2**40, 2**40 + 1]


@pytest.mark.long
def test_leader_epochs_and_records_dated_ahead(tmp_path, monkeypatch):
    """The node was killed, opened only the topic `noted`, stored one more record there, and was stopped. The second
    record of `noted` is dated ahead by a Kafka producer, and that of `checked` by a Pulsar producer."""
    unpack("kafka-epochs-1", tmp_path)
    monkeypatch.chdir(tmp_path)
    with running_nodes(tmp_path) as nodes:
        nodes.fill_etcd()
        cookie, port = {"bookieId": "golden", "journalDirectory": "node0", "ledgerDirectories": "node0"}, free_port()
        nodes.add(**cookie, kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}").start().announce(AFTER_A_FAULT)
        with contextlib.closing(Wire(port)) as wire:
            for topic, crash, end in ("noted", 101_002, 101_003), ("checked", 101_002, 101_002), ("unopened", 1, 1):
                until(lambda topic=topic: wire.list_offset(topic, EARLIEST)[0] == 0, SECONDS, "the topic")
                assert wire.produce(topic, batch(b"new")) == (0, end)
                assert wire.end_of_epoch(topic, 2**20) == (0, 2**20, crash)
            assert [wire.list_offset(topic, 2**42) for topic in ("noted", "checked")] == [(0, 1, 2**42)] * 2
