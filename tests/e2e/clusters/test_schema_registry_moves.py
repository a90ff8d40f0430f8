"""Confluent's records stay decodable in two tenants while topics move, and while the metadata store is away."""

import base64
import json
import signal

import confluent_kafka
import pulsar
import pytest
from cluster_faults import freeze
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from hulse import free_port, until
from kafka_support import SECONDS, client_options, produce
from pulsar_support import connected
from sql_support import record
from test_store_outage import WITHOUT_STORE

pytestmark = pytest.mark.long

TEA = {"id": 42, "item": "tea"}
# Both get the same id.
SCHEMAS = {"public/default": record(id="long", item="string"), "shop/eu": record(item="string", id="long")}


def test_records_are_decoded_through_moves_and_an_outage(start_cluster):
    running, ports = start_cluster(), [free_port(), free_port()]
    brokers = [running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}") for port in ports]
    first = brokers[0]
    for server in [*brokers, *running.bookies]:
        server.announce(WITHOUT_STORE + "|connection lost")
    assert first.call("PUT", "/admin/v2/tenants/shop", {"allowedClusters": first.get("/admin/v2/clusters")})[0] == 204
    assert first.call("PUT", "/admin/v2/namespaces/shop/eu")[0] == 204
    producer = confluent_kafka.Producer(client_options(f"127.0.0.1:{ports[0]}", enable_idempotence=True))

    def send(namespace, broker, key):
        registry = SchemaRegistryClient({"url": f"{broker.web}/schema-registry/{namespace}"})
        topic, schema = f"{namespace}/t", SCHEMAS[namespace]
        added = {"name": key, "type": "long", "default": 0}
        evolved = json.dumps(schema | {"fields": [added, *schema["fields"]]})
        value = AvroSerializer(registry, evolved)(TEA | {key: 7}, SerializationContext(topic, "value"))
        produce(
            producer, topic, [value], key=AvroSerializer(registry, '"string"')(key, SerializationContext(topic, "key"))
        )
        return value

    def receive(reader):
        return reader.read_next(SECONDS * 1000)

    with connected(first) as app:
        readers = {}
        for namespace, schema in SCHEMAS.items():
            typed = pulsar.schema.AvroSchema(None, schema)
            readers[namespace] = app.create_reader(f"persistent://{namespace}/t", pulsar.MessageId.earliest, typed)
            app.subscribe(f"persistent://{namespace}/t", "keep").close()
        for key in "abc":
            for namespace, reader in readers.items():
                lookup = f"/lookup/v2/topic/persistent/{namespace}/t"
                owner, other = brokers if first.get(lookup)["brokerUrl"] == first.url else brokers[::-1]
                bundle = owner.get(f"{lookup}/bundle", raw=True).strip('"')
                move = f"/admin/v2/namespaces/{namespace}/{bundle}/unload?destinationBroker={other.id}"
                assert owner.call("PUT", move)[0] == 204
                value = send(namespace, owner, key)
                message = receive(reader)
                assert (message.partition_key(), message.value()) == (key, TEA)

        freeze(running.server.process)
        try:
            unknown = b"\0\0\0\0\x63\x06tea\x54"
            produce(producer, "shop/eu/t", [unknown, value])
            assert base64.b64decode(receive(reader).properties()["__untranslated_value"]) == unknown
            assert receive(reader).value() == TEA
        finally:
            running.server.process.send_signal(signal.SIGCONT)
        until(lambda: first.call("GET", "/schema-registry/shop/eu/subjects")[0] == 200, SECONDS)
