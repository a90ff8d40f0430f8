"""Topics with many ledgers on metadata stores that accept only a hundredth of the usual request, and lost deletions.

`HULSE_TEST_LEDGERS=100000` makes the first test a long run. With pytest's `-s` it prints the time of a rollover.
"""

import itertools
import os
import time

import cluster
import pytest
import wire
from hulse import until
from offloading import SETTINGS, Topic, payload, send, verify

LEDGERS = int(os.environ.get("HULSE_TEST_LEDGERS", "1100"))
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
        # ZooKeeper reveals its limit only by closing the connection.
        broker.announce("cannot write the managed ledger's metadata node")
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


@on_both_stores
def test_many_ledgers_are_written_and_read_after_a_restart(small_requests, start_cluster, store):
    running = start_cluster(store=store)
    topic, messages, step = Topic(start_broker(running), "t"), 0, LEDGERS // 10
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
def test_an_offloaded_list_is_paged_verified_compressed_and_deleted(small_requests, start_cluster, store, tmp_path):
    running, cold = start_cluster(store=store), tmp_path / "cold"
    settings = {**offloading_to(cold), "managedLedgerOffloadKeyPrefix": "prod/east"}
    topic = Topic(start_broker(running, **settings), "t")
    messages = fill(topic, 100)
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
