"""Runs the tests of nodes on machines with their limits on time, on etcd and on ZooKeeper. It needs root.

This file also has the cases that take too long for the tests. Further options go to pytest.
"""

import os
import pathlib
import subprocess
import sys
import tempfile
import time

import pytest
from harness import E2E
from long_runs import Options
from machines import STORES, running_site

sys.path.append(str(E2E / "clusters"))

from test_node_networks import hanging, owner_and_others, until_moved, within  # noqa: E402
from test_nodes import check_backlog  # noqa: E402

# The tests in which recovery could believe the wrong bookie.
REPEATED = "advertises_localhost or is_not_believed"
# This is twice as long as a failover.
QUIET_SECONDS = 8


def assert_steady(site, owner, asked):
    """For a while, the topic stays and no broker is suspected."""
    deadline = time.monotonic() + QUIET_SECONDS
    while time.monotonic() < deadline:
        assert site.owner(asked, "t") is owner
        time.sleep(0.2)
    assert not any("does not answer" in node.log_text() for node in site.all)


def connections_opened(node):
    lines = pathlib.Path(f"/proc/{node.process.pid}/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("ActiveOpens")])


def test_an_outage_of_dns_or_a_long_request_moves_nothing(tmp_path):
    with running_site(tmp_path) as site:
        owner, other, _ = owner_and_others(site)
        time.sleep(2)
        for site.resolver.outage in ("error", "silence"):
            assert_steady(site, owner, other)
        site.resolver.outage = None
        with hanging(owner, "http"):
            assert_steady(site, owner, other)


@pytest.mark.parametrize("fault", ["power", "process"])
def test_idle_nodes_open_no_connections_and_all_learn_of_a_death(tmp_path, fault):
    """Two of the five others do not watch the victim."""
    with running_site(tmp_path) as site:
        victim, *others = owner_and_others(site, count=6)
        time.sleep(3)
        before = sum(map(connections_opened, site.all))
        time.sleep(QUIET_SECONDS)
        opened = sum(map(connections_opened, site.all)) - before
        print(f"six idle nodes opened {opened} connections in {QUIET_SECONDS} s")
        # Some connections to bookies may have their first use. Probes would open 480.
        assert opened < 30
        with within(5, "a new owner at every node"):
            victim.machine.unpublish()
            victim.machine.power_off() if fault == "power" else victim.kill9()
            for other in others:
                until_moved(site, victim, other)
        check_backlog(others[0], "t")
        time.sleep(2)
        assert all("its bundles go to other brokers" in node.log_text() for node in others)


@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_power_loss_needs_no_operator_although_a_machine_stays_down(tmp_path, is_earlier):
    with running_site(tmp_path) as site:
        owner, other, lost = owner_and_others(site, zkTimeout=6000, metadataStoreSessionTimeoutMillis=6000)
        if is_earlier:
            lost.stop()
        for node in site.all:
            node.kill9()
        owner.start(wait=False)
        other.start()
        check_backlog(other, "t")


def main() -> None:
    parser = Options("soak machines", __doc__)
    parser.add("--repeat", 10, "runs of the tests of lost messages on the first store")
    parser.add_list("--stores", STORES)
    options, rest = parser.parse_known_args()
    # Where machines cannot be made, this fails instead of every test being skipped.
    with tempfile.TemporaryDirectory() as folder, running_site(pathlib.Path(folder)):
        pass
    files = [path for path in sorted(E2E.glob("clusters/test_*.py")) if "running_site" in path.read_text()]
    rounds = [(store, []) for store in options.stores] + [(options.stores[0], ["-k", REPEATED])] * (options.repeat - 1)
    failed = 0
    for number, (store, chosen) in enumerate(rounds, 1):
        print(f"round {number} of {len(rounds)}, on {store}", flush=True)
        command = [sys.executable, "-m", "pytest", "-qs", "-p", "no:cacheprovider", *files, __file__, *chosen, *rest]
        failed += subprocess.call(command, env=os.environ | {"HULSE_E2E_STORE": store, "HULSE_E2E_TIMED": "1"}) != 0
    print(f"{failed} of {len(rounds)} rounds failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
