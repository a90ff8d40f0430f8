"""The recipes for systems beside Hulse, each with its own commands against the real system."""

import contextlib
import json
import os
import re
import shutil
import socket

import kafka_clients
import languages
import pulsar_support
import pytest
import trino_server
from confluent_kafka import SerializingProducer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from harness import E2E
from hulse import free_port, until
from kafka_support import SECONDS, kafka
from moving import Guide

assert kafka  # A fixture.

pytestmark = pytest.mark.long

PAGE = "docs/start/other-systems.md"
QUICK_JVM = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


def test_trino_queries_a_topic_by_its_subject(kafka, tmp_path):
    (_, cli), server, port = trino_server.fetch(), kafka(), free_port()
    server.create_topic("orders", 2)
    registry = SchemaRegistryClient({"url": f"{server.web}/schema-registry/public/default"})
    schema = json.dumps({"type": "record", "name": "Order", "fields": [{"name": "amount", "type": "long"}]})
    producer = SerializingProducer(server.options() | {"value.serializer": AvroSerializer(registry, schema)})
    for amount in range(1000):
        producer.produce("orders", value={"amount": amount}, partition=amount % 2)
    assert producer.flush(SECONDS) == 0

    variables = {"KAFKA": server.bootstrap, "HULSE": server.web, "TRINO": f"http://127.0.0.1:{port}"}
    with Guide(PAGE, home := tmp_path / "trino", variables, {"trino": ["java", *QUICK_JVM, "-jar", cli]}) as guide:
        (home / "etc/catalog").mkdir(parents=True)
        guide.run("Trino")
        with trino_server.running(home, port, "kafka"):
            assert '"1000","499500"' in guide.run("A query")


def test_distributedlog_keeps_its_records_through_a_crash_of_all_bookies(cluster, tmp_path):
    *java, _, jars, _ = languages.jvm("distributedlog", "-Dio.netty.tryReflectionSetAccessible=true", "Events")
    running = cluster()
    address = running.store.removeprefix("zk:")
    programs, environment = {"java": [shutil.which("java"), *java[1:]]}, os.environ | {"CLASSPATH": jars}
    with Guide(PAGE, tmp_path / "guide", {"ZOOKEEPER": address}, programs, environment) as guide:
        guide.run("DistributedLog")
        for bookie in running.bookies:
            bookie.kill9()
        for bookie in running.bookies:
            bookie.start()
        again = [*java, "-cp", jars, guide.folder / "Events.java", f"distributedlog://{address}/logs", "again"]
        assert re.findall(r"record: (\w+)", kafka_clients.run(*again)) == ["hello", "again"]


@pytest.mark.parametrize("protocol", ["http/protobuf", "http/json"])
def test_the_collector_receives_the_spans_of_a_message(configured, tmp_path, monkeypatch, protocol):
    languages.need("go")
    languages.build(["go", "build", "-o", str(collector := languages.BUILD / "otelcol"), "."], E2E / "otelcol")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    port, trace = free_port(), "4bf92f3577b34da6a3ce929d0e0e4736"

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with Guide(PAGE, tmp_path / "guide", {"COLLECTOR": f"127.0.0.1:{port}"}, {"otelcol": [collector]}) as guide:
        guide.run("OpenTelemetry Collector")
        log = guide.folder / "collector.log"
        until(is_listening, SECONDS, "the collector")
        server = configured(tracingOtlpEndpoint=f"http://127.0.0.1:{port}")
        with pulsar_support.connected(server) as client, contextlib.closing(client.subscribe("t", "s")) as consumer:
            client.create_producer("t").send(b"m", properties={"traceparent": f"00-{trace}-00f067aa0ba902b7-01"})
            consumer.acknowledge(consumer.receive(SECONDS * 1000))
        expected = [trace, "broker.receive", "broker.dispatch", "broker.ack", "Str(hulse-broker)", "Str(hulse-bookie)"]
        until(lambda: all(text in log.read_text() for text in expected), SECONDS, "the spans")
        server.stop()
