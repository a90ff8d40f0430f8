"""Checks scalable topics under splits, merges and kills, and beside Pulsar 5.0.1."""

import argparse
import collections
import contextlib
import itertools
import json
import math
import pathlib
import random
import signal
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import cluster
import languages
import pulsar
from geo import OPENED
from harness import E2E, running_cluster
from hulse import Server, until
from long_runs import Options, kill_under_load, run_cases
from measuring import in_turns, medians, standalone
from processes import CpuMeter
from pulsar_support import connected, service_url
from scalable_diagnosis import diagnose
from scalable_traffic import (
    SCALABLE,
    Order,
    active,
    change,
    change_at_random,
    consuming,
    create,
    producer_of,
    send,
    status_of,
)
from sql_support import shell

SETTINGS = {
    "brokerDeduplicationEnabled": "true",
    "scalableTopicAutoScaleEnabled": "false",
    "loadBalancerSheddingEnabled": "false",
    "metadataStoreSessionTimeoutMillis": 10_000,
}

# Starts sending numbers, and starts consuming a subscription.
Clients = tuple[Callable[[range], object], Callable[[str], Order]]


def java() -> list[str]:
    options = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENED]
    return list(languages.jvm("pulsar_5", "-XX:+UseSerialGC", "--enable-native-access=ALL-UNNAMED", *options, "")[:-1])


class V5:
    """A running `Load.java`."""

    def __init__(self, brokers: list[cluster.Broker], topic: str) -> None:
        url = service_url(*brokers)
        command = [*java(), str(E2E / "pulsar_5/Load.java"), url, f"topic://public/default/{topic}"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.unconfirmed = [0]
        self.sinks: dict[str, Callable[[int], None]] = {"unconfirmed": self.unconfirmed.append}
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        for line in self.process.stdout or ():
            if line.startswith("= "):
                _, sink, *numbers = line.split()
                for number in numbers:
                    self.sinks[sink](int(number))
        if self.process.wait() > 0:
            print("the V5 client has failed, so the run is interrupted", flush=True)
            signal.raise_signal(signal.SIGINT)

    def tell(self, *words: object) -> None:
        print(*words, file=self.process.stdin, flush=True)

    def consume(self, subscription: str) -> Order:
        order = Order()
        self.sinks[subscription] = order.got
        self.tell("confirm" if subscription == "receipts" else "consume", subscription)
        return order

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def clients(kind: str, brokers: list[cluster.Broker]) -> Iterator[Clients]:
    """The subscription `other` is read by the Python client in any case, and `receipts` by the classic Java client."""
    with ThreadPoolExecutor(1) as sender, contextlib.ExitStack() as stack:
        client = stack.enter_context(connected(*brokers))
        v5 = stack.enter_context(contextlib.closing(V5(brokers, "x")))

        def consume(subscription: str) -> Order:
            if subscription == "receipts" or (kind != "python" and subscription != "other"):
                return v5.consume(subscription)
            return stack.enter_context(consuming(client, "x", subscription))

        if kind == "python":
            producer = producer_of(client, "x")
            yield lambda numbers: sender.submit(send, producer, numbers), consume
        else:
            try:
                yield lambda numbers: v5.tell("send", numbers.start, numbers.stop), consume
            except AssertionError:
                print(f"the V5 producer waits for {v5.unconfirmed[-1]} receipts", flush=True)
                raise


def start(broker: Server) -> None:
    """Pulsar exits if the registration of its killed predecessor has not expired, and is then started again."""

    def is_up() -> bool:
        if broker.process.poll() is not None:
            broker.start(wait=False)
        with contextlib.suppress(AssertionError):
            return bool(broker.healthy())
        return False

    broker.start(wait=False)
    until(is_up, seconds=240, what="the broker")


@contextlib.contextmanager
def pulsar_broker(jvm: list[str], running: cluster.Cluster, **settings: object) -> Iterator[cluster.Broker]:
    theirs, conf = cluster.Broker(running.folder / "java", running.store, **settings), running.folder / "java.conf"
    conf.write_text("".join(f"{key}={value}\n" for key, value in theirs.settings.items()))
    theirs.command = lambda: [*jvm, "org.apache.pulsar.PulsarBrokerStarter", "--broker-conf", conf]
    try:
        start(theirs)
        yield theirs
    finally:
        theirs.kill9()


@contextlib.contextmanager
def brokers_of(hulse: int, theirs: int = 0) -> Iterator[list[cluster.Broker]]:
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hulse-scalable-")))
        running = stack.enter_context(running_cluster(folder, store=cluster.zookeeper, zkTimeout=10_000))
        brokers = [running.broker(**SETTINGS) for _ in range(hulse)]
        for server in brokers + running.bookies:
            server.announce('"level":"WARN"')
        if theirs:
            brokers.insert(0, stack.enter_context(pulsar_broker(java(), running, **SETTINGS)))
        yield brokers


def give_segment(asked: cluster.Broker, owner: cluster.Broker) -> None:
    """Moves an active segment to a broker, unless it has one."""
    layout = asked.get("/admin/v2/scalable/public/default/x")
    path = "/lookup/v2/topic/segment/public/default/x%2F{start:04x}-{end:04x}-{}"
    paths = [path.format(one["segmentId"], **one["hashRange"]) for one in layout["segments"].values() if one["active"]]

    def has_one() -> bool:
        with contextlib.suppress(OSError):
            if any(asked.get(path)["brokerUrl"] == owner.url for path in paths):
                return True
            bundle = "/admin/v2/namespaces/public/default/" + asked.get(f"{paths[0]}/bundle", raw=True).strip('"')
            status_of(asked, "PUT", f"{asked.web}{bundle}/unload?destinationBroker={owner.id}")
        return False

    until(has_one, seconds=120, what=f"a segment on {owner.id}")


def wait_for(orders: dict[str, Order], count: int, brokers: list[cluster.Broker], seconds: int) -> None:
    for name, order in orders.items():
        try:
            order.wait_for(count, seconds)
        except AssertionError:
            diagnose(
                next(one for one in reversed(brokers) if one.process and one.process.poll() is None), "x", name, order
            )
            raise


def history(kind: str, options: argparse.Namespace) -> None:
    """A kill makes brokers deliver again what was not acknowledged, so what is stored is read once more afterwards."""
    dice, began, per_step = random.Random(options.seed), time.monotonic(), options.messages // options.changes
    total, kills, is_mixed = per_step * options.changes, min(options.kills, options.changes), kind == "mixed"
    audits = ["audit", "other"] if kind == "v5" else ["audit"]
    # The Python client cannot ask for the receipt of an acknowledgement.
    followers = ["live", "receipts"] if kind == "python" else ["live"]
    with brokers_of(3 - is_mixed, is_mixed) as brokers:
        create(brokers[1], "x", *followers, *audits, segments=6 if is_mixed else 2)
        with clients(kind, brokers) as (publish, consume):
            live = {name: consume(name) for name in followers}
            # The victim of each kill, and a Hulse broker that survives it.
            roles = collections.deque([(brokers[0], brokers[1]), (brokers[1], brokers[2]), (brokers[2], brokers[1])])

            def changes() -> Iterator[int]:
                for step in range(options.changes):
                    if is_mixed:
                        give_segment(brokers[1], brokers[0])
                    publish(range(step * per_step, (step + 1) * per_step))
                    wait_for(live, step * per_step + 1, brokers, options.patience)
                    change_at_random(roles[0][1], "x", dice)
                    yield step + 1

            def kill(number: int) -> None:
                victim, survivor = roles[0]
                roles.rotate(-1)
                if is_mixed:
                    give_segment(survivor, victim)
                time.sleep(dice.uniform(0, 0.1))
                victim.kill9()
                wait_for(live, marks[number] * per_step, brokers, options.patience)
                start(victim)
                print(f"{kind}: {live['live'].count} messages, {marks[number]} changes, {number + 1} kills", flush=True)

            marks = [math.ceil(number * options.changes / kills) for number in range(1, kills + 1)]
            kill_under_load(changes(), marks, kill)
            wait_for(live, total, brokers, options.patience)
            stored = {name: consume(name) for name in audits}
            wait_for(stored, total, brokers, options.patience)
    twice = max(order.repeated for order in stored.values())
    print(f"{kind}: {total} messages in order by key across {options.changes} changes and {kills} kills")
    print(f"{kind}: {twice} stored twice, {live['live'].repeated} delivered again, {time.monotonic() - began:.0f} s")
    if "receipts" in live:
        print(f"{kind}: with receipts, {live['receipts'].repeated} delivered again, none of them after its receipt")
    assert twice == 0


def split_pause(brokers: list[cluster.Broker], splits: int) -> float:
    """The median of the longest send around each split, in milliseconds. The first splits warm the servers up."""
    create(brokers[0], "x", "s")
    sends: list[int] = []

    def longest_around_change() -> int:
        first = len(sends)
        change(brokers[0], "x", *active(brokers[0], "x"))
        enough = len(sends) + 50
        until(lambda: len(sends) > enough)
        return max(sends[first:])

    with contextlib.closing(V5(brokers, "x")) as v5:
        v5.sinks["pulse"] = sends.append
        v5.tell("pulse")
        until(lambda: len(sends) > 500, seconds=120)
        # Every second change is the merge that undoes a split.
        return statistics.median([longest_around_change() for _ in range(2 * splits + 4)][4::2]) / 1000


def pause(_: str, options: argparse.Namespace) -> None:
    pauses = []
    for name, counts in ("Hulse", (1, 0)), ("Pulsar 5.0.1", (0, 1)):
        with brokers_of(*counts) as brokers:
            pauses.append(split_pause(brokers, options.changes))
        print(f"pause: a split holds a send for {pauses[-1]:.1f} ms on {name}", flush=True)
    assert pauses[0] <= pauses[1]


def sealed(_: str, __: argparse.Namespace) -> None:
    """The first producer's id is in the snapshot of Pulsar's deduplication, and the second's only in the log."""
    counts = {"early": 10, "late": 2500}
    with brokers_of(1, 1) as [theirs, ours], connected(ours) as client:
        create(ours, "x", "s")
        give_segment(ours, theirs)
        for is_sealed in False, True:
            for name, count in counts.items():
                producer = producer_of(client, "x", producer_name=name, batching_enabled=False)
                assert producer.last_sequence_id() == (count if is_sealed else -1), producer.last_sequence_id()
                for number in range(1, count + 1):
                    producer.send(b"x", sequence_id=number)
                producer.close()
            if not is_sealed:
                change(ours, "x", 0)
        assert [ours.get(f"{SCALABLE}/x/segments/{child}/stats")["msgInCounter"] for child in (1, 2)] == [0, 0]
    print("sealed: what a sealed segment on Pulsar has is not stored again")


def sql(_: str, __: argparse.Namespace) -> None:
    with brokers_of(1) as [broker], connected(broker) as client:
        create(broker, "x", "s")
        producer = producer_of(client, "x")
        for step in range(3):
            send(producer, range(step * 300, step * 300 + 300))
            producer.flush()
            change(broker, "x", *active(broker, "x"))
        for table, rows in ("x", b"900"), ('"x$latest"', b"100"):
            done = shell(broker, input=f"SELECT count(*) FROM {table};".encode())
            assert rows in done.stdout, done
    print("sql: a table has the messages of all segments")


def batch_costs(server: Server, topic: str, kind: object) -> tuple[int, float, float]:
    """The bytes of 30 000 records, and the server's CPU seconds to store them, and also to deliver them."""
    path, dice, records = f"/admin/v2/persistent/public/default/{topic}/stats", random.Random(0), 30_000
    with connected(server) as client:
        consumer = client.subscribe(topic, "s", kind, receiver_queue_size=1000)
        options = {"batching_max_messages": 500, "batching_max_publish_delay_ms": 600_000}
        producer = producer_of(client, topic, compression_type=pulsar.CompressionType.ZSTD, **options)
        meter = CpuMeter(server.process.pid)
        for number in range(records):
            record = {"order": number, "customer": dice.randrange(1000), "status": "paid", "sum": dice.randrange(9999)}
            producer.send_async(json.dumps(record).encode(), None, partition_key=f"customer-{record['customer']}")
        producer.flush()
        stored_s = meter.lap()
        size = server.get(path)["storageSize"]
        meter.lap()
        for _ in range(records):
            consumer.acknowledge(consumer.receive(60_000))
        consumer.close()
        return size, stored_s, stored_s + meter.lap()


def cost(_: str, options: argparse.Namespace) -> None:
    """Compares ZSTD batches of 500 JSON records over 1000 keys with a classic topic. Each figure is a median."""
    key_shared, shared = pulsar.ConsumerType.KeyShared, pulsar.ConsumerType.Shared
    cases = {
        "classic": (0, key_shared),
        "whole": (1, shared),
        "by bucket": (1, key_shared),
        "by segment": (4, key_shared),
    }
    topics = (f"t{number}" for number in itertools.count())

    def measure(name: str) -> tuple[int, float, float]:
        topic, (segments, kind) = next(topics), cases[name]
        if segments:
            create(server, topic, segments=segments)
        return batch_costs(server, topic, kind)

    with standalone(settings={"scalableTopicAutoScaleEnabled": "false"}) as server:
        rounds = list(in_turns(cases, options.rounds, measure))
    typical = {name: medians(one[name] for one in rounds) for name in cases}
    for name, figures in typical.items():
        size, stored, consumed = (own / classic for own, classic in zip(figures, typical["classic"], strict=True))
        print(
            f"cost: {name}: {size:.2f} times the bytes ({figures[0] / 1000:.0f} kB), {stored:.2f} times the CPU"
            f" to store ({figures[1] * 1e3:.0f} ms), {consumed:.2f} to store and consume ({figures[2] * 1e3:.0f} ms)"
        )


def main() -> None:
    parts = {"v5": history, "python": history, "mixed": history, "sealed": sealed, "pause": pause, "sql": sql}
    parts["cost"] = cost
    parser = Options("soak scalable", __doc__)
    parser.add("--only", about="run one check instead of all", choices=parts)
    for name, default in ("messages", 1_000_000), ("changes", 50), ("kills", 10), ("seed", 0), ("rounds", 7):
        parser.add(f"--{name}", default)
    parser.add("--patience", 180, "seconds without a message before the diagnosis")
    options = parser.parse_args()
    run_cases([options.only] if options.only else parts, lambda part, _: parts[part](part, options))


if __name__ == "__main__":
    main()
