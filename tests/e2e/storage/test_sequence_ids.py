"""Deduplication drops only what is stored, however a client numbers its batches."""

import contextlib
import datetime
import itertools
import queue
import struct

import pulsar
import pytest
import wire
from hulse import until
from pulsar_support import connected
from scalable_traffic import change, create
from test_golden_directories import unpack
from wire import field

TOPICS = "/admin/v2/persistent/public/default"
DEDUPLICATING = {"brokerDeduplicationEnabled": "true", "brokerDeduplicationEntriesInterval": 3}
# Two flushes of key-based batches.
BATCHES = [("a", [0, 3, 4, 8]), ("b", [1, 2, 6]), ("c", [5, 7]), ("b", [9, 11, 13]), ("a", [10, 12])]
# Which message gives a batch its `sequence_id`, and whether there is a `highest_sequence_id`.
STYLES = {"go": (0, False), "earlier-cpp": (-1, False), "java": (-1, True), "overlapping": (0, True)}


def sized(data):
    return struct.pack(">I", len(data)) + data


def send_batches(server, topic, batches, style="go", has_ids=True):
    """Sends batches as the producer `p`. Messages take the keys in turn, and their number is their body."""
    index, has_highest = STYLES[style]
    with contextlib.closing(wire.Connection(server.port, 60)) as link:
        name = f"persistent://public/default/{topic}"
        link.command(wire.PRODUCER, field(1, name) + field(2, 1) + field(3, 1) + field(4, "p"))
        assert link.read()[0] == wire.PRODUCER_SUCCESS
        for count, (keys, ids) in enumerate(sorted(batches, key=lambda batch: batch[1][index])):
            body = b"".join(
                sized(field(2, keys[n % len(keys)]) + field(3, 3) + field(8, n) * has_ids) + b"%03d" % n for n in ids
            )
            more = field(11, len(ids)) + field(24, ids[-1]) * has_highest
            # The later field replaces the default producer name.
            answer = wire.send(link, body, sequence=ids[index] if has_ids else count, more=field(1, "p") + more)
            assert answer[0] == wire.SEND_RECEIPT, answer
        link.command(15, field(1, 1) + field(2, 2))
        assert link.read()[0] == wire.SUCCESS


def expect(server, topic, count):
    """The subscription `s` has each number below `count` once."""
    with connected(server) as client:
        consumer, numbers = client.subscribe(topic, "s", pulsar.ConsumerType.Shared), []
        with contextlib.suppress(pulsar.Timeout):
            while True:
                message = consumer.receive(20_000 if len(numbers) < count else 300)
                numbers.append(int(message.data()))
                consumer.acknowledge(message)
    assert sorted(numbers) == list(range(count)), topic


def subscribe(server, topic):
    assert server.call("PUT", f"{TOPICS}/{topic}/subscription/s")[0] == 204


@pytest.mark.parametrize("batching", ["KeyBased", "Default"])
def test_every_confirmed_message_of_the_python_client_arrives(configured, batching):
    server, results = configured(**DEDUPLICATING), []
    subscribe(server, "t")
    with connected(server) as client:
        producer = client.create_producer(
            "t",
            batching_enabled=True,
            batching_type=getattr(pulsar.BatchingType, batching),
            batching_max_messages=50,
            batching_max_publish_delay_ms=10_000,
            compression_type=pulsar.CompressionType.LZ4,
        )
        for n in range(400):
            # A delayed message overtakes the open batch.
            delay = datetime.timedelta(milliseconds=1) if batching == "Default" and n % 70 == 9 else None
            producer.send_async(
                b"%d" % n, lambda result, _: results.append(result), partition_key=f"k{n % 7}", deliver_after=delay
            )
        producer.flush()
        until(lambda: results == [pulsar.Result.Ok] * 400)
    expect(server, "t", 400)


def run_program(client, topic, steps, numbers):
    """Runs the producer `p`. A letter is a message with that key, `!` is a delayed one, and a space is a flush."""
    options = {"batching_type": pulsar.BatchingType.KeyBased, "batching_max_publish_delay_ms": 600_000}
    producer, results = client.create_producer(topic, "p", batching_enabled=True, **options), queue.Queue()
    for keys in steps.split():
        for key in keys:
            delay = datetime.timedelta(milliseconds=1) if key == "!" else None
            body = b"%d" % next(numbers)
            producer.send_async(body, lambda result, _: results.put(result), partition_key=key, deliver_after=delay)
            assert not delay or results.get(timeout=60) == pulsar.Result.Ok
        producer.flush()
        assert all(results.get(timeout=60) == pulsar.Result.Ok for key in keys if key != "!")
    producer.close()


def test_a_program_that_continues_after_its_last_id_may_reuse_higher_ones(configured):
    server = configured(**DEDUPLICATING)
    subscribe(server, "classic")
    create(server, "scalable", "s")
    for topic in "classic", "scalable":
        numbers = itertools.count()
        with connected(server) as client:
            for steps in "ab!", "abababababab!", "a ab!":
                run_program(client, topic, "abababab", numbers)
                run_program(client, topic, steps, numbers)
        expect(server, topic, next(numbers))


def test_reused_ids_that_a_delayed_message_has_overtaken_are_new_after_a_crash(configured):
    server = configured(brokerDeduplicationEnabled="true")
    subscribe(server, "t")
    send_batches(server, "t", [("a", [0, 2, 4, 6]), ("b", [1, 3, 5, 7])])
    with connected(server) as client:
        client.create_producer("t", "p").send(b"8", sequence_id=4, deliver_after=datetime.timedelta(milliseconds=1))
    server.kill9()
    server.start()
    with connected(server) as client:
        producer = client.create_producer("t", "p")
        producer.send(b"9", sequence_id=2)
        producer.send(b"10", sequence_id=3)
    expect(server, "t", 11)


def test_an_overtaken_batch_of_one_message_counts_for_no_lower_id(configured):
    server = configured(**DEDUPLICATING)
    subscribe(server, "t")
    with connected(server) as client:
        client.create_producer("t", "p").send(b"3", sequence_id=3, deliver_after=datetime.timedelta(milliseconds=1))
    send_batches(server, "t", [("b", [1]), ("a", [0, 2])] * 2, "earlier-cpp")
    expect(server, "t", 4)


def test_interleaved_batches_are_stored_once_across_reloads(configured):
    server = configured(**DEDUPLICATING)
    for count in (1, 4, 5, 5):
        for style, (index, _) in STYLES.items():
            if count == 1:
                subscribe(server, style)
            sent = sorted(BATCHES, key=lambda batch, index=index: batch[1][index])[:count]
            send_batches(server, style, sent + sent, style)
            if count == 1:
                assert server.call("PUT", f"{TOPICS}/{style}/unload")[0] == 204
        server.kill9()
        server.start()
    for style in STYLES:
        expect(server, style, 14)


@pytest.mark.parametrize("is_scalable", [False, True])
def test_a_program_that_starts_again_may_form_other_batches(configured, is_scalable):
    server = configured(**DEDUPLICATING)
    create(server, "t", "s") if is_scalable else subscribe(server, "t")
    send_batches(server, "t", [("a", [0, 2]), ("b", [1, 3])])
    if is_scalable:
        change(server, "t", 0)
    for _ in range(2):
        send_batches(server, "t", [("a", [0, 2, 6]), ("b", [1, 3, 5, 7]), ("c", [4, 8])])
        server.kill9()
        server.start()
    expect(server, "t", 9)


def test_the_relay_stores_interleaved_batches_once_across_a_split(configured):
    server = configured(**DEDUPLICATING)
    for style, (index, _) in STYLES.items():
        create(server, style, "s")
        send_batches(server, style, sorted(BATCHES, key=lambda batch, index=index: batch[1][index])[:2], style)
        change(server, style, 0)
        send_batches(server, style, BATCHES + BATCHES, style)
        expect(server, style, 14)


def test_a_client_may_number_its_batches_instead_of_its_messages(configured):
    server = configured(**DEDUPLICATING)
    subscribe(server, "classic")
    create(server, "scalable", "s")
    for topic in "classic", "scalable":
        for end in 20, 40:
            send_batches(server, topic, [("abcdefg", range(n, n + 10)) for n in range(0, end, 10)], has_ids=False)
        expect(server, topic, 40)


@pytest.mark.parametrize("directory", ["sequences-0.4.0", "sequences-1"])
def test_a_stored_snapshot_drops_only_resends(configured, tmp_path, directory):
    """Each topic has the first batch of its style. 0.4.0 has recorded an id that is yet to be sent."""
    unpack(directory, tmp_path / "data0")
    server = configured(**DEDUPLICATING)
    for style in STYLES:
        send_batches(server, style, BATCHES, style)
        expect(server, style, 14)
