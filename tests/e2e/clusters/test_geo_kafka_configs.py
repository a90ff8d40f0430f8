"""The configs and the partitions of a Kafka topic are the same in all its regions."""

import os
import tarfile

import geo
import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import NewPartitions
from harness import E2E
from hulse import free_port, until
from kafka_records_wire import batch, keyed
from kafka_support import SECONDS, result
from test_geo_replication import start
from test_kafka_as_produced import GZIP, converted
from test_kafka_log import alter, config, consumed_by_key, days, log_start, restart, rotating_keys
from test_kafka_records import Clients, numbered, send

pytestmark = pytest.mark.long

assert start  # A fixture.

SMALL_LEDGERS = {"managedLedgerMaxEntriesPerLedger": 5, "managedLedgerMinLedgerRolloverTimeMinutes": 0}


def test_configs_and_partitions_reach_the_other_region(start):
    ports = {name: free_port() for name in "ab"}
    listening = {name: f"PLAINTEXT://127.0.0.1:{port}" for name, port in ports.items()}
    servers = [start(name, kafkaListeners=listening[name], kafkaNamespace="geo", **SMALL_LEDGERS) for name in "ab"]
    geo.join(servers)
    a, b = (Clients(server, [ports[server.name]]) for server in servers)
    with a.cleanup, b.cleanup:
        topic, wire = a.topic(retention_ms="604800001"), a.wire()
        assert {wire.produce(topic, batch(value))[0] for value in numbered(55)} == {0}
        until(lambda: geo.caught_up(a.server, f"{topic}-partition-0", "b"), what="the copies")
        b.rest("POST", geo.path(topic) + "/trim")
        assert b.wire().read_all(topic) == list(enumerate(numbered(55)))
        assert config(b, topic, "retention.ms") == "604800001"

        by_key = a.topic()
        until(lambda: b.server.call("GET", geo.path(f"{by_key}-partition-0") + "/stats")[0] == 200, what="the topic")
        with consumed_by_key(b, f"public/geo/{by_key}", 140):
            rotating_keys(wire, by_key, 140)

        result(a.admin.create_partitions([NewPartitions(topic, 3)]))
        until(lambda: b.server.get(geo.path(topic) + "/partitions")["partitions"] == 3, what="the partitions")
        assert alter(b, topic, cleanup_policy="compact") == 0
        until(lambda: config(a, topic, "cleanup.policy") == "compact", what="the change")
        assert wire.produce(topic, batch(b"no key"))[0] == KafkaError.INVALID_RECORD

        b.server.stop()
        assert alter(a, topic, cleanup_policy="delete", retention_ms="7200000") == 0
        restart(a).fetch(topic, 0)
        b.server.start()
        until(lambda: config(b, topic, "retention.ms") == "7200000", SECONDS, "the change that was missed")


def test_a_region_that_is_added_later_gets_the_compacted_records(start):
    ports = {name: free_port() for name in "ab"}
    keys = {"kafkaNamespace": "geo", "replicationStartAt": "earliest", "maxMessageSize": 100_000}
    servers = [start(name, kafkaListeners=f"PLAINTEXT://127.0.0.1:{ports[name]}", **keys) for name in "ab"]
    geo.join(servers)
    a, b = (Clients(server, [ports[server.name]]) for server in servers)
    with a.cleanup, b.cleanup:
        a.rest("POST", f"{geo.NAMESPACE}/replication", ["a"])
        topic, wire = a.topic(cleanup_policy="compact", max_message_bytes="300000"), a.wire()
        partition, large = f"{topic}-partition-0", bytes(150_000)
        producer = a.producer(transactional_id=topic)
        producer.init_transactions(SECONDS)
        producer.begin_transaction()
        send(producer, topic, large, key="large")
        producer.commit_transaction(SECONDS)
        for value in numbered(30):
            wire.produce(topic, keyed((value, b"old"), (value, value)))
        a.rest("PUT", geo.path(partition) + "/compaction")
        until(lambda: a.server.get(geo.path(partition) + "/internalStats")["totalSize"] == 0, SECONDS, "the trimming")
        wire.produce(topic, keyed((b"last", b"30")))

        # The copy is slow at first, so that the broker stops in the middle of it.
        rate = {"dispatchThrottlingRateInMsg": 20, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 3600}
        a.rest("POST", f"{geo.NAMESPACE}/replicatorDispatchRate", rate)
        a.rest("POST", f"{geo.NAMESPACE}/replication", ["a", "b"])
        until(lambda: geo.replicator(a.server, partition, "b").get("msgOutCount", 0) >= 20, SECONDS, "the first copies")
        a.server.stop()
        a.server.start()
        a.rest("DELETE", f"{geo.NAMESPACE}/replicatorDispatchRate")
        until(lambda: geo.caught_up(a.server, partition, "b"), SECONDS, "the copies")
        assert [value for _, value in b.wire().read_all(topic)] == [large, *numbered(31)]


def test_a_new_topic_reaches_the_other_region_without_its_replicators(start):
    ports = {name: free_port() for name in "ab"}
    servers = [
        start(name, kafkaListeners=f"PLAINTEXT://127.0.0.1:{ports[name]}", kafkaNamespace="geo") for name in "ab"
    ]
    geo.join(servers)["a", "b"].cut()
    a, b = (Clients(server, [ports[server.name]]) for server in servers)
    with a.cleanup, b.cleanup:
        a.rest("PUT", geo.path("local") + "/partitions?createLocalTopicOnly=true", 2)
        a.rest("PUT", geo.path("rest") + "/partitions", 2)
        a.topic(3, "kafka", retention_ms="7200000")
        expected = {geo.topic("rest"), geo.topic("kafka")}
        until(lambda: set(b.server.get(geo.path("partitioned"))) == expected, SECONDS, "the topics")
        assert b.server.get(geo.path("kafka") + "/partitions")["partitions"] == 3
        until(lambda: config(b, "kafka", "retention.ms") == "7200000", SECONDS, "the config")


def test_the_golden_directory_of_kafkas_log_rules(start, tmp_path):
    """Region a was stopped when it had copied five of the ten compacted records of the topic `cleaned`."""
    with tarfile.open(E2E / "golden/kafka-log-1.tar.gz") as archive:
        archive.extractall(tmp_path / "a")
    ports = {name: free_port() for name in "ab"}
    a, b = (
        Clients(start(name, kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}"), [port]) for name, port in ports.items()
    )
    with a.cleanup, b.cleanup:
        assert log_start(a.wire(), "pulsar") == 2
        a.rest("POST", "/admin/v2/namespaces/public/default/retention", days(30))
        until(lambda: config(a, "default", "retention.ms") == "2592000000", what="the retention of the namespace")

        geo.join([b.server])
        geo.register(a.server, b.server)
        assert [value for _, value in a.wire().read_all("public/geo/cleaned")] == numbered(10)
        wire = b.wire()
        until(lambda: wire.fetch("public/geo/cleaned", 0).end >= 10, SECONDS, "the other five batches")
        assert [value for _, value in wire.read_all("public/geo/cleaned")] == numbered(5, 5)


def test_another_region_gets_compressed_batches_in_pulsars_format(start):
    ports = {name: free_port() for name in "ab"}
    keys = {name: {"kafkaListeners": f"PLAINTEXT://127.0.0.1:{port}"} for name, port in ports.items()}
    servers = [start(name, kafkaNamespace="geo", **keys[name]) for name in "ab"]
    geo.join(servers)
    a, b = (Clients(server, [ports[server.name]]) for server in servers)
    with a.cleanup, b.cleanup:
        topic, wire = a.topic(retention_ms="-1"), a.wire()
        values = [os.urandom(10_000).hex().encode() for _ in range(30)]
        sent = [batch(value, codec=GZIP) for value in values]
        # The backlog takes several turns of the shard.
        b.server.stop()
        assert {wire.produce(topic, one)[0] for one in sent} == {0} and converted(a, topic) == 0
        b.server.start()
        until(lambda: geo.caught_up(a.server, f"{topic}-partition-0", "b"), what="the copies")
        assert b.wire().read_all(topic) == list(enumerate(values))
        assert not {bytes(one[61:]) for one in b.wire().raw_batches(topic, 30)} & {one[61:] for one in sent}
