"""Schemas, chunks, patterns, seek, dead letters, transactions and migration in Hulse's own client."""

import json
import random
import subprocess
import time

import pulsar
import pulsar.schema
from hulse import BINARY, Server, until
from test_migration import admin
from test_tools import client, tool
from test_websocket import encoded, payload
from websocket import WebSocket

ADMIN = "/admin/v2/persistent/public/default/"


def contents(out):
    return [line.partition("content:")[2] for line in out.splitlines() if "content:" in line]


def consume(server, topic, count, *arguments):
    return contents(client(server, "consume", topic, "-s", "s", "-p", "Earliest", "-n", count, *arguments))


def start(server, *arguments):
    command = [BINARY, "client", "--url", server.url, *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def finish(process):
    try:
        out, err = process.communicate(timeout=60)
    finally:
        process.kill()
    assert process.returncode == 0, err
    return contents(out)


def subscriptions(server, topic):
    if server.call("GET", f"{ADMIN}{topic}/stats")[0] != 200:
        return {}
    return server.get(f"{ADMIN}{topic}/stats")["subscriptions"]


class Reading(pulsar.schema.Record):
    sensor = pulsar.schema.String()
    value = pulsar.schema.Integer()


def test_schemas(server):
    official = pulsar.Client(server.url)
    official.create_producer("json", schema=pulsar.schema.JsonSchema(Reading)).send(Reading(sensor="a", value=1))
    assert [json.loads(one) for one in consume(server, "json", 1, "--schema-type", "auto_consume")] == [
        {"sensor": "a", "value": 1}
    ]

    schema = "avro:" + json.dumps(Reading.schema())
    raw = official.subscribe("avro", "raw")
    client(
        server, "produce", "avro", "--value-schema", schema, "-s", "", "-m", '{"sensor":{"string":"b"},"value":null}'
    )
    assert raw.receive(30_000).data() == b"\x02\x02b\x00"
    assert consume(server, "avro", 1, "--schema-type", "auto_consume") == ['{"sensor":"b","value":null}']
    official.close()
    for arguments, expected in [
        (["--value-schema", schema, "-m", "{}"], "`sensor` is missing"),
        (["--value-schema", "string", "-m", "x"], "IncompatibleSchema"),
        (["--value-schema", "xml", "-m", "x"], "expected bytes, string"),
    ]:
        code, _, err = tool("client", "--url", server.url, "produce", "avro", *arguments)
        assert code == 1 and expected in err, err


def test_the_official_client_joins_chunks(server, tmp_path):
    content = random.Random(1).randbytes(11 << 20)
    (tmp_path / "large").write_bytes(content)
    code, _, err = tool("client", "--url", server.url, "produce", "t", "-f", tmp_path / "large")
    assert code == 1 and "--chunking" in err
    official = pulsar.Client(server.url)
    consumer = official.subscribe("t", "s")
    client(server, "produce", "t", "-f", tmp_path / "large", "-m", "small", "--chunking")
    assert [consumer.receive(30_000).data() for _ in range(2)] == [b"small", content]
    official.close()


def test_a_pattern_finds_new_topics_and_a_name_new_partitions(server):
    admin(server, "topics create-partitioned-topic grows -p 1")
    by_pattern = start(server, "consume", "in-.*", "--regex", "-s", "s", "-n", "2")
    by_name = start(server, "consume", "grows", "-s", "s", "-n", "1")
    assert "no topic matches" in by_pattern.stderr.readline()
    until(lambda: subscriptions(server, "grows-partition-0"), what="the subscription")
    admin(server, "topics update-partitioned-topic grows -p 2")
    for topic in ["other", "in-1", "in-2", "grows-partition-1"]:
        client(server, "produce", topic, "-m", topic)
    assert sorted(finish(by_pattern)) == ["in-1", "in-2"]
    assert finish(by_name) == ["grows-partition-1"]


def test_seek(server):
    admin(server, "topics create-subscription t -s keeps")
    official = pulsar.Client(server.url)
    producer = official.create_producer("t", batching_enabled=False)
    producer.send(b"a")
    sent_by = int(time.time() * 1000)
    until(lambda: time.time() * 1000 > sent_by + 2, what="the next millisecond")
    second = producer.send(b"b")
    producer.send(b"c")
    official.close()
    assert consume(server, "t", 3) == ["a", "b", "c"]
    assert consume(server, "t", 3, "--seek", "earliest") == ["a", "b", "c"]
    assert consume(server, "t", 2, "--seek", f"{second.ledger_id()}:{second.entry_id()}") == ["b", "c"]
    assert consume(server, "t", 2, "--start-timestamp", sent_by + 1) == ["b", "c"]
    assert contents(client(server, "read", "t", "-n", 2, "--start-timestamp", sent_by + 1)) == ["b", "c"]


def test_dead_letters_keep_their_schema(server):
    admin(server, "topics create-subscription t-s-DLQ -s s")
    client(server, "produce", "t", "-m", "7", "-k", "key", "--value-schema", 'avro:"int"')
    rejecting = ["-t", "Shared", "--negative-ack", "--max-redeliver-count", "1", "--schema-type", "auto_consume"]
    assert consume(server, "t", 2, *rejecting) == ["7", "7"]
    out = client(server, "consume", "t-s-DLQ", "-s", "s", "--schema-type", "auto_consume")
    assert contents(out) == ["7"] and "key:[key]" in out and "REAL_TOPIC=persistent://public/default/t" in out
    assert subscriptions(server, "t")["s"]["msgBacklog"] == 0


def test_transactions(server):
    admin(server, "topics create-subscription t -s s")
    slow = start(server, "produce", "t", "-m", "never", "-n", "1000", "-r", "5", "--transaction")
    until(lambda: server.get(f"{ADMIN}t/stats")["msgInCounter"] > 0, what="a message of the transaction")
    slow.terminate()
    finish(slow)
    assert client(server, "produce", "t", "-m", "a,b,c", "--transaction") == "3 messages successfully produced\n"

    waiting = start(server, "consume", "t", "-s", "s", "-n", "4", "--transaction")
    assert contents("".join(waiting.stdout.readline() for _ in range(6))) == ["a", "b", "c"]
    waiting.terminate()
    finish(waiting)
    assert consume(server, "t", 3, "--transaction") == ["a", "b", "c"]
    client(server, "produce", "t", "-m", "d")
    assert consume(server, "t", 1) == ["d"]


def test_tools_and_web_sockets_follow_a_migration(tmp_path):
    keys = {"clusterMigrationCheckDurationSeconds": 1, "clusterMigrationAutoResourceCreation": "true"}
    blue, green = Server(tmp_path / "blue", settings=keys).start(), Server(tmp_path / "green").start()
    try:
        path = "persistent/public/default/t"
        tools = [start(blue, "consume", "t", "-s", "s", "-n", "4"), start(blue, "read", "t", "-n", "4")]
        consumer, producer = WebSocket(blue, f"/ws/v2/consumer/{path}/web"), WebSocket(blue, f"/ws/v2/producer/{path}")
        until(lambda: len(subscriptions(blue, "t")) == 3, what="the subscriptions")

        def send(text):
            producer.send({"payload": encoded(text)})
            assert producer.receive()["result"] == "ok"

        def receive():
            message = consumer.receive()
            consumer.send({"messageId": message["messageId"]})
            return payload(message)

        send("a")
        send("b")
        urls = f"--service-url {green.web} --broker-url {green.url}"
        admin(blue, f"clusters update-cluster-migration standalone --migrated {urls}")
        until(lambda: not blue.get(f"{ADMIN}t/stats")["publishers"], what="the producer to be sent away")
        send("c")
        client(blue, "produce", "t", "-m", "d")
        assert green.get(f"{ADMIN}t/stats")["msgInCounter"] == 2
        assert [receive() for _ in range(4)] == ["a", "b", "c", "d"]
        assert [finish(one) for one in tools] == [["a", "b", "c", "d"]] * 2
    finally:
        blue.stop()
        green.stop()
    assert blue.unannounced() + green.unannounced() == []
