"""Official clients that publish and consume at a steady rate while brokers and bookies fail.

Each topic has one producer, and one Key_Shared consumer that acknowledges every message.
"""

import dataclasses
import functools
import json
import subprocess
import threading
import time
from typing import Any

import languages
import pulsar
from hulse import until

KEYS = 4


@dataclasses.dataclass
class Lap:
    """The publishes that were answered since the previous lap. Times are in seconds."""

    slowest: float
    p999: float
    # The Unix time of the last answer that took more than a second.
    resumed: float


@dataclasses.dataclass
class Verdict:
    sent: int
    # Publishes without a receipt.
    failed: int
    # Messages with a receipt that were never delivered.
    lost: int
    # Messages that were delivered before an earlier one with the same key.
    out_of_order: int
    # Messages that were delivered on a later connection than the receipt of their acknowledgement.
    redelivered: int

    def is_clean(self) -> bool:
        return self.sent > 0 and (self.failed, self.lost, self.out_of_order, self.redelivered) == (0, 0, 0, 0)


class PythonLoad:
    """The Python client has no acknowledgement receipts, so it cannot count redeliveries."""

    name = "Python"

    def __init__(self, url: str, prefix: str, topics: int, rate: int) -> None:
        self.client = pulsar.Client(url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        self.sent = [0] * topics
        self.answered = [0] * topics
        self.stored: set[tuple[int, int]] = set()
        self.seen: set[tuple[int, int]] = set()
        self.expected = [list(range(KEYS)) for _ in range(topics)]
        self.latencies: list[float] = []
        self.resumed, self.out_of_order = 0.0, 0
        self.consumers, self.producers = [], []
        for topic in range(topics):
            name, listener = f"{prefix}{topic}", functools.partial(self.received, topic)
            kind = pulsar.ConsumerType.KeyShared
            self.consumers.append(self.client.subscribe(name, "load", kind, message_listener=listener))
            self.producers.append(self.client.create_producer(name, send_timeout_millis=0, max_pending_messages=0))
        self.is_finishing = threading.Event()
        self.sender = threading.Thread(target=self.send, args=(rate,), daemon=True)
        self.sender.start()

    def send(self, rate: int) -> None:
        began, count = time.monotonic(), 0
        while not self.is_finishing.wait(max(0.0, began + count / rate - time.monotonic())):
            topic = count % len(self.producers)
            number = self.sent[topic]
            self.sent[topic] += 1
            done = functools.partial(self.published, topic, number, time.monotonic())
            self.producers[topic].send_async(b"%100d" % number, done, partition_key=f"key-{number % KEYS}")
            count += 1

    def published(self, topic: int, number: int, began: float, result: Any, _id: Any) -> None:
        took = time.monotonic() - began
        self.latencies.append(took)
        if took > 1:
            self.resumed = time.time()
        if result == pulsar.Result.Ok:
            self.stored.add((topic, number))
        self.answered[topic] += 1

    def received(self, topic: int, consumer: Any, message: Any) -> None:
        number, expected = int(message.data()), self.expected[topic]
        self.out_of_order += number > expected[number % KEYS]
        expected[number % KEYS] = max(expected[number % KEYS], number + KEYS)
        self.seen.add((topic, number))
        try:
            consumer.acknowledge(message)
        except pulsar.PulsarException:
            # The consumer is reconnecting, and gets the message again.
            pass

    def lap(self) -> Lap:
        """Waits until every topic has answered a publish that was sent after this call."""
        before = list(self.sent)
        until(lambda: all(now > then for now, then in zip(self.answered, before, strict=True)), 120, "receipts")
        latencies, self.latencies = self.latencies, []
        latencies.sort()
        return Lap(latencies[-1], latencies[len(latencies) * 999 // 1000], self.resumed)

    def finish(self) -> Verdict:
        self.is_finishing.set()
        self.sender.join()
        deadline = time.monotonic() + 120
        while (self.answered != self.sent or self.stored - self.seen) and time.monotonic() < deadline:
            time.sleep(0.05)
        sent = sum(self.sent)
        return Verdict(sent, sent - len(self.stored), len(self.stored - self.seen), self.out_of_order, 0)

    def close(self) -> None:
        self.is_finishing.set()
        self.sender.join()
        self.client.shutdown()


class JavaLoad:
    """Runs `SteadyLoad.java`."""

    name = "Java"

    def __init__(self, url: str, prefix: str, topics: int, rate: int, ack_group_ms: int) -> None:
        command = languages.jvm("java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=off", "hulse.e2e.SteadyLoad")
        command += [url, prefix, str(topics), str(rate), str(ack_group_ms)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(self, command: str) -> Any:
        assert self.process.stdin and self.process.stdout
        print(command, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def lap(self) -> Lap:
        return Lap(**self.ask("lap"))

    def finish(self) -> Verdict:
        return Verdict(**self.ask("finish"))

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
