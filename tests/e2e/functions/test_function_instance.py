"""`hulse-io instance` against a real broker. The tests play the worker, and so decide when an instance dies."""

import json
import random
import signal
import socket
import subprocess
import threading

import pulsar
import pulsar.schema
import pytest
import wire
from cluster_faults import freeze
from hulse import until
from pulsar_support import quiet_client
from wasm_support import BUILD, PASS_THROUGH, module

ADMIN = "/admin/v2/persistent/public/default/"


class Instance:
    def __init__(self, server, package, number, source, sink, details):
        inputs = {"inputSpecs": {"in": {}}, "subscriptionName": "f", "subscriptionPosition": "EARLIEST", **source}
        details = {
            "tenant": "public",
            "namespace": "default",
            "name": "f",
            "source": inputs,
            "sink": {"topic": "out", **sink},
            **details,
        }
        start = {"type": "start", "protocol": 1, "details": details, "instanceId": number, "cluster": "standalone"}
        start |= {"package": str(package), "broker": {"serviceUrl": server.url}}
        self.socket, theirs = socket.socketpair()
        self.process = subprocess.Popen([BUILD / "debug/hulse-io", "instance"], stdin=theirs)
        theirs.close()
        self.socket.sendall(json.dumps(start).encode() + b"\n")
        self.latest, self.exceptions = {}, []
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self):
        for line in self.socket.makefile():
            message = json.loads(line)
            self.exceptions += [
                one["text"] for kind in ("User", "System") for one in message.get(f"new{kind}Exceptions", [])
            ]
            self.latest[message["type"]] = message

    def ready(self):
        until(lambda: "ready" in self.latest or "failed" in self.latest, seconds=120, what="the start of the instance")
        assert "failed" not in self.latest, self.latest
        return self

    def count(self, name):
        return self.latest.get("stats", {}).get(name, 0)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Bench:
    """A broker with the topics `in` and `out`, a client, and instances."""

    def __init__(self, server, folder):
        self.server, self.instances = server, []
        self.client = quiet_client(server)
        self.pass_through = folder / "pass_through.wasm"
        self.pass_through.write_bytes(PASS_THROUGH)

    def start(self, package=None, number=0, source=None, sink=None, **details):
        self.instances.append(
            Instance(self.server, package or self.pass_through, number, source or {}, sink or {}, details)
        )
        return self.instances[-1]

    def send(self, texts, batching=True, **options):
        producer = self.client.create_producer(
            "in",
            batching_enabled=batching,
            batching_max_messages=100,
            batching_max_publish_delay_ms=1000,
            block_if_queue_full=True,
        )
        for text in texts:
            producer.send_async(text.encode(), lambda *_: None, **options)
        producer.flush()
        producer.close()

    def listen(self, topic="out", **options):
        return self.client.subscribe(topic, "test", **options)

    def backlog(self):
        partitioned = self.server.get(f"{ADMIN}in/partitions")["partitions"] > 0
        stats = self.server.get(f"{ADMIN}in/{'partitioned-stats' if partitioned else 'stats'}")
        return stats["subscriptions"]["f"]["msgBacklog"]

    def drain(self, consumer, partitions=0):
        """Everything in `out` once the input has no backlog."""
        until(lambda: self.backlog() == 0, seconds=120, what="the backlog to be processed")
        topics = [f"out-partition-{index}" for index in range(partitions)] or ["out"]
        for topic in topics:
            self.client.create_producer(topic).send(b"end")
        texts, ends = [], 0
        while ends < len(topics):
            (text,) = receive(consumer, 1)
            ends += text == "end"
            texts += [text] * (text != "end")
        return texts


def receive(consumer, count):
    return [consumer.receive(60_000).data().decode() for _ in range(count)]


@pytest.fixture
def bench(server, tmp_path):
    bench = Bench(server, tmp_path)
    yield bench
    for instance in bench.instances:
        instance.kill()
    bench.client.close()


@pytest.mark.parametrize("guarantee", ["ATMOST_ONCE", "ATLEAST_ONCE", "EFFECTIVELY_ONCE"])
def test_a_guarantee_holds_through_kills(bench, guarantee):
    assert (
        bench.server.call("PUT", f"{ADMIN}in/partitions", 2)[0]
        == bench.server.call("PUT", f"{ADMIN}out/partitions", 3)[0]
        == 204
    )
    assert bench.server.call("POST", "/admin/v2/namespaces/public/default/deduplication", True)[0] == 204
    out, sent = bench.listen(), []

    def send():
        sent.extend(texts := [str(len(sent) + number) for number in range(2000)])
        bench.send(texts)

    def start(number):
        subscription = "FAILOVER" if guarantee == "EFFECTIVELY_ONCE" else "SHARED"
        return bench.start(
            number=number, processingGuarantees=guarantee, source={"subscriptionType": subscription}
        ).ready()

    # The second instance takes a partition from the first, which is alive, and gives it back when it is killed.
    first = start(0)
    send()
    until(lambda: first.count("processed"), what="the first instance to work")
    for _ in range(2):
        second = start(1)
        send()
        until(lambda second=second: second.count("processed") or send(), seconds=60, what="the second instance to work")
        send()
        second.kill()
    first.kill()
    start(0)
    got = bench.drain(out, partitions=3)
    if guarantee != "ATLEAST_ONCE":
        assert len(got) == len(set(got)), "a message came twice"
    missing = set(sent) - set(got)
    assert len(missing) <= (1500 if guarantee == "ATMOST_ONCE" else 0) and set(got) <= set(sent)


def test_effectively_once_does_not_pass_an_output_that_its_topic_refuses(bench):
    assert bench.server.call("POST", "/admin/v2/namespaces/public/default/deduplication", True)[0] == 204
    out, texts = bench.listen(), ["first", random.Random(1).randbytes(9000).hex(), *map(str, range(20))]
    assert bench.server.call("POST", f"{ADMIN}out/maxMessageSize", 5000)[0] in (200, 204)
    bench.client.subscribe("in", "f").close()
    bench.send(texts, batching=False)
    assert bench.start(processingGuarantees="EFFECTIVELY_ONCE").process.wait(120) != 0
    assert bench.server.call("DELETE", f"{ADMIN}out/maxMessageSize")[0] in (200, 204)
    bench.start(processingGuarantees="EFFECTIVELY_ONCE").ready()
    assert bench.drain(out) == texts


def test_effectively_once_loses_nothing_when_the_size_limit_is_lowered(bench):
    assert bench.server.call("POST", "/admin/v2/namespaces/public/default/deduplication", True)[0] == 204
    out, large = bench.listen(), random.Random(1).randbytes(9000).hex()
    instance, texts = bench.start(processingGuarantees="EFFECTIVELY_ONCE").ready(), [large[100:], *"abcdefgh"]
    bench.send([large])
    assert receive(out, 1) == [large]
    assert bench.server.call("POST", f"{ADMIN}out/maxMessageSize", 5000)[0] in (200, 204)
    # The instance finds all inputs at once, and sends their outputs before it hears of the refusal.
    freeze(instance.process)
    bench.send(texts, batching=False)
    instance.process.send_signal(signal.SIGCONT)
    assert instance.process.wait(120) != 0
    assert bench.server.call("DELETE", f"{ADMIN}out/maxMessageSize")[0] in (200, 204)
    bench.start(processingGuarantees="EFFECTIVELY_ONCE").ready()
    assert bench.drain(out) == texts


def test_effectively_once_keeps_the_first_chunk_of_a_later_input(bench):
    assert bench.server.call("POST", "/admin/v2/namespaces/public/default/deduplication", True)[0] == 204
    out, instance = bench.listen(), bench.start(processingGuarantees="EFFECTIVELY_ONCE").ready()
    wire.send_halves(bench.server, "in", 0, ["chunked"])
    bench.send(["a", "b"])
    until(lambda: bench.backlog() <= 1, seconds=120, what="the acknowledgement")
    instance.kill()
    wire.send_halves(bench.server, "in", 1, ["chunked"])
    bench.send(["c"])
    bench.start(processingGuarantees="EFFECTIVELY_ONCE").ready()
    assert bench.drain(out) == ["a", "b", "chunked", "c"]


def test_effectively_once_drops_the_outputs_of_a_replay(bench):
    assert bench.server.call("POST", "/admin/v2/namespaces/public/default/deduplication", True)[0] == 204
    out = bench.listen()
    instance = bench.start(module("commands"), processingGuarantees="EFFECTIVELY_ONCE").ready()
    bench.send(["twice a", "fail 2", "twice b"])
    assert bench.drain(out) == ["a first", "a second", "fail 2", "b first", "b second"]
    instance.kill()
    assert bench.server.call("POST", f"{ADMIN}in/subscription/f/resetcursor/0")[0] == 204
    bench.send(["new"])
    successor = bench.start(module("commands"), processingGuarantees="EFFECTIVELY_ONCE").ready()
    assert bench.drain(out) == ["new"]
    until(lambda: successor.count("processed") == 4, what="the statistics")


def test_failures_are_retried_alone_and_then_moved(bench):
    out, dead, logs = bench.listen(), bench.listen("in-f-DLQ"), bench.listen("logs")
    instance = bench.start(
        module("commands"),
        source={"negativeAckRedeliveryDelayMs": "100"},
        retryDetails={"maxMessageRetries": 2},
        resources={"ram": str(32 << 20)},
        logTopic="logs",
    ).ready()
    bench.send(["a", "fail 2", "fail 3", "panic", "leak", "log 100"])
    assert sorted(bench.drain(out)) == ["a", "fail 2", "log 100"]
    assert sorted(receive(dead, 3)) == ["fail 3", "leak", "panic"]
    assert logs.receive(60_000).properties() == {"loglevel": "WARN", "instance": "0", "fqn": "public/default/f"}
    assert receive(logs, 99) == [f"line {number}" for number in range(1, 100)]
    instance.process.terminate()
    assert instance.process.wait(60) == 0
    instance.reader.join()
    assert [instance.count(name) for name in ("received", "processed", "userExceptions")] == [14, 3, 11]
    assert instance.count("userMetrics") == {"lines": {"count": 1, "sum": 100.0}}
    for expected in ["told to fail", "told to panic", "the limit is 16 MiB"]:
        assert any(expected in text for text in instance.exceptions), instance.exceptions


def test_manual_acknowledgement_and_metadata(bench):
    out, other = bench.listen(), bench.listen("other")
    bench.start(
        module("commands"), number=3, processingGuarantees="MANUAL", sink={"forwardSourceMessageProperty": True}
    ).ready()
    bench.send(
        ["hold", "describe", "route other", "hold"],
        batching=False,
        partition_key="k",
        properties={"a": "b"},
        event_timestamp=7,
    )
    assert receive(out, 3)[1] == '("persistent://public/default/in", Some("k"), Some("b"), Some(7), 3) {"a":"b"}'
    routed = other.receive(60_000)
    assert (routed.partition_key(), routed.properties()["a"], routed.event_timestamp()) == ("own", "own", 7)
    assert routed.properties()["__pfn_input_topic__"] == "persistent://public/default/in"
    assert bench.backlog() == 4
    bench.send(["release"], batching=False)
    until(lambda: bench.backlog() == 2, what="the acknowledgements")


class Reading(pulsar.schema.Record):
    value = pulsar.schema.Integer()


def test_avro_is_passed_as_json(bench):
    typed = {
        "source": {"inputSpecs": {"i.": {"schemaType": "AVRO", "isRegexPattern": True}}},
        "sink": {"schemaType": "JSON"},
    }
    early = bench.start(**typed)
    assert early.process.wait(60) == 1
    early.reader.join()
    assert "hulse admin schemas upload" in early.latest["failed"]["error"]

    out = bench.listen(schema=pulsar.schema.JsonSchema(Reading))
    bench.start(**typed).ready()
    avro = pulsar.schema.schema.Schema(None, pulsar._pulsar.SchemaType.AVRO, Reading.schema(), "AVRO")
    avro.encode = lambda payload: payload
    bench.client.create_producer("in", schema=avro).send(b"\x02\x0e")
    assert out.receive(60_000).value().value == 7


def test_an_instance_ends_with_its_worker(bench):
    instance = bench.start().ready()
    instance.socket.shutdown(socket.SHUT_RDWR)
    assert instance.process.wait(60) == 1
