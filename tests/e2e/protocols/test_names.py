"""A name that a client chooses reaches neither another client's messages nor the broker's own state."""

import contextlib
import tarfile

import amqp_support as amqp
import confluent_kafka
import pulsar
import pytest
import rocketmq_support as rocketmq
from harness import E2E
from hulse import free_port, until
from kafka_support import error_code, kafka
from mqtt_support import Wire, admin_path, listener
from pulsar_support import connected
from test_authentication import token
from test_mqtt import guarded, mqtt, subscriptions

assert kafka and guarded and mqtt  # Fixtures.

TEN = [str(number) for number in range(10)]


def for_two_roles(guarded):
    server = guarded()
    for role in ("one", "two"):
        assert server.call("POST", admin_path("a") + f"/permissions/{role}", ["consume"])[0] == 204
    return server, server.device(password=token("a"))


def box(server):
    return server.device("box", lasting=True, password=token("two"))


def assert_private(server, name):
    client = pulsar.Client(server.url, authentication=pulsar.AuthenticationToken(token("one")))
    with contextlib.closing(client):
        for kind in pulsar.ConsumerType.Exclusive, pulsar.ConsumerType.Shared:
            with pytest.raises(pulsar.NotAllowedError):
                client.subscribe("a", name, kind)


def test_a_group_and_a_session_of_the_same_name_each_get_their_messages(guarded):
    server, publisher = for_two_roles(guarded)
    owner = box(server)
    owner.subscribe("a")
    owner.close()
    until(lambda: not subscriptions(server, "a")["two:box"]["consumers"])
    assert [publisher.publish("a", text) for text in TEN] == [0] * 10
    member = server.device(password=token("one"))
    groups = ["two:box", "two:box:", "two:later", "mqtt.session.box", "hulse-restored", "defaultSubscription"]
    assert [member.subscribe(f"$share/{group}/a") for group in groups] == [[1]] * 6
    later = server.device("later", lasting=True, password=token("two"))
    granted = later.subscribe("a")
    publisher.publish("a", "new")
    assert member.payloads(6) == ["new"] * 6
    assert granted == [1] and later.payloads(1) == ["new"]
    assert set(subscriptions(server, "a")) == {"two:box", "two:later", *(f"{group}:" for group in groups)}
    member.close()
    until(lambda: set(subscriptions(server, "a")) == {"two:box", "two:later"})
    for name in "two:box", "mqtt.session.box", "hulse-restored":
        assert_private(server, name)
    assert box(server).payloads(11) == [*TEN, "new"]


def test_a_session_does_not_take_a_subscription_that_had_its_name_first(guarded):
    server, publisher = for_two_roles(guarded)
    assert server.call("PUT", admin_path("a") + "/subscription/two:box")[0] == 204
    publisher.publish("a", "kept")
    device = box(server)
    assert device.subscribe("a", "#") == [0x83, 0x83]
    device.close()
    assert not server.device("box", password=token("two")).was_present
    assert subscriptions(server, "a")["two:box"]["msgBacklog"] == 1

    # Without auto-creation, only an operator can have created it.
    policy = "/admin/v2/namespaces/public/default/autoSubscriptionCreation"
    assert server.call("POST", policy, {"allowAutoSubscriptionCreation": False})[0] == 204
    wire = server.wire().resume("box", token=token("two"))
    until(lambda: wire.subscribe("a") == 1)
    assert wire.delivery().payload == b"kept"


def test_sessions_and_groups_of_0_4_0_keep_their_backlog(guarded, tmp_path):
    """The session `box` and the only member of the group `app:workers` are away. An operator has created `app:made`."""
    with tarfile.open(E2E / "golden/mqtt-names-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    server = guarded()
    member = server.device(password=token("one"))
    assert member.subscribe("$share/two:box/old") == [1]
    server.device(password=token("admin")).publish("old", "new")
    assert member.payloads(1) == ["new"]
    assert member.subscribe("$share/app:made/old") == [1]
    for device in member, box(server), server.device("worker", lasting=True, password=token("one")):
        assert device.payloads(11) == [*TEN, "new"]
    assert subscriptions(server, "old")["two:box"]["subscriptionProperties"] == {"hulse.private": "1"}


def test_a_group_that_a_pulsar_consumer_has_joined_outlives_its_mqtt_members(mqtt):
    server = mqtt()
    member, client = server.wire().resume("member"), server.pulsar()
    member.subscribe("$share/billing/t")
    member.close()
    client.subscribe("t", "billing", pulsar.ConsumerType.Shared).close()
    server.device().publish("t", "kept")
    assert not server.wire().connect("member").was_present
    assert subscriptions(server, "t")["billing"]["msgBacklog"] == 1


def test_a_share_group_neither_reads_nor_deletes_the_subscription_of_a_session(kafka):
    port, address = listener()
    server, name = kafka(mqttListeners=address), "mqtt.session.box"
    with contextlib.closing(Wire(port).resume("box")) as owner:
        owner.subscribe("t")
    until(lambda: not subscriptions(server, "t")[name]["consumers"])
    with connected(server) as client:
        client.create_producer("t").send(b"kept")
    with confluent_kafka.ShareConsumer(server.options(group_id=name)) as member:
        member.subscribe(["t"])
        with pytest.raises(confluent_kafka.KafkaException, match="POLICY_VIOLATION"):
            until(lambda: list(member.poll(0.1)))
    admin = server.admin()
    assert error_code(admin.delete_consumer_groups([name])) == confluent_kafka.KafkaError.NON_EMPTY_GROUP
    with contextlib.closing(Wire(port).resume("box")) as owner:
        assert owner.delivery().payload == b"kept"


def test_no_consumer_takes_the_delayed_messages_of_rocketmq(configured):
    port, schedule = free_port(), "pulsar/__rocketmq/SCHEDULE_TOPIC_XXXX"
    server = configured(rocketmqListeners=f"rocketmq://127.0.0.1:{port}")
    with contextlib.closing(rocketmq.Client(port)) as sender, connected(server) as client:
        rocketmq.succeeded(sender.send("T", b"later", {"DELAY": 18}))
        until(lambda: server.get(f"/admin/v2/persistent/{schedule}/stats")["subscriptions"]["release"]["consumers"])
        with pytest.raises(pulsar.NotAllowedError):
            client.subscribe(schedule, "release", pulsar.ConsumerType.Shared)


def test_no_producer_has_the_name_of_an_idempotent_one(server):
    """After a reload, its sequence ids would make the topic take that producer's batches for duplicates."""
    with connected(server) as client:
        client.create_producer("t", producer_name="idempotent-orders-1")
        with pytest.raises(pulsar.NotAllowedError):
            client.create_producer("t", producer_name="idempotent-0-0")


def test_a_temporary_queue_deletes_only_a_subscription_that_it_has_created(configured):
    server = configured(**amqp.listening())
    with connected(server) as client, contextlib.closing(amqp.connect(server)) as connection:
        client.subscribe("joined", "defaultSubscription").close()
        for name in "joined", "created":
            client.create_producer(name).send(b"kept")
            connection.channel().queue_declare(name, exclusive=True)
    assert subscriptions(server, "created") == {}
    assert subscriptions(server, "joined")["defaultSubscription"]["msgBacklog"] == 1
