"""Our BookKeeper client on four bookies of ours: what every client relies on, through crashes and restarts."""

import pytest
from crashing import XTASK, play

pytestmark = pytest.mark.long


def test_what_is_asked_of_a_client(cluster):
    running = cluster(autoRecoveryDaemonEnabled="true")
    said = play(running, [XTASK, "ledgers", "cases", running.uri])
    skipped = {line.split()[1] for line in said if line.startswith("SKIP")}
    assert skipped == {"deferred-sync"}, said
