"""Imports subjects into a cluster on a default etcd, and measures each quarter: cargo xtask bench registry-import

Each topic has a subject for its keys and one for its values, and each subject has a schema of its own. The run fails if
the last quarter takes half as many bytes again as the first, or twice its CPU time, if a lookup reads more than 4 KiB
from etcd, or if a translated record takes twice the CPU time that it takes with one subject.
"""

import http.client
import json
import pathlib
import re
import tempfile
import time
import urllib.request
from typing import Any

import confluent_kafka
import pulsar
from harness import running_cluster
from hulse import free_port
from kafka_support import client_options
from long_runs import Options
from processes import CpuMeter, cpu_seconds
from pulsar_support import connected

NAMESPACE, REGISTRY = "/admin/v2/namespaces/public/imported", "/schema-registry/public/imported"
TOPIC = "public/imported/shop.orders.table-0"
LOOKUPS, RECORDS = 50, 20_000


def schema(number: int) -> str:
    fields = [{"name": "id", "type": "long"}, {"name": "item", "type": "string"}]
    return json.dumps({"type": "record", "name": f"Record{number}", "fields": fields}, separators=(",", ":"))


def ask(broker: Any, method: str, path: str, body: object = None) -> Any:
    connection = http.client.HTTPConnection("127.0.0.1", broker.web_port, timeout=600)
    connection.request(method, path, json.dumps(body) if body else None)
    answer = connection.getresponse()
    text = answer.read()
    connection.close()
    assert answer.status < 300, text
    return json.loads(text or "null")


def etcd_metric(running: Any, name: str) -> float:
    with urllib.request.urlopen(f"http://127.0.0.1:{running.server.port}/metrics") as page:
        return float(re.findall(rf"^etcd_{name} (.*)", page.read().decode(), re.MULTILINE)[0])


def totals(running: Any) -> list[float]:
    """The time, the CPU time of all servers, and the size of etcd's database."""
    cpu = cpu_seconds(*(server.process.pid for server in [running.server, *running.bookies, *running.brokers]))
    return [time.monotonic(), cpu, etcd_metric(running, "mvcc_db_total_size_in_bytes")]


def register(broker: Any, number: int) -> None:
    subject = f"shop.orders.table-{number // 2}-{'value' if number % 2 else 'key'}"
    body = {"schema": schema(number), "id": number, "version": 1}
    ask(broker, "POST", f"{REGISTRY}/subjects/{subject}/versions", body)


def look_up(running: Any, last: int) -> float:
    """Returns the bytes that etcd sends for one lookup at the newest broker."""
    before, numbers = etcd_metric(running, "network_client_grpc_sent_bytes_total"), range(last, 0, -last // LOOKUPS)
    for number in numbers:
        assert ask(running.brokers[-1], "GET", f"{REGISTRY}/schemas/ids/{number}")["schema"] == schema(number)
    return (etcd_metric(running, "network_client_grpc_sent_bytes_total") - before) / len(numbers)


def translate(broker: Any, kafka: str) -> float:
    """Returns the broker's CPU microseconds for a record from a Kafka producer to a typed Pulsar reader."""
    typed = pulsar.schema.AvroSchema(None, json.loads(schema(1)))
    producer = confluent_kafka.Producer(client_options(kafka, batch_num_messages=100))
    with connected(broker) as app:
        reader = app.create_reader(f"persistent://{TOPIC}", pulsar.MessageId.latest, typed)
        for count in (1, RECORDS):
            meter = CpuMeter(broker.process.pid)
            for _ in range(count):
                producer.produce(TOPIC, b"\0\0\0\0\x01\x54\x06tea")
            assert producer.flush(60) == 0
            assert all(reader.read_next(60_000).data() == b"\x54\x06tea" for _ in range(count))
        return meter.lap() / RECORDS * 1e6


def main() -> None:
    parser = Options("bench registry-import", __doc__)
    parser.add("--subjects", 20_000, "at least 800")
    quarter, costs, kafka = parser.parse_args().subjects // 4, [], f"127.0.0.1:{free_port()}"
    with tempfile.TemporaryDirectory() as folder, running_cluster(pathlib.Path(folder), zkTimeout=30_000) as running:
        broker = running.broker(metadataStoreSessionTimeoutMillis=30_000, kafkaListeners=f"PLAINTEXT://{kafka}")
        ask(broker, "PUT", NAMESPACE)
        ask(broker, "PUT", f"{REGISTRY}/mode", {"mode": "IMPORT"})
        register(broker, 1)
        alone = translate(broker, kafka)
        print(f"With one subject, a record takes {alone:.1f} µs.")
        print("subjects  seconds  CPU seconds  MB of etcd  bytes per lookup  µs per record")
        for last in range(quarter, 4 * quarter + 1, quarter):
            before = totals(running)
            for number in range(last - quarter + 1, last + 1):
                register(broker, number)
            seconds, cpu, size = (now - then for now, then in zip(totals(running), before, strict=True))
            lookup, record = look_up(running, last), translate(broker, kafka)
            print(f"{last:8} {seconds:8.1f} {cpu:12.1f} {size / 1e6:11.1f} {lookup:17.0f} {record:14.1f}", flush=True)
            costs.append((cpu, size))
        other, began = running.broker(metadataStoreSessionTimeoutMillis=30_000), time.monotonic()
        assert len(ask(other, "GET", f"{REGISTRY}/subjects")) == last
        print(f"A new broker lists them in {time.monotonic() - began:.1f} s.")
        print(f"A lookup there takes {look_up(running, last):.0f} bytes.")
        broker.announce("connection lost")
        other.stop()
        began = time.monotonic()
        ask(broker, "DELETE", f"/admin/v2/persistent/{TOPIC}?force=true")
        ask(broker, "DELETE", NAMESPACE)
        print(f"The namespace is deleted in {time.monotonic() - began:.1f} s.")
    if cpu > 2 * costs[0][0] or size > 1.5 * costs[0][1] or lookup > 4096 or record > 2 * alone:
        raise SystemExit("the cost grows with the number of subjects")


if __name__ == "__main__":
    main()
