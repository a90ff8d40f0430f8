"""`hulse metadata backup` and `restore`: the store is destroyed some time after its backup."""

import contextlib
import json
import shutil
import subprocess

import amqp_support as amqp
import cluster
import confluent_kafka
import mqtt_support as mqtt
import pulsar
import pytest
from bookies import Bookie
from hulse import BINARY, free_port, until
from kafka_support import client_options, consume, produce
from offloading import SETTINGS, Topic, verify
from pulsar_support import connected, read_all
from restoring import lose_store, metadata, without_metadata
from test_store_continuity import holds

pytestmark = pytest.mark.long

STRIPED = (3, 2, 2)
SMALL_LEDGERS = {"managedLedgerMaxEntriesPerLedger": 10, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
EARLIEST = pulsar.InitialPosition.Earliest


def texts(topic, numbers):
    return [f"{topic} {number}" for number in numbers]


def publish_keyed(client, topic, numbers):
    """Returns the ledgers of the messages."""
    with contextlib.closing(client.create_producer(topic)) as producer:
        return [producer.send(text.encode(), partition_key=text[-1]).ledger_id() for text in texts(topic, numbers)]


def fill(client, topic, numbers):
    """Like `publish_keyed`, but waits for the rollover after every tenth message."""
    ledgers = []
    for first in numbers[::5]:
        ledgers += publish_keyed(client, topic.name.rsplit("/")[-1], range(first, first + 5))
        if first % 10 == 5:
            until(lambda full=ledgers[-1]: full in [one["ledgerId"] for one in topic.closed()], what="the rollover")
    return ledgers


def change(server, method, path, body=None):
    status, text = server.call(method, path if path.startswith("/") else f"/admin/v2/{path}", body)
    assert status < 300, text


def add_schema(broker, topic, fields):
    definition = {"type": "record", "name": "R", "fields": [{"name": f, "type": "int", "default": 0} for f in fields]}
    change(broker, "POST", f"schemas/public/default/{topic}/schema", {"type": "AVRO", "schema": json.dumps(definition)})


def register(broker, kind):
    """Returns the id that Kafka's clients get for a schema."""
    _, text = broker.call("POST", f"/schema-registry/public/default/subjects/{kind}/versions", {"schema": f'"{kind}"'})
    return json.loads(text)["id"]


def compact(topic):
    change(topic.server, "PUT", f"{topic.path}/compaction")
    until(lambda: topic.server.get(f"{topic.path}/compaction")["status"] == "SUCCESS", what="the compaction")


def await_collection(bookies, ledger):
    until(lambda: not any(holds(one, ledger, entry) for one in bookies for entry in (0, 1)), 90, "garbage collection")


@pytest.mark.parametrize(("lost", "new"), [(cluster.etcd, cluster.zookeeper), (cluster.zookeeper, cluster.etcd)])
def test_every_confirmed_message_is_in_its_own_topic(start_cluster, tmp_path, lost, new):
    running, backup = start_cluster(bookies=3, store=lost, gcWaitTime=500, zkTimeout=30_000), tmp_path / "backup"
    (tmp_path / "cold").mkdir()
    kafka = f"127.0.0.1:{free_port()}"
    settings = SMALL_LEDGERS | {
        "managedLedgerOffloadDriver": "filesystem",
        "fileSystemURI": f"file://{tmp_path}/cold",
        "managedLedgerOffloadDeletionLagMs": 0,
        "brokerDeduplicationEnabled": "true",
        "kafkaListeners": f"PLAINTEXT://{kafka}",
        "metadataStoreSessionTimeoutMillis": 30_000,
    }
    broker, ledgers = running.broker(STRIPED, **settings), {}
    old, cold, trimmed, table = (Topic(broker, name) for name in ("old", "cold", "trimmed", "table"))
    later = ["new", "parts-partition-0", "parts-partition-1", "persistent://tenant/space/new", "again"]
    with connected(broker) as client:
        for topic in ("old", "cold", "trimmed", "table", "again"):
            client.subscribe(topic, "s").close()
            ledgers[topic] = fill(client, Topic(broker, topic), range(15))
        cold.offload()
        cold.await_offloaded()
        compact(table)
        add_schema(broker, "typed", "a")
        assert register(broker, "int") == 1

        assert "copied" in metadata("backup", "--metadata-store", running.store, backup)

        for topic in ("old", "cold", "trimmed", "table"):
            ledgers[topic] += fill(client, Topic(broker, topic), range(15, 45))
        assert len(set(ledgers["old"])) == 5
        change(broker, "PUT", "tenants/tenant", {"allowedClusters": ["test"]})
        change(broker, "PUT", "namespaces/tenant/space")
        change(broker, "PUT", "persistent/public/default/parts/partitions", 2)
        change(broker, "DELETE", "persistent/public/default/again")
        for topic in later:
            client.subscribe(topic, "s").close()
            ledgers[topic] = publish_keyed(client, topic, range(100, 125))
        client.subscribe("old", "a new one", initial_position=EARLIEST).close()
        client.subscribe("records", "s").close()
    change(broker, "POST", f"{old.path}/subscription/a%20new%20one/skip/22")
    change(broker, "POST", f"{old.path}/maxConsumers", 7)
    add_schema(broker, "typed", "ab")
    assert register(broker, "long") == 2
    add_schema(broker, "typed-later", "c")
    schemas = {
        name: broker.get(f"/admin/v2/schemas/public/default/{name}/schemas") for name in ("typed", "typed-later")
    }
    idempotent = client_options(kafka, enable_idempotence=True)
    assert produce(confluent_kafka.Producer(idempotent), "records", [b"0", b"1"]) == [0, 1]
    compact(table)
    # Its cursors are now in their nodes, which are lost.
    table.unload()
    change(broker, "POST", f"{trimmed.path}/deduplicationEnabled", False)
    change(broker, "POST", f"{trimmed.path}/subscription/s/skip/33")

    def is_trimmed():
        change(broker, "POST", f"{trimmed.path}/trim")
        return trimmed.ledgers()[0]["ledgerId"] == ledgers["trimmed"][33]

    until(is_trimmed, what="trimming")
    cold.offload()
    cold.await_offloaded()
    await_collection(running.bookies, cold.closed()[-1]["ledgerId"])

    lose_store(running, new)
    (tmp_path / "broker.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    restore = ["restore", "--conf", tmp_path / "broker.conf", "--metadata-store", running.store, backup]
    assert "--without-metadata" in metadata(*restore, "--yes", code=1)
    with without_metadata(running.bookies):
        plan = metadata(*restore)
        assert f"GONE      {trimmed.name}" in plan and "0 untraced, 0 lost\nnothing was changed" in plan, plan
        # The former directory is not among the allowed ones, which does not mean that its ledgers were trimmed.
        (tmp_path / "other").mkdir()
        moved = metadata(*restore, "--set", f"fileSystemURI=file://{tmp_path}/other")
        assert "UNCHECKED 1 offloaded ledgers are kept" in moved and "UNCHECKED" not in plan, moved
        assert f"ledgers from {ledgers['cold'][0]} to" not in moved, moved
        (tmp_path / "cold").rename(tmp_path / "unmounted")
        (tmp_path / "cold").mkdir()
        assert "UNCHECKED 1 offloaded ledgers are kept" in metadata(*restore)
        assert f"ledgers from {ledgers['cold'][0]} to" in metadata(*restore, "--trust-empty-storage")
        (tmp_path / "unmounted").rename(tmp_path / "cold")
        metadata(*restore, "--yes")
        assert "not empty" in metadata(*restore, "--yes", code=1)
    for bookie in running.bookies:
        bookie.start()
    broker = running.broker(STRIPED, **settings)

    with connected(broker) as client:
        [fresh] = publish_keyed(client, "fresh", [0])
        assert fresh > max(max(ids) for ids in ledgers.values())
        assert fresh >> 32 == 2, "effectively-once functions rely on this counter"
        change(broker, "DELETE", "persistent/public/default/fresh")
        await_collection(running.bookies, fresh)
        # A producer with the name of one from before the restore would lose its messages to deduplication.
        for topic in ("cold", "old"):
            publish_keyed(client, topic, range(45, 50))
            assert read_all(client, topic) == texts(topic, range(50))
        for topic in later:
            assert read_all(client, topic) == texts(topic, range(100, 125))
        assert read_all(client, "table", is_read_compacted=True) == texts("table", range(35, 45))
        for topic, subscription, first in [("old", "s", 0), ("old", "a new one", 22), ("trimmed", "s", 33)]:
            assert client.subscribe(topic, subscription).receive(30_000).data().decode() == f"{topic} {first}"
    assert broker.get("/admin/v2/persistent/public/default/parts/partitions")["partitions"] == 2
    assert broker.get(f"{old.path}/maxConsumers") == 7
    assert {name: broker.get(f"/admin/v2/schemas/public/default/{name}/schemas") for name in schemas} == schemas
    assert produce(confluent_kafka.Producer(idempotent), "records", [b"2"]) == [2]
    with contextlib.closing(confluent_kafka.Consumer(client_options(kafka, group_id="g"))) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("records", 0, 0)])
        assert [record.value() for record in consume(consumer, 3)] == [b"0", b"1", b"2"]
    assert (register(broker, "int"), register(broker, "string")) == (1, 100_002)
    code, report = verify(broker)
    assert code == 0, report


def test_bookies_that_failed_and_joined_after_the_backup(start_cluster, tmp_path):
    running, backup = start_cluster(bookies=3, gcWaitTime=500, zkTimeout=30_000), tmp_path / "backup"
    broker = running.broker(STRIPED, metadataStoreSessionTimeoutMillis=30_000, **SMALL_LEDGERS)
    failed, topic = running.bookies[0], Topic(broker, "t")
    with connected(broker) as client:
        client.subscribe("t", "s").close()
        fill(client, topic, range(15))
        metadata("backup", "--metadata-store", running.store, backup)
        joined = Bookie(tmp_path / "joined", running.uri, zkTimeout=30_000)
        running.bookies.append(joined.start())
        broker.announce(failed.id)
        failed.stop()
        # The restore learns of the joined bookie only from the label in the first entry of a later ledger.
        assert len(set(fill(client, topic, range(15, 35)))) == 3
    with contextlib.closing(joined.connect()) as connection:
        assert connection.add(9999, 0, b"an entry without a label") == 0

    lose_store(running, cluster.etcd)
    restore = ["restore", "--metadata-store", running.store, backup, "--yes"]
    with without_metadata(running.bookies[1:]):
        assert f"--without-bookie {failed.id}" in metadata(*restore, code=1)
        plan = metadata(*restore, "--without-bookie", failed.id)
        assert "UNTRACED  ledger 9999" in plan and "1 untraced, 1 lost" in plan, plan
    advice = joined.refused().split("`hulse shell ")[1].split("`")[0].split()
    shell = [BINARY, "shell", "--set", f"metadataServiceUri=metadata-store:{running.store}"]
    for arguments in (advice, ["ledgermetadata", "-ledgerid", "9999"]):
        subprocess.run([*shell, *arguments], check=True, timeout=60)
    for bookie in running.bookies[1:]:
        bookie.start()
    broker = running.broker(STRIPED, metadataStoreSessionTimeoutMillis=30_000)
    broker.announce(failed.id)
    with connected(broker) as client:
        assert read_all(client, "t") == texts("t", range(35))


def test_a_restore_beside_the_running_cluster_is_refused(start_cluster, tmp_path):
    running, backup = start_cluster(zkTimeout=30_000), tmp_path / "backup"
    broker, [bookie] = running.broker(metadataStoreSessionTimeoutMillis=30_000), running.bookies
    with connected(broker) as client, contextlib.ExitStack() as cleanup:
        client.subscribe("t", "s").close()
        [ledger] = publish_keyed(client, "t", [0])
        metadata("backup", "--metadata-store", running.store, backup)
        spare = cluster.etcd(tmp_path / "spare")
        cleanup.callback(spare.stop)
        restore = ["restore", "--metadata-store", spare.store, backup]
        assert "nothing was changed: add --yes" in metadata(*restore)
        for options in [], ["--without-bookie", bookie.id]:
            assert f"bookie {bookie.id} still serves a cluster" in metadata(*restore, "--yes", *options, code=1)
        assert publish_keyed(client, "t", [1]) == [ledger]

        # A bookie that is down during the restore may return to the original.
        broker.stop()
        bookie.stop()
        metadata(*restore, "--yes", "--without-bookie", bookie.id)
        bookie.start()
        copy = cluster.Broker(tmp_path / "copy", spare.store)
        cleanup.callback(copy.kill9)
        copy.start(wait=False)

        def refuses_the_bookie():
            with contextlib.suppress(OSError):
                copy.call("GET", "/admin/v2/persistent/public/default/t/examinemessage?initialPosition=earliest")
            return "handshake failed" in copy.log_text()

        until(refuses_the_bookie, 60, "the copy to refuse the original's bookie")
        assert copy.get("/admin/v2/hulse/copy")["reason"] == "its metadata was restored from a backup"


def test_a_missed_replica_is_repaired_and_a_deleted_one_is_not_asked_for(start_cluster, tmp_path):
    running, backup = start_cluster(bookies=3, zkTimeout=30_000), tmp_path / "backup"
    broker, quick = running.broker((3, 3, 2), metadataStoreSessionTimeoutMillis=30_000), running.bookies[0]
    broker.announce(quick.id)
    metadata("backup", "--metadata-store", running.store, backup)
    with connected(broker) as client:
        client.subscribe("missed", "s").close()
        # A producer gives the topic its ledger, which needs all three bookies.
        client.create_producer("missed").close()
        [deleted] = publish_keyed(client, "deleted", [0])
        until(lambda: holds(quick, deleted))
        quick.stop()
        [missed] = publish_keyed(client, "missed", [0])
    change(broker, "DELETE", "persistent/public/default/deleted")
    broker.stop()
    quick.settings["gcWaitTime"] = 500
    await_collection([quick.start()], deleted)
    assert not holds(quick, missed)
    lose_store(running, cluster.etcd)
    with without_metadata(running.bookies):
        metadata("restore", "--metadata-store", running.store, backup, "--yes")
    for bookie in running.bookies:
        bookie.start()
    broker = running.broker((3, 3, 2), metadataStoreSessionTimeoutMillis=30_000)
    repair = [BINARY, "verify", "--admin-url", broker.web, "--replicas", "--repair", "--yes", "public/default"]
    subprocess.run(repair, check=True, timeout=300)
    assert holds(quick, missed)
    with connected(broker) as client:
        assert read_all(client, "deleted") == texts("deleted", [0])


def test_a_queue_that_is_declared_again_has_its_recovered_messages(start_cluster, tmp_path):
    running, backup = start_cluster(zkTimeout=30_000), tmp_path / "backup"

    @contextlib.contextmanager
    def declared():
        broker = running.broker(metadataStoreSessionTimeoutMillis=30_000, **amqp.listening())
        with contextlib.closing(amqp.connect(broker)) as connection:
            channel = amqp.confirming(connection)
            channel.queue_declare("q", durable=True)
            yield channel

    metadata("backup", "--metadata-store", running.store, backup)
    with declared() as channel:
        amqp.publish(channel, "q", b"confirmed")
    lose_store(running, cluster.etcd)
    with without_metadata(running.bookies):
        metadata("restore", "--metadata-store", running.store, backup, "--yes")
    running.bookies[0].start()
    with declared() as channel:
        assert channel.basic_get("q")[2] == b"confirmed"


def test_the_offsets_of_groups_are_recovered_also_for_new_topics(start_cluster, tmp_path):
    running, backup, kafka = start_cluster(zkTimeout=30_000), tmp_path / "backup", f"127.0.0.1:{free_port()}"
    settings = {"kafkaListeners": f"PLAINTEXT://{kafka}", "metadataStoreSessionTimeoutMillis": 30_000}
    broker, topics = running.broker(**settings), ["old", "again", "new"]

    def member():
        return contextlib.closing(confluent_kafka.Consumer(client_options(kafka, group_id="g")))

    def commit(topic, offset):
        produce(confluent_kafka.Producer(client_options(kafka)), topic, [b"0", b"1", b"2"])
        with member() as consumer:
            consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, offset)], asynchronous=False)

    def committed():
        with member() as consumer:
            asked = [confluent_kafka.TopicPartition(topic, 0) for topic in topics]
            return [one.offset for one in consumer.committed(asked, 60)]

    commit("old", 1)
    commit("again", 3)
    # Nothing tells this topic from one whose later records have all expired.
    change(broker, "PUT", "persistent/public/default/empty")
    with member() as consumer:
        assert consumer.get_watermark_offsets(confluent_kafka.TopicPartition("empty", 0), 60) == (0, 0)
    until(lambda: "read-by-offset" in broker.get("/admin/v2/persistent/public/default/empty/internal-info", True))
    metadata("backup", "--metadata-store", running.store, backup)
    change(broker, "DELETE", "persistent/public/default/again/partitions?force=true")
    for topic in topics:
        commit(topic, 2)
    lose_store(running, cluster.etcd)
    with without_metadata(running.bookies):
        metadata("restore", "--metadata-store", running.store, backup, "--yes")
    running.bookies[0].start()
    broker = running.broker(**settings)
    assert committed() == [2, 2, 2]
    (offset,) = produce(confluent_kafka.Producer(client_options(kafka)), "empty", [b"0"])
    with member() as consumer:
        assert consumer.get_watermark_offsets(confluent_kafka.TopicPartition("empty", 0), 60) == (0, offset + 1)
        consumer.assign([confluent_kafka.TopicPartition("empty", 0, 20)])
        assert consume(consumer, 1)[0].offset() == offset > 2**40
    assert broker.get("/admin/v2/persistent/public/default/new/properties")["hulse.restored-1"] == "true"
    change(broker, "DELETE", "persistent/public/default/new/partitions?force=true")
    produce(confluent_kafka.Producer(client_options(kafka)), "new", [b"0"])
    assert committed() == [2, 2, confluent_kafka.OFFSET_INVALID]


def test_offsets_skip_ahead_after_the_recovered_records_if_a_bookie_is_left_out(start_cluster, tmp_path):
    running, backup, kafka = start_cluster(bookies=2, zkTimeout=30_000), tmp_path / "backup", f"127.0.0.1:{free_port()}"
    settings = {"kafkaListeners": f"PLAINTEXT://{kafka}", "metadataStoreSessionTimeoutMillis": 30_000}
    kept, absent = running.bookies
    absent.stop()
    broker = running.broker(**settings)

    def send():
        return produce(confluent_kafka.Producer(client_options(kafka)), "t", [b""])[0]

    assert send() == 0
    until(lambda: "log-configs" in broker.get("/admin/v2/persistent/public/default/t-partition-0/internal-info", True))
    metadata("backup", "--metadata-store", running.store, backup)
    assert send() == 1
    lose_store(running, cluster.etcd)
    with without_metadata([kept]):
        metadata("restore", "--metadata-store", running.store, backup, "--yes", "--without-bookie", absent.id)
    kept.start()
    running.broker(**settings)
    with contextlib.closing(confluent_kafka.Consumer(client_options(kafka, group_id="g"))) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("t", 0, 0)])
        assert [one.offset() for one in consume(consumer, 2)] == [0, 1]
        assert send() == consume(consumer, 1)[0].offset() > 2**40


def test_mqtt_sessions_get_their_backlog_under_rules_that_are_newer_than_the_backup(start_cluster, tmp_path):
    running, (port, address) = start_cluster(zkTimeout=30_000), mqtt.listener()
    settings = {"mqttListeners": address, "mqttSessionLogPartitions": 2, "metadataStoreSessionTimeoutMillis": 30_000}
    broker = running.broker(**settings)
    with contextlib.closing(mqtt.Wire(port).resume("d")) as device:
        assert device.subscribe("d/1") == 1
    metadata("backup", "--metadata-store", running.store, tmp_path / "backup")
    with contextlib.closing(mqtt.Wire(port).connect("")) as publisher:
        for target in "first", "second":
            mqtt.change_rule(broker, "d/#", target)
            publisher.send(mqtt.publish_packet("d/1", target.encode(), 1))
            publisher.expect(mqtt.PUBACK)
    lose_store(running, cluster.etcd)
    with without_metadata(running.bookies):
        metadata("restore", "--metadata-store", running.store, tmp_path / "backup", "--yes")
    running.bookies[0].start()
    broker = running.broker(**settings)
    with contextlib.closing(mqtt.Wire(port).resume("d")) as device:
        assert [device.delivery().payload for _ in range(2)] == [b"first", b"second"]
    until(lambda: [rule["topic"] for rule in broker.get("/admin/v2/mqtt/rules")["rules"]] == ["second"])


def test_a_list_of_ledgers_that_outgrows_one_node(start_cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("ETCD_MAX_REQUEST_BYTES", "15728")
    running, backup = start_cluster(zkTimeout=30_000), tmp_path / "backup"
    settings = (
        SETTINGS | SMALL_LEDGERS | {"managedLedgerMaxEntriesPerLedger": 1, "metadataStoreSessionTimeoutMillis": 30_000}
    )
    # Offloaded ledgers take more space in the list.
    (tmp_path / "cold").mkdir()
    settings |= {
        "managedLedgerOffloadDriver": "filesystem",
        "fileSystemURI": f"file://{tmp_path}/cold",
        "managedLedgerOffloadAutoTriggerSizeThresholdBytes": 0,
    }
    topic, count = Topic(running.broker(**settings), "t"), 0
    while "is now paged" not in topic.server.log_text():
        topic.publish(range(count, count := count + 2), 20, window=1)
        topic.await_offloaded()
    # The list changes while it is copied.
    with subprocess.Popen([BINARY, "metadata", "backup", "--metadata-store", running.store, backup]) as copying:
        while copying.poll() is None:
            topic.publish(range(count, count := count + 20), 20, window=1)
    lose_store(running, cluster.etcd)
    with without_metadata(running.bookies):
        sets = [f"--set={key}={value}" for key, value in settings.items()]
        assert "0 gone, 0 untraced, 0 lost" in metadata(
            "restore", *sets, "--metadata-store", running.store, backup, "--yes"
        )
    running.bookies[0].start()
    broker = running.broker(**settings)
    change(broker, "POST", "hulse/copy/promote")
    Topic(broker, "t").check(range(count), 20)


def test_the_embedded_store_is_copied_to_etcd_and_back(server, tmp_path):
    with connected(server) as client:
        client.subscribe("t", "s").close()
        publish_keyed(client, "t", range(5))
    server.kill9()
    first, second = tmp_path / "first", tmp_path / "second"
    metadata("backup", "--data-dir", server.folder, first)
    assert first.stat().st_mode & 0o077 == 0
    assert "exists already" in metadata("backup", "--data-dir", server.folder, first, code=1)
    etcd = cluster.etcd(tmp_path / "etcd")
    try:
        assert "holds no cluster" in metadata("backup", "--metadata-store", etcd.store, second, code=1)
        # This is what an interrupted restore leaves.
        for key in ("/hulse-restoring", "/schemas"):
            put = ["etcdctl", f"--endpoints=127.0.0.1:{etcd.port}", "put", key, "leftover"]
            subprocess.run(put, check=True, capture_output=True, timeout=60)
        metadata("restore", "--metadata-store", etcd.store, first, "--yes")
        metadata("backup", "--metadata-store", etcd.store, second)
        assert b"leftover" not in second.read_bytes()
    finally:
        etcd.stop()
    shutil.rmtree(f"{server.folder}/metadata")
    first.write_bytes(first.read_bytes()[:-1])
    assert "truncated or corrupt" in metadata("restore", "--data-dir", server.folder, first, code=1)
    metadata("restore", "--data-dir", server.folder, second, "--yes")
    with connected(server.start()) as client:
        publish_keyed(client, "t", range(5, 10))
        assert read_all(client, "t") == texts("t", range(10))
