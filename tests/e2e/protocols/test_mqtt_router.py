"""Routed MQTT sessions: what they keep, how they come to the router, and changes of the mapping rules."""

import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from console_support import admin
from harness import E2E
from hulse import until
from mqtt_support import (
    DISCONNECT,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    SUBACK,
    Will,
    block,
    change_rule,
    packet,
    text,
)
from test_authentication import token
from test_mqtt import abandon, crash, guarded, mqtt, stored, subscriptions
from test_mqtt_cluster import owner_and_other, publish_qos1

assert guarded and mqtt  # Fixtures.

TOPICS = "/admin/v2/persistent/public/default"
HOLDER = "mqtt.sessions-0"


def take(wire, count):
    payloads = []
    for _ in range(count):
        payloads.append((delivery := wire.delivery()).payload)
        wire.acknowledge(PUBACK, delivery.mid)
    return payloads


def durable(server, name):
    return {name: one["msgBacklog"] for name, one in subscriptions(server, name).items() if one["isDurable"]}


def trim(server, name):
    assert server.call("PUT", f"{TOPICS}/{name}/unload")[0] == 204
    assert server.call("POST", f"{TOPICS}/{name}/trim")[0] in (200, 204)


def test_a_cleared_backlog_is_gone_unless_a_filter_asks_for_the_earliest_message(mqtt):
    server = mqtt(mqttTopicMappings="d/#=fleet")
    publisher = server.wire().connect("publisher")
    abandon(server, "d", "d/1")
    publish_qos1(publisher, "d/1", b"old")
    assert server.call("POST", f"{TOPICS}/fleet/subscription/{HOLDER}/skip_all")[0] == 204
    publish_qos1(publisher, "d/1", b"new")
    assert take(server.wire().resume("d"), 1) == [b"new"]
    for wire in server.wire().connect("clean"), server.wire().resume("lasting"):
        wire.send(packet(0x82, b"\0\1" + block(b"\x26" + text("InitialPosition") + text("1")) + text("d/+") + b"\1"))
        wire.expect(SUBACK)
        assert [wire.delivery().payload for _ in range(2)] == [b"old", b"new"]
    assert durable(server, "fleet") == {HOLDER: 2}


def test_a_wildcard_without_permission_neither_gets_nor_keeps_anything(guarded):
    server = guarded(mqttTopicMappings="d/#=a")
    assert abandon(server, "s", "#", token=token("stranger")) == 1 and subscriptions(server, "a") == {}
    device, stranger = (server.wire().resume("d", token=token(role)) for role in ("a", "stranger"))
    assert device.subscribe("d/1") == stranger.subscribe("d/#") == 1
    publish_qos1(server.wire().connect("publisher", token=token("a")), "d/1", b"secret")
    assert take(device, 1) == [b"secret"]
    until(lambda: durable(server, "a") == {HOLDER: 0})
    assert list(stranger.deliveries_so_far()) == []
    assert server.call("DELETE", f"{TOPICS}/a/permissions/a")[0] == 204
    assert device.expect(DISCONNECT)[0] == 0x87


@pytest.mark.parametrize("archive", ["mqtt-mapped-1", "mqtt-routed-1", "mqtt-rules-1"])
def test_stored_sessions_get_exactly_their_backlog(mqtt, tmp_path, archive):
    """0.4.0 wrote the first folder, and the second is the first with routed sessions. The numbers 0 to 11 went in turn
    to d/1, d/2 and d/3. `one` has acknowledged only 3, `late` has subscribed after 5, and `done` has had all of d/3.
    In the third, a rule has moved them to another topic after 5, so the log has a copy of the rules."""
    with tarfile.open(E2E / "golden" / f"{archive}.tar.gz") as stored_folder:
        stored_folder.extractall(tmp_path / "data0")
    server = mqtt(mqttTopicMappings="d/#=fleet")
    until(lambda: list(durable(server, "fleet")) == [HOLDER])
    crash(server)
    publisher = server.wire().connect("publisher")
    for name in ("d/1", "d/3"):
        publish_qos1(publisher, name, b"12")
    for who, numbers in ("one", [0, 6, 9, 12]), ("late", [*range(6, 13)]), ("done", [12]):
        assert take(server.wire().resume(who), len(numbers)) == [b"%d" % number for number in numbers]


def test_a_rule_partitions_by_name_or_by_levels(mqtt):
    server = mqtt()
    assert server.call("PUT", f"{TOPICS}/fleet/partitions", 4)[0] == 204
    admin(server, "mqtt set-rule d/# fleet")
    admin(server, "mqtt set-rule d/+/+ fleet --partition-by 2 --before d/#")
    assert [rule["partitionBy"] for rule in admin(server, "mqtt rules")["rules"]] == ["2", "name"]
    abandon(server, "reader", "d/#")
    sent = [b"%d" % number for number in range(8)]
    for number, payload in enumerate(sent):
        publish_qos1(server.wire().connect(f"c{number}"), f"d/1/{number}" if number % 2 else "d/1", payload)
    assert sent in [stored(server, f"fleet-partition-{index}") for index in range(4)]
    admin(server, "mqtt remove-rule d/#")
    assert len(admin(server, "mqtt rules")["rules"]) == 1
    assert take(server.wire().resume("reader"), 8) == sent
    for query in "filter=d/%23/x&topic=t", "filter=d&topic=a/b", "filter=d&topic=t&partitionBy=0":
        assert server.call("PUT", f"/admin/v2/mqtt/rules?{query}")[0] == 412
    assert server.call("DELETE", "/admin/v2/mqtt/rules?filter=none")[0] == 404


@pytest.mark.long
def test_rules_change_while_clients_run_and_nothing_is_stranded_or_reordered(start_cluster):
    with owner_and_other(start_cluster()) as brokers, ThreadPoolExecutor(1) as pool:
        owner, other = brokers
        readers = [other.wire().connect("clean"), other.wire().resume("lent"), owner.wire().connect("wildcard")]
        assert [wire.subscribe(name) for wire, name in zip(readers, ["d/1", "d/1", "+/1"], strict=True)] == [1] * 3
        assert abandon(other, "absent", "d/+") == abandon(other, "member", "$share/g/d/1") == 1
        publishers, sent, done = [broker.wire().connect("") for broker in brokers], [], threading.Event()

        def send():
            while not done.wait(0.005):
                publish_qos1(publishers[len(sent) % 2], "d/1", payload := b"%d" % len(sent))
                sent.append(payload)

        sending = pool.submit(send)
        try:
            for number, target in enumerate(["first", "second", None, "first"]):
                change_rule(brokers[number % 2], "d/#", target)
                until(lambda before=len(sent) + 3: len(sent) > before)  # noqa: B008
        finally:
            done.set()
        sending.result()
        assert owner.call("PUT", "/admin/v2/namespaces/public/__mqtt/unload")[0] == 204
        for wire in *readers, other.wire().resume("absent"):
            assert take(wire, len(sent)) == sent
        assert sorted(take(owner.wire().resume("member"), len(sent))) == sorted(sent)

        # A restart with another key changes the rules of both brokers.
        other.stop()
        other.settings["mqttTopicMappings"] = "e/#=keyed"
        other.start()
        until(lambda: len(other.get("/admin/v2/mqtt/rules")["rules"]) == 2)
        publish_qos1(other.wire().connect(""), "e/1", b"keyed")
        assert take(readers[2], 1) == [b"keyed"]


def test_the_members_of_a_group_take_turns(mqtt):
    server = mqtt()
    members, publisher = [server.wire().connect("") for _ in range(3)], server.wire().connect("")
    assert [member.subscribe("$share/g/jobs") for member in members] == [1] * 3
    for _ in range(30):
        publish_qos1(publisher, "jobs", b"job")
    assert [take(member, 10) for member in members] == [[b"job"] * 10] * 3


def test_what_the_specification_forbids_is_refused(mqtt):
    server = mqtt()
    publisher = server.device()
    for qos, kind, reason in (
        (1, PUBREC, 0),
        (1, PUBCOMP, 0),
        (2, PUBACK, 0),
        (2, PUBCOMP, 0),
        (1, PUBACK, 1),
        (2, PUBREL, 0x80),
    ):
        assert (wire := server.wire().connect("c")).subscribe("t", qos) == qos
        publisher.publish("t", "x", qos)
        wire.send(packet(kind << 4 | 2 * (kind == PUBREL), wire.delivery().mid.to_bytes(2, "big") + bytes([reason])))
        assert wire.expect(DISCONNECT)[0] == 0x82
    assert server.wire().connect("c", extra=b"\x15" + text("SCRAM-SHA-1")).code == 0x8C
    assert server.wire().connect("c", will=Will("$SYS/x")).code == 0x87
    names = [
        "$SYS",
        "$SYS/broker/uptime",
        "persistent://public/default/$SYS/x",
        "$SYSTEM",
        "$SYS/broker/connection/b/state",
    ]
    assert [publisher.publish(name, "x") for name in names] == [0x87] * 3 + [0] * 2
