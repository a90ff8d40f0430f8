"""Transactions beyond the Java client's scenario on one server: under kill -9, across brokers, switched off, unused."""

import tarfile

import pytest

import cluster
import languages
import transactions
from hulse import HERE

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def java():
    return languages.java()


def test_each_input_is_reflected_once_whenever_the_server_is_killed(java, server):
    transactions.exactly_once(java, server, rounds=30, seed=1)
    assert server.metric("pulsar_txn_tb_active_total") == 0


def test_a_folder_with_transactions_in_their_first_format_opens_whole(java, configured, tmp_path):
    """The scenario `leave` wrote it, with a time-out of a hundred years, and the server was killed. It is never written anew."""
    with tarfile.open(languages.HERE / "golden" / "transactions-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    server = configured()
    buffer = server.get("/admin/v3/transactions/transactionBufferStats/public/default/golden")
    assert buffer["ongoingTxnSize"] == 1 and buffer["recoverStartTime"] > 0 and buffer["recoverEndTime"] > 0
    transactions.play(java, server, "take-over", topic="golden", coordinator=0, sequence=1)


def test_coordinators_reach_topics_of_other_brokers(java, tmp_path):
    running = cluster.Cluster(tmp_path, cluster.etcd(tmp_path / "etcd"), hosts=[HERE])
    try:
        coordinating, serving = (running.broker(transactionCoordinatorEnabled="true", loadBalancerEnabled="false") for _ in range(2))
        # Without load balancing, whoever is asked first has them.
        assert {one["brokerServiceUrl"] for one in coordinating.get("/admin/v3/transactions/coordinators")} == {coordinating.url}
        languages.run(java, serving, "transactions")
        assert serving.owner("looked-at") == serving.url
        assert coordinating.metric("pulsar_txn_created_total") > 0
    finally:
        try:
            running.stop_brokers()
        finally:
            running.stop()


def test_clients_are_refused_while_they_are_switched_off(java, configured):
    server = configured(transactionCoordinatorEnabled="false")
    server.announce("has transactions enabled.*Pulsar-Java")
    languages.run(java, server, "no-transactions")


def test_nothing_shows_while_nobody_uses_them(server):
    client = transactions.connect(server)
    consumer = client.subscribe("plain", "s")
    client.create_producer("plain").send(b"a")
    consumer.acknowledge(consumer.receive(20_000))
    client.close()
    # The jobs that look for the logs of transactions run on every server.
    lines = server.get("/metrics/", raw=True).splitlines()
    metrics = "\n".join(line for line in lines if not line.startswith("hulse_job_last_success"))
    assert "pulsar_txn" not in metrics and "transaction" not in metrics
