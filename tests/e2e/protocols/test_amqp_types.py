"""Delayed and consistent hash exchanges, streams, large messages and the priorities of consumers.

With HULSE_RABBITMQ set, the tests that take `peer` or `channel` also run against a real RabbitMQ.
"""

import datetime
import random
import socket
import time
import uuid

import pulsar
import pytest
from amqp_support import SECONDS, Inbox, closed_with, confirming, connect, drain, port_of, publish, ready
from hulse import until
from pika.exceptions import ConnectionClosedByBroker
from test_amqp_queues import TOPICS, broker, channel, declare, numbers, peer, unload
from test_amqp_servers import method, opening

assert broker and channel and peer  # Fixtures.


@pytest.fixture
def own(broker):
    """A channel for what RabbitMQ does differently."""
    with connect(broker) as connection:
        yield confirming(connection)


def exchange(channel, kind="x-delayed-message", arguments=None):
    name = f"x{uuid.uuid4().hex}"
    channel.exchange_declare(name, kind, durable=True, arguments={"x-delayed-type": "direct"} | (arguments or {}))
    return name


def delay(channel, through, milliseconds, body, **properties):
    publish(channel, "k", body, exchange=through, headers={"x-delay": milliseconds}, **properties)


def consumer(channel, queue, prefetch=100, **arguments):
    """Consumes on a new channel: `stream_offset=5` is the argument `x-stream-offset`."""
    worker = channel.connection.channel()
    worker.basic_qos(prefetch_count=prefetch)
    return Inbox(worker, queue, arguments={"x-" + key.replace("_", "-"): value for key, value in arguments.items()})


def headers(inbox, name):
    return [properties.headers[name] for _, properties, _ in inbox.got]


def test_a_waiting_message_is_in_no_queue_and_is_routed_when_it_is_due(channel):
    later, name = exchange(channel), declare(channel, max_length=1, overflow="reject-publish")
    channel.queue_bind(name, later, "k")
    for milliseconds in (600_000, "600000"):
        delay(channel, later, milliseconds, b"waiting")
    delay(channel, later, "0", b"now")
    assert (ready(channel, name), drain(channel, name)) == (1, [b"now"])

    inbox, before = Inbox(channel, second := declare(channel)), time.time()
    delay(channel, later, "1500", b"due", expiration="1000")
    channel.queue_bind(second, later, "k")
    channel.queue_purge(name)
    if time.time() - before < 1.5:
        assert inbox.wait(1) == [b"due"] and time.time() - before > 1.49
        assert (headers(inbox, "x-delay"), inbox.got[0][0].exchange) == ([-1500], later)


@pytest.mark.parametrize("is_rejected", [True, False])
def test_a_dead_letter_exchange_delays(channel, is_rejected):
    later, dead = exchange(channel), declare(channel)
    channel.queue_bind(dead, later, "k")
    ttl = {} if is_rejected else {"message_ttl": 1}
    name, before = declare(channel, dead_letter_exchange=later, dead_letter_routing_key="k", **ttl), time.time()
    publish(channel, name, b"retry", headers={"x-delay": "300"})
    if is_rejected:
        channel.basic_reject(channel.basic_get(name)[0].delivery_tag, requeue=False)
    inbox = Inbox(channel, dead)
    assert inbox.wait(1) == [b"retry"] and time.time() - before > 0.29
    assert (headers(inbox, "x-delay"), headers(inbox, "x-first-death-queue")) == ([-300], [name])


def test_only_the_first_delayed_exchange_on_the_way_delays(channel):
    front, first, second = exchange(channel, "fanout"), exchange(channel), exchange(channel)
    channel.exchange_bind(first, front)
    channel.exchange_bind(second, first, "hidden")
    channel.queue_bind(name := declare(channel), second, "hidden")
    channel.queue_bind(name, front)
    publish(channel, "k", b"m", exchange=front, headers={"x-delay": "200", "BCC": ["hidden"]})
    inbox = Inbox(channel, name)
    inbox.wait(2)
    assert [properties.headers for _, properties, _ in inbox.got] == [{"x-delay": "200"}, {"x-delay": -200}]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, lambda key, _: (key, {})),
        ({"hash-header": "h"}, lambda key, other: (other, {"headers": {"h": key}})),
        ({"hash-property": "message_id"}, lambda key, other: (other, {"message_id": key})),
    ],
)
def test_a_consistent_hash_keeps_each_key_in_one_queue(channel, arguments, message):
    hashed, names = exchange(channel, "x-consistent-hash", arguments), [declare(channel) for _ in range(3)]
    inboxes, burst = [Inbox(channel, name, auto_ack=True) for name in names], channel.connection.channel()

    def spread():
        for body in numbers(200):
            key, properties = message(body.decode(), uuid.uuid4().hex)
            publish(burst, key, body, exchange=hashed, **properties)
        until(lambda: sum(len(inbox.wait(0)) for inbox in inboxes) == 200)
        return [{inbox.got.pop()[2] for _ in range(len(inbox.got))} for inbox in inboxes]

    channel.queue_bind(names[0], hashed, "1")
    channel.queue_bind(names[1], hashed, "4")
    light, heavy, _ = spread()
    assert 0 < len(light) < len(heavy)
    channel.queue_bind(names[2], hashed, "2")
    first, second, third = spread()
    assert first <= light and second <= heavy and third
    with closed_with(406):
        channel.queue_bind(names[0], hashed, "heavy")


def test_the_consumers_of_a_stream_start_where_they_ask_and_remove_nothing(peer, channel):
    name = declare(channel, queue_type="stream", max_length_bytes=1, max_age="1s")
    inboxes = [(consumer(channel, name), 0), (consumer(channel, name, stream_offset=3), 3)]
    publish(channel, name, *numbers(5), expiration="1")
    starts = {"first": 0, "last": 4, "next": 5, 2: 2, 5: 5, "1h": 0}
    starts |= {datetime.datetime(year, 1, 1, tzinfo=datetime.UTC): at for year, at in ((2001, 0), (2100, 5))}
    inboxes += [(consumer(channel, name, stream_offset=start), at) for start, at in starts.items()]
    unload(peer, name)
    publish(channel, name, b"5")
    for inbox, first in inboxes:
        assert (inbox.wait(6 - first), headers(inbox, "x-stream-offset")) == (numbers(6)[first:], [*range(first, 6)])
        inbox.channel.basic_ack(0, multiple=True)
    slow = consumer(channel, name, 1, stream_offset="first")
    for tag, settle in enumerate([slow.channel.basic_nack, slow.channel.basic_ack], 1):
        assert slow.wait(tag) == numbers(tag)
        settle(tag)
    channel.queue_delete(name)
    declare(channel, name, queue_type="stream")
    publish(channel, name, b"new")
    assert consumer(channel, name, stream_offset=0).wait(1) == [b"new"]


def test_a_stream_filters_and_refuses_what_only_queues_have(peer, channel):
    name = declare(channel, queue_type="stream")
    for value in ("a", None, "b", "c"):
        publish(channel, name, (value or "none").encode(), headers=value and {"x-stream-filter-value": value})
    assert consumer(channel, name, stream_offset=0, stream_filter=["a", "c"]).wait(2) == [b"a", b"c"]
    lenient = consumer(channel, name, stream_offset=0, stream_filter="b", stream_match_unfiltered=True)
    assert lenient.wait(2) == [b"none", b"b"]
    for attempt in (
        lambda other: consumer(other, name, 0),
        lambda other: declare(other, name),
        lambda other: declare(other, queue_type="stream", message_ttl=5),
        lambda other: declare(other, queue_type="stream", max_age="5x"),
        lambda other: other.queue_declare("passing", arguments={"x-queue-type": "stream"}),
    ):
        with closed_with(406):
            attempt(channel.connection.channel())
    for verb in ("basic_get", "queue_purge"):
        with closed_with(540, ConnectionClosedByBroker):
            getattr(connect(peer).channel(), verb)(name)


def test_a_message_of_16_mib_is_requeued_and_dead_lettered_whole(channel):
    dead, body = declare(channel, queue_type="stream"), random.randbytes(16 << 20)
    name = declare(channel, max_length=2, max_priority=2, dead_letter_exchange="", dead_letter_routing_key=dead)
    publish(channel, name, b"oldest", body, b"newest")
    letters = consumer(channel, dead, stream_offset="first")
    assert letters.wait(1) == [b"oldest"]
    got, _, received = channel.basic_get(name)
    assert hash(received) == hash(body)
    channel.basic_nack(got.delivery_tag)
    publish(channel, name, b"one more")
    assert (hash(letters.wait(2)[1]), drain(channel, name)) == (hash(body), [b"newest", b"one more"])
    again = consumer(channel, dead, stream_offset=headers(letters, "x-stream-offset")[1])
    assert hash(again.wait(1)[0]) == hash(body)
    channel.queue_delete(name)
    channel.queue_delete(dead)


def test_a_pulsar_consumer_reads_a_large_delayed_message(broker, own):
    later, name, body = exchange(own), declare(own), random.randbytes(5 << 20)
    own.queue_bind(name, later, "k")
    client = pulsar.Client(broker.url)
    try:
        reader = client.subscribe(name, "copy")
        delay(own, later, 50, body)
        assert hash(reader.receive(SECONDS * 1000).data()) == hash(body)
    finally:
        client.close()


def test_a_higher_priority_takes_over_a_quorum_queue_when_its_messages_are_settled(peer, channel):
    name = declare(channel, queue_type="quorum", single_active_consumer=True)
    low = consumer(channel, name)
    publish(channel, name, b"a")
    low.wait(1)
    high = consumer(channel, name, priority=5)
    unload(peer, name)
    publish(channel, name, b"b")
    assert (ready(channel, name), low.wait(1), high.got) == (1, [b"a"], [])
    low.channel.basic_ack(1)
    assert high.wait(1) == [b"b"]
    high.channel.close()
    assert low.wait(2) == [b"a", b"b"]


def test_the_highest_priority_succeeds_the_active_consumer_of_a_classic_queue(peer, channel):
    name = declare(channel, single_active_consumer=True)
    first, _, highest = (consumer(channel, name, priority=priority) for priority in (0, 0, 5))
    unload(peer, name)
    publish(channel, name, b"a")
    assert first.wait(1) == [b"a"]
    first.channel.close()
    assert highest.wait(1) == [b"a"]


def fill(broker, name, priorities, **options):
    """Stores one message with each priority. Its body is its number."""
    client = pulsar.Client(broker.url)
    producer = client.create_producer(name, block_if_queue_full=True)
    for number, priority in enumerate(priorities):
        producer.send_async(b"%d" % number, lambda *_: None, {"__priority": str(priority)}, **options)
    producer.flush()
    client.close()


@pytest.mark.long
def test_an_urgent_job_overtakes_a_long_backlog_of_changing_priorities(broker, own):
    name, count = declare(own, max_priority=9), 68_000
    publish(own, name, b"not due", priority=9, headers={"x-delay": 600_000})
    fill(broker, name, [5 if number > 40_000 and number % 101 == 0 else number % 2 for number in range(count)])
    publish(own, name, b"urgent", priority=9)
    expected = [b"urgent", *numbers(count)[40_097::101], b"1", b"3"]
    assert consumer(own, name, len(expected)).wait(len(expected)) == expected
    assert broker.get(f"{TOPICS}/{name}/stats")["subscriptions"]["defaultSubscription"]["msgBacklog"] == count + 2
    own.queue_delete(name)


@pytest.mark.long
def test_a_backlog_with_too_many_priorities_to_remember_keeps_its_order(broker, own):
    name, count = declare(own, max_priority=255), 43_000
    fill(broker, name, [number % 131 for number in range(count)])
    expected = [*numbers(count)[130::131], b"129"]
    assert consumer(own, name, len(expected)).wait(len(expected)) == expected
    own.queue_delete(name)


@pytest.mark.parametrize("arguments", [{"max_priority": 9}, {"queue_type": "quorum"}])
def test_an_urgent_job_overtakes_those_that_became_due_before_it(broker, own, arguments):
    name, count = declare(own, **arguments), 5000
    publish(own, name, b"not due", priority=9, headers={"x-delay": 600_000})
    inbox = consumer(own, name, 1)
    fill(broker, name, [0] * count + [9], deliver_at=int(time.time() * 1000) + 1500)
    publish(own, name, b"keeps the consumer busy", priority=9)
    inbox.wait(1)
    until(lambda: ready(own, name) == count + 1)
    time.sleep(0.02)  # Delayed messages are released every 10 ms.
    inbox.channel.basic_ack(1)
    # On a slow machine, the jobs are due before the consumer is busy.
    assert b"%d" % count in inbox.wait(2)
    own.queue_delete(name)


def test_each_close_is_answered_before_the_socket_closes(broker):
    close, close_ok = method(0, 10, 50, b"\0\xc8\0\0\0\0\0"), method(0, 10, 51)
    with socket.create_connection(("127.0.0.1", port_of(broker)), SECONDS) as client:
        client.sendall(opening() + close * 3)
        answer = b""
        while not answer.endswith(close_ok * 3):
            answer += (more := client.recv(4096))
            assert more
