"""MQTT clients on a standalone: mosquitto's tools, paho, and raw packets."""

import concurrent.futures
import contextlib
import random
import shutil
import subprocess
import tarfile

import languages
import pulsar
import pytest
from certificates import Authority
from harness import E2E
from hulse import free_port, until
from mqtt_support import (
    DISCONNECT,
    HOST,
    LASTING,
    PUBACK,
    PUBREC,
    PUBREL,
    SECONDS,
    Device,
    Will,
    Wire,
    admin_path,
    connect_packet,
    listener,
    packet,
    publish_packet,
)
from test_authentication import CLASSES, SECRET, token


@pytest.fixture
def mqtt(configured):
    """Starts a server with an MQTT port. Its `device` and `wire` connect clients, which are closed afterwards."""
    with contextlib.ExitStack() as cleanup:

        def start(more="", **settings):
            port, address = listener()
            server = configured(mqttListeners=address + more, **settings)
            server.mqtt_port = port

            def device(*arguments, password=None, **options):
                made = cleanup.enter_context(contextlib.closing(Device(*arguments, **options)))
                if password:
                    made.client.username_pw_set("any", password)
                return made.connect(port)

            server.device = device
            server.wire = lambda: cleanup.enter_context(contextlib.closing(Wire(port)))
            server.pulsar = lambda: cleanup.enter_context(contextlib.closing(pulsar.Client(server.url)))
            return server

        yield start


@pytest.fixture
def guarded(mqtt, tmp_path):
    """Starts a server on which the role `a` may use the topic `a` and nothing else."""

    def start(**settings):
        (tmp_path / "secret.key").write_bytes(SECRET)
        server = mqtt(
            headers={"Authorization": f"Bearer {token('admin')}"},
            authenticationEnabled="true",
            authenticationProviders=f"{CLASSES}Token,{CLASSES}Tls",
            tokenSecretKey=f"file://{tmp_path / 'secret.key'}",
            authorizationEnabled="true",
            superUserRoles="admin",
            **settings,
        )
        assert server.call("PUT", admin_path("a"))[0] == 204
        assert server.call("POST", admin_path("a") + "/permissions/a", ["produce", "consume"])[0] == 204
        return server

    return start


def mosquitto(tool, port, *arguments):
    if not shutil.which(tool):
        languages.missing(tool)
    return [tool, "-h", HOST, "-p", str(port), *arguments]


def run(command):
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=SECONDS).stdout


def crash(server):
    server.kill9()
    server.start()


def subscriptions(server, name):
    return server.get(admin_path(name) + "/stats")["subscriptions"]


def stored(server, name):
    """The payloads in a topic, which needs a subscription that keeps them."""
    reader, payloads = server.pulsar().create_reader(name, pulsar.MessageId.earliest), []
    while reader.has_message_available():
        payloads.append(reader.read_next(SECONDS * 1000).data())
    return payloads


@pytest.mark.parametrize("version", ["mqttv31", "mqttv311", "mqttv5"])
def test_mosquitto_and_pulsar_read_what_mosquitto_publishes(mqtt, version):
    server = mqtt()
    consumer = server.pulsar().subscribe("dev%2F1", "s")
    session = ["-V", version, "-c", "-i", "sub", "-q", "2", "-t", "dev/+"]
    run(mosquitto("mosquitto_sub", server.mqtt_port, *session, "-E"))
    for qos in "012":
        run(mosquitto("mosquitto_pub", server.mqtt_port, "-V", version, "-t", "dev/1", "-m", f"x{qos}", "-q", qos))
        message = consumer.receive(SECONDS * 1000)
        assert (message.data().decode(), message.properties()) == (f"x{qos}", {})
    printed = run(mosquitto("mosquitto_sub", server.mqtt_port, *session, "-C", "3", "-F", "%t %q %p"))
    assert printed.splitlines() == ["dev/1 0 x0", "dev/1 1 x1", "dev/1 2 x2"]
    assert server.metric("mop_received_count") == server.metric("mop_send_count") == 3


def test_batches_and_chunks_of_pulsar_arrive_as_plain_messages(mqtt):
    server = mqtt(mqttMessageKeyFromProp="key", mqttEventTimeFromProp="at", maxMessageSize=100_000)
    device, client = server.device("d", lasting=True), server.pulsar()
    assert device.subscribe("t") == [1]
    batching = {"batching_enabled": True, "batching_max_messages": 5, "batching_max_publish_delay_ms": 60_000}
    producer = client.create_producer("t", compression_type=pulsar.CompressionType.LZ4, **batching)
    for n in range(5):
        producer.send_async(b"m%d" % n, None, partition_key=f"p{n}", properties={"k": str(n)}, event_timestamp=n + 1)
    producer.flush()
    got = [(message.payload, message.properties.UserProperty) for message in device.take(5)]
    assert got == [(b"m%d" % n, [("k", str(n)), ("key", f"p{n}"), ("at", str(n + 1))]) for n in range(5)]
    large = random.randbytes(250_000)
    client.create_producer("t", chunking_enabled=True).send(large)
    assert device.take(1)[0].payload == large
    until(lambda: subscriptions(server, "t")["mqtt.session.d"]["msgBacklog"] == 0)
    assert subscriptions(server, "t")["mqtt.session.d"]["consumers"][0]["clientVersion"] == "MQTT 5"

    consumer = client.subscribe("u", "s")
    user = [("key", "k"), ("at", "7")]
    assert device.publish("u", "x", UserProperty=user, ContentType="a/b", ResponseTopic="r", CorrelationData=b"c") == 0
    message = consumer.receive(SECONDS * 1000)
    assert (message.partition_key(), message.event_timestamp()) == ("k", 7)
    assert message.properties() == dict(user) | {"content-type": "a/b", "reply-to": "r", "correlation-id": "c"}


def test_a_session_that_has_lost_a_subscription_does_not_get_messages_older_than_its_filter(mqtt):
    server = mqtt()
    publisher, wire = server.device(), server.wire().resume("s")
    publisher.publish("t", "old")
    assert wire.subscribe("+") == 1
    assert server.call("DELETE", admin_path("t") + "/subscription/mqtt.session.s?force=true")[0] == 204
    wire = server.wire().resume("s")
    until(lambda: subscriptions(server, "t"))
    publisher.publish("t", "new")
    assert wire.delivery().payload == b"new"


def test_a_client_id_does_not_reach_the_pulsar_subscription_of_that_name(mqtt):
    server = mqtt()
    assert server.call("PUT", admin_path("t") + "/subscription/billing")[0] == 204
    publisher = server.device()
    publisher.publish("t", "before")
    device = server.device("billing", lasting=True)
    assert device.subscribe("t") == [1]
    publisher.publish("t", "after")
    assert device.payloads(1) == ["after"]
    assert (device.unsubscribe("t"), device.subscribe("+")) == ([0], [1])
    device.close()
    assert not server.device("billing").was_present
    assert {name: found["msgBacklog"] for name, found in subscriptions(server, "t").items()} == {"billing": 2}


def test_a_takeover_repeats_only_what_is_unacknowledged(mqtt):
    server = mqtt()
    first, publisher = server.wire().resume("s1"), server.device()
    first.subscribe("t")
    for payload in "abc":
        publisher.publish("t", payload)
    sent = [first.delivery() for _ in range(3)]
    first.acknowledge(PUBACK, sent[0].mid)
    assert list(first.deliveries_so_far()) == []
    second = server.wire().resume("s1")
    assert (first.expect(DISCONNECT)[0], second.was_present) == (0x8E, True)
    publisher.publish("t", "d")
    again = [second.delivery() for _ in range(3)]
    assert [(of.payload, of.dup) for of in again] == [(b"b", True), (b"c", True), (b"d", False)]
    assert [of.mid for of in again[:2]] == [of.mid for of in sent[1:]]


def test_what_a_client_sent_before_it_connected_again_is_stored(mqtt):
    server, clients, count = mqtt(), 6, 15
    assert server.call("PUT", admin_path("t") + "/subscription/keep")[0] == 204

    def publish(client_id):
        wire = server.wire().connect(client_id)
        wire.send(publish_packet("t", bytes(200_001), 0) * count + packet(DISCONNECT << 4))
        wire.close()
        server.wire().connect(client_id)

    def stored():
        return server.get(admin_path("t") + "/stats")["msgInCounter"]

    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        list(pool.map(publish, map(str, range(clients))))
    until(lambda: stored() == clients * count, what="all messages")


def abandon(server, client_id, topic_filter, **options):
    """Leaves a session without a connection, and returns the code of its SUBACK."""
    wire = server.wire().resume(client_id, **options)
    assert wire.code == 0
    code = wire.subscribe(topic_filter)
    wire.send(packet(DISCONNECT << 4))
    assert wire.is_closed()
    wire.close()
    return code


def test_pulsar_consumers_join_a_shared_subscription(mqtt):
    server = mqtt()
    members = [server.device(), server.device()]
    assert [member.subscribe("$share/g/w", qos=2) for member in members] == [[1], [1]]
    client, of_pulsar = server.pulsar(), []

    def on_message(consumer, message):
        of_pulsar.append(message.data().decode())
        consumer.acknowledge(message)

    _consumer = client.subscribe("w", "g", consumer_type=pulsar.ConsumerType.Shared, message_listener=on_message)
    publisher = server.device()
    for n in range(300):
        publisher.publish("w", str(n))
    until(lambda: subscriptions(server, "w")["g"]["msgBacklog"] == 0)
    shares = [of_pulsar, *(member.payloads(member.messages.qsize()) for member in members)]
    assert all(shares) and sorted(int(n) for share in shares for n in share) == list(range(300))


def test_flow_control_aliases_and_packet_sizes(mqtt):
    server = mqtt(receiveMaximum=3, mqttMessageMaxLength=1000)
    wire = server.wire().connect("c", extra=b"\x21\0\2" + b"\x22\0\1" + b"\x27\0\0\0\x40")
    wire.subscribe("t")
    publisher = server.wire().connect("p")
    for n, payload in enumerate([b"x" * 64, *(b"%d" % n for n in range(10))]):
        publisher.send(publish_packet("" if n else "t", payload, 1, extra=b"\x23\0\5"))
        assert publisher.expect(PUBACK) == b"\0\1"
    window = [wire.delivery(), wire.delivery()]
    for n in range(8):
        assert list(wire.deliveries_so_far()) == []
        wire.acknowledge(PUBACK, window[n].mid)
        window.append(wire.delivery())
    assert [(of.topic, of.payload) for of in window] == [("" if n else "t", b"%d" % n) for n in range(10)]

    for sent, code in [
        (b"".join(publish_packet("u", b"", 2, mid) for mid in range(1, 5)), 0x93),
        (publish_packet("u", b"", 0, extra=b"\x23\0\x41"), 0x94),
        (publish_packet("", b"", 0, extra=b"\x23\0\1"), 0x82),
        (publish_packet("u", b"x" * 1000, 0), 0x95),
        (connect_packet("again"), 0x82),
    ]:
        wire = server.wire().connect("")
        wire.send(sent)
        while (answer := wire.read())[0] >> 4 != DISCONNECT:
            pass
        assert answer[1][0] == code


@pytest.mark.parametrize("qos", [1, 2])
def test_a_non_persistent_topic_has_several_messages_in_flight(mqtt, qos):
    server, name = mqtt(), "non-persistent://public/default/n"
    subscriber, publisher = server.wire().resume("s"), server.device()
    assert subscriber.subscribe(name, qos) == qos
    for n in range(3):
        assert publisher.publish(name, str(n), qos) == 0
    assert [subscriber.delivery().payload for _ in range(3)] == [b"0", b"1", b"2"]


def test_partitions_other_namespaces_unloading_and_unsubscribing(mqtt):
    server = mqtt()
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    assert server.call("PUT", "/admin/v2/persistent/public/other/p/partitions", 3)[0] == 204
    device, name = server.device("d", lasting=True), "persistent://public/other/p"
    filters = [
        "persistent://public/other/#",
        "#",
        "non-persistent://public/other/n",
        "persistent://no/such/#",
        "$share/g",
    ]
    assert device.subscribe(*filters, qos=2) == [2, 2, 2, 0x8F, 0x8F]
    for n in range(6):
        assert device.publish(name, str(n), qos=2) == 0
        assert [(message.topic, message.payload) for message in device.take(1)] == [(name, b"%d" % n)]
        if n == 2:
            assert server.call("PUT", "/admin/v2/namespaces/public/other/unload")[0] == 204
    volatile = "/admin/v2/non-persistent/public/other/n/stats"
    until(lambda: '"consumerName"' in server.call("GET", volatile)[1])
    for qos in (1, 2):
        assert device.publish(filters[2], "volatile", qos) == 0
        assert device.payloads(1) == ["volatile"]
    assert (device.unsubscribe(filters[0]), device.unsubscribe(filters[0])) == ([0], [0x11])
    assert server.get("/admin/v2/persistent/public/other/p/subscriptions") == []
    device.publish(name, "unheard")
    device.publish("t", "heard")
    assert device.payloads(1) == ["heard"]


def test_tls_websocket_and_client_certificates(guarded, tmp_path):
    authority = Authority(tmp_path / "tls")
    certificate, key = authority.sign("server")
    trusted, ports = (
        authority.certificate("authority"),
        {scheme: free_port() for scheme in ("mqtt+ssl", "ws", "ws+ssl")},
    )
    server = guarded(
        more="".join(f",{scheme}://{HOST}:{port}" for scheme, port in ports.items()),
        mqttTlsCertificateFilePath=certificate,
        mqttTlsKeyFilePath=key,
        mqttTlsTrustCertsFilePath=trusted,
    )
    own, large = authority.sign("a"), random.randbytes(1_000_000)
    for scheme, port in ports.items():
        with contextlib.closing(Device(transport="websockets" if "ws" in scheme else "tcp")) as device:
            if "ssl" in scheme:
                device.client.tls_set(trusted, *own)
            else:
                device.client.username_pw_set("any", token("a"))
            assert device.connect(port).subscribe("a", "b") == [1, 0x87]
            assert device.publish("a", large) == 0
            assert device.take(1)[0].payload == large
    until(lambda: server.metric("mop_active_client_count") == 0)


def test_a_role_reaches_only_its_topics(guarded):
    server = guarded(anonymousUserRole="admin")
    assert [server.wire().connect("c", token=password).code for password in ("", "wrong")] == [0x86, 0x86]
    admin, device = server.device("same", password=token("admin")), server.device("same", password=token("a"))
    admin.publish("b", "secret", retain=True)
    assert admin.subscribe("b") == [1]
    assert device.subscribe("b", "$share/g/b", "#", "persistent://public/__mqtt/#") == [0x87, 0x87, 1, 1]
    assert [device.publish("b", "x"), device.publish("a", "x", ResponseTopic="b")] == [0x87, 0x87]
    wire = server.wire().connect("c", token=token("a"))
    wire.send(publish_packet("b", b"x", 0) + publish_packet("b", b"x", 2))
    assert wire.expect(PUBREC)[2] == 0x87
    assert server.wire().connect("c", token=token("a"), will=Will("b")).code == 0x87
    old = server.device(version=4, password=token("a"))
    old.client.publish("b", "x", 1)
    old.disconnects.get(timeout=SECONDS)
    old.close()
    for topic in ("b", "born", "a"):
        admin.publish(topic, topic)
    assert (device.payloads(1), admin.payloads(2)) == (["a"], ["secret", "b"])

    leaving = server.wire().connect("leaving", token=token("a"), will=Will("a"))
    leaving.subscribe("a")
    admin.subscribe("a")
    assert server.call("DELETE", admin_path("a") + "/permissions/a")[0] == 204
    assert leaving.expect(DISCONNECT)[0] == 0x87
    until(lambda: "the will of an MQTT client is refused" in server.log_text())
    admin.publish("a", "last")
    assert admin.payloads(1) == ["last"]


def test_no_role_and_client_id_spell_the_subscription_of_another_session(guarded):
    server = guarded()
    sessions = [("a", "1-x"), ("a-1", "x"), ("a", "1:x"), ("a:1", "x"), ("a", "1%3Ax")]
    for role, client_id in sessions:
        assert server.call("POST", admin_path("a") + f"/permissions/{role}", ["consume"])[0] == 204
        assert server.wire().resume(client_id, token=token(role)).subscribe("a") == 1
    assert len(subscriptions(server, "a")) == len(sessions)


def test_garbage_costs_one_closed_connection(mqtt):
    websocket_port = free_port()
    server = mqtt(more=f",ws://{HOST}:{websocket_port}")
    device = server.device()
    device.subscribe("t")
    garbage = [
        b"\xff" + random.randbytes(1 << 20),
        b"\x10\xff\xff\xff\x7f",
        connect_packet("half")[:9],
        b"\0\x03\x0a\x01s",
    ]
    garbage.append(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")

    def is_closed_after(port, data):
        with contextlib.closing(Wire(port)) as wire:
            with contextlib.suppress(ConnectionError):
                wire.send(data)
            return wire.is_closed()

    with concurrent.futures.ThreadPoolExecutor(10) as pool:
        ports = (server.mqtt_port, websocket_port)
        closings = [pool.submit(is_closed_after, port, data) for port in ports for data in garbage]
        device.publish("t", "alive")
        assert device.payloads(1) == ["alive"] and all(closing.result() for closing in closings)
    assert server.log_text().count("MQTT connection closed") == len(closings)

    for sent, code in [(b"\x04MQTT\x06\x02\0\0\0\0", 1), (b"\x04MQTT\x04\0\0\0\0\0", 2)]:
        wire = server.wire()
        wire.send(packet(0x10, b"\0" + sent))
        assert wire.read() == (0x20, bytes([0, code])) and wire.is_closed()


def test_a_folder_with_sessions_in_their_first_format_opens_whole(mqtt, tmp_path):
    """It is never written anew. Its session never expires, and was connected when the server was killed."""
    with tarfile.open(E2E / "golden" / "mqtt-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    server = mqtt()
    watcher = server.device()
    watcher.subscribe("retained", "will")
    assert sorted(watcher.payloads(2)) == ["gone", "kept"]
    wire = server.wire().resume("golden")
    assert wire.was_present and wire.expect(PUBREL) == b"\0\1"
    again = wire.delivery()
    assert (again.topic, again.payload, again.mid, again.dup) == ("out/1", b"sent", 2, True)
    wire.send(publish_packet("in", b"once", 2, 7, dup=True))
    wire.expect(PUBREC)
    assert stored(server, "in") == [b"once"]
    # It keeps the name of its subscriptions for as long as it lasts.
    crash(server)
    wire = server.wire().resume("golden")
    assert wire.expect(PUBREL) == b"\0\1" and wire.delivery().payload == b"sent"
    assert list(subscriptions(server, "out/1")) == ["golden"]
    assert not server.wire().connect("golden", extra=LASTING).was_present
    assert subscriptions(server, "out/1") == {}
