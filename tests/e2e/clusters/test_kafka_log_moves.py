"""Kafka's compaction together with moving bundles, tenants, offloading, transactions and a Pulsar subscription."""

import random

import pytest
from hulse import free_port, until
from kafka_support import SECONDS, produce
from test_kafka_log import EAGER
from test_kafka_records import Clients, receive

pytestmark = pytest.mark.long

TENANTS = ["one", "two"]


def test_compacted_topics_keep_their_latest_records_while_they_move(start_cluster, tmp_path):
    running, ports, chance = start_cluster(), [free_port(), free_port()], random.Random(1)
    (tmp_path / "cold").mkdir()
    keys = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{tmp_path}/cold"}
    keys |= {"managedLedgerOffloadAutoTriggerSizeThresholdBytes": 0, "managedLedgerOffloadDeletionLagMs": 0}
    keys |= {"transactionCoordinatorEnabled": "true", "maxMessageSize": 100_000}
    keys |= {"brokerServiceCompactionMonitorIntervalInSeconds": 1}
    broker, other = (running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}", **keys) for port in ports)
    # It reads the topic-level policies from the broker that stops first.
    other.announce("connection lost")
    clients, committed = Clients(broker, ports), {tenant: [] for tenant in TENANTS}
    with clients.cleanup:
        for tenant in TENANTS:
            clients.rest("PUT", f"/admin/v2/tenants/{tenant}", {"allowedClusters": broker.get("/admin/v2/clusters")})
            clients.rest("PUT", f"/admin/v2/namespaces/{tenant}/n", {})
            clients.topic(name=f"{tenant}/n/t", max_message_bytes="300000", **EAGER)
        clients.rest("PUT", "/admin/v2/persistent/one/n/t/subscription/s")
        producer = clients.producer(transactional_id="writer")
        producer.init_transactions(SECONDS)
        for commits in (True, True, False):
            producer.begin_transaction()
            for tenant in TENANTS:
                for size in (10, 150_000, 0):
                    key, value = b"%d" % chance.randrange(4), chance.randbytes(size)
                    (offset,) = produce(producer, f"{tenant}/n/t", [value], key=key)
                    committed[tenant] += [(offset, key, value)] * commits
                clients.rest("PUT", f"/admin/v2/namespaces/{tenant}/n/unload")
            (producer.commit_transaction if commits else producer.abort_transaction)(SECONDS)

        def is_compacted(tenant):
            stats = broker.get(f"/admin/v2/persistent/{tenant}/n/t-partition-0/internalStats")
            return (
                stats["cursors"]["__compaction"]["markDeletePosition"] == stats["lastConfirmedEntry"]
                or not stats["totalSize"]
            )

        until(lambda: all(map(is_compacted, TENANTS)), SECONDS, "the compaction")
        until(lambda: any((tmp_path / "cold").glob("*-ledger-*")), SECONDS, "the offloading")
        for tenant in TENANTS:
            latest = sorted({record[1]: record for record in committed[tenant]}.values())
            read = receive(clients.consumer(f"{tenant}/n/t"), len(latest))
            assert [(one.offset(), one.key(), one.value()) for one in read] == latest
        consumer = clients.pulsar().subscribe("one/n/t", "s")
        assert [consumer.receive(60_000).data() for _ in committed["one"]] == [one[2] for one in committed["one"]]
