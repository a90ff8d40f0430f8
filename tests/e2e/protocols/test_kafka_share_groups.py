"""Kafka's share groups, with the Java client."""

import subprocess

import languages
import pulsar
import pytest
from hulse import until
from kafka_support import kafka, produce  # noqa: F401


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
    assert ask("close first") == ask("open second workers jobs") == "ok"
    for delivery in range(2, 6):
        assert ask("poll second") == records(range(5, 10), delivery)
        assert ask("acknowledge second rrrrr") == "ok"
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
    assert ask("config workers share.record.lock.duration.ms 1000") == ask("open stalled workers jobs") == "ok"
    assert ask("poll stalled") == records([13, 15], 1)
    assert ask("config workers share.record.lock.duration.ms 60000") == ask("open third workers jobs") == "ok"
    assert ask("poll third") == records([13, 15], 2)
    assert ask("acknowledge stalled aa") == "InvalidRecordStateException"
    assert ask("acknowledge third aa") == ask("close third") == ask("close stalled") == "ok"
    assert ask("offsets workers") == "jobs-0@16"

    until(lambda: ask("describe workers") == "Empty []", what="the members have left")
    assert (ask("delete workers"), ask("type workers"), subscription()) == ("ok", "none", None)
