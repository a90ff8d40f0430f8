"""AMQP with pika on one server: routing, confirms, deliveries, limits, and Pulsar clients on the same topics."""

import concurrent.futures
import datetime
import decimal
import threading
import uuid

import pika
import pulsar
import pytest
from amqp_support import Inbox, closed_with, confirming, connect, drain, listening, publish, ready
from hulse import Server, until
from pika.exceptions import ConnectionClosedByBroker, NackError, UnroutableError
from pulsar_support import quiet_client

TOPICS = "/admin/v2/persistent/public/default"


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    running = Server(tmp_path_factory.mktemp("amqp") / "data", settings=listening()).start()
    yield running
    running.stop()
    assert running.unannounced() == []


@pytest.fixture
def connection(broker):
    opened = connect(broker)
    yield opened
    if opened.is_open:
        opened.close()


@pytest.fixture
def channel(connection):
    return confirming(connection)


@pytest.fixture
def queue(channel):
    """Declares durable queues of new names: `queue(message_ttl=5)` has the argument `x-message-ttl`."""

    def declare(name=None, **arguments):
        arguments = {"x-" + key.replace("_", "-"): value for key, value in arguments.items()}
        return channel.queue_declare(name or f"q{uuid.uuid4().hex}", durable=True, arguments=arguments).method.queue

    return declare


@pytest.fixture
def client(broker):
    opened = quiet_client(broker)
    yield opened
    opened.close()


def numbers(count, first=0):
    return [str(number).encode() for number in range(first, first + count)]


@pytest.mark.long
def test_confirmed_messages_are_plain_messages_of_the_topic(channel, queue, client):
    name = queue()
    reader = client.subscribe(name, "copy")
    publish(channel, name, *numbers(1000))
    assert channel.queue_declare(name, durable=True).method.message_count == 1000
    assert [reader.receive(60_000).data() for _ in range(1000)] == numbers(1000)
    assert Inbox(channel, name, auto_ack=True).wait(1000) == numbers(1000)


@pytest.mark.long
def test_clients_declare_a_new_queue_at_the_same_time(broker):
    together = threading.Barrier(12)

    def declare():
        with connect(broker, heartbeat=0) as connection:
            channel = connection.channel()
            try:
                for number in range(40):
                    together.wait()
                    channel.queue_declare(f"together-{number}", durable=True)
            except pika.exceptions.AMQPError:
                together.abort()
                raise

    with concurrent.futures.ThreadPoolExecutor(together.parties) as pool:
        assert [done.exception() for done in [pool.submit(declare) for _ in range(12)]] == [None] * 12


def test_properties_come_back_unchanged_and_are_plain_for_pulsar(channel, queue, client):
    name = queue("with/slash")
    reader = client.subscribe("with%2Fslash", "copy")
    headers = {"key": "k", "n": 7, "t": {"a": [1, None]}, "d": decimal.Decimal("1.5")}
    headers["when"] = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    sent = dict(content_type="a/b", headers=headers, correlation_id="c", reply_to="r", message_id="m", timestamp=5)
    sent |= dict(priority=3, type="t", user_id="guest", app_id="app", content_encoding="gzip")
    body = bytes(range(256)) * 4000
    publish(channel, name, body, **sent)
    _, properties, got = channel.basic_get(name, auto_ack=True)
    assert (got, {key: getattr(properties, key) for key in sent}) == (body, sent)
    message = reader.receive(60_000)
    assert (message.data(), message.partition_key(), message.event_timestamp()) == (body, "k", 5000)
    assert message.properties() == {
        **{"content-type": "a/b", "correlation-id": "c", "reply-to": "r", "message-id": "m", "routing-key": name},
        **{"n": "7", "t": '{"a":[1,null]}', "d": "1.5", "when": "1577836800"},
    }


def test_prefetch_holds_and_a_closed_channel_returns_its_messages(connection, channel, queue, client):
    name = queue()
    producer = client.create_producer(name)
    for body in numbers(10):
        producer.send(body)
    reading = connection.channel()
    reading.basic_qos(prefetch_count=3)
    inbox = Inbox(reading, name)
    inbox.wait(3)
    declared = channel.queue_declare(name, passive=True).method
    assert (declared.message_count, declared.consumer_count, inbox.wait(3)) == (7, 1, numbers(3))
    reading.close()
    assert ready(channel, name) == 10
    again = Inbox(channel, name)
    assert again.wait(10) == numbers(10)
    assert [method.redelivered for method, _, _ in again.got] == [True] * 3 + [False] * 7


def test_a_limit_of_the_channel_covers_all_its_consumers(channel, queue):
    names = [queue(), queue()]
    for name in names:
        publish(channel, name, *numbers(3))
    channel.basic_qos(prefetch_count=2, global_qos=True)
    first, second = (Inbox(channel, name) for name in names)
    for delivered in range(2, 7):
        until(lambda least=delivered: len(first.wait(0) + second.wait(0)) >= least)
        ready(channel, names[0])
        assert len(first.wait(0) + second.wait(0)) == delivered
        channel.basic_ack(delivered - 1)


def test_the_messages_of_a_compressed_batch_are_settled_one_by_one(connection, channel, queue, client):
    name = queue()
    options = dict(
        batching_enabled=True, batching_max_publish_delay_ms=60_000, compression_type=pulsar.CompressionType.LZ4
    )
    producer = client.create_producer(name, **options)
    for body in numbers(5):
        producer.send_async(body, None, properties={"n": body.decode()}, partition_key="k")
    producer.flush()
    reading = connection.channel()
    reading.basic_qos(prefetch_count=2)
    inbox = Inbox(reading, name)
    assert inbox.wait(2) == numbers(2)
    assert inbox.got[1][1].headers == {"key": "k", "n": "1"}
    reading.basic_nack(1)
    reading.basic_ack(2)
    assert inbox.wait(4) == [b"0", b"1", b"0", b"2"]
    reading.close()
    assert drain(channel, name) == [b"0", b"2", b"3", b"4"]
    assert ready(channel, name) == 0


def test_a_chunked_message_is_requeued_and_acknowledged_whole(broker, channel, queue, client):
    name, body = queue(), bytes(range(256)) * 24_000
    client.create_producer(name, chunking_enabled=True).send(body)
    channel.basic_qos(prefetch_count=1)
    inbox = Inbox(channel, name)
    inbox.wait(1)
    channel.basic_nack(1)
    assert inbox.wait(2) == [body, body]
    channel.basic_ack(2)
    assert ready(channel, name) == 0
    assert broker.get(f"{TOPICS}/{name}/stats")["subscriptions"]["defaultSubscription"]["msgBacklog"] == 0


def test_requeued_messages_keep_their_place_and_tags_count_once(channel, queue):
    name = queue()
    publish(channel, name, *numbers(4))
    gets = [channel.basic_get(name)[0] for _ in range(3)]
    assert [(method.delivery_tag, method.message_count) for method in gets] == [(1, 3), (2, 2), (3, 1)]
    channel.basic_nack(2, multiple=True)
    assert drain(channel, name) == [b"0", b"1", b"3"]
    channel.basic_recover(requeue=True)
    assert drain(channel, name) == [b"2"]
    with closed_with(406):
        channel.basic_ack(3)
        ready(channel, name)


def test_a_cancelled_consumer_can_still_acknowledge(channel, queue):
    name = queue()
    publish(channel, name, b"a")
    inbox = Inbox(channel, name)
    inbox.wait(1)
    channel.basic_cancel(inbox.tag)
    publish(channel, name, b"b")
    channel.basic_ack(1)
    assert channel.queue_declare(name, passive=True).method.consumer_count == 0
    assert Inbox(channel, name).wait(1) == [b"b"]


def test_exchanges_give_each_matching_queue_one_copy(channel, queue):
    one, two = queue(), queue()
    channel.exchange_declare("topics", "topic")
    for name, key in ((one, "a.*"), (one, "a.#"), (two, "#.z")):
        channel.queue_bind(name, "topics", key)
    channel.queue_bind(one, "amq.headers", arguments={"x-match": "any", "a": 1, "b": 2})
    channel.queue_bind(two, "amq.headers", arguments={"a": 1, "b": 2})
    channel.exchange_declare("front", "direct", arguments={"alternate-exchange": "amq.fanout"})
    channel.exchange_bind("topics", "front", "a")
    channel.queue_bind(two, "amq.fanout")
    publish(channel, "a.z", b"both", exchange="topics")
    publish(channel, "", b"any", exchange="amq.headers", headers={"a": 1})
    publish(channel, "a", b"through", exchange="front")
    publish(channel, "b", b"alternate", exchange="front")
    publish(channel, one, b"blind", headers={"BCC": [two]})
    channel.queue_unbind(two, "topics", "#.z")
    publish(channel, "a.z", b"unbound", exchange="topics")
    assert drain(channel, one) == [b"both", b"any", b"through", b"blind", b"unbound"]
    assert drain(channel, two) == [b"both", b"alternate", b"blind"]


@pytest.mark.long
def test_large_messages_reach_more_queues_than_fit_into_memory_at_once(channel, queue):
    channel.exchange_declare("wide", "fanout")
    names, bodies = [queue() for _ in range(6)], [bytes([number]) * (3 << 20) for number in range(2)]
    for name in names:
        channel.queue_bind(name, "wide")
    publish(channel, "", *bodies, exchange="wide")
    assert all(drain(channel, name) == bodies for name in names)


def test_an_unroutable_message_returns_and_a_missing_exchange_closes_only_the_channel(connection, channel):
    with pytest.raises(UnroutableError) as raised:
        channel.basic_publish("amq.direct", "nobody", b"back", mandatory=True)
    assert [(each.method.reply_code, each.body) for each in raised.value.messages] == [(312, b"back")]
    with closed_with(404):
        channel.basic_publish("missing", "k", b"")
    publish(confirming(connection), "nobody", b"dropped")


def test_length_limits_drop_the_oldest_or_refuse_the_newest(channel, queue):
    dead = queue()
    short = queue(max_length=3, dead_letter_exchange="", dead_letter_routing_key=dead)
    small, strict = queue(max_length_bytes=5), queue(max_length=2, overflow="reject-publish")
    publish(channel, short, *numbers(5))
    publish(channel, small, b"aa", b"bb", b"cc", b"d")
    publish(channel, strict, *numbers(2))
    with pytest.raises(NackError):
        publish(channel, strict, b"too many")
    assert drain(channel, short) == numbers(3, first=2)
    assert Inbox(channel, dead).wait(2) == numbers(2)
    assert drain(channel, small) == [b"bb", b"cc", b"d"]
    assert drain(channel, strict) == numbers(2)
    publish(channel, strict, b"room again")


def test_a_transaction_takes_effect_at_its_commit(connection, channel, queue):
    name = queue()
    publish(channel, name, b"old")
    transacting = connection.channel()
    transacting.tx_select()
    tag = transacting.basic_get(name)[0].delivery_tag
    for end, expected in ((transacting.tx_rollback, 0), (transacting.tx_commit, 3)):
        publish(transacting, name, *numbers(3))
        transacting.basic_ack(tag)
        assert ready(channel, name) == 0
        end()
        assert ready(channel, name) == expected
    transacting.close()
    assert drain(channel, name) == numbers(3)
    with closed_with(406):
        channel.tx_select()


def test_headers_count_about_their_size_against_the_limit_of_a_transaction(connection, channel, queue):
    name, transacting = queue(), connection.channel()
    transacting.tx_select()
    publish(transacting, name, *numbers(100), headers={"long": "x" * 10_000})
    transacting.tx_commit()
    assert ready(channel, name) == 100


def test_deleting_a_queue_cancels_its_consumers_and_spares_other_subscriptions(
    broker, connection, channel, queue, client
):
    name, cancelled = queue(), []
    copy = client.subscribe(name, "copy")
    publish(channel, name, *numbers(3))
    with closed_with(406):
        connection.channel().queue_delete(name, if_empty=True)
    assert (channel.queue_purge(name).method.message_count, ready(channel, name)) == (3, 0)
    channel.add_on_cancel_callback(cancelled.append)
    inbox = Inbox(channel, name)
    with closed_with(406):
        connection.channel().queue_delete(name, if_unused=True)
    connection.channel().queue_delete(name)
    until(lambda: inbox.wait(0) or cancelled)
    assert list(broker.get(f"{TOPICS}/{name}/stats")["subscriptions"]) == ["copy"]
    assert copy.receive(60_000).data() == b"0"
    assert (ready(channel, queue(name)), inbox.got) == (0, [])


def test_exclusive_consumers_and_priorities(connection, channel, queue):
    name = queue()
    only = Inbox(channel, name, exclusive=True)
    with closed_with(403):
        Inbox(connection.channel(), name)
    channel.basic_cancel(only.tag)
    low, high = Inbox(channel, name), Inbox(channel, name, arguments={"x-priority": 5})
    with closed_with(403):
        Inbox(connection.channel(), name, exclusive=True)
    publish(channel, name, *numbers(5))
    assert (high.wait(5), low.got) == (numbers(5), [])


def test_a_reply_goes_directly_to_the_channel_that_asked(broker, channel, queue):
    name = queue()
    replies = Inbox(channel, "amq.rabbitmq.reply-to", auto_ack=True)
    publish(channel, name, b"ping", reply_to="amq.rabbitmq.reply-to")
    with connect(broker) as other:
        serving = confirming(other)
        address = serving.basic_get(name, auto_ack=True)[1].reply_to
        publish(serving, address, b"pong", b"again")
    assert replies.wait(2) == [b"pong", b"again"]


def test_what_is_published_just_before_a_close_is_stored(broker, channel, queue):
    name = queue()
    with connect(broker) as other:
        publish(other.channel(), name, *numbers(200))
    assert ready(channel, name) == 200


@pytest.mark.parametrize(
    ("code", "attempt"),
    [
        (406, lambda channel: channel.queue_declare("p", arguments={"x-max-priority": 256})),
        (406, lambda channel: channel.queue_declare("known", durable=False)),
        (406, lambda channel: channel.queue_declare("known", durable=True, arguments={"x-max-length": 1})),
        (406, lambda channel: channel.exchange_declare("amq.topic", "direct", durable=True)),
        (406, lambda channel: channel.exchange_declare("x", "x-delayed-message")),
        (406, lambda channel: Inbox(channel, "known", arguments={"x-stream-offset": 0})),
        (406, lambda channel: publish(channel, "known", b"", expiration="soon")),
        (406, lambda channel: publish(channel, "known", b"", user_id="another")),
        (406, lambda channel: publish(channel, "known", b"", reply_to="amq.rabbitmq.reply-to")),
        (406, lambda channel: publish(channel, "known", bytes((16 << 20) + 1))),
        (406, lambda channel: publish(channel, "known", b"", headers={"CC": ["k"] * 101})),
        (406, lambda channel: publish(channel, "known", b"", headers={"CC": "k"})),
        (404, lambda channel: channel.queue_bind("known", "missing")),
        (404, lambda channel: channel.basic_get("missing")),
        (403, lambda channel: channel.queue_declare("amq.mine")),
        (403, lambda channel: channel.queue_declare("__change_events")),
        (403, lambda channel: channel.queue_bind("known", "")),
        (403, lambda channel: channel.exchange_delete("amq.direct")),
    ],
)
def test_a_refusal_closes_only_its_channel(connection, channel, queue, code, attempt):
    queue("known")
    with closed_with(code):
        attempt(channel)
    assert ready(connection.channel(), "known") == 0


def test_what_rabbitmq_does_not_implement_closes_the_connection(connection, channel):
    with closed_with(540, ConnectionClosedByBroker):
        channel.basic_qos(prefetch_size=1)


def test_a_virtual_host_is_a_namespace_and_connections_are_counted(broker, channel, queue):
    assert broker.call("PUT", "/admin/v2/namespaces/public/shop")[0] == 204
    name = queue()
    with connect(broker, virtual_host="shop") as other:
        with closed_with(404):
            ready(other.channel(), name)
        other.channel().queue_declare("orders")
        Inbox(other.channel(), "orders")
        stats = broker.get("/admin/v2/persistent/public/shop/orders/stats")
        assert stats["subscriptions"]["defaultSubscription"]["consumers"][0]["clientVersion"].startswith("AMQP Pika")
        until(lambda: broker.metric("hulse_amqp_connections") == 2)
    for name in ("missing", "public/shop/more", "../pulsar/system", "__kafka"):
        with pytest.raises(pika.exceptions.AMQPConnectionError, match="530"):
            connect(broker, virtual_host=name)
