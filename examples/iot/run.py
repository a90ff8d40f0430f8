"""Runs the sensor example until Ctrl+C: Hulse, its SQL server, PostgreSQL, a function, two sinks and the sensors.

Everything listens on loopback, and all data is deleted at the end. docs/start/iot.md is the tutorial."""

import argparse
import contextlib
import importlib.util
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import database

HERE = Path(__file__).parent
TABLE = """CREATE TABLE readings (
    station text, measured_at timestamptz, pm25 float8, no2 float8, temperature float8,
    PRIMARY KEY (station, measured_at))"""


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def background(command: list[str], log: Path, port: int | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a program and waits for its port. It has its own session, so that Ctrl+C stops the programs in order."""
    with log.open("wb") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, start_new_session=True)
    try:
        while port and not is_listening(port):
            if process.poll() is not None:
                raise SystemExit(log.read_text())
            time.sleep(0.05)
        yield process
    finally:
        process.terminate()
        process.wait()


def run(options: argparse.Namespace, stack: contextlib.ExitStack) -> None:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hulse-iot-")))
    lake = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hulse-lake-")))
    if os.geteuid() == 0:
        # A server that runs as root gives each sink a user of its own.
        lake.chmod(0o1777)
    url, web = f"pulsar://localhost:{options.port}", f"http://localhost:{options.web_port}"

    def call(*command: str | Path) -> None:
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    print("Starting Hulse and its SQL server", flush=True)
    settings = [
        f"brokerServicePort={options.port}",
        f"webServicePort={options.web_port}",
        f"sqlServiceUrl=postgresql://127.0.0.1:{options.sql_port}",
        f"functionPython={sys.executable}",
        f"connectorFileDirectories={lake}",
        # Messages that are acknowledged stay for a day, so that SQL can read them.
        "defaultRetentionTimeInMinutes=1440",
        "defaultRetentionSizeInMB=1024",
        *options.set,
    ]
    standalone = [options.hulse, "standalone", f"--data-dir={folder}/data", *(f"--set={one}" for one in settings)]
    stack.enter_context(background(standalone, folder / "hulse.log", options.web_port))
    serve = [options.hulse, "sql", "serve", f"--url={url}", f"--admin-url={web}", f"--port={options.sql_port}"]
    # The console answers at once, even on a busy laptop.
    serve.append("--normal-priority")
    stack.enter_context(background(serve, folder / "sql.log", options.sql_port))

    print("Starting PostgreSQL", flush=True)
    password = stack.enter_context(database.temporary_postgres(options.postgres_port))
    postgres = f"127.0.0.1:{options.postgres_port}/postgres"
    login = f"postgresql://postgres:{password}@{postgres}"
    call("psql", "-X", login, "-c", TABLE)

    print("Starting the sensors, the function and the sinks", flush=True)
    sensors = stack.enter_context(
        background([sys.executable, f"{HERE}/sensors.py", f"--url={url}"], folder / "sensors.log")
    )
    admin = [options.hulse, "admin", "--admin-url", web]
    call(
        *admin, "functions", "create", "--py", HERE / "anomalies.py", "--function-config-file", HERE / "anomalies.yaml"
    )
    # A reading that is delivered twice is stored once.
    sink = {"jdbcUrl": f"jdbc:postgresql://{postgres}", "tableName": "readings", "insertMode": "UPSERT"}
    config = json.dumps(sink | {"userName": "postgres", "password": password})
    store = ["--name", "store", "--sink-type", "jdbc-postgres", "--inputs", "readings", "--subs-position", "Earliest"]
    call(*admin, "sinks", "create", *store, "--sink-config", config)
    config = json.dumps({"directory": str(lake), "tableName": "readings", "partitionBy": "DAY", "batchTimeMs": 5000})
    files = ["--name", "lake", "--sink-type", "iceberg", "--inputs", "readings", "--subs-position", "Earliest"]
    call(*admin, "sinks", "create", *files, "--sink-config", config)

    print(f"\nConsole:   {web}/console/#/query")
    print(f"Live:      {web}/console/#/iot")
    print(f"Topics:    psql -h localhost -p {options.sql_port}")
    print(f"Database:  psql {login}")
    print(f"Lake:      {lake}")
    print(f"Logs:      {folder}")
    print("Ctrl+C stops everything.", flush=True)
    sensors.wait()
    raise SystemExit((folder / "sensors.log").read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hulse", default="hulse", metavar="PATH", help="the program, if it is not on the PATH")
    ports = {"port": 6650, "web_port": 8080, "sql_port": 5440, "postgres_port": 5441}
    for name, port in ports.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=port, help=f"default: {port}")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a further setting of Hulse")
    options = parser.parse_args()
    if not shutil.which(options.hulse):
        parser.error(f"cannot find {options.hulse}: install Hulse, or give --hulse")
    if not importlib.util.find_spec("pulsar"):
        parser.error("the Pulsar client is missing: run `pip install pulsar-client`")
    if not database.programs() or not shutil.which("psql"):
        parser.error("PostgreSQL is missing: run `apt install postgresql`")
    for name in ports:
        if is_listening(getattr(options, name)):
            parser.error(f"port {getattr(options, name)} is in use: choose another with --{name.replace('_', '-')}")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        run(options, stack)


if __name__ == "__main__":
    main()
