"""How long lists and statistics take with many open topics, and how long others wait meanwhile: `cargo xtask bench many-topics`."""

import argparse
import concurrent.futures
import itertools
import pathlib
import statistics
import tempfile
import time
import urllib.request

import processes
import wire
from hulse import ANSWER_SECONDS, Server

ONE = "/admin/v2/persistent/public/default/topic-0/stats"
PAGES = [
    ONE,
    "/admin/v2/persistent/public/default",
    "/admin/v2/persistent/public/default/partitioned",
    "/admin/v2/namespaces/public/default/topics?mode=ALL",
    "/admin/v2/broker-stats/metrics",
    "/admin/v2/broker-stats/topics",
    "/metrics/",
]


def open_topics(server, count):
    """Each with a producer: of those that nobody uses, few stay open."""
    connection = wire.Connection(server.port, timeout=ANSWER_SECONDS)
    for first in range(0, count, 500):
        numbers = range(first, min(first + 500, count))
        for number in numbers:
            topic = f"persistent://public/default/topic-{number}"
            connection.command(wire.PRODUCER, wire.field(1, topic) + wire.field(2, number) + wire.field(3, number))
        assert {connection.read()[0] for _ in numbers} == {wire.PRODUCER_SUCCESS}
    return connection


def fetch(web, path):
    """Milliseconds and bytes."""
    begin = time.monotonic()
    with urllib.request.urlopen(web + path, timeout=ANSWER_SECONDS) as answer:
        size = sum(map(len, iter(lambda: answer.read(1 << 20), b"")))
    return 1000 * (time.monotonic() - begin), size


def peak_mb(server):
    """The most resident memory since the last call."""
    peak = processes.peak_mb(server.process.pid)
    pathlib.Path(f"/proc/{server.process.pid}/clear_refs").write_text("5")
    return peak


def rest():
    time.sleep(3)
    return 3000, 0


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--topics", type=int, default=100_000)
    topics = options.parse_args().topics
    with tempfile.TemporaryDirectory() as folder, concurrent.futures.ProcessPoolExecutor(1) as pool:
        server = Server(pathlib.Path(folder) / "data", settings={"keepAliveIntervalSeconds": 3600}).start()
        try:
            connection = open_topics(server, topics)
            assert len(server.get(PAGES[1])) == topics
            print("| page | ms | MB | more memory, MB | meanwhile, median and longest in ms: statistics of one topic | a publish |\n|--|--|--|--|--|--|")
            sequences = itertools.count()
            for path in [None, *PAGES]:
                peak_mb(server)
                before, waits, publishes = server.rss_mb(), [], []
                page = pool.submit(fetch, server.web, path) if path else pool.submit(rest)
                while not waits or concurrent.futures.wait([page], timeout=0.005).not_done:
                    waits.append(fetch(server.web, ONE)[0])
                    begin, sequence = time.monotonic(), next(sequences)
                    assert wire.send(connection, b"x", sequence % min(topics, 8), sequence)[0] == wire.SEND_RECEIPT
                    publishes.append(1000 * (time.monotonic() - begin))
                took, size = page.result()
                others = " | ".join(f"{statistics.median(times):.1f}, {max(times):.1f}" for times in (waits, publishes))
                print(f"| `{path or 'none'}` | {took:.0f} | {size / 1e6:.1f} | {peak_mb(server) - before:.0f} | {others} |", flush=True)
            connection.close()
        finally:
            server.kill9()


if __name__ == "__main__":
    main()
