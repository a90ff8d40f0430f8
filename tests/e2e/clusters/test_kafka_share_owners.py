"""The offsets of a share group whose coordinator and partitions are on different brokers."""

import itertools
import types

import pytest
import releases
from hulse import free_port, until
from kafka_records_wire import Wire, batch
from kafka_share_wire import ShareGroup, ShareSession
from nodes import AFTER_A_FAULT, running_nodes
from test_kafka_records import Clients

pytestmark = pytest.mark.long

UNSUPPORTED_VERSION = 35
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


def test_an_owner_of_the_previous_release_delays_no_description_and_gets_no_reset(tmp_path):
    with running_nodes(tmp_path) as nodes:
        ports, topic = [free_port(), free_port()], "public/one/jobs"
        settings = {"transactionCoordinatorEnabled": False, "offsetsTopicNumPartitions": 1}
        old, new = (nodes.add(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}", **settings) for port in ports)
        nodes.announce(AFTER_A_FAULT)
        old.binary = releases.program()
        old.start()
        clients = Clients(new.start(), ports)
        for namespace in "one", "__kafka":
            clients.rest("PUT", f"/admin/v2/namespaces/public/{namespace}", {"bundles": {"numBundles": 1}})
        clients.topic(name=topic)

        def place(namespace, node):
            path = f"/lookup/v2/topic/persistent/public/{namespace}/any"
            unload = f"{BUNDLE.replace('/one/', f'/{namespace}/')}/unload"
            destination = f"destinationBroker={node.host.address}:{node.web_port}"

            def is_there():
                if new.get(path)["brokerUrl"] == node.url:
                    return True
                for one in nodes.all:
                    one.call("PUT", f"{unload}?{destination}")

            until(is_there, 120, "the move")

        place("__kafka", new)
        place("one", new)
        group = ShareGroup(types.SimpleNamespace(kafka_port=ports[1]), "workers", topic)
        group.join()
        group.leave()
        assert new.call("PUT", "/admin/v2/persistent/public/one/jobs/subscription/workers")[0] == 204
        assert group.offsets() == {0: (0, 0)}
        place("one", old)
        assert (group.offsets(), group.alter(0)) == ({}, [UNSUPPORTED_VERSION])
