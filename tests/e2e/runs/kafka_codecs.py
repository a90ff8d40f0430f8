"""Measures what compressed batches cost a standalone and one node of Apache Kafka, and exits with 1 on a miss.

franz-go, the Java client and librdkafka send JSON records of 235 bytes to one partition, with a batch size of 64 KB.
Hulse syncs each batch, and Kafka has its default of not syncing. The time of Kafka's JIT compilers is not counted.
"""

import argparse
import contextlib
import dataclasses
import functools
import itertools
import json
import pathlib
import random
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import languages
from confluent_kafka.admin import AdminClient, NewTopic
from harness import E2E
from hulse import BINARY, until
from kafka_clients import apache_kafka_process, java
from kafka_costs import kafka_standalone
from kafka_records_wire import LATEST, Wire
from kafka_support import client_options, result
from long_runs import Options, report, run_cases
from measuring import in_turns, median_and_range, medians, running_perf
from processes import cpu_seconds

RECORD_BYTES = 235
STEADY_RATE = 20_000
NUMBERS = itertools.count()


@dataclasses.dataclass(eq=False)
class Side:
    """A server under test. `hulse` is `None` for Apache Kafka."""

    name: str
    address: str
    pid: int
    hulse: Any = None

    def __post_init__(self) -> None:
        self.admin = AdminClient(client_options(self.address))
        self.wire = Wire(int(self.address.split(":")[1]))
        self.compilers = []
        for thread in pathlib.Path(f"/proc/{self.pid}/task").iterdir():
            with contextlib.suppress(OSError):
                if "CompilerThre" in (thread / "comm").read_text():
                    self.compilers.append(thread / "schedstat")

    def cpu_us(self) -> float:
        return cpu_seconds(self.pid) * 1e6 - sum(int(one.read_text().split()[0]) for one in self.compilers) / 1e3

    def new_topic(self) -> str:
        topic = f"t{next(NUMBERS)}"
        result(self.admin.create_topics([NewTopic(topic, 1)]))
        until(lambda: self.wire.list_offset(topic, LATEST)[0] == 0, what="the leader")
        return topic


@dataclasses.dataclass
class Client:
    """A process that `codec_load.py` describes."""

    name: str
    process: Any

    def ask(self, *words: object) -> str:
        print(*words, file=self.process.stdin, flush=True)
        answer: str = self.process.stdout.readline()
        assert answer, f"the client {self.name} has failed"
        return answer

    def load(self, side: Side, topic: str, codec: str, count: int, rate: int = 0) -> list[float]:
        """Returns the server's CPU µs for a record. At a rate, three groups follow, and it adds their p50 in ms."""
        groups, linger_ms = (3, 1) if rate else (0, 10)
        self.ask(side.address, topic, codec, count, rate, groups, linger_ms)
        before = side.cpu_us()
        p50_ms = float(self.ask("go")) / 1e6
        cost = (side.cpu_us() - before) / count
        self.ask("close")
        return [cost, p50_ms] if rate else [cost]


def records() -> Iterator[str]:
    draw = random.Random(0)
    for number in range(20_000):
        event = {
            "id": f"{draw.getrandbits(96):024x}",
            "time": 1_700_000_000_000 + 7 * number,
            "user": f"user-{draw.randrange(100_000)}",
            "event": draw.choice(["view", "click", "add_to_cart", "purchase"]),
            "page": f"/products/{draw.randrange(5000)}",
            "country": draw.choice(["BR", "DE", "FR", "IN", "JP", "US"]),
            "amount": draw.randrange(100_000) / 100,
            "agent": "Mozilla/5.0(X11;Linux;x86_64)AppleWebKit/537.36(KHTML,like-Gecko)Chrome/120.0.0.0;Safari/537.36",
        }
        yield json.dumps(event, separators=(",", ":"))[: RECORD_BYTES - 2] + '"}'


def optimizing_java() -> list[str]:
    options = ["-Xms1g", "-XX:+UseG1GC", "-XX:-UseDynamicNumberOfCompilerThreads"]
    return [word for word in java() if "TieredStopAtLevel" not in word] + options


def command_of(client: str) -> list[str]:
    if client == "franz-go":
        program = str(languages.BUILD / "kafka-codecs")
        languages.build(["go", "build", "-o", program, "./codecs"], E2E / "kafka_go")
        return [program]
    if client == "java":
        return [*optimizing_java(), str(E2E / "kafka_java/CodecLoad.java")]
    return [sys.executable, str(E2E / "runs/codec_load.py")]


def produce_and_replay(client: Client, codec: str, count: int, side: Side) -> list[float]:
    topic = side.new_topic()
    produced = client.load(side, topic, codec, count)
    before = side.cpu_us()
    fetched_bytes = sum(map(len, side.wire.raw_batches(topic, count + 1)))
    replayed = (side.cpu_us() - before) / count
    if side.hulse:
        (sent,) = re.findall(rf'kop_server_BYTES_IN{{.*topic="{topic}".*}} (\S+)', side.hulse.get("/metrics/", True))
        if float(sent) != fetched_bytes:
            report(f"{client.name}, {codec}: {sent} bytes were produced, and {fetched_bytes} fetched", False)
    return [*produced, replayed, fetched_bytes / count]


def steady(client: Client, seconds: float, side: Side) -> list[float]:
    return client.load(side, side.new_topic(), "zstd", int(seconds * STEADY_RATE), STEADY_RATE)


def followed_by_pulsar(client: Client, codec: str, count: int, side: Side) -> list[float]:
    topic = side.new_topic()
    stats = f"/admin/v2/persistent/public/default/{topic}-partition-0/stats"
    with running_perf(side.hulse.url, f"consume {topic}-partition-0 -m {count + 1} -q 10000"):
        until(lambda: side.hulse.get(stats)["subscriptions"], what="the consumer")
        before = side.cpu_us()
        client.load(side, topic, codec, count)
    return [(side.cpu_us() - before) / count]


def warm_up(side: Side, clients: list[Client], options: argparse.Namespace) -> None:
    """Lets the JVMs compile the paths of many small requests, of every codec, and of large fetches."""
    for client in clients:
        steady(client, options.warmup / len(clients), side)
        for codec in options.codecs:
            topic = side.new_topic()
            client.load(side, topic, codec, options.records)
            for _ in range(options.warmup):
                list(side.wire.raw_batches(topic, options.records))


def compare(
    row: str, sides: list[Side], rounds: int, measure: Callable[[Side], list[float]], ratios: Sequence[float]
) -> None:
    """Prints a row of a table. The first figures of the first side may be these multiples of the second side's."""
    runs = list(in_turns(sides, rounds, measure))
    columns = range(len(runs[0][sides[0]]))
    cells = [median_and_range([run[side][column] for run in runs]) for column in columns for side in sides]
    own, other = (medians(run[side] for run in runs) for side in sides)
    report(f"| {row} | {' | '.join(cells)} |", all(own[at] <= ratio * other[at] for at, ratio in enumerate(ratios)))


def play(case: str, sides: list[Side], clients: list[Client], options: argparse.Namespace) -> None:
    titles = [f"{title}, {side.name}" for title in TITLES[case] for side in sides]
    print(f"| client | codec | {' | '.join(titles)} |\n|---|---|{'--:|' * len(titles)}", flush=True)
    for client in clients[:1] if case == "pulsar-consumer" else clients:
        for codec in ["zstd"] if case == "steady" else options.codecs:
            measure, ratios = {
                "steady": (functools.partial(steady, client, options.seconds), [0.5, 1.0]),
                "batches": (functools.partial(produce_and_replay, client, codec, options.records), [1.0, 1.5]),
                "pulsar-consumer": (functools.partial(followed_by_pulsar, client, codec, options.records), [1.0]),
            }[case]
            if case == "pulsar-consumer" and not options.baseline:
                # The same binary with `entryFormat=pulsar` decompresses each batch once instead of twice.
                ratios = []
            compare(f"{client.name} | {codec}", sides, options.rounds, measure, ratios)


TITLES = {
    "steady": ["CPU µs", "p50 ms"],
    "batches": ["produced, CPU µs", "replayed, CPU µs", "bytes"],
    "pulsar-consumer": ["CPU µs"],
}


def main() -> None:
    parser = Options("bench kafka-codecs", __doc__)
    parser.add_list("--cases", TITLES, "pulsar-consumer uses only the first client")
    parser.add_list("--clients", ["franz-go", "java", "librdkafka"])
    parser.add_list("--codecs", ["zstd", "lz4", "snappy", "gzip"], "steady uses only zstd")
    parser.add("--records", 500_000, "the records of one run at full speed")
    parser.add("--seconds", 5.0, "the length of one run of the case steady")
    parser.add("--warmup", 30, "the seconds of steady load that warm up Kafka")
    parser.add("--rounds", 5)
    parser.add("--baseline", about="the binary that pulsar-consumer compares with (default: entryFormat=pulsar)")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hulse-")))
        (folder / "values").write_text("\n".join(records()))
        clients = []
        for name in options.clients:
            command = [*command_of(name), str(folder / "values")]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.callback(process.kill)
            clients.append(Client(name, process))

        def hulse(name: str, binary: str, *arguments: str) -> Side:
            server = stack.enter_context(kafka_standalone(*arguments, binary=binary))
            return Side(name, server.bootstrap, server.process.pid, server)

        @functools.cache
        def kafka() -> Side:
            node = apache_kafka_process(folder, optimizing_java(), {"group.initial.rebalance.delay.ms": 0}, {})
            side = Side("Kafka", *stack.enter_context(node))
            warm_up(side, clients, options)
            return side

        def sides_of(case: str) -> list[Side]:
            if case != "pulsar-consumer":
                return [hulse("Hulse", BINARY), kafka()]
            baseline = [options.baseline] if options.baseline else [BINARY, "--set=entryFormat=pulsar"]
            return [hulse("Hulse", BINARY), hulse("baseline", *baseline)]

        run_cases(options.cases, lambda case, _: play(case, sides_of(case), clients, options))


if __name__ == "__main__":
    main()
