"""The write cache with real processes and its stored formats. Its faults are scripted on the simulation."""

import subprocess
import tarfile

import cluster
import confluent_kafka
import pulsar
import pytest
from bookies import OK, Bookie
from harness import E2E
from hulse import BINARY, until
from kafka_support import client_options, produce
from nodes import AFTER_A_FAULT, running_nodes
from pulsar_support import connected, read_all
from test_auto_recovery import tls
from test_nodes import FEW_PARTITIONS, check_backlog, owner

TOPICS = "/admin/v2/persistent/public/default"
POLICY = "/admin/v2/namespaces/public/default/writeCache"
NO_SUCH_ENTRY = 2


def stats(node, topic):
    return node.get(f"{TOPICS}/{topic}/stats").get("writeCache")


@pytest.mark.long
def test_golden_policies_crashes_and_losses_are_read(tmp_path, monkeypatch):
    """Three nodes were killed while `lost` and `unrecovered` were open. Then only `lost` was opened again, and the
    nodes stopped cleanly. A subscription keeps the messages, and nothing has a time limit."""
    with tarfile.open(E2E / "golden/write-cache-1.tar.gz") as archive:
        archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    with running_nodes(tmp_path) as nodes:
        nodes.fill_etcd()
        for number in range(3):
            folders = {"journalDirectory": f"node{number}", "ledgerDirectories": f"node{number}"}
            nodes.add(bookieId=f"golden{number}", **folders, **FEW_PARTITIONS).start(wait=False)
        nodes.announce(AFTER_A_FAULT)
        until(lambda: all(node.healthy() for node in nodes.all), 120, "the health checks")
        node = nodes.all[0]
        for topic in ("lost", "unrecovered", "own", "synced"):
            check_backlog(node, topic)

        policies = POLICY, f"{TOPICS}/own/writeCache", f"{TOPICS}/synced/writeCache"
        assert [node.get(path) for path in policies] == [20, 50, 0]
        assert (stats(node, "own")["syncWithinMs"], stats(node, "own")["possibleLosses"]) == (50, 0)
        assert stats(node, "synced") is None
        loss = {"possibleLosses": 1, "lastPossibleLossTimeStamp": 1798887695491, "lastPossibleLossAfter": "7:4"}
        assert stats(node, "lost").items() >= (loss | {"syncWithinMs": 20}).items()
        # No bookie has crashed since, so only the stored mark of the ledger tells of the loss.
        assert not any("compared this bookie's ledgers" in node.log_text() for node in nodes.all)
        assert stats(node, "unrecovered").items() >= {"possibleLosses": 1, "lastPossibleLossAfter": "8:4"}.items()


@pytest.mark.long
def test_the_kill_of_one_node_takes_nothing(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, *_ = nodes.start(3, **FEW_PARTITIONS)
        nodes.announce(AFTER_A_FAULT)
        nodes.run("status", "--wait")
        assert first.call("POST", POLICY, 1000)[0] == 204
        with connected(first) as client:
            client.subscribe("t", "s").close()
            victim, producer = owner(nodes, first, "t"), client.create_producer("t")
            producer.send(b"0")
            until(lambda: stats(victim, "t")["active"], 120, "the write cache")
            for number in range(1, 50):
                producer.send(b"%d" % number)
            victim.kill9()
            victim.start()
        with connected(victim) as client:
            reader = client.create_reader("t", pulsar.MessageId.earliest)
            assert [int(reader.read_next(120_000).data()) for _ in range(50)] == list(range(50))
        assert stats(victim, "t")["possibleLosses"] == 0


@pytest.mark.long
def test_an_idempotent_producer_of_librdkafka_goes_on_after_a_lost_tail(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, *_ = nodes.start(3, "--kafka", **FEW_PARTITIONS)
        nodes.announce(AFTER_A_FAULT)
        nodes.run("status", "--wait")
        assert first.call("POST", POLICY, 1000)[0] == 204
        with connected(first) as client:
            client.subscribe("t", "s").close()
        options = client_options(",".join(f"{node.host.address}:9092" for node in nodes.all))
        producer = confluent_kafka.Producer(options | {"enable.idempotence": True, "linger.ms": 0})

        def loses_a_tail():
            """The last batch is confirmed from memory, unless a commit happens to follow it at once."""
            for _ in range(5):
                produce(producer, "t", [b"before"])
            for node in nodes.all:
                node.process.kill()
            for node in nodes.all:
                node.kill9()
                node.start(wait=False)
            answers = []
            # The client retries this batch, and librdkafka would then not go on after UNKNOWN_PRODUCER_ID either.
            producer.produce("t", b"after", on_delivery=lambda error, _: answers.append(error))
            producer.flush(180)
            assert answers == [None]
            with connected(first) as client:
                texts = read_all(client, "t")
            assert texts[-1] == "after" and texts[-2] != "after"
            return texts.count("before") < 5 * texts.count("after")

        until(loses_a_tail, 600, "a lost tail")


def test_a_crashed_bookie_that_cannot_connect_to_others_stays_in_doubt(tmp_path):
    """Without a trust store, a bookie with TLS serves its port, but opens no connections."""
    cached, synced = 7, 8
    with running_nodes(tmp_path) as nodes:
        cluster.initialize(nodes.server.store)
        uri = f"metadata-store:{nodes.server.store}"
        bookie = Bookie(tmp_path / "bookie", uri, **tls(tmp_path / "keys") | {"tlsTrustStore": "", "zkTimeout": 2000})

        def metadata(ledger, *words):
            command = [BINARY, "shell", "--set", f"metadataServiceUri={uri}", "ledgermetadata", "-l", str(ledger)]
            return subprocess.check_output([*command, *words], text=True, timeout=120)

        try:
            client = bookie.start().connect()
            for ledger, custom in ((cached, 'customMetadata { key: "hulse.write-cache-1" value: "" }'), (synced, "")):
                (tmp_path / "metadata").write_text(
                    "BookieMetadataFormatVersion\t2\nquorumSize: 2\nensembleSize: 2\nlength: 0\nlastEntryId: -1\n"
                    f'segment {{ ensembleMember: "{bookie.id}" ensembleMember: "other" firstEntryId: 0 }}\n'
                    f'state: OPEN\ndigestType: DUMMY\npassword: ""\nackQuorumSize: 2\n{custom}\n'
                )
                metadata(ledger, "-restorefromfile", tmp_path / "metadata")
                assert client.add(ledger, 0, b"first") == OK
            bookie.kill9()
            client = bookie.start().connect()
            until(lambda: client.read(synced, 1) == NO_SUCH_ENTRY, 120, "the end of the doubt")
            until(lambda: bookie.id.encode() + b"\n" in nodes.stored(b"/ledgers/00/0000/L0007"), 120, "the note")
            assert client.read(cached, 0) == b"first" and client.read(cached, 1) != NO_SUCH_ENTRY

            # The doubt outlasts a clean stop.
            bookie.stop()
            assert "compared this bookie's ledgers" not in bookie.log_text()
            bookie.arguments.append("--accept-log-loss")
            client = bookie.start().connect()
            until(lambda: client.read(cached, 1) == NO_SUCH_ENTRY, 120, "the end of the doubt")
            until(lambda: "compared this bookie's ledgers" in bookie.log_text(), 120, "the end of the comparison")
        finally:
            if bookie.process:
                bookie.kill9()
