"""The index of delayed messages in the real server."""

import pathlib
import re
import tarfile

from hulse import until
from waiting import Client


def test_a_folder_with_an_index_in_its_first_format_opens_whole(configured, tmp_path):
    """Messages 0 to 39 are in four buckets, 40 to 43 in none. The odd ones are due in 2200. The even ones were due seconds after the
    server was killed, the highest first. It is never written anew."""
    with tarfile.open(pathlib.Path(__file__).parent / "golden" / "delays-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    client = Client(configured(), "golden")
    overdue = sum(client.receive(22), [])
    assert overdue[0] >= 30, "without the buckets they would come in the order of the log"
    assert sorted(overdue) == list(range(0, 44, 2))
    client.immediate_ms()
    until(lambda: client.stats()["msgBacklog"] == 22, what="the acknowledgements")
    assert (client.stats()["msgDelayed"], client.stats()["subscriptionProperties"]) == (22, {})
    series = re.findall(r'^pulsar_subscription_(delayed|back_log_no_delayed)\{.*/golden".*\} (\d+)', client.server.get("/metrics/", raw=True), re.MULTILINE)
    assert dict(series) == {"delayed": "22", "back_log_no_delayed": str(client.stats()["msgBacklogNoDelayed"])}
    off = {"active": False, "tickTime": 1000}
    assert client.server.call("POST", "/admin/v2/namespaces/public/default/delayedDelivery", off)[0] == 204
    assert sum(client.receive(22), []) == list(range(1, 44, 2))
