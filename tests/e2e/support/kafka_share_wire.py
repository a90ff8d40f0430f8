"""A share session written by hand. Unlike Kafka's clients, it never fetches ahead."""

import struct

from confluent_kafka import TopicCollection
from hulse import until
from kafka.record.memory_records import MemoryRecords
from kafka_records_wire import Answer, Wire
from kafka_support import SECONDS, KafkaServer, result

SHARE_FETCH, ACCEPT = 78, 1


def compact_bytes(answer: Answer) -> bytes:
    length, shift, byte = 0, 0, 0x80
    while byte & 0x80:
        (byte,) = answer.take("B")
        length, shift = length | (byte & 0x7F) << shift, shift + 7
    return answer.bytes(max(length - 1, 0))


class ShareSession:
    """Reads partition 0 of a topic."""

    def __init__(self, server: KafkaServer, group: str, topic: str) -> None:
        admin = server.admin()
        uuid = result(admin.describe_topics(TopicCollection([topic]))).topic_id
        self.topic_id = struct.pack(">qq", uuid.get_most_significant_bits(), uuid.get_least_significant_bits())
        self.wire, self.group, self.epoch = Wire(server.kafka_port), group, 0

    def poll(self, max_records: int = 500) -> list[tuple[int, bytes, int]]:
        """Waits for records, and returns the offset, the value and the delivery count of each."""
        return list(until(lambda: self.fetch(max_records, [])[1], SECONDS, "records"))

    def accept(self, *offsets: int) -> int:
        """Returns the error code."""
        return self.fetch(0, [struct.pack(">qqBbx", one, one, 2, ACCEPT) for one in offsets])[0]

    def fetch(self, max_records: int, acknowledgements: list[bytes]) -> tuple[int, list[tuple[int, bytes, int]]]:
        names = b"".join(bytes([len(name) + 1]) + name.encode() for name in (self.group, "wire"))
        limits = struct.pack(">6i", self.epoch, 500, 1, 1 << 20, max_records, max_records)
        partition = struct.pack(">B16sBiB", 2, self.topic_id, 2, 0, len(acknowledgements) + 1)
        self.wire.send(SHARE_FETCH, 1, b"\0" + names + limits + partition + b"".join(acknowledgements) + b"\0\0\1\0")
        self.epoch += 1
        answer = self.wire.answer()
        error, topics = answer.take("5xh5xB")
        assert error == 0
        if topics == 1:
            return 0, []
        error, acknowledge_error = answer.take("21xhxh")
        assert error == 0
        compact_bytes(answer)
        answer.take("9x")
        batches = iter(MemoryRecords(compact_bytes(answer)).next_batch, None)
        acquired = [answer.take("qqhx") for _ in range(answer.take("B")[0] - 1)]
        counts = {offset: count for first, last, count in acquired for offset in range(first, last + 1)}
        records = [record for batch in batches for record in batch if record.offset in counts]
        return acknowledge_error, [(one.offset, one.value, counts[one.offset]) for one in records]
