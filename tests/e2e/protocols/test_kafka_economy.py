"""What Kafka clients cost: fetch sessions, quotas and abandoned groups."""

import contextlib
import struct

import pytest
from confluent_kafka import KafkaError
from hulse import free_port, until
from kafka_groups_wire import commit_from_outside, set_quota
from kafka_records_wire import FETCH, Wire, batch, one_topic, string
from kafka_support import consume, kafka
from test_kafka import guarded, plain
from test_kafka_groups import CLASSIC, KIP_848
from test_kafka_isolation import Flexible

pytestmark = pytest.mark.long

assert kafka and guarded  # Fixtures.

DESCRIBE_CLIENT_QUOTAS = 48
NOT_FOUND, WRONG_EPOCH = 70, 71
PRODUCER, CONSUMER = "producer_byte_rate", "consumer_byte_rate"


class Session:
    def __init__(self, wire):
        self.wire, self.id, self.epoch = wire, 0, 0

    def fetch(self, offsets=(), forgotten=()):
        """Returns an error code, or for each partition of `t` its error code, its end and whether it has records."""
        wanted = [struct.pack(">iqqi", index, offset, -1, 1 << 20) for index, offset in dict(offsets).items()]
        head = struct.pack(">iiiibii", -1, 0, 1, 1 << 20, 0, self.id, self.epoch)
        self.wire.send(
            FETCH, 8, head + one_topic("t", wanted) + one_topic("t", [struct.pack(">i", one) for one in forgotten])
        )
        answer, partitions = self.wire.answer(), {}
        self.bytes, self.epoch = len(answer.data), self.epoch + 1
        self.throttle_ms, error, self.id = answer.take("ihi")
        for _ in range(answer.partitions() if answer.data != bytes(4) else 0):
            index, code, end, _, _, _, size = answer.take("ihqqqii")
            partitions[index] = (code, end, bool(answer.bytes(size)))
        return error or partitions


def test_a_fetch_session_carries_only_what_has_changed(kafka):
    server = kafka()
    server.create_topic("t", 20)
    wire = Wire(server.kafka_port)
    everything = dict.fromkeys(range(20), 0)
    until(lambda: Session(wire).fetch(everything) == dict.fromkeys(everything, (0, 0, False)))
    session = Session(wire)
    assert (len(session.fetch(everything)), session.fetch()) == (20, {})
    wire.produce("t", batch(bytes(100)), partition=7)
    # The records come again until the client moves on.
    assert until(session.fetch) == session.fetch() == {7: (0, 1, True)}
    assert session.bytes < 250
    assert session.fetch({7: 1}, forgotten=[3]) == {}
    wire.produce("t", batch(b"x"), partition=3)
    assert (session.fetch(), session.fetch({3: 1})) == ({}, {3: (0, 1, False)})
    assert session.fetch({5: 9}) == session.fetch() == {5: (KafkaError.OFFSET_OUT_OF_RANGE, 0, False)}
    assert session.fetch({5: 0}) == {5: (0, 0, False)}

    other = Session(Wire(server.kafka_port))
    other.id, other.epoch = session.id, session.epoch
    session.epoch += 1
    assert (other.fetch(), session.fetch()) == (NOT_FOUND, WRONG_EPOCH)


def is_throttled(wire, size=20_000):
    with contextlib.closing(wire):
        return wire.produce("t", batch(bytes(size)))[0] == 0 and wire.throttle_ms > 0


def test_the_connections_of_a_user_share_its_quota(guarded):
    server = guarded()
    server.create_topic("t", **plain("admin"))
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/joe", ["produce", "consume"])[0] == 204
    admin = Flexible(server, "admin")
    assert set_quota(Flexible(server, "joe"), "user", "joe", PRODUCER, 1e9) == KafkaError.CLUSTER_AUTHORIZATION_FAILED
    for kind, key, value in (("user", PRODUCER, 0), ("user", PRODUCER, 1.5), ("user", "x", 1), ("x", PRODUCER, 1)):
        assert set_quota(admin, kind, "joe", key, value) == KafkaError.INVALID_REQUEST
    assert [set_quota(admin, "user", "joe", key, 100) for key in (PRODUCER, CONSUMER)] == [0, 0]
    server.kill9()
    server.start()

    until(lambda: is_throttled(Flexible(server, "joe")))
    assert is_throttled(Flexible(server, "joe"), 1) and not is_throttled(Flexible(server, "admin"))
    session = Session(Flexible(server, "joe"))
    assert session.fetch({0: 0})[0][2] and session.throttle_ms > 0
    for role, is_shown in (("admin", True), ("joe", True), ("eve", False)):
        wire = Flexible(server, role)
        wire.send(DESCRIBE_CLIENT_QUOTAS, 0, struct.pack(">i", 1) + string("user") + b"\0" + string("joe") + b"\1")
        assert (string(PRODUCER) + struct.pack(">d", 100) in wire.answer().data) == is_shown
    assert set_quota(Flexible(server, "admin"), "user", "joe", PRODUCER, None) == 0
    assert not is_throttled(Flexible(server, "joe"))


def test_a_quota_reaches_the_other_brokers(start_cluster):
    running, ports = start_cluster(), [free_port(), free_port()]
    for port in ports:
        running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}")
    assert set_quota(Wire(ports[0]), "client-id", None, PRODUCER, 100) == 0
    wire = Wire(ports[1])
    until(lambda: wire.produce("t", batch(bytes(1000))) and wire.throttle_ms > 0)


def test_abandoned_groups_do_not_lock_out_an_existing_one(kafka):
    server = kafka("--memory-limit", "128MB", offsetsTopicNumPartitions=2)
    server.announce("refused a member or offset")
    server.create_topic("t", 10)
    wire = Wire(server.kafka_port)
    wire.produce("t", batch(b"a", b"b", b"c"))
    assert commit_from_outside(wire, "live", "t", [1]) == 0
    for offsets, metadata in (([0] * 10, "m" * 4000), ([0], "")):
        codes = (commit_from_outside(wire, f"{len(offsets)}-{one}", "t", offsets, metadata) for one in range(2000))
        assert next(filter(None, codes)) == KafkaError.INVALID_COMMIT_OFFSET_SIZE
    for protocol, value in ((CLASSIC, b"b"), (KIP_848, b"c")):
        with contextlib.closing(server.consumer("live", **protocol)) as consumer:
            consumer.subscribe(["t"])
            assert consume(consumer, 1)[0].value() == value
