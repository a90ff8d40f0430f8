"""Runs the pipeline of `examples/cdc-to-search` under random changes, kills its source, broker and database, and adds a
column. Afterwards the index must equal the table. Then Kafka's 2.7 client sends Maxwell's messages into the same
pipeline, and at last the example itself is run. Before all that come `database_copy.py` and `round_trip.py`."""

import contextlib
import json
import os
import pathlib
import random
import shutil
import signal
import string
import subprocess
import sys
import tempfile
import time

import kafka_clients
from connector_suite import PASSWORD, assert_same
from connector_targets_database import Mariadb, Postgres
from connector_targets_web import OpenSearch
from database_copy import Workload
from database_support import ALL, DatabaseBench
from functions_run import provide_hulse_io
from functions_support import PYTHON, Functions
from harness import E2E, ROOT
from hulse import BINARY, until
from kafka_support import KafkaServer
from long_runs import Options, kill_under_load, restart
from measuring import standalone
from round_trip import RoundTrip

EXAMPLE = ROOT / "examples/cdc-to-search"


def filled(name, folder, **values):
    (folder / name).write_text(string.Template((EXAMPLE / name).read_text()).substitute(values))
    return folder / name


class SearchIndex(OpenSearch):
    def sink_options(self):
        return ["--sink-config-file", filled("sink.yaml", self.folder, SEARCH_URL=self.url)]

    def rows(self):
        documents = self.documents("products").items()
        return {int(key): (row["name"], row["price"], row.get("stock")) for key, row in documents}


class TableIndex(Postgres):
    """Stands in for OpenSearch where no JVM may run."""

    def sink_options(self):
        self.sql("CREATE TABLE products (id int PRIMARY KEY, name text, price float8, stock int)")
        configs = self.sink_configs("products") | {"insertMode": "UPSERT", "nullValueAction": "DELETE"}
        options = ["--name", "search", "--sink-type", "jdbc-postgres", "--inputs", "documents"]
        return [*options, "--retain-ordering", "--sink-config", json.dumps(configs)]

    def rows(self):
        return {row[0]: row[1:] for row in self.sql("SELECT * FROM products")}


class Pipeline:
    """A broker with the example's function, and a sink into `index`."""

    def __init__(self, folder, index):
        self.folder, self.index, self.database = folder, index(folder / "index"), Mariadb(folder / "database")
        self.server = KafkaServer(folder / "broker", settings=PYTHON)
        self.admin = Functions(self.server, folder)

    @contextlib.contextmanager
    def running(self):
        with contextlib.closing(self.index), contextlib.closing(self.database):
            self.index.start()
            self.database.start()
            self.server.start()
            try:
                self.admin.run("create-partitioned-topic", "changes", "--partitions", 4, group="topics")
                self.admin.run("create", *self.index.sink_options(), group="sinks")
                self.admin.run(
                    "create", "--function-config-file", EXAMPLE / "function.yaml", "--py", EXAMPLE / "unpack.py"
                )
                yield self
            finally:
                self.server.stop()

    def source_status(self):
        return self.server.get("/admin/v3/sources/public/default/shop/status")["instances"][0]["status"]

    def documents_published(self):
        with contextlib.suppress(OSError):
            return self.server.get("/admin/v2/persistent/public/default/documents/stats")["msgInCounter"]

    def wait_for(self, expected):
        with contextlib.suppress(AssertionError):
            until(lambda: self.index.rows() == expected or time.sleep(0.2), 60, progress=self.documents_published)
        assert_same(self.index.rows(), expected)

    def table(self):
        return {
            key: (name, float(price), stock) for key, name, price, stock in self.database.sql("SELECT * FROM products")
        }

    def change(self, count, keys):
        """Changes `count` rows in small transactions. `keys` has those that exist."""
        with self.database.connect() as connection, connection.cursor() as cursor:
            connection.autocommit(False)
            for _ in range(count):
                key, other, number = (
                    random.randrange(10, self.rows),
                    random.randrange(10, self.rows),
                    random.getrandbits(19),
                )
                stock = f", stock = {number}" if self.has_stock else ""
                if key not in keys:
                    statement = f"INSERT INTO products SET id = {key}, name = 'é', price = {number / 100}{stock}"
                    keys.add(key)
                elif random.random() < 0.3:
                    statement = f"DELETE FROM products WHERE id = {key}"
                    keys.remove(key)
                elif random.random() < 0.1 and other not in keys:
                    statement = f"UPDATE products SET id = {other} WHERE id = {key}"
                    keys ^= {key, other}
                else:
                    statement = f"UPDATE products SET name = '{number}', price = price + 1{stock} WHERE id = {key}"
                assert cursor.execute(statement) == 1
                if random.random() < 0.1:
                    connection.commit()
            connection.commit()

    def kill_source(self):
        pid = until(lambda: self.source_status().get("pid"), 120, "the source's process")
        os.kill(pid, signal.SIGKILL)
        until(lambda: self.source_status().get("pid") != pid, 120, "a status without the killed process")

    def kill_broker(self):
        self.server.announce("torn|not closed cleanly|recover")
        restart(self.server)

    def kill_database(self):
        self.database.stop()
        self.database.start()

    def survive(self, count):
        """Each fault comes in the middle of a fifth of the changes, while the pipeline is at work."""
        self.rows, self.has_stock, keys = 10 + max(20, count // 20), False, set()
        self.server.announce("instance")
        self.database.sql(*(EXAMPLE / "shop.sql").read_text().split(";")[:-1])
        self.change(count // 10, keys)
        source = filled("source.yaml", self.folder, DATABASE_PORT=self.database.port, DATABASE_PASSWORD=PASSWORD)
        self.admin.run("create", "--source-config-file", source, group="sources")

        def add_column():
            # The source reads the changes on both sides of it afterwards.
            self.kill_source()
            self.database.sql("ALTER TABLE products ADD stock int")
            self.has_stock = True

        faults = [self.kill_source, add_column, self.kill_broker, self.kill_database]

        def load():
            for part in range(len(faults)):
                before = self.documents_published() or 0
                self.change(count * 9 // 80, keys)
                until(lambda before=before: (self.documents_published() or 0) > before, 120, "a document")
                yield part
                self.change(count * 9 // 80, keys)

        kill_under_load(load(), range(len(faults)), lambda number: faults[number]())
        table = self.table()
        self.wait_for(table)
        until(lambda: not self.source_status()["error"], 60, "a status without an error")
        return table

    def follow_maxwell(self, send, table):
        """`send` publishes pairs of key and value to the Kafka topic `changes`. The index has `table` before."""

        def message(kind, name, **more):
            origin = {"database": "shop", "table": "products"}
            data = {"data": {"id": 7, "name": name, "price": 1.5}}
            value = origin | {"type": kind, "ts": 1449786310, "xid": 940752, "commit": True} | data | more
            return json.dumps(origin | {"pk.id": 7}), json.dumps(value)

        send([message("insert", "Tray"), message("update", "Tea tray", old={"name": "Tray"})])
        self.wait_for(table | {7: ("Tea tray", 1.5, None)})
        send([message("delete", "Tea tray")])
        self.wait_for(table)

    def send_with_java(self, messages):
        program = E2E / "kafka_java" / "SendLines.java"
        lines = "".join(f"{key}\t{value}\n" for key, value in messages)
        command = [*kafka_clients.java("2.7.0"), program, self.server.bootstrap, "changes"]
        subprocess.run(command, input=lines, text=True, check=True, timeout=300)


def round_trip(database: type, envelope: str, changes: int, seed: int) -> None:
    with standalone(kind=KafkaServer) as server:
        folder = pathlib.Path(server.folder).parent
        with DatabaseBench(server, database(folder / "database"), folder) as bench:
            RoundTrip(bench, envelope, seed).run(changes)
    print(f"{database.__name__}, {envelope}: the copies equal the table after {changes} changes", flush=True)


def copy_database(origin: type, target: type, transactions: int, seed: int) -> None:
    with standalone(kind=KafkaServer) as server, contextlib.ExitStack() as stack:
        folder = pathlib.Path(server.folder).parent
        other = target(folder / "target")
        stack.enter_context(contextlib.closing(other)).start()
        bench = stack.enter_context(DatabaseBench(server, origin(folder / "origin"), folder))
        bench.target.sql("DROP TABLE items")
        workload = Workload(bench, other, seed)
        workload.run(transactions, kills=20)
    seen = f"{len(workload.history) - 1} transactions and 20 kills; a reader saw {workload.states_seen} states"
    print(f"{origin.__name__} to {target.__name__}: equal after {seen}, all whole", flush=True)


def main():
    parser = Options("soak change-data", __doc__)
    parser.add("--changes", 100_000, "inserts, updates and deletes")
    parser.add("--seed", random.getrandbits(32), "of the changes")
    parser.add("--without-example", False, "leave out the run of the example")
    parser.add("--only-round-trip", False, "with a tenth of the changes; needs no Java")
    parser.add("--only-copy", False, "of related tables; needs no Java")
    parser.add("--hulse-io", about="the program to test (default: a release build)", metavar="PROGRAM")
    options = parser.parse_args()
    for server in ALL if options.only_round_trip or options.only_copy else [*ALL, OpenSearch]:
        if server.missing():
            sys.exit(f"{server.missing()} is not installed")
    if options.hulse_io:
        os.environ["HULSE_IO_BIN"] = program = os.path.abspath(options.hulse_io)
        os.environ["PATH"] = f"{os.path.dirname(program)}:{os.environ['PATH']}"
    else:
        provide_hulse_io()
    path = f"{pathlib.Path(BINARY).parent}:{os.environ['PATH']}"
    os.environ.setdefault("HULSE_IO_BIN", shutil.which("hulse-io", path=path))
    print(f"seed {options.seed}", flush=True)
    for origin in [] if options.only_round_trip else ALL:
        for target in (Postgres, Mariadb):
            copy_database(origin, target, options.changes // 50, options.seed)
    if options.only_copy:
        return
    for database in ALL:
        for envelope in ("debezium", "maxwell"):
            round_trip(database, envelope, options.changes // 10, options.seed)
    if options.only_round_trip:
        return
    random.seed(options.seed)
    with tempfile.TemporaryDirectory(prefix="hulse-change-data-") as folder:
        with Pipeline(pathlib.Path(folder), SearchIndex).running() as pipeline:
            began = time.monotonic()
            table = pipeline.survive(options.changes)
            took = f"in {time.monotonic() - began:.0f} s, seed {options.seed}"
            print(f"{options.changes} changes {took}: the index has the table's {len(table)} rows", flush=True)
            pipeline.follow_maxwell(pipeline.send_with_java, table)
            print("Maxwell's messages from Kafka's 2.7 client: the document changed, and then was gone", flush=True)
    if not options.without_example:
        subprocess.run([sys.executable, EXAMPLE / "demo.py", "--exit"], check=True)
    print("passed")


if __name__ == "__main__":
    main()
