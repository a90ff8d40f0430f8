"""Keys that existing deployments set: key stores, the PROXY protocol, labels of metrics, and limits of a broker."""

import contextlib
import os
import re
import socket
import ssl
import struct
import subprocess

import languages
import pulsar
import pytest
import wire
from bookies import Bookie
from certificates import Authority, openssl
from hulse import BINARY, free_port, until

TOPICS = "/admin/v2/persistent/public/default"
PASSWORD = "changeit"
VERSION_2 = b"\r\n\r\n\0\r\nQUIT\n"


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    """Its folder has `key.KIND` and `trust.KIND`, as `keytool` writes them, and OpenSSL's `key.p12`."""
    languages.need("keytool")
    made = Authority(tmp_path_factory.mktemp("stores"))
    (certificate, key), root = made.sign("server"), made.certificate(made.name)
    export = ["pkcs12", "-export", "-in", certificate, "-inkey", key, "-certfile", root, "-passout", f"pass:{PASSWORD}"]
    openssl(*export, "-out", made.folder / "key.p12")
    openssl(*export, "-keypbe", "PBE-SHA1-3DES", "-out", made.folder / "old.p12")
    (made.folder / "password").write_text(f"{PASSWORD}\n")
    for kind in ("JKS", "PKCS12"):
        copy = f"-importkeystore -srckeystore key.p12 -srcstorepass {PASSWORD} -destkeystore key.{kind}"
        for line in (copy, f"-importcert -noprompt -file {root} -keystore trust.{kind}"):
            command = f"keytool -J-XX:TieredStopAtLevel=1 {line} -storetype {kind} -storepass {PASSWORD}"
            subprocess.run(command.split(), cwd=made.folder, check=True, capture_output=True)
    return made


def stores(authority, kind, prefix="tls"):
    settings = {f"{prefix}EnabledWithKeyStore": "true"}
    for name in ("Key", "Trust"):
        key = f"{prefix}{name}Store"
        settings |= {key: authority.folder / f"{name.lower()}.{kind}", f"{key}Type": kind, f"{key}Password": PASSWORD}
    return settings


class Forwarded(wire.Connection):
    """A connection that starts with a header, which is sent byte by byte."""

    def __init__(self, port, header, tls=None):
        self.socket, self.buffer = socket.create_connection(("127.0.0.1", port), 30), bytearray()
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in header:
            self.socket.sendall(bytes([byte]))
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.command(wire.CONNECT, wire.field(1, "test") + wire.field(4, 21))
        self.answer = self.read()[0]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["JKS", "PKCS12"])
def test_ports_with_key_stores(configured, authority, kind):
    port = free_port()
    more = {"tlsRequireTrustedClientCertOnConnect": "true", "haProxyProtocolEnabled": "true"}
    server = configured(brokerServicePortTls=port, **stores(authority, kind), **more)
    tls = ssl.create_default_context(cafile=authority.certificate(authority.name))
    with pytest.raises((ssl.SSLError, ConnectionError)):
        Forwarded(port, b"", tls)
    tls.load_cert_chain(*authority.sign("client"))
    assert Forwarded(port, b"PROXY UNKNOWN\r\n", tls).answer == wire.CONNECTED
    assert PASSWORD not in server.get("/admin/v2/brokers/configuration/runtime", raw=True) + server.log_text()
    for change, reason in (
        ({"tlsKeyStorePassword": "wrong"}, "password is wrong"),
        ({"tlsKeyStore": authority.folder / "old.p12"}, "keytool -importkeystore"),
        ({"tlsKeyStore": authority.folder / f"trust.{kind}"}, "no private key"),
        ({"tlsEnabledWithKeyStore": ""}, "set tlsEnabledWithKeyStore=true"),
    ):
        settings = stores(authority, kind) | change | {"brokerServicePortTls": 0}
        command = [BINARY, "standalone", *(f"--set={key}={value}" for key, value in settings.items())]
        assert (
            reason in subprocess.run(command, cwd=authority.folder, capture_output=True, text=True, timeout=60).stderr
        )


def test_key_stores_from_proxy_to_bookie(start_cluster, proxied, authority):
    folder, port, web_port = authority.folder, free_port(), free_port()
    running = start_cluster(
        tlsProviderFactoryClass="org.apache.bookkeeper.tls.TLSContextFactory",
        tlsClientAuthentication="true",
        tlsKeyStore=folder / "key.JKS",
        tlsKeyStorePasswordPath=folder / "password",
        tlsTrustStore=folder / "trust.JKS",
    )
    running.broker(
        bookkeeperTLSClientAuthentication="true",
        bookkeeperTLSKeyFileType="PKCS12",
        bookkeeperTLSKeyFilePath=folder / "key.p12",
        bookkeeperTLSKeyStorePasswordPath=folder / "password",
        bookkeeperTLSTrustCertsFilePath=folder / "trust.PKCS12",
        bookkeeperTLSTrustStorePasswordPath=folder / "password",
        brokerServicePortTls=port,
        webServicePortTls=web_port,
        **stores(authority, "JKS"),
    )
    proxy = proxied(
        brokerServiceURLTLS=f"pulsar+ssl://127.0.0.1:{port}",
        brokerWebServiceURLTLS=f"https://127.0.0.1:{web_port}",
        haProxyProtocolEnabled="true",
        **stores(authority, "PKCS12", "brokerClientTls") | {"brokerClientTlsKeyStore": ""},
    )
    assert Forwarded(proxy.port, b"PROXY UNKNOWN\r\n").answer == wire.CONNECTED
    with contextlib.closing(pulsar.Client(proxy.url)) as client:
        client.create_producer("t").send(b"x")
    conf = folder / "bookie.conf"
    conf.write_text("".join(f"{key}={value}\n" for key, value in running.bookies[0].settings.items()))
    shell = [BINARY, "shell", "-conf", conf, "simpletest", "-e", "1", "-w", "1", "-a", "1", "-n", "3"]
    subprocess.run(shell, check=True, timeout=60)


def test_the_proxy_protocol_names_the_client(configured):
    mqtt = free_port()
    switches = {"haProxyProtocolEnabled": "true", "webServiceHaProxyProtocolEnabled": "true"}
    server = configured(brokerMaxConnectionsPerIp=1, mqttListeners=f"mqtt://127.0.0.1:{mqtt}", **switches)
    line, six = b"PROXY TCP4 192.0.2.1 192.0.2.9 11 1\r\n", socket.inet_pton(socket.AF_INET6, "2001:db8::3")
    headers = {
        "192.0.2.1:11": line,
        "192.0.2.2:12": VERSION_2 + struct.pack(">BBH4B4xHH300x", 0x21, 0x11, 312, 192, 0, 2, 2, 12, 1),
        "[2001:db8::3]:13": VERSION_2 + struct.pack(">BBH16s16xHH", 0x21, 0x21, 36, six, 13, 1),
        "127.0.0.1:": b"",
    }
    connections = [Forwarded(server.port, header) for header in headers.values()]
    for number, (address, connection) in enumerate(zip(headers, connections, strict=True)):
        wire.create_producer(connection, f"t{number}")
        assert address in server.get(f"{TOPICS}/t{number}/stats")["publishers"][0]["address"]
    assert Forwarded(server.port, line).answer == wire.ERROR
    with pytest.raises(ConnectionError):
        Forwarded(server.port, b"PROXY TCP4 nonsense\r\n")
    for port, request, answer in (
        (mqtt, b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01c", b"\x20\x02\0\0"),
        (server.web_port, b"GET /admin/v2/clusters HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 200"),
    ):
        with socket.create_connection(("127.0.0.1", port), 30) as link:
            link.sendall(line + request)
            assert link.recv(100).startswith(answer)


def test_the_options_of_metrics(configured):
    server = configured(
        splitTopicAndPartitionLabelInPrometheus="true",
        exposeManagedLedgerMetricsInPrometheus="false",
        exposeManagedCursorMetricsInPrometheus="true",
        exposeCustomTopicMetricLabelsEnabled="true",
        allowedTopicPropertyKeysForMetrics="team,cluster",
    )
    server.call("PUT", f"{TOPICS}/p/partitions", 2)
    server.call("PUT", f"{TOPICS}/t/subscription/s")
    for topic in "pt":
        server.call("PUT", f"{TOPICS}/{topic}/properties", {"team": topic, "cluster": "x", "other": "y"})
    page = server.get("/metrics/", raw=True)
    assert 'topic="persistent://public/default/p",partition="1",team="p"}' in page
    assert 'topic="persistent://public/default/t",partition="-1",team="t"}' in page
    assert 'ledger_name="public/default/persistent/t",cursor_name="s"} 0' in page
    assert "pulsar_ml_StoredMessagesSize" not in page

    connection = wire.Connection(server.port, 60)
    wire.create_producer(connection, "t")
    wire.send(connection, b"x")
    connection.subscribe("t", "s")
    connection.flow(1)
    connection.ack(wire.position(connection.read()[1]), 2)
    assert connection.read()[0] == wire.ACK_RESPONSE

    def of_cursor(name):
        return int(re.search(rf'_cursor_{name}{{.*cursor_name="s"}} (\d+)', server.get("/metrics/", raw=True))[1])

    written = of_cursor("writeLedgerLogicalSize")
    assert (of_cursor("persistLedgerErrors"), of_cursor("writeLedgerSize")) == (0, written)
    assert 0 < of_cursor("persistLedgerSucceed") < written
    server.kill9()
    server.start().get(f"{TOPICS}/t/stats")
    assert 0 < of_cursor("readLedgerSize") <= written


def test_a_full_broker_blocks_only_subscriptions_with_many_unacknowledged_messages(configured):
    server = configured(maxUnackedMessagesPerBroker=20, preciseDispatcherFlowControl="true")
    server.announce("maxUnackedMessagesPerBroker is reached")
    with contextlib.closing(pulsar.Client(server.url)) as client:
        consumers = {name: client.subscribe(name, "s", consumer_type=pulsar.ConsumerType.Shared) for name in "abc"}
        producers = {name: client.create_producer(name) for name in "abc"}
        for name in "ab" * 10:
            producers[name].send(b"x")
        held = [consumers["a"].receive(30_000) for _ in range(10)]
        until(lambda: server.get(f"{TOPICS}/a/stats")["subscriptions"]["s"]["blockedSubscriptionOnUnackedMsgs"])
        for name in "ac":
            producers[name].send(b"late")
        consumers["c"].acknowledge(consumers["c"].receive(30_000))
        assert server.get(f"{TOPICS}/a/stats")["msgOutCounter"] == 10
        consumers["b"].close()
        consumers["a"].acknowledge(held[0])
        assert consumers["a"].receive(30_000).data() == b"late"


def test_a_partitioned_topic_goes_with_its_last_inactive_partition(configured):
    server = configured(
        brokerDeleteInactiveTopicsEnabled="false",
        brokerDeleteInactiveTopicsFrequencySeconds=1,
        brokerDeleteInactivePartitionedTopicMetadataEnabled="true",
    )
    server.call("PUT", f"{TOPICS}/p/partitions", 2)
    server.call("PUT", f"{TOPICS}/p-partition-1/subscription/s")
    # Both partitions were inactive until now.
    assert server.call("POST", "/admin/v2/brokers/configuration/brokerDeleteInactiveTopicsEnabled/true")[0] == 200
    until(lambda: server.get(TOPICS) == ["persistent://public/default/p-partition-1"])
    assert server.get(f"{TOPICS}/p/partitions")["partitions"] == 2
    server.call("DELETE", f"{TOPICS}/p-partition-1/subscription/s")
    until(lambda: server.get(f"{TOPICS}/partitioned") == [])


def test_inactive_topics_are_closed_and_missing_ones_get_grants(configured):
    switches = {"brokerCloseInactiveTopicsEnabled": "true", "allowAclChangesOnNonExistentTopics": "true"}
    server = configured(brokerDeleteInactiveTopicsFrequencySeconds=1, **switches)
    assert server.get(f"{TOPICS}/t/permissions") == {}
    server.call("PUT", f"{TOPICS}/t")
    until(lambda: 'default/t"' not in server.get("/metrics/", raw=True))
    assert server.get(TOPICS) == ["persistent://public/default/t"]


@pytest.mark.long
def test_a_bookie_with_little_free_space_gets_few_ledgers(small_disk, start_cluster, tmp_path):
    free = os.statvfs(tmp_path)
    if free.f_bavail * free.f_frsize < 5 << 30:
        pytest.skip("the other bookie needs a much larger disk")
    running = start_cluster()
    small = Bookie(small_disk / "bookie", running.uri)
    running.bookies.append(small.start())
    broker = running.broker(bookkeeperDiskWeightBasedPlacementEnabled="true")
    connection = wire.Connection(broker.port)
    for number in range(60):
        wire.create_producer(connection, f"t{number}", producer=number)
        assert wire.send(connection, b"x", producer=number)[0] == wire.SEND_RECEIPT
    connection.close()
    assert len(small.listed()) == 2
    assert small.gauge("bookie_ledgers_count") < 17
