"""Measures a standalone server with the threads of a large machine: cargo xtask bench large-machine

`threads` shows how the CPU time of a full load on 64 partitions is spread over 16 shards and the other threads.
`compaction` compares the CPU time for 300 000 keys with 64 shards and with 2, which take turns.
Each figure is the median of the rounds, followed by their range.
"""

import argparse
import collections
import contextlib
import pathlib
import time

from hulse import Server
from long_runs import Options, run_cases
from measuring import in_turns, median_and_range, perf, running_perf, standalone

TOPIC = "/admin/v2/persistent/public/default/t"
MESSAGES = 1_000_000
KEYS = 300_000


def cpu_ns_by_thread(server: Server) -> collections.Counter[tuple[str, str]]:
    """The keys are the name of a thread without its number, and its id."""
    times = collections.Counter[tuple[str, str]]()
    for thread in pathlib.Path(f"/proc/{server.process.pid}/task").iterdir():
        # An idle thread of a pool may end after the listing.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name = (thread / "comm").read_text().rstrip("-0123456789\n")
            times[name, thread.name] = int((thread / "schedstat").read_text().split()[0])
    return times


def threads(options: argparse.Namespace) -> None:
    figures: dict[str, list[float]] = collections.defaultdict(list)
    load = f"-m {MESSAGES} -c {options.connections}"
    for _ in range(options.rounds):
        with standalone(settings={"numIOThreads": 16}) as server:
            assert server.call("PUT", f"{TOPIC}/partitions", 64)[0] == 204
            assert server.call("PUT", f"{TOPIC}/subscription/s")[0] == 204
            before = cpu_ns_by_thread(server)
            with running_perf(server.url, f"consume t {load} -ss s"):
                perf(server.url, f"produce t {load} -r 0 --warmup-time 0")
            used = cpu_ns_by_thread(server) - before
        figures["all threads, µs per message"].append(used.total() / MESSAGES / 1000)
        busiest = {name: ns for (name, _), ns in reversed(used.most_common())}
        for name, ns in busiest.items():
            figures[f"busiest `{name}`, % of that"].append(100 * ns / used.total())
    for name, values in sorted(figures.items()):
        print(f"{name:42}{median_and_range(values)}")


def compaction_seconds(shards: int) -> float:
    with standalone(settings={"numIOThreads": shards}) as server:
        assert server.call("PUT", f"{TOPIC}/subscription/s")[0] == 204
        each_key = f"produce t -m {KEYS} -r 0 --warmup-time 0 -s 100 --message-key-generation-mode autoIncrement"
        for _ in range(2):
            perf(server.url, each_key)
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
    rounds = list(in_turns([2, 64], options.rounds, compaction_seconds))
    print("compaction with 2 shards, CPU seconds:", median_and_range([one[2] for one in rounds]))
    print("with 64 shards, times that:", median_and_range([one[64] / one[2] for one in rounds]))


def main() -> None:
    cases = {"threads": threads, "compaction": compaction}
    parser = Options("bench large-machine", __doc__)
    parser.add_list("--cases", cases)
    parser.add("--rounds", 5)
    parser.add("--connections", 16, "of the producer, and as many of the consumer")
    options = parser.parse_args()
    run_cases(options.cases, lambda case, _: cases[case](options))


if __name__ == "__main__":
    main()
