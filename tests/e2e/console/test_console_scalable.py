"""Scalable topics in the web console. The browser's steps are in tests/console/scalable.js."""

import pytest
from console_support import CHECKS, drive
from pulsar_support import connected
from scalable_traffic import create
from test_console import browse

pytestmark = pytest.mark.long

assert browse  # A fixture, which checks that the browser is installed.


def test_a_scalable_topic_is_operated_from_the_console(browse, server):
    create(server, "x", "billing")
    with connected(server) as client:
        client.create_producer("x").send(b"first", partition_key="key-1")
    drive(CHECKS / "scalable.js", "scalable", server)
