"""Kafka clients: connections, names, metadata, administration and security."""

import socket
import struct
import subprocess

import kafka as kafka_python
import pulsar
import pytest
from certificates import Authority
from confluent_kafka import KafkaError, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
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
from hulse import BINARY, free_port, until
from kafka_support import SECONDS, client_options, consume, error_code, kafka, produce, result
from nodes import AFTER_A_FAULT
from test_authentication import CLASSES, SECRET, token

assert kafka  # A fixture.

TEN = [b"%d" % number for number in range(10)]
METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 3, 17, 18, 36
NO_TOPICS = struct.pack(">i", 0)


class Wire:
    """A connection that sends requests of versions without tagged fields."""

    def __init__(self, server):
        self.socket = socket.create_connection(("127.0.0.1", server.kafka_port), timeout=SECONDS)
        self.file = self.socket.makefile("rb")

    def send(self, key, version, body=b"", correlation=7):
        self.socket.sendall(sized(struct.pack(">hhih", key, version, correlation, -1) + body))

    def read(self):
        """The next frame, or None once the server has closed the connection."""
        try:
            size = self.file.read(4)
        except ConnectionResetError:
            return None
        return self.file.read(struct.unpack(">i", size)[0]) if size else None

    def ask(self, key, version, body=b""):
        self.send(key, version, body)
        frame = self.read()
        return frame and frame[4:]

    def log_in(self, mechanism, data):
        """The error code and the session lifetime."""
        assert self.ask(SASL_HANDSHAKE, 1, string(mechanism))[:2] == b"\0\0"
        answer = self.ask(SASL_AUTHENTICATE, 1, sized(data.encode()))
        return struct.unpack(">h", answer[:2])[0], struct.unpack(">q", answer[-8:])[0]


def sized(data):
    return struct.pack(">i", len(data)) + data


def string(text):
    return struct.pack(">h", len(text)) + text.encode()


def describe(admin, name):
    return result(admin.describe_topics(TopicCollection([name])))


def configs(admin, name):
    return {key: entry.value for key, entry in result(admin.describe_configs([ConfigResource("topic", name)])).items()}


def plain(role):
    return {
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "PLAIN",
        "sasl_username": "public",
        "sasl_password": f"token:{token(role)}",
    }


@pytest.fixture
def guarded(kafka, tmp_path):
    def start(*arguments, protocol="SASL_PLAINTEXT", **settings):
        (tmp_path / "secret.key").write_bytes(SECRET)
        return kafka(
            *arguments,
            protocol=protocol,
            headers={"Authorization": f"Bearer {token('admin')}"},
            authenticationEnabled="true",
            authenticationProviders=f"{CLASSES}Token,{CLASSES}Tls",
            tokenSecretKey=f"file://{tmp_path / 'secret.key'}",
            authorizationEnabled="true",
            superUserRoles="admin",
            failedAuthenticationDelayMs=1,
            **settings,
        )

    return start


def test_librdkafka_and_kafka_python_send_ten_and_read_them_in_a_group(kafka):
    server = kafka()
    server.create_topic("c")
    assert produce(server.producer(), "c", TEN) == list(range(10))
    consumer = server.consumer("g")
    consumer.subscribe(["c"])
    assert [(message.offset(), message.value()) for message in consume(consumer, 10)] == list(enumerate(TEN))
    consumer.close()

    admin = kafka_python.KafkaAdminClient(bootstrap_servers=server.bootstrap)
    admin.create_topics([kafka_python.admin.NewTopic("python", 1, 3)])
    admin.close()
    producer = kafka_python.KafkaProducer(bootstrap_servers=server.bootstrap)
    assert [sent.get(SECONDS).offset for sent in [producer.send("python", value) for value in TEN]] == list(range(10))
    producer.close()
    consumer = kafka_python.KafkaConsumer(
        "python",
        bootstrap_servers=server.bootstrap,
        group_id="p",
        auto_offset_reset="earliest",
        consumer_timeout_ms=SECONDS * 1000,
    )
    assert [(message.offset, message.value) for _, message in zip(TEN, consumer, strict=False)] == list(enumerate(TEN))
    consumer.close()


def test_the_offered_versions_cover_what_clients_need(kafka):
    wire = Wire(kafka())
    # A version from the future is answered in the form of version 0.
    for version, error in ((0, 0), (99, 35)):
        answer = wire.ask(API_VERSIONS, version)
        assert struct.unpack(">h", answer[:2]) == (error,)
        offered = {key: (low, high) for key, low, high in struct.iter_unpack(">hhh", answer[6:])}
        needed = {
            0: (0, 9),
            1: (4, 12),
            2: (1, 6),
            3: (0, 13),
            8: (2, 8),
            9: (1, 7),
            10: (0, 6),
            11: (0, 7),
            19: (2, 7),
            22: (0, 4),
        }
        assert {
            key: versions
            for key, versions in needed.items()
            if not offered[key][0] <= versions[0] <= versions[1] <= offered[key][1]
        } == {}


def test_bad_requests_close_only_their_connection(kafka):
    server = kafka(connectionMaxIdleMs=-1)
    bystander = Wire(server)
    for key, version, body in (
        (999, 0, b""),
        (METADATA, 99, b""),
        (METADATA, 1, b"\x7f\xff\xff\xff"),
        (METADATA, 9, b"\0\xff\xff\xff\xff\x0f"),
        (METADATA, 1, b""),
    ):
        assert Wire(server).ask(key, version, body) is None
    for start in (b"\x7f\xff\xff\xff", b"\xff\xff\xff\xff", sized(b"\0")):
        wire = Wire(server)
        wire.socket.sendall(start)
        assert wire.read() is None
    for correlation in range(50):
        bystander.send(*((METADATA, 1, NO_TOPICS) if correlation % 2 else (API_VERSIONS, 0, b"")), correlation)
    assert [struct.unpack(">i", bystander.read()[:4])[0] for _ in range(50)] == list(range(50))
    assert server.metric("kop_server_NETWORK_TOTAL_BYTES_IN") > 0
    assert Wire(kafka(connectionMaxIdleMs=200)).read() is None


def test_a_request_may_be_larger_than_any_message(kafka):
    server = kafka(maxMessageSize=100_000)
    server.create_topic("t")
    producer, errors = server.producer(), []
    producer.produce("t", bytes(900_000), on_delivery=lambda error, _: errors.append(error.code()))
    assert producer.flush(SECONDS) == 0 and errors == [10]
    assert produce(producer, "t", [b"next"]) == [0]


def test_names_come_back_as_they_were_written(kafka):
    server = kafka()
    admin = server.admin()
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    for name in ("a.b", "a_b", "public/other/t", "persistent://public/other/u"):
        server.create_topic(name)
        assert describe(admin, name).name == name
    for name in ("a b", "x/y", "t-partition-0", "public/missing/t"):
        assert error_code(admin.create_topics([NewTopic(name, 1)])) == 17
    assert server.get("/admin/v2/persistent/public/other/partitioned") == [
        f"persistent://public/other/{name}" for name in "tu"
    ]
    assert server.call("PUT", "/admin/v2/persistent/public/default/plain")[0] == 204
    listed = admin.list_topics(timeout=SECONDS).topics
    assert {name: len(topic.partitions) for name, topic in listed.items()} == {"a.b": 1, "a_b": 1, "plain": 1}


def test_topics_are_created_grown_and_deleted(kafka):
    server = kafka()
    admin = server.admin()
    assert error_code(admin.describe_topics(TopicCollection(["t"]))) == 3
    assert error_code(admin.create_topics([NewTopic("t", 2)], validate_only=True)) == 0
    assert admin.list_topics(timeout=SECONDS).topics == {}
    result(admin.create_topics([NewTopic("t", 2, 3)]))
    assert error_code(admin.create_topics([NewTopic("t", 2)])) == 36
    assert error_code(admin.create_topics([NewTopic("u", 1, config={"no.such": "1"})])) == 40
    assert error_code(admin.create_partitions([NewPartitions("t", 1)])) == 37
    no_partitions = struct.pack(">i", 1) + string("u") + struct.pack(">ihiiib", 0, 1, 0, 0, 1000, 0)
    assert Wire(server).ask(19, 2, no_partitions)[8:13] == string("u") + struct.pack(">h", 37)
    first = str(describe(admin, "t").topic_id)
    result(admin.create_partitions([NewPartitions("t", 3)]))
    server.kill9()
    admin = server.start().admin()
    assert (str(describe(admin, "t").topic_id), len(describe(admin, "t").partitions)) == (first, 3)
    result(admin.delete_topics(["t"]))
    assert error_code(admin.delete_topics(["t"])) == 3
    server.create_topic("t")
    assert str(describe(admin, "t").topic_id) != first


def test_a_producer_creates_its_topic_if_the_namespace_allows_it(kafka):
    server = kafka(defaultNumPartitions=2)
    assert produce(server.producer(), "new", [b"first"]) == [0]
    assert server.get("/admin/v2/persistent/public/default/new/partitions")["partitions"] == 2
    assert server.get("/admin/v2/persistent/public/default/new/retention")["retentionTimeInMinutes"] == 7 * 24 * 60
    assert (
        server.call("POST", "/admin/v2/namespaces/public/default/autoTopicCreation", {"allowAutoTopicCreation": False})[
            0
        ]
        == 204
    )
    assert server.producer().list_topics("other", timeout=SECONDS).topics["other"].error.code() == 3


def test_configs_become_policies_and_read_back_as_written(kafka):
    server = kafka()
    admin, path = server.admin(), "/admin/v2/persistent/public/default/t"
    written = {"cleanup.policy": "compact", "retention.ms": "90000", "segment.ms": "5"}
    server.create_topic("t", config=written)
    assert written.items() <= configs(admin, "t").items()
    assert server.get(f"{path}/retention") == {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
    assert server.get(f"{path}/compactionThreshold") > 0
    change = ConfigEntry("cleanup.policy", "delete", incremental_operation=AlterConfigOpType.APPEND)
    result(admin.incremental_alter_configs([ConfigResource("topic", "t", incremental_configs=[change])]))
    assert (written | {"cleanup.policy": "compact,delete"}).items() <= configs(admin, "t").items()
    assert server.get(f"{path}/retention") == {"retentionTimeInMinutes": 2, "retentionSizeInMB": -1}
    assert server.call("POST", f"{path}/retention", {"retentionTimeInMinutes": 5, "retentionSizeInMB": -1})[0] == 204
    assert configs(admin, "t")["retention.ms"] == "300000"
    assert server.call("DELETE", f"{path}/partitions")[0] == 204
    assert server.call("PUT", f"{path}/partitions", 1)[0] == 204
    assert configs(admin, "t")["cleanup.policy"] == "delete"


def test_a_change_that_contradicts_itself_is_refused(kafka):
    server = kafka()
    server.create_topic("t")
    admin, wire = server.admin(), Wire(server)

    def alter(*values):
        """Sets `retention.ms` with IncrementalAlterConfigs, because librdkafka would refuse these requests itself."""
        changes = [string("retention.ms") + b"\0" + (string(value) if value else b"\xff\xff") for value in values]
        resource = struct.pack(">ib", 1, 2) + string("t") + struct.pack(">i", len(values)) + b"".join(changes)
        return struct.unpack_from(">8xh", wire.ask(44, 0, resource + b"\0"))[0]

    assert [alter("1000"), alter("2000", "3000"), alter(None)] == [0, *[KafkaError.INVALID_REQUEST] * 2]
    assert configs(admin, "t")["retention.ms"] == "1000"
    assert result(admin.describe_configs([ConfigResource("broker", "0")]))["compression.type"].value == "producer"

    def grow(count):
        """Sends CreatePartitions with an assignment for one partition."""
        topic = struct.pack(">i", 1) + string("t") + struct.pack(">4i", count, 1, 1, 0)
        return struct.unpack_from(">11xh", wire.ask(37, 0, topic + struct.pack(">i?", 30_000, False)))[0]

    assert [grow(20), grow(2)] == [KafkaError.INVALID_REPLICA_ASSIGNMENT, 0]


def test_nobody_gets_in_without_credentials(guarded):
    server = guarded(protocol="PLAINTEXT", anonymousUserRole="admin")
    assert Wire(server).ask(API_VERSIONS, 0)[:2] == b"\0\0"
    assert Wire(server).ask(METADATA, 1, NO_TOPICS) is None
    assert Wire(server).ask(SASL_HANDSHAKE, 1, string("GSSAPI"))[:2] == struct.pack(">h", 33)
    wire = Wire(server)
    assert wire.log_in("PLAIN", f"\0public\0token:{token('admin')}x") == (58, 0)
    assert wire.ask(METADATA, 1, NO_TOPICS) is None

    # After a handshake of version 0, tokens come without a request around them.
    wire = Wire(server)
    wire.ask(SASL_HANDSHAKE, 0, string("PLAIN"))
    wire.socket.sendall(sized(f"\0public\0token:{token('admin')}".encode()))
    assert wire.read() == b"" and wire.ask(METADATA, 1, NO_TOPICS)

    wire = Wire(server)
    error, lifetime_ms = wire.log_in("OAUTHBEARER", f"n,,\1auth=Bearer {token('joe', 3600)}\1\1")
    assert error == 0 and 3_000_000 < lifetime_ms <= 3_600_000
    assert wire.log_in("PLAIN", f"\0any\0token:{token('joe')}") == (0, 0)
    assert wire.log_in("PLAIN", f"\0any\0token:{token('admin')}") == (58, 0)

    wire = Wire(server)
    assert wire.log_in("PLAIN", f"\0any\0token:{token('joe', 3)}")[0] == 0
    until(lambda: wire.ask(METADATA, 1, NO_TOPICS) is None, what="the end of the session")
    assert token("admin") not in server.log_text()


def test_acls_are_grants(guarded):
    server = guarded()
    admin, joe = server.admin(**plain("admin")), server.admin(**plain("joe"))
    server.create_topic("t", **plain("admin"))
    assert error_code(joe.describe_topics(TopicCollection(["t"]))) == 29
    assert error_code(joe.create_topics([NewTopic("u", 1)])) == 29
    assert joe.list_topics(timeout=SECONDS).topics == {}

    def acl(operation):
        return AclBinding(
            ResourceType.TOPIC, "t", ResourcePatternType.LITERAL, "User:joe", "*", operation, AclPermissionType.ALLOW
        )

    assert error_code(joe.create_acls([acl(AclOperation.WRITE)])) == 31
    assert error_code(admin.create_acls([acl(AclOperation.CLUSTER_ACTION)])) == 42
    result(admin.create_acls([acl(AclOperation.WRITE)]))
    assert server.get("/admin/v2/persistent/public/default/t/permissions") == {"joe": ["produce"]}
    assert list(joe.list_topics(timeout=SECONDS).topics) == ["t"]
    everything = AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
    )
    assert admin.describe_acls(everything).result(SECONDS) == [acl(AclOperation.WRITE)]
    assert result(admin.delete_acls([everything])) == [acl(AclOperation.WRITE)]
    assert error_code(joe.describe_topics(TopicCollection(["t"]))) == 29


def test_a_role_that_may_produce_may_not_consume(guarded):
    server = guarded()
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/joe", ["produce"])[0] == 204
    assert produce(server.producer(**plain("joe")), "t", [b"x"]) == [0]
    consumer = server.consumer("g", **plain("joe"))
    consumer.assign([TopicPartition("t", 0, 0)])
    assert consumer.poll(SECONDS).error().code() == 29
    consumer.close()
    client = pulsar.Client(server.url, pulsar.AuthenticationToken(token("admin")))
    assert client.create_reader("t-partition-0", pulsar.MessageId.earliest).read_next(SECONDS * 1000).data() == b"x"
    client.close()


def test_scram_users_are_roles(guarded):
    server = guarded()
    admin, joe = server.admin(**plain("admin")), server.admin(**plain("joe"))
    for bits, mechanism in ((256, ScramMechanism.SCRAM_SHA_256), (512, ScramMechanism.SCRAM_SHA_512)):
        change = [UserScramCredentialUpsertion("admin", ScramCredentialInfo(mechanism, 4096), b"pencil")]
        with pytest.raises(KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
            result(joe.alter_user_scram_credentials(change))
        result(admin.alter_user_scram_credentials(change))
        login = plain("") | {"sasl_mechanism": f"SCRAM-SHA-{bits}", "sasl_username": "admin", "sasl_password": "pencil"}
        server.create_topic(f"t{bits}", **login)
    assert len(result(admin.describe_user_scram_credentials(["admin"])).scram_credential_infos) == 2
    errors = []
    stranger = server.producer(**login | {"sasl_password": "pen"}, error_cb=errors.append)
    until(
        lambda: stranger.poll(0.05) >= 0 and any("invalid credentials" in error.str() for error in errors),
        what="the refusal",
    )


def test_a_scram_user_is_no_list_of_roles(guarded):
    admin, info = guarded().admin(**plain("admin")), ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
    user = UserScramCredentialUpsertion("hulse-internal:roles-1:admin", info, b"pencil")
    with pytest.raises(KafkaException, match="no `:`"):
        result(admin.alter_user_scram_credentials([user]))


def test_a_client_certificate_is_a_role(guarded, tmp_path):
    authority = Authority(tmp_path / "certificates")
    (certificate, key), trusted = authority.sign("server"), str(authority.certificate("authority"))
    server = guarded(
        protocol="SSL", tlsCertificateFilePath=certificate, tlsKeyFilePath=key, tlsTrustCertsFilePath=trusted
    )
    for role, error in (("joe", 29), ("admin", 0)):
        certificate, key = authority.sign(role)
        admin = server.admin(
            security_protocol="SSL",
            ssl_ca_location=trusted,
            ssl_certificate_location=str(certificate),
            ssl_key_location=str(key),
        )
        assert error_code(admin.create_topics([NewTopic("t", 1)])) == error
    server.create_topic("u", **plain("admin") | {"security_protocol": "SASL_SSL", "ssl_ca_location": trusted})


def test_a_sasl_port_needs_authentication(tmp_path):
    command = [BINARY, "standalone", "--data-dir", tmp_path, "--set", "kafkaListeners=SASL_PLAINTEXT://127.0.0.1:0"]
    refused = subprocess.run(
        [*command, "--set", "brokerServicePort=0", "--set", "webServicePort=0"],
        capture_output=True,
        text=True,
        timeout=SECONDS,
    )
    assert refused.returncode != 0 and "authenticationEnabled=true" in refused.stderr


def test_every_broker_names_the_owners_and_follows_a_failover(start_cluster):
    running = start_cluster()
    ports = [free_port(), free_port()]
    brokers = {port: running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}") for port in ports}
    admins = {port: AdminClient(client_options(f"127.0.0.1:{port}")) for port in ports}
    result(admins[ports[0]].create_topics([NewTopic("t", 8, config={"retention.ms": "120000"})]))

    def leaders(port):
        """The Kafka port of each partition's leader, as a new client of one broker is told."""
        found = AdminClient(client_options(f"127.0.0.1:{port}")).list_topics("t", timeout=SECONDS)
        partitions = [found.topics["t"].partitions[index] for index in range(8)]
        return [found.brokers[partition.leader].port if partition.leader >= 0 else None for partition in partitions]

    owners = [
        brokers[ports[0]].get(f"/lookup/v2/topic/persistent/public/default/t-partition-{index}")["httpUrl"]
        for index in range(8)
    ]
    for port in ports:
        assert [brokers[leader].web for leader in leaders(port)] == owners
        until(lambda port=port: configs(admins[port], "t")["retention.ms"] == "120000")
    dead = leaders(ports[0])[0]
    (alive,) = set(ports) - {dead}
    brokers[alive].announce(AFTER_A_FAULT)
    admins.clear()
    brokers[dead].kill9()
    until(lambda: leaders(alive) == [alive] * 8, seconds=SECONDS, what="the failover")
