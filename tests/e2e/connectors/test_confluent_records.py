"""Sinks, functions, SQL and the console decode the keys and values of Confluent's serializers."""

import json

import lake
import pytest
import runtimes_support
from confluent_kafka import TopicPartition
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from connector_suite import Bench, Instance
from connector_targets_database import Postgres
from database_support import bench, databases, db, on
from google.protobuf import descriptor_pb2, message_factory
from kafka_support import consume, kafka, produce
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from pulsar_support import quiet_client
from sql_support import record, shell
from test_connector_databases import reasons
from test_console import browse
from test_console_payloads import look
from test_schema_registry import registry
from wasm_support import PASS_THROUGH, path_with_hulse_io

assert all((bench, browse, databases, db, kafka))  # Fixtures.

FORMATS = ["avro", "json", "protobuf"]
TEA, EMPTY = {"item": "tea", "n": -42}, {"item": "", "n": 0}
UNKNOWN = b"\0\0\0\0\x63\x06tea\x54"


@pytest.fixture
def server(kafka, monkeypatch):
    monkeypatch.setenv("PATH", path_with_hulse_io())
    return kafka(**runtimes_support.SETTINGS)


def serialized(server, kind, topic, part, fields):
    context = SerializationContext(topic, part)

    def types(text, number):
        return {name: text if isinstance(value, str) else number for name, value in fields.items()}

    if kind == "avro":
        return AvroSerializer(registry(server), json.dumps(record(**types("string", "long"))))(fields, context)
    if kind == "json":
        properties = types({"type": "string"}, {"type": "integer"})
        schema = {"title": "R", "type": "object", "properties": properties, "required": list(fields)}
        return JSONSerializer(json.dumps(schema), registry(server))(fields, context)
    file = descriptor_pb2.FileDescriptorProto(name="r.proto", syntax="proto3", message_type=[{"name": "R"}])
    for number, (name, of) in enumerate(types("TYPE_STRING", "TYPE_SINT64").items(), 1):
        file.message_type[0].field.add(name=name, number=number, type=of, label="LABEL_OPTIONAL")
    message = message_factory.GetMessages([file])["R"]
    return ProtobufSerializer(message, registry(server))(message(**fields), context)


def write(server, kind, topic, *rows):
    """A row is an id and a value, which is serialized if it is a dictionary. Returns the bytes of the last one."""
    producer = server.producer()
    for number, fields in rows:
        key = serialized(server, kind, topic, "key", {"id": number})
        value = serialized(server, kind, topic, "value", fields) if isinstance(fields, dict) else fields
        produce(producer, topic, [value], key=key)
    return key, value


@on(Postgres)
@pytest.mark.parametrize("kind", FORMATS)
def test_a_table_follows_keys_values_and_tombstones(server, bench, db, kind):
    db.sql("CREATE TABLE items (id bigint PRIMARY KEY)")
    assert server.call("PUT", "/admin/v2/persistent/public/default/in")[0] == 204
    bench.sink({"insertMode": "UPSERT", "nullValueAction": "DELETE", "autoEvolve": True})
    write(server, kind, "in", (100, TEA), (2, TEA), (2, None), (0, EMPTY), (4, UNKNOWN))
    bench.settle()
    assert db.sql("SELECT id, item, n FROM items ORDER BY id") == [(0, "", 0), (100, "tea", -42)]
    assert ["import the id" in reason for reason in reasons(bench)] == [True]


def test_the_kafka_sink_keeps_the_schema_ids(server, tmp_path):
    sent = write(server, "avro", "in", (100, TEA))
    server.create_topic("copy")
    sink = Instance(server, "sink", "kafka", {"bootstrapServers": server.bootstrap, "topic": "copy"}, tmp_path)
    consumer = server.consumer("g")
    try:
        consumer.assign([TopicPartition("copy", 0, 0)])
        assert [(one.key(), one.value()) for one in consume(consumer, 1)] == [sent]
    finally:
        consumer.close()
        sink.kill()


def test_all_formats_land_in_one_table_of_parquet_files(server, tmp_path):
    for kind in FORMATS:
        write(server, kind, kind, (100, TEA), (0, EMPTY), (4, UNKNOWN))
    with Bench(server, lake.Files(tmp_path / "lake")) as files:
        sink = files.start(inputs=FORMATS)
        sink.until(lambda: sink.count("processed") == 6 and len(sink.exceptions) == 3, "the commits")
        rows = sorted((row["__key__"], row["item"], row["n"]) for row in files.target.rows())
        assert rows == [('{"id":0}', "", 0)] * 3 + [('{"id":100}', "tea", -42)] * 3
        assert all("import the id" in text for text in sink.exceptions)


def test_sql(server):
    for kind in FORMATS:
        write(server, kind, kind, (100, TEA), (0, EMPTY), (4, UNKNOWN))
    columns = "json_get_int(__key__, 'id') AS id, item, n + 1 AS m, __error__ LIKE '%import the id%' AS e"
    done = shell(server, "--format=csv", "-e", ";".join(f'SELECT {columns} FROM "{t}" ORDER BY 1' for t in FORMATS))
    assert done.stdout.replace(b'""', b"") == b"id,item,m,e\n0,,1,\n4,,,true\n100,tea,-41,\n" * 3, done.stderr


def test_the_console(server, browse):
    for kind in FORMATS:
        write(server, kind, kind, (100, TEA))
    values = [{"key": "a", "value": {"int_value": -1}}, {"key": "b", "value": {"double_value": 1.5}}]
    span = {"kind": "SPAN_KIND_CLIENT", "events": [{"time_unix_nano": 7, "attributes": values}]}
    value = ProtobufSerializer(Span, registry(server))(Span(**span), SerializationContext("nested", "value"))
    write(server, "avro", "nested", (100, value))
    look("confluent", server, json.dumps(dict.fromkeys(FORMATS, TEA) | {"nested": span}))


PYTHON = """
import json, pulsar
from pulsar.schema import Long, Record, String
class R(Record):
    item = String(required=True)
    n = Long(required=True)
class F(pulsar.Function):
    def process(self, value, context):
        return json.dumps({"item": value.item, "n": value.n} | json.loads(context.get_message_key()))
"""

PROTOBUF = """
from google.protobuf import descriptor_pb2, message_factory
fields = [{"name": "item", "number": 1, "type": "TYPE_STRING"}, {"name": "n", "number": 2, "type": "TYPE_SINT64"}]
file = descriptor_pb2.FileDescriptorProto(name="r", syntax="proto3", message_type=[{"name": "R", "field": fields}])
R = message_factory.GetMessages([file])["R"]
"""


@pytest.mark.parametrize("kind", FORMATS)
def test_typed_functions(server, kind):
    write(server, kind, "in", (4, UNKNOWN), (100, TEA))
    of = "protobuf_native" if kind == "protobuf" else kind
    config = {"inputs": [], "inputSpecs": {"in": {"schemaType": of}}}
    client = quiet_client(server)
    try:
        wasm = runtimes_support.Function(server, client, "w", "w.wasm", PASS_THROUGH, **config)
        config |= {"className": "p.F", "inputTypeClassName": "p.R"}
        code = PYTHON + (PROTOBUF if kind == "protobuf" else "")
        python = runtimes_support.Function(server, client, "p", "p.py", code, **config)
        assert json.loads(*wasm.receive(1)) == TEA
        assert json.loads(*python.receive(1)) == TEA | {"id": 100}
    finally:
        client.close()
