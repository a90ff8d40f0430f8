"""Produce, Fetch and ListOffsets written by hand, for tests that must see exactly what the broker answers."""

import dataclasses
import socket
import struct
from collections.abc import Iterator

from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.memory_records import MemoryRecords

PRODUCE, FETCH, LIST_OFFSETS, DELETE_RECORDS, INIT_PRODUCER_ID, OFFSET_FOR_LEADER_EPOCH = 0, 1, 2, 21, 22, 23
LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3
# Where a batch has its base offset, its size, and the offset delta of its last record.
BATCH_HEAD = struct.Struct(">qi11xi")


def batch(*values: bytes, producer: tuple[int, int, int] = (-1, -1, -1), codec: int = 0, time_ms: int = 1) -> bytes:
    """`producer` is id, epoch and first sequence number. Each record is a millisecond later than the one before."""
    builder = DefaultRecordBatchBuilder(2, codec, False, *producer, 1 << 30)
    for index, value in enumerate(values):
        builder.append(index, time_ms + index, None, value, [])
    return bytes(builder.build())


def keyed(
    *records: tuple[bytes | None, bytes | None],
    producer: tuple[int, int, int] = (-1, -1, -1),
    codec: int = 0,
    time_ms: int = 1,
) -> bytes:
    """Like `batch`, for pairs of a key and a value."""
    builder = DefaultRecordBatchBuilder(2, codec, False, *producer, 1 << 30)
    for index, (key, value) in enumerate(records):
        builder.append(index, time_ms, key, value, [])
    return bytes(builder.build())


def string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


def one_topic(topic: str, partitions: list[bytes]) -> bytes:
    return struct.pack(">i", 1) + string(topic) + struct.pack(">i", len(partitions)) + b"".join(partitions)


class Answer:
    """The rest of a response."""

    def __init__(self, data: bytes) -> None:
        self.data = data

    def take(self, layout: str) -> tuple[int, ...]:
        return struct.unpack(">" + layout, self.bytes(struct.calcsize(">" + layout)))

    def bytes(self, count: int) -> bytes:
        taken, self.data = self.data[:count], self.data[count:]
        return taken

    def partitions(self) -> int:
        """Skips the name of the only topic, and returns the number of its partitions."""
        topics, name_bytes = self.take("ih")
        assert topics == 1
        self.bytes(name_bytes)
        return self.take("i")[0]


@dataclasses.dataclass
class Fetched:
    error: int
    end: int
    stable: int
    start: int
    # The offset and the value of each record that is no control record.
    records: list[tuple[int, bytes]]
    # The offset after the last batch, or `None` if there is no batch.
    next_offset: int | None


class Wire:
    """One connection. Requests are sent with `send_…`, and their answers are read in order."""

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self.socket = socket.create_connection((host, port), timeout=60)
        self.input = self.socket.makefile("rb")
        self.sent = self.throttle_ms = 0
        self.awaited: list[int] = []

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def send(self, key: int, version: int, body: bytes, is_answered: bool = True) -> None:
        self.sent += 1
        request = struct.pack(">hhi", key, version, self.sent) + string("wire") + body
        self.socket.sendall(struct.pack(">i", len(request)) + request)
        self.awaited += [self.sent] * is_answered

    def answer(self) -> Answer:
        answer = Answer(self.input.read(struct.unpack(">i", self.input.read(4))[0]))
        assert answer.take("i") == (self.awaited.pop(0),)
        return answer

    def send_produce(self, topic: str, records: bytes, partition: int = 0, acks: int = -1, version: int = 7) -> None:
        partitions = [struct.pack(">ii", partition, len(records)) + records]
        head = b"\xff\xff" * (version >= 3) + struct.pack(">hi", acks, 30_000)
        self.send(PRODUCE, version, head + one_topic(topic, partitions), acks != 0)

    def produced(self) -> tuple[int, int]:
        """Returns the error code and the base offset."""
        answer = self.answer()
        assert answer.partitions() == 1
        _, error, offset = answer.take("ihq")
        self.throttle_ms = struct.unpack(">i", answer.data[-4:])[0] if answer.data else 0
        return error, offset

    def produce(self, topic: str, records: bytes, **options: int) -> tuple[int, int]:
        self.send_produce(topic, records, **options)
        return self.produced()

    def send_fetch(
        self,
        topic: str,
        offsets: list[int],
        wait_ms: int = 0,
        min_bytes: int = 1,
        max_bytes: int = 50 << 20,
        partition_bytes: int = 1 << 20,
        isolation: int = 0,
    ) -> None:
        """Asks for one offset of each partition from 0 on."""
        partitions = [struct.pack(">iqqi", index, offset, -1, partition_bytes) for index, offset in enumerate(offsets)]
        head = struct.pack(">iiiib", -1, wait_ms, min_bytes, max_bytes, isolation)
        self.send(FETCH, 6, head + one_topic(topic, partitions))

    def fetched(self) -> list[Fetched]:
        answer, partitions = self.answer(), []
        answer.take("i")
        for _ in range(answer.partitions()):
            _, error, end, stable, start, aborted, size = answer.take("ihqqqii")
            assert aborted <= 0
            batches, fetched = MemoryRecords(answer.bytes(size)), Fetched(error, end, stable, start, [], None)
            while one := batches.next_batch():
                assert one.validate_crc()
                fetched.records += [(record.offset, record.value) for record in one if not one.is_control_batch]
                fetched.next_offset = one.next_offset
            partitions.append(fetched)
        return partitions

    def fetch(self, topic: str, offset: int, **options: int) -> Fetched:
        self.send_fetch(topic, [offset], **options)
        return self.fetched()[0]

    def raw_batches(self, topic: str, end: int) -> Iterator[memoryview]:
        """Fetches the batches of partition 0 before an offset, with a version that allows zstd, and decodes none."""
        offset = 0
        while offset < end:
            partitions = one_topic(topic, [struct.pack(">iiqqi", 0, -1, offset, -1, 1 << 20)])
            self.send(FETCH, 10, struct.pack(">iiiibii", -1, 500, 1, 50 << 20, 0, 0, -1) + partitions + bytes(4))
            data, layout = memoryview(self.answer().data), f">{24 + len(topic)}xh32x"
            assert struct.unpack_from(layout, data) == (0,)
            data = data[struct.calcsize(layout) :]
            while len(data) >= BATCH_HEAD.size:
                first, size, last_delta = BATCH_HEAD.unpack_from(data)
                # Apache Kafka cuts off the last batch.
                if 12 + size <= len(data):
                    offset = first + last_delta + 1
                    yield data[: 12 + size]
                data = data[12 + size :]

    def read_all(self, topic: str, offset: int = 0, **options: int) -> list[tuple[int, bytes]]:
        """Reads to the end. Every answer before it must get further."""
        records = []
        while True:
            fetched = self.fetch(topic, offset, **options)
            assert fetched.error == 0
            if offset == fetched.end:
                return records
            assert fetched.next_offset is not None and fetched.next_offset > offset
            records += [record for record in fetched.records if record[0] >= offset]
            offset = fetched.next_offset

    def list_offset(self, topic: str, time_ms: int) -> tuple[int, int, int]:
        """Returns the error code, the offset and the timestamp."""
        self.send(LIST_OFFSETS, 1, struct.pack(">i", -1) + one_topic(topic, [struct.pack(">iq", 0, time_ms)]))
        answer = self.answer()
        answer.partitions()
        _, error, timestamp, offset = answer.take("ihqq")
        return error, offset, timestamp

    def delete_records(self, topic: str, offset: int) -> tuple[int, int]:
        """Returns the error code and the log start."""
        self.send(DELETE_RECORDS, 1, one_topic(topic, [struct.pack(">iq", 0, offset)]) + struct.pack(">i", 30_000))
        answer = self.answer()
        answer.take("i")
        answer.partitions()
        _, start, error = answer.take("iqh")
        return error, start

    def end_of_epoch(self, topic: str, epoch: int) -> tuple[int, int, int]:
        """Returns the error code, the epoch and its end offset."""
        self.send(OFFSET_FOR_LEADER_EPOCH, 2, one_topic(topic, [struct.pack(">iii", 0, -1, epoch)]))
        answer = self.answer()
        answer.take("i")
        answer.partitions()
        error, _, epoch, end = answer.take("hiiq")
        return error, epoch, end

    def producer_id(self) -> int:
        self.send(INIT_PRODUCER_ID, 1, struct.pack(">hi", -1, 60_000))
        _, error, producer_id, epoch = self.answer().take("ihqh")
        assert (error, epoch) == (0, 0)
        return producer_id
