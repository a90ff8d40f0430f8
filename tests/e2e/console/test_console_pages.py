"""Alerts, owners, the last hour, unblocking, logs of instances and controls by role: tests/console/pages.js."""

import functools

import pulsar
import pytest
from console_support import CHECKS, TOPICS, drive
from functions_support import PYTHON, Functions
from hulse import until
from test_authentication import client, guarded, token
from test_console import browse

pytestmark = pytest.mark.long

assert browse and guarded  # Fixtures.

visit = functools.partial(drive, CHECKS / "pages.js")
NAMESPACE = "/admin/v2/namespaces/public/default"
LIMITS = {"maxUnackedMessagesPerConsumer": 2, "maxUnackedMessagesPerSubscription": 2}
TALKATIVE = """for number in range(300):
    print(f"<b>line {number}</b>", flush=True)


def process(text):
    return text
"""


def block(server, app):
    """Returns a consumer that holds two of three messages, and gets no more."""
    consumer = app.subscribe("jobs", "slow", pulsar.ConsumerType.Shared)
    producer = app.create_producer("jobs")
    for number in range(3):
        producer.send(b"%d" % number)
    until(lambda: server.get(f"{TOPICS}/jobs/stats")["subscriptions"]["slow"]["blockedSubscriptionOnUnackedMsgs"])
    return consumer


def test_causes_are_found_and_a_subscription_is_unblocked(browse, configured, tmp_path):
    server = configured(**LIMITS, **PYTHON)
    (tmp_path / "talk.py").write_text(TALKATIVE)
    code = ["--py", tmp_path / "talk.py", "--classname", "talk"]
    Functions(server, tmp_path).run("create", *code, "--name", "talk", "--inputs", "in")
    for method, path in [
        ("PUT", "namespaces/public/unused"),
        ("PUT", "persistent/public/unused/idle"),
        ("PUT", "namespaces/public/unused/unload"),
        ("PUT", "non-persistent/public/default/passing"),
    ]:
        assert server.call(method, f"/admin/v2/{path}")[0] == 204
    app = client(server)
    consumer = block(server, app)

    function = "/admin/v3/functions/public/default/talk"
    until(lambda: "<b>line 299</b>" in server.get(f"{function}/0/log")["lines"], 90, "the function's output")
    assert server.call("POST", f"{function}/stop")[0] == 204
    assert len(server.get(f"{function}/0/log")["lines"]) == 200
    assert server.call("GET", f"{function}/1/log")[0] == 400
    assert server.call("GET", "/admin/v3/sinks/public/default/talk/0/log")[0] == 404

    def receive_each_once():
        received = [consumer.receive(timeout_millis=30_000) for _ in range(3)]
        assert [(one.data(), one.redelivery_count()) for one in received] == [(b"0", 0), (b"1", 0), (b"2", 0)]

    visit("pages", server, receive_each_once=receive_each_once)
    app.close()


def test_a_role_is_offered_only_what_it_may_do(browse, guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", **LIMITS)
    for method, path, body in [
        ("POST", "/admin/v2/tenants/public", {"adminRoles": ["owner"], "allowedClusters": ["standalone"]}),
        ("POST", f"{NAMESPACE}/permissions/writer", ["produce"]),
        ("POST", f"{NAMESPACE}/permissions/reader", ["consume"]),
        ("POST", f"{NAMESPACE}/permissions/subscription/reserved", ["other"]),
        ("PUT", f"{TOPICS}/parts/partitions", 2),
        ("PUT", f"{TOPICS}/jobs/subscription/reserved", None),
    ]:
        assert server.call(method, path, body)[0] == 204
    app = client(server, pulsar.AuthenticationToken(token("admin")))
    consumer = block(server, app)
    visit("roles", server, token("writer"), token("reader"), token("owner"))
    consumer.close()
    app.close()

    server.headers = {"Authorization": f"Bearer {token('reader')}"}
    assert server.call("GET", "/admin/v3/functions/public/default/any/0/log")[0] == 401
    assert server.call("GET", "/admin/v2/allowed?POST=/admin/v2/functions/public/default/any/stop")[0] == 400
