"""Nothing is open that the operator has not opened. `test_neighbours` tries the ports from another machine."""

import base64
import json
import subprocess

import cluster
import pytest
from bookies import Bookie
from hulse import BINARY, Server, free_port, until
from nodes import refusal
from test_authentication import CLASSES, SECRET, token

TENANTS, USERS = "/admin/v2/tenants", "/admin/v2/users"


def secured(folder):
    (folder / "secret.key").write_bytes(SECRET)
    return {
        "authenticationEnabled": "true",
        "authenticationProviders": f"{CLASSES}Token",
        "tokenSecretKey": f"file://{folder}/secret.key",
        "authorizationEnabled": "true",
        "superUserRoles": "admin",
    }


def bearer(secret):
    return {"Authorization": f"Bearer {secret}"}


def basic(name, password):
    return {"Authorization": "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()}


def status(server, headers, path, method="GET"):
    own, server.headers = server.headers, headers
    try:
        return server.call(method, path)[0]
    finally:
        server.headers = own


def sets(**settings):
    return [f"--set={key}={value}" for key, value in settings.items()]


@pytest.mark.parametrize(
    ("process", "more", "key"),
    [
        ("standalone", {"bindAddress": "0.0.0.0"}, "bindAddress"),
        ("standalone", {"mqttListeners": "mqtt://0.0.0.0:0"}, "mqttListeners"),
        ("standalone", {"listeners": "PLAINTEXT://:0"}, "listeners"),
        ("node", {}, "bindAddress"),
        ("broker", {"clusterName": "c"}, "bindAddress"),
        ("proxy", {}, "bindAddress"),
        ("functions-worker", {}, "bindAddress"),
    ],
)
def test_no_server_listens_beyond_loopback_by_accident(tmp_path, monkeypatch, process, more, key):
    monkeypatch.chdir(tmp_path)
    store = {} if process == "standalone" else {"metadataStoreUrl": f"etcd:http://127.0.0.1:{free_port()}"}
    settings = sets(**store, **more)
    said = refusal([BINARY, process, *settings])
    assert f"{key} lets other machines" in said
    assert "securityDirectory=" in said and "authenticationEnabled=false" in said
    assert not list(tmp_path.iterdir())
    if process != "functions-worker":
        check = [BINARY, "config", "check", process, *settings]
        assert f"{key} lets other machines" in refusal(check)
        subprocess.run([*check, "--set=authenticationEnabled=false"], check=True, capture_output=True)


def test_the_metrics_are_for_those_who_may_monitor(configured, tmp_path):
    callers = [{}, *(bearer(token(role)) for role in ("app", "prometheus", "admin"))]
    for more, expected in [
        ({}, [401, 401, 200, 200]),
        ({"anonymousUserRole": "guest"}, [401, 401, 200, 200]),
        ({"authenticateMetricsEndpoint": "false"}, [200] * 4),
    ]:
        server = configured(headers=callers[-1], readOnlyRoles="prometheus", **secured(tmp_path), **more)
        assert [status(server, headers, "/metrics/") for headers in callers] == expected, more
        assert status(server, {}, "/status.html") == 200


def test_a_running_bookie_closes_when_a_broker_gets_authentication(tmp_path):
    def http_token(*options):
        command = [BINARY, "shell", f"--set=metadataServiceUri={running.uri}", "httptoken", *options]
        return bearer(subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip())

    running = cluster.Cluster(tmp_path, cluster.etcd(tmp_path / "store"), [cluster.HERE])
    try:
        (bookie,), paths = running.bookies, ["/heartbeat", "/metrics", "/api/v1/bookie/list_bookies"]
        assert [status(bookie, {}, path) for path in paths] == [200] * 3
        stranger = bookie.connect()
        unauthorized = 102
        assert stranger.read(1 << 30, 0) != unauthorized

        broker = running.broker(wait=False, **secured(tmp_path))
        broker.headers = bearer(token("admin"))
        broker.announce("connection lost")
        until(broker.healthy, 120)
        until(lambda: status(bookie, {}, "/metrics") == 401)
        scraper, operator = http_token("--metrics"), http_token()
        for headers, expected in [({}, [200, 401, 401]), (scraper, [200, 200, 401]), (operator, [200] * 3)]:
            assert [status(bookie, headers, path) for path in paths] == expected
        assert status(bookie, operator, "/api/v1/ledger/delete?ledger_id=0", "DELETE") == 403
        assert bookie.connect().read(1 << 30, 0) == unauthorized
        assert stranger.socket.recv(1) == b"", "the connection from the open time is closed"

        # The broker has the token.
        assert not broker.get("/admin/v2/bookie-figures")["bookies"][bookie.id].get("error")
        assert broker.call("PUT", f"/admin/v2/bookie-states/{bookie.id}", {"readOnly": False})[0] == 204
        assert broker.call("PUT", "/admin/v2/traces/sampling", broker.get("/admin/v2/traces/sampling")) == (
            200,
            '{"unanswered":[]}',
        )

        for number, (more, expected) in enumerate(
            [
                ({"authenticateMetricsEndpoint": "false"}, [200, 200, 401]),
                ({"bookieAuthenticationEnabled": "false"}, [200] * 3),
            ]
        ):
            running.bookies.append(Bookie(tmp_path / f"other{number}", running.uri, **more).start())
            assert [status(running.bookies[-1], {}, path) for path in paths] == expected
    finally:
        running.kill()


def test_a_password_from_the_open_time_waits_for_a_superuser(tmp_path):
    server = Server(tmp_path / "data")
    with server.running():
        for name in ("admin", "app"):
            assert server.call("PUT", f"{USERS}/{name}", {"password": "of the open time"})[0] == 204
        assert server.call("POST", f"{USERS}/app/passwords", {"password": "of a stranger"})[0] == 204
        assert server.call("POST", f"{USERS}/admin/passwords/1/confirm")[0] == 412

    server.settings, server.headers = secured(tmp_path), bearer(token("admin"))

    def admits(name, password):
        return status(server, basic(name, password), "/admin/v2/whoami") == 200

    with server.running():
        assert not admits("admin", "of the open time") and not admits("app", "of the open time")
        assert "confirm-password" in server.log_text()
        assert [password["unconfirmed"] for password in server.get(f"{USERS}/app")["passwords"]] == [True, True]
        assert status(server, bearer(token("app")), f"{USERS}/app/passwords/1/confirm", "POST") == 401
        admin = [BINARY, "admin", "--admin-url", server.web, "--auth-plugin=token", f"--auth-params={token('admin')}"]
        subprocess.run([*admin, "users", "confirm-password", "app", "1"], check=True)
        until(lambda: admits("app", "of the open time"))
        assert not admits("app", "of a stranger") and not admits("admin", "of the open time")
    assert server.unannounced() == []


def test_no_tenant_gets_rights_through_a_name_that_hides_it(configured, tmp_path):
    server = configured(headers=bearer(token("admin")), **secured(tmp_path))
    red = bearer(token("red-boss"))

    def tenant(method, name, *admins):
        return server.call(method, f"{TENANTS}/{name}", {"adminRoles": admins, "allowedClusters": ["standalone"]})

    assert tenant("PUT", "red", "red-boss")[0] == tenant("PUT", "red-eu")[0] == tenant("PUT", "blue")[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/blue/n")[0] == 204
    assert server.call("PUT", "/admin/v2/persistent/blue/n/t")[0] == 204
    assert [status(server, red, f"{USERS}/{name}?tenant=red", "PUT") for name in ("red-us", "red-eu")] == [200, 401]
    assert server.call("PUT", f"{USERS}/billing?tenant=red")[0] == 200

    code, text = tenant("PUT", "red-us")
    assert code == 409 and "the tenant red has the user `red-us`" in text
    for method, name in [("PUT", "red-us"), ("PUT", "emea"), ("POST", "blue")]:
        code, text = tenant(method, name, "red-us")
        assert code == 400 and "a user of the tenant red" in json.loads(text)["reason"]
    assert tenant("POST", "red", "red-boss", "red-us")[0] == 204

    on_topic = {"topic": "blue/n/t", "actions": ["consume"]}
    for role, expected in (("billing", 400), ("red-us", 204), ("of-a-token", 204)):
        grants = [
            ("POST", f"namespaces/blue/n/permissions/{role}", ["consume"]),
            ("POST", "namespaces/blue/n/permissions/subscription/s", [role]),
            ("POST", f"persistent/blue/n/t/permissions/{role}", ["consume"]),
            ("POST", "namespaces/grantPermissionsOnTopics", [on_topic | {"role": role}]),
            ("PUT", f"rights/blue/n?role={role}&topic=t", None),
        ]
        assert [server.call(method, f"/admin/v2/{path}", body)[0] for method, path, body in grants] == [expected] * 5


def test_the_strict_check_asks_etcd(tmp_path):
    def warnings(**more):
        settings = sets(metadataStoreUrl=etcd.store, **secured(tmp_path), **more)
        command = [BINARY, "config", "check", "node", "--strict", *settings]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        found = [line for line in done.stderr.splitlines() if line.startswith("warning: ")]
        assert done.returncode == bool(found), done.stderr
        return [word for word in ("gain all rights", "without credentials", "known defects") if word in str(found)]

    etcd, login = cluster.etcd(tmp_path / "store", "--bcrypt-cost=4"), tmp_path / "etcd.yaml"
    try:
        login.write_text("user: root\npassword: of-root\n")
        outdated = ["known defects"] * cluster.etcd_is_outdated()
        until(lambda: warnings(metadataStoreConfigPath=login) == ["without credentials", *outdated])
        assert warnings() == ["gain all rights", *outdated]
        for words in (["user", "add", "root:of-root"], ["auth", "enable"]):
            endpoint = f"--endpoints=127.0.0.1:{etcd.port}"
            subprocess.run(["etcdctl", endpoint, "--command-timeout=120s", *words], check=True, capture_output=True)
        until(lambda: warnings(metadataStoreConfigPath=login) == outdated)
    finally:
        etcd.stop()
    assert warnings(metadataStoreConfigPath=login) == []
