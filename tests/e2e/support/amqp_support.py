"""What the tests of AMQP share: servers with an AMQP port, and the few things that every test does with pika."""

import contextlib
from collections.abc import Iterator
from typing import Any

import languages
import pika
import pytest
from harness import E2E
from hulse import free_port, until

# For hangs, not for speed.
SECONDS = 60


def listening(port: int | None = None) -> dict[str, str]:
    """The setting that opens an AMQP port."""
    return {"amqpListeners": f"amqp://127.0.0.1:{port or free_port()}"}


def port_of(server: Any) -> int:
    return int(server.settings["amqpListeners"].rsplit(":", 1)[1])


def connect(server: Any, password: str = "guest", user: str = "guest", **options: Any) -> Any:
    credentials = pika.PlainCredentials(user, password)
    parameters = pika.ConnectionParameters(
        "127.0.0.1", port_of(server), credentials=credentials, socket_timeout=SECONDS, stack_timeout=SECONDS, **options
    )
    return pika.BlockingConnection(parameters)


def confirming(connection: Any) -> Any:
    """A channel on which a publish returns when it is confirmed."""
    channel = connection.channel()
    channel.confirm_delivery()
    return channel


def publish(channel: Any, key: str, *bodies: bytes, exchange: str = "", **properties: Any) -> None:
    for body in bodies:
        channel.basic_publish(exchange, key, body, pika.BasicProperties(delivery_mode=2, **properties))


def ready(channel: Any, queue: str) -> int:
    return int(channel.queue_declare(queue, passive=True).method.message_count)


def drain(channel: Any, queue: str) -> list[bytes]:
    """Takes all messages that are ready."""
    bodies: list[bytes] = []
    while (body := channel.basic_get(queue, auto_ack=True)[2]) is not None:
        bodies.append(body)
    return bodies


def serve(channel: Any) -> None:
    """Handles what has arrived. pika reports here once more that another channel has been closed."""
    with contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
        channel.connection.process_data_events(0.01)


class Inbox:
    """A consumer that keeps the method, the properties and the body of each delivery."""

    def __init__(self, channel: Any, queue: str, **options: Any) -> None:
        self.channel = channel
        self.got: list[tuple[Any, Any, bytes]] = []
        self.tag = channel.basic_consume(queue, lambda _, *delivery: self.got.append(delivery), **options)

    def wait(self, count: int) -> list[bytes]:
        """Returns all bodies so far, once there are at least so many."""

        def has_arrived() -> bool:
            serve(self.channel)
            assert self.channel.is_open
            return len(self.got) >= count

        until(has_arrived, SECONDS, f"{count} deliveries", lambda: len(self.got))
        return [body for _, _, body in self.got]


@contextlib.contextmanager
def closed_with(code: int, kind: type[Exception] = pika.exceptions.ChannelClosedByBroker) -> Iterator[None]:
    with pytest.raises(kind) as raised:
        yield
    assert raised.value.args[0] == code, raised.value


def java(program: str) -> list[str]:
    """Fetches RabbitMQ's Java client, and returns the command that runs a program of `amqp_java` with it."""
    out = languages.BUILD / "amqp"
    if not (out / "complete").exists():
        command = ["mvn", "--quiet", "--batch-mode", f"-Dout={out}", "package"]
        languages.build(command, E2E / "amqp_java")
        (out / "complete").touch()
    return ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", f"{out / 'lib'}/*", str(E2E / "amqp_java" / program)]
