"""The copy of a database follows what the logs lack: partitions, migrations, cascades and sequences."""

import datetime
import re

import pytest
from connector_targets_database import Mariadb, Mysql, Postgres
from database_copy import Copy, read
from database_support import ALL, MYSQLS, bench, databases, db, on  # noqa: F401
from test_connector_change_data import numbers

# ruff: noqa: F811

AUTO = {"autoCreate": True, "autoEvolve": True}
REPLACE = {"ddl.handling.mode": "replace"}
PARTITIONED = "CREATE TABLE t (id int, day date, a varchar(3) NOT NULL, PRIMARY KEY (id, day)) PARTITION BY RANGE (day)"


def year(number):
    return f"FOR VALUES FROM ('{number}-01-01') TO ('{number + 1}-01-01')"


def start(copy, tables, source=None, **sink):
    copy.start_sink(**AUTO | sink)
    copy.start_source(source)
    copy.wait(*tables)
    wait_for_the_stream(copy)


def wait_for_the_stream(copy):
    """Waits until the source reads changes after its latest snapshot."""
    copy.source.until(lambda: "reading changes" in copy.source.log_text().split("snapshot of table")[-1], "the stream")


def snapshots(copy):
    """The names of the tables that the source has read, in order."""
    return re.findall(r"snapshot of table read.*table\W+(\w+)", copy.source.log_text())


@on(Postgres)
@pytest.mark.parametrize("tables", ["public[.].*", "public[.]t"])
def test_new_partitions_get_their_rows_and_columns(bench, db, tables):
    copy = Copy(bench)
    copy.both(PARTITIONED, f"CREATE TABLE t20 PARTITION OF t {year(2020)}")
    db.sql("INSERT INTO t VALUES (1, '2020-05-05', 'a')")
    start(copy, ["t"], {"table.include.list": tables})
    db.sql(f"CREATE TABLE t21 PARTITION OF t {year(2021)}", "INSERT INTO t VALUES (2, '2021-05-05', 'b')")
    copy.wait("t")
    db.sql(
        f"CREATE TABLE t22 PARTITION OF t {year(2022)} PARTITION BY HASH (id)",
        *(f"CREATE TABLE t22_{n} PARTITION OF t22 FOR VALUES WITH (MODULUS 2, REMAINDER {n})" for n in (0, 1)),
        "INSERT INTO t SELECT i, '2022-06-06', 'c' FROM generate_series(1, 9) i",
        "ALTER TABLE t ADD b int, ALTER a TYPE varchar(9)",
        "UPDATE t SET a = 'longer', b = id, day = day + 365 WHERE day < '2022-01-01'",
    )
    copy.wait("t", "t21", "t22_0", "t22_1")


@on(Postgres)
def test_partitions_are_split_from_the_default_attached_and_detached(bench, db):
    copy = Copy(bench)
    copy.both(PARTITIONED, "CREATE TABLE rest PARTITION OF t DEFAULT", f"CREATE TABLE t20 PARTITION OF t {year(2020)}")
    db.sql("INSERT INTO t VALUES (1, '2020-05-05', 'a'), (2, '2021-05-05', 'b')")
    start(copy, ["t"], REPLACE)
    db.sql(
        *("BEGIN", "CREATE TABLE t21 (LIKE t INCLUDING ALL)", "INSERT INTO t21 TABLE rest", "DELETE FROM rest"),
        *(f"ALTER TABLE t ATTACH PARTITION t21 {year(2021)}", "COMMIT"),
        *("CREATE TABLE t22 (LIKE t INCLUDING ALL)", "INSERT INTO t22 VALUES (3, '2022-05-05', 'c')"),
    )
    copy.wait("t", "t21", "t22")
    db.sql(f"ALTER TABLE t ATTACH PARTITION t22 {year(2022)}", "ALTER TABLE t DETACH PARTITION t20")
    copy.wait("t", "t20", "t22")
    assert snapshots(copy).count("rest") == 1


@on(Postgres)
@pytest.mark.parametrize("tables", ["public[.].*", "public[.]t"])
def test_the_rows_of_dropped_partitions_leave_the_copy(bench, db, tables):
    copy = Copy(bench)
    copy.both(PARTITIONED, *(f"CREATE TABLE t{n} PARTITION OF t {year(2000 + n)}" for n in (20, 21)))
    db.sql("INSERT INTO t VALUES (1, '2020-05-05', 'a'), (2, '2021-05-05', 'b')")
    start(copy, ["t"], {"table.include.list": tables})
    for partition in ("t20", "t21"):
        copy.source.stop()
        db.sql(f"DROP TABLE {partition}")
        copy.start_source({"table.include.list": tables})
        copy.wait("t")
        wait_for_the_stream(copy)


@on(*ALL)
@pytest.mark.parametrize("target", [Postgres, Mariadb])
def test_the_rows_of_a_dropped_or_renamed_table_leave_the_copy(bench, db, databases, target):
    copy = Copy(bench, databases(target))
    for name in "tuv":
        db.sql(f"CREATE TABLE {name} (id int PRIMARY KEY)", f"INSERT INTO {name} VALUES (1)")
    start(copy, "tuv")
    copy.source.stop()
    db.sql("INSERT INTO u VALUES (2)", "DROP TABLE u", "ALTER TABLE v RENAME TO w", "INSERT INTO t VALUES (2)")
    copy.start_source()
    copy.wait("t", "w")
    copy.sink.until(lambda: read(copy.target, "uv") == [[], []], "the empty tables")
    wait_for_the_stream(copy)
    copy.source.stop()
    db.sql("CREATE TABLE u (id varchar(9) PRIMARY KEY)", "INSERT INTO u VALUES ('again')")
    copy.start_source()
    copy.wait("t", "u", "w")


@on(Mariadb)
def test_a_cascade_from_a_table_that_is_not_captured_stops_the_source(bench, db):
    db.sql("CREATE TABLE p (id int PRIMARY KEY)")
    db.sql("CREATE TABLE t (id int PRIMARY KEY, FOREIGN KEY (id) REFERENCES p (id) ON DELETE CASCADE)")
    Copy(bench).start_source({"table.include.list": "shop.t"})
    bench.wait_for_error("capture its parent")


@on(*ALL)
@pytest.mark.parametrize("target", [Postgres, Mariadb])
def test_columns_are_dropped_widened_and_allowed_to_be_null(bench, db, databases, target):
    copy, is_postgres = Copy(bench, databases(target)), isinstance(db, Postgres)
    columns = "gone int NOT NULL, a varchar(3) NOT NULL DEFAULT 'x', b varchar(1), c int NOT NULL, n smallint NOT NULL"
    copy.both(f"CREATE TABLE t (id int PRIMARY KEY, {columns})")
    db.sql("INSERT INTO t VALUES (1, 1, 'a', 'b', 1, 1)")
    start(copy, ["t"])
    postgres = "ALTER a TYPE varchar(300), ALTER b TYPE varchar(2), ALTER c DROP NOT NULL, ALTER n TYPE int"
    mysql = "MODIFY a varchar(300) NOT NULL, MODIFY b varchar(2), MODIFY c int, MODIFY n int NOT NULL"
    db.sql(
        f"ALTER TABLE t DROP gone, {postgres if is_postgres else mysql}",
        "INSERT INTO t VALUES (2, repeat('é', 300), 'b', 2, 100000)",
        # Both databases would cut this off without an error.
        "UPDATE t SET b = 'b ' WHERE id = 1",
        "UPDATE t SET c = NULL WHERE id = 2",
    )
    copy.wait("(SELECT id, a, b, c, n FROM t) kept")
    copy.target.sql("INSERT INTO t (id, n) VALUES (3, 3)")
    assert copy.target.sql("SELECT gone, a FROM t WHERE id <> 2 ORDER BY id") == [(1, "a"), (None, "x")]


@on(Mariadb)
def test_a_zero_date_stops_the_copy_until_it_may_be_null(bench, db, databases):
    copy = Copy(bench, databases(Postgres))
    copy.both("CREATE TABLE t (id int PRIMARY KEY, day date NOT NULL)")
    db.sql("INSERT INTO t VALUES (6, '2020-01-02'), (7, '0000-00-00')")
    copy.start_sink(**AUTO)
    copy.start_source()
    copy.wait_for_error('shop.t: row {"id":7}: column `day`: the database has no such value: impossibleValues=NULL')
    copy.sink.stop()
    copy.start_sink(**AUTO, impossibleValues="NULL")
    db.sql("INSERT INTO t VALUES (8, '2020-01-02')", "UPDATE t SET day = '2020-00-01' WHERE id = 8")
    expected = [[(6, datetime.date(2020, 1, 2)), (7, None), (8, None)]]
    copy.sink.until(lambda: read(copy.target, ["t"]) == expected, "the rows")


@on(*MYSQLS)
@pytest.mark.parametrize("target", [Postgres, Mariadb])
def test_cascades_reach_tables_without_foreign_keys(bench, db, databases, target):
    copy, cascade = Copy(bench, databases(target)), "ON DELETE CASCADE ON UPDATE CASCADE"
    # The copy has the first key. All other tables are made by autoCreate.
    copy.both(
        "CREATE TABLE p (id int PRIMARY KEY, code varchar(9) UNIQUE)",
        f"CREATE TABLE c (p int, n int, PRIMARY KEY (p, n), FOREIGN KEY (p) REFERENCES p (id) {cascade})",
    )
    db.sql(
        f"CREATE TABLE g (p int, n int, FOREIGN KEY (p, n) REFERENCES c (p, n) {cascade})",
        "CREATE TABLE s (id int PRIMARY KEY, code varchar(9), "
        "FOREIGN KEY (code) REFERENCES p (code) ON DELETE SET NULL ON UPDATE CASCADE)",
        "INSERT INTO p VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd')",
        f"INSERT INTO c SELECT 1, i FROM {numbers(db, 1010)}",
        "INSERT INTO c VALUES (2, 1), (3, 1), (4, 1)",
        "INSERT INTO g VALUES (1, 1), (1, 1010), (2, 1), (2, 1), (2, NULL), (3, 1), (4, 1)",
        "INSERT INTO s VALUES (1, 'a'), (2, 'b'), (3, NULL)",
    )
    # The key of `s` is on text, which equals that of its parent exactly.
    tables, accepted = ["p", "c", "g", "s"], {"gap.handling.mode": "warn"}
    start(copy, tables, accepted, batchSize=500)
    db.sql("DELETE FROM p WHERE id = 1", "UPDATE p SET id = 5, code = 'e' WHERE id = 2")
    db.sql("SET foreign_key_checks = 0", "DELETE FROM p WHERE id = 3")
    copy.wait(*tables)

    # The source reads these late, and must use the keys that each change has had.
    copy.source.stop()
    db.sql(
        "CREATE TABLE tree (id int PRIMARY KEY, up int, FOREIGN KEY (up) REFERENCES tree (id) ON DELETE CASCADE)",
        "INSERT INTO tree VALUES (1, 1), (2, 1), (3, 2), (4, NULL), (5, 4)",
        "DELETE FROM tree WHERE id = 1",
        "ALTER TABLE tree DROP FOREIGN KEY tree_ibfk_1",
        "DELETE FROM tree WHERE id = 4",
        "INSERT INTO tree VALUES (4, NULL), (6, NULL), (7, 6)",
        "ALTER TABLE tree ADD FOREIGN KEY (up) REFERENCES tree (id) ON DELETE SET NULL",
        "DELETE FROM tree WHERE id = 6",
    )
    copy.start_source(accepted)
    copy.wait("tree", *tables)
    assert snapshots(copy) == sorted(tables)
    indexes = (
        "SELECT FROM pg_indexes WHERE tablename = 'g'"
        if target is Postgres
        else "SHOW INDEX FROM g WHERE Seq_in_index = 1"
    )
    # The sink needs the index only for cascades that the binlog lacks.
    are_logged = db.sql("SHOW VARIABLES LIKE 'innodb_native_foreign_keys'") == [("innodb_native_foreign_keys", "OFF")]
    assert len(copy.target.sql(indexes.replace("SELECT", "SELECT 1"))) == (0 if are_logged else 1)


@on(*MYSQLS)
@pytest.mark.parametrize("target", [Postgres, Mariadb])
def test_cascades_through_keys_and_columns_that_a_migration_has_changed(bench, db, databases, target):
    copy, tables = Copy(bench, databases(target)), ["p", "s", "g"]
    key = "CONSTRAINT {} FOREIGN KEY (up) REFERENCES {} (id) ON DELETE {}"
    child = "CREATE TABLE {} (id int PRIMARY KEY, up int, {})"
    copy.both("CREATE TABLE p (id int PRIMARY KEY)", child.format("s", key.format("k", "p", "CASCADE")))
    db.sql("INSERT INTO p VALUES (1), (2), (3)", "INSERT INTO s VALUES (1, 1)")
    start(copy, ["p", "s"], REPLACE)
    db.sql("ALTER TABLE s DROP FOREIGN KEY k", f"ALTER TABLE s ADD {key.format('k', 'p', 'SET NULL')}")
    db.sql("DELETE FROM p WHERE id = 1")
    copy.wait("p", "s")

    db.sql(child.format("t", key.format("l", "p", "CASCADE")), child.format("g", key.format("m", "t", "CASCADE")))
    db.sql("INSERT INTO t VALUES (2, 2), (3, 3)", "INSERT INTO g VALUES (2, 2), (3, 3)")
    copy.wait("t", "g")
    copy.source.stop()
    db.sql("ALTER TABLE t RENAME COLUMN up TO parent", "DELETE FROM p WHERE id = 2")
    copy.start_source(REPLACE)
    copy.wait("(SELECT id, parent FROM t) kept", *tables)


@on(*MYSQLS)
@pytest.mark.parametrize("target", [Postgres, Mariadb])
def test_a_foreign_key_that_the_source_has_dropped_does_not_act_in_the_copy(bench, db, databases, target):
    copy, actions = Copy(bench, databases(target)), {"a": "CASCADE", "b": "SET NULL", "r": "RESTRICT"}
    copy.both("CREATE TABLE p (id int PRIMARY KEY)")
    db.sql("INSERT INTO p VALUES (1), (2), (3)")
    for name, action in actions.items():
        key = f"CONSTRAINT {name}_p FOREIGN KEY (p) REFERENCES p (id) ON DELETE {action}"
        copy.both(f"CREATE TABLE {name} (id int PRIMARY KEY, p int, at timestamp NULL, {key})")
        db.sql(f"INSERT INTO {name} SELECT id, id, '2020-01-01' FROM p")
    for one in (db, copy.target):
        if not isinstance(one, Postgres):
            one.sql("ALTER TABLE b MODIFY at timestamp NULL ON UPDATE current_timestamp")
    tables = ["p", *actions]
    start(copy, tables)
    for key, name in enumerate("rab", 1):
        db.sql(f"ALTER TABLE {name} DROP FOREIGN KEY {name}_p", f"DELETE FROM p WHERE id = {key}")
        copy.wait(*tables)


@on(Postgres)
def test_values_of_an_enum_type_are_added_and_renamed(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TYPE mood AS ENUM ('a')", "CREATE TABLE t (id int PRIMARY KEY, one mood, many mood[])")
    db.sql("INSERT INTO t VALUES (1, 'a', '{a}')")
    start(copy, ["t"], REPLACE)
    db.sql(*(f"ALTER TYPE mood ADD VALUE '{value}'" for value in ("it''s", "c", "d e")))
    db.sql("INSERT INTO t VALUES (2, 'it''s', '[0:0]={it''s}')")
    db.sql("UPDATE t SET one = 'c', many = '{a,d e}' WHERE id = 1")
    copy.wait("t")
    assert copy.target.sql("SELECT enum_range(NULL::mood)::text") == [("""{a,it's,c,"d e"}""",)]
    db.sql("ALTER TYPE mood RENAME VALUE 'a' TO 'renamed'")
    copy.wait("t")
    assert snapshots(copy) == ["t", "t"]


@on(Postgres)
def test_a_value_of_an_enum_is_added_used_and_renamed_before_the_source_looks(bench, db):
    def add(name):
        return f"ALTER TYPE mood ADD VALUE '{name}'"

    def rename(old, new):
        return f"ALTER TYPE mood RENAME VALUE '{old}' TO '{new}'"

    copy = Copy(bench)
    db.sql("CREATE TYPE mood AS ENUM ('a')", "CREATE TABLE t (id int PRIMARY KEY, one mood, many mood[])")
    db.sql("INSERT INTO t VALUES (1, 'a', '{a}')")
    as_text = "(SELECT id, one::text, many::text FROM t) plain"
    start(copy, [as_text], REPLACE)
    # The source publishes the first name, and stops before its next look at the definitions.
    db.sql(add("b"), "INSERT INTO t VALUES (2, 'b', NULL)")
    copy.wait(as_text)
    copy.source.stop()
    for statements in (
        [rename("b", "c")],
        [add("d"), "INSERT INTO t VALUES (4, 'a', '{a,d}')", rename("d", "e")],
        # Another value takes the name.
        [add("f"), "INSERT INTO t VALUES (5, 'f')", rename("f", "g"), add("f")],
    ):
        db.sql(*statements)
        copy.start_source(REPLACE)
        copy.wait(as_text)
        wait_for_the_stream(copy)
        copy.source.stop()
    assert snapshots(copy) == ["t"] * 4


@on(Postgres)
def test_a_renamed_value_of_an_enum_within_other_types_is_published(bench, db):
    def insert(key, name):
        return [f"INSERT INTO in_{of} VALUES ({key}, '{value.replace('?', name)}')" for of, value in values.items()]

    def rename(old, new):
        return f"ALTER TYPE mood RENAME VALUE '{old}' TO '{new}'"

    copy = Copy(bench)
    db.sql(
        "CREATE TYPE mood AS ENUM ('a')",
        "CREATE TYPE pair AS (n int, moods mood[])",
        "CREATE DOMAIN once AS mood; CREATE DOMAIN twice AS once; CREATE DOMAIN list AS once[]",
        "CREATE TYPE span AS RANGE (subtype = mood, multirange_type_name = spans)",
        "CREATE DOMAIN periods AS spans[]; CREATE TYPE deep AS (inner_periods periods)",
    )
    values = {"once": "?", "twice": "?", "list": "{?}", "pair": "(1,{?})", "span": "[?,)", "spans": "{[?,)}"}
    values["deep"] = r'''("{\"{[?,)}\"}")'''
    db.sql(*(f"CREATE TABLE in_{of} (id int PRIMARY KEY, one {of})" for of in values), *insert(1, "a"))
    as_text = [f"(SELECT id, one::text FROM in_{of}) plain" for of in values]
    start(copy, as_text, REPLACE)
    for statements in (
        [rename("a", "b")],
        ["ALTER TYPE mood ADD VALUE 'c'", *insert(2, "c"), rename("c", "d")],
        [rename("d", "e"), *insert(3, "e"), rename("e", "d")],
    ):
        copy.source.stop()
        db.sql(*statements)
        copy.start_source(REPLACE)
        copy.wait(*as_text)
        wait_for_the_stream(copy)


@on(Postgres)
def test_an_altered_composite_type_is_published(bench, db):
    copy = Copy(bench)
    db.sql("CREATE TYPE pair AS (a int, b int)", "CREATE TABLE t (id int PRIMARY KEY, many pair[])")
    db.sql("INSERT INTO t VALUES (1, ARRAY[(1, 2)::pair])")
    as_text = [f"(SELECT id, many::text[] FROM {table}) plain" for table in "tu"]
    start(copy, as_text[:1], REPLACE)
    new_table = ["CREATE TABLE u (LIKE t INCLUDING ALL)", "INSERT INTO u SELECT * FROM t"]
    for statements in [*new_table, "ALTER TYPE pair DROP ATTRIBUTE b"], ["ALTER TYPE pair ADD ATTRIBUTE c int"]:
        copy.source.stop()
        db.sql(*statements)
        copy.start_source(REPLACE)
        copy.wait(*as_text)
        wait_for_the_stream(copy)


@on(*MYSQLS)
def test_new_members_of_an_enum_or_a_set_are_added(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TABLE t (id int PRIMARY KEY, one enum('a', 'b') NOT NULL DEFAULT 'b', many set('x'))")
    db.sql("INSERT INTO t VALUES (1, 'a', 'x')")
    start(copy, ["t"])
    db.sql("ALTER TABLE t MODIFY one enum('a', 'b', 'it''s', '2') NOT NULL, MODIFY many set('x', 'y', 'z')")
    # The copy would take '2' for its second member.
    db.sql("INSERT INTO t VALUES (2, '2', '')", "UPDATE t SET one = 'it''s', many = 'x,y,z' WHERE id = 1")
    copy.wait("t")
    assert copy.target.sql("SELECT DEFAULT(one) FROM t LIMIT 1") == [("b",)]


@on(*ALL)
def test_constraints_that_the_source_has_dropped_are_dropped_but_no_primary_key(bench, db):
    copy, is_postgres = Copy(bench), isinstance(db, Postgres)
    columns = "id int PRIMARY KEY, a int, b int, c int, d int CHECK (d > 0), kept int UNIQUE"
    constraints = "CONSTRAINT one_a UNIQUE (a), CONSTRAINT small_c CHECK (c < 9)"
    drop_check = {Postgres: "DROP CONSTRAINT t_d_check", Mariadb: "MODIFY d int", Mysql: "DROP CHECK t_chk_1"}
    copy.both(f"CREATE TABLE t ({columns}, {constraints})", "CREATE UNIQUE INDEX one_b ON t (b)")
    db.sql("INSERT INTO t VALUES (1, 1, 1, 1, 1, 1)")
    start(copy, ["t"])
    db.sql(
        "ALTER TABLE t DROP CONSTRAINT one_a, DROP CONSTRAINT small_c",
        "DROP INDEX one_b" + ("" if is_postgres else " ON t"),
        "ALTER TABLE t " + drop_check[type(db)],
        "INSERT INTO t VALUES (2, 1, 1, 1, 1, 2)",
        "UPDATE t SET c = 9, d = 0",
    )
    copy.wait("t")
    with pytest.raises(Exception, match="kept"):
        copy.target.sql("UPDATE t SET kept = 1")
    copy.target.sql("INSERT INTO t (id) VALUES (3)")
    db.sql("INSERT INTO t (id) VALUES (3)")
    copy.wait_for_error("correct the copy")


@on(Postgres)
def test_the_sink_outlives_a_broker_that_is_down_when_a_transaction_begins_again(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TABLE t (id int PRIMARY KEY)")
    db.sql("INSERT INTO t VALUES (0)")
    start(copy, ["t"])
    # The write must fail after the kill. A sink that is idle then keeps its consumer, which reconnects by itself.
    copy.target.sql("ALTER TABLE t ADD CONSTRAINT slow CHECK (pg_sleep(id * 600)::text = '')")
    db.sql("INSERT INTO t VALUES (1)")
    sleeping = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    copy.sink.until(lambda: copy.target.sql(f"SELECT pid {sleeping}"), "the write")
    bench.server.announce("torn|not closed cleanly|recover")
    bench.server.kill9()
    copy.target.sql(f"SELECT pg_terminate_backend(pid, 30000) {sleeping}", "ALTER TABLE t DROP CONSTRAINT slow")
    copy.wait_for_error("cannot connect")
    bench.server.start()
    copy.wait("t")


@on(Postgres)
def test_constraints_of_partitions_and_domains_are_dropped(bench, db):
    copy = Copy(bench)
    columns = "id int, day date, a int CONSTRAINT small CHECK (a < 9), b positive, PRIMARY KEY (id, day)"
    copy.both(
        "CREATE DOMAIN positive AS int CONSTRAINT above CHECK (VALUE > 0)",
        f"CREATE TABLE t ({columns}, CONSTRAINT once UNIQUE (a, day)) PARTITION BY RANGE (day)",
        f"CREATE TABLE t20 PARTITION OF t {year(2020)}",
    )
    db.sql("INSERT INTO t VALUES (1, '2020-05-05', 1, 1)")
    start(copy, ["t"])
    db.sql("ALTER TABLE t DROP CONSTRAINT small, DROP CONSTRAINT once", "ALTER DOMAIN positive DROP CONSTRAINT above")
    db.sql("INSERT INTO t VALUES (2, '2020-05-05', 1, 1), (3, '2020-05-05', 9, 0)")
    copy.wait("t")


@on(*ALL)
def test_only_the_altered_tables_are_published_again(bench, db):
    copy = Copy(bench)
    copy.both(
        "CREATE TABLE large (id int PRIMARY KEY)", "CREATE TABLE t (id int PRIMARY KEY)", "CREATE TABLE u (id int)"
    )
    db.sql("INSERT INTO large VALUES (1)", "INSERT INTO t VALUES (1), (2)", "INSERT INTO u VALUES (1), (2)")
    if isinstance(db, Postgres):
        db.sql("ALTER TABLE u REPLICA IDENTITY FULL")
    start(copy, ["large", "t", "u"], REPLACE)
    db.sql("ALTER TABLE t ADD a int NOT NULL DEFAULT 7", "INSERT INTO large VALUES (2)")
    copy.wait("large", "t")
    # The copy cannot find this row by all its values, so it has to go on to the snapshot.
    copy.source.until(lambda: copy.source.log_text().count("reading changes") == 3, "the end of the snapshot")
    copy.source.stop()
    db.sql("ALTER TABLE u ADD a int DEFAULT 7", "UPDATE u SET id = 3 WHERE id = 1", "INSERT INTO large VALUES (3)")
    copy.start_source(REPLACE)
    copy.wait("large", "t", "u")
    db.sql("UPDATE u SET a = 8", "INSERT INTO large VALUES (4)")
    copy.wait("large", "t", "u")
    assert snapshots(copy) == ["large", "t", "u", "t", "u"]


@on(*MYSQLS)
def test_changes_that_are_left_out_take_the_tables_of_their_foreign_keys_along(bench, db):
    copy = Copy(bench)
    copy.both(
        "CREATE TABLE other (id int PRIMARY KEY)",
        "CREATE TABLE p (id int PRIMARY KEY)",
        "CREATE TABLE u (p int, FOREIGN KEY (p) REFERENCES p (id))",
    )
    db.sql("INSERT INTO p VALUES (1), (2)", "INSERT INTO u VALUES (1), (2)")
    start(copy, ["p", "u"], REPLACE)
    copy.source.stop()
    db.sql("ALTER TABLE u ADD a int DEFAULT 7", "DELETE FROM u WHERE p = 1", "DELETE FROM p WHERE id = 1")
    copy.start_source(REPLACE)
    copy.wait("p", "u")
    copy.source.until(lambda: len(snapshots(copy)) >= 5, "the snapshot")
    assert snapshots(copy) == ["other", "p", "u", "p", "u"]


@on(Postgres)
def test_an_interrupted_snapshot_of_one_table_loses_nothing(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TABLE t (id int PRIMARY KEY, a text)", "CREATE TABLE u (id int PRIMARY KEY)")
    db.sql(f"INSERT INTO t SELECT i, repeat('x', 2000) FROM {numbers(db, 6000)}", "INSERT INTO u VALUES (1)")
    start(copy, ["u"], REPLACE, batchSize=500)
    copy.sink.until(lambda: bench.backlog("out") == 0, "an empty backlog")
    copy.sink.stop()
    copy.source.stop()
    db.sql("ALTER TABLE t ADD b int DEFAULT 7")
    copy.start_source(REPLACE)
    copy.source.until(lambda: bench.backlog("out"), "the first rows")
    copy.source.kill()
    db.sql("DELETE FROM t WHERE id > 2", "INSERT INTO u VALUES (2)")
    copy.start_source(REPLACE)
    copy.start_sink(**AUTO, batchSize=500)
    copy.wait("u", "t")


@on(Postgres)
def test_sequences_are_past_the_rows_of_each_commit(bench, db, databases):
    copy = Copy(bench, databases(Postgres))
    db.sql("CREATE TABLE t (id int PRIMARY KEY, down int, ahead int)", "INSERT INTO t VALUES (200, -5, 1), (3, -1, 2)")
    copy.target.sql(
        "CREATE SEQUENCE down INCREMENT -1; CREATE SEQUENCE ahead START 1000",
        "CREATE TABLE t (id int PRIMARY KEY GENERATED BY DEFAULT AS IDENTITY, down int DEFAULT nextval('down'), "
        "ahead int DEFAULT nextval('ahead'))",
    )
    start(copy, ["t"])
    assert copy.target.sql("SELECT last_value FROM t_id_seq") == [(200,)]
    db.sql("UPDATE t SET id = 300 WHERE id = 3")
    copy.wait("t")
    assert copy.target.sql("INSERT INTO t DEFAULT VALUES RETURNING *") == [(301, -6, 1000)]


@on(Postgres)
def test_sequences_follow_those_of_the_source(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TABLE t (id serial PRIMARY KEY)", "CREATE SEQUENCE invoices")
    db.sql(
        "INSERT INTO t DEFAULT VALUES", "SELECT setval('t_id_seq', 200)", "CREATE SEQUENCE own", "SELECT nextval('own')"
    )
    start(copy, ["t"])
    copy.wait("(SELECT last_value, is_called FROM t_id_seq) s")
    db.sql("SELECT nextval('invoices') FROM generate_series(1, 3)")
    copy.wait("(SELECT last_value, is_called FROM invoices) s")
    db.sql("INSERT INTO t DEFAULT VALUES")
    copy.wait("t")
    assert "correct the copy" not in copy.sink.log_text()


def convert(db, **types):
    """The statement that gives columns of `t` other types."""
    form = "ALTER {0} TYPE {1} USING {0}::{1}" if isinstance(db, Postgres) else "MODIFY {0} {1}"
    return "ALTER TABLE t " + ", ".join(form.format(*pair) for pair in types.items())


@on(*ALL)
@pytest.mark.parametrize("target", [Postgres, Mariadb])
def test_a_replacing_snapshot_gives_converted_columns_their_types(bench, db, databases, target):
    copy, moment = Copy(bench, databases(target)), "timestamp" if isinstance(db, Postgres) else "datetime"
    db.sql("CREATE TABLE t (id int PRIMARY KEY, n int, day date, word varchar(9), chosen int)")
    copy.target.sql("CREATE TABLE t (id int PRIMARY KEY, n int DEFAULT 0, day date, word text, chosen decimal(12, 2))")
    db.sql("INSERT INTO t VALUES (1, 1, '2020-01-02', 'one', 1)")
    start(copy, ["t"], REPLACE)
    choices = """name LIKE 'choices %t_' AND value = '["column chosen: int(32) as {}"]'"""
    golden = choices.format("numeric" if target is Postgres else "decimal")
    copy.source.stop()
    db.sql(convert(db, n="text", day=moment), "INSERT INTO t VALUES (2, '007', '2020-01-02 03:04:05', 'two', 2)")
    copy.start_source(REPLACE)
    copy.wait("t")
    wait_for_the_stream(copy)
    copy.source.stop()
    db.sql("UPDATE t SET word = '5'", convert(db, word="int", id="varchar(9)"), "UPDATE t SET id = concat('k', id)")
    copy.start_source(REPLACE)
    copy.wait("t")
    assert str(copy.target.sql("SELECT min(chosen) FROM t")[0][0]) == "1.00"
    assert copy.target.sql(f"SELECT 1 FROM hulse_copies WHERE {golden}")


def types_of(db, table="t"):
    columns = "SELECT attname::text, format_type(atttypid, NULL) FROM pg_attribute"
    return db.sql(f"{columns} WHERE attrelid = '{table}'::regclass AND attnum > 0 ORDER BY attnum")


@on(Postgres)
def test_types_follow_also_if_no_row_is_rewritten(bench, db):
    copy = Copy(bench)
    changes = {
        "zoned": ("timestamp", "timestamptz", "2020-01-02 03:04:05"),
        "plain": ("timestamptz", "timestamp", "2020-01-02 03:04:05"),
        "finer": ("timestamp(0)", "timestamp(6)", "2020-01-02 03:04:05"),
        "address": ("cidr", "inet", "10.0.0.0/8"),
        "document": ("xml", "text", "<a/>"),
        "longer": ("varchar(9)", "text", "a"),
    }
    for name, (former, _, value) in changes.items():
        copy.both(f"CREATE TABLE {name} (id int PRIMARY KEY, a {former})")
        db.sql(f"INSERT INTO {name} VALUES (1, '{value}')")
    copy.both("CREATE TABLE empty (id int PRIMARY KEY, a timestamp)")
    changes["empty"] = changes["zoned"]
    start(copy, changes, REPLACE)
    copy.source.stop()
    files = "SELECT relfilenode FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' ORDER BY 1"
    before = db.sql(files)
    db.sql(*(f"SET timezone = 'UTC'; ALTER TABLE {name} ALTER a TYPE {new}" for name, (_, new, _) in changes.items()))
    assert db.sql(files) == before
    db.sql("INSERT INTO finer VALUES (2, '2020-01-02 03:04:05.678')")
    copy.start_source(REPLACE)
    copy.wait(*changes)
    # A copy removes the limit of a `varchar` when a value needs that.
    followed = sorted(changes.keys() - {"longer"})
    expected = [types_of(db, name) for name in followed]
    copy.sink.until(lambda: [types_of(copy.target, name) for name in followed] == expected, "the types")
    assert sorted(snapshots(copy)[len(changes) :]) == followed


@on(Postgres)
def test_a_type_follows_that_changes_before_the_source_has_seen_its_table(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TABLE first (id int PRIMARY KEY)")
    start(copy, ["first"], REPLACE)
    copy.source.stop()
    db.sql("CREATE TABLE t (id int PRIMARY KEY, at timestamp)", "INSERT INTO t VALUES (1, '2020-01-02 03:04:05')")
    db.sql("SET timezone = 'UTC'; ALTER TABLE t ALTER at TYPE timestamptz", "INSERT INTO t VALUES (2, now())")
    copy.start_source(REPLACE)
    copy.wait("t")
    assert types_of(copy.target) == types_of(db)


@on(Postgres)
def test_without_auto_evolve_another_type_stops_the_copy(bench, db):
    copy, migration = Copy(bench), "SET timezone = 'UTC'; ALTER TABLE t ALTER at TYPE timestamptz"
    copy.both("CREATE TABLE t (id int PRIMARY KEY, at timestamp)")
    db.sql("INSERT INTO t VALUES (1, '2020-01-02 03:04:05')")
    start(copy, ["t"], REPLACE, autoEvolve=False)
    copy.source.stop()
    db.sql(migration)
    copy.start_source(REPLACE)
    copy.wait_for_error("the source's column `at` needs the type timestamptz")
    copy.target.sql(migration)
    db.sql("INSERT INTO t VALUES (2, '2020-01-02 03:04:05+02')")
    copy.wait("t")


@on(*ALL)
def test_a_table_is_swapped_twice_for_one_with_other_types_and_another_key(bench, db):
    def swap(columns, rows):
        """As gh-ost does."""
        db.sql("DROP TABLE IF EXISTS _t_del", f"CREATE TABLE _t_gho ({columns})", f"INSERT INTO _t_gho VALUES {rows}")
        postgres = "ALTER TABLE t RENAME TO _t_del; ALTER TABLE _t_gho RENAME TO t"
        db.sql(postgres if isinstance(db, Postgres) else "RENAME TABLE t TO _t_del, _t_gho TO t")

    copy = Copy(bench)
    db.sql("CREATE TABLE t (id int PRIMARY KEY, a text)", "INSERT INTO t VALUES (1, 'one')")
    start(copy, ["t"], REPLACE)
    # The source is behind in the first round. The rows of the copy fit neither the new types nor the new keys.
    copy.source.stop()
    swap("id int PRIMARY KEY, a text", "(1, 'two')")
    swap("id int PRIMARY KEY, a int", "(1, 3)")
    copy.start_source(REPLACE)
    copy.wait("t")
    swap("id int, a varchar(9), PRIMARY KEY (id, a)", "(1, 'x'), (1, 'y')")
    copy.wait("t")
    swap("id varchar(9) PRIMARY KEY, a text", "('k', 'z')")
    copy.wait("t")
    db.sql("UPDATE t SET a = 'later'")
    copy.wait("t")


@on(Mariadb)
def test_a_copy_without_stored_choices_does_not_take_a_migration_for_one(bench, db):
    copy = Copy(bench)
    db.sql("CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 1)")
    start(copy, ["t"], REPLACE)
    copy.sink.stop()
    copy.target.sql("DELETE FROM hulse_copies WHERE name LIKE 'choices %'")
    db.sql(convert(db, n="text"), "UPDATE t SET n = 'one'")
    copy.start_sink(**AUTO)
    copy.wait("t")


@on(*MYSQLS)
def test_a_table_that_is_created_and_dropped_twice_does_not_stop_the_copy(bench, db):
    copy = Copy(bench)
    db.sql("CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t VALUES (1)")
    start(copy, ["t"], REPLACE)
    copy.source.stop()
    db.sql(*["CREATE TABLE scratch (id int PRIMARY KEY)", "INSERT INTO scratch VALUES (1)", "DROP TABLE scratch"] * 2)
    db.sql("INSERT INTO t VALUES (2)")
    copy.start_source(REPLACE)
    copy.wait("t")


@on(Postgres)
def test_the_partitions_of_a_table_get_a_converted_column_together(bench, db):
    copy = Copy(bench)
    copy.both(
        "CREATE TABLE t (id int PRIMARY KEY, n int NOT NULL) PARTITION BY LIST (id)",
        "CREATE TABLE one PARTITION OF t FOR VALUES IN (1); CREATE TABLE rest PARTITION OF t DEFAULT",
    )
    db.sql("INSERT INTO t VALUES (1, 1), (2, 2)")
    start(copy, ["t"], REPLACE)
    copy.source.stop()
    db.sql("ALTER TABLE t ALTER n TYPE text USING 'n' || n")
    copy.start_source(REPLACE)
    copy.wait("t")


@on(*ALL)
def test_converted_columns_keep_the_defaults_that_fit(bench, db):
    copy = Copy(bench)
    db.sql("CREATE TABLE t (id int PRIMARY KEY, n int, word varchar(9))", "INSERT INTO t VALUES (1, 1, '1')")
    copy.target.sql("CREATE TABLE t (id int PRIMARY KEY, n int NOT NULL DEFAULT 7, word varchar(9) DEFAULT 'none')")
    start(copy, ["t"], REPLACE)
    copy.source.stop()
    db.sql(convert(db, n="text", word="int"), "UPDATE t SET n = 'one'")
    copy.start_source(REPLACE)
    copy.wait("t")
    # MySQL allows no literal default for a text.
    if not isinstance(db, Mysql):
        copy.target.sql("INSERT INTO t (id) VALUES (2)")
        assert copy.target.sql("SELECT n, word FROM t WHERE id = 2") == [("7", None)]
    assert "cannot restore" in copy.sink.log_text()


def swap_for_a_longer_key(db, rows):
    db.sql("CREATE TABLE shadow (id int, n int, PRIMARY KEY (id, n))", f"INSERT INTO shadow VALUES {rows}")
    db.sql("DROP TABLE t; ALTER TABLE shadow RENAME TO t")


@on(Postgres)
def test_foreign_keys_to_a_replaced_key_stay_until_a_row_contradicts_them(bench, db):
    copy = Copy(bench)
    copy.both("CREATE TABLE t (id int PRIMARY KEY, n int)")
    db.sql("INSERT INTO t VALUES (1, 1)")
    start(copy, ["t"], REPLACE)
    copy.target.sql("CREATE TABLE notes (id int REFERENCES t ON DELETE CASCADE)", "INSERT INTO notes VALUES (1)")
    copy.source.stop()
    swap_for_a_longer_key(db, "(1, 2)")
    copy.start_source(REPLACE)
    copy.wait("t")
    keys = copy.target.sql("SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE contype = 'f'")
    assert keys == [("FOREIGN KEY (id) REFERENCES t(id) ON DELETE CASCADE",)]
    db.sql("INSERT INTO t VALUES (1, 3)")
    copy.wait("t")
    assert copy.target.sql("SELECT id FROM notes") == [(1,)]


@on(Postgres)
def test_a_copy_without_stored_choices_does_not_take_an_outgrown_key_for_one(bench, db):
    copy = Copy(bench)
    db.sql("CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 1)")
    start(copy, ["t"], REPLACE)
    copy.sink.stop()
    copy.source.stop()
    copy.target.sql("DELETE FROM hulse_copies WHERE name LIKE 'choices %'")
    swap_for_a_longer_key(db, "(1, 2), (1, 3)")
    start(copy, ["t"], REPLACE)
