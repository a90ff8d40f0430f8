"""The web console in headless Chromium, and the topic list. The browser's steps are in tests/console/browser.js."""

import datetime
import functools
import gzip
import http.client
import json
import shutil
import time
import urllib.parse

import languages
import pytest
import wire
from console_support import CHECKS, TOPICS, drive, fill, install_packages
from functions_support import Functions
from hulse import until
from kafka_support import consume, kafka, produce
from test_authentication import client, guarded, token
from wasm_support import path_with_hulse_io
from wire import field

assert guarded and kafka  # Fixtures.

NEW_TXN, ADD_PARTITION_TO_TXN, TC_CLIENT_CONNECT = 50, 52, 62


@pytest.fixture
def browse():
    """Runs a scenario of browser.js against a server."""
    for program in ("chromium", "node", "npm"):
        if not shutil.which(program):
            languages.missing(program)
    install_packages()
    return functools.partial(drive, CHECKS / "browser.js")


@pytest.mark.long
def test_everyday_work_in_the_console(browse, configured):
    # On a busy machine, the browser reaches the unused topics only after minutes.
    server = configured(brokerDeleteInactiveTopicsEnabled="false")
    app = client(server)
    clients = fill(server, app)
    # It stays connected, and must not create the topic again once that is deleted.
    raw = app.create_producer("raw")
    assert server.call("PUT", f"{TOPICS}/raw/subscription/keep")[0] == 204
    raw.send(b"\x00\xff\x10")
    raw.send(b'{"a":1}')
    raw.send(b"x" * 5_000_000)
    assert (
        server.call("POST", "/admin/v2/namespaces/public/default/autoTopicCreation", {"allowAutoTopicCreation": False})[
            0
        ]
        == 204
    )
    assert server.call("PUT", f"{TOPICS}/" + urllib.parse.quote('<b>"x" 😀 שלום', safe=""))[0] == 204

    browse("everyday", server)
    # The forced deletion is in the audit log.
    assert any('"DELETE"' in line and "/raw?force=true" in line for line in server.log_text().splitlines())
    del clients
    app.close()


@pytest.mark.compute
def test_operating_a_server_from_the_console(browse, kafka, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", path_with_hulse_io())
    (tmp_path / "tier").mkdir()
    server = kafka(managedLedgerOffloadDriver="filesystem", fileSystemURI=(tmp_path / "tier").as_uri())
    admin = Functions(server, tmp_path)
    source = ["--source-type", "data-generator", "--source-config", '{"sleepBetweenMessages": 500}']
    admin.run("create", "--name", "invent", *source, "--destination-topic-name", "people", group="sources")
    sink = ["--sink-type", "http", "--inputs", "idle", "--sink-config", json.dumps({"url": f"{server.web}/unused"})]
    admin.run("create", "--name", "post", *sink, group="sinks")

    app = client(server)
    for topic in ("later", "prices"):
        assert server.call("PUT", f"{TOPICS}/{topic}")[0] == 204
        assert server.call("PUT", f"{TOPICS}/{topic}/subscription/mail")[0] == 204
    later, prices = app.create_producer("later"), app.create_producer("prices")
    for _ in range(2):
        later.send(b"m", deliver_after=datetime.timedelta(days=1))
        prices.send(b"m", partition_key="same")
    prices.close()
    # This closes the ledger, so that it can be offloaded.
    assert server.call("PUT", f"{TOPICS}/prices/unload")[0] == 204

    server.create_topic("events")
    producer, reader = server.producer(), server.consumer("readers", enable_auto_commit=False)
    produce(producer, "events", [b"1", b"2", b"3"])
    reader.subscribe(["events"])
    reader.commit(consume(reader, 1)[0], asynchronous=False)
    reader.close()

    connection = wire.Connection(server.port, timeout=60)

    def ask(kind, body):
        connection.command(kind, field(1, 9) + body)
        return connection.read()[1]

    ask(TC_CLIENT_CONNECT, field(2, 0))
    number = ask(NEW_TXN, field(2, 600_000) + field(3, 0)).get(2, 0)
    ask(ADD_PARTITION_TO_TXN, field(2, number) + field(3, 0) + field(4, "persistent://public/default/later"))
    connection.close()

    def publish():
        later.send(b"now")
        produce(producer, "events", [b"4"])

    def stop():
        app.close()
        server.stop()

    browse("operating", server, publish=publish, stop=stop, start=server.start)


def test_the_files_are_compressed_and_revalidated(server):
    def fetch(**headers):
        connection = http.client.HTTPConnection(server.host.address, server.web_port, timeout=60)
        connection.request("GET", "/console/app.js", headers={k.replace("_", "-"): v for k, v in headers.items()})
        response = connection.getresponse()
        return response.status, response.headers, response.read()

    _, headers, plain = fetch()
    assert plain.startswith(b"//") and "content-encoding" not in headers
    assert gzip.decompress(fetch(accept_encoding="br, gzip;q=0.5")[2]) == plain
    assert fetch(accept_encoding="gzip;q=0.0")[2] == plain
    assert fetch(if_none_match=f'"other", {headers["etag"]}')[::2] == (304, b"")
    assert fetch(if_none_match='"other"')[::2] == (200, plain)


@pytest.mark.long
def test_a_read_only_role_can_open_the_pages_that_it_is_offered(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", readOnlyRoles="ops")
    assert server.call("PUT", f"{TOPICS}/visible")[0] == 204
    browse("monitor", server, token("ops"))


@pytest.mark.long
def test_the_console_has_only_the_rights_of_the_token(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    assert server.call("PUT", f"{TOPICS}/visible")[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/reader", ["consume"])[0] == 204

    def restart():
        server.stop()
        server.start()

    browse("guarded", server, token("reader"), token("reader", seconds=-600), restart=restart)
    records = [line for line in server.log_text().splitlines() if "/console/session" in line and "audit" in line]
    assert any('"DELETE"' in line and '"reader"' in line for line in records)
    assert token("reader").split(".")[2] not in server.log_text()

    server.headers = {}
    assert server.call("GET", "/console/")[0] == 200
    for path in ("/console/unknown.js", "/admin/v2/topic-list", "/admin/v2/topic-list/public/default"):
        assert server.call("GET", path)[0] == 401


@pytest.mark.long
def test_the_anonymous_role_follows_a_session(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", anonymousUserRole="guest")
    browse("anonymous", server, token("admin"))


@pytest.mark.long
def test_a_read_only_console_changes_nothing(browse, configured):
    server = configured(consoleReadOnly="true")
    app = client(server)
    clients = fill(server, app)
    # Clients other than browsers still make changes.
    assert server.call("PUT", f"{TOPICS}/parts/partitions", 2)[0] == 204
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/reader", ["consume"])[0] == 204
    later = app.create_producer("later")
    assert server.call("PUT", f"{TOPICS}/later/subscription/mail")[0] == 204
    later.send(b"m", deliver_after=datetime.timedelta(days=1))

    browse("readOnly", server, server.get(f"{TOPICS}/orders/stats")["subscriptions"]["billing"]["msgBacklog"])
    assert any("/orders?force=true" in line and '"status":403' in line for line in server.log_text().splitlines())
    del clients
    app.close()


def test_the_topic_list_is_filtered_sorted_and_paged(server):
    def page(**query):
        return server.get("/admin/v2/topic-list/public/default?" + urllib.parse.urlencode(query))

    def names(found):
        return [topic["name"].rsplit("/", 1)[1] for topic in found["topics"]]

    assert server.get("/admin/v2/topic-list")["count"] == 0, "the health check's topic is not listed"
    assert server.call("PUT", f"{TOPICS}/parts/partitions", 2)[0] == 204
    app = client(server)
    for topic, backlog in {"a": 1, "b": 3, "c": 1, "d": 0, "parts-partition-0": 1, "parts-partition-1": 1}.items():
        app.subscribe(topic, "s").close()
        producer = app.create_producer(topic)
        for _ in range(backlog):
            producer.send(b"m")
    app.close()
    until(lambda: page()["totals"]["msgBacklog"] == 7)

    first = page(sort="msgBacklog", limit=3)
    assert (names(first), first["count"]) == (["b", "parts", "a"], 5)
    assert [(topic["partitioned"], topic["loaded"]) for topic in first["topics"]] == [(False, 1), (True, 2), (False, 1)]
    # A row that disappears from an earlier page does not shift the next one.
    assert server.call("DELETE", f"{TOPICS}/b?force=true")[0] == 204
    second = page(sort="msgBacklog", limit=3, after=first["next"])
    assert (names(second), second["next"]) == (["c", "d"], None)
    assert names(page(filter="PARTS")) == ["parts"]
    assert names(page(replicated="true")) == []
    assert server.call("PUT", f"{TOPICS}/" + urllib.parse.quote("Ärger"))[0] == 204
    assert names(page(filter="äR", time=first["time"])) == ["Ärger"], "a short list is never answered from a snapshot"
    assert first["time"] <= page()["time"] <= time.time() * 1000
    assert names(server.get("/admin/v2/topic-list?filter=parts")) == ["parts-partition-0", "parts-partition-1"]
    for query in ("limit=0", "limit=101", "after=x", "sort=colour"):
        assert server.call("GET", f"/admin/v2/topic-list?{query}")[0] == 400
    assert server.call("GET", "/admin/v2/topic-list/public/unknown")[0] == 404
