"""The sink `iceberg` with the AWS credentials of its machine. Mocks play the bucket and the sources of credentials.

The variables of every test name them, also as the instance's metadata service, so that no request goes elsewhere.
"""

import base64
import hashlib
import http.server
import json
import os
import re
import ssl
import threading

import pytest
from certificates import Authority
from connector_suite import hulse_io
from hulse import until
from lake import Catalog, Files
from pulsar_support import connected
from runtimes_support import send
from test_connector_api import Connectors
from test_connectors import bench, plain  # noqa: F401

# ruff: noqa: F811

TOKEN = "session-token-of-the-mock"
ASSUMED_ROLE = f"""<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
    <AccessKeyId>role</AccessKeyId><SecretAccessKey>secret</SecretAccessKey><SessionToken>{TOKEN}</SessionToken>
    <Expiration>2100-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"""


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body, objects = self.rfile.read(int(self.headers.get("Content-Length", 0))), self.server.objects
        self.body = body
        if self.path.startswith("/b"):
            self.server.keys.append(re.search(r"Credential=(\w+)/", self.headers["Authorization"])[1])
            if self.command == "PUT":
                objects[self.path] = body if self.headers["x-amz-copy-source"] is None else b"</CopyObjectResult>"
            status, answer = (200, objects[self.path]) if self.path in objects else (404, b"")
        elif "WebIdentityToken=identity" in self.path:
            status, answer = 200, ASSUMED_ROLE.encode()
        elif self.path.endswith(("/api/token", "/security-credentials/")):
            status, answer = 200, b"instance"
        else:
            key = {"AccessKeyId": self.path.rsplit("/", 1)[1], "SecretAccessKey": "secret", "Token": TOKEN}
            status, answer = 200, json.dumps(key | {"Expiration": "2100-01-01T00:00:00Z"}).encode()
        status, answer = self.server.refusal(self) or (status, answer)
        head = b"HTTP/1.0 %d X\r\nContent-Length: %d\r\n\r\n" % (status, len(answer))
        self.wfile.write(head + (b"" if self.command == "HEAD" else answer))

    do_PUT = do_POST = do_HEAD = do_DELETE = do_GET


@pytest.fixture
def aws(monkeypatch, tmp_path):
    mock = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    mock.url, mock.objects, mock.keys, mock.refusal = f"http://127.0.0.1:{mock.server_port}", {}, [], lambda _: None
    mock.file = tmp_path / "aws/credentials"
    mock.file.parent.mkdir()
    mock.configs = {"directory": None, "bucket": "b", "endpoint": mock.url, "useMachineCredentials": True}
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", mock.url)
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", mock.url)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(mock.file))
    threading.Thread(target=mock.serve_forever, args=(0.02,), daemon=True).start()
    yield mock
    mock.shutdown()
    mock.server_close()


@pytest.fixture
def sts(aws, monkeypatch, tmp_path):
    """A web identity is exchanged only over TLS."""
    mock, authority = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler), Authority(tmp_path / "tls")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.sign("sts"))
    mock.socket, mock.objects, mock.refusal = context.wrap_socket(mock.socket, server_side=True), {}, lambda _: None
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"https://127.0.0.1:{mock.server_port}")
    monkeypatch.setenv("SSL_CERT_FILE", authority.certificate("authority"))
    threading.Thread(target=mock.serve_forever, args=(0.02,), daemon=True).start()
    yield
    mock.shutdown()
    mock.server_close()


def write_key(file, key):
    """Replaces the file, as the programs that renew one do."""
    (new := file.with_suffix(".new")).write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=secret\n")
    new.replace(file)


def test_the_sources_of_the_chain_apply_in_its_order(bench, aws, sts, monkeypatch, tmp_path):
    def key_of_a_commit():
        aws.keys.clear()
        instance = bench.start(aws.configs)
        bench.send(plain(b"row"))
        bench.settle()
        instance.stop()
        return set(aws.keys)

    bench = bench(Files)
    assert key_of_a_commit() == {"instance"}
    (tmp_path / "token").write_text("token")
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{aws.url}/container")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    assert key_of_a_commit() == {"container"}
    write_key(aws.file, "file")
    assert key_of_a_commit() == {"file"}
    (tmp_path / "identity").write_text("identity")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "identity"))
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::1:role/lake")
    assert key_of_a_commit() == {"role"}
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "variables")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    assert key_of_a_commit() == {"variables"}


def test_the_catalog_is_signed_for_and_errors_have_a_reason_but_no_token(bench, aws):
    bench, signatures = bench(Catalog), set()
    catalog, aws.refusal = bench.target, lambda _: (404, b"")

    def answer(path, authorization, body):
        signatures.add(re.search(r"Credential=(\w+)/\d+/(\S+)/aws4", authorization).groups())
        return Catalog.answer(catalog, path, f"Bearer {catalog.token}", body)

    catalog.answer = answer
    signed = {"clientId": None, "clientSecret": None, "catalogSigningName": "glue", "pathPrefix": "p"}
    instance = bench.start(aws.configs | signed)
    instance.until(lambda: "cannot get the machine's AWS credentials" in instance.error(), "the reason")
    aws.refusal = lambda request: request.path.startswith("/b") and (400, f"not {TOKEN}".encode())
    bench.send(plain(b"row"))
    instance.until(lambda: "not ********" in instance.error(), "the refusal")
    aws.refusal = lambda _: None
    bench.settle()
    assert signatures == {("instance", "us-east-1/glue")} and TOKEN not in instance.log_text()


@pytest.mark.parametrize("kind", ["s3", "custom"])
def test_each_request_has_the_signed_headers_of_its_encryption_and_checksum(bench, aws, kind):
    def md5(content):
        return base64.b64encode(hashlib.md5(content).digest()).decode()

    bench, requests, key = bench(Files), [], base64.b64encode(b"k" * 32).decode()
    aws.refusal = lambda request: requests.append(request) if request.path.startswith("/b") else None
    instance = bench.start(aws.configs | {"sseType": kind} | ({"sseKey": key} if kind == "custom" else {}))
    bench.send(plain(b"row"))
    bench.settle()
    custom = {"algorithm": "AES256", "key": key, "key-md5": md5(b"k" * 32)}
    for request in requests:
        prefixes = ["x-amz-"] * (request.command != "DELETE")
        prefixes += ["x-amz-copy-source-"] * ("x-amz-copy-source" in request.headers)
        expected = {"x-amz-server-side-encryption": "AES256"} if request.command == "PUT" else {}
        if kind == "custom":
            expected = {f"{one}server-side-encryption-customer-{n}": custom[n] for one in prefixes for n in custom}
        expected |= {"content-md5": md5(request.body)} if request.body else {}
        assert {name: value for name, value in request.headers.items() if re.search("encrypt|md5", name)} == expected
        assert set(expected) <= set(re.search(r"SignedHeaders=([^,]*)", request.headers["Authorization"])[1].split(";"))
    assert {request.command for request in requests} == {"GET", "HEAD", "PUT", "DELETE"}
    assert key not in instance.log_text()


def test_a_worker_lends_its_credentials_only_to_the_tenants_that_it_names(configured, aws, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", os.path.dirname(hulse_io()), prepend=os.pathsep)
    write_key(aws.file, "first")
    configs = json.dumps({"tableName": "t", "batchTimeMs": 50} | aws.configs)
    create = ["create", "--name", "c", "-t", "iceberg", "-i", "in", "--subs-position", "Earliest"]
    server = configured(connectorAwsTenants="public")
    assert server.call("PUT", "/admin/v2/tenants/other", {"allowedClusters": ["standalone"]})[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/other/default")[0] == 204
    sinks = Connectors("sinks", server, tmp_path)
    refused = sinks.attempt(*create, "--tenant", "other", "--sink-config", configs)
    assert refused.returncode and "connectorAwsTenants" in refused.stderr
    sinks.run(*create, "--sink-config", configs)
    until(lambda: "first" in aws.keys, seconds=120)
    write_key(aws.file, "renewed")
    with connected(server) as client:
        until(lambda: send(client, "in", ["row"]) or "renewed" in aws.keys, seconds=120)
