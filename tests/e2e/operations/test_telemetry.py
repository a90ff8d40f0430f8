"""Latency histograms, log levels that change at run time, and a log that nobody reads."""

import json
import re
import subprocess
import threading

import pulsar
import pytest
from bookies import Bookie
from hulse import BINARY, Server, until

FILTER = "/admin/v2/log-filter"


def counts(server, name):
    lines = re.findall(rf'^{name}_count\{{.*namespace="(public/.*)"\}} (\d+)$', server.get("/metrics/", raw=True), re.M)
    return {namespace: int(count) for namespace, count in lines}


def test_writes_and_reads_from_storage_are_counted_per_namespace(server):
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    client = pulsar.Client(server.url)
    client.subscribe("t", "s").close()
    for topic, count in [("t", 3), ("u", 4), ("public/other/t", 2)]:
        producer = client.create_producer(topic)
        for _ in range(count):
            producer.send(b"x")
        producer.close()
    until(lambda: counts(server, "hulse_write_latency_seconds") == {"public/default": 7, "public/other": 2})
    assert counts(server, "hulse_read_latency_seconds") == {"public/default": 0, "public/other": 0}

    assert server.call("PUT", "/admin/v2/persistent/public/default/t/unload")[0] == 204
    assert server.call("DELETE", "/admin/v2/persistent/public/other/t")[0] == 204
    client.subscribe("t", "s").receive(20_000)
    until(lambda: counts(server, "hulse_read_latency_seconds") == {"public/default": 1})
    client.close()


def test_a_changed_filter_applies_and_ends_and_keeps_the_audit_log(server):
    initial = server.get(FILTER)
    assert initial["filter"].startswith("info") and initial["secondsLeft"] is None

    def logged(topic):
        """The targets of the lines that name a topic which is created and opened now."""
        assert server.call("PUT", f"/admin/v2/persistent/public/default/{topic}")[0] == 204
        return {json.loads(line)["target"] for line in server.log_text().splitlines() if topic in line}

    usual = logged("before")
    assert usual > {"audit"}
    code, text = server.call("PUT", f"{FILTER}?filter=off,audit=off")
    assert (code, json.loads(text)["filter"]) == (200, "off,audit=off") and 800 < json.loads(text)["secondsLeft"] <= 900
    assert logged("silent") == {"audit"}
    assert json.loads(server.call("DELETE", FILTER)[1]) == initial

    assert server.call("PUT", f"{FILTER}?filter=error&seconds=1")[0] == 200
    until(lambda: server.get(FILTER) == initial)
    assert logged("after") == usual


@pytest.mark.parametrize(
    ("query", "reason"),
    [
        ("", "give the parameter `filter`"),
        ("filter=loud", "`loud` is neither a level nor crate=level"),
        ("filter=info&seconds=x", "seconds"),
        ("filter=info&seconds=0", "seconds=0: expected 1 to"),
        ("filter=info,hyper::proto=trace", "may log secrets"),
    ],
)
def test_a_wrong_filter_is_refused_and_changes_nothing(server, query, reason):
    code, text = server.call("PUT", f"{FILTER}?{query}")
    assert code == 400 and reason in text
    assert server.get(FILTER)["secondsLeft"] is None


def test_a_bookie_and_a_proxy_have_their_own_filter(server, proxied, tmp_path):
    proxy = proxied(server)
    assert proxy.call("PUT", "/proxy-stats/log-filter?filter=warn")[0] == 200
    assert proxy.get("/proxy-stats/log-filter")["filter"] == "warn" != server.get(FILTER)["filter"]
    bookie = Bookie(tmp_path / "bookie", "metadata-store:memory:local").start()
    try:
        assert bookie.call("PUT", "/api/v1/config/log_filter?filter=error")[0] == 200
        assert bookie.get("/api/v1/config/log_filter")["filter"] == "error"
    finally:
        bookie.stop()


@pytest.mark.long
def test_a_server_keeps_answering_while_nobody_reads_its_log(tmp_path):
    server = Server(tmp_path / "data")
    ports = [f"--set=brokerServicePort={server.port}", f"--set=webServicePort={server.web_port}"]
    command = [BINARY, "standalone", "--data-dir", server.folder, "--log-format", "json", *ports]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as server.process:
        try:
            until(server.healthy)
            # Each request writes an audit line of more than 4 KB.
            for _ in range(400):
                assert server.call("POST", "/admin/v2/namespaces/public/default/messageTTL?" + "x" * 5000, 1)[0] == 204
            dropped = server.metric("hulse_dropped_log_lines_total")
            assert 0 < dropped < 400

            lines = []
            threading.Thread(target=lambda: lines.extend(map(json.loads, server.process.stderr)), daemon=True).start()
            until(lambda: any(line.get("lines") == dropped for line in lines))
            assert sum("x" * 5000 in str(line) for line in lines) == 400 - dropped
        finally:
            server.kill9()
