"""An admin operation with several steps completes while bundles move, and can be repeated after an interruption."""

import concurrent.futures
import contextlib
import itertools
import select
import socket
import threading

import cluster
import pytest
import wire
from hulse import until
from test_deletion import etcdctl

pytestmark = pytest.mark.long

NAMESPACE = "/admin/v2/namespaces/public/moving"
TOPICS = "/admin/v2/persistent/public/moving"


def test_operations_on_partitions_complete_while_their_bundle_moves(start_cluster):
    running = start_cluster()
    # The partitions are to stay in one bundle.
    settings = {"metadataStoreSessionTimeoutMillis": 600_000, "loadBalancerAutoBundleSplitEnabled": "false"}
    brokers = [running.broker(**settings) for _ in range(2)]
    assert brokers[0].call("PUT", NAMESPACE, {"bundles": {"numBundles": 1}})[0] == 204
    brokers[0].get("/lookup/v2/topic/persistent/public/moving/t?authoritative=true")
    is_done = threading.Event()

    def move():
        moves = 0
        for owner, to in itertools.cycle([brokers, brokers[::-1]]):
            moves += owner.call("PUT", f"{NAMESPACE}/0x00000000_0xffffffff/unload?destinationBroker={to.id}")[0] == 204
            if is_done.wait(0.2):
                break
        return moves

    def succeeds(method, path, body=None):
        status, text = brokers[0].call(method, f"{TOPICS}/t/{path}", body)
        assert status in (200, 204), (method, path, status, text)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        moving = pool.submit(move)
        try:
            succeeds("PUT", "partitions", 40)
            assert len(brokers[1].get(TOPICS)) == 40
            succeeds("DELETE", "partitions?force=true")
            succeeds("PUT", "partitions", 6)
            succeeds("PUT", "subscription/s")
            succeeds("POST", "partitions", 8)
            partitions = brokers[0].get(f"{TOPICS}/t/partitioned-stats?perPartition=true")["partitions"]
            assert [list(one["subscriptions"]) for one in partitions.values()] == [["s"]] * 8
            succeeds("PUT", "subscription/s/properties", {"a": "b"})
            succeeds("POST", "subscription/s/skip_all")
            succeeds("POST", "subscription/s/resetcursor/1")
            succeeds("DELETE", "truncate")
            succeeds("DELETE", "subscription/s")
            assert brokers[0].get(f"{TOPICS}/t/subscriptions") == []
            succeeds("POST", "terminate/partitions")
            succeeds("PUT", "unload")
            succeeds("DELETE", "partitions")
            assert brokers[1].get(TOPICS) == []
        finally:
            is_done.set()
    assert moving.result() > 0


class DelayingProxy(cluster.Proxy):
    """Holds back the request that contains `text` until `released` is set."""

    def __init__(self, port, text):
        self.text, self.reached, self.released = text, threading.Event(), threading.Event()
        super().__init__(port)

    def carry(self, near):
        with contextlib.suppress(OSError), near, socket.create_connection(("127.0.0.1", self.target)) as far:
            while data := (source := select.select([near, far], [], [])[0][0]).recv(1 << 16):
                if source is near and self.text in data:
                    self.reached.set()
                    self.released.wait(60)
                (far if source is near else near).sendall(data)


def test_a_repeated_creation_leaves_nothing_of_a_topic_that_is_deleted_meanwhile(start_cluster):
    running, path = start_cluster(), f"{TOPICS}/t/partitions"
    owner = running.broker(metadataStoreSessionTimeoutMillis=600_000)
    assert owner.call("PUT", NAMESPACE, {"bundles": {"numBundles": 1}})[0] == 204
    assert owner.call("PUT", path, 1)[0] == 204
    proxy = DelayingProxy(running.server.port, b"t-partition-0")
    late = running.broker(store=f"etcd:http://127.0.0.1:{proxy.port}", metadataStoreSessionTimeoutMillis=600_000)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        creation = pool.submit(late.call, "PUT", path, 1)
        assert proxy.reached.wait(60)
        assert owner.call("DELETE", path)[0] == 204
        # With its name taken, the creation cannot start afresh.
        assert owner.call("PUT", f"{TOPICS}/t")[0] == 204
        proxy.released.set()
        assert creation.result()[0] == 409
    assert owner.get(TOPICS) == ["persistent://public/moving/t"]


def test_a_partition_is_not_created_from_metadata_that_was_read_before_the_deletion(start_cluster):
    store, node = start_cluster(), "/admin/partitioned-topics/public/default/persistent/t"
    proxy = DelayingProxy(store.server.port, b"persistent/t-partition-0")
    broker = store.broker(store=f"etcd:http://127.0.0.1:{proxy.port}", metadataStoreSessionTimeoutMillis=600_000)
    etcdctl(store, "put", node, '{"partitions":1}')
    with contextlib.closing(wire.Connection(broker.port, 60)) as link, concurrent.futures.ThreadPoolExecutor() as pool:
        opening = pool.submit(wire.create_producer, link, "persistent://public/default/t-partition-0")
        assert proxy.reached.wait(60)
        etcdctl(store, "del", node)
        proxy.released.set()
        kind, answer = opening.result()
    assert kind == wire.ERROR and b"there is no partitioned topic" in answer[3]
    assert broker.get("/admin/v2/persistent/public/default") == []


def test_a_repeated_operation_completes_an_interrupted_one(server):
    topics = "/admin/v2/persistent/public/default"
    assert server.call("PUT", f"{topics}/t/partitions", 3)[0] == 204
    assert server.call("DELETE", f"{topics}/t-partition-2")[0] == 204
    assert server.call("PUT", f"{topics}/t/partitions", 3)[0] == 409
    assert len(server.get(topics)) == 3

    assert server.call("PUT", f"{topics}/t/subscription/s")[0] == 204
    assert (
        server.call("POST", "/topics/persistent/public/default/t/partitions/2", {"messages": [{"payload": "x"}]})[0]
        == 200
    )
    stats = f"{topics}/t-partition-2/stats"
    expire = f"{topics}/t/subscription/s/expireMessages/1"
    until(lambda: server.call("POST", expire) and server.get(stats)["subscriptions"]["s"]["msgBacklog"] == 0)

    assert server.call("DELETE", f"{topics}/t-partition-0/subscription/s")[0] == 204
    assert [server.call("DELETE", f"{topics}/t/subscription/s")[0] for _ in range(2)] == [204, 404]
    assert server.get(f"{topics}/t/subscriptions") == []
