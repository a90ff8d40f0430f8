"""For drawn messages, `hulse tail | hulse publish` gives a topic in which the original client reads the same."""

import contextlib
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
from logins import ANONYMOUS
from pulsar.schema import AvroSchema, JsonSchema, StringSchema
from test_everyday import Order, server, user
from test_everyday_records import records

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


def test_amqp_keeps_what_other_protocols_see_and_warns_of_the_rest(server, user, draw):
    with amqp_support.connect(server) as connection:
        channel = amqp_support.confirming(connection)
        for name in ("t", "copy"):
            channel.queue_declare(name, durable=True)
        for _ in range(COUNT):
            fields = {"correlation_id": text(draw), "reply_to": text(draw), "timestamp": draw.randrange(1, 1 << 31)}
            amqp_support.publish(channel, "t", body(draw), headers=headers(draw) | {"key": text(draw)}, **fields)
        done = user.attempt("publish", "copy", given=user.run("tail", "t", "--no-follow"))
        assert done.returncode == 0 and done.stderr.count("the copy of an AMQP message is not exact") == 1, done
        first, second = ([channel.basic_get(name, True)[1:] for _ in range(COUNT)] for name in ("t", "copy"))
    assert [(vars(fields), data) for fields, data in first] == [(vars(fields), data) for fields, data in second]


def test_mqtt(server, user, draw):
    with contextlib.closing(mqtt_support.Device().connect(server.mqtt_port)) as device:
        device.subscribe("t", "copy")
        for _ in range(COUNT):
            pairs = [(draw.choice("ab"), draw.choice(["", "é", '"'])) for _ in range(draw.randint(1, 3))]
            device.publish("t", body(draw), UserProperty=pairs, CorrelationData=body(draw), ContentType="a/b")
        first = [(m.payload, m.properties.json()) for m in device.take(COUNT)]
        copy(user)
        assert [(m.payload, m.properties.json()) for m in device.take(COUNT)] == first


def test_rocketmq(server, user, draw):
    with contextlib.closing(rocketmq_support.Client(server.rocketmq_port)) as client:
        for number in range(COUNT):
            fields = headers(draw) | {"TAGS": draw.choice("ab"), "KEYS": text(draw), "UNIQ_KEY": f"{number:032X}"}
            rocketmq_support.succeeded(client.send("t", body(draw), fields))
        user.run("admin", "topics", "create-partitioned-topic", "rocketmq/default/copy", "-p", 1)
        copy(user, source="rocketmq/default/t", target="rocketmq/default/copy")
        first, second = ([(m.body, m.properties) for m in client.receive(name, COUNT)] for name in ("t", "copy"))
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


SCHEMAS = {
    "bytes": (pulsar.schema.BytesSchema, body, []),
    "string": (StringSchema, text, []),
    "avro": (lambda: EncodedAvro(None, AVRO), avro_value, []),
    # This client indents its JSON.
    "json": (lambda: JsonSchema(Order), lambda draw: Order(item=text(draw), count=1), ["--raw"]),
}


@pytest.mark.parametrize("kind", SCHEMAS)
def test_pulsar(server, user, draw, kind):
    schema, value, options = SCHEMAS[kind]
    with contextlib.closing(ANONYMOUS.pulsar(server.url)) as client:
        producer, _ = (client.create_producer(name, schema=schema()) for name in ("t", "copy"))
        for _ in range(COUNT):
            key, time = draw.choice([None, text(draw)]), draw.randrange(1, 1 << 40)
            producer.send(value(draw), partition_key=key, properties=headers(draw), event_timestamp=time)
        copy(user, *options)

        def contents(name):
            reader = client.create_reader(name, pulsar.MessageId.earliest, schema=schema())
            messages = [reader.read_next(30_000) for _ in range(COUNT)]
            return [(m.data(), m.partition_key(), m.properties(), m.event_timestamp()) for m in messages]

        assert contents("copy") == contents("t")
