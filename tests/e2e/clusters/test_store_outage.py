"""Loaded topics go on in all five protocols while the metadata store is away. The simulation checks the pauses."""

import collections
import concurrent.futures
import contextlib
import signal
import threading
import time

import amqp_support as amqp
import cluster
import confluent_kafka
import pytest
import rocketmq_support as rocketmq
from cluster_faults import frozen
from hulse import free_port, until
from kafka_support import client_options, consume
from mqtt_support import Device
from offloading import SETTINGS, Topic, payload, send
from pulsar_support import quiet_client
from wire import SEND_RECEIPT

pytestmark = pytest.mark.long

SECONDS = 60
WITHOUT_STORE = "metadata|session|zookeeper_client|cannot (create|write|register|delete)|timeout reading topic-level"


def start_broker(running):
    ports = {protocol: free_port() for protocol in ("kafka", "mqtt", "rocketmq")}
    broker = running.broker(
        (2, 2, 2),
        kafkaListeners=f"PLAINTEXT://127.0.0.1:{ports['kafka']}",
        mqttListeners=f"mqtt://127.0.0.1:{ports['mqtt']}",
        rocketmqListeners=f"rocketmq://127.0.0.1:{ports['rocketmq']}",
        mqttSessionLogPartitions=1,
        offsetsTopicNumPartitions=1,
        managedLedgerMaxEntriesPerLedger=20,
        managedLedgerCursorMaxEntriesPerLedger=20,
        managedLedgerMinLedgerRolloverTimeMinutes=0,
        **amqp.listening(),
    )
    broker.ports = ports
    return broker


class Clients:
    """Each protocol publishes through one broker and consumes through the other."""

    def __init__(self, one, two, cleanup):
        def closed(client):
            return cleanup.enter_context(contextlib.closing(client))

        self.sent, self.longest = 0, collections.Counter()
        self.client = closed(quiet_client(one))
        self.consumer = self.client.subscribe("p", "s")
        self.producer = self.client.create_producer("p")
        first, second = (f"127.0.0.1:{broker.ports['kafka']}" for broker in (one, two))
        self.writer = confluent_kafka.Producer(client_options(first, topic_metadata_refresh_interval_ms=500))
        self.writer.list_topics("k", timeout=SECONDS)
        options = client_options(second, group_id="g", auto_offset_reset="earliest", enable_auto_commit=False)
        self.reader = closed(confluent_kafka.Consumer(options))
        self.reader.subscribe(["k"])
        self.sensor, self.display = (closed(Device(each.id).connect(each.ports["mqtt"])) for each in (one, two))
        assert self.display.subscribe("m") == [1]
        self.channel = amqp.confirming(closed(amqp.connect(one, heartbeat=0)))
        self.channel.queue_declare("q", durable=True)
        self.inbox = amqp.Inbox(closed(amqp.connect(two, heartbeat=0)).channel(), "q", auto_ack=True)
        self.sender, self.puller = (closed(rocketmq.Client(broker.ports["rocketmq"])) for broker in (one, two))

    def through_pulsar(self, body):
        self.producer.send(body)
        message = self.consumer.receive(SECONDS * 1000)
        self.consumer.acknowledge(message)
        return message.data()

    def through_kafka(self, body):
        assert self.reader.list_topics("k", timeout=SECONDS).topics["k"].partitions[0].leader >= 0
        self.writer.produce("k", body)
        assert self.writer.flush(SECONDS) == 0
        (record,) = consume(self.reader, 1)
        self.reader.commit(record, asynchronous=False)
        return record.value()

    def through_mqtt(self, body):
        assert self.sensor.publish("m", body, retain=True) == 0
        return self.display.take(1)[0].payload

    def through_amqp(self, body):
        self.channel.queue_declare("q", durable=True)
        amqp.publish(self.channel, "q", body)
        return self.inbox.wait(self.sent + 1)[-1]

    def through_rocketmq(self, body):
        self.sender.must(rocketmq.ROUTE, topic="R")
        rocketmq.succeeded(self.sender.send("R", body))
        (message,) = self.puller.receive("R", 1, self.sent)
        self.puller.commit("R", self.sent + 1)
        return message.body

    def exchange(self):
        body = b"%d" % self.sent
        for protocol in ("pulsar", "kafka", "mqtt", "amqp", "rocketmq"):
            began = time.monotonic()
            assert getattr(self, f"through_{protocol}")(body) == body
            self.longest[protocol] = max(self.longest[protocol], round(time.monotonic() - began, 2))
        self.sent += 1

    def go_on(self, condition, what):
        self.longest.clear()
        until(lambda: self.exchange() or condition(), SECONDS, what)
        print(f"longest round trips until {what}: {dict(self.longest)}")


@pytest.mark.parametrize("fault", ["frozen", "killed"])
@pytest.mark.parametrize("store", [cluster.etcd, cluster.zookeeper])
def test_loaded_topics_go_on_without_the_store(start_cluster, store, fault):
    running = start_cluster(bookies=3, store=store)
    brokers = [start_broker(running), start_broker(running)]
    servers = [*brokers, *running.bookies]
    for server in servers:
        server.announce(WITHOUT_STORE)

    def logged(text, where=brokers):
        return [server.log_text().count(text) for server in where]

    with contextlib.ExitStack() as cleanup:
        clients = Clients(*brokers, cleanup)
        clients.go_on(lambda: clients.sent >= 3, "the outage")
        stored = "/admin/v2/persistent/public/default/m/internal-info"
        until(lambda: brokers[0].get(stored)["properties"].get("hulse.resuming-readers") == "1", what="the property")
        acquired = logged("bundle ownership acquired")
        running.server.process.send_signal(signal.SIGSTOP if fault == "frozen" else signal.SIGKILL)
        try:
            clients.go_on(lambda: all(logged("metadata session lost", servers)), "the end of all sessions")
            clients.producer = clients.client.create_producer("p")
            clients.go_on(lambda: clients.sent > 25, "a rollover is due")
        finally:
            if fault == "frozen":
                running.server.process.send_signal(signal.SIGCONT)
            else:
                running.server.stop()
                running.server.start()

        def is_back():
            now = logged("bundle ownership acquired")
            return all(count >= 2 * before for count, before in zip(now, acquired, strict=True))

        clients.go_on(lambda: is_back() and sum(logged("ledger sealed")) >= 5, "the return of all bundles")
        assert logged("bundle unloaded") == logged("closing all topics") == [0, 0]
        clients.client.create_producer("new").send(b"x")
    # The first broker stops while the second one is its client.
    brokers[1].announce("connection lost")


def test_mqtt_clients_connect_to_any_broker_without_the_store(start_cluster):
    running = start_cluster(bookies=2)
    brokers = [start_broker(running), start_broker(running)]
    for server in (*brokers, *running.bookies):
        server.announce(WITHOUT_STORE + "|connection lost")

    def exchange(broker, body):
        sensor, display = (Device(name, lasting=True).connect(broker.ports["mqtt"]) for name in ("sensor", "display"))
        with contextlib.closing(sensor), contextlib.closing(display):
            assert (sensor.code, display.code) == (0, 0)
            assert display.was_present or display.subscribe("m") == [1]
            assert sensor.publish("m", body) == 0
            until(lambda: display.payloads(1) == [body], SECONDS)

    exchange(brokers[0], "first")
    stats = "/admin/v2/persistent/public/default/m/internalStats"
    until(lambda: brokers[0].get(stats)["cursors"]["mqtt.session.display"]["cursorLedger"] >= 0, what="the cursor")
    with frozen(running.server.process):
        until(lambda: all("metadata session lost" in broker.log_text() for broker in brokers), SECONDS)
        for broker in brokers:
            exchange(broker, broker.id)
    until(lambda: all(broker.healthy() for broker in brokers), SECONDS)


@pytest.mark.parametrize("store", [cluster.etcd, cluster.zookeeper])
def test_outages_and_a_crash_in_the_middle_of_rollovers(start_cluster, store):
    running = start_cluster(store=store, zkTimeout=30_000)
    settings = SETTINGS | {"managedLedgerMaxEntriesPerLedger": 1, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
    broker = running.broker(**settings, metadataStoreSessionTimeoutMillis=30_000)
    for server in (broker, *running.bookies):
        server.announce(WITHOUT_STORE)
    sent, is_done = dict.fromkeys("abcd", 0), threading.Event()

    def publish(name):
        longest = 0
        with contextlib.closing(Topic(broker, name).producer()) as connection:
            while not is_done.wait(0.002):
                began = time.monotonic()
                send(connection, payload(sent[name], 20), sent[name])
                assert connection.read()[0] == SEND_RECEIPT
                sent[name], longest = sent[name] + 1, max(longest, time.monotonic() - began)
        return longest

    def go_on():
        before = dict(sent)
        until(lambda: all(sent[name] > before[name] + 20 for name in sent), SECONDS, "receipts on all topics")

    with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as cleanup:
        cleanup.callback(is_done.set)
        pauses = pool.map(publish, sent)
        for is_last in [False] * 5 + [True]:
            go_on()
            with frozen(running.server.process):
                go_on()
                if is_last:
                    is_done.set()
                    print(f"longest pause: {max(pauses):.2f} s")
                    broker.kill9()
    broker.start()
    for name, count in sent.items():
        Topic(broker, name).check(range(count), 20)


def test_the_policy_shutdown_ends_a_broker_whose_session_expires(start_cluster):
    running = start_cluster()
    broker = running.broker(zookeeperSessionExpiredPolicy="shutdown")
    assert "reconnect or shutdown" in broker.refused(zookeeperSessionExpiredPolicy="never")
    for server in (broker, *running.bookies):
        server.announce(WITHOUT_STORE + "|without storing its final state")
    running.server.stop()
    assert broker.process.wait(SECONDS) == 1
    assert "zookeeperSessionExpiredPolicy is `shutdown`" in broker.log_text()
