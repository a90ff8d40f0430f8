"""Subjects, ACLs, connectors and the oldest messages. The browser's steps are in tests/console/registry.js."""

import contextlib
import json
import time
import urllib.parse

import pulsar
import pytest
from confluent_kafka import TopicPartition
from console_support import CHECKS, TOPICS, drive
from hulse import until
from kafka_support import SECONDS, consume, kafka, produce
from test_authentication import client, token
from test_console import browse
from test_kafka import guarded, plain
from test_kafka_acls import add, matching
from wasm_support import path_with_hulse_io

assert browse and kafka and guarded  # Fixtures.

SCRIPT = CHECKS / "registry.js"
HOSTILE = '<b>"x" & 😀'
ACLS = "/admin/v2/kafka/acls?namespace=public/default"


def register(server, subject, **body):
    path = f"/schema-registry/public/default/subjects/{urllib.parse.quote(subject, safe='')}/versions"
    status, text = server.call("POST", path, body)
    assert status == 200, text


@pytest.mark.long
def test_subjects_and_acls(browse, guarded):
    server = guarded()
    server.create_topic("orders", **plain("admin"))
    add(server, "allow ann read topic orders")
    note = {"name": "note", "type": "string", "default": HOSTILE}
    for number, more in (("int", []), ("int", [note]), ("long", [note])):
        schema = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": number}, *more]}
        register(server, "orders-value", schema=json.dumps(schema))
    register(server, HOSTILE, schemaType="PROTOBUF", schema='syntax = "proto3"; message Note { string text = 1; }')
    admin = server.admin(**plain("admin"))

    def line(one):
        kinds = f"{one.operation.name} {one.restype.name} {one.resource_pattern_type.name}"
        return f"{one.permission_type.name} {one.principal} {kinds} {one.name} {one.host}"

    def acls():
        return json.dumps(sorted(map(line, admin.describe_acls(matching()).result(SECONDS))))

    drive(SCRIPT, "managing", server, token("admin"), token("ann"), acls=acls)
    server.stop()
    server.settings["consoleReadOnly"] = "true"
    drive(SCRIPT, "readOnly", server.start(), token("admin"))


def test_only_a_tenant_admin_lists_and_changes_acls(guarded):
    server = guarded()
    names = {"resource": "Topic", "name": "t", "role": "ann", "host": "*", "operation": "Write"}
    path = f"{ACLS}&{urllib.parse.urlencode(names)}&isPrefix=true&allows=true"
    assert server.call("PUT", path)[0] == 200
    for wrong in (path.replace("Write", "Fly"), path.replace("isPrefix=true", ""), path.replace("public/", "")):
        assert server.call("PUT", wrong)[0] == 412, wrong
    own, server.headers = server.headers, {"Authorization": f"Bearer {token('ann')}"}
    for method, asked in (("GET", ACLS), ("PUT", path.replace("Write", "All")), ("DELETE", path)):
        assert server.call(method, asked)[0] == 401, method
    server.headers = own
    assert server.get(ACLS) == [names | {"isPrefix": True, "allows": True}]
    assert [json.loads(server.call("DELETE", path)[1])["removed"] for _ in range(2)] == [1, 0]
    assert server.get(ACLS) == []


@pytest.mark.long
def test_clients_of_partitions_and_the_oldest_messages(browse, kafka):
    server = kafka(
        groupInitialRebalanceDelayMs=0, managedLedgerMaxEntriesPerLedger=3, managedLedgerMinLedgerRolloverTimeMinutes=0
    )
    server.create_topic("few", 4)
    server.create_topic("batches")
    producer = server.producer(linger_ms=1000)
    for number in range(30):
        produce(producer, "few", [f"n{number}"], partition=3 if number == 0 else number % 3)
        # Each gets a publish time of its own.
        time.sleep(0.002)
    for start in range(0, 120, 20):
        produce(producer, "batches", [f"b{number}" for number in range(start, start + 20)])
    assert server.call("PUT", f"{TOPICS}/nine/partitions", 9)[0] == 204
    with contextlib.ExitStack() as stack:
        app = stack.enter_context(contextlib.closing(client(server)))
        clients = [app.subscribe("nine", "s", consumer_type=pulsar.ConsumerType.Shared) for _ in range(2)]
        clients.append(app.create_producer("nine"))

        def publish():
            produce(producer, "few", ["late"], partition=3)

        drive(SCRIPT, "browsing", server, publish=publish)

        # No partition has more than one of these two.
        for name, partitions in (("a", (0, 1, 2)), ("b", (3,))):
            reader = stack.enter_context(contextlib.closing(server.consumer(name)))
            reader.assign([TopicPartition("few", index, 0) for index in partitions])
            consume(reader, 1)
        until(lambda: server.get("/admin/v2/topic-list/all?filter=few")["topics"][0]["kafkaReaders"] == 2)


@pytest.mark.compute
def test_connectors_are_created(browse, configured, monkeypatch):
    monkeypatch.setenv("PATH", path_with_hulse_io())
    server = configured()
    drive(SCRIPT, "connectors", server, f"{server.web}/unused")
