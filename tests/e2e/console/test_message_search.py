"""Searching a topic, and replaying dead letters, with `hulse admin messages`."""

import concurrent.futures
import contextlib
import datetime
import json
import subprocess
import time

import pulsar
import pytest
import rocketmq_support as rocketmq
from console_support import TOPICS, EncodedOrders, admin, refusal
from hulse import free_port, until
from kafka_support import consume, kafka, produce
from test_authentication import client

assert kafka  # A fixture.


def test_a_search_finds_each_match_once(kafka):
    server = kafka(maxMessageSize=100_000)
    server.create_topic("t", 2)
    producer = server.producer(compression_type="gzip")
    for index in range(2):
        values = (json.dumps({"n": n, "items": [{"name": f"Äpfel {n % 100}"}]}) for n in range(index, 500, 2))
        produce(producer, "t", values, partition=index, key=f"key-{index}", headers={"side": f"side-{index}"})
    later = int(time.time()) + 1
    until(lambda: time.time() > later + 0.1)
    with contextlib.closing(client(server)) as app:
        chunks = app.create_producer("t-partition-1", chunking_enabled=True)
        chunks.send(b"large" + b"x" * 250_000 + "Größe".encode())
    stamp = f"{datetime.datetime.fromtimestamp(later, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"

    def found(conditions):
        messages = admin(server, f"messages search t -n 1000 {conditions}")
        return sorted(-1 if one["value"].startswith("large") else json.loads(one["value"])["n"] for one in messages)

    for conditions, expected in (
        ("--key key-1", range(1, 500, 2)),
        ("--key key", []),
        ("--text SIDE-0", range(0, 500, 2)),
        ("--text GRÖ", [-1]),
        ("--text '.*'", []),
        ("--field n=42", [42]),
        ("--field n=42 --key key-1", []),
        ("--field side=side-1", range(1, 500, 2)),
        ("--field 'items.name=Äpfel 7'", range(7, 500, 100)),
        (f"--since {stamp}", [-1]),
        (f"--before {stamp}", range(500)),
    ):
        assert found(conditions) == list(expected), conditions
    assert len(admin(server, "messages search t -n 3")) == 3
    assert "NAME=VALUE" in refusal(server, "messages search t --field n")
    assert server.get(f"{TOPICS}/t/subscriptions") == []
    assert server.get("/admin/v2/audit/messages?filter=/search")["lines"]


def test_a_search_crosses_ledgers_and_reads_a_compacted_topic(server):
    assert server.call("PUT", f"{TOPICS}/t/subscription/keep")[0] == 204
    for _ in range(2):
        with contextlib.closing(client(server)) as app:
            producer = app.create_producer("t")
            for number in range(400):
                producer.send_async(b"x", lambda *_: None, partition_key=str(number % 10))
            producer.flush()
        assert server.call("PUT", f"{TOPICS}/t/unload")[0] == 204

    def offsets(conditions):
        return [one["offset"] for one in admin(server, f"messages search t -n 1000 {conditions}")]

    assert offsets("--text x") == list(range(800))
    assert offsets("--key 6") == list(range(6, 800, 10))
    admin(server, "topics compact t")
    until(lambda: server.get(f"{TOPICS}/t/compaction")["status"] == "SUCCESS")
    assert offsets("--key 6")[-1] == 796


def test_the_list_of_messages_begins_in_the_compacted_ledger(server):
    def publish(keys):
        with contextlib.closing(client(server)) as app:
            producer = app.create_producer("t")
            sent = [producer.send(b"x", partition_key=key) for key in keys]
        return [f"{one.ledger_id()}:{one.entry_id()}" for one in sent]

    def listed(query=""):
        return [one["id"] for one in server.get(f"{TOPICS}/t/entryIds?{query}")["ids"]]

    _, *kept = publish("abac")
    admin(server, "topics compact t")
    until(lambda: server.get(f"{TOPICS}/t/compaction")["status"] == "SUCCESS")
    assert server.call("PUT", f"{TOPICS}/t/unload")[0] == 204
    until(lambda: server.get(f"{TOPICS}/t/internalStats")["numberOfEntries"] == 0)
    assert listed() == listed("since=1") == kept[::-1]
    assert server.get(f"{TOPICS}/t/stats")["compactedStorageSize"] > 0
    entries = server.get(f"{TOPICS}/t/entries?upTo={kept[-1]}")["entries"]
    assert [one["metadata"]["partition-key"] for one in entries] == ["c", "a", "b"]

    kept += publish("d")
    assert (listed("limit=2"), listed(f"upTo={kept[1]}")) == (kept[:1:-1], kept[1::-1])
    assert (listed("order=oldest"), listed(f"order=oldest&after={kept[1]}")) == (kept, kept[2:])
    assert (listed("order=oldest&offset=2&limit=1"), listed("before=1")) == (kept[1:2], [])


def test_a_search_follows_a_topic_that_is_unloaded(server):
    assert server.call("PUT", f"{TOPICS}/t/subscription/keep")[0] == 204
    for text in ("hay", "hay", "straw"):
        assert (
            server.call("POST", "/topics/persistent/public/default/t", {"messages": [{"payload": text}] * 900})[0]
            == 200
        )

    def unload():
        for _ in range(10):
            server.get(f"{TOPICS}/t/search?limit=1")
            assert server.call("PUT", f"{TOPICS}/t/unload")[0] == 204

    with concurrent.futures.ThreadPoolExecutor() as pool:
        unloading = pool.submit(unload)
        while not unloading.done():
            assert server.get(f"{TOPICS}/t/search?text=needle")["messages"] == []
        unloading.result()


def test_the_tools_take_names_with_slashes(server):
    admin(server, "topics create-subscription plant/1 -s s")
    admin(server, "topics create public/default/plant/1/temperature")
    for line in ("produce plant/1 -m on", "read plant/1 -m earliest", "consume public/default/plant/1 -s s"):
        command = [server.binary, "client", "--url", server.url, *line.split()]
        assert line.startswith("produce") != ("content:on" in subprocess.check_output(command, text=True, timeout=120))
    assert sorted(name.split("/")[-1] for name in server.get(TOPICS)) == ["plant%2F1", "plant%2F1%2Ftemperature"]
    assert "cannot parse topic" in refusal(server, "topics delete -r plant/.*")


def test_a_replay_empties_the_subscription_of_a_sink_and_creates_no_mistyped_one(server):
    admin(server, "topics create-subscription plant/1 -s s")
    admin(server, "topics create-subscription dead -s dead-letters")
    assert (
        server.call(
            "POST",
            "/topics/persistent/public/default/dead",
            {"messages": [{"payload": "x"}], "valueSchema": '{"type":"BYTES"}'},
        )[0]
        == 200
    )
    assert "has no subscription `deadletters`" in refusal(
        server, "messages replay dead --all --to plant/1 -s deadletters"
    )
    assert admin(server, "messages replay dead --all --to plant/1")["message"] == "Replayed: 1"
    for topic, backlogs in (("dead", {"dead-letters": 0}), ("plant/1", {"s": 1})):
        subscriptions = admin(server, f"topics stats {topic}")["subscriptions"]
        assert {name: one["msgBacklog"] for name, one in subscriptions.items()} == backlogs


def test_a_search_leaves_no_mark_that_keeps_an_inactive_topic(server):
    with contextlib.closing(client(server)) as app:
        app.create_producer("t").send(b"x")
    before = server.get(f"{TOPICS}/t/internal-info").get("properties")
    assert len(admin(server, "messages search t")) == len(admin(server, "messages dead-letters t")) == 1
    assert server.get(f"{TOPICS}/t/internal-info").get("properties") == before


def test_dead_letters_are_replayed_once_with_their_schema(server):
    with contextlib.closing(client(server)) as app:
        policy = pulsar.ConsumerDeadLetterPolicy(max_redeliver_count=1, dead_letter_topic="dead")
        shared = {"consumer_type": pulsar.ConsumerType.Shared, "negative_ack_redelivery_delay_ms": 100}
        consumer = app.subscribe("orders", "s", schema=EncodedOrders(), dead_letter_policy=policy, **shared)
        producer = app.create_producer("orders", schema=EncodedOrders())
        for number in range(3):
            producer.send(bytes([2 * number, 0, 0]), {"n": str(number)}, f"key-{number}", ordering_key="order")
        for _ in range(6):
            consumer.negative_acknowledge(consumer.receive(30_000))
        until(lambda: server.get(f"{TOPICS}/orders/stats")["subscriptions"]["s"]["msgBacklog"] == 0)
        letters = admin(server, "messages dead-letters dead")
        assert sorted(json.loads(one["value"])["id"] for one in letters) == [0, 1, 2]
        assert {one["origin"] for one in letters} == {"persistent://public/default/orders"}
        assert server.get(f"{TOPICS}/dead/subscriptions") == []

        assert server.call("PUT", f"{TOPICS}/untyped")[0] == 204
        assert "does not have the letter's schema" in refusal(server, "messages replay dead --all --to untyped")
        admin(server, f"messages replay dead -m {letters[1]['id']}")
        copy = consumer.receive(30_000)
        assert (copy.partition_key(), copy.properties()) == (letters[1]["key"], letters[1]["properties"])
        assert (copy.ordering_key(), copy.schema_version()) == ("order", "\0" * 8)
    server.kill9()
    server.start()
    assert admin(server, "messages dead-letters dead") == letters[::2]
    assert "is waiting" in refusal(server, f"messages replay dead -m {letters[1]['id']}")
    assert [admin(server, "messages replay dead --all")["message"] for _ in range(2)] == ["Replayed: 2", "Replayed: 0"]
    assert server.get(f"{TOPICS}/orders/stats")["msgInCounter"] == 2


@pytest.mark.parametrize("entry_format", ["pulsar", "kafka"])
def test_a_letter_that_cannot_be_replayed_stays_and_holds_up_no_other(kafka, entry_format):
    server = kafka(entryFormat=entry_format)
    server.create_topic("events", 3)
    server.create_topic("dead")
    producer = server.producer(linger_ms=1000)
    for origin in ("persistent://pulsar/system/t", "missing", "__change_events"):
        produce(producer, "dead", [b"stays"], headers={"REAL_TOPIC": origin})
    headers = [
        ("__connect.errors.topic", b"events"),
        ("__connect.errors.partition", b"2"),
        ("raw", b"\xff"),
        ("no", None),
    ]
    produce(producer, "dead", [b"a", None, b""], key=b"\xfe", headers=headers)

    assert "not replayed: 3" in (said := refusal(server, "messages replay dead --all")) and "another tenant" in said
    assert [one["value"] for one in admin(server, "messages dead-letters dead")] == ["stays"] * 3
    with contextlib.closing(server.consumer("g", group_protocol="consumer")) as consumer:
        consumer.subscribe(["events"])
        copies = [(one.value(), one.partition(), one.key(), one.headers()) for one in consume(consumer, 3)]
    assert copies == [(value, 2, b"\xfe", headers) for value in (b"a", None, b"")]
    assert admin(server, "messages replay dead --all --to events")["message"] == "Replayed: 3"


def test_a_rocketmq_group_gets_its_dead_letter_with_new_attempts(configured):
    port = free_port()
    server = configured(rocketmqListeners=f"rocketmq://127.0.0.1:{port}")
    with contextlib.closing(rocketmq.Client(port)) as app:
        rocketmq.succeeded(app.send("T", b"again"))
        # A client creates its retry topic when it starts.
        assert server.call("PUT", "/admin/v2/persistent/rocketmq/default/%25RETRY%25g")[0] == 204
        app.must(
            rocketmq.SEND_BACK, offset=app.receive("T", 1)[0].physical_offset, group="g", originTopic="T", delayLevel=-1
        )
        admin(server, "messages replay rocketmq/default/%DLQ%g --all")
        assert [(one.body, one.reconsume_times) for one in app.receive("%RETRY%g", 1)] == [(b"again", 0)]
