"""Records that a connector could lose or garble without an error."""

import base64
import codecs
import contextlib
import json
import math
import struct
import threading

import connector_targets_web as web
import pytest
import wire
from connector_suite import ADMIN, PASSWORD, PATIENCE, Bench
from connector_targets_database import PostgresSink
from connector_targets_local import Directory
from connector_targets_store import Redis
from hulse import until
from test_connector_api import Connectors, with_hulse_io  # noqa: F401
from test_connectors import bench, plain, posted, receive  # noqa: F401
from wire import field

# ruff: noqa: F811

KEY_VALUE = 15
# Fields of a message's metadata.
KEY, EVENT_TIME, SCHEMA_VERSION, KEY_IS_BASE64 = 6, 12, 16, 17


def joined(*parts):
    return b"".join(struct.pack(">i", len(part)) + part for part in parts)


def send_pairs(bench, pairs, encoding="INLINE", topic="in", more=b""):
    """Publishes key-value pairs of JSON as plain bytes, which the Python client cannot do."""
    schema = field(1, "KeyValue") + field(3, joined(b"", b"")) + field(4, KEY_VALUE)
    schema += field(5, field(1, "kv.encoding.type") + field(2, encoding))
    with contextlib.closing(wire.Connection(bench.server.port, PATIENCE)) as connection:
        name = field(1, f"persistent://public/default/{topic}")
        connection.command(wire.PRODUCER, name + field(2, 1) + field(3, 1) + field(7, schema))
        more += field(SCHEMA_VERSION, connection.read()[1][4])
        for sequence, pair in enumerate(pairs):
            key, value = (json.dumps(part).encode() for part in pair)
            separated = value, field(KEY, base64.b64encode(key)) + field(KEY_IS_BASE64, 1)
            payload, own = separated if encoding == "SEPARATED" else (joined(key, value), b"")
            assert wire.send(connection, payload, sequence=sequence, more=more + own)[0] == wire.SEND_RECEIPT


def reasons(bench):
    return [letter.properties()["DEAD_LETTER_REASON"] for letter in bench.dead_letters()]


@pytest.mark.parametrize(("target", "encoding"), [(PostgresSink, "SEPARATED"), (web.ClickHouse, "INLINE")])
def test_a_table_gets_the_fields_of_a_pair_in_any_case_and_no_envelope(bench, target, encoding):
    bench = bench(target)
    envelope = {"before": None, "after": {"id": "a", "n": 2}, "op": "u"}
    send_pairs(bench, [({"id": "a"}, {"n": 1}), ({"ID": "b"}, {"N": 3}), ({"id": "a"}, envelope)], encoding)
    bench.start()
    bench.settle()
    assert bench.target.read() == {"a": 1, "b": 3}
    assert ["out of its envelope" in reason for reason in reasons(bench)] == [True]


def test_redis_gets_the_key_and_the_value_of_a_pair_in_both_encodings(bench):
    bench = bench(Redis)
    send_pairs(bench, [(1, 2)], "INLINE")
    send_pairs(bench, [(3, 4)], "SEPARATED", "other")
    instance = bench.start(inputs=["in", "other"])
    instance.until(lambda: bench.backlog() == bench.backlog("other") == 0, "empty backlogs")
    assert bench.target.call("MGET", 1, 3) == ["2", "4"]


def test_doubles_keep_every_bit(bench):
    bench, doubles = bench(PostgresSink), [math.sqrt(n) for n in range(200)]
    bench.target.sql("CREATE TABLE doubles (d double precision)")
    bench.send(plain(*[json.dumps({"d": double}).encode() for double in doubles]))
    bench.start({"tableName": "doubles", "insertMode": "INSERT"})
    bench.settle()
    assert bench.target.sql("SELECT d FROM doubles ORDER BY d") == [(double,) for double in doubles]


def test_clickhouse_gets_no_number_that_it_would_cut_and_goes_on_after_an_unknown_word(bench):
    bench = bench(web.ClickHouse)
    columns = "u Nullable(UInt8), a Array(Int8), at DateTime, e Enum8('a' = 1), d Int8 DEFAULT 0"
    bench.target.query(f"CREATE TABLE odd ({columns}) ENGINE = Memory")
    good = {"u": 255, "a": [-128], "at": 1_700_000_000, "e": "a", "d": None}
    rows = [{"u": 256}, {"u": "256"}, {"a": [1, 128]}, {"at": 1_700_000_000_000}, {"e": "z"}]
    rows += [good | {"at": None}, good]
    bench.send(plain(*[json.dumps(row).encode() for row in rows]))
    bench.start({"tableName": "odd"})
    bench.settle()
    assert bench.target.query("SELECT * FROM odd") == "255\t[-128]\t2023-11-14 22:13:20\ta\t0\n"
    assert sorted(letter.data() for letter in bench.dead_letters()) == sorted(
        json.dumps(row).encode() for row in rows[:-1]
    )


def test_influxdb_keeps_the_points_of_partitions_and_of_keys_apart(bench):
    bench = bench(web.InfluxDb)
    assert bench.server.call("PUT", f"{ADMIN}parts/partitions", 4)[0] == 204
    topics = [f"parts-partition-{index}" for index in range(4)]
    for topic in topics:
        points = [({"id": "a"}, {"n": n}) for n in range(10)]
        send_pairs(bench, points, topic=topic, more=field(EVENT_TIME, 1_700_000_000_000))
    instance = bench.start(inputs=["parts"])
    instance.until(lambda: not any(bench.backlog(topic) for topic in topics), "empty backlogs")
    assert bench.target.query("SELECT count(n) FROM m WHERE id = 'a'")["series"][0]["values"][0][1] == 40


@pytest.fixture
def quick_failover(configured, tmp_path):
    with Bench(configured(activeConsumerFailoverDelayTimeMillis=0), web.Webhook(tmp_path / "target")) as bench:
        yield bench


def test_an_instance_that_becomes_active_again_does_not_write_what_it_held_before(quick_failover):
    """The other process is the same instance on a second worker."""
    bench, ordered = quick_failover, {"source": {"subscriptionType": "FAILOVER"}}
    contents, is_held, release = [b"%d" % n for n in range(50)], threading.Event(), threading.Event()

    def answer(headers, _):
        if headers["Instance"] == "slow" and len(bench.target.requests) >= 20 and not release.is_set():
            is_held.set()
            release.wait(PATIENCE)
            return 503
        return 204

    def consumers():
        return len(bench.server.get(f"{ADMIN}in/stats")["subscriptions"]["c"]["consumers"])

    # The slow instance holds messages at the target, in its next batch and in its receiver queue.
    bench.target.answer = answer
    bench.send(plain(*contents[:-1]), batching_enabled=False)
    bench.start({"headers": {"Instance": "slow"}}, **ordered)
    assert is_held.wait(PATIENCE)
    other = bench.start(**ordered)
    bench.send(plain(contents[-1]))
    bench.settle()
    other.stop()
    bench.instances.remove(other)
    until(lambda: consumers() == 1, PATIENCE, "one consumer")
    bench.send(plain(b"last"))
    release.set()
    bench.settle()
    assert posted(bench)[-3:] == [*contents[-2:], b"last"]


def test_a_partition_stays_with_its_instance_so_that_no_late_batch_overwrites_newer_values(quick_failover):
    bench, ordered = quick_failover, {"source": {"subscriptionType": "FAILOVER"}, "parallelism": 2, "inputs": ["parts"]}
    assert bench.server.call("PUT", f"{ADMIN}parts/partitions", 2)[0] == 204
    topics = [f"parts-partition-{index}" for index in range(3)]
    written, is_held, release = [], threading.Event(), threading.Event()

    def answer(headers, body):
        if headers["Instance"] == "slow" and not is_held.is_set():
            is_held.set()
            release.wait(PATIENCE)
        written.append((headers["Instance"], *base64.b64decode(json.loads(body)).decode().split()))
        return 204

    def consumers(topic):
        return bench.server.get(f"{ADMIN}{topic}/stats")["subscriptions"].get("c", {}).get("consumers", [])

    bench.target.answer = answer
    for topic in topics[:2]:
        bench.send(plain(f"{topic} old".encode(), f"{topic} new".encode()), topic, batching_enabled=False)
    bench.start({"headers": {"Instance": "slow"}}, instance_id=1, **ordered)
    assert is_held.wait(PATIENCE)
    other = bench.start({"headers": {"Instance": "quick"}}, **ordered)
    assert [len(consumers(topic)) for topic in topics[:2]] == [1, 1]
    other.until(lambda: len(written) == 2, "its own partition")
    release.set()
    assert bench.server.call("POST", f"{ADMIN}parts/partitions", 3)[0] == 204
    bench.send(plain(f"{topics[2]} old".encode(), f"{topics[2]} new".encode()), topics[2])
    other.until(lambda: len(written) == 6, "all messages")
    found = [[(instance, value) for instance, name, value in written if name == topic] for topic in topics]
    owners = [writes[0][0] for writes in found]
    assert found == [[(owner, "old"), (owner, "new")] for owner in owners]
    assert owners[0] == owners[2] != owners[1]


def test_a_topic_that_appears_while_a_sink_is_stopped_is_read_from_its_first_message(bench, tmp_path):
    bench = bench(web.Webhook)
    sinks = Connectors("sinks", bench.server, tmp_path)
    bench.send(plain(b"before"), "in-a")
    own = ["--subs-name", "c", "--sink-type", "http", "--sink-config", json.dumps(bench.target.configs())]
    sinks.run("create", "--name", "c", "--topics-pattern", "persistent://public/default/in-.", *own)
    sinks.run("stop", "--name", "c")
    bench.send(plain(b"new"), "in-b")
    bench.send(plain(b"after"), "in-a")
    sinks.run("start", "--name", "c")
    sinks.status_when("c", lambda status: status["numWrittenToSink"])
    # A stop is asynchronous, so the count may be that of the former process, which has not subscribed to the new topic.
    until(lambda: b"new" in posted(bench), PATIENCE, "the message of the new topic")
    until(lambda: bench.backlog("in-a") == bench.backlog("in-b") == 0, PATIENCE, "empty backlogs")
    assert sorted(posted(bench)) == [b"after", b"new"]


def test_a_topic_that_is_created_again_is_decoded_with_its_new_schema(bench):
    bench = bench(web.Webhook)
    bench.start()
    send_pairs(bench, [(1, 2)], "INLINE")
    bench.settle()
    assert bench.server.call("DELETE", f"{ADMIN}in?force=true")[0] == 204
    until(lambda: bench.server.call("GET", f"{ADMIN}in/subscriptions")[1] == '["c"]', PATIENCE, "a new subscription")
    send_pairs(bench, [(1, 2)], "SEPARATED")
    bench.settle()
    assert [json.loads(body) for _, _, body in bench.target.requests] == [{"key": "MQ==", "value": "Mg=="}] * 2


def test_a_config_file_is_not_quoted_and_not_garbled(server, tmp_path):
    sinks, file = Connectors("sinks", server, tmp_path), tmp_path / "sink.yaml"
    for content, expected in [(f"password: {PASSWORD}\nb: [".encode(), "line 2"), (b"password: \xe9", "UTF-8")]:
        file.write_bytes(content)
        error = sinks.refused("create", "--sink-config-file", file)
        assert expected in error and PASSWORD not in error


def test_a_byte_order_mark_is_no_part_of_a_line_and_utf_16_is_left_alone(bench):
    bench = bench(Directory)
    consumer = bench.listen("out")
    bench.target.put("a", "上\r\n".encode("utf-16"))
    bench.target.put("b", codecs.BOM_UTF8 + b"1\r\n2\r\n")
    instance = bench.start()
    assert [message.data() for message in receive(consumer, 2)] == [b"1", b"2"]
    assert "UTF-16" in instance.until(lambda: instance.exceptions, "a warning")[0]
    assert (bench.target.path / "a").exists()


def test_a_line_ends_with_cr_or_lf_or_both(bench):
    # The first CRLF lies across the end of the reader's buffer.
    bench, first = bench(Directory), b"x" * 8191
    consumer = bench.listen("out")
    bench.target.put("a", first + b"\r\n1\r\r2\n3\r")
    bench.start()
    for line in (first, b"1", b"", b"2", b"3"):
        assert receive(consumer, 1)[0].data() == line
