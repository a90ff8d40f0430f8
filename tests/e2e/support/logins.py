"""Clients of all five protocols for servers that have an address to themselves, and listen on the usual ports."""

import dataclasses
import os
import ssl
from typing import Any

import paho.mqtt.client as paho
import pika
import pulsar
import rocketmq_support
from kafka_support import client_options

PORTS = {"kafka": 9092, "mqtt": 1883, "amqp": 5672, "rocketmq": 9876}
TLS_PORTS = {"kafka": 9093, "mqtt": 8883, "amqp": 5671, "rocketmq": 9877}


@dataclasses.dataclass(frozen=True)
class Login:
    """A JWT and the file of the CA that clients trust, or neither for a server without authentication and TLS."""

    token: str | None = None
    trusted: str | None = None

    def port(self, protocol: str) -> int:
        return (TLS_PORTS if self.trusted else PORTS)[protocol]

    def tls(self) -> ssl.SSLContext | None:
        return ssl.create_default_context(cafile=self.trusted) if self.trusted else None

    def pulsar(self, url: str, **options: Any) -> Any:
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)
        authentication = self.token and pulsar.AuthenticationToken(self.token)
        return pulsar.Client(url, authentication, tls_trust_certs_file_path=self.trusted, logger=logger, **options)

    def kafka_options(self, addresses: list[str], **options: Any) -> dict[str, Any]:
        """The options are librdkafka's, with `_` for `.`."""
        servers = ",".join(f"{address}:{self.port('kafka')}" for address in addresses)
        login = {}
        if self.token:
            login = {"security_protocol": "SASL_SSL", "ssl_ca_location": self.trusted, "sasl_mechanism": "PLAIN"}
            login |= {"sasl_username": "public", "sasl_password": f"token:{self.token}"}
        return client_options(servers, **login | options) | {"log_level": 0}

    def mqtt(self, address: str, client_id: str, keep_alive: int = 60, **options: Any) -> paho.Client:
        """Sends the CONNECT of a persistent session. The caller runs the client's loop."""
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id, clean_session=False, **options)
        if self.token:
            client.username_pw_set("any", self.token)
            client.tls_set_context(self.tls())
        client.connect(address, self.port("mqtt"), keep_alive)
        return client

    def amqp(self, address: str, **options: Any) -> pika.BlockingConnection:
        if self.token:
            options["credentials"] = pika.PlainCredentials("any", self.token)
            options["ssl_options"] = pika.SSLOptions(self.tls(), address)
        return pika.BlockingConnection(pika.ConnectionParameters(address, self.port("amqp"), **options))

    def rocketmq(self, address: str) -> rocketmq_support.Client:
        return rocketmq_support.Client(self.port("rocketmq"), self.token, tls=self.tls(), address=address)


ANONYMOUS = Login()
