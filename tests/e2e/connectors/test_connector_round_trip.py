"""Values arrive unchanged from a database or from Avro in a table. `change_data_run.py` has the long round trip."""

import base64
import datetime
import decimal
import json
import random
import struct
import uuid

import psycopg
import pulsar.schema
import pytest
from connector_suite import Instance, assert_same
from connector_targets_database import Mariadb, Postgres
from database_support import ALL, DatabaseBench, bench, databases, db, on  # noqa: F401
from hulse import until
from lake import Files
from round_trip import RoundTrip
from runtimes_support import SETTINGS, Function
from sql_support import SqlServer
from test_connector_change_data import MAXWELL, Changes
from test_connector_databases import reasons, record
from test_connector_typed_sinks import event
from wasm_support import PASS_THROUGH

# ruff: noqa: F811


@on(*ALL)
@pytest.mark.parametrize("envelope", ["debezium", "maxwell"])
def test_the_copies_of_a_table_with_every_type_equal_it(bench, db, envelope):
    RoundTrip(bench, envelope, seed=1).run(70)


@on(*ALL)
def test_each_logical_type_of_avro_is_read_back(bench, db):
    def logical(of, name, /, **more):
        return {"type": of, "logicalType": name, **more}

    is_postgres, price, some = isinstance(db, Postgres), decimal.Decimal("128.50"), uuid.UUID(int=1)
    money, at = logical("bytes", "decimal", precision=5, scale=2), datetime.datetime(1969, 12, 31, 23, 59, 59, 999000)
    instant = at.replace(tzinfo=datetime.UTC) if is_postgres else at
    second = datetime.time(0, 0, 1) if is_postgres else datetime.timedelta(seconds=1)
    span = datetime.timedelta(2, 3) if is_postgres else "P0M2DT3.000S"
    # The type, what is sent, and what is read. The sink adds all columns but the first two.
    cases = [
        (money, price, 128.5),
        (money, price, "128.50"),
        (money, price, price),
        (logical("bytes", "big-decimal"), b"\x04\x32\x32\x04", price if is_postgres else "128.50"),
        (logical("string", "uuid"), str(some), some if is_postgres else str(some)),
        (logical("int", "date"), -1, at.date()),
        (logical("int", "time-millis"), 1000, second),
        (logical("long", "time-micros"), 1_000_000, second),
        (logical("long", "timestamp-millis"), -1, instant),
        (logical("long", "timestamp-micros"), -1000, instant),
        (logical("long", "timestamp-nanos"), -1, -1),
        (logical("long", "local-timestamp-millis"), -1, at),
        (logical("long", "local-timestamp-micros"), -1000, at),
        (logical("long", "local-timestamp-nanos"), -1, -1),
        (logical("fixed", "duration", name="D", size=12), struct.pack("<III", 0, 2, 3000), span),
        ("bytes", b"\xff", b"\xff"),
    ]
    db.sql("CREATE TABLE items (c0 double precision, c1 text)")
    fields = [{"name": f"c{number}", "type": case[0]} for number, case in enumerate(cases)]
    schema = pulsar.schema.AvroSchema(None, {"type": "record", "name": "R", "fields": fields})
    bench.send([{"content": {f"c{number}": case[1] for number, case in enumerate(cases)}}], schema=schema)
    bench.sink({"autoEvolve": True})
    bench.settle()
    assert (reasons(bench), db.sql("SELECT * FROM items")) == ([], [tuple(case[2] for case in cases)])


@on(*ALL)
def test_the_bytes_of_a_json_schema_are_stored_as_their_client_means_them(bench, db):
    class Blob(pulsar.schema.Record):
        raw = pulsar.schema.Bytes()

    class OfJava(pulsar.schema.JsonSchema):
        def encode(self, blob):
            return json.dumps({"raw": base64.b64encode(blob.raw).decode()}, separators=",:").encode()

    for schema in (pulsar.schema.JsonSchema, OfJava):
        bench.send([{"content": Blob(raw=raw)} for raw in (b"test", "é".encode())], schema=schema(Blob))
    bench.sink({"autoCreate": True})
    bench.settle()
    assert (reasons(bench), db.sql("SELECT * FROM items")) == ([], [(b"test",), ("é".encode(),)] * 2)


@on(*ALL)
def test_drawn_numbers_keep_every_digit_from_a_record_through_a_table_to_a_copy(bench, db):
    draw, rows = random.Random(1), []
    for key in range(300):
        double = draw.choice([draw.uniform(-180, 180), draw.random() * 10.0 ** draw.randrange(-300, 300)])
        exact = decimal.Decimal(f"{draw.randrange(-(10**38) + 1, 10**38)}e-18")
        rows.append((key, double, draw.randrange(-(2**63), 2**63), exact))
    db.sql("CREATE TABLE items (id int PRIMARY KEY, d double precision, n bigint, x decimal(38, 18))")
    messages = [{"content": f'{{"id":{key},"d":{d!r},"n":{n},"x":{x:f}}}'.encode()} for key, d, n, x in rows]
    # One half is in the source's snapshot, and the other in its log.
    bench.send(messages[:150])
    bench.sink()
    bench.settle()
    copy = bench.sink({"tableName": "made", "autoCreate": True}, name="copy", inputs=[f"db.{db.schema}.items"])
    source = bench.source({"table.include.list": f"{db.schema}.items"}, name="source")
    source.until(lambda: "reading changes" in source.log_text(), "the stream")
    bench.send(messages[150:])
    copy.until(lambda: copy.count("processed") == len(rows), "the copy")
    assert [db.sql(f"SELECT * FROM {table} ORDER BY id") for table in ("items", "made")] == [rows, rows]


@on(*ALL)
def test_the_fields_that_a_transform_function_passes_on_keep_their_types(bench, db, tmp_path):
    price = {"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 2}
    types = {"price": price, "at": {"type": "long", "logicalType": "local-timestamp-micros"}}
    fields = [{"name": name, "type": of} for name, of in types.items()]
    schema = pulsar.schema.AvroSchema(None, {"type": "record", "name": "R", "fields": fields})
    db.sql("CREATE TABLE items (price double precision, at timestamp)")
    bench.send([{"content": {"price": decimal.Decimal("128.50"), "at": 86_400 * 10**6}}], schema=schema)
    (tmp_path / "same.wasm").write_bytes(PASS_THROUGH)
    bench.sink(transform=tmp_path / "same.wasm")
    bench.settle()
    assert db.sql("SELECT * FROM items") == [(128.5, datetime.datetime(1970, 1, 2))]


@on(*ALL)
def test_a_partial_update_of_a_missing_row_is_a_dead_letter_unless_its_delete_follows(bench, db):
    db.sql("CREATE TABLE items (id int PRIMARY KEY, n int, a text)", "INSERT INTO items VALUES (1, 0, 'large')")
    partial = {"properties": {"hulse.exact": '{"a":[0,true]}'}}
    updates = [record(id=key, n=n) | partial for n, key in enumerate([2, 1, 3, 1, 2])]
    bench.send([*updates, record(id=2) | {"properties": {"ACTION": "DELETE"}}])
    bench.sink({"insertMode": "UPSERT", "batchSize": 6, "timeoutMs": 600_000})
    bench.settle()
    assert db.sql("SELECT * FROM items") == [(1, 3, "large")]
    assert [json.loads(letter.data())["id"] for letter in bench.dead_letters()] == [3]


@on(*ALL)
def test_repeated_partial_updates_end_with_the_same_row(bench, db):
    db.sql("CREATE TABLE items (id int PRIMARY KEY, a text, b text)", "INSERT INTO items VALUES (1, 'old', 'old')")
    steps = [({"a": "new"}, "b"), ({"b": None}, "a")]
    updates = [record(id=1, **new) | {"properties": {"hulse.exact": f'{{"{kept}":[0,true]}}'}} for new, kept in steps]
    # The copy is ahead in one column.
    db.sql("UPDATE items SET b = NULL")
    bench.send(updates)
    bench.sink({"insertMode": "UPSERT"})
    bench.settle()
    assert db.sql("SELECT * FROM items") == [(1, "new", None)]
    assert ["has NULL" in reason for reason in reasons(bench)] == [True]


@on(*ALL)
def test_a_value_is_rounded_only_on_request(bench, db):
    db.sql("CREATE TABLE items (price decimal(5, 2), at time(0))")
    for configs, expected in (({}, 0), ({"roundValues": True}, 2)):
        bench.send([record(price=1.255), record(at="01:02:03.4")])
        instance = bench.sink(configs)
        bench.settle()
        instance.stop()
        assert len(db.sql("SELECT * FROM items")) == expected
    assert ["exactly" in reason for reason in reasons(bench)] == [True, True]


@on(Postgres)
def test_a_function_between_source_and_sink_does_not_erase_a_large_value(bench, db):
    db.sql(*(f"CREATE TABLE {name} (id int PRIMARY KEY, n int, a text)" for name in ("t", "items")))
    db.sql("ALTER TABLE t ALTER a SET STORAGE EXTERNAL; INSERT INTO t VALUES (1, 0, repeat('x', 4096))")
    changes = Changes(bench)
    bench.source({"table.include.list": "public.t"}, name="source")
    first = changes.message()
    db.sql("UPDATE t SET n = 1")
    # A function's output has the properties of its input.
    messages = [first, changes.message()]
    bench.send([record(**json.loads(one.data())["after"]) | {"properties": one.properties()} for one in messages])
    bench.sink({"insertMode": "UPSERT"})
    bench.settle()
    assert db.sql("SELECT * FROM items") == [(1, 1, "x" * 4096)]


@on(*ALL)
@pytest.mark.parametrize(("envelope", "member"), [("debezium", "after"), ("maxwell", "data")])
def test_a_row_of_every_type_that_a_function_unwraps_keeps_its_values(bench, db, envelope, member):
    trip = RoundTrip(bench, envelope, seed=1)
    if envelope == "maxwell":
        # Nested JSON has the white space that the function gives it.
        trip.columns = {name: column for name, column in trip.columns.items() if column[0] != "json"}
    count, changes = trip.create(), Changes(bench, trip.topic)
    trip.start("source")

    def unwrapped(event):
        rest = event.data().decode().split(f'"{member}":', 1)[1]
        return {"content": rest[: json.JSONDecoder().raw_decode(rest)[1]].encode(), "properties": event.properties()}

    bench.send([unwrapped(changes.message()) for _ in range(count)])
    bench.sink({"tableName": "same"})
    bench.settle()
    assert reasons(bench) == []
    assert_same(trip.read("same"), trip.read("t"))


@on(Postgres)
def test_an_unwrapped_time_is_that_of_the_source_or_of_the_function_or_a_dead_letter(bench, db):
    db.sql("CREATE TABLE t (id int PRIMARY KEY, span interval, at time)", "INSERT INTO t VALUES (1, '90 min', '00:01')")
    db.sql("CREATE TABLE items (LIKE t, renamed time, note text)")
    changes = Changes(bench)
    bench.source({"table.include.list": "public.t"}, name="source")
    event = changes.message()
    row, properties = json.loads(event.data())["after"], event.properties()
    outputs = [
        (row, properties),
        ({"span": row["span"], "renamed": row["at"]}, properties),
        ({"span": 5400, "at": 60_000}, properties),
        ({"span": "90 min", "at": "00:01"}, properties),
        (row, {name: text for name, text in properties.items() if name != "hulse.encoded"}),
        (row, {}),
        ({"note": "__debezium_unavailable_value"}, {}),
        ({"span": -row["span"]}, properties),
        ({"span": row["span"], "at": None, "renamed": row["at"]}, properties),
        ({"at": row["at"] + 1_000_000}, properties),
        ({"renamed": row["at"] + 1_000_000}, properties),
        ({"span": row["span"] // 10}, properties),
    ]
    bench.send([record(**fields | {"id": n}) | {"properties": passed} for n, (fields, passed) in enumerate(outputs)])
    bench.sink()
    bench.settle()
    assert db.sql("SELECT span::text, coalesce(at, renamed)::text FROM items") == [("01:30:00", "00:01:00")] * 4
    assert [json.loads(letter.data())["id"] for letter in bench.dead_letters()] == [2, 4, 5, 6, 7, 9, 10, 11]


@on(Postgres)
def test_a_function_that_drops_the_properties_causes_no_wrong_time(configured, db, tmp_path):
    code = """
import json, pulsar
class F(pulsar.Function):
    def process(self, event, context):
        row = json.loads(event)["after"]
        converted = {"span": f"{row['span'] // 10**6} s", "at": f"00:01:{row['at'] // 10**6 % 60}", "micros": row["at"]}
        for n, fields in enumerate([converted, {"span": row["span"]}, {"born": row["born"] + 1000}]):
            context.publish("in", json.dumps(fields | {"id": n}))
        return json.dumps({"id": 3, "at": row["at"]})
"""
    db.sql("CREATE TABLE t (id int PRIMARY KEY, span interval, at time, born timestamp)")
    db.sql("INSERT INTO t VALUES (1, '1 min', '00:01:10', '1971-01-01')", "CREATE TABLE items (LIKE t, micros bigint)")
    bench = DatabaseBench(configured(**SETTINGS), db, tmp_path)
    try:
        sink = bench.sink()
        changes = Changes(bench)
        bench.source({"table.include.list": "public.t"}, name="source")
        options = {"className": "f.F", "output": "in", "forwardSourceMessageProperty": False}
        event, function = changes.message(), Function(bench.server, bench.client, "f", "f.py", code, **options)
        function.send([event.data()], properties=event.properties())
        sink.until(lambda: sink.count("received") == 4 and bench.backlog() == 0, "the outputs")
        sink.stop()
        bench.send([record(id=4, at=70_000_000)])
        bench.sink({"untypedTimes": False})
        bench.settle()
        assert db.sql("SELECT span::text, at::text, micros FROM items") == [("00:01:00", "00:01:10", 70_000_000)]
        assert sorted(json.loads(letter.data())["id"] for letter in bench.dead_letters()) == [1, 2, 3, 4]
    finally:
        for instance in bench.instances:
            instance.kill()
        bench.client.close()


@on(Postgres)
def test_a_tombstone_that_a_function_passes_on_deletes_the_row_of_its_encoded_key(bench, db):
    for name in ("t", "items"):
        db.sql(f"CREATE TABLE {name} (n int, price numeric(5, 2), at time, PRIMARY KEY (price, at))")
    db.sql("INSERT INTO t VALUES (1, 12.5, '00:01')", "INSERT INTO items VALUES (1, 12.5, '00:01'), (2, 12.5, '16:40')")
    changes = Changes(bench)
    bench.source({"table.include.list": "public.t"}, name="source")
    changes.message()
    db.sql("DELETE FROM t")
    key = json.dumps({"price": "BOI=", "at": 60_000_000})
    # A function can make its tombstone of the delete, or of the source's tombstone.
    bench.send([{"content": b"", "partition_key": key, "properties": changes.message().properties()} for _ in range(2)])
    bench.sink({"nullValueAction": "DELETE"})
    bench.settle()
    assert (reasons(bench), db.sql("SELECT n FROM items")) == ([], [(2,)])


@on(Postgres)
def test_a_topic_with_several_tables_is_stored_whole_or_filtered_but_not_mixed(bench, db):
    for name in "tu":
        db.sql(f"CREATE TABLE {name} (id int PRIMARY KEY, a text); INSERT INTO {name} VALUES (1, '{name}')")
    db.sql("CREATE TABLE items (LIKE t INCLUDING ALL); CREATE TABLE audit (type text, data jsonb)")
    bench.listen("in", "c").close()
    audit = bench.sink({"tableName": "audit"}, name="audit")
    bench.source(MAXWELL | {"table.include.list": "public.[tu]"}, name="source", sink={"topic": "in"})
    stored = [({"id": 1, "a": name},) for name in "tu"]
    audit.until(lambda: db.sql("SELECT data FROM audit") == stored, "both envelopes")
    instance = bench.sink()
    bench.wait_for_error("sourceTables")
    instance.kill()
    bench.sink({"sourceTables": "public.t"})
    bench.settle()
    assert db.sql("SELECT * FROM items") == [(1, "t")]


@on(Postgres)
def test_a_missing_column_is_reported_or_added_whatever_its_case(bench, db):
    db.sql('CREATE TABLE t (id int PRIMARY KEY, a int, "A" int)', "CREATE TABLE items (id int PRIMARY KEY, a int)")
    db.sql("INSERT INTO t VALUES (1, 2, 3)")
    instance = bench.sink(inputs=["db.public.t"])
    bench.source({"table.include.list": "public.t"}, name="source")
    instance.until(lambda: "autoEvolve" in instance.log_text(), "the warning")
    instance.stop()
    db.sql("UPDATE t SET a = 4")
    instance = bench.sink({"autoEvolve": True}, inputs=["db.public.t"])
    instance.until(lambda: db.sql("SELECT * FROM items") == [(1, 4, 3)], "the added column")
    assert "existing rows have NULL" in instance.log_text()


@on(Postgres, Mariadb)
def test_a_change_does_not_overwrite_another_row_through_a_unique_index(bench, db):
    db.sql("CREATE TABLE t (id int PRIMARY KEY, u int, a int)", "INSERT INTO t VALUES (1, 7, 1), (3, 8, 3)")
    db.sql("CREATE TABLE items (id int PRIMARY KEY, u int UNIQUE, a int)")
    db.sql("INSERT INTO items VALUES (2, 7, 2), (3, 8, 0)")
    instance = bench.sink(inputs=[f"db.{db.schema}.t"])
    bench.source({"table.include.list": f"{db.schema}.t"}, name="source")
    instance.until(lambda: db.sql("SELECT a FROM items WHERE id = 3") == [(3,)], "the second row")
    instance.until(lambda: bench.backlog(f"db.{db.schema}.t") == 0, "an empty backlog")
    assert db.sql("SELECT * FROM items ORDER BY id") == [(2, 7, 2), (3, 8, 3)]
    assert ["unique" in reason for reason in reasons(bench)] == [True]


@on(Postgres, Mariadb)
def test_a_table_is_copied_into_the_other_database_and_truncated(bench, db, databases):
    other = databases(Mariadb if isinstance(db, Postgres) else Postgres)
    other.sql("DROP TABLE IF EXISTS crossed")
    db.sql("CREATE TABLE t (id varchar(9) PRIMARY KEY, n decimal(38, 18), day date, flag bool, f float8, a text)")
    if isinstance(db, Postgres):
        db.sql("ALTER TABLE t ALTER a SET STORAGE EXTERNAL")
    db.sql("INSERT INTO t VALUES ('é', 1.123456789012345678, '1969-12-31', true, 0.1, repeat('x', 9000))")
    configs, topic = other.sink_configs("crossed") | {"autoCreate": True}, f"db.{db.schema}.t"
    sink = Instance(bench.server, "sink", other.sink, configs, bench.folder, inputs=[topic])
    bench.instances.append(sink.ready())
    bench.source({"skipped.operations": "none"}, name="source")
    sink.until(lambda: "table created" in sink.log_text(), "the table")
    for statement in ("UPDATE t SET n = -n", "UPDATE t SET id = 'b'", "TRUNCATE TABLE t"):
        expected = db.sql(statement, "SELECT * FROM t")
        sink.until(lambda expected=expected: other.sql("SELECT * FROM crossed") == expected, statement)


@on(Mariadb)
def test_a_truncation_in_the_binlog_decides_no_type(bench, db, tmp_path):
    db.sql("CREATE TABLE t (id int PRIMARY KEY)")
    topic, files = "db.shop.t", Files(tmp_path / "files")
    bench.listen(topic, "kept")
    table = bench.sink({"tableName": "made", "autoCreate": True, "autoEvolve": True}, inputs=[topic])
    lake = Instance(bench.server, "sink", files.connector, files.configs(), tmp_path, "lake", inputs=[topic])
    bench.instances.append(lake.ready())
    source = bench.source({"table.include.list": "shop.t", "skipped.operations": "none"}, name="source")
    source.until(lambda: "reading changes" in source.log_text(), "the stream")
    steps = [["TRUNCATE t"], ["INSERT INTO t VALUES (1)"], ["ALTER TABLE t ADD n int", "TRUNCATE t"]]
    for count, statements in enumerate(steps, 1):
        db.sql(*statements)
        for sink in (table, lake):
            sink.until(lambda sink=sink, count=count: sink.count("processed") == count, statements[-1])
    assert [column[:2] for column in db.sql("SHOW COLUMNS FROM made")] == [("id", "int(11)")]
    rows = {(row["__operation__"], row["id"], row["__key__"]) for row in files.rows()}
    assert rows == {("insert", 1, '{"id":1}'), ("truncate", None, "")}
    with SqlServer(bench.server, tmp_path / "sql") as port, port.connect() as sql:
        assert sql.execute(f'SELECT id FROM "{topic}$changes" ORDER BY id').fetchall() == [(1,), (None,), (None,)]


@on(Postgres)
def test_a_truncation_spares_the_rows_that_come_from_another_table(bench, db):
    db.sql(*(f"CREATE TABLE {name} (id int PRIMARY KEY)" for name in ("t", "u", "items")), "INSERT INTO u VALUES (1)")
    sink = bench.sink(inputs=["db.public.t", "db.public.u"])
    bench.source({"table.include.list": "public.[tu]", "skipped.operations": "none"}, name="source")
    sink.until(lambda: db.sql("SELECT * FROM items"), "the snapshot")
    db.sql("TRUNCATE t", "INSERT INTO t VALUES (2)")
    sink.until(lambda: (2,) in db.sql("SELECT * FROM items") and bench.backlog("db.public.t") == 0, "the later row")
    assert db.sql("SELECT * FROM items ORDER BY id") == [(1,), (2,)]
    assert ["truncation" in reason for reason in reasons(bench)] == [True]


@on(Postgres)
def test_source_tables_with_one_key_fill_one_row(bench, db):
    db.sql("CREATE TABLE items (id int PRIMARY KEY, a text, b text)")
    bench.send([event(name, "c", [["id", "int(32)"], [name, "text"]], id=1, **{name: name}) for name in "ab"])
    bench.sink({"sourceTables": "a,b"}).until(lambda: bench.backlog() == 0, "both rows")
    assert db.sql("SELECT * FROM items") == [(1, "a", "b")]


def copy_of_t(bench, db, configs=None):
    """Starts the source and the sink, and returns what waits until `items` equals `t`."""
    sink = bench.sink(configs, inputs=["db.public.t"])
    bench.source({"table.include.list": "public.t"}, name="source")

    def wait():
        expected = db.sql("SELECT * FROM t ORDER BY id")
        sink.until(lambda: db.sql("SELECT * FROM items ORDER BY id") == expected, "the copy")

    wait()
    return wait


@on(Postgres)
def test_a_changed_key_that_is_read_late_gives_no_dead_letter_but_a_missing_row_does(bench, db):
    db.sql(*(f"CREATE TABLE {name} (id int PRIMARY KEY, n int, a text)" for name in ("t", "items")))
    db.sql("ALTER TABLE t ALTER a SET STORAGE EXTERNAL")
    db.sql("INSERT INTO t SELECT id, 0, repeat('x', 4096) FROM generate_series(1, 3) id")
    wait = copy_of_t(bench, db, {"batchSize": 1})
    # The source reads one transaction only after all its changes.
    db.sql(
        """UPDATE t SET id = id + 10; UPDATE t SET n = 1; DELETE FROM t WHERE id = 11;
           UPDATE t SET id = 22 WHERE id = 12; UPDATE t SET a = NULL WHERE id = 13"""
    )
    wait()
    db.sql("INSERT INTO t VALUES (11), (12); UPDATE t SET a = repeat('y', 4096)")
    wait()
    db.sql("DELETE FROM items", "UPDATE t SET n = 2", "INSERT INTO t VALUES (0)")
    bench.instances[0].until(lambda: db.sql("SELECT * FROM items"), "the later row")
    lost = [json.loads(letter.data())["after"] for letter in bench.dead_letters()]
    assert sorted((row["id"], row["n"]) for row in lost) == [(11, 2), (12, 2), (13, 2), (22, 2)]


@on(Postgres)
def test_rows_that_pass_a_deferrable_key_on_are_all_copied(bench, db):
    db.sql("CREATE TABLE t (id int PRIMARY KEY DEFERRABLE, a text)", "ALTER TABLE t REPLICA IDENTITY FULL")
    db.sql("CREATE TABLE items (id int PRIMARY KEY, a text)", "INSERT INTO t VALUES (1, 'a'), (2, 'a'), (3, 'c')")
    wait = copy_of_t(bench, db)
    twin = "BEGIN; SET CONSTRAINTS ALL DEFERRED; INSERT INTO t VALUES (3, 'x'); DELETE FROM t WHERE a = 'x'; COMMIT"
    for number, statement in enumerate(("UPDATE t SET id = id + 1", "UPDATE t SET id = 6 - id", twin)):
        # The copy must not look right merely because the changes have not arrived.
        db.sql(statement, f"INSERT INTO t VALUES ({100 * (number + 1)}, 'mark')")
        wait()


@on(Postgres)
def test_a_row_of_an_inheriting_table_does_not_take_a_deferrable_key(bench, db):
    db.sql("CREATE TABLE t (id int PRIMARY KEY DEFERRABLE, a text)", "ALTER TABLE t REPLICA IDENTITY FULL")
    db.sql("CREATE TABLE items (id int PRIMARY KEY, a text)", "INSERT INTO t VALUES (1, 'parent')")
    copy_of_t(bench, db)
    db.sql("CREATE TABLE child () INHERITS (t)", "INSERT INTO child VALUES (1, 'child')")
    db.sql("DELETE FROM ONLY t", "INSERT INTO t VALUES (2, 'mark')")
    bench.instances[0].until(lambda: db.sql("SELECT * FROM items WHERE id = 2"), "the later row")
    assert db.sql("SELECT * FROM items") == [(2, "mark")]


@on(Postgres)
def test_an_identity_column_is_copied_and_a_change_to_it_is_a_dead_letter(bench, db):
    for name in ("t", "items"):
        db.sql(f"CREATE TABLE {name} (id text PRIMARY KEY, n bigint GENERATED ALWAYS AS IDENTITY, a int)")
    db.sql("INSERT INTO t OVERRIDING SYSTEM VALUE VALUES ('a', 70, 0)")
    wait = copy_of_t(bench, db)
    db.sql("UPDATE t SET a = 1")
    wait()
    db.sql("UPDATE t SET n = DEFAULT, a = 2", "INSERT INTO t (id) VALUES ('b')")
    expected = [("a", 70, 1), ("b", 2, None)]
    bench.instances[0].until(lambda: db.sql("SELECT * FROM items ORDER BY id") == expected, "the later row")
    bench.instances[0].until(lambda: bench.backlog("db.public.t") == 0, "an empty backlog")
    assert ["IDENTITY" in reason for reason in reasons(bench)] == [True]


@on(Postgres)
def test_an_unchanged_large_value_of_a_renamed_column_is_a_dead_letter(bench, db):
    db.sql(*(f"CREATE TABLE {name} (id int PRIMARY KEY, n int, a text)" for name in ("t", "items")))
    db.sql("ALTER TABLE t ALTER a SET STORAGE EXTERNAL; INSERT INTO t VALUES (1, 0, repeat('x', 4096)), (2, 0, 'y')")
    copy_of_t(bench, db, {"autoEvolve": True})
    db.sql("ALTER TABLE t RENAME a TO b", "UPDATE t SET n = 1")
    bench.instances[0].until(lambda: db.sql("SELECT n FROM items WHERE id = 2") == [(1,)], "the small value")
    bench.instances[0].until(lambda: bench.backlog("db.public.t") == 0, "an empty backlog")
    assert ["has NULL" in reason for reason in reasons(bench)] == [True]


@on(Postgres)
@pytest.mark.parametrize("envelope", [{}, MAXWELL], ids=["debezium", "maxwell"])
def test_sql_reads_change_events_with_their_types(bench, db, envelope, tmp_path):
    db.sql(
        """CREATE TABLE t (id int PRIMARY KEY, price numeric(38, 18), day date, clock time, at timestamptz,
           plain timestamp(3), raw bytea, tags int[], ratio float8, paid bool, large text)""",
        "ALTER TABLE t ALTER large SET STORAGE EXTERNAL",
        """INSERT INTO t VALUES (1, -12345678901234567890.123456789012345678, '1969-12-31', '12:30:15.000001',
           '2026-01-31 08:00:00.000001+02', '1900-01-01 00:00:00.5', 'a', '{1,NULL}', 0.1, true, repeat('x', 4096))""",
    )
    (row,), topic = db.sql("SELECT * FROM t"), "in" if envelope else "db.public.t"
    consumer = bench.listen(topic, "kept")
    bench.source(envelope | {"table.include.list": "public.t"}, name="source", sink={"topic": "in"})
    consumer.receive(120_000)
    db.sql("ALTER TABLE t ADD n int", "UPDATE t SET n = 7", "DELETE FROM t")
    with SqlServer(bench.server, tmp_path / "sql") as port, port.connect() as sql:

        def rows(columns, view="$changes"):
            return sql.execute(f'SELECT {columns} FROM "{topic}{view}" ORDER BY __operation__').fetchall()

        until(lambda: ("delete",) in rows("__operation__"), 120)
        assert rows("id, n, __operation__, __unchanged__, __error__", "$changes$public.t") == [
            (1, None, "delete", [], None),
            (1, None, "insert", [], None),
            (1, 7, "update", ["large"], None),
        ]
        assert [one[: len(row)] for one in rows("*")[1:]] == [row, (*row[:-1], None)]
        with pytest.raises(psycopg.Error, match="no change event of the table u"):
            rows("id", "$changes$u")
