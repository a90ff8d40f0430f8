"""The console reads and produces the records of `hulse tail`, and counts Kafka's lag. The browser's steps are in
tests/console/records.js."""

import base64
import contextlib
import json

import pytest
from confluent_kafka import TopicPartition
from console_support import CHECKS, TOPICS, drive
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.wrappers_pb2 import StringValue
from hulse import until
from kafka_support import kafka, produce
from sql_support import record, upload
from test_console import browse
from test_everyday_records import KEYS, records, server, user

assert browse and kafka and server and user  # Fixtures.

PUBLISH = "/topics/persistent/public/default"


def fill(server, user, partitioner="consistent_random"):
    """Creates the Kafka topic `t` with a lag of 31, and the topic `typed` with a backlog of 2."""
    server.create_topic("t", 6, {"cleanup.policy": "compact"})
    producer = server.producer(partitioner=partitioner)
    for key in KEYS:
        produce(producer, "t", [b"v"], key=key, headers=[("a", b"\xff")])
    with contextlib.closing(server.consumer("g")) as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, 0)], asynchronous=False)
    upload(server, "typed", "AVRO", record(n="long"))
    user.run("admin", "topics", "create-subscription", "typed", "-s", "s")
    user.run("publish", "typed", given='{"n":1}\n{"n":2}\n')


def places_of_values_and_tombstones(server, tombstones):
    stored = records(server, "t", len(KEYS) + tombstones, 6)
    return ({(m.key(), m.partition()) for m in stored if m.value() == value} for value in (b"v", None))


@pytest.mark.parametrize("partitioner", ["murmur2_random", "consistent_random"])
def test_records_are_those_of_tail_and_tombstones_reach_their_keys(server, user, partitioner):
    fill(server, user, partitioner)
    for line in user.stored("t", "--raw"):
        assert server.get(f"{TOPICS}/t-partition-{line['partition']}/record?offset={line['offset']}") == line
        status, answer = server.call("POST", f"{PUBLISH}/t/record", line | {"value": None})
        assert status == 200, answer
        assert [json.loads(answer)[name] for name in ("topic", "warning")] == [line["topic"], None]
    written, deleted = places_of_values_and_tombstones(server, len(KEYS))
    assert written == deleted

    (line,) = user.stored("typed", "--raw", "--offset", 1)
    assert server.get(f"{TOPICS}/typed/record?offset=1") == line
    assert server.call("GET", f"{TOPICS}/typed/record?offset=2")[0] == 404
    user.run("admin", "topics", "create-subscription", "copy", "-s", "s")
    assert server.call("POST", f"{PUBLISH}/copy/record", line)[0] == 200
    assert [(one["schema"], one["value"]) for one in user.stored("copy", "--raw")] == [(line["schema"], {"n": 2})]
    for wrong, reason in [({"value": {"m": 1}}, "does not match"), ({"key": "k"}, "`value` is missing")]:
        status, answer = server.call("POST", f"{PUBLISH}/typed/record", wrong)
        assert status == 400 and reason in answer
    assert server.call("POST", f"{PUBLISH}/missing/record", {"value": 1})[0] == 404
    status, answer = server.call("POST", f"{PUBLISH}/t/record", {"key": "", "value": "v"})
    assert status == 200 and "t-partition-" in json.loads(answer)["topic"], answer


def test_an_edited_protobuf_value_is_not_stored_as_its_old_bytes(server, user):
    user.run("admin", "topics", "create-subscription", "t", "-s", "s")
    files = FileDescriptorSet()
    StringValue.DESCRIPTOR.file.CopyToProto(files.file.add())
    definition = {"fileDescriptorSet": base64.b64encode(files.SerializeToString()).decode()}
    definition |= {"rootMessageTypeName": "google.protobuf.StringValue"}
    definition |= {"rootFileDescriptorName": files.file[0].name}
    schema = {"type": "PROTOBUF_NATIVE", "schema": json.dumps(definition), "properties": {}}
    assert server.call("POST", "/admin/v2/schemas/public/default/t/schema", schema)[0] == 200
    user.run("publish", "t", given='"old"')
    (line,) = user.stored("t")
    status, answer = server.call("POST", f"{PUBLISH}/t/record", line | {"value": "new"})
    assert status == 400 and "only its bytes" in answer
    user.run("publish", "t", given=json.dumps(line | {"value": "new"}))
    del line["value"]
    assert server.call("POST", f"{PUBLISH}/t/record", line)[0] == 200
    assert user.values("t") == ["old", "new", "old"]


def test_the_list_of_topics_has_kafkas_lag_on_request(server, user):
    def listed(route, query):
        page = server.get(f"/admin/v2/topic-list{route}?sort=backlogMessages&grouped=true&limit=1&{query}")
        return (
            page["topics"][0]["name"].split("/")[-1],
            page["topics"][0].get("kafkaLag"),
            page["totals"].get("kafkaLag"),
        )

    fill(server, user)
    for route in ("", "/all", "/public/default"):
        until(lambda route=route: listed(route, "kafkaLag=true") == ("t", 31, 31))
        assert listed(route, "") == ("typed", None, None)


@pytest.mark.long
def test_in_a_browser(browse, server, user):
    fill(server, user)
    until(lambda: server.get("/admin/v2/topic-list?kafkaLag=true")["totals"]["backlogMessages"] == 2)
    (line,) = (line for line in user.run("tail", "t", "-e", "--raw").splitlines() if "keyBase64" in line)
    answers = {"partition_of_binary_key": lambda: json.loads(line)["partition"], "line_of_binary_key": lambda: line}
    drive(CHECKS / "records.js", "records", server, **answers)
    written, deleted = places_of_values_and_tombstones(server, 2)
    assert deleted < written and {key for key, _ in deleted} == {KEYS[7], KEYS[-1]}
