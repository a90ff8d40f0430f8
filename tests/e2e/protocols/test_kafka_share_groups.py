"""Kafka's share groups, with the Java client."""

import contextlib
import subprocess

import languages
import pulsar
import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from hulse import until
from kafka_records_wire import Wire, keyed
from kafka_share_wire import ShareGroup, ShareSession
from kafka_support import SECONDS, kafka, produce, result  # noqa: F401
from kafka_transactions_wire import TransactionalWire

pytestmark = pytest.mark.long

INVALID_RECORD_STATE = 121


@pytest.fixture
def java():
    """Starts `ShareConsumers` for a server, and returns a function that runs one of its commands."""
    command = languages.jvm("kafka_share", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "ShareConsumers")
    started = []

    def start(server):
        pipe = subprocess.PIPE
        process = subprocess.Popen([*command, server.bootstrap], stdin=pipe, stdout=pipe, text=True)
        started.append(process)

        def ask(line):
            print(line, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        return ask

    yield start
    for process in started:
        process.kill()
        process.communicate()


def records(offsets, delivery):
    return " ".join(f"{offset}:m{offset}#{delivery}" for offset in offsets)


def test_records_are_locked_released_and_finished(kafka, java):  # noqa: F811
    server = kafka()
    ask = java(server)
    server.create_topic("jobs")

    def send(offsets):
        """Sends one compressed batch."""
        producer = server.producer(linger_ms=30_000, batch_num_messages=len(offsets), compression_type="lz4")
        producer.list_topics("jobs")
        assert produce(producer, "jobs", [f"m{offset}".encode() for offset in offsets], partition=0) == list(offsets)

    def subscription():
        return server.get("/admin/v2/persistent/public/default/jobs-partition-0/stats")["subscriptions"].get("workers")

    # Released records go to the next consumer, until they have been delivered five times.
    send(range(10))
    assert ask("config workers share.auto.offset.reset earliest") == "ok"
    assert ask("open first workers jobs") == "ok"
    assert ask("poll first") == records(range(10), 1)
    assert ask("acknowledge first aaaaxrrrrr") == "ok"
    assert (ask("describe workers"), ask("type workers")) == ("Stable [[jobs-0]]", "Share")
    assert ask("offsets workers") == "jobs-0@5"
    assert ask("delete workers") == "GroupNotEmptyException"
    # The client may have fetched them again by itself, so it must hold them for certain when it closes.
    assert ask("poll first") == records(range(5, 10), 2)
    assert ask("close first") == ask("open second workers jobs") == "ok"
    for delivery in (3, 4):
        assert ask("poll second") == records(range(5, 10), delivery)
        assert ask("acknowledge second rrrrr") == "ok"
    for offset in range(5, 10):
        assert ask("poll second") == records([offset], 5)
        assert ask("acknowledge second r") == "ok"
    assert (subscription()["type"], subscription()["msgBacklog"]) == ("Shared", 0)

    # What a Pulsar producer sends in chunks is one record, and all of its chunks are acknowledged with it.
    client = pulsar.Client(server.url)
    try:
        big = "x" * (6 << 20)
        client.create_producer("jobs-partition-0", chunking_enabled=True, batching_enabled=False).send(big.encode())
    finally:
        client.close()
    assert ask("poll second").replace(big, "big") == "11:big#1"
    assert subscription()["msgBacklog"] == 2
    assert ask("acknowledge second a") == "ok"
    assert subscription()["msgBacklog"] == 0

    # An acknowledgement of part of a batch survives a crash.
    send(range(12, 16))
    assert ask("poll second") == records(range(12, 16), 1)
    assert ask("acknowledge second arar") == ask("close second") == "ok"
    server.kill9()
    server.start()

    # The lock of a consumer that stalls expires, and its late acknowledgement is refused.
    assert ask("config workers share.record.lock.duration.ms 1000") == "ok"
    stalled = ShareSession(server, "workers", "jobs")
    assert stalled.poll() == [(13, b"m13", 1), (15, b"m15", 1)]
    assert ask("config workers share.record.lock.duration.ms 60000") == ask("open third workers jobs") == "ok"
    assert ask("poll third") == records([13, 15], 2)
    assert stalled.accept(13, 15) == INVALID_RECORD_STATE
    stalled.wire.close()
    assert ask("acknowledge third aa") == ask("close third") == "ok"
    assert ask("offsets workers") == "jobs-0@16"

    until(lambda: ask("describe workers") == "Empty []", what="the members have left")
    assert (ask("delete workers"), ask("type workers"), subscription()) == ("ok", "none", None)


def test_the_delivery_count_of_each_record_survives_moves_and_restarts(kafka):  # noqa: F811
    server, path = kafka(), "/admin/v2/persistent/public/default/jobs-partition-0"
    server.create_topic("jobs")
    ShareGroup(server, "workers", "jobs").configure({"share.record.lock.duration.ms": 3_600_000})
    session = ShareSession(server, "workers", "jobs")
    until(lambda: session.fetch(1, []) and "workers" in server.get(f"{path}/subscriptions"), what="the subscription")
    Wire(server.kafka_port).produce("jobs", keyed((b"", b"a"), (b"", b"b"), (b"", b"c")))

    def counts():
        return [(offset, count) for offset, _, count in session.poll()]

    assert counts() == [(0, 1), (1, 1), (2, 1)]
    assert (session.accept(1), session.release(0, 0)) == (0, 0)
    # As in Kafka, a delivery that a move interrupts does not count.
    assert server.call("PUT", f"{path}/unload")[0] == 204
    session = ShareSession(server, "workers", "jobs")
    assert counts() == [(0, 2), (2, 1)]
    assert (session.release(0, 0), session.release(2, 2)) == (0, 0)
    server.stop()
    session = ShareSession(server.start(), "workers", "jobs")
    assert counts() == [(0, 3), (2, 2)]
    # Nor does one that a restart interrupts, and its lock ends at once.
    server.stop()
    session = ShareSession(server.start(), "workers", "jobs")
    assert counts() == [(0, 3), (2, 2)]

    assert server.call("POST", f"{path}/subscription/workers/resetcursor/0")[0] == 204
    session = ShareSession(server, "workers", "jobs")
    assert counts() == [(0, 1), (1, 1), (2, 1)]


def test_a_new_group_gets_the_compacted_records(kafka):  # noqa: F811
    server, path = kafka(), "/admin/v2/persistent/public/default/jobs-partition-0"
    server.create_topic("jobs", config={"cleanup.policy": "compact"})
    admin, wire = server.admin(), Wire(server.kafka_port)
    earliest = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    result(admin.incremental_alter_configs([ConfigResource("group", "workers", incremental_configs=[earliest])]))
    for key in b"aabccd":
        wire.produce("jobs", keyed((b"%c" % key, b"%c" % key)))
    assert server.call("PUT", f"{path}/compaction")[0] == 204
    until(lambda: server.get(f"{path}/internalStats")["totalSize"] == 0, SECONDS, "the trimming")

    late = ShareSession(server, "latest", "jobs")
    until(lambda: late.fetch(1, []) and "latest" in server.get(f"{path}/subscriptions"), what="the subscription")
    wire.produce("jobs", keyed((b"e", b"e")))
    assert late.poll() == [(6, b"e", 1)]

    session = ShareSession(server, "workers", "jobs")
    assert [session.poll(1)[0][:2] for _ in range(5)] == [(1, b"a"), (2, b"b"), (4, b"c"), (5, b"d"), (6, b"e")]
    assert session.accept(1, 4) == 0
    server.kill9()
    server.start()

    # A Pulsar consumer comes first, and leaves what it has been sent to the group.
    with contextlib.closing(pulsar.Client(server.url)) as client:
        consumer = client.subscribe("jobs", "workers", pulsar.ConsumerType.Shared)
        assert consumer.receive(SECONDS * 1000).data() == b"e"
        session = ShareSession(server, "workers", "jobs")
        taken = session.fetch(500, [])[1]
    while len(taken) < 3:
        taken += session.poll()
    assert sorted(taken) == [(2, b"b", 1), (5, b"d", 1), (6, b"e", 1)]
    assert session.accept(2, 5, 6) == 0
    assert server.get(f"{path}/stats")["subscriptions"]["workers"]["msgBacklog"] == 0


def test_a_group_may_read_uncommitted_records(kafka):  # noqa: F811
    server = kafka()
    server.create_topic("jobs")
    admin, producer = server.admin(), TransactionalWire(Wire(server.kafka_port), "jobs")

    def configure(group, name, value):
        entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        result(admin.incremental_alter_configs([ConfigResource("group", group, incremental_configs=[entry])]))

    for value in (b"aborted", b"committed", b"open"):
        assert producer.send(producer.record(b"", value)) == 0
        if value != b"open":
            producer.end(value == b"committed")
    for group in ("all", "default"):
        configure(group, "share.auto.offset.reset", "earliest")
    configure("all", "share.isolation.level", "read_uncommitted")
    session = ShareSession(server, "all", "jobs")
    assert [session.poll(1)[0][1] for _ in range(3)] == [b"aborted", b"committed", b"open"]
    session = ShareSession(server, "default", "jobs")
    assert (session.poll(), session.accept(2)) == ([(2, b"committed", 1)], 0)
    configure("default", "share.isolation.level", "read_uncommitted")
    assert ShareSession(server, "default", "jobs").poll() == [(4, b"open", 1)]
