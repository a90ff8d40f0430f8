"""Measures the servers' CPU time per message under the load of `hulse perf`: cargo xtask bench node-cost

`nodes` is three nodes, `separate` is one broker with three bookies of --baseline, both with quorums of 3/3/2 on etcd,
whose CPU time is not counted. `baseline` is a standalone server of --baseline. The systems take turns, and each line
has its ratio to the first of --systems in the same round.
"""

import argparse
import collections
import contextlib
import pathlib
import signal
import subprocess
import time
from collections.abc import Iterator

from harness import running_cluster
from hulse import BINARY, Server
from long_runs import Options, run_cases
from measuring import in_turns, medians, perf, running_perf
from nodes import running_nodes
from processes import CpuMeter

# The number of messages at --scale 1, and the options of the producer and of the consumer.
CASES = {
    "rate": (80_000, "-r 10000", ""),
    "full": (600_000, "-r 0 -o 10000", ""),
    "backlog": (600_000, "-r 0 -o 10000", ""),
    "single": (2_000, "-r 0 -o 1 -db", ""),
    "key-shared": (160_000, "-r 20000 -n 500 -db -s 128 --message-key-generation-mode random", "-st Key_Shared -n 20"),
}

# The service URL, and the ids of the measured processes.
System = tuple[str, list[int]]


@contextlib.contextmanager
def started(name: str, folder: pathlib.Path, baseline: str) -> Iterator[System]:
    with contextlib.ExitStack() as cleanup:
        if name == "nodes":
            servers = cleanup.enter_context(running_nodes(folder)).start(3, managedLedgerDefaultAckQuorum=2)
        elif name == "separate":
            running = cleanup.enter_context(running_cluster(folder, bookies=3, binary=baseline))
            servers = [running.broker((3, 3, 2), metadataStoreSessionTimeoutMillis=30_000), *running.bookies]
        elif name in ("standalone", "baseline"):
            servers = [Server(folder, binary=baseline if name == "baseline" else BINARY).start()]
            cleanup.callback(servers[0].kill9)
        else:
            url, _, pids = name.partition("@")
            yield url, [int(pid) for pid in pids.split("+")]
            return
        for server in servers:
            server.announce('"level":"WARN"')
        yield servers[0].url, [server.process.pid for server in servers]


@contextlib.contextmanager
def traced(pids: list[int]) -> Iterator[collections.Counter[str]]:
    """Yields a counter that has the system calls of the processes afterwards."""
    calls = collections.Counter[str]()
    command = ["strace", "-f", "-q", "-c", "-U", "calls,name", *(f"-p{pid}" for pid in pids)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tracer:
        try:
            yield calls
        finally:
            tracer.send_signal(signal.SIGINT)
        rows = [line.split() for line in tracer.communicate()[1].splitlines()]
    calls.update({row[1]: int(row[0]) for row in rows if row and row[0].isdigit()})


@contextlib.contextmanager
def counting_calls(pids: list[int], messages: int) -> Iterator[None]:
    """Brokers watch each other whatever the load, so the calls of an equally long idle time are subtracted."""
    began = time.monotonic()
    with traced(pids) as busy:
        yield
    with traced(pids) as idle:
        time.sleep(seconds := time.monotonic() - began)
    each = [f"{name} {count / messages:.1f}" for name, count in (busy - idle).most_common(8)]
    print(f"system calls: {idle['total'] / seconds:.0f} a second while idle; for a message:", *each)


def measure(system: System, case: str, options: argparse.Namespace) -> tuple[float, str]:
    """Returns the CPU time per message in microseconds, and the other figures."""
    (url, pids), (count, producing, consuming), topic = system, CASES[case], f"{case}-{time.time_ns()}"
    count = int(count * options.scale)
    produce, consume = f"produce {topic} -m {count} {producing}", f"consume {topic} -m {count} {consuming}"
    # This creates the topic and the subscription.
    perf(url, f"{consume} -time 1", options.generator)
    if case == "backlog":
        perf(url, produce, options.generator)
    with counting_calls(pids, count) if options.system_calls else contextlib.nullcontext():
        meter, began = CpuMeter(*pids), time.monotonic()
        with running_perf(url, consume, options.generator) as consumed:
            produced = None if case == "backlog" else perf(url, produce, options.generator)
        cost = meter.lap() / count * 1e6
        figures = f"{count / (time.monotonic() - began):8.0f} msg/s"
    if produced:
        publish, whole = (each["latencyMs"]["p99"] for each in (produced, consumed))
        figures += f"  p99 publish {publish:.1f} ms, end to end {whole:.1f} ms"
    return cost, figures


def compare_starts(folder: pathlib.Path, baseline: str) -> None:
    """Starts standalone servers on empty directories, and prints the medians."""
    with contextlib.ExitStack() as cleanup:
        starts: dict[str, list[tuple[float, Server]]] = {baseline: [], BINARY: []}
        for number, binary in enumerate(15 * list(starts)):
            server = Server(folder / str(number), binary=binary).start(wait=False)
            cleanup.callback(server.kill9)
            assert "is ready" in server.process.stdout.readline() and server.healthy()
            starts[binary].append((time.monotonic() - server.started, server))
            time.sleep(0.1)
        time.sleep(3)
        for binary, found in starts.items():
            ready_ms, memory_mb = medians((seconds * 1000, server.rss_mb()) for seconds, server in found)
            print(f"{binary}: healthy after {ready_ms:.1f} ms, {memory_mb:.1f} MB when idle")


def compare(case: str, folder: pathlib.Path, options: argparse.Namespace) -> None:
    if case == "idle":
        return compare_starts(folder, options.baseline)
    with contextlib.ExitStack() as cleanup:
        systems = {
            name: cleanup.enter_context(started(name, folder / str(number), options.baseline))
            for number, name in enumerate(options.systems)
        }
        for results in in_turns(systems, options.rounds, lambda name: measure(systems[name], case, options)):
            first, _ = results[options.systems[0]]
            for name, (cost, figures) in results.items():
                print(f"{case:11}{name:11.10}{cost:8.2f} µs/msg {cost / (first or 1):5.2f}  {figures}", flush=True)


def main() -> None:
    parser = Options("bench node-cost", __doc__)
    parser.add("--systems", ["separate", "nodes"], "also standalone, baseline or URL@PID+PID", nargs="+")
    parser.add("--cases", ["rate", "full", "backlog"], nargs="+", choices=[*CASES, "idle"])
    parser.add("--baseline", BINARY, "the binary of `separate` and `baseline`")
    parser.add("--generator", BINARY, "the binary for `hulse perf`")
    parser.add("--scale", 1.0, "multiplies the number of messages")
    parser.add("--rounds", 2, "the first rounds warm a JVM up")
    parser.add("--system-calls", False, "count them with strace, which distorts the other figures")
    options = parser.parse_args()
    run_cases(options.cases, lambda case, folder: compare(case, folder, options))


if __name__ == "__main__":
    main()
