"""The client of `rolling_restart.py` with librdkafka: `steady_load.py SERVERS TOPIC CA_FILE TOKEN RATE`.

It sends numbers until its input ends, and reads and commits them in a group until it is killed. It prints the lines
`send NUMBER SECONDS`, `read NUMBER`, `commit 0 SECONDS`, `failed WHAT: WHY`, and `flushed` after the last send.
"""

import functools
import itertools
import os
import sys
import threading
import time
from typing import Any

import confluent_kafka


def say(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def report(what: str, number: int, began: float, error: object, *_: object) -> None:
    say(f"failed {what}: {error}" if error else f"{what} {number} {time.monotonic() - began}")


def produce(options: dict[str, Any], topic: str, rate: int) -> None:
    producer = confluent_kafka.Producer(options)
    reading = threading.Thread(target=sys.stdin.read)
    reading.start()
    for number in itertools.takewhile(lambda _: reading.is_alive(), itertools.count()):
        done = functools.partial(report, "send", number, time.monotonic())
        producer.produce(topic, str(number), str(number), on_delivery=done)
        time.sleep(1 / rate)
        producer.poll(0)
    producer.flush()
    say("flushed")


def consume(options: dict[str, Any], topic: str) -> None:
    consumer = confluent_kafka.Consumer(options | {"group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    while True:
        messages = consumer.consume(1000, 0.1)
        for message in messages:
            say(f"failed read: {message.error()}" if message.error() else f"read {int(message.value() or b'')}")
        if messages and not messages[-1].error():
            began = time.monotonic()
            try:
                report("commit", 0, began, consumer.commit(message=messages[-1], asynchronous=False)[0].error)
            except confluent_kafka.KafkaException as error:
                report("commit", 0, began, error)


def main() -> None:
    servers, topic, trusted, token, rate = sys.argv[1:]
    options = {
        "bootstrap.servers": servers,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": trusted,
        "sasl.mechanism": "PLAIN",
        "sasl.username": "public",
        "sasl.password": f"token:{token}",
    }
    threading.Thread(target=produce, args=(options, topic, int(rate))).start()
    consume(options, topic)


if __name__ == "__main__":
    main()
