"""Everyday PostgreSQL gets PostgreSQL's answer or an error, and the usual clients take their first steps."""

import asyncio
import datetime
import decimal
import io
import json
import math
import os
import random
import subprocess
import sys

import console_support
import fastavro
import languages
import psycopg
import pytest
from harness import E2E, ROOT
from hulse import Server, free_port
from sql_support import Producer, SqlServer, record, upload

sys.path.append(str(ROOT / "examples/iot"))
import database

FILES = E2E / "sql"
COLUMNS = {
    "id": ("bigint", "long"),
    "name": ("text", "string"),
    "city": ("text", "string"),
    "qty": ("int", "int"),
    "price": ("numeric(10,2)", {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}),
    "weight": ("float8", "double"),
    "paid": ("bool", "boolean"),
    "at": ("timestamptz", {"type": "long", "logicalType": "timestamp-millis"}),
    "day": ("date", {"type": "int", "logicalType": "date"}),
    "tags": ("text[]", {"type": "array", "items": "string"}),
    "doc": ("text", "string"),
}


def sale(number, name, city, qty, price, weight, paid, at, tags, doc):
    at = datetime.datetime.fromisoformat(at + "+00:00")
    return number, name, city, qty, decimal.Decimal(price), weight, paid, at, at.date(), tags, json.dumps(doc)


ROWS = [
    sale(1, "Alice", "Oslo", 3, "19.99", 2.5, True, "2026-01-31 08:15:30.250", ["a", "b", "a"], {"k": "v", "n": 1}),
    sale(2, "bob o'neil", "Zürich", 0, "0.50", 0.1, False, "2026-03-29 01:30:00", [], {"o": {"p": "q"}, "f": 1.5}),
    sale(3, " Carol ", "Oslo", -7, "-2.50", -3.5, True, "2025-12-31 23:59:59.999", ["b c"], {"l": [7], "n": "2"}),
    sale(4, "", "Rome", 12, "1234.56", 100.0, False, "2024-02-29 00:00:00", ["b"], {"k": None}),
    sale(5, "100%", "Oslo", 1, "100.00", 1.75, True, "2026-07-04 12:00:00", ["z", "a"], {}),
    sale(6, 'Eve, "E"', "Rome", 4, "7.05", 0.00001, None, "2026-10-25 22:45:10", ["a"], {"k": True}),
    (7, *[None] * 10),
]


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    folder = tmp_path_factory.mktemp("everyday")
    # Nobody subscribes to the table, so in a slow run the server would delete it as inactive.
    server = Server(folder / "data", settings={"brokerDeleteInactiveTopicsEnabled": "false"}).start()
    schema = record(**{name: ["null", avro] for name, (_, avro) in COLUMNS.items()})
    version, payloads = upload(server, "sales", "AVRO", schema), [io.BytesIO() for _ in ROWS]
    for payload, row in zip(payloads, ROWS, strict=True):
        fastavro.schemaless_writer(payload, schema, dict(zip(COLUMNS, row, strict=True)))
    Producer(server, "sales").send([payload.getvalue() for payload in payloads], version=version)
    with SqlServer(server, folder / "cwd") as running:
        yield running
    server.stop()
    assert server.unannounced() == []


@pytest.fixture(scope="module")
def reference():
    if not database.programs():
        languages.missing("PostgreSQL")
    number = free_port()
    with database.temporary_postgres(number) as password:
        login = {"host": "127.0.0.1", "port": number, "user": "postgres", "password": password, "autocommit": True}
        with psycopg.connect(**login) as postgres:
            postgres.execute("CREATE DATABASE unicode TEMPLATE template0 LOCALE 'C.UTF-8'")
        with psycopg.connect(dbname="unicode", **login) as postgres:
            postgres.execute(f"CREATE TABLE sales ({', '.join(f'{name} {of}' for name, (of, _) in COLUMNS.items())})")
            postgres.cursor().executemany(f"INSERT INTO sales VALUES ({', '.join(['%s'] * len(COLUMNS))})", ROWS)
            yield postgres


def cases(file, section=""):
    parts = [part for part in (FILES / file).read_text().split("\n\n") if part.startswith(f"# {section}")]
    return [case for part in parts for line in part.splitlines()[1:] for case in line.split(" ; ")]


def answer(connection, case):
    """Returns the names of the columns and the rows, or the error."""
    is_query = case.startswith(("SELECT", "WITH", "VALUES"))
    try:
        cursor = connection.execute(case if is_query else f"SELECT {case} FROM sales ORDER BY sales.id")
    except psycopg.Error as error:
        return error
    return [[column.name for column in cursor.description], *map(list, cursor.fetchall())]


def is_same(ours, theirs):
    """Exact numbers must have the same digits, also the zeros at their end. Floats must agree to 14 digits."""
    if isinstance(theirs, list):
        return isinstance(ours, list) and len(ours) == len(theirs) and all(map(is_same, ours, theirs, strict=True))
    if {type(ours), type(theirs)} <= {int, decimal.Decimal}:
        return str(ours) == str(theirs)
    if isinstance(theirs, float) and type(ours) in (int, float, decimal.Decimal):
        return math.isclose(ours, theirs, rel_tol=1e-14)
    return type(ours) is type(theirs) and str(ours) == str(theirs)


def compare(port, reference, zone, listed):
    """Returns the cases that only Hulse refuses."""
    refused, different = [], []
    with port.connect() as hulse:
        for connection in (hulse, reference):
            connection.execute(f"SET TIME ZONE '{zone}'")
        for case in listed:
            ours, theirs = answer(hulse, case), answer(reference, case)
            assert not isinstance(theirs, Exception) or theirs.sqlstate[:2] in ("21", "22"), (case, theirs)
            if not isinstance(ours, Exception):
                different += [] if is_same(ours, theirs) else [f"{case}\n  ours:   {ours}\n  theirs: {theirs}"]
            elif not isinstance(theirs, Exception):
                refused.append(f"{case}: {ours}")
    print(f"{len(listed)} cases, {len(refused)} refused, {len(different)} different", *refused, *different, sep="\n")
    assert not different
    return refused


def test_everyday_sql_gets_the_answer_of_postgresql_or_an_error(port, reference):
    listed = cases("everyday.txt")
    assert len(set(listed)) >= 300
    assert len(compare(port, reference, "UTC", listed)) <= 0.05 * len(listed)


def test_times_follow_the_zone_of_the_session(port, reference):
    listed = cases("everyday.txt", "Dates") + cases("everyday.txt", "Casts")
    assert len(compare(port, reference, "Europe/Berlin", listed)) <= 0.05 * len(listed)


def test_corner_cases_do_not_differ_silently(port, reference):
    listed = cases("corners.txt")
    refused = compare(port, reference, "Europe/Berlin", listed)
    assert len(refused) <= 0.2 * len(listed)
    exact = tuple(f"{case}: " for case in cases("corners.txt", "Exact"))
    assert [case for case in refused if case.startswith(exact)] == []


def test_joins_and_subqueries_are_answered(port, reference):
    assert compare(port, reference, "UTC", cases("corners.txt", "Joins")) == []


def test_rare_forms_are_answered(port, reference):
    assert compare(port, reference, "UTC", cases("corners.txt", "Rare")) == []


def test_random_numbers_get_the_digits_of_postgresql(port, reference):
    dice = random.Random(1)

    def number():
        digits = dice.choice([1, 9999, 10_001, *(dice.randrange(1, 10**length) for length in (1, 3, 9, 19, 45))])
        return f"{dice.choice('+-')}{digits}e{dice.randint(-12, 8) - len(str(digits))}"

    lists = ", ".join(f"unnest('{{{','.join(number() for _ in range(150))}}}'::numeric[]) AS {name}" for name in "xy")
    table = f"(SELECT unnest('{{{','.join(map(str, range(150)))}}}'::int[]) AS n, {lists}) t"
    frame = "OVER (ORDER BY n ROWS 2 PRECEDING)"
    columns = [
        "x + y, x - y, x * y, x / y, x % y, div(x, y), x / y / x, x < y, greatest(x, y), rank() OVER (ORDER BY x)",
        "round(x, n % 9 - 4), trunc(x, n % 9 - 4), ceil(x), floor(x), x::bigint, x::float8::numeric, x::numeric(30, 6)",
        "sqrt(abs(x)), ln(abs(x)), ln(1 + abs(x)), log(abs(x)), log(1 + abs(y), abs(x)), exp(x % 99)",
        "abs(x) ^ (y % 5 + 0.123), round(x ^ (n % 3), 0)",
        ", ".join(f"{name}(x) {frame}" for name in ["sum", "avg", "min", "max", "stddev", "var_pop"]),
    ]
    # The port announces version 16. Before it, whole powers had other places, and a bucket could be rounded up.
    if reference.info.server_version >= 160_000:
        columns.append("x ^ (n % 9 - 4), width_bucket(x, y, 0, 7)")
    queries = [f"SELECT {chosen} FROM {table} ORDER BY n" for chosen in columns]
    queries.append(f"SELECT sum(x), avg(x), variance(x), stddev_pop(y) FROM {table} GROUP BY n / 4 ORDER BY n / 4")
    with port.connect() as hulse:
        rows = [row for one in queries for row in zip(hulse.execute(one), reference.execute(one), strict=True)]
    different = [pair for row in rows for pair in zip(*row, strict=True) if not is_same(*pair)]
    print(f"{sum(len(ours) for ours, _ in rows)} values, {len(different)} different", *different, sep="\n")
    assert not different


def test_random_regular_expressions_match_the_same_text(port, reference):
    dice = random.Random(1)

    def pattern(depth):
        def piece():
            is_group = depth and dice.random() < 0.4
            atom = f"({pattern(depth - 1)})" if is_group else dice.choice(["a", "b", "ü", ".", "[^a]"])
            return atom + dice.choice(["", "", "", "?", "*", "+", "{1,2}"])

        return "|".join("".join(piece() for _ in range(dice.randint(1, 3))) for _ in range(dice.randint(1, 2)))

    texts = ", ".join(f"('{''.join(dice.choices('aabbü', k=length % 8))}')" for length in range(24))
    calls = [f"regexp_replace(x, '{pattern(2)}', '<\\&>', 'g')" for _ in range(20)]
    calls += [f"regexp_match(x, '{pattern(1)}')" for _ in range(20)]
    refused = compare(port, reference, "UTC", [f"SELECT {call} FROM (VALUES {texts}) t(x)" for call in calls])
    assert all("regexp_match" in case for case in refused)


def test_the_time_zone_follows_the_login_and_transactions(port, reference, monkeypatch):
    steps = """SET TIME ZONE 'Asia/Tokyo'; BEGIN; SET LOCAL TIME ZONE -5; SAVEPOINT a; SET timezone = 'UTC';
        ROLLBACK TO a; COMMIT; BEGIN; SET TIME ZONE 'Europe/Oslo'; ROLLBACK"""
    monkeypatch.setenv("PGTZ", "America/Lima")
    with port.connect() as hulse:
        assert hulse.info.parameter_status("TimeZone") == "America/Lima"
        for step in steps.split(";"):
            for connection in (hulse, reference):
                connection.execute(step)
            assert answer(hulse, "at::text") == answer(reference, "at::text"), step
        hulse.execute("DISCARD ALL")
        assert hulse.execute("SELECT current_setting('TimeZone')").fetchone() == ("America/Lima",)


def test_parameters_have_the_meaning_of_constants(port, reference):
    price, hour = decimal.Decimal("19.99"), datetime.timedelta(hours=1)
    with port.connect() as hulse:
        reference.execute("SET TIME ZONE 'UTC'")
        for expression, *values in [
            ("%s::int", price),
            ("qty * %s", price),
            ("price / %b + %b", decimal.Decimal("3.000"), decimal.Decimal("-1e-31")),
            ("price = ANY(%s) OR price / 2 = ANY(%b)", [price], [decimal.Decimal("0.250"), None]),
            ("coalesce(price, %s) + price / 3 * %s", decimal.Decimal("0.0"), "1.50"),
            ("qty / %s + %s", 2, 0.5),
            ("qty = %s", decimal.Decimal("3.2")),
            ("round(price / 3, %s)", 1),
            ("day + %s", hour),
            ("at - %s::interval > %s", "1 day", "2026-01-30 08:00"),
            ("to_char(at AT TIME ZONE %s, %s)", "Asia/Tokyo", "DD HH24"),
            ("date_trunc(%s, at)", "month"),
            ("name ILIKE '%%' || %s || '%%' OR name ~ %s", "ALI", "^b.b"),
            ("coalesce(qty, %s) IN (%s, %s)", 1, 1, None),
            ("qty <> ALL(%s)", [1, 3]),
            ("id = ANY(%s)", []),
            ("day = ANY(%s)", [ROWS[0][8]]),
        ]:
            query = f"SELECT {expression} FROM sales ORDER BY id"
            ours, theirs = ([value for (value,) in one.execute(query, values)] for one in (hulse, reference))
            assert is_same(ours, theirs), expression


def test_json_without_a_cast_is_compared_with_numbers(port):
    query = "SELECT doc -> 'f' > 1.2, (doc ->> 'f') || '4' > 1.5, to_char(at, '%Y') FROM sales WHERE id = 2"
    with port.connect() as connection:
        assert connection.execute(query).fetchall() == [(True, True, "2026")]
        query = "SELECT doc ? 'o', doc #>> '{o,p}', name ->> 'a' FROM sales WHERE id = 2"
        assert connection.execute(query).fetchall() == [(True, "q", None)]


def test_forms_that_only_datafusion_has_take_numerics(port):
    casts = ", ".join(f"TRY_CAST(price / 0.1 AS {of})" for of in ("int", "tinyint", "float8", "decimal(5, 2)"))
    halves = "WITH RECURSIVE t(x) AS (SELECT 1.0 UNION ALL SELECT x / 2::float8 FROM t WHERE x > 0.3) SELECT x FROM t"
    with port.connect() as connection:
        assert answer(connection, casts)[1] == [199, None, 199.9, decimal.Decimal("199.90")]
        assert sorted(connection.execute(halves)) == [(0.25,), (0.5,), (1,)]


def test_binary_results_equal_those_in_text(port):
    query = """SELECT *, price / 3, price * 1000000000000 / 7, at - day, at::time, ARRAY[price], doc::json, doc::jsonb,
        ARRAY[at], ARRAY[day], ARRAY[at::timestamp], ARRAY[at::time], ARRAY[at - day], ARRAY[name::bytea],
        ARRAY[price / 3e40, NULL], '{}'::numeric[]
        FROM sales ORDER BY id"""
    with port.connect() as connection:
        assert connection.execute(query, binary=True).fetchall() == connection.execute(query).fetchall()


def test_sqlalchemy_with_pandas_and_polars(port):
    import pandas
    import polars
    import sqlalchemy

    engine = sqlalchemy.create_engine(f"postgresql+psycopg://u@127.0.0.1:{port.port}/pulsar")
    query = "SELECT id, price, at FROM sales ORDER BY id LIMIT 2"
    assert list(pandas.read_sql(query, engine)["price"]) == [19.99, 0.5]
    assert polars.read_database(query, engine).row(0) == (1, ROWS[0][4], ROWS[0][7])
    inspector = sqlalchemy.inspect(engine)
    assert "public/default" in inspector.get_schema_names()
    assert "sales" in inspector.get_table_names()
    assert (inspector.has_table("sales"), inspector.has_table("absent")) == (True, False)
    sales = sqlalchemy.Table("sales", sqlalchemy.MetaData(), autoload_with=engine)
    assert [sales.c[name].type.python_type for name in COLUMNS] == list(map(type, ROWS[0]))
    with engine.connect() as connection, connection.begin_nested():
        chosen = sales.select().where(sales.c.city.in_(["Oslo"]), sales.c.price > 1).order_by(sales.c.id).limit(1)
        assert connection.execution_options(stream_results=True).execute(chosen).one()[: len(COLUMNS)] == ROWS[0]
        connection.execution_options(stream_results=False)
    assert pandas.read_sql_table("sales", engine).set_index("id")["at"][1] == ROWS[0][7]
    engine.dispose()


def test_polars_with_its_default_driver(port):
    import polars

    query = f"SELECT {', '.join(COLUMNS)} FROM sales ORDER BY id"
    assert polars.read_database_uri(query, f"postgresql://u@127.0.0.1:{port.port}/pulsar").rows() == ROWS


def test_asyncpg(port):
    import asyncpg

    async def steps():
        async with asyncpg.create_pool(host="127.0.0.1", port=port.port, user="u", min_size=1, max_size=1) as pool:
            rows = await pool.fetch(f"SELECT {', '.join(COLUMNS)} FROM sales ORDER BY id LIMIT $1 OFFSET $2", 2, 1)
            assert list(map(tuple, rows)) == ROWS[1:3]
            assert await pool.fetchval("SELECT $1::int + 1", 1) == 2
            assert await pool.fetchval("SELECT id FROM sales WHERE at = $1 AND price = $2", ROWS[0][7], ROWS[0][4]) == 1
            await pool.execute("SET TIME ZONE 'Asia/Tokyo'")
            assert await pool.fetchval("SHOW TIME ZONE") == "UTC"
            async with pool.acquire() as connection, connection.transaction(), connection.transaction():
                assert len([row async for row in connection.cursor("SELECT id FROM sales", prefetch=2)]) == len(ROWS)
            assert await pool.fetchval("SELECT count(*) FROM sales WHERE city = ANY($1)", ["Rome", "x"]) == 2
            assert await pool.fetchval("SELECT count(*) FROM sales WHERE id = ANY($1)", [1, 2, 99]) == 2
            assert await pool.fetchval("SELECT $1::int[]", [1, None]) == [1, None]

    asyncio.run(steps())


def test_cursors_and_arrays_of_psycopg(port):
    with port.connect(autocommit=False) as connection, connection.cursor("named") as cursor:
        cursor.execute("SELECT id FROM sales WHERE id = ANY(%s) OR name = ANY(%s) ORDER BY id", [[1, 2], [ROWS[5][1]]])
        assert (cursor.fetchone(), cursor.fetchmany(1), cursor.fetchall()) == ((1,), [(2,)], [(6,)])
        with pytest.raises(psycopg.NotSupportedError, match="forward"):
            connection.execute("FETCH BACKWARD 1 FROM named")


@pytest.mark.parametrize("options", ["", "CSV HEADER", "(FORMAT csv, DELIMITER ';', NULL 'x')", "(FORMAT binary)"])
def test_copy_sends_the_bytes_of_postgresql(port, reference, options):
    def copied(connection):
        columns = "id, name, qty, weight, at, day" if "binary" in options else ", ".join(COLUMNS)
        connection.execute("SET TIME ZONE 'Asia/Kolkata'")
        query = f"SELECT {columns}, E'\\t\\\\\\n' AS odd FROM sales ORDER BY id"
        with connection.cursor().copy(f"COPY ({query}) TO STDOUT {options}") as copy:
            return b"".join(copy)

    with port.connect() as hulse:
        assert copied(hulse) == copied(reference)


def test_psql(port):
    languages.need("psql")
    steps = {
        r"\d+ sales": "price|numeric",
        r"\dt+": "public/default|sales|table",
        r"\l": "pulsar|",
        r"\copy sales (id, name) TO STDOUT CSV": "1,Alice\n",
    }
    for step, expected in steps.items():
        line = ["psql", "-XA", f"postgresql://u@127.0.0.1:{port.port}/pulsar", "-c", step]
        done = subprocess.run(line, capture_output=True, text=True, timeout=120, check=False)
        assert (done.stderr, expected in done.stdout) == ("", True), (step, done.stdout)


def test_node_postgres(port):
    languages.need("npm")
    console_support.install_packages()
    line = ["node", FILES / "first_steps.cjs", f"postgresql://u@127.0.0.1:{port.port}/pulsar"]
    variables = os.environ | {"NODE_PATH": str(console_support.CHECKS / "node_modules")}
    subprocess.run(line, env=variables, timeout=120, check=True)
