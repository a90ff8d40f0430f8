"""Readiness and the stop check of real processes. Most cases are scripts in `simulation/scripted/lifecycle.rs`."""

import signal
import subprocess

import pytest
from hulse import ANSWER_SECONDS, BINARY, until
from machines import running_site
from nodes import AFTER_A_FAULT
from test_node_networks import PATIENT


def can_stop(server, *options):
    command = [BINARY, "node", "can-stop", f"--admin-url={server.web}", *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=ANSWER_SECONDS)


def test_the_stop_check_needs_the_address_of_one_server():
    command = [BINARY, "node", "can-stop", "--admin-url=http://127.0.0.1:1,127.0.0.1:2"]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=ANSWER_SECONDS)
    assert refused.returncode == 1 and "lists several servers" in refused.stderr


def test_a_bookie_is_ready_when_the_brokers_have_reached_it(start_cluster):
    running = start_cluster(bookies=3)
    broker = running.broker(metadataStoreSessionTimeoutMillis=600_000)
    bookie = running.bookies[0]
    broker.announce(AFTER_A_FAULT)
    broker.process.send_signal(signal.SIGSTOP)
    try:
        bookie.stop()
        status, text = bookie.start().call("GET", "/api/v1/bookie/is_ready")
    finally:
        broker.process.send_signal(signal.SIGCONT)
    assert status == 503 and "the brokers do not reach it" in text
    until(lambda: bookie.call("GET", "/api/v1/bookie/is_ready")[0] == 200, ANSWER_SECONDS)


@pytest.mark.long
def test_a_broker_can_be_stopped_once_another_serves(start_cluster):
    running = start_cluster(bookies=3)
    first = running.broker()
    refused = can_stop(first)
    assert refused.returncode == 1 and "no other broker is running" in refused.stderr
    running.broker()
    allowed = can_stop(first, "--wait")
    assert allowed.returncode == 0 and "can be stopped now" in allowed.stdout, allowed.stderr


@pytest.mark.long
def test_the_status_recognizes_a_node_that_has_returned_after_a_power_loss(tmp_path):
    """The first status leaves the others with connections of which the new process knows nothing."""
    with running_site(tmp_path) as site:
        for node in [site.add(**PATIENT) for _ in range(3)]:
            node.settings["advertisedAddress"] = node.machine.address
            node.start()
        site.announce(AFTER_A_FAULT)
        site.run("status", "--wait")
        node.machine.power_off()
        # The kernel of a real machine would not go on closing the connections.
        node.machine.run("sysctl", "net.ipv4.tcp_orphan_retries=1")
        until(lambda: not node.machine.run("ss", "-Htn", "state", "fin-wait-1"), ANSWER_SECONDS)
        node.machine.plug_in()
        node.start()
        status = site.run("status")
        assert "3 nodes have answered, and each reaches all" in status, status
