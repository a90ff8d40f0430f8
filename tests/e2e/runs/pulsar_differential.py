"""Plays seeded histories on Pulsar 5.0.1 and on Hulse, and compares what is confirmed and delivered.

A history mixes the Java, Python and Go clients over batching, chunking, deduplication, compression, all subscription
types, seeks, unloads and admin calls. Probes then check docs/start/differences.md on both servers. The part `scalable`
needs no Pulsar: it compares a classic topic of Hulse with a scalable one that splits and merges.
"""

import base64
import contextlib
import difflib
import hashlib
import itertools
import json
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import languages
import pulsar_probes
from driven_clients import Driver
from harness import E2E
from hulse import Server, until
from long_runs import Options
from pulsar_histories import MAX_MESSAGE_SIZE, ClassicTopic, History, KeyedTopic, ScalableTopic, create_namespaces
from test_authentication import CLASSES, SECRET

SETTINGS = {
    "maxMessageSize": MAX_MESSAGE_SIZE,
    "activeConsumerFailoverDelayTimeMillis": 0,
    "managedLedgerMaxEntriesPerLedger": 40,
    "managedLedgerMinLedgerRolloverTimeMinutes": 0,
    "brokerDeduplicationEntriesInterval": 30,
    "brokerDeleteInactiveTopicsEnabled": "false",
    "defaultNumberOfNamespaceBundles": 1,
    "keepAliveIntervalSeconds": 600,
}
PROBE_SETTINGS = {
    "transactionCoordinatorEnabled": "true",
    "webSocketServiceEnabled": "true",
    "subscriptionKeySharedUseConsistentHashing": "false",
    "httpMaxRequestSize": 100_000,
    "keySharedLookAheadMsgInReplayThresholdPerConsumer": 20,
    "subscriptionExpiryCheckIntervalInMinutes": 1,
    "authenticationEnabled": "true",
    "authenticationProviders": f"{CLASSES}Token",
    "tokenSecretKey": f"data:;base64,{base64.b64encode(SECRET).decode()}",
    "anonymousUserRole": "anonymous",
}
PULSAR_SETTINGS = {
    "clusterName": "standalone",
    "bindAddress": "127.0.0.1",
    "advertisedAddress": "127.0.0.1",
    "loadManagerClassName": "org.apache.pulsar.broker.loadbalance.NoopLoadManager",
    "loadBalancerEnabled": "false",
    "managedLedgerDefaultEnsembleSize": 1,
    "managedLedgerDefaultWriteQuorum": 1,
    "managedLedgerDefaultAckQuorum": 1,
    "allowLoopback": "true",
    "listeningInterface": "lo",
    "journalSyncData": "false",
    "diskUsageThreshold": 0.999,
    "diskUsageWarnThreshold": 0.999,
}
# A recording is valid while these files and the settings are unchanged.
SOURCES = [
    *("support/pulsar_histories.py", "support/driven_clients.py", "pulsar_5/Driven.java", "pulsar_5/pom.xml"),
    *("go/driven/main.go", "go/go.mod"),
]


@contextlib.contextmanager
def running_pulsar(java, folder, settings):
    """Pulsar's standalone server, with its own bookie and metadata store."""
    server, conf = Server(folder), folder / "standalone.conf"
    settings = PULSAR_SETTINGS | settings | {"brokerServicePort": server.port, "webServicePort": server.web_port}
    folder.mkdir()
    conf.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    command = [*java, "org.apache.pulsar.PulsarStandaloneStarter", "--config", conf, "-nfw", "-nss"]

    def is_up():
        time.sleep(1)
        return server.healthy() and server.call("GET", "/admin/v2/namespaces/pulsar/system")[0] == 200

    with open(server.log_path, "w") as log:
        server.process = subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        until(is_up, 600, "Pulsar")
        yield server
    finally:
        server.kill9()


@contextlib.contextmanager
def running_hulse(folder, settings):
    server = Server(folder, settings=settings)
    try:
        yield server.start()
    finally:
        server.stop()
    assert server.unannounced() == [], server.unannounced()[:5]


@contextlib.contextmanager
def running_drivers(java, folder):
    go = str(languages.BUILD / "go-driven")
    languages.build(["go", "build", "-o", go, "./driven"], E2E / "go")
    commands = {
        "java": [*java, E2E / "pulsar_5/Driven.java"],
        "python": [sys.executable, E2E / "support/driven_clients.py"],
        "go": [go],
    }
    with open(folder / "clients.log", "w") as log, contextlib.ExitStack() as stack:
        yield {name: stack.enter_context(contextlib.closing(Driver(one, log))) for name, one in commands.items()}


def play(server, drivers, seeds, jobs, kind=ClassicTopic):
    """Yields each seed with its observations. The last step of a history that did not end is `failed`."""

    def play_one(seed):
        history = History(seed, server, drivers, kind)
        try:
            history.play()
        except Exception as error:
            history.note("failed", [repr(error)])
        return seed, history.observed

    create_namespaces(server)
    with ThreadPoolExecutor(jobs) as threads:
        yield from threads.map(play_one, seeds)


def is_equal(seed, theirs, ours, names=("Pulsar", "Hulse")):
    """Prints a history that differs, up to its first difference."""
    for index, (there, here) in enumerate(zip(theirs, ours, strict=False)):
        if there != here or here[0] == "failed":
            lines = [[step, *(outcome or ())] for step, outcome in (there, here)]
            changes = list(itertools.islice(difflib.unified_diff(*lines, *names, n=1, lineterm=""), 20))
            steps = [step for step, _ in ours[: index + 1]]
            print(f"seed {seed} differs:", *steps, *(changes or here[1]), sep="\n  ", flush=True)
            return False
    return True


def compare_histories(java, folder, arguments):
    seeds = range(*map(int, arguments.seeds.split("..")))
    sources = b"".join((E2E / name).read_bytes() for name in SOURCES) + repr([SETTINGS, PULSAR_SETTINGS]).encode()
    recordings = (arguments.recordings or folder) / hashlib.sha256(sources).hexdigest()[:12]
    recordings.mkdir(parents=True, exist_ok=True)
    theirs = {int(path.stem): json.loads(path.read_text()) for path in recordings.glob("*.json")}
    with running_drivers(java, folder) as drivers:
        if missing := [seed for seed in seeds if seed not in theirs or theirs[seed][-1][0] == "failed"]:
            with running_pulsar(java, folder / "pulsar", SETTINGS) as server:
                for seed, observed in play(server, drivers, missing, arguments.jobs):
                    theirs[seed] = observed
                    (recordings / f"{seed}.json").write_text(json.dumps(observed))
        print(f"Pulsar played {len(missing)} histories, and {len(seeds) - len(missing)} were recorded", flush=True)
        with running_hulse(folder / "hulse", SETTINGS) as server:
            played = play(server, drivers, seeds, arguments.jobs)
            equal = sum(is_equal(seed, theirs[seed], ours) for seed, ours in played)
            print(f"{equal} of {len(seeds)} histories are equal", flush=True)
    return equal == len(seeds)


def compare_scalable(java, folder, arguments):
    seeds = range(*map(int, arguments.seeds.split("..")))
    with running_drivers(java, folder) as drivers:
        with running_hulse(folder / "classic", SETTINGS) as server:
            classic = dict(play(server, drivers, seeds, arguments.jobs, KeyedTopic))
        with running_hulse(folder / "scalable", SETTINGS | {"scalableTopicAutoScaleEnabled": "false"}) as server:
            played = play(server, drivers, seeds, arguments.jobs, ScalableTopic)
            equal = sum(is_equal(seed, classic[seed], ours, ("classic", "scalable")) for seed, ours in played)
            print(f"{equal} of {len(seeds)} histories are equal on a scalable topic", flush=True)
    return equal == len(seeds)


def compare_probes(java, folder, _):
    with (
        running_pulsar(java, folder / "probed-pulsar", SETTINGS | PROBE_SETTINGS) as theirs,
        running_hulse(folder / "probed-hulse", SETTINGS | PROBE_SETTINGS) as ours,
    ):
        return pulsar_probes.check(theirs, ours)


def java_command():
    opened = ("java.nio", "jdk.internal.misc", "sun.nio.ch", "java.io", "java.util.zip", "sun.net")
    options = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in opened]
    options.append(f"-Dlog4j2.configurationFile={E2E / 'pulsar_5/log4j2.properties'}")
    return languages.jvm("pulsar_5", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *options, "")[:-1]


def main():
    parts = {"histories": compare_histories, "probes": compare_probes, "scalable": compare_scalable}
    parser = Options("differential pulsar", __doc__)
    parser.add("seeds", "0..100", "the range of seeds", nargs="?")
    parser.add("--only", about="run one part instead of all", choices=parts)
    parser.add("--jobs", 8, "how many histories run at once")
    parser.add("--recordings", about="keep Pulsar's histories here, and reuse them", type=pathlib.Path)
    arguments = parser.parse_args()
    java, folder = java_command(), pathlib.Path(tempfile.mkdtemp(prefix="hulse-differential-"))
    if not all([parts[name](java, folder, arguments) for name in ([arguments.only] if arguments.only else parts)]):
        sys.exit(f"the logs and the data are in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
