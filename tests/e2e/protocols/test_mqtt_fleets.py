"""What a fleet of MQTT devices needs: many names, mapping rules, rights by filter, groups and bridges."""

import random
import tarfile

import pulsar
import pytest
from harness import E2E
from hulse import until
from mqtt_support import DISCONNECT, PINGRESP, PUBACK, SECONDS, SUBACK, Device, Will, admin_path, packet, publish_packet
from test_authentication import token
from test_mqtt import crash, guarded, mqtt, subscriptions

assert guarded and mqtt  # Fixtures.

TOPICS = "/admin/v2/persistent/public/default"


def named(messages):
    return [(message.topic, message.payload.decode()) for message in messages]


def test_wildcards_share_one_consumer_and_only_a_slow_client_gets_its_own(mqtt):
    server, payloads = mqtt(maxMessageSize=100_000), [f"{number:50000}" for number in range(40)]
    publisher, readers = server.device(), [server.device() for _ in range(3)]
    slow = server.wire().connect("slow", extra=b"\x21\0\1")
    assert (slow.subscribe("#"), [reader.subscribe("s/+", "+/1") for reader in readers]) == (1, [[1, 1]] * 3)
    for payload in payloads:
        publisher.publish("s/1", payload)
        assert [reader.payloads(1) for reader in readers] == [[payload]] * 3

    def consumers():
        return sorted(name.rsplit("-", 1)[0] for name in subscriptions(server, "s/1"))

    until(lambda: consumers() == ["mqtt.session.slow", "mqtt.wildcards"])
    for payload in payloads:
        assert (delivery := slow.delivery()).payload == payload.encode()
        slow.acknowledge(PUBACK, delivery.mid)
    until(lambda: consumers() == ["mqtt.wildcards"])

    client, large = server.pulsar(), random.randbytes(350_000)
    client.create_producer("s%2F1", chunking_enabled=True).send(large)
    assert slow.delivery().payload == readers[0].take(1)[0].payload == large
    batches = client.create_producer("s%2F1", batching_enabled=True)
    for number in range(900):
        batches.send_async(b"%d" % number, lambda *_: None)
    assert readers[0].payloads(900) == [str(number) for number in range(900)]


def test_wildcards_of_different_roles_share_nothing(guarded):
    server = guarded()
    admin, limited = server.device(password=token("admin")), server.wire().connect("limited", token=token("a"))
    assert (admin.subscribe("#"), limited.subscribe("#", 0)) == ([1], 0)
    for name in ("secret", "a"):
        admin.publish(name, name)
        assert admin.payloads(1) == [name]
    assert limited.delivery().payload == b"a"
    assert server.call("DELETE", admin_path("a") + "/permissions/a")[0] == 204
    assert limited.expect(DISCONNECT)[0] == 0x87


def stored_names(server):
    return sorted(topic.split("2F")[1] for topic in server.get(TOPICS) if "2F" in topic)


def test_a_folder_with_a_rule_groups_and_disposable_topics_opens_whole(mqtt, tmp_path):
    """It is never written anew. The session `golden` never expires, and the member of the group was a clean session."""
    with tarfile.open(E2E / "golden" / "mqtt-fleet-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    server = mqtt(mqttTopicMappings="sensors/#=fleet", brokerDeleteInactiveTopicsFrequencySeconds=1)
    # An open topic without a client would be deleted after a second.
    _producer = server.pulsar().create_producer("read")
    # Only the mark of its resuming reader keeps the message of this topic.
    assert server.call("POST", f"{TOPICS}/read/trim")[0] in (200, 204)
    assert server.get(f"{TOPICS}/read/internalStats")["numberOfEntries"] == 1
    until(lambda: list(subscriptions(server, "jobs")) == ["other"])
    until(lambda: stored_names(server) == ["declared"])
    device = server.device("golden", lasting=True)
    got = [(one.topic, one.payload, one.qos, one.retain) for one in device.take(2)]
    assert got == [("state", b"in flight", 1, True), ("sensors/1", b"mapped", 1, True)]


def test_a_new_name_does_not_hold_up_its_connection(mqtt):
    server = mqtt()
    reader, publisher = server.device("lasting", lasting=True), server.wire().connect("publisher")
    reader.subscribe("new/#")
    names = ["new/1", "persistent://no/such/name", "new/2", "new/1", "new/3"]
    publisher.send(b"".join(publish_packet(n, b"%d" % mid, 1, mid) for mid, n in enumerate(names, 1)) + packet(0xC0))
    publisher.expect(PINGRESP)
    answers = [publisher.expect(PUBACK) for _ in names]
    assert [(answer[1], len(answer) > 2) for answer in answers] == [(mid, mid == 2) for mid in range(1, 6)]
    assert [text for _, text in sorted(named(reader.take(4)), key=lambda one: one[0])] == ["1", "4", "3", "5"]


def test_a_clean_session_keeps_no_more_than_the_backlog_quota(mqtt):
    server = mqtt()
    publisher, stalled = server.device(), server.wire().connect("stalled")
    assert stalled.subscribe("t") == 1
    for _ in range(4):
        publisher.publish("t", bytes(25_000))
        assert server.call("PUT", f"{TOPICS}/t/unload")[0] == 204

    def stored_bytes():
        assert server.call("POST", f"{TOPICS}/t/trim")[0] in (200, 204)
        return server.get(f"{TOPICS}/t/stats")["storageSize"]

    assert stored_bytes() > 100_000
    quota = {"limitSize": 15_000, "policy": "producer_exception"}
    assert server.call("POST", "/admin/v2/namespaces/public/default/backlogQuota", quota)[0] == 204
    until(lambda: stored_bytes() < 50_000)


def test_only_a_broker_may_have_a_topic_keep_entries_for_a_reader(guarded):
    server = guarded()
    for role in ("a", "admin"):
        client = pulsar.Client(server.url, pulsar.AuthenticationToken(token(role)))
        try:
            _consumer = client.subscribe("a", role, properties={"hulse.resuming": ""})
            [consumer] = subscriptions(server, "a")[role]["consumers"]
            assert ("hulse.resuming" in consumer["metadata"]) == (role == "admin")
        finally:
            client.close()


def test_a_slow_wildcard_loses_neither_messages_nor_its_connection_to_an_unload(mqtt):
    server, payloads = mqtt(), [b"%d" % number for number in range(1300)]
    publisher, slow = server.wire().connect("publisher"), server.wire().connect("slow", extra=b"\x21\0\1")
    assert slow.subscribe("burst/#") == 1
    publisher.send(b"".join(publish_packet("burst/1", payload, 1, mid) for mid, payload in enumerate(payloads, 1)))
    for _ in payloads:
        publisher.expect(PUBACK)
    for namespace in ("default", "__mqtt"):
        assert server.call("PUT", f"/admin/v2/namespaces/public/{namespace}/unload")[0] == 204
    assert server.call("POST", admin_path("burst/1") + "/trim")[0] in (200, 204)
    for payload in payloads:
        assert (delivery := slow.delivery()).payload == payload
        slow.acknowledge(PUBACK, delivery.mid)


@pytest.mark.parametrize("qos", [1, 2])
def test_a_subscriber_never_keeps_an_outdated_retained_message(mqtt, qos):
    server = mqtt()
    publisher, names = server.wire().connect("publisher"), [f"state/{number}" for number in range(10)]
    for number in range(6):
        reader, value = server.wire().connect("reader"), b"%d" % number
        wires = [server.wire().connect(name) for name in names]
        reader.subscribe(names[0], 0x20)
        mids = range(10 * number + 1, 10 * number + 11)
        publisher.send(
            b"".join(publish_packet(n, value, qos, m, retain=True) for n, m in zip(names, mids, strict=True))
        )
        # The first message is in its topic now, and may not be retained yet.
        reader.delivery()
        assert [wire.subscribe(name, 0) for name, wire in zip(names, wires, strict=True)] == [0] * 10
        for wire in wires:
            while wire.delivery().payload != value:
                pass
            wire.close()
            publisher.read()


def test_a_message_that_is_retained_after_the_suback_arrives_once(mqtt):
    server = mqtt()
    publisher, slow = server.device(), server.wire().connect("slow", extra=b"\x21\0\1")
    for name in ("a/1", "a/2"):
        publisher.publish(name, name, retain=True)
    slow.send(packet(0x82, b"\0\1\0" + b"\0\3a/+\1" + b"\0\1b\1"))
    slow.expect(SUBACK)
    publisher.publish("b", "new", retain=True)
    publisher.publish("b", "last")
    for payload in (b"a/1", b"a/2", b"new", b"last"):
        assert (delivery := slow.delivery()).payload == payload
        slow.acknowledge(PUBACK, delivery.mid)


def test_a_bridge_gets_the_retain_flag_and_not_its_own_messages(mqtt):
    server, bridge = mqtt(), Device("bridge", version=4)
    bridge.client.enable_bridge_mode()
    try:
        bridge.connect(server.mqtt_port).subscribe("#")
        bridge.publish("t", "own")
        server.device().publish("t", "foreign", retain=True)
        assert [(message.payload, message.retain) for message in bridge.take(1)] == [(b"foreign", True)]
    finally:
        bridge.close()


def test_a_rule_stores_many_names_in_one_topic_and_keeps_their_order(mqtt):
    server = mqtt(mqttTopicMappings="sensors/#=fleet")
    assert server.call("PUT", f"{TOPICS}/fleet/partitions", 3)[0] == 204
    client, publisher = server.pulsar(), server.device()
    copy = client.subscribe("fleet", "copy")
    everything, one, absent = server.device(), server.device(), server.device("absent", lasting=True)
    members = {kind: server.device() for kind in "ab"}
    everything.subscribe("#")
    one.subscribe("sensors/7/a")
    absent.subscribe("+/+/b", qos=2)
    absent.close()
    for kind, member in members.items():
        member.subscribe(f"$share/g/sensors/+/{kind}")
    sent = [(f"sensors/{number}/{kind}", f"{number}{kind}") for number in range(50) for kind in "ab"]
    mids = [publisher.client.publish(name, text, 1, retain=True).mid for name, text in sent]
    assert [publisher.answer(mid) for mid in mids] == [[0]] * 100
    assert (named(everything.take(100)), one.payloads(1)) == (sent, ["7a"])
    assert [named(member.take(50)) for member in members.values()] == [sent[::2], sent[1::2]]
    stored = [copy.receive(SECONDS * 1000) for _ in sent]
    assert [(message.partition_key(), message.data().decode()) for message in stored] == sent
    assert not any("sensors" in topic for topic in server.get(TOPICS))

    producer = client.create_producer("fleet")
    for key, name in (("sensors/7/a", "sensors/7/a"), ("commands/7", "fleet")):
        producer.send(b"of Pulsar", partition_key=key)
        assert named(everything.take(1)) == [(name, "of Pulsar")]
    assert publisher.publish("sensors/7/a", "once", qos=2, retain=True) == 0
    assert one.payloads(2) == ["of Pulsar", "once"]
    server.wire().connect("dying", will=Will("sensors/7/a")).close()
    assert one.payloads(1) == ["gone"]
    producer.close()
    copy.close()

    crash(server)
    assert named(server.device("absent", lasting=True).take(50)) == sent[1::2]
    late = server.device()
    late.subscribe("sensors/7/#")
    assert late.payloads(2) == ["once", "7b"]
    assert server.call("DELETE", f"{TOPICS}/fleet/partitions?force=true")[0] == 204
    until(lambda: server.metric("hulse_mqtt_retained_messages") == 0)


def test_a_fleet_s_messages_of_any_size_arrive_also_if_their_connections_close_at_once(mqtt):
    server = mqtt(mqttTopicMappings="s/#=fleet")
    reader, sensors, sizes = server.device(), [server.wire().connect("") for _ in range(6)], (1, 2, 502, 503, 504, 9000)
    for sensor in sensors:
        sensor.send(publish_packet("s/1", b"", 1))
        sensor.expect(PUBACK)
    # From 500 connections on, the messages that follow a pause are gathered.
    assert [server.wire().connect("").code for _ in range(500)] == [0] * 500
    reader.subscribe("s/#")
    for sensor, size in zip(sensors, sizes, strict=True):
        sensor.send(publish_packet("s/1", bytes(size), 0))
        if size > 1:
            sensor.close()
        assert reader.take(1)[0].payload == bytes(size)


def test_a_device_reaches_only_its_own_names(guarded, tmp_path):
    (tmp_path / "acl").write_text("pattern write up/%u/#\npattern read down/%c\nuser admin\ntopic #\n")
    server = guarded(mqttAclFile=tmp_path / "acl", mqttTopicMappings="up/#=a,down/#=a")
    backend, device = server.device(password=token("admin")), server.device("d1", password=token("a"))
    backend.subscribe("up/#")
    names = ["up/b/t", "persistent://public/default/up/b/t", "a", "down/d1", "up/a/t"]
    assert [device.publish(name, name) for name in names] == [0x87] * 4 + [0]
    assert device.publish("up/a/t", "", ResponseTopic="down/d2") == 0x87
    assert backend.payloads(1) == ["up/a/t"]
    assert server.wire().connect("d2", token=token("a"), will=Will("up/b/t")).code == 0x87
    # The ACL does not replace the permission for the topic.
    assert server.device(password=token("b")).publish("up/b/t", "") == 0x87

    backend.publish("down/d0", "retained for another", retain=True)
    assert device.subscribe("down/d0", "$share/g/down/+", "#") == [0x87, 0x87, 1]
    for name in ("down/d0", "down/d1"):
        backend.publish(name, name)
    assert device.payloads(1) == ["down/d1"]
