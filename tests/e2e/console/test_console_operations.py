"""The log, tokens, bookies and draining, over REST and with the browser steps of tests/console/operations.js."""

import functools
import json
import signal
import time
import urllib.request

import cluster
import pulsar
import pytest
import wire
from cluster_faults import freeze
from console_support import CHECKS, TOPICS, drive
from hulse import HERE, Server, until
from test_authentication import client, guarded, token
from test_auto_recovery import AutoRecovery
from test_console import browse

pytestmark = pytest.mark.long

assert browse and guarded  # Fixtures.

operate = functools.partial(drive, CHECKS / "operations.js")


def call_as(server, credentials, method, path):
    own, server.headers = server.headers, {"Authorization": f"Bearer {credentials}"}
    try:
        return server.call(method, path)
    finally:
        server.headers = own


def test_the_log_and_the_audit_records_are_filtered_and_paged(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")

    def paths(query=""):
        return [line["fields"]["path"].rsplit("/", 1)[1] for line in server.get(f"/admin/v2/audit?{query}")["lines"]]

    assert server.call("PUT", f"{TOPICS}/made")[0] == 204
    assert server.call("DELETE", f"{TOPICS}/missing")[0] == 404
    assert call_as(server, token("eve\n\u202e"), "DELETE", f"{TOPICS}/made?token=hidden")[0] == 403
    assert paths() == ["made?token=****", "missing", "made"]
    assert [paths(f"result={result}") for result in ("denied", "failed", "ok")] == [[one] for one in paths()]
    assert (paths("role=admin"), paths("role=adm"), paths("filter=METHOD=put")) == (["missing", "made"], [], ["made"])
    first = server.get("/admin/v2/audit?limit=2")
    assert first["lines"][0]["fields"]["role"] == r"eve\n\u{202e}"
    assert paths(f"before={first['next']}") == ["made"] and server.get("/admin/v2/audit?limit=3")["next"] is None

    written = [json.loads(line) for line in server.log_text().splitlines()]
    written = [(line["level"], line["message"]) for line in written if not line["target"].startswith("audit")]
    kept = server.get("/admin/v2/logs?limit=5000")["lines"]
    assert [(line["level"], line["message"]) for line in reversed(kept)][: len(written)] == written != []
    assert server.get("/admin/v2/logs?level=warn")["lines"] == []
    with pytest.raises((AssertionError, ConnectionError)):
        wire.Connection(server.port, timeout=60)
    refused = server.get("/admin/v2/logs?level=info&filter=authentication+failed")["lines"]
    assert "127.0.0.1" in refused[0]["fields"]["connection"], "a line has the fields of its connection"
    for query in ("limit=0", "limit=5001", "level=loud", "result=maybe", "before=x"):
        assert server.call("GET", f"/admin/v2/logs?{query}")[0] == 400
    for path in ("logs", "audit", "audit/access"):
        assert call_as(server, token("eve"), "GET", f"/admin/v2/{path}")[0] == 401
    status, reason = server.call("POST", "/admin/v2/tokens/app?seconds=60")
    assert status == 412 and "hulse tokens create" in reason, "creating tokens is off by default"


def test_a_super_user_creates_tokens_that_expire(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", proxyRoles="proxy", consoleJwtMaxSeconds=7200)
    address = f"{server.web}/admin/v2/tokens/app?seconds=600"
    with urllib.request.urlopen(urllib.request.Request(address, method="POST", headers=server.headers)) as answer:
        assert answer.headers["Cache-Control"] == "no-store"
        made = json.load(answer)
    assert 0 < made["expires"] / 1000 - time.time() <= 600
    assert call_as(server, made["token"], "GET", TOPICS)[0] == 403
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/app", ["consume"])[0] == 204
    assert call_as(server, made["token"], "GET", TOPICS)[0] == 200
    assert call_as(server, made["token"], "POST", "/admin/v2/tokens/app?seconds=600")[0] == 401
    brief = json.loads(server.call("POST", "/admin/v2/tokens/app?seconds=1")[1])["token"]
    until(lambda: call_as(server, brief, "GET", TOPICS)[0] == 401)
    for target in ("app", "app?seconds=0", "app?seconds=7201", "%20admin?seconds=1", "hulse-internal:x?seconds=1"):
        assert server.call("POST", f"/admin/v2/tokens/{target}")[0] == 400
    for role in ("admin", "proxy"):
        assert server.call("POST", f"/admin/v2/tokens/{role}?seconds=1")[0] == 403
    assert "/tokens/app?seconds=600" in server.log_text() and made["token"].split(".")[2] not in server.log_text()

    assert call_as(server, token("<b>eve"), "DELETE", "/admin/v2/tenants/public")[0] == 401
    operate("secured", server, token("admin"))


def test_creating_tokens_needs_a_signing_key_and_authorization(tmp_path):
    server = Server(tmp_path / "data", settings={"consoleJwtMaxSeconds": 60}).start(wait=False)
    try:
        assert server.process.wait(timeout=60) == 1
    finally:
        server.kill9()
    assert "consoleJwtMaxSeconds needs authorizationEnabled=true" in server.log_text()


def test_holes_resets_and_comparisons(browse, server):
    app = client(server)
    consumer, producer = app.subscribe("holes", "s", pulsar.ConsumerType.Shared), app.create_producer("holes")
    ids = [producer.send(b"m") for _ in range(6)]
    for index, message in enumerate([consumer.receive(timeout_millis=30_000) for _ in ids]):
        if index in (0, 3, 5):
            consumer.acknowledge(message)
    until(lambda: server.get(f"{TOPICS}/holes/stats")["subscriptions"]["s"]["msgBacklog"] == 3)
    consumer.close()

    # Three ledgers of two entries each. Only the last entry of the first is not acknowledged.
    assert server.call("PUT", f"{TOPICS}/borders/subscription/s")[0] == 204
    for _ in range(3):
        producer = app.create_producer("borders")
        producer.send(b"m")
        producer.send(b"m")
        producer.close()
        assert server.call("PUT", f"{TOPICS}/borders/unload")[0] == 204
    consumer = app.subscribe("borders", "s", pulsar.ConsumerType.Shared)
    messages = [consumer.receive(timeout_millis=30_000) for _ in range(6)]
    hole = messages.pop(1).message_id()
    for message in messages:
        consumer.acknowledge(message)
    until(lambda: server.get(f"{TOPICS}/borders/stats")["subscriptions"]["s"]["msgBacklog"] == 1)
    app.close()
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    assert server.call("POST", "/admin/v2/namespaces/public/other/messageTTL", 600)[0] == 204
    operate("subscriptions", server, ids[0].ledger_id(), f"{hole.ledger_id()}:{hole.entry_id()}")

    (bookie,), (broker,) = server.get("/admin/v2/bookie-states"), server.get("/admin/v2/brokers")
    assert server.call("PUT", f"/admin/v2/bookie-states/{bookie}", {"readOnly": True})[0] == 412
    assert server.call("POST", f"/admin/v2/bookie-decommissions/{bookie}")[0] == 412
    assert server.call("POST", f"/admin/v2/brokers/standalone/{broker}/drain")[0] == 412


@pytest.fixture
def running(start_cluster):
    """Three bookies, and two brokers that write to two of them."""
    running = start_cluster(bookies=3, zkTimeout=30_000)
    for _ in range(2):
        running.broker((2, 2, 2), metadataStoreSessionTimeoutMillis=30_000).announce("bookie|fenced|ledger")
    for bookie in running.bookies:
        bookie.announce("read-only|write admission")
    yield running


@pytest.fixture
def recovery(running, tmp_path):
    """Auto-recovery, not started yet. It waits for an hour unless it is told to copy."""
    settings = {"lostBookieRecoveryDelay": 3600, "openLedgerRereplicationGracePeriod": 100, "zkTimeout": 120_000}
    daemon = AutoRecovery(tmp_path / "recovery", running.uri, **settings)
    yield daemon
    if daemon.process:
        daemon.kill9()


def test_a_broker_is_drained_and_a_bookie_decommissioned(browse, running, recovery):
    app = client(running.brokers[0])
    app.subscribe("t", "s").close()
    producer = app.create_producer("t")
    producer.send(b"before")
    owner, other = running.brokers if running.brokers[0].owner("t") == running.brokers[0].url else running.brokers[::-1]
    ledger = owner.get(f"{TOPICS}/t/internalStats?metadata=true")["ledgers"][0]["metadata"]
    spare, leaving, staying = sorted(running.bookies, key=lambda bookie: bookie.id in ledger)
    path = f"/admin/v2/bookie-decommissions/{leaving.id}"

    def refusal(method, path, body=None):
        status, reason = owner.call(method, path, body)
        assert status == 412, reason
        return reason

    def make_read_only(bookie, is_read_only, query=""):
        return owner.call("PUT", f"/admin/v2/bookie-states/{bookie.id}{query}", {"readOnly": is_read_only})

    # The admin port of a bookie is not its id, so the broker does not contact it.
    unknown = f"127.0.0.1:{spare.web_port}"
    assert owner.call("PUT", f"/admin/v2/bookie-states/{unknown}", {"readOnly": True})[0] == 404
    assert owner.call("POST", f"/admin/v2/bookie-decommissions/{unknown}")[0] == 404
    assert owner.call("PUT", f"/admin/v2/bookie-states/{spare.id}", {})[0] == 400
    assert "no auditor" in refusal("POST", path)
    recovery.start()
    until(lambda: owner.get(path)["obstacles"] == [])
    assert "still running" in refusal("POST", path)

    assert make_read_only(spare, True)[0] == 204
    until(lambda: spare.listed("ro") == [spare.id] and spare.id not in spare.listed())
    assert "too few writable bookies" in refusal("POST", path)
    assert "needs 2 writable bookies" in refusal("PUT", f"/admin/v2/bookie-states/{staying.id}", {"readOnly": True})
    assert make_read_only(staying, True, "?force=true")[0] == 204
    assert [make_read_only(bookie, False)[0] for bookie in (spare, staying)] == [204, 204]
    until(lambda: len(spare.listed()) == 3)

    def check_drained():
        assert owner.owner("t") == other.url
        producer.send(b"drained")

    def stop_bookie():
        freeze(recovery.process)
        leaving.stop()

    def allow_copying():
        recovery.process.send_signal(signal.SIGCONT)

    actions = {"check_drained": check_drained, "stop_bookie": stop_bookie, "allow_copying": allow_copying}
    operate("cluster", owner, leaving.id, **actions)
    assert owner.call("GET", path)[0] == 404
    producer.close()
    assert other.call("PUT", f"{TOPICS}/t/unload")[0] == 204
    consumer = app.subscribe("t", "s")
    assert [consumer.receive(timeout_millis=30_000).data() for _ in range(2)] == [b"before", b"drained"]
    app.close()

    # A ledger with one copy keeps its bookie from being decommissioned.
    single = {"bookkeeperEnsemble": 1, "bookkeeperWriteQuorum": 1, "bookkeeperAckQuorum": 1}
    assert owner.call("PUT", "/admin/v2/namespaces/public/single", {"persistence": single})[0] == 204
    app = client(owner)
    app.create_producer("public/single/t").send(b"m")
    app.close()
    surveys = [owner.get(f"/admin/v2/bookie-decommissions/{bookie.id}") for bookie in (spare, staying)]
    assert any("hulse shell recover" in obstacle for survey in surveys for obstacle in survey["obstacles"])


def test_bookies_with_a_metadata_store_of_their_own(tmp_path):
    running = cluster.Cluster(tmp_path, cluster.etcd(tmp_path / "etcd"), [HERE], zkTimeout=30_000)
    own = cluster.etcd(tmp_path / "own")
    try:
        cluster.initialize(own.store)
        settings = {"bookkeeperMetadataServiceUri": running.uri, "metadataStoreSessionTimeoutMillis": 30_000}
        broker, (bookie,) = running.broker(store=own.store, **settings), running.bookies
        assert broker.get("/admin/v2/bookies/all") == {"bookies": [{"bookieId": bookie.id}]}
        assert broker.get("/admin/v2/bookie-states") == {bookie.id: "writable"}
        survey = broker.get(f"/admin/v2/bookie-decommissions/{bookie.id}")
        assert survey["running"] and survey["ledgersLeft"] > 0, "the health check has written a ledger"
        assert broker.call("PUT", f"/admin/v2/bookie-states/{bookie.id}", {"readOnly": False})[0] == 204
    finally:
        try:
            running.stop_brokers()
        finally:
            own.stop()
            running.stop()
