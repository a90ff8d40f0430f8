"""Upgrades the previous release under load in all five protocols, uses the new one, goes back, upgrades again, and
finalizes. It fails if a confirmed message is lost, if a queue, session, group or subscription does not work at some
stage, or if the cluster version can be raised too early. The previous release is built from the repository's history,
once. All servers have TLS, authentication and authorization."""

import argparse
import concurrent.futures
import json
import pathlib
import shutil
import subprocess
import tempfile
import time
import traceback

import backlogs
import protocol_load
import releases
from hulse import BINARY, Server, until
from long_runs import Options, exit_on_misses, report
from reference import NAMESPACES, Reference, running_reference, secured_brokers, secured_standalone

DEPLOYMENTS = {"nodes": running_reference, "standalone": secured_standalone, "brokers": secured_brokers}
VERSION = "/admin/v2/hulse/cluster-version"

# Each stage creates a backlog of each kind for each of these plans. A plan has the steps of that stage and of the
# following ones, so one release finds what the other has only created, only opened, or written.
PLANS = {
    "created": ["create", "write read"],
    "opened": ["create", "open", "write read"],
    "written": ["create write", "open", "read"],
    "untouched": ["create write"],
}
THINNED_PLANS = {"read": ["create write", "read"], "kept": ["create write", "open", "open", "open"]}

# Clients double the delay between their attempts, so equal outages can differ by a factor of two and one first delay.
PAUSE_FACTOR, PAUSE_MARGIN_SECONDS = 2, 1


class Upgrade:
    def __init__(self, reference: Reference, streams: list[protocol_load.Stream], pause: float) -> None:
        self.reference, self.streams, self.pause = reference, streams, pause
        self.servers = reference.bookies + reference.all
        self.began = time.monotonic()
        self.plans: dict[backlogs.Backlog, list[str]] = {}
        backlogs.prepare(reference)
        # These are used after each restart, and so also while both releases serve.
        self.busy = [kind(reference, "busy") for kind in backlogs.KINDS]
        perform(dict.fromkeys(self.busy, "create write"))

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:5.0f} s  {text}", flush=True)

    def stage(self, name: str, version: str, seconds: float = 0) -> None:
        """Takes each plan one step further, starts new ones, and then lets the load run."""
        for kind, plans in [(backlogs.ThinnedQueue, THINNED_PLANS), *((kind, PLANS) for kind in backlogs.KINDS)]:
            self.plans |= {kind(self.reference, f"{name}-{plan}"): list(steps) for plan, steps in plans.items()}
        steps = {backlog: plan.pop(0) for backlog, plan in self.plans.items() if plan}
        perform(steps)
        self.use(seconds, version)
        self.say(f"{name}: {len(steps)} queues, sessions, groups and subscriptions work at cluster version {version}")

    def use(self, seconds: float, version: str) -> None:
        time.sleep(seconds)
        protocol_load.wait_for_traffic(self.streams)
        perform(dict.fromkeys(self.busy, "read write"))
        assert (found := self.versions()) <= {version}, found

    def upgraded(self) -> list[Server]:
        return [server for server in self.reference.running() if server.binary == BINARY]

    def versions(self) -> set[str]:
        return {server.get(VERSION)["version"] for server in self.upgraded()}

    def replace_all(self, what: str, binary: str, version: str) -> list[float]:
        """Returns the longest pause of each stream."""
        for stream in self.streams:
            stream.last_confirmed, stream.longest_pause = time.monotonic(), 0.0
        for server in self.servers if binary == BINARY else reversed(self.servers):
            self.check_refusal([each for each in self.servers if each.binary != BINARY], "runs")
            self.reference.stop(server)
            # A cluster has no record of a stopped broker without a bookie.
            if server.binary != BINARY and not self.reference.bookies:
                self.check_refusal([server], "is stopped")
            self.reference.restart(server, binary)
            self.use(self.pause, version)
        self.reference.binary = binary
        pauses = ", ".join(f"{stream.topic} {stream.longest_pause:.1f}" for stream in self.streams)
        self.say(f"{what}; longest pauses in seconds: {pauses}")
        return [stream.longest_pause for stream in self.streams]

    def check_refusal(self, old: list[Server], state: str) -> None:
        for server in self.upgraded() if old else []:
            status, text = server.call("POST", VERSION)
            assert status == 409, f"finalizing is answered with {status} while an old server {state}: {text}"
            assert any(each.host.address in text for each in old), f"the refusal names no old server: {text}"

    def finalize(self) -> str:
        before = json.loads(self.reference.admin("cluster-version", "get"))
        self.reference.admin("cluster-version", "finalize")
        assert self.versions() == {before["version"]}, "the version is raised without --yes"
        self.reference.admin("cluster-version", "finalize", "--yes")
        until(lambda: self.versions() == {before["newest"]}, what="all servers to know the new version")
        return before["newest"]

    def finish(self) -> None:
        """Uses every backlog once more, and verifies the ledgers."""
        perform({each: "open read" if each.waiting else "open write read" for each in [*self.plans, *self.busy]})
        for namespace in NAMESPACES:
            verify = subprocess.run(self.reference.tool("verify", namespace), capture_output=True, text=True)
            assert verify.returncode == 0, verify.stdout + verify.stderr
        self.say(f"all {len(self.plans) + len(self.busy)} backlogs are complete")


def perform(steps: dict[backlogs.Backlog, str]) -> None:
    """Calls the named methods of each backlog, and reports all that fail."""

    def failure(backlog: backlogs.Backlog) -> str | None:
        for step in steps[backlog].split():
            try:
                getattr(backlog, step)()
            except Exception:
                return f"cannot {step} {backlog.name}: {traceback.format_exc()}"
        return None

    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        failures = list(filter(None, threads.map(failure, steps)))
    assert not failures, "\n".join(failures)


def play(reference: Reference, options: argparse.Namespace) -> None:
    old, previous = reference.binary, releases.PREVIOUS_VERSION
    java = protocol_load.RocketMq("load-java", reference.addresses, reference.folder, login=reference.login(), rate=5)
    with protocol_load.judged([*reference.streams(), java]) as streams:
        run = Upgrade(reference, streams, options.pause)
        run.stage("old", previous)
        restarts = [run.replace_all("restarted", old, previous)] if options.nodes else []
        upgrade = run.replace_all("upgraded", BINARY, previous)
        run.stage("new", previous, options.minutes * 60)
        run.replace_all("gone back", old, previous)
        run.stage("back", previous)
        run.replace_all("upgraded again", BINARY, previous)
        run.stage("again", previous)
        newest = run.finalize()
        run.stage("finalized", newest)
        restarts.append(run.replace_all("restarted", BINARY, newest))
        run.finish()
    for stream, pause, *others in zip(streams, upgrade, *restarts, strict=True):
        is_quick = not options.nodes or pause <= PAUSE_FACTOR * max(others) + PAUSE_MARGIN_SECONDS
        counts = f"{len(stream.confirmed)} confirmed, none lost, {len(stream.seen) - len(set(stream.seen))} repeated"
        report(f"{stream.topic}: {counts}; paused {pause:.1f} s, and {max(others):.1f} s in a restart", is_quick)


def main() -> None:
    parser = Options("soak rolling-upgrade", __doc__)
    parser.add("old", about="the `hulse` of the previous release, if you have it", metavar="PROGRAM", nargs="?")
    parser.add("--cases", ["nodes", "standalone"], "`brokers` has separate bookies", nargs="+", choices=DEPLOYMENTS)
    parser.add("--minutes", 5.0, "for which the new release is used before going back")
    parser.add("--pause", 2.0, "seconds after each server")
    parser.add("--nodes", False, "only the nodes; also fail if the upgrade pauses clients for longer than a restart")
    options = parser.parse_args()
    old = options.old or releases.program()
    for case in ["nodes"] if options.nodes else options.cases:
        folder = pathlib.Path(tempfile.mkdtemp(prefix="hulse-upgrade-"))
        print(f"{case}: data and logs are in {folder}, and stay there if the run fails", flush=True)
        with DEPLOYMENTS[case](folder, binary=old) as reference:
            play(reference, options)
        shutil.rmtree(folder)
    exit_on_misses()
    print("passed")


if __name__ == "__main__":
    main()
