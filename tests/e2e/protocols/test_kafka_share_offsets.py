"""The administration of Kafka's share groups, and the lag of all groups behind deleted records and markers."""

import json
import subprocess
import tarfile
import time

import pytest
from confluent_kafka import KafkaException
from harness import E2E
from hulse import BINARY, until
from kafka_groups_wire import commit_from_outside
from kafka_records_wire import Wire, batch
from kafka_share_wire import DELETE_GROUPS, REJECT, RELEASE, ShareGroup, ShareSession, array, compact_bytes, each
from kafka_support import kafka, result
from kafka_transactions_wire import TransactionalWire

assert kafka  # A fixture.

UNKNOWN_TOPIC, LOAD_IN_PROGRESS, NON_EMPTY_GROUP, GROUP_NOT_FOUND, UNKNOWN_TOPIC_ID = 3, 14, 68, 69, 100
INCONSISTENT_PROTOCOL, UNSUPPORTED_VERSION = 23, 35
LIST_CONFIG_RESOURCES, GROUP_RESOURCE = 74, 32
SUBSCRIPTIONS = "/admin/v2/persistent/public/default/jobs-partition-0/subscriptions"


def start(kafka, *batch_sizes):
    server = kafka()
    server.create_topic("jobs")
    wire = Wire(server.kafka_port)
    for size in batch_sizes:
        assert wire.produce("jobs", batch(*[b"job"] * size))[0] == 0
    return server, wire, ShareGroup(server, "workers", "jobs")


def offsets(deliveries):
    return [offset for offset, _, _ in deliveries]


def take(session, count):
    taken = []
    while len(taken) < count:
        taken += session.poll(count - len(taken))
    return taken


def test_an_id_belongs_to_one_kind_of_group(kafka):
    server, _, _ = start(kafka, 2)
    group = ShareGroup(server, "jobs", "jobs")
    # These are the answers of Kafka 4.4.
    not_found = "heartbeat", "commit", "old commit", "commit in a transaction", "describe", "delete offsets"
    refused = dict.fromkeys(not_found, GROUP_NOT_FOUND)
    refused |= {"join": INCONSISTENT_PROTOCOL, "fetch offsets": 0, "topics with offsets": 0}
    epoch, _ = group.heartbeat(0)
    assert group.use_as_consumer_group() == refused
    assert group.heartbeat(epoch)[0] == epoch
    group.leave()
    assert group.alter(0) == [0]

    # The workers of a live group need a moment to find the next coordinator.
    server.stop()
    server.start()
    assert group.use_as_consumer_group() == refused
    group.join()
    group.leave()
    assert group.delete() == 0
    assert commit_from_outside(Wire(server.kafka_port), "jobs", "jobs", [1]) == 0
    assert (group.try_join(), group.alter(0), group.is_listed()) == (GROUP_NOT_FOUND, [GROUP_NOT_FOUND], False)


def test_offsets_are_set_described_and_deleted(kafka):
    server, wire, group = start(kafka, 4, 4, 2)
    assert (group.offsets(), group.delete_offsets()) == ({}, GROUP_NOT_FOUND)
    assert group.alter(2, 0) == [0, UNKNOWN_TOPIC]
    assert group.offsets() == {0: (2, 8)}
    session = ShareSession(server, "workers", "jobs", record_limit=True)
    assert offsets(take(session, 7)) == list(range(2, 9))
    assert session.accept(2, 4, 5, 6, 7, 8) == 0
    assert group.offsets() == {0: (3, 2)}

    group.join()
    assert (group.alter(0), group.delete_offsets()) == ([NON_EMPTY_GROUP], NON_EMPTY_GROUP)
    group.leave()
    session.wire.close()
    assert (group.alter(1), group.offsets()) == ([0], {0: (1, 9)})
    assert take(ShareSession(server, "workers", "jobs"), 9) == [(offset, b"job", 1) for offset in range(1, 10)]

    # An offset beyond the end skips no later record.
    assert (group.alter(99), group.offsets()) == ([0], {0: (10, 0)})
    wire.produce("jobs", batch(b"later"))
    assert group.offsets() == {0: (10, 1)}
    assert (group.delete_offsets(), group.offsets(), server.get(SUBSCRIPTIONS)) == (0, {}, [])
    assert (group.delete_offsets(), group.delete()) == (UNKNOWN_TOPIC, 0)


def test_a_group_without_members_is_found_after_a_restart(kafka):
    server, _, group = start(kafka, 3)
    group.configure({"share.auto.offset.reset": "earliest"})
    session = ShareSession(server, "workers", "jobs")
    assert (offsets(session.poll()), session.accept(0)) == ([0, 1, 2], 0)
    until(group.is_listed, what="the stored topic")
    other = ShareGroup(server, "others", "jobs")
    assert other.alter(0) == [0]
    server.kill9()
    server.start()
    assert (group.is_listed(), group.offsets()) == (True, {0: (1, 2)})
    # Members may yet return to the new coordinator, so it has the client try again for two of their intervals.
    group.configure({"share.heartbeat.interval.ms": 600_000, "share.session.timeout.ms": 1_200_000})
    answer = group.ask(DELETE_GROUPS, 2, array([group.id]))
    assert answer.take(f"{1 + len(group.id)}xh") == (LOAD_IN_PROGRESS,)
    group.configure({"share.heartbeat.interval.ms": 100})
    assert (group.delete(), group.is_listed(), server.get(SUBSCRIPTIONS)) == (0, False, ["others"])

    # Only the first group has configs.
    answer = group.ask(LIST_CONFIG_RESOURCES, 1, array([bytes([GROUP_RESOURCE])]))
    assert (answer.take("h"), len(each(answer)), compact_bytes(answer)) == ((0,), 1, b"workers")

    # A new topic of the same name does not belong to the group.
    session = ShareSession(server, "others", "jobs")
    assert offsets(session.poll()) == [0, 1, 2]
    admin = server.admin()
    result(admin.delete_topics(["jobs"]))
    server.create_topic("jobs")
    assert session.accept(0) == UNKNOWN_TOPIC_ID
    assert (other.is_listed(), other.offsets()) == (False, {})


def test_a_group_starts_by_the_age_of_records(kafka):
    server, wire, group = start(kafka)
    hour_ms, now_ms = 3_600_000, int(time.time() * 1000)
    for age_hours in (50, 3, 1):
        wire.produce("jobs", batch(b"a", b"b", time_ms=now_ms - age_hours * hour_ms))
    for name, duration, expected in [("workers", "PT2H", [4, 5]), ("days", "P1DT30M", [2, 3, 4, 5])]:
        ShareGroup(server, name, "jobs").configure({"share.auto.offset.reset": f"by_duration:{duration}"})
        assert offsets(take(ShareSession(server, name, "jobs"), len(expected))) == expected
    with pytest.raises(KafkaException, match="ISO 8601"):
        group.configure({"share.auto.offset.reset": "by_duration:1h"})

    # Without so recent a record, it starts at the end.
    recent = ShareGroup(server, "recent", "jobs")
    recent.configure({"share.auto.offset.reset": "by_duration:PT1M"})
    session = ShareSession(server, "recent", "jobs")
    assert until(lambda: session.fetch(1, [])[1] or recent.offsets()) == {0: (6, 0)}
    wire.produce("jobs", batch(b"old"))
    assert session.poll() == [(6, b"old", 1)]


def test_a_start_by_duration_and_a_reset_wait_for_the_cluster_version(kafka, tmp_path):
    with tarfile.open(E2E / "golden/cluster-version-1.tar.gz") as archive:
        archive.extractall(tmp_path / "kafka0")
    server = kafka()
    server.announce("is not finalized")
    server.create_topic("jobs")
    group = ShareGroup(server, "workers", "jobs")
    with pytest.raises(KafkaException, match="cluster version 0.8 is needed"):
        group.configure({"share.auto.offset.reset": "by_duration:PT1H"})
    assert (group.alter(0), server.get(SUBSCRIPTIONS)) == ([UNSUPPORTED_VERSION], [])


def test_configs_apply_to_connected_members_and_a_failing_record_is_isolated(kafka):
    server, _, group = start(kafka, 3)
    group.configure({"share.auto.offset.reset": "earliest", "share.delivery.count.limit": 2})
    session = ShareSession(server, "workers", "jobs")
    assert (offsets(session.poll()), session.release(0, 2), offsets(session.poll())) == ([0, 1, 2], 0, [0, 1, 2])
    group.configure({"share.delivery.count.limit": 3, "share.record.lock.duration.ms": 77_000})
    assert (session.release(0, 2), session.lock_ms) == (0, 77_000)
    for offset, verdict in enumerate([RELEASE, REJECT, RELEASE]):
        assert (session.poll(), session.acknowledge({offset: verdict})) == ([(offset, b"job", 3)], 0)
    assert group.offsets() == {0: (3, 0)}


def test_the_lag_counts_only_records_that_can_be_read(kafka):
    server, wire, group = start(kafka, 4)

    def lags():
        command = [BINARY, "lag", "jobs", "-o", "json", "--admin-url", server.web]
        rows = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)["consumers"]
        assert all(row["exact"] for row in rows), rows
        return {row["name"]: row["messages"] for row in rows}

    assert (commit_from_outside(wire, "readers", "jobs", [1]), group.alter(1)) == (0, [0])
    assert wire.delete_records("jobs", 3) == (0, 3)
    # A Pulsar consumer of the subscription would still get the deleted records.
    assert (lags(), group.offsets()) == ({"readers": 1, "workers": 3}, {0: (3, 1)})

    # The offsets 5, 7 and 9 are markers, and 6 is aborted.
    producer = TransactionalWire(wire, "jobs")
    for commits in (True, False, True):
        assert producer.send(producer.record(b"", b"job")) == 0
        producer.end(commits)
    assert (lags(), group.offsets()) == ({"readers": 4, "workers": 5}, {0: (3, 3)})
    group.configure({"share.isolation.level": "read_uncommitted"})
    assert group.offsets() == {0: (3, 4)}

    assert (commit_from_outside(wire, "readers", "jobs", [9]), group.alter(9)) == (0, [0])
    assert (lags(), group.offsets()) == ({"readers": 0, "workers": 0}, {0: (10, 0)})
    server.stop()
    server.start()
    assert (lags(), group.offsets()) == ({"readers": 0, "workers": 0}, {0: (10, 0)})


@pytest.mark.long
def test_a_lag_that_is_too_long_for_one_read_is_an_estimate(kafka):
    server, wire, group = start(kafka)
    producer = TransactionalWire(wire, "jobs")
    for _ in range(4100):
        assert producer.send(producer.record(b"", b"job")) == 0
    producer.end(True)
    assert (commit_from_outside(wire, "readers", "jobs", [0]), group.alter(100)) == (0, [0])
    assert group.offsets() == {0: (100, 4001)}
    assert (group.alter(101), group.offsets()) == ([0], {0: (101, 3999)})

    # Each question about a group that stands still reads further.
    rows = [server.get("/admin/v2/kafka/groups")["items"][0] for _ in range(3)]
    assert [(row["lag"], row.get("lagIsEstimate")) for row in rows] == [(4101, True), (4101, True), (4100, None)]
