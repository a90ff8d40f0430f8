"""Subscriptions, groups, sessions and queues of a `Reference` whose clients connect only for one step at a time."""

import contextlib
import itertools
import time
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import amqp_support as amqp
import confluent_kafka.admin
import kafka_support as kafka
import mqtt_support
import paho.mqtt.client as paho
import pulsar
import rocketmq_support as rocketmq
from hulse import until
from reference import OWNER, Reference

# For hangs, not for speed.
SECONDS = 120
DAY_MS = 24 * 3600 * 1000


class Backlog:
    """A subclass has these methods. Only the first declares anything, so the others fail if that is forgotten.

    | `create()` | creates the topic and what reads it, and writes no message |
    | `open()` | has the server load them, and neither writes nor acknowledges |
    | `send(bodies)` | returns when they are confirmed |
    | `receive(count)` | acknowledges and returns at least so many messages |
    """

    def __init__(self, reference: Reference, name: str) -> None:
        self.reference, self.login, self.name = reference, reference.login(), f"{type(self).__name__}-{name}"
        self.numbers, self.connections = itertools.count(), itertools.count(zlib.crc32(self.name.encode()))
        self.waiting: list[bytes] = []

    def address(self) -> str:
        """Each connection goes to another server."""
        return self.reference.addresses[next(self.connections) % len(self.reference.all)]

    def write(self) -> None:
        bodies = [f"{next(self.numbers)} of {self.name}".encode() for _ in range(3)]
        self.send(bodies)
        self.waiting += bodies

    def read(self) -> None:
        """Exactly what was written since the last call must arrive, so a lost acknowledgement fails too."""
        expected, self.waiting = self.waiting, []
        received = self.receive(len(expected))
        assert received == expected, f"received {[body[:80] for body in received]} instead of {expected}"


class PulsarSubscription(Backlog):
    def client(self) -> Any:
        return contextlib.closing(self.login.pulsar(self.reference.url, operation_timeout_seconds=SECONDS))

    def create(self) -> None:
        with self.client() as client:
            client.subscribe(self.name, "s")

    def open(self) -> None:
        with self.client() as client:
            client.create_producer(self.name)

    def send(self, bodies: list[bytes]) -> None:
        with self.client() as client:
            producer = client.create_producer(self.name)
            for body in bodies:
                producer.send(body)

    def receive(self, count: int) -> list[bytes]:
        with self.client() as client:
            consumer = client.subscribe(self.name, "s", initial_position=pulsar.InitialPosition.Latest)
            messages = [consumer.receive(SECONDS * 1000) for _ in range(count)]
            for message in messages:
                consumer.acknowledge(message)
            consumer.close()
            return [message.data() for message in messages]


class KafkaGroup(Backlog):
    def consumer(self) -> Any:
        group = {"group_id": self.name, "auto_offset_reset": "error", "enable_auto_commit": False}
        return contextlib.closing(confluent_kafka.Consumer(self.login.kafka_options([self.address()], **group)))

    def create(self) -> None:
        self.end = 0
        admin = confluent_kafka.admin.AdminClient(self.reference.login(OWNER).kafka_options([self.address()]))
        kafka.result(admin.create_topics([confluent_kafka.admin.NewTopic(self.name, 1)]))
        with self.consumer() as consumer:
            # This waits for the coordinator, which a commit does not.
            consumer.committed([confluent_kafka.TopicPartition(self.name, 0)], SECONDS)
            consumer.commit(offsets=[confluent_kafka.TopicPartition(self.name, 0, 0)], asynchronous=False)

    def open(self) -> None:
        with self.consumer() as consumer:
            (partition,) = consumer.committed([confluent_kafka.TopicPartition(self.name, 0)], SECONDS)
            found = (partition.offset, consumer.get_watermark_offsets(partition, SECONDS))
            assert found == (self.end - len(self.waiting), (0, self.end)), found

    def send(self, bodies: list[bytes]) -> None:
        producer = confluent_kafka.Producer(self.login.kafka_options([self.address()], enable_idempotence=True))
        offsets = kafka.produce(producer, self.name, bodies)
        assert offsets == list(range(self.end, self.end + len(bodies))), offsets
        self.end += len(bodies)

    def receive(self, count: int) -> list[bytes]:
        with self.consumer() as consumer:
            consumer.subscribe([self.name])
            messages = kafka.consume(consumer, count)
            consumer.commit(asynchronous=False)
            return [message.value() for message in messages]


class MqttSession(Backlog):
    PREFIX = ""

    @contextlib.contextmanager
    def client(self, client_id: str) -> Iterator[paho.Client]:
        client = self.login.mqtt(self.address(), client_id, manual_ack=True)
        self.messages: list[paho.MQTTMessage] = []
        self.answers: list[Any] = []
        client.on_message = lambda _client, _data, message: self.messages.append(message)
        client.on_connect = lambda _client, _data, flags, *_: self.answers.append(flags.session_present)
        client.on_subscribe = client.on_unsubscribe = lambda _client, _data, _id, codes, _: self.answers.append(codes)
        try:
            self.was_present = self.answer(client)
            yield client
        finally:
            client.disconnect()

    def serve(self, client: paho.Client, is_done: Callable[[], Any]) -> None:
        deadline = time.monotonic() + SECONDS
        while not is_done():
            assert (code := client.loop(0.5)) == paho.MQTT_ERR_SUCCESS, code
            assert time.monotonic() < deadline, f"only {len(self.messages)} messages have arrived"

    def answer(self, client: paho.Client) -> Any:
        self.serve(client, lambda: self.answers)
        return self.answers.pop()

    def create(self) -> None:
        with self.client(self.name) as client:
            client.subscribe(self.PREFIX + self.name, 1)
            assert self.answer(client) == [1]

    def open(self) -> None:
        with self.client(self.name):
            assert self.was_present

    def send(self, bodies: list[bytes]) -> None:
        with self.client(f"{self.name}-publisher") as client:
            for body in bodies:
                self.serve(client, client.publish(self.PREFIX + self.name, body, 1).is_published)

    def receive(self, count: int) -> list[bytes]:
        with self.client(self.name) as client:
            assert self.was_present
            self.serve(client, lambda: len(self.messages) >= count)
            for message in self.messages:
                client.ack(message.mid, message.qos)
            # The answer shows that the server has read the acknowledgements.
            client.unsubscribe("unused")
            self.answer(client)
            return [message.payload for message in self.messages]


class RoutedSession(MqttSession):
    """A mapping rule puts the messages of all these sessions into one topic."""

    PREFIX = "fleet/"


class Queue(Backlog):
    """A classic queue behind a binding, with a TTL that does not end."""

    ARGUMENTS: dict[str, Any] = {"x-message-ttl": DAY_MS}

    @contextlib.contextmanager
    def channel(self) -> Iterator[Any]:
        with self.login.amqp(self.address(), socket_timeout=SECONDS, stack_timeout=SECONDS) as connection:
            yield amqp.confirming(connection)

    def create(self) -> None:
        with self.channel() as channel:
            channel.queue_declare(self.name, durable=True, arguments=self.ARGUMENTS)
            channel.queue_bind(self.name, "amq.direct")

    def open(self) -> None:
        with self.channel() as channel:
            until(lambda: amqp.ready(channel, self.name) == len(self.waiting), SECONDS, "the length of the queue")

    def send(self, bodies: list[bytes]) -> None:
        with self.channel() as channel:
            amqp.publish(channel, self.name, *bodies, exchange="amq.direct")

    def receive(self, count: int) -> list[bytes]:
        with self.channel() as channel:
            bodies = amqp.Inbox(channel, self.name).wait(count)
            channel.basic_ack(len(bodies), multiple=True)
            return bodies


class QuorumQueue(Queue):
    ARGUMENTS = {"x-queue-type": "quorum", "x-max-length": 100}


class DeadLetters(Queue):
    """Its messages come from a second queue, to which a policy gives a short TTL and a dead letter exchange."""

    ARGUMENTS = {}

    def create(self) -> None:
        super().create()
        definition = {"message-ttl": 500, "dead-letter-exchange": "amq.direct", "dead-letter-routing-key": self.name}
        policy = {"pattern": f"^{self.name}-source$", "apply-to": "queues", "definition": definition}
        self.reference.request("PUT", f"/api/policies/%2F/{self.name}", policy)
        with self.channel() as channel:
            channel.queue_declare(f"{self.name}-source", durable=True)

    def send(self, bodies: list[bytes]) -> None:
        with self.channel() as channel:
            amqp.publish(channel, f"{self.name}-source", *bodies)

    def write(self) -> None:
        super().write()
        # If the source moved at the moment of an expiry, that dead letter could be stored twice.
        self.open()


class ThinnedQueue(Queue):
    """Its jobs stay unacknowledged while so many others are done that their ledger is thinned."""

    ARGUMENTS = {}
    OTHER_JOB = bytes(256 << 10)

    def send(self, bodies: list[bytes]) -> None:
        super().send(bodies)
        ledger = max(self.ledger_sizes())
        with self.channel() as channel:
            inbox = amqp.Inbox(channel, self.name)
            held = len(self.waiting) + len(bodies)
            # A queue's ledger is closed at 4 MiB.
            for tag in range(held + 1, held + 25):
                amqp.publish(channel, self.name, self.OTHER_JOB)
                inbox.wait(tag)
                channel.basic_ack(tag)

            def is_thinned() -> bool:
                channel.connection.sleep(1)
                sizes = self.ledger_sizes()
                return ledger != max(sizes) and sizes[ledger] < len(self.OTHER_JOB)

            until(is_thinned, 300, "the ledger to be thinned")

    def ledger_sizes(self) -> dict[int, int]:
        stats = self.reference.request("GET", f"/admin/v2/persistent/public/default/{self.name}/internalStats")
        return {ledger["ledgerId"]: ledger["size"] for ledger in stats["ledgers"]}


class RocketMqGroup(Backlog):
    def client(self) -> Any:
        return contextlib.closing(self.login.rocketmq(self.address()))

    def create(self) -> None:
        with contextlib.closing(self.reference.login(OWNER).rocketmq(self.address())) as owner:
            owner.must(rocketmq.CREATE_TOPIC, topic=self.name, readQueueNums=1, writeQueueNums=1)
        with self.client() as client:
            client.commit(self.name, 0)

    def open(self) -> None:
        with self.client() as client:
            assert client.committed(self.name) == client.end_of(self.name) - len(self.waiting)

    def send(self, bodies: list[bytes]) -> None:
        with self.client() as client:
            for body in bodies:
                rocketmq.succeeded(client.send(self.name, body))

    def receive(self, count: int) -> list[bytes]:
        with self.client() as client:
            assert (offset := client.committed(self.name)) is not None
            messages = client.receive(self.name, count, offset)
            client.commit(self.name, messages[-1].offset + 1)
            return [message.body for message in messages]


# `ThinnedQueue` is not among them, because a write to it takes many seconds.
KINDS = [PulsarSubscription, KafkaGroup, MqttSession, RoutedSession, Queue, QuorumQueue, DeadLetters, RocketMqGroup]


def prepare(reference: Reference) -> None:
    """Sets up what the backlogs share."""
    mqtt_support.change_rule(reference.all[0], f"{RoutedSession.PREFIX}#", "fleet")
