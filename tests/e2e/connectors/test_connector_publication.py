"""The publication of `debezium-postgres` lets the application's statements work, and follows the captured tables."""

import json

import psycopg
import pytest
from connector_targets_database import Postgres
from database_copy import Copy
from database_support import bench, databases, db, on  # noqa: F401
from hulse import until
from test_connector_api import Connectors, with_hulse_io  # noqa: F401
from test_connector_change_data import TABLE, Changes
from test_connector_copy_migrations import REPLACE, snapshots, start

# ruff: noqa: F811

pytestmark = on(Postgres)


def wait_for_warning(source, text):
    source.until(lambda: any(text in warning for warning in source.exceptions), f"the warning `{text}`")


def published(db, publication="dbz_publication"):
    return {name for (name,) in db.sql(f"SELECT tablename FROM pg_publication_tables WHERE pubname = '{publication}'")}


def test_a_table_that_is_not_captured_needs_no_key(bench, db):
    db.sql(TABLE, "CREATE TABLE other (n int)", "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    source = bench.source({"table.include.list": "public.t"})
    changes.take(1)
    db.sql("UPDATE other SET n = 1", "CREATE TABLE later (n int)", "DELETE FROM later", "UPDATE t SET a = 'b'")
    assert changes.rows(1) == [("u", {"id": 1, "a": "b"})]
    assert source.exceptions == []


@pytest.mark.parametrize(("version", "expected"), [("0.6", ["dbz_publication"]), ("0.7", []), ("0.10", [])])
def test_all_tables_are_published_while_the_cluster_can_go_back(bench, db, version, expected):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes = Changes(bench)
    bench.source(cluster_version=version)
    changes.take(1)
    assert [name for (name,) in db.sql("SELECT pubname FROM pg_publication WHERE puballtables")] == expected
    assert len(db.sql("SELECT pubname FROM pg_publication")) == (1 if expected else 2)


@pytest.mark.parametrize("configs", [{}, {"publication.autocreate.mode": "filtered"}], ids=["auto", "filtered"])
def test_a_captured_table_without_a_replica_identity_has_only_its_inserts_published(bench, db, configs):
    db.sql(
        "CREATE TABLE t (id int); INSERT INTO t VALUES (1)",
        "CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE)",
        "CREATE TABLE nothing (id int PRIMARY KEY); ALTER TABLE nothing REPLICA IDENTITY NOTHING",
        "CREATE TABLE parent (id int) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parent DEFAULT",
        "INSERT INTO parent VALUES (1)",
    )
    changes = Changes(bench)
    source = bench.source(configs | {"gap.handling.mode": "warn"})
    changes.take(1)
    db.sql(*(f"UPDATE {table} SET id = 2" for table in ("t", "deferred", "nothing", "parent")))
    db.sql("INSERT INTO t VALUES (3)")
    assert changes.rows(1) == [("c", {"id": 3})]
    wait_for_warning(source, 'give "public"."t", "public"."deferred", "public"."nothing", "public"."part" a primary')


def test_a_table_without_a_replica_identity_stops_the_source_once_it_is_updated(bench, db):
    db.sql("CREATE TABLE t (id int); INSERT INTO t VALUES (1)")
    changes = Changes(bench)
    bench.source()
    changes.take(1)
    db.sql("INSERT INTO t VALUES (2)")
    assert changes.rows(1) == [("c", {"id": 2})]
    db.sql("UPDATE t SET id = 3")
    assert "REPLICA IDENTITY FULL" in bench.wait_for_error('lacks the updates and deletes of "public"."t"')


def test_the_copy_keeps_the_rows_of_a_table_that_has_only_left_the_publication(bench, db):
    copy = Copy(bench)
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')", "CREATE TABLE u (id int PRIMARY KEY)", "INSERT INTO u VALUES (1)")
    db.sql("CREATE PUBLICATION dbz_publication FOR TABLE t, u")
    start(copy, ["t", "u"])
    copy.source.stop()
    db.sql("ALTER PUBLICATION dbz_publication DROP TABLE u")
    copy.start_source()
    wait_for_warning(copy.source, "public.u is no longer published")
    db.sql("UPDATE t SET a = 'b'")
    copy.wait("t", "u")


def test_a_copy_follows_a_table_that_gains_and_loses_its_replica_identity(bench, db):
    copy = Copy(bench)
    db.sql("CREATE TABLE t (id int)", "INSERT INTO t VALUES (1), (2)")
    start(copy, ["t"], REPLACE)
    db.sql("DELETE FROM t WHERE id = 1", "ALTER TABLE t REPLICA IDENTITY FULL")
    copy.wait("t")
    db.sql("UPDATE t SET id = 3")
    copy.wait("t")
    db.sql("ALTER TABLE t REPLICA IDENTITY DEFAULT")
    copy.source.until(lambda: not published(db), "the move to the publication of inserts")
    db.sql("DELETE FROM t")


@pytest.mark.parametrize("mode", ["initial", "no_data"])
def test_tables_that_are_created_later_have_each_row_published_once(bench, db, mode):
    db.sql("CREATE TABLE log (id int) PARTITION BY LIST (id)")
    topics = {name: Changes(bench, f"db.public.{name}") for name in ("t", "keyless", "part")}
    source = bench.source({"snapshot.mode": mode, "gap.handling.mode": "warn"})
    source.until(lambda: "reading changes" in source.log_text(), "the stream")
    db.sql(
        "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE keyless (id int)",
        "CREATE TABLE part PARTITION OF log DEFAULT",
        *(f"INSERT INTO {name} VALUES (1); UPDATE {name} SET id = id" for name in topics),
    )
    expected = [[("r", {"id": 1})], [("r", {"id": 1})], [("c", {"id": 1})]]
    assert [changes.rows(1) for changes in topics.values()] == expected
    db.sql(*(f"INSERT INTO {name} VALUES (2)" for name in topics))
    assert [changes.rows(1) for changes in topics.values()] == [[("c", {"id": 2})]] * 3
    assert not any("may differ" in warning for warning in source.exceptions)


def test_rows_that_come_and_go_in_a_new_table_are_published_or_reported(bench, db):
    changes = Changes(bench, "db.public.added")
    source = bench.source()
    source.until(lambda: "reading changes" in source.log_text(), "the stream")
    source.stop()
    db.sql("CREATE TABLE added (id int PRIMARY KEY); ALTER PUBLICATION dbz_publication ADD TABLE added")
    db.sql("CREATE TABLE late (id int PRIMARY KEY)")
    db.sql(*(f"INSERT INTO {name} VALUES (1); DELETE FROM {name}" for name in ("added", "late")))
    until(lambda: db.sql("SELECT pg_stat_get_tuples_inserted('late'::regclass)") == [(1,)])
    db.sql("VACUUM late")
    wait_for_warning(bench.source(), "public.late had rows before it joined")
    assert changes.rows(1) == [("c", {"id": 1})]


def test_a_new_table_of_a_copied_database_gets_a_snapshot_of_its_own(bench, db):
    copy = Copy(bench)
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    start(copy, ["t"])
    db.sql("CREATE TABLE u (id int PRIMARY KEY)", "INSERT INTO u VALUES (1)", "UPDATE u SET id = 2")
    copy.wait("u")
    copy.source.until(lambda: len(snapshots(copy)) > 1, "the snapshot")
    assert snapshots(copy) == ["t", "u"]


def test_a_publication_of_all_tables_stays_and_the_status_names_the_tables_that_it_breaks(bench, db):
    db.sql("CREATE TABLE other (n int)", "CREATE PUBLICATION dbz_publication FOR ALL TABLES")
    changes = Changes(bench)
    source = bench.source({"table.include.list": "public.t"})
    source.until(lambda: "reading changes" in source.log_text(), "the stream")
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')", "UPDATE t SET a = 'b'")
    assert changes.rows(2) == [("c", {"id": 1, "a": "a"}), ("u", {"id": 1, "a": "b"})]
    assert db.sql("SELECT pubname, puballtables FROM pg_publication") == [("dbz_publication", True)]
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        db.sql("UPDATE other SET n = 1")
    wait_for_warning(source, 'has without a replica identity: give "public"."other" a primary key')


def test_a_copy_with_a_publication_of_all_tables_follows_swaps_that_the_source_has_not_seen(bench, db):
    copy = Copy(bench)
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    configs = REPLACE | {"publication.autocreate.mode": "all_tables"}
    start(copy, ["t"], configs)
    copy.source.stop()
    for value in "bc":
        db.sql("CREATE TABLE shadow (LIKE t INCLUDING ALL)", f"INSERT INTO shadow VALUES (1, '{value}')")
        db.sql("DROP TABLE t; ALTER TABLE shadow RENAME TO t")
    copy.start_source(configs)
    copy.wait("t")


def test_the_publication_of_a_user_is_extended_only_on_request_and_never_by_a_table_without_a_key(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')", "CREATE TABLE keyless (n int)", "CREATE PUBLICATION dbz_publication")
    changes = Changes(bench)
    source = bench.source()
    wait_for_warning(source, 'ALTER PUBLICATION "dbz_publication" ADD TABLE')
    source.until(lambda: "reading changes" in source.log_text(), "the stream")
    source.stop()
    assert published(db) == set()
    source = bench.source({"publication.autocreate.mode": "filtered"})
    assert changes.rows(1) == [("r", {"id": 1, "a": "a"})]
    assert published(db) == {"t"}
    wait_for_warning(source, 'exclude "public"."keyless", or first give')


def test_a_table_that_cannot_be_added_does_not_hold_up_the_others(bench, db):
    db.sql(TABLE, "INSERT INTO t VALUES (1, 'a')")
    changes, later = Changes(bench), Changes(bench, "db.public.u")
    source = bench.source()
    source.until(lambda: "reading changes" in source.log_text(), "the stream")
    source.stop()
    db.sql("CREATE TABLE u (id int PRIMARY KEY)", "INSERT INTO u VALUES (1)", "UPDATE t SET a = 'b'")
    with db.connect() as session:
        session.execute("BEGIN; LOCK TABLE u IN SHARE UPDATE EXCLUSIVE MODE")
        wait_for_warning(bench.source(), "lock timeout")
        assert [operation for operation, _ in changes.rows(2)] == ["r", "u"]
    assert later.rows(1) == [("r", {"id": 1})]


def test_deleting_a_source_names_the_statements_that_remove_what_it_leaves(configured, db, tmp_path):
    db.sql(TABLE)
    server = configured()
    sources = Connectors("sources", server, tmp_path)
    sources.run("create", "--name", "s", "-t", "debezium-postgres", "--source-config", json.dumps(db.source_configs()))
    sources.status_when("s", lambda _: "reading changes" in sources.log("s"))
    answer = sources.run("delete", "--name", "s")
    assert "s-source-offsets" in answer and "pg_drop_replication_slot" in server.log_text()
    db.sql("SELECT pg_terminate_backend(active_pid, 30000) FROM pg_replication_slots")
    db.sql(*(line.split("run: ")[1] for line in answer.splitlines() if "run: " in line))
    assert db.sql("SELECT slot_name FROM pg_replication_slots UNION SELECT pubname FROM pg_publication") == []
