"""The requests of share groups written by hand. Unlike Kafka's clients, a session here never fetches ahead."""

import contextlib
import struct
from collections.abc import Iterable
from typing import Any, Protocol

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from hulse import until
from kafka.record.memory_records import MemoryRecords
from kafka_groups_wire import commit_from_outside, joined, send_join
from kafka_records_wire import Answer, Wire, one_topic, string
from kafka_support import SECONDS, result
from kafka_transactions_wire import TransactionalWire, short

FIND_COORDINATOR, LIST_GROUPS, DELETE_GROUPS, HEARTBEAT, SHARE_FETCH = 10, 16, 42, 76, 78
DESCRIBE_OFFSETS, ALTER_OFFSETS, DELETE_OFFSETS = 90, 91, 92
OFFSET_COMMIT, OFFSET_FETCH, DESCRIBE_GROUPS, OFFSET_DELETE, CONSUMER_HEARTBEAT = 8, 9, 15, 47, 68
ACCEPT, RELEASE, REJECT, RENEW = 1, 2, 3, 4
# A partition or a coordinator is loading.
LOADING = (6, 14, 15, 16)

# The offset, the value and the delivery count.
Delivery = tuple[int, bytes, int]


class Broker(Protocol):
    kafka_port: int

    def admin(self, **options: Any) -> Any: ...


def compact_bytes(answer: Answer) -> bytes:
    length, shift, byte = 0, 0, 0x80
    while byte & 0x80:
        (byte,) = answer.take("B")
        length, shift = length | (byte & 0x7F) << shift, shift + 7
    return answer.bytes(max(length - 1, 0))


def array(items: Iterable[bytes]) -> bytes:
    items = list(items)
    assert len(items) < 127
    return bytes([len(items) + 1]) + b"".join(items)


def each(answer: Answer) -> range:
    """Reads the length of a short array."""
    return range(answer.take("B")[0] - 1)


def error(answer: Answer) -> int:
    """Reads an error code and its message."""
    (code,) = answer.take("h")
    compact_bytes(answer)
    return code


class ShareGroup:
    """Administers a group on one topic. The methods that change something return error codes."""

    def __init__(self, broker: Broker, group: str, topic: str) -> None:
        self.broker, self.group, self.topic = broker, group, topic
        self.id, self.name = short(group.encode()), short(topic.encode())

    def ask(self, key: int, version: int, body: bytes, error_at: int = 5) -> Answer:
        """Repeats a request until the coordinator has loaded. `error_at` is where the response tells that."""

        def attempt() -> Answer | None:
            wire = Wire(self.broker.kafka_port)
            wire.send(FIND_COORDINATOR, 0, string(self.group))
            found = wire.answer()
            code, _, host_bytes = found.take("hih")
            wire.close()
            if code:
                return None
            wire = Wire(found.take(f"{host_bytes}xi")[0])
            wire.send(key, version, b"\0" + body + b"\0")
            answer = wire.answer()
            wire.close()
            return None if struct.unpack_from(">h", answer.data, error_at)[0] in LOADING else answer

        answer: Answer = until(attempt, SECONDS, "the coordinator")
        answer.take("5x")
        return answer

    def configure(self, configs: dict[str, object]) -> None:
        entries = [ConfigEntry(k, str(v), incremental_operation=AlterConfigOpType.SET) for k, v in configs.items()]
        admin = self.broker.admin()
        result(admin.incremental_alter_configs([ConfigResource("group", self.group, incremental_configs=entries)]))

    def heartbeat(self, epoch: int) -> tuple[int, bool]:
        """Returns the epoch of the group's only member, and whether it has been given partitions."""
        topics = array([self.name]) if epoch == 0 else b"\0"
        answer = self.ask(HEARTBEAT, 1, self.id + short(b"member") + struct.pack(">ix", epoch) + topics)
        assert error(answer) == 0
        compact_bytes(answer)
        epoch, has_assignment = answer.take("i4xb")
        return epoch, has_assignment == 1 and bool(each(answer))

    def try_join(self) -> int:
        return error(self.ask(HEARTBEAT, 1, self.id + short(b"member") + bytes(5) + array([self.name])))

    def join(self) -> None:
        epoch = 0

        def is_assigned() -> bool:
            nonlocal epoch
            epoch, has_partitions = self.heartbeat(epoch)
            return has_partitions

        until(is_assigned, SECONDS, "the assignment")

    def leave(self) -> None:
        self.heartbeat(-1)

    def offsets(self) -> dict[int, tuple[int, int]]:
        """Returns the start offset and the lag of each partition that has them. It names no topic."""
        answer = self.ask(DESCRIBE_OFFSETS, 1, array([self.id + b"\0\0"]), error_at=7 + len(self.id))
        answer.take(f"{1 + len(self.id)}x")
        found = {}
        for _ in each(answer):
            assert compact_bytes(answer).decode() == self.topic
            answer.take("16x")
            for _ in each(answer):
                index, start, lag = answer.take("iq4xq")
                if error(answer) == 0 and start >= 0:
                    found[index] = start, lag
                answer.take("x")
            answer.take("x")
        assert error(answer) == 0
        return found

    def alter(self, *starts: int) -> list[int]:
        """Sets the start offsets of the partitions from 0 on. An error of the group is the only one in the result."""
        partitions = array(struct.pack(">iqx", index, start) for index, start in enumerate(starts))
        answer = self.ask(ALTER_OFFSETS, 0, self.id + array([self.name + partitions + b"\0"]))
        if code := error(answer):
            return [code]
        answer.take(f"{1 + len(self.name) + 16}x")
        codes = {}
        for _ in each(answer):
            (index,) = answer.take("i")
            codes[index] = error(answer)
            answer.take("x")
        return [codes[index] for index in range(len(starts))]

    def delete_offsets(self) -> int:
        answer = self.ask(DELETE_OFFSETS, 0, self.id + array([self.name + b"\0"]))
        return error(answer) or answer.take(f"{1 + len(self.name) + 16}xh")[0]

    def delete(self) -> int:
        error_at = 6 + len(self.id)
        return self.ask(DELETE_GROUPS, 2, array([self.id]), error_at).take(f"{error_at - 5}xh")[0]

    def is_listed(self) -> bool:
        return self.id + short(b"share") in self.ask(LIST_GROUPS, 3, b"").data

    def use_as_consumer_group(self) -> dict[str, int]:
        """Sends the requests of consumer groups for this id, which must be the name of the topic too."""
        member = self.id + short(b"consumer") + struct.pack(">i2xi", 0, 60_000) + array([self.name]) + b"\0\0\1"
        offset = array([self.name + array([struct.pack(">iqi2x", 0, 1, -1)]) + b"\0"])
        commit = self.id + struct.pack(">i", -1) + b"\1\0" + offset
        codes = {
            "heartbeat": error(self.ask(CONSUMER_HEARTBEAT, 1, member)),
            "commit": self.ask(OFFSET_COMMIT, 9, commit).take(f"{len(self.name) + 6}xh")[0],
            "describe": self.ask(DESCRIBE_GROUPS, 6, array([self.id]) + b"\0").take("xh")[0],
        }
        with contextlib.closing(Wire(self.broker.kafka_port)) as wire:
            send_join(wire, self.group, struct.pack(">hi", 0, 1) + string(self.topic) + bytes(4))
            codes["join"] = joined(wire).error
            codes["old commit"] = commit_from_outside(wire, self.group, self.topic, [1])
            wire.send(OFFSET_DELETE, 0, string(self.group) + one_topic(self.topic, [bytes(4)]))
            codes["delete offsets"] = wire.answer().take("h")[0]
            wire.send(OFFSET_FETCH, 2, string(self.group) + struct.pack(">i", -1))
            codes["topics with offsets"], codes["fetch offsets"] = wire.answer().take("ih")
            # This makes Kafka create its log of transactions.
            wire.send(FIND_COORDINATOR, 1, string(self.topic) + b"\1")
            wire.answer()
            producer = TransactionalWire(wire, self.topic)
            codes["commit in a transaction"] = producer.send(producer.offset(1))
        return codes


class ShareSession:
    """Reads partition 0 of a topic. With `record_limit`, it uses that acquire mode and version 2 of ShareFetch."""

    def __init__(self, broker: Broker, group: str, topic: str, record_limit: bool = False, member: str = "wire"):
        admin = broker.admin()
        uuid = result(admin.describe_topics(TopicCollection([topic]))).topic_id
        self.topic_id = struct.pack(">qq", uuid.get_most_significant_bits(), uuid.get_least_significant_bits())
        self.wire, self.group, self.member, self.epoch = Wire(broker.kafka_port), group, member, 0
        self.record_limit = record_limit
        # What the last response has said.
        self.lock_ms = self.partition_error = 0

    def poll(self, max_records: int = 500) -> list[Delivery]:
        """Waits for records."""
        return list(until(lambda: self.fetch(max_records, [])[1], SECONDS, "records"))

    def accept(self, *offsets: int) -> int:
        """Returns the error code."""
        return self.acknowledge(dict.fromkeys(offsets, ACCEPT))

    def release(self, first: int, last: int) -> int:
        """Returns the error code."""
        return self.fetch(0, [struct.pack(">qqBbx", first, last, 2, RELEASE)])[0]

    def renew(self, offset: int) -> int:
        """Returns the error code."""
        return self.acknowledge({offset: RENEW})

    def acknowledge(self, types: dict[int, int]) -> int:
        """Takes a type for each offset, and returns the error code."""
        batches = [struct.pack(">qqBbx", offset, offset, 2, kind) for offset, kind in sorted(types.items())]
        return self.fetch(0, batches, renews=RENEW in types.values())[0]

    def fetch(
        self, max_records: int, acknowledgements: list[bytes], renews: bool = False
    ) -> tuple[int, list[Delivery]]:
        found = self.try_fetch(max_records, acknowledgements, renews, 500)
        assert self.partition_error == 0
        return found

    def try_fetch(
        self, max_records: int, acknowledgements: list[bytes], renews: bool, wait_ms: int
    ) -> tuple[int, list[Delivery]]:
        """Returns the error code of the acknowledgements, and the records."""
        names = short(self.group.encode()) + short(self.member.encode())
        wait_ms, min_bytes, max_bytes = (wait_ms, 1, 1 << 20) if max_records else (0, 0, 0)
        limits = struct.pack(">6i", self.epoch, wait_ms, min_bytes, max_bytes, max_records, max_records)
        version, added = (2, bytes([1, renews])) if self.record_limit else (1, b"")
        partition = struct.pack(">B16sBi", 2, self.topic_id, 2, 0) + array(acknowledgements)
        self.wire.send(SHARE_FETCH, version, b"\0" + names + limits + added + partition + b"\0\0\1\0")
        self.epoch += 1
        answer = self.wire.answer()
        code, self.lock_ms = answer.take("5xhxi")
        assert code == 0
        self.partition_error = 0
        if not each(answer):
            return 0, []
        answer.take("21x")
        self.partition_error, acknowledge_error = error(answer), error(answer)
        answer.take("9x")
        batches = iter(MemoryRecords(compact_bytes(answer)).next_batch, None)
        acquired = [answer.take("qqhx") for _ in each(answer)]
        counts = {offset: count for first, last, count in acquired for offset in range(first, last + 1)}
        records = [record for batch in batches for record in batch if record.offset in counts]
        return acknowledge_error, [(one.offset, one.value, counts[one.offset]) for one in records]
