"""A shadow topic shows the messages of its source, once each and in order, to subscriptions of its own."""

import subprocess

import pulsar
import pytest
from hulse import BINARY, until
from pulsar.schema import StringSchema

SOURCE, SHADOW = "persistent://public/default/orders", "persistent://public/default/audit"
ADMIN = "/admin/v2/persistent/public/default/"
EARLIEST = pulsar.InitialPosition.Earliest


def admin(server, line):
    command = [BINARY, "admin", "--admin-url", server.web, *line.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def replicator(server):
    return server.get(ADMIN + "orders/stats")["replication"].get(SHADOW, {})


def receive(consumer, count):
    messages = [consumer.receive(60_000) for _ in range(count)]
    return [(message.partition_key(), message.value()) for message in messages]


def test_each_partition_of_a_shadow_follows_its_source(server):
    admin(server, f"topics create-partitioned-topic {SOURCE} -p 2")
    client = pulsar.Client(server.url)
    producer = client.create_producer(SOURCE, schema=StringSchema())
    sent = [("abcd"[number % 4], str(number)) for number in range(40)]
    for key, value in sent[:20]:
        producer.send(value, partition_key=key)
    admin(server, f"topics create-shadow-topic {SHADOW} --source {SOURCE}")
    admin(server, f"topics set-shadow-topics {SOURCE} --topics {SHADOW}")
    assert admin(server, f"topics get-shadow-source {SHADOW}") == SOURCE
    for key, value in sent[20:]:
        producer.send(value, partition_key=key, disable_replication=True)
    consumer = client.subscribe(SHADOW, "s", schema=StringSchema(), initial_position=EARLIEST)
    assert sorted(receive(consumer, 40), key=lambda one: one[0]) == sorted(sent, key=lambda one: one[0])
    with pytest.raises(pulsar.NotAllowedError):
        client.create_producer(SHADOW, schema=StringSchema())
    schema = {"type": "INT32", "schema": ""}
    status, answer = server.call("POST", "/admin/v2/schemas/public/default/audit/schema", schema)
    assert status == 412 and "upload the schema there" in answer
    assert server.get("/admin/v2/schemas/public/default/audit/schema")["type"] == "STRING"
    client.close()
    status, answer = server.call("DELETE", ADMIN + "orders/partitions")
    assert status == 412 and "remove-shadow-topics" in str(answer)
    # Nothing was acknowledged. The partitions warn of that, unless they are deleted before they see the removal.
    server.announce("replicator removed with a backlog")
    admin(server, f"topics remove-shadow-topics {SOURCE}")
    until(lambda: server.call("DELETE", ADMIN + "orders/partitions")[0] == 204, what="the deletion of the source")


def ledgers(server, topic):
    return [ledger["ledgerId"] for ledger in server.get(f"{ADMIN}{topic}/internalStats")["ledgers"]]


def position(message_id):
    return message_id.ledger_id(), message_id.entry_id()


@pytest.mark.long
def test_a_shadow_reads_the_ledgers_of_its_source_which_keeps_them_until_they_are_consumed(server):
    server.announce("ledger|log")
    admin(server, f"topics create {SOURCE}")
    admin(server, f"topics create-shadow-topic {SHADOW} --source {SOURCE}")
    admin(server, f"topics create-subscription {SHADOW} -s s")
    admin(server, f"topics set-shadow-topics {SOURCE} --topics {SHADOW}")
    client = pulsar.Client(server.url)
    producer, sent = client.create_producer(SOURCE, batching_enabled=False), []
    for _ in range(3):
        sent += [position(producer.send(b"x")) for _ in range(10)]
        admin(server, f"topics unload {SOURCE}")
    consumer = client.subscribe(SHADOW, "s")
    messages = [consumer.receive(60_000) for _ in range(30)]
    assert [position(message.message_id()) for message in messages] == sent
    for message in messages[:15]:
        consumer.acknowledge(message)
    # The client groups acknowledgements, and the first ten suffice for the trimming.
    until(lambda: server.get(ADMIN + "audit/stats")["subscriptions"]["s"]["msgBacklog"] == 15)
    until(lambda: ledgers(server, "orders")[0] == sent[10][0], what="the trimming of the first ledger")
    admin(server, f"topics unload {SHADOW}")
    sent += [position(producer.send(b"x")) for _ in range(10)]
    client.close()

    # Nobody opens the source after the crash.
    server.kill9()
    server.start()
    client = pulsar.Client(server.url)
    consumer = client.subscribe(SHADOW, "s")
    messages = [consumer.receive(60_000) for _ in range(25)]
    assert [position(message.message_id()) for message in messages] == sent[15:]
    assert replicator(server)["replicationBacklog"] >= 25 - 5
    client.close()

    kept = ledgers(server, "orders")
    admin(server, f"topics create-subscription {SOURCE} -s own -m earliest")
    server.announce("replicator removed")
    admin(server, f"topics delete {SHADOW} --force")
    admin(server, f"topics remove-shadow-topics {SOURCE}")
    client = pulsar.Client(server.url)
    consumer = client.subscribe(SOURCE, "own")
    assert [position(consumer.receive(60_000).message_id()) for _ in range(30)] == sent[10:]
    assert ledgers(server, "orders") == kept
    client.close()


def test_a_shadow_that_its_source_does_not_list_sees_nothing(server):
    admin(server, f"topics create {SOURCE}")
    admin(server, f"topics create-subscription {SOURCE} -s own")
    client = pulsar.Client(server.url)
    client.create_producer(SOURCE, schema=StringSchema()).send("secret")
    client.close()
    admin(server, f"topics unload {SOURCE}")
    admin(server, f"topics create-shadow-topic {SHADOW} --source {SOURCE}")
    assert ledgers(server, "audit") == []
    assert server.call("GET", "/admin/v2/schemas/public/default/audit/schema")[0] == 404


def test_a_shadow_in_a_namespace_with_deduplication_sees_only_and_all_that_is_announced(server):
    admin(server, "namespaces set-deduplication public/default --enable")
    admin(server, f"topics create {SOURCE}")
    admin(server, f"topics create-subscription {SOURCE} -s own")
    client = pulsar.Client(server.url)
    producer = client.create_producer(SOURCE)
    producer.send(b"closed ledger")
    admin(server, f"topics unload {SOURCE}")
    producer.send(b"open ledger")
    admin(server, f"topics create-shadow-topic {SHADOW} --source {SOURCE}")
    assert server.get(ADMIN + "audit/internalStats")["numberOfEntries"] == 0
    admin(server, f"topics set-shadow-topics {SOURCE} --topics {SHADOW}")
    consumer = client.subscribe(SHADOW, "s", initial_position=EARLIEST)
    assert [consumer.receive(60_000).data() for _ in range(2)] == [b"closed ledger", b"open ledger"]
    client.close()
    status, answer = server.call("POST", ADMIN + "audit/terminate")
    assert status == 412 and "shadow topic" in answer


def consumed_through_a_shadow(server, client):
    """Publishes two ledgers, which the shadow's subscription `s` acknowledges and the source's `own` does not."""
    admin(server, f"topics create {SOURCE}")
    admin(server, f"topics create-subscription {SOURCE} -s own")
    admin(server, f"topics create-shadow-topic {SHADOW} --source {SOURCE}")
    admin(server, f"topics set-shadow-topics {SOURCE} --topics {SHADOW}")
    producer, consumer = client.create_producer(SOURCE), client.subscribe(SHADOW, "s", initial_position=EARLIEST)
    for _ in range(2):
        producer.send(b"old")
        consumer.acknowledge(consumer.receive(60_000))
        until(lambda: replicator(server).get("replicationBacklog") == 0, what="the release of the entry")
        admin(server, f"topics unload {SOURCE}")
    consumer.close()
    return producer


def test_a_reopened_source_keeps_what_a_shadow_was_moved_back_to(server):
    client = pulsar.Client(server.url)
    producer = consumed_through_a_shadow(server, client)
    admin(server, f"topics reset-cursor {SHADOW} -s s -m earliest")
    producer.send(b"new")
    until(lambda: replicator(server)["replicationBacklog"] == 3, what="the protection of the old entries")
    client.close()


def test_a_reader_of_a_shadow_steps_over_what_the_source_has_just_trimmed(server):
    client = pulsar.Client(server.url)
    producer = consumed_through_a_shadow(server, client)
    producer.send(b"new")
    admin(server, f"topics unload {SHADOW}")
    old = ledgers(server, "audit")[:2]
    admin(server, f"topics unsubscribe {SOURCE} -s own")
    admin(server, f"topics trim-topic {SOURCE}")
    until(lambda: not set(old) & set(ledgers(server, "orders")), what="the trimming")
    # The log must not advise to skip an entry, which the fixture checks.
    reader = client.create_reader(SHADOW, pulsar.MessageId.earliest)
    while reader.read_next(60_000).data() != b"new":
        pass
    client.close()


def test_a_source_cannot_write_to_a_topic_that_does_not_name_it(server):
    admin(server, f"topics create {SOURCE}")
    admin(server, f"topics create {SHADOW}")
    admin(server, f"topics set-shadow-topics {SOURCE} --topics {SHADOW}")
    client = pulsar.Client(server.url)
    client.create_producer(SOURCE).send(b"x")
    until(lambda: "is not a shadow of" in replicator(server).get("reason", ""), what="the reason")
    assert (replicator(server)["replicationBacklog"], server.get(ADMIN + "audit/stats")["msgInCounter"]) == (1, 0)
    client.close()


@pytest.mark.long
def test_a_shadow_on_another_broker_follows_when_it_moves(start_cluster):
    running = start_cluster(zkTimeout=30_000)
    shadow, stats = "persistent://public/feeds/audit", "/admin/v2/persistent/public/feeds/audit/stats"
    lookup = "/lookup/v2/topic/persistent/public/feeds/audit"
    brokers = [running.broker(metadataStoreSessionTimeoutMillis=30_000) for _ in range(2)]
    admin(brokers[0], "namespaces create public/feeds --bundles 1")
    admin(brokers[0], f"topics create {SOURCE}")
    admin(brokers[0], f"topics create-shadow-topic {shadow} --source {SOURCE}")
    client = pulsar.Client(brokers[0].url)
    producer, consumer = client.create_producer(SOURCE), client.subscribe(shadow, "s")
    admin(brokers[0], f"topics set-shadow-topics {SOURCE} --topics {shadow}")
    for to in brokers:
        to.announce("connection lost")
        if to.get(lookup)["brokerUrl"] != to.url:
            admin(to, f"namespaces unload public/feeds -b 0x00000000_0xffffffff -d {to.id}")
        producer.send(to.id.encode())
        message = consumer.receive(60_000)
        assert (message.data().decode(), to.get(lookup)["brokerUrl"]) == (to.id, to.url)
        consumer.acknowledge(message)
        until(lambda to=to: to.get(stats)["subscriptions"]["s"]["msgBacklog"] == 0, what="the acknowledgement")
    client.close()
