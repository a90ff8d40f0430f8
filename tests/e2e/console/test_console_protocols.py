"""What operators see of Kafka, MQTT and AMQP: in Chromium through the proxy of a cluster, and with `hulse admin`."""

import contextlib
import json
import re
import shutil
import socket

import amqp_support as amqp
import confluent_kafka
import languages
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from console_support import CHECKS, TOPICS, admin, drive, install_packages, refusal
from hulse import Server, free_port, until
from kafka_support import SECONDS, client_options, consume, kafka, produce, result
from mqtt_support import Device, listener
from proxies import Proxy
from test_authentication import CLASSES, SECRET, token

pytestmark = pytest.mark.long

assert kafka  # A fixture.

NAMESPACES = {"alice": "acme/shop", "mallory": "rival/secrets"}


def bearer(role):
    return {"Authorization": f"Bearer {token(role)}"}


def commit(consumer, topic, *offsets):
    consumer.commit(offsets=[TopicPartition(topic, *one) for one in enumerate(offsets)], asynchronous=False)


@pytest.fixture
def proxied_cluster(start_cluster, tmp_path):
    """Yields a proxy and its three brokers, with a tenant for each role of `NAMESPACES`."""
    (tmp_path / "key").write_bytes(SECRET)
    guard = {
        "authenticationEnabled": "true",
        "authenticationProviders": f"{CLASSES}Token",
        "tokenSecretKey": f"file://{tmp_path}/key",
        "brokerClientAuthenticationPlugin": "token",
    }
    running, brokers = start_cluster(zkTimeout=30_000), []
    for _ in range(3):
        (mqtt, mqtt_listeners), bootstrap = listener(), f"127.0.0.1:{free_port()}"
        broker = running.broker(
            wait=False,
            metadataStoreSessionTimeoutMillis=30_000,
            authorizationEnabled="true",
            superUserRoles="admin,proxy",
            proxyRoles="proxy",
            brokerClientAuthenticationParameters=f"token:{token('admin')}",
            transactionCoordinatorEnabled="true",
            kafkaListeners=f"SASL_PLAINTEXT://{bootstrap}",
            groupInitialRebalanceDelayMs=0,
            mqttListeners=mqtt_listeners,
            **amqp.listening(),
            **guard,
        )
        broker.mqtt, broker.bootstrap, broker.headers = mqtt, bootstrap, bearer("admin")
        until(broker.healthy, what="the health check")
        # The brokers stop one by one, while the others still have links to their queues.
        broker.announce("connection lost")
        brokers.append(broker)
    own = {
        "metadataStoreUrl": brokers[0].settings["metadataStoreUrl"],
        "brokerClientAuthenticationParameters": f"token:{token('proxy')}",
    }
    proxy = Proxy(tmp_path / "proxy", settings=guard | own, headers=bearer("admin")).start()
    try:
        for role, namespace in NAMESPACES.items():
            tenant = {"adminRoles": [role], "allowedClusters": ["test"]}
            assert proxy.call("PUT", f"/admin/v2/tenants/{namespace.split('/')[0]}", tenant)[0] == 204
            assert proxy.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 16}})[0] == 204
        yield proxy, brokers
    finally:
        proxy.stop()


@pytest.fixture
def closing():
    """Closes clients at the end of the test. Name it after the fixture of their servers."""
    with contextlib.ExitStack() as stack:
        yield lambda client: stack.enter_context(contextlib.closing(client))


def test_an_operator_works_on_all_protocols_through_the_proxy(proxied_cluster, closing):
    for program in ("chromium", "node", "npm"):
        if not shutil.which(program):
            languages.missing(program)
    install_packages()
    proxy, brokers = proxied_cluster

    def options(role, **more):
        login = {"sasl_username": NAMESPACES[role], "sasl_password": f"token:{token(role)}"}
        return client_options(
            brokers[0].bootstrap, security_protocol="SASL_PLAINTEXT", sasl_mechanism="PLAIN", **login, **more
        )

    def group(role, name):
        return closing(
            confluent_kafka.Consumer(
                options(
                    role, group_id=name, client_id=f"{name}-app", enable_auto_commit=False, auto_offset_reset="earliest"
                )
            )
        )

    def device(role, name, topic):
        one = Device(name, lasting=True, reconnect_on_failure=False)
        one.client.username_pw_set(role, token(role))
        closing(one.connect(brokers[1].mqtt)).subscribe(f"persistent://{NAMESPACES[role]}/commands/#")
        assert one.publish(f"persistent://{NAMESPACES[role]}/{topic}", "21.5", retain=True) < 128
        return one

    def channel(role, broker=brokers[2]):
        return amqp.confirming(closing(amqp.connect(broker, token(role), virtual_host=NAMESPACES[role], heartbeat=0)))

    for topic, partitions in (("acme/shop/orders", 6), ("acme/shop/payments", 1), ("rival/secrets/foreign", 1)):
        assert proxy.call("PUT", f"/admin/v2/persistent/{topic}/partitions", partitions)[0] == 204
    producer, billing, ledger = (
        confluent_kafka.Producer(options("alice")),
        group("alice", "billing"),
        group("alice", "ledger"),
    )
    for index in range(6):
        orders = (json.dumps({"order": {"id": number}}) for number in range(index, 6000, 6))
        produce(producer, "orders", orders, partition=index)
    produce(producer, "payments", [b"first"])
    for consumer, topic, offsets in ((billing, "orders", [0] * 6), (ledger, "payments", [1])):
        consumer.subscribe([topic])
        consume(consumer, 1)
        commit(consumer, topic, *offsets)
    billing.close()
    until(lambda: proxy.get("/admin/v2/kafka/group?tenant=acme&group=billing")["state"] == "Empty")
    checkout = confluent_kafka.Producer(options("alice", transactional_id="checkout-1", transaction_timeout_ms=600_000))
    checkout.init_transactions(SECONDS)
    checkout.begin_transaction()
    produce(checkout, "payments", [b"undecided"])
    commit(group("mallory", "foreign-readers"), "foreign", 0)

    pump, _ = device("alice", "pump-7", "plant/1"), device("mallory", "foreign-pump", "foreign/1")
    channel("mallory").queue_declare("foreign-queue", durable=True)
    shop = channel("alice")
    for exchange, queue, arguments in (
        ("failures", "failed", {}),
        ("sales", "invoices", {"x-dead-letter-exchange": "failures"}),
    ):
        shop.exchange_declare(exchange, "topic", durable=True)
        shop.queue_declare(queue, durable=True, arguments=arguments)
        shop.queue_bind(queue, exchange, "invoice.#")
    amqp.publish(shop, "invoice.new", b"invoice 17", exchange="sales")
    shop.basic_reject(until(lambda: shop.basic_get("invoices")[0]).delivery_tag, requeue=False)
    until(lambda: amqp.ready(shop, "failed") == 1)

    # Two of these connections are not to the owner of the queue.
    shop.queue_declare("shared", durable=True)
    for one in [channel("alice", broker) for broker in brokers]:
        amqp.publish(one, "shared", b"x")
        amqp.Inbox(one, "shared")
    stats = proxy.get("/admin/v2/persistent/acme/shop/shared/stats")
    clients = stats["publishers"] + stats["subscriptions"]["defaultSubscription"]["consumers"]
    assert [one["metadata"].get("hulse.client-version", one["clientVersion"])[:4] for one in clients] == ["AMQP"] * 6

    for broker in brokers:
        (row,) = broker.get("/admin/v2/topic-list/all?filter=orders&owners=true")["topics"]
        assert (row["loaded"], row["msgInCounter"]) == (6, 6000) and len(row["owners"]) > 1
        listed = broker.get("/admin/v2/persistent/acme/shop/orders/entryIds")
        for index, newest in enumerate(listed["newest"].split(",")):
            page = broker.get(f"/admin/v2/persistent/acme/shop/orders-partition-{index}/entries?upTo={newest}&limit=1")
            assert page["entries"][0]["metadata"]["broker-entry-metadata-index"] == "999"
        # The answer lacks a part that is late.
        (failed,) = until(lambda one=broker: one.get("/admin/v2/persistent/acme/shop/failed/messageBacklogs")).values()
        assert (listed["ids"][0]["part"], failed["defaultSubscription"]["messages"]) == (5, 1)
        broker.headers = bearer("mallory")
        for listed in ("groups", "readers", "transactions"):
            assert broker.get(f"/admin/v2/kafka/{listed}?topic=acme/shop/payments")["items"] == []
        for method, path, status in (
            ("GET", "kafka/group?tenant=acme&group=billing", 404),
            ("POST", "kafka/group/reset?tenant=acme&group=billing&topic=acme/shop/orders&to=latest", 404),
            ("POST", "kafka/group/reset?tenant=rival&group=foreign-readers&topic=acme/shop/orders&to=latest", 401),
            ("GET", "kafka/configs?topic=acme/shop/orders", 401),
            ("PUT", "kafka/configs?topic=acme/shop/orders&name=retention.ms&value=1", 401),
            ("GET", "kafka/configs?tenant=acme&group=billing", 401),
            ("GET", "persistent/acme/shop/orders/entryIds", 401),
            ("GET", "persistent/acme/shop/orders/history", 401),
            ("DELETE", "mqtt/connection?clientId=pump-7&role=alice", 404),
            ("GET", "mqtt/retained/acme/shop", 401),
            ("GET", "persistent/acme/shop/failed/search?text=invoice", 401),
            ("POST", "persistent/acme/shop/failed/deadLetters/replay", 401),
        ):
            assert broker.call(method, f"/admin/v2/{path}")[0] == status, path
        broker.headers = bearer("alice")
        status, _ = broker.call(
            "POST", "/admin/v2/persistent/acme/shop/failed/deadLetters/replay?to=rival/secrets/foreign"
        )
        assert status == 401
        broker.headers = bearer("admin")

    def committed():
        billing = group("alice", "billing")
        return sum(one.offset for one in billing.committed([TopicPartition("orders", at) for at in range(6)], SECONDS))

    drive(
        CHECKS / "protocols.js",
        "cluster",
        proxy,
        token("admin"),
        token("alice"),
        committed=committed,
        disconnected=lambda: pump.disconnects.get(timeout=SECONDS),
        queued=lambda: [amqp.drain(shop, queue) for queue in ("invoices", "failed")],
    )
    checkout.abort_transaction(SECONDS)
    audited = json.dumps([proxy.get(f"/admin/v2/audit?role=alice&result=ok&broker={one.id}") for one in brokers])
    assert [audited.count(path) for path in ("group/reset?", "connection?clientId=pump-7", "replay?subs")] == [1, 1, 1]


def test_a_record_reaches_the_partition_of_its_key_on_any_broker(proxied_cluster):
    proxy, brokers = proxied_cluster
    login = {"sasl_username": "acme/shop", "sasl_password": f"token:{token('alice')}"}
    options = client_options(brokers[0].bootstrap, security_protocol="SASL_PLAINTEXT", sasl_mechanism="PLAIN", **login)
    creator = AdminClient(options)
    result(creator.create_topics([NewTopic("t", 6)]))
    producer, places = confluent_kafka.Producer(options), {}
    for key in map(str, range(30)):
        producer.produce("t", "v", key=key, on_delivery=lambda _, sent, key=key: places.update({key: sent.partition()}))
    assert producer.flush(SECONDS) == 0

    proxy.headers, publish = bearer("alice"), "/topics/persistent/acme/shop/t/record"
    brokers[0].headers = bearer("alice")
    for key, partition in places.items():
        server = proxy if int(key) % 2 else brokers[0]
        status, answer = server.call("POST", publish, {"key": key, "value": None})
        assert status == 200 and json.loads(answer)["topic"].endswith(f"t-partition-{partition}"), answer
    brokers[0].headers = bearer("admin")
    read = f"/admin/v2/persistent/acme/shop/t-partition-{places['0']}/record?offset=0"
    assert proxy.get(read)["key"] == "0"
    proxy.headers = bearer("mallory")
    assert proxy.call("GET", read)[0] == proxy.call("POST", publish, {"value": "v"})[0] == 401


def test_topics_and_lags_are_known_after_a_restart_and_a_group_is_reset(kafka):
    server = kafka(groupInitialRebalanceDelayMs=0)
    server.create_topic("events", 2)
    produce(server.producer(), "events", [b"x"] * 5, partition=1)
    with contextlib.closing(
        server.consumer("g", group_protocol="consumer", client_id="app", enable_auto_commit=False)
    ) as member:
        member.subscribe(["events"])
        consume(member, 5)
        assert [(one["group"], one["lag"]) for one in admin(server, "kafka groups")["items"]] == [("g", 5)]
        assert [one["clientId"] for one in admin(server, "kafka readers events")["items"]] == ["app"]
        (described,) = admin(server, "kafka describe-group g")["members"]
        assert described["partitions"] == {"persistent://public/default/events": [0, 1]}
        commit(member, "events", 0, 2)
    server.stop()
    server.start()

    listed = server.get("/admin/v2/topic-list/all")["topics"]
    assert [one["name"] for one in listed] == ["persistent://public/default/events"]
    stalled = r'hulse_kafka_group_stalled_seconds\{.*group="g".*reason="noMembers"'
    until(lambda: re.search(stalled, server.get("/metrics/", raw=True)), what="the metric of the stall")
    assert server.metric("kop_server_GROUP_LAG") == 3
    for target, lag in (
        ("--to latest", 0),
        ("--to earliest", 5),
        ("--to latest -p 0", 5),
        ("--to 4", 1),
        ("--time 2020-01-01T00:00:00Z", 5),
        ("--time 2100-01-01T00:00:00Z", 0),
    ):
        admin(server, f"kafka reset-group g -t events {target}")
        assert admin(server, "kafka groups -t events")["items"][0]["lag"] == lag, target
    assert "`earliest`, `latest` or an offset" in refusal(server, "kafka reset-group g -t events")
    assert "no such Kafka group" in refusal(server, "kafka reset-group other -t events --to latest")
    assert admin(server, "kafka open-transactions")["items"] == []
    assert "--mqtt" in refusal(server, "mqtt clients")
    applied = server.get(f"{TOPICS}/events/persistence?applied=true")
    assert [applied[f"bookkeeper{name}"] for name in ("Ensemble", "WriteQuorum", "AckQuorum")] == [1, 1, 1]


def test_the_verbs_of_mqtt_and_amqp(configured, closing):
    port, listeners = listener()
    server = configured(mqttListeners=listeners, **amqp.listening())
    devices = [closing(Device(name, lasting=True, reconnect_on_failure=False).connect(port)) for name in "abc"]
    for one in devices:
        one.subscribe("plant/1")
    devices[0].publish("plant/1", "on", retain=True)
    devices[0].publish("plant/2", b"\xff", retain=True)

    def names(verb, field="clientId"):
        return [one[field] for one in admin(server, f"mqtt {verb}")["items"]]

    admin(server, "mqtt disconnect a")
    assert (names("clients"), names("sessions"), names("sessions --filter B")) == (["b", "c"], ["a", "b", "c"], ["b"])
    assert [names(f"sessions -t plant%2F{number}") for number in (1, 3)] == [["a", "b", "c"], []]
    assert names("sessions -t plant/1") == ["a", "b", "c"]
    assert admin(server, "mqtt sessions -n 2")["more"]
    assert admin(server, "mqtt get-retained public/default plant/2")["value"] == "/w=="
    assert "without wildcards" in refusal(server, "mqtt delete-retained public/default plant/#")
    for verb in ("delete-retained public/default plant/2", "delete-session a", "delete-session b"):
        admin(server, f"mqtt {verb}")
    server.kill9()
    server.start()
    until(lambda: names("sessions") == ["c"])
    assert server.get(f"{TOPICS}/plant%252F1/subscriptions") == ["mqtt.session.c"]
    assert names("retained public/default --filter plant/+", "name") == ["plant/1"]
    assert server.get("/admin/v2/topic-list/all?filter=plant/1")["count"] == 1

    channel = closing(amqp.connect(server)).channel()
    channel.queue_declare("q")
    channel.queue_bind("q", "amq.topic", "a.#")
    amqp.Inbox(channel, "q", consumer_tag="worker")
    for verb, name in (
        ("vhosts", "/"),
        ("queues", "q"),
        ("exchanges", "amq.topic"),
        ("bindings", "a.#"),
        ("consumers", "worker"),
    ):
        assert any(name in one.values() for one in admin(server, f"amqp {verb}")), verb


def test_options_open_the_usual_ports_and_the_banner_lists_them(tmp_path):
    # The ports are fixed, so the server gets a loopback address of its own.
    host = "127.52.{}.{}".format(*divmod(free_port(), 256))
    server = Server(tmp_path / "data", "--kafka", "--mqtt", "--amqp", "--rocketmq", settings={"bindAddress": host})
    server.web = f"http://{host}:{server.web_port}"
    server.start()
    try:
        banner = ""
        while "  try " not in banner:
            banner += next(server.process.stdout)
        assert f":{server.web_port}/console/\n" in banner
        for name, port in (("Kafka", 9092), ("MQTT", 1883), ("AMQP", 5672), ("RocketMQ", 9876)):
            assert re.search(rf"^  {name} .*:{port}$", banner, re.M), banner
            socket.create_connection((host, port)).close()
        assert "<title>Hulse</title>" in server.get("/", raw=True)
    finally:
        server.stop()
