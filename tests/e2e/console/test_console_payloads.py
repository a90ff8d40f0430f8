"""Who has looked at messages, and hiding or masking them. The browser's steps are in tests/console/payloads.js."""

import base64
import functools
import json
import subprocess

import pytest
from console_support import CHECKS, TOPICS, drive, fill
from hulse import BINARY, free_port, until
from sql_support import Producer, SqlServer, avro_long, avro_text, record, upload
from test_authentication import client, guarded, token
from test_console import browse
from test_console_operations import call_as
from websocket import Refused, WebSocket
from wire import field

assert browse and guarded  # Fixtures.

look = functools.partial(drive, CHECKS / "payloads.js")
READER = "/ws/v2/reader/persistent/public/default/orders"


def keep(server, topic):
    """Creates a topic that keeps its messages, and returns a producer."""
    assert server.call("PUT", f"{TOPICS}/{topic}")[0] == 204
    assert server.call("PUT", f"{TOPICS}/{topic}/subscription/s")[0] == 204
    return Producer(server, topic)


def test_every_look_at_a_message_is_audited(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/app", ["produce"])[0] == 204
    assert server.call("PUT", f"{TOPICS}/t")[0] == server.call("PUT", f"{TOPICS}/t/subscription/s")[0] == 204
    body = {"messages": [{"payload": f"private-{n}", "key": "private\nkey"} for n in range(5)]}
    assert server.call("POST", "/topics/persistent/public/default/t", body)[0] == 200
    ledger = server.get(f"{TOPICS}/t/lastMessageId")["ledgerId"]
    changes = server.get("/admin/v2/audit")

    def newest():
        line = server.get("/admin/v2/audit/messages")["lines"][0]
        return line["result"], *map(line["fields"].get, ("role", "topic", "messages"))

    name = "persistent://public/default/t"
    requests = {
        f"{TOPICS}/t/subscription/s/position/2?token=private": (f"{ledger}:1", None),
        f"{TOPICS}/t/examinemessage?initialPosition=latest": (f"{ledger}:4", None),
        f"{TOPICS}/t/ledger/{ledger}/entry/3": (f"{ledger}:3", f"{ledger}:3"),
        f"{TOPICS}/t/ledger/{ledger}/entries/3?first=1": (f"{ledger}:1 to {ledger}:3", f"{ledger}:3"),
    }
    for path, (shown, asked_for) in requests.items():
        assert server.call("GET", path)[0] == 200
        assert newest() == ("ok", "admin", name, shown)
        assert call_as(server, token("app"), "GET", path)[0] == 401
        assert newest() == ("denied", "app", name, asked_for)
    assert server.call("GET", f"{TOPICS}/t/ledger/{ledger}/entries/5")[0] == 404
    assert newest() == ("failed", "admin", name, f"{ledger}:5")
    assert server.get("/admin/v2/audit/messages")["kept"] == 2 * len(requests) + 1
    assert server.get("/admin/v2/audit") == changes
    assert call_as(server, token("app"), "GET", "/admin/v2/audit/messages")[0] == 401

    assert server.call("PUT", "/admin/v2/log-filter?filter=off,audit::messages=off")[0] == 200
    entries = server.get(f"{TOPICS}/t/ledger/{ledger}/entries/4?limit=2")["entries"]
    assert [base64.b64decode(entry["payload"]) for entry in entries] == [b"private-4", b"private-3"]
    assert entries[0]["metadata"]["partition-key"] == "private\nkey"
    assert newest()[3] == f"{ledger}:3 to {ledger}:4", "a change of the log levels does not end the audit"
    assert server.call("GET", f"{TOPICS}/t/ledger/{ledger}/entries/4?limit=101")[0] == 412
    until(lambda: server.log_text().count('"target":"audit::messages"') == 2 * len(requests) + 3)
    assert "private" not in server.log_text()


@pytest.mark.long
def test_a_console_that_hides_payloads_gets_none(browse, configured):
    server = configured(consoleHidePayloads="true", httpAllowedOrigins="shop.example,console.example")
    app = client(server)
    clients = fill(server, app)
    ledger = server.get(f"{TOPICS}/orders/lastMessageId")["ledgerId"]
    look("hidden", server, ledger)

    command = [BINARY, "admin", "--admin-url", server.web, "topics", "peek-messages", "-s", "billing", "orders"]
    assert b"first" in subprocess.run(command, capture_output=True, timeout=120, check=True).stdout
    own, browser = f"Origin: http://localhost:{server.web_port}", "User-Agent: Mozilla/5.0"
    # A library, one that sends the server's origin, and a web application.
    for headers in ([], [own], ["Origin: https://shop.example", browser]):
        assert WebSocket(server, f"{READER}?messageId=earliest", headers=headers).receive()["key"] == "key-0"
    with pytest.raises(Refused, match="consoleHidePayloads"):
        WebSocket(server, READER, headers=[own, browser])
    # The console behind a reverse proxy that rewrites `Host`.
    views = server.get("/admin/v2/audit/messages")["kept"]
    with pytest.raises(Refused, match="consoleHidePayloads"):
        WebSocket(server, f"{READER}?csrf=none", headers=["Origin: https://console.example", browser])
    assert server.get("/admin/v2/audit/messages")["kept"] == views + 1
    del clients
    app.close()


@pytest.mark.compute
def test_masked_fields_are_shown_nowhere(browse, configured, tmp_path):
    port = free_port()
    sql = f"postgresql://127.0.0.1:{port}"
    # The producers answer no ping while the browser works.
    server = configured(consoleMaskedFields="card, PIN,station,no2", sqlServiceUrl=sql, keepAliveIntervalSeconds=3600)

    plain = keep(server, "plain")
    nested = '{"id":12345678901234567891,"all":[{"Card":{"n":["secret}",{}]},"a":1}],"\\u0070in" : 7654321}'
    quoted = {"log": 'got {"card" : "secret', "url": "/pay?pin=secret"}
    embedded = json.dumps({"inner": json.dumps({"card": "secret"})} | quoted | {"paid by": "card"})
    large = json.dumps({"card": "secret" * 5000, "rest": "x" * 20_000})
    plain.send([nested.encode(), embedded.encode(), b'{"card": "secret', b"\x00secret", b"a cardboard box"])
    property_and_key = field(4, field(1, "pin") + field(2, "secret")) + field(6, '{"card":"secret"}')
    plain.send_entry(large.encode(), metadata=property_and_key)
    plain.receipt()
    # The last of two chunks.
    plain.send_entry(b'secret"}', metadata=field(26, "uuid") + field(27, 2) + field(28, 20) + field(29, 1))
    plain.receipt()

    people = keep(server, "people")
    wallet = record(card="string", bank="string") | {"name": "Wallet"}
    version = upload(server, "people", "AVRO", record(name="string", pin="long", wallet=wallet))
    ada = avro_text("Ada") + avro_long(7654321) + avro_text("secret") + avro_text("Bank")
    people.send([ada, b"secret"], version=version)

    many = keep(server, "many")

    def publish(count=1):
        for _ in range(count):
            many.send([b"m"])

    def publish_readings():
        readings = keep(server, "readings")
        until(lambda: len(server.get(f"{TOPICS}/readings/stats")["subscriptions"]) == 2, 60, "the page's reader")
        for pm25 in (10, 10, 10, 40):
            readings.send([json.dumps({"station": "secret", "pm25": pm25, "no2": 765}).encode()])

    publish(30)
    with SqlServer(server, tmp_path / "cwd", port=port):
        look("masked", server, publish=publish, publish_readings=publish_readings)
    assert "A private" not in server.log_text()
