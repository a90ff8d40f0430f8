"""RocketMQ's remoting protocol: with RocketMQ's Java client, and request by request."""

import contextlib
import json
import random
import socket
import ssl
import struct
import subprocess
import tarfile
import time
import urllib.parse
import zlib

import languages
import pulsar
import pytest
import rocketmq_support as rocketmq
from certificates import Authority
from cluster_faults import frozen
from harness import E2E
from hulse import BINARY, free_port, reset, until
from nodes import AFTER_A_FAULT
from pulsar_support import connected
from rocketmq_support import COMMIT, NO_PERMISSION, ROLLBACK, Client, decode_messages, succeeded
from test_authentication import guarded, token

assert guarded  # A fixture.

NAMESPACE = "rocketmq/default"
FAST = {"messageDelayLevel": "1s 1s 1s 2s", "transactionTimeOut": 300, "transactionCheckInterval": 300}


def listening(start, scheme="rocketmq", **settings):
    port = free_port()
    server = start(rocketmqListeners=f"{scheme}://127.0.0.1:{port}", **settings)
    server.rocketmq = port
    return server


def path(topic):
    return f"/admin/v2/persistent/{NAMESPACE}/{urllib.parse.quote(topic)}"


def bodies(messages):
    return [message.body for message in messages]


def secured(guarded, tmp_path, scheme="rocketmq", **settings):
    """Starts a server on which the access key `shop` may use the topic `a`, and `b` exists too."""
    (tmp_path / "keys").write_text("shop=s3cret\n")
    settings |= {"authorizationEnabled": "true", "superUserRoles": "admin", "rocketmqAccessKeysFile": tmp_path / "keys"}
    server = listening(guarded, scheme, **settings)
    for topic in "ab":
        assert server.call("PUT", path(topic))[0] == 204
    assert server.call("POST", path("a") + "/permissions/shop", ["produce", "consume"])[0] == 204
    return server


def tls_settings(authority):
    certificate, key = authority.sign("server")
    trusted = authority.certificate("authority")
    return {"tlsCertificateFilePath": certificate, "tlsKeyFilePath": key, "tlsTrustCertsFilePath": trusted}


@pytest.mark.long
def test_the_go_client_creates_and_lists_topics_and_filters_by_sql(configured, tmp_path):
    languages.need("go")
    program = languages.BUILD / "rocketmq-go"
    languages.build(["go", "build", "-o", str(program), "."], E2E / "rocketmq_go")
    command = [program, f"127.0.0.1:{listening(configured).rocketmq}"]
    done = subprocess.run(command, env={"HOME": tmp_path}, capture_output=True, text=True, timeout=240)
    assert done.stdout.splitlines() == ["[T] 3", "[10 11 9]"], done.stderr


def test_only_admins_create_topics_and_queues_are_never_removed(guarded, tmp_path):
    server = secured(guarded, tmp_path)
    admin, shop = Client(server.rocketmq, token("admin")), Client(server.rocketmq, "shop", "s3cret")
    assert shop.ask(rocketmq.CREATE_TOPIC, topic="T", writeQueueNums=3).code == NO_PERMISSION
    assert shop.ask(rocketmq.LIST_TOPICS).code == NO_PERMISSION
    answers = [admin.ask(rocketmq.CREATE_TOPIC, topic="T", writeQueueNums=count) for count in (0, 3, 3, 4, 2)]
    assert [answer.code == 0 for answer in answers] == [False, True, True, True, False]
    assert server.get(path("T") + "/partitions")["partitions"] == 4
    assert json.loads(admin.must(rocketmq.LIST_TOPICS).body) == {"topicList": ["T", "a", "b"]}
    # Without its expression, the consumer would get what it has not asked for.
    assert admin.pull("T", 0, expressionType="SQL92").code == 24


@pytest.mark.long
def test_the_java_client(configured, guarded, tmp_path):
    server = listening(configured, rocketmqLockMaxLiveTimeMs=5000, transactionCheckMax=1000, **FAST)
    with_tls = secured(guarded, tmp_path, "rocketmq+ssl", **tls_settings(Authority(tmp_path / "tls")))
    addresses = [f"127.0.0.1:{each.rocketmq}" for each in (server, with_tls)]
    command = [*rocketmq.java(tmp_path, addresses[0], "Checks"), *addresses]
    # Loading the classes of TLS can take longer than the default of 3 seconds on a busy machine.
    command.insert(1, "-Dcom.rocketmq.remoting.client.connect.timeout=30000")
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-2000:]
    with connected(server) as client:
        consumer = client.subscribe(f"{NAMESPACE}/T", "s", initial_position=pulsar.InitialPosition.Earliest)
        messages = [consumer.receive(60_000) for _ in range(3)]
    found = [(message.data(), message.properties().get("TAGS")) for message in messages]
    assert found == [(b"tagB", "tagB"), (b"null", None), (b"tagA", "tagA")]
    assert sorted(messages[0].properties()) == ["TAGS", "message-id"]


def test_routes_create_topics_that_keep_their_messages(configured):
    port = free_port()
    server = configured(
        rocketmqListeners=f"rocketmq://127.0.0.1:{port}",
        rocketmqListenerPortMap=f"{port}:OUTSIDE",
        advertisedListeners="INSIDE:pulsar://127.0.0.1:1,OUTSIDE:pulsar://localhost:2",
    )
    client = Client(port)
    route = json.loads(client.must(rocketmq.ROUTE, topic="T").body)
    assert (route["brokerDatas"][0]["brokerAddrs"], route["queueDatas"][0]["readQueueNums"]) == (
        {"0": "localhost:2"},
        5,
    )
    assert server.get(path("T") + "/retention")["retentionTimeInMinutes"] == 72 * 60
    client.must(rocketmq.ROUTE, topic="%RETRY%public|default%g")
    assert server.get("/admin/v2/persistent/public/default/%25RETRY%25g/partitions")["partitions"] == 1
    assert (
        server.call("POST", f"/admin/v2/namespaces/{NAMESPACE}/autoTopicCreation", {"allowAutoTopicCreation": False})[0]
        == 204
    )
    for topic in ("other", "no|where%T", "TBW102"):
        assert client.ask(rocketmq.ROUTE, topic=topic).code == rocketmq.NO_TOPIC
    assert server.metric("rop_active_connections") == 1


def test_one_way_sends_that_arrived_before_a_reset_are_stored(configured):
    server = listening(configured)
    producer, fields = Client(server.rocketmq), rocketmq.send_fields("T")
    succeeded(producer.send("T", b"first"))
    sent = [b"%100d" % number for number in range(80)]
    sends = b"".join(producer.frame(rocketmq.SEND, body, one_way=True, **fields) for body in sent)
    with frozen(server.process):
        # The response to the heartbeat cannot be written. All of this fits into the server's socket buffer.
        producer.socket.sendall(producer.frame(rocketmq.HEARTBEAT, b"{}") + sends)
        reset(producer.socket)
        producer.close()
    assert bodies(Client(server.rocketmq).receive("T", 81)) == [b"first", *sent]


def test_sends_keep_their_order_and_pulls_wait(configured):
    server = listening(configured)
    producer, consumer = Client(server.rocketmq), Client(server.rocketmq)
    producer.must(rocketmq.ROUTE, topic="T")
    assert consumer.pull("T", 0, wait_ms=10).code == rocketmq.NOT_FOUND
    waiting = consumer.start_pull("T", 0, wait_ms=30_000, maxMsgNums=1)
    assert consumer.end_of("T") == 0 and waiting not in consumer.responses
    sent = [b"%d" % number * 1000 for number in range(1000)]
    fields = rocketmq.send_fields("T")
    producer.socket.sendall(b"".join(producer.frame(rocketmq.SEND, body, one_way=True, **fields) for body in sent))
    assert succeeded(producer.send("T", b"last")).fields["queueOffset"] == "1000" and not producer.responses
    assert bodies(decode_messages(consumer.response(waiting).body)) == sent[:1]
    assert bodies(consumer.receive("T", 1001)) == [*sent, b"last"]
    # More than the socket and the server's output can hold is asked for before anything is read.
    pulls = [consumer.start_pull("T", 500, maxMsgNums=500) for _ in range(80)]
    assert {decode_messages(consumer.response(pull).body)[0].offset for pull in pulls} == {500}
    moved = consumer.pull("T", 5000)
    assert (moved.code, moved.fields["nextBeginOffset"]) == (rocketmq.OFFSET_MOVED, "0")
    (publisher,) = server.get(path("T-partition-0") + "/stats")["publishers"]
    assert publisher["clientVersion"] == "RocketMQ-PYTHON-475"


def test_a_filter_skips_only_what_the_current_subscription_excludes(configured):
    client = Client(listening(configured).rocketmq)
    # An application's own `expires-at` hides no message.
    for properties in ({"TAGS": "a"}, {"TAGS": "b"}, {"TAGS": "a", "expires-at": int(time.time() - 1) * 1000}, {}):
        succeeded(client.send("T", b"x", properties))
    client.join("c", "T", tags="b", version=5)

    def offsets(**options):
        return [message.offset for message in decode_messages(client.pull("T", 0, **options).body)]

    assert (offsets(tags="a"), offsets(subVersion=5), offsets(subVersion=6)) == ([0, 2], [1], [0, 1, 2, 3])
    skipped = client.pull("T", 0, tags="c")
    assert (skipped.code, skipped.fields["nextBeginOffset"]) == (rocketmq.SKIPPED, "4")


def test_a_chunked_message_is_whole_wherever_the_pull_starts(configured):
    server = listening(configured, maxMessageSize=20_000)
    body = random.randbytes(50_000) * 2
    client = Client(server.rocketmq)
    client.must(rocketmq.ROUTE, topic="T")
    client.commit("T", 0)
    with connected(server) as writer:
        options = {"chunking_enabled": True, "compression_type": pulsar.CompressionType.LZ4}
        writer.create_producer(f"{NAMESPACE}/T-partition-0", **options).send(body)
    assert client.end_of("T") > 2 and client.committed("T") == 0
    assert [bodies(client.receive("T", 1, offset)) for offset in (0, 2)] == [[body], [body]]


def test_a_folder_with_held_messages_and_locks_in_their_first_format_opens_whole(configured, tmp_path):
    """It is never written anew."""
    with tarfile.open(E2E / "golden" / "rocketmq-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    server = listening(configured)
    client = Client(server.rocketmq)
    messages = client.receive("golden", 3)
    assert bodies(messages) == [b"one", b"two", b"delayed"] and client.committed("golden") == 1
    assert messages[0].properties == {"UNIQ_KEY": "id", "TAGS": "tag", "KEYS": "key"}
    assert client.lock("other", "golden", [0]) == []
    client.join_producers()
    client.end(client.next_pushed(rocketmq.CHECK_TRANSACTION).fields["commitLogOffset"], COMMIT)
    assert bodies(client.receive("golden", 1, offset=3)) == [b"half"]


def test_every_request_needs_credentials_and_rights(guarded, tmp_path):
    server = secured(guarded, tmp_path, anonymousUserRole="admin", **FAST)
    port, big = server.rocketmq, b"x" * 200_000
    for key, secret in ((None, ""), ("shop", "guessed"), ("unknown", "s3cret"), (token("shop", seconds=-5), "")):
        stranger = Client(port, key, secret)
        assert stranger.ask(rocketmq.ROUTE, topic="a").code == NO_PERMISSION
        assert stranger.input.read() == b""
    stranger = Client(port)
    stranger.socket.sendall(stranger.frame(rocketmq.SEND, big, **rocketmq.send_fields("a"))[:1000])
    assert stranger.response(1).code == NO_PERMISSION
    assert Client(port).ask(30_000, secret="", role="admin", address="127.0.0.1:1").code == NO_PERMISSION

    for credentials in (("shop", "s3cret"), (token("shop"),)):
        shop = Client(port, *credentials)
        succeeded(shop.send("a", big))
        shop.key = token("admin")
        assert shop.send("b", b"x").code == NO_PERMISSION
    shop, admin = Client(port, "shop", "s3cret"), Client(port, token("admin"))
    for properties in ({}, {"DELAY": 1}, {"TRAN_MSG": "true", "PGROUP": "p"}):
        assert shop.send("b", b"x", properties).code == NO_PERMISSION
    assert (shop.pull("b", 0).code, shop.lock("shop", "b", [0])) == (NO_PERMISSION, [])
    assert (
        shop.ask(rocketmq.UPDATE_OFFSET, consumerGroup="g", topic="b", queueId=0, commitOffset=0).code == NO_PERMISSION
    )
    assert admin.pull("pulsar|__rocketmq%SCHEDULE_TOPIC_XXXX", 0).code == NO_PERMISSION
    shop.join("shop", "b")
    admin.join("admin", "b")
    assert admin.members() == ["admin"]

    # Neither a dead letter nor the end of another's transaction is a way into a topic.
    assert server.call("PUT", path("%DLQ%g"))[0] == 204
    assert server.call("POST", path("%DLQ%g") + "/permissions/shop", ["consume"])[0] == 204
    back = {"offset": shop.receive("a", 1)[0].physical_offset, "group": "g", "originTopic": "a"}
    assert [shop.ask(rocketmq.SEND_BACK, delayLevel=level, **back).code for level in (0, -1)] == [NO_PERMISSION] * 2
    shop.join_producers()
    transaction = admin.prepare("b", b"secret")
    shop.end(transaction, COMMIT)
    for _ in range(3):
        admin.next_pushed(rocketmq.CHECK_TRANSACTION)
    admin.end(transaction, ROLLBACK)
    assert (admin.end_of("b"), admin.end_of("%DLQ%g"), shop.end_of("a"), shop.pushed) == (0, 0, 2, [])

    assert server.call("DELETE", path("a") + "/permissions/shop")[0] == 204
    until(lambda: shop.pull("a", 0).code == shop.send("a", b"x").code == NO_PERMISSION, what="the revocation")
    expiring = Client(port, token("admin", seconds=3))
    expiring.start_pull("b", 0, wait_ms=30_000)
    assert expiring.response(1).code in (rocketmq.UNAVAILABLE, NO_PERMISSION) and expiring.input.read() == b""


def test_a_pull_needs_the_permission_for_its_group(guarded, tmp_path):
    server = secured(guarded, tmp_path)
    shop = Client(server.rocketmq, "shop", "s3cret")
    succeeded(shop.send("a", b"x"))
    succeeded(shop.pull("a", 0))
    assert server.call("POST", "/admin/v2/namespaces/rocketmq/default/permissions/subscription/g", ["other"])[0] == 204
    until(lambda: shop.pull("a", 0).code == NO_PERMISSION, what="the restriction of the group")
    succeeded(shop.pull("a", 0, consumerGroup="own"))


def test_ports_that_only_look_protected_are_refused(tmp_path):
    for setting in ("ropAclEnable=true", "rocketmqAccessKeysFile=keys"):
        command = [BINARY, "standalone", "--data-dir", tmp_path / "data", "--set", setting]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.returncode == 1 and "only with authenticationEnabled=true" in done.stderr


def test_bad_requests_get_their_codes_and_garbage_costs_one_connection(configured):
    server = listening(configured)
    client = Client(server.rocketmq)
    half = client.frame(rocketmq.ROUTE, topic="T")[:20]
    nested = b'{"code":105,"extFields":' + b'{"a":' * 1000
    garbage = [random.randbytes(1 << 20), struct.pack(">i", 256 << 20), half, b"GET / HTTP/1.1\r\n\r\n", b"\0" * 8]
    garbage.append(struct.pack(">ii", 4 + len(nested), len(nested)) + nested)
    connections = [socket.create_connection(("127.0.0.1", server.rocketmq), timeout=60) for _ in garbage]
    for connection, data in zip(connections, garbage, strict=True):
        with contextlib.suppress(ConnectionError):
            connection.sendall(data)

    assert client.ask(9999).code == 3
    assert client.ask(rocketmq.PULL, topic="T").code == 1
    assert client.send("T", b"x", e=5).code == 1
    assert client.send("SCHEDULE_TOPIC_XXXX", b"x").code == NO_PERMISSION
    for topic, body, properties, fields in [
        ("T", b"", {}, {}),
        ("T", b"x" * ((4 << 20) + 1), {}, {}),
        ("T", zlib.compress(bytes(5 << 20)), {}, {"f": 1}),
        ("T", b"not a batch", {}, {"m": "true"}),
        ("T", b"x", {"a": "x" * 32_767}, {}),
        ("T", b"x", {"TIMER_DELAY_SEC": 41 * 86_400}, {}),
        ("T", b"x", {"DELAY": "soon"}, {}),
        ("T" * 128, b"x", {}, {}),
        ("a.b", b"x", {}, {}),
    ]:
        assert client.send(topic, body, properties, **fields).code == rocketmq.ILLEGAL
    assert succeeded(client.send("T", b"x" * (4 << 20))).fields["queueOffset"] == "0"
    assert len(client.receive("T", 1)[0].body) == 4 << 20

    for connection in connections:
        with contextlib.suppress(ConnectionError), connection:
            assert connection.recv(1) == b""
    assert server.log_text().count("connection closed") == len(garbage)


def test_a_grpc_client_is_told_that_its_protocol_is_not_supported(configured):
    with socket.create_connection(("127.0.0.1", listening(configured).rocketmq), timeout=60) as connection:
        settings, headers = b"\0\0\0\x04\0\0\0\0\0", b"\0\0\x01\x01\x04\0\0\0\x01\x83"
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + headers)
        answer = b""
        while not answer.endswith(b"remoting protocol"):
            answer += connection.recv(1000) or pytest.fail("closed by the server")
    assert b"grpc-status\x0212" in answer


@pytest.mark.long
def test_any_broker_serves_any_queue_through_moves_and_a_crash(start_cluster, tmp_path):
    """The brokers have only TLS ports for RocketMQ, and reach each other through those."""
    authority = Authority(tmp_path / "tls")
    settings = tls_settings(authority) | FAST | {"transactionCheckMax": 1000, "defaultTopicQueueNums": 16}
    settings |= {"brokerClientTrustCertsFilePath": authority.certificate("authority"), "brokerClientTlsEnabled": "true"}
    context = ssl.create_default_context(cafile=authority.certificate("authority"))
    running = start_cluster()

    def start():
        ports = {"brokerServicePortTls": free_port(), "webServicePortTls": free_port()}
        broker = listening(running.broker, "rocketmq+ssl", **settings, **ports)
        broker.announce(AFTER_A_FAULT)
        return broker

    def persist(work):
        """Clients repeat what has failed while a partition moves."""

        def attempt():
            with contextlib.suppress(AssertionError):
                return [work()]

        return until(attempt, seconds=120, what="a partition")[0]

    # The first broker owns the topics that hold messages and locks.
    first = start()
    near = Client(first.rocketmq, tls=context)
    assert near.must(rocketmq.ROUTE, topic="T") and near.lock("near", "T", [0]) == [0]
    second = start()
    far = Client(second.rocketmq, tls=context)
    near.join("near", "T")
    far.join("far", "T")
    far.next_pushed(rocketmq.MEMBERS_CHANGED)
    assert near.members() == far.members() == ["far", "near"] and far.lock("far", "T", [0, 1]) == [1]

    bundle = first.get(f"/lookup/v2/topic/persistent/{NAMESPACE}/T-partition-0/bundle", raw=True)
    unload = f"/admin/v2/namespaces/{NAMESPACE}/{bundle}/unload?destinationBroker={second.id}"
    assert first.call("PUT", unload)[0] == 204
    for queue in range(16):
        for offset, client in enumerate((near, far)):
            sent = persist(lambda c=client, q=queue: succeeded(c.send("T", b"%d" % q, e=q)))
            assert sent.fields["queueOffset"] == str(offset)
        assert bodies(far.receive("T", 2, queueId=queue)) == bodies(near.receive("T", 2, queueId=queue))
        (near, far)[queue % 2].commit("T", 1, queue=queue)
    assert second.get(path("T-partition-0") + "/stats")["ownerBroker"] == second.id

    # The answer to this batch has a larger header than any request may have.
    batch = rocketmq.encode_batch([(b"x", {})] * 9000)
    for client in (near, far):
        sent = client.must(rocketmq.SEND_BATCH, batch, **rocketmq.send_fields("T") | {"e": 15})
        assert len(sent.fields["msgId"].split(",")) == 9000

    back = {"offset": near.receive("T", 1)[0].physical_offset, "group": "g", "originTopic": "T", "delayLevel": 0}
    near.must(rocketmq.SEND_BACK, **back)
    assert [(one.body, one.reconsume_times) for one in far.receive("%RETRY%g", 1)] == [(b"0", 1)]
    transaction = far.prepare("T", b"decided after the crash")
    far.next_pushed(rocketmq.CHECK_TRANSACTION)

    first.kill9()
    persist(lambda: far.end(transaction, COMMIT) or far.join("far", "T"))
    assert persist(lambda: far.lock("far", "T", [0, 1])) == [1] and far.members() == ["far"]
    assert [persist(lambda q=queue: far.committed("T", queue=q)) for queue in range(16)] == [1] * 16
    assert bodies(far.receive("T", 1, offset=2))[0] == b"decided after the crash"
