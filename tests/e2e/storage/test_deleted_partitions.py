"""The clients of a deleted partitioned topic do not bring its partitions back."""

import contextlib

import pulsar
import pytest
from geo import ask
from hulse import until
from pulsar_support import connected
from test_protocol_pairs import clients

assert clients  # A fixture.

TOPICS = "/admin/v2/persistent/public/default"


def partitions(server):
    return [name for name in server.get(TOPICS) if "/t-partition-" in name]


def test_sends_fail_until_the_topic_is_created_again(server):
    ask(server, "PUT", f"{TOPICS}/t/partitions", 2)
    with connected(server) as client:
        consumer = client.subscribe("t", "s", initial_position=pulsar.InitialPosition.Earliest)
        producer = client.create_producer("t", send_timeout_millis=2000)
        ask(server, "DELETE", f"{TOPICS}/t/partitions?force=true")
        with pytest.raises(pulsar.PulsarException):
            producer.send(b"refused")
        assert partitions(server) == []
        ask(server, "PUT", f"{TOPICS}/t/partitions", 2)

        def is_sent():
            with contextlib.suppress(pulsar.Timeout):
                return producer.send(b"again")

        until(is_sent, 60)
        assert consumer.receive(60_000).data() == b"again"


def test_other_protocols_follow_the_name(clients):
    server = clients.server
    ask(server, "PUT", f"{TOPICS}/t/partitions", 1)
    assert clients.mqtt.publish("t", b"old") == clients.rocketmq.send("t", b"old").code == 0
    ask(server, "DELETE", f"{TOPICS}/t/partitions?force=true")
    consumer = clients.pulsar.subscribe("t", "s")
    until(lambda: clients.mqtt.publish("t", b"mqtt") == 0, 60)
    until(lambda: clients.rocketmq.send("t", b"rocketmq").code == 0, 60)
    assert server.call("PUT", f"{TOPICS}/t-partition-0/subscription/s")[0] == 404
    assert partitions(server) == []
    assert [consumer.receive(30_000).data() for _ in range(2)] == [b"mqtt", b"rocketmq"]

    channel = clients.amqp.channel()
    channel.confirm_delivery()
    channel.queue_declare("jobs-partition-1", durable=True)
    channel.basic_publish("", "jobs-partition-1", b"amqp")
    assert until(lambda: channel.basic_get("jobs-partition-1")[2]) == b"amqp"
