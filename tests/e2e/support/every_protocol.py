"""One confirmed publish with the client of each protocol. `trusted` is the CA file for TLS."""

import ssl

import confluent_kafka
import pika
from mqtt_support import Device


def publish_kafka(address: str, token: str = "", trusted: str = "") -> set[str]:
    """Returns the addresses that the brokers advertise."""
    settings = {"bootstrap.servers": address}
    if trusted:
        settings |= {"security.protocol": "SASL_SSL", "ssl.ca.location": trusted, "sasl.mechanism": "PLAIN"}
        settings |= {"sasl.username": "public/default", "sasl.password": f"token:{token}"}
    producer, errors = confluent_kafka.Producer(settings), []
    producer.produce("k", b"hello", on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    assert errors == [None]
    return {f"{broker.host}:{broker.port}" for broker in producer.list_topics(timeout=60).brokers.values()}


def publish_mqtt(address: str, token: str = "", trusted: str = "") -> None:
    device = Device("device")
    if trusted:
        device.client.tls_set(trusted)
        device.client.username_pw_set("token", token)
    try:
        assert device.connect(int(address.removeprefix("127.0.0.1:"))).publish("m", b"hello") < 0x80
    finally:
        device.close()


def publish_amqp(url: str, trusted: str = "") -> None:
    parameters = pika.URLParameters(url)
    if trusted:
        parameters.ssl_options = pika.SSLOptions(ssl.create_default_context(cafile=trusted))
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        channel.basic_publish("", "q", b"hello", mandatory=True)
