"""Kills one of three brokers of a cluster with many topics, and measures the time until all its topics are served
again: each has a producer and a consumer, and has confirmed a new message. Exits with 1 if a session is lost, or if the
time exceeds a fifth of the baseline's."""

import argparse
import collections
import concurrent.futures
import contextlib
import json
import pathlib
import struct
import sys
import tempfile
import time
from collections.abc import Iterable
from typing import Any

import wire
from failover import STORES
from harness import faulty_cluster
from hulse import BINARY
from long_runs import Options, exit_on_misses, report
from processes import CpuMeter
from wire import field

LOOKUP, LOOKUP_RESPONSE = 23, 24
# The requests in flight on one connection. It is the official clients' limit for lookups.
WINDOW = 5000
METADATA = field(1, "run") + field(2, 0) + field(3, 1)
CHECKED = struct.pack(">I", len(METADATA)) + METADATA + b"payload"
BLOCK = b"\x0e\x01" + struct.pack(">I", wire.crc32c(CHECKED)) + CHECKED


def topic(number: int) -> str:
    return f"persistent://public/many/t{number}"


def frame(kind: int, *fields: bytes, block: bytes = b"") -> bytes:
    command: bytes = field(1, kind) + field(kind, b"".join(fields))
    return struct.pack(">II", len(command) + len(block) + 4, len(command)) + command + block


def ask(connection: wire.Connection, frames: Iterable[bytes], *expected: int) -> list[Any]:
    """Pipelines requests, and returns the fields of their answers. The official client would take most of the CPU."""
    requests, answers = list(frames), []
    with concurrent.futures.ThreadPoolExecutor(1) as writer:
        for first in range(0, len(requests), WINDOW):
            some = requests[first : first + WINDOW]
            writer.submit(connection.socket.sendall, b"".join(some))
            for _ in some:
                kind, fields, _ = connection.read()
                assert kind in expected, (kind, fields)
                answers.append(fields)
    return answers


def look_up(port: int, numbers: Iterable[int]) -> dict[int, list[int]]:
    """Returns the topics by the port of their owner."""
    owners, left, deadline = collections.defaultdict(list), list(numbers), time.monotonic() + 600
    with contextlib.closing(wire.Connection(port, timeout=600)) as connection:
        while left:
            answers = ask(connection, (frame(LOOKUP, field(1, topic(n)), field(2, n)) for n in left), LOOKUP_RESPONSE)
            for answer in answers:
                if 1 in answer:
                    owners[int(answer[1].rsplit(b":", 1)[1])].append(answer[4])
            left = [answer[4] for answer in answers if 1 not in answer]
            assert time.monotonic() < deadline, answers[0]
    return owners


def attach(port: int, numbers: list[int]) -> tuple[wire.Connection, list[Any]]:
    """Gives each topic a producer and a consumer, and publishes to it. Returns the receipts too."""
    connection, requests, deadline = wire.Connection(port, timeout=600), {}, time.monotonic() + 900
    for n in numbers:
        name = field(1, topic(n))
        requests[2 * n] = frame(wire.PRODUCER, name, field(2, n), field(3, 2 * n))
        requests[2 * n + 1] = frame(wire.SUBSCRIBE, name, field(2, "s"), field(3, 1), field(4, n), field(5, 2 * n + 1))
    while requests:
        answers = ask(connection, requests.values(), wire.PRODUCER_SUCCESS, wire.SUCCESS, wire.ERROR)
        # Only an error has a number in its second field.
        requests = {answer[1]: requests[answer[1]] for answer in answers if isinstance(answer.get(2), int)}
        assert time.monotonic() < deadline, answers[0]
        time.sleep(0.1 if requests else 0)
    sends = (frame(wire.SEND, field(1, n), field(2, 0), block=BLOCK) for n in numbers)
    return connection, ask(connection, sends, wire.SEND_RECEIPT)


def serve(owners: dict[int, list[int]]) -> list[tuple[wire.Connection, list[Any]]]:
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return list(pool.map(attach, owners, owners.values()))


def measure(options: argparse.Namespace, binary: str, cleanup: contextlib.ExitStack) -> dict[str, Any]:
    folder = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    running = cleanup.enter_context(faulty_cluster(folder, 3, STORES[options.store], binary=binary, zkTimeout=10_000))
    # Neither the balancer nor a keep-alive may close the clients during the set-up.
    settings = {"loadBalancerSheddingEnabled": "false", "loadBalancerAutoBundleSplitEnabled": "false"}
    settings |= {"keepAliveIntervalSeconds": "3600", "metadataStoreSessionTimeoutMillis": "30000"}
    *survivors, victim = [running.broker((2, 2, 2), **settings) for _ in range(3)]
    assert victim.call("PUT", "/admin/v2/namespaces/public/many", {"bundles": {"numBundles": 48}})[0] == 204
    print(f"opening {options.topics} topics on {options.store}", file=sys.stderr)
    owners = look_up(victim.port, range(options.topics))
    moved = owners[victim.port]
    for connection, receipts in serve({victim.port: moved} if options.quick else owners):
        cleanup.callback(connection.close)
        # An acknowledgement gives each subscription a ledger, which the next owner has to recover too.
        acks = (frame(wire.ACK, field(1, r[1]), field(2, 0), field(3, r[3]), field(8, r[1])) for r in receipts)
        ask(connection, acks, wire.ACK_RESPONSE)

    print(f"killing the owner of {len(moved)} topics", file=sys.stderr)
    groups = {"store": [running.server], "brokers": survivors, "bookies": running.bookies}
    logs = [(server, len(server.log_text())) for server in [*survivors, *running.bookies]]
    meters = {name: CpuMeter(*(one.process.pid for one in servers)) for name, servers in groups.items()}
    victim.kill9()
    began = time.monotonic()
    while victim.port in (owners := look_up(survivors[0].port, moved)):
        assert time.monotonic() < began + 600, "the topics get no new owner"
    looked_up = time.monotonic()
    served = serve(owners)
    return {
        "topics": sum(len(receipts) for _, receipts in served),
        "seconds": round(time.monotonic() - began, 2),
        "lookup_seconds": round(looked_up - began, 2),
        "cpu_seconds": {name: round(meter.lap(), 2) for name, meter in meters.items()},
        "sessions_lost": sum("session lost" in server.log_text()[start:] for server, start in logs),
    }


def main() -> None:
    parser = Options("soak mass-failover", __doc__)
    parser.add("--store", "etcd", choices=STORES)
    parser.add("--topics", 20_000, "of all brokers together")
    parser.add("--quick", False, "create only the topics of the broker that is killed")
    parser.add("--baseline", about="another binary, which is measured afterwards")
    options = parser.parse_args()
    with contextlib.ExitStack() as cleanup:
        figures = measure(options, BINARY, cleanup)
    report(json.dumps(figures), not figures["sessions_lost"])
    if options.baseline:
        with contextlib.ExitStack() as cleanup:
            baseline = measure(options, options.baseline, cleanup)
        print(f"baseline: {json.dumps(baseline)}")
        ratio = figures["seconds"] / baseline["seconds"]
        report(f"{ratio:.2f} of the baseline's time; the limit is 0.2", ratio <= 0.2)
    exit_on_misses()


if __name__ == "__main__":
    main()
