"""MQTT and AMQP clients of two brokers, while bundles move between those and one of them dies."""

import concurrent.futures
import contextlib
import signal
import time

import pytest
from amqp_support import SECONDS, Inbox, confirming, connect, drain, listening, publish, ready
from cluster_faults import freeze
from harness import running_cluster
from hulse import until
from mqtt_support import DISCONNECT, PUBACK, Device, Will, Wire, admin_path, listener, packet, publish_packet
from nodes import AFTER_A_FAULT
from pika.exceptions import ChannelClosedByBroker

pytestmark = pytest.mark.long

TOPICS = "/admin/v2/persistent/public/default"
SESSIONS = "public/__mqtt/__system_log_sessions-partition-0"


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("moving")) as running:
        yield running


@pytest.fixture
def brokers(store):
    """Two brokers. Their `wire`, `device` and `channel` connect clients."""
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(store.stop_brokers)

        def start():
            port, address = listener()
            settings = {"mqttListeners": address, "mqttSessionLogPartitions": 1, "loadBalancerEnabled": "false"}
            broker = store.broker(**settings, **listening())
            broker.wire = lambda: cleanup.enter_context(contextlib.closing(Wire(port)))
            broker.device = lambda *arguments: cleanup.enter_context(contextlib.closing(Device(*arguments))).connect(
                port
            )
            broker.channel = lambda: confirming(connect(broker))
            return broker

        yield start(), start()


def move(topic, target, other):
    """Moves the bundle of `tenant/namespace/topic` to `target`, unless it is there."""
    lookup, namespace = f"/lookup/v2/topic/persistent/{topic}", topic.rsplit("/", 1)[0]
    if target.get(lookup)["brokerUrl"] != target.url:
        bundle = other.get(f"{lookup}/bundle", raw=True).strip('"')
        unload = f"/admin/v2/namespaces/{namespace}/{bundle}/unload?destinationBroker={target.id}"
        assert other.call("PUT", unload)[0] == 204
    until(lambda: target.get(lookup)["brokerUrl"] == target.url)


def kill(broker, survivor):
    survivor.announce(AFTER_A_FAULT)
    broker.kill9()


def test_connections_outlast_the_moves_of_their_sessions(brokers):
    first, second = brokers
    move(SESSIONS, first, second)
    names = ["polite", "lost", "replaced", "doomed"]
    wires = {name: first.wire().resume(name, will=Will("wills", name)) for name in names}
    clean, lasting = first.wire().connect("clean", will=Will("wills", "clean")), second.device("lasting", 5, True)
    assert clean.subscribe("wills", 0) == 0
    for number, (target, other) in enumerate([(second, first), (first, second), (second, first)]):
        move(SESSIONS, target, other)
        # Each of these steps is stored by the new owner.
        assert lasting.subscribe(f"round/{number}/#", qos=2) == [2]
        assert lasting.publish(f"round/{number}/new", "once", qos=2) == 0
        assert lasting.payloads(1) == ["once"]
        assert [list(wire.deliveries_so_far()) for wire in (clean, *wires.values())] == [[]] * 5
    assert lasting.disconnects.empty()

    wires["polite"].send(packet(DISCONNECT << 4))
    assert wires["polite"].is_closed()
    wires["lost"].close()
    assert clean.delivery().payload == b"lost"
    assert wires["replaced"].subscribe("wills", 0) == 0
    successor = second.wire().resume("replaced")
    assert (successor.was_present, wires["replaced"].expect(DISCONNECT)[0]) == (True, 0x8E)
    assert clean.delivery().payload == b"replaced"

    watcher = second.device()
    watcher.subscribe("wills")
    kill(first, second)
    assert sorted(watcher.payloads(2)) == ["clean", "doomed"]
    watcher.publish("round/2/new", "after the crash", qos=2)
    assert lasting.payloads(1) == ["after the crash"]
    assert lasting.disconnects.empty()


def test_a_slow_clean_session_gets_everything_after_a_move_and_a_crash(brokers):
    first, second = brokers
    move(SESSIONS, first, second)
    move("public/default/burst", first, second)
    publisher, slow = first.wire().connect("publisher"), first.wire().connect("slow", extra=b"\x21\0\1")
    assert slow.subscribe("burst") == 1
    # This is more than the connection takes in advance.
    payloads = [b"%d" % number for number in range(1300)]
    publisher.send(b"".join(publish_packet("burst", payload, 1, mid) for mid, payload in enumerate(payloads, 1)))
    for _ in payloads:
        publisher.expect(PUBACK)
    move("public/default/burst", second, first)
    assert second.call("POST", f"{TOPICS}/burst/trim")[0] in (200, 204)
    kill(second, first)
    assert first.device().publish("burst", "last") == 0
    assert first.call("POST", f"{TOPICS}/burst/trim")[0] in (200, 204)
    for payload in [*payloads, b"last"]:
        assert (delivery := slow.delivery()).payload == payload
        slow.acknowledge(PUBACK, delivery.mid)


def test_subscribers_and_groups_see_what_happens_on_the_other_broker(brokers):
    first, second = brokers
    move(SESSIONS, first, second)
    publisher, early = first.wire().connect("publisher"), first.device()
    early.subscribe("$share/g/jobs")
    move(SESSIONS, second, first)
    for number in range(30):
        wire, value = second.wire().connect(f"reader{number}"), b"%d" % number
        publisher.send(publish_packet("state", value, 1, retain=True))
        wire.subscribe("state", 0)
        publisher.expect(PUBACK)
        while wire.delivery().payload != value:
            pass
        wire.close()

    late = second.device()
    late.subscribe("$share/g/jobs")
    late.unsubscribe("$share/g/jobs")
    assert second.get(admin_path("jobs") + "/subscriptions") == ["g"]
    early.close()
    until(lambda: second.get(admin_path("jobs") + "/subscriptions") == [])


def test_a_binding_holds_on_every_broker_when_it_is_confirmed(brokers):
    binding, publishing = (broker.channel() for broker in brokers)
    for name in ("everything", "chosen"):
        binding.queue_declare(name, durable=True)
    binding.queue_bind("everything", "amq.topic", "#")
    keys = [str(number) for number in range(50)]
    for key in keys:
        binding.queue_bind("chosen", "amq.topic", key)
        publish(publishing, key, key.encode(), exchange="amq.topic")
        binding.queue_unbind("chosen", "amq.topic", key)
        publish(publishing, key, b"unbound", exchange="amq.topic")
    assert drain(binding, "chosen") == [key.encode() for key in keys]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        freeze(brokers[1].process)
        bound = pool.submit(binding.queue_bind, "chosen", "amq.topic", "late")
        is_early = bound in concurrent.futures.wait([bound], timeout=0.3).done
        brokers[1].process.send_signal(signal.SIGCONT)
        assert not is_early and bound.result()


def test_a_queue_that_is_declared_again_as_it_expires_gets_its_whole_time(brokers):
    def renew(client):
        # About half of the clients use the owner of their queue's topic, which is the broker that expires it.
        with connect(brokers[client % 2], heartbeat=0) as connection:
            channel, name = connection.channel(), f"renewed-{client}"
            # A cluster waits a quarter longer than `x-expires`.
            for pause in (0, 3.74 + client / 500, 3.74 + client / 1000):
                time.sleep(pause)
                began = time.monotonic()
                try:
                    channel.queue_declare(name, durable=True, arguments={"x-expires": 3000})
                    time.sleep(0.8)
                    channel.queue_declare(name, passive=True)
                except ChannelClosedByBroker as error:
                    assert error.reply_code == 404 and time.monotonic() - began >= 2.999
                    return
            channel.queue_delete(name)

    with concurrent.futures.ThreadPoolExecutor(24) as pool:
        list(pool.map(renew, range(24)))


def test_workers_keep_their_jobs_through_moves_and_repeats_after_a_crash_are_flagged(brokers):
    first, second = brokers
    channel, jobs = first.channel(), [b"a", b"b", b"c", b"d"]
    channel.queue_declare("work", durable=True)
    move("public/default/work", second, first)
    near, far = (Inbox(broker.channel(), "work") for broker in brokers)
    publish(channel, "work", *jobs)
    for target, other in ((first, second), (second, first)):
        until(lambda: len(near.wait(0) + far.wait(0)) >= len(jobs))
        move("public/default/work", target, other)
        jobs.extend([b"%d" % len(jobs), b"%d" % (len(jobs) + 1)])
        publish(channel, "work", *jobs[-2:])
    until(lambda: set(near.wait(0) + far.wait(0)) == set(jobs))
    assert sorted((body, method.redelivered) for method, _, body in near.got + far.got) == [
        (job, False) for job in sorted(jobs)
    ]

    for name in ("abandoned", "used", "never-used"):
        channel.queue_declare(name, auto_delete=True)
    Inbox(far.channel, "abandoned")
    Inbox(channel, "used")
    own, of_other = len(near.got), far.wait(0)
    kill(second, first)
    assert near.wait(len(jobs))[own:] == of_other
    assert all(method.redelivered for method, _, _ in near.got[own:])
    until(lambda: not any(topic.endswith("/abandoned") for topic in first.get(TOPICS)), SECONDS)
    assert (ready(channel, "used"), ready(channel, "never-used")) == (0, 0)
