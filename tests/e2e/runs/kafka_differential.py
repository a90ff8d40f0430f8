"""Plays seeded histories on Apache Kafka and on Hulse, and compares what consumers see once both have settled.

A history has unusual keys, values, headers and timestamps, transactions, deletions of records, and changes of the
cleanup policy, of the lifetime of tombstones and of the retention.
"""

import argparse
import contextlib
import pathlib
import random
import tempfile
import time
from collections.abc import Callable
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from hulse import until
from kafka_clients import JVM_SECONDS, apache_kafka
from kafka_support import SECONDS, KafkaServer, client_options, error_code, result

KEYS = [None, b"", b"a", b"b", b"\xff", b"/w==", b"\0", "ключ".encode(), b"k" * 70_000]
VALUES = [None, None, b"", b"\0", b"value", b"\xfe" * 3000]
HEADERS = [("", b""), ("a", None), ("a", b"\xff"), ("a", b"text"), ("__kafka_encoding.a", b"null")]
SEGMENT_MS = 1000
NEVER = str(2**62)

# The log start, the log end, and each record's offset, key, value, headers and timestamp.
View = tuple[int, int, list[tuple[Any, ...]]]


class Side:
    """One history on one server. Both sides draw the same random numbers."""

    def __init__(self, bootstrap: str, seed: int, time_ms: int) -> None:
        self.options, self.topic, self.time_ms = client_options(bootstrap), f"seed{seed}", time_ms
        self.random = random.Random(seed)
        self.admin = AdminClient(self.options)
        self.answers: list[object] = []
        self.policy = self.random.choice(["compact", "compact,delete", "delete"])
        configs = {"cleanup.policy": self.policy, "segment.ms": str(SEGMENT_MS), "min.cleanable.dirty.ratio": "0"}
        result(self.admin.create_topics([NewTopic(self.topic, 1, config=configs | {"min.compaction.lag.ms": NEVER})]))
        options = self.options | {"compression.type": self.random.choice(["none", "gzip", "snappy", "lz4", "zstd"])}
        self.producer = Producer(options | {"max.in.flight": 1})
        self.transactional = Producer(options | {"transactional.id": self.topic})
        self.transactional.init_transactions(JVM_SECONDS)

    def send(self, producer: Any, keys: list[bytes | None]) -> None:
        def note(error: Any, message: Any) -> None:
            self.answers.append(error.code() if error else message.offset())

        for key in keys:
            headers = self.random.choices(HEADERS, k=self.random.randrange(3))
            fields = {"headers": headers, "timestamp": self.time_ms - self.random.randrange(100_000)}
            producer.produce(self.topic, self.random.choice(VALUES), key, 0, on_delivery=note, **fields)
        assert producer.flush(SECONDS) == 0

    def write(self) -> None:
        for _ in range(8):
            keys, kind = self.random.choices(KEYS[1:], k=self.random.randint(1, 6)), self.random.randrange(5)
            if kind >= 2:
                self.send(self.producer, keys if kind > 2 else KEYS[:1])
                continue
            self.transactional.begin_transaction()
            self.send(self.transactional, keys)
            (self.transactional.commit_transaction if kind else self.transactional.abort_transaction)(SECONDS)
            # Kafka writes the marker after its answer.
            while self.view()[1] - 2 != self.answers[-1]:
                time.sleep(0.05)

    def delete_records(self) -> None:
        before = TopicPartition(self.topic, 0, self.random.randrange(8))
        self.answers.append(error_code(self.admin.delete_records([before])))

    def alter(self, configs: dict[str, str]) -> None:
        entries = [ConfigEntry(*config, incremental_operation=AlterConfigOpType.SET) for config in configs.items()]
        result(self.admin.incremental_alter_configs([ConfigResource("topic", self.topic, incremental_configs=entries)]))

    def end_segment(self, key: bytes, time_ms: int) -> None:
        """Kafka cleans a segment only when a later record has begun the next."""
        self.producer.produce(self.topic, b"end", key, 0, timestamp=time_ms)
        assert self.producer.flush(SECONDS) == 0

    def view(self) -> View:
        options = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
        options |= {"fetch.wait.max.ms": 10, "auto.offset.reset": "earliest"}
        with contextlib.closing(Consumer(self.options | options)) as consumer:
            start, end = consumer.get_watermark_offsets(TopicPartition(self.topic, 0), SECONDS)
            consumer.assign([TopicPartition(self.topic, 0, OFFSET_BEGINNING)])
            records = []
            while not (one := consumer.poll(SECONDS)).error():
                records.append((one.offset(), one.key(), one.value(), one.headers(), one.timestamp()))
            assert one.error().code() == KafkaError._PARTITION_EOF, one.error()
        return start, end, records


def compare(step: str, pairs: list[tuple[Side, Side]], is_settled: Callable[[list[tuple[Any, ...]]], bool]) -> None:
    deadline, records = time.monotonic() + SECONDS, 0
    for kafka, hulse in pairs:
        assert kafka.answers == hulse.answers, f"{kafka.topic}, {step}:\nKafka {kafka.answers}\nHulse {hulse.answers}"
        while (views := (kafka.view(), hulse.view()))[0] != views[1] or not is_settled(views[0][2]):
            shown = [(start, end, [record[0] for record in found]) for start, end, found in views]
            assert time.monotonic() < deadline, f"{kafka.topic}, {step}:\nKafka {shown[0]}\nHulse {shown[1]}"
            time.sleep(0.5)
        records += len(views[0][2])
    print(f"{step}: {len(pairs)} topics with {records} records are equal", flush=True)


def play(pairs: list[tuple[Side, Side]]) -> None:
    sides = [side for pair in pairs for side in pair]

    def compact(key: bytes, configs: dict[str, str]) -> None:
        time.sleep(2 * SEGMENT_MS / 1000)
        now_ms = int(time.time() * 1000)
        for side in sides:
            side.end_segment(key, now_ms)
            side.alter({"cleanup.policy": "compact", "min.compaction.lag.ms": "0"} | configs)

    def is_compacted(records: list[tuple[Any, ...]]) -> bool:
        return len({record[1] for record in records} - {None}) == len(records)

    for side in sides:
        side.write()
        side.delete_records()
    compare("written", pairs, lambda _: True)
    # Kafka fixes the lifetime of a tombstone when it first keeps it, so the step without tombstones comes first.
    compact(b"first", {"delete.retention.ms": "1"})
    # It removes them in a later cleaning, which needs another segment.
    until(lambda: all(is_compacted(kafka.view()[2]) for kafka, _ in pairs), SECONDS, "Kafka's first cleaning")
    compact(b"again", {})
    compare("without tombstones", pairs, lambda found: is_compacted(found) and None not in [one[2] for one in found])
    for side in sides:
        side.alter({"delete.retention.ms": "3600000"})
    for side in sides:
        side.write()
    compact(b"second", {})
    compare("with tombstones", pairs, is_compacted)
    for side in sides:
        side.alter({"cleanup.policy": side.random.choice(["delete", "compact,delete"]), "retention.ms": "1000"})
    compare("expired", pairs, lambda found: not found)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", nargs="?", default="0..20", help="the range of seeds; the default is 0..20")
    seeds = range(*map(int, parser.parse_args().seeds.split("..")))
    eager: dict[str, object] = {
        "log.cleaner.backoff.ms": 500,
        "log.retention.check.interval.ms": 500,
        "log.initial.task.delay.ms": 0,
    }
    with tempfile.TemporaryDirectory(prefix="hulse-kafka-") as name, apache_kafka(pathlib.Path(name), eager) as kafka:
        server = KafkaServer(
            pathlib.Path(name) / "data", settings={"brokerServiceCompactionMonitorIntervalInSeconds": 1}
        )
        try:
            server.start()
            now_ms = int(time.time() * 1000)
            play([(Side(kafka, seed, now_ms), Side(server.bootstrap, seed, now_ms)) for seed in seeds])
        finally:
            server.stop()
        assert server.unannounced() == [], server.unannounced()[:5]


if __name__ == "__main__":
    main()
