"""A restore of the metadata, `hulse verify` and its repairs keep the remainders of thinned ledgers."""

import contextlib
import re
import subprocess

import cluster
import mqtt_support as mqtt
import pulsar
import pytest
from hulse import until
from offloading import Topic, command
from pulsar_support import connected
from restoring import lose_store, metadata, without_metadata
from test_metadata_restore import STRIPED, await_collection, change
from test_repairs import PATIENT, verify
from test_store_continuity import holds

pytestmark = pytest.mark.long

SETTINGS = PATIENT | {"managedLedgerMaxEntriesPerLedger": 20, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
REPAIR = ["--repair", "--yes", "--exclusive-storage"]
MESSAGES = 45
# What stays unacknowledged in the two full ledgers: at first in a topic that is thinned twice, and in the end.
MANY = [*range(8), *range(20, 28)]
WAITING = [1, 4, 7, 21, 24, 27]


def payload(number):
    return b"%02d" % number * 10_000


def id_of(message_id):
    return message_id.ledger_id(), message_id.entry_id()


class Backlog:
    """A topic whose consumer has received all messages."""

    def __init__(self, broker, client, name):
        self.name, self.topic = name, Topic(broker, name)
        self.consumer = client.subscribe(name, "s", pulsar.ConsumerType.Shared)
        with contextlib.closing(client.create_producer(name)) as producer:
            self.ids = []
            for number in range(MESSAGES):
                self.ids.append(id_of(producer.send(payload(number))))
                if number % 20 == 19:
                    until(lambda: len(self.topic.closed()) == len(self.ids) // 20, what="the rollover")
        self.received = {number: self.consumer.receive(30_000) for number in range(MESSAGES)}
        self.thinned = [self.ids[0][0], self.ids[20][0]]

    def leave(self, numbers):
        for number in set(self.received) - set(numbers):
            self.consumer.acknowledge(self.received.pop(number))

    def await_thinning(self):
        most = (len(self.received) + 6) * len(payload(0))
        until(lambda: self.topic.server.get(f"{self.topic.path}/stats")["storageSize"] < most, 60, "the thinning")

    def expect_waiting(self, broker):
        """Acknowledged messages may come again, but all come in their order and under their ids."""
        backlog = broker.get(f"{self.topic.path}/stats")["subscriptions"]["s"]["msgBacklog"]
        with connected(broker) as client:
            consumer = client.subscribe(self.name, "s", pulsar.ConsumerType.Shared)
            received = [consumer.receive(30_000) for _ in range(backlog)]
        numbers = [self.ids.index(id_of(one.message_id())) for one in received]
        assert [one.data() for one in received] == [payload(number) for number in numbers], self.name
        assert numbers == sorted(numbers) and set(WAITING) <= set(numbers), (self.name, numbers)


def start_broker(running, **settings):
    broker = running.broker(STRIPED, **SETTINGS, **settings)
    broker.announce("fenced|closed without storing its final state")
    change(broker, "POST", "namespaces/public/default/carryRemainders", True)
    return broker


def restore(running, backup):
    lose_store(running, cluster.etcd)
    with without_metadata(running.bookies):
        plan = metadata("restore", "--metadata-store", running.store, backup, "--yes")
    # A bookie that collects late may keep a stripe of a replaced ledger without the first entry, which has the label.
    untraced = [int(ledger) for ledger in re.findall(r"UNTRACED +ledger (\d+) has no label", plan)]
    assert f" {len(untraced)} untraced, 0 lost" in plan, plan
    for bookie in running.bookies:
        bookie.start()
    for ledger in untraced:
        assert not any(holds(bookie, ledger, 0) for bookie in running.bookies), plan
        assert [holds(bookie, ledger, 1) for bookie in running.bookies] == [False, False, True], plan


def accept(broker):
    assert command(broker, "admin", "namespaces", "unsubscribe", "-s", "hulse-restored", "public/default")[0] == 0


@pytest.mark.parametrize("collecting", [0, 2, 3], ids=["ledgers still whole", "partly collected", "collected"])
def test_remainders_from_before_and_after_the_backup_are_restored(start_cluster, tmp_path, collecting):
    running, backup = start_cluster(bookies=3, gcWaitTime=500, zkTimeout=30_000), tmp_path / "backup"
    for bookie in running.bookies[collecting:]:
        bookie.stop()
        bookie.settings["gcWaitTime"] = 3_600_000
        bookie.start()
    broker = start_broker(running)
    with connected(broker) as client:
        before, twice, after = (Backlog(broker, client, name) for name in ("before", "twice", "after"))
        before.leave(WAITING)
        twice.leave(MANY)
        before.await_thinning()
        twice.await_thinning()
        metadata("backup", "--metadata-store", running.store, backup)
        topics = [before, twice, after, Backlog(broker, client, "new")]
        for one in topics:
            one.leave(WAITING)
        for one in topics:
            one.await_thinning()
            await_collection(running.bookies[:collecting], one.thinned[-1])
    assert verify(broker, "--replicas")[0] == 0

    restore(running, backup)
    broker = start_broker(running)
    for one in topics:
        one.expect_waiting(broker)
    code, report = verify(broker, "--replicas", *REPAIR)
    assert code == 0, report
    accept(broker)
    for one in topics:
        Topic(broker, one.name).unload()
        one.expect_waiting(broker)
    code, report = verify(broker, "--replicas")
    assert code == 0, report


def test_an_absent_device_gets_its_commands_from_remainders_that_are_newer_than_the_backup(start_cluster, tmp_path):
    running, backup = start_cluster(bookies=3, gcWaitTime=500, zkTimeout=30_000), tmp_path / "backup"
    port, address = mqtt.listener()
    settings = {"mqttListeners": address, "mqttTopicMappings": "d/#=fleet", "mqttSessionLogPartitions": 1}
    broker, commands = running.broker(STRIPED, **SETTINGS, **settings), [b"%d" % number for number in range(12)]
    with contextlib.closing(mqtt.Wire(port).resume("absent")) as device:
        assert device.subscribe("d/absent") == 1
    with contextlib.closing(mqtt.Wire(port).connect("backend")) as backend:
        for one in commands:
            for name, body in [("d/absent", one)] + [("d/nobody", payload(0))] * 8:
                backend.send(mqtt.publish_packet(name, body, 1))
                backend.expect(mqtt.PUBACK)
            if one == b"3":
                metadata("backup", "--metadata-store", running.store, backup)
    fleet = Topic(broker, "fleet")
    until(lambda: broker.get(f"{fleet.path}/stats")["storageSize"] < 400_000, 120, "the thinning")
    for ledger in fleet.closed()[:-1]:
        await_collection(running.bookies, ledger["ledgerId"])

    restore(running, backup)
    broker = running.broker(STRIPED, **SETTINGS, **settings)
    code, report = verify(broker, "--replicas", *REPAIR)
    assert code == 0, report
    accept(broker)
    with contextlib.closing(mqtt.Wire(port).resume("absent")) as device:
        assert [device.delivery().payload for _ in commands] == commands


def test_a_repair_attaches_the_remainders_that_an_outdated_node_lacks_and_never_deletes_them(start_cluster):
    running, node = start_cluster(bookies=3, gcWaitTime=500), "/managed-ledgers/public/default/persistent/t"
    broker, etcdctl = start_broker(running), ["etcdctl", f"--endpoints=127.0.0.1:{running.server.port}"]
    with connected(broker) as client:
        backlog = Backlog(broker, client, "t")
        outdated = subprocess.check_output([*etcdctl, "get", node, "--print-value-only"], timeout=60)[:-1]
        backlog.leave(WAITING)
        backlog.await_thinning()
    change(broker, "PUT", f"{backlog.topic.path}/unload")
    subprocess.run([*etcdctl, "put", node], input=outdated, check=True, timeout=60)
    code, report = verify(broker, *REPAIR)
    assert code != 0 and report["repair"]["repaired"] == [], report
    code, report = verify(broker, *REPAIR, "--attach")
    assert len(report["repair"]["repaired"]) == 2, report
    backlog.expect_waiting(broker)
    code, report = verify(broker, "--replicas")
    assert code == 0, report
