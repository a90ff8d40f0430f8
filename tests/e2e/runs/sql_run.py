"""Measures SQL over topics: the rate and memory of an aggregate, a query of the last minute of a large topic that is
partly offloaded, and the latency of another topic meanwhile. With --engine, it runs the tutorial's examples instead."""

import contextlib
import json
import os
import pathlib
import random
import struct
import subprocess
import tempfile
import threading
import time

import languages
import offloading
import sql_engines
import sql_support
from hulse import BINARY, Server
from long_runs import Options, exit_on_misses, report
from measuring import p99
from pulsar_support import quiet_client
from sql_support import Producer, avro_long, avro_text, batch, record, upload
from wasm_support import BUILD

BATCH, DEVICES, ROUNDS = 1000, 100, 10
AGGREGATE = "SELECT device, count(*) AS n, avg(pm25) AS mean, max(humidity) AS top FROM {} GROUP BY device"
LAST_MINUTE = "SELECT count(*) AS n FROM history WHERE __publish_time__ > now() - INTERVAL '1 minute'"


def publish_at(producer, payload, count, times, version=None):
    """Publishes the same entry at each of the times."""
    for first in range(0, len(times), 16):
        window = times[first : first + 16]
        for at in window:
            producer.send_entry(payload, count, version, at)
        for _ in window:
            producer.receipt()


def fill_readings(server, topic, rows):
    version = upload(server, topic, "AVRO", record(device="string", at="long", pm25="double", humidity="double"))
    readings = [
        avro_text(f"sensor-{number % DEVICES}") + avro_long(2**40 + number) + struct.pack("<dd", random.random(), 40)
        for number in range(BATCH)
    ]
    producer = Producer(server, topic)
    publish_at(producer, batch(readings), BATCH, [time.time()] * (rows // BATCH), version)
    producer.close()


def fill_history(server, gigabytes):
    """Publishes ten ledgers over the last ten days, and offloads half of them."""
    topic, payload = offloading.Topic(server, "history"), batch([offloading.payload(n, 1000) for n in range(BATCH)])
    entries, now = max(1, round(gigabytes * 100)), time.time()
    for day in range(10):
        producer = Producer(server, "history")
        start = now - 3600 - 86_400 * (10 - day)
        publish_at(producer, payload, BATCH, [start + 86_400 * number / entries for number in range(entries)])
        producer.close()
        topic.unload()
        if day == 4:
            topic.offload()
            topic.await_offloaded(600)


def query(server, sql, profile):
    """Returns the rows, the seconds and the peak memory in MB of one `hulse sql`."""
    started, line = time.monotonic(), sql_support.command(server, "--format=json", "-e", sql, priority=())
    with subprocess.Popen(line, env=sql_support.environment(profile), stdout=subprocess.PIPE) as process:
        output, (_, status, usage) = process.stdout.read(), os.wait4(process.pid, 0)
    assert status == 0
    return [json.loads(row) for row in output.splitlines()], time.monotonic() - started, usage.ru_maxrss * 1024 / 1e6


def latencies(server, seconds):
    """Returns the seconds of publishing and of receiving for each message, with one every 2 ms on another topic."""
    client = quiet_client(server)
    consumer, producer = client.subscribe("other", "s"), client.create_producer("other")
    samples, end = [], time.monotonic() + seconds
    while (started := time.monotonic()) < end:
        producer.send(b"x" * 100)
        published = time.monotonic()
        message = consumer.receive(60_000)
        samples.append((published - started, time.monotonic() - started))
        consumer.acknowledge(message)
        time.sleep(0.002)
    client.close()
    return samples


@contextlib.contextmanager
def repeating(work):
    stop = threading.Event()

    def repeat():
        while not stop.is_set():
            work()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def measure(server, options):
    """Yields each figure, and whether it meets its target."""
    run = lambda sql: query(server, sql, options.profile)  # noqa: E731
    fill_readings(server, "large", options.rows)
    fill_readings(server, "small", options.rows // 10)
    start = min(run("SELECT 1")[1] for _ in range(3))
    yield f"starting the program: {start:.2f} s", True
    groups, seconds, megabytes = min((run(AGGREGATE.format("large")) for _ in range(3)), key=lambda result: result[1])
    assert [group["n"] for group in groups] == [options.rows // DEVICES] * DEVICES
    started = time.monotonic()
    perf = [BINARY, "perf", "read", "-u", server.url, "-n", str(options.rows), "-q", "50000", "large"]
    subprocess.run(perf, check=True, capture_output=True)
    rate, perf_rate = options.rows / seconds, options.rows / (time.monotonic() - started)
    yield f"aggregate: {rate:,.0f} rows/s; hulse perf reads {perf_rate:,.0f}", rate >= min(1e6, 0.7 * perf_rate)
    yield f"aggregate: {megabytes:.0f} MB at the peak", megabytes <= 300
    share = (min(run(AGGREGATE.format("small"))[1] for _ in range(3)) - start) / (seconds - start)
    yield f"a tenth of the rows: {share:.2f} of the time after the start", share <= 0.2

    fill_history(server, options.gigabytes)
    Producer(server, "history").send([b"recent"] * 10)
    rows, seconds, _ = run(LAST_MINUTE)
    yield f"the last minute of {options.gigabytes:g} GB: {seconds:.2f} s", rows == [{"n": 10}] and seconds < 1

    # Writing the history back to the disk would delay the journal.
    os.sync()

    def each_second():
        run(LAST_MINUTE)
        time.sleep(1)

    for name, work, column in [
        ("publish p99 during scans", lambda: run(AGGREGATE.format("large")), 0),
        ("end-to-end p99 during queries of the last minute", each_second, 1),
    ]:
        quiet, busy = [], []
        # The rounds are short, so that whatever else slows the machine down affects both sides alike.
        for _ in range(ROUNDS):
            quiet += latencies(server, options.seconds / ROUNDS)
            with repeating(work):
                busy += latencies(server, options.seconds / ROUNDS)
        quiet, busy = (1000 * p99(one[column] for one in side) for side in (quiet, busy))
        yield f"{name}: {busy:.2f} ms, and {quiet:.2f} ms without", busy <= 1.3 * quiet


def on_one_server(options, folder):
    (folder / "cold").mkdir()
    cold = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{folder}/cold"}
    with Server(folder / "data", settings=offloading.SETTINGS | cold).running() as server:
        yield from measure(server, options)


def main():
    parser = Options("bench sql", __doc__)
    parser.add("--rows", 10_000_000, "records of the aggregate, a multiple of 10 000")
    parser.add("--gigabytes", 5.0, "size of the topic whose last minute is queried")
    parser.add("--seconds", 20.0, "duration of each measurement of latency")
    parser.add("--profile", "sql", "directory of hulse-sql in target/compute; `sql` is built")
    about = "compare the example of docs/start/iot.md for this engine with hulse sql; it needs Java and Maven"
    parser.add("--engine", about=about, action="append", choices=sql_engines.ENGINES)
    options = parser.parse_args()
    if options.profile == "sql" and not pathlib.Path(BINARY).with_name("hulse-sql").exists():
        print("building hulse-sql", flush=True)
        build = ["cargo", "build", "--profile=sql", "--locked", "--target-dir", str(BUILD), "-p", "hulse-sql"]
        subprocess.run(build, cwd=languages.HERE.parent.parent / "compute", check=True)
    with tempfile.TemporaryDirectory() as folder:
        folder = pathlib.Path(folder)
        if options.engine:
            figures = sql_engines.compare(options.engine, folder, lambda *asked: query(*asked, options.profile)[0])
        else:
            figures = on_one_server(options, folder)
        for figure, is_good in figures:
            report(figure, is_good)
    exit_on_misses()


if __name__ == "__main__":
    main()
