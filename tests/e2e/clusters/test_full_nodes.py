"""Consumers alone empty three nodes whose disks their backlogs have filled."""

import contextlib
import threading
import time

import pulsar
import pytest
from disks import own_disk
from hulse import ANSWER_SECONDS, until
from nodes import AFTER_A_FAULT
from reference import running_reference

pytestmark = pytest.mark.long

DISK_MB = 1024
MESSAGE_BYTES = 512 << 10
RESUME_BYTES = 8 << 20
TOPIC = "persistent://public/default/backlog"
MQTT_TOPIC, MQTT_MESSAGES = "readings", 100


def payload(number):
    return f"{number:08}".encode().ljust(MESSAGE_BYTES, b".")


def number_of(data):
    number = int(data[:8])
    assert data == payload(number)
    return number


@contextlib.contextmanager
def mqtt_client(reference, client_id, received=None):
    client = reference.login().mqtt(reference.addresses[0], client_id)
    client.on_message = lambda _client, _data, message: received.append(number_of(message.payload))
    client.loop_start()
    try:
        until(client.is_connected, ANSWER_SECONDS, "the MQTT session")
        yield client
    finally:
        client.disconnect()
        client.loop_stop()


def leave_mqtt_backlog(reference):
    with mqtt_client(reference, "absent") as client:
        subscribed = threading.Event()
        client.on_subscribe = lambda *_: subscribed.set()
        client.subscribe(MQTT_TOPIC, 1)
        assert subscribed.wait(ANSWER_SECONDS)
    with mqtt_client(reference, "publisher") as client:
        for number in range(MQTT_MESSAGES):
            sent = client.publish(MQTT_TOPIC, payload(number), 1)
            sent.wait_for_publish(ANSWER_SECONDS)
            assert sent.is_published()


def are_full(reference):
    """One node may still have room, but a message needs two."""
    return sum("storage is read-only" in node.log_text() for node in reference.all) >= 2


def fill(reference, client):
    """Returns the number of confirmed messages."""
    confirmed = 0
    producer = client.create_producer(TOPIC, batching_enabled=False, send_timeout_millis=10_000)
    while True:
        try:
            producer.send(payload(confirmed))
            confirmed += 1
        except pulsar.Timeout:
            if are_full(reference):
                return confirmed


def is_writable(reference, message=b"x"):
    with contextlib.closing(reference.login().pulsar(reference.url, operation_timeout_seconds=3)) as client:
        try:
            client.create_producer("probe", send_timeout_millis=3000).send(message)
        except pulsar.PulsarException:
            return False
        return True


@pytest.fixture
def disks(tmp_path):
    with contextlib.ExitStack() as mounted:
        folders = [tmp_path / f"disk{number}" for number in range(3)]
        for folder in folders:
            folder.mkdir()
        found = [mounted.enter_context(own_disk(folder, DISK_MB)) for folder in folders]
        yield found if all(found) else pytest.skip("a file system of its own cannot be mounted here")


def test_consumers_empty_full_nodes_after_a_restart(tmp_path, disks):
    with running_reference(tmp_path / "reference", data_dirs=[disk / "data" for disk in disks]) as reference:
        for node in reference.all:
            node.announce(AFTER_A_FAULT)
        leave_mqtt_backlog(reference)
        with contextlib.closing(reference.login().pulsar(reference.url)) as client:
            client.subscribe(TOPIC, "s").close()
            confirmed = fill(reference, client)
        assert confirmed * MESSAGE_BYTES > DISK_MB << 19

        for node in reference.all:
            reference.stop(node)
        for node in reference.all:
            node.start(wait=False)
        for node in reference.all:
            until(lambda node=node: is_ready(node), ANSWER_SECONDS, "the start of a full node")
        # A log that has started again takes what still fits, up to the margin at which a running one resumes.
        assert not all(is_writable(reference, payload(0)) for _ in range(RESUME_BYTES // MESSAGE_BYTES + 1))
        assert not is_writable(reference)

        returned = time.monotonic()
        received = []
        with mqtt_client(reference, "absent", received):
            until(lambda: MQTT_MESSAGES - 1 in received, ANSWER_SECONDS, "the backlog of the MQTT session")
        assert list(dict.fromkeys(received)) == list(range(MQTT_MESSAGES))
        with contextlib.closing(reference.login().pulsar(reference.url)) as client:
            consumer, expected = client.subscribe(TOPIC, "s", receiver_queue_size=20), 0
            while expected < confirmed:
                message = consumer.receive(ANSWER_SECONDS * 1000)
                number = number_of(message.data())
                assert number <= expected, f"message {expected} is lost"
                expected += number == expected
                consumer.acknowledge(message)
            consumer.close()
        emptied = time.monotonic()
        until(lambda: is_writable(reference), 60, "writes to resume")
        resumed = time.monotonic() - emptied
        print(f"{confirmed} messages read in {emptied - returned:.0f} s; writable {resumed:.0f} s later")


def is_ready(node):
    try:
        return node.call("GET", "/admin/v2/brokers/ready")[0] == 200
    except OSError:
        return False
