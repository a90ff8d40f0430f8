"""Upgrades three brokers one by one while clients of all five protocols publish, and checks that every confirmed
message is delivered afterwards. Each message goes to a broker that is chosen at random."""

import argparse
import contextlib
import itertools
import pathlib
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any

import amqp_support as amqp
import cluster
import confluent_kafka.admin
import pulsar
import rocketmq_support as rocketmq
from harness import running_cluster
from hulse import BINARY, free_port, until
from kafka import KafkaProducer
from kafka_support import client_options, result
from mqtt_support import PUBACK, Wire, publish_packet

QUIET = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
SECONDS = 60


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


def send_pulsar(broker: Any, body: bytes) -> bool:
    with contextlib.closing(pulsar.Client(broker.url, operation_timeout_seconds=5, logger=QUIET)) as client:
        return client.create_producer("pulsar", send_timeout_millis=5000).send(body) is not None


def send_kafka(broker: Any, body: bytes) -> bool:
    producer = KafkaProducer(
        bootstrap_servers=kafka_options(broker)["bootstrap.servers"], acks="all", max_block_ms=5000
    )
    try:
        return producer.send("kafka", body, partition=0).get(5) is not None
    finally:
        producer.close(1)


def send_mqtt(broker: Any, body: bytes) -> bool:
    with contextlib.closing(Wire(broker.ports["mqtt"])) as wire:
        wire.connect(f"sender-{int(body) % 16}").send(publish_packet("mqtt", body, 1))
        return wire.expect(PUBACK)[2:3] in (b"", b"\0")


def send_amqp(broker: Any, body: bytes) -> bool:
    with amqp.connect(broker) as connection:
        amqp.publish(amqp.confirming(connection), "amqp", body)
        return True


def send_rocketmq(broker: Any, body: bytes) -> bool:
    with contextlib.closing(rocketmq.Client(broker.ports["rocketmq"])) as client:
        return client.send("rocketmq", body).code == 0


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
    is_done = threading.Event()

    def load(name: str) -> None:
        for number in itertools.takewhile(lambda _: not is_done.wait(0.01), itertools.count()):
            # Any failure leaves the message unconfirmed.
            with contextlib.suppress(Exception):
                if SENDERS[name](random.choice(running.brokers), b"%d" % number):
                    confirmed[name].add(b"%d" % number)

    def go_on() -> None:
        time.sleep(pause)
        print("confirmed:", ", ".join(f"{name} {len(bodies)}" for name, bodies in confirmed.items()), flush=True)

    threads = [threading.Thread(target=load, args=(name,)) for name in SENDERS]
    for thread in threads:
        thread.start()
    try:
        go_on()
        cluster.BINARY = BINARY
        for broker in running.brokers:
            broker.stop()
            broker.start()
            go_on()
        counts = {name: len(bodies) for name, bodies in confirmed.items()}
        until(lambda: all(len(confirmed[name]) > count for name, count in counts.items()), SECONDS, "every protocol")
    finally:
        is_done.set()
        for thread in threads:
            thread.join()
    return confirmed


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask rolling-upgrade", description=__doc__)
    parser.add_argument("old", metavar="PROGRAM", help="the `hulse` of the earlier release")
    parser.add_argument("--pause", type=float, default=10, help="seconds after each broker (default: %(default)s)")
    options = parser.parse_args()
    cluster.BINARY = options.old
    with tempfile.TemporaryDirectory() as folder, running_cluster(pathlib.Path(folder), bookies=3) as running:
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
