"""Compressed Kafka batches are stored as produced. `test_protocol_pairs.py` reads them by all other protocols."""

import tarfile

import pulsar
from harness import E2E
from kafka_records_wire import batch, keyed
from kafka_support import SECONDS, kafka, produce
from test_kafka_log import compact, restart
from test_kafka_records import TOPICS, clients, common, own, receive

assert clients and common and kafka and own  # Fixtures.

GZIP = 1
VALUES = [b"%d " % number * 50 for number in range(10)]


def converted(clients, topic):
    return clients.counter("PRODUCE_MESSAGE_CONVERSIONS", topic)


def test_the_format_waits_for_the_cluster_version_and_yields_to_the_key(own, tmp_path):
    with tarfile.open(E2E / "golden/kafka-1.tar.gz") as archive:
        archive.extractall(tmp_path / "kafka0")
    clients = own()
    topic, wire, sent = clients.topic(retention_ms="-1"), clients.wire(), batch(*VALUES, codec=GZIP)
    assert wire.produce(topic, sent) == (0, 0)
    clients.rest("POST", "/admin/v2/hulse/cluster-version")
    assert wire.produce(topic, sent) == (0, 10)
    clients.server.settings["entryFormat"] = "pulsar"
    wire = restart(clients)
    assert wire.produce(topic, sent) == (0, 20)
    # The bytes before are the offset, the size and the leader epoch.
    assert [one[16:] == sent[16:] for one in wire.raw_batches(topic, 30)] == [False, True, False]
    assert [message.data() for message in clients.pulsar_read(topic, 30)] == 3 * VALUES


def test_transactions_keep_their_batches(own):
    clients = own(transactionCoordinatorEnabled="true")
    topic, producer = clients.topic(), clients.producer(transactional_id="t", compression_type="zstd")
    producer.init_transactions(SECONDS)
    for values, end in (VALUES[:5], producer.abort_transaction), (VALUES[5:], producer.commit_transaction):
        producer.begin_transaction()
        produce(producer, topic, values)
        end(SECONDS)
    assert converted(clients, topic) == 0
    assert [record.value() for record in receive(clients.consumer(topic), 5)] == VALUES[5:]
    assert [message.data() for message in clients.pulsar_read(topic, 5)] == VALUES[5:]


def test_large_and_small_batches_reach_pulsar_in_order(clients):
    topic, wire = clients.topic(), clients.wire()
    values = [value * (3000 if number % 2 else 1) for number, value in enumerate(VALUES)]
    assert {wire.produce(topic, batch(value, codec=GZIP))[0] for value in values} == {0}
    assert converted(clients, topic) == 0
    assert [message.data() for message in clients.pulsar_read(topic, 10)] == values


def test_the_admin_api_and_compaction_see_the_messages(clients):
    topic, wire = clients.topic(cleanup_policy="compact"), clients.wire()
    for records in [(b"a", VALUES[0]), (b"b", VALUES[1])], [(b"a", VALUES[2])]:
        assert wire.produce(topic, keyed(*records, codec=GZIP))[0] == 0
    assert converted(clients, topic) == 0
    assert clients.server.get(f"{TOPICS}{topic}-partition-0/examinemessage", True).endswith(VALUES[2].decode())
    compact(clients, topic)
    assert wire.read_all(topic) == [(1, VALUES[1]), (2, VALUES[2])]
    reader = clients.pulsar().create_reader(f"{topic}-partition-0", pulsar.MessageId.earliest, is_read_compacted=True)
    # Some versions of the client show a removed message as an empty one.
    values = filter(None, iter(lambda: reader.read_next(60_000).data(), None))
    assert [next(values), next(values)] == VALUES[1:3]


def test_key_shared_keeps_the_keys_of_batches_from_before_and_after_its_start_apart(clients):
    topic, wire, client = clients.topic(retention_ms="-1"), clients.wire(), clients.pulsar()
    records = [(b"key%d" % number, value) for number, value in enumerate(VALUES)]
    assert wire.produce(topic, keyed(*records, codec=GZIP))[0] == 0
    options = {"consumer_type": pulsar.ConsumerType.KeyShared, "initial_position": pulsar.InitialPosition.Earliest}
    consumer = client.subscribe(f"{topic}-partition-0", "keyed", **options)
    assert wire.produce(topic, keyed(*records, codec=GZIP))[0] == 0
    messages = [consumer.receive(SECONDS * 1000) for _ in range(20)]
    assert [(message.partition_key().encode(), message.data()) for message in messages] == 2 * records
    # The second batch is split by key.
    assert len({message.message_id().entry_id() for message in messages}) == 1 + 10
    assert wire.read_all(topic) == list(enumerate(2 * VALUES))


def test_a_pulsar_consumer_acknowledges_part_of_a_batch(own):
    clients = own(acknowledgmentAtBatchIndexLevelEnabled="true")
    topic, client = clients.topic(), clients.pulsar()
    options = {"consumer_type": pulsar.ConsumerType.Shared, "batch_index_ack_enabled": True}
    consumer = client.subscribe(f"{topic}-partition-0", "partly", **options)
    assert clients.wire().produce(topic, batch(*VALUES, codec=GZIP))[0] == 0
    for message in [consumer.receive(SECONDS * 1000) for _ in VALUES][::2]:
        consumer.acknowledge(message)
    consumer.close()
    consumer = client.subscribe(f"{topic}-partition-0", "partly", **options)
    assert [consumer.receive(SECONDS * 1000).data() for _ in range(5)] == VALUES[1::2]
