"""The original BookKeeper client on four bookies of ours, alone and together with our client."""

import subprocess

import languages
import pytest
from crashing import XTASK, play

pytestmark = pytest.mark.long


class OurClient:
    """Writes ledgers for the original's client, and reads what that one has written."""

    def __init__(self, uri):
        self.uri, self.writer = uri, None

    def answer(self, *order):
        match order:
            case ["write"]:
                self.writer = subprocess.Popen(
                    [XTASK, "ledgers", "write", self.uri], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                )
                return self.writer.stdout.readline().strip()
            case ["recovered"]:
                self.writer.communicate("\n", timeout=60)
                assert self.writer.returncode == 0, "the writer of a recovered ledger is not fenced"
                return "done"
            case ["read", *ledgers]:
                subprocess.run([XTASK, "ledgers", "read", self.uri, *ledgers], check=True, timeout=60)
                return "done"


def test_the_original_client(cluster):
    running = cluster()
    said = play(running, [*languages.bookkeeper(), running.uri], OurClient(running.uri).answer)
    assert said[-1] == "done", said
