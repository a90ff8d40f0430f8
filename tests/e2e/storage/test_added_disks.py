"""A standalone server with several disks, and the node that grows from it."""

import os
import shutil
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path

import pulsar
import pytest
from harness import E2E
from hulse import BINARY, Server, until
from nodes import AFTER_A_FAULT, refusal, running_nodes
from pulsar_support import connected

SMALL_LEDGERS = {"managedLedgerMaxEntriesPerLedger": 2, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
SETTINGS = {"journalPrefillSegments": "false", "allowStorageExpansion": "true"} | SMALL_LEDGERS
TORN = "the last commit of the log is incomplete"
Start = Callable[..., Server]


def has(folder: Path, text: bytes) -> bool:
    with next(folder.glob("hulse/log/*.seg")).open("rb") as segment:
        return text in segment.read(16 << 20)


def publish_onto_disks(server: Server, sent: list[bytes], *disks: Path) -> None:
    """Sends messages until each of the disks has one of them."""
    mark = b"message %d-" % len(sent)
    with connected(server) as client:
        client.subscribe("kept", "all").close()
        producer = client.create_producer("kept")
        for number in range(500):
            sent.append(mark + b"%d" % number)
            producer.send(sent[-1])
            if number % 10 == 9 and all(has(disk, mark) for disk in disks):
                return
    raise AssertionError("a disk gets no messages")


def check(server: Server, sent: list[bytes]) -> None:
    with connected(server) as client:
        reader = client.create_reader("kept", pulsar.MessageId.earliest)
        assert [reader.read_next(120_000).data() for _ in sent] == sent


def crash_and_start(server: Server, *disks: Path) -> None:
    server.announce(TORN)
    server.kill9()
    server.settings["journalDirectories"] = ",".join(map(str, disks))
    server.start()


def refused(folder: Path | str, *disks: Path) -> str:
    keys = [
        "brokerServicePort=0",
        "webServicePort=0",
        "kafkaListeners=",
        "allowStorageExpansion=true",
        f"journalDirectories={','.join(map(str, disks))}",
    ]
    return str(refusal([BINARY, "standalone", f"--data-dir={folder}", *(f"--set={key}" for key in keys)]))


def run(*words: Path | str) -> None:
    subprocess.run(words, check=True, timeout=120)


@pytest.mark.long
def test_disks_are_added_and_moved_between_crashes(configured: Start, tmp_path: Path) -> None:
    server, second, third = configured(**SETTINGS), tmp_path / "second", tmp_path / "third"
    sent: list[bytes] = []
    publish_onto_disks(server, sent)
    assert Path(server.folder, "FORMAT").read_text() == "hulse data folder 1\n"
    for disks in [[second], [third, second]]:
        crash_and_start(server, *disks)
        publish_onto_disks(server, sent, *disks)
    assert Path(server.folder, "FORMAT").read_text() == "hulse data folder 3\n"
    server.kill9()
    crash_and_start(server, Path(server.folder), second.rename(tmp_path / "moved"), third)
    check(server, sent)

    server.stop()
    server.arguments.append("--wipe-data")
    assert server.start().get("/admin/v2/persistent/public/default") == []
    assert not has(third, b"message ")


def test_the_first_disk_is_added_only_on_request(configured: Start, tmp_path: Path) -> None:
    server, disk = configured(**SETTINGS), tmp_path / "disk"
    sent: list[bytes] = []
    server.announce("journalDirectories is not used")
    for allowed, is_used in [("false", False), ("true", True), ("false", True)]:
        server.settings["allowStorageExpansion"] = allowed
        crash_and_start(server, disk)
        publish_onto_disks(server, sent, *([disk] if is_used else []))
        assert disk.exists() == is_used
    check(server, sent)


def test_an_interrupted_addition_is_finished(configured: Start, tmp_path: Path) -> None:
    server, disks = configured(**SETTINGS), list[Path]()
    sent: list[bytes] = []
    publish_onto_disks(server, sent)
    # Each obstacle ends the start at another step: before the format is raised, the log is listed, or it is renamed.
    for number, name in enumerate(["FORMAT.new", "DISKS-1.unfinished", tmp_path / "disk2/hulse/log/obstacle"]):
        server.kill9()
        disks.append(tmp_path / f"disk{number}")
        (disks[-1] / "hulse").mkdir(parents=True)
        (disks[-1] / "hulse/FORMAT").write_text("hulse data folder 1\n")
        (obstacle := Path(server.folder, name)).mkdir(parents=True)
        assert "cannot use" in refused(server.folder, *disks)
        obstacle.rmdir()
        crash_and_start(server, *disks)
        publish_onto_disks(server, sent, disks[-1])
    check(server, sent)


def test_a_replaced_disk_is_noticed_once_and_a_new_one_is_not(configured: Start, tmp_path: Path) -> None:
    server, disk, copy = configured(**SETTINGS), tmp_path / "disk", tmp_path / "copy"
    publish_onto_disks(server, [])
    server.stop()
    for _ in range(2):
        crash_and_start(server, disk)
    server.kill9()
    assert "may lack entries" not in server.log_text()
    run("cp", "-a", disk, copy)
    for _ in range(2):
        crash_and_start(server, copy)
    assert server.log_text().count("may lack entries") == 1


def test_topics_leave_a_full_disk(small_disk: Path, tmp_path: Path) -> None:
    server = Server(
        small_disk / "data", settings={"journalDirectories": tmp_path / "second", "allowStorageExpansion": "true"}
    )
    server.log_path = tmp_path / "data.log"
    try:
        with connected(server.start()) as client:
            consumer = client.subscribe(topics := [f"t{number}" for number in range(8)], "all")
            producers = [client.create_producer(topic, send_timeout_millis=120_000) for topic in topics]
            with open(small_disk / "ballast", "wb") as ballast:
                os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(small_disk).free - (50 << 20))
            for number in range(20):
                for producer in producers:
                    producer.send(data := f"{producer.topic()} {number}".encode().ljust(1 << 20))
                    # A topic that is opened again repeats its messages.
                    while consumer.receive(120_000).data() != data:
                        pass
                if "disk is full" in server.log_text():
                    break
            assert "disk is full" in server.log_text()
            until(server.healthy, what="the topic of the health check to move too")
            assert server.metric("bookie_ledger_dir_data_usage") > 75
    finally:
        server.kill9()


def test_a_missing_foreign_or_older_disk_is_refused(configured: Start, tmp_path: Path) -> None:
    disk, old_disk, old_data = (tmp_path / name for name in ["disk", "old-disk", "old-data"])
    server = configured(journalDirectories=disk, **SETTINGS)
    sent: list[bytes] = []
    server.stop()
    run("cp", "-a", disk, old_disk)
    run("cp", "-a", server.folder, old_data)
    publish_onto_disks(server.start(), sent, disk)
    server.stop()

    assert f"`{disk}` is missing" in refused(server.folder)
    assert "it is an older copy" in refused(server.folder, old_disk)
    assert "the metadata store lacks" in refused(old_data, disk)
    assert "copies of one log" in refused(server.folder, disk, old_disk)
    assert "does not belong" in refused(tmp_path / "new", disk)
    check(server.start(), sent)
    server.stop()

    unmounted = disk.rename(tmp_path / "unmounted")
    disk.mkdir()
    assert f"`{disk}` is missing" in refused(server.folder, disk)
    assert f"`{disk}` is missing" in refusal([BINARY, "backup", "--data-dir", server.folder, str(tmp_path / "backup")])
    assert not list(disk.iterdir())

    server.announce("continuing despite data loss, as requested|entry cannot be read")
    server.arguments = ["--accept-log-loss"]
    server.start().stop()
    server.arguments = []
    server.start().stop()
    assert "does not belong" in refused(server.folder, disk, unmounted)


def test_backups_cover_all_disks(configured: Start, tmp_path: Path) -> None:
    disk, file = tmp_path / "disk", tmp_path / "metadata"
    server = configured(journalDirectories=disk, **SETTINGS)
    sent: list[bytes] = []
    publish_onto_disks(server, sent, disk)
    run(BINARY, "backup", "--data-dir", server.folder, tmp_path / "data1")
    server.kill9()
    run(BINARY, "backup", "--data-dir", server.folder, tmp_path / "data2")
    assert "copies of one log" in refused(tmp_path / "data1", disk)
    check(configured(), sent)
    restored = configured(journalDirectories=(tmp_path / "data2/disks/1").rename(tmp_path / "other"))
    restored.announce(TORN)
    check(restored, sent)

    run(BINARY, "metadata", "backup", "--data-dir", server.folder, file)
    shutil.rmtree(Path(server.folder, "metadata"))
    run(BINARY, "metadata", "restore", "--yes", "--data-dir", server.folder, file)
    crash_and_start(server, disk)
    check(server, sent)


@pytest.mark.long
def test_a_node_takes_the_disks_over_and_adds_one(configured: Start, tmp_path: Path) -> None:
    second, third = tmp_path / "second", tmp_path / "third"
    server = configured(journalDirectories=second, **SETTINGS)
    sent: list[bytes] = []
    publish_onto_disks(server, sent, second)
    server.kill9()
    with running_nodes(tmp_path) as nodes:
        node, keys = nodes.add(**SETTINGS), ["journalDirectories", "ledgerDirectories"]
        del node.settings["allowStorageExpansion"]
        Path(server.folder).rename(node.folder)
        folders = f"{node.folder},{second}"
        assert f"--set journalDirectories={folders}" in nodes.run("grow", "--data-dir", node.folder)
        assert Path(node.folder, "MOVING-2").exists() and not Path(node.folder, "MOVING-1").exists()
        assert f"ledgerDirectories to `{folders}`" in refusal(node.command())
        forgetful = node.command()
        node.settings |= dict.fromkeys(keys, folders)
        check(node.start(), sent)
        node.stop()

        assert "journalDirectories is now" in refusal([*forgetful, "--set=allowStorageExpansion=true"])
        node.settings |= dict.fromkeys(keys, f"{folders},{third}")
        assert "allowStorageExpansion=true" in refusal(node.command())
        node.settings["allowStorageExpansion"] = "true"
        publish_onto_disks(node.start(), sent, third)
        nodes.announce(AFTER_A_FAULT)
        node.kill9()
        unmounted = third.rename(tmp_path / "unmounted")
        assert "a disk is not mounted" in refusal(node.command())
        shutil.rmtree(third)
        unmounted.rename(third)
        check(node.start(), sent)


def test_the_golden_backup_opens(configured: Start, tmp_path: Path) -> None:
    with tarfile.open(E2E / "golden/disks-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    assert has(tmp_path / "data0/disks/1", b"message 0-")
    check(configured(), [b"message 0-%d" % number for number in range(10)])


def test_a_node_starts_on_the_golden_ticket_of_added_disks(tmp_path: Path) -> None:
    """`hulse node grow` of 0.5.0 has left this directory and these keys of the golden backup."""
    with tarfile.open(E2E / "golden/moving-2.tar.gz") as archive:
        archive.extractall(tmp_path)
    ticket, folders = tmp_path / "node0/MOVING-2", f"{tmp_path}/node0,{tmp_path}/node0/disks/1"
    assert ticket.exists()
    with running_nodes(tmp_path) as nodes:
        nodes.fill_etcd()
        node = nodes.add(journalDirectories=folders, ledgerDirectories=folders, journalPrefillSegments="false")
        check(node.start(), [b"message 0-%d" % number for number in range(10)])
        assert not ticket.exists()
