"""Nodes on an etcd with a small quota: the compaction of its history, the warnings, and the way out when it is full."""

import itertools
import re
import subprocess
import time
import urllib.error

import cluster
import pytest
from hulse import until
from nodes import running_nodes
from pulsar_support import connected

QUOTA = 4 << 20
FEW_PARTITIONS = {"transactionCoordinatorEnabled": False}
NAMESPACE = "/admin/v2/namespaces/public/default"


def small_etcd(folder):
    return cluster.etcd(folder, f"--quota-backend-bytes={QUOTA}")


def etcdctl(nodes, *words):
    command = ["etcdctl", f"--endpoints=127.0.0.1:{nodes.server.port}", *words]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout


def write_history(node, number, size):
    """Makes the node rewrite the policies of a namespace with at least this many bytes."""
    status, text = node.call("PUT", f"{NAMESPACE}/properties", {"padding": str(number).ljust(size, "x")})
    assert status == 204, text


def exchange(node):
    with connected(node) as client:
        consumer = client.subscribe("t", "s")
        client.create_producer("t").send(b"x")
        consumer.acknowledge(consumer.receive(120_000))


@pytest.mark.long
def test_three_nodes_write_ten_times_the_quota(tmp_path):
    with running_nodes(tmp_path, small_etcd) as nodes:
        started, size = nodes.start(3, "--kafka", "--mqtt", "--amqp", "--rocketmq"), 30_000
        for number, node in zip(range(10 * QUOTA // size + 1), itertools.cycle(started)):
            write_history(node, number, size)
            if number % 200 == 0:
                exchange(node)
            # This is the load, not a wait: a twentieth of the quota in a second.
            time.sleep(20 * size / QUOTA)
        assert etcdctl(nodes, "alarm", "list") == ""
        for node in started:
            assert node.get(f"{NAMESPACE}/properties")["padding"].startswith(f"{number}x")
            assert node.metric("hulse_metadata_store_quota_bytes") == QUOTA
            assert "not compacted by Hulse" not in node.log_text()
        status = nodes.run("status")
        assert re.search(r"^etcd has used \d+ % of its 4 MB", status, re.M) and "PROBLEM  etcd" not in status, status
        figures = started[0].get("/admin/v2/bookie-figures")
        assert figures["metadataStore"]["usagePercent"] < 75
        assert [one["error"] for one in figures["bookies"].values()] == [None] * 3


@pytest.mark.long
def test_a_shared_etcd_is_left_alone_with_warnings_until_the_operator_allows_more(tmp_path):
    with running_nodes(tmp_path, small_etcd) as nodes:
        etcdctl(nodes, "put", "/registry/pod", "first")
        (node,) = nodes.start(1, **FEW_PARTITIONS)
        node.announce("the metadata store is filling")
        numbers = itertools.count()

        def has_warned():
            write_history(node, next(numbers), 10_000)
            time.sleep(0.05)
            return "the metadata store is filling" in node.log_text()

        until(has_warned, 120, "the warning")
        assert "will be full in" in node.log_text() and node.metric("hulse_metadata_store_seconds_until_full") < 3600
        status = nodes.run("status")
        assert re.search("PROBLEM  etcd .* will be full in .*\n.*`/registry/pod`.*etcdCompactionEnabled=true", status)
        assert "HulseMetadataStoreFullSoon" in node.get("/admin/v2/alerts")["alerts"]

        node.kill9()
        with pytest.raises(urllib.error.HTTPError):
            while True:
                nodes.etcd("put", key=b"/registry/pod", value=bytes(100_000))
        assert "first" in etcdctl(nodes, "get", "/registry/pod", "--rev=2")
        node.settings["etcdCompactionEnabled"] = True
        node.announce("waiting for the metadata store")
        exchange(node.start())
        assert etcdctl(nodes, "alarm", "list") == ""
