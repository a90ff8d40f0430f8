"""A bookie of its own in a cluster of ZooKeeper's: starts, refusals, restarts, lost sessions, full disks."""

import os
import shutil
import signal

import pytest

import languages
from bookies import OK, READ_ONLY, Bookie, ZooKeeper, put
from hulse import until

MB = 1 << 20


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory):
    if not ZooKeeper.is_installed():
        languages.missing("ZooKeeper")
    server = ZooKeeper(tmp_path_factory.mktemp("zookeeper") / "zk").start()
    server.initialize()
    yield server
    server.stop()


@pytest.fixture
def bookie_of(zookeeper, tmp_path):
    """Makes bookies of the cluster; afterwards they are stopped cleanly and their logs scanned."""
    made = []

    def make(folder=None, **settings):
        bookie = Bookie(folder or tmp_path / f"bookie{len(made)}", zookeeper.uri, **settings)
        bookie.log_path = str(tmp_path / f"bookie{len(made)}.log")
        made.append(bookie)
        return bookie

    yield make
    for bookie in made:
        if bookie.process:
            bookie.stop()
        assert bookie.unannounced() == []


def test_it_starts_serves_and_comes_back_with_its_data(bookie_of):
    bookie = bookie_of().start()
    assert bookie.id in bookie.listed() and bookie.gauge("bookie_SERVER_STATUS") == 1
    assert bookie.get("/api/v1/bookie/state")["running"] is True
    assert bookie.get("/api/v1/bookie/sanity") == {"passed": True, "readOnly": False}
    info = bookie.get("/api/v1/bookie/list_bookie_info")
    assert info[bookie.id].startswith(": {Free: ")
    client = bookie.connect()
    assert [client.add(7, entry, b"entry %d" % entry) for entry in range(20)] == [OK] * 20
    bookie.stop()
    assert "registered" in bookie.log_text()

    bookie.start()
    client = bookie.connect()
    assert [client.read(7, entry) for entry in (0, 19)] == [b"entry 0", b"entry 19"]
    assert client.add(7, 20, b"twenty") == OK
    # The node of the killed process is waited for.
    bookie.kill9()
    bookie.start()
    client = bookie.connect()
    assert client.read(7, 20) == b"twenty" and bookie.id in bookie.listed()
    assert bookie.gauge("bookkeeper_server_ADD_ENTRY_IN_PROGRESS") == 0


def test_other_folders_and_other_clusters_are_refused(bookie_of, tmp_path):
    bookie = bookie_of().start()
    assert bookie.connect().add(1, 0, b"x") == OK
    in_use = bookie.refused(bookiePort=0, allowEphemeralPorts="true", bookieId=bookie.id, httpServerEnabled="false")
    assert "in use by another process" in in_use
    bookie.stop()

    other = f"{tmp_path}/other"
    error = bookie.refused(ledgerDirectories=f"{bookie.folder}/ledgers,{other}")
    assert f"ledgerDirectories is now `{bookie.folder}/ledgers,{other}`" in error and "allowStorageExpansion=true" in error
    error = bookie.refused(bookieId="renamed")
    assert "the bookie's id is now `renamed`" in error and f"bookieId={bookie.id}" in error
    error = bookie.refused(metadataServiceUri="metadata-store:memory:local")
    assert "INSTANCEID is now" in error
    error = bookie.refused(metadataServiceUri=bookie.settings["metadataServiceUri"].replace("/ledgers", "/nothing"))
    assert "`/nothing` does not exist" in error and "initnewcluster" in error
    error = bookie.refused(metadataServiceUri=bookie.settings["metadataServiceUri"].replace("+hier", "+longhier"))
    assert "write `zk+hierarchical://" in error
    error = bookie.refused(bookieAuthProviderFactoryClass="org.example.Auth")
    assert "cannot start with bookieAuthProviderFactoryClass (--set): access would not be restricted" in error

    # A wiped disk must not come back empty.
    shutil.move(f"{bookie.folder}/journal/hulse", f"{bookie.folder}/away")
    error = bookie.refused()
    assert "a disk is not mounted, or was wiped" in error
    shutil.rmtree(f"{bookie.folder}/journal")
    os.mkdir(f"{bookie.folder}/journal")
    shutil.move(f"{bookie.folder}/away", f"{bookie.folder}/journal/hulse")
    bookie.start()
    assert bookie.connect().read(1, 0) == b"x"


@pytest.mark.long
def test_a_lost_session_and_a_restarted_zookeeper(bookie_of, zookeeper):
    first, second = bookie_of().start(), bookie_of().start()
    for pattern in ("no longer registered", "metadata", "cannot register", "zookeeper_client"):
        first.announce(pattern)
        second.announce(pattern)
    assert {first.id, second.id} <= set(second.listed())
    client = first.connect()
    first.process.send_signal(signal.SIGSTOP)
    until(lambda: first.id not in second.listed(), what="the end of the session")
    first.process.send_signal(signal.SIGCONT)
    until(lambda: first.id in second.listed(), what="the registration")
    assert client.add(3, 0, b"still there") == OK

    zookeeper.stop()
    assert client.add(3, 1, b"without metadata") == OK
    assert client.read(3, 0) == b"still there"
    zookeeper.start()

    def both_listed():
        try:
            return {first.id, second.id} <= set(first.listed()) and first.gauge("bookie_SERVER_STATUS") == 1
        except OSError:
            return False

    until(both_listed, seconds=60, what="both registrations")
    assert client.read(3, 1) == b"without metadata"


def test_read_only_by_order_and_by_a_full_disk(bookie_of, small_disk):
    bookie = bookie_of(
        small_disk / "bookie",
        diskCheckInterval=50,
        diskUsageThreshold="0.8",
        diskUsageWarnThreshold="0.8",
        minUsableSizeForHighPriorityWrites=1,
    )
    bookie.announce("storage is read-only|log directory|disk")
    bookie.start()
    client = bookie.connect()
    assert client.add(5, 0, b"room") == OK

    status, answer = put(bookie, "/api/v1/bookie/state/readonly", {"readOnly": True})
    assert (status, answer) == (200, {"readOnly": True})
    until(lambda: bookie.listed("ro") == [bookie.id] and bookie.id not in bookie.listed(), what="the other list")
    assert client.add(5, 1, b"no") == READ_ONLY and client.read(5, 0) == b"room"
    until(lambda: bookie.gauge("bookie_SERVER_STATUS") == 0, what="the gauge")
    put(bookie, "/api/v1/bookie/state/readonly", {"readOnly": False})
    until(lambda: bookie.id in bookie.listed() and bookie.listed("ro") == [], what="the first list")
    assert client.add(5, 1, b"yes") == OK

    filler = small_disk / "filler"
    free = os.statvfs(small_disk).f_bavail * os.statvfs(small_disk).f_frsize
    with open(filler, "wb") as file:
        for _ in range(free // MB - 20):
            file.write(b"." * MB)
    until(lambda: bookie.listed("ro") == [bookie.id], what="a read-only bookie")
    assert client.add(5, 2, b"no") == READ_ONLY and client.read(5, 1) == b"yes"
    assert bookie.get("/api/v1/bookie/state")["readOnly"] is True
    filler.unlink()
    until(lambda: bookie.id in bookie.listed() and bookie.listed("ro") == [], what="a writable bookie")
    assert client.add(5, 2, b"room again") == OK
    bookie.stop()
