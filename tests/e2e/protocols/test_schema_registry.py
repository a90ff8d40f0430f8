"""Confluent's Schema Registry API, and typed records between Confluent's serializers and Pulsar's schemas."""

import base64
import concurrent.futures
import datetime
import decimal
import http.client
import itertools
import json
import random
import subprocess
import zlib

import pulsar
import pytest
from confluent_kafka import ShareConsumer, TopicPartition
from confluent_kafka.schema_registry import (
    Schema,
    SchemaReference,
    SchemaRegistryClient,
    SchemaRegistryError,
    header_schema_id_serializer,
    record_subject_name_strategy,
    topic_record_subject_name_strategy,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from hulse import BINARY, until
from kafka_records_wire import Wire, batch
from kafka_support import SECONDS, consume, kafka, produce, result
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from test_authentication import CLASSES, SECRET, client, token

assert kafka  # A fixture.

ROOT = "/schema-registry/public/default"
TOPIC_SCHEMA = "/admin/v2/schemas/public/default/t/schema"
VALUE = SerializationContext("t", MessageField.VALUE)
TEA = {"id": 42, "item": "tea"}
SMALL = {"maxMessageSize": 100_000}


def record(*fields, name="Order"):
    return json.dumps({"type": "record", "name": name, "fields": fields}, separators=(",", ":"))


ID, ITEM = {"name": "id", "type": "long"}, {"name": "item", "type": "string"}
V1, V2 = record(ID, ITEM), record({"name": "note", "type": "string", "default": "-"}, ID, ITEM)


class Order(pulsar.schema.Record):
    id = pulsar.schema.Long(required=True)
    item = pulsar.schema.String(required=True)


class Native(pulsar.schema.Schema):
    """The PROTOBUF_NATIVE schema of Pulsar's Java client."""

    def __init__(self, message):
        files, pending = {}, [message.DESCRIPTOR.file]
        while pending:
            file = pending.pop()
            files[file.name] = FileDescriptorProto.FromString(file.serialized_pb)
            pending += file.dependencies
        definition = {
            "fileDescriptorSet": base64.b64encode(FileDescriptorSet(file=files.values()).SerializeToString()).decode(),
            "rootMessageTypeName": message.DESCRIPTOR.full_name,
            "rootFileDescriptorName": message.DESCRIPTOR.file.name,
        }
        super().__init__(message, pulsar._pulsar.SchemaType(20), definition, "native")

    def encode(self, obj):
        return obj.SerializeToString()

    def decode(self, data):
        return self._record_cls.FromString(data)


@pytest.fixture
def server(kafka, request):
    """A server with the topic `t` and the Pulsar client `app`. The parameter has its settings."""
    started = kafka(**getattr(request, "param", {}))
    started.create_topic("t", config={"max.message.bytes": "2000000"})
    started.app = client(started)
    yield started
    started.app.close()


def registry(server, root=ROOT, **options):
    return SchemaRegistryClient({"url": server.web + root} | options)


def ask(server, request, body=None):
    """The body of the answer, or the code of an error. A string as `body` is an Avro schema."""
    method, path = request.split()
    status, text = server.call(method, ROOT + path, {"schema": body} if isinstance(body, str) else body)
    answer = json.loads(text)
    assert status == 200 or str(answer["error_code"]).startswith(str(status))
    return answer if status == 200 else answer["error_code"]


def check(server, rows):
    """Of an object, only the expected members are compared."""
    for request, body, expected in rows:
        answer = ask(server, request, body)
        if isinstance(answer, dict) and isinstance(expected, dict):
            answer = {name: answer.get(name) for name in expected}
        assert answer == expected, (request, body)


def avro(text):
    return pulsar.schema.AvroSchema(None, json.loads(text))


def subscribe(server, schema, name="s"):
    return server.app.subscribe("t", name, schema=schema, initial_position=pulsar.InitialPosition.Earliest)


def received(consumer, count=1):
    return [consumer.receive(SECONDS * 1000).value() for _ in range(count)]


def fetched(server, count=1):
    consumer = server.consumer("g")
    consumer.assign([TopicPartition("t", 0, 0)])
    values = [message.value() for message in consume(consumer, count)]
    consumer.close()
    return values


def test_requests_get_confluents_answers(server):
    respelled = json.dumps(json.loads(record(ID, {"name": "item", "type": {"type": "string"}})), indent=1)
    user = {"schema": '["null","Order"]', "references": [{"name": "Order", "subject": "b", "version": 1}]}
    rows = [
        ("GET /subjects", None, []),
        ("POST /compatibility/subjects/a/versions/latest", V1, {"is_compatible": True}),
        ("POST /subjects/a/versions?normalize=False", V1, {"id": 1}),
        ("POST /subjects/a/versions", respelled, {"id": 1, "version": 1}),
        ("POST /subjects/b/versions", V1, {"id": 1}),
        ("POST /subjects/a/versions", V2, {"id": 2}),
        ("POST /subjects/a/versions", '"int"', 40901),
        ("POST /subjects/a/versions", "{", 42201),
        ("POST /subjects/a/versions", {"schema": " " * 300_000, "schemaType": "PROTOBUF"}, 42209),
        ("POST /subjects/a/versions", {"schema": V1, "ruleSet": {"domainRules": [{}]}}, 42201),
        ("POST /subjects/x%2Fy%2Ft-value/versions", V1, 42208),
        ("POST /subjects/a", V2, {"subject": "a", "version": 2, "id": 2, "schema": V2}),
        ("POST /subjects/b", V2, 40403),
        ("GET /subjects", None, ["a", "b"]),
        ("GET /subjects?offset=1&limit=-1", None, ["b"]),
        ("GET /subjects/a/versions", None, [1, 2]),
        ("GET /subjects/c/versions", None, 40401),
        ("GET /subjects/a/versions/-1", None, {"version": 2}),
        ("GET /subjects/a/versions/1/schema", None, json.loads(V1)),
        ("GET /subjects/a/versions/3", None, 40402),
        ("GET /subjects/a/versions/0", None, 42202),
        ("GET /schemas/ids/1", None, {"schema": V1, "schemaType": None}),
        ("GET /schemas/ids/2/versions", None, [{"subject": "a", "version": 2}]),
        ("GET /schemas/ids/1/subjects", None, ["a", "b"]),
        ("GET /schemas/ids/3", None, 40403),
        ("GET /schemas/types", None, ["JSON", "PROTOBUF", "AVRO"]),
        ("GET /config", None, {"compatibilityLevel": "BACKWARD"}),
        ("GET /config/a", None, 40408),
        ("PUT /config/a", {"compatibility": "ALWAYS_COMPATIBLE"}, 42203),
        ("PUT /config/a", {"compatibility": "NONE", "alias": "b"}, 42203),
        ("POST /compatibility/subjects/a/versions", V2.replace("default", "doc"), {"is_compatible": True}),
        ("PUT /config/a", {"compatibility": "BACKWARD_TRANSITIVE"}, {"compatibility": "BACKWARD_TRANSITIVE"}),
        ("POST /compatibility/subjects/a/versions", V2.replace("default", "doc"), {"is_compatible": False}),
        ("POST /subjects/user/versions", user, {"id": 3}),
        ("GET /subjects/b/versions/1/referencedby", None, [3]),
        ("DELETE /subjects/b", None, 42206),
        ("DELETE /subjects/a/versions/2?permanent=true", None, 40407),
        ("DELETE /subjects/a/versions/2", None, 2),
        ("DELETE /subjects/a/versions/2", None, 40406),
        ("DELETE /subjects/a?permanent=true", None, 40405),
        ("DELETE /subjects/a", None, [1]),
        ("DELETE /subjects/a", None, 40404),
        ("GET /subjects?deletedOnly=true", None, ["a"]),
        ("GET /schemas/ids/2", None, {"schema": V2}),
        ("DELETE /subjects/a?permanent=true", None, [1, 2]),
        ("GET /schemas/ids/2", None, 40403),
        ("POST /subjects/a/versions", V2, {"id": 4, "version": 1}),
        ("GET /mode", None, {"mode": "READWRITE"}),
        ("GET /mode/a", None, 40409),
        ("PUT /mode", {"mode": "x"}, 42204),
        ("PUT /mode", {"mode": "READONLY"}, {"mode": "READONLY"}),
        ("POST /subjects/a/versions", V2, {"id": 4}),
        ("POST /subjects/a/versions", V1, 42205),
    ]
    check(server, rows)
    assert [one["id"] for one in ask(server, "GET /schemas?latestOnly=true")] == [4, 1, 3]


def test_imported_ids_decode_the_records_that_are_already_stored(server):
    produce(server.producer(), "t", [b"\0" + (100_007).to_bytes(4) + b"\x54\x06tea"])
    register = "POST /subjects/t-value/versions"
    rows = [
        (register, {"schema": V1, "id": 100_007}, 42205),
        ("PUT /mode", {"mode": "IMPORT"}, {}),
        (register, V1, 42205),
        (register, {"schema": V1, "id": 100_007, "version": 5}, {"id": 100_007, "version": 5}),
        (register, {"schema": V2, "id": 100_007}, 42205),
        (register, {"schema": V2, "id": 9, "version": 5}, 42205),
        ("PUT /mode", {"mode": "READWRITE"}, {}),
        ("PUT /mode", {"mode": "IMPORT"}, 42205),
        (register, V2, {"id": 100_008, "version": 6}),
    ]
    check(server, rows)
    server.kill9()
    server.start()
    assert received(subscribe(server, avro(V1))) == [TEA]


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_avro_records_reach_typed_consumers_and_others_get_the_bytes(server, codec):
    waiting = subscribe(server, avro(V1), "early")
    orders = [TEA] + [{"id": number, "item": "x" * 300} for number in range(3000)]
    serialize = AvroSerializer(registry(server), V1)
    sent = [serialize(order, VALUE) for order in orders]
    produce(server.producer(compression_type=codec, linger_ms=100), "t", sent)
    assert received(waiting, len(sent)) == orders
    assert received(subscribe(server, pulsar.schema.BytesSchema()), len(sent)) == sent
    assert fetched(server, len(sent)) == sent
    tool = [BINARY, "client", "--url", server.url, "consume", "t", "-s", "cli", "-p", "Earliest"]
    shown = subprocess.check_output([*tool, "--schema-type", "auto_consume"], text=True, timeout=SECONDS)
    assert '{"id":42,"item":"tea"}' in shown


@pytest.mark.parametrize("server", [SMALL, SMALL | {"entryFormat": "kafka"}], indirect=True)
@pytest.mark.parametrize("topic", ["public/default/t", "public/other/shadow"])
def test_records_are_decoded_or_fail_however_they_are_stored(server, topic):
    source, shadow = "public/default/t", "public/other/shadow"
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    for verb in (
        ["create-shadow-topic", f"persistent://{shadow}", "--source", f"persistent://{source}"],
        ["set-shadow-topics", f"persistent://{source}", "--topics", f"persistent://{shadow}"],
    ):
        subprocess.check_call([BINARY, "admin", "--admin-url", server.web, "topics", *verb], timeout=SECONDS)
    key = AvroSerializer(registry(server), '"long"')(7, SerializationContext("t", MessageField.KEY))
    orders = [TEA, TEA | {"item": "x" * 250_000}, TEA | {"item": "y" * 900_000}]
    for codec, conf in ("none", {}), ("zstd", {}), ("lz4", {"schema.id.serializer": header_schema_id_serializer}):
        serialize, producer = AvroSerializer(registry(server), V1, conf=conf), server.producer(compression_type=codec)
        for order in orders:
            context = SerializationContext("t", MessageField.VALUE, [])
            produce(producer, "t", [serialize(order, context)], key=key, headers=context.headers)
    foreign = b"\0\0\0\0\x63" + bytes(250_000)
    produce(server.producer(), "t", [foreign])

    tool = [BINARY, "client", "--url", server.url, "consume", topic, "-s", "cli", "-p", "Earliest", "-n", "3"]
    shown = subprocess.check_output([*tool, "--schema-type", "auto_consume"], text=True, timeout=SECONDS)
    assert shown.count('{"id":42,"item":"') == 3
    consumer = server.app.subscribe(topic, "s", schema=avro(V2), initial_position=pulsar.InitialPosition.Earliest)
    *typed, last = (consumer.receive(SECONDS * 1000) for _ in range(10))
    assert [(one.partition_key(), one.value()) for one in typed] == [("7", one | {"note": "-"}) for one in orders] * 3
    assert last.data()[int(last.properties()["__untranslated_from"]) :] == foreign
    with pytest.raises((EOFError, IndexError)):
        last.value()


@pytest.mark.parametrize("server", [SMALL], indirect=True)
def test_a_record_that_a_pulsar_producer_has_chunked_is_not_misread(server):
    value = AvroSerializer(registry(server), V1)(TEA | {"item": random.Random(1).randbytes(150_000).hex()}, VALUE)
    typed, plain = server.app.subscribe("t", "typed", schema=avro(V1)), server.app.subscribe("t", "plain")
    for codec, name in (pulsar.CompressionType.NONE, None), (pulsar.CompressionType.ZLib, "ZLIB"):
        server.app.create_producer("t", chunking_enabled=True, compression_type=codec).send(value, partition_key="k")
        message = typed.receive(SECONDS * 1000)
        with pytest.raises((EOFError, IndexError)):
            message.value()
        kept = message.data()[int(message.properties()["__untranslated_from"]) :]
        assert (message.partition_key(), message.properties().get("__untranslated_compression")) == ("k", name)
        assert (zlib.decompress(kept) if name else kept) == plain.receive(SECONDS * 1000).data() == value


@pytest.mark.parametrize("server", [SMALL], indirect=True)
def test_without_a_subject_only_a_chunked_record_with_an_id_is_undecodable(server):
    typed = server.app.subscribe("t", "typed", schema=avro(V1))
    order = TEA | {"item": random.Random(1).randbytes(150_000).hex()}
    value = AvroSerializer(registry(server), V1)(order, SerializationContext("u", MessageField.VALUE))
    for codec in pulsar.CompressionType.__members__.values():
        producer = server.app.create_producer("t", chunking_enabled=True, compression_type=codec)
        producer.send(value)
        producer.send(value[5:])
        framed, plain = (typed.receive(SECONDS * 1000) for _ in range(2))
        with pytest.raises((EOFError, IndexError)):
            framed.value()
        assert ("__untranslated_from" in framed.properties(), plain.value() == order) == (True, True), codec


@pytest.mark.parametrize("server", [SMALL], indirect=True)
def test_a_batch_that_outgrows_the_size_limit_is_not_misread(server):
    AvroSerializer(registry(server), V1)(TEA, VALUE)
    consumer, wire, chance = server.app.subscribe("t", "s", schema=avro(V1)), Wire(server.kafka_port), random.Random(1)
    for count, size, omitted in (1, 99_700, 0), (32, 3100, 4):
        values = [b"\0\0\0\0\x63" + chance.randbytes(size) for _ in range(count)]
        assert wire.produce("t", batch(*values))[0] == 0
        for index, value in enumerate(values):
            message = consumer.receive(SECONDS * 1000)
            with pytest.raises((EOFError, IndexError)):
                message.value()
            if index >= count - omitted:
                assert message.properties() == {"__untranslated_omitted": str(len(value))}
            else:
                assert message.data().endswith(value) or base64.b64decode(*message.properties().values()) == value
    wire.close()


def test_a_batch_with_several_schemas_is_read_correctly_or_fails(server):
    old, new = (AvroSerializer(registry(server), text) for text in [V1, V2])
    foreign = AvroSerializer(registry(server), record(ITEM, ID))(TEA, SerializationContext("u", MessageField.VALUE))
    assert Wire(server.kafka_port).produce("t", batch(old(TEA, VALUE), new(TEA | {"note": "hot"}, VALUE), foreign)) == (
        0,
        0,
    )
    consumer = subscribe(server, avro(V2))
    assert received(consumer, 2) == [TEA | {"note": "-"}, TEA | {"note": "hot"}]
    last = consumer.receive(SECONDS * 1000)
    assert base64.b64decode(last.properties()["__untranslated_value"]) == foreign
    with pytest.raises((EOFError, IndexError)):
        last.value()
    page = f"/admin/v2/persistent/public/default/t-partition-0/ledger/{last.message_id().ledger_id()}/entries/0"
    (entry,) = server.get(page + "?typed=true")["entries"]
    assert base64.b64decode(entry["metadata"]["base64-schema-version"]) == (1).to_bytes(8)
    assert b"\x02-\x54\x06tea" in base64.b64decode(entry["payload"])
    assert "base64-schema-version" not in server.get(page)["entries"][0]["metadata"]


@pytest.mark.parametrize("has_subject", [False, True])
def test_an_id_that_was_never_imported_is_not_read_as_zeros(server, has_subject):
    schema = record(ID, {"name": "n", "type": "long"}, {"name": "m", "type": "long"}, ITEM)
    consumer = subscribe(server, avro(schema))
    if has_subject:
        assert ask(server, "POST /subjects/t-value/adopt") == [1]
    # The second value is plain Avro that only begins like an id.
    foreign = b"\0\0\0\0\x63\x54\x02\x02\x06tea"
    produce(server.producer(), "t", [foreign, b"\0\0\0\x06tea"])
    first = consumer.receive(SECONDS * 1000)
    assert base64.b64decode(first.properties()["__untranslated_value"]) == foreign
    with pytest.raises((EOFError, IndexError)):
        first.value()
    assert received(consumer) == [{"id": 0, "n": 0, "m": 0, "item": "tea"}]


def test_keys_reach_typed_consumers_as_text(server):
    def logical(of, name, **more):
        return {"type": of, "logicalType": name, **more}

    at = datetime.datetime(1969, 12, 31, 23, 59, 50, 1, datetime.UTC)
    cases = [
        ("string", 'a"ü', 'a"ü'),
        ("long", -300, "-300"),
        (json.loads(V1), TEA, '{"id":42,"item":"tea"}'),
        (["null", logical("bytes", "decimal", precision=5, scale=2)], decimal.Decimal("-0.05"), "-0.05"),
        (logical("long", "timestamp-micros"), at, "1969-12-31T23:59:50.000001Z"),
        (logical("int", "date"), at.date(), "1969-12-31"),
        (logical("int", "time-millis"), datetime.time(10), "10:00:00"),
        (
            {"type": "map", "values": {"type": "array", "items": ["null", "bytes"]}},
            {"a": [None, b"\xff"]},
            '{"a":[null,"/w=="]}',
        ),
        ("bytes", b"\x02a", "AmE="),
    ]
    ask(server, "PUT /config/t-key", {"compatibility": "NONE"})
    value, producer = AvroSerializer(registry(server), V1)(TEA, VALUE), server.producer()
    consumer = subscribe(server, avro(V1))
    for conf, (schema, key, expected) in zip(
        itertools.cycle([{}, {"schema.id.serializer": header_schema_id_serializer}]), cases
    ):
        context = SerializationContext("t", MessageField.KEY, [])
        sent = AvroSerializer(registry(server), json.dumps(schema), conf=conf)(key, context)
        produce(producer, "t", [value], key=sent, headers=context.headers)
        message = consumer.receive(SECONDS * 1000)
        assert (message.partition_key(), message.value()) == (expected, TEA)
        assert message.properties() == {"__original_key": base64.b64encode(sent).decode()}


@pytest.mark.parametrize("server", [SMALL], indirect=True)
def test_values_of_the_avro_schema_bytes_cross_in_both_directions(server):
    class AvroBytes(pulsar.schema.Schema):
        """Leaves the encoding to the test."""

        encode = decode = staticmethod(bytes)

    schema = AvroBytes(bytes, pulsar._pulsar.SchemaType.AVRO, "bytes", "AVRO")
    sent = AvroSerializer(registry(server), '"bytes"')(b"\x02tea", VALUE)
    produce(server.producer(), "t", [sent])
    server.app.create_producer("t", schema=schema).send(b"\x08\x02tea")
    assert received(subscribe(server, schema), 2) == [b"\x08\x02tea"] * 2
    assert fetched(server, 2) == [sent] * 2
    produce(server.producer(), "t", [sent[:5] + bytes(1 << 18)])
    assert received(subscribe(server, schema, "large"), 3)[2] == b"\x80\x80\x20" + bytes(1 << 18)


@pytest.mark.parametrize("strategy", [record_subject_name_strategy, topic_record_subject_name_strategy])
def test_subjects_that_are_named_after_records(server, strategy):
    def serialized(text, value):
        return AvroSerializer(registry(server), text, conf={"subject.name.strategy": strategy})(value, VALUE)

    ask(server, "POST /subjects/t-common/versions", record(name="Unrelated"))
    assert server.call("GET", TOPIC_SCHEMA)[0] == 404
    wire, hot = Wire(server.kafka_port), TEA | {"note": "hot"}
    assert wire.produce("t", batch(serialized(V1, TEA))) == (0, 0)
    if strategy is record_subject_name_strategy:
        ask(server, "POST /subjects/t-value/versions", V1)
    consumer = subscribe(server, avro(V2))
    assert received(consumer) == [TEA | {"note": "-"}]
    refund = serialized(record(ID, ITEM, name="Refund"), TEA)
    assert wire.produce("t", batch(serialized(V2, hot), refund)) == (0, 1)
    assert received(consumer) == [hot]
    assert base64.b64decode(consumer.receive(SECONDS * 1000).properties()["__untranslated_value"]) == refund


def test_references_and_ids_in_headers(server):
    schemas = registry(server)
    schemas.register_schema("order", Schema(V1))
    outer = Schema(
        record({"name": "order", "type": "Order"}, name="Cart"), "AVRO", [SchemaReference("Order", "order", 1)]
    )
    order = TEA | {"item": "green tea"}
    context = SerializationContext("t", MessageField.VALUE, [])
    value = AvroSerializer(schemas, outer, conf={"schema.id.serializer": header_schema_id_serializer})(
        {"order": order}, context
    )
    produce(server.producer(), "t", [value], headers=context.headers)
    assert AvroDeserializer(registry(server))(value, context) == {"order": order}
    note = {"name": "note", "type": "string", "default": "-"}
    reader = record(note, {"name": "order", "type": json.loads(V1)}, name="Cart")
    assert received(subscribe(server, avro(reader))) == [{"note": "-", "order": order}]
    assert server.get(TOPIC_SCHEMA)["type"] == "AVRO"


def test_json_records_cross_in_both_directions(server):
    schemas = registry(server)
    schemas.register_schema("id", Schema('{"type":"integer"}', "JSON"))
    properties = {"id": {"$ref": "id.json"}, "item": {"type": "string"}}
    text = json.dumps({"title": "Order", "type": "object", "properties": properties, "required": ["id", "item"]})
    serialize = JSONSerializer(Schema(text, "JSON", [SchemaReference("id.json", "id", 1)]), schemas)
    produce(server.producer(), "t", [serialize(TEA, VALUE)])
    assert json.loads(server.get(TOPIC_SCHEMA)["data"])["fields"] == [ID, ITEM]
    server.app.create_producer("t", schema=pulsar.schema.JsonSchema(Order)).send(Order(**TEA))
    assert received(subscribe(server, pulsar.schema.JsonSchema(Order)), 2) == [Order(**TEA)] * 2
    deserialize = JSONDeserializer(None, schema_registry_client=registry(server))
    assert [deserialize(value, VALUE) for value in fetched(server, 2)] == [TEA] * 2


@pytest.mark.parametrize("first", ["kafka", "pulsar"])
def test_protobuf_records_cross_in_both_directions(server, first):
    # The type is nested in the fourth of its file, which imports two others.
    event = Span.Event(name="tea", attributes=[{"key": "id", "value": {"int_value": 42}}])
    for writer in sorted(["kafka", "pulsar"], key=first.__ne__):
        if writer == "kafka":
            produce(server.producer(), "t", [ProtobufSerializer(Span.Event, registry(server))(event, VALUE)])
        else:
            server.app.create_producer("t", schema=Native(Span.Event)).send(event)
    assert received(subscribe(server, Native(Span.Event)), 2) == [event] * 2
    assert json.loads(server.get(TOPIC_SCHEMA)["data"])["rootMessageTypeName"] == Span.Event.DESCRIPTOR.full_name
    values = fetched(server, 2)
    deserialize = ProtobufDeserializer(Span.Event, schema_registry_client=registry(server))
    assert [deserialize(value, VALUE) for value in values] == [event] * 2
    assert values[0][5:] == values[1][5:]
    latest = ask(server, "GET /subjects/t-value/versions/latest")
    assert "  message Event {\n" in latest["schema"]
    assert ask(server, "POST /subjects/t-value", latest) == latest


def test_pulsars_records_get_their_ids_once_the_topic_has_a_subject(server):
    server.app.create_producer("t", schema=avro(V1)).send(TEA)
    assert fetched(server) == [b"\x54\x06tea"]
    assert ask(server, "POST /subjects/t-value/adopt") == [1]
    large = TEA | {"note": "x" * (6 << 20)}
    server.app.create_producer("t", schema=avro(V2), chunking_enabled=True).send(large)
    server.app.create_producer("t").send(b"plain")
    *typed, plain = fetched(server, 3)
    assert [AvroDeserializer(registry(server))(value, VALUE) for value in typed] == [TEA, large]
    assert plain == b"plain"
    assert ask(server, "GET /subjects/t-value/versions") == [1, 2]


def test_share_groups_get_the_ids_too(server):
    expected = AvroSerializer(registry(server), V1)(TEA, VALUE)
    assert server.call("PUT", "/admin/v2/persistent/public/default/t/subscription/workers")[0] == 204
    server.app.create_producer("t", schema=avro(V1)).send(TEA)
    consumer = ShareConsumer(server.options(group_id="workers"))
    consumer.subscribe(["t"])
    assert until(lambda: [message.value() for message in consumer.poll(0.1)], SECONDS) == [expected]
    consumer.close()


def test_a_subject_obeys_its_topic_and_outlives_it(server):
    register, strategy = (
        "POST /subjects/t-value/versions",
        "/admin/v2/namespaces/public/default/schemaCompatibilityStrategy",
    )
    assert server.call("POST", TOPIC_SCHEMA, {"type": "AVRO", "schema": V1})[0] in (200, 202)
    assert ask(server, register, '"int"') == 40901
    value = AvroSerializer(registry(server), V2)(TEA | {"note": ""}, VALUE)
    admin = server.admin()
    result(admin.delete_topics(["t"]))
    server.create_topic("t")
    produce(server.producer(), "t", [value])
    assert received(subscribe(server, avro(V1))) == [TEA]
    assert server.call("PUT", strategy, "FORWARD")[0] == 204
    assert ask(server, register, record(ID)) == 40901


def test_the_rules_of_a_subject_apply_to_pulsar_producers(server):
    register, renamed = "POST /subjects/t-value/versions", record(ID, ITEM, name="Purchase")
    check(server, [(register, V1, {"id": 1}), ("PUT /config/t-value", {"compatibility": "FULL_TRANSITIVE"}, {})])
    assert ask(server, register, renamed) == 40901
    with pytest.raises(pulsar.IncompatibleSchema):
        server.app.create_producer("t", schema=avro(renamed))
    upload = {"type": "AVRO", "schema": renamed}
    assert server.call("POST", TOPIC_SCHEMA, upload)[0] == 409
    assert "false" in server.call("POST", TOPIC_SCHEMA.removesuffix("schema") + "compatibility", upload)[1]
    ask(server, "PUT /mode", {"mode": "READONLY"})
    server.app.create_producer("t", schema=avro(V1))
    with pytest.raises(pulsar.IncompatibleSchema):
        server.app.create_producer("t", schema=avro(V2))
    ask(server, "PUT /mode", {"mode": "READWRITE"})
    server.app.create_producer("t", schema=avro(V2))
    assert ask(server, register, record(ID, ITEM, {"name": "n", "type": "int", "default": 0}))["version"] == 3


def test_protobuf_texts_are_confluents_and_can_be_normalized(server):
    def file(*fields):
        return {"schemaType": "PROTOBUF", "schema": f"syntax='proto3'; message M {{ {' '.join(fields)} }} // note"}

    a, b, c = "int32 a=1 [(confluent.field_meta).doc='d'];", "M b=2;", "oneof o { bool c=3; }"
    text = 'syntax = "proto3";\n\nmessage M {\n  M b = 2;\n\n  oneof o {\n    bool c = 3;\n  }\n}\n'
    rows = [
        ("POST /subjects/x/versions", file(c, b), {"id": 1, "schema": text}),
        ("POST /subjects/x", {"schemaType": "PROTOBUF", "schema": text}, {"id": 1}),
        ("POST /subjects/x", file(c, b), {"id": 1}),
        ("POST /subjects/y/versions?normalize=true", file(b, a), {"id": 2}),
        ("POST /subjects/y?normalize=true", file(a, b), {"id": 2}),
        ("POST /subjects/y", file(b, a), 40403),
        ("POST /subjects/z/versions", file(b, a), {"id": 3}),
        ("PUT /config", {"normalize": True}, {"normalize": True, "compatibility": None}),
        ("GET /config", None, {"normalize": True, "compatibilityLevel": "BACKWARD"}),
        ("POST /subjects/y", file(b, a), {"id": 2}),
        ("POST /subjects/z/versions", file(b, a), {"id": 3}),
        ("PUT /config/y", {"normalize": False}, {"normalize": False}),
        ("POST /subjects/y", file(b, a), 40403),
    ]
    check(server, rows)


def test_tenants_and_grants_guard_the_subjects(kafka, tmp_path):
    (tmp_path / "key").write_bytes(SECRET)
    server = kafka(
        headers={"Authorization": f"Bearer {token('admin')}"},
        authenticationEnabled="true",
        authenticationProviders=f"{CLASSES}Token",
        tokenSecretKey=f"file://{tmp_path}/key",
        authorizationEnabled="true",
        superUserRoles="admin",
    )
    for method, path, body in [
        ("PUT", "tenants/shop", {"adminRoles": ["owner"], "allowedClusters": ["standalone"]}),
        ("PUT", "namespaces/shop/eu", None),
        ("PUT", "persistent/shop/eu/t", None),
        ("POST", "persistent/shop/eu/t/permissions/writer", ["produce"]),
        ("POST", "namespaces/shop/eu/permissions/reader", ["consume"]),
    ]:
        assert server.call(method, f"/admin/v2/{path}", body)[0] == 204

    def role(name, root="/schema-registry/shop/eu"):
        return registry(server, root, **{"basic.auth.user.info": f"any:token:{token(name)}"})

    assert role("admin", ROOT).register_schema("t-value", Schema(V2)) == 1
    assert role("writer").register_schema("shop/eu/t-value", Schema(V1)) == 1
    assert role("owner").register_schema("u-value", Schema(V2)) == 2
    assert role("writer").get_schema(1).schema_str == V1
    assert role("reader").get_subjects() == ["t-value", "u-value"]
    borrowing = Schema('"Order"', "AVRO", [SchemaReference("Order", "u-value", 1)])
    for status, request, *arguments in [
        (401, registry(server).get_subjects),
        (403, role("owner", ROOT).get_subjects),
        (403, role("owner", ROOT).get_schema, 1),
        (403, role("owner", ROOT).get_schema, 99),
        (403, role("writer").get_schema, 2),
        (403, role("writer").register_schema, "u-value", Schema(V1)),
        (403, role("writer").register_schema, "t-key", borrowing),
        (403, role("writer").set_compatibility, "t-value", "NONE"),
        (403, role("writer").delete_subject, "t-value"),
        (403, role("reader").register_schema, "t-value", Schema(V2)),
        (404, role("owner", "/schema-registry/shop/us").register_schema, "t-key", Schema(V2)),
    ]:
        with pytest.raises(SchemaRegistryError) as refused:
            request(*arguments)
        assert refused.value.http_status_code == status, (request, arguments)
    for method, path in [
        ("DELETE", "persistent/shop/eu/t"),
        ("DELETE", "namespaces/shop/eu"),
        ("PUT", "namespaces/shop/eu"),
    ]:
        assert server.call(method, f"/admin/v2/{path}")[0] == 204
    assert role("owner").get_subjects(deleted=True) == []


def test_the_proxy_forwards_the_api(server, proxied):
    assert registry(proxied(server)).register_schema("a/b.avsc", Schema(V1)) == 1
    assert ask(server, "GET /subjects") == ["a/b.avsc"]


@pytest.mark.long
def test_races_and_a_crash_give_no_id_to_two_schemas(start_cluster):
    running = start_cluster()
    doomed, survivor = running.broker(), running.broker()
    confirmed = []

    def register(broker, writer):
        for number in itertools.count() if broker is doomed else range(12):
            # Every other schema is also registered by all other writers.
            text = record(name=f"R{number}_{writer * (number % 2)}")
            try:
                confirmed.append((ask(broker, f"POST /subjects/w{writer}-{number}/versions", text)["id"], text))
            except (OSError, http.client.HTTPException):
                assert broker is doomed
                return

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        writers = pool.map(register, [doomed, survivor] * 2, range(4))
        try:
            until(lambda: len(confirmed) >= 24, SECONDS, progress=lambda: len(confirmed))
        finally:
            doomed.kill9()
        list(writers)
    assert len(dict(confirmed)) == len({text for _, text in confirmed})
    for schema_id, text in confirmed:
        assert ask(survivor, f"GET /schemas/ids/{schema_id}")["schema"] == text
