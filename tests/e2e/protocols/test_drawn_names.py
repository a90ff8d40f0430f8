"""Drawn names reach the same topic by Java's admin client, `hulse admin`, REST and every protocol."""

import contextlib
import random
import re
import subprocess
from urllib.parse import quote, quote_plus, unquote_plus

import amqp_support as amqp
import languages
import pytest
import rocketmq_support as rocketmq
from hulse import BINARY, free_port, until
from kafka_support import kafka, produce
from mqtt_support import Device, listener
from pulsar_support import connected
from test_websocket import consumer, payload
from test_websocket import produce as produce_by_websocket

assert kafka  # A fixture.


def drawn_names():
    """Any names, the stored forms of MQTT's, and those that RocketMQ allows. Some differ only in an encoding."""
    draw = random.Random(0)

    def texts(alphabet, count):
        return ["t" + "".join(draw.choices(alphabet, k=draw.randint(1, 6))) + "x" for _ in range(count)]

    anything = [*"  ++%~*&=?#;:,@'\"()<>[]\\é中😀a", "%20", "%2B", "%2F"]
    of_mqtt = [quote_plus(text) for text in texts([*" /%é&a"], 6)]
    alike = ["t x", "t+x", "t%20x", "t%2Bx", "t%252Bx"]
    return sorted({*alike, *texts(anything, 20), *of_mqtt, *texts([*"%-_a", "%2B"], 4)})


def stats_of(server, name):
    return server.get(f"/admin/v2/persistent/public/default/{quote_plus(name)}/stats")["subscriptions"][name]


@pytest.mark.long
def test_drawn_names_reach_the_same_topic_in_every_way(kafka, tmp_path):
    (mqtt_port, mqtt_address), rocketmq_port = listener(), free_port()
    listeners = {"mqttListeners": mqtt_address, "rocketmqListeners": f"rocketmq://127.0.0.1:{rocketmq_port}"}
    server, names = kafka(**listeners, **amqp.listening()), drawn_names()
    (tmp_path / "names").write_text("\n".join(names))
    java, *arguments = languages.java()
    languages.run([java, f"-Dnames={tmp_path / 'names'}", *arguments], server, "drawn-names")
    used = set()
    with (
        connected(server) as client,
        contextlib.closing(Device().connect(mqtt_port)) as device,
        contextlib.closing(amqp.connect(server)) as connection,
        contextlib.closing(rocketmq.Client(rocketmq_port)) as sender,
    ):
        channel, producer = amqp.confirming(connection), server.producer()
        for name in names:
            topic, ways = f"public/default/{name}", ["java", "rest", "websocket", "kafka"]
            body = {"messages": [{"payload": f"rest {name}"}]}
            assert server.call("POST", f"/topics/persistent/public/default/{quote(name)}", body)[0] == 200
            produce_by_websocket(server, quote_plus(name), [f"websocket {name}"])
            produce(producer, topic, [f"kafka {name}".encode()])
            if "%" not in name:
                ways.append("amqp")
                channel.queue_declare(name, durable=True)
                amqp.publish(channel, name, f"amqp {name}".encode())
            if quote_plus(path := unquote_plus(name)) == name and not set(path) & set("+#~"):
                ways.append("mqtt")
                assert device.publish(path, f"mqtt {name}") == 0
            if re.fullmatch(r"[%\w-]+", name, re.ASCII):
                ways.append("rocketmq")
                rocketmq.succeeded(sender.send(f"public|default%{name}", f"rocketmq {name}".encode()))
            used.update(ways)
            with contextlib.closing(consumer(server, quote(name), quote_plus(name))) as receiving:
                assert payload(receiving.receive()) == f"java {name}"
            until(lambda name=name: not stats_of(server, name)["consumers"])
            with contextlib.closing(client.subscribe(topic, name)) as subscription:
                received = [subscription.receive(30_000).data().decode() for _ in ways]
            assert received == [f"{way} {name}" for way in ways]
            command = [BINARY, "admin", "--admin-url", server.web, "topics", "clear-backlog", topic, "-s", name]
            subprocess.run(command, check=True, timeout=60)
            assert stats_of(server, name)["msgBacklog"] == 0
    assert len(used) == 7
