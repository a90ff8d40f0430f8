"""Numbers, dates and control characters on their way in and out: the tools, REST, WebSockets and a client library."""

import base64
import contextlib
import json
import math
import random
import struct

import pulsar
import pytest
from test_everyday import User
from websocket import WebSocket

TOPIC = "persistent/public/default"
FIELDS = [{"name": "d", "type": "double"}, {"name": "f", "type": "float"}, {"name": "n", "type": "long"}]
DEFINITION = json.dumps({"type": "record", "name": "R", "fields": FIELDS})
SCHEMA = json.dumps({"type": "AVRO", "schema": base64.b64encode(DEFINITION.encode()).decode()})


@pytest.fixture
def user(server, tmp_path):
    made = User(tmp_path)
    made.use("test", server)
    return made


def drawn(count):
    draw = random.Random(1)
    yield {"d": 38.448624110701644, "f": 0.1, "n": 2**53 + 1}
    yield {"d": -0.0, "f": -0.0, "n": -(2**63)}
    yield {"d": "NaN", "f": "-Infinity", "n": 2**63 - 1}
    for _ in range(count):
        double = draw.choice([draw.uniform(-180, 180), math.ldexp(draw.random(), draw.randint(-1074, 1023))])
        # Any six digits identify a float.
        single = float(f"{draw.randrange(10**6)}e{draw.randint(-30, 30)}")
        yield {"d": double, "f": single, "n": draw.randint(-(2**63), 2**63 - 1)}


def avro(value):
    encoded = bytearray(struct.pack("<df", float(value["d"]), float(value["f"])))
    zigzag = (value["n"] << 1) ^ (value["n"] >> 63)
    while zigzag > 127:
        encoded.append(zigzag & 127 | 128)
        zigzag >>= 7
    return bytes(encoded) + bytes([zigzag])


def test_drawn_numbers_survive_every_way_in_and_out(server, user):
    values = list(drawn(100))
    with contextlib.closing(pulsar.Client(server.url)) as client:
        assert server.call("PUT", f"/admin/v2/{TOPIC}/t")[0] == 204
        assert server.call("PUT", f"/admin/v2/{TOPIC}/t/subscription/s")[0] == 204
        request = {"valueSchema": SCHEMA, "messages": [{"payload": json.dumps(value)} for value in values]}
        assert server.call("POST", f"/topics/{TOPIC}/t", request)[0] == 200
        printed = user.run("tail", "t", "--no-follow")
        user.run("publish", "t", given="".join(json.dumps(value) + "\n" for value in values))
        user.run("publish", "t", given=printed)
        consumer = client.subscribe("t", "s")
        assert [consumer.receive(20_000).data() for _ in values * 3] == [avro(value) for value in values * 3]
    assert json.dumps(user.values("t")) == json.dumps(values * 3)


def test_a_websocket_keeps_numbers_as_written_and_refuses_31_february(server, user):
    assert server.call("PUT", f"/admin/v2/{TOPIC}/t")[0] == 204
    assert server.call("PUT", f"/admin/v2/{TOPIC}/t/subscription/s")[0] == 204
    producer = WebSocket(server, f"/ws/v2/producer/{TOPIC}/t")
    for day, result in [("31", "send-error:7"), ("28", "ok")]:
        fields = '"payload":"","key":12345678901234567890123,"properties":{"price":1.10}'
        producer.send(f'{{{fields},"eventTime":"2030-02-{day}T00:00:00Z"}}')
        assert producer.receive()["result"] == result
    producer.close()
    (line,) = user.stored("t")
    assert (line["key"], line["headers"]) == ("12345678901234567890123", {"price": "1.10"})
    assert line["eventTime"] == "2030-02-28T00:00:00.000Z"


def test_a_pipe_gets_no_control_characters_from_tail(server, user):
    assert server.call("PUT", f"/admin/v2/{TOPIC}/t")[0] == 204
    assert server.call("PUT", f"/admin/v2/{TOPIC}/t/subscription/s")[0] == 204
    message = {"key": "\x9b2J", "payload": '{"a":"\x7f\u202e"}'}
    assert server.call("POST", f"/topics/{TOPIC}/t", {"messages": [message]})[0] == 200
    printed = user.run("tail", "t", "--no-follow")
    assert r'"key":"\u009b2J","value":{"a":"\u007f\u202e"}' in printed
    user.run("publish", "t", given=printed)
    with contextlib.closing(pulsar.Client(server.url)) as client:
        consumer = client.subscribe("t", "s")
        for stored in (consumer.receive(20_000), consumer.receive(20_000)):
            assert {"key": stored.partition_key(), "payload": stored.data().decode()} == message
