"""Tiered storage with the real server and an imitation of S3."""

import itertools
import json
import shutil
import struct
import subprocess
import time

import languages
import object_stores
import pulsar
import pytest
import wire
from harness import threads_named
from hulse import until
from object_stores import SECRET
from offloading import NAMESPACE, SETTINGS, Topic, command, payload, send, verify
from pulsar_support import quiet_client
from test_golden_directories import unpack
from wire import field

AT_ONCE = {"managedLedgerOffloadAutoTriggerSizeThresholdBytes": 0}
BUCKETS = itertools.count()
NEW_TXN, ADD_PARTITION_TO_TXN, END_TXN = 50, 52, 56


@pytest.fixture(scope="module")
def moto(tmp_path_factory):
    if not object_stores.Moto.PYTHON:
        languages.missing("moto")
    store = object_stores.Moto(tmp_path_factory.mktemp("moto"))
    yield store
    store.stop()


@pytest.fixture
def bucket(moto):
    return moto.bucket(f"bucket-{next(BUCKETS)}")


@pytest.fixture
def gate(moto):
    running = object_stores.Gate(moto.port)
    yield running
    running.stop()


def directory(folder):
    folder.mkdir()
    return {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{folder}"}


def entries_as_pulsar_reads_them(index, data):
    """A second reader of the format, which knows nothing of Hulse's checksums."""
    magic, index_bytes, data_bytes, header_bytes, blocks, metadata_bytes = struct.unpack_from(">IIQQII", index)
    assert (magic, index_bytes, data_bytes, header_bytes) == (0xDE47DE47, len(index), len(data), 128)
    entries = []
    for number, (first, part, offset) in enumerate(struct.iter_unpack(">QIQ", index[32 + metadata_bytes :])):
        magic, header_bytes, block_bytes, first_entry = struct.unpack_from(">IQQQ", data, offset)
        assert (magic, header_bytes, first_entry, first, part) == (
            0xFBDBABCB,
            128,
            len(entries),
            len(entries),
            number + 1,
        )
        at = offset + 128
        while at < offset + block_bytes:
            size, entry = struct.unpack_from(">iQ", data, at)
            assert entry == len(entries)
            entries.append(data[at + 12 : at + 12 + size])
            at += 12 + size
    assert number + 1 == blocks and wire.fields(index[32 : 32 + metadata_bytes])[4] == len(entries) - 1
    return entries


@pytest.mark.long
def test_ledgers_move_to_s3_are_read_back_and_are_deleted_with_their_topic(configured, bucket):
    server = configured(**SETTINGS, **bucket.settings())
    topic, size = Topic(server, "t"), 300_000
    topic.fill(range(50), size)
    assert topic.status()["status"] == "NOT_RUN"
    assert command(server, "admin", "topics", "offload", "-s", "0", topic.name)[0] == 0
    code, text = command(server, "admin", "topics", "offload-status", "-w", topic.name)
    assert code == 0 and "success" in text, text
    topic.await_offloaded()

    stats = server.get(topic.path + "/internalStats")
    assert [ledger["offloaded"] for ledger in stats["ledgers"]] == [True, True, False]
    assert topic.status()["firstUnoffloadedMessage"]["ledgerId"] == stats["ledgers"][2]["ledgerId"]
    assert server.get(topic.path + "/stats")["offloadedStorageSize"] > 40 * size
    [name] = [name for name in bucket.names() if name.endswith(f"-ledger-{stats['ledgers'][0]['ledgerId']}")]
    entries = entries_as_pulsar_reads_them(bucket.get(name + "-index"), bucket.get(name))
    assert len(entries) == 20 and all(entry.endswith(payload(number, size)) for number, entry in enumerate(entries))

    server.kill9()
    server.start()
    topic.check(range(50), size)
    assert server.metric("brk_ledgeroffloader_read_bytes_total") > 40 * size
    series = [line for line in server.get("/metrics/", raw=True).splitlines() if f'"{topic.name}"' in line]
    assert sum(float(line.split()[-1]) for line in series if "pulsar_storage_offloaded_size" in line) > 40 * size
    code, report = verify(server)
    assert code == 0 and report["objectBytes"] > 40 * size > report["bookieBytes"], report
    scan = server.get(NAMESPACE + "/scanOffloadedLedgers")
    assert scan["total"] >= 2 and scan["errors"] == 0

    assert server.call("DELETE", topic.path + "?force=true")[0] == 204
    until(lambda: bucket.names() == [], what="the objects to be deleted")
    assert SECRET not in server.log_text() + server.get("/admin/v2/brokers/configuration/runtime", raw=True)


def test_seeking_compaction_and_delayed_messages_work_on_offloaded_ledgers(configured, tmp_path):
    small = {"managedLedgerMaxEntriesPerLedger": 20, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
    server = configured(**SETTINGS, **AT_ONCE, **small, **directory(tmp_path / "cold"))
    topic, client = Topic(server, "t"), quiet_client(server)
    producer = client.create_producer(topic.name, batching_enabled=False)
    for number in range(70):
        if number == 30:
            time.sleep(0.01)
            moment = int(time.time() * 1000)
            time.sleep(0.01)
        later = {"deliver_at": int(time.time() * 1000) + 3_600_000} if number % 10 == 5 else {}
        producer.send(b"%d" % number, partition_key=str(number % 7), **later)
    producer.close()
    topic.unload()
    topic.await_offloaded()
    topic.unload()

    def subscribe(name, **options):
        return client.subscribe(topic.name, name, initial_position=pulsar.InitialPosition.Earliest, **options)

    def receive(consumer, count):
        return [int(consumer.receive(30_000).data()) for _ in range(count)]

    shared = subscribe("shared", consumer_type=pulsar.ConsumerType.Shared)
    assert receive(shared, 63) == [number for number in range(70) if number % 10 != 5]
    assert server.get(topic.path + "/stats")["subscriptions"]["shared"]["msgDelayed"] == 7
    seeker = subscribe("seeker")
    seeker.seek(moment)
    assert receive(seeker, 40) == list(range(30, 70))
    assert server.get(topic.path + "/subscription/shared/position/1", raw=True) == "0"
    assert server.call("PUT", topic.path + "/compaction")[0] == 204
    until(lambda: server.get(topic.path + "/compaction")["status"] == "SUCCESS")
    assert receive(subscribe("compacted", is_read_compacted=True), 7) == list(range(63, 70))
    client.close()


def test_transactions_are_recovered_from_offloaded_ledgers(configured, tmp_path):
    server = configured(**SETTINGS, **AT_ONCE, **directory(tmp_path / "cold"), transactionCoordinatorEnabled="true")
    topic = Topic(server, "t")
    producer = topic.producer()
    assert server.get("/lookup/v2/topic/persistent/pulsar/system/transaction_coordinator_assign-partition-0")

    def ask(kind, body):
        producer.command(kind, field(1, 1) + body)
        answered, answer, _ = producer.read()
        assert answered == kind + 1 and 4 not in answer, answer
        return answer

    producer.command(62, field(1, 1) + field(2, 0))
    assert producer.read()[0] == 63
    for first in range(0, 60, 15):
        begun = ask(NEW_TXN, field(2, 3_600_000) + field(3, 0))
        least, most = begun.get(2, 0), begun.get(3, 0)
        ask(ADD_PARTITION_TO_TXN, field(2, least) + field(3, most) + field(4, topic.name))
        for number in range(first, first + 15):
            send(
                producer,
                payload(number, 100),
                number,
                field(22, least) + field(23, most),
                field(4, least) + field(5, most),
            )
            assert producer.read()[0] == wire.SEND_RECEIPT
        is_aborted = first == 15
        ask(END_TXN, field(2, least) + field(3, most) + field(4, int(is_aborted)))
    # This waits for the last marker.
    topic.check([*range(15), *range(30, 60)], 100)
    producer.close()
    topic.unload()
    topic.await_offloaded()
    server.kill9()
    server.start()
    topic.check([*range(15), *range(30, 60)], 100)
    # Neither the coordinator's log nor the topic of the health check is offloaded.
    topic.publish(range(1), 100)
    topic.unload()
    topic.await_offloaded()
    assert all("public/default" in line for line in server.log_text().splitlines() if "ledger offloaded" in line)


def test_retention_and_truncation_delete_objects(configured, tmp_path):
    cold = tmp_path / "cold"
    server = configured(**SETTINGS, **directory(cold))
    assert server.call("PUT", NAMESPACE + "/offloadThreshold", 0)[0] == 204
    topic = Topic(server, "t")
    topic.fill(range(70), 100_000)
    topic.await_offloaded()
    assert len(list(cold.glob("*-ledger-*"))) == 6
    assert (
        server.call("POST", NAMESPACE + "/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": 4})[0] == 204
    )
    until(lambda: server.call("POST", topic.path + "/trim") and len(list(cold.glob("*-ledger-*"))) == 4)
    topic.check(range(20, 70), 100_000)
    assert server.call("DELETE", topic.path + "/truncate")[0] == 204
    until(lambda: not list(cold.glob("*-ledger-*")), what="the objects to be deleted")
    assert verify(server)[0] == 0


def test_a_policy_is_checked_when_it_is_set_and_its_secrets_are_never_shown(configured, moto, bucket, gate):
    own = moto.bucket(f"bucket-{next(BUCKETS)}")
    server = configured(**SETTINGS, **own.settings(), managedLedgerOffloadAllowedEndpoints=gate.url)
    good = {
        **bucket.settings(gate.port),
        "s3ManagedLedgerOffloadCredentialId": "tenant",
        "managedLedgerOffloadThresholdInBytes": 0,
    }
    other = object_stores.Gate(moto.port)
    topic = Topic(server, "t")
    topic.publish(range(1), 100)
    for change, reason in [
        ({"s3ManagedLedgerOffloadServiceEndpoint": other.url}, "managedLedgerOffloadAllowedEndpoints"),
        ({"s3ManagedLedgerOffloadBucket": "absent"}, "absent"),
        ({"s3ManagedLedgerOffloadCredentialId": "wrong"}, "403"),
        ({"managedLedgerOffloadDriver": "tape"}, "not an offload driver"),
        ({"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{server.folder}"}, "not allowed"),
    ]:
        for path in (NAMESPACE, topic.path):
            code, text = server.call("POST", path + "/offloadPolicies", good | change)
            assert code == 412 and reason in text and SECRET not in text, text
    assert other.requests.value == 0
    other.stop()

    assert server.call("POST", NAMESPACE + "/offloadPolicies", good)[0] == 204
    topic.fill(range(1, 30), 100)
    topic.await_offloaded()
    assert (len(bucket.names()), own.names(), gate.last_key.value) == (2, [], b"tenant")

    # The topic's policy names a role, and the earlier ledger stays where it is.
    role = {
        "s3ManagedLedgerOffloadRole": "arn:aws:iam::123456789012:role/offload",
        "s3ManagedLedgerOffloadBucket": own.name,
    }
    assert server.call("POST", topic.path + "/offloadPolicies", good | role)[0] == 204
    assert gate.last_key.value.startswith(b"ASIA")
    topic.fill(range(30, 50), 100)
    topic.await_offloaded()
    assert (len(bucket.names()), len(own.names())) == (2, 2)
    topic.check(range(50), 100)
    shown = [
        NAMESPACE,
        NAMESPACE + "/offloadPolicies",
        topic.path + "/offloadPolicies",
        topic.path + "/offloadPolicies?applied=true",
    ]
    for path in shown:
        text = server.get(path, raw=True)
        assert SECRET not in text and "bucket-" in text, path
    assert SECRET not in server.log_text()


def test_a_wrong_bucket_is_reported_at_start_and_nothing_leaves_the_bookies(configured, moto):
    absent = object_stores.Bucket(moto.port, f"bucket-{next(BUCKETS)}")
    server = configured(**SETTINGS, **absent.settings())
    server.announce("tiered storage is unusable|cannot offload ledger")
    until(lambda: any("is unusable" in line and absent.name in line for line in server.log_text().splitlines()))
    topic = Topic(server, "t")
    topic.fill(range(30), 100)
    topic.offload()
    until(lambda: topic.status()["status"] == "ERROR")
    assert absent.name in topic.status()["lastError"] and len(topic.on_bookies()) == 1
    assert server.metric("brk_ledgeroffloader_offload_error_total") >= 1
    absent.create()
    topic.offload()
    topic.await_offloaded()
    topic.check(range(30), 100)


def test_a_directory_that_is_not_mounted_is_not_created(configured, tmp_path):
    cold = tmp_path / "cold"
    server = configured(**SETTINGS, **directory(cold))
    server.announce("does not exist: create it")
    until(lambda: "tiered storage is ready" in server.log_text())
    cold.rename(tmp_path / "unmounted")
    topic = Topic(server, "t")
    topic.fill(range(30), 100)
    topic.offload()
    until(lambda: topic.status()["status"] == "ERROR")
    server.stop()
    server.start()
    until(lambda: "tiered storage is unusable" in server.log_text())
    assert not cold.exists()


@pytest.mark.long
def test_an_upload_that_a_kill_interrupted_is_removed_and_a_bad_store_loses_nothing(configured, bucket, gate):
    server = configured(**SETTINGS, **bucket.settings(gate.port))
    server.announce("cannot offload ledger|cannot read|cannot verify|cannot delete")
    topic, size = Topic(server, "t"), 300_000
    topic.fill(range(45), size)
    gate.holds_completion.value = True
    topic.offload()
    until(lambda: topic.status().get("progress", {}).get("bytesDone") and bucket.uploads())
    assert topic.status()["progress"]["ledgers"] == 2
    assert server.call("PUT", topic.path + "/offload", {"ledgerId": 2**62})[0] == 409
    server.kill9()
    gate.holds_completion.value = False
    server.start()
    server.get(topic.path + "/stats")
    until(lambda: not bucket.uploads(), what="the upload to be aborted")

    gate.set(failing=0.3)
    assert server.call("PUT", NAMESPACE + "/offloadThreshold", 0)[0] == 204
    topic.await_offloaded()
    topic.check(range(45), size)
    gate.set()
    assert gate.failed.value > 0 and len(bucket.names()) == 6 and bucket.uploads() == []
    assert verify(server)[0] == 0


def test_damaged_and_missing_objects_are_named_never_skipped_and_delay_only_their_readers(configured, tmp_path):
    cold = tmp_path / "cold"
    server = configured(**SETTINGS, **AT_ONCE, **directory(cold), autoSkipNonRecoverableData="true")
    server.announce("-ledger-")
    topic, other = Topic(server, "t"), Topic(server, "other")
    for each in (topic, other):
        each.fill(range(30), 1000)
        each.await_offloaded()
    ledger = topic.ledgers()[0]["ledgerId"]
    [data] = cold.glob(f"*-ledger-{ledger}")
    intact = data.read_bytes()
    for damaged in (intact[:5000] + bytes([intact[5000] ^ 1]) + intact[5001:], intact[:-1], None):
        data.write_bytes(damaged) if damaged else data.unlink()
        code, report = verify(server, topic.name)
        assert code == 1 and f"ledger {ledger}" in report["damaged"][0] and data.name in report["damaged"][0], report
    assert verify(server, other.name)[0] == 0

    server.stop()
    server.start()
    client = quiet_client(server)
    consumer = client.subscribe(topic.name, "s", initial_position=pulsar.InitialPosition.Earliest)
    until(lambda: data.name in server.log_text(), what="the object to be named in the log")
    other.check(range(30), 1000)
    topic.publish(range(30, 31), 1000)
    data.write_bytes(intact)
    assert [consumer.receive(90_000).data() for _ in range(31)] == [payload(number, 1000) for number in range(31)]
    client.close()

    stray = f"00000000-0000-0000-0000-000000000001-ledger-{ledger}"
    (cold / stray).write_bytes(intact)
    code, text = command(server, "verify", "public/default")
    assert code == 3 and stray in text, text
    assert command(server, "verify", "persistent://public/default/absent")[0] == 2


def test_another_broker_reads_and_deletes_what_one_has_offloaded(start_cluster, tmp_path):
    cold = tmp_path / "cold"
    running = start_cluster()
    settings = {**SETTINGS, **AT_ONCE, **directory(cold), "metadataStoreSessionTimeoutMillis": 30_000}
    topic = Topic(running.broker(**settings), "t")
    topic.fill(range(45), 100_000)
    topic.await_offloaded()
    running.stop_brokers()
    topic = Topic(running.broker(**settings), "t")
    topic.check(range(45), 100_000)
    topic.await_offloaded()
    code, report = verify(topic.server)
    assert code == 0 and report["objectBytes"] > 45 * 100_000, report
    assert topic.server.call("DELETE", topic.path + "?force=true")[0] == 204
    until(lambda: not list(cold.glob("*-ledger-*")), what="the objects to be deleted")


def test_a_renewed_credentials_file_is_read_again(configured, bucket, gate, tmp_path, monkeypatch):
    file, text = tmp_path / "credentials", "[default]\naws_access_key_id={}\naws_secret_access_key=secret\n"
    file.write_text(text.format("wrong"))
    for name in ("AWS_ACCESS_KEY_ID", "AWS_PROFILE", "AWS_WEB_IDENTITY_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    # A server that ignored the file would otherwise ask the machine's instance metadata for credentials.
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", gate.url)
    keyless = {key: value for key, value in bucket.settings(gate.port).items() if "Credential" not in key}
    topic = Topic(configured(**SETTINGS, **AT_ONCE, **keyless), "t")
    topic.server.announce("tiered storage is unusable|cannot offload ledger|cannot list unfinished uploads")
    topic.fill(range(20), 100)
    until(lambda: topic.status()["status"] == "ERROR", what="the expired key to be refused")
    file.write_text(text.format("renewed"))
    topic.await_offloaded()
    assert gate.last_key.value == b"renewed"


@pytest.mark.long
def test_clusters_with_key_prefixes_share_a_bucket(start_cluster, bucket):
    settings = {**SETTINGS, **AT_ONCE, **bucket.settings(), "metadataStoreSessionTimeoutMillis": 30_000}
    first, second = start_cluster(), start_cluster()
    plain = Topic(first.broker(**settings), "t")
    east = Topic(second.broker(**settings, managedLedgerOffloadKeyPrefix="prod/east/"), "t")
    for topic in (plain, east):
        topic.fill(range(20), 300_000)
        topic.await_offloaded()
    assert [verify(topic.server)[0] for topic in (plain, east)] == [0, 0]

    first.stop_brokers()
    west = Topic(first.broker(**settings, managedLedgerOffloadKeyPrefix="prod/west"), "t")
    west.fill(range(20, 40), 300_000)
    west.await_offloaded()
    west.check(range(40), 300_000)
    folders = {name.rpartition("/")[0]: name for name in bucket.names()}
    assert sorted(folders) == ["", "prod/east", "prod/west"]
    for folder in ("prod/east", "prod/west"):
        bucket.call("POST", folders[folder], query="uploads=")
    assert west.server.call("DELETE", west.path + "?force=true")[0] == 204
    until(lambda: len(bucket.names()) == 2, what="the objects to be deleted")
    assert bucket.uploads() == [folders["prod/east"]]
    east.check(range(20), 300_000)


def test_a_server_that_does_not_offload_has_no_thread_for_it(server):
    topic = Topic(server, "t")
    topic.publish(range(3), 100)
    code, text = server.call("PUT", topic.path + "/offload", {"ledgerId": 2**62})
    assert code == 412 and "managedLedgerOffloadDriver" in json.loads(text)["reason"]
    assert server.call("GET", topic.path + "/offloadPolicies?applied=true") == (200, "")
    assert verify(server)[0] == 0
    assert threads_named(server, "tiered-storage") == []


def offloaded(server, name):
    topic = Topic(server, name)
    topic.fill(range(20), 100, entries=10)
    topic.offload()
    topic.await_offloaded()
    return topic


def read_and_delete(topic, objects):
    code, report = verify(topic.server)
    assert code == 0, report
    topic.check(range(20), 100)
    assert topic.server.call("DELETE", topic.path + "?force=true")[0] == 204
    until(lambda: not any("-ledger-" in str(name) for name in objects()), what="the objects to be deleted")


def test_a_directory_of_an_earlier_release_is_read_at_another_path(configured, tmp_path):
    unpack("offloaded-1", tmp_path)
    cold = tmp_path / "cold"
    server = configured(**SETTINGS, managedLedgerOffloadDriver="filesystem", fileSystemURI=f"file://{cold}")
    read_and_delete(Topic(server, "t"), cold.iterdir)


@pytest.mark.parametrize("is_allowed", [False, True])
def test_a_restored_backup_uses_its_own_copy_of_the_directory(configured, tmp_path, is_allowed):
    old, new = tmp_path / "old", tmp_path / "new"
    settings = SETTINGS | {"managedLedgerOffloadAllowedEndpoints": f"file://{old}" if is_allowed else ""}
    server = configured(**settings, **directory(old))
    offloaded(server, "t")
    first = set(old.iterdir())
    offloaded(server, "u")
    objects = set(old.iterdir())
    subprocess.run([server.binary, "backup", "--data-dir", server.folder, tmp_path / "data1"], check=True)
    settings |= directory(new)
    shutil.copytree(old, new, dirs_exist_ok=True)
    restored = configured(**settings)
    assert command(restored, "admin", "copy", "promote")[0] == 0
    read_and_delete(Topic(restored, "t"), lambda: [file for file in first if (new / file.name).exists()])
    # A deletion that is repeated after a crash finds its objects gone.
    for file in objects - first:
        (new / file.name).unlink()
    assert restored.call("DELETE", Topic(restored, "u").path + "?force=true")[0] == 204
    until(lambda: "not deleting from a former offload store" in restored.log_text(), what="the deletion")
    assert set(old.iterdir()) == objects


@pytest.mark.parametrize("change", ["copied", "moved", "endpoint", "left behind"])
def test_a_change_of_bucket_or_endpoint(configured, moto, bucket, gate, change):
    server = configured(**SETTINGS, **bucket.settings())
    topic, names = offloaded(server, "t"), bucket.names()
    server.stop()
    new = bucket if change == "endpoint" else moto.bucket(f"bucket-{next(BUCKETS)}")
    if change in ("copied", "moved"):
        for name in bucket.names(""):
            new.put(name, bucket.get(name))
    if change == "moved":
        for name in [*bucket.names(""), ""]:
            bucket.call("DELETE", name)
    server.settings |= new.settings(gate.port if change == "endpoint" else None)
    server.start()
    read_and_delete(topic, bucket.names if change == "left behind" else new.names)
    assert change != "copied" or bucket.names() == names
