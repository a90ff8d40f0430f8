"""Plays seeded histories on Apache Kafka 4.4 and on Hulse, and compares what consumers see once both have settled.

A history has unusual keys, values, headers and timestamps, transactions, deletions of records, and changes of the
cleanup policy, of the lifetime of tombstones and of the retention. Records that are dated in the future then meet
that retention. It ends with commits, and with the requests of a user whose ACLs change. On Hulse, a Pulsar subscription
keeps all records of every second topic. Workers publish again what they have received, with its headers and timestamp.

A second topic gets transactions whose requests are delayed and repeated, and is then compacted while it is idle. On
both topics, the final positions and lags of the Java client, librdkafka and franz-go are compared.
"""

import contextlib
import pathlib
import random
import struct
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import languages
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)
from harness import E2E
from hulse import until
from kafka_clients import (
    JVM_SECONDS,
    NEW,
    PLAIN_LOGIN,
    SASL,
    apache_kafka_process,
    compact_now,
    java,
    require_tokens,
    run,
)
from kafka_groups_wire import commit_from_outside
from kafka_records_wire import INIT_PRODUCER_ID, LATEST, PRODUCE, Wire, keyed, string
from kafka_support import SECONDS, KafkaServer, client_options, error_code, result
from kafka_transactions_wire import Request, TransactionalWire
from long_runs import Options

KEYS = [None, b"", b"a", b"b", b"\xff", b"/w==", b"\0", "ключ".encode(), b"k" * 70_000]
VALUES = [None, None, b"", b"\0", b"value", b"\xfe" * 3000]
HEADERS = [("", b""), ("a", None), ("a", b"\xff"), ("a", b"text"), ("__kafka_encoding.a", b"null")]
# Hulse gives these a meaning in other protocols, which must not reach Kafka's consumers.
HEADERS += [("__kafka_timestamp_type", b"LogAppendTime"), ("expires-at", b"1"), ("__pulsar_undecoded", b"true")]
SEGMENT_MS = 1000
NEVER = str(2**62)
OFFSET_FETCH, SASL_HANDSHAKE, SASL_AUTHENTICATE = 9, 17, 36
OPERATIONS = {
    "topic": ["all", "read", "write", "describe", "delete", "alter", "alter_configs"],
    "group": ["all", "read", "describe", "delete"],
    "transactional_id": ["all", "write", "describe"],
}

# The log start, the log end, and each record's offset, key, value, headers and timestamp.
View = tuple[int, int, list[tuple[Any, ...]]]


def login(user: str, password: str) -> dict[str, str]:
    return SASL | {"sasl.username": user, "sasl.password": password}


class Side:
    """One history on one server. Both sides draw the same random numbers."""

    def __init__(self, bootstrap: str, logins: dict[str, dict[str, str]], seed: int, time_ms: int) -> None:
        self.options, self.topic, self.time_ms = client_options(bootstrap, **logins["admin"]), f"seed{seed}-t", time_ms
        self.user = client_options(bootstrap, **logins["user"])
        self.random = random.Random(seed)
        self.late_topic = f"late{seed}"
        self.admin = AdminClient(self.options)
        self.answers: list[object] = []
        self.policy = self.random.choice(["compact", "compact,delete", "delete"])
        configs = {"cleanup.policy": self.policy, "segment.ms": str(SEGMENT_MS), "min.cleanable.dirty.ratio": "0"}
        result(self.admin.create_topics([NewTopic(self.topic, 1, config=configs | {"min.compaction.lag.ms": NEVER})]))
        options = self.options | {"compression.type": self.random.choice(["none", "gzip", "snappy", "lz4", "zstd"])}
        self.producer = Producer(options | {"max.in.flight": 1})
        self.transactional = Producer(options | {"transactional.id": self.topic})
        self.transactional.init_transactions(JVM_SECONDS)

    def note(self, error: Any, message: Any) -> None:
        self.answers.append(error.code() if error else message.offset())

    def send(self, producer: Any, keys: list[bytes | None]) -> None:
        for key in keys:
            headers = self.random.choices(HEADERS, k=self.random.randrange(3))
            fields = {"headers": headers, "timestamp": self.time_ms - self.random.randrange(100_000)}
            producer.produce(self.topic, self.random.choice(VALUES), key, 0, on_delivery=self.note, **fields)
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

    def publish_again(self) -> None:
        """In each round, a worker copies some of the records that it has received, also earlier copies."""
        for _ in range(self.random.randint(1, 3)):
            received = self.view()[2]
            for _, key, value, headers, (_, time_ms) in self.random.sample(received, min(len(received), 4)):
                fields = {"headers": headers or [], "timestamp": time_ms}
                self.producer.produce(self.topic, value, key, 0, on_delivery=self.note, **fields)
            assert self.producer.flush(SECONDS) == 0

    def write_with_late_requests(self) -> None:
        """Requests of transactions that have ended arrive between and within later ones, some for the first time."""
        topic, draw = self.late_topic, random.Random(self.late_topic)
        result(self.admin.create_topics([NewTopic(topic, 1, config={"cleanup.policy": "compact"})]))
        consumer, wanted = Consumer(self.options | {"group.id": topic}), [TopicPartition(topic, 0)]
        with contextlib.closing(consumer), contextlib.closing(connect(self.options)) as wire:
            consumer.committed(wanted, SECONDS)
            producer = TransactionalWire(wire, topic)
            late: list[Request] = []
            for number in range(8):
                keys = draw.choices([b"a", b"b", b"c"], k=draw.randint(1, 3))
                requests = [producer.record(key, b"%d" % number, self.time_ms) for key in keys]
                requests += [producer.offset(number)] * draw.randrange(2)
                sent = []
                for index, request in enumerate(requests):
                    # Kafka 4.0 fences a late record between two others, but then refuses the second as out of order.
                    allowed = [one for one in late if one.key != PRODUCE or not 0 < index < len(keys)]
                    sent += [*draw.sample(allowed, min(len(allowed), 2)), *[request] * draw.randint(1, 2), *late[-1:]]
                for one in sent + draw.sample(late, min(len(late), 2)):
                    self.answers.append((number, one.key, producer.send(one)))
                delayed = [producer.record(b"delayed", b"", self.time_ms), producer.offset(99)]
                late += [*requests, *delayed, producer.end(draw.random() < 0.6)]
                # Kafka answers a repeated end only when it has written the markers.
                self.answers.append((producer.send(late[-1]), producer.producer[1]))
            self.answers += [consumer.committed(wanted, SECONDS)[0].offset, self.read(topic)]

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

    def commit(self) -> None:
        """Commits plainly and in transactions, and deletes the group. The group has the name of the topic."""
        consumer = Consumer(self.options | {"group.id": self.topic})
        with contextlib.closing(consumer), contextlib.closing(connect(self.options)) as wire:
            wanted = [TopicPartition(self.topic, 0)]
            consumer.committed(wanted, SECONDS)
            for kind in [0, *self.random.choices(range(5), k=7)]:
                offset, metadata = self.random.choice([0, 3, 7, 2**62]), self.random.choice(["", "m", "m" * 4097])
                if kind < 2:
                    topic = self.random.choice([self.topic, self.topic, "missing"]) if kind else self.topic
                    self.answers.append(
                        commit_from_outside(wire, self.topic, topic, [offset], metadata if kind else "")
                    )
                elif kind < 4:
                    producer, offsets = self.transactional, [TopicPartition(self.topic, 0, offset, metadata[:9])]
                    producer.begin_transaction()
                    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), SECONDS)
                    (producer.commit_transaction if kind == 2 else producer.abort_transaction)(SECONDS)
                else:
                    self.answers.append(error_code(self.admin.delete_consumer_groups([self.topic])))
                    self.answers.append(consumer.committed(wanted, SECONDS)[0].offset)
                    commit_from_outside(wire, self.topic, self.topic, [offset])
                # The consumer waits for the end of the transaction, but its library garbles the metadata.
                self.answers.append(consumer.committed(wanted, SECONDS)[0].offset)
                wire.send(OFFSET_FETCH, 2, string(self.topic) + struct.pack(">i", -1))
                self.answers.append(wire.answer().data)

    def change_acls(self) -> None:
        """Adds and removes ACLs, and notes after each change what the user may do."""
        user, acls = AdminClient(self.user), set()
        # Without any ACL, Hulse would leave these two open.
        for kind in ("group", "transactional_id"):
            result(self.admin.create_acls([AclBinding(kind, "*", "literal", "User:other", "*", "all", "allow")]))
        for _ in range(12):
            choose = self.random.choice
            kind, resource = (
                choose(["topic", *OPERATIONS]),
                choose([(self.topic, "literal"), (self.topic[:-1], "prefixed")]),
            )
            who = choose(["User:user", "User:user", "User:*"]), choose(["*", "*", "127.0.0.1", "127.0.0.2"])
            acl = (kind, *resource, *who, choose(OPERATIONS[kind]), choose(["allow", "allow", "allow", "deny"]))
            acl = choose([acl, acl, acl, choose(sorted(acls | {acl}))])
            exactly = AclBindingFilter(*acl)
            result(self.admin.delete_acls([exactly]) if acl in acls else self.admin.create_acls([AclBinding(*acl)]))
            acls ^= {acl}
            self.wait_for_acls(exactly, int(acl in acls))
            self.answers.append((sorted(acls), self.try_requests(user)))

    def wait_for_acls(self, matching: Any, count: int) -> None:
        until(lambda: len(self.admin.describe_acls(matching).result(SECONDS)) == count, SECONDS, "the ACL")

    def try_requests(self, user: Any) -> dict[str, int]:
        """Returns the error code of each request."""
        entry = ConfigEntry("segment.ms", "5000", incremental_operation=AlterConfigOpType.SET)
        config = ConfigResource("topic", self.topic, incremental_configs=[entry])
        with contextlib.closing(connect(self.user)) as wire:
            wire.send(INIT_PRODUCER_ID, 1, string(self.topic) + struct.pack(">i", 60_000))
            wire.send(OFFSET_FETCH, 2, string(self.topic) + struct.pack(">i", -1))
            transaction, offsets = wire.answer(), wire.answer().data
            return {
                "transaction": transaction.take("ih")[1],
                "fetch offsets": offsets[-1],
                "topics with offsets": offsets[3],
                "produce": wire.produce(self.topic, keyed((b"a", b"")))[0],
                "fetch": wire.fetch(self.topic, 2**40).error,
                "list offsets": wire.list_offset(self.topic, LATEST)[0],
                "delete records": wire.delete_records(self.topic, 0)[0],
                "commit": commit_from_outside(wire, self.topic, self.topic, [1]),
                "alter configs": error_code(user.incremental_alter_configs([config], validate_only=True)),
                "add partitions": error_code(
                    user.create_partitions([NewPartitions(self.topic, 2)], validate_only=True)
                ),
            }

    def view(self) -> View:
        return self.read(self.topic)[0]

    def read(self, topic: str) -> tuple[View, int]:
        """Also returns the final position."""
        options = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
        options |= {"fetch.wait.max.ms": 10, "auto.offset.reset": "earliest"}
        with contextlib.closing(Consumer(self.options | options)) as consumer:
            start, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), SECONDS)
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            records = []
            while not (one := consumer.poll(SECONDS)).error():
                records.append((one.offset(), one.key(), one.value(), one.headers(), one.timestamp()))
            assert one.error().code() == KafkaError._PARTITION_EOF, one.error()
            return (start, end, records), consumer.position([TopicPartition(topic, 0)])[0].offset


def connect(options: dict[str, Any]) -> Wire:
    wire = Wire(int(options["bootstrap.servers"].split(":")[1]))
    credentials = f"\0{options['sasl.username']}\0{options['sasl.password']}".encode()
    wire.send(SASL_HANDSHAKE, 1, string("PLAIN"))
    assert wire.answer().take("h") == (0,)
    wire.send(SASL_AUTHENTICATE, 0, struct.pack(">i", len(credentials)) + credentials)
    assert wire.answer().take("h") == (0,)
    return wire


def for_each(items: list[Any], work: Callable[[Any], Any]) -> list[Any]:
    """The histories are independent, and mostly wait for their servers."""
    with ThreadPoolExecutor(8) as threads:
        return list(threads.map(work, items))


def compare_answers(step: str, pairs: list[tuple[Side, Side]]) -> None:
    answers = [
        (kafka.topic, *both) for kafka, hulse in pairs for both in zip(kafka.answers, hulse.answers, strict=True)
    ]
    different = [f"{topic}, {step}:\nKafka {kafka}\nHulse {hulse}" for topic, kafka, hulse in answers if kafka != hulse]
    assert not different, "\n".join(different)
    print(f"{step}: {len(answers)} answers so far are equal", flush=True)


def compare(step: str, pairs: list[tuple[Side, Side]], is_settled: Callable[[list[tuple[Any, ...]]], bool]) -> None:
    compare_answers(step, pairs)

    def settled_records(pair: tuple[Side, Side]) -> int:
        (kafka, hulse), deadline = pair, time.monotonic() + JVM_SECONDS
        while (views := (kafka.view(), hulse.view()))[0] != views[1] or not is_settled(views[0][2]):
            shown = [(start, end, [record[0] for record in found]) for start, end, found in views]
            assert time.monotonic() < deadline, f"{kafka.topic}, {step}:\nKafka {shown[0]}\nHulse {shown[1]}"
            time.sleep(0.5)
        return len(views[0][2])

    records = sum(for_each(pairs, settled_records))
    print(f"{step}: {len(pairs)} topics with {records} records are equal", flush=True)


def positions(side: Side, topics: list[str]) -> list[str]:
    """Returns a line for each client and topic, with its final position and its lag."""
    arguments = [side.options[name] for name in ("bootstrap.servers", "sasl.username", "sasl.password")] + topics
    program = languages.BUILD / "kafka-go-positions"
    languages.build(["go", "build", "-o", str(program), "./positions"], E2E / "kafka_go")
    lines = [f"Java {line}" for line in run(*java(NEW), E2E / "kafka_java/Positions.java", *arguments).splitlines()]
    lines += [f"franz-go {line}" for line in run(program, *arguments).splitlines()]
    for topic, ((_, end, _), position) in zip(topics, for_each(topics, side.read), strict=True):
        lines.append(f"librdkafka {topic} {position} {end - position}")
    return lines


def compare_positions(pairs: list[tuple[Side, Side]], server: KafkaServer) -> None:
    for_each(pairs, lambda pair: compact_now(server, [f"{pair[1].late_topic}-partition-0"]))
    topics = [topic for side, _ in pairs for topic in (side.topic, side.late_topic)]
    for side in pairs[0]:
        side.answers += positions(side, topics)
    compare_answers("positions and lags", pairs)


def play(pairs: list[tuple[Side, Side]], server: KafkaServer) -> None:
    sides = [side for pair in pairs for side in pair]

    def compact(key: bytes, configs: dict[str, str]) -> None:
        time.sleep(2 * SEGMENT_MS / 1000)
        now_ms = int(time.time() * 1000)
        for side in sides:
            side.end_segment(key, now_ms)
            side.alter({"cleanup.policy": "compact", "min.compaction.lag.ms": "0"} | configs)

    def is_compacted(records: list[tuple[Any, ...]]) -> bool:
        return len({record[1] for record in records} - {None}) == len(records)

    for step in Side.write, Side.publish_again, Side.delete_records, Side.write_with_late_requests:
        for_each(sides, step)
    compare("written", pairs, lambda _: True)
    # Kafka fixes the lifetime of a tombstone when it first keeps it, so the step without tombstones comes first.
    compact(b"first", {"delete.retention.ms": "1"})
    # It removes them in a later cleaning, which needs another segment.
    for_each(pairs, lambda pair: until(lambda: is_compacted(pair[0].view()[2]), JVM_SECONDS, "Kafka's first cleaning"))
    compact(b"again", {})
    compare("without tombstones", pairs, lambda found: is_compacted(found) and None not in [one[2] for one in found])
    for side in sides:
        side.alter({"delete.retention.ms": "3600000"})
    for_each(sides, Side.write)
    compact(b"second", {})
    compare("with tombstones", pairs, is_compacted)
    compare_positions(pairs, server)
    for side in sides:
        side.alter({"cleanup.policy": side.random.choice(["delete", "compact,delete"]), "retention.ms": "1000"})
    compare("expired", pairs, lambda found: not found)
    now_ms = int(time.time() * 1000)
    for side in sides:
        side.end_segment(b"soon", now_ms + 5000)
    compare("the future has passed", pairs, lambda found: not found)
    for side in sides:
        side.end_segment(b"future", now_ms + side.random.randrange(600_000, 3_000_000))
        side.end_segment(b"after", now_ms)
    # By their age alone, both records would be gone after this.
    time.sleep(6 * SEGMENT_MS / 1000)
    compare("dated in the future", pairs, lambda found: [one[1] for one in found] == [b"future", b"after"])
    for step in Side.commit, Side.change_acls:
        for_each(sides, step)
    compare_answers("commits and ACLs", pairs)


def main() -> None:
    parser = Options("differential kafka", __doc__)
    parser.add("seeds", "0..20", "the range of seeds", nargs="?")
    seeds = range(*map(int, parser.parse_args().seeds.split("..")))
    settings: dict[str, object] = {
        "log.cleaner.backoff.ms": 500,
        "log.retention.check.interval.ms": 500,
        "log.initial.task.delay.ms": 0,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        # The broker reaches its controller without a login.
        "super.users": "User:admin;User:ANONYMOUS",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.clients.plain.sasl.jaas.config": f"{PLAIN_LOGIN} required "
        "username=admin password=secret user_admin=secret user_user=secret;",
    }
    at_kafka = {role: login(role, "secret") for role in ("admin", "user")}
    with (
        tempfile.TemporaryDirectory(prefix="hulse-kafka-") as name,
        apache_kafka_process(pathlib.Path(name), java(NEW), settings, at_kafka["admin"]) as (kafka, _),
    ):
        server = KafkaServer(
            pathlib.Path(name) / "data", settings={"brokerServiceCompactionMonitorIntervalInSeconds": 1}
        )
        passwords = require_tokens(server, pathlib.Path(name), ["user"])
        at_hulse = {role: login("public", password) for role, password in passwords.items()}
        try:
            server.start()
            now_ms = int(time.time() * 1000)
            pairs = [
                (Side(kafka, at_kafka, seed, now_ms), Side(server.bootstrap, at_hulse, seed, now_ms)) for seed in seeds
            ]
            for _, hulse in pairs[::2]:
                path = f"/admin/v2/persistent/public/default/{hulse.topic}/subscription/keeps"
                assert server.call("PUT", path)[0] == 204
            play(pairs, server)
        finally:
            server.stop()
        assert server.unannounced() == [], server.unannounced()[:5]


if __name__ == "__main__":
    main()
