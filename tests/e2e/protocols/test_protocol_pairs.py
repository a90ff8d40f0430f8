"""One message, five views: what each protocol writes, plain, batched or compressed, every protocol reads."""

import collections
import contextlib
import functools
import zlib

import amqp_support
import mqtt_support
import pulsar
import pytest
import rocketmq_support
from hulse import free_port
from kafka_support import KafkaServer, consume
from pulsar_support import quiet_client

TOPIC = "pairs"
COUNT = 3
SECONDS = 60

# AMQP has whole seconds.
TIME_MS = 1_700_000_000_000

# The names under which Pulsar and Kafka clients find them, and those of the other protocols.
PROPERTIES = ("own", "content-type", "correlation-id", "reply-to")
MQTT_NAMES = {"content-type": "ContentType", "correlation-id": "CorrelationData", "reply-to": "ResponseTopic"}
AMQP_NAMES = {"content-type": "content_type", "correlation-id": "correlation_id", "reply-to": "reply_to"}
ROCKETMQ_NAMES = {"correlation-id": "CORRELATION_ID", "reply-to": "REPLY_TO_CLIENT"}

View = collections.namedtuple("View", "body key time_ms properties")


def views(writer):
    """The bodies are not text, and compress well."""

    def view(number):
        properties = {name: f"{name}-{number}" for name in PROPERTIES} | {"own": f"välue-{number}"}
        return View(writer.encode() + b":%d\xff\0" % number + b"x" * 5000, f"key-{number}", TIME_MS, properties)

    return [view(number) for number in range(COUNT)]


def text(value):
    return value.decode() if isinstance(value, bytes) else value


def write_pulsar(clients, messages, codec=None):
    batching = {"batching_enabled": True, "batching_max_publish_delay_ms": 60_000, "compression_type": codec}
    producer = clients.pulsar.create_producer(TOPIC, **(batching if codec is not None else {}))
    for body, key, time_ms, properties in messages:
        producer.send_async(body, lambda *_: None, properties, partition_key=key, event_timestamp=time_ms)
    producer.flush()


def write_kafka(clients, messages, codec=None):
    batching = {"linger_ms": 1000, "compression_type": codec} if codec else {"batch_num_messages": 1}
    producer = clients.server.producer(**batching)
    producer.list_topics(TOPIC, timeout=SECONDS)
    for body, key, time_ms, properties in messages:
        producer.produce(TOPIC, body, key, partition=0, timestamp=time_ms, headers=properties)
    assert producer.flush(SECONDS) == 0


def write_mqtt(clients, messages):
    for body, key, time_ms, properties in messages:
        named = {MQTT_NAMES[name]: properties[name] for name in MQTT_NAMES}
        named["CorrelationData"] = named["CorrelationData"].encode()
        own = [("own", properties["own"]), ("key", key), ("time", str(time_ms))]
        assert clients.mqtt.publish(TOPIC, body, UserProperty=own, **named) == 0


def write_amqp(clients, messages):
    channel = amqp_support.confirming(clients.amqp)
    for body, key, time_ms, properties in messages:
        named = {AMQP_NAMES[name]: properties[name] for name in AMQP_NAMES}
        headers = {"own": properties["own"], "key": key}
        amqp_support.publish(channel, TOPIC, body, headers=headers, timestamp=time_ms // 1000, **named)


def write_rocketmq(clients, messages, is_batch=False, is_compressed=False):
    def named(message):
        return {ROCKETMQ_NAMES.get(name, name): value for name, value in message.properties.items()} | {
            "KEYS": message.key
        }

    sends = [(message.body, named(message)) for message in messages]
    for body, properties in [(rocketmq_support.encode_batch(sends), {})] if is_batch else sends:
        body = zlib.compress(body) if is_compressed else body
        sent = clients.rocketmq.send(TOPIC, body, properties, f=int(is_compressed), g=TIME_MS, m=str(is_batch).lower())
        rocketmq_support.succeeded(sent)


def read_pulsar(clients, count):
    for message in (clients.consumer.receive(SECONDS * 1000) for _ in range(count)):
        yield View(message.data(), message.partition_key(), message.event_timestamp(), message.properties())


def read_kafka(clients, count):
    with contextlib.closing(clients.server.consumer("kafka")) as consumer:
        consumer.subscribe([TOPIC])
        for record in consume(consumer, count):
            yield View(record.value(), text(record.key()), record.timestamp()[1], dict(record.headers()))


def read_mqtt(clients, count):
    for message in clients.mqtt.take(count):
        own = dict(message.properties.UserProperty)
        named = {name: getattr(message.properties, MQTT_NAMES[name], None) for name in MQTT_NAMES}
        yield View(message.payload, own.get("key"), int(own.get("time", 0)), own | named)


def read_amqp(clients, count):
    clients.inbox.wait(count)
    for _, properties, body in clients.inbox.got:
        named = {name: getattr(properties, AMQP_NAMES[name]) for name in AMQP_NAMES}
        yield View(body, properties.headers.get("key"), (properties.timestamp or 0) * 1000, properties.headers | named)


def read_rocketmq(clients, count):
    for message in clients.rocketmq.receive(TOPIC, count):
        named = {name: message.properties.get(ROCKETMQ_NAMES.get(name, name)) for name in PROPERTIES}
        yield View(message.body, message.properties.get("KEYS"), message.born_ms, named)


# For each way of writing: how it is done, and whether the messages share one entry.
WRITERS = {
    "pulsar": (write_pulsar, False),
    **{
        f"pulsar-batch-{codec.lower()}": (
            functools.partial(write_pulsar, codec=getattr(pulsar.CompressionType, codec)),
            True,
        )
        for codec in ("NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY")
    },
    "kafka": (write_kafka, False),
    **{
        f"kafka-batch-{codec}": (functools.partial(write_kafka, codec=codec), True)
        for codec in ("none", "gzip", "snappy", "lz4", "zstd")
    },
    "mqtt": (write_mqtt, False),
    "amqp": (write_amqp, False),
    "rocketmq": (write_rocketmq, False),
    "rocketmq-zlib": (functools.partial(write_rocketmq, is_compressed=True), False),
    "rocketmq-batch": (functools.partial(write_rocketmq, is_batch=True), True),
}
READERS = {"pulsar": read_pulsar, "kafka": read_kafka, "mqtt": read_mqtt, "amqp": read_amqp, "rocketmq": read_rocketmq}


class Clients:
    """A client of each protocol. Those that need a subscription have one."""

    def __init__(self, server, ports, cleanup):
        def closed(client):
            return cleanup.enter_context(contextlib.closing(client))

        self.server = server
        self.pulsar = closed(quiet_client(server))
        self.consumer = self.pulsar.subscribe(TOPIC, "pulsar")
        self.mqtt = closed(mqtt_support.Device("mqtt").connect(ports["mqtt"]))
        assert self.mqtt.subscribe(TOPIC) == [1]
        self.amqp = closed(amqp_support.connect(server, heartbeat=0))
        channel = self.amqp.channel()
        channel.queue_declare(TOPIC, durable=True)
        self.inbox = amqp_support.Inbox(channel, TOPIC, auto_ack=True)
        self.rocketmq = closed(rocketmq_support.Client(ports["rocketmq"]))
        self.rocketmq.commit(TOPIC, 0, group="rocketmq")


@pytest.fixture
def clients(tmp_path):
    ports = {protocol: free_port() for protocol in ("mqtt", "amqp", "rocketmq")}
    settings = {f"{protocol}Listeners": f"{protocol}://127.0.0.1:{port}" for protocol, port in ports.items()}
    settings |= {"rocketmqTenant": "public", "mqttMessageKeyFromProp": "key", "mqttEventTimeFromProp": "time"}
    server = KafkaServer(tmp_path / "data", settings=settings).start()
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(server.stop)
        yield Clients(server, ports, cleanup)
    assert server.unannounced() == []


def test_every_protocol_reads_what_every_protocol_has_written(clients):
    path, entries = f"/admin/v2/persistent/public/default/{TOPIC}", 0
    for name, (write, is_batch) in WRITERS.items():
        write(clients, views(name))
        entries += 1 if is_batch else COUNT
        assert clients.server.get(path + "/internalStats")["entriesAddedCounter"] == entries, name

    failed = {}
    for reader, read in READERS.items():
        found = list(read(clients, COUNT * len(WRITERS)))
        found = [
            view._replace(properties={name: text(view.properties.get(name)) for name in PROPERTIES}) for view in found
        ]
        for index, writer in enumerate(WRITERS):
            if (of_writer := found[index * COUNT :][:COUNT]) != views(writer):
                failed[writer, reader] = [view._replace(body=view.body[:30]) for view in of_writer]
    assert failed == {}


def test_the_clients_of_all_protocols_are_in_statistics_and_metrics(clients):
    for write in (write_mqtt, write_amqp, write_rocketmq):
        write(clients, views("any"))
    stats = clients.server.get(f"/admin/v2/persistent/public/default/{TOPIC}/stats")
    consumers = [consumer for subscription in stats["subscriptions"].values() for consumer in subscription["consumers"]]
    for connected in (stats["publishers"], consumers):
        for protocol in ("MQTT", "AMQP", "RocketMQ"):
            (found,) = [one for one in connected if one["clientVersion"].startswith(protocol)]
            assert found["address"].startswith("/127.0.0.1:")
    for metric in ("mop_active_client_count", "hulse_amqp_connections", "rop_active_connections"):
        assert clients.server.metric(metric) == 1
