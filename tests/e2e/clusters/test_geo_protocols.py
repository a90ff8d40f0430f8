"""Messages of MQTT and AMQP clients arrive in another region as they were sent."""

import contextlib

import amqp_support as amqp
from geo import join, topic
from hulse import until
from mqtt_support import Device, listener
from test_geo_replication import start

assert start  # A fixture.


def test_mqtt_messages_keep_their_qos(start):
    ports, addresses = zip(listener(), listener(), strict=True)
    join([start(name, mqttListeners=address) for name, address in zip("ab", addresses, strict=True)])
    sent = {topic(f"t{number}"): number % 3 for number in range(12)}
    with contextlib.closing(Device()) as near, contextlib.closing(Device()) as far:
        near.connect(ports[0])
        far.connect(ports[1]).subscribe(*sent, qos=2)
        for name, qos in sent.items():
            near.publish(name, "x", qos)
        assert {message.topic: message.qos for message in far.take(len(sent))} == sent


def test_amqp_messages_keep_their_properties(start):
    a, b = (start(name, **amqp.listening()) for name in "ab")
    join([a, b])
    with amqp.connect(a, virtual_host="geo") as one, amqp.connect(b, virtual_host="geo") as other:
        near, far = amqp.confirming(one), other.channel()
        for channel in (far, near):
            channel.queue_declare("q", durable=True)
        amqp.publish(near, "q", b"x", priority=3, headers={"retries": 2})
        properties = until(lambda: far.basic_get("q", auto_ack=True)[1], what="the copy")
        assert (properties.priority, properties.headers) == (3, {"retries": 2})
