"""Avro's logical types and change events in the sinks other than those for JDBC."""

import contextlib
import datetime
import json
import struct
import uuid
from decimal import Decimal

import aerospike_mock
import connector_targets_web as web
import pulsar.schema
import pytest
from connector_suite import PASSWORD, PATIENCE, Instance
from connector_targets_database import Postgres
from connector_targets_store import AerospikeMock, Cassandra, KafkaSink, MongoSink, Redis
from database_support import databases, db, on  # noqa: F401
from test_connector_records import reasons
from test_connector_stores import slow
from test_connectors import bench, plain  # noqa: F401

# ruff: noqa: F811

SECONDS, AT, SOME = 1_700_000_000, "2023-11-14 22:13:20", str(uuid.UUID(int=1))
LONG, LARGE = "0.123456789012345678", "x" * 4096


def logical(of, name, /, **more):
    return {"type": of, "logicalType": name, **more}


# For each field: its type, what is sent, what JSON has, ClickHouse's type, and what ClickHouse prints.
CASES = {
    "price": (logical("bytes", "decimal", precision=5, scale=2), Decimal("128.50"), 128.5, "Decimal(9, 1)", "128.5"),
    "big": (logical("bytes", "big-decimal"), b"\x04\x32\x32\x04", 128.5, "Float64", "128.5"),
    "uuid": (logical("string", "uuid"), SOME, SOME, "UUID", SOME),
    "day": (logical("int", "date"), 1, 1, "Date", "1970-01-02"),
    "millis": (logical("int", "time-millis"), 7, 7, "Int32", "7"),
    "micros": (logical("long", "time-micros"), 7, 7, "Int64", "7"),
    "span": (
        logical("fixed", "duration", name="D", size=12),
        struct.pack("<III", 0, 2, 3000),
        "P0M2DT3.000S",
        "String",
        "P0M2DT3.000S",
    ),
    "raw": ("bytes", b'\xc3\xa9"\1', '\xc3\xa9"\1', "String", 'é"\1'),
} | {
    f"{name}_{unit}": (logical("long", f"{kind}-{unit}"), SECONDS * factor, SECONDS * factor, "DateTime", AT)
    for name, kind in (("at", "timestamp"), ("local", "local-timestamp"))
    for unit, factor in (("millis", 10**3), ("micros", 10**6), ("nanos", 10**9))
}
AS_JSON = {name: case[2] for name, case in CASES.items()}


def send_avro(bench, *differences, topic="in"):
    fields = [{"name": name, "type": case[0]} for name, case in CASES.items()]
    schema = pulsar.schema.AvroSchema(None, {"type": "record", "name": "R", "fields": fields})
    row = {name: case[1] for name, case in CASES.items()}
    bench.send([{"content": row | other, "partition_key": "k"} for other in ({}, *differences)], topic, schema=schema)
    return schema.encode(row)


def drain(bench, configs, topic="in"):
    instance = bench.start(configs, inputs=[topic])
    instance.until(lambda: bench.backlog(topic) == 0, "an empty backlog")
    instance.stop()


def capture(bench, db, topic="db.public.t", number=LONG):
    """Publishes two rows, an update of the first that leaves a large value unchanged, and a delete of the second.

    The topic `rows` gets what a function would make of the first row's events, and `late` gets only the update.
    """
    db.sql("CREATE TABLE t (id int PRIMARY KEY, n int, a text, d numeric(38, 18), at timestamp(3))")
    db.sql("ALTER TABLE t ALTER a SET STORAGE EXTERNAL")
    db.sql(*(f"INSERT INTO t VALUES ({key}, 0, '{LARGE}', {number}, '{AT}')" for key in (1, 2)))
    consumer, configs = bench.listen(topic), db.source_configs() | {"table.include.list": "public.t"}
    bench.instances.append(Instance(bench.server, "source", db.source, configs, bench.target.folder, name="source"))
    with contextlib.closing(consumer):
        first, _ = (consumer.receive(PATIENCE * 1000) for _ in range(2))
        db.sql("UPDATE t SET n = 1 WHERE id = 1", "DELETE FROM t WHERE id = 2")
        update, _, _ = (consumer.receive(PATIENCE * 1000) for _ in range(3))
    for event in (first, update):
        row = json.dumps(json.loads(event.data())["after"]).encode()
        bench.send([{"content": row, "properties": event.properties(), "partition_key": "k"}], "rows")
    bench.send([{"content": update.data(), "properties": update.properties()}], "late")
    return topic


@on(Postgres)
def test_clickhouse_stores_values_exactly_or_not_at_all(bench, db):
    bench = bench(web.ClickHouse)
    query = bench.target.query
    query(f"CREATE TABLE typed ({', '.join(f'{name} {case[3]}' for name, case in CASES.items())}) ENGINE = Memory")
    late = {"at_millis": SECONDS * 1000 + 1}
    send_avro(bench, late, {"price": Decimal("1.25")}, {"day": -1})
    drain(bench, {"tableName": "typed"})
    send_avro(bench, late, {"price": Decimal("128.51")})
    drain(bench, {"tableName": "typed", "roundValues": True})
    assert query("SELECT * FROM typed").splitlines() == ["\t".join(case[4] for case in CASES.values())] * 4

    columns = "id Int32, a String, d Decimal(38, 18), at DateTime, is_deleted UInt8"
    query(f"CREATE TABLE t ({columns}) ENGINE = ReplacingMergeTree ORDER BY id")
    drain(bench, {"tableName": "t", "sourceTables": "t"}, capture(bench, db))
    query("OPTIMIZE TABLE t FINAL")
    assert query("SELECT * FROM t FINAL WHERE NOT is_deleted") == f"1\t{LARGE}\t{LONG}\t{AT}\t0\n"
    assert [reason.split("`")[1] for reason in reasons(bench)] == ["at_millis", "price", "day", "a"]

    query("CREATE TABLE unpacked (d Decimal(38, 18), at DateTime) ENGINE = Memory")
    drain(bench, {"tableName": "unpacked"}, "rows")
    assert query("SELECT * FROM unpacked") == f"{LONG}\t{AT}\n" * 2


def test_a_webhook_gets_decimals_as_numbers(bench):
    bench = bench(web.Webhook)
    send_avro(bench)
    drain(bench, {})
    assert [json.loads(body) for _, _, body in bench.target.requests] == [AS_JSON]


def test_redis_and_kafka_get_the_bytes_of_avro_and_aerospike_its_json(bench):
    redis, kafka, aerospike = (bench(kind) for kind in (Redis, KafkaSink, AerospikeMock))
    for one in (redis, kafka, aerospike):
        sent = send_avro(one)
        drain(one, {})
    as_hex = "return (redis.call('GET', 'k'):gsub('.', function(c) return string.format('%02x', c:byte()) end))"
    assert redis.target.call("EVAL", as_hex, 0) == [sent.hex()]
    assert [record.value() for record in kafka.target.records()] == [sent]
    assert [json.loads(bins["row"]) for bins in aerospike.target.records.values()] == [AS_JSON]


@slow
@on(Postgres)
def test_cassandra_stores_values_exactly_or_not_at_all(bench, db):
    bench, at = bench(Cassandra), datetime.datetime.fromisoformat(AT)
    columns = {
        "uuid": ("uuid PRIMARY KEY", uuid.UUID(SOME)),
        "price": ("decimal", Decimal("128.50")),
        "big": ("double", 128.5),
        "day": ("date", datetime.date(1970, 1, 2)),
        "millis": ("time", 7_000_000),
        "micros": ("time", 7000),
        "span": ("text", AS_JSON["span"]),
        "raw": ("blob", CASES["raw"][1]),
    }
    columns |= {name: ("timestamp", at) for name in CASES.keys() - columns.keys()}
    execute = bench.target.session.execute
    execute(f"CREATE TABLE shop.typed ({', '.join(f'{name} {of}' for name, (of, _) in columns.items())})")
    send_avro(bench, {"at_micros": SECONDS * 10**6 + 1})
    drain(bench, {"columnFamily": "typed"})
    expected = {name: value for name, (_, value) in columns.items()}
    assert [row._asdict() for row in execute("SELECT * FROM shop.typed")] == [expected]

    execute("CREATE TABLE shop.copy (id int PRIMARY KEY, n int, a text, d decimal, at timestamp)")
    execute("CREATE TABLE shop.unpacked (id int PRIMARY KEY, n int, a text, d text, at timestamp)")
    changes, topic = {"columnFamily": "copy", "sourceTables": "public.t"}, capture(bench, db)
    drain(bench, changes, "late")
    drain(bench, changes, topic)
    assert list(execute("SELECT id, n, a, d, at FROM shop.copy")) == [(1, 1, LARGE, Decimal(LONG), at)]
    drain(bench, {"columnFamily": "unpacked"}, "rows")
    assert list(execute("SELECT n, a FROM shop.unpacked")) == [(1, LARGE)]
    assert reasons(bench) == [
        "the column `at_micros` cannot hold the value exactly",
        "the change lacks its unchanged large values, and the row is missing",
    ]


@on(Postgres)
def test_redis_aerospike_and_influxdb_take_change_events(bench, db, monkeypatch):
    monkeypatch.setattr(aerospike_mock, "MAX_RECORD_BYTES", 2 * len(LARGE))
    redis, aerospike, influx = (bench(kind) for kind in (Redis, AerospikeMock, web.InfluxDb))
    for name in ("redis", "aerospike", "history", "timed"):
        for topic in ("late", "db.public.t"):
            redis.listen(topic, name).close()
    topic = capture(redis, db, number="19.99")

    def apply(one, name, topic, **configs):
        details = {"name": name, "inputs": [topic], "retryDetails": {"deadLetterTopic": "c-DLQ"}}
        instance = one.start({"sourceTables": "t"} | configs, **details)
        instance.until(lambda: one.backlog(topic, name) == 0, "an empty backlog")
        instance.stop()

    for one, name in ((redis, "redis"), (aerospike, "aerospike")):
        apply(one, name, "late")
        apply(one, name, topic)
    row = f'{{"id":1,"n":1,"a":"{LARGE}","d":19.990000000000000000,"at":"2023-11-14T22:13:20"}}'
    assert (redis.target.call("DBSIZE"), redis.target.call("GET", '{"id":1}')) == (["1"], [row])
    assert list(aerospike.target.records.values()) == [{"row": row.encode()}]

    apply(influx, "history", topic, measurement="history")
    apply(influx, "timed", topic, measurement="timed", timestampField="at")
    history, timed = influx.target.query("SELECT n, a, d FROM history, timed WHERE id = '1'")["series"]
    assert sorted(point[1:] for point in history["values"]) == [[0, LARGE, 19.99], [1, None, 19.99]]
    assert timed["values"] == [["2023-11-14T22:13:20Z", 0, LARGE, 19.99]]
    assert [reason.split()[-1] for reason in reasons(redis)] == ["missing"] * 2 + ["yourself"] * 3


@pytest.mark.parametrize("kind", [Redis, AerospikeMock])
def test_a_partial_update_is_written_also_where_an_unchanged_value_is_null(bench, kind):
    def change(row, kept=None, **properties):
        properties |= {"hulse.exact": f'{{"{kept}":[0,true]}}'} if kept else {}
        return {"content": json.dumps(row).encode(), "partition_key": "k", "properties": properties}

    bench, superseded = bench(kind), change({"a": "next"}, "b", **{"hulse.superseded": "true"})
    bench.send([change({"a": "old", "b": None}), superseded, change({"a": "new"}, "b"), change({"b": None}, "a")])
    drain(bench, {"sourceTables": "t"})
    rows = bench.target.call("GET", "k") if kind is Redis else [bins["row"] for bins in bench.target.records.values()]
    assert [json.loads(row) for row in rows] == [{"a": "new", "b": None}]
    assert [json.loads(letter.data()) for letter in bench.dead_letters()] == [{"a": "new"}]


def test_influxdb_takes_the_unit_of_a_time_from_its_type(bench):
    bench = bench(web.InfluxDb)
    send_avro(bench)
    drain(bench, {"timestampField": "at_millis"})
    series = bench.target.query("SELECT * FROM m")["series"][0]
    expected = AS_JSON | {"time": "2023-11-14T22:13:20Z"}
    del expected["at_millis"]
    assert dict(zip(series["columns"], series["values"][0], strict=True)) == expected


@pytest.mark.parametrize("is_batched", [True, False])
def test_influxdb_keeps_all_points_of_one_time(bench, is_batched):
    bench = bench(web.InfluxDb)
    points = [{"content": b'{"n":%d}' % n, "event_timestamp": SECONDS * 1000} for n in range(3000)]
    batches = {"batching_max_messages": 3000, "batching_max_publish_delay_ms": 60_000, "max_pending_messages": 5000}
    bench.send(points, batching_enabled=is_batched, **batches)
    drain(bench, {"batchSize": 1000})
    assert bench.target.query("SELECT count(n) FROM m")["series"][0]["values"][0][1] == 3000


@slow
@on(Postgres)
def test_the_search_sink_keeps_values_and_retries_no_document_for_ever(bench, db):
    bench = bench(type("Small", (web.OpenSearch,), {"settings": {"indexing_pressure.memory.limit": "100kb"}}))
    call, documents = bench.target.call, bench.target.documents
    send_avro(bench)
    drain(bench, {})
    assert documents("rows") == {"k": AS_JSON | {"raw": "w6kiAQ=="}}

    changes = {"indexName": "copy", "sourceTables": "public.t"}
    topic = capture(bench, db)
    drain(bench, changes, "late")
    drain(bench, changes, topic)
    assert documents("copy") == {"1": {"id": 1, "n": 1, "a": LARGE, "d": LONG, "at": "2023-11-14T22:13:20"}}
    drain(bench, {"indexName": "unpacked"}, "rows")
    assert [(row["n"], row["a"]) for row in documents("unpacked").values()] == [(1, LARGE)]

    processors = [{"fail": {"if": "ctx.n == 1", "message": "no"}}, {"script": {"source": "ctx.n = 4 / ctx.n"}}]
    processors += [{"json": {"field": "j"}}, {"dissect": {"field": "d", "pattern": "%{x}-%{y}"}}]
    call("PUT", "/_ingest/pipeline/p", {"processors": processors})
    call("PUT", "/piped", {"settings": {"default_pipeline": "p"}})
    rows = [{"n": 2, "j": "1", "d": "a-b"} | other for other in ({"n": 1}, {"n": 0}, {"j": "{"}, {"d": "a"}, {})]
    bench.send(plain(*[json.dumps(row).encode() for row in rows]), "piped")
    drain(bench, {"indexName": "piped"}, "piped")

    call("PUT", "/_index_template/stream", {"index_patterns": ["stream"], "data_stream": {}})
    bench.send([{"content": row, "partition_key": "k"} for row in [b"{}"] + [b'{"@timestamp":1}'] * 2], "stream")
    drain(bench, {"indexName": "stream"}, "stream")
    again = bench.start({"indexName": "stream", "malformedDocAction": "IGNORE"}, name="again", inputs=["stream"])
    again.until(lambda: again.count("processed") == 3, "the repeated delivery")

    bench.send(plain(*[b'{"a":"%s"}' % (b"x" * size) for size in [20_000] * 8 + [200_000]]), "large")
    drain(bench, {"indexName": "large", "bulkEnabled": True}, "large")
    assert [len(documents(index)) for index in ("piped", "stream", "large")] == [1, 2, 8]
    found = reasons(bench)
    assert len(found) == 7 and "missing" in found[0] and "429" in found[-1], found


@slow
def test_the_search_sink_writes_times_as_the_mapping_reads_them(bench):
    bench = bench(web.OpenSearch)
    call, times = bench.target.call, ["day", *(name for name, case in CASES.items() if case[4] == AT)]
    dates = {"properties": {name: {"type": "date"} for name in times}}
    seconds = {"properties": {name: {"type": "date", "format": "epoch_second"} for name in times}}
    dynamic = {"dynamic_templates": [{name: {"match": name, "mapping": {"type": "date"}}} for name in times]}
    call("PUT", "/existing", {"mappings": dates})
    templates = {"future": dates, "seconds": seconds, "dynamic": dynamic}
    for index, mappings in templates.items():
        call("PUT", f"/_index_template/{index}", {"index_patterns": [index], "template": {"mappings": mappings}})
    for index in ("existing", *templates):
        send_avro(bench, topic=index)
        drain(bench, {"indexName": index, "createIndexIfNeeded": False}, index)
        call("POST", f"/{index}/_refresh")
        search = {"docvalue_fields": [{"field": name, "format": "epoch_millis"} for name in times]}
        (hit,) = call("POST", f"/{index}/_search", search)["hits"]["hits"]
        assert hit["fields"] == {name: [f"{SECONDS}000"] for name in times} | {"day": ["86400000"]}, index
        assert hit["_source"]["micros"] == 7


@slow
def test_kinesis_gets_the_bytes_of_avro(bench):
    bench = bench(web.KinesisSink)
    sent = send_avro(bench)
    drain(bench, {})
    assert bench.target.payloads() == [sent]


@slow
@on(Postgres)
def test_mongo_keeps_values_and_appends_to_a_time_series(bench, db):
    from bson import Decimal128

    bench, at, price = bench(MongoSink), datetime.datetime.fromisoformat(AT), Decimal128("128.50")
    shop = bench.target.client.shop
    expected = AS_JSON | {"_id": "k", "price": price, "big": price, "raw": CASES["raw"][1]}
    send_avro(bench)
    drain(bench, {"collection": "typed"})
    assert list(shop.typed.find()) == [expected]

    shop.create_collection("series", timeseries={"timeField": "at_micros"})
    send_avro(bench, {"at_micros": 1})
    drain(bench, {"collection": "series"})
    assert list(shop.series.find()) == [expected | {"at_micros": at}]

    changes = {"collection": "copy", "sourceTables": "public.t"}
    topic = capture(bench, db)
    drain(bench, changes, "late")
    drain(bench, changes, topic)
    assert list(shop.copy.find()) == [{"_id": 1, "id": 1, "n": 1, "a": LARGE, "d": Decimal128(LONG), "at": at}]
    drain(bench, {"collection": "unpacked"}, "rows")
    assert [(row["n"], row["a"]) for row in shop.unpacked.find()] == [(1, LARGE)]
    assert ["missing" in reason for reason in reasons(bench)] == [False, True]

    whole = bench.start({"collection": "events"}, name="whole", inputs=[topic])
    whole.until(lambda: bench.backlog(topic, "whole") == 0, "an empty backlog")
    assert [event["op"] for event in shop.events.find()] == ["u"]


def test_the_schema_and_not_the_first_value_makes_a_field_a_float(bench):
    class Reading(pulsar.schema.Record):
        degrees = pulsar.schema.Double()
        n = pulsar.schema.Long()

    class AsWritten(pulsar.schema.JsonSchema):
        def encode(self, text):
            return text

    influx, search = bench(web.InfluxDb), bench(web.Webhook)
    readings = [{"content": b'{"degrees":%s,"n":1}' % number} for number in (b"20", b"20.5")]
    influx.send(readings, schema=AsWritten(Reading))
    drain(influx, {})
    assert [point[1] for point in influx.target.query("SELECT degrees FROM m")["series"][0]["values"]] == [20, 20.5]

    # The request is enough to tell what a search server would map.
    search.send(readings, "documents", schema=AsWritten(Reading))
    search.target.connector = "elastic_search"
    search.target.configs = lambda: {"elasticSearchUrl": f"http://127.0.0.1:{search.target.port}", "token": PASSWORD}
    _, _, body = search.start(inputs=["documents"]).until(lambda: search.target.requests, "a request")[0]
    assert body.splitlines()[1] == b'{"degrees":20.0,"n":1}'


def event(table, operation, columns=(("id", "int(32)"), ("v", "text")), **row):
    types = {"version": 1, "envelope": "debezium", "schema": "s", "table": table, "key": ["id"], "columns": columns}
    envelope = {"source": {}, "op": operation, "before" if operation == "d" else "after": row}
    return {"content": json.dumps(envelope).encode(), "properties": {"hulse.types": json.dumps(types)}}


@pytest.mark.parametrize(
    "kind", [Redis, AerospikeMock, *(pytest.param(kind, marks=slow) for kind in (MongoSink, web.OpenSearch))]
)
def test_rows_of_two_tables_with_one_key_do_not_replace_each_other(bench, kind):
    bench = bench(kind)
    target = bench.target
    rows = {
        Redis: lambda: map(json.loads, target.call("MGET", *target.call("KEYS", "*"))),
        AerospikeMock: lambda: (json.loads(bins["row"]) for bins in target.records.values()),
        MongoSink: lambda: target.client.shop.both.find(),
        web.OpenSearch: lambda: target.documents("both").values(),
    }[kind]
    place = {MongoSink: {"collection": "both"}, web.OpenSearch: {"indexName": "both"}}.get(kind, {})

    def apply(*events, **configs):
        bench.send(events)
        drain(bench, {"sourceTables": "a,b"} | place | configs)
        return "".join(sorted(row["v"] for row in rows()))

    assert apply(event("a", "c", id=1, v="A"), event("b", "c", id=1, v="x"), event("b", "c", id=2, v="B")) == "AB"
    assert len(bench.dead_letters()) == 1
    moved = [event("b", "d", id=2), event("a", "c", id=2, v="C")]
    assert apply(event("b", "u", id=1, v="x"), event("b", "d", id=1), *moved) == "AC"
    assert apply(event("a", "c", id=3, v="D"), event("b", "c", id=3, v="E"), keyCollisions="QUALIFY") == "ACDE"


def test_a_target_that_forbids_reads_is_written_unless_the_check_is_asked_for(bench):
    bench = bench(Redis)
    bench.target.call("ACL", "SETUSER", "default", "-mget")
    bench.send([event("a", "c", id=1, v="A")])
    strict = bench.start({"sourceTables": "a,b", "keyCollisions": "CHECK"})
    strict.until(lambda: "mget" in strict.error(), "the reason")
    strict.kill()
    drain(bench, {"sourceTables": "a,b"})
    assert bench.target.call("GET", '{"id":1}') == ['{"id":1,"v":"A"}']


def send_declared(bench):
    inner = {"type": "record", "name": "I", "fields": [{"name": "all", "type": {"type": "array", "items": "long"}}]}
    types = {"small": "int", "large": "long", "ratio": "double", "note": "string", "inner": inner}
    fields = [{"name": name, "type": of} for name, of in types.items()]
    schema = pulsar.schema.AvroSchema(None, {"type": "record", "name": "R", "fields": fields})
    row = {"small": 1, "large": 1, "ratio": 1, "inner": {"all": [1]}}
    notes = ("2026-01-01", "soon")
    bench.send([{"content": row | {"note": note}, "partition_key": note} for note in notes], schema=schema)
    columns = [["id", "int(32)"], ["count", "int(64)"], ["price", "decimal"]]
    bench.send([event("t", "c", columns, id=1, count=1, price=20)])


@slow
def test_the_schema_decides_the_width_of_an_integer_in_mongo(bench):
    bench = bench(MongoSink)
    send_declared(bench)
    drain(bench, {"collection": "widths", "sourceTables": "t"})
    count, names = bench.target.client.shop.widths.count_documents, ("small", "large", "inner.all", "id", "count")
    assert [count({name: {"$type": "long"}}) for name in names] == [0, 2, 2, 0, 1]


@slow
def test_the_schema_decides_the_mapping_of_a_new_field(bench):
    bench = bench(web.OpenSearch)
    send_declared(bench)
    drain(bench, {"indexName": "new", "createIndexIfNeeded": False, "sourceTables": "t"})
    fields = bench.target.call("GET", "/new/_mapping")["new"]["mappings"]["properties"]
    assert [fields[name]["type"] for name in ("note", "ratio", "price")] == ["text", "double", "double"]
    assert (len(bench.target.documents("new")), reasons(bench)) == (3, [])
