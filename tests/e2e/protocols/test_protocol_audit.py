"""Administration and logins leave audit records in every protocol."""

import json

import amqp_support
import pika
import pytest
import wire
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)
from hulse import until
from kafka_support import error_code, kafka, result
from reference import running_reference
from test_authentication import token
from test_kafka import guarded, plain

assert kafka and guarded  # Fixtures.

TOPIC = "persistent://public/default/t"


def records(server, protocol, query=""):
    """The role, method, path and status of each record of a protocol, oldest first."""
    lines = server.get(f"/admin/v2/audit?filter=protocol={protocol}{query}")["lines"]
    fields = [line["fields"] for line in reversed(lines)]
    assert all(one["from"].startswith("127.0.0.1:") for one in fields)
    return [(one["role"], one["method"], one["path"], int(one["status"])) for one in fields]


def test_the_changes_of_kafka_admin_clients_are_recorded(guarded):
    server = guarded()
    admin, joe = server.admin(**plain("admin")), server.admin(**plain("joe"))
    result(admin.create_topics([NewTopic("t", 1)], validate_only=True))
    result(admin.create_topics([NewTopic("t", 1)]))
    assert error_code(admin.create_topics([NewTopic("t", 1)])) != 0
    result(admin.create_partitions([NewPartitions("t", 2)]))
    entry = ConfigEntry("retention.ms", "60000", incremental_operation=AlterConfigOpType.SET)
    result(admin.incremental_alter_configs([ConfigResource("topic", "t", incremental_configs=[entry])]))
    result(admin.describe_configs([ConfigResource("topic", "t")]))
    result(admin.delete_records([TopicPartition("t", 1, 0)]))
    acl = (ResourceType.TOPIC, "t", ResourcePatternType.LITERAL, "User:ann", "*")
    result(admin.create_acls([AclBinding(*acl, AclOperation.READ, AclPermissionType.ALLOW)]))
    result(admin.delete_acls([AclBindingFilter(*acl, AclOperation.READ, AclPermissionType.ALLOW)]))
    result(admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions("g", [TopicPartition("t", 0, 0)])]))
    result(admin.delete_consumer_groups(["g"]))
    user = UserScramCredentialUpsertion("ann", ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096), b"pencil")
    result(admin.alter_user_scram_credentials([user]))
    assert error_code(joe.delete_topics(["t"])) != 0
    result(admin.delete_topics(["t"]))

    denied = ("joe", "DeleteTopics", TOPIC, 403)
    # A client sends a request again if the group's coordinator is still loading.
    assert [record for record in records(server, "Kafka") if record[3] != 503] == [
        ("admin", "CreateTopics", TOPIC, 200),
        ("admin", "CreateTopics", TOPIC, 400),
        ("admin", "CreatePartitions", TOPIC, 200),
        ("admin", "IncrementalAlterConfigs", TOPIC, 200),
        ("admin", "DeleteRecords", f"{TOPIC}?partition=1&before=0", 200),
        ("admin", "CreateAcls", "acls/User:ann/t", 200),
        ("admin", "DeleteAcls", "acls/User:ann/t", 200),
        ("admin", "DeleteGroups", "groups/public/g", 200),
        ("admin", "AlterUserScramCredentials", "users/ann", 200),
        denied,
        ("admin", "DeleteTopics", TOPIC, 200),
    ]
    assert records(server, "Kafka", "&result=denied") == [denied]
    changes = [line["fields"]["change"] for line in server.get("/admin/v2/audit?filter=change=")["lines"]]
    assert {"partitions=1", "partitions=2", "retention.ms=60000", "deleted=1"} < set(changes)
    assert any('"operation":"Read"' in change for change in changes)


def test_the_changes_of_amqp_clients_are_recorded(guarded):
    server = guarded(**amqp_support.listening())
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/joe", ["produce"])[0] == 204
    with amqp_support.connect(server, token("admin")) as admin, amqp_support.connect(server, token("joe")) as joe:
        channel = amqp_support.confirming(admin)
        for _ in range(2):
            channel.exchange_declare("x")
            channel.queue_declare("q", durable=True)
            channel.queue_bind("q", "x", "k")
        with amqp_support.closed_with(403):
            joe.channel().queue_unbind("q", "x", "k")
        amqp_support.publish(channel, "q", b"m")
        with amqp_support.closed_with(403):
            joe.channel().queue_purge("q")
        with amqp_support.closed_with(406):
            admin.channel().queue_delete("q", if_empty=True)
        # The empty name stands for the queue that the channel has declared last.
        channel.queue_purge("")
        channel.queue_delete("q")
        channel.exchange_delete("x")

    queue = "queues/public/default/q"
    assert records(server, "AMQP") == [
        ("admin", "exchange.declare", "exchanges/public/default/x", 200),
        ("admin", "queue.declare", queue, 200),
        ("admin", "queue.bind", f"{queue}?source=x&key=k", 200),
        ("joe", "queue.unbind", f"{queue}?source=x&key=k", 403),
        ("joe", "queue.purge", queue, 403),
        ("admin", "queue.delete", queue, 400),
        ("admin", "queue.purge", queue, 200),
        ("admin", "queue.delete", queue, 200),
        ("admin", "exchange.delete", "exchanges/public/default/x", 200),
    ]


def test_refused_logins_are_recorded_and_no_secret_is(guarded):
    server, secret = guarded(**amqp_support.listening()), "open-sesame"
    cluster = {"serviceUrl": f"http://me:{secret}@127.0.0.1:1", "authenticationParameters": secret}
    for method, path, body in [
        ("PUT", "clusters/other", cluster),
        ("PUT", "persistent/public/default/t", {"login": secret}),
        ("PUT", f"namespaces/public/default/property/password/{secret}", None),
        ("PUT", "users/ann", {"password": secret}),
    ]:
        assert server.call(method, f"/admin/v2/{path}", body)[0] < 300, path
    wrong = server.admin(**plain("x") | {"sasl_username": secret, "sasl_password": secret})
    until(lambda: server.get("/admin/v2/audit/access?result=denied&filter=protocol=Kafka")["lines"])
    del wrong
    for password in secret, "", token("stranger"):
        with pytest.raises(pika.exceptions.AMQPConnectionError):
            amqp_support.connect(server, password, secret)
    with pytest.raises((AssertionError, ConnectionError)):
        wire.Connection(server.port, timeout=60)
    own, server.headers = server.headers, {"Authorization": f"Bearer {secret}"}
    assert server.call("GET", "/admin/v2/tenants")[0] == 401
    server.headers = own
    refused = [line["fields"] for line in server.get("/admin/v2/audit/access?result=denied")["lines"]]
    kinds = [fields.get("protocol") or fields["right"] for fields in refused]
    assert [kind for kind in kinds if kind != "Kafka"] == ["HTTP", "Pulsar", "virtual host", "AMQP", "AMQP"]
    trail = json.dumps([server.get(f"/admin/v2/{path}") for path in ("audit", "audit/access")])
    for hidden in secret, token("admin").split(".")[2]:
        assert hidden not in trail + server.log_text()


@pytest.mark.long
def test_the_trail_of_three_nodes_outlives_their_restarts(tmp_path):
    with running_reference(tmp_path) as reference:
        with reference.load():
            pass
        reference.admin("tenants", "update", "public", "--admin-roles", "joe")
        for node in reference.all:
            reference.restart(node)
        (line,) = reference.admin("audit", "changes", "--filter", "joe", "--since", "1h").splitlines()
        assert 'role=admin method=POST path=/admin/v2/tenants/public change={"addedAdminRoles":["joe"]' in line
        logins = reference.admin("audit", "access", "--result", "ok")
        for protocol in "HTTP", "Pulsar", "Kafka", "MQTT", "AMQP", "RocketMQ":
            assert f"protocol={protocol} " in logins
        before = reference.admin("audit", "access", "-n", "1").split()[-2:]
        assert before[0] == "--before" and "login" in reference.admin("audit", "access", *before)
        assert reference.admin("audit", "views") == ""
