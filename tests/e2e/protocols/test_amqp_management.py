"""RabbitMQ's management API and definitions file, and the virtual hosts of other tenants."""

import base64
import json
import urllib.error
import urllib.request

import pika
import pytest
from amqp_support import Inbox, confirming, connect, drain, listening, publish
from harness import E2E
from proxies import Proxy
from test_authentication import guarded, token

assert guarded  # A fixture.

# An export of RabbitMQ 4.2.5, without the hash of the password.
DEFINITIONS = (E2E / "golden/rabbitmq-definitions.json").read_text()


def api(server, path, body=None, login="guest:guest"):
    """Returns the JSON of an answer, or the status and the text of an error."""
    headers = {"Authorization": "Basic " + base64.b64encode(login.encode()).decode()}
    try:
        with urllib.request.urlopen(urllib.request.Request(f"{server.web}/api/{path}", body, headers)) as answer:
            return json.load(answer)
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
    assert server.call("DELETE", "/api/queues/%2F/other")[0] == 405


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
        ({"queues": [good, {"name": "log", "type": "stream"}]}, "queues[1] 'log': invalid arg 'x-queue-type'"),
        ({"queues": [good, good | {"durable": False}]}, "defined twice"),
        ({"queues": [good, {"name": "__change_events"}]}, "reserved"),
        ({"queues": [good], "bindings": [binding]}, "'none', which is not defined"),
        (json.loads(DEFINITIONS), "several vhosts"),
        ([good], "expected an object"),
    ]:
        status, text = api(server, "definitions/fresh", json.dumps(file).encode())
        assert status == 400 and reason in text, text
    assert api(server, "vhosts/fresh")[0] == 404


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
            assert api(door, "queues")[0] == api(door, "queues", login=blue[:-4])[0] == 401
    finally:
        proxy.stop()
