"""Reports which queries of Grafana dashboards return data: `cargo xtask dashboards DIRECTORY...`.

Prometheus scrapes a broker, a bookie and a proxy while every feature that the dashboards know of is in use.
"""

import argparse
import collections
import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import cluster
import confluent_kafka
import geo
import wire
from functions_support import PYTHON, Functions
from hulse import HERE, Server, free_port, until
from kafka_support import client_options
from proxies import Proxy
from wasm_support import path_with_hulse_io

OF_PULSAR = re.compile(
    r"\b(pulsar|bookie|bookkeeper_server|kop_server|auditor|replication_worker|caffeine|jetty|jvm|process_cpu)_"
    r'|\bup\{job="(bookie|broker|proxy)"'
)
OF_OTHER_PROGRAMS = re.compile(r'pulsar_detector_|job=~?"zookeeper"')

# Why a query may have no data. The first pattern that it matches counts.
EXCUSES = {
    r"jvm_|caffeine_": "asks about the JVM or a Java library",
    r"pulsar_sunit_|_breakdown_total|pulsar_lb_resource_usage": "needs the extensible load manager",
    r"pulsar_storage_(compact_|lakehouse_|wal_|backend_|read_entr)|__OFFLOAD": "asks about a commercial product",
    r"bookie_SERVER_STATUS\{[^}]*\} == 0": "counts read-only bookies, and there are none",
    r"write_cache_size|_cache_(hits|misses)|readahead|_(FORCE_WRITE|CB|EVENT)_QUEUE|KOP_EVENT|thread_executor": (
        "asks about a cache, queue or thread pool that Hulse does not have"
    ),
    r'instance=~"(instance|\$\$instance)"|quantile="1"': "has a mistake, so that Pulsar does not match it either",
}

# What somebody chooses in the menus. All other menus are set to "All".
CHOICES = {
    '=~"$topic"': '=~".*"',
    "$tenant/$namespace": "public/default",
    "$tenant": "public",
    "$namespace": "public/default",
    '"$topic"': '"persistent://public/default/t"',
    **dict.fromkeys(["$cluster", "$DataSource"], "test"),
    "$coordinator_id": "0",
    **dict.fromkeys(["$instance", "$broker", "$kubernetes_pod_name"], "one"),
    # The bookie's directory is part of this name.
    "bookie_ledger_dir__pulsar_data_bookkeeper_ledgers_0_usage{": '{__name__=~"bookie_ledger_dir_.*_usage",',
}

FUNCTION = """import os

from pulsar import Function


class Moody(Function):
    def process(self, input, context):
        context.record_metric("length", len(input))
        if input == "fail":
            raise ValueError("asked to fail")
        return os.urandom(6_000_000).hex() if input == "too large" else input
"""

TOPICS = "/admin/v2/persistent/public/default"
TC_CLIENT_CONNECT = 62


def queries(part: Any) -> Iterator[str]:
    if isinstance(part, dict):
        if part.get("expr"):
            yield part["expr"]
        part = list(part.values())
    if isinstance(part, list):
        for inner in part:
            yield from queries(inner)


def excuse(query: str) -> str | None:
    return next((why for pattern, why in EXCUSES.items() if re.search(pattern, query)), None)


@contextlib.contextmanager
def prometheus(folder: pathlib.Path, jobs: dict[str, Server]) -> Iterator[Callable[[str], bool]]:
    """Scrapes with the labels that Pulsar's Helm chart adds. Gives a function that tells whether a query has data."""
    labels = {"instance": "one", "kubernetes_pod_name": "one", "cluster": "test"}
    # The dashboards of functions expect that Kubernetes has displaced these two labels.
    copies = [{"source_labels": [label], "target_label": f"exported_{label}"} for label in ("namespace", "name")]
    configs = [
        {
            "job_name": job,
            "honor_labels": True,
            "static_configs": [{"targets": [server.web.removeprefix("http://")], "labels": labels}],
            "metric_relabel_configs": copies,
        }
        for job, server in jobs.items()
    ]
    (folder / "prometheus.yml").write_text(json.dumps({"global": {"scrape_interval": "2s"}, "scrape_configs": configs}))
    address = f"127.0.0.1:{free_port()}"

    def has_data(query: str) -> bool:
        for variable, choice in CHOICES.items():
            query = query.replace(variable, choice)
        query = urllib.parse.quote(re.sub(r"\$[A-Za-z]\w*", ".*", query))
        try:
            with urllib.request.urlopen(f"http://{address}/api/v1/query?query={query}") as answer:
                return any(series["value"][1] != "NaN" for series in json.load(answer)["data"]["result"])
        except OSError:
            return False

    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", *options, "--log.level=error"], cwd=folder) as process:
        try:
            until(lambda: time.sleep(0.5) or has_data("up"), seconds=60, what="the first scrape of Prometheus")
            yield has_data
            with urllib.request.urlopen(f"http://{address}/api/v1/targets") as answer:
                for target in json.load(answer)["data"]["activeTargets"]:
                    if target["lastError"]:
                        print(f"The last scrape of the {target['scrapePool']} failed: {target['lastError']}")
        finally:
            process.kill()


def start_servers(folder: pathlib.Path, kafka: str, stack: contextlib.ExitStack) -> dict[str, Server]:
    """Starts the servers to scrape, and the cluster `far`, with which `public/default` is replicated."""
    store = cluster.etcd(folder / "etcd")
    stack.callback(store.stop)
    running = cluster.Cluster(folder, store, hosts=[HERE], zkTimeout=30_000, autoRecoveryDaemonEnabled="true")
    stack.callback(running.bookies[0].kill9)
    (folder / "tier").mkdir()
    broker = running.broker(
        metadataStoreSessionTimeoutMillis=30_000,
        statsUpdateFrequencyInSecs=1,
        exposeConsumerLevelMetricsInPrometheus="true",
        transactionCoordinatorEnabled="true",
        managedLedgerOffloadDriver="filesystem",
        fileSystemURI=(folder / "tier").as_uri(),
        kafkaListeners=f"PLAINTEXT://{kafka}",
        functionsWorkerEnabled="true",
        downloadDirectory=folder / "functions",
        bindAddress="127.0.0.1",
        **PYTHON,
    )
    stack.callback(broker.stop)
    broker.name = "test"
    far = geo.Hulse(folder, "far").start()
    stack.callback(far.kill9)
    for server, other in [(broker, far), (far, broker)]:
        geo.register(server, other)
        geo.ask(server, "POST", "/admin/v2/tenants/public", {"allowedClusters": ["test", "far"]})
        geo.ask(server, "POST", "/admin/v2/namespaces/public/default/replication", ["test", "far"])
    proxy = Proxy(folder / "proxy", settings={"brokerServiceURL": broker.url, "brokerWebServiceURL": broker.web})
    stack.callback(proxy.start().kill9)
    return {"broker": broker, "bookie": running.bookies[0], "proxy": proxy, "far": far}


def start_functions(broker: Server, folder: pathlib.Path) -> None:
    admin = Functions(broker, folder)
    (folder / "moody.py").write_text(FUNCTION)
    code = ["--py", folder / "moody.py", "--classname", "moody.Moody"]
    admin.run("create", "--name", "moody", *code, "--inputs", "t", "--output", "results")
    source = ["--source-type", "data-generator", "--source-config", '{"sleepBetweenMessages": 500}']
    admin.run("create", "--name", "invent", *source, "--destination-topic-name", "people", group="sources")
    sink = ["--sink-type", "http", "--inputs", "idle", "--sink-config", json.dumps({"url": f"{broker.web}/unused"})]
    admin.run("create", "--name", "post", *sink, group="sinks")
    admin.wait_running("moody")


def start_traffic(servers: dict[str, Server], kafka: str, stack: contextlib.ExitStack) -> Callable[[], None]:
    """Returns a function that uses every feature once."""
    broker = servers["broker"]
    near, far = (stack.enter_context(geo.connected(servers[name])) for name in ("proxy", "far"))
    consumer, producers = near.subscribe("t", "s"), [near.create_producer("t"), far.create_producer("t")]
    for text in (b"fail", b"too large"):
        producers[0].send(text)

    def with_closed_ledger(topic: str) -> str:
        """Returns the path of an entry that is in no cache."""
        geo.ask(broker, "PUT", f"{TOPICS}/{topic}")
        geo.ask(broker, "PUT", f"{TOPICS}/{topic}/subscription/s")
        with contextlib.closing(near.create_producer(topic)) as producer:
            sent = producer.send(b"x")
        geo.ask(broker, "PUT", f"{TOPICS}/{topic}/unload")
        return f"{TOPICS}/{topic}/ledger/{sent.ledger_id()}/entry/{sent.entry_id()}"

    on_bookie, offloaded = with_closed_ledger("stored"), with_closed_ledger("old")
    geo.ask(broker, "PUT", f"{TOPICS}/old/offload", {"ledgerId": 2**62, "entryId": 0, "partitionIndex": -1})
    until(lambda: broker.get(f"{TOPICS}/old/offload")["status"] == "SUCCESS", what="the offloading")

    coordinator = stack.enter_context(contextlib.closing(wire.Connection(broker.port, timeout=60)))
    geo.ask(broker, "GET", "/lookup/v2/topic/persistent/pulsar/system/transaction_coordinator_assign-partition-0")
    coordinator.command(TC_CLIENT_CONNECT, wire.field(1, 1) + wire.field(2, 0))
    coordinator.read()

    writer = confluent_kafka.Producer(client_options(kafka))
    reader = confluent_kafka.Consumer(client_options(kafka, group_id="g", enable_auto_commit=False))
    stack.callback(reader.close)
    geo.ask(broker, "PUT", f"{TOPICS}/events/partitions", 1)
    reader.assign([confluent_kafka.TopicPartition("events", 0, 0)])

    def use_once() -> None:
        for producer in producers:
            producer.send(b"x")
            consumer.acknowledge(consumer.receive(60_000))
        writer.produce("events", b"x")
        writer.flush(60)
        reader.poll(0)
        geo.ask(broker, "PUT", f"{TOPICS}/stored/unload")
        for entry in (on_bookie, offloaded):
            broker.get(entry, raw=True)

    return use_once


def without_data(asked: set[str], folder: pathlib.Path, seconds: float) -> set[str]:
    """Asks again and again, until every query without an excuse has had data."""
    kafka = f"127.0.0.1:{free_port()}"
    with contextlib.ExitStack() as stack:
        servers = start_servers(folder, kafka, stack)
        start_functions(servers["broker"], folder)
        use_once = start_traffic(servers, kafka, stack)
        has_data = stack.enter_context(prometheus(folder, {job: servers[job] for job in servers if job != "far"}))
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not all(map(excuse, asked)):
            for _ in range(5):
                use_once()
                time.sleep(1)
            asked = {query for query in asked if not has_data(query)}
    return asked


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folders", nargs="+", type=pathlib.Path, help="with dashboards as *.json")
    parser.add_argument("--seconds", type=float, default=90, help="after which a query counts as having no data")
    options = parser.parse_args()
    found = {
        str(folder): list(queries([json.loads(file.read_text()) for file in sorted(folder.glob("*.json"))]))
        for folder in options.folders
    }
    every = {query for some in found.values() for query in some}
    asked = {query for query in every if OF_PULSAR.search(query) and not OF_OTHER_PROGRAMS.search(query)}
    if not asked:
        parser.error("no dashboard in these directories asks about Pulsar")
    if not shutil.which("prometheus"):
        parser.error("`prometheus` is not on the PATH")
    if not shutil.which("hulse-io"):
        os.environ["PATH"] = path_with_hulse_io()
    with tempfile.TemporaryDirectory() as folder:
        empty = without_data(asked, pathlib.Path(folder), options.seconds)

    def result(query: str) -> str:
        if query not in asked:
            return "asks about another program"
        return "returns data" if query not in empty else excuse(query) or f"UNEXPLAINED: {' '.join(query.split())}"

    for folder, some in found.items():
        rows = [*collections.Counter(map(result, some)).most_common(), ("all", len(some))]
        print(f"\n| {folder} | queries |\n|--|--|", *(f"| {what} | {count} |" for what, count in rows), sep="\n")
    return 0 if all(map(excuse, empty)) else 1


if __name__ == "__main__":
    sys.exit(main())
