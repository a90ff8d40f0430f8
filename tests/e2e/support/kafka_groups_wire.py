"""Requests about groups and quotas written by hand."""

import dataclasses
import struct

from kafka_records_wire import Wire, one_topic, string

OFFSET_COMMIT, JOIN_GROUP, SYNC_GROUP, ALTER_CLIENT_QUOTAS = 8, 11, 14, 49


@dataclasses.dataclass
class Joined:
    error: int
    generation: int
    member_id: str
    # Only the leader learns the ids of the members.
    members: list[str]


def sized(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def send_join(wire: Wire, group: str, subscription: bytes) -> None:
    """Joins as a new consumer, in a version that needs no member id."""
    member = struct.pack(">ii", 300_000, 300_000) + string("") + string("consumer")
    wire.send(JOIN_GROUP, 1, string(group) + member + struct.pack(">i", 1) + string("range") + sized(subscription))


def joined(wire: Wire) -> Joined:
    answer = wire.answer()
    error, generation = answer.take("hi")
    _protocol, _leader, member_id = (answer.bytes(*answer.take("h")).decode() for _ in range(3))
    members = []
    for _ in range(*answer.take("i")):
        members.append(answer.bytes(*answer.take("h")).decode())
        answer.bytes(*answer.take("i"))
    return Joined(error, generation, member_id, members)


def send_sync(wire: Wire, group: str, member: Joined, assignments: dict[str, bytes]) -> None:
    given = struct.pack(">i", len(assignments)) + b"".join(string(to) + sized(it) for to, it in assignments.items())
    wire.send(SYNC_GROUP, 0, string(group) + struct.pack(">i", member.generation) + string(member.member_id) + given)


def synced(wire: Wire) -> tuple[int, bytes]:
    """Returns the error code and the assignment."""
    answer = wire.answer()
    error, size = answer.take("hi")
    return error, answer.bytes(size)


def commit_from_outside(wire: Wire, group: str, topic: str, offsets: list[int], metadata: str = "") -> int:
    """Commits one offset for each partition from 0 on, and returns the error code of the first."""
    partitions = [struct.pack(">iq", index, offset) + string(metadata) for index, offset in enumerate(offsets)]
    wire.send(OFFSET_COMMIT, 2, string(group) + struct.pack(">ihq", -1, 0, -1) + one_topic(topic, partitions))
    answer = wire.answer()
    answer.partitions()
    return answer.take("ih")[1]


def set_quota(wire: Wire, kind: str, name: str | None, key: str, value: float | None) -> int:
    """Returns the error code. No name stands for the default, and no value removes the quota."""
    entity = struct.pack(">ii", 1, 1) + string(kind) + (string(name) if name else b"\xff\xff")
    change = struct.pack(">i", 1) + string(key) + struct.pack(">d?", value or 0, value is None)
    wire.send(ALTER_CLIENT_QUOTAS, 0, entity + change + b"\0")
    return wire.answer().take("iih")[2]
