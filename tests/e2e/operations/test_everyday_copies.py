"""For drawn messages, `hulse tail | hulse publish` gives a topic in which the original client reads the same."""

import base64
import contextlib
import decimal
import io
import json
import random

import amqp_support
import fastavro
import kafka_support
import mqtt_support
import pulsar
import pytest
import rocketmq_support
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.serialization import MessageField, SerializationContext
from logins import ANONYMOUS
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from paho.mqtt.subscribeoptions import SubscribeOptions
from pulsar.schema import AvroSchema, Integer, JsonSchema, ProtobufNativeSchema, Record, String, StringSchema
from sql_support import Producer
from test_everyday import Order, server, user
from test_everyday_records import SERIALIZERS, records
from wire import field

assert server and user  # Fixtures.

COUNT = 40
PIECES = ["a", "é", "\U0001f375", " ", "\n", "\r", '"', "\\", "\x1b", "{", "}", "null", "1.10"]


@pytest.fixture
def draw():
    return random.Random(1)


def text(draw):
    return "".join(draw.choices(PIECES, k=draw.randint(1, 5)))


def body(draw):
    document = json.dumps({"b": text(draw), "a": draw.random()}, indent=draw.choice([None, 1]))
    return draw.choice([draw.randbytes(draw.randint(1, 20)), text(draw).encode(), document.encode()])


def headers(draw):
    return {f"h{number}": text(draw) for number in draw.sample(range(9), draw.randrange(3))}


def copy(user, *options, source="t", target="copy"):
    user.run("publish", target, given=user.run("tail", source, "--no-follow", *options))


def stored(line):
    return {name: value for name, value in line.items() if name not in ("topic", "id", "time")}


def test_kafka(server, user, draw):
    producer = server.producer(linger_ms=20)
    for _ in range(COUNT):
        key, value = (draw.choice([None, b"", body(draw), body(draw)]) for _ in range(2))
        pairs = [(draw.choice("ab"), draw.choice([None, b"", body(draw)])) for _ in range(draw.randrange(4))]
        producer.produce("t", value, key=key, headers=pairs, timestamp=draw.randrange(1, 1 << 40))
    assert producer.flush(kafka_support.SECONDS) == 0
    copy(user)
    first, second = (
        [(m.key(), m.value(), m.headers(), m.timestamp()) for m in records(server, name, COUNT)]
        for name in ("t", "copy")
    )
    assert first == second


@pytest.mark.parametrize("kind", SERIALIZERS)
def test_kafka_with_the_registry(server, user, draw, kind):
    serialize, make = SERIALIZERS[kind](SchemaRegistryClient({"url": f"{server.web}/schema-registry/public/default"}))
    producer = server.producer(linger_ms=20, compression_type=draw.choice(["none", "zstd"]))
    for _ in range(COUNT):
        pairs = [(draw.choice("ab"), body(draw)) for _ in range(draw.randrange(3))]
        key, value = (
            serialize(draw.choice([None, *[make(draw.getrandbits(40))] * 4]), SerializationContext("t", part, pairs))
            for part in (MessageField.KEY, MessageField.VALUE)
        )
        producer.produce("t", value, key=key, headers=pairs)
    assert producer.flush(kafka_support.SECONDS) == 0
    copy(user, "--raw")
    first, second = (
        [(m.key(), m.value(), m.headers()) for m in records(server, name, COUNT)] for name in ("t", "copy")
    )
    assert first == second


def amqp_fields(draw):
    typed = {"n": draw.getrandbits(draw.choice([4, 40])), "flag": True, "list": [1, text(draw)], "table": {"x": None}}
    typed |= {"price": decimal.Decimal("1.10"), "binary": b"\xff", "key": text(draw), "routing-key": "mine"}
    fields = {name: text(draw) for name in ("correlation_id", "reply_to", "type", "app_id", "content_encoding")}
    fields |= {"timestamp": draw.randrange(1 << 31), "priority": draw.randrange(9), "expiration": "3600000"}
    fields["headers"] = headers(draw) | dict(draw.sample(list(typed.items()), draw.randrange(len(typed))))
    return dict(draw.sample(list(fields.items()), draw.randrange(len(fields))))


def test_amqp(server, user, draw):
    with amqp_support.connect(server) as connection:
        channel = amqp_support.confirming(connection)
        for name in ("t", "copy"):
            channel.queue_declare(name, durable=True)
        channel.queue_bind("t", "amq.topic", "#")
        for number in range(COUNT):
            amqp_support.publish(channel, f"a.{number}", body(draw), exchange="amq.topic", **amqp_fields(draw))
        copy(user)

        def take(name):
            method, fields, data = channel.basic_get(name, True)
            return method.exchange, method.routing_key, vars(fields), data

        assert [take("copy") for _ in range(COUNT)] == [take("t") for _ in range(COUNT)]

        amqp_support.publish(channel, "t", b"", headers={"n": 1})
        done = user.attempt("publish", "copy", "-H", "added=1", given=user.run("tail", "t", "-e", "--last", 1))
        assert done.returncode == 0 and done.stderr.count("its headers become strings") == 1, done
        assert take("copy")[2]["headers"] == {"n": "1", "added": "1"}


def test_mqtt(server, user, draw):
    with contextlib.closing(mqtt_support.Device().connect(server.mqtt_port)) as device:
        options = SubscribeOptions(qos=2, retainAsPublished=True)
        device.answer(device.client.subscribe([("t", options), ("copy", options)])[1])
        for _ in range(COUNT):
            # This user property has the name under which the content type is stored.
            pairs = [
                (draw.choice(["a", "content-type"]), draw.choice(["", "é", '"'])) for _ in range(draw.randint(1, 3))
            ]
            own = {
                "CorrelationData": body(draw),
                "ContentType": "a/b",
                "ResponseTopic": "r",
                "PayloadFormatIndicator": 1,
            }
            own = dict(draw.sample(list(own.items()), draw.randrange(len(own))))
            payload = text(draw) if "PayloadFormatIndicator" in own else body(draw)
            device.publish("t", payload, draw.randint(1, 2), draw.random() < 0.5, UserProperty=pairs, **own)

        def contents():
            # The client gets a message of QoS 2 only when its exchange has ended, so others can overtake it.
            messages = sorted(device.take(COUNT), key=lambda m: m.qos)
            return [(m.payload, m.qos, m.retain, m.properties.json()) for m in messages]

        first = contents()
        copy(user)
        assert contents() == first


def test_rocketmq(server, user, draw):
    with contextlib.closing(rocketmq_support.Client(server.rocketmq_port)) as client:
        for number in range(COUNT):
            fields = headers(draw) | {"TAGS": draw.choice("ab"), "KEYS": text(draw), "UNIQ_KEY": f"{number:032X}"}
            rocketmq_support.succeeded(client.send("t", body(draw), fields, h=draw.randrange(2)))
        user.run("admin", "topics", "create-partitioned-topic", "rocketmq/default/copy", "-p", 1)
        copy(user, source="rocketmq/default/t", target="rocketmq/default/copy")
        first, second = (
            [(m.body, m.properties, m.born_ms) for m in client.receive(name, COUNT)] for name in ("t", "copy")
        )
    assert first == second


FIELDS = {"n": ["int", "long"], "s": ["null", "string", "bytes"], "d": "double", "m": {"type": "map", "values": "long"}}
AVRO = {"type": "record", "name": "R", "fields": [{"name": name, "type": kind} for name, kind in FIELDS.items()]}


class EncodedAvro(AvroSchema):
    def encode(self, value):
        out = io.BytesIO()
        fastavro.schemaless_writer(out, AVRO, value)
        return out.getvalue()


def avro_value(draw):
    return {
        "n": (draw.choice(["int", "long"]), draw.randrange(100)),
        "s": draw.choice([None, text(draw), body(draw)]),
        "d": draw.choice([draw.random(), -0.0, 1e300]),
        "m": {name: draw.getrandbits(63) for name in headers(draw)},
    }


class Encoded(pulsar.schema.Schema):
    """Registers a type for which this client has no class, and sends bytes that are already encoded."""

    def __init__(self, kind):
        super().__init__(bytes, getattr(pulsar._pulsar.SchemaType, kind), None, kind)

    def encode(self, data):
        return data

    def decode(self, data):
        return data


def span(draw):
    return Span(name=text(draw), trace_id=body(draw), kind=draw.randrange(9), end_time_unix_nano=draw.getrandbits(64))


SCHEMAS = {
    "bytes": (pulsar.schema.BytesSchema, body),
    "string": (StringSchema, text),
    "avro": (lambda: EncodedAvro(None, AVRO), avro_value),
    # This client indents its JSON.
    "json": (lambda: JsonSchema(Order), lambda draw: Order(item=text(draw), count=1)),
    "protobuf": (lambda: ProtobufNativeSchema(Span), span),
    "int64": (lambda: Encoded("INT64"), lambda draw: draw.randbytes(8)),
    "float": (lambda: Encoded("FLOAT"), lambda draw: draw.choice([b"\x7f\xc0\0\1", draw.randbytes(4)])),
    "double": (lambda: Encoded("DOUBLE"), lambda draw: draw.randbytes(8)),
}


@pytest.mark.parametrize("kind", SCHEMAS)
def test_pulsar(server, user, draw, kind):
    schema, value = SCHEMAS[kind]
    with contextlib.closing(ANONYMOUS.pulsar(server.url)) as client:
        producer, _ = (client.create_producer(name, schema=schema()) for name in ("t", "copy"))
        for _ in range(COUNT):
            key, time = draw.choice([None, text(draw)]), draw.randrange(1, 1 << 40)
            producer.send(value(draw), partition_key=key, properties=headers(draw), event_timestamp=time)
        copy(user)
        copy(user, "--raw", target="new")

        def contents(name):
            reader = client.create_reader(name, pulsar.MessageId.earliest, schema=schema())
            messages = [reader.read_next(30_000) for _ in range(COUNT)]
            return [(m.data(), m.partition_key(), m.properties(), m.event_timestamp()) for m in messages]

        assert contents("copy") == contents("new") == contents("t")
    first, second = ([stored(line) for line in user.stored(name, "--raw")] for name in ("t", "new"))
    assert first == second


@pytest.mark.parametrize("separated", [False, True])
def test_key_value_pairs(server, user, draw, separated):
    layout = {"key.schema.type": "STRING", "value.schema.type": "INT8"}
    layout["kv.encoding.type"] = "SEPARATED" if separated else "INLINE"
    schema = {"type": "KEY_VALUE", "schema": '{"key":"","value":""}', "properties": layout}
    assert server.call("POST", "/admin/v2/schemas/public/default/t/schema", schema)[0] in (200, 202)
    with contextlib.closing(Producer(server, "t")) as producer:
        for _ in range(COUNT):
            key, value = text(draw).encode(), draw.randbytes(1)
            inline = b"".join(len(part).to_bytes(4) + part for part in (key, value))
            metadata = field(6, base64.b64encode(key)) + field(17, 1) if separated else b""
            producer.send_entry(value if separated else inline, version=0, metadata=metadata)
            producer.receipt()
    assert "a schema that this topic lacks" in user.refused("publish", "copy", given=user.run("tail", "t", "-e"))
    copy(user, "--raw")
    first, second = ([stored(line) for line in user.stored(name, "--raw")] for name in ("t", "copy"))
    assert first == second and len(first) == COUNT and first[0]["value"].keys() == {"key", "value"}


def test_each_message_keeps_the_version_of_its_schema_and_its_delay(server, user):
    class Newer(Record):
        item = String()
        count = Integer()
        note = String(default=None, required_default=True)

    Newer.__name__ = "Order"
    with contextlib.closing(ANONYMOUS.pulsar(server.url)) as client:
        old, new = (client.create_producer("t", schema=AvroSchema(kind)) for kind in (Order, Newer))
        client.create_producer("newer", schema=AvroSchema(Newer))
        for _ in range(2):
            old.send(Order(item="tea", count=1), deliver_at=4_000_000_000_000)
            new.send(Newer(item="tea", count=2, note="hot"))
    original = [stored(line) for line in user.stored("t")]
    assert [(line["schema"]["version"], line.get("deliverAt")) for line in original[:2]] == [
        (0, "2096-10-02T07:06:40.000Z"),
        (1, None),
    ]
    assert "line 1: the value was written with a schema" in user.refused(
        "publish", "newer", given=user.run("tail", "t", "-e")
    )
    copy(user, "--raw")
    copy(user)
    assert [stored(line) for line in user.stored("copy")] == 2 * original
    # Schemas that alternate keep their producers.
    user.run("publish", "copy", given=2 * user.run("tail", "t", "-e"))
    with contextlib.closing(ANONYMOUS.pulsar(server.url)) as client:
        reader = client.create_reader("copy", pulsar.MessageId.earliest)
        names = [reader.read_next(10_000).producer_name() for _ in range(16)][-4:]
    assert names[:2] == names[2:] and names[0] != names[1]
