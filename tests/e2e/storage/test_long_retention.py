"""Topics with many ledgers, also on stores that accept a hundredth of the usual request, and pending deletions.

`HULSE_TEST_LEDGERS=100000` makes the first test a long run. With pytest's `-s` the tests print the time of a rollover.
"""

import contextlib
import itertools
import os
import socket
import struct
import subprocess
import time
import zlib

import cluster
import pulsar
import pytest
import wire
from hulse import until
from offloading import SETTINGS, Topic, payload, send, verify
from wire import field

pytestmark = pytest.mark.long

LEDGERS = int(os.environ.get("HULSE_TEST_LEDGERS", "200"))
TINY_LEDGERS = {
    **SETTINGS,
    "managedLedgerMaxEntriesPerLedger": 1,
    "managedLedgerMinLedgerRolloverTimeMinutes": 0,
    "metadataStoreSessionTimeoutMillis": 10_000,
}
PAGED = "is now paged"
on_both_stores = pytest.mark.parametrize("store", [cluster.etcd, cluster.zookeeper])


@pytest.fixture
def small_requests(monkeypatch):
    monkeypatch.setenv("ETCD_MAX_REQUEST_BYTES", "15728")
    monkeypatch.setenv("_JAVA_OPTIONS", "-Djute.maxbuffer=15728 -Xmx512m")


def offloading_to(folder):
    folder.mkdir()
    return {
        "managedLedgerOffloadDriver": "filesystem",
        "fileSystemURI": f"file://{folder}",
        "managedLedgerOffloadAutoTriggerSizeThresholdBytes": 0,
    }


def start_broker(running, **settings):
    broker = running.broker(**TINY_LEDGERS, **settings)
    if running.store.startswith("zk:"):
        # ZooKeeper reveals its limit only by closing the connection. That also fails the other writes in flight.
        broker.announce("cannot write the managed ledger's metadata node")
        broker.announce("cannot (create the next ledger|delete ledger|delete copies).*metadata write is unknown")
    return broker


def fill(topic, ledgers, first=0):
    """Publishes until so many ledgers have messages, and returns the number of the next message."""
    connection, seen = topic.producer(), set()
    for number in itertools.count(first):
        if len(seen) == ledgers:
            connection.close()
            return number
        send(connection, payload(number, 20), number)
        kind, answer, _ = connection.read()
        assert kind == wire.SEND_RECEIPT, answer
        seen.add(wire.fields(answer[3])[1])


def create_node(running, path, value=b""):
    """Creates a node and its parents in the metadata store."""
    if running.store.startswith("etcd:"):
        command = ["etcdctl", "--endpoints", running.store.removeprefix("etcd:"), "put", path]
        subprocess.run(command if value else [*command, ""], input=value, check=True, capture_output=True)
        return

    def sized(data):
        return struct.pack(">i", len(data)) + data

    with socket.create_connection(("127.0.0.1", running.server.port), 60) as server, server.makefile("rb") as answers:

        def ask(request):
            server.sendall(sized(request))
            return answers.read(struct.unpack(">i", answers.read(4))[0])

        ask(struct.pack(">iqiq", 0, 0, 10_000, 0) + sized(bytes(16)))
        open_to_all = struct.pack(">ii", 1, 31) + sized(b"world") + sized(b"anyone")
        for node in itertools.accumulate(f"/{name}" for name in path.split("/")[1:]):
            content = sized(node.encode()) + sized(value if node == path else b"")
            answer = ask(struct.pack(">ii", 1, 1) + content + open_to_all + bytes(4))
        assert answer[12:16] == bytes(4), answer


def history(ledgers, folder):
    """A list of offloaded ledgers in Pulsar's compressed form. Their objects do not exist."""
    place = {"serviceEndpoint": f"file://{folder}", "bucket": "", "region": "", "hulse.version": "1"}
    driver = field(1, "hulse-directory") + b"".join(field(2, field(1, k) + field(2, v)) for k, v in place.items())
    copy = field(1, 2**62) + field(2, 2**62) + field(3, 1) + field(4, 1) + field(6, driver)
    closed = field(2, 1) + field(3, 100) + field(4, 1_700_000_000_000) + field(5, copy)
    message = b"".join(field(1, field(1, ledger) + closed) for ledger in range(ledgers))
    header = field(1, 2) + field(2, len(message))
    return b"\x47\x78" + struct.pack(">I", len(header)) + header + zlib.compress(message)


@on_both_stores
def test_many_ledgers_are_written_and_read_after_a_restart(small_requests, start_cluster, store):
    running = start_cluster(store=store)
    topic, messages, step = Topic(start_broker(running), "t"), 0, LEDGERS // 10
    if LEDGERS < 1000:
        # The property fills most of the node, so that few ledgers reach the limit.
        assert topic.server.call("PUT", topic.path, {"filler": "x" * 13_000})[0] == 204
    for done in range(step, LEDGERS + 1, step):
        began = time.monotonic()
        messages = fill(topic, step + 1, messages)
        print(f"{done} ledgers: {(time.monotonic() - began) / step * 1000:.2f} ms for each")
    assert PAGED in topic.server.log_text()
    running.stop_brokers()
    topic, began = Topic(start_broker(running), "t"), time.monotonic()
    messages = fill(topic, 2, messages)
    print(f"loaded and written to in {time.monotonic() - began:.2f} s")
    assert len(topic.closed()) > LEDGERS
    topic.check(range(messages), 20)


@on_both_stores
def test_a_new_topic_s_properties_must_leave_room_for_its_ledgers(small_requests, start_cluster, store):
    topic = Topic(start_broker(start_cluster(store=store)), "t")
    status, text = topic.server.call("PUT", topic.path, {"filler": "x" * 15_400})
    assert status == 405 and "too large" in str(text), (status, text)
    assert topic.server.call("PUT", topic.path, {"filler": "x" * 12_000})[0] == 204
    topic.check(range(fill(topic, 3)), 20)


@on_both_stores
def test_a_topic_with_100_000_offloaded_ledgers_goes_on(start_cluster, store, tmp_path):
    running, cold = start_cluster(store=store), tmp_path / "cold"
    settings = {**TINY_LEDGERS, **offloading_to(cold)}
    # This makes the ids of new ledgers start at 2^32, above those of the history.
    create_node(running, "/ledgers/idgen-long")
    create_node(running, "/ledgers/idgen-long/HOB-0000000001")
    create_node(running, "/managed-ledgers/public/default/persistent/old", history(100_000, cold))
    broker = running.broker(**settings)
    for topic in (Topic(broker, "new"), Topic(broker, "old")):
        topic.producer().close()
        assert broker.call("PUT", topic.path + "/subscription/s")[0] == 204
        began = time.monotonic()
        messages = fill(topic, 50)
        print(f"{topic.name}: {(time.monotonic() - began) * 20:.2f} ms for each ledger")
        until(lambda topic=topic: topic.status()["status"] == "SUCCESS", 120, "the new ledgers to be offloaded")
    running.stop_brokers()
    topic, began = Topic(running.broker(**settings), "old"), time.monotonic()
    topic.producer().close()
    print(f"loaded in {time.monotonic() - began:.2f} s, with {topic.server.rss_mb():.0f} MB")
    assert topic.server.get(topic.path + "/internalStats")["numberOfEntries"] == 100_000 + messages
    with contextlib.closing(pulsar.Client(topic.server.url)) as client:
        consumer = client.subscribe(topic.name, "s")
        assert all(consumer.receive(60_000).data() == payload(number, 20) for number in range(messages))


@on_both_stores
def test_an_offloaded_list_is_paged_verified_compressed_and_deleted(small_requests, start_cluster, store, tmp_path):
    running, cold = start_cluster(store=store), tmp_path / "cold"
    settings = {**offloading_to(cold), "managedLedgerOffloadKeyPrefix": "prod/east"}
    topic = Topic(start_broker(running, **settings), "t")
    messages = fill(topic, 100)
    until(lambda: len(topic.closed()) >= 100, 120, "the last rollover")
    topic.await_offloaded()
    assert PAGED in topic.server.log_text()
    assert len(list(cold.glob("prod/east/*-index"))) >= 99
    code, report = verify(topic.server)
    assert code == 0 and report["objectBytes"] > 0, report
    status, text = topic.server.call("PUT", topic.path + "/properties", {"key": "v" * 20_000})
    assert status == 405 and "too large" in str(text), (status, text)
    running.stop_brokers()

    topic = Topic(start_broker(running, **settings, managedLedgerInfoCompressionType="ZSTD"), "t")
    topic.check(range(messages), 20)
    assert "in Pulsar's form again" in topic.server.log_text()
    running.stop_brokers()

    topic = Topic(start_broker(running, **settings, managedLedgerInfoMaxSizeInBytes=1000), "t")
    topic.check(range(messages), 20)
    assert PAGED in topic.server.log_text()
    assert topic.server.call("DELETE", topic.path + "?force=true")[0] == 204
    until(lambda: not list(cold.rglob("*-ledger-*")), what="the objects to be deleted")


@on_both_stores
def test_a_survivor_finishes_the_deletions_of_a_dead_broker(start_cluster, store, tmp_path):
    running, cold = start_cluster(store=store), tmp_path / "cold"
    settings = {**SETTINGS, **offloading_to(cold)}
    topic = Topic(running.broker(**settings), "t")
    topic.fill(range(40), 100)
    topic.await_offloaded()
    survivor = running.broker(**settings)
    until(lambda: "tiered storage is ready" in survivor.log_text(), what="the check of the store")
    unmounted = cold.rename(tmp_path / "unmounted")
    topic.server.announce("cannot delete copies of offloaded ledgers")
    assert topic.server.call("DELETE", topic.path + "?force=true")[0] == 204
    until(lambda: "cannot delete copies" in topic.server.log_text(), what="the deletion to fail")
    assert len(list(unmounted.glob("*-ledger-*"))) == 4
    survivor.announce("cannot delete copies of offloaded ledgers")
    topic.server.kill9()
    unmounted.rename(cold)
    until(lambda: not list(cold.glob("*-ledger-*")), 60, "the objects to be deleted")
