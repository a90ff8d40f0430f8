"""What a restore has not seen is named and can be attached later, and the backup's policies remove nothing."""

import contextlib
import subprocess

import amqp_support as amqp
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from hulse import free_port, until
from kafka_records_wire import EARLIEST, Wire, batch
from kafka_support import client_options, produce, result
from offloading import NAMESPACE, Topic, command
from pulsar_support import connected, read_all
from restoring import BackedUpCluster, metadata
from test_metadata_restore import await_collection, change, publish_keyed, texts
from test_repairs import PATIENT, verify

pytestmark = pytest.mark.long

REPAIR = ["--repair", "--yes", "--exclusive-storage"]


class WithTopics(BackedUpCluster):
    def topic(self, name):
        return Topic(self.broker, name)

    def backlog(self, name):
        return self.broker.get(f"{self.topic(name).path}/stats")["subscriptions"]["s"]["msgBacklog"]

    def accept(self):
        words = ["namespaces", "unsubscribe", "-s", "hulse-restored", "public/default"]
        assert command(self.broker, "admin", *words)[0] == 0


@pytest.fixture
def start(start_cluster, tmp_path):
    def start(**settings):
        return WithTopics(start_cluster(gcWaitTime=500, zkTimeout=30_000), tmp_path / "backup", PATIENT | settings)

    return start


@pytest.fixture
def offloaded(start, tmp_path):
    """Two backlogs have left the bookies since the backup: `t` to the broker's store, `own` to that of its policy."""
    for name in "cold", "own":
        (tmp_path / name).mkdir()
    store = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{tmp_path}/cold"}
    site = start(
        **store, managedLedgerOffloadDeletionLagMs=0, managedLedgerOffloadAllowedEndpoints=f"file://{tmp_path}"
    )
    with connected(site.broker) as client:
        for name in "t", "own":
            client.subscribe(name, "s").close()
        policies = f"{site.topic('own').path}/offloadPolicies"
        change(site.broker, "POST", policies, store | {"fileSystemURI": f"file://{tmp_path}/own"})
        until(lambda: "tiered storage is ready" in site.broker.log_text())
        site.back_up()
        ledgers = set()
        for name in "t", "own":
            for numbers in range(5), range(5, 10):
                ledgers.update(publish_keyed(client, name, numbers))
                site.topic(name).unload()
            site.topic(name).offload()
            site.topic(name).await_offloaded()
    for ledger in ledgers:
        await_collection(site.running.bookies, ledger)
    return site


def receive(client, name, count):
    with contextlib.closing(client.subscribe(name, "s")) as consumer:
        return [consumer.receive(20_000).data().decode() for _ in range(count)]


def is_trimmed(topic, ledger):
    """Whether the topic has only later ledgers. It can also have none."""
    return all(one["ledgerId"] > ledger for one in topic.ledgers())


def test_a_backup_knows_its_stores(offloaded):
    plan = offloaded.restore()
    assert (offloaded.backlog("t"), offloaded.backlog("own")) == (10, 10) and "UNCHECKED" not in plan, plan
    with connected(offloaded.broker) as client:
        for name in "t", "own":
            assert receive(client, name, 10) == texts(name, range(10))


def test_a_backup_has_the_configured_store_without_its_secrets(server, tmp_path):
    server.stop()
    endpoint = f"http://127.0.0.1:{free_port()}"
    keys = {"Bucket": "b", "ServiceEndpoint": endpoint, "CredentialId": "hidden-id", "CredentialSecret": "hidden-key"}
    sets = [f"--set=s3ManagedLedgerOffload{key}={value}" for key, value in keys.items()]
    common = ["--data-dir", server.folder, tmp_path / "backup"]
    metadata("backup", *common, "--set=managedLedgerOffloadDriver=S3", *sets)
    assert b"hidden" not in (tmp_path / "backup").read_bytes()
    assert f"UNCHECKED s3://b/ at {endpoint} was not" in metadata("restore", *common, "--without-tiered-storage")


def test_a_restore_names_what_it_could_not_look_at(offloaded, tmp_path):
    cold = tmp_path / "cold"
    unsearched = f"UNCHECKED file://{cold}/ was not searched"
    assert unsearched in offloaded.plan("--without-tiered-storage")
    next(cold.glob("*-index")).write_bytes(b"corrupt")
    assert "are unfinished or corrupt" in offloaded.plan()
    cold.rename(tmp_path / "unmounted")
    plan = offloaded.plan()
    assert unsearched in plan and "1 unchecked, so messages may be missing" in plan, plan
    cold.mkdir()
    assert unsearched in offloaded.plan()


def test_a_repair_attaches_offloaded_ledgers_and_never_deletes_them(offloaded, tmp_path):
    site, objects = offloaded, set(tmp_path.glob("*/*-ledger-*"))
    port = free_port()
    site.restore("--without-tiered-storage", kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}")
    site.broker.announce("fenced|closed without storing its final state")
    # The subscription passes the place of the missing ledgers.
    with connected(site.broker) as client:
        publish_keyed(client, "t", [10])
    change(site.broker, "POST", f"{site.topic('t').path}/subscription/s/skip_all")
    site.accept()
    code, report = verify(site.broker, *REPAIR)
    assert set(tmp_path.glob("*/*-ledger-*")) == objects and len(objects) == 8
    assert code == 3 and ["--attach" in kept for kept in report["repair"]["kept"]] == [True] * 4, report
    # The broker refuses too, and another cluster's objects would not be attached.
    ids = [int(path.name.split("-")[6]) for path in objects]
    for body in {"objects": [f"file://{path}" for path in objects], "exclusiveStorage": True}, {"attach": ids}:
        change(site.broker, "POST", f"{NAMESPACE}/orphans", body)
    code, report = verify(site.broker, *REPAIR, "--attach")
    assert code == 0 and len(report["repair"]["repaired"]) == 4, report
    with connected(site.broker) as client:
        assert receive(client, "t", 11) == texts("t", range(11))
        assert receive(client, "own", 10) == texts("own", range(10))
    with contextlib.closing(Wire(port)) as wire:
        assert [value.decode() for _, value in wire.read_all("t")] == texts("t", range(11))
    assert verify(site.broker)[0] == 0


def test_attached_records_have_offsets_of_their_own(start, tmp_path):
    """The backup has only `known`, and `reused` gets a record before the repair."""
    (tmp_path / "cold").mkdir()
    port, names, old = free_port(), ["known", "new", "reused"], [(0, b"a"), (1, b"b")]
    store = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{tmp_path}/cold"}
    site = start(**store, managedLedgerOffloadDeletionLagMs=0, kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}")

    def records(name, *new):
        with contextlib.closing(Wire(port)) as wire:
            until(lambda: wire.fetch(name, 0, wait_ms=100).end >= 0, what="the topic")
            assert not new or wire.produce(name, batch(*new))[0] == 0
            return wire.read_all(name)

    def create(name):
        change(site.broker, "PUT", site.topic(name).path)
        assert records(name) == []

    create("known")
    site.topic("known").unload()
    site.back_up()
    for name in names[1:]:
        create(name)
    for name in names:
        assert records(name, b"a", b"b") == old
        site.topic(name).unload()
        site.topic(name).offload()
    for name in names:
        site.topic(name).await_offloaded()
        await_collection(site.running.bookies, site.topic(name).closed()[0]["ledgerId"])
    site.restore("--without-tiered-storage")
    site.broker.announce("fenced|closed without storing its final state")
    for name in names[1:]:
        create(name)
    assert records("reused", b"c") == [(0, b"c")]
    kept = verify(site.broker, *REPAIR, "--attach")[1]["repair"]["kept"]
    assert [records(name) for name in names] == [old, old, [(0, b"c")]]
    assert ["the same offsets" in one for one in kept] == [True], kept
    change(site.broker, "DELETE", f"{site.topic('reused').path}?force=true")
    create("reused")
    assert verify(site.broker, *REPAIR, "--attach")[0] == 0
    for name in names:
        assert [value for _, value in records(name, b"d")] == [b"a", b"b", b"d"]


def test_a_repair_attaches_a_ledger_on_bookies_that_an_outdated_node_lacks(start):
    site, node = start(), "/managed-ledgers/public/default/persistent/t"
    etcdctl = ["etcdctl", f"--endpoints=127.0.0.1:{site.running.server.port}"]
    site.broker.announce("fenced|closed without storing its final state")
    with connected(site.broker) as client:
        client.subscribe("t", "s").close()
        publish_keyed(client, "t", range(3))
        outdated = subprocess.check_output([*etcdctl, "get", node, "--print-value-only"], timeout=60)[:-1]
        site.topic("t").unload()
        publish_keyed(client, "t", range(3, 6))
        change(site.broker, "PUT", f"{site.topic('t').path}/unload")
        subprocess.run([*etcdctl, "put", node], input=outdated, check=True, timeout=60)
        assert verify(site.broker, *REPAIR)[0] == 3
        assert verify(site.broker, "--repair", "--yes", "--attach")[0] == 0
        assert receive(client, "t", 6) == texts("t", range(6))


def test_a_ledger_stays_detached_when_its_topic_trims_past_it(start):
    site, node = start(), "/managed-ledgers/public/default/persistent/t"
    etcdctl, topic = ["etcdctl", f"--endpoints=127.0.0.1:{site.running.server.port}"], site.topic("t")
    site.broker.announce("fenced|closed without storing its final state")
    with connected(site.broker) as client:
        client.subscribe("t", "s").close()
        publish_keyed(client, "t", [0])
        outdated = subprocess.check_output([*etcdctl, "get", node, "--print-value-only"], timeout=60)[:-1]
        topic.unload()
        [detached] = publish_keyed(client, "t", [1])
        change(site.broker, "PUT", f"{topic.path}/unload")
        subprocess.run([*etcdctl, "put", node], input=outdated, check=True, timeout=60)
        publish_keyed(client, "t", [2])
        change(site.broker, "POST", f"{topic.path}/subscription/s/skip_all")

        def is_passed():
            change(site.broker, "POST", f"{topic.path}/trim")
            return is_trimmed(topic, detached)

        until(is_passed, what="the trimming")
        code, report = verify(site.broker, *REPAIR)
        assert code == 3, report
        assert verify(site.broker, *REPAIR, "--attach")[0] == 0
        assert receive(client, "t", 2) == texts("t", [1, 2])


def test_what_is_added_to_a_held_topic_is_held(start):
    site, scalable = start(), "/admin/v2/scalable/public/default/x"
    change(site.broker, "PUT", scalable)
    change(site.broker, "PUT", "persistent/public/default/p/partitions", 1)
    site.back_up()
    site.restore()
    change(site.broker, "POST", "persistent/public/default/p/partitions", 2)
    change(site.broker, "POST", f"{scalable}/split/0")

    def held():
        etcdctl = ["etcdctl", f"--endpoints=127.0.0.1:{site.running.server.port}"]
        words = [*etcdctl, "get", "/managed-ledgers/public/default/", "--prefix", "--keys-only"]
        nodes = subprocess.check_output(words, text=True, timeout=60).split()
        return [node for node in nodes if node.endswith("/hulse-restored")]

    assert sum("/p-partition-" in node for node in held()) == 2
    assert sum("/p-partition-" not in node for node in held()) == 3
    site.accept()
    assert held() == []


@pytest.mark.parametrize("policies_before", [0, 1])
def test_topic_policies_return_from_the_compacted_ledger_that_has_replaced_their_events(start, policies_before):
    site, names = start(brokerServiceCompactionMonitorIntervalInSeconds=1), ["a", "b", "c"]
    for name in names:
        change(site.broker, "PUT", f"{site.topic(name).path}/subscription/s")
    events = site.topic("__change_events")
    for number, name in enumerate(names):
        if number == policies_before:
            site.back_up()
        change(site.broker, "POST", f"{site.topic(name).path}/maxConsumers", number + 1)
        ledger = events.ledgers()[-1]["ledgerId"]
        events.unload()
        until(lambda ledger=ledger: is_trimmed(events, ledger), what="the trimming of the event")
    await_collection(site.running.bookies, ledger)
    site.restore()
    assert [site.broker.get(f"{site.topic(name).path}/maxConsumers") for name in names] == [1, 2, 3]


def test_a_restore_names_the_namespaces_without_topics_too(start):
    site = start()
    change(site.broker, "PUT", "namespaces/public/empty")
    site.back_up()
    assert "unsubscribe -s hulse-restored public/empty" in site.plan()


CHECKS = {"backlogQuotaCheckIntervalInSeconds": 1, "preciseTimeBasedBacklogQuotaCheck": "true"}
CHECKS |= {"brokerServiceCompactionMonitorIntervalInSeconds": 1}
EVICTION = {"limitTime": 1, "policy": "consumer_backlog_eviction"}


@pytest.mark.parametrize(
    ("policy", "value"), [("messageTTL", 1), ("backlogQuota?backlogQuotaType=message_age", EVICTION)]
)
def test_no_policy_removes_messages_until_the_restore_is_accepted(start, policy, value):
    site = start()
    with connected(site.broker) as client:
        for name in "idle", "t":
            client.subscribe(name, "s").close()
        publish_keyed(client, "idle", range(5))
        change(site.broker, "PUT", f"{site.topic('idle').path}/unload")
        change(site.broker, "POST", f"{NAMESPACE}/{policy}", value)
        change(site.broker, "PUT", f"{NAMESPACE}/compactionThreshold", 1)
        site.back_up()
        for name in policy, "compactionThreshold":
            change(site.broker, "DELETE", f"{NAMESPACE}/{name}")
        publish_keyed(client, "t", range(50))
    site.restore(**CHECKS, messageExpiryCheckIntervalInMinutes=1)
    assert (site.backlog("idle"), site.backlog("t")) == (5, 50)
    assert site.broker.call("DELETE", f"{NAMESPACE}/properties")[0] == 204
    assert site.broker.get(f"{NAMESPACE}/properties") == {"hulse.held-1": "true"}
    with connected(site.broker) as client:
        for name in "new", "control":
            client.subscribe(name, "s").close()
            publish_keyed(client, name, range(3))
        # A policy that is newer than the restore shows that the checks have run.
        own = policy if value == EVICTION else f"{policy}?{policy}={value}"
        change(site.broker, "POST", f"{site.topic('control').path}/{own}", value)
        until(lambda: site.backlog("control") == 0, 120)
        assert (site.backlog("idle"), site.backlog("t"), site.backlog("new")) == (5, 50, 3)
        assert len(read_all(client, "t", is_read_compacted=True)) == 50
    # The next check of the TTL is a minute away.
    if value == EVICTION:
        site.accept()
        until(lambda: (site.backlog("idle"), site.backlog("t"), site.backlog("new")) == (0, 0, 0))


def test_the_limits_of_queues_and_kafka_topics_wait_too(start):
    port = free_port()
    site = start(**amqp.listening(), kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}")
    admin = AdminClient(client_options(f"127.0.0.1:{port}"))
    result(admin.create_topics([NewTopic("k", 1, config={"retention.ms": "1"})]))
    del admin
    limits = {"x-message-ttl": 1, "x-max-length": 1}
    with contextlib.closing(amqp.connect(site.broker)) as connection:
        channel = amqp.confirming(connection)
        channel.queue_declare("q", durable=True, arguments=limits)
        site.back_up()
        channel.queue_delete("q")
        channel.queue_declare("q", durable=True)
        amqp.publish(channel, "q", b"0", b"1", b"2")
    site.restore()
    log = site.topic("k-partition-0")
    with contextlib.closing(amqp.connect(site.broker)) as connection, contextlib.closing(Wire(port)) as wire:

        def log_start():
            change(site.broker, "POST", f"{log.path}/trim")
            return wire.list_offset("k", EARLIEST)[1]

        [offset] = produce(Producer(client_options(f"127.0.0.1:{port}")), "k", [b"0"], timestamp=1)
        log.unload()
        assert 0 <= log_start() <= offset
        channel = connection.channel()
        # The record is that of the backup, and the subscription of the newer topic is lost.
        channel.queue_declare("q", durable=True, arguments=limits)
        assert amqp.ready(channel, "q") == 3 and channel.basic_get("q", auto_ack=True)[2] == b"0"
        site.accept()
        until(lambda: amqp.ready(channel, "q") == 0 and log_start() > offset)


def test_partition_counts_return(start):
    site = start()
    change(site.broker, "PUT", "persistent/public/default/grown/partitions", 2)
    with connected(site.broker) as client:
        [before] = publish_keyed(client, "grown-partition-0", [0])
        site.back_up()
        change(site.broker, "PUT", "persistent/public/default/new/partitions", 8)
        change(site.broker, "POST", "persistent/public/default/grown/partitions", 5)
        publish_keyed(client, "new-partition-1", [0])
        until(lambda: publish_keyed(client, "grown-partition-0", [1])[0] != before, what="the rollover")
    site.restore()
    for name, count in ("new", 8), ("grown", 5):
        assert site.broker.get(f"{site.topic(name).path}/partitions")["partitions"] == count
        assert site.topic(f"{name}-partition-{count - 1}").name in site.broker.get(
            "/admin/v2/persistent/public/default"
        )
        change(site.broker, "DELETE", f"{site.topic(name).path}/partitions")
    assert site.broker.get("/admin/v2/persistent/public/default") == []


@pytest.mark.parametrize("by_policy", [False, True])
def test_deduplication_state_returns(start, by_policy):
    port = free_port()
    site = start(brokerDeduplicationEnabled=str(not by_policy).lower(), kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}")

    def send(numbers):
        with connected(site.broker) as client, contextlib.closing(Wire(port)) as wire:
            client.subscribe("t", "s").close()
            producer = client.create_producer("t", producer_name="p")
            if by_policy:
                change(site.broker, "POST", f"{NAMESPACE}/deduplication", True)
            until(lambda: '"Enabled"' in site.broker.call("GET", f"{site.topic('t').path}/stats")[1])
            for number in numbers:
                producer.send(f"t {number}".encode(), sequence_id=number)
            client.subscribe("k", "s").close()
            assert wire.produce("k", batch(b"once", producer=(7, 0, 0))) == (0, 0)
            return read_all(client, "t")

    site.back_up()
    send(range(3))
    site.restore()
    assert send(range(1, 5)) == texts("t", range(5))
