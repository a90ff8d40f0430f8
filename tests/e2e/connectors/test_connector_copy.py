"""One source and one sink copy a whole database. `change_data_run.py` has the long run of the workload."""

import contextlib
import json
import re
import shutil
import subprocess
import tarfile

import languages
import pulsar
import pymysql
import pytest
from connector_suite import ADMIN, PATIENCE, assert_same, details_of, hulse_io
from connector_targets_database import Mariadb, Postgres
from database_copy import Copy, Workload, read
from database_support import ALL, MYSQLS, DatabaseBench, bench, databases, db, on  # noqa: F401
from harness import E2E
from round_trip import RoundTrip
from test_connector_change_data import numbers

# ruff: noqa: F811

TABLE = "CREATE TABLE t (id int PRIMARY KEY, n int)"


def started(bench, *statements, **configs):
    copy = Copy(bench)
    copy.both(TABLE, *statements)
    copy.db.sql("INSERT INTO t VALUES (1, 0), (2, 0)")
    copy.start_sink(**configs)
    copy.start_source()
    copy.wait("t")
    return copy


@on(*ALL)
@pytest.mark.parametrize("target", [Postgres, Mariadb])
def test_a_reader_of_the_copy_sees_only_whole_transactions_through_kills(bench, db, databases, target):
    Workload(bench, databases(target), seed=1).run(transactions=60, kills=3)


@on(*ALL)
def test_rows_of_every_type_are_found_without_a_key(bench, db):
    copy, trip, mirror = Copy(bench), RoundTrip(bench, "debezium", 1), RoundTrip(bench, "debezium", 1)
    mirror.db, is_postgres = copy.target, isinstance(db, Postgres)
    for one in (trip, mirror):
        one.create()
    copy.target.sql("DELETE FROM t")
    copy.both("ALTER TABLE t DROP " + ("CONSTRAINT t_pkey, REPLICA IDENTITY FULL" if is_postgres else "PRIMARY KEY"))
    copy.start_sink()
    copy.start_source()
    for statement in ("SELECT 1", "UPDATE t SET id = -id", "DELETE FROM t WHERE id = -1"):
        db.sql(statement)
        copy.wait("(SELECT id FROM t) ids")
        assert_same(mirror.read("t"), trip.read("t"))


@on(*ALL)
def test_tables_are_created_altered_and_truncated(bench, db):
    db.sql("CREATE TABLE u (id int PRIMARY KEY)", "INSERT INTO u VALUES (1)")
    copy = started(bench, autoCreate=True, autoEvolve=True)
    db.sql("CREATE TABLE v (day date PRIMARY KEY)", "TRUNCATE TABLE v", "INSERT INTO v VALUES ('2020-01-02')")
    many = f"INSERT INTO t SELECT i + 2, 0 FROM {numbers(db, 1500)}"
    db.sql("TRUNCATE TABLE u", "BEGIN", many, "ALTER TABLE t ADD a text", "UPDATE t SET a = 'a' WHERE id = 1", "COMMIT")
    copy.wait("t", "u", "v")


@on(*ALL)
def test_a_copy_that_differs_or_misses_messages_waits_for_a_repair_or_a_snapshot(bench, db):
    copy = started(bench)
    copy.target.sql("DELETE FROM t WHERE id = 2")
    db.sql("UPDATE t SET n = 1")
    copy.wait_for_error("0 rows")
    assert copy.target.sql("SELECT * FROM t") == [(1, 0)]
    copy.target.sql("INSERT INTO t VALUES (2, 0)")
    copy.wait("t")

    copy.sink.until(lambda: bench.backlog("out") == 0, "an empty backlog")
    copy.sink.stop()
    db.sql("DELETE FROM t WHERE id = 1")
    copy.source.until(lambda: bench.backlog("out"), "the delete")
    assert bench.server.call("POST", f"{ADMIN}out/subscription/c/skip_all")[0] == 204
    db.sql("UPDATE t SET n = 2")
    copy.start_sink()
    copy.wait_for_error("messages are missing")
    bench.send([{"content": b"not from the source"}], "out")
    copy.source.stop()
    copy.start_source({"topic.prefix": "again"})
    copy.wait("t")


@on(Mariadb)
def test_a_former_prefix_gets_a_new_snapshot_and_a_second_source_stops_the_sink(bench, db):
    copy = started(bench)
    for n, prefix in enumerate(["other", "db"], 1):
        copy.source.stop()
        db.sql(f"UPDATE t SET n = {n}")
        copy.start_source({"topic.prefix": prefix})
        copy.wait("t")
    # The copy has a snapshot before the source has stored its end. A source that stops in between takes another.
    copy.source.until(lambda: "reading changes" in copy.source.log_text().split("instance started")[-1], "the stream")
    offsets = bench.client.create_reader("source-source-offsets", pulsar.MessageId.earliest)
    while (offset := offsets.read_next(PATIENCE * 1000)).partition_key() != "snapshot:out":
        pass
    assert type(json.loads(offset.data())["offset"]) is int

    copy.source.stop()
    db.sql("UPDATE t SET n = 3")
    second = bench.source({"topic.mode": "database", "table.include.list": "shop.t"}, name="second")
    copy.wait("t")
    second.stop()
    copy.sink.kill()
    copy.start_sink()
    copy.start_source()
    copy.wait_for_error("only one source")
    assert bench.backlog("out")


@on(*ALL)
def test_a_missing_table_is_waited_for_until_it_is_created_or_a_snapshot_lacks_it(bench, db):
    copy = started(bench)
    db.sql("CREATE TABLE u (id int PRIMARY KEY)", "INSERT INTO u VALUES (1)")
    copy.wait_for_error("does not exist")
    copy.target.sql("CREATE TABLE u (id int PRIMARY KEY)")
    copy.wait("u")
    db.sql("CREATE TABLE v (id int PRIMARY KEY)", "INSERT INTO v VALUES (1)", "UPDATE t SET n = 1")
    copy.sink.until(lambda: re.search(r'\.v` does not exist|"v"` does not exist', copy.sink.error()), "the reason")
    copy.source.stop()
    copy.start_source({"table.include.list": f"{db.schema}[.][tu]"})
    copy.wait("t", "u")


@on(*ALL)
def test_a_snapshot_replaces_only_rows_of_the_copy_and_needs_a_readable_position(bench, db):
    copy = Copy(bench)
    copy.both(TABLE)
    db.sql("INSERT INTO t VALUES (1, 0)")
    copy.target.sql("INSERT INTO t VALUES (7, 7)")
    copy.start_sink()
    copy.start_source()
    copy.wait_for_error("has not written")
    assert copy.target.sql("SELECT * FROM t") == [(7, 7)]
    copy.target.sql("DELETE FROM t")
    copy.wait("t")
    table = '"public"."t"' if isinstance(db, Postgres) else "`mirror`.`t`"
    golden = f"""name = 'table {table}' AND value = '["persistent://public/default/out","{db.schema}","t"]'"""
    assert copy.target.sql(f"SELECT 1 FROM hulse_copies WHERE {golden}")
    copy.target.sql("UPDATE hulse_copies SET value = '{}' WHERE name = 'topic persistent://public/default/out'")
    db.sql("DELETE FROM t")
    copy.wait_for_error("is invalid")
    assert copy.target.sql("SELECT * FROM t") == [(1, 0)]


@on(*ALL)
def test_an_interrupted_snapshot_is_never_seen(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TABLE t (id int PRIMARY KEY, a text)")
    db.sql(f"INSERT INTO t SELECT i, repeat('x', 2000) FROM {numbers(db, 6000)}")
    copy.start_sink()
    copy.start_source()
    copy.source.until(lambda: bench.backlog("out"), "the first rows")
    copy.source.kill()
    copy.sink.until(lambda: copy.sink.count("processed"), "the first batch")
    assert copy.target.sql("SELECT count(*) FROM t")[0][0] in (0, 6000)
    db.sql("DELETE FROM t WHERE id <> 2")
    copy.start_source()
    copy.wait("t")


@on(Postgres)
def test_triggers_deferrable_keys_inheritance_and_large_values(bench, db):
    copy = started(
        bench,
        "CREATE TABLE child (PRIMARY KEY (id)) INHERITS (t)",
        "CREATE TABLE d (id int PRIMARY KEY DEFERRABLE, a text); ALTER TABLE d REPLICA IDENTITY FULL",
        "CREATE TABLE l (id interval PRIMARY KEY, a text, n int GENERATED ALWAYS AS IDENTITY)",
        "ALTER TABLE l ALTER a SET STORAGE EXTERNAL",
        "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n = NEW.n + 1; RETURN NEW; END'",
        "CREATE TRIGGER f BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION f()",
    )
    db.sql("INSERT INTO child VALUES (1, 9)", "UPDATE ONLY t SET n = 5", "TRUNCATE ONLY t")
    db.sql("INSERT INTO d VALUES (1, 'a'), (2, 'b'), (3, 'b')", "UPDATE d SET id = id + 1")
    db.sql("INSERT INTO l VALUES ('1 mon', repeat('x', 4096))", "UPDATE l SET id = '2 mon'")
    copy.wait("t", "d", "l")


@on(*MYSQLS)
def test_unchecked_foreign_keys_and_a_prepared_transaction_that_is_rolled_back(bench, db):
    copy = started(bench, "CREATE TABLE u (id int PRIMARY KEY, FOREIGN KEY (id) REFERENCES t (id) ON DELETE CASCADE)")
    db.sql("SET foreign_key_checks = 0", "INSERT INTO u VALUES (1), (9)", "DELETE FROM t WHERE id = 1")
    copy.wait("t", "u")
    db.sql("XA START 'x'", "INSERT INTO t VALUES (3, 0)", "XA END 'x'", "XA PREPARE 'x'", "XA ROLLBACK 'x'")
    db.sql("INSERT INTO t VALUES (4, 0)")
    copy.wait("t", "u")


@on(*MYSQLS)
def test_only_an_xa_transaction_that_spans_a_snapshot_causes_another(bench, db):
    def prepare(key):
        db.sql(f"XA START 'é{key}'", f"INSERT INTO t VALUES ({key}, 0)", f"XA END 'é{key}'", f"XA PREPARE 'é{key}'")

    def commit(key):
        # The server may not have noticed yet that the session which has prepared it has ended.
        def is_committed():
            with contextlib.suppress(pymysql.OperationalError):
                return db.sql(f"XA COMMIT 'é{key}'") == []

        copy.source.until(is_committed, "the commit")
        db.sql("UPDATE t SET n = n + 1 WHERE id = 1")
        copy.wait("t")

    copy = Copy(bench)
    copy.both(TABLE)
    db.sql("INSERT INTO t VALUES (1, 0)")
    prepare(2)
    copy.start_sink()
    copy.start_source()
    copy.wait("t")
    commit(2)
    prepare(3)
    copy.sink.until(lambda: len(copy.target.sql("SELECT * FROM t")) == 3, "the prepared row")
    copy.source.stop()
    copy.start_source()
    commit(3)
    assert copy.source.log_text().count("snapshot of table read") == 2


@on(*MYSQLS)
def test_a_table_without_transactions_is_refused(bench, db):
    copy = Copy(bench)
    copy.both(TABLE)
    db.sql("ALTER TABLE t ENGINE = MyISAM", "INSERT INTO t VALUES (1, 0)", "CREATE VIEW v AS SELECT 1")
    copy.start_sink()
    copy.start_source()
    bench.wait_for_error("shop.t (MyISAM)")
    if type(db) is Mariadb:
        db.sql("ALTER TABLE t ENGINE = Aria")
        bench.wait_for_error("shop.t (Aria)")
        db.sql("CREATE SEQUENCE s", "ALTER TABLE t ENGINE = InnoDB")
        bench.wait_for_error("shop.s (a sequence)")
    db.sql("DROP TABLE IF EXISTS s", "ALTER TABLE t ENGINE = InnoDB")
    copy.wait("t")


def test_a_copy_goes_on_from_what_0_5_0_has_stored(configured, tmp_path):
    """The archive is never written anew. The copy has the row 2 of a prepared XA transaction, the topic has an update
    that the sink has not read, and the binlog goes on with the commit and the row 3. The source's table is gone, so a
    new snapshot would bring nothing."""
    if Mariadb.missing():
        languages.missing(Mariadb.missing())
    with tarfile.open(E2E / "golden/database-copy-1.tar.gz") as archive:
        archive.extractall(tmp_path)

    class Restored(Mariadb):
        def install(self, options):
            super().install(options)
            shutil.copytree(tmp_path / "binlog", self.data, dirs_exist_ok=True)

    with DatabaseBench(configured(), Restored(tmp_path / "mariadb"), tmp_path) as bench:
        copy = Copy(bench)
        copy.target.sql(*(tmp_path / "copy.sql").read_text().splitlines())
        assert read(copy.target, ["t"]) == [[(1, 0), (2, 0)]]
        copy.start_sink()
        copy.start_source()
        copy.sink.until(lambda: read(copy.target, ["t"]) == [[(1, 1), (2, 0), (3, 0)]], "the later changes")
        assert copy.source.exceptions == []
        assert "snapshot" not in copy.source.log_text()


def test_options_that_would_break_transactions_are_refused():
    sink = {"jdbcUrl": "jdbc:postgresql://127.0.0.1/d", "userName": "u", "tableName": "*"}
    source = {"database.hostname": "127.0.0.1", "database.user": "u", "topic.prefix": "p", "topic.mode": "database"}
    for arguments, expected in [
        (("sink", "jdbc-postgres", sink), "retainOrdering"),
        (("sink", "jdbc-postgres", sink | {"insertMode": "UPSERT"}), "remove `insertMode`"),
        (("source", "debezium-mysql", source | {"skipped.operations": "d"}), "skipped.operations"),
    ]:
        details = json.dumps(details_of(*arguments))
        done = subprocess.run([hulse_io(), "validate"], input=details, capture_output=True, text=True)
        assert done.returncode and expected in done.stdout
