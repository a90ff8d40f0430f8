"""Imports subjects into a cluster on a default etcd, and measures each quarter: cargo xtask registry-import

Each subject is that of a topic and has a schema of its own. The run fails if the last quarter takes half as many bytes
again as the first, or twice its CPU time, or if a lookup reads more than 4 KiB from etcd.
"""

import argparse
import http.client
import json
import os
import pathlib
import re
import tempfile
import time
import urllib.request
from typing import Any

from harness import running_cluster

NAMESPACE, REGISTRY = "/admin/v2/namespaces/public/imported", "/schema-registry/public/imported"
LOOKUPS = 200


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
    servers = [running.server, *running.bookies, *running.brokers]
    stats = [pathlib.Path(f"/proc/{server.process.pid}/stat").read_text().split() for server in servers]
    cpu = sum(int(stat[13]) + int(stat[14]) for stat in stats) / os.sysconf("SC_CLK_TCK")
    return [time.monotonic(), cpu, etcd_metric(running, "mvcc_db_total_size_in_bytes")]


def look_up(running: Any, number: int, count: int) -> float:
    """Returns the bytes that etcd sends for one lookup at the broker that does not import."""
    before = etcd_metric(running, "network_client_grpc_sent_bytes_total")
    for _ in range(count):
        assert ask(running.brokers[1], "GET", f"{REGISTRY}/schemas/ids/{number}")["schema"] == schema(number)
    return (etcd_metric(running, "network_client_grpc_sent_bytes_total") - before) / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subjects", type=int, default=20_000, help="at least 800")
    quarter, costs = parser.parse_args().subjects // 4, []
    with tempfile.TemporaryDirectory() as folder, running_cluster(pathlib.Path(folder), zkTimeout=30_000) as running:
        broker, other = (running.broker(metadataStoreSessionTimeoutMillis=30_000) for _ in range(2))
        ask(broker, "PUT", NAMESPACE)
        ask(broker, "PUT", f"{REGISTRY}/mode", {"mode": "IMPORT"})
        print("subjects  seconds  CPU seconds  MB of etcd  bytes per lookup")
        for last in range(quarter, 4 * quarter + 1, quarter):
            before = totals(running)
            for number in range(last - quarter + 1, last + 1):
                body = {"schema": schema(number), "id": number, "version": 1}
                ask(broker, "POST", f"{REGISTRY}/subjects/shop.orders.table-{number}-value/versions", body)
            seconds, cpu, size = (now - then for now, then in zip(totals(running), before, strict=True))
            look_up(running, last, 1)
            lookup = look_up(running, last, LOOKUPS)
            print(f"{last:8} {seconds:8.1f} {cpu:12.1f} {size / 1e6:11.1f} {lookup:17.0f}", flush=True)
            costs.append((cpu, size, lookup))
        other.stop()
        other.start()
        began = time.monotonic()
        assert len(ask(other, "GET", f"{REGISTRY}/subjects")) == 4 * quarter
        print(f"A restarted broker lists them in {time.monotonic() - began:.1f} s.")
        began = time.monotonic()
        ask(broker, "DELETE", NAMESPACE)
        print(f"The namespace is deleted in {time.monotonic() - began:.1f} s.")
    if cpu > 2 * costs[0][0] or size > 1.5 * costs[0][1] or lookup > 4096:
        raise SystemExit("the cost grows with the number of subjects")


if __name__ == "__main__":
    main()
