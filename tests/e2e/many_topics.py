"""How long lists and statistics take with many open topics, and how long others wait meanwhile: `cargo xtask many-topics`."""

import argparse
import concurrent.futures
import pathlib
import tempfile
import time
import urllib.request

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


def fetch(server, path):
    """Milliseconds and bytes."""
    begin = time.monotonic()
    with urllib.request.urlopen(server.web + path, timeout=ANSWER_SECONDS) as answer:
        size = sum(map(len, iter(lambda: answer.read(1 << 20), b"")))
    return 1000 * (time.monotonic() - begin), size


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--topics", type=int, default=100_000)
    topics = options.parse_args().topics
    with tempfile.TemporaryDirectory() as folder, concurrent.futures.ThreadPoolExecutor(1) as pool:
        server = Server(pathlib.Path(folder) / "data", settings={"keepAliveIntervalSeconds": 3600}).start()
        try:
            connection = open_topics(server, topics)
            assert len(server.get(PAGES[1])) == topics
            print("| page | ms | MB | longest wait for the statistics of one topic meanwhile, ms |\n|--|--|--|--|")
            for path in PAGES:
                page, waits = pool.submit(fetch, server, path), [0]
                while concurrent.futures.wait([page], timeout=0.02).not_done:
                    waits.append(fetch(server, ONE)[0])
                took, size = page.result()
                print(f"| `{path}` | {took:.0f} | {size / 1e6:.1f} | {max(waits):.0f} |", flush=True)
            connection.close()
        finally:
            server.kill9()


if __name__ == "__main__":
    main()
