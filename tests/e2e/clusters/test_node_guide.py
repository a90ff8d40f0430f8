"""The commands of the guide for nodes work on the reference deployment, and print what the guide shows."""

import os
import re
import shutil
import signal

import pytest
from hulse import ANSWER_SECONDS, BINARY, Server, until
from moving import Guide
from nodes import AFTER_A_FAULT
from reference import output, running_reference

pytestmark = pytest.mark.long

GROWING = "Growing a standalone server"

# Runs the command of `packaging/hulse-node.service`. The node has a lock for as long as it lives. A start returns when
# the node is healthy, which spares the repetitions that the guide asks of a reader who is too fast.
SYSTEMCTL = """
start() {
    (flock 9; exec hulse node --data-dir $DATA_DIR --conf $CONF --log-format json) 9> lock >> $LOG 2>&1 &
    echo $! > pid
    until hulse admin brokers healthcheck > /dev/null 2>&1; do kill -0 $!; sleep 0.5; done
}
case "$*" in
    "enable --now hulse-node" | "start hulse-node") start ;;
    "restart hulse-node") kill $(cat pid); flock lock true; start ;;
    "disable hulse-node") flock lock true ;;
    *) exit 1 ;;
esac
"""


def mask(text):
    """Hides numbers, addresses, paths, commits, missing values, and the widths of columns."""
    return re.sub(" +", " ", re.sub(r"\S*[\d/]\S*|\b[a-f]{8}\S*|(?<!\S)-(?!\S)", "#", text))


def terminal(reference, node, working_on=None, **variables):
    """Returns the guide on a node's machine, where the tools talk to that node as the superuser."""
    folder = reference.folder / f"machine-{node.host.address}"
    conf, client_conf = folder / "node.conf", folder / "client.conf"
    environment = {"HOME": str(folder), "PULSAR_CLIENT_CONF": str(client_conf), "DATA_DIR": node.folder}
    guide = Guide(
        "docs/clusters/nodes.md",
        folder,
        {"CONF": conf, "NODE": (working_on or node).id},
        {"systemctl": ["bash", "-e", folder / "systemctl"], "journalctl": ["true"]},
        os.environ | environment | {"LOG": node.log_path} | variables,
        mask,
    )
    (folder / "systemctl").write_text(SYSTEMCTL)
    client = {"webServiceUrl": node.web, "tlsTrustCertsFilePath": reference.keys.trusted, "authPlugin": "token"}
    client["authParams"] = f"file://{reference.keys.folder}/admin.token"
    for path, keys in ((conf, node.settings), (client_conf, client)):
        path.write_text("".join(f"{key}={value}\n" for key, value in keys.items()))
    return guide


def crash(reference, node, guide):
    """Kills the node that a guide has started, and waits until the cluster counts it as down."""
    os.kill(int((guide.folder / "pid").read_text()), signal.SIGKILL)
    until(lambda: re.search(rf"{node.id} +down", reference.run("status")), ANSWER_SECONDS, "the end of its session")


def test_from_the_set_up_to_the_loss_of_two_disks(tmp_path):
    with running_reference(tmp_path, start=False) as reference:
        # The guide starts the third and the fourth node.
        first, second, third = reference.all
        reference.all.remove(third)
        reference.open()
        reference.all.append(third)
        with terminal(reference, third) as guide:
            guide.run("Set up a cluster")
            assert "3 of 3 nodes are up" in guide.run("Status")
            with reference.load():
                fourth = reference.add()
                reference.announce(AFTER_A_FAULT)
                assert "3 of 3 nodes are up; 0 of" in guide.run("Restarts")

                crash(reference, third, guide)
                assert "2 of 3 nodes are up" in guide.run("A node is down")
                assert "3 of 3 nodes are up; 0 of" in guide.run("Bring it back")

                crash(reference, third, guide)
                shutil.rmtree(third.folder)
                assert "3 of 3 nodes are up; 0 of" in guide.run("Replace a node or a lost disk")
                guide.run("A slow node")

                with terminal(reference, fourth) as added:
                    assert "4 of 4 nodes are up; 0 of" in added.run("Add a node")
                    added.run("Remove a node")
                assert "3 of 3 nodes are up; 0 of" in reference.run("status", "--wait")
            reference.admin("topics", "create", "prices")
            second.kill9()
            crash(reference, third, guide)
        with terminal(reference, first, working_on=third, OTHER=second.id) as survivor:
            survivor.run("After losing several disks")
            survivor.run("Accept a restored namespace")
        assert "1 of 1 nodes are up" in reference.run("status")
        assert not third.unannounced() + fourth.unannounced()

    unrun = set(guide.unrun) & set(added.unrun) & set(survivor.unrun)
    # The addresses have only keys, and the other test grows a server.
    assert unrun == {"### Addresses", f"## {GROWING}"}


def test_growing_a_standalone_server(tmp_path):
    with running_reference(tmp_path, start=False, allowLoopback="true") as reference:
        first = reference.all[0]
        with Server(first.folder).running() as standalone:
            assert standalone.call("PUT", "/admin/v2/persistent/public/default/kept/subscription/me")[0] == 204
            output([BINARY, "client", "--url", standalone.url, "produce", "kept", "-m", "before"])
        with terminal(reference, first) as guide:
            guide.run(GROWING)
        reference.announce("the cluster's key, which cannot be read")
        for node in reference.all:
            node.start()
        assert "3 of 3 nodes are up; 0 of" in reference.run("status", "--wait")
        assert "content:before" in output(reference.tool("client", "consume", "kept", "-s", "me"))
