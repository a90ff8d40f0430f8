"""Web pages of other sites cannot use a port that only the loopback address protects."""

import contextlib
import http.client
import socket

import pytest
from cluster import Cluster, etcd
from functions_support import Worker
from hulse import HERE, free_port
from test_function_security import Security, bearer

ALLOWED = {"httpAllowedOrigins": "https://app.test,alias.test"}
TENANTS, READER = "/admin/v2/tenants", "/ws/v2/reader/persistent/public/default/t"
UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
UPGRADE |= {"Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ=="}
FOREIGN = [
    {"Origin": "http://other.test"},
    {"Origin": "null"},
    {"Host": "neighbour", "Accept-Language": "en"},
    {"Host": "other.test:8080"},
    {"Host": "other.test", "Origin": "http://other.test"},
]
PROGRAMS = [{}, {"Host": "pulsar"}, {"Host": "localhost:1"}, {"Host": socket.gethostname()}, {"Host": "alias.test"}]
PAGES = [{"Origin": "http://localhost:3000"}, {"Origin": "https://app.test"}]


def ask(port, path, headers, method="GET"):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def check(port, path, upgrade=None, admitted=PROGRAMS + PAGES):
    for headers in FOREIGN:
        status, text = ask(port, path, headers | (upgrade or {}))
        assert status == 403 and "httpAllowedOrigins" in text, (path, headers)
    for headers in admitted:
        assert ask(port, path, headers | (upgrade or {}))[0] == (101 if upgrade else 200), (path, headers)


def test_a_default_server_deletes_nothing_for_a_foreign_page(server):
    topic = "/admin/v2/persistent/public/default/t"
    assert server.call("PUT", topic)[0] == 204
    assert {ask(server.web_port, topic, headers, "DELETE")[0] for headers in FOREIGN} == {403}
    assert server.call("DELETE", topic)[0] == 204


def test_the_ports_of_a_standalone_server_and_a_proxy(configured, proxied):
    mqtt = free_port()
    server = configured(mqttListeners=f"ws://127.0.0.1:{mqtt}", **ALLOWED)
    for path in (TENANTS, "/metrics/", "/console/"):
        check(server.web_port, path)
    check(server.web_port, READER, UPGRADE)
    check(mqtt, "/mqtt", UPGRADE | {"Sec-WebSocket-Protocol": "mqtt"})
    # The server behind the proxy needs no key of its own.
    proxy = proxied(configured(), webSocketServiceEnabled="true", **ALLOWED)
    check(proxy.web_port, TENANTS)
    check(proxy.web_port, "/metrics")
    check(proxy.web_port, READER, UPGRADE)


@pytest.mark.long
def test_the_ports_of_a_cluster(tmp_path):
    cluster = Cluster(tmp_path, etcd(tmp_path / "etcd"), [HERE])
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        [bookie] = cluster.bookies
        check(bookie.web_port, "/api/v1/bookie/state", admitted=[{}])
        with contextlib.ExitStack() as serving:
            serving.callback(cluster.stop_brokers)
            broker = cluster.broker(bindAddress="127.0.0.1", **ALLOWED)
            check(broker.web_port, TENANTS)
            worker = Worker(tmp_path / "worker", broker, cluster.store, pulsarFunctionsCluster="test", **ALLOWED)
            serving.callback(worker.start().stop)
            check(worker.web_port, "/metrics", admitted=PROGRAMS)
        bookie.stop()
        bookie.settings |= ALLOWED | {
            "httpServerEnabled": "false",
            "statsProviderClass": "org.apache.bookkeeper.stats.prometheus.PrometheusMetricsProvider",
            "prometheusStatsHttpAddress": "127.0.0.1",
            "prometheusStatsHttpPort": bookie.web_port,
        }
        assert "is ready" in bookie.start(wait=False).process.stdout.readline().decode()
        check(bookie.web_port, "/metrics")


@pytest.mark.parametrize("kind", ["all allowed", "beyond loopback", "authenticated", "anonymous"])
def test_which_servers_check(configured, tmp_path, kind):
    security = Security(tmp_path)
    settings = {
        "all allowed": {"httpAllowedOrigins": "*"},
        "beyond loopback": {"bindAddress": "0.0.0.0", "authenticationEnabled": "false"},
        "authenticated": security.settings,
        "anonymous": security.settings | {"anonymousUserRole": "guest"},
    }
    server = configured(headers=bearer(security.root), **settings[kind])
    statuses = {ask(server.web_port, TENANTS, headers | server.headers)[0] for headers in FOREIGN}
    assert statuses == {403 if kind == "anonymous" else 200}
