"""Garbage collection in a cluster, and metadata stores that are restored from a snapshot or replaced."""

import contextlib
import shutil
import signal
import subprocess

import amqp_support as amqp
import cluster
import pika
import pulsar
import pytest
from bookies import Bookie
from cluster_faults import freeze
from hulse import BINARY, until
from nodes import Nodes
from pulsar_support import connected, read_all, send_each
from restoring import metadata
from test_auto_recovery import ENTRIES, AutoRecovery, shell, write

pytestmark = pytest.mark.long

TOPICS = "/admin/v2/persistent/public/default"
BOTH_STORES = pytest.mark.parametrize("site", ["etcd", "zookeeper"], indirect=True)


class AcceptingBookie(Bookie):
    def command(self, **changed):
        return [*super().command(**changed), "--accept-older-store"]


class ReplaceableStore:
    """A metadata store whose files can be exchanged, and the processes that use it."""

    def __init__(self, folder, kind):
        self.folder, self.processes = folder, []
        self.server = getattr(cluster, kind)(folder / "store")
        self.data = folder / ("store/member" if kind == "etcd" else "store/data")
        self.uri = f"metadata-store:{self.server.store}"

    def bookie(self, kind=Bookie, **settings):
        started = kind(self.folder / f"process{len(self.processes)}", self.uri, **{"gcWaitTime": 200, **settings})
        self.processes.append(started.start(wait=False))
        assert b"is ready" in started.process.stdout.readline(), started.log_text()
        return started

    def broker(self, **settings):
        folder = self.folder / f"process{len(self.processes)}"
        self.processes.append(cluster.Broker(folder, self.server.store, **settings))
        return self.processes[-1].start()

    def snapshot(self):
        freeze(self.server.process)
        copy = shutil.copytree(self.data, self.folder / "snapshot")
        self.server.process.send_signal(signal.SIGCONT)
        return copy

    def replace_store(self, files):
        """Restarts the store on these files, or empty, and returns the former ones."""
        self.server.stop()
        former = self.data.rename(self.folder / f"former{self.server.process.pid}")
        if files:
            files.rename(self.data)
        self.server.start()
        return former


@pytest.fixture
def site(request, tmp_path):
    made = ReplaceableStore(tmp_path, getattr(request, "param", "etcd"))
    try:
        cluster.initialize(made.server.store)
        yield made
    finally:
        for process in made.processes:
            process.kill9()
        made.server.stop()
    assert not any("panicked" in process.log_text() for process in made.processes)


def publish_ten(broker, topic):
    """Returns the ledger that holds the ten messages."""
    with connected(broker) as client:
        client.subscribe(topic, "s").close()
        return send_each(client, topic, [topic.encode()] * 10)[-1].ledger_id()


def read(broker, topic):
    with connected(broker) as client:
        return read_all(client, topic)


def holds(bookie, ledger, entry=0):
    with contextlib.closing(bookie.connect()) as connection:
        return isinstance(connection.read(ledger, entry), bytes)


def logs(process, text):
    until(lambda: text in process.log_text(), what=f"`{text}` in {process.log_path}")


def test_background_duties_need_no_http_port(site):
    plain = {"httpServerEnabled": "false"}
    first, broker = site.bookie(**plain), site.broker()
    ledger = publish_ten(broker, "deleted")
    assert holds(first, ledger)
    assert broker.call("DELETE", f"{TOPICS}/deleted?force=true")[0] == 204
    until(lambda: not holds(first, ledger), what="garbage collection")
    broker.stop()
    first.stop()

    first.settings["gcWaitTime"] = plain["gcWaitTime"] = 0
    first.start(wait=False).process.stdout.readline()
    lost, spare = site.bookie(**plain), site.bookie(**plain)
    site.bookie(AutoRecovery, **plain)
    write(site, site.folder, 1 << 40, [first, lost])
    lost.stop()
    until(lambda: holds(spare, 1 << 40, ENTRIES - 1), what="auto-recovery")


@pytest.mark.parametrize("limit", [{}, {"gcMaxShareOfLedgersAtOnce": 0.5}])
def test_mass_deletion_is_collected_unless_the_operator_limits_it(site, limit):
    bookie = site.bookie(gcWaitTime=0, **limit)
    broker = site.broker()
    kept = publish_ten(broker, "kept")
    assert broker.call("PUT", f"{TOPICS}/many/partitions", 150)[0] == 204
    assert broker.call("PUT", f"{TOPICS}/many/subscription/s")[0] == 204
    with contextlib.closing(pulsar.Client(broker.url)) as client:
        producer = client.create_producer("many", batching_enabled=False)
        ledgers = {producer.send(b"m").ledger_id() for _ in range(150)}
    assert len(ledgers) == 150
    assert broker.call("DELETE", f"{TOPICS}/many/partitions?force=true")[0] == 204
    bookie.stop()
    bookie.settings["gcWaitTime"] = 200
    bookie.start()
    if limit:
        until(lambda: bookie.gauge("hulse_garbage_stopped"), what="the alert")
        assert all(holds(bookie, ledger) for ledger in ledgers)
    else:
        until(lambda: not any(holds(bookie, ledger) for ledger in ledgers), what="garbage collection")
    assert holds(bookie, kept)


@BOTH_STORES
@pytest.mark.parametrize("processes", ["running", "restarted"])
def test_an_older_store_is_refused_until_it_is_accepted(site, processes):
    bookie, broker, recovery = site.bookie(), site.broker(), site.bookie(AutoRecovery)
    publish_ten(broker, "early")
    snapshot = site.snapshot()
    ledger = publish_ten(broker, "a")
    if processes == "restarted":
        for process in site.processes:
            process.kill9()
    site.replace_store(snapshot)
    if processes == "restarted":
        bookie.start(wait=False)
    else:
        # A broker that starts at once finds the bookie's registration in the snapshot.
        assert "went back in time" in cluster.Broker(site.folder / "new", site.server.store).refused()
        logs(broker, "went back in time")
        logs(recovery, "went back in time")
        verify = subprocess.run(
            [BINARY, "verify", "--admin-url", broker.web, "public/default"], capture_output=True, timeout=60
        )
        assert verify.returncode != 0
    assert bookie.process.wait(30) == 1
    for process in site.processes:
        process.kill9()
        assert "--accept-older-store" in process.refused()

    accepting = AcceptingBookie(bookie.folder, site.uri, **bookie.settings | {"gcWaitTime": 0})
    accepting.web = bookie.web
    site.processes.append(accepting)
    accepting.start()
    assert holds(bookie, ledger)
    accepting.stop()
    bookie.start()
    assert publish_ten(broker.start(), "b") > ledger
    assert [read(broker, topic) for topic in ("early", "a", "b")] == [["early"] * 10, ["a"] * 10, ["b"] * 10]


def test_an_accepted_snapshot_keeps_the_jobs_whose_ledgers_were_thinned_since(site):
    small = {"managedLedgerMaxEntriesPerLedger": 500, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
    bookie, broker = site.bookie(), site.broker(**small, **amqp.listening())
    jobs = [b"%1000d" % number for number in range(3000)]
    # Closing fails, because the broker is killed while it has the unacknowledged jobs.
    with contextlib.suppress(pika.exceptions.StreamLostError), contextlib.closing(amqp.connect(broker)) as connection:
        channel = amqp.confirming(connection)
        channel.queue_declare("jobs", durable=True)
        amqp.publish(channel, "jobs", *jobs)
        first = broker.get(f"{TOPICS}/jobs/internalStats")["ledgers"][0]["ledgerId"]
        snapshot = site.snapshot()
        for number, (method, _, _) in zip(range(3000), channel.consume("jobs"), strict=False):
            if number % 50:
                channel.basic_ack(method.delivery_tag)
        amqp.serve(channel)
        until(lambda: not holds(bookie, first), 120, "the deletion of a thinned ledger")
        for process in site.processes:
            process.kill9()
    site.replace_store(snapshot)

    accepting = AcceptingBookie(bookie.folder, site.uri, **bookie.settings)
    accepting.web = bookie.web
    site.processes.append(accepting)
    accepting.start()
    with contextlib.closing(amqp.connect(broker.start())) as connection:
        channel = connection.channel()
        assert amqp.ready(channel, "jobs") >= 60
        assert set(jobs[::50]) <= set(amqp.drain(channel, "jobs"))
    assert "hulse-restored" in broker.get(f"{TOPICS}/jobs/subscriptions")


def test_nodes_on_a_snapshot_delete_nothing_while_they_wait_for_a_lost_one(site):
    nodes = Nodes(site.folder, site.server)
    site.processes = nodes.all
    first, second, lost = nodes.start(3, clusterName="test", gcWaitTime=200)
    nodes.run("status", "--wait")
    publish_ten(first, "early")
    snapshot = site.snapshot()
    publish_ten(first, "late")
    for node in nodes.all:
        node.kill9()
    site.replace_store(snapshot)

    for node in (first, second):
        with open(node.log_path, "ab") as log:
            node.process = subprocess.Popen([*node.command(), "--accept-older-store"], stdout=log, stderr=log)
        # The next node accepts the store while this one waits.
        until(lambda at=node: "waiting to reconcile" in at.log_text(), 120, "the warning")
    command = "reconcile", "--metadata-store", site.server.store, "--without-bookie", lost.id
    assert "CREATE    topic persistent://public/default/late" in metadata(*command, "--yes")
    assert "nothing to do" in metadata(*command)
    until(first.healthy, 120, "the health check")
    assert [read(first, topic) for topic in ("early", "late")] == [["early"] * 10, ["late"] * 10]


@BOTH_STORES
def test_a_bookie_waits_for_its_own_cluster(site):
    bookie, broker = site.bookie(), site.broker()
    publish_ten(broker, "a")
    real = site.replace_store(None)
    cluster.initialize(site.server.store)
    logs(bookie, "belongs to another cluster")
    until(
        lambda: bookie.gauge("hulse_garbage_stopped") and bookie.gauge("bookie_SERVER_STATUS") == -1, what="the alerts"
    )
    assert bookie.id not in shell(site, "listbookies", "-rw")
    site.replace_store(real)
    until(lambda: bookie.gauge("bookie_SERVER_STATUS") == 1, what="the registration")
    until(broker.healthy, what="the broker")
    assert read(broker, "a") == ["a"] * 10


def test_a_broker_whose_watch_is_in_the_future_is_not_healthy(site):
    site.bookie()
    broker, path = site.broker(), "/admin/v2/namespaces/public/default/messageTTL"
    snapshot = site.snapshot()
    for seconds in range(1, 101):
        assert broker.call("POST", path, seconds)[0] == 204
    site.replace_store(snapshot)
    logs(broker, "went back in time")
    until(lambda: not broker.healthy(), what="a failed health check")


@BOTH_STORES
def test_a_restart_of_the_store_is_no_restore(site):
    bookie, broker = site.bookie(), site.broker()
    publish_ten(broker, "a")
    site.server.stop()
    logs(bookie, "metadata session lost")
    site.server.start()
    until(broker.healthy, what="the broker")
    assert holds(bookie, publish_ten(broker, "b"))
    assert "went back in time" not in bookie.log_text() + broker.log_text()


def test_a_start_on_other_disks_does_not_make_the_store_look_older(site):
    bookie = site.bookie()
    bookie.stop()
    # Each start raises the mark.
    bookie.start().stop()
    marks = {path: path.read_bytes() for path in site.folder.rglob("STORE_MARK")}
    assert marks
    for path in marks:
        path.unlink()
    bookie.start().stop()
    for path, mark in marks.items():
        path.write_bytes(mark)
    assert b"is ready" in bookie.start(wait=False).process.stdout.readline(), bookie.log_text()
