"""Two nodes whose publish buffers are full of messages for each other."""

import concurrent.futures
import contextlib
import pathlib
import threading
from typing import Any

import amqp_support as amqp
import mqtt_support as mqtt
import pytest
import rocketmq_support as rocketmq
from hulse import free_port, until
from nodes import running_nodes

pytestmark = pytest.mark.long

# The first messages of a node's clients take twice its publish buffer.
CLIENTS, MESSAGES, BODY = 12, 2, bytes(2_000_000)

# The first node that is asked for a bundle takes it and keeps it.
SETTINGS = {"loadBalancerEnabled": "false", "defaultNumberOfNamespaceBundles": 64}


def topic_of(node: Any) -> str:
    """Returns the name of a topic that the node owns."""
    for number in range(200):
        if node.get(f"/lookup/v2/topic/persistent/public/default/t{number}")["brokerUrl"].endswith(f":{node.port}"):
            assert node.call("PUT", f"/admin/v2/persistent/public/default/t{number}")[0] == 204
            return f"t{number}"
    raise AssertionError("the node owns no topic")


@pytest.mark.parametrize("protocol", ["amqp", "mqtt-qos1", "mqtt-qos2", "rocketmq"])
def test_nodes_that_forward_to_each_other_store_every_message(tmp_path: pathlib.Path, protocol: str) -> None:
    ports, together = [free_port() for _ in range(2)], threading.Barrier(2 * CLIENTS, timeout=120)

    def listening(port: int) -> dict[str, Any]:
        scheme = protocol.split("-")[0]
        return amqp.listening() if scheme == "amqp" else {f"{scheme}Listeners": f"{scheme}://127.0.0.1:{port}"}

    def publish(client: int) -> None:
        side = client % 2
        topic = topics[1 - side]
        if protocol == "amqp":
            with amqp.connect(pair[side], heartbeat=0) as connection:
                channel = amqp.confirming(connection)
                channel.queue_declare(topic, durable=True)
                together.wait()
                amqp.publish(channel, topic, *[BODY] * MESSAGES)
        elif protocol == "rocketmq":
            with contextlib.closing(rocketmq.Client(ports[side])) as producer:
                together.wait()
                for _ in range(MESSAGES):
                    rocketmq.succeeded(producer.send(f"public|default%{topic}", BODY))
        else:
            with contextlib.closing(mqtt.Wire(ports[side]).connect("")) as wire:
                qos, answer = (1, mqtt.PUBACK) if protocol == "mqtt-qos1" else (2, mqtt.PUBREC)
                together.wait()
                for number in range(MESSAGES):
                    wire.send(mqtt.publish_packet(topic, BODY, qos, number + 1))
                    assert wire.expect(answer)[2:3] in (b"", b"\0")

    with running_nodes(tmp_path) as nodes:
        pair = [nodes.add("--memory-limit=128M", **SETTINGS, **listening(port)).start(wait=False) for port in ports]
        until(lambda: all(node.healthy() for node in pair), 120, "the health checks")
        topics = [topic_of(node) for node in pair]
        with concurrent.futures.ThreadPoolExecutor(2 * CLIENTS) as pool:
            list(pool.map(publish, range(2 * CLIENTS)))
        for node, topic in zip(pair, topics, strict=True):
            assert node.get(f"/admin/v2/persistent/public/default/{topic}/stats")["msgInCounter"] == CLIENTS * MESSAGES
