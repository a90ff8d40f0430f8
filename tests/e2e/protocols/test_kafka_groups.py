"""Kafka's consumer groups under both protocols, their offsets and their permissions."""

import re
import struct
import subprocess
import sys
import threading

import kafka as kafka_python
import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaError, KafkaException, Producer, TopicPartition
from hulse import free_port, until
from kafka_support import SECONDS, client_options, consume, error_code, kafka, produce, result
from test_authentication import CLASSES, SECRET, token

assert kafka  # A fixture.

ALL = set(range(6))
CLASSIC = {"heartbeat_interval_ms": 100}
KIP_848 = {"group_protocol": "consumer"}
OFFSETS = "/admin/v2/persistent/public/__kafka/__consumer_offsets"


class Member:
    """A consumer of the group `g` that polls in a thread, and records what it owns and what was taken from it."""

    def __init__(self, server, topic="t", **options):
        self.consumer = server.consumer("g", **options)
        self.owned, self.revoked, self.errors, self.is_closing = set(), [], [], False
        self.consumer.subscribe([topic], on_assign=self.on_assign, on_revoke=self.on_revoke)
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def on_assign(self, _, partitions):
        self.owned = self.owned | {one.partition for one in partitions}

    def on_revoke(self, _, partitions):
        self.revoked += [one.partition for one in partitions]
        self.owned = self.owned - {one.partition for one in partitions}

    def run(self):
        while not self.is_closing:
            if (message := self.consumer.poll(0.05)) is not None and message.error():
                self.errors.append(message.error())
        self.consumer.close()

    def close(self):
        self.is_closing = True
        self.thread.join()


@pytest.fixture
def members(kafka):
    """Starts members, and closes them before their servers stop. None may have seen an error."""
    started = []

    def start(*arguments, **options):
        started.append(Member(*arguments, **options))
        return started[-1]

    yield start
    for member in started:
        member.close()
    assert [error for member in started for error in member.errors] == []


def shared(group, sizes, partitions=ALL):
    """Waits until the members own each partition once, in shares of these sizes."""

    def is_shared():
        owned = [member.owned for member in group]
        return sorted(map(len, owned)) == sizes and set().union(*owned) == partitions

    until(is_shared, SECONDS, what=f"shares of {sizes}")


def committed(admin, group="g"):
    offsets = result(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]))
    return {(one.topic, one.partition): one.offset for one in offsets.topic_partitions}


def alter(admin, *partitions, group="g"):
    """Commits from outside the group, and returns the error code of each partition."""
    altered = result(admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(group, list(partitions))]))
    return [one.error.code() if one.error else 0 for one in altered.topic_partitions]


def lag(server, group="g"):
    found = re.search(rf'kop_server_GROUP_LAG{{[^}}]*group="{group}"[^}}]*}} (\S+)', server.get("/metrics/", raw=True))
    return found and float(found[1])


def test_nothing_exists_until_a_group_is_used_and_then_only_its_partition(kafka):
    server = kafka()
    server.create_topic("t")
    produce(server.producer(), "t", [b"first"])
    admin = server.admin()
    assert admin.list_consumer_groups().result(SECONDS).valid == []
    assert "public/__kafka" not in server.get("/admin/v2/namespaces/public")

    consumer = server.consumer("my-group")
    consumer.subscribe(["t"])
    assert consume(consumer, 1)[0].value() == b"first"
    consumer.close()
    # Kafka-on-Pulsar keeps this group in the same partition.
    topics = server.get("/admin/v2/persistent/public/__kafka?includeSystemTopic=true")
    assert topics == ["persistent://public/__kafka/__consumer_offsets-partition-38"]
    assert server.get(f"{OFFSETS}/partitions")["partitions"] == 50


def test_24_partitions_move_when_a_member_closes_and_when_one_is_killed(kafka, members):
    server = kafka(groupMinSessionTimeoutMs=1000)
    server.create_topic("t", 6)
    # Their sessions outlast the test, so the partitions of a closed member move because it has left.
    group = [members(server, session_timeout_ms=300_000, **CLASSIC) for _ in range(3)]
    shared(group, [2, 2, 2])
    group.pop().close()
    shared(group, [3, 3])

    options = server.options(group_id="g", session_timeout_ms=2000, **CLASSIC)
    program = f"import confluent_kafka as k\nc = k.Consumer({options})\nc.subscribe(['t'])\nwhile True: c.poll(1)"
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        try:
            until(lambda: [len(member.owned) for member in group] == [2, 2], SECONDS)
        finally:
            process.kill()
    shared(group, [3, 3])


@pytest.mark.parametrize("protocol", [CLASSIC, KIP_848], ids=["classic", "848"])
def test_25_a_static_member_restarts_without_a_rebalance(kafka, members, protocol):
    server = kafka()
    server.create_topic("t", 6)
    first = members(server, group_instance_id="a", **protocol)
    shared([first], [6])
    other = members(server, group_instance_id="b", **protocol)
    shared([first, other], [3, 3])
    had, revoked = first.owned, list(other.revoked)
    first.close()
    again = members(server, group_instance_id="a", **protocol)
    shared([again, other], [3, 3])
    assert (again.owned, other.revoked) == (had, revoked)


def test_26_cooperative_members_keep_the_partitions_that_do_not_move(kafka, members):
    server = kafka()
    server.create_topic("t", 6)
    options = CLASSIC | {"partition_assignment_strategy": "cooperative-sticky"}
    first = members(server, **options)
    shared([first], [6])
    second = members(server, **options)
    shared([first, second], [3, 3])
    assert sorted(first.revoked) == sorted(second.owned)


@pytest.mark.parametrize("protocol", [CLASSIC, KIP_848], ids=["classic", "848"])
def test_27_a_group_reads_on_from_its_commit_after_compaction_and_a_crash(kafka, protocol):
    server = kafka()
    server.create_topic("t")
    produce(server.producer(), "t", [b"%d" % number for number in range(10)])
    consumer = server.consumer("my-group", enable_auto_commit=False, **protocol)
    consumer.subscribe(["t"])
    for message in consume(consumer, 4):
        consumer.commit(message, asynchronous=False)
    assert server.call("PUT", f"{OFFSETS}-partition-38/compaction")[0] == 204
    until(lambda: server.get(f"{OFFSETS}-partition-38/compaction")["status"] == "SUCCESS")
    consumer.commit(consume(consumer, 1)[0], asynchronous=False)
    consumer.close()
    server.kill9()
    server.start()

    consumer = server.consumer("my-group", **protocol)
    consumer.subscribe(["t"])
    assert [message.offset() for message in consume(consumer, 5)] == [5, 6, 7, 8, 9]
    consumer.close()


def test_28_29_wrong_commits_are_refused_and_a_new_group_has_no_offsets(kafka):
    server = kafka()
    server.create_topic("t")
    python_consumer = kafka_python.KafkaConsumer(bootstrap_servers=server.bootstrap, group_id="g")
    assert python_consumer.committed(kafka_python.TopicPartition("t", 0)) is None
    python_consumer.close()
    admin = server.admin()
    assert alter(admin, TopicPartition("t", 0, 1, "m" * 5000)) == [KafkaError.OFFSET_METADATA_TOO_LARGE]
    codes = alter(admin, TopicPartition("t", 0, 99, "m"), TopicPartition("t", 1, 1), TopicPartition("unknown", 0, 1))
    assert codes == [0, KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.UNKNOWN_TOPIC_OR_PART]
    assert committed(admin) == {("t", 0): 99}

    # A new topic of the same name is read from its start, not from offset 99.
    result(admin.delete_topics(["t"]))
    server.create_topic("t")
    assert committed(admin) == {}


@pytest.mark.parametrize("protocol", [CLASSIC, KIP_848], ids=["classic", "848"])
def test_30_a_group_is_described_reset_and_deleted(kafka, protocol):
    server = kafka()
    server.create_topic("t")
    produce(server.producer(), "t", [b"m"] * 10)
    admin = server.admin()
    consumer = server.consumer("g", client_id="me", enable_auto_commit=False, **protocol)
    consumer.subscribe(["t"])
    consumer.commit(consume(consumer, 3)[-1], asynchronous=False)

    described = result(admin.describe_consumer_groups(["g"]))
    (member,) = described.members
    assert (described.state.name, member.client_id, member.host) == ("STABLE", "me", "/127.0.0.1")
    assert [(one.topic, one.partition) for one in member.assignment.topic_partitions] == [("t", 0)]
    (listed,) = admin.list_consumer_groups().result(SECONDS).valid
    assert (listed.group_id, listed.type.name) == ("g", "CONSUMER" if protocol is KIP_848 else "CLASSIC")
    assert committed(admin) == {("t", 0): 3}
    assert until(lambda: lag(server)) == 7
    assert error_code(admin.delete_consumer_groups(["g"])) == KafkaError.NON_EMPTY_GROUP
    assert alter(admin, TopicPartition("t", 0, 0)) == [KafkaError.UNKNOWN_MEMBER_ID]

    consumer.close()
    assert (alter(admin, TopicPartition("t", 0, 0)), committed(admin)) == ([0], {("t", 0): 0})
    assert error_code(admin.delete_consumer_groups(["g"])) == 0
    assert error_code(admin.delete_consumer_groups(["g"])) == KafkaError.GROUP_ID_NOT_FOUND
    assert (committed(admin), admin.list_consumer_groups().result(SECONDS).valid) == ({}, [])


def test_monitors_read_the_records_of_kafka_from_the_offsets_topic(kafka):
    server = kafka(offsetsTopicNumPartitions=1)
    server.create_topic("t")
    produce(server.producer(), "t", [b"m"] * 4)
    for protocol, group in ((KIP_848, "h"), (CLASSIC, "g")):
        consumer = server.consumer(group, enable_auto_commit=False, **protocol)
        consumer.subscribe(["t"])
        consumer.commit(consume(consumer, 4)[-1], asynchronous=False)
        consumer.close()
    admin, monitor, records = server.admin(), server.consumer("monitor", enable_auto_commit=False), []
    result(admin.delete_consumer_groups(["g"]))
    monitor.assign([TopicPartition("__consumer_offsets", 0, 0)])
    group, of_g, of_h = b"\0\2\0\1g", b"\0\1\0\1g\0\1t\0\0\0\0", b"\0\1\0\1h\0\1t\0\0\0\0"
    while (group, None) not in records:
        records += [(message.key(), message.value()) for message in consume(monitor, 1)]
    monitor.close()
    offsets = [(key, value and struct.unpack(">hqihq", value)[:2]) for key, value in records if key != group]
    assert offsets == [(of_h, (3, 4)), (of_g, (3, 4)), (of_g, None)]
    assert {value[:12] for key, value in records if key == group and value} == {b"\0\3\0\x08consumer"}


def test_31_members_of_both_protocols_share_a_group(kafka, members):
    server = kafka()
    server.create_topic("t", 6)
    admin = server.admin()

    def kind():
        return result(admin.describe_consumer_groups(["g"])).type.name

    classic = members(server, **CLASSIC)
    shared([classic], [6])
    by_name, by_pattern = members(server, **KIP_848), members(server, "^[s-u]", **KIP_848)
    shared([classic, by_name, by_pattern], [2, 2, 2])
    assert kind() == "CONSUMER"
    by_name.close()
    by_pattern.close()
    shared([classic], [6])
    until(lambda: kind() == "CLASSIC")


def test_a_group_is_closed_to_roles_that_may_consume_none_of_its_topics(kafka, tmp_path):
    key = tmp_path / "secret.key"
    key.write_bytes(SECRET)
    server = kafka(
        protocol="SASL_PLAINTEXT",
        headers={"Authorization": f"Bearer {token('admin')}"},
        saslAllowedMechanisms="PLAIN",
        authenticationEnabled="true",
        authenticationProviders=f"{CLASSES}Token",
        tokenSecretKey=f"file://{key}",
        authorizationEnabled="true",
        superUserRoles="admin",
    )

    def login(role, user="public/default"):
        return {
            "security_protocol": "SASL_PLAINTEXT",
            "sasl_mechanism": "PLAIN",
            "sasl_username": user,
            "sasl_password": f"token:{token(role)}",
        }

    def refusal(group, topic, **options):
        consumer = server.consumer(group, **options)
        consumer.subscribe([topic])
        text = until(lambda: (message := consumer.poll(0.1)) is not None and message.error().str(), SECONDS)
        consumer.close()
        return text

    for role in ("alice", "eve"):
        server.create_topic(role, **login("admin"))
        assert (
            server.call("POST", f"/admin/v2/persistent/public/default/{role}/permissions/{role}", ["consume"])[0] == 204
        )
    alice, eve = server.admin(**login("alice")), server.admin(**login("eve"))
    assert alter(alice, TopicPartition("alice", 0, 5)) == [0]
    assert alter(eve, TopicPartition("alice", 0, 0)) == [KafkaError.TOPIC_AUTHORIZATION_FAILED]
    assert alter(eve, TopicPartition("eve", 0, 0)) == [KafkaError.GROUP_AUTHORIZATION_FAILED]
    assert error_code(eve.describe_consumer_groups(["g"])) == KafkaError.GROUP_AUTHORIZATION_FAILED
    assert error_code(eve.delete_consumer_groups(["g"])) == KafkaError.GROUP_AUTHORIZATION_FAILED
    assert (committed(eve), eve.list_consumer_groups().result(SECONDS).valid) == ({}, [])
    assert (committed(alice), len(alice.list_consumer_groups().result(SECONDS).valid)) == ({("alice", 0): 5}, 1)
    for protocol in (CLASSIC, KIP_848):
        assert "Group authorization failed" in refusal("g", "eve", **login("eve"), **protocol)

    # Naming a tenant in the user name gives no way into its groups.
    assert server.call("PUT", "/admin/v2/tenants/other", {"allowedClusters": ["standalone"]})[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/other/default")[0] == 204
    stranger = server.admin(**login("eve", "other/default"))
    with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        committed(stranger)
    assert server.get("/admin/v2/namespaces/other") == ["other/default"]


def test_a_group_outlives_its_coordinator(start_cluster):
    running = start_cluster()
    ports = [free_port(), free_port()]
    brokers = [
        running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}", groupInitialRebalanceDelayMs=0) for port in ports
    ]
    bootstrap = ",".join(f"127.0.0.1:{port}" for port in ports)
    check_failover(brokers, client_options(bootstrap))


def check_failover(brokers, options):
    assert brokers[0].call("PUT", "/admin/v2/persistent/public/default/t/partitions", 1)[0] == 204
    produce(Producer(options), "t", [b"m"] * 10)
    assignments = []
    consumer = Consumer(
        options | {"group.id": "my-group", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    )
    consumer.subscribe(["t"], on_assign=lambda _, partitions: assignments.append(partitions))
    messages = consume(consumer, 10)
    consumer.commit(messages[2], asynchronous=False)
    owner = brokers[0].get("/lookup/v2/topic/persistent/public/__kafka/__consumer_offsets-partition-38")["brokerUrl"]
    (coordinator,), (survivor,) = ([one for one in brokers if (one.url == owner) is wanted] for wanted in (True, False))
    assert until(lambda: lag(coordinator, "my-group")) == 7
    # The survivor may be reading the topic's policies from the coordinator.
    survivor.announce("connection lost")
    coordinator.kill9()

    def commits():
        try:
            return consumer.commit(messages[5], asynchronous=False)
        except KafkaException:
            return None

    until(commits, SECONDS)
    assert (len(assignments), until(lambda: lag(survivor, "my-group"))) == (1, 4)
    consumer.close()
