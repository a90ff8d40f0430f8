"""How queues deliver. With HULSE_RABBITMQ set, the tests that take `peer` also run against a real RabbitMQ."""

import random
import time
import uuid

import pytest
import rabbitmq
from amqp_support import Inbox, closed_with, confirming, connect, drain, listening, publish, ready, serve
from hulse import Server, until
from pika.exceptions import NackError

TOPICS = "/admin/v2/persistent/public/default"


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    settings = listening() | {"maxUnackedMessagesPerConsumer": 50}
    running = Server(tmp_path_factory.mktemp("amqp") / "data", settings=settings).start()
    yield running
    running.stop()
    assert running.unannounced() == []


@pytest.fixture(scope="module", params=["hulse", "rabbitmq"] if rabbitmq.PROGRAM else ["hulse"])
def peer(request, tmp_path_factory):
    if request.param == "hulse":
        yield request.getfixturevalue("broker")
    else:
        with rabbitmq.running(tmp_path_factory.mktemp("rabbitmq")) as running:
            yield running


@pytest.fixture
def channel(peer):
    with connect(peer) as connection:
        yield confirming(connection)


def declare(channel, name=None, **arguments):
    """Declares a durable queue: `message_ttl=5` is the argument `x-message-ttl`."""
    arguments = {"x-" + key.replace("_", "-"): value for key, value in arguments.items()}
    return channel.queue_declare(name or f"q{uuid.uuid4().hex}", durable=True, arguments=arguments).method.queue


def numbers(count):
    return [b"%d" % number for number in range(count)]


def unload(peer, name):
    if isinstance(peer, Server):
        assert peer.call("PUT", f"{TOPICS}/{name}/unload")[0] == 204


def test_unknown_arguments_and_hints_about_storage_are_accepted(channel):
    name = declare(channel, ha_policy="all", queue_version=2, own=1)
    declare(channel, queue_type="quorum", dead_letter_strategy="at-least-once", quorum_initial_group_size=3)
    channel.exchange_declare("hinted", arguments={"x-own": 1})
    Inbox(channel, name, arguments={"x-cancel-on-ha-failover": True})
    for arguments in ({"max_priority": 256}, {"max_age": "1D"}, {"name": name, "max_priority": 3}):
        with closed_with(406):
            declare(channel.connection.channel(), **arguments)


def test_a_limit_in_bytes_refuses_publishes_and_drops_nothing(channel):
    name = declare(channel, max_length_bytes=35_000, overflow="reject-publish")
    sent = [number.ljust(10_000) for number in numbers(4)]
    publish(channel, name, *sent[:3])
    with pytest.raises(NackError):
        publish(channel, name, sent[3])
    # A message that a consumer holds takes no room.
    channel.basic_get(name)
    publish(channel, name, sent[3])
    assert drain(channel, name) == sent[1:]


def test_idle_consumers_get_a_burst_in_turns(channel):
    name, burst = declare(channel), channel.connection.channel()
    first, second = Inbox(channel, name), Inbox(channel, name)
    burst.tx_select()
    publish(burst, name, *numbers(10))
    burst.tx_commit()
    until(lambda: len(first.wait(0) + second.wait(0)) == 10)
    assert sorted([first.wait(0), second.wait(0)]) == [numbers(10)[::2], numbers(10)[1::2]]


def test_a_purge_spares_unacknowledged_messages(peer, channel):
    name, worker = declare(channel), channel.connection.channel()
    publish(channel, name, *numbers(6))
    tags = [worker.basic_get(name)[0].delivery_tag for _ in range(3)]
    worker.basic_nack(tags[1])
    until(lambda: ready(channel, name) == 4)
    unload(peer, name)
    channel.queue_purge(name)
    assert ready(channel, name) == 0
    worker.close()
    until(lambda: ready(channel, name) == 2)
    assert drain(channel, name) == [b"0", b"2"]


def test_a_prefetch_limit_lifts_the_limit_of_unacknowledged_bytes(channel):
    dead, sent = declare(channel), [number.ljust(500_000) for number in numbers(101)]
    name = declare(channel, dead_letter_exchange="", dead_letter_routing_key=dead)
    publish(channel, name, *sent)
    channel.basic_qos(prefetch_count=100)
    assert (len(Inbox(channel, name).wait(100)), ready(channel, name)) == (100, 1)
    # The bodies of the later messages are read again.
    channel.basic_ack(40, multiple=True)
    channel.basic_nack(100, multiple=True, requeue=False)
    assert list(map(hash, Inbox(channel, dead, auto_ack=True).wait(60))) == list(map(hash, sent[40:100]))
    channel.queue_delete(name)
    channel.queue_delete(dead)


@pytest.mark.long
def test_messages_that_expire_while_their_queue_is_unloaded_have_one_dead_letter(peer, channel):
    dead, burst = declare(channel), channel.connection.channel()
    name = declare(channel, message_ttl=1, dead_letter_exchange="", dead_letter_routing_key=dead)
    burst.tx_select()
    publish(burst, name, *numbers(3000))
    burst.tx_commit()
    for count in range(1, 3000, 300):
        until(lambda least=count: ready(channel, dead) >= least, 60)
        unload(peer, name)
    until(lambda: ready(channel, name) == 0 and ready(channel, dead) >= 3000)
    assert ready(channel, dead) == 3000


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_the_deaths_of_a_message_begin_again_when_a_worker_publishes_it(channel, kind):
    def waiting_for(queue):
        return declare(channel, queue_type=kind, message_ttl=1, dead_letter_exchange="", dead_letter_routing_key=queue)

    first = waiting_for(second := waiting_for(work := declare(channel)))
    inbox, headers = Inbox(channel, work), {}
    for count, passed in enumerate([[first, second], [first, second], [second]], 1):
        publish(channel, passed[0], b"job", headers=headers)
        inbox.wait(count)
        headers = inbox.got[-1][1].headers
        assert [(death["queue"], death["count"]) for death in headers["x-death"]] == [(one, 1) for one in passed[::-1]]
        assert (headers["x-first-death-queue"], headers["x-last-death-queue"]) == (passed[0], second)
    publish(channel, work, b"job", headers=headers)
    inbox.wait(4)
    assert inbox.got[-1][1].headers == headers


def test_higher_priorities_overtake_the_backlog(channel):
    name = declare(channel, max_priority=5)
    publish(channel, name, *numbers(150))
    for priority in (1, 9, 5, 3):
        publish(channel, name, b"p%d" % priority, priority=priority)
    channel.basic_qos(prefetch_count=1)
    inbox = Inbox(channel, name)
    inbox.wait(1)
    publish(channel, name, b"p4", priority=4)
    for tag in range(1, 7):
        inbox.wait(tag)
        channel.basic_ack(tag)
    assert inbox.wait(7) == [b"p9", b"p5", b"p4", b"p3", b"p1", b"0", b"1"]


@pytest.mark.parametrize("read", [drain, lambda channel, name: Inbox(channel, name).wait(9)])
def test_a_quorum_queue_delivers_the_highest_of_32_priorities_first(peer, channel, read):
    if not isinstance(peer, Server):
        pytest.skip("RabbitMQ has strict priorities from 4.3 on")
    name = declare(channel, queue_type="quorum")
    for number, priority in enumerate([None, 4, 0, 1, 5, 31, 200, 5, 7]):
        publish(channel, name, b"%d" % number, priority=priority)
    stored = {"queue.declared": "1", "queue.strict-priorities": "1"}
    until(lambda: peer.get(f"{TOPICS}/{name}/subscription/defaultSubscription/properties") == stored)
    unload(peer, name)
    assert b"".join(read(channel, name)) == b"568470132"


def test_a_quorum_queue_reads_ahead_only_once_it_has_several_priorities(broker):
    channel = confirming(connect(broker))
    name = declare(channel, queue_type="quorum")
    publish(channel, name, b"a", b"b", priority=0)
    assert broker.get(f"{TOPICS}/{name}/subscription/defaultSubscription/properties") == {"queue.declared": "1"}
    channel.basic_reject(channel.basic_get(name)[0].delivery_tag)
    publish(channel, name, b"c", priority=1)
    until(lambda: len(broker.get(f"{TOPICS}/{name}/subscription/defaultSubscription/properties")) == 2)
    unload(broker, name)
    assert drain(channel, name) == [b"a", b"c", b"b"]
    channel.connection.close()


def test_the_first_urgent_message_of_a_quorum_queue_overtakes_all_but_returned_ones(channel):
    name = declare(channel, queue_type="quorum")
    publish(channel, name, b"a", b"b")
    channel.basic_qos(prefetch_count=1)
    inbox = Inbox(channel, name)
    inbox.wait(1)
    publish(channel, name, b"urgent", priority=5)
    for tag, settle in enumerate([channel.basic_nack, channel.basic_ack, channel.basic_ack], 1):
        inbox.wait(tag)
        settle(tag)
    assert inbox.wait(4) == [b"a", b"a", b"urgent", b"b"]


def test_one_priority_keeps_its_order_when_the_connection_fills(channel):
    name = declare(channel, max_priority=5)
    publish(channel, name, *[number.ljust(200_000) for number in numbers(100)])
    assert [body.rstrip() for body in Inbox(channel, name).wait(100)] == numbers(100)
    channel.queue_delete(name)


def test_a_single_active_consumer_is_replaced_only_when_it_leaves(peer, channel):
    name = declare(channel, single_active_consumer=True)
    first, second, third = (Inbox(channel.connection.channel(), name) for _ in range(3))
    publish(channel, name, b"a", b"b")
    first.wait(2)
    unload(peer, name)
    publish(channel, name, b"c")
    assert (first.wait(3), second.got) == ([b"a", b"b", b"c"], [])
    first.channel.close()
    assert second.wait(3) == [b"a", b"b", b"c"]
    second.channel.basic_cancel(second.tag)
    publish(channel, name, b"d")
    assert third.wait(1) == [b"d"]


@pytest.mark.parametrize("is_rejected", [True, False])
def test_a_message_dies_at_its_delivery_limit(channel, is_rejected):
    dead, counts = declare(channel), []
    limited = dict(queue_type="quorum", delivery_limit=2, dead_letter_exchange="", dead_letter_routing_key=dead)
    name = declare(channel, **limited)
    publish(channel, name, b"poison")
    for _ in range(3):
        until(lambda: ready(channel, name) == 1)
        with channel.connection.channel() as worker:
            method, properties, _ = worker.basic_get(name)
            counts.append((properties.headers or {}).get("x-delivery-count"))
            if is_rejected:
                worker.basic_reject(method.delivery_tag)
    inbox = Inbox(channel, dead)
    assert inbox.wait(1) == [b"poison"]
    assert inbox.got[0][1].headers["x-first-death-reason"] == "delivery_limit"
    assert (counts, drain(channel, name)) == ([None, 1, 2], [])


@pytest.mark.parametrize(("arguments", "deliveries"), [({}, 21), ({"delivery_limit": -1}, 25)])
def test_a_quorum_queue_counts_deliveries_through_moves_up_to_its_default_limit(peer, channel, arguments, deliveries):
    name = declare(channel, queue_type="quorum", **arguments)
    publish(channel, name, b"poison")
    inbox = Inbox(channel, name)
    for tag in range(1, deliveries):
        inbox.wait(tag)
        if tag % 6 == 0:
            unload(peer, name)
        channel.basic_reject(tag)
    inbox.wait(deliveries)
    assert [(one[1].headers or {}).get("x-delivery-count", 0) for one in inbox.got] == list(range(deliveries))
    channel.basic_reject(deliveries)
    publish(channel, name, b"next")
    assert inbox.wait(deliveries + 1)[deliveries] == (b"poison" if arguments else b"next")


def test_waiting_retries_neither_displace_ready_messages_nor_keep_them_from_expiring(broker):
    with connect(broker) as connection:
        channel = confirming(connection)
        dead = declare(channel)
        limits = dict(max_length_bytes=1000, dead_letter_exchange="", dead_letter_routing_key=dead)
        name = declare(channel, queue_type="quorum", delayed_retry_min=600_000, **limits)
        for _ in range(2):
            publish(channel, name, bytes(900))
            channel.basic_reject(channel.basic_get(name)[0].delivery_tag)
        publish(channel, name, b"expiring", expiration="200")
        publish(channel, name, b"a", b"b", b"c")
        until(lambda: ready(channel, dead) > 0)
        assert (drain(channel, name), drain(channel, dead)) == ([b"a", b"b", b"c"], [b"expiring"])
        assert channel.queue_purge(name).method.message_count == 2


def test_an_auto_delete_queue_stays_for_a_consumer_that_is_rejoining_it(peer, channel):
    name = channel.queue_declare("", durable=True, auto_delete=True).method.queue
    leaving, staying = Inbox(channel, name), Inbox(channel, name)
    unload(peer, name)
    channel.basic_cancel(leaving.tag)
    publish(channel, name, b"m")
    assert staying.wait(1) == [b"m"]


@pytest.mark.parametrize(("seed", "levels"), [(1, 0), (2, 0), (3, 3), (4, 3)])
def test_seeded_operations_agree_with_a_model_while_the_queue_moves(peer, channel, seed, levels):
    chance, name = random.Random(seed), declare(channel, **({"max_priority": levels} if levels else {}))
    waiting, held, seen = set(), {}, set()
    for number in range(200):
        step = chance.choices(["publish", "get", "ack", "nack", "purge", "move"], [30, 30, 12, 15, 2, 4])[0]
        if step == "publish":
            priority = chance.randrange(5)
            publish(channel, name, b"%d" % number, priority=priority)
            waiting.add((-min(priority, levels), number))
        elif step == "get" and waiting:
            (method, _, body), first = channel.basic_get(name), min(waiting)
            assert int(body) == first[1], number
            assert method.redelivered == (first in seen), number
            held[method.delivery_tag] = first
            waiting.remove(first)
            seen.add(first)
        elif step in ("ack", "nack") and held:
            message = held.pop(tag := chance.choice(list(held)))
            if step == "nack":
                waiting.add(message)
            channel.basic_nack(tag, requeue=step == "nack")
        elif step == "purge":
            assert channel.queue_purge(name).method.message_count == len(waiting), number
            waiting.clear()
        elif step == "move":
            unload(peer, name)
        until(lambda: ready(channel, name) == len(waiting), what=f"the length after step {number}")


def test_a_delayed_message_is_never_early(broker):
    with connect(broker) as connection:
        channel = confirming(connection)
        channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "topic"})
        channel.queue_bind(name := declare(channel), "later", "a.*")
        inbox, before = Inbox(channel, name), time.time()
        publish(channel, "a.b", b"late", exchange="later", headers={"x-delay": 900})
        assert inbox.wait(1) == [b"late"] and time.time() - before > 0.89
        with closed_with(406):
            channel.exchange_declare("later", "topic")


def test_a_consumer_that_holds_a_message_for_too_long_loses_its_channel(broker):
    with connect(broker, heartbeat=6) as connection:
        channel, worker = confirming(connection), connection.channel()
        publish(channel, name := declare(channel, consumer_timeout=100), b"job")
        worker.basic_get(name)
        until(lambda: serve(channel) or worker.is_closed)
        assert drain(channel, name) == [b"job"]


def test_the_consumer_timeout_of_a_quorum_queue_cancels_only_that_consumer(broker):
    with connect(broker, heartbeat=2) as connection:
        channel, cancelled = confirming(connection), []
        channel.add_on_cancel_callback(lambda frame: cancelled.append(frame.method.consumer_tag))
        name, other = declare(channel, queue_type="quorum", consumer_timeout=100), declare(channel)
        publish(channel, other, b"held")
        beside = Inbox(channel, other)
        beside.wait(1)
        publish(channel, name, b"job")
        slow = Inbox(channel, name)
        until(lambda: serve(channel) or cancelled)
        assert (cancelled, slow.wait(1)) == ([slow.tag], [b"job"])
        # The late acknowledgement is no error, and removes nothing.
        channel.basic_ack(slow.got[0][0].delivery_tag)
        channel.basic_ack(beside.got[0][0].delivery_tag)
        publish(channel, other, b"next")
        assert beside.wait(2) == [b"held", b"next"]
        method, properties, body = channel.basic_get(name, auto_ack=True)
        assert (body, method.redelivered, properties.headers) == (b"job", True, {"x-acquired-count": 1})
