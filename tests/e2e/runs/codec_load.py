"""The client of `kafka_codecs.py` with librdkafka. Those for Go and Java have the same input and output.

The argument is a file with one value in each line. Each load takes three lines of input, and answers each:

1. `SERVER TOPIC CODEC COUNT RATE GROUPS LINGER_MS`: it sends one record, and prints `ready` when each group has it.
2. `go`: it sends COUNT records, at full speed if RATE is 0. It prints the median of the nanoseconds until a group had
   a record, or 0 without groups.
3. `close`: it closes its clients, and prints `closed`.
"""

import pathlib
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from confluent_kafka import Consumer, Producer

SECONDS = 120


def follow(consumer: Any, sent: list[int]) -> list[int]:
    delays: list[int] = []
    while len(delays) < len(sent) - 1:
        records = [consumer.poll(SECONDS), *consumer.consume(1000, 0)]
        now = time.monotonic_ns()
        delays += [now - sent[record.offset()] for record in records]
    return delays


def load(line: str, values: list[bytes]) -> None:
    server, topic, codec, *numbers = line.split()
    count, rate, groups, linger_ms = map(int, numbers)
    common: dict[str, Any] = {"bootstrap.servers": server, "log_level": 2}
    batching = {"compression.type": codec, "batch.size": 64 << 10, "linger.ms": linger_ms}
    reports = {"delivery.report.only.error": True, "on_delivery": lambda error, _: sys.exit(str(error))}
    producer = Producer(common | batching | reports | {"queue.buffering.max.messages": 0})
    producer.produce(topic, values[0])
    assert producer.flush(SECONDS) == 0
    common["auto.offset.reset"] = "earliest"
    consumers: list[Any] = [Consumer(common | {"group.id": f"{topic}-{group}"}) for group in range(groups)]
    for consumer in consumers:
        consumer.subscribe([topic])
    sent = [0] * (count + 1)
    with ThreadPoolExecutor(max(groups, 1)) as threads:
        assert all(threads.map(lambda consumer: consumer.poll(SECONDS).offset() == 0, consumers))
        followers = [threads.submit(follow, consumer, sent) for consumer in consumers]
        input("ready\n")
        began = time.monotonic()
        for offset in range(1, count + 1):
            if rate and offset % (rate // 1000) == 0:
                time.sleep(max(began + offset / rate - time.monotonic(), 0))
            sent[offset] = time.monotonic_ns()
            producer.produce(topic, values[offset % len(values)])
        assert producer.flush(SECONDS) == 0
        input(f"{statistics.median([delay for one in followers for delay in one.result()] or [0])}\n")
        list(threads.map(lambda consumer: consumer.close(), consumers))


if __name__ == "__main__":
    VALUES = pathlib.Path(sys.argv[1]).read_bytes().split()
    for LINE in sys.stdin:
        load(LINE, VALUES)
        print("closed", flush=True)
