"""The last of three nodes after `hulse node abandon`, from golden data. Its port has a key, and it has crashed.

Messages are numbers, and their keys are the remainders of five. This was given up:

| Topic | Messages | Lost |
|---|---|---|
| `gap` | 0 to 8 | 3 to 5, and the end is unknown |
| `table` | 0 to 9 | The compacted ledger |
| `holes` | 0 to 9 | 6 and 9 in the compacted ledger |
| `outdated` | 0 to 10 | The second compacted ledger, and the state of the cursor that names it |
| `typed` | None | The schema |
"""

import contextlib
import json
import subprocess
import tarfile

import pulsar
import pytest
from cluster_faults import freeze
from harness import E2E
from hulse import BINARY, until
from nodes import AFTER_A_FAULT, running_nodes
from pulsar.schema import Integer, JsonSchema, Record
from pulsar_support import connected
from test_identity import admits_strangers
from test_nodes import FEW_PARTITIONS, check_backlog, shell, unload, write

COOKIE = {"bookieId": "golden", "journalDirectory": "node0", "ledgerDirectories": "node0"}
TOPICS = "/admin/v2/persistent/public/default"


class Row(Record):
    number = Integer()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("abandoned")
    with tarfile.open(E2E / "golden/abandoned-1.tar.gz") as archive:
        archive.extractall(folder)
    (folder / "cold").mkdir()
    keys = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{folder}/cold"}
    keys |= {"managedLedgerOffloadDeletionLagMs": 0, "defaultRetentionTimeInMinutes": -1}
    with contextlib.chdir(folder), running_nodes(folder) as nodes:
        nodes.fill_etcd()
        nodes.start(1, **COOKIE, **FEW_PARTITIONS, **keys, defaultRetentionSizeInMB=-1)
        nodes.announce(f"{AFTER_A_FAULT}|entries are lost")
        yield nodes


def admin(node, *words):
    return subprocess.check_output([BINARY, "admin", "--admin-url", node.web, "topics", *words], timeout=120)


def read(node, topic, last):
    with connected(node) as client:
        reader = client.create_reader(topic, pulsar.MessageId.earliest, is_read_compacted=True)
        return [*iter(lambda: int(reader.read_next(120_000).data()), last), last]


def test_the_claim_the_key_and_the_doubt_are_read(nodes):
    (node,) = nodes.all
    assert not admits_strangers(node)
    key = nodes.stored(b"/ledgers/underreplication/hulse-port-key-1")
    with tarfile.open(E2E / "golden/abandoned-1.tar.gz") as archive:
        assert archive.extractfile("node0/hulse/PORT_KEY-1").read() == key
    shell(nodes, "simpletest", "-e", "1", "-w", "1", "-a", "1", "-n", "1")
    # The generation follows the cluster's id. This is the fourth start.
    claim = nodes.stored(b"/ledgers/underreplication/hulse-claims-1/golden")
    assert nodes.stored(b"/ledgers/INSTANCEID") + b"\x10\x04" in claim
    until(lambda: '"doubt":"Crashed"' in node.log_text(), 120)


def test_a_ledger_with_lost_entries_is_offloaded(nodes):
    (node,) = nodes.all
    assert read(node, "gap", 8) == [0, 1, 2, 6, 7, 8]
    first, *_ = node.get(f"{TOPICS}/gap/internalStats")["ledgers"]
    assert first["entries"] == 9
    assert node.call("PUT", f"{TOPICS}/gap/offload", {"ledgerId": 2**62, "entryId": 0})[0] == 204
    admin(node, "offload-status", "-w", "gap")
    until(lambda: nodes.stored(b"/ledgers/00/0000/L%04d" % first["ledgerId"]) is None, 120)
    unload(node, "gap")
    assert read(node, "gap", 8) == [0, 1, 2, 6, 7, 8]


@pytest.mark.parametrize(
    ("topic", "expected"), [("table", [5, 6, 7, 8, 9]), ("holes", [5, 7, 8, 9]), ("outdated", [6, 7, 8, 9, 10])]
)
def test_the_log_takes_the_place_of_a_lost_compacted_ledger(nodes, topic, expected):
    (node,) = nodes.all
    assert read(node, topic, expected[-1])[-len(expected) :] == expected
    if topic == "outdated":
        # A system log has no retention, so only this cursor keeps the last copy.
        stats = node.get(f"{TOPICS}/{topic}/internalStats")
        assert stats["cursors"]["__compaction"]["markDeletePosition"] == f"{stats['ledgers'][0]['ledgerId']}:-1"
        admin(node, "compact", topic)
    until(lambda: node.get(f"{TOPICS}/{topic}/compaction")["status"] == "SUCCESS", 120)
    assert read(node, topic, expected[-1]) == expected


@pytest.mark.long
def test_a_namespace_that_may_lose_topic_policies_is_held(tmp_path):
    with running_nodes(tmp_path) as nodes:
        *lost, node = nodes.start(3, **FEW_PARTITIONS, zkTimeout=4000)
        nodes.run("status", "--wait")
        nodes.announce(f"{AFTER_A_FAULT}|entries are lost")
        write(node, "t")
        admin(node, "set-retention", "-t", "1d", "-s", "1G", "t")
        # Otherwise the second could help to recover the ledgers of the first, and no policy would be in doubt.
        for other in lost:
            freeze(other.process)
        for other in lost:
            other.kill9()
        abandon = ("abandon", *(other.id for other in lost))

        def holds():
            cursor = nodes.stored(b"/managed-ledgers/public/default/persistent/t/hulse-restored")
            return cursor is not None, b"hulse.held-1" in nodes.stored(b"/admin/policies/public/default")

        assert "unsubscribe -s hulse-restored public/default" in nodes.run(*abandon)
        assert holds() == (False, False)
        nodes.run(*abandon, "--yes")
        assert holds() == (True, True)
        namespace = "/admin/v2/namespaces/public/default"
        until(lambda: node.call("PUT", f"{namespace}/unload")[0] == 204, 120)
        check_backlog(node, "t")
        assert node.get(f"{TOPICS}/t/stats")["subscriptions"]["hulse-restored"]["msgBacklog"] == 5
        assert node.call("POST", f"{namespace}/unsubscribe/hulse-restored")[0] == 204
        assert holds() == (False, False)


def test_a_producer_brings_a_lost_schema_back(nodes):
    (node,) = nodes.all
    lost = "/admin/v2/schemas/public/default/typed/schema/0"
    assert node.call("GET", lost)[0] == 404
    with connected(node) as client:
        producer = client.create_producer("typed", schema=JsonSchema(Row))
        consumer = client.subscribe("typed", "s", schema=JsonSchema(Row))
        producer.send(Row(number=1))
        assert consumer.receive(120_000).value().number == 1
    assert json.loads(node.get(lost)["data"])["name"] == "Row"
