"""What clients make the broker hold stays within `--memory-limit`, and one tenant leaves room for the others."""

import base64
import concurrent.futures
import contextlib
import pathlib
import re
import resource
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

import amqp_support as amqp
import pika
import pytest
import rocketmq_support as rocketmq
import wire
from hulse import free_port, until
from mqtt_support import LASTING, PUBACK, PUBCOMP, PUBREC, PUBREL, Wire, listener, publish_packet
from nodes import running_nodes
from processes import status_mb
from pulsar_support import connected, quiet_client, send_each
from websocket import Refused, WebSocket

pytestmark = pytest.mark.long

LIMIT_MB = 128

# The part of the limit that the clients of all tenants share.
BUDGET_MB = 76 / 3

# What the entry cache and the buffers for reads, publishes and deliveries may add to that.
CACHES_MB = 67

# The default of maxMessageSize.
MAX_MESSAGE_BYTES = 5 << 20

REFUSAL = "has used up its share of --memory-limit"
QUOTA_EXCEEDED = 0x97


def charged_mb(server, tenant="public"):
    page = server.get("/metrics/", raw=True)
    found = re.search(rf'^hulse_client_memory_bytes{{.*tenant="{tenant}".*}} (\S+)', page, re.MULTILINE)
    return float(found[1]) / (1 << 20) if found else 0


def start(configured, arguments=("--memory-limit", f"{LIMIT_MB}M")):
    port, address = listener()
    server = configured(*arguments, **amqp.listening(), mqttListeners=address, forceDeleteNamespaceAllowed="true")
    server.mqtt, server.earlier_peak_mb = port, 0
    assert server.call("PUT", "/admin/v2/tenants/other", {"allowedClusters": ["standalone"]})[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/other/n")[0] == 204
    return server


def device(server):
    wire = Wire(server.mqtt)
    wire.socket.settimeout(120)
    return contextlib.closing(wire)


def retain(wire, topic, size):
    """Returns the reason code."""
    packet = publish_packet(topic, bytes(size), 1)
    wire.send(bytes([packet[0] | 1]) + packet[1:])
    return (wire.expect(PUBACK) + b"\0")[2]


def abandon(server, number):
    """Leaves a session without a connection, and returns the code of its SUBACK."""
    with device(server) as wire:
        return wire.resume(f"device-{number}").subscribe(f"commands/{number}/#")


def serve_another_tenant(server):
    """Connects and publishes in ways that need the budget, and prints how long that has taken."""
    began = time.monotonic()
    producer = WebSocket(server, "/ws/v2/producer/persistent/other/n/t")
    producer.send({"payload": base64.b64encode(bytes(50_000)).decode()})
    assert producer.receive()["result"] == "ok"
    producer.close()
    with device(server) as wire:
        assert wire.connect("other", extra=LASTING).subscribe("persistent://other/n/commands/#") == 1
        assert retain(wire, "persistent://other/n/state", 50_000) == 0
        assert retain(wire, "persistent://other/n/state", 0) == 0
    print(f"another tenant has connected and published in {time.monotonic() - began:.3f} s")


def fill(server, topic, count, size):
    with connected(server) as client:
        send_each(client, topic, [bytes(size)] * count)


@contextlib.contextmanager
def open_transactions(server):
    """One connection leaves 4 MB uncommitted, and 24 more try that with 24 MB each."""

    def publish(count):
        connection = amqp.connect(server, heartbeat=0)
        channel = connection.channel()
        channel.queue_declare("q", durable=True)
        channel.tx_select()
        try:
            amqp.publish(channel, "q", *[bytes(100_000)] * count)
            amqp.ready(channel, "q")
        except pika.exceptions.ChannelClosedByBroker as closed:
            assert closed.reply_code == 406 and REFUSAL in closed.reply_text
        return connection, channel

    with concurrent.futures.ThreadPoolExecutor(25) as pool:
        first = publish(40)
        others = pool.map(publish, [240] * 24)
        until(lambda: charged_mb(server) > BUDGET_MB / 2, 120, "the transactions to fill the share")
        yield
        others = list(others)
    assert not any(channel.is_open for _, channel in others)
    first[1].tx_commit()
    assert amqp.ready(first[1], "q") == 40
    for connection, _ in [first, *others]:
        connection.close()


def queue_with_dead_letters(server, count, size):
    with amqp.connect(server) as connection:
        channel = amqp.confirming(connection)
        channel.queue_declare("q", durable=True, arguments={"x-dead-letter-exchange": "amq.fanout"})
        amqp.publish(channel, "q", *(number.to_bytes(4, "big") + bytes(size) for number in range(count)))


def number_of(body):
    return int.from_bytes(body[:4], "big")


@contextlib.contextmanager
def slow_workers(server):
    """Eight workers without a prefetch limit read what they get, and acknowledge it only at the end."""
    count = 1500
    queue_with_dead_letters(server, count, 200_000)
    inboxes = [amqp.Inbox(amqp.connect(server, heartbeat=0).channel(), "q") for _ in range(8)]

    def serve_all():
        for inbox in inboxes:
            amqp.serve(inbox.channel)
        return sum(len(inbox.got) for inbox in inboxes)

    def have_paused():
        stats = server.get("/admin/v2/persistent/public/default/q/stats")["subscriptions"]
        permits = [one["availablePermits"] for subscription in stats.values() for one in subscription["consumers"]]
        return serve_all() and all(inbox.got for inbox in inboxes) and not any(permits)

    until(have_paused, 120, "every worker to have messages and to pause")
    yield
    done = []

    def work():
        serve_all()
        for inbox in inboxes:
            for method, _, body in inbox.got:
                inbox.channel.basic_ack(method.delivery_tag)
                done.append(number_of(body))
            inbox.got.clear()
        return len(done) >= count

    until(work, 120, "all messages", lambda: len(done))
    assert sorted(done) == list(range(count))
    for inbox in inboxes:
        inbox.channel.connection.close()


@contextlib.contextmanager
def websocket_sessions(server):
    """Readers of a backlog that read nothing, until the tenant gets no more sessions."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    sessions = []
    with pytest.raises(Refused) as refused:
        for _ in range(2000):
            sessions.append(WebSocket(server, "/ws/v2/reader/persistent/public/default/t", timeout=120))
            sessions[-1].socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    assert refused.value.args[0] == 503 and REFUSAL in refused.value.args[1]
    print(f"{len(sessions)} idle sessions: {status_mb(server.process.pid, 'VmRSS'):.0f} MB")
    assert len(sessions) > 300
    fill(server, "t", 100, 100_000)
    assert sessions[0].receive()["payload"]
    yield
    for session in sessions:
        session.close()


def crash(server):
    serve_another_tenant(server)
    server.earlier_peak_mb = status_mb(server.process.pid, "VmHWM")
    print(f"peak before the crash: {server.earlier_peak_mb:.0f} MB")
    server.kill9()
    server.start()


def delete_namespace(server):
    assert server.call("DELETE", "/admin/v2/namespaces/public/default?force=true")[0] == 204


@contextlib.contextmanager
def retained_messages(server):
    """A client tries to retain 60 MB, and the server crashes."""
    with device(server) as wire:
        wire.connect("writer")
        codes = [retain(wire, f"state/{number}", 1_000_000) for number in range(60)]
    kept = codes.count(0)
    assert kept > 15 and codes[kept:] == [QUOTA_EXCEEDED] * (60 - kept)
    crash(server)
    with device(server) as wire:
        assert retain(wire.connect("writer"), "state/late", 2_000_000) == QUOTA_EXCEEDED
        assert wire.subscribe(f"state/{kept - 1}") == 1
        assert wire.delivery().payload == bytes(1_000_000)
    yield
    delete_namespace(server)


@contextlib.contextmanager
def abandoned_sessions(server):
    """Clients leave more sessions than their tenant has room for, and the server crashes."""
    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        codes = list(pool.map(lambda number: abandon(server, number), range(3200)))
    kept = codes.count(1)
    print(f"{kept} stored sessions")
    assert 2500 < kept < 3000 and set(codes) == {1, QUOTA_EXCEEDED}
    crash(server)
    until(lambda: server.metric("hulse_mqtt_sessions") > kept, 120, "the sessions to be loaded")
    # The tenant may have room for a few more than before, because fewer clients are connected.
    assert QUOTA_EXCEEDED in (abandon(server, number) for number in range(3200, 3300))
    with device(server) as wire:
        assert wire.resume("device-0").was_present
    yield
    delete_namespace(server)


CASES = [open_transactions, slow_workers, websocket_sessions, retained_messages, abandoned_sessions]


def run(case, configured):
    """Returns the memory of the idle server and its peak."""
    server = start(configured)
    serve_another_tenant(server)
    idle = status_mb(server.process.pid, "VmRSS")
    with case(server):
        serve_another_tenant(server)
        print(f"charged to the tenant: {charged_mb(server):.1f} MB")
        assert 0 < charged_mb(server) < BUDGET_MB
    peak = max(server.earlier_peak_mb, status_mb(server.process.pid, "VmHWM"))
    print(f"{case.__name__}: idle {idle:.0f} MB, peak {peak:.0f} MB, limit {LIMIT_MB} MB")
    until(lambda: charged_mb(server) == 0, 120, "the memory to be released", lambda: charged_mb(server))
    return idle, peak


@pytest.mark.parametrize("case", CASES)
def test_memory_grows_by_no_more_than_the_budgets(case, configured):
    idle, peak = run(case, configured)
    assert peak - idle <= 1.1 * (BUDGET_MB + CACHES_MB)


@pytest.mark.release
@pytest.mark.parametrize("case", CASES)
def test_the_peak_is_within_a_tenth_of_the_limit(case, configured):
    assert run(case, configured)[1] <= 1.1 * LIMIT_MB


def test_without_a_limit_retained_messages_and_sessions_take_what_the_machine_has(configured):
    server = start(configured, arguments=())
    with device(server) as wire:
        wire.connect("writer")
        for namespace in ("public/a", "public/b"):
            assert server.call("PUT", f"/admin/v2/namespaces/{namespace}")[0] == 204
            assert [retain(wire, f"persistent://{namespace}/{number}", 4 << 20) for number in range(12)] == [0] * 12
    assert charged_mb(server) > 96
    assert abandon(server, 0) == 1


def test_unreleased_messages_of_qos_2_stop_at_the_share(configured):
    server = start(configured)

    def publish(wire, mids):
        wire.send(b"".join(publish_packet("t", b"", 2, mid) for mid in mids))
        answers = sorted(wire.expect(PUBREC) + b"\0" for _ in mids)
        return [answer[2] for answer in answers]

    with device(server) as wire:
        assert publish(wire.resume("forgetful"), range(1, 601)) == [0] * 600
        for size in (4_000_000, 500_000, 50_000, 10_000):
            assert QUOTA_EXCEEDED in (retain(wire, f"state/{size}/{number}", size) for number in range(200))
        assert publish(wire, range(601, 801)) == [0] * 168 + [QUOTA_EXCEEDED] * 32
        assert publish(wire, [768]) == [0]
        wire.acknowledge(PUBREL, 1)
        wire.expect(PUBCOMP)
        assert publish(wire, [800]) == [0]


def test_a_burst_of_qos_2_is_charged_to_its_tenant_until_it_is_released(configured):
    server, mids = start(configured), range(1, 901)
    with device(server) as wire:
        wire.connect("burst")
        wire.send(b"".join(publish_packet("t", b"", 2, mid) for mid in mids))
        for _ in mids:
            wire.expect(PUBREC)
        held_mb = charged_mb(server)
        for mid in mids:
            wire.acknowledge(PUBREL, mid)
            wire.expect(PUBCOMP)
        assert held_mb - charged_mb(server) >= 512 * 128 / (1 << 20)


def test_paused_websocket_consumers_need_none_of_the_shared_memory(configured):
    server = start(configured)
    path = "/ws/v2/consumer/persistent/public/default/t/{}?receiverQueueSize=40"
    sessions = [WebSocket(server, path.format(name), timeout=120) for name in range(10)]
    fill(server, "t", 100, 1000)
    for session in sessions:
        for _ in range(40):
            session.receive()
    # The later sessions own 8 KiB.
    subscriptions = server.get("/admin/v2/persistent/public/default/t/stats")["subscriptions"]
    assert 40 <= subscriptions["9"]["msgOutCounter"] <= 46


def publish_at_once(server: Any, clients: int, size: int) -> None:
    """Each client publishes two messages, and each must be stored exactly once."""

    def publish(_: int) -> None:
        with amqp.connect(server, heartbeat=0) as connection:
            channel = amqp.confirming(connection)
            channel.queue_declare("q", durable=True)
            amqp.publish(channel, "q", *[bytes(size)] * 2)

    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        list(pool.map(publish, range(clients)))
    with amqp.connect(server) as connection:
        channel = connection.channel()
        if size <= MAX_MESSAGE_BYTES:
            assert amqp.ready(channel, "q") == 2 * clients
        else:
            # The reported length of a queue counts chunks, so only the deliveries tell the number of messages.
            sizes: list[int] = []

            def has_all() -> bool:
                sizes.extend(map(len, amqp.drain(channel, "q")))
                return len(sizes) >= 2 * clients

            until(has_all, 120, "all messages", lambda: sizes)
            assert sizes == [size] * 2 * clients
            until(lambda: amqp.ready(channel, "q") == 0, what="no chunk to be left")


@pytest.mark.parametrize("shards", [2, 64])
def test_large_messages_wait_for_each_other_and_none_is_refused(configured, shards):
    server = start(configured, ("--memory-limit", f"{LIMIT_MB}M", "--set", f"numIOThreads={shards}"))
    publish_at_once(server, 12, 5_000_000)


def test_large_messages_wait_for_each_other_on_nodes(tmp_path: pathlib.Path) -> None:
    limit, settings = f"--memory-limit={LIMIT_MB}M", {"numIOThreads": 64, "loadBalancerEnabled": "false"}
    with running_nodes(tmp_path) as nodes:
        nodes.start(2, limit, **settings)
        publish_at_once(nodes.start(1, limit, **settings, **amqp.listening())[0], 12, 5_000_000)


def test_messages_that_are_larger_than_the_publish_buffer_pass(configured: Callable[..., Any]) -> None:
    publish_at_once(configured("--memory-limit=64M", numIOThreads=64, **amqp.listening()), 3, 16 << 20)


@pytest.mark.parametrize("cause", ["publish", "commit", "reject", "expire"])
def test_copies_for_many_queues_wait_for_the_publish_buffer(configured: Callable[..., Any], cause: str) -> None:
    """The messages take 6 MB, and their copies twelve times the publish buffer."""
    server = configured("--memory-limit=64M", numIOThreads=64, **amqp.listening())
    queues, clients, count = [f"q{number}" for number in range(16)], 16, 2
    together = threading.Barrier(clients, timeout=120)

    def send(client: int) -> None:
        bodies, own = [bytes([client, number]) * 100_000 for number in range(count)], f"own{client}"
        with amqp.connect(server, heartbeat=0) as connection:
            channel = connection.channel()
            channel.queue_declare(own, durable=True, arguments={"x-dead-letter-exchange": "amq.fanout"})
            if cause == "commit":
                channel.tx_select()
            if cause == "reject":
                amqp.publish(channel, own, *bodies)
                assert [channel.basic_get(own)[2] for _ in bodies] == bodies
            together.wait()
            if cause == "reject":
                channel.basic_nack(count, multiple=True, requeue=False)
            elif cause == "expire":
                amqp.publish(channel, own, *bodies, expiration="1")
            else:
                amqp.publish(channel, "", *bodies, exchange="amq.fanout")
            if cause == "commit":
                channel.tx_commit()

    with amqp.connect(server, heartbeat=0) as connection:
        channel = connection.channel()
        for queue in queues:
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "amq.fanout")
        with concurrent.futures.ThreadPoolExecutor(clients) as pool:
            list(pool.map(send, range(clients)))
        until(lambda: all(amqp.ready(channel, queue) == clients * count for queue in queues), 120, "all copies")
        by_client = sorted(amqp.drain(channel, queues[-1]), key=lambda body: body[0])
        assert [body[1] for body in by_client] == [*range(count)] * clients


def test_an_acknowledgement_gets_past_publishes_that_a_backlog_quota_holds(configured: Callable[..., Any]) -> None:
    """Only the acknowledgement frees the queue. If it waited in the socket, the publishes would be lost."""
    server = configured("--memory-limit=64M", backlogQuotaCheckIntervalInSeconds=3600, **amqp.listening())
    quota = {"limitSize": 1000, "policy": "producer_request_hold"}
    assert server.call("POST", "/admin/v2/namespaces/public/default/backlogQuota", quota)[0] == 204
    with amqp.connect(server, heartbeat=0) as connection:
        channel = amqp.confirming(connection)
        channel.queue_declare("q", durable=True)
        amqp.publish(channel, "q", bytes(2000))
    with amqp.connect(server, heartbeat=0) as connection:
        channel = connection.channel()
        inbox = amqp.Inbox(channel, "q")
        inbox.wait(1)
        amqp.publish(channel, "q", *(bytes([number]) * 100_000 for number in range(20)))
        channel.basic_ack(1)
        assert [body[0] for body in inbox.wait(21)[1:]] == [*range(20)]


def test_a_worker_that_pauses_for_memory_gets_its_messages_in_order(configured):
    server = start(configured)
    queue_with_dead_letters(server, 100, 500_000)
    with amqp.connect(server) as connection:
        inbox = amqp.Inbox(connection.channel(), "q")
        for count in range(1, 101):
            inbox.wait(count)
            assert len(inbox.got) < count + 40
            inbox.channel.basic_ack(inbox.got[count - 1][0].delivery_tag)
        assert [number_of(body) for _, _, body in inbox.got] == list(range(100))


def test_a_get_is_refused_when_unacknowledged_messages_fill_the_share(configured):
    server = start(configured)
    queue_with_dead_letters(server, 30, 1_000_000)
    with amqp.connect(server) as connection:
        channel, got = connection.channel(), []
        with amqp.closed_with(406):
            while len(got) < 30:
                got.append(channel.basic_get("q")[0])
        assert len(got) > 10
        channel = connection.channel()
        until(lambda: amqp.ready(channel, "q") == 30, what="the messages to be back in their queue")


def test_a_transaction_coordinator_stops_at_its_share_and_can_still_abort(configured):
    new_txn, end_txn, connect, abort = 50, 56, 62, 1
    connection = wire.Connection(configured("--memory-limit", "64M").port, timeout=120)

    def ask(kind, *fields, times=1):
        for _ in range(times):
            connection.command(kind, b"".join(wire.field(*one) for one in [(1, 1), *fields]))
        return [connection.read()[1] for _ in range(times)]

    ask(connect, (2, 0))
    answers = [answer for _ in range(10) for answer in ask(new_txn, (2, 3_600_000), (3, 0), times=500)]
    opened = [answer.get(2, 0) for answer in answers if 4 not in answer]
    assert 3000 < len(opened) < 4000 and b"share of --memory-limit" in answers[-1][5]
    for sequence in opened[:100]:
        assert 4 not in ask(end_txn, (2, sequence), (3, 0), (4, abort))[0]
    until(lambda: 4 not in ask(new_txn, (2, 3_600_000), (3, 0))[0], what="room for a transaction")
    connection.close()


def test_rocketmq_reads_no_more_requests_while_waiting_pulls_fill_the_share(configured):
    port = free_port()
    server = configured("--memory-limit", "64M", rocketmqListeners=f"rocketmq://127.0.0.1:{port}")
    consumer, producer = rocketmq.Client(port), rocketmq.Client(port)
    producer.must(rocketmq.ROUTE, topic="t")
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        pulls = pool.submit(lambda: [consumer.start_pull("t", 0, wait_ms=30_000) for _ in range(1500)])
        until(lambda: charged_mb(server, tenant="") > 3.5, what="the pulls to wait")
        rocketmq.succeeded(producer.send("t", b"one"))
        assert charged_mb(server, tenant="") < 4
        for _ in range(1500):
            consumer.read()
        assert {consumer.response(pull).code for pull in pulls.result()} == {0}
    consumer.close()
    producer.close()


def test_the_unacknowledged_ids_of_a_websocket_are_charged(configured):
    server = configured("--memory-limit", "64M")
    path = "/ws/v2/consumer/persistent/public/default/t/{}?pullMode=true"
    sessions = [WebSocket(server, path.format(name), timeout=120) for name in range(2)]
    client = quiet_client(server)
    producer = client.create_producer("t", batching_enabled=True, block_if_queue_full=True)
    for _ in range(300):
        producer.send_async(b"m", None)
    producer.flush()
    client.close()
    before = charged_mb(server)
    for session in sessions:
        session.send({"type": "permit", "permitMessages": 300})
    ids = [[session.receive()["messageId"] for _ in range(300)] for session in sessions]
    assert charged_mb(server) - before == 2 * 256 * 256 / (1 << 20)
    for session, unacknowledged in zip(sessions, ids, strict=True):
        for one in unacknowledged:
            session.send({"messageId": one})
    until(lambda: charged_mb(server) == before, what="the ids to be released")


def test_the_retries_of_a_long_outage_wait_in_their_tenants_memory_and_new_jobs_pass_them(configured):
    server, count = configured("--memory-limit", "512MB", **amqp.listening()), 655_360
    with amqp.connect(server, heartbeat=0) as connection, connected(server) as client:
        channel = connection.channel()
        channel.queue_declare("q", durable=True, arguments={"x-queue-type": "quorum", "x-delayed-retry-min": 3_600_000})
        producer = client.create_producer(
            "q", batching_enabled=False, block_if_queue_full=True, max_pending_messages=2000
        )
        for _ in range(count):
            producer.send_async(b"job", None)
        producer.flush()
        channel.basic_qos(prefetch_count=2048)
        for method, _, _ in channel.consume("q", inactivity_timeout=amqp.SECONDS):
            assert method, "the queue has stopped delivering"
            if method.delivery_tag % 1024 == 0:
                channel.basic_nack(method.delivery_tag, multiple=True)
            if method.delivery_tag == count:
                break

    def serve_a_new_job():
        with amqp.connect(server) as connection:
            channel = amqp.confirming(connection)
            amqp.publish(channel, "q", b"new")
            assert amqp.drain(channel, "q") == [b"new"]
        assert server.get("/api/queues/%2F/q")["messages_delayed"] == count
        assert 36 < charged_mb(server) < 38

    serve_a_new_job()
    server.stop()
    server.start()
    serve_a_new_job()
    assert server.call("DELETE", "/api/queues/%2F/q/contents")[0] == 204
    until(lambda: charged_mb(server) < 1, what="the release of the memory")
