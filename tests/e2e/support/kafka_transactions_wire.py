"""A producer of `transaction.version` 2 written by hand, whose requests can be held back and repeated."""

import dataclasses
import struct

from hulse import until
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka_records_wire import INIT_PRODUCER_ID, PRODUCE, Answer, Wire, string
from kafka_support import SECONDS

END_TXN, TXN_OFFSET_COMMIT = 26, 28
# A partition or a coordinator is loading, or the previous transaction is still ending.
RETRIED = (3, 6, 14, 15, 16, 19, 51)


def short(data: bytes) -> bytes:
    assert len(data) < 127
    return bytes([len(data) + 1]) + data


@dataclasses.dataclass
class Request:
    key: int
    version: int
    body: bytes
    # Where the response has its error code.
    error_at: int


class TransactionalWire:
    """Writes to partition 0 of a topic. The transactional id and the group have the topic's name."""

    def __init__(self, wire: Wire, topic: str) -> None:
        self.wire, self.name, self.sequence, self.rest = wire, short(topic.encode()), 0, Answer(b"")
        assert self.send(Request(INIT_PRODUCER_ID, 1, string(topic) + struct.pack(">i", 600_000), 4)) == 0
        self.producer = self.rest.take("qh")

    def send(self, request: Request) -> int:
        """Returns the error code, and leaves what follows it in `rest`."""

        def attempt() -> list[int]:
            self.wire.send(request.key, request.version, request.body)
            self.rest = self.wire.answer()
            return [code for code in self.rest.take(f"{request.error_at}xh") if code not in RETRIED]

        return int(until(attempt, SECONDS, "an answer")[0])

    def record(self, key: bytes, value: bytes | None, time_ms: int = 1) -> Request:
        builder = DefaultRecordBatchBuilder(2, 0, True, *self.producer, self.sequence, 1 << 30)
        builder.append(0, time_ms, key, value, [])
        self.sequence += 1
        head = b"\0" + self.name + struct.pack(">hi", -1, 30_000)
        return Request(PRODUCE, 12, head + self.partition(short(bytes(builder.build()))), 7 + len(self.name))

    def offset(self, offset: int) -> Request:
        head = b"\0" + 2 * self.name + struct.pack(">qhi", *self.producer, -1) + b"\1\0"
        body = head + self.partition(struct.pack(">qix", offset, -1))
        return Request(TXN_OFFSET_COMMIT, 5, body, 11 + len(self.name))

    def partition(self, fields: bytes) -> bytes:
        return b"\2" + self.name + b"\2\0\0\0\0" + fields + b"\0\0\0"

    def end(self, commits: bool) -> Request:
        """Ends the transaction, and returns the request with which it did."""
        request = Request(END_TXN, 5, b"\0" + self.name + struct.pack(">qh?x", *self.producer, commits), 5)
        assert self.send(request) == 0
        self.producer, self.sequence = self.rest.take("qh"), 0
        return request
