"""Deleting a topic, a namespace or a tenant deletes what every feature keeps about it."""

import base64
import contextlib
import datetime
import json
import shutil
import subprocess
import time

import amqp_support as amqp
import confluent_kafka
import offloading
import pulsar
import pytest
import rocketmq_support as rocketmq
from functions_support import PYTHON, Functions
from geo import ask, connected
from hulse import free_port, until
from kafka_support import client_options
from languages import missing
from mqtt_support import DISCONNECT, Device, Will, Wire, listener

FORCE = {"forceDeleteTenantAllowed": "true", "forceDeleteNamespaceAllowed": "true"}
TOPICS, REST = "persistent://doomed/ns", "/admin/v2/persistent/doomed/ns"
TENANT = "/admin/v2/tenants/doomed"
LOGS = ["public/__mqtt/__system_log_sessions-partition-0", "public/__kafka/__consumer_offsets-partition-0"]


def create_tenant(server):
    ask(server, "PUT", TENANT, {"allowedClusters": server.get("/admin/v2/clusters")})
    ask(server, "PUT", "/admin/v2/namespaces/doomed/ns")


def replace_tenant(server):
    ask(server, "DELETE", TENANT + "?force=true")
    create_tenant(server)


def retain(port, *names):
    with contextlib.closing(Device()) as device:
        device.connect(port)
        assert [device.publish(f"{TOPICS}/{name}", name, retain=True) for name in names] == [0] * len(names)


def retained(port):
    """Retained messages come in the order of their names, so a new one marks the end."""
    retain(port, "zz")
    with contextlib.closing(Device()) as device:
        device.connect(port).subscribe(f"{TOPICS}/#")
        return list(iter(lambda: device.payloads(1)[0], "zz"))


@pytest.fixture
def store(start_cluster):
    if not shutil.which("etcdctl"):
        missing("etcdctl")
    return start_cluster()


def etcdctl(store, *arguments):
    command = ["etcdctl", f"--endpoints=127.0.0.1:{store.server.port}", "--command-timeout=60s", "-w", "json"]
    return json.loads(subprocess.run([*command, *arguments], capture_output=True, check=True).stdout)


def nodes(store):
    pairs = etcdctl(store, "get", "--prefix", "/")["kvs"]
    return {base64.b64decode(one["key"]).decode(): base64.b64decode(one.get("value", "")) for one in pairs}


def everything(store, client, objects):
    """The nodes, ledgers, records of system logs and objects, without those that brokers have for themselves."""
    found = {str(path) for path in objects.rglob("*") if path.is_file() and not path.name.startswith("hulse-")}
    for path, value in nodes(store).items():
        is_own = path.startswith(("/loadbalance/", "/hulse/store-generations-1/")) or any(
            name in path + str(value) for name in ("public/", "pulsar/127")
        )
        if "doomed" in path or (value and not is_own):
            found.add(path)
    for log in LOGS:
        reader, records = client.create_reader(log, pulsar.MessageId.earliest, is_read_compacted=True), {}
        while reader.has_message_available():
            message = reader.read_next(30_000)
            records[message.partition_key()] = message.data()
        reader.close()
        found |= {f"{log} {key}" for key, value in records.items() if value}
    return found


def kafka_offset(broker, topic, commit=None):
    address = broker.settings["kafkaListeners"].removeprefix("PLAINTEXT://")
    with contextlib.closing(confluent_kafka.Consumer(client_options(address, group_id="g"))) as consumer:
        if commit:
            consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, commit)], asynchronous=False)
        return consumer.committed([confluent_kafka.TopicPartition(topic, 0)], timeout=60)[0].offset


def use_every_feature(broker, client, mqtt):
    ask(broker, "PUT", f"{REST}/parts/partitions", 2)
    ask(broker, "POST", f"{REST}/absent/schema".replace("persistent", "schemas"), {"type": "STRING", "schema": ""})
    schema = pulsar.schema.StringSchema()
    consumer = client.subscribe(f"{TOPICS}/plain", "s", pulsar.ConsumerType.Shared, schema=schema)
    producer = client.create_producer(f"{TOPICS}/plain", schema=schema)
    for number in range(30):
        producer.send("later", partition_key=str(number), deliver_after=datetime.timedelta(hours=1))
    producer.send("now")
    consumer.acknowledge(consumer.receive(30_000))
    producer.close()
    consumer.close()
    ask(broker, "POST", f"{REST}/plain/deduplicationEnabled", True)
    ask(broker, "PUT", f"{REST}/plain/compaction")
    until(lambda: broker.get(f"{REST}/plain/compaction")["status"] == "SUCCESS", what="the compaction")
    cold = offloading.Topic(broker, "plain", "doomed/ns")
    cold.unload()
    cold.offload()
    cold.await_offloaded()
    for name in ("plain", "parts"):
        assert kafka_offset(broker, f"doomed/ns/{name}", commit=1) == 1
    with amqp.connect(broker, virtual_host="ns") as connection:
        channel = connection.channel()
        channel.exchange_declare("x", durable=True)
        channel.queue_declare("q", durable=True)
        channel.queue_bind("q", "x")
    with contextlib.closing(Wire(mqtt)) as wire:
        wire.resume("device", will=Will(f"{TOPICS}/will", delay_s=3000)).subscribe(f"{TOPICS}/state", 2)
        retain(mqtt, "state")


@pytest.mark.long
def test_a_deleted_tenant_leaves_nothing_although_the_owner_of_its_state_is_down(store, tmp_path):
    (mqtt, address), objects = listener(), tmp_path / "objects"
    objects.mkdir()
    common = (
        FORCE | offloading.SETTINGS | {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": objects.as_uri()}
    )
    owner = store.broker(
        **common,
        **amqp.listening(),
        amqpTenant="doomed",
        mqttListeners=address,
        mqttSessionLogPartitions=1,
        kafkaListeners=f"PLAINTEXT://127.0.0.1:{free_port()}",
        offsetsTopicNumPartitions=1,
        delayedDeliveryMinIndexCountPerBucket=10,
    )
    ask(owner, "PUT", "/admin/v2/persistent/public/default/kept")
    kafka_offset(owner, "kept", commit=5)
    with connected(owner) as client, contextlib.closing(Device()) as device:
        device.connect(mqtt).publish("kept", "x", retain=True)
        before = everything(store, client, objects)
        create_tenant(owner)
        use_every_feature(owner, client, mqtt)
        added = everything(store, client, objects) - before
    for kind in (*LOGS, str(objects), "/ledgers/", "/amqp/", "/kafka/topics/", "/schemas/"):
        assert any(one.startswith(kind) for one in added), kind
    owner.stop()

    without_listeners = store.broker(**common)
    ask(without_listeners, "DELETE", TENANT + "?force=true")
    without_listeners.stop()

    assert kafka_offset(owner.start(), "kept") == 5
    with connected(owner) as client:
        with contextlib.suppress(AssertionError):
            until(lambda: time.sleep(0.3) or everything(store, client, objects) == before)
        assert sorted(everything(store, client, objects) ^ before) == []


@pytest.mark.long
def test_a_new_topic_inherits_nothing(store):
    mqtt, address = listener()
    kafka = f"PLAINTEXT://127.0.0.1:{free_port()}"
    broker = store.broker(**amqp.listening(), amqpTenant="doomed", mqttListeners=address, kafkaListeners=kafka)
    create_tenant(broker)
    retain(mqtt, "a", "b")
    kafka_offset(broker, "doomed/ns/a", commit=1)
    with amqp.connect(broker, virtual_host="ns") as connection:
        connection.channel().queue_declare("a", durable=True)
    ask(broker, "DELETE", f"{REST}/a?force=true")
    ask(broker, "PUT", f"{REST}/a")
    queues = [path for path in nodes(store) if "/q-" in path]
    assert (retained(mqtt), kafka_offset(broker, "doomed/ns/a"), queues) == (["b"], confluent_kafka.OFFSET_INVALID, [])


def test_the_ledgers_of_an_interrupted_deletion_go_only_if_their_topic_has(store):
    broker, ledgers = store.broker(), {}
    for name in ("gone", "kept"):
        with contextlib.closing(pulsar.Client(broker.url)) as client:
            ledgers[name] = client.create_producer(name).send(b"x").ledger_id()
    broker.stop()
    # Records are read in the order of their names.
    for number, name in enumerate(("kept", "gone")):
        stored = f"public/default/persistent/{name}"
        created_ms = int(nodes(store)[f"/managed-ledgers/{stored}"].split(b"hulse.created-ms")[1][2:15])
        record = {"managedLedger": stored, "createdMs": created_ms, "ledgers": [ledgers[name]]}
        etcdctl(store, "put", f"/hulse/ledger-deletions-1/{number}", json.dumps(record))
    etcdctl(store, "del", "/managed-ledgers/public/default/persistent/gone")
    broker.start()
    until(lambda: "/hulse/ledger-deletions-1/1" not in nodes(store), what="the end of the deletion")
    left = b"".join(value for path, value in nodes(store).items() if path.startswith("/ledgers/"))
    assert [name for name in ledgers if f"persistent/{name}".encode() in left] == ["kept"]


@pytest.mark.long
def test_orphaned_cursor_ledgers_go_with_their_namespace(store):
    broker, names = store.broker(**FORCE), ["foreign", "kept", "gone"]

    def with_cursor_ledger():
        ledgers = [value for path, value in nodes(store).items() if path.startswith("/ledgers/")]
        ledgers = b"".join(value for value in ledgers if b"pulsar/cursor" in value)
        return [name for name in names if f"public/{name}/persistent/t".encode() in ledgers]

    for name in names:
        ask(broker, "PUT", f"/admin/v2/namespaces/public/{name}")
        ask(broker, "PUT", subscription := f"/admin/v2/persistent/public/{name}/t/subscription/s")
        ask(broker, "POST", f"/topics/persistent/public/{name}/t", {"messages": [{"payload": "m"}]})
        ask(broker, "POST", f"{subscription}/skip_all")
        if name != "kept":
            broker.kill9()
            # As after a kill during the replacement of a cursor ledger, no node names it.
            etcdctl(store, "del", f"/managed-ledgers/public/{name}/persistent/t/s")
            # The first ledger then has the label of another cluster.
            etcdctl(store, "put", "/hulse/label-key-1", "another secret")
            broker.start()
    assert with_cursor_ledger() == names
    for name in ("foreign", "gone"):
        ask(broker, "DELETE", f"/admin/v2/namespaces/public/{name}?force=true")
    until(lambda: with_cursor_ledger() == ["foreign", "kept"], what="the deletion of the orphan")


def test_a_new_tenant_gets_no_retained_message_and_no_subscriber(configured):
    mqtt, address = listener()
    server = configured(mqttListeners=address, **FORCE)
    create_tenant(server)
    with contextlib.closing(Wire(mqtt)) as wire:
        wire.resume("device", will=Will(f"{TOPICS}/will", retain=True)).subscribe(f"{TOPICS}/quiet/#")
        retain(mqtt, "secret")
        replace_tenant(server)
        assert retained(mqtt) == []
        assert wire.expect(DISCONNECT)[0] == 0x98
    with contextlib.closing(Wire(mqtt)) as wire:
        assert not wire.resume("device").was_present
    assert retained(mqtt) == []


def test_a_new_tenant_gets_no_held_message(configured):
    port, topic = free_port(), "doomed|ns%t"
    server = configured(rocketmqListeners=f"rocketmq://127.0.0.1:{port}", transactionTimeOut=3_600_000, **FORCE)
    create_tenant(server)
    with contextlib.closing(rocketmq.Client(port)) as client:
        old = client.prepare(topic, b"old")
    replace_tenant(server)
    ask(server, "PUT", f"{REST}/t/partitions", 1)
    with contextlib.closing(rocketmq.Client(port)) as client:
        for transaction in (old, client.prepare(topic, b"new")):
            client.end(transaction, rocketmq.COMMIT)
        assert [message.body for message in client.receive(topic, 1)] == [b"new"]


def test_a_new_tenant_gets_no_function(configured, tmp_path):
    server = configured(**PYTHON, **FORCE)
    create_tenant(server)
    functions, path = Functions(server, tmp_path), "/admin/v3/functions/doomed/ns"
    functions.run(*functions.up("--tenant", "doomed", "--namespace", "ns"))
    until(lambda: server.get(f"{path}/up/status")["numRunning"], 90, "the instance")
    replace_tenant(server)
    assert server.get(path) == []
    assert server.get("/admin/v2/persistent/public/default/in/subscriptions") == []


def test_a_non_persistent_topic_leaves_the_schema_of_the_persistent_one(configured):
    server, schema = configured(), "/admin/v2/schemas/public/default/t/schema"
    for domain in ("non-persistent", "persistent"):
        ask(server, "PUT", f"/admin/v2/{domain}/public/default/t")
    ask(server, "POST", schema, {"type": "STRING", "schema": ""})
    for domain, status in (("non-persistent", 200), ("persistent", 404)):
        ask(server, "DELETE", f"/admin/v2/{domain}/public/default/t")
        assert server.call("GET", schema)[0] == status


def test_a_late_notice_spares_a_newer_retained_message(store):
    mqtt, address = listener()
    create_tenant(store.broker(mqttListeners=address))
    retain(mqtt, "a")
    [reader] = [path for path in nodes(store) if path.startswith("/hulse/deletions-1/topics/")]
    etcdctl(store, "put", notice := f"{reader}/persistent%3A%2F%2Fdoomed%2Fns%2Fa", "1")
    until(lambda: notice not in nodes(store), what="the confirmation")
    assert retained(mqtt) == ["a"]
