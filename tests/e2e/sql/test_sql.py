"""SQL over topics against a real broker: what a query sees, the terminal, and the PostgreSQL port."""

import contextlib
import csv
import datetime
import decimal
import io
import json
import os
import pathlib
import pty
import re
import select
import signal
import socket
import struct
import subprocess
import time

import languages
import offloading
import psycopg
import pulsar
import pytest
import sql_support
from certificates import Authority
from harness import E2E
from hulse import Server, free_port, until
from psycopg import errors
from sql_support import TOPICS, Producer, SqlServer, avro_long, avro_text, record, shell, upload
from test_authentication import client, guarded, token
from wire import field

assert guarded  # A fixture.

JDBC_DRIVER = pathlib.Path("/usr/share/java/postgresql.jar")
ENDLESS = "SELECT max(value % 7) FROM generate_series(1, 1000000000000000)"


class Order(pulsar.schema.Record):
    id = pulsar.schema.Long()
    item = pulsar.schema.String()
    price = pulsar.schema.Double()


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    """All tests share it. The topic `orders` has ten orders in three partitions."""
    folder = tmp_path_factory.mktemp("sql")
    cold = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{folder}/cold"}
    (folder / "cold").mkdir()
    server = Server(folder / "data", settings=offloading.SETTINGS | cold).start()
    assert server.call("PUT", f"{TOPICS}/orders/partitions", 3)[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    assert server.call("PUT", "/admin/v2/persistent/public/other/empty")[0] == 204
    app = client(server)
    producer = app.create_producer("orders", schema=pulsar.schema.JsonSchema(Order))
    for number in range(10):
        order = Order(id=number, item=f"item-{number % 3}", price=number * 1.5)
        producer.send(order, partition_key=str(number), properties={"n": str(number)}, event_timestamp=1000 + number)
    app.close()
    yield server
    server.stop()
    assert server.unannounced() == []


@pytest.fixture(scope="module")
def port(broker, tmp_path_factory):
    with SqlServer(broker, tmp_path_factory.mktemp("serve") / "cwd") as running:
        yield running


@pytest.fixture
def rows(port):
    with port.connect() as connection:
        yield lambda sql, *parameters, **options: connection.execute(sql, parameters or None, **options).fetchall()


def psql(port, *commands):
    languages.need("psql")
    line = ["psql", "-XAt", "-w", "-h", "127.0.0.1", "-p", str(port.port), *(f"--command={one}" for one in commands)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_psql_sees_the_newest_message(broker, port):
    producer = Producer(broker, "in")
    for count in range(4):
        assert psql(port, 'select count(*) from "public/default"."in"') == f"{count}\n"
        producer.send([b"m"])


def test_special_columns_describe_the_message(rows):
    columns = "__key__, __properties__, __event_time__, __schema_version__, __error__, __partition__, __topic__"
    [(*found, partition, topic)] = rows(f"SELECT {columns} FROM orders WHERE id = 7")
    assert found == ["7", '{"n":"7"}', datetime.datetime.fromtimestamp(1.007, datetime.UTC), 0, None]
    assert topic == f"persistent://public/default/orders-partition-{partition}"
    assert rows("SELECT count(DISTINCT __message_id__), count(DISTINCT __partition__) FROM orders") == [(10, 3)]


def test_older_schema_versions_and_bad_messages_give_rows(broker, rows):
    assert broker.call("PUT", f"{offloading.NAMESPACE}/schemaCompatibilityStrategy", "BACKWARD")[0] == 204
    first = upload(broker, "versions", "AVRO", record(n="int", dropped={"type": "string", "default": ""}))
    producer = Producer(broker, "versions")
    producer.send([avro_long(1) + avro_text("x"), b"\x02\x7e"], version=first)
    second = upload(broker, "versions", "AVRO", record(unit={"type": "string", "default": "kg"}, n="long"))
    producer.send([avro_text("t") + avro_long(2**40)], version=second)
    producer.send([b"?"], version=99)
    # Its metadata says that it is compressed with LZ4.
    producer.send_entry(b"\xff\xff", metadata=field(8, 1) + field(9, 100))
    producer.receipt()
    producer.send([avro_text("g") + avro_long(3)])
    broker.announce("discard|corrupt|validation")
    found = rows("SELECT unit, n, __schema_version__, __error__ FROM versions")
    assert found[:4] + found[5:] == [
        ("kg", 1, first, None),
        (None, None, first, "the Avro data ends too early"),
        ("t", 2**40, second, None),
        (None, None, 99, "the message's schema version does not exist"),
        ("g", 3, None, None),
    ]
    assert found[4][:3] == (None, None, None) and found[4][3]


def test_a_topic_without_a_schema_has_json_functions(broker, rows):
    Producer(broker, "events").send([b'{"user": {"name": "ann"}, "n": 2}', b"\xff", b"text"])
    found = rows("SELECT __text__ -> 'user' ->> 'name', json_get_int(__text__, 'n'), __text__ -> 'user' FROM events")
    assert found == [("ann", 2, '{"name": "ann"}'), (None, None, None), (None, None, None)]
    assert rows("SELECT __value__ FROM events WHERE __text__ IS NULL") == [(b"\xff",)]


def test_a_scan_ends_although_the_last_entry_is_an_incomplete_chunk(broker, rows):
    producer = Producer(broker, "chunks")
    for uuid, index in [("a", 0), ("a", 1), ("b", 0)]:
        producer.send_entry(b"x", metadata=field(26, uuid) + field(27, 2) + field(28, 2) + field(29, index))
        producer.receipt()
    assert rows("SELECT __text__ FROM chunks") == [("xx",)]


def test_the_latest_view_has_the_newest_value_of_each_key(broker, rows):
    producer, latest = Producer(broker, "prices"), 'SELECT __key__, __text__ FROM "prices$latest" ORDER BY 1'
    producer.send([("a", b"1"), ("b", b"1"), ("c", b"1"), ("a", b"2"), ("c", b"")])
    assert rows(latest) == [("a", "2"), ("b", "1")]
    assert broker.call("PUT", f"{TOPICS}/prices/compaction")[0] == 204
    until(lambda: broker.get(f"{TOPICS}/prices/compaction")["status"] == "SUCCESS")
    assert rows(latest) == [("a", "2"), ("b", "1")]
    producer.send([("b", b""), ("d", b"1"), ("a", b"3")])
    assert rows(latest) == [("a", "3"), ("d", "1")]
    assert rows("SELECT count(*) FROM prices") == [(8,)]


def test_a_table_has_the_messages_that_only_compaction_has_kept(broker, rows):
    path = "/admin/v2/persistent/public/default/kept"
    assert broker.call("PUT", path)[0] == 204
    assert broker.call("POST", f"{path}/retention", {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0})[0] == 204
    # This subscription keeps the messages until they are compacted.
    assert broker.call("PUT", f"{path}/subscription/hold")[0] == 204
    producer = Producer(broker, "kept")
    producer.send([("a", b"1"), ("b", b"1")])
    producer.send([("a", b"2")])
    producer.close()
    assert broker.call("PUT", f"{path}/compaction")[0] == 204
    until(lambda: broker.get(f"{path}/compaction")["status"] == "SUCCESS")
    assert broker.call("DELETE", f"{path}/subscription/hold")[0] == 204
    assert broker.call("PUT", f"{path}/unload")[0] == 204
    until(lambda: broker.call("POST", f"{path}/trim") and not broker.get(f"{path}/internalStats")["numberOfEntries"])
    everything = "SELECT __key__ || __text__ FROM kept"
    assert rows(everything) == [("b1",), ("a2",)]
    Producer(broker, "kept").send([("b", b"2")])
    for condition in ("true", "__publish_time__ > now() - INTERVAL '1 day'"):
        assert rows(f"{everything} WHERE {condition}") == [("b1",), ("a2",), ("b2",)]


def test_the_bytes_of_pythons_json_schema_are_read_as_they_were_sent(broker, rows):
    class Blob(pulsar.schema.Record):
        raw = pulsar.schema.Bytes()

    app, sent = client(broker), [b"test", "é".encode()]
    producer = app.create_producer("blobs", schema=pulsar.schema.JsonSchema(Blob))
    for raw in sent:
        producer.send(Blob(raw=raw))
    app.close()
    assert rows("SELECT raw, __error__ FROM blobs") == [(raw, None) for raw in sent]


def test_only_committed_transactions_are_seen_also_in_offloaded_ledgers(broker, rows):
    new_transaction, add_partition, end_transaction, connect = 50, 52, 56, 62
    producer = Producer(broker, "paid")
    assert broker.get("/lookup/v2/topic/persistent/pulsar/system/transaction_coordinator_assign-partition-0")

    def ask(kind, body):
        producer.connection.command(kind, field(1, 1) + body)
        answered, answer, _ = producer.connection.read()
        assert answered == kind + 1 and 4 not in answer, answer
        return answer

    def publish(text):
        begun = ask(new_transaction, field(2, 3_600_000) + field(3, 0))
        least, most = begun.get(2, 0), begun.get(3, 0)
        ask(add_partition, field(2, least) + field(3, most) + field(4, producer.topic))
        producer.send([text], metadata=field(22, least) + field(23, most), within=field(4, least) + field(5, most))
        return lambda abort: ask(end_transaction, field(2, least) + field(3, most) + field(4, abort))

    def seen():
        return [text for (text,) in rows("SELECT __text__ FROM paid")]

    ask(connect, field(2, 0))
    publish(b"aborted")(abort=1)
    assert seen() == []
    producer.send([b"plain"])
    end = publish(b"committed")
    assert seen() == ["plain"]
    end(abort=0)
    assert seen() == ["plain", "committed"]
    publish(b"aborted")(abort=1)
    assert seen() == ["plain", "committed"]
    producer.close()
    topic = offloading.Topic(broker, "paid")
    topic.unload()
    Producer(broker, "paid").send([b"recent"])
    topic.offload()
    topic.await_offloaded()
    assert topic.closed()[0]["offloadedContextUuid"]
    assert seen() == ["plain", "committed", "recent"]


def test_times_partitions_and_limits_are_pushed_down(broker, tmp_path):
    """The server may read only a tenth of the topic, so a query that succeeds has read no more."""
    assert broker.call("PUT", f"{TOPICS}/history/partitions", 2)[0] == 204
    now, old, small = time.time(), Producer(broker, "history-partition-0"), Producer(broker, "history-partition-1")
    for hours in range(100, -1, -1):
        old.send([b"x" * 1000] * 10, at=now - 3600 * hours)
    # This clock is behind.
    old.send([b"behind"], at=now - 50)
    old.send([b"newest"], at=now)
    small.send([b"old"], at=now - 3600 * 200)
    with SqlServer(broker, tmp_path / "cwd", "--max-query-bytes", "100K") as limited, limited.connect() as connection:

        def count(condition, *parameters):
            return connection.execute(f"SELECT count(*) FROM history WHERE {condition}", parameters).fetchone()[0]

        def ago(seconds):
            return datetime.datetime.fromtimestamp(now - seconds, datetime.UTC)

        assert count("__publish_time__ > now() - INTERVAL '30 minutes'") == 12
        assert count("__publish_time__ >= %s", ago(10)) == 11
        assert count("__publish_time__ BETWEEN %s AND %s", ago(50.5 * 3600), ago(48.5 * 3600)) == 20
        assert count(f"__publish_time__ < '{ago(99.5 * 3600).isoformat()}'") == 11
        assert count("__publish_time__ > now() + INTERVAL '1 day'") == 0
        assert count("__partition__ = 1") == 1
        assert len(connection.execute('SELECT * FROM "history-partition-0" LIMIT 3').fetchall()) == 3
        with pytest.raises(errors.ConfigurationLimitExceeded, match="--max-query-bytes"):
            count("true")
    until(lambda: broker.get(f"{TOPICS}/history-partition-0/stats")["subscriptions"] == {})


def test_a_range_of_publish_times_is_exact_unless_a_margin_is_given(broker, tmp_path):
    now, producer = time.time(), Producer(broker, "disordered")
    for days in [30, 0, 30, 20, 30, 30, 0, 30, 30]:
        producer.send([b"x"], at=now - 86_400 * days)

    def count(*options):
        sql = "SELECT count(*) AS n FROM disordered WHERE __publish_time__ < now() - INTERVAL '25 days'"
        done = shell(broker, *options, "--format=csv", "-e", sql, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return int(done.stdout.split()[-1])

    assert [count(), count("--no-time-pushdown"), count("--publish-time-margin=3000000")] == [6, 6, 6]
    assert count("--publish-time-margin=60") == 1


def test_unknown_names_get_the_nearest_one(broker, rows):
    for sql, error, message in [
        ("SELECT * FROM ordres", errors.UndefinedTable, 'the nearest name is "orders"'),
        ('SELECT * FROM "public/defualt".orders', errors.UndefinedTable, 'nearest name is "public/default"."orders"'),
        ("SELECT prize FROM orders", errors.UndefinedColumn, 'the nearest name is "price"'),
        ("SELEC 1", errors.SyntaxError, "SELEC"),
        ("SELECT " + "+".join(["1"] * 20_000), errors.ConfigurationLimitExceeded, "words and symbols"),
        ("SELECT " + " OR ".join(["true"] * 9000), errors.ConfigurationLimitExceeded, "nested operators"),
        (" UNION ".join(["SELECT 1"] * 3000), errors.ConfigurationLimitExceeded, "tables and subqueries"),
    ]:
        with pytest.raises(error, match=message):
            rows(sql)
    assert not any("ordres" in topic for topic in broker.get(TOPICS))


def test_the_terminal_gets_tables_csv_json_and_files(broker, tmp_path):
    texts = ["=1+1", '-2,"x"\n', "\x1b[2J", "-5", ""]
    Producer(broker, "texts").send([text.encode() for text in texts] + [b"\xff"])

    def output(*arguments, **options):
        done = shell(broker, *arguments, cwd=tmp_path, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout.decode()

    sql, safe = "SELECT __text__ AS t, -1 AS n FROM texts", ["'=1+1", '\'-2,"x"\n', *texts[2:], ""]
    table = output("-e", sql).splitlines()
    assert table[:2] + table[4:5] == [" t         |  n", "-----------+----", r" \u001b[2J | -1"]
    assert [row["t"] for row in csv.DictReader(io.StringIO(output("--format=csv", "-e", sql)))] == safe
    assert output("--format=csv", "--raw-csv", "-e", f"{sql} LIMIT 1") == "t,n\n=1+1,-1\n"
    copies = f"COPY ({sql}) TO 'out.csv'; COPY orders TO 'out.parquet'; USE \"public/other\"; SELECT * FROM empty"
    lines = output("--format=json", input=f"{sql}; {copies}".encode()).splitlines()
    expected = [{"t": text, "n": -1} for text in [*texts, None]] + [{"count": 6}, {"count": 10}]
    assert [json.loads(line) for line in lines] == expected
    with open(tmp_path / "out.csv", newline="") as file:
        assert [row["t"] for row in csv.DictReader(file)] == safe
    assert (tmp_path / "out.parquet").read_bytes().endswith(b"PAR1")
    assert "public/other,empty\n" in output("--format=csv", "-e", "SHOW TABLES")
    failed = shell(broker, "-e", "DROP TABLE orders")
    assert failed.returncode == 1 and b"read-only" in failed.stderr


@pytest.mark.parametrize("style", ["table", "csv", "json"])
def test_a_terminal_gets_no_control_character_of_a_value_a_name_or_an_error(broker, style):
    Producer(broker, f"controls-{style}").send([("\x9b2J", "\x9b2J\x1b\x7f".encode())])
    sql = f'SELECT __key__, __text__ AS "\x9b" FROM "controls-{style}"; SELECT __text__::int FROM "controls-{style}"'
    ours, theirs = pty.openpty()
    line = [*sql_support.command(broker), f"--format={style}", "-e", sql]
    done = subprocess.run(line, stdout=theirs, stderr=theirs, env=sql_support.environment(), timeout=120, check=False)
    os.close(theirs)
    shown = bytearray()
    # Linux ends the output of a closed terminal with an error.
    with open(ours, "rb", buffering=0) as terminal, contextlib.suppress(OSError):
        while part := terminal.read(4096):
            shown.extend(part)
    text = shown.decode().replace("\r\x1b[K", "")
    assert (done.returncode, text.count(r"\u009b"), re.findall("[\x1b\x7f-\x9f]", text)) == (1, 4, []), text


def test_the_prompt_completes_cancels_and_remembers(broker, tmp_path):
    ours, theirs = pty.openpty()
    variables = sql_support.environment() | {"XDG_STATE_HOME": str(tmp_path), "TERM": "xterm"}
    process = subprocess.Popen(sql_support.command(broker), stdin=theirs, stdout=theirs, stderr=theirs, env=variables)
    shown = bytearray()

    def see(text):
        while text not in shown:
            assert select.select([ours], [], [], 120)[0], shown
            shown.extend(os.read(ours, 4096))
        del shown[: shown.index(text) + len(text)]

    def knows_names():
        """Each prompt waits a second for the names of the tables, so one that comes sooner has them."""
        began = time.monotonic()
        os.write(ours, b"help\r")
        see(b"orders.parquet")
        see(b"public/default> ")
        return time.monotonic() - began < 1

    try:
        see(b"public/default> ")
        until(knows_names, 120, "the names of the tables")
        os.write(ours, b"SELECT sum(id) * 1001\rFROM orde\t;\r")
        see(b"45045")
        see(b"public/default> ")
        os.write(ours, ENDLESS.encode() + b";\r")
        see(b"Ctrl+C cancels")
        process.send_signal(signal.SIGINT)
        see(b"cancelled")
        see(b"public/default> ")
        os.write(ours, b"quit\r")
        assert process.wait(60) == 0
    finally:
        process.kill()
    assert "FROM orders;" in (tmp_path / "hulse/sql_history").read_text()


def test_psql_lists_and_describes_tables(port):
    assert "public/other|empty|table" in psql(port, r"\dt")
    assert "public/default|" in psql(port, r"\dn")
    assert "price|double precision" in psql(port, r"\d orders")


def test_the_jdbc_driver_lists_tables_and_runs_prepared_statements(port):
    languages.need("java")
    if not JDBC_DRIVER.exists():
        languages.missing("the PostgreSQL JDBC driver")
    source, url = languages.HERE / "sql/Jdbc.java", f"jdbc:postgresql://127.0.0.1:{port.port}/pulsar"
    line = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", JDBC_DRIVER, source, url]
    done = subprocess.run(line, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr


@pytest.mark.parametrize("style", ["%t", "%b"])
def test_parameters_and_results_keep_their_values(rows, style):
    moment = datetime.datetime(2026, 3, 4, 5, 6, 7, 890, datetime.UTC)
    values = [True, -7, 2**40, 0.1, "ü'", b"\0\xff", moment, moment.date(), moment.time(), None]
    sql = "SELECT " + ", ".join(f"{style} AS c{index}" for index in range(len(values)))
    assert rows(sql, *values, binary=style == "%b") == [tuple(values)]
    sql = f"SELECT id FROM orders WHERE price > {style} AND item = {style} ORDER BY id LIMIT {style}"
    assert rows(sql, decimal.Decimal("1.25"), "item-1", 2, prepare=True) == [(1,), (4,)]
    nested = "SELECT named_struct('a', [1]), [1, 2], ['x'], 1 UNION ALL SELECT NULL, NULL, NULL, 1.5 ORDER BY 4"
    assert rows(nested) == [('{"a":[1]}', [1, 2], ["x"], 1.0), (None, None, None, 1.5)]


def test_users_of_the_port_reach_no_file_and_change_no_limit(port, rows, tmp_path):
    (tmp_path / "own.csv").write_text("a\nsecret\n")
    for sql in [
        f"COPY orders TO '{tmp_path}/out.csv'",
        f"EXPLAIN ANALYZE COPY (SELECT 1) TO '{tmp_path}/out.csv'",
        f"COPY (SELECT * FROM pg_catalog.pg_type) TO '{tmp_path}/out.csv'",
        f"CREATE EXTERNAL TABLE t STORED AS CSV LOCATION '{tmp_path}/own.csv'",
        "SELECT 1 INTO t",
        "WITH a AS (SELECT 1) INSERT INTO orders (id) SELECT * FROM a",
        "CREATE VIEW v AS SELECT 1",
        "PREPARE p AS SELECT 1",
        "RESET datafusion.runtime.memory_limit",
    ]:
        with pytest.raises(errors.ReadOnlySqlTransaction):
            rows(sql)
    for sql in [f"SELECT * FROM '{tmp_path}/own.csv'", f'SELECT * FROM "file://{tmp_path}/own.csv"']:
        with pytest.raises(errors.UndefinedTable):
            rows(sql)
    for sql in [f"SELECT * FROM read_csv('{tmp_path}/own.csv')", "SELECT repeat('x', 10)"]:
        with pytest.raises(errors.DataException, match=r"not found|Invalid function"):
            rows(sql)
    for sql in ["SET datafusion.runtime.memory_limit = '1T'", "SET datafusion.execution.batch_size TO 1"]:
        with pytest.raises(errors.CantChangeRuntimeParam):
            rows(sql)
    assert [path.name for path in [*tmp_path.iterdir(), *port.folder.iterdir()]] == ["own.csv"]


def test_a_query_ends_with_the_name_of_its_limit(broker, tmp_path):
    with SqlServer(broker, tmp_path / "a", "--max-query-memory=1M") as limited, limited.connect() as connection:
        with pytest.raises(errors.ConfigurationLimitExceeded, match="--max-query-memory"):
            connection.execute("SELECT value FROM generate_series(1, 10000000) ORDER BY value % 9, value DESC")
        assert connection.execute("SELECT count(*) FROM orders").fetchone() == (10,)
    options = ["--max-query-seconds=1", "--max-connections=1"]
    with SqlServer(broker, tmp_path / "b", *options) as limited, limited.connect() as connection:
        connection.execute("SET statement_timeout = '1h'")
        with pytest.raises(errors.ConfigurationLimitExceeded, match=r"1s \(--max-query-seconds"):
            connection.execute(ENDLESS)
        with pytest.raises(psycopg.OperationalError, match="--max-connections"):
            limited.connect()


def test_padding_is_limited_and_a_session_limit_has_its_own_name(port, rows):
    assert rows("SELECT lpad(id::text, 3, '0'), rpad(item, id) FROM orders WHERE id = 7") == [("007", "item-1 ")]
    for sql in ["SELECT length(lpad('x', 10001))", "SELECT max(rpad(item, id * 2000, 'y')) FROM orders"]:
        with pytest.raises(errors.ConfigurationLimitExceeded, match="pad exceeds the limit of 10000 characters"):
            rows(sql)
    with port.connect() as connection:
        connection.execute("SET statement_timeout = 200")
        with pytest.raises(errors.ConfigurationLimitExceeded, match=r"200ms \(statement_timeout"):
            connection.execute(ENDLESS)
        connection.execute("SET statement_timeout TO DEFAULT")
        assert connection.execute("SHOW statement_timeout").fetchone() == ("0ms",)


def test_a_prepared_statement_follows_the_namespace_and_the_schema(broker, port):
    assert broker.call("PUT", "/admin/v2/namespaces/public/moved")[0] == 204
    assert broker.call("PUT", "/admin/v2/persistent/public/moved/growing")[0] == 204
    producer = Producer(broker, "growing")
    producer.send([avro_long(1)], version=upload(broker, "growing", "AVRO", record(n="int")))
    with port.connect() as connection:

        def prepared(columns):
            return connection.execute(f"SELECT {columns} FROM growing", prepare=True).fetchall()

        assert prepared("sum(n)") == prepared("n") == prepared("count(*)") == [(1,)]
        assert broker.call("PUT", f"{offloading.NAMESPACE}/schemaCompatibilityStrategy", "BACKWARD")[0] == 204
        producer.send([avro_long(2**40)], version=upload(broker, "growing", "AVRO", record(n="long")))
        assert prepared("sum(n)") == [(2**40 + 1,)]
        with pytest.raises(errors.FeatureNotSupported, match="prepare the statement again") as refused:
            prepared("n")
        assert refused.value.diag.source_function == "RevalidateCachedQuery"
        connection.execute('USE "public/moved"')
        assert prepared("count(*)") == [(0,)]


def test_numbers_of_one_byte_arrive_in_binary(rows):
    assert rows("SELECT (-5)::tinyint AS a, [7::tinyint] AS b", binary=True) == [(-5, [7])]


def test_grafana_finds_tables_and_their_columns(rows):
    is_in_path = """quote_ident(table_schema) IN (
        SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
        FROM generate_series(
            array_lower(string_to_array(current_setting('search_path'),','),1),
            array_upper(string_to_array(current_setting('search_path'),','),1)
        ) as i, string_to_array(current_setting('search_path'),',') s)"""
    tables = rows(f"""SELECT CASE WHEN {is_in_path} THEN quote_ident(table_name)
        ELSE quote_ident(table_schema) || '.' || quote_ident(table_name) END AS "table"
        FROM information_schema.tables""")
    assert {("orders",), ('"public/other".empty',)} <= set(tables)
    columns = rows(f"""SELECT quote_ident(column_name) AS "column", data_type AS "type" FROM information_schema.columns
        WHERE CASE WHEN array_length(parse_ident('orders'),1) = 2
        THEN quote_ident(table_schema) = (parse_ident('orders'))[1]
        AND quote_ident(table_name) = (parse_ident('orders'))[2]
        ELSE quote_ident(table_name) = 'orders' AND {is_in_path} END""")
    assert {"id", "item", "price"} <= {name for name, _ in columns}


def test_no_error_shows_the_internals_of_the_engine(rows):
    internals = r"DataFusion|Internal|[Pp]lan|[{\u2063]|signature|Utf8|(Int|Float|Decimal|Date)\d|(Timestamp|List)\("
    internals += "|StringLiteral"
    for sql in (E2E / "sql/mistakes.txt").read_text().splitlines():
        with pytest.raises(psycopg.DatabaseError) as refused:
            rows(sql)
        assert not re.search(internals, str(refused.value)), (sql, refused.value)
    with pytest.raises(psycopg.DatabaseError, match=r"^function avg\(timestamptz\) does not exist"):
        rows("SELECT avg(now())")
    with pytest.raises(psycopg.DatabaseError, match="'Int32 DataFusion' to value of integer"):
        rows("SELECT 'Int32 DataFusion'::int")


def test_common_mistakes_get_a_way_out(rows):
    for sql, message in [
        ("SELECT * FROM public.orders", 'nearest name is "public/default"."orders"'),
        ('SELECT * FROM "persistent://public/default/orders"', 'nearest name is "orders"'),
        ('SELECT * FROM "ordrs$latest"', 'nearest name is "orders"'),
        ("SELECT * FROM my-topic", "needs double quotes"),
        ("SELECT * FROM orders WHERE __publish_time__ > '31.1.2026'", "write it as in '2026-01-31"),
        ("SELECT a[1].x FROM (SELECT [named_struct('x', 1)] AS a)", "in brackets"),
    ]:
        with pytest.raises(psycopg.DatabaseError, match=message):
            rows(sql)
    assert rows("SELECT a[1]['x'] FROM (SELECT [named_struct('x', 1)] AS a)") == [(1,)]


def test_json_values_are_copied_to_files_as_text(broker, tmp_path):
    Producer(broker, "copied").send([b'{"a": {"member": 1}}'])
    sql = "COPY (SELECT __text__ -> 'a' AS a FROM copied) TO"
    done = shell(broker, "-e", f"{sql} 'a.parquet' OPTIONS (compression uncompressed); {sql} 'a.json'", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert b'{"member": 1}' in (tmp_path / "a.parquet").read_bytes()
    assert json.loads((tmp_path / "a.json").read_text()) == {"a": '{"member": 1}'}


def test_a_query_is_cancelled(port):
    with port.connect() as connection:
        raw = connection.pgconn
        raw.send_query(ENDLESS.encode())

        def has_ended():
            connection.cancel()
            raw.consume_input()
            return not raw.is_busy()

        until(has_ended)
        assert b"cancelled" in raw.get_result().error_message
        assert raw.get_result() is None
        assert connection.execute("SELECT 1").fetchone() == (1,)


def test_malformed_messages_end_only_their_connection(port, rows):
    startup = struct.pack(">IHH", 16, 3, 0) + b"user\0u\0\0"
    short_bind = b"B" + struct.pack(">I", 14) + b"\0\0\0\0\0\1\0\0\0\x09"
    for sent in [b"GET / HTTP/1.1\r\n\r\n"[:4], startup + b"Q\x3f\0\0\0", startup + short_bind, startup + b"?\0\0\0\4"]:
        with socket.create_connection(("127.0.0.1", port.port), 60) as connection:
            connection.sendall(sent)
            assert b"C08P01\0" in connection.makefile("rb").read()
    assert rows("SELECT 1") == [(1,)]


def test_the_password_is_a_token_and_the_broker_decides(guarded, tmp_path):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    server.announce("authentication failed|denied")
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    for path in [f"{TOPICS}/visible", "/admin/v2/persistent/public/other/hidden"]:
        assert server.call("PUT", path)[0] == 204
    for role, action in [("reader", "consume"), ("writer", "produce")]:
        assert server.call("POST", f"/admin/v2/namespaces/public/default/permissions/{role}", [action])[0] == 204
    (tmp_path / "client.conf").write_text(f"authPlugin=token\nauthParams={token('admin')}\n")
    authority = Authority(tmp_path / "tls")
    certificate, key = authority.sign("sql")
    options = ["--conf-file", tmp_path / "client.conf", "--tls-cert", certificate, "--tls-key", key]
    secure = {"sslmode": "verify-full", "sslrootcert": authority.certificate("authority")}
    with SqlServer(server, tmp_path / "cwd", *options) as running:
        with running.connect(password=token("reader"), **secure) as reader:
            with running.connect(password=token("admin"), dbname="public/other", **secure) as admin:
                assert admin.execute("SELECT count(*) FROM hidden").fetchall() == [(0,)]
                assert len(admin.execute("SHOW TABLES").fetchall()) == 2
            assert reader.execute("SELECT count(*) FROM visible").fetchall() == [(0,)]
            assert reader.execute("SHOW TABLES").fetchall() == [("public/default", "visible")]
            for name in ["hidden", "hiden"]:
                with pytest.raises(errors.InsufficientPrivilege):
                    reader.execute(f'SELECT * FROM "public/other".{name}')
        with running.connect(password=token("writer"), **secure) as writer, pytest.raises(errors.InsufficientPrivilege):
            writer.execute("SELECT * FROM visible")
        password = json.loads(server.call("PUT", "/admin/v2/users/reader")[1])
        for login in [{"user": "reader", "password": password}, {"password": f"basic:reader:{password}"}]:
            with running.connect(**login, **secure) as reader:
                assert reader.execute("SELECT count(*) FROM visible").fetchall() == [(0,)]
        # The operator's own token in client.conf helps nobody.
        for login in [{"password": "wrong"}, {"password": token("reader", seconds=-60)}, {"user": "anonymous"}]:
            with pytest.raises(psycopg.OperationalError, match="AuthenticationError"):
                running.connect(**login, **secure)
        with pytest.raises(psycopg.OperationalError, match="requires TLS"):
            running.connect(password=token("reader"), sslmode="disable")
        assert token("reader") not in running.log.read_text()
    credentials = ["--auth-plugin=token", "--auth-params", token("reader")]
    assert shell(server, *credentials, "--format=csv", "-e", "SELECT count(*) n FROM visible").stdout == b"n\n0\n"
    assert b"--auth-plugin" in shell(server, "-e", "SELECT * FROM visible").stderr
    assert b"--allow-plaintext" in shell(server, "serve", "--bind", "0.0.0.0").stderr


def test_the_console_asks_with_the_token_of_its_user(broker, guarded, tmp_path):
    assert broker.get("/admin/v2/sql") == {"configured": False}
    assert broker.call("POST", "/admin/v2/sql", {"sql": "SELECT 1"})[0] == 412
    authority, port = Authority(tmp_path / "tls"), free_port()
    certificate, key = authority.sign("sql")
    server = guarded(
        authorizationEnabled="true",
        superUserRoles="admin",
        sqlServiceUrl=f"postgresql://127.0.0.1:{port}?sslmode=verify-full",
        sqlServiceTrustCertsFilePath=authority.certificate("authority"),
    )
    server.announce("authentication failed|denied")
    assert server.call("PUT", f"{TOPICS}/own")[0] == 204
    request = ("POST", "/admin/v2/sql", {"sql": "SELECT count(*) AS n, NULL AS t FROM own"})
    assert server.call(*request)[0] == 424
    with SqlServer(server, tmp_path / "cwd", "--tls-cert", certificate, "--tls-key", key, port=port):
        columns = [{"name": "n", "kind": "number"}, {"name": "t", "kind": "text"}]
        assert json.loads(server.call(*request)[1]) == {"columns": columns, "rows": [["0", None]], "truncated": False}
        nested = "WITH w AS (SELECT 1 FROM own) SELECT (SELECT count(*) FROM w) FROM generate_series(1, 2)"
        assert server.call("POST", "/admin/v2/sql", {"sql": nested})[0] == 200
        server.headers = {"Authorization": f"Bearer {token('stranger')}"}
        status, answer = server.call(*request)
        assert status == 403 and "AuthorizationError" in answer
        until(lambda: server.log_text().count('"topic":"own"') == 3, 30, "the audit records")
        assert server.call("POST", "/admin/v2/sql", {"sql": "SELEKT"})[0] == 400
        server.headers = {}
        assert server.call(*request)[0] == 401
