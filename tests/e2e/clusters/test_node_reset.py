"""`hulse node reset` lets a removed node join again, and deletes nothing without proof of the removal."""

import pytest
from nodes import AFTER_A_FAULT, refusal, running_nodes


@pytest.mark.long
def test_only_a_directory_from_before_the_removal_is_emptied(tmp_path):
    with running_nodes(tmp_path) as nodes:
        *_, last = nodes.start(3)
        nodes.announce(AFTER_A_FAULT)
        reset = ["reset", f"--data-dir={last.folder}"]
        assert "nothing was changed" in nodes.run(*reset)

        nodes.run("remove", last.id, "--accept-fewer-replicas")
        assert last.process.wait(120) == 0
        assert "has no node" in nodes.run("remove", last.id, "--if-member")
        assert "this node was removed" in refusal(last.command())
        assert "emptied" in nodes.run(*reset)
        last.start()
        assert "3 of 3 nodes" in nodes.run("status", "--wait")

        # A snapshot from before its return would have the record of the removal, and no cookie.
        last.kill9()
        assert nodes.etcd("deleterange", key=f"/ledgers/cookies/{last.id}".encode())["deleted"] == "1"
        assert "nothing was changed" in nodes.run(*reset)
