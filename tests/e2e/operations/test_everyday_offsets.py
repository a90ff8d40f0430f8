"""`hulse tail` with `--last`, `--partition` and `--offset`."""

import json

import pytest
import wire
from confluent_kafka import TopicPartition
from hulse import until
from kafka_support import SECONDS, kafka, produce, result
from pulsar_probes import Link
from test_everyday import TOPICS, numbers
from test_everyday_records import places, places_for_kafka, server, user, without_new_routes
from wire import field

assert kafka and server and user  # Fixtures.


def test_offsets_and_the_last_messages_are_those_of_kafkas_consumers(server, user):
    server.create_topic("t", 3)
    plain, transactional = server.producer(linger_ms=50), server.producer(transactional_id="id")
    produce(plain, "t", [b"deleted", b"a", b"b", b"c"], partition=0)
    produce(plain, "t", [b"x"], partition=1)
    transactional.init_transactions(SECONDS)
    for values, end in [([b"d"], transactional.commit_transaction), ([b"no"] * 9, transactional.abort_transaction)]:
        transactional.begin_transaction()
        produce(transactional, "t", values, partition=0)
        end(SECONDS)
    admin = server.admin()
    result(admin.delete_records([TopicPartition("t", 0, 1)]))
    a, b, c, d, x = everything = places_for_kafka(server, 5, 3)

    for options, expected in [
        ("--last 1", [d, x]),
        ("--last 3", [b, c, d, x]),
        ("--last 100", everything),
        ("--last 2 -p 0", [c, d]),
        ("-p 1", [x]),
        ("-p 0 --offset 0", [a, b, c, d]),
        ("-p 0 --offset 2 -n 1", [b]),
        ("-p 0 --offset 4", [d]),
        ("-p 0 --offset 5", []),
        ("-p 1 --offset 1", []),
        ("-p 2 --offset 0", []),
    ]:
        assert places(user.stored("t", *options.split())) == expected, options
    for options, reason in [
        ("-p 3", "has no partition 3: it has 3"),
        ("--offset 1", "add --partition"),
        ("-p 1 --offset 2", "has no offset 2: its next one is 1"),
    ]:
        assert reason in user.refused("tail", "t", *options.split())

    with user.following("t", "--last", "1", "-n", "5") as (process, _):
        new = [(index, *produce(plain, "t", [b"new"], partition=index), "new") for index in range(3)]
        lines = places(map(json.loads, process.stdout))
    assert lines[:2] == [d, x] and sorted(lines[2:]) == new
    for options in (["--offset", "2"], []):
        with user.following("t", "-p", "1", "-n", "1", *options) as (process, _):
            produce(plain, "t", [b"other"], partition=0)
            (offset,) = produce(plain, "t", [b"y"], partition=1)
            assert places(map(json.loads, process.stdout)) == [(1, offset, "y")]


@pytest.mark.parametrize("minutes", [[0, 50, 40, 30, 20, 10, 60], [10**5, 0, 10**5, 10**5, 0, 10**6, 4]])
def test_an_offset_is_found_whatever_the_clocks_of_the_producers(server, user, minutes):
    user.run("admin", "topics", "create-subscription", "t", "-s", "s")
    link = Link(server)
    link.ask(wire.PRODUCER, field(1, "persistent://public/default/t") + field(2, 1) + field(3, 1))
    for offset, minute in enumerate(minutes):
        assert link.send(str(offset).encode(), time_ms=10**12 + 60_000 * minute)
    link.socket.close()
    everything = list(map(str, range(len(minutes))))
    for offset in range(len(minutes)):
        assert user.values("t", "--offset", offset) == user.values("t", "--last", 7 - offset) == everything[offset:]


def test_the_last_messages_of_a_compacted_topic(server, user):
    server.create_topic("t", config={"cleanup.policy": "compact"})
    producer = server.producer()
    for value in ["a1", "b1", "c1", "c2", "c3"]:
        produce(producer, "t", [value.encode()], key=value[0])
    user.run("admin", "topics", "compact", "t")
    until(lambda: server.get(f"{TOPICS}/t-partition-0/compaction")["status"] == "SUCCESS", what="the compaction")
    assert user.values("t", "--offset", 2) == ["c3"]
    with user.following("t", "--last", "2", "-n", "3") as (process, _):
        produce(producer, "t", [b"d1"], key="d")
        assert places(map(json.loads, process.stdout)) == [(0, 1, "b1"), (0, 4, "c3"), (0, 5, "d1")]


def test_the_last_messages_of_a_pulsar_topic(server, user):
    user.run("admin", "topics", "create-subscription", "t", "-s", "s")
    user.run("publish", "t", given=numbers(3000))
    assert user.values("t", "--last", 2) == user.values("t", "-p", 0, "--offset", 2998) == ["2998", "2999"]
    large = "x" * (6 << 20)
    user.run("publish", "t", "--chunking", given=large)
    assert user.values("t", "--last", 1) == [large]

    assert "does not exist" in user.refused("tail", "none", "--last", 1)
    with without_new_routes(server) as older:
        assert "0.8 or newer" in user.refused("tail", "t", "--last", 1, "--url", server.url, "--admin-url", older)
