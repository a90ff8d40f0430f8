"""A share session written by hand. Unlike Kafka's clients, it never fetches ahead."""

import struct

from confluent_kafka import TopicCollection
from hulse import until
from kafka.record.memory_records import MemoryRecords
from kafka_records_wire import Answer, Wire
from kafka_support import SECONDS, KafkaServer, result

SHARE_FETCH, ACCEPT, RELEASE, RENEW = 78, 1, 2, 4


def compact_bytes(answer: Answer) -> bytes:
    length, shift, byte = 0, 0, 0x80
    while byte & 0x80:
        (byte,) = answer.take("B")
        length, shift = length | (byte & 0x7F) << shift, shift + 7
    return answer.bytes(max(length - 1, 0))


class ShareSession:
    """Reads partition 0 of a topic. With `record_limit`, it uses that acquire mode and version 2 of ShareFetch."""

    def __init__(self, server: KafkaServer, group: str, topic: str, record_limit: bool = False) -> None:
        admin = server.admin()
        uuid = result(admin.describe_topics(TopicCollection([topic]))).topic_id
        self.topic_id = struct.pack(">qq", uuid.get_most_significant_bits(), uuid.get_least_significant_bits())
        self.wire, self.group, self.epoch = Wire(server.kafka_port), group, 0
        self.record_limit = record_limit

    def poll(self, max_records: int = 500) -> list[tuple[int, bytes, int]]:
        """Waits for records, and returns the offset, the value and the delivery count of each."""
        return list(until(lambda: self.fetch(max_records, [])[1], SECONDS, "records"))

    def accept(self, *offsets: int) -> int:
        """Returns the error code."""
        return self.fetch(0, [struct.pack(">qqBbx", one, one, 2, ACCEPT) for one in offsets])[0]

    def release(self, first: int, last: int) -> int:
        """Returns the error code."""
        return self.fetch(0, [struct.pack(">qqBbx", first, last, 2, RELEASE)])[0]

    def renew(self, offset: int) -> int:
        """Returns the error code."""
        return self.fetch(0, [struct.pack(">qqBbx", offset, offset, 2, RENEW)], renews=True)[0]

    def fetch(
        self, max_records: int, acknowledgements: list[bytes], renews: bool = False
    ) -> tuple[int, list[tuple[int, bytes, int]]]:
        names = b"".join(bytes([len(name) + 1]) + name.encode() for name in (self.group, "wire"))
        wait_ms, min_bytes, max_bytes = (0, 0, 0) if renews else (500, 1, 1 << 20)
        limits = struct.pack(">6i", self.epoch, wait_ms, min_bytes, max_bytes, max_records, max_records)
        version, added = (2, bytes([1, renews])) if self.record_limit else (1, b"")
        partition = struct.pack(">B16sBiB", 2, self.topic_id, 2, 0, len(acknowledgements) + 1)
        body = b"\0" + names + limits + added + partition + b"".join(acknowledgements) + b"\0\0\1\0"
        self.wire.send(SHARE_FETCH, version, body)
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
