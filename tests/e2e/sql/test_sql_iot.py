"""Runs the example in examples/iot and follows its tutorial. With WRITE_DOCS=1, it renews the screenshots."""

import os
import pathlib
import re
import shutil
import subprocess
import sys

import lake
import languages
import psycopg
import sql_support
from harness import ROOT
from hulse import BINARY, free_port, until
from test_console import CHECKS, browse

assert browse  # A fixture.

# Four stations have a reading for every ten seconds of half an hour.
HISTORY = 180


def test_the_tutorial(browse, tmp_path):
    languages.need("psql")
    stations, trend, alerts, stored, landed = re.findall(
        r"```sql\n(.*?)\n```", (ROOT / "docs/start/iot.md").read_text(), re.DOTALL
    )
    ports = {name: free_port() for name in ("port", "web-port", "sql-port", "postgres-port")}
    command = [sys.executable, ROOT / "examples/iot/run.py", f"--hulse={os.path.abspath(BINARY)}"]
    command += [f"--{name}={port}" for name, port in ports.items()]
    example = subprocess.Popen(command, env=sql_support.environment(), stdout=subprocess.PIPE, text=True)
    try:
        said = ""
        while "Ctrl+C" not in said:
            line = example.stdout.readline()
            assert line, said
            said += line
        with (
            psycopg.connect(host="localhost", port=ports["sql-port"], autocommit=True) as topics,
            psycopg.connect(re.search(r"postgresql://\S+", said)[0], autocommit=True) as database,
        ):
            until(lambda: sum(row[1] > HISTORY for row in database.execute(stored)) == 4, 120, "the sink")
            assert [row[0] for row in topics.execute(stations)] == ["ring-road", "harbour", "old-town", "park"]
            first = "SELECT station, pm25, no2 FROM readings ORDER BY measured_at, station LIMIT 700"
            assert database.execute(first).fetchall() == topics.execute(first).fetchall()

            def has_alerts():
                listed = ("public/default", "alerts") in topics.execute("SHOW TABLES").fetchall()
                return listed and topics.execute("SELECT count(*) FROM alerts").fetchone()[0] >= 8

            until(has_alerts, 120, "the function")
            assert all(pm25 > 2.9 * usual for _, _, pm25, usual, _ in topics.execute(alerts))
        screenshots = ROOT / "docs/images" if os.environ.get("WRITE_DOCS") else tmp_path
        web = f"http://localhost:{ports['web-port']}"
        command = ["node", "iot.js", web, shutil.which("chromium"), screenshots, trend, alerts]
        done = subprocess.run(command, cwd=CHECKS, capture_output=True, text=True, timeout=600, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        files = pathlib.Path(re.search(r"Lake: +(\S+)", said)[1])
        until(lambda: any(files.rglob("*.parquet")), 120, "the first file")
        duckdb = lake.duckdb().execute(f"SET file_search_path = '{files}'")
        until(lambda: sum(row[1] > HISTORY for row in duckdb.sql(landed).fetchall()) == 4, 120, "the lake")
    finally:
        example.terminate()
        assert example.wait(120) == 0
    assert not pathlib.Path(re.search(r"Logs: +(\S+)", said)[1]).exists()
