"""Signing in to the console with OpenID Connect, through a proxy. `cargo xtask bench console` does it with Keycloak."""

import base64
import hashlib
import secrets
import urllib.parse

import pytest
from console_support import CHECKS, drive
from keycloak import PROVIDER
from proxies import Proxy
from test_console import browse
from test_open_id import Pages, encode, issuer

pytestmark = pytest.mark.long

assert browse and issuer  # Fixtures.


class SignInPages(Pages):
    """Signs everybody in as `ada`. A code or refresh token is valid once, and the access token is opaque."""

    def do_GET(self):
        url, (path, _, query) = self.server.url, self.path.partition("?")
        if path != "/authorize":
            endpoints = {"authorization_endpoint": f"{url}/authorize?realm=r", "token_endpoint": f"{url}/token"}
            return self.answer(200, {"issuer": url, "jwks_uri": url, "keys": [self.server.public], **endpoints})
        asked, code = dict(urllib.parse.parse_qsl(query)), secrets.token_hex()
        assert (asked["realm"], asked["client_id"], asked["scope"]) == ("r", "console", "openid profile email")
        self.server.grants.add((code, asked["code_challenge"], asked["redirect_uri"]))
        self.send_response(302)
        self.send_header("Location", f"{asked['redirect_uri']}?code={code}&state={asked['state']}")
        return self.end_headers()

    def do_POST(self):
        form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        assert base64.b64decode(self.headers["Authorization"].split()[1]) == b"console:hush%3A"
        challenge = encode(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
        grant = form.get("refresh_token") or (form["code"], challenge, form["redirect_uri"])
        if grant not in self.server.grants:
            return self.answer(400, {"error": "invalid_grant"})
        self.server.grants ^= {grant, refresh := secrets.token_hex()}
        token = self.server.token(self.server.audience, sub="ada")
        return self.answer(200, {"access_token": "opaque", "id_token": token, "refresh_token": refresh})


def test_a_user_signs_in_at_the_provider_and_stays_signed_in(browse, issuer, configured, tmp_path):
    issuer.RequestHandlerClass, issuer.grants, issuer.audience = SignInPages, set(), "other"
    (tmp_path / "secret").write_bytes(b"\xef\xbb\xbfhush:\r\n")
    guard = {
        "authenticationEnabled": "true",
        "authenticationProviders": PROVIDER,
        "openIDAllowedTokenIssuers": issuer.url,
        "openIDAllowedAudiences": "hulse,console",
        "openIDRequireIssuersUseHttps": "false",
    }
    server = configured(
        authorizationEnabled="true",
        superUserRoles="app,ada,proxy",
        proxyRoles="proxy",
        consoleOpenIDClientId="console",
        consoleOpenIDClientAuthFilePath=tmp_path / "secret",
        headers={"Authorization": f"Bearer {issuer.token()}"},
        **guard,
    )
    server.announce("neither the access token nor the ID token")
    own = {
        "brokerServiceURL": server.url,
        "brokerWebServiceURL": server.web,
        "brokerClientAuthenticationPlugin": "token",
        "brokerClientAuthenticationParameters": f"token:{issuer.token(sub='proxy')}",
    }
    proxy = Proxy(tmp_path / "proxy", settings=guard | own).start()
    try:
        actions = {"correct_audience": lambda: setattr(issuer, "audience", "console"), "revoke": issuer.grants.clear}
        drive(CHECKS / "openid.js", "simulated", proxy, issuer.url, **actions)
    finally:
        proxy.stop()
    page = {"X-Hulse-Origin": server.web}
    for step, headers, status in (
        ("start", {}, 400),
        ("start", page | {"Origin": "http://127.0.0.1:1"}, 403),
        ("finish", page | {"X-Hulse-Code": "c", "X-Hulse-Verifier": "v"}, 403),
        ("renew", page | {"X-Hulse-Renewal": "a.b"}, 403),
    ):
        server.headers = headers
        assert server.call("GET", f"/console/openid/{step}")[0] == status, step
    assert "another audience" in server.log_text()
    assert "hush" not in server.log_text() and "eyJhbGci" not in server.log_text()
