"""Three nodes whose disks are 85 % full get a fourth, and their stored ledgers follow it."""

import contextlib
import shutil
import time

import protocol_load
import pulsar
import pytest
from disks import own_disk
from hulse import ANSWER_SECONDS, until
from nodes import AFTER_A_FAULT, running_nodes
from pulsar_support import connected

pytestmark = pytest.mark.long

DISK_MB = 1536
MESSAGE_BYTES = 512 << 10
TOPICS = ["stored-0", "stored-1"]
NAMESPACE = "public/kept"
SETTINGS = {
    "transactionCoordinatorEnabled": False,
    # A ledger has 16 MB.
    "managedLedgerMaxEntriesPerLedger": 32,
    "managedLedgerMinLedgerRolloverTimeMinutes": 0,
    "diskUsageThreshold": 0.95,
    "diskUsageWarnThreshold": 0.95,
    # The moves last long enough to be interrupted.
    "replicationRateByBytes": 20 << 20,
    "diskCheckInterval": 2000,
}


def payload(number):
    return f"{number:08}".encode().ljust(MESSAGE_BYTES, b".")


def used_percent(disk):
    usage = shutil.disk_usage(disk)
    return round(100 - 100 * usage.free / usage.total)


@pytest.fixture
def disks(tmp_path):
    with contextlib.ExitStack() as mounted:
        folders = [tmp_path / f"disk{number}" for number in range(4)]
        for folder in folders:
            folder.mkdir()
        found = [mounted.enter_context(own_disk(folder, DISK_MB)) for folder in folders]
        yield found if all(found) else pytest.skip("a file system of its own cannot be mounted here")


def add_node(nodes, disk):
    node = nodes.add(**SETTINGS)
    node.folder = disk / "data"
    node.announce(AFTER_A_FAULT)
    return node.start(wait=False)


def fill(node, disk):
    """Writes to the topics in turn until the disk is 85 % full. Returns the number of messages in each."""
    retention = {"retention_policies": {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}}
    assert node.call("PUT", f"/admin/v2/namespaces/{NAMESPACE}", retention)[0] == 204
    with connected(node) as client:
        producers = [client.create_producer(f"{NAMESPACE}/{topic}", batching_enabled=False) for topic in TOPICS]
        count = 0
        while used_percent(disk) < 85:
            for producer in producers:
                producer.send(payload(count))
            count += 1
        return count


def moved_mb(node):
    return node.metric("hulse_leveling_moved_bytes_total") / (1 << 20)


def test_a_fourth_node_takes_its_share_under_load_and_through_crashes(tmp_path, disks):
    with running_nodes(tmp_path) as nodes:
        first, second, third = (add_node(nodes, disk) for disk in disks[:3])
        until(lambda: all(node.healthy() for node in nodes.all), 120, "the health checks")
        nodes.run("status", "--wait")
        count = fill(first, disks[0])
        before = [used_percent(disk) for disk in disks]

        nodes.run("pause-leveling")
        fourth = add_node(nodes, disks[3])
        until(fourth.healthy, 120, "the health check")
        until(lambda: "to go; waiting because leveling is paused" in nodes.run("status"), 120, "the status")
        assert [moved_mb(node) for node in nodes.all] == [0] * 4

        def is_level():
            time.sleep(1)
            percents = [used_percent(disk) for disk in disks]
            return max(percents) - min(percents) <= 10 and "leveling:" not in nodes.run("status")

        streams = [protocol_load.Pulsar(f"live-{number}", [first.url]) for number in range(2)]
        with protocol_load.judged(streams):
            began = time.monotonic()
            nodes.run("resume-leveling")
            for killed, source in [(third, third), (fourth, second)]:
                moved = moved_mb(source)
                until(lambda source=source, moved=moved: moved_mb(source) > moved, 120, "a move")
                killed.kill9()
                killed.start()
            until(is_level, 240, "level disks", lambda: used_percent(disks[3]))
            print(f"{before} became {[used_percent(disk) for disk in disks]} in {time.monotonic() - began:.0f} s")

        assert not any(stream.errors for stream in streams)
        assert "4 of 4 nodes are up; 0 of" in nodes.run("status", "--wait")
        assert not any("read-only" in node.log_text() for node in nodes.all)
        first.stop()
        with connected(fourth) as client:
            for topic in TOPICS:
                reader = client.create_reader(f"{NAMESPACE}/{topic}", pulsar.MessageId.earliest, receiver_queue_size=20)
                for number in range(count):
                    assert reader.read_next(ANSWER_SECONDS * 1000).data() == payload(number)
