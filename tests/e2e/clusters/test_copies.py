"""A restored server beside its original serves its clients, and changes nothing else until it is promoted."""

import json
import shutil
import subprocess

import geo
import pulsar
import pytest
from functions_support import PYTHON, Functions
from hulse import BINARY, Server, until
from offloading import SETTINGS, Topic, command
from test_geo_kafka_groups import TOPIC, Region, regions
from test_geo_replication import numbers, reason, receive, send, start, stored, subscription
from test_tiered_storage import directory, offloaded

assert start  # A fixture.

BECOMES_COPY = "this server has become a copy"


@pytest.fixture
def serve():
    """Starts a server on a directory that exists."""
    started = []

    def run(folder, *announced, **settings):
        started.append(Server(folder, settings=settings))
        for pattern in announced:
            started[-1].announce(pattern)
        return started[-1].start()

    yield run
    for server in started:
        server.stop()
        assert server.unannounced() == []


def back_up(server, target):
    subprocess.run([BINARY, "backup", "--data-dir", server.folder, target], check=True, timeout=120)
    return target


def status(server):
    code, text = command(server, "admin", "copy", "status")
    assert code == 0, text
    return json.loads(text)


def promote(server):
    assert command(server, "admin", "copy", "promote")[0] == 0


def content(folder, pattern="*"):
    return {file.name: (file.read_bytes(), file.stat().st_mtime_ns) for file in folder.glob(pattern)}


def read_and_delete(server):
    topic = Topic(server, "t")
    topic.check(range(20), 100)
    assert server.call("DELETE", topic.path + "?force=true")[0] == 204


def test_a_backup_changes_nothing_in_the_store_until_it_is_promoted(configured, serve, tmp_path):
    cold = tmp_path / "cold"
    settings = SETTINGS | directory(cold)
    original = configured(**settings)
    topic = offloaded(original, "t")
    before = content(cold)
    copy = serve(back_up(original, tmp_path / "copy"), "cannot offload ledger", **settings)
    assert status(original) == {"isCopy": False, "reason": None}
    assert status(copy) == {"isCopy": True, "reason": "its data directory is a backup or a snapshot"}

    read_and_delete(copy)
    new = Topic(copy, "new")
    new.fill(range(20), 100, entries=10)
    new.offload()
    until(lambda: "hulse admin copy promote" in new.status()["lastError"], what="the refusal")
    # The status and the deletions outlive the process.
    copy.kill9()
    assert status(copy.start())["isCopy"]
    until(lambda: copy.log_text().count("tiered storage is ready") == 2, what="the check of the store")
    topic.unload()
    topic.check(range(20), 100)
    assert content(cold) == before

    original.announce(BECOMES_COPY)
    promote(copy)
    until(lambda: not list(cold.glob("*-ledger-*")), what="the deletions that have waited")
    until(lambda: status(original)["isCopy"], what="the original to notice")
    copy.stop()
    assert not status(copy.start())["isCopy"]


@pytest.mark.parametrize("age", ["recent", "from before a restart"])
def test_a_copy_without_a_mark_finds_the_owner_in_the_store(configured, serve, tmp_path, age):
    cold = tmp_path / "cold"
    settings = SETTINGS | directory(cold)
    original = configured(**settings)
    topic = offloaded(original, "t")
    # This is what a disk snapshot has, and the backup of an earlier release.
    (back_up(original, tmp_path / "copy") / "COPY").unlink()
    if age != "recent":
        original.kill9()
        [owner] = cold.glob("hulse-owner-*")
        generation = owner.read_text()
        original.start()
        until(lambda: owner.read_text() != generation, what="the new generation")
        original.stop()
    before = content(cold, "*-ledger-*")
    copy = serve(tmp_path / "copy", BECOMES_COPY, "cannot delete copies of offloaded ledgers", **settings)
    read_and_delete(copy)
    until(lambda: status(copy)["isCopy"], what="the copy to notice")
    assert status(copy)["reason"] == f"another server owns the offload store file://{cold}/"
    assert content(cold, "*-ledger-*") == before

    if age != "recent":
        original.start()
    read_and_delete(topic.server)
    until(lambda: not list(cold.glob("*-ledger-*")), what="the deletion by the owner")
    assert not status(original)["isCopy"]


def test_a_copy_replicates_neither_messages_nor_offsets_until_it_is_promoted(start, tmp_path):
    a, b, _ = regions(start)
    a.commit(1)
    b.resumes_with("bc")
    (tmp_path / "drill").mkdir()
    back_up(a.server, tmp_path / "drill" / "a")

    def start_copy(name, **settings):
        return start(name, kind=lambda _, name, **settings: geo.Hulse(tmp_path / "drill", name, **settings), **settings)

    copy = Region(start_copy, "a")
    copy.send("XY")
    copy.commit(3)
    copy.commit(3, group="drill")
    reason(copy.server, TOPIC.rpartition("/")[2] + "-partition-0", "b", "this server is a copy")
    # What the original does later arrives, so the copy has had its time.
    a.commit(2, group="later")
    b.resumes_with("c", group="later")
    assert (b.read(), b.unread(), b.unread("drill")) == ("abc", "bc", None)

    a.server.stop()
    promote(copy.server)
    b.resumes_with("XY")


def send_in_ledgers(server, texts):
    """Each message gets a ledger of its own, so that two runs with the same counter have some ids in common."""
    for text in texts:
        send(server, "t", [text])
        geo.ask(server, "PUT", geo.path("t") + "/unload")


def test_acknowledgements_of_the_messages_that_a_restore_has_lost_remove_no_new_ones(start, tmp_path):
    a, b = start("a"), start("b")
    geo.join([a, b], deduplicationEnabled=True)
    replicated = {"replicate_subscription_state_enabled": True}
    with geo.connected(a) as client:
        client.subscribe(geo.topic("t"), "s", **replicated)
        until(lambda: subscription(b, "t").get("isReplicated"))
    a.stop()
    back_up(a, tmp_path / "backup")
    send_in_ledgers(a.start(), numbers(10))
    until(lambda: subscription(b, "t")["msgBacklog"] == 10)
    a.stop()
    shutil.rmtree(a.folder)
    (tmp_path / "backup").rename(a.folder)
    b.stop()
    send_in_ledgers(a.start(), numbers(10, 20))

    with geo.connected(b.start()) as client:
        consumer = client.subscribe(geo.topic("t"), "s", **replicated)
        for message in receive(consumer, 10):
            consumer.acknowledge(message)
        until(lambda: subscription(b, "t")["msgBacklog"] == 0)
        # The other region reports four times a second, so this message follows the report.
        with pytest.raises(pulsar.Timeout):
            consumer.receive(1000)
        consumer.close()
    send(b, "t", ["last"])
    until(lambda: stored(a, "t")[-1:] == ["last"], what="the message from the other region")
    with geo.connected(a) as client:
        messages = receive(client.subscribe(geo.topic("t"), "s", **replicated), 11)
        assert [message.data().decode() for message in messages] == [*numbers(10, 20), "last"]


@pytest.mark.compute
def test_a_snapshot_with_the_mark_runs_no_function_until_it_is_promoted(configured, serve, tmp_path):
    original = configured(**PYTHON)
    functions = Functions(original, tmp_path)
    functions.run(*functions.up())
    functions.wait_running()
    original.stop()
    (shutil.copytree(original.folder, tmp_path / "copy", symlinks=True) / "COPY").touch()
    functions = Functions(serve(tmp_path / "copy", **PYTHON), tmp_path)
    until(lambda: "this server is a copy" in functions.statuses()[0]["error"], what="the reason")
    promote(functions.server)
    functions.wait_running()
