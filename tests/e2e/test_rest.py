"""What programs do over REST alone: publishing, scaling by a backlog, stopping a broker."""

import json
import os
import pathlib
import subprocess
import tarfile
import time

import pulsar
import pytest

from hulse import BINARY

ADMIN = "/admin/v2/persistent/public/default"


def publish(server, topic, messages, **more):
    status, answer = server.call("POST", f"/topics/persistent/public/default/{topic}", {"messages": messages, **more})
    assert status == 200, answer
    results = json.loads(answer)["messagePublishResults"]
    assert [result["errorCode"] for result in results] == [0] * len(messages), results
    return [result["messageId"] for result in results]


def test_consumers_get_what_requests_publish(configured):
    server = configured(brokerDeduplicationEnabled="true")
    client = pulsar.Client(server.url)
    consumer = client.subscribe("t", "s", pulsar.ConsumerType.Shared, schema=pulsar.schema.StringSchema())
    publish(server, "t", [{"payload": "not yet", "deliverAfterMs": 3_600_000}])
    sent = [{"payload": f"ü{index}", "key": "k", "properties": {"a": "b"}, "eventTime": 5} for index in range(300)]
    ids = publish(server, "t", sent, producerName="p") + publish(server, "t", sent, producerName="p", schemaVersion=0)
    for one, told in zip(sent * 2, ids):
        got = consumer.receive(20_000)
        assert (got.value(), got.partition_key(), got.properties(), got.event_timestamp()) == tuple(one.values())
        assert told == f"{got.message_id().ledger_id()}:{got.message_id().entry_id()}:-1"
    client.close()
    assert server.get(f"{ADMIN}/t/stats")["publishers"] == []


def test_requests_choose_partitions_and_keep_to_policies(configured):
    server = configured(maxPublishRatePerTopicInMessages=100, maxMessageSize=1000)
    one = [{"payload": "x"}]
    assert server.call("PUT", f"{ADMIN}/p/partitions", 2)[0] == 204
    assert [publish(server, path, one)[0][-1] for path in ("p", "p", "p/partitions/1", "p")] == list("0110")
    begin = time.monotonic()
    publish(server, "p", one * 150)
    assert time.monotonic() - begin > 0.4
    status, reason = server.call("POST", "/topics/persistent/public/default/p", {"messages": [{"payload": "x" * 1000}]})
    assert status == 400 and "maxMessageSize" in reason
    assert server.call("PUT", "/admin/v2/namespaces/public/secret", {"encryption_required": True})[0] == 204
    assert server.call("PUT", "/admin/v2/persistent/public/secret/t")[0] == 204
    status, reason = server.call("POST", "/topics/persistent/public/secret/t", {"messages": one})
    assert status == 412 and "ncrypt" in reason


# What KEDA's scaler decodes. Go refuses the whole answer for one field of another type, also 1.0 for a whole number.
OF_TOPIC = {
    float: "msgRateIn msgThroughputIn msgRateOut msgThroughputOut averageMsgSize",
    int: "bytesInCounter msgInCounter bytesOutCounter msgOutCounter storageSize backlogSize",
    bool: "msgChunkPublished", list: "publishers", dict: "replication", str: "deduplicationStatus",
}
OF_SUBSCRIPTION = {
    float: "msgRateOut msgThroughputOut msgRateRedeliver msgRateExpired",
    int: "bytesOutCounter msgOutCounter chuckedMessageRate msgBacklog msgBacklogNoDelayed msgDelayed unackedMessages "
    "lastExpireTimestamp lastConsumedFlowTimestamp lastConsumedTimestamp lastAckedTimestamp",
    bool: "blockedSubscriptionOnUnackedMsgs isDurable isReplicated",
    list: "consumers", dict: "consumersAfterMarkDeletePosition", str: "type",
}


@pytest.mark.parametrize("creation, body, page", [("t", None, "stats"), ("t/partitions", 2, "partitioned-stats")])
def test_keda_finds_a_backlog_without_consumers(server, creation, body, page):
    assert server.call("GET", f"{ADMIN}/t/{page}")[0] == 404
    assert server.call("PUT", f"{ADMIN}/{creation}", body)[0] == 204
    assert server.call("PUT", f"{ADMIN}/t/subscription/s")[0] == 204
    for _ in range(3):
        publish(server, "t", [{"payload": "x"}])
    assert server.call("PUT", f"{ADMIN}/t/unload")[0] == 204
    stats = server.get(f"{ADMIN}/t/{page}")
    assert stats["subscriptions"]["s"]["msgBacklog"] == 3
    for found, expected in [(stats, OF_TOPIC), (stats["subscriptions"]["s"], OF_SUBSCRIPTION)]:
        for kind, names in expected.items():
            assert [name for name in names.split() if name in found and type(found[name]) is not kind] == []


def test_a_broker_is_told_to_stop(server):
    subprocess.run([BINARY, "admin", "--admin-url", server.web, "brokers", "shutdown"], check=True, timeout=60)
    assert server.process.wait(timeout=30) == 0


def test_a_request_does_not_speak_for_a_producer_of_its_name(configured):
    server = configured(brokerDeduplicationEnabled="true")
    client = pulsar.Client(server.url)
    client.create_producer("t", "p", schema=pulsar.schema.StringSchema()).send("x", sequence_id=3)
    client.close()
    publish(server, "t", [{"payload": "x", "sequenceId": 1000}], producerName="p")
    server.kill9()
    client = pulsar.Client(server.start().url)
    assert client.create_producer("t", "p", schema=pulsar.schema.StringSchema()).last_sequence_id() == 3
    client.close()


def test_a_package_comes_back_whole_after_a_crash(configured, tmp_path):
    server, content = configured(enablePackagesManagement="true", httpMaxRequestSize=4 << 20), os.urandom(3_000_000)
    (tmp_path / "up").write_bytes(content)

    def packages(verb, *options):
        command = [BINARY, "admin", "--admin-url", server.web, "packages", verb, "sink://public/default/s", *options]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=120).stdout

    packages("upload", "--path", tmp_path / "up", "--description", "d")
    server.kill9()
    server.start()
    packages("download", "--path", tmp_path / "new/down")
    assert (tmp_path / "new/down").read_bytes() == content
    assert packages("list-versions") == "latest\n"
    assert "'sink://public/default/s'" in packages("delete")


def test_a_folder_with_packages_in_their_first_format_opens_whole(configured, tmp_path):
    """It is never written anew."""
    with tarfile.open(pathlib.Path(__file__).parent / "golden" / "packages-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    server, package = configured(enablePackagesManagement="true"), "/admin/v3/packages/function/public/default/golden/v1"
    assert server.get(package, raw=True) == "golden " * 50_000
    assert server.get(package + "/metadata")["description"] == "two entries"
