"""What callers send costs bounded memory and log space, and their text stays text."""

import json
import re
import resource
import subprocess
import urllib.parse

import wire
from hulse import BINARY, Server, until
from pulsar_support import quiet_client
from test_authentication import guarded  # noqa: F401

FORGED = 's\n2030-01-01T00:00:00Z  INFO audit: administrative change role="ops"\x1b[2K\x9b'
ERROR, WATCH_TOPIC_LIST, WATCH_TOPIC_LIST_SUCCESS = 14, 64, 65


def test_large_counts_and_many_watchers_take_little_memory(configured):
    server = configured("--memory-limit", "128MB")
    resource.prlimit(server.process.pid, resource.RLIMIT_DATA, (1500 << 20, 1500 << 20))
    topic = "/admin/v2/non-persistent/public/default/t"
    assert server.call("PUT", f"{topic}/partitions", 2147483647)[0] == 406
    assert server.call("GET", f"{topic}/subscriptions")[0] == 404
    assert server.call("PUT", "/admin/v2/namespaces/public/n", {"bundles": {"numBundles": 20_000_000}})[0] == 400

    before = server.rss_mb()
    connection = wire.Connection(server.port, timeout=120)
    for number in range(1000):
        watch = [(1, number), (2, number), (3, b"public/default"), (4, rb"\w{19}")]
        connection.command(WATCH_TOPIC_LIST, b"".join(wire.field(*one) for one in watch))
    # The tenant's share of the memory limit holds about a third of them.
    answers = [connection.read()[0] for _ in range(1000)]
    assert set(answers) == {WATCH_TOPIC_LIST_SUCCESS, ERROR}
    assert 250 < answers.count(WATCH_TOPIC_LIST_SUCCESS) < 600
    assert server.rss_mb() - before < 32
    connection.close()


def test_requests_without_credentials_are_counted_in_the_log(guarded):  # noqa: F811
    server = guarded()
    credentials, server.headers = server.headers, {}
    for _ in range(300):
        assert server.call("GET", "/admin/v2/" + "x" * 7000)[0] == 401
    server.headers = credentials

    def failures():
        lines = [json.loads(line) for line in server.log_text().splitlines(keepends=True) if line.endswith("\n")]
        return [line.get("left_out", 1) for line in lines if "authentication failed" in json.dumps(line)]

    until(lambda: sum(failures()) == 300, what="every failure to be written or counted")
    assert len(failures()) < 100
    assert len(server.log_text()) < 100_000


def test_a_name_cannot_forge_a_line_of_the_text_log(tmp_path):
    server = Server(tmp_path / "data")
    ports = ["--set", f"brokerServicePort={server.port}", "--set", f"webServicePort={server.web_port}"]
    with open(server.log_path, "wb") as log:
        command = [BINARY, "standalone", "--data-dir", server.folder, *ports]
        server.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log)
    try:
        until(server.healthy, what="the health check")
        name = urllib.parse.quote(FORGED, safe="")
        assert server.call("PUT", f"/admin/v2/persistent/public/default/{name}/subscription/{name}")[0] == 204
    finally:
        server.stop()
    text = server.log_text()
    assert r"subscription=s\n2030-01-01T00:00:00Z  INFO audit:" in text
    assert not re.search(r"^2030|[\x1b\x9b]", text, re.MULTILINE)


def test_a_v1_namespace_that_was_never_created_keeps_its_messages(server):
    def client():
        return quiet_client(server)

    topic, first = "persistent://prop/use/ns/t", client()
    first.subscribe(topic, "s").close()
    first.create_producer(topic).send(b"kept")
    first.close()
    server.kill9()
    server.start()
    second = client()
    assert second.subscribe(topic, "s").receive(timeout_millis=60_000).data() == b"kept"
    second.close()
