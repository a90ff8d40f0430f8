"""The command-line tools see the topics and records that applications see: homes, Kafka's partitions and offsets, and
records of the schema registry."""

import contextlib
import http.client
import http.server
import json
import threading
import urllib.parse

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.json_format import MessageToDict
from hulse import free_port, until
from kafka_support import SECONDS, consume, kafka, produce, result
from logins import ANONYMOUS
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from pulsar.schema import AvroSchema
from reference import running_reference, secured_standalone
from test_authentication import token
from test_everyday import TOPICS, Order, User, numbers
from test_kafka import guarded

assert kafka and guarded  # Fixtures.

KEYS = [f"key-{number}".encode() for number in range(30)] + [b"\xff\0binary"]


@pytest.fixture
def server(kafka):
    return kafka()


@pytest.fixture
def user(server, tmp_path):
    made = User(tmp_path)
    made.use("test", server)
    return made


def records(server, topic, count, partitions=1):
    with contextlib.closing(server.consumer("g", enable_auto_commit=False)) as consumer:
        consumer.assign([TopicPartition(topic, index, -2) for index in range(partitions)])
        return consume(consumer, count)


@contextlib.contextmanager
def without_new_routes(server):
    """Yields an HTTP address at which the server lacks the routes that 0.7 did not have."""

    class Forwarder(http.server.BaseHTTPRequestHandler):
        def forward(self):
            status, body = 404, b""
            if not urllib.parse.urlsplit(self.path).path.endswith(("/whoami", "/logRules", "/offsets")):
                with contextlib.closing(http.client.HTTPConnection(server.web.removeprefix("http://"))) as real:
                    sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                    real.request(self.command, self.path, sent, dict(self.headers))
                    answer = real.getresponse()
                    status, body = answer.status, answer.read()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = do_PUT = do_DELETE = forward

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Forwarder) as forwarder:
        threading.Thread(target=forwarder.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{forwarder.server_port}"
        forwarder.shutdown()


def check_short_names(boss, red):
    """`boss` is a super-user, and `red` has the role of that name."""
    for line in [
        "tenants create red",
        "namespaces create red/n",
        "roles set-home red --namespace red/n",
        "rights grant red/n --role red",
        "rights grant public/default --role red",
        "topics create-subscription red/n/orders -s billing",
        "topics create-subscription orders -s billing",
    ]:
        boss.run("admin", *line.split())
    boss.run("publish", "orders", given=numbers(7))

    assert red.run("publish", "orders", given="a\nb\n") == "Published 2 messages to persistent://red/n/orders\n"
    assert [line["topic"] for line in red.stored("orders")] == ["persistent://red/n/orders"] * 2
    assert red.run("lag", "orders").split()[6:10] == ["red/n/orders", "subscription", "billing", "2"]
    assert red.run("lag", "public/default/orders").split()[6] == "public/default/orders"
    done = red.attempt("tail", "public/default/orders", "--no-follow")
    assert "using persistent://red/n/orders" in done.stderr and done.stdout.count("red/n/orders") == 2
    assert "means the topic red/n/a%2Fb" in red.refused("publish", "a/b")
    assert "red/n/none" in red.refused("trace", "none")

    assert red.replay("orders", "billing", "--from", "now", "--yes")["consumer"]["topic"].endswith("red/n/orders")
    assert red.lag("orders") == {("subscription", "billing"): 0}
    red.run("publish", "orders", given="c\n")
    done = red.attempt("admin", "topics", "clear-backlog", "orders", "-s", "billing")
    assert (done.returncode, done.stderr) == (0, "note: a short topic name is in your home red/n\n")
    assert red.lag("orders") == {("subscription", "billing"): 0}
    assert boss.lag("orders") == {("subscription", "billing"): 7}

    boss.run("admin", "tenants", "update", "red", "-r", "red")
    assert red.attempt("admin", "topics", "delete", "-r", "ord.*").returncode == 0
    assert boss.run("admin", "topics", "list", "red/n") == ""


def with_token(folder, role, url, web, *options):
    (folder / role).mkdir()
    user = User(folder / role)
    credentials = ["--auth-plugin", "token", "--auth-params", token(role)]
    user.run("context", "add", role, "--url", url, "--admin-url", web, *credentials, *options)
    user.run("context", "use", role)
    return user


@pytest.mark.parametrize("deployment", [secured_standalone, pytest.param(running_reference, marks=pytest.mark.long)])
def test_a_short_name_is_in_the_home_in_every_tool(tmp_path, deployment):
    with deployment(tmp_path / "deployment") as reference:
        where = [reference.all[0].url, reference.all[0].web, "--trust-cert-file", reference.keys.trusted]
        check_short_names(*(with_token(tmp_path, role, *where) for role in ("admin", "red")))


def test_a_short_name_is_in_the_home_on_a_server_without_whoami(guarded, tmp_path):
    server = guarded()
    with without_new_routes(server) as web:
        check_short_names(*(with_token(tmp_path, role, server.url, web) for role in ("admin", "red")))


def test_the_home_of_a_role_that_no_credentials_name_is_found_without_whoami(guarded, tmp_path):
    server = guarded(anonymousUserRole="guest")
    server.announce("denied")
    boss, guest = with_token(tmp_path, "admin", server.url, server.web), User(tmp_path)
    for line in [
        "namespaces create public/n",
        "roles set-home guest -n public/n",
        "rights grant public/n --role guest",
    ]:
        boss.run("admin", *line.split())
    with without_new_routes(server) as web:
        assert "persistent://public/n/t does not exist" in guest.refused("lag", "t", "--admin-url", web)


def test_the_http_address_of_another_cluster_is_not_asked(server, user):
    user.run("context", "add", "other", "--url", f"pulsar://127.0.0.1:{free_port()}", "--admin-url", server.web)
    done = user.attempt("publish", "t", "--context", "other", "--url", server.url, given="a\n")
    assert done.returncode == 0 and done.stderr.startswith("note: without --admin-url"), done
    assert "nothing will keep" not in done.stderr

    done = user.attempt("tail", "t", "-e", "--url", server.url, "--admin-url", f"http://127.0.0.1:{free_port()}")
    assert done.returncode == 0 and done.stderr.count("cannot ask the REST API") == 1, done
    assert json.loads(done.stdout)["value"] == "a"


def tombstones(lines):
    return "".join(json.dumps(line | {"value": None}) + "\n" for line in lines)


@pytest.mark.parametrize("partitioner", ["murmur2_random", "consistent_random", "fnv1a_random"])
def test_a_tombstone_reaches_the_partition_of_its_key(server, user, partitioner):
    server.create_topic("t", 6, {"cleanup.policy": "compact"})
    producer = server.producer(partitioner=partitioner)
    for key in KEYS:
        produce(producer, "t", [b"v"], key=key)
    user.run("publish", "t", given=tombstones(user.stored("t")))
    all_records = records(server, "t", 2 * len(KEYS), 6)
    written, deleted = ({(m.key(), m.partition()) for m in all_records if m.value() == v} for v in (b"v", None))
    assert written == deleted and len(deleted) == len(KEYS)


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize(("options", "partitioner"), [([], "murmur2"), (["--partitioner", "crc32"], "consistent")])
def test_keys_of_an_empty_kafka_topic(server, user, options, partitioner, is_older):
    server.create_topic("t", 6)
    with without_new_routes(server) as older:
        options = [*options, "--url", server.url, "--admin-url", older if is_older else server.web]
        user.run("publish", "t", "-K", ":", *options, given=":-\n" + "".join(f"{n}:a\n" for n in range(30)) + ":-\n")
    producer = server.producer(partitioner=partitioner)
    for number in range(30):
        produce(producer, "t", [b"b"], key=str(number))
    assert len({(m.key(), m.partition()) for m in records(server, "t", 62, 6) if m.key()}) == 30


def test_a_chosen_partition_takes_every_key(server, user):
    server.create_topic("t", 3)
    user.run("publish", "t", "-p", 2, "-K", ":", given="a:1\nb:2\nc:3\n")
    assert places(user.stored("t")) == [(2, 0, "1"), (2, 1, "2"), (2, 2, "3")]
    assert "has no partition 3: it has 3" in user.refused("publish", "t", "-p", 3, given="a\n")


def test_keys_of_other_topics_keep_pulsars_partitions_and_doubts_are_reported(server, user):
    user.run("admin", "topics", "create-partitioned-topic", "p", "-p", 4)
    user.run("admin", "topics", "create-subscription", "p", "-s", "s")
    user.run("publish", "p", "-k", "key-1", given="a\n")
    # Java's hash code of the key is 101943363.
    assert user.values("p-partition-3") == ["a"]

    server.create_topic("t", 6)
    producer = server.producer()
    for key in KEYS:
        produce(producer, "t", [b"v"], key=key, partition=0)
    assert "--partitioner" in user.attempt("publish", "t", "-k", "key-1", given="a\n").stderr


AVRO = json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]})
SERIALIZERS = {
    "avro": lambda registry: (AvroSerializer(registry, AVRO), lambda number: {"id": number}),
    "header": lambda registry: (
        AvroSerializer(registry, AVRO, conf={"schema.id.serializer": header_schema_id_serializer}),
        lambda number: {"id": number},
    ),
    "json": lambda registry: (
        JSONSerializer('{"title":"O","type":"object","properties":{"id":{"type":"integer"}}}', registry),
        lambda number: {"id": number},
    ),
    "protobuf": lambda registry: (ProtobufSerializer(Span, registry), lambda number: Span(name=f"s{number}")),
}


@pytest.mark.parametrize("kind", SERIALIZERS)
def test_a_copy_of_records_of_the_registry_is_exact_or_refused(server, user, kind):
    for name in ("t", "copy"):
        server.create_topic(name)
    serialize, make = SERIALIZERS[kind](SchemaRegistryClient({"url": f"{server.web}/schema-registry/public/default"}))
    producer = server.producer(linger_ms=100, compression_type="lz4")
    for number in range(4):
        headers = [("a", b"1")]
        key = serialize(make(number), SerializationContext("t", MessageField.KEY, headers))
        value = serialize(make(100 * number), SerializationContext("t", MessageField.VALUE, headers))
        producer.produce("t", None if number == 2 else value, key=key, headers=headers)
        if number == 2:
            producer.flush(SECONDS)
    producer.flush(SECONDS)

    def contents(topic):
        return [(m.key(), m.value(), m.headers(), m.timestamp()) for m in records(server, topic, 4)]

    original = contents("t")
    decoded = user.attempt("tail", "t", "-e").stdout
    assert "line 1: the record was decoded with the schema registry" in user.refused("publish", "copy", given=decoded)
    assert user.stored("copy") == []
    raw = user.run("tail", "t", "-e", "--raw")
    user.run("publish", "copy", given=raw)
    assert contents("copy") == original
    with user.following("t", "--raw", "--from", "1h", "-n", "4") as (process, _):
        assert process.stdout.read() == raw

    # This topic has a subject, whose schema must not be applied to the bytes a second time.
    user.run("publish", "t", given=raw)
    assert [(m.key(), m.value(), m.headers(), m.timestamp()) for m in records(server, "t", 8)] == 2 * original

    # Kafka's consumers get a schema id before a value that is published with the topic's schema.
    typed = json.loads(decoded.splitlines()[0])
    del typed["decodedBy"]
    user.run("publish", "t", given=json.dumps(typed))
    last = user.attempt("tail", "t", "-e", "--raw").stdout.splitlines()[-1]
    assert "a schema that this topic lacks" in user.refused("publish", "copy", given=last)


def test_protobuf_is_shown_and_read_as_its_canonical_json(server, user):
    server.create_topic("t")
    serialize = ProtobufSerializer(Span, SchemaRegistryClient({"url": f"{server.web}/schema-registry/public/default"}))
    span = Span(name="a", trace_id=b"\xff", kind=Span.SPAN_KIND_CLIENT, end_time_unix_nano=1 << 63, flags=0)
    span.attributes.add(key="k").value.double_value = 1.5
    value = serialize(span, SerializationContext("t", MessageField.VALUE))
    produce(server.producer(), "t", [value])
    assert user.values("t") == [MessageToDict(span)]
    user.run("publish", "t", given=json.dumps(MessageToDict(span)))
    assert [m.value() for m in records(server, "t", 2)] == [value] * 2


def test_a_value_of_a_pulsar_schema_is_not_copied_as_text(server, user):
    user.run("admin", "namespaces", "set-retention", "public/default", "--time", "1h", "--size", "1G")
    with contextlib.closing(ANONYMOUS.pulsar(server.url)) as client:
        producer = client.create_producer("t", schema=AvroSchema(Order), chunking_enabled=True)
        producer.send(Order(item="x" * (6 << 20), count=1))
        producer.send(Order(item="tea", count=2))
    large, line = user.stored("t", "--raw")
    assert large["schema"]["hash"] == line["schema"]["hash"] and "definition" not in line["schema"]
    assert "a schema that this topic lacks" in user.refused("publish", "copy", given=json.dumps(line))
    del line["schema"]
    user.run("publish", "copy", given=json.dumps(line))
    assert user.values("copy") == [{"item": "tea", "count": 2}]


def test_lines_that_end_in_a_carriage_return_are_refused(server, user):
    server.create_topic("t")
    assert "carriage return (CR) alone" in user.refused("publish", "t", given="a\rb\rc\r")
    assert user.stored("t") == []


def test_records_that_are_no_longer_one_in_each_line_are_refused(server, user):
    user.run("admin", "topics", "create-subscription", "t", "-s", "s")
    user.run("publish", "t", given="[1]\n")
    (line,) = user.stored("t")
    for text in json.dumps(line, indent=2), json.dumps([line], indent=2), json.dumps([line], separators=",:"):
        assert "line 1: it begins indented JSON" in user.refused("publish", "t", given=text)
    user.run("publish", "t", "--input", "text", given="{\n")
    assert user.values("t") == [[1], "{"]


def test_a_warning_says_when_nothing_keeps_the_messages(server, user):
    user.run("admin", "topics", "create-partitioned-topic", "parts", "-p", 2)
    for name in ("t", "parts"):
        with user.following(name):
            done = user.attempt("publish", name, given="a\n")
        assert done.returncode == 0 and "warning: nothing will keep these messages" in done.stderr, done
        user.run(*done.stderr.splitlines()[-1].split()[1:])
        user.run("publish", name, given="b\n")
        assert user.lag(name)["subscription", "NAME"] == 2

    server.create_topic("kafka")
    user.run("publish", "kafka", given="a\n")
    user.run("admin", "namespaces", "set-retention", "public/default", "--time", "1h", "--size", "1G")
    user.run("publish", "retained", given="a\n")


def test_revoking_a_role_says_that_its_password_stays(tmp_path):
    with secured_standalone(tmp_path / "deployment") as reference:
        (server,) = reference.all
        boss = with_token(tmp_path, "admin", server.url, server.web, "--trust-cert-file", reference.keys.trusted)
        boss.run("admin", "revocations", "revoke-role", "only-tokens")
        boss.run("admin", "users", "create", "ann")
        done = boss.attempt("admin", "revocations", "revoke-role", "ann")
        assert done.returncode == 0 and "ann can still log in with a password" in done.stderr, done
        command = done.stderr.splitlines()[-1].split()
        assert command[:5] == ["hulse", "admin", "users", "remove-password", "ann"]
        boss.run(*command[1:])
        boss.run("admin", "revocations", "revoke-role", "ann")


def places(lines):
    return [(line["partition"], line["offset"], line["value"]) for line in lines]


def places_for_kafka(server, count, partitions=1):
    return sorted((m.partition(), m.offset(), m.value().decode()) for m in records(server, "t", count, partitions))


def test_tail_shows_kafkas_offsets_without_deleted_records(server, user):
    server.create_topic("t", 2)
    plain, transactional = server.producer(linger_ms=100), server.producer(transactional_id="id")
    produce(plain, "t", [b"deleted"] * 3, partition=0)
    produce(plain, "t", [b"deleted", b"deleted", b"a", b"b"], partition=0)
    transactional.init_transactions(SECONDS)
    for value, end in [(b"aborted", transactional.abort_transaction), (b"c", transactional.commit_transaction)]:
        transactional.begin_transaction()
        produce(transactional, "t", [value] * 2, partition=0)
        end(SECONDS)
    user.run("admin", "topics", "unload", "t")
    produce(plain, "t", [b"d"], partition=0)
    produce(plain, "t", [b"deleted"] * 2, partition=1)
    admin = server.admin()
    for partition, offset in [(0, 5), (1, 2)]:
        result(admin.delete_records([TopicPartition("t", partition, offset)]))

    expected = [(0, 5, "a"), (0, 6, "b"), (0, 10, "c"), (0, 11, "c"), (0, 13, "d")]
    assert places(user.stored("t")) == places_for_kafka(server, 5, 2) == expected
    assert places(user.stored("t", "--from", "1h", "-n", 1)) == expected[:1]
    with user.following("t", "-n", "3") as (process, _):
        offsets = produce(plain, "t", [b"e", b"e"], partition=1) + produce(plain, "t", [b"e"], partition=1)
        assert places(map(json.loads, process.stdout)) == [(1, offset, "e") for offset in offsets]


def test_tail_counts_offsets_beyond_one_list(server, user):
    server.create_topic("t")
    produce(server.producer(batch_num_messages=2), "t", [str(number).encode() for number in range(5000)])
    assert places(user.stored("t")) == [(0, number, str(number)) for number in range(5000)]


def test_tail_shows_what_compaction_has_kept_of_trimmed_messages_and_then_the_whole_log(server, user):
    def publish(*values):
        user.run("publish", "t", "-K", "=", given="".join(f"{value[0]}={value}\n" for value in values))

    def compact():
        user.run("admin", "topics", "compact", "t")
        until(lambda: server.get(f"{TOPICS}/t/compaction")["status"] == "SUCCESS", what="the compaction")

    def retain(time, size):
        user.run("admin", "namespaces", "set-retention", "public/default", "--time", time, "--size", size)

    retain("1h", "100M")
    publish("a1", "b1", "a2", "c1")
    compact()
    assert user.values("t") == ["a1", "b1", "a2", "c1"]
    retain("0", "0")
    user.run("admin", "topics", "unload", "t")
    until(lambda: server.get(f"{TOPICS}/t/internalStats")["numberOfEntries"] == 0, what="the trim")
    assert user.values("t") == ["b1", "a2", "c1"]
    assert user.values("t", "--last", "2") == ["a2", "c1"]

    retain("1h", "100M")
    publish("c2", "d1", "d2")
    compact()
    expected = ["b1", "a2", "c2", "d1", "d2"]
    lines = user.stored("t")
    assert [line["value"] for line in lines] == expected
    assert user.values("t", "--from", lines[2]["time"]) == expected[2:]
    assert user.values("t", "-n", "1") == expected[:1]
    for count in (2, 4, 9):
        assert user.values("t", "--last", count) == expected[-count:]
    with user.following("t", "--from", "1h", "-n", "5") as (process, _):
        assert [json.loads(line)["value"] for line in process.stdout] == expected


def test_tail_shows_the_records_that_compaction_has_kept(server, user):
    server.create_topic("t", config={"cleanup.policy": "compact"})
    producer = server.producer(linger_ms=100)
    for batch in (["a1", "b1", "c1", "d1"], ["a2"], ["a3", "d2"]):
        for value in batch:
            producer.produce("t", value, key=value[0])
        producer.flush(SECONDS)
    user.run("admin", "topics", "compact", "t")
    until(lambda: server.get(f"{TOPICS}/t-partition-0/compaction")["status"] == "SUCCESS", what="the compaction")
    produce(producer, "t", [b"e1"], key="e")
    expected = [(0, 1, "b1"), (0, 2, "c1"), (0, 5, "a3"), (0, 6, "d2"), (0, 7, "e1")]
    lines = user.stored("t")
    assert places(lines) == places_for_kafka(server, 5) == expected
    assert places(user.stored("t", "--from", lines[-1]["time"])) == expected[-1:]
    with user.following("t", "--from", "1h", "-n", "5") as (process, _):
        assert places(map(json.loads, process.stdout)) == expected
