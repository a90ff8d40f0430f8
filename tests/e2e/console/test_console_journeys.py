"""Tasks of an operator in the console, compared with clients and tools. The steps are in tests/console/journeys.js."""

import functools
import json
import subprocess
import time

import pytest
from console_support import CHECKS, TOPICS, drive
from hulse import BINARY
from sql_support import record, upload
from test_authentication import client, guarded, token
from test_console import browse
from test_console_payloads import keep

pytestmark = pytest.mark.long

assert browse and guarded  # Fixtures.

travel = functools.partial(drive, CHECKS / "journeys.js")


def publish_timed(server):
    """Ten messages of the last hour, of which four are less than ten minutes old. Returns the producer and the time."""
    producer, now = keep(server, "timed"), int(time.time())
    for minutes in (51, 42, 33, 24, 21, 12, 7, 6, 3, 1):
        producer.send([f"{'odd' if minutes % 2 else 'even'} {minutes}".encode()], at=now - 60 * minutes)
    return producer, now


def test_the_console_agrees_with_clients_and_tools(browse, configured):
    # The producer `timed` answers no ping while the browser works.
    server = configured(tracingSampleRatio=1, keepAliveIntervalSeconds=3600)
    app = client(server)
    consumer = app.subscribe("written", "s")
    timed, now = publish_timed(server)
    formats = keep(server, "formats")
    formats.send([b'{"n":12345678901234567891}'], version=upload(server, "formats", "JSON", record(n="double")))
    formats.send([b"\x00\xff\x10"])
    formats.send([b"0123456789" * 500_000])

    def list_names():
        lists = ["tenants list", "namespaces list acme"]
        lists += ["topics list-partitioned-topics acme/shop", "topics list acme/shop"]
        admin = [BINARY, "admin", "--admin-url", server.web]
        outputs = [subprocess.check_output([*admin, *words.split()], text=True, timeout=120) for words in lists]
        return " ".join(name for output in outputs for name in sorted(output.split()))

    def consume():
        message = consumer.receive(30_000)
        consumer.acknowledge(message)
        found = {"key": message.partition_key(), "properties": message.properties(), "hex": message.data().hex()}
        return json.dumps(found | {"id": f"{message.message_id().ledger_id()}:{message.message_id().entry_id()}"})

    def unload():
        bundle = server.get("/lookup/v2/topic/persistent/public/default/timed/bundle", raw=True).strip('"')
        assert server.call("PUT", f"/admin/v2/namespaces/public/default/{bundle}/unload")[0] == 204

    def publish():
        timed.send([b"odd and new"])

    travel("work", server, now, list=list_names, consume=consume, unload=unload, publish=publish)
    app.close()


def test_a_role_works_with_the_keyboard_alone(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/app", ["consume"])[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/public/foreign")[0] == 204
    for topic in ("foreign/t", "default/timed", "default/timed/subscription/s", "default/other"):
        assert server.call("PUT", f"/admin/v2/persistent/public/{topic}")[0] == 204
    body = {"messages": [{"payload": f"odd {number}"} for number in (7, 5, 3, 1)]}
    assert server.call("POST", "/topics/persistent/public/default/timed", body)[0] == 200
    assert server.call("PUT", f"{TOPICS}/timed/subscription/keep", "earliest")[0] == 204
    assert server.call("POST", f"{TOPICS}/timed/subscription/s/skip_all")[0] == 204

    travel("keyboard", server, token("app"))
    assert server.get(f"{TOPICS}/timed/stats")["subscriptions"]["s"]["msgBacklog"] == 4
