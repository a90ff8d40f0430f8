"""Every built-in connector passes the conformance suite. Those with slow servers need HULSE_E2E_ALL_CONNECTORS=1."""

import os

import connector_suite as suite
import languages
import pytest

TARGETS = [target for target in suite.all_targets() if target.quick or os.environ.get("HULSE_E2E_ALL_CONNECTORS")]


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.__name__)
def test_nothing_is_lost_when_the_target_the_instance_and_the_broker_fail(target, server, tmp_path):
    if target.missing():
        languages.missing(target.missing())
    with suite.Bench(server, target(tmp_path / "target")) as bench:
        suite.check(bench, 1200)
