"""The sources `debezium-mysql` and `debezium-postgres`. Restarts and kills are in the conformance suite."""

import base64
import contextlib
import datetime
import json
import pathlib
import random
import re
import shutil
import tarfile

import languages
import pulsar
import pymysql
import pytest
from cluster_faults import frozen
from connector_suite import PASSWORD, PATIENCE, Instance
from connector_targets_database import Mariadb, Mysql, Postgres
from database_support import ALL, MYSQLS, DatabaseBench, bench, databases, db, on  # noqa: F401
from harness import E2E
from hulse import until

# ruff: noqa: F811

TABLE = "CREATE TABLE t (id int PRIMARY KEY, a varchar(1000))"
MAXWELL = {"envelope": "maxwell"}
ONLY_WARNS = {"ddl.handling.mode": "warn", "gap.handling.mode": "warn"}


class Changes:
    """The messages of one topic."""

    def __init__(self, bench, topic=None):
        self.bench, self.consumer = bench, bench.listen(topic or f"db.{bench.target.schema}.t")

    def message(self):
        def receive():
            with contextlib.suppress(pulsar.Timeout):
                return self.consumer.receive(100)

        return self.bench.instances[-1].until(receive, "a change")

    def take(self, count):
        return [json.loads(self.message().data() or "null") for _ in range(count)]

    def rows(self, count):
        """Returns the operation and the row of Debezium's envelopes, and None for a tombstone."""
        return [change and (change["op"], change["after"] or change["before"]) for change in self.take(count)]


def numbers(db, count):
    """A query for the numbers from 1, in the column `i`."""
    if isinstance(db, Postgres):
        return f"generate_series(1, {count}) AS s(i)"
    digit = "(" + " UNION ALL ".join(f"SELECT {n} AS n" for n in range(50)) + ")"
    return f"(SELECT 1 + x.n + 50 * y.n + 2500 * z.n AS i FROM {digit} x, {digit} y, {digit} z HAVING i <= {count}) s"


@on(*ALL)
def test_a_snapshot_and_then_changes_in_debeziums_envelope(bench, db):
    db.sql(TABLE, "CREATE TABLE other (id int PRIMARY KEY)", "INSERT INTO t VALUES (1, 'a'), (2, 'b')")
    changes = Changes(bench)
    # Debezium's former names.
    configs = {"topic.prefix": None, "database.server.name": "db", "table.whitelist": f"{db.schema}.t"}
    bench.source(configs | {"skipped.operations": "none", "offset.storage.topic": "offsets"})
    first = changes.message()
    assert base64.b64decode(first.partition_key()) == b'{"id":1}'
    first, [last] = json.loads(first.data()), changes.take(1)
    assert (first["op"], first["before"], first["after"]) == ("r", None, {"id": 1, "a": "a"})
    assert [change["source"]["snapshot"] for change in (first, last)] == ["true", "last"]
    assert {"name": "db", "db": "shop", "table": "t"}.items() <= last["source"].items()

    db.sql(
        *("BEGIN", "UPDATE t SET a = 'c' WHERE id = 1", "INSERT INTO other VALUES (1)", "SAVEPOINT s", "DELETE FROM t"),
        *("ROLLBACK TO SAVEPOINT s", "UPDATE t SET id = 3 WHERE id = 2", "COMMIT", "TRUNCATE TABLE t"),
    )
    deleted = {"id": 2, "a": None if isinstance(db, Postgres) else "b"}
    assert changes.rows(5) == [
        ("u", {"id": 1, "a": "c"}),
        ("d", deleted),
        None,
        ("c", {"id": 3, "a": "b"}),
        ("t", None),
    ]
    topics = {topic.rsplit("/", 1)[1] for topic in bench.server.get("/admin/v2/persistent/public/default")}
    assert "offsets" in topics and f"db.{db.schema}.other" not in topics


@on(*ALL)
def test_maxwells_envelope_marks_the_end_of_a_transaction(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')", *["ALTER TABLE t REPLICA IDENTITY FULL"] * isinstance(db, Postgres))
    changes = Changes(bench, "out")
    bench.source(MAXWELL)
    assert changes.message().partition_key() == f'{{"database":"{db.schema}","table":"t","pk.id":1}}'
    db.sql("BEGIN", "UPDATE t SET a = 'b'", "DELETE FROM t", "COMMIT")
    update, delete = changes.take(2)
    same = {"database": db.schema, "table": "t", "ts": delete["ts"], "xid": delete["xid"], "data": {"id": 1, "a": "b"}}
    assert update == same | {"type": "update", "xoffset": 0, "old": {"a": "a"}}
    assert delete == same | {"type": "delete", "commit": True}


UUID = "123e4567-e89b-12d3-a456-426655440000"
POINT = "AQEAAAAAAAAAAADwPwAAAAAAAABA"
# The type, a literal, and the value in Debezium's envelope and in Maxwell's, if that differs.
MYSQL_TYPES = [
    ("tinyint", "-128", -128),
    ("tinyint unsigned", "255", 255),
    ("mediumint", "-8388608", -8388608),
    ("int zerofill", "4294967295", 4294967295),
    ("bigint", "-9223372036854775808", -(2**63)),
    ("bigint unsigned", "18446744073709551615", 2**64 - 1),
    ("float", "1.2345678", 1.2345678),
    ("double", "-1e300", -1e300),
    ("decimal(30, 11)", "-1.5", "3RNNpAA=", -1.5),
    ("decimal(2, 2)", "0", "AA==", 0),
    ("bit(1)", "1", True, 1),
    ("bit(10)", "b'1000000001'", "AQI=", 513),
    ("year", "0", 0),
    ("date", "'1969-12-31'", -1, "1969-12-31"),
    ("date", "'0000-00-00'", None, "0000-00-00"),
    ("time", "'-838:59:59'", -3020399000000, "-838:59:59"),
    ("time(2)", "'-00:00:00.01'", -10000, "-00:00:00.01"),
    ("time(6)", "'-01:00:00.000001'", -3600000001, "-01:00:00.000001"),
    ("datetime", "'9999-12-31 23:59:59'", 253402300799000, "9999-12-31 23:59:59"),
    ("datetime(4)", "'1970-01-01 00:00:01.9999'", 1999900, "1970-01-01 00:00:01.9999"),
    ("timestamp(3) NULL", "'2020-02-29 12:00:00.5'", "2020-02-29T12:00:00.5Z", "2020-02-29 12:00:00.500"),
    ("timestamp NULL", "0", None, "0000-00-00 00:00:00"),
    ("char(100)", "'é😀 '", "é😀"),
    ("varchar(9) CHARACTER SET latin1", "'é€'", "é€"),
    ("text CHARACTER SET utf16", "'😀'", "😀"),
    ("char(2) CHARACTER SET utf32", "'é'", "é"),
    ("tinytext CHARACTER SET gbk", "'中'", "中"),
    ("binary(3)", "x'01'", "AQAA"),
    ("longblob", "x'00ff'", "AP8="),
    ("enum('a', 'it''s')", "2", "it's"),
    ("set('a', 'b', 'c')", "5", "a,c", ["a", "c"]),
    ("point", "ST_GeomFromText('POINT(1 2)')", {"x": 1, "y": 2, "wkb": POINT, "srid": None}, "POINT (1 2)"),
    ("text", "NULL", None),
]
TYPES = {
    Mariadb: [
        *MYSQL_TYPES,
        ("json", "'[1]'", "[1]"),
        ("uuid", f"'{UUID}'", UUID),
        ("inet4", "'10.0.0.0'", "10.0.0.0"),
        ("inet6", "'fe80::'", "fe80::"),
    ],
    Mysql: [*MYSQL_TYPES, ("json", "'[[1.5]]'", "[[1.5]]", [[1.5]])],
    Postgres: [
        ("bool", "true", True),
        ("int8", "-9223372036854775807", 1 - 2**63),
        ("float4", "1.2345678", 1.2345678),
        ("float8", "'NaN'", "NaN"),
        ("numeric(30, 11)", "-1.5", "3RNNpAA=", -1.5),
        ("numeric", "1.50", {"scale": 2, "value": "AJY="}, 1.5),
        ("money", "1234.5", "AeI6", 1234.5),
        ("char(3)", "'é'", "é  "),
        ("bytea", "'\\x00ff'", "AP8="),
        ("jsonb", "'[1]'", "[1]", [1]),
        ("uuid", f"'{UUID}'", UUID),
        ("bit(10)", "b'1000000001'", "AQI=", 513),
        ("date", "'1969-12-31'", -1, "1969-12-31"),
        ("time(3)", "'24:00:00'", 86400000, "24:00:00.000"),
        ("timetz", "'01:00:00+02'", "23:00:00Z"),
        ("timestamp", "'1970-01-01 00:00:01.5'", 1500000, "1970-01-01 00:00:01.500000"),
        ("timestamp", "'infinity'", 9223372036825200000, "infinity"),
        ("timestamptz(0)", "'2020-02-29 12:00:00+01'", "2020-02-29T11:00:00Z", "2020-02-29 11:00:00"),
        ("interval", "'1 day -1.5 seconds'", 86398500000, "P1DT-1.5S"),
        ("int[]", "'{{1},{NULL}}'", [[1], [None]]),
        ("timestamp(0)[]", "ARRAY['1970-01-01 00:00:01'::timestamp]", [1000], ["1970-01-01 00:00:01"]),
        ("mood[]", "'{\"o k\"}'", ["o k"]),
        ("cents", "1.5", "AJY=", 1.5),
        ("int4range", "'[1,3)'", "[1,3)"),
        ("text", "NULL", None),
    ],
}


@on(*ALL)
def test_each_type_has_the_same_value_in_the_snapshot_and_in_the_log(bench, db):
    types = TYPES[type(db)]
    columns = ", ".join(f"c{number} {case[0]}" for number, case in enumerate(types))
    values = ", ".join(case[1] for case in types)
    if isinstance(db, Postgres):
        db.sql("CREATE TYPE mood AS ENUM ('o k'); CREATE DOMAIN cents AS numeric(9, 2)")
        lenient = []
    else:
        lenient = ["SET sql_mode = ''"]
    db.sql(*lenient, f"CREATE TABLE t ({columns})", f"INSERT INTO t VALUES ({values})")
    debezium, maxwell = Changes(bench), Changes(bench, "out")
    bench.source(ONLY_WARNS)
    bench.source(ONLY_WARNS | MAXWELL | ({"slot.name": "second"} if isinstance(db, Postgres) else {}), name="second")
    for round in range(3):
        [found], [other] = debezium.take(1), maxwell.take(1)
        assert list(found["after"].values()) == [case[2] for case in types], round
        assert list(other["data"].values()) == [case[-1] for case in types], round
        assert [value is True for value in other["data"].values()] == [case[-1] is True for case in types], round
        # The last row has a definition that only the log knows.
        again = ["DROP TABLE t", f"CREATE TABLE t ({columns})"] if round else []
        db.sql(*lenient, *again, f"INSERT INTO t VALUES ({values})")


@on(*MYSQLS)
def test_random_numbers_and_times_in_the_binlog_are_what_the_server_prints(bench, db):
    seeded = random.Random(1)
    number = seeded.randrange

    def digits(most):
        return "".join(seeded.choices("00123456789", k=seeded.choice([most, number(most + 1)])))

    def clock(hours, scale):
        return f"{number(hours)}:{number(60)}:{number(60)}.{digits(scale) or 0}"

    def sign():
        return seeded.choice(["", "-"])

    # Each type with the function that makes a value of it.
    types = [("date", lambda: f"{number(1000, 10_000)}-{number(1, 13)}-{number(1, 29)}")]
    for name, bits in (("tinyint", 8), ("smallint", 16), ("mediumint", 24), ("int", 32), ("bigint", 64)):
        types += [(name, lambda n=2 ** (bits - 1): number(-n, n)), (f"{name} unsigned", lambda n=2**bits: number(n))]
    for whole, scale in [(number(1, 36), number(31)) for _ in range(30)]:
        types += [(f"decimal({whole + scale}, {scale})", lambda w=whole, s=scale: f"{sign()}0{digits(w)}.{digits(s)}")]
    for scale in range(7):
        types += [
            (f"time({scale})", lambda s=scale: sign() + clock(seeded.choice([1, 838]), s)),
            (f"datetime({scale})", lambda s=scale: f"{number(1000, 10_000)}-12-31 {clock(24, s)}"),
            (f"timestamp({scale}) NULL", lambda s=scale: f"{number(1971, 2038)}-01-01 {clock(24, s)}"),
        ]
    columns = ", ".join(f"c{at} {name}" for at, (name, _) in enumerate(types))
    db.sql(f"CREATE TABLE t (id int PRIMARY KEY, {columns})", "INSERT INTO t (id) VALUES (0)")
    changes = Changes(bench, "out")
    bench.source(MAXWELL)
    changes.take(1)
    rows = [", ".join([str(key), *(f"'{make()}'" for _, make in types)]) for key in range(1, 201)]
    db.sql(f"INSERT INTO t VALUES ({'), ('.join(rows)})")
    texts = ", ".join(f"CAST(c{at} AS char)" for at in range(len(types)))
    for expected in db.sql(f"SELECT {texts} FROM t WHERE id > 0 ORDER BY id"):
        found = json.loads(changes.message().data(), parse_float=str, parse_int=str)["data"]
        assert tuple(found.values())[1:] == expected


@on(*ALL)
def test_rows_have_the_columns_of_their_time_when_the_log_is_read_later(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    instance = bench.source(ONLY_WARNS)
    changes.take(1)
    db.sql("ALTER TABLE t ADD b int", "INSERT INTO t VALUES (2, 'a', 2)")
    assert changes.rows(1) == [("c", {"id": 2, "a": "a", "b": 2})]
    instance.stop()
    db.sql(
        *("INSERT INTO t VALUES (3, 'a', 3)", "ALTER TABLE t DROP a, ADD c int", "INSERT INTO t VALUES (4, 4, 5)"),
        *("ALTER TABLE t RENAME COLUMN b TO d", "UPDATE t SET c = 6 WHERE id = 4", "ALTER TABLE t DROP c"),
    )
    bench.source(ONLY_WARNS)
    expected = [("c", {"id": 3, "a": "a", "b": 3}), ("c", {"id": 4, "b": 4, "c": 5}), ("u", {"id": 4, "d": 4, "c": 6})]
    assert changes.rows(3) == expected


@on(*MYSQLS)
def test_online_schema_changes_hidden_columns_and_compressed_events(bench, db):
    is_mariadb = type(db) is Mariadb
    index = "UNIQUE (a)" if is_mariadb else "INDEX ((length(a)))"
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')", f"CREATE TABLE older (a text, id int PRIMARY KEY, {index})")
    changes = Changes(bench)
    bench.source(ONLY_WARNS | {"table.include.list": "shop.t"})
    changes.take(1)
    db.sql(
        *("CREATE TABLE _new LIKE t", "ALTER TABLE _new ADD b int unsigned FIRST", "RENAME TABLE t TO _old, _new TO t"),
        *("FLUSH LOGS", "INSERT INTO t VALUES (4294967295, 2, 'b')"),
    )
    assert changes.rows(1) == [("c", {"b": 4294967295, "id": 2, "a": "b"})]
    compress = "SET GLOBAL log_bin_compress = {}" if is_mariadb else "SET binlog_transaction_compression = {}"
    insert = "INSERT INTO t (a, id) VALUES (repeat('c', 999), 3)"
    db.sql("RENAME TABLE t TO _gone, older TO t", compress.format(1), insert, compress.format(0))
    db.sql("UPDATE t SET a = 'd'")
    assert changes.rows(2) == [("c", {"a": "c" * 999, "id": 3}), ("u", {"a": "d", "id": 3})]
    bench.instances[-1].stop()
    db.sql("DELETE FROM t")
    bench.source(ONLY_WARNS | {"table.include.list": "shop.t"})
    assert changes.rows(1) == [("d", {"a": "d", "id": 3})]


@on(*ALL)
def test_a_purged_binlog_or_a_lost_slot_is_an_error_until_a_new_snapshot_is_allowed(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    instance = bench.source()
    changes.take(1)
    db.sql("UPDATE t SET a = 'b'")
    changes.take(1)
    instance.stop()
    db.sql("UPDATE t SET a = 'lost'")

    def lose():
        with contextlib.suppress(Exception):
            if isinstance(db, Postgres):
                create = "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')"
                return db.sql("SELECT pg_drop_replication_slot('debezium')", create)
            newest = db.sql("FLUSH LOGS", "SHOW BINARY LOGS")[-1][0]
            return db.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")[0][0] == newest

    # The server keeps what a reader still holds.
    until(lose, PATIENCE, "the loss")
    instance = bench.source()
    assert "cannot be read" in bench.wait_for_error("snapshot.mode=when_needed")
    instance.kill()
    instance = bench.source({"snapshot.mode": "when_needed"})
    assert changes.rows(1) == [("r", {"id": 1, "a": "lost"})]
    instance.until(lambda: "taking a new snapshot" in "".join(instance.exceptions), "the warning")
    db.sql("UPDATE t SET a = 'c'")
    assert changes.rows(1) == [("u", {"id": 1, "a": "c"})]


@on(*MYSQLS)
@pytest.mark.parametrize("setting", ["binlog_format=STATEMENT", "binlog_row_image=MINIMAL"])
def test_a_change_that_is_logged_without_its_rows_stops_the_source(bench, db, setting):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    instance = bench.source()
    changes.take(1)
    db.sql(f"SET {setting}", "UPDATE t SET a = 'b'")
    db.sql("UPDATE t SET a = 'c'")
    bench.wait_for_error(setting.split("=")[0])
    instance.stop()
    bench.source({"event.processing.failure.handling.mode": "warn"})
    assert changes.rows(1) == [("u", {"id": 1, "a": "c"})]


def prepare_xa(db, xid, *statements):
    db.sql(f"XA START '{xid}'", *statements, f"XA END '{xid}'", f"XA PREPARE '{xid}'")


def commit_xa(db, xid):
    # The server may not have noticed yet that the session which has prepared it has ended.
    def is_committed():
        with contextlib.suppress(pymysql.OperationalError):
            return db.sql(f"XA COMMIT '{xid}'") == []

    until(is_committed, PATIENCE, "the commit")


@on(*MYSQLS)
def test_an_xa_transaction_that_spans_the_snapshot_is_published_at_its_commit(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a'), (2, 'b')")
    prepare_xa(db, "older", "UPDATE t SET a = 'c' WHERE id = 1", "DELETE FROM t WHERE id = 2")
    db.sql("FLUSH LOGS")
    # An XID can be used again.
    prepare_xa(db, "newer", "INSERT INTO t VALUES (3, 'd')")
    commit_xa(db, "newer")
    prepare_xa(db, "newer", "INSERT INTO t VALUES (4, 'e')")
    changes = Changes(bench)
    instance = bench.source()
    assert changes.rows(3) == [("r", {"id": 1, "a": "a"}), ("r", {"id": 2, "a": "b"}), ("r", {"id": 3, "a": "d"})]
    commit_xa(db, "newer")
    commit_xa(db, "older")
    db.sql("INSERT INTO t VALUES (5, 'f')")
    assert changes.rows(5) == [
        ("c", {"id": 4, "a": "e"}),
        ("u", {"id": 1, "a": "c"}),
        ("d", {"id": 2, "a": "b"}),
        None,
        ("c", {"id": 5, "a": "f"}),
    ]
    assert "may be missing" not in instance.log_text()


@on(*MYSQLS)
@pytest.mark.parametrize(("mode", "way_out"), [("initial", "snapshot"), ("no_data", "snapshot"), ("no_data", "skip")])
def test_an_xa_transaction_whose_rows_were_purged_stops_the_source_at_its_commit(bench, db, mode, way_out):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    prepare_xa(db, "purged", "INSERT INTO t VALUES (2, 'b')")
    try:
        kept = db.sql("FLUSH LOGS", "SHOW BINARY LOGS")[-1][0]

        def purge():
            with contextlib.suppress(pymysql.MySQLError):
                return db.sql("FLUSH LOGS", f"PURGE BINARY LOGS TO '{kept}'", "SHOW BINARY LOGS")[0][0] == kept

        # The server keeps what a reader or its own recovery still needs.
        until(purge, PATIENCE, "the purge")
        changes = Changes(bench)
        instance = bench.source({"snapshot.mode": mode})
        instance.until(lambda: "reading changes" in instance.log_text(), "the start")
    finally:
        # Its locks would hold up the tests that follow.
        commit_xa(db, "purged")
    if mode == "initial":
        assert changes.rows(1) == [("r", {"id": 1, "a": "a"})]
    db.sql("INSERT INTO t VALUES (3, 'c')")
    error = bench.wait_for_error("XA transaction")
    assert "purged" in error and "snapshot.mode=when_needed" in error and "handling.mode=warn" in error
    instance.stop()

    # A snapshot is preferred to skipping if both are allowed.
    skipping = {"event.processing.failure.handling.mode": "warn"}
    instance = bench.source(skipping | {"snapshot.mode": "when_needed" if way_out == "snapshot" else mode})
    if way_out == "snapshot":
        assert changes.rows(3) == [("r", {"id": 1, "a": "a"}), ("r", {"id": 2, "a": "b"}), ("r", {"id": 3, "a": "c"})]
    else:
        assert changes.rows(1) == [("c", {"id": 3, "a": "c"})]
    instance.until(lambda: "XA transaction may be missing" in "".join(instance.exceptions), "the warning")
    db.sql("INSERT INTO t VALUES (4, 'd')")
    assert changes.rows(1) == [("c", {"id": 4, "a": "d"})]


@on(*ALL)
def test_a_row_of_an_interrupted_snapshot_that_is_deleted_gets_its_delete(bench, db):
    count = 5000
    db.sql(TABLE, f"INSERT INTO t SELECT i, repeat('x', 1000) FROM {numbers(db, count)} ORDER BY i")
    changes = Changes(bench)
    instance = bench.source()
    assert changes.rows(1)[0][1]["id"] == 1
    instance.kill()
    db.sql("DELETE FROM t WHERE id = 1", "UPDATE t SET a = 'changed' WHERE id = 2")
    bench.source()
    db.sql("INSERT INTO t VALUES (0, 'end')")
    table, has_last = {1: "x"}, False
    while not has_last or 0 not in table:
        [change] = changes.take(1)
        if change and change["after"]:
            table[change["after"]["id"]] = change["after"]["a"]
            has_last |= change["source"]["snapshot"] == "last"
        elif change:
            del table[change["before"]["id"]]
    assert table == dict(db.sql("SELECT * FROM t"))


@on(*ALL)
def test_a_large_transaction_takes_bounded_memory_while_the_broker_is_slow(bench, db):
    count = 1500
    db.sql("CREATE TABLE t (id int PRIMARY KEY, a text)", "INSERT INTO t VALUES (0, '')")
    changes = Changes(bench)
    instance = bench.source()
    changes.take(1)
    before = instance.rss_mb()
    with frozen(bench.server.process):
        db.sql(f"INSERT INTO t SELECT i, repeat('x', 60000) FROM {numbers(db, count)} ORDER BY i")
    assert [changes.rows(1)[0][1]["id"] for _ in range(count)] == list(range(1, count + 1))
    status = pathlib.Path(f"/proc/{instance.process.pid}/status").read_text()
    assert int(status.split("VmHWM:")[1].split()[0]) / 1024 - before < 45


@on(Postgres)
def test_the_slot_is_advanced_only_to_what_is_stored(bench, db):
    db.sql(TABLE, "CREATE TABLE other (id int)", "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    instance = bench.source({"table.include.list": "public.t", "publication.autocreate.mode": "filtered"})
    changes.take(1)

    def commit(statement):
        """Returns a position inside the transaction."""
        return db.sql(f"{statement} RETURNING pg_current_wal_insert_lsn()::text")[0][0]

    def has_passed(lsn):
        return db.sql(f"SELECT confirmed_flush_lsn > '{lsn}' FROM pg_replication_slots WHERE active") == [(True,)]

    # The WAL of a table that is not captured is released too.
    lsn = commit("INSERT INTO other VALUES (1)")
    instance.until(lambda: has_passed(lsn), "the slot")
    with frozen(bench.server.process):
        lsn = commit("UPDATE t SET a = 'b'")
        replies = set()
        query = f"SELECT reply_time FROM pg_stat_replication WHERE sent_lsn > '{lsn}'"
        instance.until(lambda: replies.update(db.sql(query)) or len(replies) > 2, "replies after the change")
        assert not has_passed(lsn)
    instance.until(lambda: has_passed(lsn), "the slot")
    assert changes.rows(1) == [("u", {"id": 1, "a": "b"})]


@on(Postgres)
def test_a_large_value_that_an_update_leaves_alone(bench, db):
    db.sql("CREATE TABLE t (id int PRIMARY KEY, n int, a text); ALTER TABLE t ALTER a SET STORAGE EXTERNAL")
    db.sql("INSERT INTO t VALUES (1, 0, repeat('x', 9000))")
    changes = Changes(bench)
    bench.source()
    changes.take(1)
    db.sql("UPDATE t SET n = 1", "ALTER TABLE t REPLICA IDENTITY FULL", "UPDATE t SET n = 2")
    assert [row["a"] for _, row in changes.rows(2)] == ["__debezium_unavailable_value", "x" * 9000]


@on(*ALL)
def test_tls_and_a_start_without_a_snapshot(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    configs = {db.tls_key: db.strict_tls, "database.sslrootcert": db.trusted, "snapshot.mode": "no_data"}
    bench.source(configs)
    bench.wait_for_error("certificate")
    bench.instances[-1].kill()
    instance = bench.source(configs | {"database.hostname": "localhost"})
    instance.until(lambda: "reading changes" in instance.log_text(), "the start")
    db.sql("INSERT INTO t VALUES (2, 'b')")
    assert changes.rows(1) == [("c", {"id": 2, "a": "b"})]


@on(Postgres)
def test_the_snapshot_follows_a_publication_of_some_rows_and_columns_of_partitions(bench, db):
    db.sql(
        "CREATE TABLE t (id int PRIMARY KEY, a text, hidden text) PARTITION BY RANGE (id)",
        "CREATE TABLE part PARTITION OF t DEFAULT; INSERT INTO t VALUES (1, 'a', 'x'), (2, 'b', 'x')",
        "CREATE PUBLICATION dbz_publication FOR TABLE t (id, a) WHERE (id > 1) WITH (publish_via_partition_root)",
        f"CREATE ROLE reader LOGIN REPLICATION PASSWORD '{PASSWORD}'",
        "GRANT USAGE ON SCHEMA public TO reader; GRANT SELECT ON t TO reader",
    )
    changes = Changes(bench)
    bench.source({"database.user": "reader"})
    assert changes.rows(1) == [("r", {"id": 2, "a": "b"})]
    db.sql("UPDATE t SET a = 'c'")
    assert changes.rows(1) == [("u", {"id": 2, "a": "c"})]


@on(*ALL)
def test_only_a_snapshot_leaves_no_slot_and_is_not_repeated(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    for run in (1, 2):
        instance = bench.source({"snapshot.mode": "initial_only"})
        # Both processes write to one log.
        instance.until(lambda one=instance, run=run: one.log_text().count("no more records") == run, "the end")
        instance.stop()
        db.sql("UPDATE t SET a = 'b'")
    assert json.loads(changes.consumer.receive(PATIENCE * 1000).data())["after"] == {"id": 1, "a": "a"}
    assert bench.backlog(f"db.{db.schema}.t", "test") == 1
    assert not isinstance(db, Postgres) or db.sql("SELECT * FROM pg_replication_slots") == []


@on(*MYSQLS)
def test_a_user_without_the_right_to_a_global_lock(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')", f"CREATE USER reader IDENTIFIED BY '{PASSWORD}'")
    db.sql("GRANT SELECT ON shop.* TO reader", "GRANT REPLICATION SLAVE ON *.* TO reader")
    if isinstance(db, Mysql):
        db.sql("GRANT LOCK TABLES ON shop.* TO reader", "GRANT REPLICATION CLIENT ON *.* TO reader")
    changes = Changes(bench)
    instance = bench.source({"database.user": "reader"})
    instance.until(lambda: instance.error() or "reading changes" in instance.log_text(), "the start")
    assert not instance.error()
    db.sql("UPDATE t SET a = 'b'")
    assert changes.rows(2) == [("r", {"id": 1, "a": "a"}), ("u", {"id": 1, "a": "b"})]


@on(*MYSQLS)
def test_ddl_is_read_in_the_character_set_of_its_session(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    bench.source()
    changes.take(1)
    db.sql("SET NAMES latin1", "ALTER TABLE t ADD größe enum('groß')".encode("latin1"))
    db.sql("UPDATE t SET größe = 1", "ALTER TABLE t DROP größe", "UPDATE t SET a = 'b'")
    assert changes.rows(2) == [("u", {"id": 1, "a": "a", "größe": "groß"}), ("u", {"id": 1, "a": "b"})]


@on(Postgres)
def test_two_sources_share_a_filtered_publication_and_one_includes_a_partitioned_table(bench, db):
    db.sql(f"{TABLE} PARTITION BY RANGE (id)", "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (2)")
    db.sql("INSERT INTO t VALUES (1, 'a'); CREATE TABLE u AS TABLE t")
    topics = {name: Changes(bench, f"db.public.{name}") for name in "tu"}
    configs = {"publication.autocreate.mode": "filtered", "connector.class": "x", "heartbeat.interval.ms": 1}
    for name, changes in topics.items():
        instance = bench.source(configs | {"table.include.list": f"public.{name}", "slot.name": name}, name=name)
        assert changes.rows(1) == [("r", {"id": 1, "a": "a"})]
        assert "`heartbeat.interval.ms` has no effect" in instance.log_text()
    db.sql("CREATE TABLE high PARTITION OF t DEFAULT")
    for name, changes in topics.items():
        db.sql(f"INSERT INTO {name} VALUES (2, 'b')")
        assert changes.rows(1) == [("c", {"id": 2, "a": "b"})]


@on(Postgres)
def test_a_table_that_is_created_again_is_reported_and_gets_a_snapshot(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    db.sql("CREATE PUBLICATION dbz_publication FOR TABLE t")
    configs = ONLY_WARNS | {"table.include.list": "public.t"}
    instance = bench.source(configs)
    changes.take(1)
    instance.until(lambda: "reading changes" in instance.log_text(), "the stream")
    db.sql("DROP TABLE t", TABLE, "INSERT INTO t VALUES (2, 'b')")
    instance.until(lambda: "the publication lacks tables" in instance.log_text(), "the warning")
    instance.stop()
    bench.source(configs | {"publication.autocreate.mode": "filtered"})
    assert changes.rows(1) == [("r", {"id": 2, "a": "b"})]


@on(*ALL)
def test_a_truncation_that_is_not_published_is_reported(bench, db):
    db.sql(TABLE)
    instance = bench.source({"skipped.operations": "t"})
    instance.until(lambda: "reading changes" in instance.log_text(), "the stream")
    db.sql("TRUNCATE TABLE t")
    instance.until(lambda: f"the truncation of {db.schema}.t is not published" in instance.log_text(), "the warning")


@on(Postgres)
def test_unlogged_tables_and_generated_columns_stop_the_source_before_it_has_a_slot(bench, db):
    db.sql(TABLE, *(f"CREATE UNLOGGED TABLE {name} (id int)" for name in "uv"))
    db.sql("ALTER TABLE t ADD twice int GENERATED ALWAYS AS (id * 2) STORED", "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    bench.source({"table.include.list": "public.[tu]"})
    assert "gap.handling.mode=warn" in bench.wait_for_error("unlogged tables cannot be captured: exclude public.u, or")
    db.sql("ALTER TABLE u SET LOGGED")
    bench.wait_for_error("exclude public.t.twice, and")
    assert db.sql("SELECT * FROM pg_replication_slots") == []
    db.sql("ALTER TABLE t DROP twice")
    assert changes.rows(1) == [("r", {"id": 1, "a": "a"})]


@on(Postgres)
def test_accepted_gaps_and_the_unread_changes_of_a_detached_partition_are_reported(bench, db):
    db.sql(f"{TABLE} PARTITION BY LIST (id)", "CREATE TABLE part PARTITION OF t DEFAULT", "CREATE TABLE other (n int)")
    db.sql("CREATE TABLE u (id int, twice int GENERATED ALWAYS AS (id * 2) STORED)", "CREATE UNLOGGED TABLE v (n int)")
    configs = {"table.include.list": "public.[tuv]", "gap.handling.mode": "warn"}
    instance = bench.source(configs)
    instance.until(lambda: "reading changes" in instance.log_text(), "the stream")
    assert "exclude public.u.twice, and" in instance.log_text() and "exclude public.v, or" in instance.log_text()
    instance.stop()
    db.sql("INSERT INTO other VALUES (1)", "ALTER TABLE other ADD m int")
    db.sql("INSERT INTO t VALUES (1, 'a')", "ALTER TABLE t DETACH PARTITION part")
    instance = bench.source(configs)
    assert instance.until(lambda: re.findall(r"(\w+) was detached", instance.log_text()), "the warning") == ["part"]


@on(Mariadb)
def test_a_published_transaction_that_is_rolled_back_stops_the_source(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    instance = bench.source()
    changes.take(1)
    db.sql("XA START 'x'", "INSERT INTO t VALUES (2, 'b')", "XA END 'x'", "XA PREPARE 'x'", "XA ROLLBACK 'x'")
    db.sql("INSERT INTO t VALUES (3, 'c')")
    assert "gap.handling.mode=warn" in bench.wait_for_error("rolled back")
    instance.stop()
    bench.source({"gap.handling.mode": "warn"})
    assert changes.rows(2) == [("c", {"id": 2, "a": "b"}), ("c", {"id": 3, "a": "c"})]


@on(Mariadb)
def test_a_cascading_foreign_key_stops_the_source_unless_gaps_are_accepted(bench, db):
    db.sql(TABLE, "CREATE TABLE plain (id int, FOREIGN KEY (id) REFERENCES t (id))")
    db.sql("CREATE TABLE u (id int, FOREIGN KEY (id) REFERENCES t (id) ON DELETE CASCADE)")
    instance = bench.source()
    bench.wait_for_error("what foreign keys change in shop.u:")
    instance.stop()
    instance = bench.source({"table.exclude.list": "shop.u"})
    instance.until(lambda: "reading changes" in instance.log_text(), "the stream")
    db.sql("ALTER TABLE plain ADD FOREIGN KEY (id) REFERENCES t (id) ON UPDATE SET NULL")
    bench.wait_for_error("change in shop.plain:")
    instance.stop()
    instance = bench.source({"table.exclude.list": "shop.u", "gap.handling.mode": "warn"})
    instance.until(lambda: "change in shop.plain:" in "".join(instance.exceptions), "the warning")
    db.sql("INSERT INTO t VALUES (1, 'a')")
    instance.until(lambda: instance.count("processed") and not instance.error(), "the next change")


@on(Mariadb)
def test_a_cascading_foreign_key_on_text_stops_the_copy_of_a_database(bench, db):
    db.sql("CREATE TABLE p (code varchar(9) PRIMARY KEY)")
    db.sql("CREATE TABLE u (code varchar(9), FOREIGN KEY (code) REFERENCES p (code) ON DELETE CASCADE)")
    db.sql("INSERT INTO p VALUES ('a')", "INSERT INTO u VALUES ('A')")
    bench.source({"topic.mode": "database", "table.include.list": "shop[.].*"})
    assert "gap.handling.mode=warn" in bench.wait_for_error("in shop.u: a copy with another collation")


@on(*ALL)
def test_only_a_table_that_is_added_later_gets_a_snapshot(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')", "CREATE TABLE u AS SELECT * FROM t")
    changes = Changes(bench, "out")
    configs = MAXWELL | ({"publication.autocreate.mode": "filtered"} if isinstance(db, Postgres) else {})
    rounds = [("t", ["bootstrap-insert t"]), ("[tu]", ["update t", "bootstrap-insert u"]), ("[tu]", ["update t"])]
    for tables, expected in rounds:
        instance = bench.source(configs | {"table.include.list": f"{db.schema}.{tables}"})
        assert [f"{change['type']} {change['table']}" for change in changes.take(len(expected))] == expected
        db.sql("UPDATE t SET a = 'running'")
        assert changes.take(1)[0]["data"]["a"] == "running"
        instance.stop()
        db.sql("UPDATE t SET a = 'stopped'")


@on(*MYSQLS)
def test_the_source_continues_by_gtid_on_a_replica_and_back(bench, db, tmp_path):
    is_mysql = isinstance(db, Mysql)
    word, executed = ("SOURCE", "@@global.gtid_executed") if is_mysql else ("MASTER", "@@gtid_binlog_pos")
    with contextlib.closing(type(db)(tmp_path / "replica")) as replica:
        replica.server_id = 2
        replica.start()
        [(start,)] = db.sql(f"SELECT {executed}")
        primary = f"{word}_HOST='127.0.0.1', {word}_PORT={db.port}, {word}_USER='hulse', {word}_PASSWORD='{PASSWORD}'"
        if is_mysql:
            replica.sql("RESET BINARY LOGS AND GTIDS", f"SET GLOBAL gtid_purged = '{start}'")
            replica.sql(f"CHANGE REPLICATION SOURCE TO {primary}, SOURCE_AUTO_POSITION=1, SOURCE_SSL=1")
        else:
            replica.sql("RESET MASTER", f"SET GLOBAL gtid_slave_pos = '{start}'")
            replica.sql(f"CHANGE MASTER TO {primary}, MASTER_USE_GTID=slave_pos")
        db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
        changes = Changes(bench)
        instance = bench.source()
        changes.take(1)
        db.sql("ALTER TABLE t ADD b int", "UPDATE t SET b = 1")
        changes.take(1)
        instance.stop()
        db.sql("UPDATE t SET b = 2")

        instance = bench.source({"database.port": replica.port})
        bench.wait_for_error("lacks some of the GTIDs")
        replica.sql("START REPLICA")
        assert changes.rows(1) == [("u", {"id": 1, "a": "a", "b": 2})]
        instance.stop()
    # This time no transaction follows the offset.
    instance = bench.source()
    instance.until(lambda: instance.log_text().count("continuing by GTID") == 2, "the position")
    db.sql("UPDATE t SET b = 3")
    assert changes.rows(1) == [("u", {"id": 1, "a": "a", "b": 3})]


@on(Postgres)
def test_positions_in_their_first_format_are_read(configured, db, tmp_path):
    """The archive is never written anew. It has a broker's data with the offsets of two sources, and the binlog that
    one of them has read up to its last transaction. Only the stored definition tells the columns of that change."""
    if Mariadb.missing():
        languages.missing(Mariadb.missing())
    with tarfile.open(E2E / "golden/change-data-offsets-1.tar.gz") as archive:
        archive.extractall(tmp_path)

    class Restored(Mariadb):
        def install(self, options):
            super().install(options)
            shutil.copytree(tmp_path / "binlog", self.data, dirs_exist_ok=True)

    server = configured()
    with DatabaseBench(server, Restored(tmp_path / "mariadb"), tmp_path) as bench:
        changes = Changes(bench, "resumed")
        bench.source(MAXWELL, name="mysql", sink={"topic": "resumed"})
        assert changes.take(1)[0]["data"] == {"id": 3, "size": "large", "a": "é", "added": 4294967295}
        bench.instances.append(Instance(server, "source", db.source, db.source_configs(), tmp_path, "postgres"))
        assert "the changes after 0/19417B0 cannot be read" in bench.wait_for_error("another server")


@on(Postgres)
def test_the_delay_grows_while_a_snapshot_keeps_failing(bench, db):
    db.sql(TABLE, "ALTER TABLE t ENABLE ROW LEVEL SECURITY", "CREATE PUBLICATION dbz_publication FOR ALL TABLES")
    db.sql(f"CREATE ROLE restricted LOGIN REPLICATION PASSWORD '{PASSWORD}'")
    db.sql("GRANT USAGE ON SCHEMA public TO restricted; GRANT SELECT ON t TO restricted")
    source = bench.source({"database.user": "restricted"})
    source.until(lambda: source.log_text().count("row-level security") >= 6, "six attempts")
    failures = re.findall(r"^(\S+)Z .*row-level security", source.log_text(), re.MULTILINE)
    fifth, sixth = map(datetime.datetime.fromisoformat, failures[4:6])
    assert (sixth - fifth).total_seconds() > 1.5


@on(*MYSQLS)
def test_enums_and_sets_keep_their_members_in_every_character_set(bench, db):
    columns, hexadecimal = [], []
    for (charset,) in db.sql("SELECT character_set_name FROM information_schema.character_sets"):
        (text,) = db.sql(f"SELECT CONVERT(CONVERT('a😀éЖ中あ한שกαաა' USING {charset}) USING utf8mb4)")[0]
        text = text.replace("?", "")
        if charset == "binary" and isinstance(db, Mysql):
            # MySQL cannot create such a column.
            text = text.replace("😀", "")
        columns += [f"{kind}_{charset} {kind}('why?', '{text}') CHARSET {charset}" for kind in ("enum", "set")]
        if charset in ("latin1", "koi8r", "gbk", "ucs2", "utf16", "utf32"):
            (digits,) = db.sql(f"SELECT HEX(CONVERT('{text}' USING {charset}))")[0]
            hexadecimal += [f"hex_{charset} enum('b', x'{digits}') CHARSET {charset}"]
    definition = f"({', '.join(columns + hexadecimal)})"
    values = "VALUES " + ", ".join(f"({', '.join(n * len(columns + hexadecimal))})" for n in "12")
    db.sql(f"CREATE TABLE t {definition}", f"CREATE TABLE unused {definition}", f"INSERT INTO t {values}")
    changes = Changes(bench, "out")
    bench.source(MAXWELL)
    expected = [change["data"] for change in changes.take(2)]
    assert "😀" in expected[1]["enum_utf8mb4"]
    # The definition comes from the server's catalogue, from a user's statement, and from one that the server writes.
    db.sql(f"INSERT INTO unused {values}", f"CREATE TABLE u {definition}", f"INSERT INTO u {values}")
    db.sql("CREATE TABLE v AS SELECT * FROM t")
    for _ in range(3):
        assert [change["data"] for change in changes.take(2)] == expected


@on(*MYSQLS)
def test_the_binlog_has_every_character_as_the_server_converts_it(bench, db):
    pairs = [bytes([first, second]) for first in range(0x80, 0x100) for second in range(0x40, 0x100)]
    longer = {
        2: pairs,
        3: pairs + [b"\x8f" + pair for pair in pairs],
        4: pairs + [chr(point).encode("gb18030") for point in (*range(0x80, 0xD800), *range(0xE000, 0x110000, 17))],
    }
    unicode = "".join(map(chr, (*range(0xD800), *range(0xE000, 0x10000), *range(0x10000, 0x110000, 257))))
    changes, expected = Changes(bench, "out"), {}
    db.sql("CREATE TABLE codes (code varbinary(4), width int)", TABLE, "INSERT INTO t VALUES (1, '')")
    with db.connect() as connection, connection.cursor() as cursor:
        singles = [(bytes([byte]), 0) for byte in range(256)]
        codes = singles + [(code, width) for width, codes in longer.items() for code in codes]
        cursor.executemany("INSERT INTO codes VALUES (%s, %s)", codes)
        bench.source(MAXWELL | {"table.exclude.list": "shop.codes"})
        changes.take(1)
        cursor.execute("SET sql_mode = '', group_concat_max_len = 4000000")
        for name, width in db.sql("SELECT character_set_name, maxlen FROM information_schema.character_sets"):
            if name == "binary":
                continue
            cursor.execute(f"CREATE TABLE t_{name} (a mediumtext CHARSET {name})")
            if name.startswith(("utf", "ucs")):
                cursor.execute(f"INSERT INTO t_{name} VALUES (%s)", [unicode])
            else:
                text = f"CONVERT(code USING {name})"
                valid = f"width IN (0, {width}) AND CHAR_LENGTH({text}) = 1 AND HEX({text}) = HEX(code)"
                joined = f"SELECT GROUP_CONCAT(code SEPARATOR '') FROM codes WHERE {valid}"
                cursor.execute(f"INSERT INTO t_{name} {joined}")
            expected[name] = db.sql(f"SELECT a FROM t_{name}")[0][0]
    assert "〜" in expected["sjis"] and min(map(len, expected.values())) >= 128
    for name, text in expected.items():
        found = changes.take(1)[0]["data"]["a"]
        assert [pair for pair in zip(found, text, strict=True) if pair[0] != pair[1]][:5] == [], name
