"""Plays seeded histories of a share group on Apache Kafka 4.4 and on Hulse, and compares their answers.

Three members take records, and accept, reject, release or renew them. They lose their connections, and let locks
expire and acknowledge late. An operator changes the delivery limit, resets the offsets and reads the lag. Both servers
restart cleanly between the rounds, and at the end they are killed. Records are locked at both times. Consumers try to
use the id of the group, and a share group tries that of a consumer group.

The two may divide failing records into different responses, so a member asks until it has as many as it wants.
"""

import contextlib
import dataclasses
import os
import pathlib
import random
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from confluent_kafka.admin import AdminClient, NewTopic
from hulse import until
from kafka_clients import NEW, eventually, format_kafka, java, running
from kafka_groups_wire import commit_from_outside
from kafka_records_wire import Wire, batch
from kafka_share_wire import ACCEPT, REJECT, RELEASE, RENEW, Broker, Delivery, ShareGroup, ShareSession
from kafka_support import SECONDS, KafkaServer, client_options, result
from long_runs import Options

MEMBERS = 3
HOUR_MS = 3_600_000
SHORT_LOCK_MS, LONG_LOCK_MS = 1000, 3_000_000
KAFKA_SETTINGS: dict[str, object] = {
    "share.coordinator.state.topic.replication.factor": 1,
    "share.coordinator.state.topic.min.isr": 1,
    "share.coordinator.state.topic.num.partitions": 1,
    "group.share.min.record.lock.duration.ms": SHORT_LOCK_MS,
    "group.share.max.record.lock.duration.ms": HOUR_MS,
}


@dataclasses.dataclass
class Node:
    """The address of a server, with one admin client for all histories."""

    kafka_port: int
    client: Any = None

    def admin(self, **options: Any) -> Any:
        return self.client

    def connect(self) -> None:
        self.client = AdminClient(client_options(f"127.0.0.1:{self.kafka_port}"))
        eventually(lambda: self.client.list_topics(timeout=2).brokers, "the server")


class Side:
    """One history's group on one server."""

    def __init__(self, broker: Broker, name: str) -> None:
        self.broker, self.name, self.group = broker, name, ShareGroup(broker, name, name)
        self.sessions: dict[int, ShareSession] = {}
        self.connections = 0
        admin = broker.admin()
        result(admin.create_topics([NewTopic(name, 1)]))

    def session(self, member: int) -> ShareSession:
        if member not in self.sessions:
            self.connections += 1
            self.sessions[member] = ShareSession(self.broker, self.name, self.name, True, f"m{self.connections}")
            self.sessions[member].fetch(0, [])
        return self.sessions[member]

    def disconnect(self, *members: int) -> None:
        for member in self.sessions.keys() & members:
            self.sessions.pop(member).wire.close()

    def produce(self, records: bytes) -> int:
        with contextlib.closing(Wire(self.broker.kafka_port)) as wire:
            answers = until(lambda: [at for error, at in [wire.produce(self.name, records)] if not error], SECONDS)
        return int(answers[0])

    def take(self, member: int, wanted: int, expected: int) -> list[Delivery]:
        """Waits for the records that must be available, and then looks briefly whether there are more."""
        session, deadline = self.session(member), time.monotonic() + SECONDS
        taken: list[Delivery] = []
        while len(taken) < expected and time.monotonic() < deadline:
            taken += session.try_fetch(wanted - len(taken), [], False, 200)[1]
        if len(taken) < wanted:
            taken += session.try_fetch(wanted - len(taken), [], False, 30)[1]
        return sorted(taken)

    def configure(self, lock_ms: int, limit: int) -> None:
        """Returns when the server applies both. The lock duration must differ from the last one."""
        self.group.configure({"share.record.lock.duration.ms": lock_ms, "share.delivery.count.limit": limit})
        session = self.session(0)
        until(lambda: session.fetch(0, []) and session.lock_ms == lock_ms, SECONDS, "the configs")

    def take_id_of_consumer_group(self) -> tuple[int, list[int], int, bool]:
        other = ShareGroup(self.broker, f"consumers-{self.name}", self.name)
        with contextlib.closing(Wire(self.broker.kafka_port)) as wire:
            until(lambda: commit_from_outside(wire, other.group, self.name, [0]) == 0, SECONDS, "the commit")
        return other.try_join(), other.alter(0), other.delete_offsets(), other.is_listed()

    def lag(self, expected: int) -> int | None:
        """Kafka stores the effect of an expiry or a lost connection a moment later."""
        deadline = time.monotonic() + SECONDS / 4
        while (lag := self.group.offsets().get(0, (0, None))[1]) != expected and time.monotonic() < deadline:
            time.sleep(0.1)
        return lag


class History:
    """Draws the steps for both sides. It follows their answers only to know how many records to wait for."""

    def __init__(self, brokers: list[Broker], seed: int, now_ms: int) -> None:
        self.name, self.random, self.now_ms = f"seed{seed}", random.Random(seed), now_ms
        self.sides = [Side(broker, self.name) for broker in brokers]
        self.steps: list[str] = []
        self.seen: Counter[str] = Counter()
        self.end, self.limit, self.lock_ms = 0, 5, LONG_LOCK_MS
        self.available: set[int] = set()
        # The holder and the delivery count of each locked record.
        self.locked: dict[int, tuple[int, int]] = {}

    def both(self, step: str, work: Callable[[Side], Any]) -> Any:
        kafka, hulse = map(work, self.sides)
        self.steps.append(f"{step}: {kafka}")
        assert kafka == hulse, "\n".join([f"{self.name} on Kafka:", *self.steps[-30:], f"but on Hulse: {hulse}"])
        self.seen["equal answers"] += 1
        return kafka

    def begin(self) -> None:
        self.produce(age_ms=3 * HOUR_MS)
        recent = self.end
        self.produce()
        reset, start = self.random.choice([("earliest", 0), ("by_duration:PT2H", recent), ("by_duration:P1D", 0)])
        self.available = set(range(start, self.end))
        for side in self.sides:
            side.group.configure({"share.auto.offset.reset": reset})
            side.group.join()
            side.group.leave()
        self.change_limit()
        # Kafka has no start offset to show before it has stored something.
        self.take()
        self.acknowledge([RELEASE])
        self.both("it takes the id of a consumer group", Side.take_id_of_consumer_group)

    def produce(self, age_ms: int = 0) -> None:
        values = [b"%d" % (self.end + index) for index in range(self.random.randint(1, 6))]
        self.both(f"produce {len(values)}", lambda side: side.produce(batch(*values, time_ms=self.now_ms - age_ms)))
        self.available |= set(range(self.end, self.end + len(values)))
        self.end += len(values)

    def take(self, member: int | None = None, wanted: int | None = None) -> None:
        taker = self.random.randrange(MEMBERS) if member is None else member
        most = wanted or self.random.randint(1, 8)
        expected = min(most, len(self.available))
        taken = self.both(f"{taker} takes {most}", lambda side: side.take(taker, most, expected))
        assert len(taken) == expected, "\n".join([f"{self.name} expected {expected} records:", *self.steps[-30:]])
        for offset, _, count in taken:
            self.available.remove(offset)
            self.locked[offset] = taker, count
            self.seen["repeated deliveries"] += count > 1

    def some_locked(self) -> tuple[int, list[int]]:
        """Draws a member that has locked records, and some of those."""
        member, _ = self.locked[self.random.choice(sorted(self.locked))]
        own = sorted(offset for offset, (holder, _) in self.locked.items() if holder == member)
        return member, self.random.sample(own, self.random.randint(1, len(own)))

    def acknowledge(self, kinds: list[int] | None = None) -> None:
        if not self.locked:
            return
        member, offsets = self.some_locked()
        types = {offset: self.random.choice(kinds or [ACCEPT, REJECT, RENEW, *[RELEASE] * 5]) for offset in offsets}
        self.send(member, types)

    def send(self, member: int, types: dict[int, int]) -> None:
        code = self.both(f"{member} acknowledges {types}", lambda side: side.session(member).acknowledge(types))
        assert code == 0, self.steps[-30:]
        for offset, kind in types.items():
            if kind == RELEASE:
                self.release(offset)
            elif kind != RENEW:
                del self.locked[offset]

    def release(self, offset: int) -> None:
        if self.locked.pop(offset)[1] < self.limit:
            self.available.add(offset)
        else:
            self.seen["records at the limit"] += 1

    def take_returned(self, member: int, offsets: list[int]) -> None:
        """The records return at different times, so another member takes all that become available."""
        for offset in offsets:
            self.release(offset)
        self.take((member + 1) % MEMBERS, 1000)
        self.compare_lag()

    def disconnect(self) -> None:
        member = self.random.randrange(MEMBERS)
        self.both(f"{member} disconnects", lambda side: side.disconnect(member))
        self.take_returned(member, [offset for offset, (holder, _) in self.locked.items() if holder == member])

    def expire(self) -> None:
        """A renewal under a short lock duration makes exactly the chosen locks expire."""
        if not self.locked:
            return
        member, offsets = self.some_locked()
        self.configure(SHORT_LOCK_MS)
        self.send(member, dict.fromkeys(offsets, RENEW))
        self.configure(LONG_LOCK_MS)
        self.take_returned(member, offsets)
        self.seen["expired locks"] += len(offsets)
        # Kafka ignores an acknowledgement before its start offset, so only a record that is still in use is compared.
        for offset in self.locked.keys() & offsets[:1]:
            late = {offset: ACCEPT}
            assert self.both(f"{member} is late with {late}", lambda side: side.session(member).acknowledge(late))  # noqa: B023

    def change_limit(self) -> None:
        self.limit = self.random.choice([2, 3, 3, 4, 5, 7])
        self.configure(self.lock_ms + 1)

    def configure(self, lock_ms: int) -> None:
        self.lock_ms = lock_ms
        self.both(f"lock {lock_ms} ms, limit {self.limit}", lambda side: side.configure(lock_ms, self.limit))

    def compare_lag(self) -> None:
        self.both("lag", lambda side: side.lag(len(self.available) + len(self.locked)))

    def leave(self) -> None:
        """Releases all records, and closes the connections."""
        while self.locked:
            self.acknowledge([RELEASE])
        self.both("all leave", lambda side: side.disconnect(*range(MEMBERS)))

    def reset(self) -> None:
        self.leave()
        start = self.random.randint(max(self.end - 12, 0), self.end)
        self.both("a member joins", lambda side: side.group.join())
        self.both("consumers use the id", lambda side: side.group.use_as_consumer_group())
        self.both("reset with a member", lambda side: (side.group.alter(start), side.group.delete_offsets()))
        self.both("it leaves", lambda side: side.group.leave())
        self.both(f"reset to {start}", lambda side: (side.group.alter(start, 0), side.group.offsets()))
        self.available = set(range(start, self.end))
        self.seen["resets"] += 1

    def play(self, count: int) -> None:
        steps: dict[Callable[[], None], int] = {self.produce: 4, self.take: 12, self.acknowledge: 14}
        steps |= {self.compare_lag: 2, self.disconnect: 2, self.expire: 1, self.change_limit: 1, self.reset: 1}
        for step in self.random.choices(list(steps), list(steps.values()), k=count):
            step()

    def after_restart(self) -> None:
        """Neither server stores locks. So their records are available at once, and those deliveries do not count."""
        self.both("the restart", lambda side: side.disconnect(*range(MEMBERS)))
        interrupted, self.locked = self.locked, {}
        self.available |= interrupted.keys()
        # This also waits for Kafka's coordinator, which lists no groups while it loads.
        self.compare_lag()
        self.both("listed after a restart", lambda side: side.group.is_listed())
        self.both("consumers use the id after it", lambda side: side.group.use_as_consumer_group())
        self.take(0, 1000)
        assert all(self.locked[offset][1] == count for offset, (_, count) in interrupted.items()), self.steps[-30:]
        self.seen["locks at a restart"] += len(interrupted)

    def after_crash(self) -> None:
        """Hulse may forget recent failures in a crash, so only the records are compared, and not their counts."""
        unfinished = sorted(self.available | self.locked.keys())
        self.both("the crash", lambda side: side.disconnect(*range(MEMBERS)))
        taken = self.both("after it", lambda side: [one[0] for one in side.take(0, 1000, len(unfinished))])
        assert taken == unfinished, self.steps[-30:]
        self.both("all leave", lambda side: side.disconnect(0))
        self.both("delete", lambda side: (side.group.delete_offsets(), side.group.offsets(), side.group.delete()))


def for_each(items: Any, work: Callable[[Any], Any]) -> list[Any]:
    """The histories are independent, and mostly wait for their servers."""
    with ThreadPoolExecutor(8) as threads:
        return list(threads.map(work, items))


def main() -> None:
    parser = Options("differential share-groups", __doc__)
    parser.add("seeds", "0..16", "the range of seeds", nargs="?")
    parser.add("--rounds", 3, "the rounds between restarts")
    parser.add("--steps", 60, "the steps of a round")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="hulse-kafka-") as name:
        folder, jvm = pathlib.Path(name), java(NEW)
        address, settings = format_kafka(folder, jvm, KAFKA_SETTINGS, "PLAINTEXT")
        server = KafkaServer(folder / "data", settings={"group.share.heartbeat.interval.ms": 500})
        nodes = [Node(int(address.split(":")[1])), Node(server.kafka_port)]

        @contextlib.contextmanager
        def servers() -> Iterator[int]:
            """Yields the id of Kafka's process. At the end, that is killed and Hulse is stopped."""
            with running(folder / "kafka.log", *jvm, "kafka.Kafka", settings) as kafka, server.running():
                for_each(nodes, Node.connect)
                yield kafka

        now_ms, histories = int(time.time() * 1000), []
        for number in range(1, options.rounds + 1):
            with servers() as kafka:
                if number == 1:
                    seeds = range(*map(int, options.seeds.split("..")))
                    histories = for_each(seeds, lambda seed: History([*nodes], seed, now_ms))
                for_each(histories, History.begin if number == 1 else History.after_restart)
                for_each(histories, lambda history: history.play(options.steps))
                if number < options.rounds:
                    os.kill(kafka, signal.SIGTERM)
                    os.waitpid(kafka, 0)
                else:
                    server.kill9()
            print(f"round {number}: {dict(sum((history.seen for history in histories), Counter()))}", flush=True)
        with servers():
            for_each(histories, History.after_crash)
        seen = sum((history.seen for history in histories), Counter[str]())
        kinds = "records at the limit", "expired locks", "locks at a restart", "resets"
        assert all(seen[kind] for kind in kinds), f"too few: {seen}"
        assert server.unannounced() == [], server.unannounced()[:5]
        print(f"after the crash: {dict(seen)}")


if __name__ == "__main__":
    main()
