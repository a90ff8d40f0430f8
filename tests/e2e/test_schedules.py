"""Random schedules of consumers, unloads, stops and kills, checked against a model; `cargo xtask sim schedules` plays them for hours."""

import subprocess

import pytest
from crashing import XTASK
from hulse import BINARY

pytestmark = pytest.mark.long


def test_no_schedule_breaks_a_promise():
    # A schedule that has begun is finished: this is one with every subscription type.
    played = subprocess.run(
        [XTASK, "schedules", "--hulse", BINARY, "--minutes", "0", "--seed", "1798171355459"], capture_output=True, text=True, timeout=1800
    )
    assert played.returncode == 0, played.stdout + played.stderr
    assert "every promise was kept" in played.stdout
