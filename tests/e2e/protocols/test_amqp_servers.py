"""AMQP across restarts and brokers, with authentication and TLS, and with bad input."""

import random
import socket
import ssl
import struct
import tarfile
import time

import cluster
import pika
import pulsar
import pytest
from amqp_support import (
    SECONDS,
    Inbox,
    closed_with,
    confirming,
    connect,
    drain,
    listening,
    port_of,
    publish,
    ready,
    serve,
)
from certificates import Authority
from cluster_faults import frozen
from harness import E2E
from hulse import HERE, Server, free_port, reset, until
from nodes import AFTER_A_FAULT
from test_authentication import CLASSES, guarded, token

assert guarded  # A fixture.

TOPICS = "/admin/v2/persistent/public/default"


def declare_and_publish(server):
    """Leaves what the golden data directory holds."""
    channel = confirming(connect(server))
    channel.exchange_declare("orders", "topic", durable=True)
    channel.exchange_declare("passing", "fanout")
    channel.queue_declare("dead", durable=True)
    channel.queue_declare(
        "new", durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    )
    channel.queue_declare("transient")
    channel.queue_declare("private", durable=True, exclusive=True)
    channel.queue_bind("new", "orders", "*.new")
    publish(channel, "eu.new", b"first", exchange="orders", headers={"n": 1}, priority=4)
    publish(channel, "transient", b"forgotten")


def check_what_was_left(server, is_redelivered=True):
    """Release 0.3.0 did not store whether it had delivered a message."""
    with connect(server) as connection:
        channel = confirming(connection)
        method, properties, body = channel.basic_get("new")
        assert (method.exchange, method.routing_key, method.redelivered) == ("orders", "eu.new", is_redelivered)
        assert (body, properties.headers, properties.priority) == (b"first", {"n": 1}, 4)
        channel.basic_reject(method.delivery_tag, requeue=False)
        publish(channel, "us.new", b"second", exchange="orders")
        assert (drain(channel, "new"), drain(channel, "dead")) == ([b"second"], [b"first"])
        with closed_with(404):
            connection.channel().exchange_declare("passing", passive=True)
        assert channel.queue_declare("transient").method.message_count == 0
        channel.queue_declare("private")


def test_what_is_durable_survives_a_kill_and_nothing_else(configured):
    server = configured(**listening())
    declare_and_publish(server)
    server.kill9()
    check_what_was_left(server.start(), is_redelivered=False)


QUEUES = {
    "ranked": {"x-max-priority": 5, "x-single-active-consumer": True, "x-consumer-timeout": 600_000},
    "counted": {"x-queue-type": "quorum", "x-delivery-limit": 3},
    "bounded": {"x-queue-type": "quorum", "x-max-length-bytes": 1000, "x-overflow": "reject-publish"},
}


def declare_work_queues(server, passive):
    channel = confirming(connect(server))
    channel.exchange_declare("later", "x-delayed-message", passive, True, arguments={"x-delayed-type": "fanout"})
    for name, arguments in QUEUES.items():
        channel.queue_declare(name, passive, durable=True, arguments=arguments)
    return channel


def fill_work_queues(server):
    """Leaves what the golden data directory holds."""
    channel = declare_work_queues(server, passive=False)
    for priority in (1, 4):
        publish(channel, "ranked", b"%d" % priority, priority=priority)
    publish(channel, "counted", b"poison")
    for _ in range(2):
        channel.basic_reject(channel.basic_get("counted")[0].delivery_tag)
    return channel


def check_work_queues(server):
    declare_work_queues(server, passive=True)
    channel = declare_work_queues(server, passive=False)
    assert drain(channel, "ranked") == [b"4", b"1"]
    for count in (2, 3):
        method, properties, _ = channel.basic_get("counted")
        assert properties.headers["x-delivery-count"] == count
        channel.basic_reject(method.delivery_tag)
    assert drain(channel, "counted") == []
    with pytest.raises(pika.exceptions.NackError):
        publish(channel, "bounded", bytes(1001))


def test_a_rejected_message_in_chunks_waits_through_a_restart(configured):
    server, large = configured(**listening()), bytes(6 << 20)
    channel = confirming(connect(server))
    arguments = {"x-queue-type": "quorum", "x-delayed-retry-type": "failed", "x-delayed-retry-min": 2000}
    channel.queue_declare("jobs", durable=True, arguments=arguments)
    publish(channel, "jobs", large, b"never delivered")
    tag, began = channel.basic_get("jobs")[0].delivery_tag, time.time()
    channel.basic_reject(tag)
    channel.connection.close()
    server.stop()
    inbox = Inbox(connect(server.start()).channel(), "jobs")
    assert sorted(inbox.wait(2)) == [large, b"never delivered"]
    assert time.time() - began >= 2
    seen = {body == large: (method.redelivered, properties.headers) for method, properties, body in inbox.got}
    assert seen == {True: (True, {"x-acquired-count": 1, "x-delivery-count": 1}), False: (False, None)}


def test_delivery_counts_survive_kills(configured):
    server = configured(**listening())
    channel = fill_work_queues(server)

    def stored_counts():
        properties = server.get(f"{TOPICS}/counted/internalStats")["cursors"]["defaultSubscription"]["properties"]
        return [name.split(",")[3] for name in properties if name.startswith("hulse.attempts-1.")]

    until(lambda: stored_counts() == ["2"])
    for _ in range(2):
        # The commit of an acknowledgement waits until the cursor is on disk.
        publish(channel, "counted", b"other")
        worker = channel.connection.channel()
        worker.tx_select()
        worker.basic_ack(Inbox(worker, "counted").wait(2).index(b"other") + 1)
        worker.tx_commit()
        server.kill9()
        channel = confirming(connect(server.start()))
    check_work_queues(server)


def bind_many(server):
    """Leaves what `amqp-bindings-1` holds, in which release 0.4.0 has stored all bindings in one record."""
    channel = confirming(connect(server))
    channel.exchange_declare("devices", durable=True, auto_delete=True)
    channel.queue_declare("many", durable=True)
    for number in range(100):
        channel.queue_bind("many", "devices", f"device-{number}", {"n": number})
    return channel


def check_many_bindings(server):
    channel = connect(server).channel()
    channel.queue_unbind("many", "devices", "device-7", {"n": 7})
    channel.queue_bind("many", "devices", "device-100")
    server.kill9()
    channel = connect(server.start()).channel()
    for number in range(102):
        publish(channel, f"device-{number}", b"%d" % number, exchange="devices")
    assert Inbox(channel, "many").wait(100) == [b"%d" % number for number in range(101) if number != 7]
    channel.queue_delete("many")
    with closed_with(404):
        channel.exchange_declare("devices", passive=True)


def fill_extended_types(server):
    """Leaves what `amqp-2` holds, if the server is killed at once."""
    channel = bind_many(server)
    arguments = {"x-delayed-type": "x-consistent-hash", "hash-header": "h"}
    channel.exchange_declare("later", "x-delayed-message", durable=True, arguments=arguments)
    channel.queue_declare("log", durable=True, arguments={"x-queue-type": "stream", "x-max-age": "1D"})
    channel.queue_bind("log", "later", "1")
    publish(channel, "k", b"now", exchange="later")
    publish(channel, "k", b"later", exchange="later", headers={"x-delay": 1000})


def check_extended_types(server):
    channel = connect(server).channel()
    channel.basic_qos(prefetch_count=9)
    assert Inbox(channel, "log", arguments={"x-stream-offset": "first"}).wait(2) == [b"now", b"later"]
    check_many_bindings(server)


GOLDEN = {
    "amqp-1": check_what_was_left,
    "work-queues-1": check_work_queues,
    "amqp-bindings-1": check_many_bindings,
    "amqp-2": check_extended_types,
}


@pytest.mark.parametrize(("name", "check"), GOLDEN.items())
def test_a_folder_with_queues_of_the_first_format_opens(tmp_path, name, check):
    with tarfile.open(E2E / f"golden/{name}.tar.gz") as archive:
        archive.extractall(tmp_path / "data")
    server = Server(tmp_path / "data", settings=listening()).start()
    try:
        check(server)
    finally:
        server.stop()
    assert server.unannounced() == []


def test_a_stopping_server_says_so(configured):
    server = configured(**listening())
    connection = connect(server)
    server.stop()
    with closed_with(320, pika.exceptions.ConnectionClosedByBroker):
        connection.sleep(SECONDS)


@pytest.mark.long
def test_every_broker_serves_every_queue_through_moves_and_a_failover(tmp_path):
    running = cluster.Cluster(tmp_path, cluster.etcd(tmp_path / "etcd"), hosts=[HERE])
    try:
        brokers = [running.broker(**listening()) for _ in range(2)]
        declaring = confirming(connect(brokers[0]))
        declaring.queue_declare(
            "q", durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        )
        declaring.queue_declare("dead", durable=True)
        declaring.queue_bind("q", "amq.direct", "k")
        owner, other = sorted(brokers, key=lambda broker: broker.url != brokers[0].owner("q"))
        near, far = confirming(connect(owner)), confirming(connect(other))

        publish(far, "k", b"got", b"rejected", exchange="amq.direct")
        publish(far, "q", b"expired", expiration="1")
        assert far.basic_get("q", auto_ack=True)[2] == b"got"
        far.basic_reject(far.basic_get("q")[0].delivery_tag, requeue=False)
        assert sorted(Inbox(near, "dead", auto_ack=True).wait(2)) == [b"expired", b"rejected"]
        for asking, answering in ((near, far), (far, near)):
            replies = Inbox(asking, "amq.rabbitmq.reply-to", auto_ack=True)
            publish(asking, "q", b"ping", reply_to="amq.rabbitmq.reply-to")
            publish(answering, answering.basic_get("q", auto_ack=True)[1].reply_to, b"pong")
            assert replies.wait(1) == [b"pong"]

        # The bindings leave their record on the way, and each is in effect on the other broker at once.
        near.queue_declare("log", durable=True, arguments={"x-queue-type": "stream"})
        near.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "direct"})
        for number in range(20):
            binding, publishing = (near, far) if number % 2 else (far, near)
            binding.queue_bind("log", "later", f"{number:250}")
            publish(publishing, f"{number:250}", b"%d" % number, exchange="later")
        near.queue_unbind("log", "later", f"{19:250}")
        publish(far, f"{19:250}", b"unbound", exchange="later")
        publish(far, "log", large := bytes(6 << 20))
        for channel in (near, far):
            reading = channel.connection.channel()
            reading.basic_qos(prefetch_count=9)
            reader = Inbox(reading, "log", arguments={"x-stream-offset": 19})
            assert list(map(hash, reader.wait(2))) == [hash(b"19"), hash(large)]
            assert reader.got[0][1].headers == {"x-stream-offset": 19}
        assert len({row["node"] for row in other.get("/api/connections")}) == 2

        inbox, sent = Inbox(far, "q"), [b"%d" % number for number in range(30)]
        publish(far, "q", *sent[:10])
        inbox.wait(10)
        assert owner.call("PUT", f"{TOPICS}/q/unload")[0] == 204
        publish(far, "q", *sent[10:20])
        inbox.wait(20)
        other.announce(AFTER_A_FAULT)
        publish(near, f"{0:250}", b"delayed", exchange="later", headers={"x-delay": 1000})
        owner.kill9()
        running.brokers.remove(owner)
        publish(far, "q", *sent[20:])
        assert inbox.wait(30) == sent
        assert reader.wait(3)[2] == b"delayed"
        far.basic_ack(0, multiple=True)
        until(
            lambda: (
                far.connection.process_data_events()
                or not other.get(f"{TOPICS}/q/stats")["subscriptions"]["defaultSubscription"]["msgBacklog"]
            )
        )
        running.stop_brokers()
    finally:
        for broker in running.brokers:
            broker.kill9()
        running.stop()


def test_a_role_reaches_only_the_queues_that_it_has_rights_on(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", **listening())
    admin = confirming(connect(server, token("admin")))
    for name in "ab":
        admin.queue_declare(name, durable=True)
    admin.queue_bind("b", "amq.fanout")
    assert server.call("POST", f"{TOPICS}/a/permissions/app", ["produce", "consume"])[0] == 204
    for password, code in (("guest", "403"), (token("app", seconds=-5), "403"), (token("stranger"), "530")):
        with pytest.raises(pika.exceptions.AMQPConnectionError, match=code):
            connect(server, password)
    connection = connect(server, token("app"))
    for attempt in (
        lambda channel: publish(channel, "b", b""),
        lambda channel: publish(channel, "nobody", b"", headers={"CC": ["b"]}),
        lambda channel: publish(channel, "", b"", exchange="amq.fanout"),
        lambda channel: publish(channel, "amq.rabbitmq.reply-to." + "0" * 32, b""),
        lambda channel: channel.basic_get("b"),
        lambda channel: Inbox(channel, "b"),
        lambda channel: ready(channel, "b"),
        lambda channel: channel.queue_purge("b"),
        lambda channel: channel.queue_delete("b"),
        lambda channel: channel.queue_bind("a", "amq.fanout"),
        lambda channel: channel.exchange_declare("mine"),
    ):
        with closed_with(403):
            attempt(confirming(connection))

    assert server.call("PUT", f"{TOPICS}/c")[0] == 204
    assert server.call("POST", f"{TOPICS}/c/permissions/app", ["produce", "consume"])[0] == 204
    with closed_with(403):
        connection.channel().queue_declare(
            "c", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "b"}
        )
    # The target is known only when a message dies. It then stays in its queue.
    channel = confirming(connection)
    channel.queue_declare("c", arguments={"x-dead-letter-exchange": ""})
    publish(admin, "c", b"kept", headers={"CC": ["b"]})
    assert drain(admin, "b") == [b"kept"]
    with closed_with(403):
        channel.basic_reject(channel.basic_get("c")[0].delivery_tag, requeue=False)
        until(lambda: ready(channel, "c") < 0)
    assert (ready(admin, "b"), ready(admin, "c") > 0) == (0, True)

    channel = confirming(connection)
    inbox = Inbox(channel, "a")
    publish(channel, "a", b"allowed")
    assert inbox.wait(1) == [b"allowed"]
    assert server.call("DELETE", f"{TOPICS}/a/permissions/app")[0] == 204
    until(lambda: serve(channel) or channel.is_closed)
    assert drain(admin, "a") == [b"allowed"]


def test_a_producer_cannot_steer_dead_letters_to_a_queue_that_it_may_not_use(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", **listening())
    server.announce("cannot enforce the limits of an AMQP queue")
    connection = connect(server, token("admin"))
    admin, by_key = confirming(connection), {"x-dead-letter-exchange": ""}
    admin.exchange_declare("relay", "fanout")
    admin.exchange_declare("nowhere", "direct", arguments={"alternate-exchange": ""})
    queues = {
        "secret": {},
        "open": {},
        "rejected": by_key,
        "expired": by_key | {"x-message-ttl": 0},
        "alternate": {"x-dead-letter-exchange": "nowhere", "x-message-ttl": 0},
        "first": {"x-dead-letter-exchange": "relay", "x-message-ttl": 0},
        "second": by_key | {"x-message-ttl": 0},
    }
    for name, arguments in queues.items():
        admin.queue_declare(name, durable=True, arguments=arguments)
    admin.queue_bind("second", "relay")
    sources = ["rejected", "expired", "alternate", "first"]
    for name in ["open", *sources]:
        assert server.call("POST", f"{TOPICS}/{name}/permissions/app", ["produce"])[0] == 204
    client = pulsar.Client(server.url, pulsar.AuthenticationToken(token("app")))
    for name in sources:
        producer = client.create_producer(name)
        for key in ("open", "secret"):
            producer.send(name.encode(), {"routing-key": key})
    client.close()

    with closed_with(403):
        channel = connection.channel()
        for _ in range(2):
            channel.basic_reject(channel.basic_get("rejected")[0].delivery_tag, requeue=False)
        until(lambda: ready(channel, "rejected") < 0)
    until(lambda: server.log_text().count("a message names queue 'secret'") >= 3, what="the refused dead letters")
    until(lambda: ready(admin, "open") >= len(sources), what="the permitted dead letters")
    assert (ready(admin, "secret"), sorted(drain(admin, "open"))) == (0, sorted(name.encode() for name in sources))

    # The refused messages are kept, and move on when their producer gets the permission.
    assert server.call("POST", f"{TOPICS}/secret/permissions/app", ["produce"])[0] == 204
    until(lambda: ready(admin, "secret") == 3, what="the kept messages")
    assert (drain(admin, "rejected"), ready(admin, "open")) == ([b"rejected"], 0)


def test_a_connection_ends_with_its_token_unless_it_is_renewed(guarded):
    server = guarded(**listening())
    short = token("app", seconds=4)
    renewed, expiring = connect(server, short, heartbeat=2), connect(server, short, heartbeat=2)
    renewed.update_secret(token("app"), "refreshed")
    with closed_with(320, pika.exceptions.ConnectionClosedByBroker):
        until(lambda: renewed.sleep(0.01) or expiring.sleep(0.01), SECONDS)
    renewed.channel()
    with closed_with(530, pika.exceptions.ConnectionClosedByBroker):
        renewed.update_secret(token("admin"), "promoted")
    connect(server, "secret", user="reader").close()


def test_a_client_certificate_is_a_role(configured, tmp_path):
    authority = Authority(tmp_path / "certificates")
    (certificate, key), trusted = authority.sign("server"), authority.certificate("authority")
    (tmp_path / "users").write_text("reader:abNANd1rDfiNc\n")
    server = configured(
        amqpListeners=f"amqp+ssl://127.0.0.1:{free_port()}",
        tlsCertificateFilePath=certificate,
        tlsKeyFilePath=key,
        tlsTrustCertsFilePath=trusted,
        authenticationEnabled="true",
        authenticationProviders=f"{CLASSES}Basic,{CLASSES}Tls",
        basicAuthConf=tmp_path / "users",
        headers={"Authorization": "Basic cmVhZGVyOnNlY3JldA=="},
    )
    context = ssl.create_default_context(cafile=trusted)
    context.load_cert_chain(*authority.sign("joe"))
    options = dict(
        ssl_options=pika.SSLOptions(context, "localhost"), credentials=pika.credentials.ExternalCredentials()
    )
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port_of(server), **options)) as connection:
        channel = confirming(connection)
        channel.queue_declare("q")
        publish(channel, "q", b"secret", user_id="joe")
        assert drain(channel, "q") == [b"secret"]


HEADER = b"AMQP\0\0\x09\x01"


def frame(kind, channel, payload):
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def method(channel, class_id, method_id, arguments=b""):
    return frame(1, channel, struct.pack(">HH", class_id, method_id) + arguments)


def opening(heartbeat=0):
    """Everything up to an open channel 1."""
    start_ok = method(0, 10, 11, b"\0\0\0\0\x05PLAIN\0\0\0\x04\0a\0b\x05en_US")
    tune_ok = method(0, 10, 31, struct.pack(">HIH", 10, 131072, heartbeat))
    return HEADER + start_ok + tune_ok + method(0, 10, 40, b"\x01/\0\0") + method(1, 20, 10, b"\0")


def close_code(answer):
    at = answer.find(struct.pack(">HH", 10, 50))
    return None if at < 0 else struct.unpack_from(">H", answer, at + 4)[0]


def test_after_a_reset_the_last_publishes_are_stored_and_nothing_is_delivered(configured):
    server = configured(**listening())
    channel = confirming(connect(server))
    channel.queue_declare("q")
    sent = [b"%500d" % number for number in range(50)]
    head = method(1, 60, 40, b"\0\0\0\x01q\0") + frame(2, 1, struct.pack(">HHQH", 60, 0, 500, 0))
    *first, last = [head + frame(3, 1, body) for body in sent]
    # Both take messages without acknowledgements.
    get, consume = method(1, 60, 70, b"\0\0\x01q\x01"), method(1, 60, 20, b"\0\0\x01q\0\x02\0\0\0\0")
    client, answers = socket.create_connection(("127.0.0.1", port_of(server)), SECONDS), bytearray()
    client.sendall(opening())
    until(lambda: answers.extend(client.recv(4096)) or method(1, 20, 11, bytes(4)) in answers, what="the channel")
    with frozen(server.process):
        # The answer to the opening of channel 2 cannot be written. All of this fits into the server's socket buffer.
        client.sendall(b"".join([method(2, 20, 10, b"\0"), *first, get, consume, last, get]))
        reset(client)
    until(lambda: ready(channel, "q") == len(sent), what="all messages")
    assert sorted(Inbox(channel, "q").wait(len(sent))) == sent


@pytest.mark.long
def test_bad_input_costs_one_connection(configured):
    server = configured(**listening())
    channel = confirming(connect(server))
    channel.queue_declare("q")
    nested = b"\0\0\0\0"
    for _ in range(1000):
        nested = struct.pack(">I", len(nested) + 3) + b"\x01aF" + nested
    publishing = opening() + method(1, 60, 40, b"\0\0\0\x01q\0")
    refused = [b"AMQP\x03\x01\0\0", b"AMQP\0\x01\0\0", b"GET / HTTP/1.1\r\n\r\n", random.randbytes(1 << 20)]
    closed = [
        (b"AMQP", None),
        (opening(heartbeat=1), None),
        (HEADER + struct.pack(">BHI", 1, 0, 256 << 20), 501),
        (opening() + struct.pack(">BHI", 3, 1, 256 << 20), 501),
        (opening() + method(1, 50, 10, b"\0\0\x01q\0" + nested), 501),
        (publishing + frame(2, 1, struct.pack(">HHQH", 60, 0, 0, 0x2000) + nested), 502),
        (publishing + frame(2, 1, struct.pack(">HHQH", 60, 0, 1, 0)) + frame(3, 1, b"ab"), 501),
        (publishing + method(1, 90, 10), 505),
        (opening() + frame(3, 1, b"x"), 505),
        (opening() + method(2, 90, 10), 504),
        # A method that crosses the close of its channel is ignored, so the connection ends with the frame after it.
        (opening() + method(1, 90, 20) + method(1, 20, 41) + method(1, 90, 10) + frame(8, 1, b""), 505),
        (opening() + method(11, 20, 10, b"\0"), 530),
        (opening() + method(1, 60, 40, b"\0\0\0\x01q\x02"), 540),
    ]
    sockets = [socket.create_connection(("127.0.0.1", port_of(server)), SECONDS) for _ in refused + closed]
    for each, data in zip(sockets, refused + [data for data, _ in closed], strict=True):
        each.sendall(data)
    answers = []
    for each in sockets:
        with each, each.makefile("rb") as answer:
            answers.append(answer.read())
    assert answers[: len(refused)] == [HEADER] * len(refused)
    assert [close_code(answer) for answer in answers[len(refused) :]] == [code for _, code in closed]
    assert server.log_text().count("connection closed") == len(sockets)
    publish(channel, "q", b"unaffected")
    assert drain(channel, "q") == [b"unaffected"]
