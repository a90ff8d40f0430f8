"""Publishing over REST while the storage is slow."""

import concurrent.futures
import contextlib
import json
import signal
import time

import cluster
import pytest
from hulse import HERE

pytestmark = pytest.mark.long

TOPIC = "persistent/public/default/t"


class SmallBroker(cluster.Broker):
    """Its queue to a bookie holds at most 23 MB."""

    def command(self, **changed):
        return [*super().command(**changed), "--memory-limit=64M", "--set", "maxMessageSize=1048576"]


def test_requests_wait_for_the_publish_buffer_while_the_bookie_is_paused(tmp_path):
    def publish(sizes):
        # With a schema, the requests would wait for the bookie before they publish.
        body = {"valueSchema": '{"type":"BYTES"}', "messages": [{"payload": "x" * size} for size in sizes]}
        status, answer = broker.call("POST", f"/topics/{TOPIC}", body)
        assert status == 200, answer
        return [result.get("errorMsg") for result in json.loads(answer)["messagePublishResults"]]

    with contextlib.ExitStack() as stack:
        running = cluster.Cluster(tmp_path, cluster.etcd(tmp_path / "store"), [HERE], zkTimeout=30_000)
        stack.callback(running.stop)
        stack.callback(running.stop_brokers)
        settings = {"metadataStoreSessionTimeoutMillis": 30_000, "bookkeeperClientSlowBookieThresholdInMillis": 0}
        broker = SmallBroker(tmp_path / "broker", running.store, **settings)
        running.brokers.append(broker)
        assert broker.start().call("PUT", f"/admin/v2/{TOPIC}")[0] == 204
        assert publish([1]) == [None]

        bookie, pool = running.bookies[0].process, stack.enter_context(concurrent.futures.ThreadPoolExecutor(30))
        bookie.send_signal(signal.SIGSTOP)
        errors = pool.map(publish, [[900_000, 70_000, 10, 10]] * 30)
        time.sleep(3)
        bookie.send_signal(signal.SIGCONT)
        assert list(errors) == [[None] * 4] * 30
        assert broker.get(f"/admin/v2/{TOPIC}/internalStats")["numberOfEntries"] == 121
