"""What the other protocols do with the name of a scalable topic."""

import pika
import pytest
import test_websocket
from confluent_kafka import KafkaError
from scalable_traffic import SCALABLE, change, create
from test_protocol_pairs import READERS, SECONDS, TOPIC, clients, views, write_mqtt, write_pulsar
from websocket import Refused, WebSocket

__all__ = ["clients"]

REASON = "a scalable topic"
MQTT_REFUSAL = 0x83
TOPICS = "/admin/v2/persistent/public/default"


def publish_over_rest(server, topic):
    return server.call("POST", f"/topics/persistent/public/default/{topic}", {"messages": [{"payload": "x"}]})[1]


@pytest.mark.parametrize("partitions", [None, 2])
def test_they_are_refused_and_create_no_classic_topic(clients, partitions):
    server = clients.server
    if partitions:
        policy = {"allowAutoTopicCreation": True, "topicType": "partitioned", "defaultNumPartitions": partitions}
        assert server.call("POST", "/admin/v2/namespaces/public/default/autoTopicCreation", policy)[0] == 204
    create(server, "x")
    assert server.producer().list_topics("x", timeout=SECONDS).topics["x"].error.code() == KafkaError.TOPIC_EXCEPTION
    assert clients.mqtt.publish("x", b"x") == MQTT_REFUSAL
    assert clients.mqtt.subscribe("x") == [MQTT_REFUSAL]
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match=REASON):
        clients.amqp.channel().queue_declare("x", durable=True)
    assert REASON in str(clients.rocketmq.send("x", b"x"))
    assert REASON in publish_over_rest(server, "x")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker):
        clients.amqp.channel().queue_declare("x-partition-0", durable=True)
    assert not [name for name in server.get(TOPICS) + server.get(f"{TOPICS}/partitioned") if "/x" in name]


def test_after_a_migration_they_read_the_old_messages_and_write_nothing(clients):
    server, messages = clients.server, views("old")
    write_pulsar(clients, messages[:1])
    write_mqtt(clients, messages[1:])
    assert server.call("POST", f"{SCALABLE}/{TOPIC}/migrate?force=true")[0] == 204
    for read in READERS.values():
        assert [one.body for one in read(clients, len(messages))] == [one.body for one in messages]
    producer, errors = server.producer(), []
    producer.produce(TOPIC, b"x", on_delivery=lambda error, _: errors.append(error.code()))
    producer.flush(SECONDS)
    assert errors == [KafkaError.POLICY_VIOLATION]
    assert clients.mqtt.publish(TOPIC, b"x") == MQTT_REFUSAL
    channel = clients.amqp.channel()
    channel.confirm_delivery()
    with pytest.raises(pika.exceptions.AMQPChannelError):
        channel.basic_publish("", TOPIC, b"x")
    assert REASON in str(clients.rocketmq.send(TOPIC, b"x"))
    assert REASON in publish_over_rest(server, TOPIC)


def test_websockets_work_like_classic_clients(server):
    create(server, "x", "s")
    consumer = test_websocket.consumer(server, "x", "s", "&subscriptionType=Key_Shared")
    test_websocket.produce(server, "x", ["parent"])
    change(server, "x", 0)
    test_websocket.produce(server, "x", ["child"])
    for expected in "parent", "child":
        message = consumer.receive()
        assert test_websocket.payload(message) == expected
        consumer.send({"messageId": message["messageId"]})
    with pytest.raises(Refused, match=REASON):
        WebSocket(server, f"/ws/v2/reader/{test_websocket.TOPIC}x")


def test_a_websocket_reader_is_refused_once_a_migrated_topic_has_new_messages(server):
    path = f"/ws/v2/reader/{test_websocket.TOPIC}x?messageId=earliest"
    assert server.call("PUT", f"{TOPICS}/x/subscription/s")[0] == 204
    test_websocket.produce(server, "x", ["old"])
    assert server.call("POST", f"{SCALABLE}/x/migrate?force=true")[0] == 204
    reader = WebSocket(server, path)
    assert test_websocket.payload(reader.receive()) == "old"
    reader.close()
    test_websocket.produce(server, "x", ["new"])
    with pytest.raises(Refused, match=REASON):
        WebSocket(server, path)
