"""Brokers that are cut off from a real metadata store. The simulation has the other requests, and the times."""

import concurrent.futures
import contextlib

import amqp_support as amqp
import cluster
import pika
import pytest
from cluster_faults import frozen
from ensembles import ZooKeeperEnsemble
from hulse import until
from machines import STORES, running_site
from nodes import AFTER_A_FAULT, running_nodes
from test_nodes import FEW_PARTITIONS
from test_store_outage import WITHOUT_STORE

pytestmark = pytest.mark.long

SECONDS = 120


def connect(node):
    return pika.BlockingConnection(pika.ConnectionParameters(node.machine.address, heartbeat=0))


def readiness(node):
    return node.call("GET", "/status.html?state=serving")[0]


def cut_from_store(node, site):
    for hook, port in [("output", "dport"), ("input", "sport")]:
        chain = f"add table inet faults; add chain inet faults {hook} {{ type filter hook {hook} priority 0; }}"
        node.machine.run("nft", f"{chain}; add rule inet faults {hook} tcp {port} {site.server.port} drop")


def reconnect_to_store(node):
    node.machine.run("nft", "delete table inet faults")


@pytest.mark.parametrize("store", STORES)
def test_a_node_that_is_cut_off_confirms_nothing_and_lets_its_clients_go(tmp_path, store):
    with concurrent.futures.ThreadPoolExecutor() as pool, running_site(tmp_path, STORES[store]) as site:
        victim, other, third = site.start(3, "--amqp", journalPrefillSegments=False, **FEW_PARTITIONS)
        site.run("status", "--wait")
        site.announce(AFTER_A_FAULT)
        publisher, channel = (amqp.confirming(connect(node)) for node in (victim, other))
        amqp.publish(publisher, "", b"without a route", exchange="amq.fanout")

        site.part([victim], [other, third])
        chain = "add table inet faults; add chain inet faults output { type filter hook output priority 0; }"
        victim.machine.run("nft", f"{chain}; add rule inet faults output tcp dport {site.server.port} drop")
        # The events of its watches still arrive for a while, also that of its own removal.
        until(lambda: len(other.get("/admin/v2/brokers")) == 2, SECONDS, "the failover")
        channel.queue_declare("q", durable=True)
        channel.queue_bind("q", "amq.fanout")
        # A connection that has been closed already fails in the same way.
        publishing = pool.submit(amqp.publish, publisher, "", b"refused", exchange="amq.fanout")
        with amqp.closed_with(320, pika.exceptions.ConnectionClosedByBroker):
            publishing.result(SECONDS)
        assert [readiness(node) for node in (victim, other, third)] == [503, 200, 200]

        site.heal()
        reconnect_to_store(victim)
        until(lambda: readiness(victim) == 200, SECONDS, "the return")
        with contextlib.closing(connect(victim)) as connection:
            amqp.publish(amqp.confirming(connection), "", b"confirmed", exchange="amq.fanout")
        assert amqp.drain(channel, "q") == [b"confirmed"]


@pytest.mark.parametrize("has_crashed", [False, True])
def test_nodes_without_the_store_lose_no_binding_of_one_that_has_started_since(tmp_path, has_crashed):
    with concurrent.futures.ThreadPoolExecutor() as pool, running_site(tmp_path) as site:
        first, second, third = site.start(3, "--amqp", journalPrefillSegments=False, **FEW_PARTITIONS)
        site.run("status", "--wait")
        site.announce(f"{AFTER_A_FAULT}|{WITHOUT_STORE}")
        publisher = amqp.confirming(connect(first))
        publisher.queue_declare("q", durable=True)
        if has_crashed:
            third.kill9()
        else:
            third.stop()
        for node in (first, second):
            cut_from_store(node, site)

        def connected():
            with contextlib.suppress(pika.exceptions.AMQPError):
                return connect(third)

        def bound():
            with contextlib.suppress(pika.exceptions.AMQPError):
                return connect(third).channel().queue_bind("q", "amq.fanout")

        # Its health check needs the others.
        third.start(wait=False)
        channel = until(connected, SECONDS, "the start").channel()
        # A node that has stopped cleanly is no longer on the roster.
        if not has_crashed:
            with amqp.closed_with(541, pika.exceptions.ConnectionClosedByBroker):
                channel.queue_bind("q", "amq.fanout")
            for node in (first, second):
                reconnect_to_store(node)
        until(bound, SECONDS, "the binding")
        publishing = pool.submit(amqp.publish, publisher, "", b"m", exchange="amq.fanout")
        if has_crashed:
            with pytest.raises((TimeoutError, pika.exceptions.ConnectionClosedByBroker)):
                publishing.result(3)
            for node in (first, second):
                reconnect_to_store(node)
        try:
            publishing.result(SECONDS)
        except pika.exceptions.ConnectionClosedByBroker:
            # The node was left behind meanwhile.
            until(lambda: readiness(first) == 200, SECONDS, "the return")
            amqp.publish(amqp.confirming(connect(first)), "", b"m", exchange="amq.fanout")
        assert amqp.drain(connect(third).channel(), "q") == [b"m"]


def test_a_leader_of_zookeeper_without_its_followers_gives_no_proof(tmp_path):
    with (
        concurrent.futures.ThreadPoolExecutor() as pool,
        running_nodes(tmp_path, lambda folder: ZooKeeperEnsemble(folder, "127.0.0.1").start()) as nodes,
    ):
        ensemble = nodes.server
        leader = next(server for index, server in enumerate(ensemble.servers) if not ensemble.is_follower(index))
        started = [nodes.add(metadataStoreUrl=f"zk:{leader}", **amqp.listening(), **FEW_PARTITIONS) for _ in range(3)]
        nodes.announce(f"{AFTER_A_FAULT}|{WITHOUT_STORE}")
        for node in started:
            node.start(wait=False)
        until(lambda: all(node.healthy() for node in started), SECONDS, "the health checks")
        # Each question now goes to the store.
        started[2].stop()
        publisher = amqp.confirming(amqp.connect(started[0], heartbeat=0))
        publisher.queue_declare("q", durable=True)
        publisher.queue_bind("q", "amq.fanout")
        amqp.publish(publisher, "", b"before", exchange="amq.fanout")
        with frozen(*ensemble.followers()):
            publishing = pool.submit(amqp.publish, publisher, "", b"after", exchange="amq.fanout")
            assert not concurrent.futures.wait([publishing], timeout=3).done
        publishing.result(SECONDS)
        assert amqp.drain(publisher, "q") == [b"before", b"after"]


@pytest.mark.parametrize("store", [cluster.etcd, cluster.zookeeper])
def test_brokers_give_each_other_proofs_while_the_store_is_away_for_all(start_cluster, store):
    running = start_cluster(store=store)
    brokers = [running.broker(**amqp.listening()) for _ in range(2)]
    for server in (*brokers, *running.bookies):
        server.announce(WITHOUT_STORE + "|connection lost")
    with contextlib.ExitStack() as cleanup:
        channels = [amqp.confirming(cleanup.enter_context(amqp.connect(one, heartbeat=0))) for one in brokers]
        channels[0].queue_declare("q", durable=True)
        channels[0].queue_bind("q", "amq.fanout")

        def publish(body):
            for channel in channels:
                amqp.publish(channel, "", body, exchange="amq.fanout")

        publish(b"before")
        with frozen(running.server.process):
            until(lambda: all("metadata session lost" in one.log_text() for one in brokers), SECONDS)
            publish(b"without")
            assert [readiness(one) for one in brokers] == [200, 200]
        until(lambda: all(one.healthy() for one in brokers), SECONDS)
        publish(b"after")
        assert amqp.drain(channels[1], "q") == [body for body in (b"before", b"without", b"after") for _ in brokers]
