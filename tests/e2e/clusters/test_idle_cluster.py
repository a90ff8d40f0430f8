"""What an idle broker asks of the metadata store."""

from typing import Any

import cluster
import pytest
from hulse import until
from test_peers import etcd

pytestmark = pytest.mark.long


class RecordingProxy(cluster.Proxy):
    def __init__(self, port: int) -> None:
        self.passed = bytearray()
        super().__init__(port)

    def observe(self, data: bytes) -> None:
        self.passed.extend(data)


def test_unused_transaction_logs_are_watched_instead_of_polled(start_cluster: Any) -> None:
    running = start_cluster()
    proxy = RecordingProxy(running.server.port)
    running.broker(
        store=f"etcd:http://127.0.0.1:{proxy.port}",
        transactionCoordinatorEnabled="true",
        metadataStoreSessionTimeoutMillis=30_000,
    )

    def searches() -> int:
        return proxy.passed.count(b"__transaction_log_15")

    def seconds() -> int:
        """The broker's own clock: it reads this node once a second."""
        return proxy.passed.count(b"/accepted")

    before, began = until(searches), seconds()
    until(lambda: seconds() >= began + 8, 60)
    assert searches() == before
    etcd(running, "put", key="/managed-ledgers/pulsar/system/persistent", value="")
    until(lambda: searches() > before, 60)
    assert seconds() < began + 40
