"""Every verb of `pulsar-admin` against Hulse and the original: `cargo xtask differential admin-verbs` writes docs/reference/verbs.md."""

import collections
import contextlib
import json
import os
import pathlib
import re
import shlex
import subprocess
import tempfile
import time

import languages
from admin_cases import Scene, cases
from admin_requests import REQUESTS
from hulse import BINARY, Server, free_port, until
from test_java_broker import OPENED

PAGE = pathlib.Path(__file__).parents[2] / "docs/reference/verbs.md"
HEAD = """# Compatibility of pulsar-admin verbs

This page compares the result of each `pulsar-admin` verb on Hulse and on Pulsar. `cargo xtask differential admin-verbs` generates it.

The comparison sets up `hulse standalone` and Pulsar 4.0.1 standalone in the same way, with transactions and packages and without a functions
worker. Each verb runs twice against each server: through the Java admin library that `pulsar-admin` calls, and through `hulse admin`. The Java
command line itself is not run. Every value that a verb sets or removes is read back. Stopping the server and adding transaction coordinators
run only through `hulse admin`.

The comparison covers success or failure, the status code and the returned values, except addresses, ledger ids and times. For statistics, it
checks that Hulse returns every field that Pulsar does ("same fields"). The wording of errors is not compared.
"""

SETTINGS = {
    "functionsWorkerEnabled": "false",
    "advertisedAddress": "127.0.0.1", "transactionCoordinatorEnabled": "true", "enablePackagesManagement": "true",
    "forceDeleteNamespaceAllowed": "true", "forceDeleteTenantAllowed": "true", "brokerDeleteInactiveTopicsEnabled": "false",
}
QUICK = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
IMPORTS = """client.admin.* client.api.* client.api.transaction.TxnID client.impl.MessageIdImpl common.naming.* common.policies.data.*
common.protocol.schema.PostSchemaPayload""".split()

# Their values are measured, or say what is particular to a server.
MEASURED = "stats|info-internal|get-backlog-size|get-internal-config|list-bookies|transaction-metadata|slow-transactions"

SYSTEM_TOPICS = "Only the system topics differ: Hulse creates `__change_events` only when a topic has a policy, and has no topic for snapshots."
OFFLOAD = "Hulse refuses offload policies whose store is not allowed or cannot be reached, and stores the others without default values."

# Differences that are known, and why.
EXPLAINED = {
    "broker-stats monitoring-metrics": "Hulse reports the cache, connections, rates, sizes, and buckets of write latency and entry size. It omits the JVM, replication, errors, health, counts of cached entries, mark-delete rates, topic load times and latencies of single ledgers.",
    "brokers get-runtime-config": "Hulse lists only the [configuration keys](keys.md) that it supports.",
    "brokers list-dynamic-config": (
        "Hulse omits keys that it does not support, and these keys, which need a restart: `autoSkipNonRecoverableData`, `brokerClientAuthentication…`, "
        "`brokerClientTlsEnabled`, `exposeBundlesMetricsInPrometheus`, `failureDomainsEnabled`, `maxConcurrentLookupRequest`"
    ),
    "brokers namespaces": "Hulse owns bundles on demand. Pulsar also owns those of its system topics and of a second heartbeat namespace.",
    "brokers shutdown": "Both servers stop. Pulsar may close the connection before it answers.",
    "clusters update-cluster-migration": "Hulse omits the derived field `empty` of `migratedClusterUrl`.",
    "namespaces get-offload-policies": OFFLOAD,
    "namespaces set-offload-policies": OFFLOAD,
    "namespaces get-topic-positions": SYSTEM_TOPICS,
    "namespaces topics": SYSTEM_TOPICS,
    "topicPolicies set-offload-policies": OFFLOAD,
    "topics list": SYSTEM_TOPICS,
    "topics offload": "Without an offload driver Hulse answers 412. Pulsar accepts the request and reports an error in the status.",
    "topics set-offload-policies": OFFLOAD,
    "transactions buffer-snapshot-internal-stats": "Hulse answers 404, because it rebuilds transaction buffers from the topic's log instead of from snapshots.",
    "transactions transaction-buffer-stats": "Hulse omits `snapshotType`, because it has no snapshots.",
}

# Where an explanation covers only some of what could differ.
COVERED = {verb: "/__change_events|/__transaction_buffer_snapshot" for verb, why in EXPLAINED.items() if why == SYSTEM_TOPICS}
COVERED["clusters update-cluster-migration"] = "/migratedClusterUrl/empty"
COVERED["transactions transaction-buffer-stats"] = "/snapshotType"

NOT_RUN = {
    "schemas extract": "The verb reads a Java class and then runs `schemas upload`.",
    **{f"functions {verb}": "The verb needs Pulsar Functions." for verb in "putstate trigger upload download reload available-functions".split()},
    **{f"{group} {verb}": "The verb needs Pulsar Functions." for group in ("functions", "sinks", "sources") for verb in ("create", "update", "localrun")},
}


class Original(Server):
    def start(self):
        folder = pathlib.Path(self.folder)
        folder.mkdir()
        settings = self.settings | {f"managedLedgerDefault{size}": 1 for size in ("EnsembleSize", "WriteQuorum", "AckQuorum")} | {
            "clusterName": "standalone", "bindAddress": "127.0.0.1", "brokerServicePort": self.port, "webServicePort": self.web_port,
            "loadManagerClassName": "org.apache.pulsar.broker.loadbalance.NoopLoadManager", "allowLoopback": "true",
            "packagesManagementStorageProvider": "org.apache.pulsar.packages.management.storage.filesystem.FileSystemPackagesStorageProvider",
            "diskUsageThreshold": 0.999, "diskUsageWarnThreshold": 0.999, "journalSyncData": "false",
            "statsUpdateInitialDelayInSecs": 10, "statsUpdateFrequencyInSecs": 10,
            # What Hulse always does.
            "brokerEntryMetadataInterceptors": ",".join(f"org.apache.pulsar.common.intercept.Append{what}MetadataInterceptor" for what in ("BrokerTimestamp", "Index")),
        }
        (folder / "conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        options = [f"--add-opens={package}=ALL-UNNAMED" for package in OPENED]
        command = languages.jvm("broker", *QUICK, *options, "org.apache.pulsar.PulsarStandaloneStarter")
        command += ["--config", folder / "conf", "--bookkeeper-port", str(free_port()), "-nfw", "-nss"]
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self


@contextlib.contextmanager
def library(folder, all_cases):
    """One Java machine with the calls of all cases; yields how to make one."""
    calls, arms = list(dict.fromkeys(case.java for case in all_cases)), ""
    for index, java in enumerate(calls):
        java = re.sub(r'"[^"]*"', lambda text: f"text({text[0]})" if "{" in text[0] else text[0], java)
        arms += f"case {index} -> value(() -> {java.split(' ; ')[-1]});\n"
    source = "import java.util.*; import java.util.concurrent.TimeUnit;" + "".join(f"import org.apache.pulsar.{name};" for name in IMPORTS)
    (folder / "Calls.java").write_text(f"""{source}
        public class Calls extends hulse.requests.Answers {{
            public static void main(String[] arguments) throws Exception {{ new Calls().serve(); }}
            protected Object call(int index) throws Exception {{ return switch (index) {{ {arms} default -> null; }}; }}
        }}""")
    command = languages.jvm("admin", *QUICK, "-Dfile.encoding=UTF-8", "-Dorg.slf4j.simpleLogger.defaultLogLevel=off", folder / "Calls.java")
    with open(folder / "java.log", "w+") as log, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True) as java:

        def ask(case, names):
            print(json.dumps(names | ({"call": calls.index(case.java)} if case else {})), file=java.stdin, flush=True)
            line = java.stdout.readline()
            assert line, (folder / "java.log").read_text()[-4000:]
            return json.loads(line)

        yield ask


def command_line(case, names):
    command = [os.path.abspath(BINARY), "admin", "--admin-url", names["web"], *shlex.split(case.command.format(**names))]
    done = subprocess.run(command, cwd=REQUESTS.parents[1], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
    return done.returncode, done.stderr if done.returncode else done.stdout


def answers(server, all_cases, java):
    """For each verb: case, status (0 for success) and value of all its runs."""
    found = collections.defaultdict(list)
    try:
        server.start()
        until(lambda: server.healthy() and server.call("GET", "/admin/v2/namespaces/pulsar/system")[0] == 200, seconds=180, what="the server")
        for tenant, ask in [("java", java), ("line", command_line)]:
            scene = Scene(server, tenant, folder=os.path.dirname(server.folder))
            for index, case in enumerate(all_cases):
                # They cannot be undone.
                if case.has("brokers shutdown|scale-transaction") and ask is java:
                    continue
                scene.prepare(index, case)
                if case.has("^transactions") and "most" not in scene.names:
                    status, transaction = java(None, scene.names)
                    assert status == 0, transaction
                    scene.names |= transaction
                status, value = ask(case, scene.names)
                if isinstance(server, Original) and case.has(r"^topic\w+ (set|remove|enable|disable)-"):
                    # It answers before a policy of a topic is in force, and nothing tells when it is.
                    time.sleep(0.1)
                text = json.dumps(value).replace(f":{server.port}", ":6650").replace(f":{server.web_port}", ":8080")
                found[case.verb].append((case, status, json.loads(text.replace(scene.names["folder"], ""))))
            scene.client.close()
    finally:
        if server.process:
            server.kill9()
    return found


def facts(value, path=""):
    """Each path in it with its value, but for what differs from run to run. Lists count as sets."""
    if isinstance(value, str):
        with contextlib.suppress(ValueError):
            return facts(json.loads(value), path)
        varying = r"\d+(?=:-?\d+\b)(?<!127\.0\.0\.1)|\d{13}|\d{4}-\d\d-\d\dT\S+"
        return {(path, re.sub(varying, "N", line)) for line in value.splitlines() if not line.startswith("index  ")}
    if isinstance(value, dict) and value:
        return {(path, "{}")}.union(*(facts(inner, f"{path}/{re.sub(r'^[0-9(,)]+$', 'N', key)}") for key, inner in value.items()))
    if isinstance(value, list):
        return {(path, "[]")}.union(*(facts(inner, path) for inner in value))
    # The original notes the index of its last entry among the properties of a topic.
    if value is None or path in ("/index", "/properties/index"):
        return set()
    return {(path, "N" if re.search("/(ledgerId|timestamp|createTime|modificationTime)$", path) else "{}" if value == {} else value)}


def fields(case, found):
    """Which topics are open differs: of the statistics of all, the fields count that any prepared one has."""
    pattern = r"/x\d*(/[^/]+(/s/.*)?)$" if case.verb == "broker-stats topics" else "(.*)"
    return {match[1] for path, _ in found if (match := re.search(pattern, path))}


def difference(ours, theirs, covered=None):
    (case, status, value), (_, their_status, their_value) = ours, theirs
    if status != their_status:
        return f"{case.command}: {status} {str(value)[:150]!r}, the original: {their_status} {str(their_value)[:150]!r}"
    here, there = ({fact for fact in facts(one) if not (covered and re.search(covered, str(fact)))} for one in (value, their_value))
    if status == 0 and re.search(MEASURED, case.verb):
        missing = fields(case, there) - fields(case, here)
        return missing and f"{case.command}: without {sorted(missing)[:20]}"
    return status == 0 and here != there and f"{case.command}: {list(here - there)[:8]}, the original: {list(there - here)[:8]}"


def verdict(verb, ours, theirs):
    """The result for the table, and a note."""
    if missing := [value for _, status, value in ours if status == 501]:
        works = {case for case, _, _ in ours if not case.reads_back} - {case for case, status, _ in ours if status}
        return "one option is missing (501)" if works else "the feature is missing (501)", missing[0]
    if differences := list(filter(None, map(difference, ours, theirs))):
        is_more = verb in COVERED and any(difference(*pair, COVERED[verb]) for pair in zip(ours, theirs))
        return ("differs", EXPLAINED[verb]) if verb in EXPLAINED and not is_more else ("UNEXPLAINED", "; ".join(list(dict.fromkeys(differences))[:3]))
    own = [(status, value) for case, status, value in ours if not case.reads_back]
    if all(status for status, _ in own):
        return "both refuse", f"{own[0][0]} {own[-1][1].splitlines()[0].removeprefix('Reason: ')}"
    return "same fields" if re.search(MEASURED, verb) else "same", ""


def grouped(rows):
    """The table, with one row for the verbs of a group that have the same result and note."""
    verbs = collections.defaultdict(list)
    for name, (result, note) in sorted(rows.items()):
        group, verb = name.split(" ", 1)
        verbs[group, result, note].append(f"`{verb}`")
    lines = (f"| `{group}` | {', '.join(names)} | {result} | {note} |\n" for (group, result, note), names in sorted(verbs.items()))
    return "| group | verbs | result | note |\n|--|--|--|--|\n" + "".join(lines)


def report(ours, theirs):
    rows = {verb: verdict(verb, ours[verb], theirs[verb]) for verb in ours} | {verb: ("not run", why) for verb, why in NOT_RUN.items()}
    counts = collections.Counter(result for result, _ in rows.values()).most_common() + [("all", len(rows))]
    sums = "".join(f"| {result} | {count} |\n" for result, count in counts)
    PAGE.write_text(f"{HEAD}\n| result | verbs |\n|--|--|\n{sums}\n{grouped(rows)}")
    print(sums, end="")
    assert "UNEXPLAINED" not in sums, f"see {PAGE}"


def main():
    all_cases = cases()
    with tempfile.TemporaryDirectory() as name, library(folder := pathlib.Path(name), all_cases) as java:
        report(*(answers(kind(folder / kind.__name__, settings=SETTINGS), all_cases, java) for kind in (Server, Original)))


if __name__ == "__main__":
    main()
