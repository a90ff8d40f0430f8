"""Nodes on machines whose names, addresses and disks fail. Sessions and timeouts are longer than any test waits.

`cargo xtask soak machines` also checks the times, and has the cases that take longer.
"""

import contextlib
import ctypes
import os
import re
import subprocess
import time

import protocol_load
import pulsar
import pytest
from harness import threads_named
from hulse import BINARY, Server, until
from machines import IPV6, running_site
from nodes import AFTER_A_FAULT, refusal
from pulsar_support import connected
from test_nodes import FEW_PARTITIONS, QUICK, check_backlog, quorums, shell, unload, write

pytestmark = pytest.mark.long

PATIENT = {"metadataStoreSessionTimeoutMillis": 600_000, "bookkeeperClientTimeoutInSeconds": 600} | FEW_PARTITIONS
PATIENT["journalPrefillSegments"] = False
# A new node tries to join for the length of a session.
ONE_ATTEMPT = {"metadataStoreSessionTimeoutMillis": 1}


@contextlib.contextmanager
def within(seconds, what):
    began = time.monotonic()
    yield
    took = time.monotonic() - began
    print(f"{what}: {took:.1f} s")
    assert took <= seconds or "HULSE_E2E_TIMED" not in os.environ


def owner_and_others(site, *arguments, count=3, **settings):
    """Starts nodes with a backlog in the topic `t`, and returns them with its owner first."""
    first, *_ = site.start(count, *arguments, **PATIENT | settings)
    site.run("status", "--wait")
    site.announce(AFTER_A_FAULT)
    write(first, "t")
    owner = site.owner(first, "t")
    return owner, *(node for node in site.all if node is not owner)


def until_moved(site, former, asked):
    def has_moved():
        time.sleep(0.05)
        with contextlib.suppress(OSError):
            return site.owner(asked, "t") is not former

    until(has_moved, 120, "a new owner")


def test_a_standalone_that_advertises_localhost_does_not_grow_with_it(tmp_path):
    with running_site(tmp_path) as site:
        first, second = site.add(**PATIENT), site.add(**PATIENT)
        local = {"advertisedAddress": "localhost"}
        server = Server(first.folder, settings=local).start()
        try:
            write(server, "t")
        finally:
            server.stop()
        site.run("grow", "--data-dir", first.folder)
        assert "leads every other machine to itself" in refusal(first.command(**local))

        first.settings |= local | {"allowLoopback": True}
        first.start()
        assert "advertisedAddress of its own" in refusal(second.command(**local))
        assert "cannot reach this node at localhost:3182" in refusal(
            second.command(**local, **ONE_ATTEMPT, bookiePort=3182)
        )
        assert "cannot reach localhost:3181" in refusal(second.command(**ONE_ATTEMPT))
        assert "1 of 1 nodes" in site.run("status")
        first.stop()
        assert "leads every machine to itself" in refusal(second.command(**ONE_ATTEMPT))
        first.start()
        read = first.machine.run(BINARY, "client", "consume", "t", "-s", "s", "-n", "5")
        assert re.findall(r"content:(\d)", read) == list("01234"), read


def test_a_node_joins_only_when_the_others_reach_it(tmp_path):
    with running_site(tmp_path) as site:
        (first,), second = site.start(1, **PATIENT), site.add(**PATIENT, brokerDeduplicationEnabled=True)
        site.resolver.names["n1"] = first.machine.address
        assert "does not answer as that node" in refusal(second.command(**ONE_ATTEMPT))
        second.machine.unpublish()
        second.start(wait=False)
        reason = "n0:3181 cannot reach this node at n1:3181: the name does not resolve"
        until(lambda: reason in second.log_text(), 120)
        write(first, "t")
        assert "1 of 1 nodes" in site.run("status")

        second.machine.publish()
        until(second.healthy, 120)
        site.announce(AFTER_A_FAULT)
        second.machine.unpublish()
        difference = "brokerDeduplicationEnabled differs: `false` on n0:3181; `true` on n1:3181"
        status = until(lambda: difference in (text := site.run("status")) and text, 120)
        print(status)
        assert "n0:3181 cannot reach n1:3181 at n1:3181, n1:6650, n1:8080: the name does not resolve" in status


def test_nodes_that_start_together_check_each_other(tmp_path):
    with running_site(tmp_path) as site:
        pair = [site.add(**PATIENT), site.add(**PATIENT)]
        site.announce(AFTER_A_FAULT)
        pair[1].machine.unpublish()
        for node in pair:
            node.start(wait=False)
        until(lambda: any("at n1:3181: the name does not resolve" in node.log_text() for node in pair), 120)
        assert sum("cookies checked" in node.log_text() for node in pair) == 1
        if site.server.store.startswith("etcd"):
            assert site.stored(b"/hulse/nodes-1/new/n1:3181") == b"n1:3181"
            until(lambda: site.stored(b"/hulse/nodes-1/joining") in (b"n0:3181", b"n1:3181"), 120)
        pair[1].machine.publish()
        until(lambda: all(node.healthy() for node in pair), 120)


def test_a_node_vanishes_with_its_name_and_returns_at_another_address(tmp_path):
    with running_site(tmp_path) as site:
        victim, other, _ = owner_and_others(site, **QUICK)
        with within(5, "a new owner after the name has vanished"):
            victim.machine.unpublish()
            victim.machine.power_off()
            until_moved(site, victim, other)
        ledger = write(other, "t")
        unload(other, "t")

        victim.machine.move_to(site.new_address())
        victim.machine.plug_in()
        victim.machine.publish()
        with within(30, "all replicas after the return"):
            victim.start()
            assert "3 of 3 nodes" in site.run("status", "--wait")
        assert quorums(site, ledger) == "3/3/2"
        check_backlog(victim, "t")


def test_a_node_that_reaches_only_the_store_gives_its_topics_up(tmp_path):
    with running_site(tmp_path) as site:
        victim, *others = owner_and_others(site)
        stream = protocol_load.Pulsar("t", [victim.url])
        assert victim.call("POST", "/admin/v2/persistent/public/default/t/subscription/s/skip_all")[0] == 204
        with protocol_load.judged([stream]):
            site.part([victim], others)
            with within(10, "traffic after the isolation"):
                protocol_load.wait_for_traffic([stream])
            assert site.owner(victim, "t") in others
            site.heal()
            until(lambda: "reaches the bookies again" in victim.log_text(), 120)
            until(lambda: len(others[0].get("/admin/v2/brokers")) == 3, 120)


def test_the_cluster_goes_on_from_the_last_disk(tmp_path):
    with running_site(tmp_path) as site:
        first, second, survivor = site.start(3, **PATIENT, **QUICK, zkTimeout=4000)
        site.run("status", "--wait")
        site.announce(f"{AFTER_A_FAULT}|entries are lost")
        shell(site, "autorecovery", "-d")
        for topic in ("open", "closed", "gap"):
            write(first, topic)
        for topic in ("closed", "gap"):
            unload(first, topic)
        survivor.stop()
        missed = write(first, "gap")
        unload(first, "gap")
        survivor.start()
        assert quorums(site, write(first, "gap")) == "3/3/2"
        abandon = ("abandon", first.id, second.id)
        assert "is running" in refusal(site.command(*abandon))
        for node in (first, second):
            node.kill9()
            node.machine.replace_disk()
        assert "hulse node abandon" in refusal(first.command())

        plan = site.run(*abandon)
        print(plan)
        assert f"topic public/default/persistent/gap: 5 of 5 entries, from {missed}:0" in plan
        assert "UNKNOWN  topic public/default/persistent/gap" in plan and "persistent/closed" not in plan
        assert " ".join(abandon) in site.run("status")
        assert "name it too" in refusal(site.command("abandon", first.id, "--yes"))
        site.run(*abandon, "--yes")
        check_backlog(survivor, "open")
        check_backlog(survivor, "closed")
        last = write(survivor, "gap")
        with connected(survivor) as client:
            consumer = client.subscribe("gap", "s", initial_position=pulsar.InitialPosition.Earliest)
            received = [consumer.receive(120_000) for _ in range(15)]
        assert [int(message.data()) for message in received] == 3 * list(range(5))

        shell(site, "autorecovery", "-e")
        first.start()
        second.start()
        assert "3 of 3 nodes" in site.run("status", "--wait")
        assert quorums(site, missed) == quorums(site, last) == "3/3/2"


def test_machines_with_only_ipv6_form_a_cluster(tmp_path):
    """The first node advertises its name, and the others their addresses."""
    with running_site(tmp_path, subnet=IPV6) as site:
        for node in [site.add("--kafka", "--mqtt", "--amqp", **PATIENT) for _ in range(3)]:
            node.settings |= {"advertisedAddress": node.machine.address} if node is not site.all[0] else {}
            node.start()
        # The ledgers of the first node are closed when the second joins.
        site.all[0].announce("is fenced")
        until(lambda: "3 nodes have answered, and each reaches all" in site.run("status", "--wait"), 120)
        kinds = {protocol_load.Kafka: "n0", protocol_load.Mqtt: "n1", protocol_load.Amqp: "n2"}
        streams = [kind(kind.__name__, [name]) for kind, name in kinds.items()]
        with protocol_load.judged(streams):
            for topic in "abcd":
                command = [BINARY, "client", "--url", site.all[1].url, "produce", topic, "-m", "x"]
                subprocess.run(command, check=True, timeout=120)


@contextlib.contextmanager
def hanging(server, name):
    """Stops the first thread with this name."""
    seize, interrupt, detach, all_threads = 0x4206, 0x4207, 17, 0x40000000
    thread = threads_named(server, name)[0]
    ptrace = ctypes.CDLL(None).ptrace
    if ptrace(seize, thread, None, None) != 0:
        pytest.skip("ptrace is not permitted")
    try:
        assert ptrace(interrupt, thread, None, None) == 0
        os.waitpid(thread, all_threads)
        yield
    finally:
        ptrace(detach, thread, None, None)


def test_a_node_with_a_hanging_shard_loses_its_topics(tmp_path):
    with running_site(tmp_path) as site:
        victim, other, _ = owner_and_others(site, numIOThreads=2)
        with hanging(victim, "shard-1"):
            until_moved(site, victim, other)
            check_backlog(other, "t")
        until(lambda: len(other.get("/admin/v2/brokers")) == 3, 120)
        check_backlog(victim, "t")
