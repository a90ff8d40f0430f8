"""Administration in Kafka's protocol and in AMQP leaves the same audit records as REST."""

import amqp_support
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
from kafka_support import error_code, kafka, result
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
