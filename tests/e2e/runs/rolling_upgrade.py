"""Upgrades three bookies and three brokers one by one while clients of all five protocols publish, and checks that
every confirmed message is delivered afterwards. It prints the errors that the clients get at each step."""

import collections
import contextlib
import itertools
import os
import pathlib
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import amqp_support as amqp
import confluent_kafka.admin
import node_upgrade
import pulsar
import rocketmq_support as rocketmq
from harness import running_cluster
from hulse import BINARY, free_port, until
from kafka_support import client_options, result
from long_runs import Options
from mqtt_support import PUBACK, Wire, publish_packet

QUIET = pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)
SECONDS = 60

# The messages after which a sender connects anew, to a broker that is chosen at random.
PER_CONNECTION = 20


def start_broker(running: Any) -> Any:
    ports = {name: free_port() for name in ("kafka", "mqtt", "rocketmq")}
    schemes = {"kafka": "PLAINTEXT", "mqtt": "mqtt", "rocketmq": "rocketmq"}
    listeners = {f"{name}Listeners": f"{schemes[name]}://127.0.0.1:{port}" for name, port in ports.items()}
    retention = {"defaultRetentionTimeInMinutes": -1, "defaultRetentionSizeInMB": -1}
    broker = running.broker((2, 2, 2), **listeners, **amqp.listening(), **retention)
    broker.ports = ports
    broker.announce(".")
    return broker


def kafka_options(broker: Any, **options: Any) -> dict[str, Any]:
    return client_options(f"127.0.0.1:{broker.ports['kafka']}", **options)


def send_pulsar(broker: Any, bodies: Iterable[bytes]) -> Iterator[bytes]:
    """Like the other senders, this yields each message when it is confirmed, and raises at the first failure."""
    with contextlib.closing(pulsar.Client(broker.url, operation_timeout_seconds=5, logger=QUIET)) as client:
        producer = client.create_producer("pulsar", send_timeout_millis=5000)
        for body in bodies:
            producer.send(body)
            yield body


def send_kafka(broker: Any, bodies: Iterable[bytes]) -> Iterator[bytes]:
    producer = confluent_kafka.Producer(kafka_options(broker, message_timeout_ms=5000, linger_ms=0) | {"log_level": 0})
    errors: list[Any] = []
    for body in bodies:
        producer.produce("kafka", body, partition=0, on_delivery=lambda error, _: errors.append(error))
        producer.flush(SECONDS)
        if error := errors.pop():
            raise RuntimeError(error.name())
        yield body


def send_mqtt(broker: Any, bodies: Iterable[bytes]) -> Iterator[bytes]:
    with contextlib.closing(Wire(broker.ports["mqtt"])) as wire:
        wire.socket.settimeout(5)
        if code := wire.connect(f"sender-{random.randrange(16)}").code:
            raise RuntimeError(f"CONNACK {code:#x}")
        for body in bodies:
            wire.send(publish_packet("mqtt", body, 1))
            if code := (wire.expect(PUBACK) + b"\0")[2]:
                raise RuntimeError(f"PUBACK {code:#x}")
            yield body


def send_amqp(broker: Any, bodies: Iterable[bytes]) -> Iterator[bytes]:
    with amqp.connect(broker) as connection:
        channel = amqp.confirming(connection)
        for body in bodies:
            amqp.publish(channel, "amqp", body)
            yield body


def send_rocketmq(broker: Any, bodies: Iterable[bytes]) -> Iterator[bytes]:
    with contextlib.closing(rocketmq.Client(broker.ports["rocketmq"])) as client:
        for body in bodies:
            if (answer := client.send("rocketmq", body)).code:
                raise RuntimeError(f"code {answer.code}: {answer.remark}")
            yield body


SENDERS = {"Pulsar": send_pulsar, "Kafka": send_kafka, "MQTT": send_mqtt, "AMQP": send_amqp, "RocketMQ": send_rocketmq}


def subscribe(broker: Any) -> None:
    with contextlib.closing(pulsar.Client(broker.url, logger=QUIET)) as client:
        client.subscribe("pulsar", "s")
    admin = confluent_kafka.admin.AdminClient(kafka_options(broker))
    result(admin.create_topics([confluent_kafka.admin.NewTopic("kafka", 1)]))
    with contextlib.closing(Wire(broker.ports["mqtt"])) as wire:
        assert wire.resume("reader").subscribe("mqtt") == 1
    with amqp.connect(broker) as connection:
        connection.channel().queue_declare("amqp", durable=True)


def readers(broker: Any, cleanup: contextlib.ExitStack) -> dict[str, Callable[[], list[bytes]]]:
    """Returns for each protocol what reads some more messages. It fails if none arrives in time."""

    def closing(thing: Any) -> Any:
        return cleanup.enter_context(contextlib.closing(thing))

    consumer = closing(pulsar.Client(broker.url, logger=QUIET)).subscribe("pulsar", "s")
    kafka = closing(confluent_kafka.Consumer(kafka_options(broker, group_id="g")))
    kafka.assign([confluent_kafka.TopicPartition("kafka", 0, 0)])
    wire = closing(Wire(broker.ports["mqtt"])).resume("reader")
    channel = closing(amqp.connect(broker)).channel()
    puller, offsets = closing(rocketmq.Client(broker.ports["rocketmq"])), [0]

    def read_mqtt() -> list[bytes]:
        delivery = wire.delivery()
        wire.acknowledge(PUBACK, delivery.mid)
        return [delivery.payload]

    def read_rocketmq() -> list[bytes]:
        pulled = puller.receive("rocketmq", 1, offsets[0])
        offsets[0] += len(pulled)
        return [message.body for message in pulled]

    return {
        "Pulsar": lambda: [consumer.receive(SECONDS * 1000).data()],
        "Kafka": lambda: [kafka.poll(SECONDS).value()],
        "MQTT": read_mqtt,
        "AMQP": lambda: until(lambda: amqp.drain(channel, "amqp"), SECONDS, "a message"),
        "RocketMQ": read_rocketmq,
    }


def upgrade(running: Any, pause: float) -> dict[str, set[bytes]]:
    """Returns the confirmed messages of each protocol."""
    confirmed: dict[str, set[bytes]] = {name: set() for name in SENDERS}
    failures: list[str] = []
    is_done = threading.Event()

    def load(name: str) -> None:
        bodies = (b"%d" % number for number in itertools.count())
        while not is_done.wait(0.1):
            try:
                for body in SENDERS[name](random.choice(running.brokers), itertools.islice(bodies, PER_CONNECTION)):
                    confirmed[name].add(body)
                    is_done.wait(0.01)
            except Exception as error:
                failures.append(f"{name}: {error!r:.200}")

    def go_on(step: str) -> None:
        time.sleep(pause)
        print(f"{step}: confirmed", ", ".join(f"{name} {len(bodies)}" for name, bodies in confirmed.items()))
        for failure, count in sorted(collections.Counter(failures.pop() for _ in range(len(failures))).items()):
            print(f"    {count} x {failure}")
        sys.stdout.flush()

    threads = [threading.Thread(target=load, args=(name,)) for name in SENDERS]
    for thread in threads:
        thread.start()
    try:
        go_on("before")
        for kind, servers in (("bookie", running.bookies), ("broker", running.brokers)):
            for number, server in enumerate(servers, 1):
                server.stop()
                server.binary = BINARY
                server.start()
                go_on(f"{kind} {number}")
        go_on("after")
        counts = {name: len(bodies) for name, bodies in confirmed.items()}
        until(lambda: all(len(confirmed[name]) > count for name, count in counts.items()), SECONDS, "every protocol")
    finally:
        is_done.set()
        for thread in threads:
            thread.join()
    return confirmed


def main() -> None:
    parser = Options("soak rolling-upgrade", __doc__)
    parser.add("old", about="the `hulse` of the earlier release", metavar="PROGRAM")
    parser.add("--pause", 10.0, "seconds after each server")
    parser.add("--nodes", False, "three secured nodes on machines instead; needs root")
    options = parser.parse_args()
    if options.nodes:
        with tempfile.TemporaryDirectory() as folder:
            return node_upgrade.run(pathlib.Path(folder), options.old, options.pause)
    with tempfile.TemporaryDirectory() as data, running_cluster(pathlib.Path(data), 3, binary=options.old) as running:
        first, *_ = [start_broker(running) for _ in range(3)]
        subscribe(first)
        missing = upgrade(running, options.pause)
        with contextlib.ExitStack() as cleanup:
            for name, read in readers(first, cleanup).items():
                try:
                    while missing[name]:
                        missing[name].difference_update(read())
                except Exception as error:
                    print(f"{name}: {error!r}")
                print(f"{name}: {len(missing[name])} missing", flush=True)
    sys.exit(any(missing.values()))


if __name__ == "__main__":
    main()
