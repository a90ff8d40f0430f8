"""The web console in headless Chromium, and the topic list. The browser's steps are in tests/console/browser.js."""

import fcntl
import pathlib
import shutil
import subprocess
import urllib.parse

import languages
import pulsar
import pytest
from hulse import until
from test_authentication import client, guarded, token

assert guarded  # A fixture.

CHECKS = pathlib.Path(__file__).parent.parent / "console"
TOPICS = "/admin/v2/persistent/public/default"
ORDER = """{"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"},
    {"name": "note", "type": ["null", "string"]}, {"name": "tags", "type": {"type": "array", "items": "string"}}]}"""


class EncodedOrders(pulsar.schema.Schema):
    """Registers the Avro schema, and sends bytes that are already encoded."""

    def __init__(self):
        super().__init__(bytes, pulsar._pulsar.SchemaType.AVRO, None, "Order")
        self._schema_info = pulsar._pulsar.SchemaInfo(pulsar._pulsar.SchemaType.AVRO, "Order", ORDER)

    def encode(self, data):
        return data

    def decode(self, data):
        return data


@pytest.fixture
def browse():
    """Runs a scenario of browser.js against a server."""
    for program in ("chromium", "node", "npm"):
        if not shutil.which(program):
            languages.missing(program)
    with open(CHECKS / "package.json") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        subprocess.run(["npm", "run", "--silent", "setup"], cwd=CHECKS, check=True)

    def run(scenario, server, *tokens):
        command = ["node", "browser.js", scenario, server.web, shutil.which("chromium"), *tokens]
        done = subprocess.run(command, cwd=CHECKS, capture_output=True, text=True, timeout=600, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    return run


def test_everyday_work_in_the_console(browse, server):
    app = client(server)
    orders = app.create_producer(
        "orders", schema=EncodedOrders(), batching_enabled=True, batching_max_publish_delay_ms=60_000
    )
    assert server.call("PUT", f"{TOPICS}/orders/subscription/billing")[0] == 204
    shared = {"schema": EncodedOrders(), "consumer_type": pulsar.ConsumerType.Shared}
    consumers = [
        app.subscribe("orders", "full", receiver_queue_size=1, **shared),
        app.subscribe("orders", "silent", **shared),
    ]
    for number, order in enumerate([b"\x02\x02\x0afirst\x00", b"\x03\x00\x04\x02a\x04\xc3\xbc\x00"]):
        orders.send_async(order, lambda *_: None, partition_key=f"key-{number}")
    orders.flush()
    consumers[1].receive(timeout_millis=30_000)
    # It stays connected, and must not create the topic again once that is deleted.
    raw = app.create_producer("raw")
    assert server.call("PUT", f"{TOPICS}/raw/subscription/keep")[0] == 204
    raw.send(b"\x00\xff\x10")
    raw.send(b"x" * 5_000_000)
    assert (
        server.call("POST", "/admin/v2/namespaces/public/default/autoTopicCreation", {"allowAutoTopicCreation": False})[
            0
        ]
        == 204
    )
    assert server.call("PUT", f"{TOPICS}/" + urllib.parse.quote('<b>"x" 😀 שלום', safe=""))[0] == 204

    browse("everyday", server)
    app.close()


def test_the_console_has_only_the_rights_of_the_token(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    assert server.call("PUT", f"{TOPICS}/visible")[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/reader", ["consume"])[0] == 204
    browse("guarded", server, token("reader"), token("reader", seconds=-600))

    server.headers = {}
    assert server.call("GET", "/console/")[0] == 200
    for path in ("/console/unknown.js", "/admin/v2/topic-list", "/admin/v2/topic-list/public/default"):
        assert server.call("GET", path)[0] == 401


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
    assert names(server.get("/admin/v2/topic-list?filter=parts")) == ["parts-partition-0", "parts-partition-1"]
    for query in ("limit=0", "limit=101", "after=x", "sort=colour"):
        assert server.call("GET", f"/admin/v2/topic-list?{query}")[0] == 400
    assert server.call("GET", "/admin/v2/topic-list/public/unknown")[0] == 404
