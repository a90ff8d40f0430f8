"""The offsets of Kafka's groups follow a replicated topic."""

import contextlib

import geo
import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from hulse import free_port, until
from kafka_groups_wire import commit_from_outside
from kafka_records_wire import Wire, batch
from kafka_support import SECONDS, client_options, consume, produce, result
from test_geo_replication import start

pytestmark = pytest.mark.long

assert start  # A fixture.

TOPIC = "public/geo/t"


class Region:
    def __init__(self, start, name):
        self.port = free_port()
        self.server = start(name, kafkaListeners=f"PLAINTEXT://127.0.0.1:{self.port}")
        self.options = client_options(f"127.0.0.1:{self.port}")
        self.admin = AdminClient(self.options)

    def send(self, letters):
        assert Wire(self.port).produce(TOPIC, batch(*(letter.encode() for letter in letters)))[0] == 0

    def read(self, offset=0):
        return b"".join(value for _, value in Wire(self.port).read_all(TOPIC, offset, isolation=1)).decode()

    def commit(self, offset, group="g"):
        assert commit_from_outside(Wire(self.port), group, TOPIC, [offset]) == 0

    def unread(self, group="g"):
        offsets = result(self.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])).topic_partitions
        return self.read(offsets[0].offset) if offsets else None

    def resumes_with(self, letters, group="g"):
        until(lambda: self.unread(group) == letters, SECONDS, what=f"the offset before `{letters}`")


def regions(start):
    a, b = Region(start, "a"), Region(start, "b")
    retention = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
    # Without deduplication, a crash would add copies to what the tests expect.
    links = geo.join([a.server, b.server], retention_policies=retention, deduplicationEnabled=True)
    result(a.admin.create_topics([NewTopic(TOPIC, 1)]))
    a.send("abc")
    until(lambda: Wire(b.port).fetch(TOPIC, 0).end == 3, SECONDS)
    return a, b, links


def test_a_group_fails_over_and_back(start):
    a, b, _ = regions(start)
    # Aborted messages and markers take offsets only in their own region.
    producer = Producer(a.options | {"transactional.id": "x"})
    producer.init_transactions(SECONDS)
    producer.begin_transaction()
    produce(producer, TOPIC, [b"!"] * 5)
    producer.abort_transaction(SECONDS)
    a.send("defg")
    with contextlib.closing(Consumer(a.options | {"group.id": "g"})) as consumer:
        producer.begin_transaction()
        producer.send_offsets_to_transaction([TopicPartition(TOPIC, 0, 10)], consumer.consumer_group_metadata())
        producer.commit_transaction(SECONDS)
    assert a.unread() == "efg"
    b.resumes_with("efg")

    a.server.kill9()
    b.send("XY")
    with contextlib.closing(Consumer(b.options | {"group.id": "g"})) as consumer:
        consumer.subscribe([TOPIC])
        assert b"".join(message.value() for message in consume(consumer, 4)) == b"efgX"
    b.server.kill9()
    for region in (b, a):
        region.server.start()
        region.admin = AdminClient(region.options)
        region.resumes_with("Y")
    a.commit(1)
    b.resumes_with("bcdefgXY")


def test_an_offset_follows_when_compaction_has_removed_the_marker_at_the_end(start):
    a, b, _ = regions(start)
    compacted = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
    result(a.admin.incremental_alter_configs([ConfigResource("topic", TOPIC, incremental_configs=[compacted])]))
    producer, path = Producer(a.options | {"transactional.id": "x"}), geo.path("t-partition-0")
    producer.init_transactions(SECONDS)
    producer.begin_transaction()
    (offset,) = produce(producer, TOPIC, [b"d"], key="key")
    producer.commit_transaction(SECONDS)
    geo.ask(a.server, "PUT", f"{path}/compaction")
    until(lambda: a.server.get(f"{path}/compaction")["status"] == "SUCCESS", SECONDS, "the compaction")
    a.commit(offset + 1)
    b.resumes_with("")


def test_no_message_is_skipped_where_the_regions_have_different_orders(start):
    a, b, links = regions(start)
    apart = [ConfigEntry("replicate.offsets", "false", incremental_operation=AlterConfigOpType.SET)]
    result(b.admin.incremental_alter_configs([ConfigResource("group", "apart", incremental_configs=apart)]))
    for link in links.values():
        link.cut()
    a.send("de")
    a.commit(5, "apart")
    a.commit(5)
    b.resumes_with("")
    b.send("XY")
    for link in links.values():
        link.heal()
    until(lambda: a.read().startswith("abcdeXY") and b.read().startswith("abcXYde"), SECONDS)
    a.commit(5, "new")
    b.resumes_with(b.read(3), "new")
    assert b.unread() == b.read(3)
    a.commit(6)
    b.resumes_with(b.read(4))
    a.commit(7)
    b.resumes_with("")
    assert b.unread("apart") is None


def test_an_offset_that_overtakes_its_messages_is_sent_again(start):
    a, b, links = regions(start)
    links["a", "b"].cut()
    a.send("de")
    a.commit(4)
    b.resumes_with("")
    links["a", "b"].heal()
    b.resumes_with("e")
