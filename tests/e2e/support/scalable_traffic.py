"""Numbered messages with keys on a scalable topic, changes of its layout, and the judge of what consumers get."""

import contextlib
import random
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

import pulsar
from hulse import Server, until

SCALABLE = "/admin/v2/scalable/public/default"
KEYS = 100


def status_of(server: Server, method: str, url: str) -> int:
    """Follows redirects to the controller, which `urllib` does only for GET."""
    try:
        with urllib.request.urlopen(
            urllib.request.Request(url, method=method, headers=server.headers), timeout=120
        ) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return status_of(server, method, error.headers["Location"]) if error.code == 307 else error.code


def create(server: Server, topic: str, *subscriptions: str, segments: int = 1) -> None:
    for path in (f"?numInitialSegments={segments}", *(f"/subscriptions/{name}" for name in subscriptions)):
        status = status_of(server, "PUT", f"{server.web}{SCALABLE}/{topic}{path}")
        assert status == 204, (path, status)


def active(server: Server, topic: str) -> list[int]:
    """The ids of the active segments, in the order of their ranges."""
    segments = sorted(server.get(f"{SCALABLE}/{topic}")["segments"].values(), key=lambda one: one["hashRange"]["start"])
    return [one["segmentId"] for one in segments if one["state"] == "ACTIVE"]


def change(server: Server, topic: str, *segments: int) -> None:
    """Splits one segment or merges two. It is repeated while a broker that takes part is away."""
    path = f"{SCALABLE}/{topic}/{'split' if len(segments) == 1 else 'merge'}/{'/'.join(map(str, segments))}"

    def is_done() -> bool:
        with contextlib.suppress(OSError):
            return status_of(server, "POST", server.web + path) == 204 or segments[0] not in active(server, topic)
        return False

    until(is_done, seconds=120, what=path)


def change_at_random(server: Server, topic: str, dice: random.Random) -> None:
    ids = active(server, topic)
    count = 1 if len(ids) <= dice.randint(1, 5) else 2
    first = dice.randrange(len(ids) - count + 1)
    change(server, topic, *ids[first : first + count])


class Order:
    """What the consumers of one subscription have got. Message `n` has the key `n % KEYS`."""

    def __init__(self) -> None:
        self.expected = list(range(KEYS))
        self.count = self.repeated = 0
        self.early: list[int] = []
        self.lock = threading.Lock()

    def got(self, number: int) -> None:
        with self.lock:
            expected = self.expected[number % KEYS]
            if number < expected:
                self.repeated += 1
            elif number > expected:
                self.early.append(number)
            else:
                self.expected[number % KEYS] += KEYS
                self.count += 1

    def wait_for(self, count: int, seconds: float = 180) -> None:
        until(lambda: self.count >= count or self.early, seconds, f"{count} messages", progress=lambda: self.count)
        assert not self.early, f"{self.early[:5]} came before earlier messages of their keys"


@contextlib.contextmanager
def consuming(client: Any, topic: str, subscription: str, consumers: int = 2) -> Iterator[Order]:
    order, stop = Order(), threading.Event()

    def run(consumer: Any) -> None:
        while not stop.is_set():
            with contextlib.suppress(pulsar.Timeout):
                message = consumer.receive(100)
                order.got(int(message.data()))
                # It fails while the consumer reconnects, and the message then comes again.
                with contextlib.suppress(pulsar.PulsarException):
                    consumer.acknowledge(message)
        consumer.close()

    opened = [client.subscribe(topic, subscription, pulsar.ConsumerType.KeyShared) for _ in range(consumers)]
    threads = [threading.Thread(target=run, args=(one,), daemon=True) for one in opened]
    for thread in threads:
        thread.start()
    try:
        yield order
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def producer_of(client: Any, topic: str, **options: Any) -> Any:
    defaults = {"batching_enabled": True, "block_if_queue_full": True, "max_pending_messages": 5000}
    return client.create_producer(topic, send_timeout_millis=0, **(defaults | options))


def send(producer: Any, numbers: range) -> None:
    for number in numbers:
        producer.send_async(b"%d" % number, None, partition_key=f"k{number % KEYS}")
