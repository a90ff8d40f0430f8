"""What Pulsar 4.1 to 5.0 have added, and what they store. `cargo xtask clients pulsar-5` runs the real ones."""

import contextlib
import json
import signal
import subprocess

import cluster
import pulsar
import pytest
import wire
from cluster_faults import freeze
from harness import ROOT
from hulse import BINARY, until
from wire import field
from zookeeper_wire import Nodes

TOPICS = "/admin/v2/persistent/public/default"
MIGRATION = "/pulsar/migration-coordinator"
FUTURE = field(99, "future")


def admin(server, line):
    done = subprocess.run([BINARY, "admin", "--admin-url", server.web, *line.split()], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def ask(connection, kind, body):
    connection.command(kind, body)
    return connection.read()[:2]


def test_a_policy_of_a_later_version_survives_a_change(server):
    schema = json.loads((ROOT / "crates/broker/policies/src/pulsar_event.avsc").read_text())
    policies = schema["fields"][3]["type"][1]["fields"][2]["type"][1]
    policies["fields"].append({"name": "zFuture", "type": ["null", "string"], "default": None})
    server.call("PUT", f"{TOPICS}/t")
    assert server.call("POST", f"{TOPICS}/t/maxConsumers", 1)[0] == 204
    upload = {"type": "AVRO", "schema": json.dumps(schema), "properties": {}}
    assert server.call("POST", "/admin/v2/schemas/public/default/__change_events/schema", upload)[0] < 300
    # Pulsar's event for a TTL of 1000 seconds, with the new field after all other policies.
    event = bytes.fromhex(
        "02040200020202610002021470657273697374656e74020667656f02000200000000000000000000"
        "0002000000000000000002d00f000000000000000000000002000200"
    )
    connection = wire.Connection(server.port)
    wire.create_producer(connection, "__change_events")
    metadata = field(6, "persistent://public/default/t") + field(16, (1).to_bytes(8, "big"))
    assert wire.send(connection, event + b"\x02\x0cfuture\0\0", more=metadata)[0] == wire.SEND_RECEIPT
    until(lambda: server.call("GET", f"{TOPICS}/t/messageTTL")[1] == "1000")
    connection.subscribe("__change_events", "s", earliest=False)
    connection.flow(1)
    assert server.call("POST", f"{TOPICS}/t/maxProducers", 7)[0] == 204
    assert b"future" in connection.read()[2]
    assert server.get(f"{TOPICS}/t/maxProducers") == 7


def test_external_schemas_and_unknown_values(server):
    connection = wire.Connection(server.port)

    def produce(kind, more=b""):
        schema = field(1, "s") + field(3, "") + field(4, kind)
        return ask(connection, wire.PRODUCER, field(1, "t") + field(2, 1) + field(3, 5) + field(7, schema) + more)

    for (kind, error), name in ((produce(77), b"77 of Schema.type"), (produce(22, field(10, 9)), b"access_mode")):
        assert (kind, error[1]) == (wire.ERROR, 5)
        assert name in error[3]
    assert produce(22)[0] == wire.PRODUCER_SUCCESS
    assert server.get("/admin/v2/schemas/public/default/t/schema")["type"] == "EXTERNAL"
    wire.send(connection, b"x", more=field(32, b"\xffid"))
    connection.subscribe("t", "s")
    connection.flow(1)
    assert field(32, b"\xffid") in connection.read()[2]
    assert b"unknown command 120" in ask(connection, 120, b"")[1][3]


def test_the_commands_of_newer_clients(server):
    server.call("PUT", f"{TOPICS}/p/partitions", 3)
    connection = wire.Connection(server.port)
    kind, update = ask(connection, 70, field(1, 4) + field(2, "p"))
    last = wire.fields(wire.fields(update[2])[2])
    assert (kind, update[1], update[5]) == (71, 4, b"topic://public/default/p")
    assert (last[1], last[2], last[3], last[11]) == (2, 43690, 65535, b"persistent://public/default/p-partition-2")
    watch = field(1, 8) + field(2, 1) + field(3, "public/default") + field(4, "persistent://public/default/n.*")
    assert [ask(connection, 64, watch)[0] for _ in range(2)] == [65, 65]
    server.call("PUT", f"{TOPICS}/new")
    assert connection.read()[1][2] == b"persistent://public/default/new"


def test_the_new_requests_and_verbs(server):
    with contextlib.closing(pulsar.Client(server.url)) as client:
        consumer, producer = client.subscribe("t", "s"), client.create_producer("t")
        ids = [producer.send(b"x") for _ in range(3)]
        consumer.receive(30_000)
        stats = server.get(f"{TOPICS}/t/stats")
    first = stats["subscriptions"]["s"]["consumers"][0]
    assert 0 < stats["topicCreationTimeStamp"] <= stats["lastPublishTimeStamp"]
    assert 0 < first["firstConsumedFlowTimestamp"] <= first["firstMessagesSentTimestamp"]
    assert json.loads(admin(server, "topics get-message-id-by-index t -i 1"))["entryId"] == ids[1].entry_id()
    assert [server.call("GET", f"{TOPICS}/t/getMessageIdByIndex?index={n}")[0] for n in (3, -1)] == [404, 412]
    bundle = server.get("/lookup/v2/topic/persistent/public/default/t/bundle", raw=True).strip('"')
    assert server.call("POST", f"/admin/v2/namespaces/public/default/{bundle}/clearSubscriptionBacklog/s")[0] == 204
    assert server.get(f"{TOPICS}/t/stats")["subscriptions"]["s"]["msgBacklog"] == 0
    admin(server, "topicPolicies set-subscription-expiration-time t -t 9")
    admin(server, "topicPolicies set-max-producers t -p 3")
    assert admin(server, "topicPolicies get-subscription-expiration-time t") == "9"
    admin(server, "topicPolicies delete t")
    assert server.call("GET", f"{TOPICS}/t/subscriptionExpirationTime") == (200, "")
    admin(server, "namespaces set-allowed-topic-property-keys-for-metrics public/default -k team")
    assert "team" in admin(server, "namespaces get-allowed-topic-property-keys-for-metrics public/default")
    server.call("PUT", "/admin/v2/namespaces/public/new", {"allowed_topic_property_keys_for_metrics": ["a"]})
    assert server.get("/admin/v2/namespaces/public/new/allowedTopicPropertyKeysForMetrics") == ["a"]
    assert "NOT_STARTED" in admin(server, "metadata-migration status")


@pytest.mark.long
def test_what_a_newer_broker_has_stored_is_kept(start_cluster):
    running = start_cluster(store=cluster.zookeeper)
    broker, nodes = running.broker(forceDeleteNamespaceAllowed="true"), Nodes(running.server.port)
    nodes.put("/bookies", b'{"g":{"a:1":{"rack":"/r","future":1}}}')
    assert broker.call("POST", "/admin/v2/bookies/racks-info/b:1?group=g", {"rack": "/r"})[0] == 204
    assert json.loads(nodes.get("/bookies"))["g"] == {"a:1": {"rack": "/r", "future": 1}, "b:1": {"rack": "/r"}}

    connection = wire.Connection(broker.port)
    wire.create_producer(connection, "t")
    ledger = f"/ledgers/00/0000/L{wire.fields(wire.send(connection, b'x')[1][3])[1]:04}"
    connection.close()
    head, body = nodes.get(ledger).split(b"\n", 1)
    message = wire.fields(b"\x0a" + body)[1] + FUTURE
    opened = head + b"\n" + wire.varint(len(message)) + message
    nodes.put(ledger, opened)
    assert broker.call("POST", f"{TOPICS}/t/terminate")[0] == 200
    until(lambda: nodes.get(ledger) != opened)
    assert FUTURE in nodes.get(ledger)

    schema, locator = "/admin/v2/schemas/public/default/t/schema", "/schemas/public/default/t"
    assert broker.call("POST", schema, {"type": "EXTERNAL", "schema": "", "properties": {}})[0] < 300
    nodes.put(locator, nodes.get(locator) + FUTURE)
    assert broker.call("POST", schema, {"type": "EXTERNAL", "schema": "2", "properties": {}})[0] < 300
    assert broker.get(schema)["version"] == 1

    segment = "/managed-ledgers/public/default/segment/t/0000-ffff-0"
    nodes.put("/topics/public/default/t", b"{}")
    nodes.put(segment, FUTURE)
    assert broker.call("DELETE", f"{TOPICS}/t?force=true")[0] == 204
    # Not even force deletes a scalable topic whose layout cannot be read.
    for force in ("false", "true"):
        status, reason = broker.call("DELETE", f"/admin/v2/namespaces/public/default?force={force}")
        assert status == 500
        assert "cannot parse layout `/topics/public/default/t`" in reason
    assert nodes.get(segment) == FUTURE
    assert FUTURE in nodes.get(locator)


@pytest.mark.long
@pytest.mark.parametrize("is_bookie_frozen", [False, True])
def test_a_migration_to_oxia_is_held_up_and_a_migrated_store_is_refused(start_cluster, is_bookie_frozen):
    running = start_cluster(store=cluster.zookeeper)
    broker, bookie, nodes = running.broker(), running.bookies[0], Nodes(running.server.port)

    def enter(phase):
        nodes.put(f"{MIGRATION}/migration", json.dumps({"phase": phase, "targetUrl": "oxia://new/n"}).encode())

    enter("PREPARATION")
    until(lambda: all("holding up" in one.log_text() for one in (broker, bookie)))
    until(lambda: nodes.count_children(f"{MIGRATION}/participants") == 2)
    enter("FAILED")
    assert broker.call("PUT", f"{TOPICS}/t")[0] == 204
    try:
        if is_bookie_frozen:
            freeze(bookie.process)
            until(lambda: nodes.count_children(f"{MIGRATION}/participants") == 1)
        enter("COMPLETED")
    finally:
        bookie.process.send_signal(signal.SIGCONT)
    for one, group in ((broker, running.brokers), (bookie, running.bookies)):
        assert one.process.wait(60) != 0
        group.remove(one)
        assert "oxia://new/n" in one.log_text()
        assert "oxia://new/n" in one.refused()
