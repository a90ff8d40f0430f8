"""Corrupt replicas are repaired from good ones, and `hulse verify --repair` removes orphans."""

import json
import pathlib

import pytest
from hulse import until
from offloading import SETTINGS, Topic, command, payload
from test_auto_recovery import shell
from test_metadata_restore import add_schema, change
from test_store_continuity import holds

pytestmark = pytest.mark.long

PATIENT = {"metadataStoreSessionTimeoutMillis": 30_000}


def verify(broker, *options):
    code, text = command(broker, "verify", "--output", "json", *options, "public/default")
    assert text.startswith("{"), text
    return code, json.loads(text.splitlines()[0])


def corrupt(bookie, message):
    bookie.announce("corrupt")
    segment = min(pathlib.Path(bookie.folder).rglob("*.seg"))
    with segment.open("r+b") as file:
        file.seek(file.read().index(message) + 100)
        file.write(b"rotten")


@pytest.mark.parametrize("finder", ["read", "scrub"])
def test_a_corrupt_replica_is_repaired_before_the_other_is_lost(start_cluster, finder):
    running = start_cluster(bookies=2, zkTimeout=30_000)
    (rotten, other), broker = running.bookies, running.broker((2, 2, 2), **SETTINGS, **PATIENT)
    topic = Topic(broker, "t")
    topic.fill(range(20), 1000)
    ledger = topic.ledgers()[0]["ledgerId"]
    if finder == "scrub":
        # Only full segments are scrubbed.
        Topic(broker, "filler").publish(range(70), 1 << 20, window=1)
        rotten.settings |= {"localScrubInterval": 1, "localScrubBytesPerSecond": 1 << 30}
    broker.stop()
    rotten.stop()
    for number in (7, 8, 19):
        corrupt(rotten, payload(number, 1000))
    rotten.start()
    if finder == "read":
        assert not holds(rotten, ledger, 7)
    until(lambda: "repaired corrupt entries" in rotten.log_text(), 90, "the repair")
    assert all(holds(rotten, ledger, entry) for entry in range(20))

    topic.server = running.broker(**SETTINGS, **PATIENT)
    topic.server.announce(other.id)
    other.stop()
    rotten.stop()
    rotten.start()
    topic.check(range(20), 1000)


def ledger_metadata(running, ledger):
    shell(running, "ledgermetadata", "-ledgerid", str(ledger), "-dumptofile", str(running.folder / "dump"))
    return (running.folder / "dump").read_bytes()


def set_ledger_metadata(running, ledger, value, *options):
    (running.folder / "value").write_bytes(value)
    shell(
        running, "ledgermetadata", "-ledgerid", str(ledger), "-restorefromfile", str(running.folder / "value"), *options
    )


def test_verify_finds_and_rewrites_a_missing_replica(start_cluster):
    running = start_cluster(bookies=3, zkTimeout=30_000)
    broker = running.broker((2, 2, 2), **SETTINGS, **PATIENT)
    topic = Topic(broker, "t")
    topic.fill(range(20), 1000)
    ledger = topic.ledgers()[0]["ledgerId"]
    empty, former, _ = sorted(running.bookies, key=lambda bookie: holds(bookie, ledger))
    value = ledger_metadata(running, ledger).replace(former.id.encode(), empty.id.encode())
    set_ledger_metadata(running, ledger, value, "-update")

    assert verify(broker)[0] == 0
    code, report = verify(broker, "--replicas", "--repair")
    assert code == 1 and f"20 bad entries on bookie {empty.id}" in report["repair"]["planned"][0], report
    assert not holds(empty, ledger)
    assert verify(broker, "--replicas", "--repair", "--yes")[0] == 0
    assert all(holds(empty, ledger, entry) for entry in range(20))


def test_orphans_are_removed_and_nothing_else(start_cluster, tmp_path):
    running, cold = start_cluster(zkTimeout=30_000), tmp_path / "cold"
    cold.mkdir()
    store = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{cold}"}
    broker = running.broker(metadataStoreSessionTimeoutMillis=8000, **SETTINGS, **store)
    topic, deleted = Topic(broker, "t"), Topic(broker, "deleted")
    for each in (topic, deleted):
        each.fill(range(25), 1000)
    change(broker, "PUT", f"{topic.path}/subscription/s", {"ledgerId": -1, "entryId": -1})
    change(broker, "POST", f"{topic.path}/subscription/s/skip/1")
    add_schema(broker, "t", "a")
    stats = broker.get(f"{topic.path}/internalStats")
    schema = broker.get("/admin/v2/schemas/public/default/t/metadata")["info"]["ledgerId"]
    closed, current = (ledger["ledgerId"] for ledger in topic.ledgers())
    models = [current, stats["cursors"]["s"]["cursorLedger"], schema]
    models.append(deleted.ledgers()[-1]["ledgerId"])
    orphans = {
        ledger: ledger_metadata(running, model) for ledger, model in [(closed, closed), *enumerate(models, 9000)]
    }
    change(broker, "DELETE", f"{deleted.path}?force=true")
    topic.offload()
    topic.await_offloaded()
    until(lambda: not shell(running, "ledgermetadata", "-ledgerid", str(closed)), what="the deletion from bookies")
    for ledger, value in orphans.items():
        set_ledger_metadata(running, ledger, value)
    objects = set(cold.glob("*-ledger-*"))
    for path in objects:
        (cold / f"00000000{path.name[8:]}").write_bytes(path.read_bytes())

    code, text = command(broker, "verify", "--repair", "public/default")
    assert code == 3 and "5 ledgers and 2 objects" in text and "the schema public/default/t" in text, text
    assert command(broker, "verify", "--yes", "public/default")[0] == 2
    # The broker does not take the caller's word that a ledger is an orphan.
    change(broker, "POST", "namespaces/public/default/orphans", {"ledgers": models})

    version = broker.get(f"{topic.path}/internal-info")["version"]
    code, report = verify(broker, "--repair", "--yes")
    assert code == 3 and len(report["repair"]["repaired"]) == 5, report
    assert ["--exclusive-storage" in kept for kept in report["repair"]["kept"]] == [True, True]
    # An owner that was about to list ledger 9000 can no longer do so.
    assert broker.get(f"{topic.path}/internal-info")["version"] > version
    assert verify(broker, "--repair", "--yes", "--exclusive-storage")[0] == 0
    assert set(cold.glob("*-ledger-*")) == objects
    broker.announce("fenced|closed without storing its final state")
    topic.unload()
    topic.publish(range(25, 30), 1000)
    topic.check(range(30), 1000)
    assert verify(broker)[0] == 0

    shell(running, "deleteledger", "-ledgerid", str(schema), "-force")
    set_ledger_metadata(running, 9010, orphans[9002])
    code, report = verify(broker, "--repair", "--yes")
    assert code == 1 and f"ledger {schema}" in report["damaged"][0], report
    assert "last good copy" in report["repair"]["kept"][0]
