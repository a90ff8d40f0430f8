"""The binary protocol over TLS, with the official client and with peers that do it wrong."""

import http.client
import json
import shutil
import socket
import ssl
import struct
import subprocess
import urllib.request

import pulsar
import pytest

import cluster
from bookies import Bookie
from certificates import Authority
from hulse import BINARY, HERE, free_port, until


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "certificates")


@pytest.fixture
def secured(configured, authority):
    """Starts a server with a port for TLS."""

    def start(**settings):
        certificate, key = authority.sign("broker")
        port = free_port()
        given = {
            "brokerServicePortTls": port,
            "tlsCertificateFilePath": certificate,
            "tlsKeyFilePath": key,
            **settings,
        }
        server = configured(**given)
        server.secured_port, server.secured_url = port, f"pulsar+ssl://localhost:{port}"
        return server

    return start


def client(server, authority, **options):
    trusted = authority.certificate(authority.name)
    return pulsar.Client(
        server.secured_url,
        tls_trust_certs_file_path=trusted,
        tls_validate_hostname=True,
        operation_timeout_seconds=5,
        logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error),
        **options,
    )


def test_messages_large_and_small_go_both_ways(secured, authority):
    server = secured()
    connection = client(server, authority)
    consumer = connection.subscribe("secret", "reader", initial_position=pulsar.InitialPosition.Earliest)
    producer = connection.create_producer("secret", max_pending_messages=100, block_if_queue_full=True)
    sent = [bytes([n % 251]) * size for n, size in enumerate([0, 1, 16_383, 16_385, 1 << 20, 4 << 20] + [1000] * 2000)]
    for message in sent:
        producer.send_async(message, lambda result, _: None)
    producer.flush()
    for message in sent:
        received = consumer.receive(timeout_millis=20_000)
        assert received.data() == message
        consumer.acknowledge(received)
    connection.close()


def test_clear_text_is_served_beside_it_unless_that_port_is_closed(secured, authority):
    server = secured()
    for url in (server.url, server.secured_url):
        assert url.replace("127.0.0.1", "localhost") in server.get("/lookup/v2/topic/persistent/public/default/t", raw=True)
    clear = pulsar.Client(server.url)
    clear.create_producer("t").send(b"in clear text")
    clear.close()
    only = secured(brokerServicePort="")
    with pytest.raises(OSError):
        socket.create_connection(("127.0.0.1", 6650), timeout=1).close()
    connection = client(only, authority)
    connection.create_producer("t").send(b"secret")
    connection.close()


@pytest.mark.long
def test_clients_show_a_certificate_where_it_is_asked_for(secured, authority, tmp_path):
    trusted = authority.certificate(authority.name)
    server = secured(tlsRequireTrustedClientCertOnConnect="true", tlsTrustCertsFilePath=trusted)
    stranger = Authority(tmp_path / "others", "others")
    for who, gets_in in (((None, None), False), (stranger.sign("app"), False), (authority.sign("app"), True)):
        certificate, key = who
        options = {"authentication": pulsar.AuthenticationTLS(certificate, key)} if certificate else {}
        connection = client(server, authority, **options)
        try:
            connection.create_producer("t").send(b"x")
            assert gets_in, who
        except pulsar.PulsarException:
            assert not gets_in, who
        connection.close()
    assert "connection closed: TLS handshake failed" in server.log_text()


def test_a_peer_without_tls_is_closed_at_once_and_told_of_in_the_log(secured):
    server = secured()
    connect = struct.pack(">II", 8, 4) + b"\x08\x02\x12\x00"
    for said in (connect, b"GET / HTTP/1.1\r\n\r\n"):
        with socket.create_connection(("127.0.0.1", server.secured_port), timeout=5) as peer:
            peer.sendall(said)
            # An alert of TLS may come first.
            while peer.recv(100):
                pass
    until(lambda: server.log_text().count("this port is for TLS only") == 2, what="one line for each")


def test_only_tls_1_2_and_1_3_are_spoken(secured):
    server = secured(tlsProtocols="TLSv1.2")
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection(("127.0.0.1", server.secured_port)) as peer:
        with context.wrap_socket(peer) as stream:
            assert stream.version() == "TLSv1.2"
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    with socket.create_connection(("127.0.0.1", server.secured_port)) as peer, pytest.raises(ssl.SSLError):
        context.wrap_socket(peer)


def test_a_renewed_certificate_is_taken_without_a_restart(secured, authority):
    server = secured(tlsCertRefreshCheckDurationSec="0")
    shown = lambda: ssl.get_server_certificate(("127.0.0.1", server.secured_port))  # noqa: E731
    first = shown()
    renewed, key = authority.sign("renewed")
    server.announce("changed TLS files are unusable")
    shutil.copy(renewed, authority.certificate("broker"))
    assert shown() == first, "the key does not belong to it yet"
    shutil.copy(key, authority.key("broker"))
    assert shown() != first
    assert "does not belong to the certificate" in server.log_text()


def test_what_is_wrong_with_the_files_is_said_at_the_start(authority, tmp_path):
    certificate, key = authority.sign("broker")
    _, other = authority.sign("other")
    encrypted = str(tmp_path / "encrypted.pem")
    subprocess.run(["openssl", "pkey", "-in", key, "-aes256", "-passout", "pass:x", "-out", encrypted], check=True)
    port = f"brokerServicePortTls={free_port()}"
    files = (f"tlsCertificateFilePath={certificate}", f"tlsKeyFilePath={key}")
    for settings, expected in (
        ([port], "tlsCertificateFilePath"),
        ([*files], "there is no TLS port"),
        ([port, files[0], f"tlsKeyFilePath={other}"], f"`{other}` does not belong to the certificate in `{certificate}`"),
        ([port, files[0], f"tlsKeyFilePath={encrypted}"], "openssl pkey -in"),
        ([port, files[0], f"tlsKeyFilePath={certificate}"], f"no private key in `{certificate}`"),
        ([port, f"tlsCertificateFilePath={tmp_path}/none", files[1]], f"{tmp_path}/none"),
        ([port, *files, "tlsRequireTrustedClientCertOnConnect=true"], "tlsTrustCertsFilePath"),
        ([port, *files, "tlsProtocols=TLSv1"], "TLSv1.3, TLSv1.2"),
        ([port, *files, "tlsCiphers=TLS_RSA_WITH_RC4_128_MD5"], "TLS_AES_256_GCM_SHA384"),
    ):
        arguments = [argument for setting in settings for argument in ("--set", setting)]
        ports = ["--set", f"brokerServicePort={free_port()}", "--set", f"webServicePort={free_port()}"]
        command = [BINARY, "standalone", "--data-dir", str(tmp_path / "data"), *ports, *arguments]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=30)
        assert ended.returncode == 1 and expected in ended.stderr, (settings, ended.stderr)


@pytest.mark.long
def test_half_open_handshakes_keep_nobody_out_and_have_a_time_limit(secured, authority):
    server = secured(brokerMaxConnections=2)
    silent = [socket.create_connection(("127.0.0.1", server.secured_port)) for _ in range(2)]
    connection = client(server, authority)
    connection.create_producer("t").send(b"x")
    for peer in silent:
        peer.settimeout(20)
        assert peer.recv(1) == b"", "nobody keeps a seat by saying nothing"
    connection.close()


@pytest.mark.long
def test_a_broker_reaches_bookies_with_tls(tmp_path, authority):
    zookeeper = cluster.zookeeper(tmp_path / "zk")
    certificate, key = authority.sign("bookie")
    trusted = authority.certificate(authority.name)
    bookies = {
        "tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory",
        "tlsKeyStoreType": "PEM",
        "tlsCertificatePath": certificate,
        "tlsKeyStore": key,
        "tlsTrustStore": trusted,
        "tlsClientAuthentication": "true",
    }
    running = cluster.Cluster(tmp_path, zookeeper, hosts=[HERE], **bookies)
    certificate, key = authority.sign("broker")
    broker = running.broker(
        bookkeeperTLSClientAuthentication="true",
        bookkeeperTLSTrustCertsFilePath=trusted,
        bookkeeperTLSCertificateFilePath=certificate,
        bookkeeperTLSKeyFilePath=key,
    )
    connection = pulsar.Client(broker.url)
    producer = connection.create_producer("t")
    for _ in range(100):
        producer.send(b"x" * 10_000)
    connection.close()
    assert running.bookies[0].gauge("bookie_ledgers_count") > 0
    running.stop_brokers()
    running.stop()


def test_the_admin_pages_of_a_bookie_over_https(tmp_path, authority):
    files = authority.sign("bookie")
    both = tmp_path / "both.pem"
    both.write_text("".join(open(file).read() for file in files))
    settings = {"httpServerTlsEnable": "true", "httpServerKeyStorePath": both}
    bookie = Bookie(tmp_path / "bookie", "metadata-store:memory:local", **settings).start(wait=False)
    bookie.announce("metadata is kept in memory only")
    context = ssl.create_default_context(cafile=authority.certificate(authority.name))

    def ready():
        try:
            url = f"https://localhost:{bookie.web_port}/api/v1/bookie/is_ready"
            return urllib.request.urlopen(url, context=context, timeout=5).read() == b"OK"
        except OSError:
            return False

    until(ready, what="the bookie")
    with pytest.raises((OSError, http.client.HTTPException)):
        bookie.get("/api/v1/bookie/is_ready", raw=True)
    bookie.stop()
    assert bookie.unannounced() == []
    assert "httpServerKeyStorePath" in bookie.refused(httpServerKeyStorePath="")


@pytest.mark.long
def test_a_cluster_in_which_everybody_proves_who_he_is(tmp_path, authority):
    """Clients and brokers by their certificates, at both doors; all processes to ZooKeeper, whose nodes are theirs alone."""
    login = tmp_path / "zookeeper.conf"
    login.write_text("zookeeper.digest=hulse:secret\nzkEnableSecurity=true\n")
    running = cluster.Cluster(tmp_path, cluster.zookeeper(tmp_path / "zk"), hosts=[HERE], metadataStoreConfigPath=login)
    trusted = authority.certificate(authority.name)
    known = {role: authority.sign(role) for role in ("broker", "app")}
    certificate, key = known["broker"]
    ports = [(free_port(), free_port()) for _ in range(2)]
    brokers = [
        running.broker(
            wait=False, metadataStoreConfigPath=login, advertisedAddress="localhost", brokerServicePort="", webServicePort="",
            brokerServicePortTls=port, webServicePortTls=web_port,
            tlsCertificateFilePath=certificate, tlsKeyFilePath=key, tlsTrustCertsFilePath=trusted,
            authenticationEnabled="true", authenticationProviders="org.apache.pulsar.broker.authentication.AuthenticationProviderTls",
            authorizationEnabled="true", superUserRoles="broker", brokerClientTlsEnabled="true", brokerClientTrustCertsFilePath=trusted,
            brokerClientAuthenticationPlugin="org.apache.pulsar.client.impl.auth.AuthenticationTls",
            brokerClientAuthenticationParameters=f"tlsCertFile:{certificate},tlsKeyFile:{key}",
        )
        for port, web_port in ports
    ]

    def call(role, at, method, path, body=None):
        context = ssl.create_default_context(cafile=trusted)
        if role:
            context.load_cert_chain(*known[role])
        connection = http.client.HTTPSConnection("localhost", ports[at][1], context=context, timeout=60)
        try:
            connection.request(method, path, body, {"Content-Type": "application/json"})
        except ConnectionRefusedError:
            return None, None
        answer = connection.getresponse()
        return answer.status, answer.read()

    for at in range(2):
        until(lambda: call("broker", at, "GET", "/admin/v2/brokers/health")[0] == 200, what="the broker")
    assert [call(role, 0, "GET", "/admin/v2/tenants")[0] for role in (None, "app", "broker")] == [401, 401, 200]
    topic = "persistent/public/default/t"
    # The leader spreads the bundles over both.
    lookups = [call("broker", index % 2, "GET", f"/lookup/v2/topic/{topic}-partition-{index}") for index in range(8)]
    assert len({json.loads(found)["brokerUrlTls"] for _, found in lookups}) == 2
    assert call("broker", 0, "PUT", f"/admin/v2/{topic}/partitions", "8")[0] == 204
    assert call("broker", 0, "POST", f"/admin/v2/{topic}/permissions/app", '["produce"]')[0] == 204
    until(lambda: call("app", 1, "GET", f"/admin/v2/{topic}/partitions")[0] == 200, what="the grant")
    brokers[0].secured_url = f"pulsar+ssl://localhost:{ports[0][0]}"
    app = client(brokers[0], authority, authentication=pulsar.AuthenticationTLS(*known["app"]))
    for index in range(8):
        app.create_producer(f"t-partition-{index}").send(b"x")
    with pytest.raises(pulsar.AuthorizationError):
        app.subscribe("t-partition-0", "s")
    app.close()
    assert json.loads(call("app", 1, "GET", f"/admin/v2/{topic}/partitioned-stats")[1])["msgInCounter"] == 8

    shell = [BINARY, "shell", "--set", f"metadataServiceUri={running.uri}"]
    assert b"not authorized" in subprocess.run([*shell, "listbookies", "-rw"], capture_output=True, timeout=60).stderr
    subprocess.run([*shell, "--set", f"metadataStoreConfigPath={login}", "listbookies", "-rw"], check=True, capture_output=True, timeout=60)
    running.stop_brokers()
    running.stop()
