"""Scalable topics as operators see them: layouts, segments as stored topics, and controllers that die."""

import contextlib
import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import cluster
import offloading
import pytest
import wire
from hulse import BINARY, until
from restoring import lose_store, metadata, without_metadata
from test_metadata_restore import change
from test_pulsar_5 import admin
from zookeeper_wire import Nodes

ROOT = "/admin/v2/scalable/public/default"
CLASSIC = "/admin/v2/persistent/public/default"
X = f"{ROOT}/x"
FIRST = "segment://public/default/x/0000-ffff-0"
QUICK = {"scalableTopicAutoScaleIntervalSeconds": 1, "scalableTopicLoadReportIntervalSeconds": 1}
NOT_FOUND, TERMINATED = 11, 15


def names(server, path=X):
    return {int(key): one["name"] for key, one in server.get(f"{path}/stats")["layout"]["segments"].items()}


def active(server):
    return sorted(int(key) for key, one in server.get(X)["segments"].items() if one["active"])


def backlogs(server):
    return {
        int(key): one["msgBacklog"] for key, one in server.get(f"{X}/stats")["subscriptions"]["s"]["segments"].items()
    }


def at_any(brokers, *request):
    """All but one broker redirect the request."""
    until(lambda: any(broker.call(*request)[0] == 204 for broker in brokers))


def try_publish(server, topic, count=1):
    """Returns the code with which the producer is refused, if it is."""
    with contextlib.closing(wire.Connection(server.port, 60)) as connection:
        kind, answer = wire.create_producer(connection, topic)
        if kind != wire.PRODUCER_SUCCESS:
            return answer[2]
        now = wire.field(3, int(time.time() * 1000))
        for number in range(count):
            assert wire.send(connection, b"m", sequence=number, more=now)[0] == wire.SEND_RECEIPT
    return None


def test_the_verbs_change_a_topic(server):
    def run(line):
        return admin(server, f"scalable-topics {line}")

    run("create x -p team=a")
    run("create topic://public/default/y --segments 3")
    assert run("list public/default -p team=a") == "topic://public/default/x"
    assert server.get(CLASSIC) == []
    run("create-subscription x -s s")
    assert try_publish(server, FIRST, 3) is None
    admin(server, "topics unload x")
    assert server.get(f"{X}/segments/0/stats")["msgInCounter"] == 0
    run("split-segment x -s 0")
    assert try_publish(server, FIRST) == TERMINATED
    assert try_publish(server, "segment://public/default/x/8000-ffff-2", 2) is None
    assert try_publish(server, "segment://public/default/x/0000-ffff-3") == NOT_FOUND
    run("merge-segments x --segment-id-1 1 --segment-id-2 2")
    run("rebucket-segment x -s 3 -b 3")
    server.kill9()
    server.start()
    assert json.loads(run("get-metadata x"))["segments"]["4"]["entryBucketSplits"] == [21845, 43690]
    assert backlogs(server) == {0: 3, 1: 0, 2: 2, 3: 0, 4: 0}
    assert json.loads(run("segment-stats x -s 0"))["terminated"]
    assert admin(server, f"topics subscriptions {FIRST}") == "s"
    assert f'namespace="public/default",topic="{FIRST}"' in server.call("GET", "/metrics/")[1]
    admin(server, "topicPolicies set-retention x -t 1h -s 1G")
    run("clear-backlog x -s s")
    assert set(backlogs(server).values()) == {0}
    run("seek x -s s -t 1h")
    assert backlogs(server)[2] == 2
    run("delete-subscription x -s s")
    assert json.loads(run("stats x"))["subscriptions"] == {}
    admin(server, "namespaces set-scalable-topic-auto-scale-policy public/default -e --max-segments 9")
    run("set-auto-scale-policy x --disable --merge-window 2m")
    assert json.loads(run("get-auto-scale-policy x")) == {"enabled": False, "mergeWindowSeconds": 120}
    assert server.get(f"{X}/stats")["autoScale"]["policy"]["maxSegments"] == 9
    run("remove-auto-scale-policy x")
    assert server.call("GET", f"{X}/autoScalePolicy") == (200, "")

    change(server, "POST", f"{X}/permissions/app", ["produce"])
    assert server.get(f"{X}/permissions") == {"app": ["produce"]}
    run("delete x")
    run("create x")
    assert (try_publish(server, FIRST), server.get(f"{X}/permissions")) == (None, {})
    assert server.call("GET", f"{CLASSIC}/x/retention")[1] == ""


def test_what_cannot_work_is_refused(configured):
    server = configured(forceDeleteNamespaceAllowed="true")
    change(server, "PUT", f"{X}?numInitialSegments=4")
    change(server, "POST", f"{X}/split/3")
    change(server, "PUT", f"{CLASSIC}/old")
    change(server, "PUT", "clusters/far", {"serviceUrl": server.web})
    change(server, "POST", "tenants/public", {"allowedClusters": ["standalone", "far"]})
    connection = wire.Connection(server.port)
    connection.subscribe(names(server)[0], "s")
    segment = "/admin/v2/segment/public/default/x%2F0000-3fff-0"
    for status, *request in [
        (409, "PUT", X),
        (409, "PUT", f"{ROOT}/old"),
        (409, "PUT", f"{CLASSIC}/x"),
        (409, "PUT", f"{CLASSIC}/x/partitions", 2),
        (412, "PUT", f"{ROOT}/y?numInitialSegments=0"),
        (412, "PUT", f"{ROOT}/persistent"),
        (412, "PUT", f"{ROOT}/y-partition-0"),
        (404, "POST", f"{ROOT}/y/split/0"),
        (404, "POST", f"{X}/split/9"),
        (409, "POST", f"{X}/split/3"),
        (412, "POST", f"{X}/merge/0/2"),
        (412, "POST", f"{X}/rebucket/0?bucketCount=1025"),
        (412, "POST", f"{X}/rebucket/0?bucketCount=1"),
        (412, "POST", f"{X}/rebucket/3?bucketCount=2"),
        (412, "POST", f"{X}/rebucket/9?bucketCount=2"),
        (412, "PUT", f"{ROOT}/y%20"),
        (412, "GET", f"{ROOT}?property==a"),
        (200, "GET", f"{ROOT}?property="),
        (409, "PUT", f"{CLASSIC}/x/subscription/s"),
        (412, "DELETE", f"{CLASSIC}/x/subscription/s"),
        (204, "POST", f"{CLASSIC}/old/compactionThreshold", 1000),
        (412, "POST", f"{ROOT}/old/migrate"),
        (404, "POST", f"{X}/subscriptions/other/skip-all"),
        (412, "POST", f"{X}/autoScalePolicy", {"minSegments": 65}),
        (412, "POST", f"{X}/autoScalePolicy", {"minSegment": 1}),
        (405, "POST", f"{segment}/terminate"),
        (405, "DELETE", segment),
        (405, "PUT", f"{CLASSIC}/x/shadowTopics", ["persistent://public/default/old"]),
        (412, "POST", f"{offloading.NAMESPACE}/replication", ["standalone", "far"]),
        (412, "DELETE", X),
        (204, "DELETE", f"{CLASSIC}/old"),
        (409, "DELETE", offloading.NAMESPACE),
        (204, "DELETE", f"{offloading.NAMESPACE}?force=true"),
        (204, "PUT", offloading.NAMESPACE),
    ]:
        answer = server.call(*request)
        assert answer[0] == status, (request, answer)
    assert server.get(ROOT) == server.get(f"{CLASSIC}?includeSegments=true") == []


def test_a_migrated_topic_cannot_inherit_replication(server):
    change(server, "PUT", f"{CLASSIC}/x")
    change(server, "POST", f"{CLASSIC}/x/replication", ["standalone"])
    change(server, "PUT", "clusters/far", {"serviceUrl": server.web})
    change(server, "POST", "tenants/public", {"allowedClusters": ["standalone", "far"]})
    server.announce("far|connection lost")
    change(server, "POST", f"{offloading.NAMESPACE}/replication", ["standalone", "far"])
    change(server, "POST", f"{X}/migrate")
    assert [server.call("DELETE", f"{CLASSIC}/x/{what}")[0] for what in ("replication", "policies")] == [412, 412]
    change(server, "POST", f"{offloading.NAMESPACE}/replication", ["standalone"])
    change(server, "DELETE", f"{CLASSIC}/x/replication")


def test_of_two_simultaneous_creations_at_most_one_succeeds(server):
    for number, (suffix, body) in enumerate([("", None), ("/partitions", 2), ("", {"team": "a"})] * 8):
        requests = [(f"{CLASSIC}/t{number}{suffix}", body), (f"{ROOT}/t{number}", None)]
        with ThreadPoolExecutor() as threads:
            statuses = list(threads.map(lambda request: server.call("PUT", *request)[0], requests))
        assert statuses != [204, 204]
        listed = [any(f"/t{number}-" in f"{name}-" for name in server.get(path)) for path in (CLASSIC, ROOT)]
        assert listed == [status == 204 for status in statuses]


def test_load_splits_and_idleness_merges_and_drained_segments_go(configured):
    server = configured(statsUpdateFrequencyInSecs=1, **QUICK)
    change(server, "PUT", X)
    change(server, "PUT", f"{X}/subscriptions/s")
    change(server, "POST", f"{X}/autoScalePolicy", {"splitMsgRateInThreshold": 2, "mergeMsgRateInThreshold": 1})
    connection = wire.Connection(server.port, 60)
    wire.create_producer(connection, FIRST)
    until(lambda: any(wire.send(connection, b"m")[0] != wire.SEND_RECEIPT for _ in range(5)), 60)
    until(lambda: active(server) == [1, 2])
    change(server, "POST", f"{X}/autoScalePolicy", {"mergeWindowSeconds": 2})
    until(lambda: active(server) == [3])
    assert set(names(server)) == {0, 1, 2, 3}
    change(server, "POST", f"{X}/subscriptions/s/skip-all")
    until(lambda: list(server.get(X)["segments"]) == ["3"])
    assert server.get(f"{CLASSIC}?includeSegments=true") == ["segment://public/default/x/0000-ffff-3"]


def test_a_migrated_topic_keeps_its_subscriptions_and_policies(configured):
    server = configured(**QUICK)
    for parts in (["x"], ["x-partition-0", "x-partition-1"]):
        count = len(parts)
        change(server, "PUT", *([f"{CLASSIC}/x/partitions", count] if count > 1 else [f"{CLASSIC}/x"]))
        change(server, "POST", f"{CLASSIC}/x/maxProducers", 7)
        connection = wire.Connection(server.port)
        connection.subscribe(parts[0], "s")
        try_publish(server, parts[0], 3)
        assert server.call("POST", f"{X}/migrate")[0] == 409
        admin(server, "scalable-topics migrate x --force")
        connection.close()
        children = list(range(count, 2 * count))
        assert backlogs(server) == {0: 3} | dict.fromkeys(children, 0)
        # The plain name leads to the new segments.
        assert try_publish(server, "x") is None
        assert (backlogs(server)[0], sum(backlogs(server).values())) == (3, 4)
        assert count == 1 or try_publish(server, parts[0]) == TERMINATED
        change(server, "POST", f"{X}/subscriptions/s/skip-all")
        until(lambda count=count: len(server.get(X)["segments"]) == count)
        assert server.get(CLASSIC) == server.get(f"{CLASSIC}/partitioned") == []
        assert server.get(f"{CLASSIC}/x/maxProducers") == 7
        change(server, "DELETE", X)


def test_segments_are_retained_offloaded_and_verified(configured, tmp_path):
    (tmp_path / "cold").mkdir()
    cold = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": f"file://{tmp_path}/cold"}
    inactive = {
        "brokerDeleteInactiveTopicsFrequencySeconds": 1,
        "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds": 1,
    }
    server = configured(managedLedgerOffloadDeletionLagMs=0, **cold, **inactive, **QUICK)
    change(server, "PUT", X)
    change(server, "PUT", f"{ROOT}/brief")
    admin(server, "topicPolicies set-retention x -t 1h -s 1G")
    admin(server, "namespaces set-offload-threshold public/default -s 0")
    segment = offloading.Topic(server, "x%2F0000-ffff-0")
    segment.name = FIRST
    segment.publish(range(5), 100)
    for path in (X, f"{ROOT}/brief"):
        change(server, "POST", f"{path}/split/0")
    change(server, "PUT", f"{CLASSIC}/inactive")
    until(lambda: segment.ledgers()[0].get("bookkeeperDeleted"), what="the offload")
    until(lambda: "0" not in server.get(f"{ROOT}/brief")["segments"] and server.get(CLASSIC) == [])
    assert set(names(server, f"{ROOT}/brief")) == {1, 2}
    for target in ("public/default", "topic://public/default/x", "x"):
        code, report = offloading.verify(server, target)
        assert code == 0 and report["topics"] >= 3, report
    orphans = server.get(f"{offloading.NAMESPACE}/orphans")
    assert orphans["ledgers"] == orphans["objects"] == []
    segment.unload()
    segment.check(range(5), 100)


@pytest.mark.long
def test_the_next_controller_finishes_a_change(start_cluster):
    running = start_cluster(store=cluster.zookeeper)
    brokers = [running.broker(**QUICK) for _ in range(2)]
    change(brokers[0], "PUT", X)
    at_any(brokers, "POST", f"{CLASSIC}/x/retention", {"retentionTimeInMinutes": 60, "retentionSizeInMB": 9})
    at_any(brokers, "PUT", f"{X}/subscriptions/s")
    segments = "/admin/v2/segments/public/default/x"
    for parent in range(3):
        steps = [
            ("PUT", f"{segments}/0000-ffff-{parent + 1}", []),
            ("POST", f"{segments}/0000-ffff-{parent}/terminate"),
        ]
        for step in steps[:parent]:
            at_any(brokers, *step)
        controller, layout = brokers[0].get(f"{X}/stats")["controllerBroker"], brokers[0].get(X)
        survivor, victim = sorted(brokers, key=lambda one, controller=controller: one.web.endswith(controller))
        survivor.announce("connection lost|cannot connect")
        watcher = wire.Connection(survivor.port, 60)
        watcher.command(70, wire.field(1, 1) + wire.field(2, "topic://public/default/x"))
        watcher.read()
        victim.kill9()
        layout["hulseChange1"] = {"rebucket": {"segment": parent, "buckets": 2}}
        Nodes(running.server.port).put("/topics/public/default/x", json.dumps(layout).encode())
        until(lambda survivor=survivor, parent=parent: active(survivor) == [parent + 1], 90)
        found = names(survivor)
        assert [try_publish(survivor, found[one]) for one in (parent, parent + 1)] == [TERMINATED, None]
        victim.start()
    assert backlogs(brokers[0]) == {0: 0, 1: 1, 2: 1, 3: 1}


@pytest.mark.long
def test_a_restore_finds_the_segments_after_the_backup(start_cluster, tmp_path):
    running, backup = start_cluster(store=cluster.etcd), tmp_path / "backup"
    broker = running.broker()
    change(broker, "PUT", X)
    change(broker, "PUT", f"{X}/subscriptions/s")
    try_publish(broker, FIRST, 2)
    metadata("backup", "--metadata-store", running.store, backup)
    change(broker, "POST", f"{X}/split/0")
    try_publish(broker, names(broker)[2], 3)
    lose_store(running, cluster.etcd)
    with without_metadata(running.bookies):
        assert "layout of topic://public/default/x" in metadata(
            "restore", "--metadata-store", running.store, backup, "--yes"
        )
    running.bookies[0].start()
    broker = running.broker()
    assert active(broker) == [3]
    assert [try_publish(broker, names(broker)[one]) for one in (0, 2, 3)] == [TERMINATED, TERMINATED, None]
    assert {key: count for key, count in backlogs(broker).items() if count} == {0: 2, 2: 3, 3: 1}


def test_hints_do_not_point_to_a_list_without_scalable_topics(server):
    def refusal(*words):
        return subprocess.run([BINARY, "admin", "--admin-url", server.web, *words], capture_output=True).stderr

    change(server, "PUT", X)
    assert b"scalable-topics list public/default" in refusal("namespaces", "delete", "public/default")
    assert refusal("topics", "stats-internal", "x").strip().endswith(b"`hulse admin scalable-topics`")
