"""Producers, consumers and readers over WebSockets."""

import base64
import concurrent.futures
import time

import pytest

from hulse import until
from websocket import Refused, WebSocket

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
