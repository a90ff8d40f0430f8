"""Scalable topics among moving bundles, tenants and Java brokers, and their first stored formats."""

import contextlib
import itertools
import json
import random
import tarfile

import cluster
import pulsar
import pytest
import wire
from harness import E2E
from hulse import Server, until
from pulsar_support import quiet_client
from scalable_traffic import SCALABLE, active, change_at_random, consuming, create, producer_of, send, status_of
from test_authentication import CLASSES, SECRET, token
from test_streams import (
    ADD_PARTITION,
    CONNECT_COORDINATOR,
    END_OF_TOPIC,
    FIXED,
    PARENT,
    TERMINATED,
    WATCH_COORDINATORS,
    Client,
    consume,
)
from wire import field
from zookeeper_wire import Nodes

pytestmark = pytest.mark.long

NAMESPACE = "/admin/v2/namespaces/public/default"
CLOSE_PRODUCER, LOOKUP = 15, 23


def move_bundles(to):
    bounds = to.get(f"{NAMESPACE}/bundles")["boundaries"]
    for low, high in itertools.pairwise(bounds):
        assert status_of(to, "PUT", f"{to.web}{NAMESPACE}/{low}_{high}/unload?destinationBroker={to.id}") == 204


def test_a_handover_names_the_next_owner(start_cluster):
    running = start_cluster()
    owner, other = sorted([running.broker(), running.broker()], key=lambda one: one.url != one.owner("t"))
    producer = wire.Connection(owner.port, 60)
    wire.create_producer(producer, "t")
    move_bundles(other)
    kind, close, _ = producer.read()
    assert (kind, close.get(3)) == (CLOSE_PRODUCER, other.url.encode())


def test_bundles_move_behind_a_proxy_with_authentication(start_cluster, proxied, tmp_path):
    (tmp_path / "key").write_bytes(SECRET)
    settings = {
        "authenticationEnabled": "true",
        "authenticationProviders": f"{CLASSES}Token",
        "tokenSecretKey": f"file://{tmp_path}/key",
        "authorizationEnabled": "true",
        "superUserRoles": "admin",
        "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
        "brokerClientAuthenticationParameters": f"token:{token('admin')}",
        "brokerDeduplicationEnabled": "true",
    }
    running, dice = start_cluster(), random.Random(3)
    brokers = [running.broker(wait=False, **settings) for _ in range(2)]
    for broker in brokers:
        broker.headers = {"Authorization": f"Bearer {token('admin')}"}
        broker.announce("denied")
        until(broker.healthy)
    proxy = proxied(metadataStoreUrl=running.store)
    for method, tenant, role in ("POST", "public", "ours"), ("PUT", "other", "theirs"):
        body = {"adminRoles": [role], "allowedClusters": ["test"]}
        assert brokers[0].call(method, f"/admin/v2/tenants/{tenant}", body)[0] == 204
    proxy.headers = {"Authorization": f"Bearer {token('ours')}"}
    until(lambda: all(status_of(proxy, "GET", broker.web + SCALABLE) == 200 for broker in brokers))
    create(proxy, "x", "audit", segments=2)
    with contextlib.closing(quiet_client(proxy, authentication=pulsar.AuthenticationToken(token("ours")))) as client:
        with consuming(client, "x", "s") as order:
            producer = producer_of(client, "x")
            for step in range(2):
                send(producer, range(step * 500, step * 500 + 500))
                move_bundles(brokers[step])
                change_at_random(proxy, "x", dice)
            order.wait_for(1000)
        with consuming(client, "x", "audit") as stored:
            stored.wait_for(1000)
    assert stored.repeated == 0
    assert proxy.get(f"{SCALABLE}/x/stats")["subscriptions"].keys() == {"s", "audit"}
    proxy.headers = {"Authorization": f"Bearer {token('theirs')}"}
    for method, path in ("GET", ""), ("GET", "/x/stats"), ("POST", "/x/split/0"), ("DELETE", "/x"), ("PUT", "/y"):
        assert proxy.call(method, SCALABLE + path)[0] in (401, 403)


def test_beside_a_java_broker_transactions_are_refused_and_any_broker_relays(start_cluster):
    running = start_cluster(store=cluster.zookeeper)
    owner, nodes = running.broker(transactionCoordinatorEnabled="true"), Nodes(running.server.port)
    other = running.broker(transactionCoordinatorEnabled="true")
    create(owner, "x", "s")
    move_bundles(owner)
    report = json.loads(nodes.get(f"/loadbalance/brokers/{owner.id}")) | {"brokerVersionString": "5.0.1"}
    for broker in (owner, other):
        # The node is empty until `put` has written its value.
        broker.announce("cannot parse the load report")
    nodes.put("/loadbalance/brokers/java", json.dumps(report).encode())
    until(lambda: Client(other).ask(LOOKUP, "x", 1)[1] == other.url.encode())
    producer = Client(other)
    wire.create_producer(producer, "x")
    assert wire.send(producer, b"relayed")[0] == wire.SEND_RECEIPT

    client, consumer, reason = Client(owner), consume(owner, PARENT), "without Java brokers"
    ledger, entry = consumer.receive(b"relayed")
    assert reason in str(client.ask(WATCH_COORDINATORS, 1))
    until(lambda: reason in str(client.ask(ADD_PARTITION, 3, 1, 0, PARENT, 1)))
    wire.create_producer(client, PARENT)
    assert reason in str(wire.send(client, b"x", transaction=1, more=field(22, 1) + field(23, 0)))
    within = field(6, 1) + field(7, 0) + field(8, 2)
    assert reason in str(consumer.ask(wire.ACK, 1, 0, field(1, ledger) + field(2, entry), more=within))


def test_a_folder_of_the_first_formats_opens(tmp_path):
    """It was killed while `x` was sealed with an open transaction, `y` had the member `a`, and `z` was being split."""
    with tarfile.open(E2E / "golden/scalable-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data")
    settings = {"transactionCoordinatorEnabled": "true", "scalableTopicConsumerSessionGracePeriodSeconds": 3600}
    server = Server(tmp_path / "data", settings=settings | FIXED).start()
    try:
        consumer, client = consume(server, PARENT), Client(server)
        assert wire.create_producer(client, PARENT)[1][2] == TERMINATED
        client.ask(CONNECT_COORDINATOR, 1, 0, 1)
        # The transaction has timed out long ago.
        consumer.ack(consumer.receive(b"after"), 2)
        until(lambda: consumer.read()[0] == END_OF_TOPIC)
        assert client.join("b", "topic://public/default/y") == ["segment://public/default/y/8000-ffff-1"]
        until(lambda: active(server, "z") == [1, 2])
    finally:
        server.stop()
    assert server.unannounced() == []
