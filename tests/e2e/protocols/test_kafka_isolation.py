"""What Kafka's protocol must leave alone: other tenants, Pulsar's topics and messages, and the memory of others."""

import contextlib
import struct
import uuid

import confluent_kafka
import pulsar
import pytest
from confluent_kafka import KafkaError, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from hulse import until
from kafka_records_wire import PRODUCE, Wire, batch, one_topic
from kafka_support import SECONDS, consume, error_code, kafka, produce, result  # noqa: F401
from pulsar_support import connected, send_each
from test_authentication import token
from test_kafka import describe, guarded, plain  # noqa: F401

FIND_COORDINATOR, INIT_PRODUCER_ID, ADD_OFFSETS_TO_TXN, DESCRIBE_PRODUCERS = 10, 22, 25, 61
SHARE_GROUP_HEARTBEAT, SHARE_GROUP_DESCRIBE, SHARE_FETCH = 76, 77, 78
TOPICS = "/admin/v2/persistent/public/default"


def varint(number):
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def compact(text):
    return varint(len(text) + 1) + text.encode()


def array(items):
    return varint(len(items) + 1) + b"".join(items)


class Flexible(Wire):
    """Sends requests of the versions with tagged fields, as `role` if there is one."""

    def __init__(self, server, role=None, user="public"):
        super().__init__(server.kafka_port)
        if role:
            self.send(17, 1, b"\0\5PLAIN")
            assert self.answer().take("h") == (0,)
            assert self.ask(36, 2, compact(f"\0{user}\0token:{token(role)}")).take("h") == (0,)

    def tell(self, key, version, body):
        self.send(key, version, b"\0" + body + b"\0")

    def ask(self, key, version, body):
        self.tell(key, version, body)
        answer = self.answer()
        answer.bytes(1)
        return answer

    def error(self, key, version, body):
        """The error code of a response that begins with a throttle time."""
        return self.ask(key, version, body).take("ih")[1]

    def join_share_group(self, group, topics):
        member = compact(group) + compact(str(uuid.uuid4())) + struct.pack(">i", 0)
        return self.error(SHARE_GROUP_HEARTBEAT, 1, member + b"\0" + array([compact(name) for name in topics]))

    def send_share_fetch(self, group, topic_id, epoch, wait_ms):
        limits = struct.pack(">6i", epoch, wait_ms, 1, 1 << 20, 1, 1)
        topics = array([topic_id + array([struct.pack(">i", 0) + b"\1\0"]) + b"\0"])
        self.tell(SHARE_FETCH, 1, compact(group) + compact("member") + limits + topics + b"\1")


def start_at_earliest(admin, group):
    entry = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    result(admin.incremental_alter_configs([ConfigResource(ResourceType.GROUP, group, incremental_configs=[entry])]))


def test_naming_a_tenant_gives_no_way_into_its_transactional_ids_or_group_configs(guarded):  # noqa: F811
    server = guarded()
    assert server.call("PUT", "/admin/v2/tenants/shop", {"allowedClusters": ["standalone"]})[0] == 204
    for namespace, role in (("shop/default", "alice"), ("public/default", "eve")):
        server.call("PUT", f"/admin/v2/namespaces/{namespace}")
        assert server.call("POST", f"/admin/v2/namespaces/{namespace}/permissions/{role}", ["produce"])[0] == 204
    eve, refused = Flexible(server, "eve", "shop"), KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    assert eve.error(FIND_COORDINATOR, 3, compact("payments") + b"\1") == refused
    assert eve.error(INIT_PRODUCER_ID, 2, compact("payments") + struct.pack(">i", 60_000)) == refused
    offsets = compact("payments") + struct.pack(">qh", 1, 0) + compact("g")
    assert eve.error(ADD_OFFSETS_TO_TXN, 3, offsets) == KafkaError.GROUP_AUTHORIZATION_FAILED
    admin = server.admin(**plain("eve") | {"sasl_username": "shop"})
    configs = admin.describe_configs([ConfigResource(ResourceType.GROUP, "g")])
    assert error_code(configs) == KafkaError.GROUP_AUTHORIZATION_FAILED
    assert server.get("/admin/v2/namespaces/shop") == ["shop/default"]

    alice = server.producer(**plain("alice") | {"sasl_username": "shop"}, transactional_id="payments")
    alice.list_topics("orders", SECONDS)
    alice.init_transactions(SECONDS)
    alice.begin_transaction()
    assert produce(alice, "orders", [b"x"]) == [0]
    alice.commit_transaction(SECONDS)


@pytest.mark.long
def test_the_transactional_ids_of_one_tenant_leave_memory_for_others(guarded):  # noqa: F811
    server = guarded("--memory-limit", "128MB", kafkaTxnLogTopicNumPartitions=1)
    assert server.call("PUT", "/admin/v2/tenants/shop", {"allowedClusters": ["standalone"]})[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/shop/default")[0] == 204

    def init(wire, number):
        return wire.error(INIT_PRODUCER_ID, 2, compact(f"{number:30000}") + struct.pack(">i", 60_000))

    shop, full = Flexible(server, "admin", "shop"), KafkaError.COORDINATOR_NOT_AVAILABLE
    count = next(number for number in range(1000) if init(shop, number) != 0)
    assert count > 400
    for number in range(2):
        shop = Flexible(server, "admin", "shop")
        assert [init(shop, 0), init(shop, count - 1), init(shop, count + 1)] == [0, 0, full]
        assert init(Flexible(server, "admin"), number) == 0
        server.kill9()
        server.start()


def test_a_share_group_admits_only_roles_that_may_consume(guarded):  # noqa: F811
    server = guarded()
    server.create_topic("jobs", **plain("admin"))
    for role, action in (("worker", "consume"), ("writer", "produce")):
        assert server.call("POST", f"{TOPICS}/jobs/permissions/{role}", [action])[0] == 204
    assert Flexible(server, "writer").join_share_group("g", ["jobs"]) == KafkaError.TOPIC_AUTHORIZATION_FAILED
    assert Flexible(server, "worker").join_share_group("g", ["jobs"]) == 0
    assert Flexible(server, "stranger").join_share_group("g", []) == KafkaError.GROUP_AUTHORIZATION_FAILED
    assert Flexible(server, "worker").join_share_group("g", ["jobs"]) == 0


@pytest.mark.parametrize("restarts", [False, True])
def test_a_role_keeps_its_share_group_when_it_loses_the_grant_on_an_earlier_topic(guarded, restarts):  # noqa: F811
    server = guarded()
    for topic in "old", "new":
        server.create_topic(topic, **plain("admin"))
        assert server.call("POST", f"{TOPICS}/{topic}/permissions/worker", ["consume"])[0] == 204
    with confluent_kafka.ShareConsumer(server.options(group_id="g", **plain("worker"))) as member:
        member.subscribe(["old"])
        until(lambda: list(member.poll(0.1)) or server.get(f"{TOPICS}/old/subscriptions"), what="the subscription")
    assert server.call("DELETE", f"{TOPICS}/old/permissions/worker")[0] == 204
    if restarts:
        server.stop()
        server.start()
    worker, stranger = Flexible(server, "worker"), Flexible(server, "stranger")
    assert worker.join_share_group("g", ["old"]) == KafkaError.TOPIC_AUTHORIZATION_FAILED
    assert worker.join_share_group("g", ["new"]) == 0
    assert stranger.join_share_group("g", []) == KafkaError.GROUP_AUTHORIZATION_FAILED
    for wire, expected in (worker, 0), (stranger, KafkaError.TOPIC_AUTHORIZATION_FAILED):
        assert wire.ask(SHARE_GROUP_DESCRIBE, 1, array([compact("g")]) + b"\0").take("5xh") == (expected,)


def test_a_share_group_drops_no_message_of_the_pulsar_consumers_on_its_subscription(kafka):  # noqa: F811
    server = kafka()
    server.create_topic("jobs")
    with contextlib.closing(pulsar.Client(server.url)) as client:
        shared = ("jobs-partition-0", "g", pulsar.ConsumerType.Shared)
        # This consumer asks for no message. While it is there, the subscription remembers the deliveries.
        idle = client.subscribe(*shared, receiver_queue_size=0)
        refusing = client.subscribe(*shared, negative_ack_redelivery_delay_ms=1)
        produce(server.producer(), "jobs", [b"hard"])
        while (message := refusing.receive(SECONDS * 1000)).redelivery_count() < 5:
            refusing.negative_acknowledge(message)
        refusing.close()
        with confluent_kafka.ShareConsumer(server.options(group_id="g")) as member:
            member.subscribe(["jobs"])
            (message,) = until(lambda: list(member.poll(0.1)), what="the message")
            assert (message.value(), message.delivery_count()) == (b"hard", 5)

        # The group has no member now, but its subscription is in use.
        admin = server.admin()
        assert error_code(admin.delete_consumer_groups(["g"])) == KafkaError.NON_EMPTY_GROUP
        idle.close()
        until(lambda: error_code(admin.delete_consumer_groups(["g"])) == 0, what="the deletion")
        assert server.get(f"{TOPICS}/jobs/subscriptions") == []


@pytest.mark.long
def test_share_consumers_that_do_not_read_stay_connected_and_leave_their_memory_to_others(kafka):  # noqa: F811
    server = kafka("--memory-limit", "128MB")
    server.create_topic("jobs")
    admin, reader = server.admin(), Wire(server.kafka_port)
    value = bytes(900_000)
    for _ in range(2):
        assert reader.produce("jobs", batch(value))[0] == 0
    found = describe(admin, "jobs").topic_id
    topic_id = struct.pack(">qq", found.get_most_significant_bits(), found.get_least_significant_bits())

    # Each new session of a connection releases the records of the one before, and each group gets them five times.
    stopped = [Flexible(server) for _ in range(25)]
    for index, member in enumerate(stopped):
        for group in (f"g{index}a", f"g{index}b"):
            start_at_earliest(admin, group)
            for _ in range(10):
                member.send_share_fetch(group, topic_id, 0, 600_000)
    until(lambda: server.metric("hulse_spilled_bytes") > 0, what="the memory to be used up")
    assert Wire(server.kafka_port).fetch("jobs", 1, wait_ms=200).records == [(1, value)]
    for member in stopped:
        for _ in range(5):
            assert value in member.answer().data


@pytest.mark.parametrize("is_partitioned", [True, False])
def test_a_topic_keeps_its_offsets_while_it_is_inactive(kafka, is_partitioned):  # noqa: F811
    server = kafka(brokerDeleteInactiveTopicsFrequencySeconds=1)

    def publish(topic, values):
        with connected(server) as client:
            send_each(client, topic, values, batching_enabled=False)

    def exists(topic):
        return f"persistent://public/default/{topic}-partition-0" in server.get(TOPICS)

    assert server.call("PUT", *((f"{TOPICS}/read/partitions", 1) if is_partitioned else (f"{TOPICS}/read",)))[0] == 204
    # Only a producer keeps the topic from being deleted before the first fetch.
    with contextlib.closing(pulsar.Client(server.url)) as client, contextlib.closing(client.create_producer("read")):
        reader = server.consumer("g")
        reader.subscribe(["read"])
        until(lambda: reader.poll(0.1) is None and reader.assignment(), what="the assignment")
        publish("read", [b"a", b"b"])
        reader.commit(consume(reader, 2)[-1], asynchronous=False)
        reader.close()

    # Topics that become inactive later show that the time for the deletion has passed.
    for witness in ("first", "second"):
        assert server.call("PUT", f"{TOPICS}/{witness}/partitions", 1)[0] == 204
        until(lambda witness=witness: not exists(witness), what="the deletion")
    publish("read", [b"c", b"d", b"e"])
    reader = server.consumer("g")
    reader.subscribe(["read"])
    assert [(message.offset(), message.value()) for message in consume(reader, 1)] == [(2, b"c")]
    reader.close()


def test_the_names_of_internal_topics_are_ordinary_in_other_namespaces(kafka):  # noqa: F811
    server = kafka()
    with contextlib.closing(pulsar.Client(server.url)) as client:
        for name in ("__consumer_offsets", "__system_log_mine"):
            client.create_producer(name).send(b"pulsar")
            assert f"persistent://public/default/{name}" in server.get(TOPICS)
        wire = Wire(server.kafka_port)
        assert wire.produce("public/default/__consumer_offsets", batch(b"kafka")) == (0, 1)
        assert wire.read_all("__system_log_mine") == [(0, b"pulsar")]
    assert set(server.admin().list_topics(timeout=SECONDS).topics) == {
        "public/default/__consumer_offsets",
        "__system_log_mine",
    }


def test_an_operator_may_create_the_internal_topics(kafka):  # noqa: F811
    server = kafka(kafkaManageSystemNamespaces="false")
    server.create_topic("t")
    for key_type, topic in enumerate(("__consumer_offsets", "__transaction_state")):
        answer = Flexible(server).ask(FIND_COORDINATOR, 3, compact("x") + bytes([key_type]))
        assert answer.take("ih")[1] == KafkaError.COORDINATOR_NOT_AVAILABLE
        assert f"public/__kafka/{topic} does not exist: create it".encode() in answer.data
    assert "public/__kafka" not in server.get("/admin/v2/namespaces/public")

    assert server.call("PUT", "/admin/v2/namespaces/public/__kafka")[0] == 204
    for topic in ("__consumer_offsets", "__transaction_state"):
        assert server.call("PUT", f"/admin/v2/persistent/public/__kafka/{topic}/partitions", 2)[0] == 204
    server.producer(transactional_id="x").init_transactions(SECONDS)
    with contextlib.closing(server.consumer("g")) as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, 7)], asynchronous=False)
        assert consumer.committed([TopicPartition("t", 0)], SECONDS)[0].offset == 7


def test_a_small_request_does_not_get_a_huge_response(kafka):  # noqa: F811
    server = kafka()
    server.create_topic("t")

    def describe_producers(topic, partitions):
        indexes = array([struct.pack(">i", index) for index in partitions])
        return Flexible(server).ask(DESCRIBE_PRODUCERS, 0, array([compact(topic) + indexes + b"\0"])).data

    assert describe_producers("t", [0] * 5000) == describe_producers("t", [0])
    with pytest.raises((struct.error, ConnectionResetError)):
        describe_producers("!" * 300, range(20_000))

    # Only the first partitions are told why, and a name that no topic can have is not even looked at.
    wire, records = Wire(server.kafka_port), batch(b"")
    partitions = [struct.pack(">ii", index, len(records)) + records for index in range(2000)]
    request = b"\xff\xff" + struct.pack(">hi", -1, 30_000) + one_topic("!" * 300, partitions)
    wire.send(PRODUCE, 8, request)
    assert wire.answer().data.count(b"is invalid") == 100
    for ask in (lambda one: one.produce("x" * 1025, records), lambda one: one.fetch("x" * 1025, 0)):
        with pytest.raises((struct.error, ConnectionResetError)):
            ask(Wire(server.kafka_port))
