"""An issuer of OpenID Connect gives tokens to clients by OAuth2, and its keys to the server."""

import base64
import http.server
import json
import subprocess
import threading
import time
import urllib.parse

import pulsar
import pytest

from certificates import openssl
from hulse import BINARY, until
from test_authentication import client


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Issuer(http.server.ThreadingHTTPServer):
    """It knows one client, `app` with the secret `hush`, and has one key at a time."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), Pages)
        self.folder, self.url = folder, f"http://127.0.0.1:{self.server_port}"
        self.change_key("first")

    def change_key(self, name):
        self.key = self.folder / name
        openssl("genrsa", "-out", self.key, 2048)
        modulus = subprocess.check_output(["openssl", "rsa", "-in", self.key, "-noout", "-modulus"], text=True).split("=")[1]
        self.public = {"kty": "RSA", "alg": "RS256", "kid": name, "e": "AQAB", "n": encode(bytes.fromhex(modulus))}

    def token(self, audience="hulse", **more):
        now = int(time.time())
        claims = {"iss": self.url, "sub": "app", "aud": audience, "iat": now, "exp": now + 3600} | more
        signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": self.key.name}, claims))
        return f"{signed}.{encode(subprocess.check_output(['openssl', 'dgst', '-sha256', '-sign', self.key], input=signed.encode()))}"


class Pages(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        url = self.server.url
        about = {"issuer": url, "jwks_uri": url + "/keys", "token_endpoint": url + "/token"}
        self.answer(200, {"/.well-known/openid-configuration": about, "/keys": {"keys": [self.server.public]}}[self.path])

    def do_POST(self):
        form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if (form["grant_type"], form["client_id"], form["client_secret"]) != ("client_credentials", "app", "hush"):
            return self.answer(401, {"error": "invalid_client"})
        self.answer(200, {"access_token": self.server.token(form["audience"]), "token_type": "Bearer", "expires_in": 3600})

    def answer(self, status, content):
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def issuer(tmp_path):
    with Issuer(tmp_path) as running:
        threading.Thread(target=running.serve_forever, daemon=True).start()
        yield running
        running.shutdown()


@pytest.fixture
def server(issuer, configured):
    return configured(
        authenticationEnabled="true",
        authenticationProviders="org.apache.pulsar.broker.authentication.oidc.AuthenticationProviderOpenID",
        openIDAllowedTokenIssuers=issuer.url,
        openIDAllowedAudiences="hulse",
        openIDRequireIssuersUseHttps="false",
        openIDKeyIdCacheMissRefreshSeconds=1,
        headers={"Authorization": f"Bearer {issuer.token()}"},
    )


def test_the_official_client_and_ours_fetch_their_tokens(server, issuer, tmp_path):
    def credentials(secret):
        (tmp_path / "app.json").write_text(json.dumps({"client_id": "app", "client_secret": secret}))
        return f"file://{tmp_path}/app.json"

    def produce(secret, audience):
        parameters = json.dumps({"issuerUrl": issuer.url, "privateKey": credentials(secret), "audience": audience})
        options = ["--auth-plugin", "org.apache.pulsar.client.impl.auth.oauth2.AuthenticationOAuth2", "--auth-params", parameters]
        command = [BINARY, "client", "--url", server.url, *options, "produce", "t", "-m", f"{secret} {audience}"]
        return subprocess.run(command, capture_output=True, timeout=60).returncode == 0

    parameters = {"issuer_url": issuer.url, "private_key": credentials("hush"), "audience": "hulse"}
    official = client(server, pulsar.AuthenticationOauth2(json.dumps(parameters)))
    consumer = official.subscribe("t", "s")
    assert [produce("wrong", "hulse"), produce("hush", "others"), produce("hush", "hulse")] == [False, False, True]
    assert consumer.receive(20_000).data() == b"hush hulse"
    official.close()


def test_an_issuer_changes_its_key(server, issuer):
    def status(token):
        server.headers = {"Authorization": f"Bearer {token}"}
        return server.call("GET", "/admin/v2/tenants")[0]

    old = issuer.token()
    assert status(old) == 200
    issuer.change_key("second")
    new = issuer.token()
    until(lambda: status(new) == 200, what="the new key")
    assert status(old) == 401
