"""Requests about groups and quotas written by hand."""

import struct

from kafka_records_wire import Wire, one_topic, string

OFFSET_COMMIT, ALTER_CLIENT_QUOTAS = 8, 49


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
