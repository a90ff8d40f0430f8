"""MQTT clients on a standalone: mosquitto's tools, paho, and raw packets."""

import concurrent.futures
import contextlib
import random
import shutil
import struct
import subprocess
import tarfile
import time

import languages
import pulsar
import pytest
from certificates import Authority
from harness import E2E
from hulse import free_port, until
from mqtt_support import (
    AUTH,
    DISCONNECT,
    HOST,
    LASTING,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    SECONDS,
    Device,
    Will,
    Wire,
    admin_path,
    block,
    connect_packet,
    listener,
    packet,
    publish_packet,
    text,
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


def test_a_session_gets_the_topics_born_in_its_absence_after_a_crash(mqtt):
    server = mqtt()
    away = server.device("s1", version=4, lasting=True)
    assert (away.was_present, away.subscribe("#")) == (False, [1])
    away.close()
    publisher = server.device()
    for n in range(100):
        assert publisher.publish(f"new/{n % 10}", str(n)) == 0
    publisher.close()
    crash(server)
    server.pulsar().create_producer("of-pulsar").send(b"100")

    back = server.device("s1", version=4, lasting=True)
    got = [(message.topic, int(message.payload)) for message in back.take(101)]
    assert back.was_present
    expected = [(f"new/{n % 10}", n) for n in range(100)] + [("of-pulsar", 100)]
    assert sorted(got, key=lambda of: of[0]) == sorted(expected)
    back.close()
    assert not server.device("s1", version=4).was_present
    assert subscriptions(server, "new/3") == {}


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


def test_a_packet_that_never_ends_does_not_prevent_a_takeover(mqtt):
    server = mqtt()
    first = server.wire().connect("c")
    first.send(publish_packet("t", b"payload", 0)[:-1])
    assert server.wire().connect("c").code == 0
    assert first.expect(DISCONNECT)[0] == 0x8E


def test_qos_2_from_a_client_is_stored_once_across_a_reconnection_and_a_crash(mqtt):
    server = mqtt()
    assert server.call("PUT", admin_path("t") + "/subscription/keep")[0] == 204
    ids = range(1, 21)
    for attempt in range(3):
        wire = server.wire().resume("c")
        wire.send(b"".join(publish_packet("t", b"%d" % mid, 2, mid, dup=attempt > 0) for mid in ids))
        assert [wire.expect(PUBREC) for _ in ids] == [struct.pack(">H", mid) for mid in ids]
        if attempt == 0:
            crash(server)
    wire.acknowledge(PUBREL, 7)
    assert wire.expect(PUBCOMP) == b"\0\7"
    crash(server)
    wire = server.wire().resume("c")
    wire.send(publish_packet("t", b"another", 2, 7))
    wire.expect(PUBREC)
    assert stored(server, "t") == [b"%d" % mid for mid in ids] + [b"another"]


def test_qos_2_to_a_client_continues_each_exchange_after_a_crash(mqtt):
    server = mqtt()
    wire = server.wire().resume("c")
    assert wire.subscribe("t", 2) == 2
    producer = server.pulsar().create_producer("t", batching_enabled=True, batching_max_publish_delay_ms=60_000)
    for payload in (b"complete", b"received", b"sent"):
        producer.send_async(payload, None)
    producer.flush()
    complete, received, sent = (wire.delivery() for _ in range(3))
    wire.acknowledge(PUBREC, complete.mid)
    wire.expect(PUBREL)
    wire.acknowledge(PUBCOMP, complete.mid)
    wire.acknowledge(PUBREC, received.mid)
    wire.expect(PUBREL)
    crash(server)
    wire = server.wire().resume("c")
    assert wire.expect(PUBREL) == struct.pack(">H", received.mid)
    again = wire.delivery()
    assert (again.payload, again.mid, again.dup) == (b"sent", sent.mid, True)
    wire.acknowledge(PUBREC, sent.mid)
    until(lambda: subscriptions(server, "t")["mqtt.session.c"]["msgBacklog"] == 0)


def test_a_will_is_published_unless_the_client_says_goodbye(mqtt):
    server = mqtt()
    watcher = server.device("watcher", lasting=True)
    watcher.subscribe("will")
    polite = server.wire().connect("polite", will=Will("will", "polite"))
    polite.send(packet(0xE0))
    assert polite.is_closed()
    server.wire().resume("back", will=Will("will", "back", delay_s=3000)).close()
    server.wire().resume("back")
    server.wire().connect("lost", will=Will("will", "lost")).close()
    assert watcher.payloads(1) == ["lost"]
    started = time.monotonic()
    silent = server.wire().connect("silent", keep_alive=1, will=Will("will", "silent"))
    assert (watcher.payloads(1), silent.expect(DISCONNECT)[0]) == (["silent"], 0x8D)
    assert time.monotonic() - started >= 1.5
    watcher.close()

    server.wire().resume("delayed", will=Will("late", "delayed", delay_s=1, retain=True))
    crash(server)
    late = server.device()
    late.subscribe("late")
    assert late.payloads(1) == ["delayed"]


def test_retained_messages_survive_a_crash_until_they_are_removed(mqtt):
    server = mqtt(mqttMaxRetainedSizeMB=1)
    publisher = server.device()
    for topic, payload, qos in [("r/1", "old", 1), ("r/1", "one", 2), ("r/2", "two", 1), ("$r/3", "hidden", 1)]:
        assert publisher.publish(topic, payload, qos, retain=True) == 0
    assert publisher.publish("r/large", b"x" * (1 << 20), retain=True) == 0x97
    publisher.close()
    crash(server)
    reader = server.device()
    assert reader.subscribe("+/+", "r/2") == [1, 1]
    got = [(message.topic, message.payload, message.retain) for message in reader.take(3)]
    assert got == [("r/1", b"one", True), ("r/2", b"two", True), ("r/2", b"two", True)]
    reader.publish("r/1", "", retain=True)
    assert [(message.payload, message.retain) for message in reader.take(1)] == [(b"", False)]
    reader.close()
    crash(server)
    reader = server.device()
    reader.subscribe("#")
    reader.publish("r/2", "live")
    assert reader.payloads(2) == ["two", "live"]


def add_tenant(server, tenant):
    assert server.call("PUT", f"/admin/v2/tenants/{tenant}", {"allowedClusters": ["standalone"]})[0] == 204
    assert server.call("PUT", f"/admin/v2/namespaces/{tenant}/n")[0] == 204


def abandon(server, client_id, topic_filter, **options):
    """Leaves a session without a connection, and returns the code of its SUBACK."""
    wire = server.wire().resume(client_id, **options)
    assert wire.code == 0
    code = wire.subscribe(topic_filter)
    wire.send(packet(DISCONNECT << 4))
    assert wire.is_closed()
    wire.close()
    return code


@pytest.mark.long
def test_abandoned_sessions_of_one_tenant_leave_room_for_others(mqtt):
    server = mqtt(mqttMaxSessions=100)
    add_tenant(server, "other")
    assert [abandon(server, f"c{number}", "x/#") for number in range(120)] == [1] * 90 + [0x97] * 30
    for number in range(2):
        assert abandon(server, f"other{number}", "persistent://other/n/#") == 1
        assert abandon(server, "late", "x/#") == 0x97
        assert server.wire().resume("willing", will=Will("x/w")).code == 0x97
        publisher = server.wire().resume("publisher")
        publisher.send(publish_packet("x/1", b"twice", 2))
        assert publisher.expect(PUBREC)[2] == 0x97
        # A stored session is resumed although its tenant has no room.
        assert server.wire().resume("c89", will=Will("x/w")).was_present
        crash(server)


def test_a_tenant_that_deletes_namespaces_still_leaves_room_for_others(mqtt):
    server = mqtt(mqttMaxSessions=100, mqttSessionLogPartitions=1)
    add_tenant(server, "t")
    kept = 0

    def leave_wills():
        nonlocal kept
        while (wire := server.wire()).resume(f"c{kept}", will=Will("persistent://t/n/w", delay_s=3600)).code == 0:
            kept += 1
            wire.close()
        until(lambda: server.metric("hulse_mqtt_sessions") == kept, what="the refused session to end")
        return kept

    assert leave_wills() == 90
    for number in range(4):
        for method in ("PUT", "DELETE"):
            assert server.call(method, f"/admin/v2/namespaces/t/{number}")[0] == 204
        # The first sessions leave the tenant, which makes room for some more.
        until(lambda: leave_wills() > 90, what="room for sessions")
    assert abandon(server, "other", "x/#") == 1


def test_a_wildcard_without_permission_never_uses_the_share_of_its_tenant(guarded):
    server = guarded(mqttMaxSessions=100)
    codes = [abandon(server, f"c{number}", "#", token=token("stranger")) for number in range(95)]
    assert codes == [1] * 90 + [0x97] * 5
    for number in range(2):
        assert abandon(server, f"a{number}", "a", token=token("a")) == 1
        assert abandon(server, "late", "#", token=token("stranger")) == 0x97
        crash(server)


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


def test_messages_and_sessions_expire(mqtt):
    server = mqtt()
    away, publisher = server.device("away", lasting=True), server.device()
    away.subscribe("t")
    away.close()
    for seconds in (1, 60):
        publisher.publish("t", str(seconds), MessageExpiryInterval=seconds)
    brief = server.wire().connect("brief", extra=b"\x11\0\0\0\1")
    brief.subscribe("t")
    brief.close()
    until(lambda: "mqtt.session.brief" not in subscriptions(server, "t"))
    [message] = server.device("away", lasting=True).take(1)
    assert message.payload == b"60" and 0 < message.properties.MessageExpiryInterval <= 59
    assert not server.wire().resume("brief").was_present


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


def test_a_clean_session_misses_nothing_when_its_topics_move_before_their_first_message(mqtt):
    server, names = mqtt(), [f"moving/{n}" for n in range(40)]
    publisher, device = server.wire().connect("publisher"), server.device()
    for name in names:
        publisher.send(publish_packet(name, b"old", 1))
        publisher.expect(PUBACK)
    assert device.subscribe("moving/#") == [1]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        unloading = pool.submit(server.call, "PUT", "/admin/v2/namespaces/public/default/unload")
        for mid, name in enumerate(names, 1):
            publisher.send(publish_packet(name, b"new", 1, mid))
            time.sleep(0.002)
        assert unloading.result()[0] == 204
    missing = set(names)
    while missing:
        [message] = device.take(1)
        assert message.payload == b"new"
        missing.discard(message.topic)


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


def test_a_connection_ends_with_its_token_unless_it_renews_it(guarded):
    server = guarded()

    def credentials(role, seconds=None):
        return b"\x15" + text("token") + b"\x16" + text(token(role, seconds))

    expiring, renewed, changed = (server.wire().connect("", extra=credentials("a", 3)) for _ in range(3))
    renewed.send(packet(0xF0, b"\x19" + block(credentials("a"))))
    changed.send(packet(0xF0, b"\x19" + block(credentials("admin"))))
    assert (renewed.expect(AUTH)[0], changed.expect(DISCONNECT)[0], expiring.expect(DISCONNECT)[0]) == (0, 0x87, 0xA0)
    assert renewed.subscribe("a") == 1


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
