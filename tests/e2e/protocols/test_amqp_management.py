"""RabbitMQ's management API and definitions file, and the virtual hosts of other tenants."""

import base64
import contextlib
import decimal
import json
import urllib.error
import urllib.parse
import urllib.request

import pika
import pulsar
import pytest
from amqp_support import SECONDS, Inbox, closed_with, confirming, connect, drain, listening, publish
from harness import E2E
from proxies import Proxy
from test_authentication import guarded, token

assert guarded  # A fixture.

# An export of RabbitMQ 4.2.5, without the hash of the password.
DEFINITIONS = (E2E / "golden/rabbitmq-definitions.json").read_text()


def api(server, path, body=None, login="guest:guest", method=None):
    """Returns the JSON of an answer or else its status, or the status and the text of an error."""
    headers = {"Authorization": "Basic " + base64.b64encode(login.encode()).decode()}
    body = json.dumps(body).encode() if isinstance(body, dict) else body
    request = urllib.request.Request(f"{server.web}/api/{path}", body, headers, method=method)
    try:
        with urllib.request.urlopen(request) as answer:
            return json.load(answer) if answer.status == 200 else answer.status
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def names(rows):
    return [row["name"] for row in rows]


def test_the_requests_of_keda_and_flower_are_answered(configured):
    server = configured(**listening())
    channel = confirming(connect(server))
    for name in ("jobs/1", "Jobs+2", "other"):
        channel.queue_declare(name, durable=True, arguments={"x-single-active-consumer": True})
    channel.queue_bind("other", "amq.match", arguments={"n": 1})
    publish(channel, "jobs/1", *[b"m"] * 5)
    channel.basic_qos(prefetch_count=2)
    Inbox(channel, "jobs/1", consumer_tag="first-1").wait(2)
    Inbox(channel, "jobs/1", consumer_tag="second")

    queue = api(server, "queues/%2F/jobs%2F1")
    assert [queue[key] for key in ("messages", "messages_ready", "messages_unacknowledged", "consumers")] == [
        5,
        3,
        2,
        2,
    ]
    assert queue["message_stats"]["publish_details"]["rate"] >= 0
    page = api(server, "queues/%2F?page=1&use_regex=true&pagination=false&name=%5Ejobs.%5Cd%24&page_size=1")
    assert (names(page["items"]), page["page_count"], page["total_count"]) == (["Jobs+2"], 2, 3)
    assert api(server, "queues/%2F?page=1&name=none")["items"] == []
    for path in ("queues", "queues//", "queues/public%2Fdefault"):
        assert names(api(server, path)) == ["Jobs+2", "jobs/1", "other"]
    shown = api(server, "consumers/%2F?columns=consumer_tag,active,prefetch_count")
    assert sorted(shown, key=lambda row: row["consumer_tag"]) == [
        {"consumer_tag": "first-1", "active": True, "prefetch_count": 2},
        {"consumer_tag": "second", "active": False, "prefetch_count": 2},
    ]
    bindings = [(row["source"], row["arguments"]) for row in api(server, "bindings") if row["destination"] == "other"]
    assert bindings == [("", {}), ("amq.match", {"n": 1})]
    assert names(api(server, "exchanges/%2F"))[:2] == ["", "amq.direct"]
    wrong = ["queues/%2F/none", "queues/none", "queues?page=9", "queues?page=0", "queues?use_regex=true&name=("]
    assert [api(server, path)[0] for path in wrong] == [404, 404, 400, 400, 400]
    assert server.call("DELETE", "/api/vhosts/%2F")[0] == 405


def test_definitions_are_imported_with_their_policies(configured):
    server = configured(**listening())
    report = api(server, "definitions", DEFINITIONS.encode("utf-16"))
    assert [report[key] for key in ("vhosts", "exchanges", "queues", "bindings")] == [1, 2, 4, 4]
    assert any(line.startswith("users are not imported") for line in report["warnings"])
    server.kill9()
    server.start()
    again = api(server, "definitions", DEFINITIONS.encode("utf-8-sig"))
    assert again == {"vhosts": 0, "exchanges": 0, "queues": 0, "bindings": 0, "warnings": report["warnings"]}

    # The application knows nothing of the policies.
    channel = confirming(connect(server, virtual_host="shop"))
    channel.exchange_declare("orders", "topic", durable=True)
    channel.queue_declare("new", durable=True, arguments={"x-max-length": 5})
    publish(channel, "nowhere", b"unrouted", exchange="orders")
    publish(channel, "eu.new", b"1", b"2", b"3", exchange="orders")
    assert (Inbox(channel, "dead").wait(2), drain(channel, "new")) == ([b"unrouted", b"1"], [b"2", b"3"])
    assert api(server, "queues/shop/dead")["effective_policy_definition"] == {}
    channel.queue_unbind("größe", "amq.match", "", {"x-match": "any", "n": 1})
    assert "amq.match" not in [row["source"] for row in api(server, "bindings/shop")]

    good, binding = {"name": "good"}, {"source": "none", "destination": "good", "destination_type": "queue"}
    for file, reason in [
        ({"queues": [good, {"name": "log", "type": "other"}]}, "queues[1] 'log': invalid arg 'x-queue-type'"),
        ({"queues": [good, good | {"durable": False}]}, "defined twice"),
        ({"queues": [good, {"name": "__change_events"}]}, "reserved"),
        ({"queues": [good], "bindings": [binding]}, "'none', which is not defined"),
        (json.loads(DEFINITIONS), "several vhosts"),
        ([good], "expected an object"),
    ]:
        status, text = api(server, "definitions/fresh", json.dumps(file).encode())
        assert status == 400 and reason in text, text
    assert api(server, "vhosts/fresh")[0] == 404


def message(key, **properties):
    return {"routing_key": key, "payload": "aGk=", "payload_encoding": "base64", "properties": properties}


def test_an_export_imports_to_the_same_definitions(configured):
    server = configured(**listening())
    api(server, "definitions", DEFINITIONS.encode())
    more = {
        "queues": [
            {"name": "log", "type": "stream", "arguments": {"x-max-length-bytes": 9}},
            {"name": "a.b", "arguments": {"x-queue-type": "quorum", "x-delivery-limit": -1}},
        ],
        "exchanges": [{"name": "spread", "type": "x-consistent-hash", "arguments": {"hash-property": "timestamp"}}],
        "bindings": [{"source": "spread", "destination": "log", "destination_type": "queue", "routing_key": "2"}],
        "policies": [{"name": "p", "pattern": "", "definition": {"max-age": "7D"}}],
    }
    assert api(server, "definitions/shop", more)["queues"] == 2
    with connect(server, virtual_host="shop") as connection:
        connection.channel().queue_declare("private", exclusive=True)
        exported = api(server, "definitions/shop")
    assert "private" not in names(exported["queues"])
    api(server, "definitions/copy", exported)
    assert api(server, "definitions/copy") == exported
    for kind in ("queues", "exchanges", "bindings"):
        columns = "?columns=name,type,arguments,effective_policy_definition,source,destination,routing_key"
        assert api(server, f"{kind}/copy{columns}") == api(server, f"{kind}/shop{columns}")
    assert api(server, "queues/copy/log")["effective_policy_definition"] == {"max-age": "7D"}
    assert api(server, "queues/copy/a.b")["arguments"]["x-delivery-limit"] == -1
    again = api(server, "definitions", api(server, "definitions"))
    assert again["queues"] == again["bindings"] == 0 and not any("unchanged" in line for line in again["warnings"])


def test_arguments_without_an_effect_read_back_or_are_refused(configured):
    server = configured(**listening())
    connection = connect(server)
    labels = {"price": decimal.Decimal("1.5"), "owners": ["a", {"on-call": True}], "none": None}
    quorum = {"x-queue-type": "quorum", "x-dead-letter-strategy": "at-least-once", "x-dead-letter-queue": "dead"}
    connection.channel().queue_declare("jobs", durable=True, arguments=quorum)
    connection.channel().exchange_declare("labelled", "topic", durable=True, arguments=labels)
    assert api(server, "queues/%2F/lazy", {"arguments": {"x-queue-mode": "lazy"}}, method="PUT") == 201
    with closed_with(406):
        connection.channel().queue_declare("retried", durable=True, arguments=quorum | {"x-delayed-retry-min": "4s"})
    # Stored as the first name of its object, this one would make the record unreadable.
    reserved = "$serde_json::private::RawValue"
    arguments = {"a": {"b": 1, reserved: json.dumps({"b": 1, reserved: "{"})}}
    with closed_with(406):
        connection.channel().queue_declare("odd", durable=True, arguments=arguments)
    assert api(server, "definitions/%2F", {"queues": [{"name": "odd", "arguments": arguments}]})[0] == 400
    server.kill9()
    server.start()
    shown = {row["name"]: row["arguments"] for row in api(server, "queues")}
    assert shown == {"jobs": quorum, "lazy": {"x-queue-mode": "lazy"}}
    assert api(server, "exchanges/%2F/labelled")["arguments"] == labels | {"price": 1.5}


def test_an_operator_declares_binds_publishes_and_closes_connections(configured):
    server = configured(**listening())
    channel = connect(server, client_properties={"connection_name": "billing"}).channel()
    bounded = {"arguments": {"x-max-length": 2, "x-overflow": "reject-publish"}}
    assert [api(server, "queues/%2F/q", bounded, method="PUT") for _ in range(2)] == [201, 204]
    assert [api(server, "exchanges/%2F/x", {"type": "topic"}, method="PUT") for _ in range(2)] == [201, 204]
    for binding in ({"routing_key": "a.#"}, {"routing_key": "a.#", "arguments": {"n": 1}}, {}):
        assert api(server, "bindings/%2F/e/x/q/q", binding) == 201
    sent = message("a.b", headers={"n": [1]}, delivery_mode=2, app_id="app", timestamp=7)
    assert api(server, "exchanges/%2F/x/publish", sent) == {"routed": True}
    assert api(server, "exchanges/%2F/x/publish", message("b")) == {"routed": False}
    assert api(server, "exchanges/%2F/amq.default/publish", message("q")) == {"routed": True}
    for method, path, body, status in [
        ("PUT", "queues/%2F/q", {}, 400),
        ("PUT", f"queues/%2F/{'q' * 256}", {}, 400),
        ("PUT", "queues/%2F/", {}, 405),
        ("PUT", "queues/none/q", {}, 404),
        ("PUT", "exchanges/%2F/y", b"{", 400),
        ("POST", "bindings/%2F/e/none/q/q", {}, 404),
        ("POST", "exchanges/%2F/x/publish", message("a.full"), 400),
        ("POST", "exchanges/%2F/x/publish", message("b", priority=256), 400),
        ("POST", "exchanges/%2F/x/publish", message("b", headers={"h": json.loads("[" * 70 + "]" * 70)}), 400),
        ("DELETE", "queues/%2F/q?if-empty=true", None, 400),
        ("DELETE", "exchanges/%2F/x?if-unused=true", None, 400),
        ("GET", "health/checks/port-listener/1", None, 503),
    ]:
        assert api(server, path, body, method=method)[0] == status, path
    _, properties, body = channel.basic_get("q")
    assert (body, properties.headers, properties.app_id, properties.timestamp) == (b"hi", {"n": [1]}, "app", 7)

    overview = api(server, "overview")
    assert overview["rabbitmq_version"] == channel.connection._impl.server_properties["version"] == "4.2.0"
    assert overview["queue_totals"] == {"messages": 2, "messages_ready": 1, "messages_unacknowledged": 1}
    assert overview["object_totals"] == {"queues": 1, "exchanges": 7, "connections": 1, "channels": 1, "consumers": 0}
    checks = ["alarms", "virtual-hosts", "protocol-listener/amqp", f"port-listener/{overview['listeners'][0]['port']}"]
    for path in ["aliveness-test/%2F", *(f"health/checks/{check}" for check in checks)]:
        assert api(server, path) == {"status": "ok"}

    for row in api(server, "exchanges/%2F/x/bindings/source"):
        path = f"bindings/%2F/e/x/q/q/{urllib.parse.quote(row['properties_key'])}"
        assert (api(server, path), api(server, path, method="DELETE")) == (row, 204)
    assert [row["source"] for row in api(server, "queues/%2F/q/bindings")] == [""]
    (shown,) = api(server, "vhosts/%2F/connections")
    assert (shown["user"], shown["client_properties"]["connection_name"]) == ("guest", "billing")
    named = f"connections/{urllib.parse.quote(shown['name'])}"
    for path in ("queues/%2F/q/contents", "queues/%2F/q?if-empty=true", "exchanges/%2F/x", named):
        assert api(server, path, method="DELETE") == 204, path
    with closed_with(320, pika.exceptions.ConnectionClosedByBroker):
        channel.connection.sleep(SECONDS)
    assert api(server, "connections") == api(server, "queues") == []


def test_changes_and_delayed_messages_need_the_permissions_of_a_client(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", **listening())
    admin, app = confirming(connect(server, token("admin"))), f"any:{token('app')}"
    admin.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "direct"})
    for name in ("own", "foreign"):
        admin.queue_declare(name, durable=True)
        admin.queue_bind(name, "later", name)
    for name in ("own", "__amqp_exchange__later"):
        server.call("PUT", topic := f"/admin/v2/persistent/public/default/{name}")
        assert server.call("POST", f"{topic}/permissions/app", ["produce"])[0] == 204
    delayed = {"x-delay": 1}
    assert api(server, "exchanges/%2F/later/publish", message("own", headers=delayed), app) == {"routed": True}
    assert Inbox(admin, "own").wait(1) == [b"hi"]
    (foreign,) = api(server, "connections", login=f"any:{token('admin')}")
    for method, path, body, status in [
        ("POST", "exchanges/%2F/later/publish", message("foreign", headers=delayed), 403),
        ("POST", "exchanges/%2F/amq.default/publish", message("foreign"), 403),
        ("POST", "exchanges/%2F/amq.default/publish", message("own", user_id="admin"), 400),
        ("POST", "exchanges/%2F/amq.topic/publish", message("k"), 403),
        ("POST", "bindings/%2F/e/later/q/own", {}, 403),
        ("PUT", "queues/%2F/new", {}, 403),
        ("PUT", "exchanges/%2F/new", {}, 403),
        ("DELETE", "queues/%2F/own", None, 403),
        ("DELETE", "queues/%2F/own/contents", None, 403),
        ("DELETE", "bindings/%2F/e/later/q/own/own", None, 403),
        ("DELETE", f"connections/{urllib.parse.quote(foreign['name'])}", None, 404),
        ("GET", "definitions", None, 403),
    ]:
        assert api(server, path, body, app, method)[0] == status, path
    with connect(server, token("app")):
        assert [row["user"] for row in api(server, "connections", login=app)] == ["app"]
    assert drain(admin, "foreign") == []

    # A waiting message names a role, so no grant lets a client write one.
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/app", ["produce"])[0] == 204
    with contextlib.closing(pulsar.Client(server.url, pulsar.AuthenticationToken(token("app")))) as client:
        client.create_producer("foreign")
        with pytest.raises(pulsar.AuthorizationError):
            client.create_producer("__amqp_delayed__")


def test_a_tenant_sees_only_its_own_virtual_hosts_also_through_the_proxy(guarded, tmp_path):
    server = guarded(authorizationEnabled="true", superUserRoles="admin", **listening())
    file = json.dumps({"queues": [{"name": "a"}, {"name": "b"}]}).encode()
    for tenant in ("red", "blue"):
        info = {"adminRoles": [tenant], "allowedClusters": ["standalone"]}
        assert server.call("PUT", f"/admin/v2/tenants/{tenant}", info)[0] == 204
        assert api(server, f"definitions/{tenant}%2Fjobs", file, f"any:{token(tenant)}")["queues"] == 2
    assert server.call("POST", "/admin/v2/persistent/red/jobs/a/permissions/reader", ["consume"])[0] == 204
    publish(confirming(connect(server, token("red"), virtual_host="red/jobs")), "a", b"m")
    assert drain(connect(server, token("blue"), virtual_host="blue/jobs").channel(), "a") == []
    for role, vhost in (("blue", "red/jobs"), ("admin", "pulsar/system")):
        with pytest.raises(pika.exceptions.ProbableAccessDeniedError):
            connect(server, token(role), virtual_host=vhost)

    keys = ("authenticationEnabled", "authenticationProviders", "tokenSecretKey", "basicAuthConf")
    settings = {key: server.settings[key] for key in keys} | {
        "brokerServiceURL": server.url,
        "brokerWebServiceURL": server.web,
        "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
        "brokerClientAuthenticationParameters": f"token:{token('admin')}",
    }
    proxy, blue = Proxy(tmp_path / "proxy", settings=settings).start(), f"any:token:{token('blue')}"
    try:
        for door in (server, proxy):
            assert names(api(door, "vhosts", login=blue)) == ["blue/jobs"]
            seen = api(door, "queues?columns=vhost,name,messages", login="reader:secret")
            assert seen == [{"vhost": "red/jobs", "name": "a", "messages": 1}]
            assert api(door, "queues/red%2Fjobs/b", login="reader:secret")[0] == 404
            assert api(door, "queues/red%2Fjobs/a", login=blue)[0] == 404
            assert api(door, "definitions/red%2Fjobs", file, blue)[0] == 403
            cap = {"pattern": "", "definition": {"max-length": 1}}
            assert api(door, "operator-policies/blue%2Fjobs/cap", cap, blue, "PUT")[0] == 403
            assert api(door, "vhosts/red%2Fjobs", login=blue, method="DELETE")[0] == 403
            taking = {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}
            assert api(door, "queues/red%2Fjobs/b/get", taking, "reader:secret")[0] == 403
            assert {row["vhost"] for row in api(door, "channels", login=blue)} <= {"blue/jobs"}
            assert api(door, "queues")[0] == api(door, "queues", login=blue[:-4])[0] == 401
    finally:
        proxy.stop()
