"""Lands records in an Iceberg table through a schema change and kills of two instances. Reads them with pyiceberg,
DuckDB and Spark, and compares the sink's CPU time with that of a Python consumer that appends with pyiceberg."""

import functools
import io
import os
import pathlib
import random
import sys
import time
import urllib.request

import fastavro
import lake
import languages
import pyarrow
import pyarrow.dataset
import sql_support
from connector_suite import ADMIN, PATIENCE, Bench, Process, use_hulse_io
from harness import E2E
from long_runs import Deliveries, Options, evenly, exit_on_misses, kill_under_load, report
from measuring import standalone
from processes import cpu_seconds, peak_mb
from pyiceberg.catalog.rest import RestCatalog
from sql_engines import JVM_OPTIONS, output

# The runtime in iceberg/pom.xml is for this version.
PYSPARK = "pyspark==4.1.4"
MAX_MB, MAX_CPU_SHARE = 256, 0.5
TOPICS, BATCH = ["in-partition-0", "in-partition-1"], 500
# All fields but `n` and `added` repeat after this many records, which is more than a commit has. Python would take
# longer to encode every record than the rest of the run takes.
PERIOD = 200_000
SCHEMAS = [fastavro.parse_schema(schema) for schema in lake.SCHEMAS]
# The types in which the readers' columns are compared with what was sent.
COLUMNS = pyarrow.schema(
    {field.name: field.type for field in pyarrow.RecordBatch.from_pylist([lake.comparable(lake.sent(1, 1))]).schema}
    | {"price": pyarrow.decimal128(9, 2), "large": pyarrow.decimal128(28, 18)}
    | {"tags": pyarrow.map_(pyarrow.string(), pyarrow.int64())}
)


class JavaCatalog(lake.Files):
    def start(self):
        self.url = f"http://127.0.0.1:{self.port}"
        command = [*languages.jvm("iceberg", *JVM_OPTIONS, "hulse.Catalog"), self.port, self.folder]
        self.process = Process(command, self.folder / "log", lambda: urllib.request.urlopen(f"{self.url}/v1/config"))
        self.client = RestCatalog("test", uri=self.url)

    def configs(self):
        return super().configs() | {"catalogUri": self.url, "partitionBy": "DAY", "partitionColumn": "seen"}

    def table(self):
        return self.client.load_table(lake.TABLE)


@functools.cache
def repeating_part(n, version):
    """Returns the encoding of the fields between `n` and `added`, each of which takes one byte here."""
    fastavro.schemaless_writer(out := io.BytesIO(), SCHEMAS[version], lake.sent(n, 0) | {"n": 0, "added": None})
    return out.getvalue()[1 : -1 if version else None]


def encoded(n, version):
    number = sql_support.avro_long(n)
    return number + repeating_part(n % PERIOD, version) + (b"\2" + number if version else b"")


def publish_records(server, numbers, version):
    assert sql_support.upload(server, "in", "AVRO", lake.SCHEMAS[version]) == version
    producers = [sql_support.Producer(server, topic) for topic in TOPICS]
    for start in range(0, len(numbers), BATCH):
        messages = [encoded(n, version) for n in numbers[start : start + BATCH]]
        producers[start // BATCH % 2].send(messages, version=version)
    for producer in producers:
        producer.close()


def backlog(bench, subscription="c"):
    return sum(bench.backlog(topic, subscription) for topic in TOPICS)


def land_through_kills(bench, options):
    """Returns the number of kills at which there was a backlog."""
    rng, whole, backlogs = random.Random(options.seed), backlog(bench), []
    configs = {"batchSize": max(1, options.records // (8 * options.kills + 1)), "batchTimeMs": 1000}
    instances = [bench.start(configs, instance_id=index, parallelism=2) for index in range(2)]

    def landed():
        left = whole
        while left:
            instances[0].until(lambda left=left: backlog(bench) < left, "progress")
            left = backlog(bench)
            yield whole - left
        # On a fast machine, the last kills may come after the work.
        yield from [whole] * options.kills

    def kill(_):
        time.sleep(rng.random() / 10)
        backlogs.append(backlog(bench))
        instances[index := rng.randrange(2)].kill()
        instances[index] = bench.start(configs, instance_id=index, parallelism=2)

    kill_under_load(landed(), evenly(options.kills + 1, whole)[:-1], kill)
    instances[0].until(lambda: backlog(bench) == 0, "an empty backlog")
    for instance in instances:
        instance.stop()
    return sum(map(bool, backlogs))


def spark(catalog):
    home, copy = languages.BUILD / PYSPARK.replace("==", "-"), catalog.folder / "copy"
    if not (home / "bin/spark-submit").exists():
        output([sys.executable, "-m", "venv", home])
        output([home / "bin/pip", "install", "--quiet", PYSPARK])
    settings = ["ui.enabled=false", "sql.shuffle.partitions=1", "sql.session.timeZone=UTC", "driver.host=127.0.0.1"]
    settings += ["sql.catalog.c=org.apache.iceberg.spark.SparkCatalog", "sql.catalog.c.type=rest"]
    settings += [f"sql.catalog.c.uri={catalog.url}", "sql.parquet.outputTimestampType=TIMESTAMP_MICROS"]
    command = [home / "bin/spark-submit", "--master=local[2]", f"--jars={languages.BUILD}/iceberg/spark/*.jar"]
    # Unlike the other Java programs of the tests, this one runs long enough to need the optimising compiler.
    command += ["--driver-java-options=-XX:+UseParallelGC", *(f"--conf=spark.{one}" for one in settings)]
    variables = os.environ | {"PATH": f"{home}/bin:{os.environ['PATH']}", "SPARK_LOCAL_IP": "127.0.0.1"}
    output([*command, E2E / "iceberg/spark.py", copy], timeout=3600, cwd=catalog.folder, env=variables)
    return pyarrow.dataset.dataset(copy).to_batches()


def duckdb(catalog):
    connection = lake.duckdb("avro", "iceberg")
    yield from connection.sql(f"FROM iceberg_scan('{catalog.table().metadata_location}')").to_arrow_reader(10_000)


READERS = {
    "pyiceberg": lambda catalog: catalog.table().scan().to_arrow_batch_reader(),
    "duckdb": duckdb,
    "spark": spark,
}


def check(batches, count, period):
    """Compares whole columns with what was sent. `period` has the first records."""
    seen = []
    for batch in filter(len, batches):
        numbers = batch["n"].to_pylist()
        seen += numbers
        expected = period.take([n % PERIOD for n in numbers])
        for name, values in ("n", numbers), ("added", [n if n >= count // 2 else None for n in numbers]):
            expected = expected.set_column(COLUMNS.get_field_index(name), name, pyarrow.array(values, pyarrow.int64()))
        for field in COLUMNS:
            column = batch[field.name]
            if field.name == "uid" and column.type == pyarrow.uuid():
                column = pyarrow.array(map(str, column.to_pylist()))
            # A cast fails if it would round.
            assert column.cast(field.type).equals(expected[field.name]), f"the column {field.name} differs"
        # A cast could hide a wrong type, such as a time without its zone.
        [first], [wanted] = batch[:1].to_pylist(), expected[:1].to_pylist()
        assert lake.comparable(first) == lake.comparable(wanted), (first, wanted)
    assert (rows := Deliveries.of(range(count), seen)).is_once_each, str(rows)


def python_seconds(bench, count):
    """Returns the CPU time for appending the fields of that many records, without partitions and further columns."""
    schema = bench.target.table().schema().select(*lake.FIELDS, "added")
    table, consumer = bench.target.client.create_table("lake.python", schema), bench.listen("in", "python")
    began, columns = time.process_time(), table.schema().as_arrow()
    for start in range(0, count, 100_000):
        messages = [consumer.receive(PATIENCE * 1000) for _ in range(min(100_000, count - start))]
        rows = [
            fastavro.schemaless_reader(io.BytesIO(one.data()), SCHEMAS[one._message.int_schema_version()])
            for one in messages
        ]
        for row in rows:
            row["uid"], row["clock"] = row["uid"].bytes, str(row["clock"])
        table.append(pyarrow.Table.from_pylist(rows, columns))
        for message in messages:
            consumer.acknowledge(message)
    return time.process_time() - began


def run(bench, options):
    server, count = bench.server, options.records
    assert server.call("PUT", f"{ADMIN}in/partitions", 2)[0] == 204
    lake.allow_widening(server)
    for name in ("c", "again", "measured", "python"):
        assert server.call("PUT", f"{ADMIN}in/subscription/{name}")[0] == 204
    publish_records(server, range(count // 2), 0)
    publish_records(server, range(count // 2, count), 1)
    print(f"{land_through_kills(bench, options)} of {options.kills} kills came during the work", flush=True)
    assert bench.dead_letters() == []
    first = [lake.comparable(lake.sent(n, 0)) for n in range(min(count, PERIOD))]
    period = pyarrow.RecordBatch.from_pylist(first, COLUMNS)
    for name in options.readers:
        check(READERS[name](bench.target), count, period)
        print(f"{name}: {count} records, each once, with exact values", flush=True)

    publish_records(server, range(count, count + 1), 1)
    again = bench.start({"batchTimeMs": 1000}, source={"subscriptionName": "again"})
    again.until(lambda: backlog(bench, "again") == 0, "the replay")
    again.stop()
    assert bench.target.table().scan().count() == count + 1
    print("a replay of the whole topic has added only the new record", flush=True)

    measured = bench.start({"tableName": "lake.measured", "batchTimeMs": 10_000}, name="measured")
    measured.until(lambda: time.sleep(0.5) or backlog(bench, "measured") == 0, "an empty backlog")
    own, megabytes, sample = (
        cpu_seconds(measured.process.pid) / count,
        peak_mb(measured.process.pid),
        min(count, 500_000),
    )
    other = python_seconds(bench, sample) / sample
    line = f"CPU for a record: {own * 1e6:.1f} µs, against {other * 1e6:.1f} µs in Python"
    report(f"{line}; the limit is {MAX_CPU_SHARE:.0%} of that", own <= MAX_CPU_SHARE * other)
    report(f"memory: at most {megabytes:.0f} MB; the limit is {MAX_MB} MB", megabytes <= MAX_MB)


def main():
    parser = Options("soak iceberg", __doc__)
    parser.add("--records", 5_000_000)
    parser.add("--kills", 20)
    parser.add("--seed", 1, "of the kills")
    parser.add_list("--readers", READERS)
    parser.add("--hulse-io", about="the program to test (default: a release build)", metavar="PROGRAM")
    options = parser.parse_args()
    use_hulse_io(options.hulse_io)
    with standalone() as server, Bench(server, JavaCatalog(pathlib.Path(server.folder).with_name("lake"))) as bench:
        run(bench, options)
    exit_on_misses()


if __name__ == "__main__":
    main()
