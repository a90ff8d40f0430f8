"""With the set-up of docs/clusters/synchronous-replication.md, a receipt means that two regions have the message."""

import re
import shutil

import pulsar
import pytest
from harness import ROOT
from hulse import until

pytestmark = pytest.mark.long

TOPIC = "persistent://public/default/orders"
PAGE = (ROOT / "docs/clusters/synchronous-replication.md").read_text()
PROPERTIES = re.search(r"```properties\n(.*?)\n *```", PAGE, re.S)[1]
BROKER_KEYS = dict(line.strip().split("=") for line in PROPERTIES.splitlines())
QUIET = {"topicLevelPoliciesEnabled": "false", "metadataStoreSessionTimeoutMillis": 30_000}


def test_a_receipt_means_that_two_regions_have_the_message(start_cluster):
    running = start_cluster(bookies=4, zkTimeout=30_000)
    east_1, east_2, west, north = running.bookies
    plain = running.broker(**QUIET)
    assert "needs bookkeeperClientRegionawarePolicyEnabled=true" in plain.refused(reppMinimumRegionsForDurability=2)
    assert "raise the quorums" in plain.refused(**{**BROKER_KEYS, "managedLedgerDefaultAckQuorum": 1})
    for bookie, rack in zip(running.bookies, ["/east/1", "/east/2", "/west/1", "/north/1"], strict=True):
        path = f"/admin/v2/bookies/racks-info/{bookie.id}?group=default"
        assert plain.call("POST", path, {"rack": rack})[0] == 204
    plain.stop()
    north.stop()
    broker = running.broker(**QUIET, **BROKER_KEYS)
    broker.announce("bookie|ledger|topic|producer|cursor")
    client = pulsar.Client(broker.url)
    client.subscribe(TOPIC, "s").close()
    producer = client.create_producer(TOPIC, send_timeout_millis=0, batching_enabled=False)
    for number in range(20):
        producer.send(b"%d" % number)

    # The east has two healthy bookies, which must not be enough.
    west.stop()
    results = []
    producer.send_async(b"20", lambda result, _: results.append(result))
    with pytest.raises(pulsar.PulsarException):
        pulsar.Client(broker.url, operation_timeout_seconds=3).create_producer(TOPIC + "-new")
    assert results == []
    north.start()
    until(lambda: results, seconds=90, what="the receipt once a second region is back")
    assert results == [pulsar.Result.Ok]
    west.start()

    # The east is lost for good.
    for bookie in (east_1, east_2):
        bookie.stop()
        shutil.rmtree(bookie.folder)
    producer.send(b"21")
    assert broker.call("PUT", "/admin/v2/persistent/public/default/orders/unload")[0] == 204
    consumer = client.subscribe(TOPIC, "s")
    received = []
    while "21" not in received:
        received.append(consumer.receive(60_000).data().decode())
    # A publish whose outcome was unknown is sent again, and may be stored twice.
    assert list(dict.fromkeys(received)) == [str(number) for number in range(22)]
    client.close()
