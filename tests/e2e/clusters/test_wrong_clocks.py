"""Nodes whose clocks are wrong or stand still. The simulation has the other requests and the other clocks."""

import concurrent.futures
import contextlib
import time

import amqp_support as amqp
import confluent_kafka
import confluent_kafka.admin
import pulsar
import pytest
from cluster_faults import frozen
from hulse import until
from kafka_support import client_options, consume, produce, result
from machines import running_site
from nodes import AFTER_A_FAULT
from shifted_clocks import ShiftedClocks
from test_cut_off import SECONDS, connect, cut_from_store, reconnect_to_store
from test_nodes import FEW_PARTITIONS
from test_store_outage import WITHOUT_STORE

pytestmark = pytest.mark.long

NAMESPACE = "/admin/v2/namespaces/public/default"
DAY = 24 * 3600
PARTITIONS = range(6)


def test_a_node_that_starts_a_year_ahead_discards_nothing(tmp_path):
    with running_site(tmp_path) as site:
        checks = {"retentionCheckIntervalInSeconds": 2, "messageExpiryCheckIntervalInMinutes": 1}
        first, _, wrong = site.start(3, "--kafka", journalPrefillSegments=False, **checks, **FEW_PARTITIONS)
        site.run("status", "--wait")
        site.announce(AFTER_A_FAULT)
        bootstrap = f"{first.machine.address}:9092"
        admin = confluent_kafka.admin.AdminClient(client_options(bootstrap))
        result(admin.create_topics([confluent_kafka.admin.NewTopic("records", len(PARTITIONS))]))
        producer = confluent_kafka.Producer(client_options(bootstrap))
        for partition in PARTITIONS:
            produce(producer, "records", [b"r"] * 100, partition=partition)
        positions = [confluent_kafka.TopicPartition("records", partition, 40) for partition in PARTITIONS]
        groups = [f"group-{number}" for number in range(4)]
        for group in groups:
            with contextlib.closing(confluent_kafka.Consumer(client_options(bootstrap, group_id=group))) as consumer:
                consumer.commit(offsets=positions, asynchronous=False)
        topics = [f"jobs-{number}" for number in PARTITIONS]
        with contextlib.closing(pulsar.Client(first.url)) as client:
            for topic in topics:
                client.subscribe(topic, "s").close()
                ttl = f"/admin/v2/persistent/public/default/{topic}/messageTTL?messageTTL={7 * DAY}"
                assert site.owner(first, topic).call("POST", ttl)[0] == 204
                client.create_producer(topic).send(b"m")

        wrong.stop()
        ShiftedClocks(wrong, tmp_path).shift(wall=365 * DAY)
        wrong.start()

        def owns_both_kinds():
            first.call("PUT", f"{NAMESPACE}/unload")
            kinds = topics, [f"records-partition-{partition}" for partition in PARTITIONS]
            return all(wrong in [site.owner(first, name) for name in kind] for kind in kinds)

        until(owns_both_kinds, SECONDS, "topics on the node with the wrong clock")
        until(lambda: "HulseClockContradicted" in wrong.log_text(), SECONDS, "the condition")
        for topic in topics:
            site.owner(first, topic).get(f"/admin/v2/persistent/public/default/{topic}/stats")
        for partition in PARTITIONS:
            produce(producer, "records", [b"r"], partition=partition)
        end = time.monotonic() + 80
        until(lambda: wrong.healthy() and time.monotonic() > end, SECONDS, "the checks of retention and TTL")

        for group in groups:
            with contextlib.closing(confluent_kafka.Consumer(client_options(bootstrap, group_id=group))) as consumer:
                assert [one.offset for one in consumer.committed(positions, SECONDS)] == [40] * len(PARTITIONS)
        with contextlib.closing(confluent_kafka.Consumer(client_options(bootstrap, group_id="all"))) as consumer:
            start = confluent_kafka.OFFSET_BEGINNING
            consumer.assign([confluent_kafka.TopicPartition("records", partition, start) for partition in PARTITIONS])
            assert sorted(one.offset() for one in consume(consumer, 606)) == sorted([*range(101)] * len(PARTITIONS))
        with contextlib.closing(pulsar.Client(first.url)) as client:
            assert [client.subscribe(topic, "s").receive(1000 * SECONDS).data() for topic in topics] == [b"m"] * 6


def test_a_node_that_was_paused_with_its_clock_routes_by_the_binding_that_it_has_missed(tmp_path):
    with concurrent.futures.ThreadPoolExecutor() as pool, running_site(tmp_path) as site:
        paused, other, third = (site.add("--amqp", journalPrefillSegments=False, **FEW_PARTITIONS) for _ in range(3))
        clocks = ShiftedClocks(paused, tmp_path)
        for node in (paused, other, third):
            node.start(wait=False)
        until(lambda: all(node.healthy() for node in (paused, other, third)), SECONDS, "the health checks")
        site.run("status", "--wait")
        site.announce(f"{AFTER_A_FAULT}|{WITHOUT_STORE}")
        publisher, channel = (amqp.confirming(connect(node)) for node in (paused, other))
        amqp.publish(publisher, "", b"without a route", exchange="amq.fanout")
        bodies = [b"%d" % number for number in range(20)]

        with frozen(paused.process):
            began = time.monotonic()
            # A paused machine takes no packets, so the events of its watches come after its clients' messages.
            cut_from_store(paused, site)
            site.part([paused], [other, third])
            until(lambda: len(other.get("/admin/v2/brokers")) == 2, SECONDS, "the failover")
            channel.queue_declare("q", durable=True)
            channel.queue_bind("q", "amq.fanout")
            publishing = pool.submit(amqp.publish, publisher, "", *bodies, exchange="amq.fanout")
            until(lambda: time.monotonic() > began + 9, SECONDS)
            stopped = int(time.monotonic() - began)
            clocks.shift(wall=-stopped, monotonic=-stopped)
        assert not concurrent.futures.wait([publishing], timeout=1).done
        site.heal()
        reconnect_to_store(paused)
        publishing.result(SECONDS)
        assert amqp.drain(channel, "q") == bodies
