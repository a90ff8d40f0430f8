"""What strangers may use up, and what others see of it."""

import http.client
import json
import resource
import socket
import ssl

import pulsar
import pytest

from certificates import Authority
from hulse import free_port, until

HELD = 1000
MAX_GROWTH_MB = 64


def ask(port, request):
    """First line of the answer to raw bytes; empty: the connection was closed without one."""
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection:
        connection.sendall(request)
        answer = b""
        try:
            while b"\r\n" not in answer:
                read = connection.recv(4096)
                if not read:
                    break
                answer += read
        except ConnectionResetError:
            pass
    return answer.split(b"\r\n")[0].decode(errors="replace")


def test_connections_that_are_only_held_open_harm_nobody(configured):
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    server = configured()
    client = pulsar.Client(server.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    consumer = client.subscribe("calm", "reader")
    producer = client.create_producer("calm")

    def round_trips(count):
        for number in range(count):
            producer.send(b"%d" % number)
            received = consumer.receive(timeout_millis=60_000)
            assert received.data() == b"%d" % number
            consumer.acknowledge(received)

    round_trips(100)
    before = server.rss_mb()
    held = []
    for number in range(HELD):
        silent = socket.create_connection(("127.0.0.1", server.port))
        slow = socket.create_connection(("127.0.0.1", server.web_port))
        slow.sendall(b"GET /admin/v2/clusters HTTP/1.1\r\nx-%d: " % number)
        held += [silent, slow]
    round_trips(100)
    assert server.get("/admin/v2/clusters") == ["standalone"]
    late = pulsar.Client(server.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    late.create_producer("late").send(b"x")
    assert server.rss_mb() - before < MAX_GROWTH_MB
    for connection in held:
        connection.close()
    late.close()
    client.close()


@pytest.mark.parametrize(
    "request_bytes, expected",
    [
        (b"GET / HTTP/1.1\r\nx: " + b"y" * 10_000 + b"\r\n\r\n", "HTTP/1.1 431 Request Header Fields Too Large"),
        (b"GET /" + b"y" * 10_000, "HTTP/1.1 431 Request Header Fields Too Large"),
        (
            b"PUT /admin/v2/tenants/t HTTP/1.1\r\nhost: x\r\ncontent-length: 9999999999\r\n\r\n",
            "HTTP/1.1 413 Payload Too Large",
        ),
        (b"\x00\x01\x02\r\n\r\n", "HTTP/1.1 400 Bad Request"),
        (
            b"PUT /admin/v2/tenants/t HTTP/1.1\r\nhost: x\r\ncontent-type: text/plain\r\ncontent-length: 2\r\n\r\n{}",
            "HTTP/1.1 415 Unsupported Media Type",
        ),
    ],
)
def test_what_is_too_large_or_wrong_is_refused_by_status(server, request_bytes, expected):
    assert ask(server.web_port, request_bytes) == expected


def test_https_beside_http_and_alone(configured, tmp_path):
    authority = Authority(tmp_path / "certificates")
    certificate, key = authority.sign("broker")
    port = free_port()
    server = configured(webServicePortTls=port, tlsCertificateFilePath=certificate, tlsKeyFilePath=key, webServiceTlsProtocols="TLSv1.2")
    trusted = ssl.create_default_context(cafile=authority.certificate(authority.name))

    def get(path):
        connection = http.client.HTTPSConnection("localhost", port, context=trusted, timeout=60)
        connection.request("GET", path)
        assert connection.sock.version() == "TLSv1.2"
        answer = connection.getresponse()
        return answer.status, answer.read().decode()

    assert get("/admin/v2/brokers/health") == (200, "ok")
    status, found = get("/lookup/v2/topic/persistent/public/default/somewhere")
    assert (status, json.loads(found)["httpUrlTls"]) == (200, f"https://localhost:{port}")
    # In clear text nothing is answered there, and others go on.
    assert not ask(port, b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").startswith("HTTP")
    assert get("/admin/v2/brokers/ready") == (200, "ok")


def test_changes_are_noted_and_secrets_are_not_shown(configured):
    secret = "data:,a-secret-that-nobody-may-see-anywhere"
    server = configured(tokenSecretKey=secret, authenticationEnabled="false")
    server.get("/admin/v2/tenants")
    tenant = {"allowedClusters": ["standalone"], "adminRoles": []}
    assert server.call("PUT", "/admin/v2/tenants/noted", tenant)[0] == 204
    assert server.call("DELETE", "/admin/v2/tenants/missing")[0] == 404
    assert server.call("POST", f"/admin/v2/brokers/configuration/tokenSecretKey/{secret}")[0] == 412
    lines = [json.loads(line) for line in server.log_text().splitlines() if '"target":"audit"' in line]
    assert [(line["method"], line["path"], line["status"]) for line in lines] == [
        ("PUT", "/admin/v2/tenants/noted", 204),
        ("DELETE", "/admin/v2/tenants/missing", 404),
        ("POST", "/admin/v2/brokers/configuration/tokenSecretKey/****", 412),
    ]
    assert all(line["from"].startswith("127.0.0.1:") for line in lines)
    assert server.get("/admin/v2/brokers/configuration/runtime")["tokenSecretKey"] == "****"
    assert secret not in server.log_text()
    with open(f"/proc/{server.process.pid}/cmdline") as listed:
        assert "tokenSecretKey=" + "*" * len(secret) in listed.read().split("\0")


def test_a_server_that_everybody_can_use_says_so(configured):
    def first_lines(**settings):
        lines = iter(configured(**settings).process.stdout.readline, "")
        said = []
        while not said or "messaging service is ready" not in said[-1]:
            said.append(next(lines))
        return "".join(said)

    assert "0.0.0.0 is OPEN" in first_lines(bindAddress="0.0.0.0", authenticationEnabled="false")
    assert "OPEN" not in first_lines()


def test_names_and_labels_have_limits(configured):
    server = configured(brokerMaxNameSize=100, brokerMaxPropertiesSize=10, maxConsumerMetadataSize=2000)
    client = pulsar.Client(server.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    client.create_producer("t", "p" * 100, properties={"k": "v" * 9})
    client.subscribe("t", "s" * 100, consumer_name="c" * 100, properties={"k": "v" * 1999})
    for too_much in [
        lambda: client.create_producer("t", "p" * 101),
        lambda: client.create_producer("t" * 100),
        lambda: client.create_producer("t", properties={"k": "v" * 10}),
        lambda: client.subscribe("t", "s" * 101),
        lambda: client.subscribe("t", "s", consumer_name="c" * 101),
    ]:
        with pytest.raises(pulsar.NotAllowedError):
            too_much()
    client.close()


def test_requests_beyond_their_rate_are_refused(configured):
    # The health check of the start has taken the only one in a thousand seconds.
    server = configured(httpRequestsLimitEnabled="true", httpRequestsMaxPerSecond=0.001)
    assert server.call("GET", "/admin/v2/tenants") == (429, "Too Many Requests")


def test_a_broker_can_ask_all_producers_to_encrypt(configured):
    server, topic = configured(encryptionRequireOnProducer="true"), "/persistent/public/default/t"
    assert server.call("PUT", "/admin/v2" + topic)[0] == 204
    # Its own messages are none of them.
    assert server.call("POST", f"/admin/v2{topic}/maxProducers", 5)[0] in (200, 204)
    status, reason = server.call("POST", "/topics" + topic, {"messages": [{"payload": "clear"}]})
    assert status >= 400 and "encrypt" in reason.lower()
    client = pulsar.Client(server.url, operation_timeout_seconds=1)
    with pytest.raises(pulsar.PulsarException):
        client.create_producer("t")
    client.close()
    assert server.get(f"/admin/v2{topic}/stats")["msgInCounter"] == 0


def test_requiring_encryption_disconnects_the_producers_that_are_open(server):
    stats = "/admin/v2/persistent/public/default/t/stats"
    client = pulsar.Client(server.url)
    producer = client.create_producer("t", send_timeout_millis=1000)
    # The short timeout is only for the message that must fail.
    client.create_producer("t").send(b"before")
    assert server.call("POST", "/admin/v2/namespaces/public/default/encryptionRequired", True)[0] == 204
    until(lambda: not server.get(stats)["publishers"], what="the disconnection")
    with pytest.raises(pulsar.PulsarException):
        producer.send(b"after")
    client.close()
    assert server.get(stats)["msgInCounter"] == 1


def test_no_producer_passes_for_one_of_rest(server):
    client = pulsar.Client(server.url)
    with pytest.raises(pulsar.NotAllowedError):
        client.create_producer("t", producer_name="__rest-a")
    client.close()
