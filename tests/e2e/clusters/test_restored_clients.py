"""What clients rely on after a restore of the metadata, besides messages: offsets, sessions and transaction ids."""

import contextlib

import cluster
import confluent_kafka.admin
import mqtt_support
import pytest
from confluent_kafka import TopicPartition
from hulse import free_port, until
from kafka_support import SECONDS, client_options, consume, produce, result
from offloading import Topic
from restoring import BackedUpCluster
from test_metadata_restore import await_collection, change, compact
from test_streams import CONNECT_COORDINATOR, END_TXN, NEW_TXN, Client

pytestmark = pytest.mark.long

LOOKUP = 23


class WithClients(BackedUpCluster):
    """A cluster that moves from ZooKeeper to etcd when it is restored."""

    def __init__(self, running, backup):
        self.kafka = f"127.0.0.1:{free_port()}"
        self.mqtt, listener = mqtt_support.listener()
        settings = {"kafkaListeners": f"PLAINTEXT://{self.kafka}", "mqttListeners": listener}
        settings |= {"offsetsTopicNumPartitions": 1, "mqttSessionLogPartitions": 1}
        settings |= {"transactionCoordinatorEnabled": "true", "metadataStoreSessionTimeoutMillis": 30_000}
        super().__init__(running, backup, settings)

    def produce(self, topic, values, **fields):
        return produce(confluent_kafka.Producer(client_options(self.kafka)), topic, values, **fields)

    def member(self):
        return contextlib.closing(confluent_kafka.Consumer(client_options(self.kafka, group_id="g")))


@pytest.fixture
def site(start_cluster, tmp_path):
    running = start_cluster(store=cluster.zookeeper, gcWaitTime=500, zkTimeout=30_000)
    return WithClients(running, tmp_path / "backup")


def test_groups_keep_their_offsets_on_non_partitioned_topics(site):
    change(site.broker, "PUT", "persistent/public/default/old")
    site.back_up()
    change(site.broker, "PUT", "persistent/public/default/new")
    offsets = [TopicPartition(topic, 0, site.produce(topic, [b"0", b"1"])[-1]) for topic in ("old", "new")]
    with site.member() as member:
        member.commit(offsets=offsets, asynchronous=False)
    site.restore()
    with site.member() as member:
        assert [one.offset for one in member.committed(offsets, SECONDS)] == [1, 1]


def test_offsets_go_on_after_a_compacted_ledger_that_has_replaced_the_whole_log(site):
    admin = confluent_kafka.admin.AdminClient(client_options(site.kafka))
    result(admin.create_topics([confluent_kafka.admin.NewTopic("table", 1, config={"cleanup.policy": "compact"})]))
    site.produce("table", [b"0"], key=b"a")
    site.back_up()
    site.produce("table", [b"1", b"2"], key=b"b")
    table = Topic(site.broker, "table-partition-0")
    replaced = table.ledgers()[0]["ledgerId"]
    compact(table)
    table.unload()
    table.ledgers()
    await_collection(site.running.bookies, replaced)
    site.restore()

    def stored(count):
        with site.member() as member:
            member.assign([TopicPartition("table", 0, 0)])
            return [(record.offset(), record.value()) for record in consume(member, count)]

    assert site.produce("table", [b"3"], key=b"c") == [3]
    assert stored(3) == [(0, b"0"), (2, b"2"), (3, b"3")]
    compact(Topic(site.broker, "table-partition-0"))
    assert stored(3) == [(0, b"0"), (2, b"2"), (3, b"3")]


def test_a_new_mqtt_session_gets_what_was_published_since_it_subscribed(site):
    def device(name, **options):
        return contextlib.closing(mqtt_support.Device(name, **options).connect(site.mqtt))

    with device("publisher") as publisher:
        publisher.publish("t", "before")
        site.back_up()
        with device("away", lasting=True) as away:
            away.subscribe("t")
        publisher.publish("t", "queued")
    Topic(site.broker, "t").unload()
    site.restore()
    with device("away", lasting=True) as away:
        assert away.was_present and away.payloads(1) == ["queued"]


def test_no_transaction_id_is_issued_twice(site):
    def abort_one():
        with contextlib.closing(Client(site.broker)) as client:
            client.ask(LOOKUP, "persistent://pulsar/system/transaction_coordinator_assign-partition-0", 1)
            until(lambda: 2 not in client.ask(CONNECT_COORDINATOR, 1, 0, 1))
            number = client.ask(NEW_TXN, 2, 600_000, 0, 1).get(2, 0)
            assert 4 not in client.ask(END_TXN, 3, number, 0, 1, 1)
            return number

    def log():
        return site.broker.get("/admin/v3/transactions/coordinatorInternalStats/0")["transactionLogStats"]

    site.back_up()
    aborted = abort_one()
    first = log()["managedLedgerInternalStats"]["ledgers"][0]["ledgerId"]
    site.broker.stop()
    site.broker.start()
    await_collection(site.running.bookies, first)
    site.restore()
    assert abort_one() > aborted
