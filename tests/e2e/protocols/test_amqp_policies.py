"""Stored policies, and RabbitMQ's federation with Hulse as its upstream."""

import json
import tarfile

import pytest
import rabbitmq
from amqp_support import Inbox, confirming, connect, listening, port_of, publish, ready
from harness import E2E
from hulse import until
from test_amqp_management import api, names


def test_stored_policies_apply_beside_those_that_an_earlier_import_made_arguments(configured, tmp_path):
    """0.5.0 has imported golden/rabbitmq-definitions.json. Then `shop` got the default type quorum, and the policy
    `late`, which gives the queues that begin with `late` the dead letter exchange `lost`."""
    with tarfile.open(E2E / "golden/amqp-policies-1.tar.gz") as stored_folder:
        stored_folder.extractall(tmp_path / "data0")
    server = configured(**listening())
    channel = confirming(connect(server, virtual_host="shop"))
    channel.queue_declare("late", durable=True)
    for queue in ("new", "late"):
        publish(channel, queue, queue.encode())
        channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
    assert Inbox(channel, "dead").wait(2) == [b"new", b"late"]
    assert api(server, "queues/shop/late")["type"] == "quorum"
    assert names(api(server, "policies")) == ["late"]
    assert len(api(server, "definitions/shop")["policies"]) > 1


def test_what_the_previous_release_would_misread_waits_for_the_cluster_version(configured, tmp_path):
    with tarfile.open(E2E / "golden/amqp-policies-1.tar.gz") as stored_folder:
        stored_folder.extractall(tmp_path / "data0")
    server = configured(**listening())
    channel = confirming(connect(server))
    channel.queue_declare("q", durable=True)
    foreign = {"pattern": "^q$", "definition": {"max-length": 1, "delivery-limit": 1}}
    assert api(server, "policies/%2F/p", foreign, method="PUT") == 201
    new = [
        ("operator-policies/%2F/o", {"pattern": "^none$", "definition": {"max-length": 1}}),
        ("policies/%2F/behind", {"pattern": "(?<=a)b", "definition": {"max-length": 1}}),
        ("vhosts/my%20app", {}),
    ]
    for path, body in new:
        status, text = api(server, path, body, method="PUT")
        assert status == 400 and "cluster version 0.7" in text, text
    assert server.call("POST", "/admin/v2/hulse/cluster-version")[0] == 200
    assert [api(server, path, body, method="PUT") for path, body in new] == [201, 201, 201]
    # Only a change of a stored policy changes what it means.
    for priority, expected in ((0, 1), (1, 3)):
        assert api(server, "policies/%2F/p", foreign | {"priority": priority}, method="PUT") == 204
        publish(channel, "q", b"1", b"2")
        assert ready(channel, "q") == expected


def test_a_publisher_is_told_while_the_broker_does_not_read_from_it(configured):
    server = configured(backlogQuotaCheckIntervalInSeconds=1, **listening())
    connection, told = connect(server), []
    quota = "/admin/v2/persistent/public/default/q/backlogQuota"

    def on_blocked(*_):
        told.append("blocked")
        assert server.call("DELETE", quota)[0] == 204

    connection.add_on_connection_blocked_callback(on_blocked)
    connection.add_on_connection_unblocked_callback(lambda *_: told.append("unblocked"))
    channel = confirming(connection)
    channel.queue_declare("q", durable=True)
    publish(channel, "q", b"first")
    assert server.call("POST", quota, {"limitSize": 1, "limitTime": -1, "policy": "producer_request_hold"})[0] == 204
    until(lambda: not server.get("/admin/v2/persistent/public/default/q/stats")["publishers"])
    # The declaration waits for the publish, and pika's asynchronous channel does not wait for the declaration.
    channel = connection.channel()
    publish(channel, "q", b"second")
    channel._impl.queue_declare("q", passive=True, callback=lambda _: None)
    until(lambda: connection.process_data_events(0.1) or told == ["blocked", "unblocked"])
    assert ready(channel, "q") == 2


@pytest.mark.long
def test_rabbitmq_federates_an_exchange(configured, tmp_path):
    server = configured(**listening())
    upstream = {"uri": f"amqp://127.0.0.1:{port_of(server)}", "reconnect-delay": 1}
    policy = {"name": "p", "pattern": "^events$", "apply-to": "exchanges", "definition": {"federation-upstream": "up"}}
    definitions = {
        "vhosts": [{"name": "/"}],
        "users": [{"name": "guest", "password": "guest", "tags": []}],
        "permissions": [{"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
        "parameters": [{"vhost": "/", "component": "federation-upstream", "name": "up", "value": upstream}],
        "policies": [policy | {"vhost": "/", "priority": 0}],
    }
    (file := tmp_path / "definitions.json").write_text(json.dumps(definitions))
    with rabbitmq.running(tmp_path, "rabbitmq_exchange_federation", f"load_definitions = {file}") as peer:
        downstream = connect(peer).channel()
        downstream.exchange_declare("events", "topic", durable=True)
        downstream.queue_declare("copy", durable=True)
        downstream.queue_bind("copy", "events", "wanted.#")
        inbox = Inbox(downstream, "copy")
        until(lambda: "wanted.#" in [row["routing_key"] for row in api(server, "bindings")])
        for count, body in enumerate([b"first", b"after a crash"], 1):
            channel = confirming(connect(server))
            publish(channel, "other", b"unwanted", exchange="events")
            publish(channel, "wanted.a", body, exchange="events")
            until(lambda: body in inbox.wait(len(inbox.got)))  # noqa: B023
            assert len(set(inbox.wait(count))) == count
            server.kill9()
            server.start()
