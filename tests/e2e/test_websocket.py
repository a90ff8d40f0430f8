"""Producers, consumers and readers over WebSockets."""

import base64
import concurrent.futures
import ssl
import subprocess
import time

import pulsar
import pytest

from hulse import Server, free_port, until
from websocket import CLOSE, TEXT, Refused, WebSocket

TOPIC = "persistent/public/default/"


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def payload(message):
    return base64.b64decode(message["payload"]).decode()


def produce(server, topic, texts, query=""):
    """The ids of what was sent."""
    producer = WebSocket(server, f"/ws/v2/producer/{TOPIC}{topic}{query}")
    for index, text in enumerate(texts):
        producer.send({"payload": encoded(text), "key": "k", "properties": {"a": "b"}, "context": str(index)})
    answers = [producer.receive() for _ in texts]
    assert [(answer["result"], answer["context"]) for answer in answers] == [("ok", str(index)) for index in range(len(texts))]
    producer.close()
    return [answer["messageId"] for answer in answers]


def consumer(server, topic, subscription, query=""):
    return WebSocket(server, f"/ws/v2/consumer/{TOPIC}{topic}/{subscription}?subscriptionInitialPosition=Earliest{query}")


def backlog(server, topic, subscription):
    return server.get(f"/admin/v2/{TOPIC}{topic}/stats")["subscriptions"][subscription]["msgBacklog"]


def test_messages_go_in_and_out(server):
    ids = produce(server, "t", ["one", "two"]) + produce(server, "t", ["three", "four"], "?batchingEnabled=true")
    receiving = consumer(server, "t", "s")
    received = [receiving.receive() for _ in range(4)]
    assert [payload(message) for message in received] == ["one", "two", "three", "four"]
    assert [message["messageId"] for message in received] == ids
    assert received[0]["properties"] == {"a": "b"} and received[0]["key"] == "k" and received[0]["redeliveryCount"] == 0
    for message in received:
        receiving.send({"messageId": message["messageId"]})
    until(lambda: backlog(server, "t", "s") == 0, what="the acknowledgements")
    receiving.send({"type": "isEndOfTopic"})
    assert receiving.receive() == {"endOfTopic": False}
    assert server.call("POST", f"/admin/v2/{TOPIC}t/terminate")[0] == 200

    def has_ended():
        receiving.send({"type": "isEndOfTopic"})
        return receiving.receive()["endOfTopic"]

    until(has_ended, what="the end of the topic")
    receiving.close()

    reader = WebSocket(server, f"/ws/v2/reader/{TOPIC}t?messageId={ids[0].replace('=', '%3D').replace('+', '%2B')}")
    assert [payload(reader.receive()) for _ in range(3)] == ["two", "three", "four"]
    reader.close()


def test_open_sessions_are_listed(server):
    sending, receiving = WebSocket(server, f"/ws/v2/producer/{TOPIC}t"), consumer(server, "t", "s", "&subscriptionType=Shared")
    sending.send({"payload": encoded("one")})
    assert sending.receive()["result"] == "ok" and payload(receiving.receive()) == "one"
    sender, receiver = ({"remoteConnection": "/%s:%d" % one.socket.getsockname()} for one in (sending, receiving))
    receiver |= {"subscriptionName": "s", "subscriptionType": "Shared", "subscriptionMode": "Durable"}
    expected = {"producerStats": [sender | {"numberOfMsgPublished": 1}], "consumerStats": [receiver | {"numberOfMsgDelivered": 1}]}
    assert server.get(f"/admin/v2/proxy-stats/{TOPIC}t/stats") == expected
    assert server.get("/admin/v2/proxy-stats/stats") == {"persistent://public/default/t": expected}
    assert [group["dimensions"] for group in server.get("/admin/v2/proxy-stats/metrics")] == [{"namespace": "public/default"}]
    sending.close()
    receiving.close()
    until(lambda: server.get("/admin/v2/proxy-stats/stats") == {}, what="the end of the sessions")


def test_what_is_given_back_comes_again_and_ends_with_the_dead_letters(server):
    produce(server, "t", ["bad"])
    receiving = consumer(server, "t", "s", "&subscriptionType=Shared&negativeAckRedeliveryDelay=10&maxRedeliverCount=1")
    first = receiving.receive()
    receiving.send({"type": "negativeAcknowledge", "messageId": first["messageId"]})
    second = receiving.receive()
    assert (second["messageId"], second["redeliveryCount"]) == (first["messageId"], 1)
    receiving.send({"type": "negativeAcknowledge", "messageId": second["messageId"]})
    letters = WebSocket(server, f"/ws/v2/reader/{TOPIC}t-s-DLQ?messageId=earliest")
    letter = letters.receive()
    assert payload(letter) == "bad" and letter["properties"]["REAL_TOPIC"] == "persistent://public/default/t"
    until(lambda: backlog(server, "t", "s") == 0, what="the acknowledgement")


def test_a_consumer_gets_no_more_than_it_can_take(server):
    produce(server, "t", [str(index) for index in range(10)])
    for query, first in [("&receiverQueueSize=3", None), ("&pullMode=true", {"type": "permit", "permitMessages": 3})]:
        receiving = consumer(server, "t", f"s{len(query)}", query)
        if first:
            receiving.send(first)
        received = [receiving.receive() for _ in range(3)]
        receiving.socket.settimeout(0.5)
        with pytest.raises(TimeoutError):
            receiving.receive()
        receiving.socket.settimeout(30)
        receiving.send({"type": "permit", "permitMessages": 1} if first else {"messageId": received[0]["messageId"]})
        assert payload(receiving.receive()) == "3"
        receiving.close()


def test_bad_requests_are_refused_with_the_reason(server):
    cases = [
        (f"/ws/v2/producer/{TOPIC}t?compressionType=GZIP", 400, "Invalid compressionType GZIP"),
        (f"/ws/v2/producer/{TOPIC}t?encryptionKeys=a", 400, "encryptionKeys is not supported yet"),
        (f"/ws/v2/consumer/{TOPIC}t/s?subscriptionType=shared", 400, "Invalid subscriptionType shared"),
        ("/ws/v2/producer/volatile/public/default/t", 400, "Invalid topic name format"),
        ("/ws/v2/producer/persistent/none/none/t", 404, "Failed to create producer/consumer"),
    ]
    for path, status, reason in cases:
        with pytest.raises(Refused) as refused:
            WebSocket(server, path)
        assert refused.value.args[0] == status and reason in refused.value.args[1], refused.value
    producer = WebSocket(server, f"/ws/v2/producer/{TOPIC}t")
    producer.send("{")
    assert producer.receive()["errorCode"] == 3
    producer.send({"payload": "?", "context": "7"})
    answer = producer.receive()
    assert (answer["errorCode"], answer["context"]) == (7, "7")
    producer.send({"payload": encoded("fine")})
    assert producer.receive()["result"] == "ok"
    receiving = consumer(server, "t", "s")
    receiving.send("nonsense")
    with pytest.raises(ConnectionError, match="1007"):
        while True:
            receiving.receive()


@pytest.mark.long
def test_a_hundred_clients_lose_nothing(server):
    """Each sends 100 messages a second for three seconds; one consumer for ten of them."""

    def send(client):
        producer = WebSocket(server, f"/ws/v2/producer/{TOPIC}many-{client % 10}")
        for index in range(300):
            producer.send({"payload": encoded(f"{client}:{index}")})
            time.sleep(0.01)
        results = {producer.receive()["result"] for _ in range(300)}
        producer.close()
        return results

    def receive(topic):
        receiving = consumer(server, f"many-{topic}", "s")
        seen = []
        while len(seen) < 3000:
            message = receiving.receive()
            seen.append(payload(message))
            receiving.send({"messageId": message["messageId"]})
        return seen

    with concurrent.futures.ThreadPoolExecutor(110) as pool:
        received = [pool.submit(receive, topic) for topic in range(10)]
        assert set().union(*pool.map(send, range(100))) == {"ok"}
        for topic, messages in enumerate(received):
            expected = sorted(f"{client}:{index}" for client in range(topic, 100, 10) for index in range(300))
            assert sorted(messages.result()) == expected


def farewell(session):
    """The code and reason of the close frame."""
    with pytest.raises(ConnectionError) as closed:
        while True:
            session.receive()
    return closed.value.args


def test_the_example_of_pulsars_manual_works_on_v2_and_v1_paths(server):
    assert server.call("PUT", "/admin/namespaces/public/standalone/old", {})[0] == 204
    for version, topic in [("/v2", f"{TOPIC}t"), ("", "persistent/public/standalone/old/t")]:
        receiving = WebSocket(server, f"/ws{version}/consumer/{topic}/s?pullMode=true")
        producer = WebSocket(server, f"/ws{version}/producer/{topic}")
        producer.send({"payload": "eA", "context": 5, "key": 7, "properties": {"a": 1}})
        answer = producer.receive()
        assert (answer["result"], answer["context"]) == ("ok", "5")
        receiving.send({"type": "permit", "permitMessages": "1"})
        for session in (receiving, WebSocket(server, f"/ws{version}/reader/{topic}?messageId=earliest")):
            message = session.receive()
            assert (payload(message), message["key"], message["properties"]) == ("x", "7", {"a": "1"})


def test_sessions_close_as_the_rfc_says(server):
    for path in [f"producer/{TOPIC}t?producerName=p", f"consumer/{TOPIC}t/s", f"reader/{TOPIC}t"]:
        session = WebSocket(server, f"/ws/v2/{path}")
        session.frame(CLOSE, b"\x03\xe8bye")
        assert farewell(session) == (1000, "bye") and session.socket.recv(1) == b""
        session = WebSocket(server, f"/ws/v2/{path}")
        session.frame(TEXT, b"x" * (8 << 20))
        code, reason = farewell(session)
        assert code == 1009 and reason.startswith("Text message size [8388608] exceeds maximum size [1048576]")
    # The refusal of this request quotes names that do not fit into a close frame.
    first, _second = (consumer(server, "t" * 150, "s" * 150, "&subscriptionType=Shared") for _ in range(2))
    first.send({"type": "unsubscribe"})
    code, reason = farewell(first)
    assert code == 1011 and len(reason.encode()) <= 123


def test_a_reader_may_respond_without_a_message_id(server):
    texts = [str(index) for index in range(20)]
    ids = produce(server, "t", texts)
    reader = WebSocket(server, f"/ws/v2/reader/{TOPIC}t?messageId=earliest&receiverQueueSize=2")
    for index, text in enumerate(texts):
        assert payload(reader.receive()) == text
        reader.send({} if index % 3 else {"messageId": ids[index]})


def test_an_acknowledgement_with_any_id_makes_room_for_one_message(server):
    ids = produce(server, "t", ["0", "1", "2", "3", "4"])
    for session in (consumer(server, "t", "s", "&receiverQueueSize=1"), WebSocket(server, f"/ws/v2/reader/{TOPIC}t?messageId=earliest&receiverQueueSize=1")):
        assert payload(session.receive()) == "0"
        session.send({"messageId": ids[0].rstrip("=")})
        assert payload(session.receive()) == "1"
        for expected in ("2", "3"):
            session.send({"messageId": ids[0]})
            assert payload(session.receive()) == expected
        for _ in range(20):
            session.send({"type": "isEndOfTopic"})
            assert session.receive() == {"endOfTopic": False}


def test_the_hashing_scheme_selects_the_partition(server):
    assert server.call("PUT", f"/admin/v2/{TOPIC}t/partitions", 4)[0] == 204
    # The hashes of "key-1" are 414258592 and 101943363.
    for scheme, partition in [("Murmur3_32Hash", 0), ("JavaStringHash", 3)]:
        producer = WebSocket(server, f"/ws/v2/producer/{TOPIC}t?hashingScheme={scheme}")
        producer.send({"payload": encoded(scheme), "key": "key-1"})
        assert producer.receive()["result"] == "ok"
        assert payload(WebSocket(server, f"/ws/v2/reader/{TOPIC}t-partition-{partition}?messageId=earliest").receive()) == scheme


def test_encrypted_messages_follow_the_crypto_failure_action(server, tmp_path):
    private, public = str(tmp_path / "private.pem"), str(tmp_path / "public.pem")
    subprocess.run(["openssl", "genrsa", "-out", private, "2048"], check=True, capture_output=True)
    subprocess.run(["openssl", "rsa", "-in", private, "-pubout", "-out", public], check=True, capture_output=True)
    client = pulsar.Client(server.url)
    keys = pulsar.CryptoKeyReader(public, private)
    client.create_producer("t", encryption_key="app", crypto_key_reader=keys, compression_type=pulsar.CompressionType.LZ4).send(b"secret")
    client.create_producer("t").send(b"plain")
    client.close()
    for session in (consumer(server, "t", "c", "&cryptoFailureAction=CONSUME"), WebSocket(server, f"/ws/v2/reader/{TOPIC}t?messageId=earliest&cryptoFailureAction=CONSUME")):
        context = session.receive()["encryptionContext"]
        assert (context["compressionType"], context["uncompressedMessageSize"]) == ("LZ4", 6)
        assert [len(base64.b64decode(text)) for text in (context["keys"]["app"]["keyValue"], context["param"])] == [256, 12]
        assert "encryptionContext" not in session.receive()
    server.announce("skipping a message that cannot be read|a consumer acknowledged a message that it found")
    for action, left in [("DISCARD", 0), ("FAIL", 1)]:
        session = consumer(server, "t", action, f"&cryptoFailureAction={action}")
        message = session.receive()
        assert payload(message) == "plain"
        session.send({"messageId": message["messageId"]})
        until(lambda action=action, left=left: backlog(server, "t", action) == left, what="the acknowledgements")


def test_a_dead_letter_keeps_its_keys_and_its_batch_stays_behind(server):
    client = pulsar.Client(server.url)
    letters = client.subscribe("t-s-DLQ", "letters")
    producer = client.create_producer("t", batching_enabled=True, batching_max_publish_delay_ms=60000, batching_max_messages=2)
    receiving = consumer(server, "t", "s", "&subscriptionType=Shared&negativeAckRedeliveryDelay=10&maxRedeliverCount=1")
    for text in (b"good", b"bad"):
        producer.send_async(text, None, partition_key="k", ordering_key="o", event_timestamp=7)
    failures = 0
    while failures < 2:
        message = receiving.receive()
        failures += payload(message) == "bad"
        receiving.send({"type": "negativeAcknowledge" if payload(message) == "bad" else "ack", "messageId": message["messageId"]})
    letter = letters.receive(30000)
    assert (letter.data(), letter.partition_key(), letter.ordering_key(), letter.event_timestamp()) == (b"bad", "k", "o", 7)
    assert letter.properties()["REAL_SUBSCRIPTION"] == "s"
    client.close()


def test_a_rate_limit_delays_only_its_own_session(server):
    assert server.call("PUT", "/admin/v2/namespaces/public/slow")[0] == 204
    rate = {"publishThrottlingRateInMsg": 1, "publishThrottlingRateInByte": -1}
    assert server.call("POST", "/admin/v2/namespaces/public/slow/publishRate", rate)[0] == 204
    slow = WebSocket(server, "/ws/v2/producer/persistent/public/slow/t")
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        sending = pool.submit(lambda: [slow.send({"payload": encoded("x" * 20_000)}) for _ in range(60)])
        assert [slow.receive()["result"] for _ in range(2)] == ["ok", "ok"]
        produce(server, "t", ["x" * 20_000] * 30)
        assert server.get("/admin/v2/persistent/public/slow/t/stats")["msgInCounter"] < 30
        assert server.call("DELETE", "/admin/v2/namespaces/public/slow/publishRate")[0] == 204
        assert {slow.receive()["result"] for _ in range(58)} == {"ok"}
        sending.result()


@pytest.mark.long
def test_idle_readers_and_compressed_messages_stay_within_the_memory_limit(configured):
    server = configured("--memory-limit", "128MB")
    server.announce("larger than the limit")
    client = pulsar.Client(server.url)
    producer = client.create_producer("big")
    for _ in range(100):
        producer.send(bytes(1 << 20))
    # One message is within the limit of 9.5 MB once it is unpacked, and one is not.
    producer = client.create_producer("packed", compression_type=pulsar.CompressionType.ZLib)
    for size in (100 << 20, 8 << 20):
        producer.send(bytes(size))
    producer = client.create_producer("chunked", chunking_enabled=True)
    producer.send(bytes(7 << 20))
    client.close()
    before = server.rss_mb()

    def reader(topic):
        return WebSocket(server, f"/ws/v2/reader/{TOPIC}{topic}?messageId=earliest", timeout=120)

    idle = [reader(topic) for topic in ["big", "big", "packed", "packed"]]
    # The idle readers hold all shared memory. Small messages do not need it, and large ones get it from them.
    produce(server, "t", ["small"])
    assert payload(reader("t").receive()) == "small"
    assert server.rss_mb() - before < 64
    for topic, size in [("packed", 8 << 20), ("chunked", 7 << 20)]:
        assert base64.b64decode(reader(topic).receive()["payload"]) == bytes(size)
    busy = reader("big")
    assert [len(payload(busy.receive())) for _ in range(10)] == [1 << 20] * 10
    assert server.rss_mb() - before < 64
    for session in [busy, *idle]:
        session.close()


def test_a_server_secured_as_in_the_readme_serves_websockets(tmp_path):
    def run(*command):
        return subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, text=True).stdout.strip()

    server = Server(tmp_path / "data")
    run(server.binary, "tokens", "create-secret-key", "--output", "secret.key")
    token = run(server.binary, "tokens", "create", "--secret-key", "secret.key", "--subject", "admin")
    run(*"openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=localhost -addext subjectAltName=DNS:localhost".split())
    server.settings = {
        "authenticationEnabled": "true",
        "authenticationProviders": "org.apache.pulsar.broker.authentication.AuthenticationProviderToken",
        "tokenSecretKey": f"file://{tmp_path}/secret.key",
        "authorizationEnabled": "true",
        "superUserRoles": "admin",
        "brokerServicePort": "",
        "brokerServicePortTls": free_port(),
        "webServicePort": "",
        "kafkaListeners": "",
        "webServicePortTls": server.web_port,
        "tlsCertificateFilePath": tmp_path / "cert.pem",
        "tlsKeyFilePath": tmp_path / "key.pem",
    }
    server.start(wait=False)
    try:
        assert "is ready" in server.process.stdout.readline(), server.log_text()
        tls = ssl.create_default_context(cafile=tmp_path / "cert.pem")
        with pytest.raises(Refused, match="401"):
            WebSocket(server, f"/ws/v2/producer/{TOPIC}t", tls=tls)
        receiving, producer = (WebSocket(server, f"/ws/v2/{path}?token={token}", tls=tls) for path in (f"consumer/{TOPIC}t/s", f"producer/{TOPIC}t"))
        producer.send({"payload": encoded("secured")})
        assert producer.receive()["result"] == "ok" and payload(receiving.receive()) == "secured"
    finally:
        server.stop()
    assert farewell(receiving) == (1001, "Going away") and server.unannounced() == []


def test_a_burst_on_a_non_persistent_topic_arrives(server):
    topic = "non-persistent/public/default/t"
    receiving, producer = WebSocket(server, f"/ws/v2/consumer/{topic}/s?receiverQueueSize=20"), WebSocket(server, f"/ws/v2/producer/{topic}")
    for _ in range(3):
        stats = f"/admin/v2/{topic}/stats"
        until(lambda stats=stats: server.get(stats)["subscriptions"]["s"]["consumers"][0]["availablePermits"] >= 10, what="the permits")
        for index in range(10):
            producer.send({"payload": encoded(str(index))})
        messages = [receiving.receive() for _ in range(10)]
        assert [payload(message) for message in messages] == [str(index) for index in range(10)]
        for message in messages:
            receiving.send({"messageId": message["messageId"]})
