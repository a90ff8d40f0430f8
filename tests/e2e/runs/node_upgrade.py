"""`cargo xtask soak rolling-upgrade --nodes`: three nodes with tokens and TLS, each on a machine of its own.

Under load in all protocols, they are restarted one by one with the old program, upgraded, and restarted again.
"""

import pathlib
import time

import protocol_load
from certificates import Authority
from hulse import BINARY
from machines import running_site
from test_authentication import CLASSES, SECRET, token

# Clients double the delay between their attempts, so equal outages can differ by a factor of two and one first delay.
PAUSE_FACTOR, PAUSE_MARGIN_SECONDS = 2, 1


def secured(folder: pathlib.Path) -> dict[str, object]:
    """Returns the nodes' settings, and gives the clients their credentials."""
    authority = Authority(folder)
    certificate, key = authority.sign("node", "DNS:n0,DNS:n1,DNS:n2")
    (folder / "secret").write_bytes(SECRET)
    protocol_load.Stream.token = token("admin")
    protocol_load.Stream.trusted_certificates = authority.certificate(authority.name)
    return protocol_load.listeners("0.0.0.0") | {
        "authenticationEnabled": True,
        "authenticationProviders": f"{CLASSES}Token",
        "tokenSecretKey": f"file://{folder}/secret",
        "authorizationEnabled": True,
        "superUserRoles": "admin",
        "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
        "brokerClientAuthenticationParameters": f"token:{protocol_load.Stream.token}",
        "brokerServicePortTls": 6651,
        "webServicePortTls": 8443,
        "tlsCertificateFilePath": certificate,
        "tlsKeyFilePath": key,
        "brokerClientTlsEnabled": True,
        "brokerClientTrustCertsFilePath": protocol_load.Stream.trusted_certificates,
        "kafkaListeners": "SASL_SSL://0.0.0.0:9092",
        "mqttListeners": "mqtt://0.0.0.0:1883,mqtt+ssl://0.0.0.0:8883",
    }


def roll(site, streams, binary: str, pause: float) -> list[float]:
    """Returns the longest pause of each stream."""
    for stream in streams:
        stream.last_confirmed, stream.longest_pause = time.monotonic(), 0.0
    for node in site.all:
        node.process.terminate()
        assert node.process.wait(120) == 0
        node.binary = binary
        node.start()
        protocol_load.wait_for_traffic(streams)
        time.sleep(pause)
    return [stream.longest_pause for stream in streams]


def run(folder: pathlib.Path, old: str, pause: float) -> None:
    # The client is built before the network is left.
    protocol_load.rocketmq_support.java(folder, "", "Pipe")
    with running_site(folder) as site:
        site.binary, settings = old, secured(folder / "keys")
        for node in [site.add(**settings) for _ in range(3)]:
            node.headers = {"Authorization": f"Bearer {protocol_load.Stream.token}"}
            node.announce('"level":"(WARN|ERROR)"(?!.*panicked)')
            node.start()
        site.run("status", "--wait")
        names = [node.machine.name for node in site.all]
        streams = [
            protocol_load.Pulsar("pulsar", ["pulsar+ssl://" + ",".join(f"{name}:6651" for name in names)]),
            protocol_load.Kafka("kafka-group", names, retention_minutes=600),
            protocol_load.KafkaTransactions("kafka-transactions", names, retention_minutes=600),
            protocol_load.Mqtt("mqtt", names),
            protocol_load.Amqp("amqp", names),
            protocol_load.RocketMq("rocketmq", names, folder),
        ]
        with protocol_load.judged(streams):
            pauses = [roll(site, streams, binary, pause) for binary in (old, BINARY, BINARY)]
        print(site.run("status", "--wait"))
    print(f"Nothing is lost. The longest pauses, in seconds:\n{'':20}confirmed  old restart  upgrade  new restart")
    slower = []
    for stream, before, upgrade, after in zip(streams, *pauses, strict=True):
        print(f"{stream.topic:20}{len(stream.confirmed):9}{before:13.1f}{upgrade:9.1f}{after:13.1f}")
        if upgrade > PAUSE_FACTOR * max(before, after) + PAUSE_MARGIN_SECONDS:
            slower.append(stream.topic)
    assert not slower, f"the upgrade has paused {slower} for longer than a restart"
