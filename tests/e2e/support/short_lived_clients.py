"""Clients of all five protocols that connect, subscribe, publish one message, wait for it and leave, again and again.

Faults then meet them at every step of opening and closing. A visit may fail with an error. It has no timeout of its
own, so one that the server never answers stays, and is found after the last fault.
"""

import collections
import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator

import amqp_support
import confluent_kafka
import paho.mqtt.client as paho
import pulsar
import rocketmq_support
from logins import ANONYMOUS, PORTS
from protocol_load import KEEP_ALIVE_SECONDS

PAUSE_SECONDS = 0.5
TOPIC = "short-lived"

# A visit gets an address, the client's name and the body of its message.
Visit = Callable[[str, str, bytes], None]


def visit_pulsar(url: str, name: str, body: bytes) -> None:
    with contextlib.closing(ANONYMOUS.pulsar(url)) as client:
        consumer = client.subscribe(f"{TOPIC}-pulsar", name, consumer_type=pulsar.ConsumerType.Shared)
        client.create_producer(f"{TOPIC}-pulsar", send_timeout_millis=0).send(body)
        while True:
            message = consumer.receive()
            consumer.acknowledge(message)
            if message.data() == body:
                return


def visit_kafka(address: str, name: str, body: bytes) -> None:
    options = ANONYMOUS.kafka_options([address], socket_timeout_ms=KEEP_ALIVE_SECONDS * 1000)
    producer = confluent_kafka.Producer(options | {"linger.ms": 0, "message.timeout.ms": 30_000})
    stored = []
    producer.produce(f"{TOPIC}-kafka", body, partition=0, on_delivery=lambda *outcome: stored.append(outcome))
    producer.flush()
    error, sent = stored[0]
    assert error is None, error
    with contextlib.closing(confluent_kafka.Consumer(options | {"group.id": name})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(f"{TOPIC}-kafka", 0, sent.offset())])
        message = consumer.poll()
        assert message and message.value() == body, message and message.error()


def visit_mqtt(address: str, name: str, body: bytes) -> None:
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, reconnect_on_failure=False)
    codes, bodies = [], []
    client.on_subscribe = lambda _client, _data, _id, reasons, _properties: codes.extend(reasons)
    client.on_message = lambda _client, _data, message: bodies.append(message.payload)

    def serve_until(is_done: Callable[[], object]) -> None:
        while not is_done():
            assert (code := client.loop(0.5)) == paho.MQTT_ERR_SUCCESS, code

    client.connect(address, PORTS["mqtt"], KEEP_ALIVE_SECONDS)
    with contextlib.closing(client.socket()):
        serve_until(client.is_connected)
        client.subscribe(f"{TOPIC}-mqtt", 1)
        serve_until(lambda: codes)
        assert not codes[0].is_failure, codes
        serve_until(client.publish(f"{TOPIC}-mqtt", body, 1).is_published)
        serve_until(lambda: body in bodies)


def visit_amqp(address: str, name: str, body: bytes) -> None:
    with ANONYMOUS.amqp(address, heartbeat=KEEP_ALIVE_SECONDS) as connection:
        channel = amqp_support.confirming(connection)
        channel.queue_declare(name, durable=True)
        amqp_support.publish(channel, name, body)
        for method, _, received in channel.consume(name):
            channel.basic_ack(method.delivery_tag)
            if received == body:
                return


def visit_rocketmq(address: str, _name: str, body: bytes) -> None:
    topic = f"{TOPIC}-rocketmq"
    with contextlib.closing(ANONYMOUS.rocketmq(address)) as client:
        client.must(rocketmq_support.ROUTE, topic=topic)
        offset = int(rocketmq_support.succeeded(client.send(topic, body)).fields["queueOffset"])
        while not (pulled := client.pull(topic, offset, wait_ms=500)).body:
            assert pulled.code == rocketmq_support.NOT_FOUND, pulled


class ShortLivedClient(threading.Thread):
    """Visits one address after another, until `is_over` is set."""

    def __init__(self, name: str, visit: Visit, addresses: list[str], is_over: threading.Event) -> None:
        super().__init__(name=name, daemon=True)
        self.visit, self.addresses, self.is_over = visit, addresses, is_over
        self.successes, self.last_success = 0, 0.0
        self.errors: collections.Counter[str] = collections.Counter()

    def run(self) -> None:
        for number, address in enumerate(itertools.cycle(self.addresses)):
            if self.is_over.wait(PAUSE_SECONDS):
                return
            try:
                self.visit(address, self.name, f"{self.name} {number}".encode())
            except Exception as error:
                self.errors[f"{error!r:.160}"] += 1
            else:
                self.successes += 1
                self.last_success = time.monotonic()


@contextlib.contextmanager
def short_lived_clients(count: int, urls: list[str], addresses: list[str]) -> Iterator[list[ShortLivedClient]]:
    """Runs `count` clients of each protocol."""
    is_over = threading.Event()
    visits = {"pulsar": visit_pulsar, "kafka": visit_kafka, "mqtt": visit_mqtt, "amqp": visit_amqp}
    clients = [
        ShortLivedClient(f"{TOPIC}-{protocol}-{number}", visit, urls if protocol == "pulsar" else addresses, is_over)
        for protocol, visit in (visits | {"rocketmq": visit_rocketmq}).items()
        for number in range(count)
    ]
    for client in clients:
        client.start()
    try:
        yield clients
    finally:
        is_over.set()
        deadline = time.monotonic() + 10
        for client in clients:
            client.join(max(0, deadline - time.monotonic()))


def stuck_clients(clients: list[ShortLivedClient], seconds: float = 60) -> list[str]:
    """Describes the clients that do not finish a visit within this time from now."""
    began = time.monotonic()
    while (stuck := [each for each in clients if each.last_success < began]) and time.monotonic() < began + seconds:
        time.sleep(0.5)
    return [f"{each.name} is stuck after {each.successes} visits and the errors {dict(each.errors)}" for each in stuck]
