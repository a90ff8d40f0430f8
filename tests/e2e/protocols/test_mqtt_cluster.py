"""MQTT clients on a cluster of two brokers: either serves any client, whichever owns its session and its topics."""

import contextlib
import dataclasses

import pulsar
import pytest
from harness import running_cluster
from hulse import until
from mqtt_support import DISCONNECT, PUBACK, PUBREC, Device, Will, Wire, listener, packet, publish_packet, text
from nodes import AFTER_A_FAULT

pytestmark = pytest.mark.long

CLIENTS = [f"client-{n}" for n in range(6)]


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("mqtt")) as running:
        yield running


def owners(broker, names, namespace="public/default"):
    return [broker.get(f"/lookup/v2/topic/persistent/{namespace}/{name}")["brokerUrl"] for name in names]


def spread(broker, other, namespace, names):
    """Moves bundles until both brokers own some of the topics."""
    if len(set(found := owners(broker, names, namespace))) == 1:
        owner, target = (broker, other) if found[0] == broker.url else (other, broker)
        bundle = owner.get(f"/lookup/v2/topic/persistent/{namespace}/{names[0]}/bundle", raw=True).strip('"')
        assert (
            owner.call("PUT", f"/admin/v2/namespaces/{namespace}/{bundle}/unload?destinationBroker={target.id}")[0]
            == 204
        )
    until(lambda: len(set(owners(broker, names, namespace))) == 2)


def test_sessions_follow_their_clients_between_brokers_and_outlive_one(store):
    ports, addresses = zip(listener(), listener(), strict=True)
    brokers = [store.broker(mqttListeners=address, mqttSessionLogPartitions=4) for address in addresses]
    topics = [f"t{n}" for n in range(6)]
    spread(*brokers, "public/default", topics)
    spread(*brokers, "public/__mqtt", [f"__system_log_sessions-partition-{n}" for n in range(4)])
    with contextlib.ExitStack() as cleanup:

        def wire(broker):
            return cleanup.enter_context(contextlib.closing(Wire(ports[broker])))

        def device(broker, *arguments, **options):
            return cleanup.enter_context(contextlib.closing(Device(*arguments, **options))).connect(ports[broker])

        first = [wire(0).resume(name) for name in CLIENTS]
        assert [each.subscribe("+", 2) for each in first] == [2] * len(CLIENTS)
        second = [device(1, name, lasting=True) for name in CLIENTS]
        assert [each.expect(DISCONNECT)[0] for each in first] == [0x8E] * len(CLIENTS)
        assert all(each.was_present for each in second)
        until(lambda: [broker.metric("hulse_mqtt_sessions") for broker in brokers] == [0, len(CLIENTS)])
        publishers = [device(0), device(1)]
        for qos, publisher in enumerate(publishers, 1):
            assert [publisher.publish(topic, f"{topic} {qos}", qos, retain=True) for topic in topics] == [0] * 6
        for each in second:
            assert sorted(each.payloads(12)) == [f"{topic} {qos}" for topic in topics for qos in (1, 2)]
        for each in [*second, *publishers]:
            each.close()

        # Nobody but a broker may name a role.
        stranger = wire(0)
        stranger.send(packet(0, b"\x0a" + text("guess")[1:]))
        assert stranger.is_closed()

        unreleased = b"".join(publish_packet(f"new{n}", b"once%d" % n, 2, n + 1) for n in range(4))
        doomed = wire(0).resume("doomed", will=Will("will/doomed", retain=True))
        doomed.send(unreleased)
        assert [len(doomed.expect(PUBREC)) for _ in range(4)] == [2] * 4
        brokers[0].kill9()
        for broker in brokers:
            broker.announce(AFTER_A_FAULT)

        late = device(1)
        late.subscribe("+", "will/+")
        assert sorted(late.payloads(7)) == ["gone", *(f"{topic} 2" for topic in topics)]
        doomed = wire(1).resume("doomed")
        doomed.send(unreleased)
        assert [len(doomed.expect(PUBREC)) for _ in range(4)] == [2] * 4
        for n in range(4):
            late.publish(f"new{n}", f"then{n}")
        for name in CLIENTS:
            back, got = device(1, name, lasting=True), []
            while len(got) < 8:
                got += [message.payload.decode() for message in back.take(1) if message.topic.startswith("new")]
            assert sorted(got) == [f"{word}{n}" for word in ("once", "then") for n in range(4)]
    store.stop_brokers()


@contextlib.contextmanager
def owner_and_other(store, **settings):
    """Yields the broker that owns all sessions and topics, and another. Their `wire` is a client."""
    settings |= {"mqttSessionLogPartitions": 1, "loadBalancerEnabled": "false", "defaultNamespace": "fleet"}
    with contextlib.ExitStack() as cleanup:

        def start():
            port, address = listener()
            broker = store.broker(mqttListeners=address, **settings)
            broker.wire = lambda: cleanup.enter_context(contextlib.closing(Wire(port)))
            broker.announce("connection lost")
            return broker

        owner = start()
        assert owner.call("PUT", "/admin/v2/namespaces/public/fleet", {"bundles": {"numBundles": 1}})[0] == 204
        assert owners(owner, ["any"], "public/fleet") == [owner.url]
        owner.wire().connect("first").close()
        yield owner, start()


def publish_qos1(wire, name, payload, **options):
    wire.send(publish_packet(name, payload, 1, **options))
    assert wire.expect(PUBACK) == b"\0\1"


def test_devices_outlast_the_broker_that_owns_their_sessions(start_cluster):
    with owner_and_other(start_cluster()) as (owner, other):
        publisher = other.wire().connect("publisher")
        devices = [join(other.wire(), join.__name__, will=Will("wills")) for join in (Wire.connect, Wire.resume)]
        assert [device.subscribe(name) for device in devices for name in ("wills", "down/+")] == [1] * 4
        owner.stop()
        assert [device.subscribe("later") for device in devices] == [1, 1]
        for name in ("wills", "down/1", "later"):
            publish_qos1(publisher, name, name.encode())
            assert [device.delivery().payload for device in devices] == [name.encode()] * 2
        devices[1].close()
        assert devices[0].delivery().payload == b"gone"


def test_the_will_of_a_client_of_a_stopped_broker_is_published(start_cluster):
    with owner_and_other(start_cluster()) as (owner, other):
        assert (witness := owner.wire().connect("witness")).subscribe("wills") == 1
        other.wire().resume("device", will=Will("wills"))
        other.stop()
        witness.socket.settimeout(90)
        assert witness.delivery().payload == b"gone"


def test_a_session_takes_its_unfinished_exchanges_from_broker_to_broker(start_cluster):
    with owner_and_other(start_cluster(), forceDeleteNamespaceAllowed="true") as (owner, other):
        publisher, device = owner.wire().connect("publisher"), other.wire().resume("device")
        publish_qos1(publisher, "down/1", b"retained", retain=True)
        assert (device.was_present, device.subscribe("down/+"), publisher.subscribe("up")) == (False, 1, 1)
        sent = [device.delivery()]
        publish_qos1(publisher, "down/2", b"live")
        sent.append(device.delivery())
        for broker in (other, owner, other):
            device.send(publish_packet("up", b"once", 2, 7))
            device.expect(PUBREC)
            old, device = device, broker.wire().resume("device")
            assert (old.expect(DISCONNECT)[0], device.was_present) == (0x8E, True)
            assert [device.delivery() for _ in sent] == [dataclasses.replace(one, dup=True) for one in sent]
        publish_qos1(device, "up", b"last")
        assert [publisher.delivery().payload for _ in range(2)] == [b"once", b"last"]
        assert owner.call("DELETE", "/admin/v2/namespaces/public/fleet?force=true")[0] == 204
        assert device.expect(DISCONNECT)[0] == 0x98


def test_sessions_that_are_left_through_another_broker_keep_to_their_tenant_s_share(start_cluster):
    with owner_and_other(start_cluster(), mqttMaxSessions=20) as (owner, other):
        until(lambda: owner.metric("hulse_mqtt_sessions") == 0)
        for number in range(19):
            wire = other.wire().resume(f"c{number}")
            assert wire.subscribe("x/#") == (1 if number < 18 else 0x97)
            wire.close()
            until(lambda kept=number + 1: owner.metric("hulse_mqtt_sessions") == min(kept, 18))
        assert owner.call("PUT", "/admin/v2/tenants/next", {"allowedClusters": ["test"]})[0] == 204
        assert owner.call("PUT", "/admin/v2/namespaces/next/door")[0] == 204
        assert other.wire().resume("neighbour").subscribe("persistent://next/door/#") == 1


def test_a_wildcard_gets_the_whole_of_a_topic_that_another_broker_created_while_its_own_was_down(store):
    namespace, (port, address) = "public/late", listener()
    own = {"mqttListeners": address, "mqttSessionLogPartitions": 1, "mqttMetadataTenant": "late"}
    # This broker serves no MQTT, so the session does not run while the other one is down.
    other = store.broker(loadBalancerEnabled="false")
    assert other.call("PUT", "/admin/v2/tenants/late", {"allowedClusters": ["test"]})[0] == 204
    assert other.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 1}})[0] == 204
    with contextlib.closing(pulsar.Client(other.url)) as client:
        client.create_producer(f"{namespace}/old").send(b"before the filter")
        first = store.broker(loadBalancerEnabled="false", **own)
        with contextlib.closing(Wire(port)) as wire:
            assert wire.resume("away").subscribe(f"persistent://{namespace}/#") == 1
        first.stop()
        for topic in ("new", "old"):
            client.create_producer(f"{namespace}/{topic}").send(topic.encode())
        # The other broker may have been handed the sessions.
        assert other.call("PUT", "/admin/v2/namespaces/late/__mqtt/unload")[0] == 204
        first.start()
        with contextlib.closing(Device("away", lasting=True)) as back:
            assert back.connect(port).was_present
            assert owners(first, ["old", "new"], namespace) == [other.url] * 2
            assert sorted(back.payloads(2)) == ["new", "old"]
    store.stop_brokers()
