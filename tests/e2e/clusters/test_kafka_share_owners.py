"""The offsets of a share group whose coordinator and partitions are on different brokers."""

import itertools
import types

import pytest
from hulse import free_port
from kafka_records_wire import Wire, batch
from kafka_share_wire import ShareGroup, ShareSession
from test_kafka_records import Clients

pytestmark = pytest.mark.long

BUNDLE = "/admin/v2/namespaces/public/one/0x00000000_0xffffffff"


def test_the_coordinator_asks_the_owner_of_a_partition(start_cluster):
    running, ports = start_cluster(), [free_port(), free_port()]
    brokers = [running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}") for port in ports]
    brokers[1].announce("connection lost")
    clients, topic = Clients(brokers[0], ports), "public/one/jobs"
    clients.rest("PUT", "/admin/v2/namespaces/public/one", {"bundles": {"numBundles": 1}})
    clients.topic(name=topic)
    # The coordinator stays where it is, so one of the two owners is another broker.
    for number, (owner, port) in enumerate(zip(brokers, ports, strict=True)):
        wire, first, attempts = Wire(port), 4 * number, itertools.count()
        while wire.produce(topic, batch(b"a", b"b", b"c", b"d"))[0]:
            assert next(attempts) < 100, "the topic has not moved"
            brokers[1 - number].call("PUT", f"{BUNDLE}/unload?destinationBroker={owner.id}")
        node = types.SimpleNamespace(kafka_port=port, admin=lambda: clients.admin)
        group = ShareGroup(node, "workers", topic)
        assert (group.alter(first + 1), group.offsets()) == ([0], {0: (first + 1, 3)})
        session = ShareSession(node, "workers", topic)
        assert [value for _, value, _ in session.poll()] == [b"b", b"c", b"d"]
        assert (session.accept(first + 1, first + 3), group.offsets()) == (0, {0: (first + 2, 1)})
        session.wire.close()
        assert (group.delete_offsets(), group.offsets()) == (0, {})
