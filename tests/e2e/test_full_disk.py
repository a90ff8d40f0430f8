"""A disk that runs full under the server, and gets room again."""

import contextlib
import os
import time

import pulsar
import pytest

import wire
from hulse import OUTAGE_SECONDS, Server, until

pytestmark = pytest.mark.long

MB = 1 << 20
EARLIEST = pulsar.InitialPosition.Earliest
PERSISTENCE_ERROR, SERVICE_NOT_READY = 2, 6
TOPIC = "persistent://public/default/filling"


@pytest.fixture
def server(small_disk, tmp_path):
    server = Server(small_disk / "data")
    # Beside the disk, so that the log can still be written.
    server.log_path = str(tmp_path / "server.log")
    for expected in ("disk is full", "write failed, recovering", "cannot create a cursor ledger"):
        server.announce(expected)
    server.start()
    try:
        yield server
        server.stop()
    finally:
        # The disk cannot be taken away from under it.
        server.process.kill()
        server.process.wait()
    assert server.unannounced() == []


@contextlib.contextmanager
def connected(server):
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    client = pulsar.Client(server.url, operation_timeout_seconds=OUTAGE_SECONDS, logger=logger)
    try:
        yield client
    finally:
        client.close()


def message(number, size=MB - 10_000):
    return f"m:{number:06}:".encode().ljust(size, b".")


def number_of(received):
    data = received.data()
    number = int(data.split(b":", 2)[1])
    assert data == message(number, len(data)), "as it was sent"
    return number


def fill(producer, acknowledged, number=None):
    """Publishes until the disk is full; the next number to be sent, and how long the last send took to fail."""
    number = max(acknowledged, default=-1) + 1 if number is None else number
    while True:
        began = time.monotonic()
        try:
            producer.send(message(number))
        except pulsar.PulsarException as error:
            assert isinstance(error, pulsar.Timeout), error
            return number + 1, time.monotonic() - began
        acknowledged.append(number)
        number += 1


def read_everything(client, topic=TOPIC):
    reader = client.create_reader(topic, pulsar.MessageId.earliest)
    numbers = []
    while reader.has_message_available():
        numbers.append(number_of(reader.read_next(10_000)))
    reader.close()
    return numbers


def is_serving(server):
    try:
        return server.call("GET", "/admin/v2/brokers/version")[0] == 200
    except OSError:
        return False


def assert_full_is_told(server, topic=TOPIC):
    """Whoever asks learns why, at once."""
    began = time.monotonic()
    peer = wire.Connection(server.port)
    kind, answer = wire.create_producer(peer, topic)
    if kind == wire.PRODUCER_SUCCESS:
        kind, answer = wire.send(peer, b"one more")
        assert kind == wire.SEND_ERROR and answer[3] == PERSISTENCE_ERROR, (kind, answer)
        text = answer[4].decode()
        assert "nothing was written" in text and "unknown" not in text, text
    else:
        assert kind == wire.ERROR and answer[2] == SERVICE_NOT_READY, (kind, answer)
        text = answer[3].decode()
    peer.close()
    assert "disk is full" in text, text
    code, body = server.call("GET", "/admin/v2/brokers/health")
    assert code >= 500 and "disk is full" in body, (code, body)
    assert time.monotonic() - began < 3
    return kind


def until_taken(server, producer, acknowledged, number):
    """The official client waits longer and longer between its attempts to come back."""
    for number in range(number, number + 20):
        with contextlib.suppress(pulsar.Timeout):
            producer.send(message(number))
            acknowledged.append(number)
            return number + 1
    stats = "/admin/v2/" + TOPIC.replace("://", "/")
    state, producers = server.get(f"{stats}/internalStats")["state"], server.get(f"{stats}/stats")["publishers"]
    raise AssertionError(f"writing does not resume: {state}, {producer.is_connected()=}, {producers}")


def lines(server):
    return len(server.log_text().splitlines())


def test_a_full_disk_is_told_and_room_is_used_again(server, small_disk):
    ballast = small_disk / "ballast"
    with open(ballast, "wb") as file:
        file.write(bytes(40 * MB))
        os.fsync(file.fileno())
    acknowledged = []
    with connected(server) as client:
        audit = client.subscribe(TOPIC, "audit", initial_position=EARLIEST, receiver_queue_size=4)
        small = client.create_producer("small", batching_enabled=False)
        client.subscribe("small", "acks").close()
        for number in range(20):
            small.send(message(number, 100))
        producer = client.create_producer(TOPIC, batching_enabled=False, send_timeout_millis=4000)
        number, took = fill(producer, acknowledged)
        assert len(acknowledged) > 60 and took < 4000 / 1000 + 2, (len(acknowledged), took)
        assert_full_is_told(server)
        assert assert_full_is_told(server, "persistent://public/default/asked") == wire.SEND_ERROR

        # What is there can be read, and acknowledgements are durable.
        assert read_everything(client) == acknowledged
        peer = wire.Connection(server.port)
        peer.subscribe("persistent://public/default/small", "acks")
        peer.flow(20)
        positions = [wire.position(peer.read()[1]) for _ in range(20)]
        for request, position in enumerate(positions[:12]):
            peer.ack(position, request)
            kind, answer, _ = peer.read()
            assert kind == wire.ACK_RESPONSE and 5 not in answer, answer
        peer.close()

        # Clients that keep trying do not flood the log.
        before, began = lines(server), time.monotonic()
        with pytest.raises(pulsar.Timeout):
            producer.send(message(number))
        number += 1
        for _ in range(20):
            assert_full_is_told(server)
            time.sleep(0.1)
        passed = time.monotonic() - began
        assert lines(server) - before <= 2 * passed + 2, server.log_text().splitlines()[before:]

        # Killed in this state, it starts with everything that was acknowledged.
        server.kill9()
        server.start(wait=False)
        until(lambda: is_serving(server), what="the server to serve")
        assert read_everything(client) == acknowledged
        left = client.subscribe("small", "acks")
        assert [number_of(left.receive(5000)) for _ in range(8)] == list(range(12, 20))
        with pytest.raises(pulsar.Timeout):
            left.receive(500)
        newcomer = client.create_producer(TOPIC, batching_enabled=False, send_timeout_millis=4000)
        number, _ = fill(newcomer, acknowledged, number)
        assert_full_is_told(server)

        # Somebody makes room: the same producer goes on.
        ballast.unlink()
        until(server_is_healthy(server), 10, "writing to resume")
        number = until_taken(server, producer, acknowledged, number)
        number, _ = fill(producer, acknowledged, number)
        assert_full_is_told(server)

        # Consumers make room: what they have taken is deleted.
        seen = []
        while not seen or seen[-1] < acknowledged[-1]:
            received = audit.receive(10_000)
            seen.append(number_of(received))
            audit.acknowledge(received)
        # What was given up may be there, too.
        assert [number for number in dict.fromkeys(seen) if number in acknowledged] == acknowledged
        until(server_is_healthy(server), 30, "writing to resume")
        number = until_taken(server, producer, acknowledged, number)
        for _ in range(60):
            producer.send(message(number))
            acknowledged.append(number)
            number += 1
        for expected in acknowledged[-61:]:
            received = audit.receive(10_000)
            assert number_of(received) == expected
            audit.acknowledge(received)


def test_writes_resume_when_a_large_topic_is_deleted_beside_a_small_one(server):
    with connected(server) as client:
        for topic in (TOPIC, "small"):
            client.subscribe(topic, "hold").close()
        large = client.create_producer(TOPIC, batching_enabled=False, send_timeout_millis=4000)
        small = client.create_producer("small", batching_enabled=False, send_timeout_millis=4000)
        kept = []
        # Each segment gets enough of the small topic to be neither dead nor nearly empty without the large one.
        with contextlib.suppress(pulsar.Timeout):
            while True:
                large.send(message(len(kept)))
                small.send(message(len(kept), 30_000))
                kept.append(len(kept))
        assert_full_is_told(server)
        for producer in (large, small):
            producer.close()
        assert server.call("DELETE", f"/admin/v2/{TOPIC.replace('://', '/')}?force=true")[0] == 204
        until(server_is_healthy(server), 30, "writing to resume")

        client.subscribe("next", "hold").close()
        producer = client.create_producer("next", batching_enabled=False)
        for number in range(len(kept) // 2):
            producer.send(message(number))
        # The message that was given up may be there, too.
        assert read_everything(client, "small") in (kept, [*kept, len(kept)])


def test_an_operator_empties_a_disk_on_which_another_program_has_taken_the_space_for_compaction(server, small_disk):
    path = "/admin/v2/" + TOPIC.replace("://", "/")
    with connected(server) as client:
        client.subscribe(TOPIC, "hold").close()
        producer = client.create_producer(TOPIC, batching_enabled=False, send_timeout_millis=4000)
        fill(producer, [])
    space = os.statvfs(small_disk)
    with open(small_disk / "ballast", "wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, space.f_bavail * space.f_frsize - 25 * MB)
    code, body = server.call("POST", "/admin/v2/schemas/public/default/other/schema", {"type": "STRING", "schema": ""})
    assert code >= 500 and "disk is full" in body, (code, body)
    assert server.call("POST", f"{path}/messageTTL?messageTTL=1") == (204, "")
    assert server.get(f"{path}/messageTTL") == 1
    assert server.call("DELETE", f"{path}?force=true") == (204, "")
    until(server_is_healthy(server), 30, "writing to resume")


def test_a_disk_that_others_fill_to_the_last_byte(server, small_disk):
    for expected in (
        "cannot write the cursor's metadata node",
        "cannot recover ledger",
        "cannot create the next ledger",
        "cannot record the end of the log",
    ):
        server.announce(expected)
    topics = [f"topic{number}" for number in range(5)]
    with connected(server) as client:
        consumers = [client.subscribe(topic, "sub", initial_position=EARLIEST) for topic in topics]
        for topic in topics:
            producer = client.create_producer(topic, batching_enabled=False)
            for number in range(20):
                producer.send(message(number, 1000))
        for consumer in consumers:
            consumer.acknowledge(consumer.receive(5000))
        client.subscribe(TOPIC, "hold", initial_position=EARLIEST).close()
        producer = client.create_producer(TOPIC, batching_enabled=False, send_timeout_millis=4000)
        with open(small_disk / "ballast", "wb", buffering=0) as ballast, contextlib.suppress(OSError):
            while True:
                ballast.write(bytes(1 << 16))
        # The log has room left in what it has taken already, but no topic can begin.
        code, body = server.call("GET", "/admin/v2/brokers/health")
        assert code == 500 and "disk is full" in body, (code, body)
        acknowledged = []
        number, _ = fill(producer, acknowledged)
        assert_full_is_told(server)
        # What can be tried only in vain is tried quietly.
        before, began = lines(server), time.monotonic()
        for consumer in consumers:
            for expected in range(1, 10):
                received = consumer.receive(5000)
                assert number_of(received) == expected
                consumer.acknowledge(received)
        time.sleep(10)
        passed = time.monotonic() - began
        assert lines(server) - before <= 2 * passed, server.log_text().splitlines()[before:]
        assert_full_is_told(server)
        os.unlink(small_disk / "ballast")
        until(server_is_healthy(server), 30, "writing to resume")
        number = until_taken(server, producer, acknowledged, number)
        assert read_everything(client) == acknowledged
    # Acknowledgements that had to wait are stored by now.
    server.stop()
    server.start()
    with connected(server) as client:
        for topic in topics:
            assert number_of(client.subscribe(topic, "sub").receive(5000)) == 10


def server_is_healthy(server):
    return lambda: server.call("GET", "/admin/v2/brokers/health") == (200, "ok")
