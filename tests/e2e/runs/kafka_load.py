"""Checks Kafka clients at scale, and exits with 1 on a miss.

round-trip: messages go from a Kafka producer to a Pulsar consumer, and from a Pulsar producer to a Kafka consumer.
They must arrive exact and in order.

failover: three brokers serve an idempotent producer and a group whose consumers join and leave, while brokers are
killed. Nothing may be lost or stored twice, and no committed offset may go back.

cpu: the server's CPU time per message, beside Kafka 4.0 without fsync and with the same client."""

import argparse
import contextlib
import pathlib
import random
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import cluster
import pulsar
from cluster import Broker
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from harness import faulty_cluster
from hulse import free_port, until
from kafka_support import KafkaServer, client_options
from long_runs import Deliveries, Options, kill_under_load, report, run_cases
from pulsar_support import quiet_client

# How long something may make no progress before it counts as stuck.
STUCK_SECONDS = 120
FIRST_TIME_MS = 1_700_000_000_000

# The most CPU time per message, relative to Kafka's.
CPU_LIMITS = {"rate-10000": 0.4, "full": 0.7}

# Key, value, the header `number`, and the timestamp.
Fields = tuple[str, bytes, str, int]


def settings(address: str, **more: object) -> dict[str, Any]:
    """Takes the keys of librdkafka with `_` in place of `.`."""
    return client_options(address, **more) | {"log_level": 0}


def create_topic(address: str, name: str, partitions: int) -> None:
    admin = AdminClient(settings(address))
    admin.create_topics([NewTopic(name, partitions)])[name].result(STUCK_SECONDS)


def fields_of(number: int, size: int) -> Fields:
    return f"key-{number % 1000}", number.to_bytes(8, "big") * (size // 8), str(number), FIRST_TIME_MS + number


class KafkaSender:
    """An idempotent producer that sends message N to partition N modulo their number, and counts the outcomes."""

    def __init__(self, address: str, topic: str, options: argparse.Namespace) -> None:
        self.topic, self.partitions, self.size = topic, options.partitions, options.size
        self.sent = self.confirmed = self.wrong = 0
        self.slowest = 0.0
        keys = settings(address, enable_idempotence=True, message_timeout_ms=0, compression_type=options.compression)
        self.producer = Producer(keys)

    def send(self) -> None:
        key, value, number, time_ms = fields_of(self.sent, self.size)
        while len(self.producer) >= 50_000:
            self.producer.poll(0.01)
        partition, headers = self.sent % self.partitions, [("number", number.encode())]
        self.producer.produce(
            self.topic, value, key, partition, on_delivery=self.on_delivery, timestamp=time_ms, headers=headers
        )
        self.sent += 1
        self.producer.poll(0)

    def on_delivery(self, error: object, message: Any) -> None:
        self.confirmed += error is None
        self.wrong += error is not None
        self.slowest = max(self.slowest, message.latency() or 0.0)

    def finish(self) -> bool:
        self.producer.flush(STUCK_SECONDS)
        line = f"Kafka producer: {self.confirmed} of {self.sent} confirmed, slowest after {self.slowest:.2f} s"
        return report(line, self.confirmed == self.sent and not self.wrong)


def read_with_kafka(address: str, topic: str, count: int, options: argparse.Namespace) -> None:
    """Reads a whole topic, which must have exactly the messages that a `KafkaSender` sends."""
    keys = settings(address, group_id="check", enable_auto_commit=False, check_crcs=True, enable_partition_eof=True)
    consumer = Consumer(keys)
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(options.partitions)])
    expected, read, wrong = list(range(options.partitions)), 0, 0
    ended: set[int] = set()
    progress = time.monotonic()
    while len(ended) < options.partitions and time.monotonic() < progress + STUCK_SECONDS:
        messages: list[Any] = consumer.consume(1000, 0.1)
        for message in messages:
            if not message.error():
                number = dict(message.headers())["number"].decode()
                fields = message.key().decode(), message.value(), number, message.timestamp()[1]
                wrong += fields != fields_of(expected[message.partition()], options.size)
                expected[message.partition()] += options.partitions
                read, progress = read + 1, time.monotonic()
            elif message.error().code() == KafkaError._PARTITION_EOF:
                ended.add(message.partition())
    consumer.close()
    line = f"Kafka consumer: {read} of {count} read, {wrong} wrong, repeated or out of order"
    report(line, read == count and not wrong and len(ended) == options.partitions)


def copy_with_pulsar(server: KafkaServer, options: argparse.Namespace) -> bool:
    """Checks the messages of the topic `there` and publishes each to the topic `back`."""
    client = quiet_client(server)
    read, wrong, results = 0, 0, []
    for partition in range(options.partitions):
        reader = client.create_reader(f"there-partition-{partition}", pulsar.MessageId.earliest)
        producer = client.create_producer(
            f"back-partition-{partition}",
            batching_enabled=True,
            block_if_queue_full=True,
            compression_type=pulsar.CompressionType.LZ4,
        )
        for number in range(partition, options.messages, options.partitions):
            message = reader.read_next(STUCK_SECONDS * 1000)
            key, value, properties = message.partition_key(), message.data(), message.properties()
            time_ms = message.event_timestamp()
            wrong += (key, value, properties["number"], time_ms) != fields_of(number, options.size)
            read += 1
            producer.send_async(
                value, lambda result, _: results.append(result), properties, key, event_timestamp=time_ms
            )
        producer.flush()
        wrong += reader.has_message_available()
    until(lambda: len(results) == read, STUCK_SECONDS, "the receipts")
    client.close()
    confirmed = results.count(pulsar.Result.Ok)
    line = f"Pulsar client: {read} read, {wrong} wrong or out of order, {confirmed} published again"
    return report(line, not wrong and confirmed == options.messages)


def round_trip(options: argparse.Namespace, folder: pathlib.Path) -> None:
    with KafkaServer(folder / "data").running() as server:
        for topic in ("there", "back"):
            create_topic(server.bootstrap, topic, options.partitions)
        sender = KafkaSender(server.bootstrap, "there", options)
        for _ in range(options.messages):
            sender.send()
        if sender.finish() and copy_with_pulsar(server, options):
            read_with_kafka(server.bootstrap, "back", options.messages, options)


class Group:
    """Consumers of one group that come and go. They commit what they have read, and an observer watches the commits."""

    def __init__(self, address: str, options: argparse.Namespace) -> None:
        self.address, self.options = address, options
        self.partitions = [TopicPartition("load", partition) for partition in range(options.partitions)]
        self.is_over = threading.Event()
        self.lock = threading.Lock()
        # The number of the message at each partition and offset.
        self.seen: dict[tuple[int, int], int] = {}
        self.committed = [-1] * options.partitions
        self.members = self.commits_seen = self.went_back = self.changed = 0
        self.errors: list[str] = []

    def consumer(self) -> Consumer:
        keys = settings(self.address, group_id="load", enable_auto_commit=False, auto_offset_reset="earliest")
        if self.options.group_protocol == "classic":
            return Consumer(keys | {"session.timeout.ms": 10_000, "heartbeat.interval.ms": 500})
        return Consumer(keys | {"group.protocol": "consumer"})

    def come_and_go(self, seed: int) -> None:
        chance = random.Random(seed)
        while not self.is_over.is_set():
            consumer, leave_at = self.consumer(), time.monotonic() + chance.uniform(5, 30)
            consumer.subscribe(["load"])
            while time.monotonic() < leave_at and not self.is_over.is_set():
                if self.note(consumer.consume(500, 0.2)):
                    # A commit fails when the group has gone on without this member.
                    with contextlib.suppress(KafkaException):
                        consumer.commit(asynchronous=False)
            consumer.close()
            self.members += 1
            self.is_over.wait(chance.uniform(0, 5))

    def note(self, messages: list[Any]) -> bool:
        with self.lock:
            for message in messages:
                if message.error():
                    self.errors.append(message.error().name())
                    continue
                number = int(dict(message.headers())["number"])
                self.changed += self.seen.setdefault((message.partition(), message.offset()), number) != number
        return bool(messages)

    def observe(self) -> None:
        observer = self.consumer()
        while not self.is_over.wait(0.1):
            with contextlib.suppress(KafkaException):
                for one in observer.committed(self.partitions, 5):
                    if one.error is None:
                        offset = max(one.offset, -1)
                        self.went_back += offset < self.committed[one.partition]
                        self.commits_seen += offset != self.committed[one.partition]
                        self.committed[one.partition] = offset
        observer.close()

    def judge(self, count: int) -> None:
        found = Deliveries.of(range(count), list(self.seen.values()))
        line = f"group: {self.members} members; by offset, {found}; {self.changed} offsets with two messages"
        line += f"; errors shown: {sorted(set(self.errors))}"
        report(line, not (found.lost or found.unconfirmed or found.repeated or self.changed))
        line = f"committed offsets: {self.commits_seen} changes seen, {self.went_back} backwards"
        report(line, self.commits_seen > 0 and not self.went_back)


def start_brokers(folder: pathlib.Path, cleanup: contextlib.ExitStack, store: str) -> tuple[list[Broker], str]:
    running = cleanup.enter_context(faulty_cluster(folder, 3, getattr(cluster, store)))
    addresses, session = [f"127.0.0.1:{free_port()}" for _ in range(3)], {"metadataStoreSessionTimeoutMillis": 30_000}
    brokers = [running.broker((2, 2, 2), kafkaListeners=f"PLAINTEXT://{address}", **session) for address in addresses]
    brokers[0].call("PUT", "/admin/v2/namespaces/public/default", {"bundles": {"numBundles": 16}})
    return brokers, ",".join(addresses)


def failover(options: argparse.Namespace, folder: pathlib.Path) -> None:
    with contextlib.ExitStack() as cleanup:
        brokers, address = start_brokers(folder, cleanup, options.store)
        create_topic(address, "load", options.partitions)
        sender, group = KafkaSender(address, "load", options), Group(address, options)
        threads = cleanup.enter_context(ThreadPoolExecutor(options.consumers + 2))
        cleanup.callback(group.is_over.set)
        started, killed = time.monotonic(), 0

        def clock() -> Iterator[float]:
            while not group.is_over.wait(0.05) and killed < options.kills:
                yield time.monotonic() - started

        def kill(number: int) -> None:
            nonlocal killed
            broker = brokers[number % len(brokers)]
            broker.kill9()
            print(f"kill {number + 1} of {options.kills}: {sender.confirmed} confirmed, {len(group.seen)} read")
            # Some brokers return before their bundles are taken over, and some after.
            time.sleep(3 * (number % 2))
            broker.start()
            killed += 1

        marks = [options.seconds * (number + 0.5) / options.kills for number in range(options.kills)]
        killer = threads.submit(kill_under_load, clock(), marks, kill)
        others = [threads.submit(group.come_and_go, seed) for seed in range(options.consumers)]
        others.append(threads.submit(group.observe))
        while (elapsed := time.monotonic() - started) < options.seconds or not killer.done():
            while sender.sent < elapsed * options.rate:
                sender.send()
            time.sleep(0.005)
        killer.result()
        sender.finish()
        with contextlib.suppress(AssertionError):
            until(lambda: len(group.seen) >= sender.sent, STUCK_SECONDS, "the group", lambda: len(group.seen))
        group.is_over.set()
        for thread in others:
            thread.result()
        group.judge(sender.sent)
        read_with_kafka(address, "load", sender.sent, options)


def cpu(options: argparse.Namespace, _folder: pathlib.Path) -> None:
    command = ["cargo", "xtask", "bench", "--servers", "hulse-kafka,kafka-no-sync", "--cases", ",".join(CPU_LIMITS)]
    command += ["--rounds", str(options.rounds), "--seconds", str(options.bench_seconds)]
    tables = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    print(tables)
    costs = cpu_costs(tables)
    for case, limit in CPU_LIMITS.items():
        own, kafka = costs[case]
        line = f"{case}: {own} µs per message, {own / kafka:.2f} of Kafka's {kafka} µs, limit {limit}"
        report(line, own / kafka <= limit)


def cpu_costs(tables: str) -> dict[str, list[float]]:
    """Returns for each case the CPU time per message of its servers, from the tables of the benchmark."""
    costs: dict[str, list[float]] = {}
    column, case = 0, ""
    for line in tables.splitlines():
        cells = [cell.strip(" `") for cell in line.strip("|").split("|")]
        if "CPU µs/msg" in cells:
            column = cells.index("CPU µs/msg")
        elif line.startswith("|") and column and not cells[0].startswith("-"):
            case = cells[0] or case
            costs.setdefault(case, []).append(float(cells[column].split()[0]))
    return costs


CASES: dict[str, Callable[[argparse.Namespace, pathlib.Path], None]] = {
    "round-trip": round_trip,
    "failover": failover,
    "cpu": cpu,
}


def main() -> None:
    parser = Options("soak kafka", __doc__)
    parser.add_list("--cases", CASES)
    parser.add("--partitions", 12)
    parser.add("--size", 200, "bytes of a value")
    parser.add("--compression", "none", choices=["none", "gzip", "snappy", "lz4", "zstd"])
    parser.add("--messages", 1_000_000, "of round-trip")
    parser.add("--seconds", 600, "of failover")
    parser.add("--kills", 10, "of failover")
    parser.add("--rate", 1000, "messages per second of failover")
    parser.add("--consumers", 4, "the most members of the group at a time")
    parser.add("--group-protocol", "classic", choices=["classic", "consumer"])
    parser.add("--store", "etcd", choices=["etcd", "zookeeper"])
    parser.add("--rounds", 3, "of cpu")
    parser.add("--bench-seconds", 10, "of each round of cpu")
    parser.add("--keep", about="a new directory in which data and logs are kept", type=pathlib.Path)
    options = parser.parse_args()
    run_cases(options.cases, lambda case, folder: CASES[case](options, folder), options.keep)


if __name__ == "__main__":
    main()
