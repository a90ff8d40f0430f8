"""The sinks `jdbc-postgres` and `jdbc-mariadb`. Restarts and kills are in the conformance suite."""

import datetime
import decimal
import json

import pulsar.schema
import pytest
from connector_targets_database import Mysql, Postgres
from database_support import ALL, MYSQLS, bench, databases, db, on  # noqa: F401

# ruff: noqa: F811

TABLE = "CREATE TABLE items (id varchar(20) PRIMARY KEY, n bigint)"


def record(action=None, **fields):
    return {"content": json.dumps(fields).encode(), "properties": {"ACTION": action} if action else {}}


def reasons(bench):
    return [letter.properties()["DEAD_LETTER_REASON"] for letter in bench.dead_letters()]


@on(*ALL)
def test_actions_apply_in_order_and_bad_records_become_dead_letters(bench, db):
    db.sql(TABLE)
    hostile = "');--\\.\n\t\"`?$1 é😀"
    bench.send([
        *[record(id=key, n=1) for key in ("a", "b", "1", "1a", "gone", hostile)],
        record("UPSERT", id="a", n=2), record("UPSERT", id="c", n=1), record("UPSERT", id="a", n=3),
        record(id="b", n=9),
        record("UPDATE", id="b", n=4), record("UPDATE", id="nobody", n=1), record("UPDATE", id="b"),
        record("UPSERT", id="x" * 21, n=1),
        record("DELETE", id=1), record("DELETE", id="c"), record("UPSERT", id="c", n=5),
        record(id="d", n="seven"),
        {"content": b"", "partition_key": "gone"},
    ])  # fmt: skip
    bench.sink({"nullValueAction": "DELETE"})
    bench.settle()
    assert dict(db.sql("SELECT * FROM items")) == {"a": 3, "b": None, "c": 5, "1a": 1, hostile: 1}
    duplicate, too_long, no_integer = reasons(bench)
    assert "uplicate" in duplicate and "too long" in too_long and "column `n`: expected an integer" in no_integer


@on(*ALL)
def test_the_sink_resumes_after_a_locked_a_dropped_and_a_read_only_table(bench, db):
    is_postgres = isinstance(db, Postgres)
    db.sql(TABLE)
    bench.sink({"insertMode": "UPSERT"})
    bench.send([record(id="a", n=0)])
    bench.settle()

    with db.connect() as connection:
        connection.cursor().execute("BEGIN; LOCK TABLE items" if is_postgres else "LOCK TABLES items WRITE")
        bench.send([record(id="a", n=1)])
        bench.wait_for_error("timeout")
    bench.settle()
    assert db.sql("SELECT * FROM items") == [("a", 1)]

    db.sql("DROP TABLE items")
    bench.send([record(id="a", n=2)])
    bench.wait_for_error("exist")
    db.sql("CREATE TABLE items (n bigint, id varchar(20) PRIMARY KEY)")
    bench.settle()
    assert db.sql("SELECT * FROM items") == [(2, "a")]

    if is_postgres:
        switch = ["ALTER SYSTEM SET default_transaction_read_only = {}", "SELECT pg_reload_conf()"]
    else:
        switch = ["SET GLOBAL transaction_read_only = {}" if isinstance(db, Mysql) else "SET GLOBAL tx_read_only = {}"]
    db.sql(*[statement.format("on") for statement in switch])
    try:
        bench.instances[-1].kill()
        bench.sink({"insertMode": "UPSERT"})
        bench.send([record(id="a", n=3)])
        bench.wait_for_error("read-only" if is_postgres else "READ ONLY")
    finally:
        db.sql(*[statement.format("off") for statement in switch])
    bench.settle()

    db.sql("ALTER TABLE items ADD more int")
    bench.send([record(id="b", n=4, more=5)])
    bench.settle()
    assert db.sql("SELECT * FROM items ORDER BY id") == [(3, "a", None), (4, "b", 5)]
    assert reasons(bench) == []


@on(Postgres)
def test_types_and_names_of_postgres(bench, db):
    db.sql(
        "CREATE DOMAIN short AS varchar(3); CREATE TYPE mood AS ENUM ('ok')",
        """CREATE TABLE "Odd ""name" (serial serial, "I d" int PRIMARY KEY,
           twice int GENERATED ALWAYS AS ("I d" * 2) STORED, b bool, d numeric(30, 2), c char(3), s short, m mood,
           bytes bytea, j jsonb, a text[], day date, at timestamptz)""",
    )
    fields = {"b": True, "d": "12345678901234567890.25", "c": "abc", "s": "x", "m": "ok", "bytes": "AP8="}
    fields |= {"j": {"k": [1]}, "a": ['"', None, "NULL"], "day": 1, "at": 1500}
    bench.send([record(**{"I d": 1}, **fields), record("UPSERT", **{"I d": 2}, **fields)])
    bench.send([record("UPSERT", **{"I d": 3, "s": "long"})])
    bench.sink({"tableName": 'Odd "name'})
    bench.settle()
    row = (True, decimal.Decimal(fields["d"]), "abc", "x", "ok", b"\0\xff", {"k": [1]}, ['"', None, "NULL"])
    row += (datetime.date(1970, 1, 2), datetime.datetime.fromtimestamp(1.5, datetime.UTC))
    # A batch that was rolled back has used up numbers of the sequence.
    found = db.sql('SELECT * FROM "Odd ""name" ORDER BY serial')
    assert [values[1:] for values in found] == [(1, 2, *row), (2, 4, *row)]
    assert ["too long" in reason for reason in reasons(bench)] == [True]


class Item(pulsar.schema.Record):
    id = pulsar.schema.String()
    flag = pulsar.schema.Boolean()
    price = pulsar.schema.Double()
    data = pulsar.schema.Bytes()
    at = pulsar.schema.Long()


@on(*MYSQLS)
def test_avro_records_and_names_of_mariadb(bench, db):
    columns = "n serial, id varchar(9), flag bool, price decimal(5, 2), data blob, at timestamp(3) NULL"
    db.sql(f"CREATE TABLE `odd ``name` ({columns}, twice int AS (2))")
    item = Item(id="a", flag=True, price=1.25, data=b"\0\xff", at=1500)
    bench.send([{"content": item}], schema=pulsar.schema.AvroSchema(Item))
    bench.sink({"tableName": "shop.odd `name"})
    bench.settle()
    at = datetime.datetime(1970, 1, 1, 0, 0, 1, 500_000)
    assert db.sql("SELECT * FROM `odd ``name`") == [(1, "a", 1, decimal.Decimal("1.25"), b"\0\xff", at, 2)]


@on(*ALL)
def test_tls_verifies_what_its_mode_says(bench, db):
    db.sql(TABLE)
    bench.send([record(id="a", n=1)])
    trusted = {"tlsTrustCertsFilePath": db.trusted}
    # The certificate names `localhost`, and no authority of the system has signed it.
    for host, mode, more in (("localhost", "verify-ca", {}), ("127.0.0.1", "verify-full", trusted)):
        bench.sink(db.sink_configs(host=host, parameters=f"?sslmode={mode}") | more)
        bench.wait_for_error("certificate")
        bench.instances[-1].kill()
    bench.sink(db.sink_configs(host="localhost", parameters="?sslmode=verify-full") | trusted)
    bench.settle()
    assert db.sql("SELECT * FROM items") == [("a", 1)]


@on(*ALL)
@pytest.mark.parametrize("key", ["PRIMARY KEY", "UNIQUE"])
def test_an_upsert_does_not_overwrite_another_row_through_a_unique_column(bench, db, key):
    db.sql(f"CREATE TABLE items (id int {key}, nickname varchar(9) UNIQUE, n int)")
    db.sql("INSERT INTO items VALUES (1, 'al', 0), (2, 'bo', 0)")
    rows = [(1, "al"), (44, "bo"), (3, "cy"), (3, "bo"), (None, "bo")]
    bench.send([record(id=number, nickname=name, n=1) for number, name in rows])
    bench.sink({"insertMode": "UPSERT", "key": "id"})
    bench.settle()
    assert db.sql("SELECT * FROM items ORDER BY id") == [(1, "al", 1), (2, "bo", 0), (3, "cy", 1)]
    assert [json.loads(letter.data())["id"] for letter in bench.dead_letters()] == [44, 3, None]


@on(*MYSQLS)
def test_an_upsert_without_its_automatic_number_finds_its_row_by_a_unique_column(bench, db):
    db.sql("CREATE TABLE items (id int AUTO_INCREMENT PRIMARY KEY, nickname varchar(9) UNIQUE, n int)")
    db.sql("INSERT INTO items VALUES (1, 'al', 0), (2, 'bo', 0)")
    bench.send([record(nickname="al", n=1), record(id=None, nickname="bo", n=2), record(id=44, nickname="bo", n=3)])
    db.sql("INSERT INTO items VALUES (3, 'cy', 0)")
    bench.send([record(id=0, nickname="cy", n=4)])
    bench.sink({"insertMode": "UPSERT"})
    bench.settle()
    assert db.sql("SELECT * FROM items ORDER BY id") == [(1, "al", 1), (2, "bo", 2), (3, "cy", 4)]
    assert ["unique" in reason for reason in reasons(bench)] == [True]
