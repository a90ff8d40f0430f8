"""Functions on servers with authentication, authorization and TLS, and on servers that must not accept code."""

import contextlib
import http.client
import pathlib
import subprocess
import urllib.request

import pulsar
import pytest
from certificates import Authority
from cluster import etcd
from functions_support import PYTHON, UP, Functions, Worker
from hulse import BINARY, Server, free_port, until
from pulsar_support import quiet_client
from runtimes_support import Function

PATH = "/admin/v3/functions/public/default"
TOKENS = "org.apache.pulsar.broker.authentication.AuthenticationProviderToken"


class Security:
    """The settings of a server with tokens, on which `root` is a superuser."""

    def __init__(self, folder):
        self.key = folder / "secret.key"
        subprocess.run([BINARY, "tokens", "create-secret-key", "--output", self.key], check=True, capture_output=True)
        self.settings = {"authenticationEnabled": "true", "authorizationEnabled": "true", "superUserRoles": "root"}
        self.settings |= {"authenticationProviders": TOKENS, "tokenSecretKey": f"file://{self.key}"}
        self.root = self.token("root")

    def token(self, role):
        command = [BINARY, "tokens", "create", "--secret-key", f"file://{self.key}", "--subject", role]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture
def security(tmp_path):
    return Security(tmp_path)


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


def test_a_function_over_tls_has_a_token_for_its_own_topics_only(configured, security, tmp_path):
    authority = Authority(tmp_path / "certificates")
    certificate, key = authority.sign("broker")
    tls = {"brokerServicePortTls": free_port(), "webServicePortTls": free_port(), "brokerClientTlsEnabled": "true"}
    tls |= {"tlsCertificateFilePath": certificate, "tlsKeyFilePath": key}
    tls |= {"brokerClientTrustCertsFilePath": authority.certificate(authority.name)}
    server = configured(headers=bearer(security.root), **security.settings, **tls, **PYTHON)
    functions = Functions(server, tmp_path, security.root)
    functions.run(*functions.up())
    assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"

    [file] = pathlib.Path(server.folder).rglob("token")
    quiet = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    client = pulsar.Client(server.url, authentication=pulsar.AuthenticationToken(file.read_text()), logger=quiet)
    try:
        client.create_producer("out").close()
        for attempt in (
            lambda: client.create_producer("in"),
            lambda: client.create_producer("other"),
            lambda: client.subscribe("in", "other"),
            lambda: client.subscribe("out", "public/default/up"),
            lambda: client.subscribe("public/functions/metadata", "public/default/up"),
        ):
            with pytest.raises(pulsar.AuthorizationError):
                attempt()
    finally:
        client.close()
    assert "not authorized" in Functions(server, tmp_path, file.read_text()).refused("get", "--name", "up")
    assert file.read_text() not in server.log_text()


def test_a_worker_of_its_own_checks_rights_and_issues_tokens(start_cluster, security, tmp_path):
    cluster = start_cluster()
    with contextlib.ExitStack() as stack:
        own = {"brokerClientAuthenticationPlugin": "token", "brokerClientAuthenticationParameters": security.root}
        broker = cluster.broker(wait=False, enablePackagesManagement="true", **security.settings, **own)
        worker = Worker(tmp_path / "worker", broker, cluster.store, pulsarFunctionsCluster="test", **security.settings)
        broker.headers = worker.headers = bearer(security.root)
        until(broker.healthy, what="the broker")
        stack.callback(worker.start().stop)
        assert broker.call("PUT", "/admin/v2/namespaces/public/default")[0] in (204, 409)

        def grant(*actions):
            assert broker.call("POST", "/admin/v2/namespaces/public/default/permissions/dev", actions)[0] == 204

        dev = Functions(worker, tmp_path, security.token("dev"))
        assert "401" in Functions(worker, tmp_path).refused("list")
        assert "not authorized" in dev.refused("list")
        grant("functions")
        assert "CONSUME" in dev.refused(*dev.up())
        grant("functions", "consume", "produce")
        dev.run(*dev.up())
        assert dev.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"


def test_an_upload_is_refused_before_it_is_read(configured, security, tmp_path):
    server = configured(headers=bearer(security.root), **security.settings, **PYTHON)
    for credentials in ({}, bearer(security.token("stranger"))):
        connection = http.client.HTTPConnection("127.0.0.1", server.web_port, timeout=120)
        form = {"Content-Type": "multipart/form-data; boundary=b", "Content-Length": str(200 << 20)}
        connection.request("POST", PATH + "/up", headers=form | credentials)
        assert connection.getresponse().status == 401
        connection.close()
    (large := tmp_path / "large/up.py").parent.mkdir()
    large.write_text(UP + "# padding\n" * 500_000)
    stranger = Functions(server, tmp_path, security.token("stranger"))
    assert "not authorized" in stranger.refused(*stranger.up(py=large))
    functions = Functions(server, tmp_path, security.root)
    functions.run(*functions.up(py=large))

    def audited():
        return [line for line in server.log_text().splitlines() if f'{PATH}/up"' in line and '"root"' in line]

    assert len(until(audited)) == 1


def test_the_anonymous_role_does_not_guard_a_server(configured, security):
    settings = security.settings | {"bindAddress": "0.0.0.0"}
    assert configured(headers=bearer(security.root), **settings).call("GET", PATH)[0] == 200
    assert configured(headers=bearer(security.root), anonymousUserRole="guest", **settings).call("GET", PATH)[0] == 409


def test_a_proxy_does_not_open_a_worker_that_nobody_asked_for(configured, proxied):
    proxy = proxied(configured())
    assert proxy.call("GET", "/admin/v2/tenants")[0] == 200
    assert [proxy.call("GET", path)[0] for path in (PATH, "/admin/v2/namespaces/public/functions")] == [403, 403]
    assert proxied(configured(functionsWorkerEnabled="true")).call("GET", PATH) == (200, "[]")


def test_a_foreign_page_cannot_name_the_workers_topics_in_a_query(server):
    server.headers["Origin"] = "http://example.com"
    query = "maxRedeliverCount=1&deadLetterTopic=public%2Ffunctions%2Fmetadata"
    assert server.call("GET", f"/ws/v2/consumer/persistent/public/default/t/s?{query}")[0] == 403


def test_a_function_cannot_connect_to_the_metadata_store(configured, tmp_path):
    code = """from socket import *
def process(value):
    try:
        eval(value)
    except PermissionError:
        return "denied"
    return "connected"
"""
    with contextlib.ExitStack() as stack:
        server, store = configured("-nfw", enablePackagesManagement="true"), etcd(tmp_path / "etcd")
        stack.callback(store.stop)
        worker, client = Worker(tmp_path / "worker", server, store.store), quiet_client(server)
        stack.callback(client.close)
        stack.callback(worker.start().stop)
        function = Function(server, client, "f", "f.py", code, worker=worker, className="f")
        if "closed ports (they need" in (isolation := function.running()["isolation"]):
            pytest.skip(isolation)
        address = ("127.0.0.1", int(store.store.rsplit(":", 1)[1]))
        assert function.ask(f"socket().connect(('127.0.0.1', {server.port}))") == "connected"
        for attempt in (
            f"socket().connect({address})",
            f"socket(AF_INET, SOCK_STREAM, 262).connect({address})",
            f"socket().sendto(b'x', MSG_FASTOPEN, {address})",
        ):
            assert function.ask(attempt) == "denied", attempt


def test_slow_downloads_do_not_fill_the_memory(configured, tmp_path):
    # It is larger than the buffers of a connection.
    (tmp_path / "large").write_bytes(bytes(30 << 20))
    server = configured(functionsDirectory=tmp_path)
    path = f"/admin/v3/functions/download?path=file://{tmp_path}/large"
    with contextlib.ExitStack() as stack:
        unread = [stack.enter_context(urllib.request.urlopen(server.web + path)) for _ in range(4)]
        assert server.call("GET", path)[0] == 503
        assert len(unread[0].read()) == 30 << 20
        assert server.call("GET", path)[0] == 200


def test_a_server_with_only_tls_ports_names_the_keys_that_its_worker_needs(tmp_path):
    authority, port = Authority(tmp_path / "certificates"), free_port()
    certificate, key = authority.sign("broker")
    tls = {"brokerServicePort": "", "webServicePort": "", "kafkaListeners": ""}
    tls |= {"brokerServicePortTls": free_port(), "webServicePortTls": port}
    server = Server(tmp_path / "data", settings=tls | {"tlsCertificateFilePath": certificate, "tlsKeyFilePath": key})
    server.web = f"https://localhost:{port}"
    functions = Functions(server, tmp_path)
    functions.command += ["--tls-trust-cert-path", authority.certificate(authority.name)]
    try:
        server.start(wait=False)
        until(lambda: functions.attempt("list").returncode == 0, what="the server")
        assert "brokerClientTrustCertsFilePath" in functions.refused(*functions.up())
    finally:
        server.stop()
