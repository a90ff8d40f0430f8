"""Pulsar 5's options for replication, its fields of functions, and the histograms of managed ledgers."""

import base64
import hashlib
import json
import socket

import pulsar
import pytest
import wire
from functions_support import Functions
from geo import ask
from hulse import until
from pulsar_support import connected
from test_authentication import guarded, token
from test_pulsar_5 import FUTURE, TOPICS, admin
from wire import field

assert guarded  # A fixture.

NAMESPACE = "/admin/v2/namespaces/public/default"


def test_partitions_are_compared_before_a_cluster_is_added(configured):
    here, there = configured(), configured(clusterName="b")
    here.announce("cannot replicate|connection lost")
    ask(here, "PUT", "/admin/v2/clusters/b", {"serviceUrl": there.web, "brokerServiceUrl": there.url})
    ask(here, "POST", "/admin/v2/tenants/public", {"allowedClusters": ["standalone", "b"]})
    ask(here, "PUT", f"{TOPICS}/only-here/partitions", 2)
    ask(here, "PUT", f"{TOPICS}/t/partitions", 3)
    ask(there, "PUT", f"{TOPICS}/t/partitions", 2)
    request = ("POST", f"{NAMESPACE}/replication?compareTopicPartitions=true", ["standalone", "b"])
    status, text = here.call(*request)
    assert status == 409 and "3 partitions here and 2 in cluster b" in text
    assert here.get(f"{NAMESPACE}/replication") == ["standalone"]
    ask(there, "POST", f"{TOPICS}/t/partitions", 3)
    ask(here, *request)


def test_replicators_can_be_the_only_ones_that_add_schemas(server):
    path = f"{NAMESPACE}/isAllowAutoUpdateSchema?allowAutoUpdateSchemaWithReplicator=false"
    assert server.call("POST", path, True)[0] == 400
    ask(server, "POST", path, False)
    text, replicator = pulsar.schema.StringSchema(), "pulsar.repl.b-->standalone"
    with connected(server) as client:
        with pytest.raises(pulsar.IncompatibleSchema):
            client.create_producer("t", producer_name=replicator, schema=text)
        admin(server, "namespaces set-is-allow-auto-update-schema public/default -d --enable-for-replicator true")
        with pytest.raises(pulsar.IncompatibleSchema):
            client.create_producer("t", schema=text)
        client.create_producer("t", producer_name=replicator, schema=text)


class Replicator(wire.Connection):
    """A producer with or without the feature flag for source positions."""

    def __init__(self, server, has_flag=1, name="pulsar.repl.b-->standalone"):
        self.socket, self.buffer = socket.create_connection(("127.0.0.1", server.port), 60), bytearray()
        self.command(wire.CONNECT, field(1, "wire-test") + field(4, 21) + field(10, field(6, has_flag)))
        assert wire.fields(self.read()[1][4])[6] == has_flag
        self.command(wire.PRODUCER, field(1, "t") + field(2, 1) + field(3, 1) + field(4, name))
        assert self.read()[0] == wire.PRODUCER_SUCCESS

    def copy(self, *positions, more=b""):
        """The ids of the receipt, and whether the message is new. All copies have the same sequence id."""
        more += b"".join(field(4, field(1, "__MSG_PROP_REPL_SOURCE_POSITION") + field(2, one)) for one in positions)
        kind, answer = wire.send(self, b"", sequence=3, more=field(5, "b") + more)
        return kind == wire.SEND_RECEIPT and (answer[2], answer[4], wire.fields(answer[3])[1] < 1 << 63)


def test_copies_from_pulsar_are_recognized_by_their_source_position(configured):
    server = configured(brokerDeduplicationEnabled="true")
    assert not Replicator(server, name="client").copy("7:9")
    replicator = Replicator(server)
    assert [replicator.copy(one) for one in ("7:0", "7:1", "7:1")] == [(7, 0, True), (7, 1, True), (7, 1, False)]
    assert replicator.copy("7:2", more=field(20, 13)) == (3, 1 << 63, True)
    # An application has published the first message again, with its properties.
    assert replicator.copy("7:0", "7:3") == (7, 0, True)
    server.kill9()
    server.start()
    replicator = Replicator(server)
    assert [replicator.copy(one) for one in ("7:3", "8:0")] == [(7, 3, False), (8, 0, True)]
    assert Replicator(server, has_flag=0, name="pulsar.repl.b").copy("7:0") == (3, 0, True)


def test_subscriptions_report_the_age_of_their_backlog(configured):
    server = configured(exposeSubscriptionBacklogAgeInPrometheus="true", backlogQuotaCheckIntervalInSeconds=1)

    def age(name):
        return server.get(f"{TOPICS}/t/stats")["subscriptions"][name]["oldestBacklogMessageAgeSeconds"]

    with connected(server) as client:
        producer = client.create_producer("t")
        for name in "old", "new":
            ask(server, "PUT", f"{TOPICS}/t/subscription/{name}")
            assert age(name) == -1
            producer.send(b"x")
            until(lambda name=name: age(name) >= 1)
    assert age("new") < age("old")
    ask(server, "POST", f"{TOPICS}/t/subscription/old/skip_all")
    assert age("old") == -1
    assert server.metric("pulsar_subscription_storage_backlog_age_seconds") >= 1


def test_strict_names_apply_to_new_subscriptions(server):
    ask(server, "PUT", f"{TOPICS}/t/subscription/old!")
    server.stop()
    server.settings["strictlyVerifySubscriptionName"] = "true"
    server.start()
    assert "only letters" in server.call("PUT", f"{TOPICS}/t/subscription/new!")[1]
    for name in "old!", "a-Z_0=:.":
        wire.Connection(server.port).subscribe("t", name)
    with pytest.raises(AssertionError, match="only letters"):
        wire.Connection(server.port).subscribe("t", "new!")


def test_a_function_keeps_the_fields_of_a_later_version(server, tmp_path):
    consumer_spec = field(10, field(1, "in") + field(2, FUTURE))
    names = field(1, "public") + field(2, "default") + field(3, "f")
    details = names + field(8, 1) + field(10, 1) + field(11, consumer_spec + FUTURE) + FUTURE
    stopped = field(5, field(2, 1))
    topic = "public/functions/metadata"
    server.announce('"level":"WARN"')  # The function has no package.
    server.call("PUT", "/admin/v2/namespaces/public/functions")
    with connected(server) as client:
        written = client.subscribe(topic, "s")
        producer = client.create_producer(topic)
        producer.send(field(3, field(1, details) + stopped + FUTURE))
        producer.close()
        server.stop()
        server.start()
        Functions(server, tmp_path).run("start", "--name", "f")
        changed = until(lambda: (one := written.receive(30_000)).properties() == {"version": "1"} and one.data())
    assert changed.count(FUTURE) == 4


def test_entry_sizes_are_counted_in_the_buckets_of_managed_ledgers(configured):
    server = configured(statsUpdateFrequencyInSecs=1)
    with connected(server) as client:
        producer = client.create_producer("t")

        def filled():
            producer.send(b"x" * 3000)
            lines = server.get("/metrics/", raw=True).splitlines()
            own = [line for line in lines if line.startswith("pulsar_ml_EntrySize") and "public/default" in line]
            return [line.split('"')[-2] for line in own if float(line.split()[-1]) > 0]

        assert until(filled) == ["2048.0_4096.0"]


@pytest.mark.parametrize(
    ("key", "member"),
    [
        ("PerSubscriptionInMsg", "MsgEventsBySubscription"),
        ("PerTopicInByte", "BytesEventsByTopic"),
        ("InMsg", "MsgEventsByBroker"),
    ],
)
def test_pauses_of_dispatch_are_counted_by_their_cause(configured, key, member):
    server = configured(**{f"dispatchThrottlingRate{key}": 1})
    with connected(server) as client:
        consumer, producer = client.subscribe("t", "s"), client.create_producer("t")

        def counted():
            producer.send(b"x")
            stats = server.get(f"{TOPICS}/t/stats")["subscriptions"][consumer.subscription_name()]
            return [name for name, count in stats.items() if name.startswith("dispatchThrottled") and count]

        assert until(counted) == [f"dispatchThrottled{member}Limit"]


@pytest.mark.parametrize(
    ("anonymizer", "logged"),
    [
        ("REDACTED", "[REDACTED]"),
        ("SHA256", "SHA-256:" + base64.b64encode(hashlib.sha256(b"alice").digest()).decode()),
        ("MD5", "MD5:Y4TishhLy/WOzPEMp6ZWPA=="),
    ],
)
def test_roles_are_anonymized_in_the_log(guarded, anonymizer, logged):
    server = guarded(
        authorizationEnabled="true", superUserRoles="admin", authenticationRoleLoggingAnonymizer=anonymizer
    )
    server.headers = {"Authorization": f"Bearer {token('alice')}"}
    for method, path in ("PUT", "t"), ("GET", "t/examinemessage"):
        assert server.call(method, f"{TOPICS}/{path}")[0] in (401, 403)
    server.stop()
    lines = map(json.loads, server.log_text().splitlines())
    expected = {"login", "administrative change", "message view", "authorization failed: permission denied"}
    assert {line["message"] for line in lines if line.get("role") == logged} == expected
    assert "alice" not in server.log_text()


def test_strict_authentication_gives_no_request_the_anonymous_role(guarded):
    server = guarded(anonymousUserRole="guest", strictAuthMethod="true")
    for headers, status in (server.headers, 200), ({}, 401), ({"Authorization": "Bearer x.y.z"}, 401):
        server.headers = headers
        assert server.call("GET", TOPICS)[0] == status
    wire.Connection(server.port).subscribe("t", "s")


def test_legacy_schemas_shadow_topics_and_watchers_can_be_disabled(server):
    def upload(topic, definition):
        body = {"type": "JSON", "schema": json.dumps(definition), "properties": {}}
        return server.call("POST", f"/admin/v2/schemas/public/default/{topic}/schema", body)

    legacy, shadow = {"type": "object"}, {"PULSAR.SHADOW_SOURCE": "persistent://public/default/t"}
    accepted = upload("old", legacy)
    assert accepted[0] < 300
    ask(server, "PUT", f"{TOPICS}/t")
    ask(server, "PUT", f"{TOPICS}/shadow", shadow)
    server.stop()
    for key in "schemaJsonAllowLegacyJacksonFormat", "enableShadowTopics", "enableBrokerTopicListWatcher":
        server.settings[key] = "false"
    server.start()

    status, text = upload("new", legacy)
    assert status == 422 and "schemaJsonAllowLegacyJacksonFormat" in text
    assert upload("old", legacy) == upload("new", {"type": "record", "name": "R", "fields": []}) == accepted
    for path, body in ("other", shadow), ("t/shadowTopics", ["persistent://public/default/shadow"]):
        status, text = server.call("PUT", f"{TOPICS}/{path}", body)
        assert status == 405 and "enableShadowTopics" in text
    connection = wire.Connection(server.port)
    connection.command(64, field(1, 8) + field(2, 1) + field(3, "public/default") + field(4, ".*"))
    assert b"enableBrokerTopicListWatcher" in connection.read()[1][3]
