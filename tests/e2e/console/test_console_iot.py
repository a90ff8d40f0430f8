"""The IoT page of the console. The browser's steps are in tests/console/devices.js."""

import functools
import json
import signal

import pulsar
import pytest
from cluster_faults import freeze
from console_support import CHECKS, TOPICS, drive
from hulse import until
from test_authentication import client, guarded, token
from test_console import browse

pytestmark = pytest.mark.long

assert browse and guarded  # Fixtures.

watch = functools.partial(drive, CHECKS / "devices.js")
READINGS = f"{TOPICS}/readings"


def publish_readings(server):
    """Waits for the page's reader, and publishes readings with one alarm, and three other messages."""
    assert server.call("PUT", READINGS)[0] == 204
    until(lambda: server.get(f"{READINGS}/stats")["subscriptions"], seconds=60, what="the page's reader")
    readings = [{"station": "<b>roof</b>", "pm25": pm25} for pm25 in (10, 10, 10, 30, 31)]
    readings.append({"station": "park", "measured_at": 1, "pm25": 6, "no2": "<b>", "temperature": None})
    payloads = [*map(json.dumps, readings), "text", "null", '{"station": "x", "pm25": "1"}']
    body = {"valueSchema": '{"type": "BYTES"}', "messages": [{"payload": payload} for payload in payloads]}
    assert server.call("POST", "/topics/persistent/public/default/readings", body)[0] == 200


def test_no_reading_is_lost_when_the_server_is_killed(browse, server):
    def publish_and_subscribe():
        publish_readings(server)
        assert server.call("PUT", f"{READINGS}/subscription/check")[0] == 204

    def count_stored():
        """Another client finds each sequence number from 0 on."""
        app = client(server)
        reader, found = app.create_reader("readings", pulsar.MessageId.earliest), set()
        while reader.has_message_available():
            found.add(int(reader.read_next(30_000).properties().get("sequence", 0)))
        app.close()
        assert found == set(range(len(found)))
        return len(found)

    def stall():
        freeze(server.process)

    actions = {"stall": stall, "kill": server.kill9, "start": server.start, "count_stored": count_stored}
    try:
        watch("outages", server, publish=publish_and_subscribe, **actions)
    finally:
        server.process.send_signal(signal.SIGCONT)


def test_the_page_has_only_the_rights_of_the_token(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    permissions = "/admin/v2/namespaces/public/default/permissions/reader"
    assert server.call("POST", permissions, ["produce", "consume"])[0] == 204

    def publish_and_revoke():
        """The page is open by then, and still offers the simulator."""
        publish_readings(server)
        assert server.call("POST", permissions, ["consume"])[0] == 204

    def wait_until_unused():
        until(lambda: not server.get(f"{READINGS}/stats")["subscriptions"], what="the end of the subscriptions")

    actions = {"publish": publish_and_revoke, "wait_until_unused": wait_until_unused}
    watch("guarded", server, token("reader"), token("admin"), stop=server.stop, start=server.start, **actions)
    assert token("reader") not in server.log_text()
