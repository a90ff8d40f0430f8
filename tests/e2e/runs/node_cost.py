"""Measures the servers' CPU time per message under the load of `hulse perf`: cargo xtask bench node-cost

`nodes` is three nodes, `separate` is one broker with three bookies of --baseline, both with quorums of 3/3/2 on etcd,
whose CPU time is not counted. `baseline` is a standalone server of --baseline. The systems take turns, and each line
has its ratio to the first system of the round.
"""

import argparse
import collections
import contextlib
import json
import pathlib
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from typing import Any

from harness import running_cluster
from hulse import BINARY, Server
from nodes import running_nodes
from processes import cpu_seconds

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
    with contextlib.ExitStack() as cleanup:

        def perf(verb: str, more: str) -> subprocess.Popen[bytes]:
            command = [options.generator, "perf", verb, topic, "-u", url, "--json", "-m", str(count), *more.split()]
            process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            cleanup.callback(process.kill)
            return process

        def summary(process: subprocess.Popen[bytes]) -> Any:
            output = process.communicate(timeout=600)[0]
            assert process.returncode == 0, output
            return json.loads(output.splitlines()[-1])

        # This creates the topic and the subscription.
        summary(perf("consume", f"{consuming} -time 1"))
        if case == "backlog":
            summary(perf("produce", producing))
        if options.system_calls:
            cleanup.enter_context(counting_calls(pids, count))
        before, began, consumer = cpu_seconds(*pids), time.monotonic(), perf("consume", consuming)
        produced = None if case == "backlog" else summary(perf("produce", producing))
        consumed = summary(consumer)
        cost = (cpu_seconds(*pids) - before) / count * 1e6
        figures = f"{count / (time.monotonic() - began):8.0f} msg/s"
    if produced:
        publish, whole = (each["latencyMs"]["p99"] for each in (produced, consumed))
        figures += f"  p99 publish {publish:.1f} ms, end to end {whole:.1f} ms"
    return cost, figures


def compare_starts(baseline: str) -> None:
    """Starts standalone servers on empty directories, and prints the medians."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
        starts: dict[str, list[tuple[float, Server]]] = {baseline: [], BINARY: []}
        for number, binary in enumerate(15 * list(starts)):
            server = Server(pathlib.Path(folder, str(number)), binary=binary).start(wait=False)
            cleanup.callback(server.kill9)
            assert "is ready" in server.process.stdout.readline() and server.healthy()
            starts[binary].append((time.monotonic() - server.started, server))
            time.sleep(0.1)
        time.sleep(3)
        for binary, found in starts.items():
            ready_ms = statistics.median(seconds for seconds, _ in found) * 1000
            memory_mb = statistics.median(server.rss_mb() for _, server in found)
            print(f"{binary}: healthy after {ready_ms:.1f} ms, {memory_mb:.1f} MB when idle")


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask bench node-cost", description=__doc__)
    option = parser.add_argument
    option("--systems", nargs="+", default=["separate", "nodes"], help="also standalone, baseline or URL@PID+PID")
    option("--cases", nargs="+", default=["rate", "full", "backlog"], choices=[*CASES, "idle"])
    option("--baseline", default=BINARY, help="the binary of `separate` and `baseline`")
    option("--generator", default=BINARY, help="the binary for `hulse perf`")
    option("--scale", type=float, default=1, help="multiplies the number of messages")
    option("--rounds", type=int, default=2, help="the first rounds warm a JVM up")
    option("--system-calls", action="store_true", help="count them with strace, which distorts the other figures")
    options = parser.parse_args()
    for case in options.cases:
        if case == "idle":
            compare_starts(options.baseline)
            continue
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
            systems = {
                name: cleanup.enter_context(started(name, pathlib.Path(folder, str(number)), options.baseline))
                for number, name in enumerate(options.systems)
            }
            for _ in range(options.rounds):
                first = 0.0
                for name, system in systems.items():
                    cost, figures = measure(system, case, options)
                    first = first or cost
                    print(f"{case:11}{name:11.10}{cost:8.2f} µs/msg {cost / (first or 1):5.2f}  {figures}", flush=True)


if __name__ == "__main__":
    main()
