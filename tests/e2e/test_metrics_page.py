"""docs/reference/metrics.md is what the processes tell. The meanings are written in the page, and kept from there."""

import os
import pathlib
import re

import pulsar

from bookies import Bookie
from hulse import until

PAGE = pathlib.Path(__file__).parents[2] / "docs/reference/metrics.md"
ROW = re.compile(r"^\| `(\w+)` \| \w+ \| .* \| (.*) \|$", re.MULTILINE)
HEAD = """# Metrics

This page lists the metrics that each process serves at `/metrics` in the Prometheus text format. A test takes their names, types and labels from running processes.
The names are those of Apache Pulsar and BookKeeper, so their dashboards work. Names that begin with `hulse_` exist only in Hulse.
`cargo xtask dashboards DIRECTORY…` reports which queries of your Grafana dashboards [return data](../operating/dashboards.md).

| Broker setting | Effect |
|--|--|
| `exposeTopicLevelMetricsInPrometheus=false` | Reports one sum per namespace, without the `topic` label and without subscription metrics. |
| `exposeConsumerLevelMetricsInPrometheus=true` | Adds the series with the label `consumer_name`. |
| `exposeProducerLevelMetricsInPrometheus=true` | Adds the series with the label `producer_name`. |
| `exposeBundlesMetricsInPrometheus=true` | Adds the series with the label `bundle`. |
| `authenticationEnabled=true` | Adds the counters `pulsar_authentication_success_total` and `pulsar_authentication_failures_total`, labelled by `provider_name` and `auth_method`. The reasons for failures are in the log. |
| `statsUpdateFrequencyInSecs` | Sets the time window of rates and of the `…_le_…` buckets. |

The histograms `hulse_write_latency_seconds` and `hulse_read_latency_seconds` give percentiles per namespace, or summed per broker. A write lasts from when
the topic takes a message to its receipt. Reads are those from bookies or tiered storage, not from the entry cache. Processes that use ZooKeeper or
etcd add `hulse_metadata_latency_seconds`.

```promql
histogram_quantile(0.99, sum by (namespace, le) (rate(hulse_write_latency_seconds_bucket[5m])))
```

Each open [condition](../operating/operations.md#conditions) adds a series `hulse_condition`, with the labels `condition` and those of its subject, and with its figure as the value.
A [symptom](operations.md#symptoms) also has the label `origin`. While its cause is open, it has its series, but `hulse_open_conditions` does not count it.
A time that is left is negative. Each loaded file of certificates adds `hulse_certificate_expiry_timestamp_seconds`, with the label `file`.
Each [background job](../operating/operations.md#background-jobs) that has succeeded adds `hulse_job_last_success_timestamp_seconds`, with the label `task`.
A node also serves these metrics of its bookie on the broker's port: `auditor_…`, `replication_worker_…`, `hulse_garbage_…`, `bookie_SERVER_STATUS`, and the latencies of adds and reads.

An *entry* is a message or a whole batch. The *window* is the last period of `statsUpdateFrequencyInSecs`, and a `…_le_…` *bucket* counts in that window without the smaller buckets.
As in Pulsar, some series that only increase have the type gauge. `hulse broker` has no `hulse_log_…` and `bookie_…` series, because the message log is on the bookies.
It adds the metrics of [load balancing](../clusters/load-balancing.md#seeing-what-the-balancer-does), and the size of its [view of the metadata](../internals/metadata-store.md#the-view).
"""


def table(title, text):
    families = {}
    for line in text.splitlines():
        if line.startswith("# TYPE"):
            labels = families.setdefault(tuple(line.split()[2:]), set())
        elif not line.startswith("#"):
            labels.update(re.findall(r'(\w+)="', line))
    # Whether a condition is open depends on the machine.
    families.pop(("hulse_condition", "gauge"), None)
    # Whether a job has run yet depends on the moment.
    families.pop(("hulse_job_last_success_timestamp_seconds", "gauge"), None)
    meanings = dict(ROW.findall(PAGE.read_text()))
    rows = "".join(
        f"| `{name}` | {kind} | {', '.join(sorted(labels))} | {meanings.get(name, '')} |\n"
        for (name, kind), labels in sorted(families.items())
    )
    return f"\n## {title}\n\n| name | type | labels | meaning |\n|--|--|--|--|\n{rows}"


def test_the_page_of_metrics_is_current(configured, proxied, tmp_path):
    details = {f"expose{level}LevelMetricsInPrometheus": "true" for level in ("Consumer", "Producer")}
    details |= {"exposeSubscriptionBacklogAgeInPrometheus": "true", "backlogQuotaCheckIntervalInSeconds": 1}
    server = configured(statsUpdateFrequencyInSecs=1, exposeBundlesMetricsInPrometheus="true", **details)
    client = pulsar.Client(server.url)
    consumer, producer = client.subscribe("t", "s"), client.create_producer("t")

    def with_traffic():
        producer.send(b"x")
        consumer.receive(20_000)
        text = server.get("/metrics/", raw=True)
        return "pulsar_entry_size_count{" in text and "pulsar_subscription_storage_backlog_age_seconds{" in text and text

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
    assert PAGE.read_text() == page, "docs/reference/metrics.md is not current: run this test with WRITE_DOCS=1"
    unexplained = [name for name, meaning in ROW.findall(page) if not meaning]
    assert not unexplained, "write the meaning of each of these metrics into docs/reference/metrics.md"
