"""Restarts the nodes of the reference deployment in turn, under Kafka's Java client, librdkafka and kafka-go.

The clients keep their default timers and retries. No partition may be without a leader, no send or commit may fail, no
condition may be critical, and no pause may exceed a client's own timers by two seconds. The pauses need idle cores.
"""

import collections
import contextlib
import pathlib
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator

import confluent_kafka
import confluent_kafka.admin
import kafka_clients
import languages
from harness import E2E
from hulse import ANSWER_SECONDS, Server, until
from long_runs import Options, report, run_cases
from reference import OWNER, Reference, output, running_reference

MAX_PAUSE = 2.0

# The seconds for which a client may wait by itself. Java and librdkafka back off for up to a second. kafka-go collects
# a batch for one, refreshes its metadata within six and backs off for one. When its coordinator moves, it ends its
# fetches, which wait for ten.
OWN_TIMERS = {
    "java": {"send": 1, "commit": 1, "delivery": 1},
    "librdkafka": {"send": 1, "commit": 1, "delivery": 1},
    "kafka-go": {"send": 8, "commit": 10, "delivery": 10},
}


class Client:
    """A program with the arguments and the output of `steady_load.py`. Its topic and its group have its name."""

    def __init__(self, name: str, command: list[str], log: pathlib.Path) -> None:
        self.name = name
        # The time at which each number was confirmed, and first read.
        self.sent: dict[str, float] = {}
        self.read: dict[str, float] = {}
        # The end and the length of each wait.
        self.waits: dict[str, list[tuple[float, float]]] = {"send": [], "commit": []}
        self.failures: list[str] = []
        self.is_flushed = False
        with log.open("w") as errors:
            pipe = subprocess.PIPE
            self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, text=True)
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self) -> None:
        for line in self.process.stdout or ():
            now = time.monotonic()
            match line.split():
                case [("send" | "commit") as what, number, seconds]:
                    self.waits[what].append((now, float(seconds)))
                    if what == "send":
                        self.sent[number] = now
                case ["read", number]:
                    self.read.setdefault(number, now)
                case ["flushed"]:
                    self.is_flushed = True
                case _:
                    self.failures.append(line.strip())

    def catch_up(self) -> None:
        """Waits until all that is confirmed by now has been read."""
        confirmed = set(self.sent)
        until(lambda: confirmed <= set(self.read), ANSWER_SECONDS, f"the confirmed messages of {self.name}")

    def judge(self, since: float) -> None:
        assert self.process.stdin
        self.process.stdin.close()
        until(lambda: self.is_flushed, ANSWER_SECONDS, f"the last send of {self.name}")
        self.catch_up()
        counts = f"{len(self.sent)} sends, all read; {len(self.waits['commit'])} commits"
        report(f"{self.name}: {counts}; failures: {collections.Counter(self.failures) or 0}", not self.failures)
        deliveries = [(self.read[number], self.read[number] - at) for number, at in self.sent.items()]
        for what, waits in (self.waits | {"delivery": deliveries}).items():
            longest, end = max((seconds, end) for end, seconds in waits if end - seconds >= since)
            limit = OWN_TIMERS[self.name][what] + MAX_PAUSE
            line = f"{self.name}: longest {what} {longest:.1f} s (limit {limit:.0f}), until second {end - since:.0f}"
            report(line, longest <= limit)


def programs() -> dict[str, list[str]]:
    go = str(languages.BUILD / "kafka-steady")
    languages.build(["go", "build", "-o", go, "./steady"], E2E / "kafka_go")
    return {
        "java": [*kafka_clients.java(kafka_clients.NEW), str(E2E / "kafka_java/SteadyLoad.java")],
        "librdkafka": [sys.executable, str(E2E / "runs/steady_load.py")],
        "kafka-go": [go],
    }


@contextlib.contextmanager
def watching(what: str, interval: float, look: Callable[[], list[str]]) -> Iterator[None]:
    """Looks again and again, and reports a miss if a look finds anything."""
    looks: list[list[str]] = []
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(interval):
            # The node that is asked may be the one that stops.
            with contextlib.suppress(OSError, confluent_kafka.KafkaException):
                looks.append(look())

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
        assert thread.is_alive() and looks, f"the search for {what} has failed"
    finally:
        is_over.set()
        thread.join()
    found = sorted({each for one in looks for each in one})
    report(f"{what}: {len(found)} in {len(looks)} looks {', '.join(found[:10])}", not found)


def leaderless(admin: confluent_kafka.admin.AdminClient) -> list[str]:
    found = admin.list_topics(timeout=10)
    topics = [found.topics[name] for name in OWN_TIMERS]
    partitions = [(topic, one) for topic in topics for one in topic.partitions.values()]
    without = [f"{topic}-{one.id}: {one.error}" for topic, one in partitions if one.leader not in found.brokers]
    return without + [f"{topic}: {topic.error}" for topic in topics if topic.error]


def critical(reference: Reference) -> list[str]:
    alerts = reference.running()[0].get("/admin/v2/alerts")["alerts"]
    return [name for name, alert in alerts.items() for case in alert["worst"] if case["severity"] == "critical"]


def wait_until_stoppable(reference: Reference, node: Server) -> None:
    program, *words = reference.tool("can-stop", "--wait", f"--admin-url={node.web}")
    output([program, "node", *words])


def play(folder: pathlib.Path, partitions: int, rate: int, rounds: int) -> None:
    commands = programs()
    with running_reference(folder) as reference, contextlib.ExitStack() as stack:
        options = reference.login(OWNER).kafka_options(reference.addresses)
        admin = confluent_kafka.admin.AdminClient(options)
        # kafka-go reads each partition on a connection of its own.
        shares = {"kafka-go": partitions // 10, "java": partitions * 9 // 20}
        shares["librdkafka"] = partitions - sum(shares.values())
        login = reference.login()
        clients = []
        for name, count in shares.items():
            topic = confluent_kafka.admin.NewTopic(name, count, config={"retention.ms": "86400000"})
            admin.create_topics([topic], request_timeout=ANSWER_SECONDS)[name].result()
            arguments = [options["bootstrap.servers"], name, str(login.trusted), str(login.token), str(rate)]
            clients.append(Client(name, commands[name] + arguments, folder / f"{name}.log"))
            stack.callback(clients[-1].process.kill)
        until(lambda: all(len(one.read) > shares[one.name] for one in clients), ANSWER_SECONDS, "the first messages")
        for client in clients:
            client.catch_up()
        began = time.monotonic()
        stack.enter_context(watching("partitions without a leader", 0.2, lambda: leaderless(admin)))
        stack.enter_context(watching("critical conditions", 1, lambda: critical(reference)))
        for node in reference.all * rounds:
            wait_until_stoppable(reference, node)
            stopping = time.monotonic() - began
            reference.stop(node)
            print(f"{node.host.address} left from second {stopping:.0f} to {time.monotonic() - began:.0f}", flush=True)
            until(node.start(wait=False).healthy, ANSWER_SECONDS, "the health check")
        wait_until_stoppable(reference, reference.all[0])
        for client in clients:
            client.judge(began)
        status = reference.run("status")
        is_whole = "3 of 3 nodes are up; 0 of" in status and "each reaches all that are up" in status
        report("no ledger lacks a replica, and the nodes reach each other" if is_whole else status, is_whole)


def main() -> None:
    parser = Options("soak rolling-restart", __doc__)
    parser.add("--partitions", 1000, "of all three topics together")
    parser.add("--rate", 50, "messages a second of each client")
    parser.add("--rounds", 1, "restarts of each node")
    parser.add("--keep", None, "a directory that keeps the data and the logs", type=pathlib.Path)
    given = parser.parse_args()
    run_cases(["restart"], lambda _, folder: play(folder, given.partitions, given.rate, given.rounds), given.keep)


if __name__ == "__main__":
    main()
