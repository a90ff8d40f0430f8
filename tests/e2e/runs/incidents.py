"""Causes incidents on the reference deployment, and checks what `hulse health` and a real Prometheus say of them.

Prometheus has the manual's scrape configuration and the shipped rules, unchanged. Each incident must raise its alerts
and no other critical one, and they must end after the cure. It needs `prometheus` on the PATH. The cases `disks` and
`hung_volume` need root, and `compaction` an etcd that lets only root compact, such as 3.6.18.
"""

import contextlib
import dataclasses
import datetime
import json
import pathlib
import re
import resource
import subprocess
import time
from collections.abc import Iterator, Sequence
from typing import Any

import cluster
import confluent_kafka
import pulsar
from alerting import Prometheus, running, watching
from containers import render_chart
from disks import own_disk
from functions_support import PYTHON, Functions
from harness import ROOT
from hulse import ANSWER_SECONDS, BINARY, Server, free_port, until
from long_runs import Options, report, run_cases
from nodes import AFTER_A_FAULT
from reference import Reference, SecuredEtcd, deployment, running_reference, secured_standalone

TOPICS = "/admin/v2/persistent/public/default"
QUOTA = 8 << 20

# These depend on the machine of the run.
OF_THE_MACHINE = re.compile("Latency|WritesOverOneSecond|SyncSlow|DiskFilling|DiskFullSoon")


@dataclasses.dataclass
class OnCall:
    """What an operator sees. Conditions and alerts are named without `Hulse`."""

    reference: Reference
    prometheus: Prometheus

    def health(self) -> dict[str, Any]:
        """The worst case of each open condition."""
        done = subprocess.run(self.reference.tool("health", "-o", "json"), capture_output=True, timeout=120)
        found = json.loads(done.stdout)["alerts"] if done.returncode < 3 else {"NoAnswer": {"worst": [{}]}}
        return {name.removeprefix("Hulse"): cases["worst"][0] for name, cases in found.items()}

    def alerts(self, name: str) -> list[dict[str, Any]]:
        time.sleep(2)
        return [alert for alert in self.prometheus.alerts() if alert["labels"]["alertname"] == f"Hulse{name}"]

    def raised(self, name: str) -> dict[str, Any] | None:
        first = min(self.alerts(name), key=lambda alert: (alert["duration"], alert["state"]), default=None)
        return first if first and (first["state"] == "firing" or first["duration"] > OPTIONS.patience) else None

    @contextlib.contextmanager
    def incident(self, *names: str, beside: Sequence[str] = ()) -> Iterator[dict[str, Any]]:
        """Waits for these alerts, yields the conditions to the block with the cure, and waits for the alerts' end."""
        began = time.monotonic()
        for name in names:
            alert = until(lambda name=name: self.raised(name), OPTIONS.patience + 300, f"the alert {name}")
            summary = alert["annotations"]["summary"]
            report(f"  {name} is {alert['state']} after {time.monotonic() - began:.0f} s: {summary}")
        found = self.health()
        report(f"  `hulse health` shows {', '.join(found)}", set(names) <= set(found))
        firing = [alert["labels"] for alert in self.prometheus.alerts() if alert["state"] == "firing"]
        shown = [*found.items(), *((labels["alertname"].removeprefix("Hulse"), labels) for labels in firing)]
        critical = {name for name, case in shown if case.get("severity") == "critical"}
        others = [name for name in critical - {*names, *beside} if not OF_THE_MACHINE.search(name)]
        report(f"  other critical alerts: {others}", not others)
        yield found
        cured = time.monotonic()
        until(lambda: not any(map(self.alerts, names)), 600, f"the end of {names}")
        until(lambda: not {*names, "NoAnswer"} & set(self.health()), 120, f"{names} to close")
        report(f"  over {time.monotonic() - cured:.0f} s after the cure")

    def publish(self, topic: str, count: int, size: int = 1, batches: bool = False, **options: Any) -> None:
        """Publishes for the subscription `s`, which has no consumer."""
        with contextlib.closing(self.reference.login().pulsar(self.reference.url)) as client:
            client.subscribe(topic, "s", pulsar.ConsumerType.Shared).close()
            producer = client.create_producer(topic, batching_enabled=batches, block_if_queue_full=True)
            for _ in range(count):
                if batches:
                    producer.send_async(bytes(size), None)
                else:
                    producer.send(bytes(size), **options)
            producer.flush()

    @contextlib.contextmanager
    def consuming(self, topic: str) -> Iterator[pulsar.Consumer]:
        with contextlib.closing(self.reference.login().pulsar(self.reference.url)) as client:
            yield client.subscribe(topic, "s", pulsar.ConsumerType.Shared)


@contextlib.contextmanager
def on_call(reference: Reference) -> Iterator[OnCall]:
    reference.announce(AFTER_A_FAULT)
    with watching(reference.folder / "prometheus", reference) as prometheus:
        yield OnCall(reference, prometheus)


def etcd(folder: pathlib.Path) -> None:
    """All three members are down for 160 s, and then one is gone."""
    with deployment(folder, BINARY, {}) as reference, contextlib.ExitStack() as stack:
        peers = {f"m{number}": f"http://127.0.0.1:{free_port()}" for number in range(3)}
        initial, members = ",".join(f"{name}={url}" for name, url in peers.items()), []
        for name, url in peers.items():
            options = [f"--name={name}", f"--listen-peer-urls={url}", f"--initial-advertise-peer-urls={url}"]
            members.append(SecuredEtcd(folder / name, reference.keys, *options, f"--initial-cluster={initial}"))
        # The last one to start creates the users.
        for member in members[1:]:
            stack.callback(cluster.Etcd.start(member).stop)
        reference.server = members[0]
        reference.server.start().settings["metadataStoreUrl"] = "etcd:" + ",".join(member.url for member in members)
        for _ in range(3):
            reference.add()
        reference.open()
        operator = stack.enter_context(on_call(reference))
        for member in members:
            member.stop()
        back_at = time.monotonic() + 160
        with operator.incident("MetadataStoreUnreachable"):
            report("  the alert has fired within the outage", time.monotonic() < back_at)
            time.sleep(max(0, back_at - time.monotonic()))
            for member in members:
                member.start()
        members[2].stop()
        with operator.incident("EtcdMemberDown"):
            members[2].start()


def compaction(folder: pathlib.Path) -> None:
    """etcd does not compact by itself. Its user is limited at first, and then gets the role of the manual."""
    options = ["--auto-compaction-retention=0", f"--quota-backend-bytes={QUOTA}"]
    with running_reference(folder, etcd_options=options) as reference, on_call(reference) as operator:
        with operator.incident("EtcdCompactionRefused", beside=["MetadataStoreFullSoon"]):
            manual = (ROOT / "docs/security/tls.md").read_text()
            (grant,) = re.findall(r"^etcdctl (user grant-role .*)", manual, re.M)
            reference.server.etcdctl(*grant.split())
        size = 60_000
        for number in range(3 * QUOTA // size):
            padding = {"padding": str(number).ljust(size)}
            reference.request("PUT", "/admin/v2/namespaces/public/default/properties", padding)
            # This is the load, not a wait: a twentieth of the quota in a second.
            time.sleep(20 * size / QUOTA)
        used = reference.all[0].metric("hulse_metadata_store_used_bytes") / QUOTA
        is_full = bool(reference.server.etcdctl("alarm", "list"))
        report(f"  after writes of three times its quota, etcd is {used:.0%} full", used < 0.75 and not is_full)


def certificate(folder: pathlib.Path) -> None:
    """The bookies' certificate has expired, and the nodes restart, so that they need new connections."""
    with running_reference(folder, start=False) as reference:
        hosts = ",".join(f"IP:{address}" for address in reference.addresses)
        file, key = reference.keys.authority.sign("bookie", hosts)
        for node in reference.all:
            node.settings |= {"tlsCertificatePath": file, "tlsKeyStore": key}
        reference.open()
        with on_call(reference) as operator:
            for node in reference.all:
                node.kill9()
            reference.keys.authority.sign("bookie", hosts, days=-1)
            for node in reference.all:
                node.start(wait=False)
            with operator.incident("CertificateExpired", "BookiesUnreachable") as found:
                report("  the condition names the file", found["CertificateExpired"]["file"] == file)
                reference.keys.authority.sign("bookie", hosts)
            operator.publish("t", 1)


def disks(folder: pathlib.Path) -> None:
    """A backlog fills the file system that the three nodes share."""
    with own_disk(folder, 1500) as disk:
        assert disk, "this case needs the right to mount a file system"
        folders = [disk / str(number) for number in range(3)]
        limits: dict[str, Any] = {"diskUsageThreshold": 0.8, "diskUsageWarnThreshold": 0.8}
        with running_reference(folder, data_dirs=folders, **limits) as reference, on_call(reference) as operator:
            with contextlib.suppress(pulsar.PulsarException):
                operator.publish("t", 1000, 1 << 20)
            with operator.incident("DiskFull", "TooFewWritableBookies"):
                status = reference.run("status")
                report("  the status says `is full`", "is full" in status and not re.search("disk .* will be", status))
                reference.request("DELETE", f"{TOPICS}/t?force=true")
            operator.publish("after", 1)


def kill(folder: pathlib.Path) -> None:
    """A node is killed, so that ledgers lack replicas."""
    with running_reference(folder) as reference, on_call(reference) as operator:
        operator.publish("t", 10)
        reference.all[2].kill9()
        with operator.incident("ServerDown", "LedgersUnderReplicated"):
            reference.restart(reference.all[2])


def backlogs(folder: pathlib.Path) -> None:
    """Batches wait for a function that was stopped, and delayed messages arrive without a consumer."""
    with (
        running_reference(folder, functionsWorkerEnabled="true", **PYTHON) as reference,
        on_call(reference) as operator,
    ):
        operator.publish("later", 50, deliver_after=datetime.timedelta(days=1))
        due = reference.request("GET", f"{TOPICS}/later/stats")["subscriptions"]["s"]["msgBacklogNoDelayed"]
        report(f"  {due} of 50 delayed messages count as due", due == 0)
        functions = Functions(reference.all[0], folder)
        functions.command = reference.tool("admin")
        functions.run(*functions.up("--subs-name", "s"))
        functions.wait_running()
        functions.run("stop", "--name", "up")
        until(lambda: not reference.request("GET", f"{TOPICS}/in/stats")["subscriptions"]["s"]["consumers"], 120)
        operator.publish("in", 200_000, batches=True)
        with operator.incident("FunctionStopped", "BacklogHigh") as found:
            report(f"  {found['BacklogHigh']['cause']}", found["BacklogHigh"]["value"] == 200_000)
            reference.request("POST", f"{TOPICS}/in/subscription/s/skip_all")
            functions.run("start", "--name", "up")


def pending_pod(folder: pathlib.Path) -> None:
    """A standalone server ends, and service discovery drops it. One of two jobs has the chart's list of servers."""
    resources = render_chart(folder, {"monitoring": {"podMonitor": True, "alerts": True}})
    (folder / "servers.yaml").write_text(json.dumps(resources["PrometheusRule", "demo-servers"]["spec"]))
    jobs = ["apps/demo", "unlisted"]
    scrape = {"metrics_path": "/metrics/", "scheme": "https", "file_sd_configs": [{"files": ["targets.json"]}]}

    def discover(*servers: Server) -> None:
        addresses = [server.web.removeprefix("https://") for server in servers]
        (folder / "next.json").write_text(json.dumps([{"targets": addresses, "labels": {"instance": "demo-0"}}]))
        (folder / "next.json").rename(folder / "targets.json")

    with secured_standalone(folder) as reference:
        (server,) = reference.all
        discover(server)
        scrape["tls_config"] = {"ca_file": reference.keys.trusted}
        scrape["authorization"] = {"credentials_file": str(reference.keys.folder / "admin.token")}
        config = {
            "global": {"scrape_interval": "15s", "evaluation_interval": "15s"},
            "rule_files": ["alerts.yaml", "servers.yaml"],
            "scrape_configs": [scrape | {"job_name": job} for job in jobs],
        }
        with running(folder, json.dumps(config)) as prometheus:
            operator = OnCall(reference, prometheus)

            def firing() -> list[str]:
                alerts = operator.alerts("ServerDown")
                return sorted(alert["labels"]["job"] for alert in alerts if alert["state"] == "firing")

            until(lambda: len(prometheus.series("hulse:server_up")) == len(jobs), 120, "the first evaluation")
            discover()
            reference.stop(server)
            began = time.monotonic()
            until(lambda: firing() == jobs, 600, "the alerts")
            report(f"  ServerDown is firing for both jobs after {time.monotonic() - began:.0f} s")
            report("  the series `up` has ended", not prometheus.series("up"))
            reference.restart(server)
            discover(server)
            cured = time.monotonic()
            until(lambda: not operator.alerts("ServerDown"), 120, "the end of the alerts")
            report(f"  over {time.monotonic() - cured:.0f} s after the cure")


def missing_ledger(folder: pathlib.Path) -> None:
    """The metadata of a ledger is deleted, and a subscription stops at it."""
    with running_reference(folder) as reference, on_call(reference) as operator:
        for _ in range(2):
            operator.publish("t", 5)
            first = reference.request("GET", f"{TOPICS}/t/internalStats")["ledgers"][0]["ledgerId"]
            reference.request("PUT", f"{TOPICS}/t/unload")
        assert reference.server.etcdctl("del", f"/ledgers/00/0000/L{first:04}").strip() == "1"
        reference.announce("an entry cannot be read, and the subscription stops before it")
        # No broker may remember the ledger.
        for node in reference.all:
            reference.stop(node)
        reference.open()
        with operator.consuming("t"), operator.incident("DeliveryStalled") as found:
            cause = found["DeliveryStalled"]["cause"]
            report(f"  {cause}", "public/default/t" in cause and f"ledger {first}" in cause)
            reference.request("POST", f"{TOPICS}/t/subscription/s/skip_all")


def dead_transaction(folder: pathlib.Path) -> None:
    """A Kafka producer never ends its transaction, and a Pulsar consumer waits behind it."""
    with secured_standalone(folder) as reference, on_call(reference) as operator:
        reference.request("PUT", f"{TOPICS}/t/partitions", 1)
        reference.request("PUT", f"{TOPICS}/t/subscription/s")
        options = reference.login().kafka_options(
            reference.addresses, transactional_id="dead", transaction_timeout_ms=900_000
        )
        dead = confluent_kafka.Producer(options)
        dead.init_transactions(60)
        dead.begin_transaction()
        dead.produce("t", b"never committed")
        assert dead.flush(60) == 0
        del dead
        operator.publish("t", 1)
        with operator.consuming("t") as consumer, operator.incident("DeliveryStalled") as found:
            cause = found["DeliveryStalled"]["cause"]
            report(f"  {cause}", "public/default/t" in cause and "transaction" in cause)
            confluent_kafka.Producer(options).init_transactions(60)
            assert consumer.receive(60_000).data() == bytes(1)


def descriptors(folder: pathlib.Path) -> None:
    """A node runs out of file descriptors."""
    with running_reference(folder) as reference, on_call(reference) as operator:
        victim = reference.all[2]
        limits = resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        with operator.incident("ServerStalled") as found:
            cause = found["ServerStalled"]["cause"]
            report(f"  {cause}", victim.host.address in cause and "file descriptors" in cause)
            resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE, limits)


def hung_volume(folder: pathlib.Path) -> None:
    """The file system of a node is frozen, so the node exits. Prometheus sees only that, and the others know why."""
    with own_disk(folder, 1000) as disk:
        assert disk, "this case needs the right to mount a file system"
        folders = [folder / "first", folder / "second", disk / "data"]
        with running_reference(folder, data_dirs=folders) as reference, on_call(reference) as operator:
            victim = reference.all[2]
            reference.announce("a write to this node's disk hangs")
            subprocess.run(["fsfreeze", "--freeze", disk], check=True)
            try:
                operator.publish("t", 10)
                alert = until(lambda: operator.raised("ServerDown"), OPTIONS.patience + 300, "the alert ServerDown")
                advice = alert["annotations"]["description"]
                report(f"  ServerDown is {alert['state']}: {advice}", "hulse health" in advice)
                found = operator.health()
                report(f"  `hulse health` shows {', '.join(found)}", "ServerDown" not in found)
                cause = found["ServerStalled"]["cause"]
                report(f"  {cause}", victim.host.address in cause and "write to its disk" in cause)
            finally:
                subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)
            victim.process.wait(ANSWER_SECONDS)
            reference.restart(victim)
            until(lambda: not operator.alerts("ServerDown"), 120, "the end of the alert")
            until(lambda: "ServerStalled" not in operator.health(), 120, "ServerStalled to close")


CAUSES = (etcd, compaction, certificate, disks, kill, backlogs, pending_pod)
SYMPTOMS = (missing_ledger, dead_transaction, descriptors, hung_volume)
CASES = {case.__name__: case for case in CAUSES + SYMPTOMS}

if __name__ == "__main__":
    parser = Options("soak incidents", __doc__)
    parser.add_list("--cases", CASES)
    parser.add("--patience", 300, "an alert that needs more seconds than this to fire only has to be pending")
    parser.add("--keep", None, "keep the logs and data below this directory", type=pathlib.Path)
    OPTIONS = parser.parse_args()
    run_cases(OPTIONS.cases, lambda name, folder: CASES[name](folder), OPTIONS.keep)
