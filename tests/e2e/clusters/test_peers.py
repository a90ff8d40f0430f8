"""Calls between brokers, in a cluster that authenticates its clients and gives its brokers no credentials."""

import base64
import contextlib
import json
import socket
import struct
import urllib.request

import amqp_support as amqp
import confluent_kafka
import pulsar
import pytest
import rocketmq_support as rocketmq
from harness import running_cluster
from hulse import free_port, until
from kafka_support import client_options, consume
from mqtt_support import PUBACK, Wire, packet, publish_packet, text
from test_authentication import CLASSES, SECRET, token

pytestmark = pytest.mark.long

ADMIN = token("admin")
OLD_SECRET = "the-secret-of-an-earlier-release"
LIMIT = 3


def etcd(running, method, **request):
    body = json.dumps({name: base64.b64encode(value.encode()).decode() for name, value in request.items()}).encode()
    with urllib.request.urlopen(f"http://127.0.0.1:{running.server.port}/v3/kv/{method}", body, timeout=60) as answer:
        return json.load(answer)


def nodes(running):
    found = etcd(running, "range", key="/", range_end="0")["kvs"]
    return {base64.b64decode(node["key"]).decode(): base64.b64decode(node.get("value", "")) for node in found}


def start_broker(running, key, **settings):
    mqtt, remoting = free_port(), free_port()
    broker = running.broker(
        wait=False,
        authenticationEnabled="true",
        authenticationProviders=f"{CLASSES}Token",
        tokenSecretKey=f"file://{key}",
        authorizationEnabled="true",
        superUserRoles="admin",
        loadBalancerEnabled="false",
        mqttListeners=f"mqtt://127.0.0.1:{mqtt}",
        mqttSessionLogPartitions=1,
        rocketmqListeners=f"rocketmq://127.0.0.1:{remoting}",
        **amqp.listening(),
        **settings,
    )
    broker.mqtt, broker.rocketmq, broker.headers = mqtt, remoting, {"Authorization": f"Bearer {ADMIN}"}
    until(broker.healthy, what="the health check")
    return broker


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    """Yields the cluster, the broker that owns every topic, and another one."""
    folder = tmp_path_factory.mktemp("peers")
    key = folder / "secret.key"
    key.write_bytes(SECRET)
    with running_cluster(folder) as running:
        for protocol in ("mqtt", "rocketmq"):
            etcd(running, "put", key=f"/{protocol}/brokers/http%3A%2F%2Fgone%3A8080", value=OLD_SECRET)
        owner = start_broker(running, key, brokerMaxConnections=LIMIT)
        for namespace in ("public/default", "public/__mqtt", "rocketmq/default", "pulsar/__rocketmq"):
            for number in range(100):
                owner.get(f"/lookup/v2/topic/persistent/{namespace}/any{number}")
        yield running, owner, start_broker(running, key)


def frame(body):
    return struct.pack(">I", len(body)) + body


def answer(stream):
    body = stream.read(struct.unpack(">I", stream.read(4))[0])
    return body[0], body[1:]


def test_the_store_holds_no_secret(brokers):
    running, *both = brokers
    stored = nodes(running)
    assert [path for path in stored if path.startswith(("/mqtt/brokers/", "/rocketmq/brokers/"))] == []
    assert [path for path, value in stored.items() if b"secret" in value.lower()] == []
    for broker in both:
        registration = json.loads(stored[f"/hulse/brokers/{broker.id}"])
        fields = {"version", "webServiceUrl", "webServiceUrlTls", "publicKey", "services", "formats", "clusterVersion"}
        assert set(registration) == fields
        assert {"amqp-records-2", "pages-1"} <= set(registration["formats"])
        services = {"amqp", "mqtt", "mqtt-sessions", "pulsar", "rocketmq"}
        services |= {"clock", "heartbeats", "inspection", "lifecycle", "metadata-changes", "proof", "usage"}
        assert set(registration["services"]) == services
        assert all(set(each) == {"version", "ports", "advertised"} for each in registration["services"].values())


def test_a_client_that_has_read_the_store_cannot_call_as_a_broker(brokers):
    running, owner, other = brokers
    key = base64.b64decode(json.loads(nodes(running)[f"/hulse/brokers/{other.id}"])["publicKey"])
    for port, service in ((owner.mqtt, "mqtt-sessions"), (owner.rocketmq, "rocketmq"), (owner.port, "pulsar")):
        hello = b"\x0a" + text(other.id)[1:] + b"\x12" + text(service)[1:] + b"\x18\x01\x22\x20" + bytes(32)
        with socket.create_connection(("127.0.0.1", port), timeout=60) as raw, raw.makefile("rb") as stream:
            raw.sendall(b"\xb7HP\x01" + frame(hello))
            status, challenge = answer(stream)
            assert (status, len(challenge)) == (0, 32)
            raw.sendall(frame(key + challenge))
            assert answer(stream) == (1, b"the key is not that of a registered broker of this cluster")
            assert stream.read() == b""

    # These are the requests with which brokers of earlier releases named a role.
    with contextlib.closing(Wire(owner.mqtt)) as wire:
        wire.send(packet(0, b"\x0a" + text(OLD_SECRET)[1:]))
        assert wire.is_closed()
    relayed = {"secret": OLD_SECRET, "role": "admin", "address": "127.0.0.1:1", "host": "127.0.0.1:1"}
    with contextlib.closing(rocketmq.Client(owner.rocketmq)) as client:
        assert client.ask(30_000, **relayed).code == rocketmq.NO_PERMISSION
    with contextlib.closing(rocketmq.Client(owner.rocketmq, token("nobody"))) as client:
        assert client.ask(30_000, **relayed).code != 0
        assert client.send("T", b"denied").code == rocketmq.NO_PERMISSION


def test_brokers_reach_an_owner_whose_ports_are_full_and_keep_their_clients_permissions(brokers):
    _, owner, other = brokers
    with contextlib.ExitStack() as cleanup:

        def closing(thing):
            return cleanup.enter_context(contextlib.closing(thing))

        logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
        for number in range(LIMIT):
            assert closing(Wire(owner.mqtt)).connect(f"filler{number}", token=ADMIN).code == 0
            closing(rocketmq.Client(owner.rocketmq, ADMIN)).must(rocketmq.ROUTE, topic="T")
            client = closing(pulsar.Client(owner.url, pulsar.AuthenticationToken(ADMIN), logger=logger))
            client.get_topic_partitions("filler")
        for port in (owner.mqtt, owner.rocketmq, owner.port):
            with socket.create_connection(("127.0.0.1", port), timeout=60) as raw, raw.makefile("rb") as stream:
                refusal = stream.read()
                assert b"maximum number of connections" in refusal if port == owner.port else refusal == b""

        device, stranger = (closing(Wire(other.mqtt)).connect("d", token=each) for each in (ADMIN, token("nobody")))
        assert (device.subscribe("t"), stranger.subscribe("t")) == (1, 0x87)
        assert other.metric("hulse_mqtt_sessions") == 2
        stranger.send(publish_packet("t", b"denied", 1))
        assert stranger.expect(PUBACK)[2] == 0x87

        producer = closing(rocketmq.Client(other.rocketmq, ADMIN))
        rocketmq.succeeded(producer.send("T", b"relayed"))
        assert producer.receive("T", 1)[0].body == b"relayed"

        # A declaration on another broker would be forwarded through the admin REST API, which needs credentials.
        near, far = (amqp.confirming(closing(amqp.connect(broker, ADMIN))) for broker in (owner, other))
        near.queue_declare("q", durable=True)
        amqp.publish(far, "q", b"linked")
        assert amqp.drain(near, "q") == [b"linked"]
        assert other.owner("q") == owner.url


def test_a_transaction_ends_on_both_brokers(start_cluster, tmp_path):
    key, running, ports = tmp_path / "secret.key", start_cluster(), [free_port(), free_port()]
    key.write_bytes(SECRET)
    both = [
        start_broker(
            running, key, kafkaListeners=f"SASL_PLAINTEXT://127.0.0.1:{port}", transactionCoordinatorEnabled="true"
        )
        for port in ports
    ]
    for partition in range(8):
        both[partition % 2].announce("connection lost")
        both[partition % 2].get(
            f"/lookup/v2/topic/persistent/public/default/out-partition-{partition}?authoritative=true"
        )
    assert both[0].call("PUT", "/admin/v2/persistent/public/default/out/partitions", 8)[0] == 204
    login = {"sasl_mechanism": "PLAIN", "sasl_username": "public", "sasl_password": f"token:{ADMIN}"}
    options = client_options(f"127.0.0.1:{ports[0]}", security_protocol="SASL_PLAINTEXT", **login)
    producer = confluent_kafka.Producer(options | {"transactional.id": "t"})
    producer.init_transactions(60)
    producer.begin_transaction()
    for partition in range(8):
        producer.produce("out", b"committed", partition=partition)
    producer.commit_transaction(60)
    assert len({partition.leader for partition in producer.list_topics("out").topics["out"].partitions.values()}) == 2
    with contextlib.closing(confluent_kafka.Consumer(options | {"group.id": "g"})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("out", partition, 0) for partition in range(8)])
        assert [record.value() for record in consume(consumer, 8)] == [b"committed"] * 8
