"""Geo-replication between standalone servers, with the official client."""

import json
import os
import pathlib
import re
import shutil
import subprocess

import cluster
import geo
import pulsar
import pytest
import wire
from bookies import Bookie
from certificates import Authority
from geo import EARLIEST, NAMESPACE, ask, caught_up, connected, join, path, register, replicator, topic
from harness import ROOT
from hulse import BINARY, free_port, until
from pulsar.schema import Integer, JsonSchema, Record, String
from pulsar_support import send_all
from test_authentication import CLASSES, SECRET, token

SHARED = pulsar.ConsumerType.Shared


@pytest.fixture
def start(tmp_path):
    """Starts clusters: `start("a", key=value)`."""
    started = []

    def start(name, kind=geo.Hulse, headers=None, **settings):
        started.append(kind(tmp_path, name, **settings))
        started[-1].headers = headers or {}
        return started[-1].start()

    yield start
    for server in started:
        server.stop()
    for server in started:
        assert server.unannounced() == []


def send(server, name, texts, **options):
    with connected(server) as client:
        producer = client.create_producer(topic(name), batching_enabled=False, block_if_queue_full=True, **options)
        send_all(producer, [str(text).encode() for text in texts])


def receive(consumer, count):
    return [consumer.receive(30_000) for _ in range(count)]


def stored(server, name):
    """The messages that a topic has now."""
    with connected(server) as client:
        reader, found = client.create_reader(topic(name), pulsar.MessageId.earliest), []
        while reader.has_message_available():
            found.append(reader.read_next(30_000).data().decode())
        return found


def subscription(server, name, which="s"):
    status, text = server.call("GET", path(name) + "/stats")
    return json.loads(text)["subscriptions"].get(which, {}) if status == 200 else {}


def reason(server, name, remote, expected):
    until(lambda: expected in replicator(server, name, remote).get("reason", ""), what=f"the reason `{expected}`")


def numbers(*bounds):
    return [str(number) for number in range(*bounds)]


def test_a_full_mesh_copies_each_message_once_to_the_clusters_that_it_names(start):
    a, b, c = (start(name) for name in "abc")
    join([a, b, c])
    with connected(a) as at_a, connected(b) as at_b:
        consumer = at_b.subscribe(topic("t"), "s")
        producer = at_a.create_producer(topic("t"), producer_name="p", compression_type=pulsar.CompressionType.LZ4)
        producer.send(b"all", properties={"k": "v"}, partition_key="key", event_timestamp=5, sequence_id=7)
        producer.send(b"here", disable_replication=True)
        producer.send(b"to c", replication_clusters=["c"])
        message = consumer.receive(30_000)
        assert (message.data(), message.properties()) == (b"all", {"k": "v"})
        assert (message.partition_key(), message.event_timestamp(), message.producer_name()) == ("key", 5, "p")
        send(b, "t", ["back"])
        pairs = [(one, other) for one in (a, b, c) for other in (a, b, c) if one is not other]
        until(lambda: all(caught_up(one, "t", other.name) for one, other in pairs))
        assert [publisher["producerName"] for publisher in a.get(path("t") + "/stats")["publishers"]] == ["p"]
    assert stored(a, "t") == ["all", "here", "to c", "back"]
    assert stored(b, "t") == ["all", "back"]
    assert sorted(stored(c, "t")) == ["all", "back", "to c"]
    stats = replicator(a, "t", "c")
    assert (stats["msgOutCount"], stats["msgInCount"], stats["replicationDelayInSeconds"]) == (2, 0, 0)
    assert "reason" not in stats and replicator(c, "t", "a")["msgInCount"] == 2
    labels = 'cluster="a",namespace="public/geo",topic="persistent://public/geo/t",remote_cluster="c"'
    assert f"pulsar_replication_connected_count{{{labels}}} 1" in a.get("/metrics/", raw=True)


def test_a_backlog_survives_kills_and_is_sent_once_without_any_client(start):
    a, b = start("a"), start("b")
    join([a, b], deduplicationEnabled=True)
    ask(b, "PUT", path("t") + "/subscription/s")
    send(a, "t", numbers(200))
    until(lambda: caught_up(a, "t", "b"))
    # The cursor is stored at most once a second, so the last entries are sent again.
    send(a, "t", numbers(200, 400))
    a.kill9()
    b.kill9()
    a.start()
    send(a, "t", numbers(400, 600))
    reason(a, "t", "b", "127.0.0.1")
    assert replicator(a, "t", "b")["replicationBacklog"] >= 200 and not replicator(a, "t", "b")["connected"]
    status, text = a.call("DELETE", path("t"))
    assert status == 412 and "not replicated to cluster b" in text
    a.kill9()
    # Now the topic is not opened by the other cluster's replicator either.
    b.start()
    ask(b, "POST", NAMESPACE + "/replication", ["b"])
    b.announce("replicator removed with a backlog")
    a.start()
    until(lambda: subscription(b, "t")["msgBacklog"] >= 600)
    assert stored(b, "t") == numbers(600)


def test_key_based_batches_are_not_taken_for_duplicates(start):
    a, b = start("a"), start("b")
    join([a, b], deduplicationEnabled=True)
    ask(b, "PUT", path("t") + "/subscription/s")
    with connected(a) as client:
        producer = client.create_producer(topic("t"), batching_enabled=True, batching_type=pulsar.BatchingType.KeyBased)
        for text in numbers(400):
            producer.send_async(text.encode(), None, partition_key=text[-1])
        producer.flush()
    until(lambda: caught_up(a, "t", "b"))
    assert sorted(stored(b, "t"), key=int) == numbers(400)


def test_a_cluster_that_is_restored_from_a_backup_may_use_its_positions_again(start, tmp_path):
    a, b = start("a"), start("b")
    join([a, b], deduplicationEnabled=True)
    ask(b, "PUT", path("t") + "/subscription/s")
    for first in 0, 10, 20:
        send(a, "t", numbers(first, first + 10))
        until(lambda: caught_up(a, "t", "b"))
        a.stop()
        if first == 0:
            shutil.copytree(a.folder, tmp_path / "backup")
        shutil.rmtree(a.folder)
        shutil.copytree(tmp_path / "backup", a.folder)
        ask(b, "PUT", path("t") + "/unload")
        a.start()
    assert stored(b, "t") == numbers(30)


def test_a_refused_message_holds_back_the_later_ones_until_the_cause_is_gone(start):
    a, b = start("a"), start("b")
    join([a, b], deduplicationEnabled=True)
    ask(b, "PUT", path("t") + "/subscription/s")
    ask(b, "POST", path("t") + "/maxMessageSize", 1000)
    texts = ["first", "x" * 5000, "last"]
    send(a, "t", texts)
    reason(a, "t", "b", "Exceed maximum message size")
    assert stored(b, "t") == ["first"]
    ask(b, "DELETE", path("t") + "/maxMessageSize")
    until(lambda: caught_up(a, "t", "b"))
    assert stored(b, "t") == texts

    # An operator can give a message up instead.
    ask(b, "POST", path("t") + "/maxMessageSize", 1000)
    send(a, "t", ["y" * 5000, "after"])
    reason(a, "t", "b", "Exceed maximum message size")
    ask(a, "POST", path("t") + "/subscription/pulsar.repl.b/skip/1")
    until(lambda: caught_up(a, "t", "b"))
    assert stored(b, "t") == [*texts, "after"]


def test_a_quota_holds_producers_back_and_an_operator_can_expire_the_backlog(start):
    a, b = start("a"), start("b")
    join([a, b])["a", "b"].cut()
    ask(a, "POST", NAMESPACE + "/backlogQuota", {"limitSize": 1000, "limitTime": -1, "policy": "producer_exception"})
    send(a, "t", ["x" * 2000])
    with pytest.raises(pulsar.ProducerBlockedQuotaExceededException):
        send(a, "t", ["refused"])
    # The other direction is not held back, or two clusters could wait for each other.
    send(b, "t", ["arrives"])
    until(lambda: "arrives" in stored(a, "t"))
    # A message that is exactly one second old does not expire yet.
    until(lambda: replicator(a, "t", "b")["replicationDelayInSeconds"] > 1)
    ask(a, "POST", path("t") + "/subscription/pulsar.repl.b/expireMessages/1")
    until(lambda: replicator(a, "t", "b")["replicationBacklog"] == 0)
    send(a, "t", ["accepted"])


def test_only_committed_messages_are_copied(start):
    a, b = start("a", transactionCoordinatorEnabled="true"), start("b")
    join([a, b])
    connection, field = wire.Connection(a.port, timeout=60), wire.field

    def request(kind, body):
        connection.command(kind, field(1, 9) + body)
        answer = connection.read()[1]
        assert 4 not in answer, answer
        return answer

    until(lambda: a.call("GET", "/admin/v3/transactions/coordinators")[0] == 200)
    assert 2 not in request(62, field(2, 0))
    assert wire.create_producer(connection, topic("t"))[0] == wire.PRODUCER_SUCCESS
    transactions = {text: request(50, field(2, 600_000) + field(3, 0)).get(2, 0) for text in ("aborted", "committed")}
    for sequence, (text, number) in enumerate(transactions.items()):
        request(52, field(2, number) + field(3, 0) + field(4, topic("t")))
        assert wire.send(connection, text.encode(), sequence=sequence, transaction=number)[0] == wire.SEND_RECEIPT
    send(a, "t", ["plain"])
    reason(a, "t", "b", "open transaction")
    assert replicator(a, "t", "b")["msgOutCount"] == 0
    request(56, field(2, transactions["committed"]) + field(3, 0) + field(4, 0))
    request(56, field(2, transactions["aborted"]) + field(3, 0) + field(4, 1))
    until(lambda: caught_up(a, "t", "b"))
    assert stored(b, "t") == ["committed", "plain"]


def test_an_inactive_topic_is_deleted_everywhere_but_never_with_a_backlog(start):
    inactive = {f"brokerDeleteInactiveTopics{key}Seconds": 1 for key in ("Frequency", "MaxInactiveDuration")}
    a, b = start("a", **inactive), start("b", **inactive)
    link = join([a, b])["a", "b"]
    link.cut()
    send(a, "waiting", ["kept"])
    ask(a, "PUT", "/admin/v2/persistent/public/default/later")
    until(lambda: not a.get("/admin/v2/persistent/public/default"))
    assert stored(a, "waiting") == ["kept"]
    ask(b, "PUT", path("waiting") + "/subscription/s")
    link.heal()
    until(lambda: subscription(b, "waiting")["msgBacklog"] == 1)
    ask(b, "DELETE", path("waiting") + "/subscription/s")
    until(lambda: not a.get("/admin/v2/persistent/public/geo") and not b.get("/admin/v2/persistent/public/geo"))


class Order(Record):
    count = Integer()


class Other(Record):
    text = String()


def test_schemas_are_registered_and_their_versions_translated(start):
    a, b = start("a"), start("b")
    join([a, b])
    with connected(a) as at_a, connected(b) as at_b:
        at_b.create_producer(topic("t"), schema=JsonSchema(Other)).close()
        ask(b, "PUT", path("t") + "/subscription/s")
        ask(b, "PUT", NAMESPACE + "/schemaCompatibilityStrategy", "ALWAYS_INCOMPATIBLE")
        at_a.create_producer(topic("t"), schema=JsonSchema(Order)).send(Order(count=3))
        reason(a, "t", "b", "refuses schema version 0")
        ask(b, "PUT", NAMESPACE + "/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
        message = at_b.subscribe(topic("t"), "s", schema=JsonSchema(Order)).receive(30_000)
        assert (message.value().count, message._message.int_schema_version()) == (3, 1)


def test_partitions_are_created_and_raised_and_a_mismatch_is_reported(start):
    a, b = start("a"), start("b", allowAutoTopicCreation="false")
    join([a, b])
    partitions = lambda name: json.loads(b.call("GET", path(name) + "/partitions")[1]).get("partitions")  # noqa: E731
    ask(a, "PUT", path("p") + "/partitions", 2)
    until(lambda: partitions("p") == 2)
    ask(a, "POST", path("p") + "/partitions", 3)
    assert partitions("p") == 3
    ask(a, "POST", path("p") + "/partitions?updateLocalTopicOnly=true", 4)
    send(a, "p-partition-3", ["waits"])
    reason(a, "p-partition-3", "b", "has 4 partitions here, but only 3 there")
    assert a.get(path("p") + "/partitioned-stats")["replication"]["b"]["replicationBacklog"] == 1
    ask(b, "POST", path("p") + "/partitions", 4)
    until(lambda: caught_up(a, "p-partition-3", "b"))
    assert stored(b, "p-partition-3") == ["waits"]


def test_chunks_delays_policies_rates_and_non_persistent_topics(start):
    a, b = start("a", maxMessageSize=20_000), start("b", maxMessageSize=20_000)
    join([a, b], deduplicationEnabled=True)
    with connected(a) as at_a, connected(b) as at_b:
        consumer, large = at_b.subscribe(topic("t"), "s", consumer_type=SHARED), os.urandom(70_000)
        producer = at_a.create_producer(topic("t"), chunking_enabled=True, batching_enabled=False)
        producer.send(b"tomorrow", deliver_at=4_000_000_000_000)
        producer.send(large)
        assert consumer.receive(30_000).data() == large
        assert subscription(b, "t")["msgDelayed"] == 1

        ask(a, "POST", path("t") + "/maxConsumers?isGlobal=true", 7)
        ask(a, "POST", path("t") + "/maxProducers", 8)
        until(lambda: b.call("GET", path("t") + "/maxConsumers?isGlobal=true")[1] == "7")
        until(lambda: caught_up(a, "__change_events", "b"))
        assert b.call("GET", path("t") + "/maxProducers")[1] == ""

        rate = {"dispatchThrottlingRateInMsg": 1, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 600}
        ask(a, "POST", path("t") + "/replicatorDispatchRate", rate)
        send(a, "t", numbers(10))
        reason(a, "t", "b", "dispatch rate")
        assert replicator(a, "t", "b")["replicationBacklog"] >= 8
        ask(a, "DELETE", path("t") + "/replicatorDispatchRate")
        assert [message.data().decode() for message in receive(consumer, 10)] == numbers(10)

        consumer = at_b.subscribe("non-persistent://public/geo/n", "s")
        at_a.create_producer("non-persistent://public/geo/n").send(b"now")
        assert consumer.receive(30_000).data() == b"now"


def test_one_topic_is_replicated_and_removing_a_cluster_says_what_is_deleted(start):
    a, b = start("a"), start("b")
    links = join([a, b])
    for server in (a, b):
        ask(server, "POST", NAMESPACE + "/replication", [server.name])
    ask(a, "PUT", path("chosen"))
    ask(a, "POST", path("chosen") + "/replication", ["a", "b"])
    send(a, "chosen", ["copied"])
    # Without a subscription, the message would be trimmed when the topic is opened again.
    ask(a, "PUT", path("other") + "/subscription/s")
    send(a, "other", ["stays"])
    until(lambda: caught_up(a, "chosen", "b"))
    assert stored(b, "chosen") == ["copied"] and b.call("GET", path("other") + "/stats")[0] == 404

    links["a", "b"].cut()
    send(a, "chosen", ["given up"])
    a.announce("replicator removed with a backlog")
    command = [BINARY, "admin", "--admin-url", a.web, "topics", "set-replication-clusters", topic("chosen"), "-c", "a"]
    printed = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert "Removed cluster b. The replicators to it are deleted with their backlogs" in printed
    until(lambda: "pulsar.repl.b" not in a.get(path("chosen") + "/internalStats")["cursors"])
    assert '"entries":1' in until(lambda: re.search("replicator removed with a backlog.*", a.log_text()))[0]

    a.announce("not among the namespace's clusters")
    ask(a, "POST", NAMESPACE + "/replication", ["b"])
    status, text = a.call("GET", "/lookup/v2/topic/persistent/public/geo/other")
    assert status == 412 and "local_cluster=a ns=public/geo clusters=[b]" in text
    ask(a, "POST", NAMESPACE + "/replication", ["a"])
    assert stored(a, "other") == ["stays"]


def test_bad_lists_and_addresses_are_refused(start):
    a, b = start("a"), start("b")
    join([a, b])
    for name in ("not.plain", "foreign"):
        ask(a, "PUT", f"/admin/v2/clusters/{name}", {"brokerServiceUrl": b.url})
    ask(a, "POST", "/admin/v2/tenants/public", {"allowedClusters": ["a", "b", "not.plain"]})
    ask(a, "PUT", path("t"))
    for where in (NAMESPACE, path("t")):
        for other, status in [("unknown", 403), ("foreign", 403), ("not.plain", 412), ("global", 412)]:
            assert a.call("POST", where + "/replication", ["a", other])[0] == status, (where, other)
    assert a.call("POST", path("t") + "/replication", ["b"])[0] == 412
    assert a.call("DELETE", NAMESPACE)[0] == 412

    ask(a, "POST", "/admin/v2/clusters/b", {"brokerServiceUrl": a.url})
    reason(a, "t", "b", "leads back to cluster a")
    # The web address alone is enough.
    ask(a, "POST", "/admin/v2/clusters/b", {"serviceUrl": b.web})
    send(a, "t", ["once"])
    until(lambda: caught_up(a, "t", "b"))
    assert stored(a, "t") == stored(b, "t") == ["once"]


def test_only_replicators_write_markers(start):
    server, answers = start("a"), []
    source_position = wire.field(5, "b") + wire.field(1001, b"\x01\x02\x03")
    for name in ["p", "pulsar.repl.b-->a"]:
        connection = wire.Connection(server.port)
        ids = wire.field(2, 1) + wire.field(3, 1)
        connection.command(wire.PRODUCER, wire.field(1, "t") + ids + wire.field(4, name))
        assert connection.read()[0] == wire.PRODUCER_SUCCESS
        answers += [wire.send(connection, b"", more=more)[0] for more in (wire.field(20, 13), source_position)]
        connection.close()
    assert answers == [wire.SEND_ERROR, wire.SEND_ERROR, wire.SEND_RECEIPT, wire.SEND_RECEIPT]


def test_tls_and_credentials_are_those_of_the_remote_cluster(start, tmp_path):
    authority, port = Authority(tmp_path / "certificates"), free_port()
    certificate, key = authority.sign("broker")
    (tmp_path / "secret.key").write_bytes(SECRET)
    a = start("a")
    b = start(
        "b",
        headers={"Authorization": f"Bearer {token('admin')}"},
        authenticationEnabled="true",
        authenticationProviders=f"{CLASSES}Token",
        tokenSecretKey=f"file://{tmp_path / 'secret.key'}",
        authorizationEnabled="true",
        superUserRoles="admin",
        brokerServicePortTls=port,
        tlsCertificateFilePath=certificate,
        tlsKeyFilePath=key,
    )
    b.announce("authentication failed|not authorized|denied")
    join([a, b])
    ask(b, "PUT", path("t") + "/subscription/s")
    send(a, "t", ["secret"])
    reason(a, "t", "b", "AuthenticationError")
    ask(b, "POST", NAMESPACE + "/permissions/east", ["produce"])
    security = {
        "brokerServiceUrlTls": f"pulsar+ssl://localhost:{port}",
        "brokerClientTlsEnabled": True,
        "brokerClientTrustCertsFilePath": authority.certificate(authority.name),
        "authenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
        "authenticationParameters": f"token:{token('east')}",
    }
    register(a, b, **security)
    reason(a, "t", "b", "needs produce and consume")
    ask(b, "POST", NAMESPACE + "/permissions/east", ["produce", "consume"])
    until(lambda: subscription(b, "t")["msgBacklog"] == 1)
    assert replicator(a, "t", "b")["outboundConnection"] == f"localhost:{port}"


def test_individual_acknowledgements_follow_and_an_idle_topic_stays_idle(start):
    a, b, c = (start(name, replicatedSubscriptionsSnapshotFrequencyMillis=200) for name in "abc")
    join([a, b, c], deduplicationEnabled=True)
    with connected(a) as client:
        consumer = client.subscribe(topic("t"), "s", consumer_type=SHARED, replicate_subscription_state_enabled=True)
        until(lambda: subscription(b, "t").get("isReplicated") and subscription(c, "t").get("isReplicated"))
        for index, server in enumerate((a, b, c)):
            send(server, "t", numbers(100 * index, 100 * index + 100))
        for message in receive(consumer, 300):
            if int(message.data()) % 10:
                consumer.acknowledge(message)
        until(lambda: [subscription(server, "t")["msgBacklog"] for server in (a, b, c)] == [30, 30, 30])
        until(lambda: a.metric("pulsar_replicated_subscriptions_snapshot_ms_count") > 0, what="a snapshot")
        until(lambda: a.metric("pulsar_replicated_subscriptions_pending_snapshots") == 0, what="the last snapshot")
    a.kill9()
    with connected(b) as client:
        consumer = client.subscribe(topic("t"), "s", consumer_type=SHARED, replicate_subscription_state_enabled=True)
        messages = receive(consumer, 30)
        assert sorted(int(message.data()) for message in messages) == list(range(0, 300, 10))
        for message in messages:
            consumer.acknowledge(message)
        until(lambda: subscription(c, "t")["msgBacklog"] == 0)
        a.start()
        until(lambda: subscription(a, "t")["msgBacklog"] == 0)
        assert a.get(path("t") + "/subscription/s/replicatedSubscriptionStatus") == {topic("t"): True}

        def stays_the_same():
            before = b.get(path("t") + "/internalStats")["lastConfirmedEntry"]
            with pytest.raises(pulsar.Timeout):
                consumer.receive(1000)
            return b.get(path("t") + "/internalStats")["lastConfirmedEntry"] == before

        until(stays_the_same, what="the markers to end")


@pytest.mark.parametrize("killed", ["standby", "replicator", "reporter"])
def test_acknowledgements_follow_through_a_kill(start, killed):
    a = start("a", replicatedSubscriptionsSnapshotFrequencyMillis=8000 if killed == "reporter" else 100)
    b = start("b", replicatedSubscriptionsSnapshotFrequencyMillis=100)
    join([a, b], deduplicationEnabled=killed != "replicator")
    options = {"consumer_type": SHARED, "replicate_subscription_state_enabled": True}

    def backlog(server):
        return subscription(server, "t").get("msgBacklog")

    def acknowledge(consumer):
        # The first message stays, so that no snapshot makes up for a lost report.
        for message in receive(consumer, 99 if killed == "replicator" else 100)[1:]:
            consumer.acknowledge(message)
        consumer.close()

    with connected(a) as client:
        consumer = client.subscribe(topic("t"), "s", **options)
        until(lambda: subscription(b, "t").get("isReplicated"))
        send(a, "t", numbers(100))
        until(lambda: backlog(b) == 100)
        if killed == "replicator":
            # The standby reads the first copies for this report. The next owner sends them again.
            consumer.acknowledge(receive(consumer, 100)[-1])
            consumer.close()
            until(lambda: backlog(b) == 99)
        else:
            acknowledge(consumer)
    if killed == "standby":
        until(lambda: backlog(b) == 1 and caught_up(a, "t", "b"))
        b.kill9()
        b.start()
        until(lambda: backlog(b) == 1)
        # The reports that were applied do not undo a seek.
        ask(b, "POST", path("t") + "/subscription/s/resetcursor/0")
        b.kill9()
        b.start()
        with connected(b) as client:
            consumer = client.subscribe(topic("t"), "s", receiver_queue_size=1, **options)
            assert [message.data().decode() for message in receive(consumer, 100)] == numbers(100)
        return
    if killed == "reporter":
        until(lambda: backlog(a) == 1)
        ask(a, "PUT", path("t") + "/unload")
    a.kill9()
    a.start()
    until(lambda: caught_up(a, "t", "b"))
    with connected(a) as client:
        consumer = client.subscribe(topic("t"), "s", **options)
        if killed == "replicator":
            acknowledge(consumer)
        copies = stored(b, "t").count("0")
        until(lambda: backlog(b) == copies)


def test_what_the_standby_drops_stays_in_the_active_cluster(start):
    a, b = (start(name, replicatedSubscriptionsSnapshotFrequencyMillis=100) for name in "ab")
    join([a, b])
    with connected(a) as client:
        consumer = client.subscribe(topic("t"), "s", replicate_subscription_state_enabled=True)
        send(a, "t", numbers(10))
        until(lambda: subscription(b, "t").get("msgBacklog") == 10)
        ask(b, "POST", path("t") + "/subscription/s/skip_all")
        assert len(receive(consumer, 10)) == 10
        with pytest.raises(pulsar.Timeout):
            consumer.receive(1000)
    assert subscription(a, "t")["msgBacklog"] == 10


def test_parts_of_batches_follow(start):
    a, b = (start(name, acknowledgmentAtBatchIndexLevelEnabled="true") for name in "ab")
    join([a, b])
    options = {"consumer_type": SHARED, "batch_index_ack_enabled": True, "replicate_subscription_state_enabled": True}
    with connected(a) as client:
        consumer = client.subscribe(topic("t"), "s", **options)
        producer = client.create_producer(topic("t"), batching_enabled=True, batching_max_publish_delay_ms=60_000)
        for number in range(100):
            producer.send_async(str(number).encode(), None)
        producer.flush()
        for message in receive(consumer, 100):
            if int(message.data()) % 10:
                consumer.acknowledge(message)
    until(lambda: subscription(b, "t"))

    def left():
        with connected(b) as client:
            consumer = client.subscribe(topic("t"), "s", **options)
            return [int(message.data()) for message in receive(consumer, 10)]

    until(lambda: left() == list(range(0, 100, 10)))


@pytest.mark.long
def test_clusters_share_a_configuration_store_and_the_next_owner_sends_the_backlog(tmp_path):
    # The store of cluster a also holds the configuration.
    stores, brokers, bookies = {name: cluster.etcd(tmp_path / f"etcd-{name}") for name in "ab"}, [], []
    shared = stores["a"].store
    try:
        for name in "ab":
            broker = cluster.Broker(tmp_path / name, stores[name].store, configurationMetadataStoreUrl=shared)
            broker.settings["clusterName"] = name
            command = [BINARY, "initialize-cluster-metadata", "-c", name, "-md", stores[name].store, "-cms", shared]
            subprocess.run([*command, "-uw", broker.web, "-ub", broker.url], check=True, capture_output=True)
            bookies.append(Bookie(tmp_path / f"bookie-{name}", f"metadata-store:{stores[name].store}").start())
            brokers.append(broker.start())
        a, b = brokers
        ask(a, "PUT", NAMESPACE, {"replication_clusters": ["a", "b"]})
        ask(a, "PUT", path("p") + "/partitions", 1)
        ask(a, "POST", path("p") + "/partitions", 2)
        send(a, "p-partition-1", ["shared"])
        until(lambda: caught_up(a, "p-partition-1", "b"))
        assert stored(b, "p-partition-1") == ["shared"]

        ask(b, "PUT", path("p-partition-1") + "/subscription/s")
        b.kill9()
        send(a, "p-partition-1", ["left behind"])
        brokers.append(cluster.Broker(tmp_path / "next", shared, clusterName="a").start())
        a.kill9()
        b.start()
        until(lambda: "left behind" in stored(b, "p-partition-1"), seconds=60)
    finally:
        for each in [*brokers, *bookies, *stores.values()]:
            each.stop()


@pytest.mark.long
def test_pulsar_takes_part_in_both_directions(start):
    ours, java = start("a"), start("j", geo.Java)
    join([ours, java], deduplicationEnabled=True)
    for source, destination in [(ours, java), (java, ours)]:
        name = f"from-{source.name}"
        with connected(source) as here, connected(destination) as there:
            options = {"schema": JsonSchema(Order), "initial_position": EARLIEST}
            consumer = here.subscribe(topic(name), "s", replicate_subscription_state_enabled=True, **options)
            producer = here.create_producer(topic(name), schema=JsonSchema(Order))
            for count in range(20):
                producer.send(Order(count=count), properties={"k": "v"})
            until(lambda: caught_up(source, name, destination.name), seconds=90)  # noqa: B023
            copies = receive(there.subscribe(topic(name), "check", **options), 20)
            assert [(copy.value().count, copy.properties()) for copy in copies] == [(n, {"k": "v"}) for n in range(20)]
            for message in receive(consumer, 20):
                consumer.acknowledge(message)

            last = copies[-1].message_id()

            def has_followed(server=destination, name=name, last=last, more=(producer, consumer)):
                # Pulsar sends a position only when a consumer passes a snapshot.
                more[0].send(Order(count=-1))
                more[1].acknowledge(more[1].receive(30_000))
                cursor = server.get(path(name) + "/internalStats")["cursors"].get("s", {"markDeletePosition": "0:0"})
                return tuple(map(int, cursor["markDeletePosition"].split(":"))) >= (last.ledger_id(), last.entry_id())

            until(has_followed, seconds=90, what="the mark-delete position")
    ask(ours, "PUT", path("p") + "/partitions", 2)
    until(lambda: json.loads(java.call("GET", path("p") + "/partitions")[1]).get("partitions") == 2)


def test_the_how_to_works(tmp_path):
    own_network = ["unshare", "--net", "--map-root-user"]
    if subprocess.run([*own_network, "true"], capture_output=True).returncode != 0:
        pytest.skip("a network of its own cannot be had here")
    page = (ROOT / "docs/clusters/geo-replication.md").read_text()
    section = page.split("## Two clusters on one machine")[1].split("\n## ")[0]
    commands = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines()
    assert len(commands) <= 10
    script = "ip link set lo up\ntrap 'kill $(jobs -p); wait' EXIT\n"
    for index, command in enumerate(commands):
        if command.startswith("hulse standalone"):
            # Each server has a terminal of its own.
            command += f" > {index}.out & until grep -qs 'is ready' {index}.out; do kill -0 $!; sleep 0.01; done"
        script += command + "\n"
    (tmp_path / "hulse").symlink_to(pathlib.Path(BINARY).resolve())
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [*own_network, "bash", "-euc", script]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert "content:hello" in done.stdout
