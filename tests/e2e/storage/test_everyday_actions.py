"""Ordinary steps of real clients and operators take nothing that their author did not mean."""

import json

import pulsar
import pytest
from console_support import admin
from hulse import until
from pulsar.schema import StringSchema
from pulsar_support import connected, read_all, send_all, send_each

TOPICS = "/admin/v2/persistent/public/default"
SCHEMAS = "/admin/v2/schemas/public/default"


def pass_inactivity_checks(server):
    """Returns the topics that are left after two later ones have been deleted for inactivity."""

    def listed():
        return sorted(name.rpartition("/")[2] for name in server.get(TOPICS))

    for _ in range(2):
        assert server.call("PUT", f"{TOPICS}/plain")[0] == 204
        until(lambda: "plain" not in listed(), what="the deletion")
    return listed()


@pytest.mark.long
def test_dead_letters_and_uploaded_schemas_outlast_inactivity(configured):
    server = configured(brokerDeleteInactiveTopicsFrequencySeconds=1)
    with connected(server) as client:
        for subscription, target in (("default", None), ("named", "parked")):
            policy = pulsar.ConsumerDeadLetterPolicy(1, target)
            options = {"consumer_type": pulsar.ConsumerType.Shared, "negative_ack_redelivery_delay_ms": 10}
            consumer = client.subscribe("t", subscription, dead_letter_policy=policy, **options)
            send_each(client, "t", [b"poison"])
            for _ in range(2):
                consumer.negative_acknowledge(consumer.receive(30_000))
            until(lambda at=subscription: server.get(f"{TOPICS}/t/stats")["subscriptions"][at]["msgBacklog"] == 0)
            consumer.close()
        for topic in ("registered", "uploaded"):
            producer = client.create_producer(topic, schema=StringSchema())
            if topic == "uploaded":
                schema = {"type": "STRING", "schema": "", "properties": {}}
                assert server.call("POST", f"{SCHEMAS}/uploaded/schema", schema)[0] in (200, 202)
            producer.close()
    assert pass_inactivity_checks(server) == ["parked", "t", "t-default-DLQ", "uploaded"]
    assert server.get(f"{SCHEMAS}/uploaded/schema")["type"] == "STRING"
    with connected(server) as client:
        assert read_all(client, "t-default-DLQ") == read_all(client, "parked") == ["poison"]


def test_a_skip_says_how_many_messages_went_and_can_take_exactly_one(server):
    batching = {"batching_enabled": True, "batching_max_messages": 500, "batching_max_publish_delay_ms": 60_000}
    with connected(server) as client:
        client.subscribe("t", "s").close()
        producer = client.create_producer("t", **batching)
        for start in (0, 500, 1000):
            send_all(producer, [b"%d" % number for number in range(start, start + 500)])
        producer.close()
        status, answer = server.call("POST", f"{TOPICS}/t/subscription/s/skipMessages/1?split=false")
        assert (status, json.loads(answer)) == (200, {"messages": 0, "endsInBatchOf": 500})
        assert admin(server, "topics skip t -s s -n 1 --messages") == {"messages": 1, "splitBatch": True}
        assert admin(server, "topics skip t -s s -n 1") == {"messages": 499, "splitBatch": False}
        assert admin(server, "topics skip t -s s -n 570 --messages") == {"messages": 570, "splitBatch": True}
    server.kill9()
    with connected(server.start()) as client:
        consumer = client.subscribe("t", "s", batch_index_ack_enabled=True)
        rest = [consumer.receive(30_000) for _ in range(430)]
        assert [int(message.data()) for message in rest] == list(range(1070, 1500))
        for message in rest:
            consumer.acknowledge(message)
        until(lambda: server.get(f"{TOPICS}/t/stats")["subscriptions"]["s"]["msgBacklog"] == 0)


def test_a_chunked_message_is_skipped_whole(configured):
    server = configured(maxMessageSize=50_000)
    with connected(server) as client:
        client.subscribe("t", "s").close()
        send_each(client, "t", [bytes(200_000), b"next"], chunking_enabled=True)
    assert admin(server, "topics skip t -s s -n 1 --messages") == {"messages": 1, "splitBatch": False}
    assert server.get(f"{TOPICS}/t/stats")["subscriptions"]["s"]["msgBacklog"] == 1
