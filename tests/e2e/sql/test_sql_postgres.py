"""Random queries over random records give the same results as PostgreSQL with the same rows."""

import datetime
import decimal
import json
import math
import random
import struct
import sys

import languages
import psycopg
from harness import ROOT
from hulse import free_port
from sql_support import TOPICS, Producer, SqlServer, avro_long, avro_text, record, upload

sys.path.append(str(ROOT / "examples/iot"))
import database

QUERIES, ROWS, PARTITIONS = 200, 600, 3
START = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
WORDS = ["", "a", "A", "ab", "b c", "it's", "zürich", "%", "東京"]
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
SCHEMA = record(
    id="long", n=["null", "int"], x=["null", "double"], s=["null", "string"], b=["null", "boolean"], t=["null", MILLIS]
)
COLUMNS = "id bigint, n int, x float8, s text, b bool, t timestamptz, __partition__ int, __publish_time__ timestamptz"


def pick(*choices):
    """Returns one of the choices, or its result if it is a function."""
    choice = random.choice(choices)
    return choice() if callable(choice) else choice


def moment():
    return START + datetime.timedelta(minutes=random.randrange(-10, ROWS + 10))


def fill(server, reference, name, kind):
    """Gives a topic and a table the same random rows. One row is published each minute."""
    assert server.call("PUT", f"{TOPICS}/{name}/partitions", PARTITIONS)[0] == 204
    version = upload(server, name, kind, SCHEMA)
    producers = [Producer(server, f"{name}-partition-{index}") for index in range(PARTITIONS)]
    reference.execute(f"CREATE TABLE {name} ({COLUMNS})")
    with reference.cursor().copy(f"COPY {name} FROM STDIN") as copy:
        for first in range(0, ROWS, 10):
            partition, published, payloads = random.randrange(PARTITIONS), START + datetime.timedelta(minutes=first), []
            for number in range(first, first + 10):
                values = [random.randint(-9, 9), random.uniform(-100, 100), pick(*WORDS), pick(True, False), moment()]
                row = [number, *(None if random.random() < 0.15 else value for value in values)]
                copy.write_row([*row, partition, published])
                row[5] = row[5] and int(row[5].timestamp() * 1000)
                named = {field["name"]: value for field, value in zip(SCHEMA["fields"], row, strict=True)}
                payloads.append(avro(row) if kind == "AVRO" else json.dumps(named).encode())
            producers[partition].send(payloads, version=version, at=published.timestamp())


def avro(row):
    encoders = [avro_long, lambda value: struct.pack("<d", value), avro_text, lambda value: bytes([value]), avro_long]
    optional = (
        b"\0" if value is None else b"\2" + encode(value) for encode, value in zip(encoders, row[1:], strict=True)
    )
    return avro_long(row[0]) + b"".join(optional)


def literal(text):
    return "'" + text.replace("'", "''") + "'"


def integer(depth=2):
    if depth == 0:
        return pick("n", "n", "id", "__partition__", "length(s)", lambda: f"({random.randint(-5, 20)})")
    return pick(
        lambda: integer(0),
        lambda: f"({integer(depth - 1)} {pick('+', '-')} {integer(depth - 1)})",
        lambda: f"({integer(depth - 1)} {pick('%', '/', '*')} {random.randint(1, 7)})",
        lambda: f"coalesce({integer(depth - 1)}, {integer(0)})",
        lambda: f"CASE WHEN {condition(0)} THEN {integer(depth - 1)} ELSE abs(n) END",
    )


def real():
    return pick("x", "abs(x)", "floor(x)", lambda: f"(x * {integer(0)} + 1)")


def text():
    return pick("s", "s", "coalesce(s, '-')", "substr(s, 2)", "(s || 'x')", "replace(s, 'a', 'bb')")


def condition(depth=2):
    if depth:
        both = f"({condition(depth - 1)} {pick('AND', 'OR')} {condition(depth - 1)})"
        return pick(both, both, f"NOT ({condition(depth - 1)})", condition(0), condition(0))
    compare, time = pick("=", "<>", "<", "<=", ">", ">="), pick("t", "__publish_time__", "__publish_time__")
    return pick(
        "b",
        lambda: f"{integer(0)} {compare} {integer(0)}",
        lambda: f"{real()} {compare} {random.randint(-50, 50)}",
        lambda: f"{text()} {compare} {literal(pick(*WORDS))}",
        lambda: f"s LIKE {literal(pick('a%', '%c%', '_', '%ü%'))}",
        lambda: f"{pick('n', 'x', 's', 'b', 't')} IS {pick('', 'NOT ')}NULL",
        lambda: f"{pick('n', '__partition__')} {pick('', 'NOT ')}IN ({random.randint(0, 2)}, {random.randint(-3, 3)})",
        lambda: f"{time} {compare} '{moment()}'",
        lambda: f"{time} BETWEEN '{moment()}' AND '{moment()}'",
    )


def aggregate():
    return pick(
        "count(*)",
        lambda: f"count({pick('', 'DISTINCT ')}{pick(integer, text)})",
        lambda: f"{pick('sum', 'avg', 'min', 'max')}({pick(integer, real)})",
        lambda: f"{pick('min', 'max')}({pick(text, 't')})",
        lambda: f"count(*) FILTER (WHERE {condition(0)})",
    )


def query():
    """Returns a query whose result has a defined order."""
    side, window = pick("", "LEFT"), pick("rank()", "sum(n)", "lag(s)")
    table, other = random.sample(["in_avro", "in_json"], 2)
    source, direction = f"{table} WHERE {condition()}", pick("", " DESC", " NULLS FIRST", " DESC NULLS LAST")
    key = pick("n", "b", text, "id % 4", "__partition__", "date_trunc('hour', t)")
    return pick(
        f"SELECT * FROM (SELECT id, n, x, s, b, t FROM {source}) q ORDER BY id OFFSET 2",
        f"SELECT id, {integer()} AS i, {pick(real, text)} AS v FROM {source} ORDER BY i{direction}, id LIMIT 20",
        f"SELECT {aggregate()} AS a1, {aggregate()} AS a2 FROM {source}",
        f"SELECT {key} AS k, {aggregate()} AS a FROM {source} GROUP BY 1 HAVING count(*) > 1 ORDER BY 1{direction}",
        f"SELECT DISTINCT {key} AS k FROM {source} ORDER BY 1{direction}",
        f"SELECT l.id, r.s FROM (SELECT * FROM {source}) l {side} JOIN {other} r ON l.id = r.id + r.n ORDER BY 1, 2",
        f"SELECT id, {window} OVER (PARTITION BY {key} ORDER BY id) AS w FROM {source} ORDER BY id",
        f"SELECT id FROM {source} AND id IN (SELECT n * 9 FROM {other} WHERE {condition(0)}) ORDER BY id",
        f"SELECT n FROM {source} {pick('UNION', 'EXCEPT', 'INTERSECT')} SELECT n FROM {other} WHERE id < 9 ORDER BY n",
        f"SELECT id, (SELECT max(o.x) FROM {other} o WHERE o.n = {table}.n) AS m FROM {source} ORDER BY id",
    )


def is_same(ours, theirs):
    """Sums of floats depend on their order, and PostgreSQL's average of integers is a decimal."""
    if isinstance(theirs, float | decimal.Decimal) and ours is not None:
        return math.isclose(ours, theirs, rel_tol=1e-9, abs_tol=1e-9)
    return ours == theirs


def test_random_queries_agree_with_postgresql(configured, tmp_path):
    if not database.programs():
        languages.missing("PostgreSQL")
    # Nobody subscribes to the tables, so in a slow run the server would delete them as inactive.
    server = configured(brokerDeleteInactiveTopicsEnabled="false")
    port, with_rows, different = free_port(), 0, []
    with (
        database.temporary_postgres(port) as password,
        psycopg.connect(host="127.0.0.1", port=port, user="postgres", password=password, autocommit=True) as reference,
        SqlServer(server, tmp_path / "cwd") as running,
        running.connect() as hulse,
    ):
        fill(server, reference, "in_avro", "AVRO")
        fill(server, reference, "in_json", "JSON")
        for _ in range(QUERIES):
            sql = query()
            expected, found = reference.execute(sql).fetchall(), hulse.execute(sql).fetchall()
            pairs = (pair for rows in zip(found, expected, strict=True) for pair in zip(*rows, strict=True))
            if len(found) != len(expected) or not all(is_same(*pair) for pair in pairs):
                different.append((sql, found[:3], expected[:3]))
            with_rows += bool(expected)
    assert different == []
    assert with_rows > 0.7 * QUERIES
