"""What the logs of the databases lack: the rows that DDL changes, and generated columns."""

import contextlib
import re

import psycopg
import pymysql
import pytest
from connector_targets_database import Postgres
from database_support import ALL, MYSQLS, bench, databases, db, on  # noqa: F401
from test_connector_change_data import TABLE, Changes

# ruff: noqa: F811

WARN = {"ddl.handling.mode": "warn", "gap.handling.mode": "warn"}
SNAPSHOT = {"ddl.handling.mode": "snapshot"}
REPLACE = {"ddl.handling.mode": "replace", "skipped.operations": "none"}


class Copy:
    """A sink creates the table `items` and copies `t` into it. The source only warns, unless it gets other keys."""

    def __init__(self, bench, configs=None, evolves=True, base=WARN):
        self.bench, self.db, self.configs, self.marks = bench, bench.target, base | (configs or {}), 1000
        self.sink = bench.sink({"autoCreate": True, "autoEvolve": evolves}, inputs=[f"db.{self.db.schema}.t"])
        self.source = None
        self.restart({})
        self.wait()

    def restart(self, configs, *statements):
        """Runs the statements while the source is stopped. Returns when a later row has arrived."""
        if self.source and self.source.process.poll() is None:
            self.source.stop()
        for statement in statements:
            self.db.sql(statement)
        log = self.source.log_text() if self.source else ""
        lists = {"table.include.list": f"{self.db.schema}.t"}
        self.source = self.bench.source(lists | self.configs | configs, name="source")
        self.source.until(lambda: "reading changes" in self.source.log_text()[len(log) :], "the stream")
        self.marks += 1
        self.db.sql(f"INSERT INTO t (id) VALUES ({self.marks})")
        self.sink.until(lambda: (self.marks,) in self.rows("items", "id"), "the later row")
        self.source.until(lambda: self.source.count("processed"), "a status")

    def rows(self, table, columns):
        # The sink may not have made the table or a column yet.
        with contextlib.suppress(psycopg.ProgrammingError, pymysql.DatabaseError):
            return self.db.sql(f"SELECT {columns} FROM {table} ORDER BY id")
        return []

    def wait(self, columns="id, a"):
        expected = self.db.sql(f"SELECT {columns} FROM t ORDER BY id")
        self.source.until(lambda: self.rows("items", columns) == expected, f"the copy of {expected}")

    def warnings(self):
        # The server may not have noticed the end of the former process at once.
        return [text for text in self.source.exceptions if "is in use" not in text]

    def advice(self):
        """Waits for a warning in the status, and returns the mode that it names."""
        pattern = rf"copies of {self.db.schema}\.t may differ.*ddl\.handling\.mode=(\w+)"
        return self.source.until(lambda: re.findall(pattern, "\n".join(self.source.exceptions)), "the warning")[-1]


@on(*ALL)
def test_by_default_the_rows_that_ddl_changes_are_published(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    copy = Copy(bench, base={})
    copy.restart({}, "ALTER TABLE t ADD b decimal(5, 2) DEFAULT 7.25")
    copy.wait("id, a, b")
    assert copy.warnings() == []


@on(*ALL)
@pytest.mark.parametrize(
    ("statement", "reason"), [("TRUNCATE TABLE t", "t may differ"), ("DROP TABLE t", "t is gone")], ids=["cut", "drop"]
)
def test_rows_that_go_without_deletes_stop_the_source_until_it_may_truncate_the_copies(bench, db, statement, reason):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    copy = Copy(bench, base={})
    db.sql(statement)
    assert "ddl.handling.mode=replace" in bench.wait_for_error(f"{db.schema}.{reason}")
    copy.source.stop()
    lists = {"table.include.list": f"{db.schema}.t"}
    source = bench.source(lists, name="source")
    bench.wait_for_error(reason)
    assert len(db.sql("SELECT * FROM items")) == 2
    source.stop()
    source = bench.source(lists | REPLACE, name="source")
    source.until(lambda: db.sql("SELECT * FROM items") == [], "the empty copy")
    db.sql(TABLE.replace("TABLE", "TABLE IF NOT EXISTS"), "INSERT INTO t VALUES (2, 'b')")
    copy.source = source
    copy.wait()
    assert bench.dead_letters() == []


@on(*ALL)
def test_the_status_tells_of_an_added_default_until_a_snapshot_has_published_it(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    copy = Copy(bench)
    copy.restart({}, "ALTER TABLE t ADD empty_at_first int", "CREATE INDEX i ON t (empty_at_first)")
    assert copy.warnings() == []
    for statements in (["ALTER TABLE t ADD b decimal(5, 2) DEFAULT 7.25"], []):
        copy.restart({}, *statements)
        assert (copy.advice(), copy.rows("items", "b")[0]) == ("snapshot", (None,))
    copy.restart(SNAPSHOT)
    copy.wait("id, a, b")
    rounding = "ALTER b TYPE" if isinstance(db, Postgres) else "MODIFY b"
    copy.restart(SNAPSHOT, f"ALTER TABLE t {rounding} decimal(5, 1)")
    copy.wait("id, a, b")
    db.sql("ALTER TABLE t RENAME COLUMN a TO c")
    copy.wait("id, c, b")
    # This row follows the end of the snapshot.
    db.sql("INSERT INTO t (id) VALUES (2)")
    copy.wait("id, c, b")
    copy.restart({})
    assert copy.warnings() == []


@on(*ALL)
def test_a_column_that_is_dropped_and_added_again_is_reported_and_repaired(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'old')")
    copy = Copy(bench)
    # The name must outlast a restart and a snapshot.
    copy.restart(SNAPSHOT, "ALTER TABLE t DROP a", "ALTER TABLE t ADD b int DEFAULT 7")
    copy.wait("id, b")
    db.sql("INSERT INTO t (id) VALUES (2)")
    copy.wait("id, b")
    copy.restart({}, "ALTER TABLE t ADD other int")
    assert copy.warnings() == []
    unseen = ["ALTER TABLE t ADD c int", "UPDATE t SET c = 1", "ALTER TABLE t DROP c", "ALTER TABLE t ADD c int"]
    for column, statements in (("a", ["ALTER TABLE t ADD a text"]), ("c", unseen)):
        copy.restart({}, *statements)
        assert copy.advice() == "snapshot"
        copy.restart(SNAPSHOT)
        copy.wait(f"id, {column}")


@on(*ALL)
def test_a_table_without_a_key_and_a_swapped_one_are_replaced(bench, db):
    db.sql("CREATE TABLE t (id int, a text)", "INSERT INTO t VALUES (1, 'a')")
    copy = Copy(bench)
    copy.restart(SNAPSHOT, "ALTER TABLE t ADD b int DEFAULT 7")
    assert copy.advice() == "replace"
    copy.wait()
    copy.restart(REPLACE)
    copy.wait("id, a, b")
    copy.restart(REPLACE, "CREATE TABLE u AS SELECT * FROM t WHERE id > 1", "DROP TABLE t", "ALTER TABLE u RENAME TO t")
    copy.wait("id, a, b")


@on(*ALL)
def test_a_swapped_table_gives_the_copy_the_types_that_its_rows_need(bench, db):
    moment = "timestamp" if isinstance(db, Postgres) else "datetime"
    db.sql("CREATE TABLE t (id int PRIMARY KEY, a int, b date, c date)")
    db.sql("INSERT INTO t VALUES (1, 1, '2020-01-02', '2020-01-02')")
    copy = Copy(bench)
    # The second round has a column whose values cannot be converted.
    for types, values in [("c date", "NULL"), ("c boolean", "true")]:
        table = f"CREATE TABLE u (id int PRIMARY KEY, a text, b {moment}, {types})"
        row = f"INSERT INTO u VALUES (1, '007', '2020-01-02 03:04:05', {values}), (2, 'x', NULL, NULL)"
        db.sql("UPDATE items SET c = '2020-01-02'")
        copy.restart(REPLACE, table, row, "DROP TABLE t", "ALTER TABLE u RENAME TO t")
        copy.wait("id, a, b, c")
    assert bench.dead_letters() == []


@on(Postgres)
@pytest.mark.parametrize("evolves", [True, False])
def test_the_copy_of_a_table_follows_another_type_or_stops(bench, db, evolves):
    db.sql("CREATE TABLE t (id int PRIMARY KEY, a timestamp)", "INSERT INTO t VALUES (1, '2020-01-02 03:04:05')")
    copy, migration = Copy(bench, evolves=evolves), "SET timezone = 'UTC'; ALTER TABLE {} ALTER a TYPE timestamptz"
    db.sql(migration.format("t"), "INSERT INTO t VALUES (2, '2020-01-02 03:04:05+02')")
    if not evolves:
        copy.sink.until(lambda: "`a` needs the type timestamptz" in copy.sink.error(), "the reason")
        db.sql(migration.format("items"))
    # A time with a zone equals none without.
    copy.wait()
    copy.restart({})
    assert copy.advice() == "snapshot" and bench.dead_letters() == []


@on(Postgres)
@pytest.mark.parametrize("via_root", [False, True])
def test_attached_and_detached_partitions(bench, db, via_root):
    db.sql(f"{TABLE} PARTITION BY LIST (id)", "CREATE TABLE rest PARTITION OF t DEFAULT")
    copy = Copy(bench, {"publish.via.partition.root": via_root})
    copy.restart({}, "CREATE TABLE created PARTITION OF t FOR VALUES IN (1)", "INSERT INTO t VALUES (1, 'a')")
    assert copy.warnings() == []
    # The source skips this row, because its table is not captured yet.
    copy.restart({}, "CREATE TABLE part (LIKE t INCLUDING ALL)", "INSERT INTO part VALUES (2, 'b')")
    copy.restart({}, "ALTER TABLE t ATTACH PARTITION part FOR VALUES IN (2)")
    assert copy.advice() == "snapshot"
    db.sql("UPDATE items SET a = 'not read again' WHERE id = 1")
    copy.restart(SNAPSHOT)
    copy.wait("id")
    assert copy.rows("items", "a")[:2] == [("not read again",), ("b",)]
    copy.restart(SNAPSHOT, "ALTER TABLE t DETACH PARTITION part")
    assert copy.advice() == "replace"
    copy.restart(REPLACE)
    copy.wait()
    copy.restart({}, "TRUNCATE created")
    assert copy.advice() == "replace"


@on(*MYSQLS)
def test_exchanged_and_dropped_partitions(bench, db):
    partitions = "PARTITION low VALUES LESS THAN (9), PARTITION rest VALUES LESS THAN MAXVALUE"
    db.sql(f"{TABLE} PARTITION BY RANGE (id) ({partitions})", TABLE.replace(" t ", " u "))
    db.sql("INSERT INTO t VALUES (1, 'a')", "INSERT INTO u VALUES (2, 'b')")
    copy = Copy(bench, REPLACE)
    for action in ("EXCHANGE PARTITION low WITH TABLE u", "DROP PARTITION low"):
        db.sql(f"ALTER TABLE t {action}")
        copy.wait()


@on(Postgres)
def test_generated_columns_are_read_on_request(bench, db):
    db.sql("CREATE TABLE t (id int PRIMARY KEY, g text GENERATED ALWAYS AS (upper(a)) STORED, a text)")
    db.sql("INSERT INTO t (id, a) VALUES (1, 'a'), (2, 'b'), (3, 'c')")
    changes = Changes(bench)
    copy = Copy(bench)
    assert changes.rows(1) == [("r", {"id": 1, "a": "a"})]
    copy.restart(SNAPSHOT | {"include.generated.columns": True})
    copy.wait("id, a, g")
    db.sql("INSERT INTO t (id, a) VALUES (4, 'd')", "UPDATE t SET id = 5, a = 'e' WHERE id = 2")
    db.sql("DELETE FROM t WHERE id = 3", "ALTER TABLE t REPLICA IDENTITY FULL", "UPDATE t SET a = 'f' WHERE id = 1")
    copy.wait("id, a, g")
    assert copy.warnings() == []


@on(Postgres)
def test_a_locked_partition_does_not_hold_up_the_changes_of_another(bench, db):
    db.sql(f"{TABLE} PARTITION BY LIST (id)", "CREATE TABLE rest PARTITION OF t DEFAULT")
    db.sql("CREATE TABLE part (LIKE t INCLUDING ALL)", "INSERT INTO part VALUES (1, 'a')")
    copy = Copy(bench)
    copy.source.stop()
    db.sql("ALTER TABLE t ATTACH PARTITION part FOR VALUES IN (1)")
    with db.connect() as session:
        session.execute("BEGIN; LOCK TABLE part")
        copy.restart({})
    copy.restart({})
    assert copy.advice() == "snapshot"
