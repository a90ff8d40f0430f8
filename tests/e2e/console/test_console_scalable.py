"""Scalable topics in the web console. The browser's steps are in tests/console/scalable.js."""

import contextlib

from console_support import CHECKS, drive
from scalable_traffic import connect, create
from test_console import browse

assert browse  # A fixture, which checks that the browser is installed.


def test_a_scalable_topic_is_operated_from_the_console(browse, server):
    create(server, "x", "billing")
    with contextlib.closing(connect(server)) as client:
        client.create_producer("x").send(b"first", partition_key="key-1")
    drive(CHECKS / "scalable.js", "scalable", server)
