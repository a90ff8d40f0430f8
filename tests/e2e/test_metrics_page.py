"""docs/metrics.md is what the processes tell."""

import os
import pathlib
import re

import pulsar

from bookies import Bookie
from hulse import until

PAGE = pathlib.Path(__file__).parents[2] / "docs/metrics.md"
HEAD = """# Metrics

What each process serves at `/metrics`, in Prometheus' text format. A test generates this page from running processes. Names are those
of Apache Pulsar and BookKeeper, so their dashboards work; names that begin with `hulse_` are our own.
`cargo xtask dashboards FOLDER…` tells which queries of your Grafana dashboards about brokers return data.

| key of a broker | effect |
|--|--|
| `exposeTopicLevelMetricsInPrometheus=false` | one sum for each namespace, without `topic` and without subscriptions |
| `exposeConsumerLevelMetricsInPrometheus=true` | adds the series with `consumer_name` |
| `exposeProducerLevelMetricsInPrometheus=true` | adds the series with `producer_name` |
| `exposeBundlesMetricsInPrometheus=true` | adds the series with `bundle` |
| `authenticationEnabled=true` | adds the counters `pulsar_authentication_success_total` and `…_failures_total` by `provider_name` and `auth_method`; reasons are in the log |
| `statsUpdateFrequencyInSecs` | the window of rates and of the `…_le_…` ranges |

As in the original, some series that only grow are typed as gauges. `hulse broker` has no `hulse_log_…` series: its bookies have the log.
"""


def table(title, text):
    families = {}
    for line in text.splitlines():
        if line.startswith("# TYPE"):
            labels = families.setdefault(tuple(line.split()[2:]), set())
        elif not line.startswith("#"):
            labels.update(re.findall(r'(\w+)="', line))
    rows = "".join(f"| `{name}` | {kind} | {', '.join(sorted(labels))} |\n" for (name, kind), labels in sorted(families.items()))
    return f"\n## {title}\n\n| name | type | labels |\n|--|--|--|\n{rows}"


def test_the_page_of_metrics_is_current(configured, proxied, tmp_path):
    details = {f"expose{level}LevelMetricsInPrometheus": "true" for level in ("Consumer", "Producer")}
    server = configured(statsUpdateFrequencyInSecs=1, exposeBundlesMetricsInPrometheus="true", **details)
    client = pulsar.Client(server.url)
    consumer, producer = client.subscribe("t", "s"), client.create_producer("t")

    def with_traffic():
        producer.send(b"x")
        consumer.receive(20_000)
        text = server.get("/metrics/", raw=True)
        return "pulsar_entry_size_count{" in text and text

    page = HEAD + table("Standalone and broker", until(with_traffic))
    client.close()
    bookie = Bookie(tmp_path / "bookie", "metadata-store:memory:local", autoRecoveryDaemonEnabled="true").start()
    try:
        page += table("Bookie and auto-recovery", re.sub(r"ledger_dir_\S+_usage", "ledger_dir_FOLDER_usage", bookie.get("/metrics", raw=True)))
    finally:
        bookie.stop()
    page += table("Proxy", proxied(server).get("/metrics", raw=True))
    if os.environ.get("WRITE_DOCS"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "docs/metrics.md is not current: run this test with WRITE_DOCS=1"
