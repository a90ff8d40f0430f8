"""Topics that go from a broker of ours to one of the original, in a cluster that both share."""

import subprocess

import pulsar
import pytest

import cluster
import languages
import wire
from cluster import Cluster
from exchange import produce
from hulse import HERE, Server, until
from test_topic_policies import NAMES, TOPICS, ask

pytestmark = pytest.mark.long

# The original opens its own JDK with these, too.
OPENED = ["java.base/java.nio", "java.base/jdk.internal.misc", "java.base/sun.nio.ch", "java.base/java.io", "java.base/java.util.zip"]


class JavaBroker(Server):
    """The original broker on the cluster's metadata store and bookies."""

    owner = cluster.Broker.owner

    def start(self, store):
        settings = {
            "metadataStoreUrl": store,
            "configurationMetadataStoreUrl": store,
            # Nobody waits for its end, and a Java machine that starts may stand still for seconds.
            "metadataStoreSessionTimeoutMillis": 10_000,
            "clusterName": "test",
            "advertisedAddress": self.host.address,
            "bindAddress": self.host.address,
            "brokerServicePort": self.port,
            "webServicePort": self.web_port,
            "managedLedgerDefaultEnsembleSize": 1,
            "managedLedgerDefaultWriteQuorum": 1,
            "managedLedgerDefaultAckQuorum": 1,
            "loadBalancerEnabled": "false",
            "forceDeleteNamespaceAllowed": "true",
            **self.settings,
        }
        conf = f"{self.folder}.conf"
        with open(conf, "w") as file:
            file.writelines(f"{key}={value}\n" for key, value in settings.items())
        options = [f"--add-opens={package}=ALL-UNNAMED" for package in OPENED]
        options += ["-Dorg.bouncycastle.fips.approved_only=true", "-Dio.netty.tryReflectionSetAccessible=true"]
        command = [*languages.broker(*options), "--broker-conf", conf]
        self.log = open(self.log_path, "ab")
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log)
        until(self.healthy, seconds=120, what="the original broker")
        return self


@pytest.fixture
def shared(tmp_path):
    """A cluster for brokers of both kinds."""
    running = Cluster(tmp_path, cluster.zookeeper(tmp_path / "zk"), hosts=[HERE])
    java = JavaBroker(tmp_path / "java")
    yield running, java
    # Ours go first: they may be reading policies from the other one, and would warn that it has vanished.
    try:
        running.stop_brokers()
    finally:
        if java.process:
            java.kill9()
        running.stop()


def test_what_had_a_receipt_is_not_sent_again_by_a_java_broker(shared):
    running, java = shared
    ours, topic = running.broker(), "persistent://public/default/taken-over"
    client = pulsar.Client(ours.url)
    client.subscribe(topic, "sub", consumer_type=pulsar.ConsumerType.Shared, initial_position=pulsar.InitialPosition.Earliest).close()
    produce(client, topic, "p", 2000, batched=False)
    client.close()

    connection = wire.Connection(ours.port)
    connection.subscribe(topic, "sub")
    connection.flow(2000)
    seen, receipts = [], 0
    while receipts < 1000:
        kind, body, _ = connection.read()
        if kind == wire.MESSAGE:
            seen.append(wire.position(body))
            if len(seen) % 2 == 0:
                connection.ack(seen[-1], len(seen))
        elif kind == wire.ACK_RESPONSE:
            assert 4 not in body, body
            receipts += 1
    ours.kill9()
    running.brokers.remove(ours)

    java.start(running.store)
    client = pulsar.Client(java.url, operation_timeout_seconds=60)
    consumer = client.subscribe(topic, "sub", consumer_type=pulsar.ConsumerType.Shared)
    again = {int(consumer.receive(30_000).data()[:32].split(b":")[1]) for _ in range(1000)}
    with pytest.raises(pulsar.Timeout):
        consumer.receive(2000)
    client.close()
    assert again == set(range(0, 2000, 2))


def compacted(server, topic):
    """Compacts the topic and returns what a new reader gets then."""
    path = "/admin/v2/" + topic.replace("://", "/") + "/"
    ledger = lambda: server.get(path + "internalStats")["compactedLedger"]["ledgerId"]
    before = ledger()
    assert server.call("PUT", path + "compaction")[0] == 204
    until(lambda: server.get(path + "compaction")["status"] == "SUCCESS", what="the compaction")
    # The original moves the cursor a little later.
    until(lambda: ledger() not in (-1, before), what="its ledger")
    return table(server, topic)


def table(server, topic):
    client = pulsar.Client(server.url, operation_timeout_seconds=60)
    reader = client.create_reader(topic, pulsar.MessageId.earliest, is_read_compacted=True)
    found = []
    while reader.has_message_available():
        message = reader.read_next(30_000)
        # Messages that were taken out of a batch have nothing in them for this client.
        if message.partition_key():
            found.append((message.partition_key(), message.data().decode()))
    client.close()
    return found


def write(server, topic, messages):
    client = pulsar.Client(server.url, operation_timeout_seconds=60)
    producer = client.create_producer(topic, batching_enabled=True, batching_max_publish_delay_ms=10_000)
    for key, value in messages:
        producer.send_async(value.encode(), None, partition_key=key)
    producer.flush()
    client.close()


def test_a_compacted_topic_goes_to_and_fro(shared):
    """Each broker reads what the other has compacted, also when the log behind it is gone, and goes on from there."""
    running, java = shared
    ours, topic = running.broker(), "persistent://public/default/table"
    path = "/admin/v2/persistent/public/default/table/"
    write(ours, topic, [("a", "1"), ("b", "1"), ("a", "2"), ("c", "1"), ("b", "")])
    assert compacted(ours, topic) == [("a", "2"), ("c", "1")]
    ours.stop()
    running.brokers.remove(ours)

    java.start(running.store)
    write(java, topic, [])
    # It deletes what was compacted once the topic is open, and a reader that asks for the end meanwhile gets an error.
    until(lambda: java.get(path + "internalStats")["totalSize"] == 0, what="the trimming")
    assert table(java, topic) == [("a", "2"), ("c", "1")]
    write(java, topic, [("c", "2"), ("d", "1"), ("d", "2")])
    assert compacted(java, topic) == [("a", "2"), ("c", "2"), ("d", "2")]
    # Its next owner has a ledger of its own, and this one goes.
    assert java.call("PUT", path + "unload")[0] == 204
    java.call("POST", path + "trim")
    java.process.terminate()
    java.process.wait()

    ours = running.broker()
    assert table(ours, topic) == [("a", "2"), ("c", "2"), ("d", "2")]
    write(ours, topic, [("e", "1"), ("a", "")])
    assert compacted(ours, topic) == [("c", "2"), ("d", "2"), ("e", "1")]


def shared_out(ours, java):
    """Topics of which either broker has some."""
    for index, name in enumerate(NAMES):
        # Whoever is told that he was chosen takes the bundle.
        (ours, java)[index % 2].owner(name + "?authoritative=true")
        assert ask([ours, java], "PUT", TOPICS + name)[0] == 204
    assert {ours.owner(name) for name in NAMES} == {ours.url, java.url}


def test_policies_of_topics_are_those_of_all_brokers(shared):
    running, java = shared
    ours, java = running.broker(), java.start(running.store)
    shared_out(ours, java)
    for index, name in enumerate(NAMES):
        assert ask([ours, java], "POST", f"{TOPICS}{name}/maxProducers", index + 1)[0] in (200, 204)
    # Where a topic is served does not matter to whoever asks for its policies later.
    found = lambda: [ask([ours, java], "GET", f"{TOPICS}{name}/maxProducers") for name in NAMES]
    expected = [(200, str(index + 1)) for index in range(len(NAMES))]
    until(lambda: found() == expected, what="the policies")

    ours.stop()
    running.brokers.remove(ours)
    until(lambda: [java.call("GET", f"{TOPICS}{name}/maxProducers") for name in NAMES] == expected, what="all of them at the other")
    assert java.call("POST", f"{TOPICS}t0/maxProducers", 9)[0] in (200, 204)
    java.process.terminate()
    java.process.wait()
    ours = running.broker()
    assert [ours.call("GET", f"{TOPICS}{name}/maxProducers") for name in NAMES] == [(200, "9"), *expected[1:]]


def test_a_java_broker_deletes_a_namespace_that_both_have(shared):
    running, java = shared
    ours, java = running.broker(), java.start(running.store)
    shared_out(ours, java)
    namespace = "/admin/v2/namespaces/public/default"
    assert java.call("DELETE", f"{namespace}?force=true")[0] in (200, 204)
    for broker in (ours, java):
        until(lambda: broker.call("GET", namespace)[0] == 404, what="its end")
    assert java.call("PUT", namespace, {"bundles": {"numBundles": 4}})[0] in (200, 204)
    for broker in (ours, java):
        until(lambda: broker.call("GET", "/admin/v2/persistent/public/default") == (200, "[]"), what="an empty one")
    assert ask([ours, java], "PUT", TOPICS + "new")[0] == 204


def test_handovers_and_shadow_topics_work_in_both_directions(shared):
    running, java = shared
    ours = running.broker(metadataStoreSessionTimeoutMillis=30_000)
    # Pulsar's shadow fences the open ledger of its source.
    ours.announce("connection lost|policies|write failed, recovering")
    # Pulsar's replicator finds the shadow through the cluster's registered address.
    assert ours.call("POST", "/admin/v2/clusters/test", {"serviceUrl": ours.web, "brokerServiceUrl": ours.url})[0] == 200
    java.start(running.store)
    java.id = java.web.removeprefix("http://")
    client = pulsar.Client(ours.url)
    for name, of_source, of_shadow in (("out", ours, java), ("in", java, ours)):
        source, shadow = (f"public/{name}-{role}/t" for role in ("source", "shadow"))
        for topic, broker in ((source, of_source), (shadow, of_shadow)):
            namespace = "/admin/v2/namespaces/" + topic.removesuffix("/t")
            assert ours.call("PUT", namespace, {"bundles": {"numBundles": 1}, "replication_clusters": ["test"]})[0] == 204
            ours.get(f"/lookup/v2/topic/persistent/{topic}?authoritative=true")
            if broker is java:
                assert ours.call("PUT", f"{namespace}/0x00000000_0xffffffff/unload?destinationBroker={java.id}")[0] == 204
            assert ours.get(f"/lookup/v2/topic/persistent/{topic}")["brokerUrl"] == broker.url
        producer = client.create_producer(source, batching_enabled=False)
        client.subscribe(source, "keeps")
        properties = {"PULSAR.SHADOW_SOURCE": f"persistent://{source}"}
        assert of_shadow.call("PUT", f"/admin/v2/persistent/{shadow}", properties)[0] == 204
        consumer = client.subscribe(shadow, "s", initial_position=pulsar.InitialPosition.Earliest)
        assert of_source.call("PUT", f"/admin/v2/persistent/{source}/shadowTopics", [f"persistent://{shadow}"])[0] == 204
        stats = f"/admin/v2/persistent/{source if of_source is ours else shadow}/stats"
        until(lambda stats=stats: ours.get(stats)["replication"], what="the replicator")
        sent = [(str(producer.send(b"%d" % number)), b"%d" % number) for number in range(20)]
        assert [(str(one.message_id()), one.data()) for one in (consumer.receive(60_000) for _ in sent)] == sent
    client.close()
