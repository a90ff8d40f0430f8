"""Who is let in, with the official client: tokens, passwords, and tokens that end while their client is connected."""

import base64
import hashlib
import hmac
import json
import time

import pulsar
import pytest

from hulse import until

SECRET = b"a secret of thirty-two bytes, ok"
CLASSES = "org.apache.pulsar.broker.authentication.AuthenticationProvider"


def token(role, seconds=None):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"sub": role} | ({} if seconds is None else {"exp": time.time() + seconds})
    signed = b".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256"}, claims))
    return (signed + b"." + encode(hmac.new(SECRET, signed, hashlib.sha256).digest())).decode()


@pytest.fixture
def guarded(configured, tmp_path):
    """Starts a server that asks everybody who he is. `reader` has the password `secret`, with the hash of `htpasswd -d`."""

    def start(**settings):
        key, users = tmp_path / "secret.key", tmp_path / "users"
        key.write_bytes(SECRET)
        users.write_text("reader:abNANd1rDfiNc\n")
        return configured(
            authenticationEnabled="true",
            authenticationProviders=f"{CLASSES}Token,{CLASSES}Basic",
            tokenSecretKey=f"file://{key}",
            basicAuthConf=users,
            headers={"Authorization": f"Bearer {token('admin')}"},
            **settings,
        )

    return start


def client(server, authentication=None):
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    return pulsar.Client(server.url, authentication, operation_timeout_seconds=5, logger=logger)


def test_only_who_proves_who_he_is_is_let_in(guarded):
    server = guarded()
    writing = client(server, pulsar.AuthenticationToken(token("writer")))
    reading = client(server, pulsar.AuthenticationBasic("reader", "secret"))
    consumer = reading.subscribe("t", "s")
    writing.create_producer("t").send(b"for those who may")
    assert consumer.receive(timeout_millis=20_000).data() == b"for those who may"
    subscription = server.get("/admin/v2/persistent/public/default/t/stats")["subscriptions"]["s"]
    assert subscription["consumers"][0]["appId"] == "reader"
    for authentication in (
        None,
        pulsar.AuthenticationToken("x.y.z"),
        pulsar.AuthenticationToken(token("writer", seconds=-5)),
        pulsar.AuthenticationBasic("reader", "wrong"),
    ):
        stranger = client(server, authentication)
        with pytest.raises(pulsar.PulsarException):
            stranger.create_producer("t")
        stranger.close()
    writing.close()
    reading.close()
    assert server.call("GET", "/admin/v2/tenants")[0] == 200
    server.headers = {}
    status, page = server.call("GET", "/admin/v2/tenants")
    assert (status, "Authentication required" in page) == (401, True)
    assert server.call("GET", "/metrics")[0] == 401
    # Whoever reads the log learns why, and no secret.
    log = server.log_text()
    assert "the token has expired" in log and "unknown user or wrong password" in log
    assert "x.y.z" not in log and "wrong\"" not in log and SECRET.decode() not in log


def test_tokens_end_while_their_clients_are_connected(guarded):
    server = guarded(authenticationRefreshCheckSeconds=1)
    shown = []

    def renewed():
        shown.append(token("writer", seconds=2))
        return shown[-1]

    renewing = client(server, pulsar.AuthenticationToken(renewed))
    producer = renewing.create_producer("t")
    begin, until_then = time.monotonic(), len(shown)
    while time.monotonic() < begin + 7:
        producer.send(b"still here")
        time.sleep(0.1)
    assert len(shown) > until_then
    assert "the client's credentials are no longer valid" not in server.log_text()
    renewing.close()

    ending = client(server, pulsar.AuthenticationToken(token("writer", seconds=2)))
    ending.create_producer("t")
    until(lambda: "the token has expired" in server.log_text(), what="the end of a token that is not renewed")
    ending.close()
