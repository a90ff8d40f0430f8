"""The alert rules and the Grafana dashboard, evaluated by `promtool` on made-up series and on those of real servers."""

import json
import re

import geo
import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from containers import PACKAGING, render_chart, tool
from functions_support import PYTHON, Functions
from hulse import until
from kafka_support import kafka, produce, result
from nodes import running_nodes
from test_authentication import CLASSES, SECRET, token

pytestmark = pytest.mark.long

assert kafka  # A fixture.

RULES = (PACKAGING / "helm/monitoring/alerts.yaml").resolve()
DASHBOARD = PACKAGING / "helm/monitoring/dashboard.json"

QUIET, WARNING, CRITICAL, BOTH = (), ("warning",), ("critical",), ("warning", "critical")
MINUTES = 420
GIB = 1 << 30
TOPIC = {"namespace": "n", "topic": "t"}
REMOTE = TOPIC | {"remote_cluster": "r"}


def series(name, values, **labels):
    """A number is constant. Text is in promtool's notation, with one value a minute."""
    return name, labels, values if isinstance(values, str) else f"{values}+0x{MINUTES}"


def growing(per_minute):
    return f"0+{per_minute}x{MINUTES}"


def subscription(on="t", **values):
    labels = TOPIC | {"topic": on, "subscription": "s"}
    return [series(f"pulsar_subscription_{metric}", value, **labels) for metric, value in values.items()]


def storage(**values):
    return [series(f"pulsar_storage_{metric}", value, **TOPIC) for metric, value in values.items()]


def tenant(resource, **values):
    return [series(f"hulse_tenant_{name}", value, tenant="a", resource=resource) for name, value in values.items()]


def replication(**values):
    return [series(f"pulsar_replication_{metric}", value, **REMOTE) for metric, value in values.items()]


def publishes(percent, seconds, per_minute=1000, name="hulse_publish_latency_seconds"):
    """So many percent of the publishes take up to `seconds`, and the others a millisecond."""
    fast = per_minute * (100 - percent) / 100
    bounds = (0.001, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1)
    buckets = {bound: per_minute if bound >= seconds else fast for bound in bounds}
    found = [series(f"{name}_bucket", growing(count), le=le) for le, count in (buckets | {"+Inf": per_minute}).items()]
    return [*found, series(f"{name}_count", growing(per_minute))]


def requests(kind, p99_ms, per_minute=1000):
    name = f"bookkeeper_server_{kind}_ENTRY_REQUEST"
    return [
        series(name, p99_ms, success="true", quantile="0.99"),
        series(name, 9000, success="true", quantile="1.0"),
        series(name, 9000, success="false", quantile="0.99"),
        series(f"{name}_count", growing(per_minute), success="true"),
    ]


def syncs(p99_ms, per_minute=1000):
    sync = series("bookie_journal_JOURNAL_SYNC", p99_ms, success="true", quantile="0.99", journalIndex=0)
    return [sync, *requests("ADD", 1, per_minute)]


def bookies(*statuses):
    return [series("bookie_SERVER_STATUS", status, instance=index) for index, status in enumerate(statuses)]


def disks(*percents):
    return [series(f"bookie_ledger_dir__disk{index}_usage", percent) for index, percent in enumerate(percents)]


def lasting(what, days):
    return [series(f"hulse_{what}_seconds_until_full", int(days * 86400))]


def store(percent):
    return [series("hulse_metadata_store_used_bytes", percent), series("hulse_metadata_store_quota_bytes", 100)]


def brokers(*megabytes, standalone=False):
    found = [series("pulsar_broker_throughput_in", each * 10**6, instance=n) for n, each in enumerate(megabytes)]
    return found + [series("hulse_lb_leader", 0, instance=n) for n in range(len(megabytes)) if not standalone]


def bundle(megabytes):
    return [series("pulsar_bundle_msg_throughput_in", megabytes * 10**6, bundle="b", instance=0)]


def condition(name, value, **labels):
    return [series("hulse_condition", value, condition=f"Hulse{name}", **labels)]


def symptom_cases(name, fired):
    """A symptom alerts by itself, unless a cause of its origin does."""

    def symptom(origin, seconds=40):
        return condition(name, seconds, origin=origin, broker="b", **TOPIC)

    outage = condition("MetadataStoreUnreachable", 1, server="s")
    down = [series(metric, "1x9", instance="two") for metric in ("pulsar_version_info", "hulse_open_conditions")]
    down.append(series("up", "1x9 0x420", instance="two"))
    return [
        (symptom("cluster"), fired),
        (symptom("cluster", "40x9"), QUIET),
        (symptom("cluster") + outage, QUIET),
        (symptom("cluster") + down, QUIET),
        (symptom("topic") + outage, fired),
        (symptom("limit"), QUIET),
    ]


def exceptions(**per_second):
    name = "pulsar_function_{}_exceptions_total"
    return [series(name.format(kind), growing(60 * rate), fqfn="f") for kind, rate in per_second.items()]


# For each alert: the series of one cluster, and the severities that fire after MINUTES.
CASES = {
    "HulseServerDown": [
        ([series("up", "1x9 0x420"), series("pulsar_version_info", "1x9")], CRITICAL),
        ([series("up", "1x9 0x420"), series("bookie_SERVER_STATUS", "1x9")], CRITICAL),
        ([series("up", "1x9 stale"), series("pulsar_version_info", "1x9 stale")], CRITICAL),
        ([series("up", 1), series("pulsar_version_info", 1)], QUIET),
        ([series("up", 0)], QUIET),  # Another program.
    ],
    "HulseOpeningsFailing": symptom_cases("OpeningsFailing", CRITICAL),
    "HulsePublishesFailing": symptom_cases("PublishesFailing", CRITICAL),
    "HulseDeliveryStalled": [
        *symptom_cases("DeliveryStalled", WARNING),
        (condition("DeliveryStalled", 601, origin="topic", **TOPIC), BOTH),
    ],
    "HulseUpgradeNotFinalized": [
        ([series("hulse_upgrade_not_finalized", values, cluster_version="0.6")], fired)
        for values, fired in ((1, WARNING), ("0x120 1x300", QUIET), (0, QUIET))
    ],
    "HulseAuthenticationFailures": [
        ([series("pulsar_authentication_failures_total", growing(70), auth_method="token")], WARNING),
        ([series("pulsar_authentication_failures_total", growing(50), auth_method="token")], QUIET),
    ],
    "HulseFunctionErrors": [(exceptions(user=6, system=5), WARNING), (exceptions(user=9, system=0), QUIET)],
    "HulsePublishLatencyP99High": [
        (publishes(2, 0.5), BOTH),
        (publishes(2, 0.1), WARNING),
        (publishes(2, 0.05), QUIET),
        (publishes(0.5, 0.5), QUIET),
        (publishes(2, 0.5, per_minute=90), QUIET),
    ],
    "HulsePublishLatencyP95High": [
        (publishes(6, 0.2), BOTH),
        (publishes(6, 0.05), WARNING),
        (publishes(4, 0.2), QUIET),
        (publishes(6, 0.2, per_minute=90), QUIET),
    ],
    "HulseReadLatencyP99High": [
        (publishes(2, 0.2, name="hulse_read_latency_seconds"), BOTH),
        (publishes(2, 0.05, name="hulse_read_latency_seconds"), WARNING),
        (publishes(2, 0.02, name="hulse_read_latency_seconds"), QUIET),
        (publishes(2, 0.2, per_minute=90, name="hulse_read_latency_seconds"), QUIET),
    ],
    "HulseMetadataLatencyHigh": [
        (publishes(2, 1, name="hulse_metadata_latency_seconds"), WARNING),
        (publishes(2, 0.5, name="hulse_metadata_latency_seconds"), QUIET),
    ],
    "HulseWritesOverOneSecond": [
        (storage(write_latency_overflow=1), CRITICAL),
        (storage(write_latency_overflow=0), QUIET),
        (storage(write_latency_overflow="0x390 1x30"), QUIET),
    ],
    "HulseBacklogHigh": [
        (subscription(back_log_no_delayed=100_001), BOTH),
        (subscription(back_log_no_delayed=5001), WARNING),
        (subscription(back_log_no_delayed=4000) + subscription(on="other", back_log_no_delayed=4000), QUIET),
        (subscription(back_log_no_delayed=0, back_log=200_000), QUIET),
        (subscription(back_log_no_delayed="0x390 200000x30"), QUIET),
        # The entries are batches.
        (subscription(back_log_no_delayed=720) + condition("BacklogHigh", 200_000, subscription="s", **TOPIC), BOTH),
        # The topic's owner restarts.
        (subscription(back_log_no_delayed="8000x400 stale _ _ 8000x16"), WARNING),
    ],
    "HulseKafkaLagHigh": [
        ([series("kop_server_GROUP_LAG", lag, group="g", topic="t")], fired)
        for lag, fired in ((100_001, BOTH), (5001, WARNING), (5000, QUIET))
    ],
    "HulseKafkaGroupStalled": [
        ([series("hulse_kafka_group_stalled_seconds", seconds, group="g", topic="t", reason="noMembers")], fired)
        for seconds, fired in ((301, WARNING), (300, QUIET))
    ],
    "HulseBacklogSizeHigh": [
        (storage(backlog_size=21 * GIB), BOTH),
        (storage(backlog_size=6 * GIB), WARNING),
        (storage(backlog_size=4 * GIB, size=100 * GIB), QUIET),
    ],
    "HulseBacklogNearTimeQuota": [
        (storage(backlog_age_seconds=81, backlog_quota_limit_time=100), BOTH),
        (storage(backlog_age_seconds=51, backlog_quota_limit_time=100), WARNING),
        (storage(backlog_age_seconds=49, backlog_quota_limit_time=100), QUIET),
        (storage(backlog_age_seconds=-1, backlog_quota_limit_time=-1), QUIET),
    ],
    "HulseTenantNearLimit": [
        (tenant("storageBytes", usage=100, limit=100), BOTH),
        (tenant("topics", usage=81, limit=100), WARNING),
        (tenant("connections", usage=79, limit=100), QUIET),
        (tenant("publishRateInMsgs", usage=100, limit=100), QUIET),
    ],
    "HulseTenantRateLimited": [
        (tenant("dispatchRateInBytes", limit_reached=1), WARNING),
        (tenant("dispatchRateInBytes", limit_reached=0), QUIET),
        (tenant("topics", limit_reached=1), QUIET),
    ],
    "HulseTenantWaitsForBuffer": [
        ([series("hulse_publish_buffer_wait_seconds_total", growing(60), tenant="a")], WARNING),
        ([series("hulse_publish_buffer_wait_seconds_total", growing(30), tenant="a")], QUIET),
    ],
    "HulseBacklogNearSizeQuota": [
        (storage(backlog_size=81, backlog_quota_limit=100), BOTH),
        (storage(backlog_size=51, backlog_quota_limit=100), WARNING),
        (storage(backlog_size=49, backlog_quota_limit=100), QUIET),
        (storage(backlog_size=49, backlog_quota_limit=-1), QUIET),
    ],
    "HulseUnackedMessagesHigh": [
        (subscription(unacked_messages=46_000, consumers_count=1), BOTH),
        (subscription(unacked_messages=101_000, consumers_count=10), WARNING),
        (subscription(unacked_messages=46_000, consumers_count=2), QUIET),
        (subscription(unacked_messages=1, consumers_count=0), QUIET),
    ],
    "HulseSubscriptionBlocked": [
        (subscription(blocked_on_unacked_messages=1), CRITICAL),
        (subscription(blocked_on_unacked_messages=0), QUIET),
    ],
    "HulseRedeliveryHigh": [
        (subscription(msg_rate_redeliver=26, msg_rate_out=100), BOTH),
        (subscription(msg_rate_redeliver=6, msg_rate_out=100), WARNING),
        (subscription(msg_rate_redeliver=4, msg_rate_out=100), QUIET),
        (subscription(msg_rate_redeliver=1, msg_rate_out=1), QUIET),
    ],
    "HulseBookieAddLatencyHigh": [
        (requests("ADD", 501), BOTH),
        (requests("ADD", 101), WARNING),
        (requests("ADD", 99), QUIET),
        (requests("ADD", 501, per_minute=90), QUIET),
    ],
    "HulseBookieReadLatencyHigh": [
        (requests("READ", 1001), WARNING),
        (requests("READ", 999), QUIET),
        (condition("BookieReadLatencyHigh", 1001), WARNING),
        (requests("READ", 1001, per_minute=90), QUIET),
    ],
    "HulseJournalSyncSlow": [
        (syncs(101), BOTH),
        (syncs(21), WARNING),
        (syncs(19), QUIET),
        (syncs(101, 90), QUIET),
        ([*syncs(21)[:1], series("hulse_log_entries_total", growing(1000))], WARNING),  # A standalone server.
    ],
    "HulseBookieNotWritable": [(bookies(1, 0), WARNING), (bookies(1, -1), WARNING), (bookies(1, 1), QUIET)],
    "HulseTopicCompactionFailed": [
        ([series("hulse_topics_with_failed_compaction", 1)], WARNING),
        ([series("hulse_topics_with_failed_compaction", 0)], QUIET),
    ],
    "HulseMessagesPossiblyLost": [
        ([series("hulse_topics_with_possible_loss", 1)], CRITICAL),
        ([series("hulse_topics_with_possible_loss", 0)], QUIET),
    ],
    "HulseGarbageCollectionStopped": [
        ([series("hulse_garbage_stopped", 1)], WARNING),
        ([series("hulse_garbage_stopped", 0)], QUIET),
    ],
    "HulseTooFewWritableBookies": [
        (bookies(1, 0), CRITICAL),
        (bookies(0, 0), CRITICAL),
        (bookies(1, 1, -1), QUIET),
        (bookies(1, 1, 1) + condition("TooFewWritableBookies", 1), CRITICAL),
        # A cluster of one node, whose broker has enough.
        (bookies(1) + [series("hulse_open_conditions", 0), series("pulsar_version_info", 1)], QUIET),
    ],
    "HulseStandaloneReadOnly": [
        ([series("hulse_log_read_only", 1)], CRITICAL),
        ([series("hulse_log_read_only", 0)], QUIET),
        ([series("hulse_log_read_only", 1), series("hulse_node_caught_up", 1)], QUIET),
    ],
    "HulseBookieDiskFilling": [(disks(91, 92), BOTH), (disks(10, 76), WARNING), (disks(74, 74), QUIET)],
    "HulseDiskFull": [(lasting("disk", 0), CRITICAL), (lasting("disk", 0.1), QUIET)],
    "HulseDiskFullSoon": [
        (lasting("disk", 0.9), BOTH),
        (lasting("disk", 6), WARNING),
        (lasting("disk", 8), QUIET),
        (lasting("disk", 0), QUIET),
    ],
    "HulseCertificateExpiring": [
        (condition("CertificateExpiring", -days * 86400, file="f", server="s"), fired)
        for days, fired in ((2, BOTH), (29, WARNING), (31, QUIET))
    ],
    "HulseMetadataStoreFilling": [(store(91), BOTH), (store(76), WARNING), (store(74), QUIET)],
    "HulseMetadataStoreFullSoon": [
        (lasting("metadata_store", 2), BOTH),
        (lasting("metadata_store", 29), WARNING),
        (lasting("metadata_store", 31), QUIET),
    ],
    "HulseReplicaLagging": [
        ([series("hulse_missing_replica_bytes", 2 << 20)], WARNING),
        ([series("hulse_missing_replica_bytes", 0)], QUIET),
    ],
    "HulseJobFailing": [
        (condition("JobFailing", 301, server="s", task="t"), WARNING),
        (condition("JobFailing", "301x9", server="s", task="t"), QUIET),
    ],
    "HulseLedgersUnderReplicated": [
        (condition("LedgersUnderReplicated", 3), BOTH),
        ([series("auditor_NUM_UNDER_REPLICATED_LEDGERS", growing(1)), series("hulse_open_conditions", 0)], QUIET),
        ([series("auditor_NUM_UNDER_REPLICATED_LEDGERS", growing(1))], BOTH),
        ([series("auditor_NUM_UNDER_REPLICATED_LEDGERS", "0x400 7x20")], WARNING),
        ([series("auditor_NUM_UNDER_REPLICATED_LEDGERS", "0x300 7x120")], QUIET),
    ],
    "HulseBrokersUnbalanced": [
        (brokers(125, 100, 75), WARNING),
        (brokers(115, 100, 85), QUIET),
        (brokers(9, 0, 0), QUIET),
        (brokers(100, 0, standalone=True), QUIET),
    ],
    "HulseBundlesMoveOften": [
        ([series("pulsar_lb_unload_bundle_total", "0x100 11x320")], WARNING),
        ([series("pulsar_lb_unload_bundle_total", "500x100 509x320")], QUIET),
    ],
    "HulseBundleHot": [
        (brokers(100) + bundle(51), BOTH),
        (brokers(100) + bundle(26), WARNING),
        (brokers(100) + bundle(24), QUIET),
        (brokers(9) + bundle(9), QUIET),
        (brokers(100, standalone=True) + bundle(100), QUIET),
    ],
    "HulseReplicationDelayed": [
        (replication(delay_in_seconds=601), BOTH),
        (replication(delay_in_seconds=61), WARNING),
        (replication(delay_in_seconds=59), QUIET),
    ],
    "HulseReplicationDisconnected": [
        (replication(connected_count=0, backlog=1), CRITICAL),
        (replication(connected_count=1, backlog=1), QUIET),
        (replication(connected_count=0, backlog=0), QUIET),
    ],
}


@pytest.fixture(scope="module")
def chart(tmp_path_factory):
    monitoring = {"podMonitor": True, "alerts": True, "dashboard": True, "labels": {"release": "prometheus"}}
    return render_chart(tmp_path_factory.mktemp("chart"), {"mode": "cluster", "monitoring": monitoring})


def rules_of(resource, kind):
    return [rule for group in resource["spec"]["groups"] for rule in group["rules"] if kind in rule]


@pytest.fixture
def rules(chart):
    return rules_of(chart["PrometheusRule", "demo"], "alert")


def evaluate(folder, inputs, expected, minutes, rule_files=()):
    """`inputs` has the values of each series, and `expected` the labels of the results of each query."""
    queries = [
        {"expr": query, "eval_time": f"{minutes}m", "exp_samples": [{"labels": each, "value": 1} for each in labels]}
        for query, labels in expected.items()
    ]
    inputs = [{"series": name, "values": values} for name, values in inputs.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": queries}
    file = folder / "test.json"
    file.write_text(json.dumps({"rule_files": list(rule_files), "evaluation_interval": "5m", "tests": [test]}))
    tool("promtool", "test", "rules", file)


def annotation_labels(rule):
    return set(re.findall(r"\$labels\.(\w+)", json.dumps(rule["annotations"])))


def cases_of_plain_conditions(rules):
    """The server decides these alone, so each alert fires if its series has lasted, and only then."""
    cases = {}
    for rule in rules:
        if re.fullmatch(r'max (without|by) \([^)]*\) \(hulse_condition\{condition="\w+"\}\) > 0', rule["expr"]):
            name, labels = rule["alert"].removeprefix("Hulse"), dict.fromkeys(annotation_labels(rule), "x")
            fired = (rule["labels"]["severity"],)
            cases[rule["alert"]] = [(condition(name, 1, **labels), fired), (condition(name, "1x9", **labels), QUIET)]
    return cases


def test_each_rule_fires_when_it_should_and_only_then(tmp_path, rules):
    all_cases = CASES | cases_of_plain_conditions(rules)
    assert {rule["alert"] for rule in rules} == set(all_cases)
    inputs, expected = {}, {}
    for rule in rules:
        assert {rule["labels"]["severity"] in fired for _, fired in all_cases[rule["alert"]]} == {True, False}, rule
        assert set(rule["annotations"]) == {"summary", "description", "runbook_url"}
        page, anchor = rule["annotations"]["runbook_url"].split("#")
        assert f"\n### {anchor}\n" in (PACKAGING.parent / page).read_text().lower()
    for alert, cases in all_cases.items():
        # The alert must have every label that its texts print.
        printed = set().union(*(annotation_labels(rule) for rule in rules if rule["alert"] == alert))
        for number, (all_series, fired) in enumerate(cases):
            case = f"{alert}-{number}"
            for name, labels, values in all_series:
                labels = {"cluster": case, "job": case, "instance": "one"} | labels
                inputs[name + "{" + ",".join(f'{label}="{text}"' for label, text in labels.items()) + "}"] = values
            matchers = "".join(f', {label}!=""' for label in sorted(printed) if fired)
            firing = f'ALERTS{{alertname="{alert}", alertstate="firing", cluster="{case}"{matchers}}}'
            expected[f"group by (severity) ({firing})"] = [f'{{severity="{severity}"}}' for severity in fired]
    evaluate(tmp_path, inputs, expected, MINUTES, [str(RULES)])


def target(instance, up, metric="pulsar_version_info"):
    """`up` has a character for each scrape: 1, 0, or `-` while the server is no target. The last one lasts."""
    return [("up", instance, up), (metric, instance, up.replace("0", "-"))]


def listed(**instances):
    return [("hulse:server_expected", instance, values) for instance, values in instances.items()]


# The series of one job, and the servers that are down from the fifth scrape on.
OUTAGES = {
    "a server does not answer": (target("a", "10"), "a"),
    "a bookie does not answer": (target("a", "10", "bookie_SERVER_STATUS") + target("b", "1"), "a"),
    "the only server vanishes": (target("a", "1-"), "a"),
    "it fails and then vanishes": (target("a", "10-"), "a"),
    "it vanishes and then fails": (target("a", "1-0"), "a"),
    "it comes back": (target("a", "1-1"), ""),
    "it comes back at another address": (target("a", "1-") + target("b", "--1"), ""),
    "all servers vanish": (target("a", "1-") + target("b", "1-"), "ab"),
    "only another program stays": (target("a", "1-") + target("b", "1", "other"), "a"),
    "another program fails or vanishes": (target("a", "10", "other") + target("b", "1-", "other"), ""),
    "a server is removed": (target("a", "10-") + target("b", "1"), ""),
    "a node vanishes with its replicas": (
        [*target("a", "1-"), *target("b", "1"), ('hulse_condition{condition="HulseLedgersUnderReplicated"}', "b", "1")],
        "a",
    ),
    "a listed server vanishes": (target("a", "1-") + target("b", "1") + listed(a="1", b="1"), "a"),
    "the only listed server vanishes": (target("a", "1-") + listed(a="1"), "a"),
    "a release is scaled down": (target("a", "1-") + target("b", "1") + listed(a="1-", b="1"), ""),
    "a release is uninstalled": (target("a", "1-") + listed(a="1-"), ""),
    "an operator retires the last server": (target("a", "1-") + listed(a="---000-"), ""),
}


def test_an_outage_alerts_for_as_long_as_it_lasts(tmp_path, chart):
    step_minutes, steps = 20, 4 * 72
    inputs, down = [], []
    for job, (all_series, instances) in OUTAGES.items():
        for name, instance, values in all_series:
            metric, _, own = name.removesuffix("}").partition("{")
            # The label `team` stands for those by which alerts are routed.
            labels = f'job="{job}",instance="{instance}",team="t",{own}'
            values = " ".join("_" if value == "-" else value for value in values.ljust(steps + 1, values[-1]))
            inputs.append({"series": f"{metric}{{{labels}}}", "values": values})
        down += [{"labels": f'{{job="{job}",instance="{instance}",team="t"}}', "value": 1} for instance in instances]
    firing = 'count by (job, instance, team) (ALERTS{alertname="HulseServerDown", alertstate="firing"})'
    checks = [{"expr": firing, "eval_time": f"{step * step_minutes}m", "exp_samples": down} for step in range(4, steps)]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": chart["PrometheusRule", "demo"]["spec"]["groups"][:1]}))
    test = {"interval": f"{step_minutes}m", "input_series": inputs, "promql_expr_test": checks}
    file = {"rule_files": ["rules.json"], "evaluation_interval": f"{step_minutes}m", "tests": [test]}
    (tmp_path / "test.json").write_text(json.dumps(file))
    tool("promtool", "test", "rules", tmp_path / "test.json")


@pytest.mark.parametrize("mode", ["standalone", "nodes", "cluster"])
def test_the_chart_lists_the_servers_that_must_exist(tmp_path, mode):
    values = {"mode": mode, "monitoring": {"podMonitor": True}}
    assert ("PrometheusRule", "demo-servers") not in render_chart(tmp_path, values)
    resources = render_chart(tmp_path, values, "--api-versions", "monitoring.coreos.com/v1/PrometheusRule")
    sets = [name for name in scraped_ports(resources) if name not in ("demo-proxy", "demo-autorecovery")]
    pods = [f"{name}-{index}" for name in sets for index in range(resources["StatefulSet", name]["spec"]["replicas"])]
    rule = resources["PrometheusRule", "demo-servers"]
    found = [(each["labels"]["job"], each["labels"]["instance"]) for each in rules_of(rule, "record")]
    assert pods and sorted(found) == [("apps/demo", pod) for pod in sorted(pods)]
    (tmp_path / "rules.json").write_text(json.dumps(rule["spec"]))
    tool("promtool", "check", "rules", "--lint-fatal", tmp_path / "rules.json")


@pytest.fixture
def standalone_page(kafka, tmp_path):
    """The metrics of a standalone server that replicates a topic, and has a Kafka group and a function."""
    server = kafka(statsUpdateFrequencyInSecs=1, exposeBundlesMetricsInPrometheus="true", **PYTHON)
    server.name = "standalone"
    server.announce("connection lost|cannot replicate")
    remote = geo.Hulse(tmp_path, "remote").start()
    try:
        geo.join([server, remote])
        functions = Functions(server, tmp_path)
        functions.run(*functions.up())
        server.create_topic("t")
        limits = {"topics": 1000, "publishRateInMsgs": 1000}
        assert server.call("POST", "/admin/v2/tenants/public/limits", limits)[0] == 204
        produce(server.producer(), "t", [b"x"])
        admin = server.admin()
        result(admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions("g", [TopicPartition("t", 0, 0)])]))
        # The group stalls, because it has not read this record.
        result(admin.delete_records([TopicPartition("t", 0, 1)]))
        with geo.connected(server) as client:
            producer = client.create_producer(geo.topic("t"))

            def complete_page():
                producer.send(b"x")
                page = server.get("/metrics/", raw=True)
                late = ("GROUP_LAG{", "function_received_total{", "replication_backlog{", "latency_overflow{")
                has_counted_topics = re.search(r'hulse_tenant_usage{.*resource="topics"', page)
                return has_counted_topics and all(name in page for name in late) and page

            return until(complete_page, 90, "the metrics of all features")
    finally:
        remote.stop()


@pytest.fixture
def node_page(tmp_path):
    with running_nodes(tmp_path) as nodes:
        return nodes.start(1)[0].get("/metrics/", raw=True)


@pytest.fixture
def cluster_pages(start_cluster, tmp_path):
    """The metrics of a broker with authentication, and of a bookie with auto-recovery."""
    running = start_cluster(autoRecoveryDaemonEnabled="true", authenticateMetricsEndpoint="false")
    (tmp_path / "key").write_bytes(SECRET)
    tokens = {"authenticationProviders": f"{CLASSES}Token", "tokenSecretKey": f"file://{tmp_path}/key"}
    broker = running.broker(wait=False, authenticationEnabled="true", **tokens)
    broker.headers = {"Authorization": f"Bearer {token('admin')}"}
    until(broker.healthy, what="the health check")
    until(lambda: "hulse_lb_leader" in broker.get("/metrics/", raw=True), what="the first load report")
    # The name of a disk's metric has the path of this test's directory.
    bookie = re.sub(r"(?<=ledger_dir_)\w+(?=_usage)", "data", running.bookies[0].get("/metrics", raw=True))
    return {"broker": broker.get("/metrics/", raw=True), "bookie": bookie}


def selectors(query):
    """The selectors of series in a query, and the labels by which it groups or joins them."""
    grouping = r"\b(?:by|on|without|group_left) \(([^)]*)\)"
    labels = set(re.findall(r"\w+", " ".join(re.findall(grouping, query))))
    words = re.findall(r"\b[a-zA-Z_][\w:]*\b(?!\()(?:\{[^}]*\})?|\{[^}]*\}", re.sub(grouping, "()", query))
    keywords = ("and", "or", "unless", "bool", "sum", "min", "max", "avg", "count", "group")
    return [word for word in words if word not in keywords], labels


def test_real_servers_have_what_the_rules_and_the_dashboard_ask_for(
    tmp_path, chart, rules, standalone_page, node_page, cluster_pages
):
    inputs = {}
    for instance, page in (cluster_pages | {"standalone": standalone_page, "node": node_page}).items():
        for name, labels in re.findall(r"^(\w+)(?:\{(.*)\})? \S+$", page + "up 1\n", re.M):
            # What the scrape configuration adds.
            added = f'job="hulse",instance="{instance}"' + (',cluster="test"' if instance == "bookie" else "")
            inputs[f"{name}{{{added},{labels}}}"] = "1+1x5"

    dashboard = DASHBOARD.read_text().replace("$__rate_interval", "5m")
    dashboard = json.loads(re.sub(r"\$(cluster|namespace)\b", ".+", dashboard))
    targets = [target for panel in dashboard["panels"] for target in panel.get("targets", [])]
    # Each of these must have a result, and one of the results must have the labels.
    asked = [(target["expr"], re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))) for target in targets]
    for variable in dashboard["templating"]["list"][1:]:
        query, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
        asked.append((query, [label]))
    queries = [(rule["expr"], annotation_labels(rule)) for rule in rules] + [(one["expr"], set()) for one in targets]
    queries += [(rule["expr"], set()) for rule in rules_of(chart["PrometheusRule", "demo"], "record")]
    for query, printed in queries:
        (first, *others), grouped = selectors(query)
        asked += [(first, grouped | printed), *((other, grouped - {"le"}) for other in others)]
    # A healthy server has no such series. The tests that cause the conditions look for them.
    asked = [(query, labels) for query, labels in asked if not query.startswith("hulse_condition")]
    # Prometheus makes these itself.
    asked = [(query, labels) for query, labels in asked if not query.startswith(("hulse:", "ALERTS"))]

    expected = {}
    for query, labels in asked:
        for label in sorted(labels):
            # vector(1) has no labels, so this removes the results that lack the label.
            query = f"({query}) unless on ({label}) vector(1)"
        expected[f"group({query})"] = ["{}"]
    evaluate(tmp_path, inputs, expected, 5)


def test_the_chart_ships_the_rules_and_the_dashboard_on_request(tmp_path, chart):
    rule = chart["PrometheusRule", "demo"]
    assert rule["metadata"]["labels"] == chart["PodMonitor", "demo"]["metadata"]["labels"] == {"release": "prometheus"}
    (tmp_path / "rules.json").write_text(json.dumps(rule["spec"]))
    checked = tool("promtool", "check", "rules", "--lint-fatal", tmp_path / "rules.json", RULES)
    assert (
        re.findall(r"(\d+) rules found", checked) == [str(len(re.findall("- (alert|record):", RULES.read_text())))] * 2
    )
    assert chart["ConfigMap", "demo-dashboard"]["data"] == {"hulse.json": DASHBOARD.read_text()}
    assert set(render_chart(tmp_path, {})) == {("ConfigMap", "demo"), ("Service", "demo"), ("StatefulSet", "demo")}


def scraped_ports(resources):
    """The names of the ports that the PodMonitor scrapes, by workload."""
    monitor, found = resources["PodMonitor", "demo"]["spec"], {}
    for (kind, name), resource in resources.items():
        pod = resource["spec"]["template"] if kind in ("StatefulSet", "Deployment") else None
        if pod and monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items():
            ports = [port["name"] for port in pod["spec"]["containers"][0]["ports"]]
            found[name] = [each["port"] for each in monitor["podMetricsEndpoints"] if each["port"] in ports]
    return found


def test_the_pod_monitor_scrapes_every_hulse_pod_once(tmp_path, chart):
    web, metrics = ["http"], ["metrics"]
    expected = {"demo-broker": web, "demo-proxy": web, "demo-bookie": metrics, "demo-autorecovery": metrics}
    assert scraped_ports(chart) == expected
    for endpoint in chart["PodMonitor", "demo"]["spec"]["podMetricsEndpoints"]:
        assert endpoint["honorLabels"] and {"targetLabel": "cluster", "replacement": "demo"} in endpoint["relabelings"]
    monitoring = {"podMonitor": True, "webEndpoint": {"port": "https", "scheme": "https"}}
    config = {"webServicePort": "", "webServicePortTls": 8443}
    assert scraped_ports(render_chart(tmp_path, {"config": config, "monitoring": monitoring})) == {"demo": ["https"]}
