"""Starts servers with a Kafka port, and drives them with librdkafka. Test modules import the fixture `kafka`."""

import pathlib
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import confluent_kafka
import confluent_kafka.admin
import pytest
from hulse import Server, free_port

# For hangs, not for speed.
SECONDS = 60


class KafkaServer(Server):
    """One `hulse standalone` with a Kafka port. Options of clients are librdkafka's, with `_` for `.`."""

    def __init__(
        self,
        folder: pathlib.Path,
        *arguments: str,
        settings: dict[str, Any] | None = None,
        protocol: str = "PLAINTEXT",
        headers: dict[str, str] | None = None,
    ) -> None:
        self.kafka_port = free_port()
        self.bootstrap = f"127.0.0.1:{self.kafka_port}"
        own = {"kafkaListeners": f"{protocol}://{self.bootstrap}"}
        super().__init__(folder, *arguments, settings=own | (settings or {}), headers=headers)

    def options(self, **options: Any) -> dict[str, Any]:
        return client_options(self.bootstrap, **options)

    def admin(self, **options: Any) -> Any:
        return confluent_kafka.admin.AdminClient(self.options(**options))

    def producer(self, **options: Any) -> Any:
        return confluent_kafka.Producer(self.options(**options))

    def consumer(self, group: str, **options: Any) -> Any:
        return confluent_kafka.Consumer(self.options(**{"group_id": group, "auto_offset_reset": "earliest"} | options))

    def create_topic(
        self, name: str, partitions: int = 1, config: dict[str, str] | None = None, **options: Any
    ) -> None:
        admin = self.admin(**options)
        result(admin.create_topics([confluent_kafka.admin.NewTopic(name, partitions, config=config or {})]))


def client_options(bootstrap: str, **options: Any) -> dict[str, Any]:
    named = {name if name.endswith("_cb") else name.replace("_", "."): value for name, value in options.items()}
    return {"bootstrap.servers": bootstrap, "log_level": 2} | named


@pytest.fixture
def kafka(tmp_path: pathlib.Path) -> Iterator[Callable[..., KafkaServer]]:
    """Starts servers with settings of their own: `kafka(key=value)`. Afterwards their logs are scanned."""
    started: list[KafkaServer] = []

    def start(
        *arguments: str, protocol: str = "PLAINTEXT", headers: dict[str, str] | None = None, **settings: Any
    ) -> KafkaServer:
        server = KafkaServer(
            tmp_path / f"kafka{len(started)}", *arguments, settings=settings, protocol=protocol, headers=headers
        )
        started.append(server)
        server.start()
        return server

    yield start
    for server in started:
        server.stop()
        assert server.unannounced() == [], server.unannounced()


def result(futures: dict[Any, Any]) -> Any:
    """The result of an admin request about one thing."""
    (future,) = futures.values()
    return future.result(SECONDS)


def error_code(futures: dict[Any, Any]) -> int:
    """The error code of an admin request about one thing; 0 if it succeeds."""
    try:
        result(futures)
    except confluent_kafka.KafkaException as error:
        return int(error.args[0].code())
    return 0


def produce(producer: Any, topic: str, values: Iterable[bytes | None], **fields: Any) -> list[int]:
    """Sends the values, and returns their offsets in the order of their receipts."""
    receipts: list[tuple[Any, int]] = []
    for value in values:
        producer.produce(
            topic, value, on_delivery=lambda error, message: receipts.append((error, message.offset())), **fields
        )
    assert producer.flush(SECONDS) == 0, "messages were not delivered"
    assert [error for error, _ in receipts if error] == []
    return [offset for _, offset in receipts]


def consume(consumer: Any, count: int) -> list[Any]:
    """Polls until so many messages have come."""
    messages: list[Any] = []
    deadline = time.monotonic() + SECONDS
    while len(messages) < count:
        assert time.monotonic() < deadline, f"only {len(messages)} of {count} messages came"
        if (message := consumer.poll(0.1)) is not None:
            assert message.error() is None, message.error()
            messages.append(message)
    return messages
