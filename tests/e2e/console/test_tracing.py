"""Traces of single messages: over REST, with `hulse trace`, in the console, and exported to an OTLP receiver."""

import gzip
import http.server
import json
import signal
import socket
import subprocess
import threading
import time

import geo
import pulsar
import pytest
from cluster_faults import freeze
from hulse import BINARY, free_port, until
from kafka_support import consume, kafka, produce
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from test_authentication import client, guarded, token
from test_console import browse

assert guarded and browse and kafka  # Fixtures.

TOPICS = "/admin/v2/persistent/public/default"
SAMPLING = "/admin/v2/traces/sampling"
TRACE_ID, SPAN_ID = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
CONTEXT = {"traceparent": f"00-{TRACE_ID}-{SPAN_ID}-01"}
PUBLISH = ["broker.receive", "ledger.append", "bookie.add", "bookie.write", "journal.commit"]
# On a busy machine any publish may be slow.
NEVER_SLOW = {"tracingSlowThresholdMs": 3_600_000}


def position(message_id):
    return f"{message_id.ledger_id()}:{message_id.entry_id()}"


def trace_with(server, topic, at, last, count=1):
    """Waits until the trace has `count` spans named `last`, and returns it."""
    path = topic if "/" in topic else f"{TOPICS}/{topic}"

    def complete():
        status, body = server.call("GET", f"{path}/traces/{at.replace(':', '/')}")
        return status == 200 and names(json.loads(body)).count(last) >= count and json.loads(body)

    return until(complete, what=f"{last} in the trace of {at}")


def names(trace):
    return [span["name"] for span in trace["spans"]]


def named(trace, name):
    return [span for span in trace["spans"] if span["name"] == name]


def hulse_trace(server, *arguments, code=0):
    command = [BINARY, "trace", "--admin-url", server.web, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_a_message_is_traced_from_its_arrival_to_its_acknowledgement(configured):
    server = configured(**NEVER_SLOW)
    assert server.metric("hulse_trace_buffer_bytes") == 0, "an idle server keeps no traces"
    app = client(server)
    consumer = app.subscribe(
        "t", "s", consumer_type=pulsar.ConsumerType.Shared, consumer_name="worker", negative_ack_redelivery_delay_ms=100
    )
    at = position(app.create_producer("t", producer_name="shop").send(b"m", properties={"traceparent": "00-nonsense"}))
    consumer.negative_acknowledge(consumer.receive(30_000))
    consumer.acknowledge(consumer.receive(30_000))

    trace = trace_with(server, "t", at, "broker.ack")
    deliveries = ["broker.dispatch", "broker.redeliver", "broker.dispatch", "broker.ack"]
    assert names(trace) == PUBLISH + deliveries
    assert [span["depth"] for span in trace["spans"]] == [0, 1, 2, 3, 4, 1, 2, 1, 2]
    assert trace["spans"][0]["attributes"]["messaging.message.id"] == f"{at}:-1"
    assert named(trace, "broker.dispatch")[1]["attributes"]["hulse.dispatch.redelivery_count"] == 1
    assert trace["unanswered"] == []

    text = hulse_trace(server, "t", at)
    assert text.count("<-- SLOWEST") == 1
    for expected in (trace["traceId"], "producer shop", "    journal.commit 127.0.0.1:3181", "consumer worker"):
        assert expected in text, text
    assert at in hulse_trace(server, "t")
    assert json.loads(hulse_trace(server, "--output", "json", "t", at)) == trace
    assert "There is no trace of message 999:0" in hulse_trace(server, "t", "999:0", code=1)
    for more in ([], ["--slow"], ["1:2"]):
        assert "Topic persistent://public/default/typo not found" in hulse_trace(server, "typo", *more, code=1)
    assert server.call("PUT", f"{TOPICS}/unused")[0] == 204
    assert "No node has such a trace" in hulse_trace(server, "unused")
    assert "expected LEDGER:ENTRY" in hulse_trace(server, "t", "12", code=2)
    app.close()


def test_a_delivery_after_a_restart_joins_the_same_trace(server):
    app = client(server)
    app.subscribe("t", "s").close()
    producer = app.create_producer("t")
    plain, joined = position(producer.send(b"m")), position(producer.send(b"m", properties=CONTEXT))
    derived = trace_with(server, "t", plain, "broker.receive")["traceId"]
    app.close()
    server.stop()
    app = client(server.start())
    consumer = app.subscribe("t", "s")
    consumer.acknowledge_cumulative([consumer.receive(30_000) for _ in range(2)][-1])
    for at, trace_id in ((plain, derived), (joined, TRACE_ID)):
        trace = trace_with(server, "t", at, "broker.ack")
        assert (names(trace), trace["traceId"]) == (["broker.dispatch", "broker.ack"], trace_id)
        assert trace["spans"][0]["attributes"]["hulse.dispatch.read_from"] == "storage"
    app.close()


def test_a_busy_topic_is_sampled_but_a_traced_or_failed_message_is_kept(configured):
    server = configured(tracingSampleRatio=0.0625, **NEVER_SLOW)
    app = client(server)
    producer = app.create_producer("t", block_if_queue_full=True)
    for _ in range(800):
        producer.send_async(b"m", lambda *_: None)
    producer.flush()
    assert 25 <= len(server.get(f"{TOPICS}/t/traces")["traces"]) <= 80

    never = {"tracesPerSecond": 10, "sampleRatio": 0, "exportRatio": 1}
    assert server.call("PUT", SAMPLING, never | {"sampleRatio": 2})[0] == 412
    assert server.call("PUT", SAMPLING, never) == (200, '{"unanswered":[]}')
    untraced, joined = position(producer.send(b"m")), position(producer.send(b"m", properties=CONTEXT))
    trace = trace_with(server, "t", joined, "broker.receive")
    assert (names(trace), trace["traceId"], trace["spans"][0]["parentSpanId"]) == (PUBLISH, TRACE_ID, SPAN_ID)
    assert [span["messageId"] for span in server.get(f"/admin/v2/traces?traceId={TRACE_ID}")["traces"]] == [joined]
    hulse_trace(server, "t", untraced, code=1)

    limit = {"active": True, "tickTime": 1000, "maxDeliveryDelayInMillis": 1000}
    assert server.call("POST", "/admin/v2/namespaces/public/default/delayedDelivery", limit)[0] == 204
    refused = app.create_producer("refusing")
    refused.send_async(b"m", lambda *_: None, deliver_at=int(time.time() + 3600) * 1000)
    failed = until(lambda: server.get(f"{TOPICS}/refusing/traces?notable=true")["traces"])[-1]
    assert "FAILED: Exceeds max allowed delivery delay" in hulse_trace(server, "refusing", failed["messageId"])
    until(lambda: f'"trace_id":"{failed["traceId"]}"' in server.log_text(), what="the log line")
    app.shutdown()


def test_tracing_can_be_turned_off(configured):
    server = configured(tracingEnabled="false")
    app = client(server)
    at = position(app.create_producer("t").send(b"m"))
    assert "tracingEnabled=true" in hulse_trace(server, "t", at, code=1)
    assert server.metric("hulse_trace_spans_recorded_total") == 0
    app.close()


def test_a_role_sees_only_the_traces_of_its_topics(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    assert server.call("PUT", "/admin/v2/namespaces/public/other")[0] == 204
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/reader", ["consume"])[0] == 204
    app = client(server, pulsar.AuthenticationToken(token("admin")))
    own, other = (position(app.create_producer(name).send(b"m")) for name in ("t", "public/other/t"))
    trace_with(server, "/admin/v2/persistent/public/other/t", other, "broker.receive")
    app.close()

    server.headers = {"Authorization": f"Bearer {token('reader')}"}
    assert names(trace_with(server, "t", own, "broker.receive")) == PUBLISH
    listed = server.get(f"{TOPICS}/t/traces?topic=persistent://public/other/t")["traces"]
    assert [span["messageId"] for span in listed] == [own]
    assert server.call("GET", f"{TOPICS}/t/traces/{other.replace(':', '/')}")[0] == 404
    for path in ("/admin/v2/persistent/public/other/t/traces", "/admin/v2/traces", "/admin/v2/traces/local/spans"):
        assert server.call("GET", path)[0] == 401


def test_a_kafka_record_is_traced_and_joins_the_trace_in_its_header(kafka):
    server = kafka()
    server.create_topic("t")
    produce(server.producer(), "t", [b"m"], headers=list(CONTEXT.items()))
    consumer = server.consumer("g")
    consumer.subscribe(["t"])
    consume(consumer, 1)
    consumer.close()
    (listed,) = server.get(f"{TOPICS}/t/traces")["traces"]
    trace = trace_with(server, "t", listed["messageId"], "broker.dispatch")
    assert (names(trace)[:6], trace["traceId"]) == ([*PUBLISH, "broker.dispatch"], TRACE_ID)


def test_the_copy_to_another_cluster_is_a_step(tmp_path):
    east, west = geo.Hulse(tmp_path, "east").start(), geo.Hulse(tmp_path, "west").start()
    try:
        geo.join([east, west])
        with geo.connected(east) as app:
            at = position(app.create_producer(geo.topic("t")).send(b"m", properties=CONTEXT))
            trace = trace_with(east, geo.path("t"), at, "geo.send")
        assert [span["about"] for span in named(trace, "geo.send")] == ["west"]
        until(lambda: west.get(f"/admin/v2/traces?traceId={TRACE_ID}")["traces"], what="the trace in the other cluster")
    finally:
        east.stop()
        west.stop()


@pytest.mark.long
def test_a_slow_bookie_is_named_as_the_cause_and_a_silent_node_as_missing(start_cluster):
    running = start_cluster(bookies=2, zkTimeout=30_000)
    fast, slow = running.bookies
    try:
        brokers = [running.broker((2, 2, 2), metadataStoreSessionTimeoutMillis=30_000) for _ in range(2)]
        app = client(brokers[0])
        producer = app.create_producer("t")
        owner, asked = brokers if brokers[0].owner("t") == brokers[0].url else reversed(brokers)
        producer.send(b"first")

        def fast_adds():
            return fast.gauge('bookkeeper_server_ADD_ENTRY_count{success="true"}')

        def slowed_publish():
            sent, before = [], fast_adds()
            freeze(slow.process)
            producer.send_async(b"m", lambda _, message_id: sent.append(position(message_id)))
            # Otherwise a long fsync of the other bookie could be the slowest step.
            until(lambda: fast_adds() > before, what="the answer of the other bookie")
            until(lambda: owner.get(f"{TOPICS}/t/internalStats")["pendingAddEntriesCount"])
            time.sleep(0.3)
            slow.process.send_signal(signal.SIGCONT)
            return until(lambda: sent)[0]

        def check_cause(trace):
            (slowest,) = [span for span in trace["spans"] if span["spanId"] == trace["slowest"]["spanId"]]
            assert slowest["about"] == slow.id and slow.id in trace["slowest"]["cause"], trace
            (add,) = [span for span in named(trace, "bookie.add") if span["about"] == slow.id]
            assert add["durationUs"] >= 300_000

        at = slowed_publish()
        trace = trace_with(asked, "t", at, "journal.commit", count=2)
        check_cause(trace)
        assert {span["node"] for span in trace["spans"]} == {owner.id, *(bookie.id for bookie in running.bookies)}
        assert [span["depth"] for span in trace["spans"]] == [0, 1, 2, 3, 4, 2, 3, 4]
        assert slow.id in hulse_trace(asked, "t", at).split("Slowest step")[1]

        # A slow message is traced even if nothing is sampled.
        nothing = {"tracesPerSecond": 0, "sampleRatio": None, "exportRatio": 1}
        until(lambda: asked.call("PUT", SAMPLING, nothing) == (200, '{"unanswered":[]}'))
        assert owner.get(SAMPLING) == slow.get("/api/v1/traces/sampling") == nothing
        check_cause(trace_with(asked, "t", slowed_publish(), "bookie.add"))
        app.close()

        freeze(slow.process)
        text = hulse_trace(owner, "t", at)
        assert f"Incomplete: bookie {slow.id} did not answer" in text and f"bookie.add {slow.id}" in text, text
        freeze(owner.process)
        assert f"broker {owner.id} did not answer" in hulse_trace(asked, "t", at, code=1)
    finally:
        slow.process.send_signal(signal.SIGCONT)
        for broker in running.brokers:
            broker.process.send_signal(signal.SIGCONT)
            broker.announce("slow")


@pytest.fixture
def collector():
    """Receives OTLP over HTTP, and decodes it with OpenTelemetry's own protobuf classes."""
    requests = []

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            body = gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body
            requests.append((self.path, self.headers, ExportTraceServiceRequest.FromString(body)))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        receiver.url, receiver.requests = f"http://127.0.0.1:{receiver.server_port}", requests
        receiver.resources = lambda: [one for *_, request in requests for one in request.resource_spans]
        receiver.spans = lambda: [span for one in receiver.resources() for span in one.scope_spans[0].spans]
        yield receiver
        receiver.shutdown()


def attributes(holder):
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in holder.attributes}


def test_exported_spans_join_the_trace_of_the_producer(collector, configured, monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "x-api-key=a%20b")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=test")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    server = configured(**NEVER_SLOW)
    app = client(server)
    consumer = app.subscribe("t", "s")
    before_ns = time.time_ns()
    at = position(app.create_producer("t").send(b"secret payload", properties=CONTEXT))
    consumer.acknowledge(consumer.receive(30_000))
    until(lambda: server.metric("hulse_trace_spans_exported_total") == 7)

    spans = {span.name: span for span in collector.spans()}
    assert {span.trace_id.hex() for span in spans.values()} == {TRACE_ID}
    by_id = {span.span_id.hex(): name for name, span in spans.items()} | {SPAN_ID: "producer"}
    parents = dict(zip(PUBLISH, ["producer", *PUBLISH], strict=False))
    parents |= {"broker.dispatch": "broker.receive", "broker.ack": "broker.dispatch"}
    assert {name: by_id[span.parent_span_id.hex()] for name, span in spans.items()} == parents
    receive = spans["broker.receive"]
    assert receive.kind == receive.SPAN_KIND_SERVER
    assert before_ns <= receive.start_time_unix_nano < receive.end_time_unix_nano <= time.time_ns()
    expected = {"messaging.system": "pulsar", "messaging.message.id": f"{at}:-1", "hulse.producer.sequence_id": 0}
    assert attributes(receive).items() >= expected.items()
    resources = [attributes(one.resource) for one in collector.resources()]
    assert {(one["service.name"], one["deployment.environment.name"]) for one in resources} == {
        ("hulse-broker", "test"),
        ("hulse-bookie", "test"),
    }
    path, headers, _ = collector.requests[0]
    assert (path, headers["x-api-key"], headers["Content-Type"]) == ("/v1/traces", "a b", "application/x-protobuf")
    assert "secret payload" not in str(collector.spans())

    batches = app.create_producer("batches", batching_enabled=True, batching_max_publish_delay_ms=60_000)
    for _ in range(2):
        batches.send_async(b"m", lambda *_: None, properties=CONTEXT)
    batches.flush()
    (batch,) = until(lambda: [span for span in collector.spans() if span.links])
    assert [link.span_id.hex() for link in batch.links] == [SPAN_ID] * 2
    assert (batch.parent_span_id, batch.trace_state) == (b"", "ot=th:0")
    app.close()


def test_the_second_level_thins_out_the_export_and_a_shutdown_flushes_it(collector, configured, monkeypatch):
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
    server = configured(tracingOtlpEndpoint=collector.url, tracingSampleRatio=1, tracingExportRatio=0.25, **NEVER_SLOW)
    app = client(server)
    producer = app.create_producer("t")
    for _ in range(100):
        producer.send_async(b"m", lambda *_: None)
    producer.flush()
    app.close()
    assert (server.metric("hulse_trace_spans_recorded_total"), collector.requests) == (500, [])
    server.stop()
    traces = {span.trace_id for span in collector.spans()}
    assert 10 <= len(traces) <= 45 and len(collector.spans()) == len(PUBLISH) * len(traces)
    assert {span.trace_state for span in collector.spans()} == {"ot=th:c"}


@pytest.mark.parametrize("is_listening", [False, True], ids=["dead", "silent"])
def test_a_dead_or_silent_collector_costs_only_a_counter(configured, monkeypatch, is_listening):
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "100")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000")
    monkeypatch.setenv("OTEL_BSP_EXPORT_TIMEOUT", "3600000")
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", free_port()))
        if is_listening:
            silent.listen()
        server = configured(tracingOtlpEndpoint=f"http://127.0.0.1:{silent.getsockname()[1]}", tracingSampleRatio=1)
        server.announce("cannot export spans")
        app = client(server)
        producer, results = app.create_producer("t"), []
        for _ in range(200):
            producer.send_async(b"m", lambda result, _: results.append(result))
        last = position(producer.send(b"m"))
        assert until(lambda: len(results) == 200) and set(results) == {pulsar.Result.Ok}
        assert names(trace_with(server, "t", last, "broker.receive")) == PUBLISH
        # The rest is in the queue, and in the request that gets no answer.
        until(lambda: server.metric("hulse_trace_spans_dropped_total") >= 800)
        assert server.metric("hulse_trace_spans_exported_total") == 0
        app.close()
        server.stop()
    assert server.log_text().count("cannot export spans") == (0 if is_listening else 1)


@pytest.mark.long
def test_the_console_shows_a_waterfall(browse, server):
    app = client(server)
    consumer = app.subscribe("traced", '<b>"x" 😀 שלום')
    at = position(app.create_producer("traced").send(b"m", properties=CONTEXT))
    consumer.acknowledge(consumer.receive(30_000))
    trace_with(server, "traced", at, "broker.ack")
    browse("traced", server, TRACE_ID)
    app.close()
