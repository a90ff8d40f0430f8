"""`hulse tail`, `publish`, `lag`, `replay` and `context`, with the clients of all protocols, and their guide."""

import contextlib
import json
import os
import pty
import subprocess
import urllib.parse

import amqp_support
import kafka_support
import mqtt_support
import pytest
import rocketmq_support
from confluent_kafka import TopicPartition
from hulse import ANSWER_SECONDS, BINARY, free_port, until
from kafka_support import KafkaServer
from logins import ANONYMOUS
from pages import blocks, follow, sh
from pulsar.schema import AvroSchema, Integer, JsonSchema, Record, String
from reference import APP, running_reference, secured_standalone
from test_authentication import token

PROGRAM = os.path.abspath(BINARY)
TOPICS = "/admin/v2/persistent/public/default"


class User:
    """Runs commands with contexts of its own."""

    def __init__(self, folder):
        self.folder = folder
        self.variables = os.environ | {"XDG_CONFIG_HOME": str(folder), "HULSE_CONTEXT": "", "PULSAR_CLIENT_CONF": ""}

    def use(self, name, server, *options):
        self.run("context", "add", name, "--url", server.url, "--admin-url", server.web, *options)
        self.run("context", "use", name)

    def attempt(self, *words, given=""):
        options = {"env": self.variables, "cwd": self.folder, "timeout": ANSWER_SECONDS}
        return subprocess.run([PROGRAM, *map(str, words)], input=given, capture_output=True, text=True, **options)

    def run(self, *words, given=""):
        done = self.attempt(*words, given=given)
        assert (done.returncode, done.stderr) == (0, ""), done
        return done.stdout

    def refused(self, *words, given=""):
        done = self.attempt(*words, given=given)
        assert done.returncode == 1, done
        return done.stderr

    def stored(self, topic, *options):
        return [json.loads(line) for line in self.run("tail", topic, "--no-follow", *options).splitlines()]

    def values(self, topic, *options):
        return [line["value"] for line in self.stored(topic, *options)]

    def lag(self, *words):
        rows = json.loads(self.run("lag", "-o", "json", *words))["consumers"]
        return {(row["kind"], row["name"]): row["messages"] for row in rows}

    def replay(self, *words):
        return json.loads(self.run("replay", "-o", "json", *words))

    @contextlib.contextmanager
    def following(self, *words):
        """Yields the process of `hulse tail` and the first line of its standard error."""
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen([PROGRAM, "tail", *words], env=self.variables, **streams) as process:
            try:
                yield process, process.stderr.readline()
            finally:
                process.kill()


@pytest.fixture
def server(tmp_path):
    """A server with all protocols that keeps acknowledged messages."""
    mqtt_port, mqtt = mqtt_support.listener()
    rocketmq_port = free_port()
    settings = {"mqttListeners": mqtt, "rocketmqListeners": f"rocketmq://127.0.0.1:{rocketmq_port}"}
    settings |= {"defaultRetentionTimeInMinutes": 60, "defaultRetentionSizeInMB": 100} | amqp_support.listening()
    with KafkaServer(tmp_path / "data", settings=settings).running() as running:
        running.mqtt_port, running.rocketmq_port = mqtt_port, rocketmq_port
        yield running
    assert running.unannounced() == []


@pytest.fixture
def user(server, tmp_path):
    made = User(tmp_path)
    made.use("test", server)
    return made


def numbers(count):
    return "".join(f"{number}\n" for number in range(count))


def test_the_guide(tmp_path):
    steps = blocks("docs/start/everyday-tasks.md")
    # The default address is tried here, where the network has only this test's server.
    steps += sh("echo authPlugin=none > hulse/contexts/bare.conf\necho brokerServiceUrl=pulsar://localhost:1 > a.conf")
    for command, reason in [
        ("admin --context bare topics delete orders", "has no webServiceUrl"),
        ("admin --conf-file a.conf topics delete orders", "has no webServiceUrl"),
        ("admin --conf-file a.conf --admin-url http://localhost:1 functions localrun", "give --broker-service-url"),
        ("verify --context bare orders", "has no webServiceUrl"),
        ("trace --context bare orders", "has no webServiceUrl"),
        ("replay --context bare orders --from now --yes", "has no webServiceUrl"),
        ("client --context bare produce orders -m x", "has no brokerServiceUrl"),
        ("perf produce --context bare orders -m 1", "has no brokerServiceUrl"),
        ("publish --context bare orders", "has no brokerServiceUrl"),
    ]:
        steps += [*sh(f"if hulse {command} 2>&1; then exit 1; fi"), ("text", reason)]
    steps += sh("hulse replay orders billing --from 1h --yes")
    steps += [*sh("hulse lag orders -o json"), ("text", '"messages":3,')]
    follow(steps, tmp_path, XDG_CONFIG_HOME=str(tmp_path))


def test_contexts_are_added_switched_and_removed(configured, tmp_path):
    user, east, west = User(tmp_path), configured(clusterName="east"), configured(clusterName="west")
    user.use("east", east)
    user.use("west", west, "--auth-plugin", "token", "--auth-params", "s3cret")
    assert (tmp_path / "hulse/contexts/west.conf").stat().st_mode & 0o777 == 0o600
    assert user.run("admin", "clusters", "list") == "west\n"
    assert user.run("admin", "--context", "east", "clusters", "list") == "east\n"
    listed = user.run("context", "list", "-o", "json")
    assert [(one["name"], one["inUse"]) for one in json.loads(listed)] == [("east", False), ("west", True)]
    assert "s3cret" not in listed + user.run("context")

    addresses = ["--url", east.url, "--admin-url", east.web]
    assert "--force" in user.refused("context", "add", "west", *addresses)
    assert "cannot name a context" in user.refused("context", "add", "../up", *addresses)
    assert "binary protocol" in user.refused("context", "add", "x", "--url", east.web, "--admin-url", east.web)
    assert "(known: east, west)" in user.refused("context", "use", "north")
    assert "is the current context" in user.refused("context", "remove", "west")

    user.variables["HULSE_CONTEXT"] = "east"
    assert user.run("admin", "clusters", "list") == "east\n"
    assert "$HULSE_CONTEXT is set" in user.attempt("context", "use", "west").stderr
    user.variables["HULSE_CONTEXT"] = ""
    user.run("context", "remove", "east")
    (tmp_path / "hulse/contexts/west.conf").unlink()
    assert "context `west` does not exist (known: none)" in user.refused("admin", "clusters", "list")


def test_a_copy_of_kafka_records_is_the_same(server, user):
    producer = server.producer()
    headers = [("b", b"1"), ("a", b"\xff"), ("b", b"2"), ("none", None)]
    kafka_support.produce(producer, "t", [b'{"b": 1.10, "a": 2}', b"two\nlines", b""], key=b"k", headers=headers)
    kafka_support.produce(producer, "t", [b"\xff\0", None], key=b"\xfe")
    lines = user.run("tail", "t", "--no-follow")
    assert user.run("publish", "copy", given=lines) == "Published 5 messages to persistent://public/default/copy\n"

    def records(topic):
        with contextlib.closing(server.consumer("g")) as consumer:
            consumer.assign([TopicPartition(topic, 0, 0)])
            return [(m.key(), m.value(), m.headers(), m.timestamp()) for m in kafka_support.consume(consumer, 5)]

    assert records("copy") == records("t")
    assert "line 2: it is from `hulse tail`" in user.refused("publish", "mixed", given=f"# A title\n{lines}")


class Order(Record):
    item = String()
    count = Integer()


@pytest.mark.parametrize("schema", [AvroSchema, JsonSchema])
def test_values_follow_the_schema(server, user, schema):
    with contextlib.closing(ANONYMOUS.pulsar(server.url)) as client:
        client.create_producer("t", schema=schema(Order)).send(Order(item="tea", count=2))
        assert user.values("t") == [{"item": "tea", "count": 2}]
        consumer = client.subscribe("t", "s", schema=schema(Order))
        user.run("publish", "t", given=user.run("tail", "t", "--no-follow"))
        done = user.attempt("publish", "t", given='{"item": "cocoa", "count": 1}\nnot an order\n{}\n')
        assert done.returncode == 1 and "line 2: the value does not match the topic's schema" in done.stderr
        assert done.stdout.startswith("Published 1 message ")
        assert [consumer.receive(30_000).value().item for _ in range(2)] == ["tea", "cocoa"]
        assert len(user.stored("t")) == 3


def test_following_leaves_nothing_behind(server, user):
    with user.following("t", "-n", "2") as (process, said):
        assert "does not exist yet" in said and server.get(TOPICS) == []
        user.run("publish", "t", given="a\nb\nc\n")
        assert [json.loads(line)["value"] for line in process.stdout] == ["a", "b"] and process.wait() == 0
    with user.following("t") as (process, said):
        assert said.startswith("Following persistent://public/default/t.")
        user.run("publish", "t", given="d\n")
        line = json.loads(process.stdout.readline())
        assert line["value"] == "d"
    until(lambda: server.get(f"{TOPICS}/t/subscriptions") == [], what="the end of the subscription")
    assert user.values("t", "--from", line["time"]) == ["d"]
    with user.following("t", "--from", line["time"], "-n", "1") as (process, _):
        assert json.loads(process.stdout.read())["value"] == "d"


def test_a_terminal_gets_no_control_characters(server, user):
    value = {"a": "\x1b[2J\x9b\u202e"}
    user.run("publish", "t", given=json.dumps(value, ensure_ascii=False))
    assert server.call("PUT", f"{TOPICS}/t/subscription/{urllib.parse.quote(value['a'])}")[0] == 204
    shown = {}
    for words in (["tail", "t", "--no-follow"], ["lag", "t"], ["replay", "t", "--from", "1h"]):
        ours, theirs = pty.openpty()
        subprocess.run([PROGRAM, *words], env=user.variables, stdout=theirs, check=True, timeout=ANSWER_SECONDS)
        os.close(theirs)
        shown[words[0]] = text = os.read(ours, 4096).decode()
        os.close(ours)
        assert r"\u001b[2J\u009b\u202e" in text and text.isascii(), text
    assert json.loads(shown["tail"])["value"] == value


def test_publishing_stops_at_a_message_that_is_too_large(user):
    lines = f"a\n{'x' * (6 << 20)}\nc\n"
    assert "line 2: cannot send a message" in user.refused("publish", "t", given=lines)
    assert user.values("t")[0] == "a"
    user.run("publish", "chunks", "--chunking", given=lines)
    assert user.values("chunks") == lines.split()


def test_a_name_with_one_slash_is_explained(server, user):
    note = "`shop/placed` means the topic public/default/shop%2Fplaced"
    for words in (["publish"], ["tail", "--no-follow"], ["lag"], ["replay", "--from", "1h"]):
        assert note in user.refused(*words, "shop/placed", given="a\n")
    assert server.get(TOPICS) == []
    for words in (["admin", "topics", "create"], ["client", "produce", "-m", "a"]):
        done = user.attempt(*words, "shop/placed")
        assert done.returncode == 0 and done.stderr.count(note) == 1, done
    user.run("publish", "shop/placed", given="b\n")
    assert user.values("shop%2Fplaced") == ["a", "b"]


def test_lag_examines_no_topic_without_a_subscription(server, user):
    for name in ("unread", "t"):
        user.run("admin", "topics", "create-partitioned-topic", name, "-p", 3)
    user.run("admin", "topics", "create", "plain")
    assert "Nobody is behind" in user.run("lag", "--max-topics", 0)
    user.run("admin", "namespaces", "unload", "public/default")
    assert "Nobody is behind" in user.run("lag", "--max-topics", 0)
    assert server.get("/admin/v2/topic-list/all")["totals"]["loaded"] == 0

    user.run("admin", "topics", "create-subscription", "t-partition-1", "-s", "s")
    user.run("publish", "t-partition-1", given=numbers(5))
    user.run("admin", "namespaces", "unload", "public/default")
    assert user.lag("--max-topics", 1) == {("subscription", "s"): 5}


def test_lag_counts_the_messages_of_batches_also_on_closed_topics(server, user):
    user.run("admin", "topics", "create-partitioned-topic", "t", "-p", 3)
    user.run("admin", "topics", "create-subscription", "t", "-s", "slow one")
    user.run("publish", "t", given=numbers(2500))
    user.run("admin", "topics", "create-subscription", "t", "-s", "new")
    assert server.get(f"{TOPICS}/t/partitioned-stats")["subscriptions"]["slow one"]["msgBacklog"] < 2500
    user.run("admin", "namespaces", "unload", "public/default")
    assert user.lag() == user.lag("-n", "public/default") == {("subscription", "slow one"): 2500}
    assert user.lag("t") == {("subscription", "slow one"): 2500, ("subscription", "new"): 0}
    until(lambda: json.loads(user.run("lag", "-o", "json"))["consumers"][0]["seconds"] >= 1, what="the age")
    assert "the list is incomplete" in user.refused("lag", "--max-topics", 0)
    assert sorted(map(int, user.values("t"))) == list(range(2500))

    assert user.replay("t", "new", "--from", "earliest", "--yes")["messages"] == 2500
    assert "would be skipped" in user.run("replay", "t", "slow one", "--from", "now")
    assert user.lag() == {("subscription", "slow one"): 2500, ("subscription", "new"): 2500}
    assert "is in the future" in user.refused("replay", "t", "new", "--from", "2999-01-01T00:00Z", "--yes")
    user.run("replay", "t", "slow one", "--from", "now", "--yes")
    assert user.lag() == {("subscription", "new"): 2500}


def test_lag_and_replay_of_a_group_a_queue_and_a_session(server, user):
    connection = amqp_support.connect(server)
    channel = amqp_support.confirming(connection)
    channel.queue_declare("t", durable=True)
    device = mqtt_support.Device("meter", lasting=True).connect(server.mqtt_port)
    device.subscribe("t")
    device.close()
    amqp_support.publish(channel, "t", b"a")
    user.run("publish", "t", given="b\nc\n")
    consumer = server.consumer("g", enable_auto_commit=False)
    consumer.commit(offsets=[TopicPartition("t", 0, 1)], asynchronous=False)
    everybody = [("group", "g"), ("queue", "defaultSubscription"), ("session", "mqtt.session.meter")]
    assert user.lag() == dict(zip(everybody, [2, 3, 3], strict=True))
    assert amqp_support.drain(channel, "t") == [b"a", b"b", b"c"]

    lines = user.stored("t")
    assert [line["value"] for line in lines] == ["a", "b", "c"]
    assert "name one of the topic's consumers" in user.refused("replay", "t", "--from", "1h", "--yes")
    for _, name in everybody:
        user.run("replay", "t", name, "--from", "now", "--yes")
        assert user.replay("t", name, "--from", lines[1]["time"])["messages"] == 2
    assert user.lag() == {}
    for _, name in everybody:
        user.run("replay", "t", name, "--from", lines[1]["time"], "--yes")
    assert user.lag() == dict.fromkeys(everybody, 2)

    assert amqp_support.Inbox(channel, "t").wait(2) == [b"b", b"c"]
    device = mqtt_support.Device("meter", lasting=True).connect(server.mqtt_port)
    assert device.payloads(2) == ["b", "c"]
    assert consumer.committed([TopicPartition("t", 0)])[0].offset == 1
    for client in (device, consumer, connection):
        client.close()


def test_lag_and_replay_of_a_rocketmq_group(server, user):
    with contextlib.closing(rocketmq_support.Client(server.rocketmq_port)) as client:
        for body in (b"a", b"b", b"c"):
            rocketmq_support.succeeded(client.send("t", body))
        client.commit("t", 2)
        assert user.values("rocketmq/default/t") == ["a", "b", "c"]
        until(lambda: user.lag() == {("subscription", "g"): 1}, what="the commit")
        user.run("replay", "rocketmq/default/t", "--from", "1h", "--yes")
        assert user.lag() == {("subscription", "g"): 3}
        assert client.committed("t") == 0


def test_a_scalable_topic(user):
    user.run("admin", "scalable-topics", "create", "topic://public/default/t", "--segments", 2)
    user.run("admin", "topics", "create-subscription", "t", "-s", "s")
    user.run("publish", "t", given="a\nb\n")
    assert sorted(user.values("t")) == ["a", "b"]
    assert user.lag() == user.lag("topic://public/default/t") == {("subscription", "s"): 2}
    assert user.replay("t", "--from", "1h")["messages"] is None
    user.run("replay", "t", "--from", "now", "--yes")
    assert user.lag("t") == {("subscription", "s"): 0}


def test_lag_of_a_routed_session(server, user):
    mqtt_support.change_rule(server, "plant/#", "readings")
    away = mqtt_support.Device("away", lasting=True).connect(server.mqtt_port)
    away.subscribe("plant/1")
    away.close()
    sensor = mqtt_support.Device().connect(server.mqtt_port)
    for name in ("plant/1", "plant/2", "plant/1"):
        sensor.publish(name, "21.5")
    sensor.close()
    assert [line["key"] for line in user.stored("readings")] == ["plant/1", "plant/2", "plant/1"]
    until(lambda: user.lag().get(("session", "mqtt.session.away")) == 2, what="the session's backlog")
    assert "routed" in user.refused("replay", "readings", "mqtt.session.away", "--from", "1h", "--yes")


@pytest.mark.parametrize("deployment", [secured_standalone, pytest.param(running_reference, marks=pytest.mark.long)])
def test_an_application_s_role_on_a_secured_deployment(tmp_path, deployment):
    user = User(tmp_path)
    with deployment(tmp_path / "deployment") as reference:
        reference.admin("topics", "create-partitioned-topic", "t", "-p", "4")
        reference.admin("topics", "create-subscription", "t", "-s", "s")
        for role in ("stranger", APP):
            (tmp_path / role).write_text(token(role))
            user.use(role, reference.all[0], "--token-file", role, "--trust-cert-file", reference.keys.trusted)
        user.run("publish", "t", "-K", ":", given="".join(f"{key}:{key}\n" for key in range(20)))
        assert sorted(map(int, user.values("t"))) == list(range(20))
        assert user.lag() == user.lag("t") == {("subscription", "s"): 20}
        for words in (["publish"], ["tail", "--no-follow"], ["lag"], ["replay", "--from", "now", "--yes"]):
            assert "--auth-p" in user.refused(*words, "t", "--context", "stranger", given="a\n")
        assert user.replay("t", "--from", "1h")["messages"] == 20
        user.run("replay", "t", "--from", "now", "--yes")
        assert user.lag("t") == {("subscription", "s"): 0}
