"""A server with the threads of a large machine."""

import pathlib

import pytest
from harness import threads_named
from hulse import until
from offloading import SETTINGS, Topic, verify
from pulsar_support import quiet_client
from test_tiered_storage import bucket, moto
from test_websocket import consumer, payload, produce

pytestmark = pytest.mark.long

assert bucket and moto  # Fixtures.

TOPIC = "/admin/v2/persistent/public/default/t"


def test_64_shards_compact_a_topic_with_many_keys(configured):
    # A 64th of compaction's memory would hold 455 keys, and 64 passes fewer than the topic has.
    server, keys = configured("--memory-limit", "80M", numIOThreads=64), 40_000
    client = quiet_client(server)
    client.subscribe("t", "s").close()
    producer = client.create_producer("t", batching_enabled=True, block_if_queue_full=True)
    for number in range(keys + 1000):
        producer.send_async(b"x", None, partition_key=str(number % keys))
    producer.flush()
    client.close()
    assert server.call("PUT", f"{TOPIC}/compaction")[0] == 204
    until(lambda: server.get(f"{TOPIC}/compaction")["status"] != "RUNNING", 300, "the compaction")
    assert server.get(f"{TOPIC}/compaction")["status"] == "SUCCESS"
    assert server.get(f"{TOPIC}/stats")["compaction"]["lastCompactionRemovedEventCount"] == 1000
    assert server.metric("hulse_topics_with_failed_compaction") == 0


def test_several_threads_share_the_websockets(configured):
    server, texts = configured(numIOThreads=16), [str(number) for number in range(8)]

    def switches():
        tasks = pathlib.Path(f"/proc/{server.process.pid}/task")
        pages = [(tasks / str(thread) / "status").read_text() for thread in threads_named(server, "http")]
        return [[line for line in page.splitlines() if "ctxt_switches" in line] for page in pages]

    before = switches()
    for text in texts:
        produce(server, "t", [text])
    receiving = consumer(server, "t", "s")
    assert [payload(receiving.receive()) for _ in texts] == texts
    # The main thread is the fourth.
    assert [then != now for then, now in zip(before, switches(), strict=True)] == [True] * 3


def test_several_threads_share_the_offloaded_ledgers(configured, bucket):
    server = configured(managedLedgerOffloadMaxThreads=16, **bucket.settings(), **SETTINGS)
    topics = [Topic(server, f"t{number}") for number in range(4)]
    for topic in topics:
        topic.fill(range(100), 1000)
    for topic in topics:
        topic.offload()
    for topic in topics:
        topic.await_offloaded()
        topic.check(range(100), 1000)
    assert len(threads_named(server, "tiered-storage")) > 1
    assert verify(server)[0] == 0
    for topic in topics:
        assert server.call("DELETE", f"{topic.path}?force=true")[0] == 204
    until(lambda: not bucket.names(), what="the objects to be deleted")
