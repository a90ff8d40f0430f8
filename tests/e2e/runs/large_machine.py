"""Measures a standalone server with the threads of a large machine: cargo xtask bench large-machine

`threads` shows how the CPU time of a full load on 64 partitions is spread over 16 shards and the other threads.
`compaction` compares the CPU time for 300 000 keys with 64 shards and with 2, which take turns.
Each figure is the median of the rounds, followed by their range.
"""

import argparse
import collections
import contextlib
import pathlib
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator

from hulse import BINARY, Server

TOPIC = "/admin/v2/persistent/public/default/t"
MESSAGES = 1_000_000
KEYS = 300_000


@contextlib.contextmanager
def standalone(shards: int) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as folder:
        server = Server(pathlib.Path(folder, "data"), settings={"numIOThreads": shards}).start()
        try:
            yield server
        finally:
            server.kill9()


@contextlib.contextmanager
def perf(server: Server, arguments: str) -> Iterator[None]:
    """Runs `hulse perf` beside the block, and then waits for its end."""
    command = [BINARY, "perf", *arguments.split(), "-u", server.url, "t"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
            assert process.wait(600) == 0
        finally:
            process.kill()


def cpu_ns_by_thread(server: Server) -> collections.Counter[tuple[str, str]]:
    """The keys are the name of a thread without its number, and its id."""
    times = collections.Counter[tuple[str, str]]()
    for thread in pathlib.Path(f"/proc/{server.process.pid}/task").iterdir():
        # An idle thread of a pool may end after the listing.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name = (thread / "comm").read_text().rstrip("-0123456789\n")
            times[name, thread.name] = int((thread / "schedstat").read_text().split()[0])
    return times


def summary(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def threads(options: argparse.Namespace) -> None:
    figures: dict[str, list[float]] = collections.defaultdict(list)
    load = f"-m {MESSAGES} -c {options.connections}"
    for _ in range(options.rounds):
        with standalone(16) as server:
            assert server.call("PUT", f"{TOPIC}/partitions", 64)[0] == 204
            assert server.call("PUT", f"{TOPIC}/subscription/s")[0] == 204
            before = cpu_ns_by_thread(server)
            with perf(server, f"consume {load} -ss s"), perf(server, f"produce {load} -r 0 --warmup-time 0"):
                pass
            used = cpu_ns_by_thread(server) - before
        figures["all threads, µs per message"].append(used.total() / MESSAGES / 1000)
        busiest = {name: ns for (name, _), ns in reversed(used.most_common())}
        for name, ns in busiest.items():
            figures[f"busiest `{name}`, % of that"].append(100 * ns / used.total())
    for name, values in sorted(figures.items()):
        print(f"{name:42}{summary(values)}")


def compaction_seconds(shards: int) -> float:
    with standalone(shards) as server:
        assert server.call("PUT", f"{TOPIC}/subscription/s")[0] == 204
        each_key = f"produce -m {KEYS} -r 0 --warmup-time 0 -s 100 --message-key-generation-mode autoIncrement"
        for _ in range(2):
            with perf(server, each_key):
                pass
        before = cpu_ns_by_thread(server)
        assert server.call("PUT", f"{TOPIC}/compaction")[0] == 204
        # Frequent requests would count as compaction.
        while (status := server.get(f"{TOPIC}/compaction"))["status"] == "RUNNING":
            time.sleep(0.2)
        used = cpu_ns_by_thread(server) - before
        assert status["status"] == "SUCCESS", status
        assert server.get(f"{TOPIC}/stats")["compaction"]["lastCompactionRemovedEventCount"] == KEYS
    return used.total() / 1e9


def compaction(options: argparse.Namespace) -> None:
    rounds = [(compaction_seconds(2), compaction_seconds(64)) for _ in range(options.rounds)]
    print("compaction with 2 shards, CPU seconds:", summary([few for few, _ in rounds]))
    print("with 64 shards, times that:", summary([many / few for few, many in rounds]))


def main() -> None:
    cases = {"threads": threads, "compaction": compaction}
    parser = argparse.ArgumentParser(prog="cargo xtask bench large-machine", description=__doc__)
    parser.add_argument("--cases", nargs="+", default=list(cases), choices=cases)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--connections", type=int, default=16, help="of the producer, and as many of the consumer")
    options = parser.parse_args()
    for case in options.cases:
        cases[case](options)


if __name__ == "__main__":
    main()
