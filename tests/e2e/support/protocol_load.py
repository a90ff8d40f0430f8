"""Numbered messages through the usual client of each protocol, judged by the rules of the simulation's checker."""

import collections
import contextlib
import itertools
import logging
import queue
import subprocess
import threading
import time

import amqp_support
import confluent_kafka.admin
import paho.mqtt.client as paho
import pulsar
import rocketmq_support
from hulse import until
from kafka_support import result
from logins import ANONYMOUS, PORTS, Login
from long_runs import Deliveries

MESSAGES_PER_SECOND = 20
# The time after which an application gives a silent broker up.
KEEP_ALIVE_SECONDS = 5

# A stream counts its errors itself.
logging.getLogger("pika").setLevel(logging.CRITICAL)


def listeners(address: str) -> dict[str, str]:
    """The settings that open the usual ports of a broker that has a host to itself."""
    schemes = {"kafka": "PLAINTEXT"}
    return {f"{name}Listeners": f"{schemes.get(name, name)}://{address}:{port}" for name, port in PORTS.items()}


class Stream:
    """One topic with one publisher and one consumer. After an error, each connects to the next of `addresses`.

    A subclass has `publish`, which calls `send_all`, and `consume`, which sets `is_subscribed` and calls `received`.
    """

    def __init__(
        self, topic: str, addresses: list[str], login: Login = ANONYMOUS, rate: float = MESSAGES_PER_SECOND
    ) -> None:
        self.topic, self.addresses, self.login, self.rate = topic, addresses, login, rate
        self.sent, self.confirmed, self.seen, self.altered = 0, set(), [], []
        self.errors = collections.Counter()
        self.last_confirmed, self.longest_pause = time.monotonic(), 0.0
        self.last_received, self.longest_silence = time.monotonic(), 0.0
        self.is_subscribed, self.is_finishing, self.is_closed = (threading.Event() for _ in range(3))
        self.consumer = threading.Thread(target=self.repeat, args=(self.consume, self.is_closed), daemon=True)

    def start(self) -> None:
        self.consumer.start()
        assert self.is_subscribed.wait(120), self.errors
        self.publisher = threading.Thread(target=self.repeat, args=(self.publish, self.is_finishing), daemon=True)
        self.publisher.start()

    def repeat(self, work, is_over: threading.Event) -> None:
        addresses = itertools.cycle(self.addresses)
        while not is_over.wait(0.2):
            try:
                work(next(addresses))
            except Exception as error:
                self.errors[f"{work.__name__}: {error!r:.160}"] += 1

    def payload(self, number: int) -> bytes:
        return f"{number} of {self.topic};".encode() * (1 + number % 64)

    def send_all(self, send) -> None:
        """`send` returns when its message is confirmed. If it raises, the message may or may not be stored."""
        while not self.is_finishing.wait(1 / self.rate):
            self.sent += 1
            send(self.payload(self.sent))
            self.confirmed.add(self.sent)
            now = time.monotonic()
            self.last_confirmed, self.longest_pause = now, max(self.longest_pause, now - self.last_confirmed)

    def received(self, body: bytes) -> None:
        now = time.monotonic()
        self.last_received, self.longest_silence = now, max(self.longest_silence, now - self.last_received)
        number = body.partition(b" ")[0]
        if number.isdigit() and int(number) <= self.sent and body == self.payload(int(number)):
            self.seen.append(int(number))
        else:
            self.altered.append(body)

    def violations(self) -> list[str]:
        """Repeats are allowed, and so is any fate of a message that was not confirmed."""
        confirmed = self.confirmed.copy()
        judged = Deliveries.of(confirmed, [number for number in self.seen.copy() if number in confirmed])
        found = {"lost": judged.lost, "reordered": judged.reordered, "never sent": self.altered}
        return [f"{self.topic}: {len(each)} {what}, first {each[:5]}" for what, each in found.items() if each]

    def close(self) -> None:
        self.is_finishing.set()
        self.is_closed.set()
        # A thread that returns from a native client while the interpreter exits aborts the process.
        if self.consumer.is_alive():
            self.consumer.join(10)


class Pulsar(Stream):
    def client(self, url: str):
        return contextlib.closing(self.login.pulsar(url))

    def publish(self, url: str) -> None:
        with self.client(url) as client:
            self.send_all(client.create_producer(self.topic, send_timeout_millis=0).send)

    def consume(self, url: str) -> None:
        with self.client(url) as client:
            consumer = client.subscribe(self.topic, "s")
            self.is_subscribed.set()
            while not self.is_closed.is_set():
                with contextlib.suppress(pulsar.Timeout):
                    message = consumer.receive(500)
                    self.received(message.data())
                    consumer.acknowledge(message)


class Kafka(Stream):
    def __init__(
        self, topic: str, addresses: list[str], retention_minutes: int = 5, creator: Login = ANONYMOUS, **common
    ) -> None:
        super().__init__(topic, addresses, **common)
        self.creator = creator
        self.config = {"retention.ms": str(retention_minutes * 60_000)}
        self.outdated_clients: set[str] = set()

    def discover_brokers(self) -> None:
        """Waits until both clients know the broker at each address, so that neither needs to bootstrap again.

        librdkafka 2.16 no longer does that once its only broker has disconnected right after a Metadata response.
        """
        self.outdated_clients = {"producer", "consumer"}
        until(lambda: not self.outdated_clients, 120, "the clients to know all brokers")

    def refresh_metadata(self, name: str, client) -> None:
        if name in self.outdated_clients and len(client.list_topics(self.topic, 60).brokers) == len(self.addresses):
            self.outdated_clients.remove(name)

    def options(self, **more) -> dict:
        return self.login.kafka_options(self.addresses, socket_timeout_ms=KEEP_ALIVE_SECONDS * 1000, **more)

    def start(self) -> None:
        admin = confluent_kafka.admin.AdminClient(self.creator.kafka_options(self.addresses))
        result(admin.create_topics([confluent_kafka.admin.NewTopic(self.topic, 1, config=self.config)]))
        super().start()

    def publish(self, _address: str) -> None:
        producer, errors = confluent_kafka.Producer(self.options(enable_idempotence=True, linger_ms=0)), []

        def send(body: bytes) -> None:
            self.refresh_metadata("producer", producer)
            producer.produce(self.topic, body, on_delivery=lambda error, _: errors.append(error))
            while producer.flush(1):
                # The producer must not reach the servers of the next test, which have the same addresses.
                assert not self.is_closed.is_set()
            assert (error := errors.pop()) is None, error

        self.send_all(send)

    def consume(self, _address: str) -> None:
        options = self.options(group_id=self.topic, auto_offset_reset="earliest", session_timeout_ms=10_000)
        with contextlib.closing(confluent_kafka.Consumer(options)) as consumer:
            consumer.subscribe([self.topic])
            self.is_subscribed.set()
            while not self.is_closed.is_set():
                self.refresh_metadata("consumer", consumer)
                if (message := consumer.poll(0.5)) is not None and not message.error():
                    self.received(message.value())


class KafkaTransactions(Kafka):
    """Each message is a transaction. Every fifth follows an aborted one, which the group must never get."""

    def publish(self, _address: str) -> None:
        producer = confluent_kafka.Producer(self.options(transactional_id=self.topic, linger_ms=0))
        producer.init_transactions(60)

        def send(body: bytes) -> None:
            self.refresh_metadata("producer", producer)
            if self.sent % 5 == 0:
                producer.begin_transaction()
                producer.produce(self.topic, b"aborted")
                producer.flush()
                producer.abort_transaction(60)
            producer.begin_transaction()
            producer.produce(self.topic, body)
            producer.commit_transaction(60)

        self.send_all(send)


class Mqtt(Stream):
    @contextlib.contextmanager
    def client(self, address: str, name: str):
        client = self.login.mqtt(address, f"{self.topic}-{name}", KEEP_ALIVE_SECONDS)
        client.on_message = lambda _client, _data, message: self.received(message.payload)
        client.on_subscribe = lambda *_: self.is_subscribed.set()
        with contextlib.closing(client.socket()):
            self.serve(client, client.is_connected)
            yield client

    def serve(self, client: paho.Client, is_done) -> None:
        while not is_done():
            assert (code := client.loop(0.5)) == paho.MQTT_ERR_SUCCESS, code

    def publish(self, address: str) -> None:
        with self.client(address, "publisher") as client:
            self.send_all(lambda body: self.serve(client, client.publish(self.topic, body, 1).is_published))

    def consume(self, address: str) -> None:
        with self.client(address, "consumer") as client:
            # The session must keep the subscription.
            if not self.is_subscribed.is_set():
                client.subscribe(self.topic, 1)
            self.serve(client, self.is_closed.is_set)


class Amqp(Stream):
    def connection(self, address: str):
        return self.login.amqp(address, heartbeat=KEEP_ALIVE_SECONDS)

    def publish(self, address: str) -> None:
        with self.connection(address) as connection:
            channel = amqp_support.confirming(connection)
            self.send_all(lambda body: amqp_support.publish(channel, self.topic, body))

    def consume(self, address: str) -> None:
        with self.connection(address) as connection:
            channel = connection.channel()
            if not self.is_subscribed.is_set():
                channel.queue_declare(self.topic, durable=True)
                self.is_subscribed.set()
            # Without `exclusive`, the consumer of a broken connection could hold messages while later ones pass.
            for method, _, body in channel.consume(self.topic, exclusive=True, inactivity_timeout=0.5):
                if self.is_closed.is_set():
                    return
                if method:
                    self.received(body)
                    channel.basic_ack(method.delivery_tag)


class RocketMqWire(Stream):
    """Speaks the protocol itself, so it needs no Java. Each connection resumes at the offset of the group."""

    def publish(self, address: str) -> None:
        with contextlib.closing(self.login.rocketmq(address)) as client:
            self.send_all(lambda body: rocketmq_support.succeeded(client.send(self.topic, body)))

    def consume(self, address: str) -> None:
        with contextlib.closing(self.login.rocketmq(address)) as client:
            client.must(rocketmq_support.ROUTE, topic=self.topic)
            offset = client.committed(self.topic) or 0
            self.is_subscribed.set()
            while not self.is_closed.is_set():
                pulled = client.pull(self.topic, offset, wait_ms=500)
                offset = int(pulled.fields["nextBeginOffset"])
                for message in rocketmq_support.decode_messages(pulled.body):
                    self.received(message.body)
                if pulled.body:
                    client.commit(self.topic, offset)


class RocketMq(Stream):
    """RocketMQ's Java client."""

    def __init__(self, topic: str, addresses: list[str], folder, **common) -> None:
        super().__init__(topic, addresses, **common)
        servers = ";".join(f"{address}:{self.login.port('rocketmq')}" for address in addresses)
        java = rocketmq_support.java(folder, servers, "Pipe", self.login.trusted)
        command = [*java, servers, topic, *filter(None, [self.login.token])]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.outcomes = queue.Queue()

    def publish(self, _address: str) -> None:
        def send(body: bytes) -> None:
            self.process.stdin.write(body + b"\n")
            self.process.stdin.flush()
            assert (outcome := self.outcomes.get()) == b"SEND_OK", outcome

        self.send_all(send)

    def consume(self, _address: str) -> None:
        self.is_subscribed.set()
        for line in self.process.stdout:
            kind, _, rest = line.rstrip().partition(b" ")
            if kind == b"sent":
                self.outcomes.put(rest)
            elif kind == b"received":
                self.received(rest)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        super().close()


def wait_for_traffic(streams: list[Stream]) -> None:
    """Waits until every consumer has received a message that was sent after this call."""
    for stream, sent in [(stream, stream.sent) for stream in streams]:
        try:
            until(lambda s=stream, sent=sent: s.seen and s.seen[-1] > sent, 180, f"traffic on {stream.topic}")
        except AssertionError:
            print(f"{stream.topic}: sent {stream.sent}, received {stream.seen[-1:]}, errors {stream.errors}")
            raise


def finish(streams: list[Stream]) -> list[str]:
    """Stops the publishers, lets the consumers catch up, and returns the violations."""
    for stream in streams:
        stream.is_finishing.set()
        stream.publisher.join(120)
    with contextlib.suppress(AssertionError):
        until(lambda: all(stream.confirmed.issubset(stream.seen) for stream in streams), 60)
    return [line for stream in streams for line in stream.violations()]


@contextlib.contextmanager
def judged(streams: list[Stream]):
    """Runs the streams, and fails at the end unless every confirmed message has arrived in order."""
    with contextlib.ExitStack() as cleanup:
        for stream in streams:
            cleanup.callback(stream.close)
        for stream in streams:
            stream.start()
        wait_for_traffic(streams)
        yield streams
        wait_for_traffic(streams)
        assert not (found := finish(streams)), found
