"""Runs clients of all five protocols on three brokers, four bookies, a proxy and a metadata store of three members,
under one fault after another. It prints the longest pause of each protocol's publishers for each fault. It fails if a
confirmed message is lost, altered or reordered, if traffic does not resume, if a short-lived client is stuck a minute
after a fault, if a task panics, if publishers pause for a second without the store, if ledgers are orphaned, or if
memory, descriptors, disk or metadata nodes grow in the second half. It needs the right to create network namespaces."""

import argparse
import concurrent.futures
import contextlib
import os
import pathlib
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

import cluster
import protocol_load
from cluster_faults import FAULTS
from ensembles import EtcdEnsemble, ZooKeeperEnsemble
from hulse import until
from long_runs import Options, fault_schedule
from namespaces import Network
from proxies import Proxy
from pulsar_support import service_url
from short_lived_clients import short_lived_clients, stuck_clients

STORES = {"etcd": EtcdEnsemble, "zookeeper": ZooKeeperEnsemble}
NAMESPACES = "/admin/v2/namespaces"

# Sessions have their default length. Ledgers roll over and are collected as often as in days of ordinary use.
BROKER = {
    "metadataStoreSessionTimeoutMillis": 30_000,
    "managedLedgerMaxEntriesPerLedger": 500,
    "managedLedgerMinLedgerRolloverTimeMinutes": 0,
    "managedLedgerCursorMaxEntriesPerLedger": 50,
}
BOOKIE = {
    "zkTimeout": 30_000,
    "autoRecoveryDaemonEnabled": "true",
    "gcWaitTime": 20_000,
    "minorCompactionInterval": 30,
    "majorCompactionInterval": 60,
}

# Kafka's and RocketMQ's topics would otherwise keep consumed messages for days.
RETENTION_MINUTES = 2

MAX_PAUSE_SECONDS = {"store-frozen": 1, "store-killed": 1}

# What stands for a quarter of the run, and by which factor and amount the last quarter may exceed the third. Nothing is
# deleted without the store, so stored data is judged by its lowest value. Each bookie frees its log 64 MB at a time.
MAX_GROWTH: dict[str, tuple[Callable[[list[float]], float], float, float]] = {
    "memory in MB": (statistics.median, 1.15, 0),
    "descriptors": (statistics.median, 1.15, 0),
    "disk in MB": (min, 1, 4 * 64),
    "live entries in MB": (min, 1.15, 4),
    "metadata nodes": (statistics.median, 1.05, 0),
}
# A shorter run is still filling its caches and its retention in the second half.
MIN_MINUTES_FOR_GROWTH = 20


class Soak:
    def __init__(self, folder: pathlib.Path, options: argparse.Namespace, cleanup: contextlib.ExitStack) -> None:
        self.random, self.outage_seconds = random.Random(options.seed), options.outage
        self.threads = cleanup.enter_context(concurrent.futures.ThreadPoolExecutor())
        # Closing the network ends the brokers and bookies.
        self.network = cleanup.enter_context(contextlib.closing(Network("bookies", "broker0", "broker1", "broker2")))
        bookie_host, *hosts = self.network.hosts.values()
        self.store = STORES[options.store](folder / "store", f"{self.network.subnet}.1")
        cleanup.callback(self.store.stop)
        running = cluster.Cluster(folder, self.store.start(), [bookie_host] * 4, **BOOKIE)
        self.bookies = running.bookies
        self.brokers = [
            running.broker((2, 2, 2), host, **BROKER, **protocol_load.listeners(host.address)) for host in hosts
        ]
        proxy = Proxy(folder / "proxy", settings={"metadataStoreUrl": self.store.store}).start()
        cleanup.callback(proxy.kill9)
        self.servers = [*self.brokers, *self.bookies, proxy]

        self.failures: list[str] = []
        self.kills = 0
        retention = {"retentionTimeInMinutes": RETENTION_MINUTES, "retentionSizeInMB": -1}
        until(lambda: self.brokers[0].call("POST", f"{NAMESPACES}/rocketmq/default/retention", retention)[0] == 204)
        addresses = [host.address for host in hosts]
        rotations = list(enumerate(addresses[first:] + addresses[:first] for first in range(3)))
        direct = service_url(*self.brokers)
        self.streams = {
            "Pulsar through the proxy": [protocol_load.Pulsar(f"proxied-{n}", [proxy.url]) for n in range(4)],
            "Pulsar": [protocol_load.Pulsar(f"direct-{n}", [direct]) for n in range(2)],
            "Kafka": [protocol_load.Kafka(f"kafka-{n}", each, RETENTION_MINUTES) for n, each in rotations],
            "MQTT": [protocol_load.Mqtt(f"mqtt-{n}", each) for n, each in rotations],
            "AMQP": [protocol_load.Amqp(f"amqp-{n}", each) for n, each in rotations],
            "RocketMQ": [protocol_load.RocketMq("rocketmq", addresses, folder)],
        }
        self.all_streams = [stream for streams in self.streams.values() for stream in streams]
        for stream in self.all_streams:
            cleanup.callback(stream.close)
            stream.start()
        protocol_load.wait_for_traffic(self.all_streams)
        visiting = short_lived_clients(options.short_lived, [direct, proxy.url], addresses)
        self.short_lived = cleanup.enter_context(visiting)

    def logged(self, text: str) -> int:
        return sum(server.log_text().count(text) for server in self.servers)

    def play(self, name: str) -> None:
        for stream in self.all_streams:
            stream.longest_pause = 0.0
        began, sessions = time.strftime("%X"), self.logged("metadata session lost")
        figure = FAULTS[name](self)
        # The recovery belongs to the fault.
        time.sleep(10)
        protocol_load.wait_for_traffic(self.all_streams)
        self.failures += [f"{began} {name}: {line}" for line in stuck_clients(self.short_lived)]
        sessions = self.logged("metadata session lost") - sessions
        pauses = {kind: max(each.longest_pause for each in streams) for kind, streams in self.streams.items()}
        print(f"{began} {name}: {sessions} sessions lost", *filter(None, [figure]), sep="; ")
        print("    longest pause in seconds:", ", ".join(f"{kind} {pause:.1f}" for kind, pause in pauses.items()))
        if limit := MAX_PAUSE_SECONDS.get(name):
            self.failures += [f"{began} {name}: {kind} paused" for kind, pause in pauses.items() if pause >= limit]
        self.kills += name == "broker-killed"

    def resources(self) -> dict[str, float]:
        # `du` fails if a file is deleted under it, and still prints the total.
        used = subprocess.run(["du", "-smc", *(bookie.folder for bookie in self.bookies)], capture_output=True)
        return {
            "memory in MB": sum(server.rss_mb() for server in self.servers),
            "descriptors": sum(len(os.listdir(f"/proc/{server.process.pid}/fd")) for server in self.servers),
            "disk in MB": int(used.stdout.split()[-2]),
            "live entries in MB": sum(bookie.gauge("hulse_log_live_bytes") for bookie in self.bookies) / 2**20,
            "metadata nodes": self.store.nodes(),
        }

    def check_orphans(self) -> None:
        """Only a broker that is killed in the middle of a rollover may leave a ledger to `hulse verify --repair`."""
        get = self.brokers[-1].get
        namespaces = [name for tenant in get("/admin/v2/tenants") for name in get(f"{NAMESPACES}/{tenant}")]
        reports = [get(f"{NAMESPACES}/{name}/orphans") for name in namespaces]
        orphans = [ledger for report in reports for ledger in report["ledgers"] + report["detached"]]
        print(f"{len(orphans)} orphaned ledgers after {self.kills} killed brokers", *orphans, sep="\n    ")
        self.failures += ["ledgers were orphaned"] * (len(orphans) > self.kills)

    def finish(self) -> list[str]:
        violations = protocol_load.finish(self.all_streams)
        for kind, streams in self.streams.items():
            confirmed = sum(len(stream.confirmed) for stream in streams)
            repeated = sum(len(stream.seen) - len(set(stream.seen)) for stream in streams)
            errors = sum(stream.errors.total() for stream in streams)
            print(f"{kind}: {confirmed} confirmed, {repeated} delivered again, {errors} errors at the clients")
        visits = sum(client.successes for client in self.short_lived)
        errors = sum(client.errors.total() for client in self.short_lived)
        print(f"Short-lived clients: {visits} got their message, {errors} had an error")
        self.check_orphans()
        failures = self.failures + violations
        return failures + [f"a log says `{text}`" for text in ("panicked", "a task failed") if self.logged(text)]


def growth(samples: list[dict[str, float]]) -> list[str]:
    half, last = len(samples) // 2, len(samples) * 3 // 4
    failures = []
    for name, (typical, factor, amount) in MAX_GROWTH.items():
        values = [sample[name] for sample in samples]
        third, fourth = typical(values[half:last]), typical(values[last:])
        print(f"{name}: {third:.0f} in the third quarter, {fourth:.0f} in the fourth")
        failures += [f"{name} grew"] * (fourth > third * factor + amount)
    return failures


def main() -> None:
    parser = Options("soak", __doc__)
    parser.add("--store", "etcd", choices=STORES)
    parser.add("--minutes", 30.0, "0 plays each fault once")
    parser.add_list("--faults", FAULTS)
    parser.add("--outage", 90.0, "seconds without the store")
    parser.add("--short-lived", 4, "clients of each protocol that connect for one message at a time")
    parser.add("--seed", random.randrange(1 << 32), "decides the faults")
    options = parser.parse_args()
    folder = pathlib.Path(tempfile.mkdtemp(prefix="hulse-soak-"))
    print(f"seed {options.seed}; data and logs are in {folder}, and stay there if the run fails", flush=True)
    with contextlib.ExitStack() as cleanup:
        soak, samples = Soak(folder, options, cleanup), []
        end = time.monotonic() + options.minutes * 60
        for fault in fault_schedule(options.faults, options.faults, lambda: time.monotonic() < end, soak.random):
            soak.play(fault)
            samples.append(soak.resources())
            print("   ", ", ".join(f"{name} {value:.0f}" for name, value in samples[-1].items()), flush=True)
        failures = soak.finish() + (growth(samples) if options.minutes >= MIN_MINUTES_FOR_GROWTH else [])
    if failures:
        sys.exit("\n".join(["FAILED", *failures]))
    shutil.rmtree(folder)
    print("passed")


if __name__ == "__main__":
    main()
