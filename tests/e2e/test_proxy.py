"""`hulse proxy` before real brokers, and before scripted ones for what ours never say."""

import http.client
import json
import select
import socket
import ssl
import urllib.request

import pulsar
import pytest

import wire
from certificates import Authority
from hulse import free_port, until
from test_authentication import CLASSES, client, guarded, token
from test_broker import on_etcd
from websocket import Refused, WebSocket
from wire import CONNECT, CONNECTED, ERROR, field

assert guarded and on_etcd  # Fixtures.

LOOKUP, LOOKUP_RESPONSE, AUTH_CHALLENGE, AUTH_RESPONSE = 23, 24, 36, 37
TOPICS = "/admin/v2/persistent/public/default"


class Peer(wire.Connection):
    """Either end of a connection, before the handshake."""

    def __init__(self, connected):
        connected.settimeout(30)
        self.socket, self.buffer = connected, bytearray()


def connect(proxy, more=b""):
    peer = Peer(socket.create_connection(("127.0.0.1", proxy.port)))
    peer.command(CONNECT, field(1, "test") + field(4, 21) + more)
    return peer


def listen():
    """A port of the test's own, and its address."""
    listener = socket.create_server(("127.0.0.1", 0))
    listener.settimeout(30)
    return listener, f"127.0.0.1:{listener.getsockname()[1]}"


def welcome(listener):
    """As a broker."""
    peer = Peer(listener.accept()[0])
    assert peer.read()[0] == CONNECT
    peer.command(CONNECTED, field(1, "scripted") + field(2, 21))
    return peer


def ask(proxy, path, **headers):
    """Status and body; no redirect is followed."""
    connection = http.client.HTTPConnection("127.0.0.1", proxy.web_port, timeout=30)
    connection.request("GET", path, headers={name.replace("_", "-"): value for name, value in headers.items()})
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


def exchange(using, topic, payloads=(b"hello",)):
    consumer, producer = using.subscribe(topic, "s"), using.create_producer(topic)
    for payload in payloads:
        producer.send(payload)
        message = consumer.receive(20_000)
        assert message.data() == payload
        consumer.acknowledge(message)
    using.close()


def asking(server):
    """Settings of a proxy that asks what this server asks."""
    return {key: server.settings[key] for key in ("authenticationEnabled", "authenticationProviders", "tokenSecretKey", "basicAuthConf")} | {
        "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
        "brokerClientAuthenticationParameters": f"token:{token('proxy')}",
    }


def test_messages_requests_and_websockets_pass(server, proxied, tmp_path):
    proxy = proxied(server, webSocketServiceEnabled="true", statusFilePath=tmp_path / "serves")
    assert proxy.call("PUT", f"{TOPICS}/t/partitions", 2)[0] == 204
    exchange(client(proxy), "t", [b"", bytes(range(256)) * 16_000, b"small"])
    assert proxy.get(f"{TOPICS}/t/partitioned-stats")["msgInCounter"] == 3
    assert proxy.metric("pulsar_proxy_binary_bytes_total") > 2 * 256 * 16_000
    until(lambda: proxy.metric("pulsar_proxy_active_connections") == 0)
    assert proxy.call("POST", "/topics/persistent/public/default/t/partitions/0", {"messages": [{"payload": "x", "properties": {"a": "b"}}]})[0] == 200
    assert "X-Pulsar-PROPERTY" in urllib.request.urlopen(f"{proxy.web}{TOPICS}/t-partition-0/examinemessage").headers.keys()
    session = WebSocket(proxy, "/ws/v2/producer/persistent/public/default/t")
    session.send({"payload": "aGk="})
    assert session.receive()["result"] == "ok"
    session.close()
    assert ask(proxy, "/status.html")[0] == 404
    (tmp_path / "serves").touch()
    assert ask(proxy, "/status.html") == (200, "OK")
    server.stop()
    status, reason = ask(proxy, "/admin/v2/tenants")
    assert status == 502 and "cannot reach broker" in reason


@pytest.mark.long
def test_all_brokers_are_reached_and_nothing_else(on_etcd, proxied):
    first = on_etcd.broker()
    proxies = [proxied(metadataStoreUrl=on_etcd.store), proxied(first)]
    second = on_etcd.broker()
    # A broker that is told that it was chosen takes the bundle.
    for name, broker in [("a", first), ("b", second)]:
        assert broker.call("PUT", f"/admin/v2/namespaces/public/{name}", {"bundles": {"numBundles": 1}})[0] == 204
        assert broker.get(f"/lookup/v2/topic/persistent/public/{name}/t?authoritative=true")["brokerUrl"] == broker.url
    bystander, address = listen()
    assert first.call("PUT", "/admin/v2/clusters/other", {"serviceUrl": f"http://{address}"})[0] == 200
    for count, proxy in enumerate(proxies):
        for name in "ba":
            exchange(client(proxy), f"public/{name}/t{count}")
            # Once through each broker.
            for _ in range(2):
                status, stats = ask(proxy, f"/admin/v2/persistent/public/{name}/t{count}/stats")
                assert status == 200 and json.loads(stats)["msgInCounter"] == 1
        for target in (address, second.id):
            kind, error, _ = connect(proxy, field(6, target)).read()
            assert kind == ERROR and b"is not known as a broker" in error[3]
        assert ask(proxy, "/admin/v2/brokers/other")[0] == 307
        assert ask(proxy, f"http://{address}/admin/v2/brokers/ready") == (200, "ok")
    assert select.select([bystander], [], [], 0)[0] == []
    assert ask(proxied(first), f"/admin/v2/brokers/test/{second.id}/ownedNamespaces")[0] == 200

    narrow = proxied(metadataStoreUrl=on_etcd.store, brokerProxyAllowedTargetPorts=first.port)
    assert [connect(narrow, field(6, f"127.0.0.1:{one.port}")).read()[0] for one in (first, second)] == [CONNECTED, ERROR]
    second.stop()
    exchange(client(proxies[0]), "public/b/after")


@pytest.mark.parametrize("path", ["/topics/persistent/{}/n/t", "/api/exchanges/{}%2Fn/e/publish"])
def test_waiting_publishes_leave_memory_to_other_tenants(proxied, path):
    broker, address = listen()
    proxy = proxied(brokerServiceURL=f"pulsar://{address}", brokerWebServiceURL=f"http://{address}")
    sockets = []

    def is_forwarded(tenant):
        """The broker never answers."""
        connection = http.client.HTTPConnection("127.0.0.1", proxy.web_port, timeout=30)
        connection.request("POST", path.format(tenant), bytes(1_000_000))
        sockets.append(connection)
        while broker in select.select([broker, connection.sock], [], [], 30)[0]:
            sockets.append(broker.accept()[0])
            # The proxy also connects for questions of its own.
            if sockets[-1].recv(1) == b"P":
                return True
        assert connection.getresponse().status == 503
        return False

    assert sum(is_forwarded("held") for _ in range(35)) == 30
    assert is_forwarded("quiet")
    for one in sockets:
        one.close()


def test_websockets_leave_connections_to_others(server, proxied):
    proxy = proxied(server, webSocketServiceEnabled="true", maxHttpServerConnections=16)
    path = "/ws/v2/producer/persistent/public/default/t"
    sessions = [WebSocket(proxy, path) for _ in range(14)]
    with pytest.raises(Refused, match="tenant `public` has used up its share"):
        WebSocket(proxy, path)
    assert ask(proxy, "/status.html") == (200, "OK")
    for session in sessions:
        session.close()


def test_redirects_are_followed_by_the_proxy_and_limits_hold(proxied):
    (entrance, address), (other, owner) = listen(), listen()
    urls = {"brokerServiceURL": f"pulsar://{address}", "brokerWebServiceURL": f"http://{address}"}
    proxy = proxied(**urls, maxConcurrentLookupRequests=1, maxConcurrentInboundConnections=1, httpProxyTimeout=50)
    asker = connect(proxy)
    first = welcome(entrance)
    assert asker.read()[0] == CONNECTED
    for request in (7, 8):
        asker.command(LOOKUP, field(1, "t") + field(2, request))
    _, refused, _ = asker.read()
    assert refused[4] == 8 and b"maxConcurrentLookupRequests" in refused[7]
    assert first.read()[:2] == (LOOKUP, {1: b"t", 2: 7})
    first.command(LOOKUP_RESPONSE, field(1, f"pulsar://{owner}") + field(3, 0) + field(4, 7) + field(5, 1))
    second = welcome(other)
    assert second.read()[:2] == (LOOKUP, {1: b"t", 2: 7, 3: 1})
    second.command(LOOKUP_RESPONSE, field(1, f"pulsar://{owner}") + field(3, 1) + field(4, 7))
    assert asker.read()[1] == {1: f"pulsar://{owner}".encode(), 2: f"pulsar+ssl://{owner}".encode(), 3: 1, 4: 7, 8: 1}
    with pytest.raises(ConnectionError):
        connect(proxy).read()
    assert ask(proxy, "/admin/v2/tenants")[0] == 504

    # A broker that does not read holds its client back, in the middle of a frame of a gigabyte.
    before = proxy.rss_mb()
    asker.socket.settimeout(0.2)
    with pytest.raises(TimeoutError):
        for _ in range(256):
            asker.socket.sendall(b"\x40" + bytes(1 << 20))
    assert proxy.rss_mb() < before + 8


def test_brokers_decide_by_the_role_of_the_client(guarded, proxied):
    server = guarded(authorizationEnabled="true", superUserRoles="admin,proxy", proxyRoles="proxy")
    assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/user", ["produce", "consume"])[0] == 204
    for index, proxy in enumerate([proxied(server), proxied(server, **asking(server))]):
        exchange(client(proxy, pulsar.AuthenticationToken(token("user"))), f"t{index}")
        stranger = field(5, "token") + field(3, token("stranger"))
        connected = connect(proxy, stranger)
        assert connected.read()[0] == CONNECTED
        assert wire.create_producer(connected, "persistent://public/default/t")[0] == ERROR
        for wrong in (b"", field(5, "token") + field(3, "nonsense"), stranger + field(7, "admin")):
            assert connect(proxy, wrong).read()[0] == ERROR
        assert ask(proxy, "/admin/v2/tenants", Authorization=f"Bearer {token('admin')}")[0] == 200
        for headers in ({}, {"Authorization": f"Bearer {token('user')}"}):
            assert ask(proxy, "/admin/v2/tenants", X_Original_Principal="admin", **headers)[0] == 401
        assert ask(proxy, "/metrics")[0] == (200, 401)[index]


def test_tokens_that_end_are_renewed_for_the_same_role(server, guarded, proxied):
    peers, unguarded = [], server
    for forwards in ("true", "false"):
        server = guarded(authenticateOriginalAuthData=forwards)
        proxy = proxied(server, **asking(server), forwardAuthorizationCredentials=forwards)
        for role in ("user", "other", None):
            peer = connect(proxy, field(5, "token") + field(3, token("user", 3)) + field(10, field(1, int(role is not None))))
            assert peer.read()[0] == CONNECTED
            peers.append((peer, role))
    before_open = proxied(unguarded, **asking(server), webSocketServiceEnabled="true")
    session = WebSocket(before_open, "/ws/v2/producer/persistent/public/default/t", headers=[f"Authorization: Bearer {token('user', 3)}"])
    # Those who are not asked have the longest time.
    for peer, role in sorted(peers, key=lambda one: one[1] is None):
        renewed = field(2, field(1, "token") + field(2, token(role)))
        if role:
            assert peer.read()[0] == AUTH_CHALLENGE
            peer.command(AUTH_RESPONSE, renewed)
        if role != "user":
            with pytest.raises(ConnectionError):
                peer.read()
            continue
        kind, _ = wire.create_producer(peer, "persistent://public/default/t")
        # The broker may ask only now.
        if kind == AUTH_CHALLENGE:
            peer.command(AUTH_RESPONSE, renewed)
            kind = peer.read()[0]
        assert kind == wire.PRODUCER_SUCCESS
    with pytest.raises(ConnectionError):
        session.receive()


def test_tls_and_certificates_on_both_sides(configured, proxied, tmp_path):
    authority = Authority(tmp_path / "certificates")
    trusted, own, admin, user = authority.certificate("authority"), *map(authority.sign, ("proxy", "admin", "user"))
    both = dict(tlsCertificateFilePath=own[0], tlsKeyFilePath=own[1], tlsTrustCertsFilePath=trusted)
    both |= dict(authenticationEnabled="true", authenticationProviders=f"{CLASSES}Tls")
    inner, inner_web, outer, outer_web = (free_port() for _ in range(4))
    rights = dict(authorizationEnabled="true", superUserRoles="admin,proxy,health", proxyRoles="proxy", anonymousUserRole="health")
    configured(**both, **rights, brokerServicePort="", brokerServicePortTls=inner, webServicePortTls=inner_web)
    proxy = proxied(
        **both, servicePort="", webServicePort="", servicePortTls=outer, webServicePortTls=outer_web,
        tlsEnabledWithBroker="true", brokerClientTrustCertsFilePath=trusted,
        brokerServiceURLTLS=f"pulsar+ssl://localhost:{inner}", brokerWebServiceURLTLS=f"https://localhost:{inner_web}",
        brokerClientAuthenticationPlugin="tls", brokerClientAuthenticationParameters=f"tlsCertFile:{own[0]},tlsKeyFile:{own[1]}",
    )
    using = pulsar.Client(f"pulsar+ssl://127.0.0.1:{outer}", pulsar.AuthenticationTLS(*admin), tls_trust_certs_file_path=trusted)
    exchange(using, "t", [bytes(300_000)])

    def tenants(identity):
        context = ssl.create_default_context(cafile=trusted)
        context.load_cert_chain(*identity)
        request = urllib.request.Request(f"https://localhost:{outer_web}/admin/v2/tenants", headers={"X-Original-Principal": "admin"})
        return json.load(urllib.request.urlopen(request, context=context, timeout=30))

    assert "public" in tenants(admin)
    with pytest.raises(urllib.error.HTTPError, match="401"):
        tenants(user)
    proxy.stop()
    assert [line.split()[1].split(":")[0] for line in proxy.process.stdout] == ["pulsar+ssl", "https", "https"]


def test_super_users_see_the_connections(guarded, proxied):
    server = guarded(authorizationEnabled="true", superUserRoles="admin,proxy", proxyRoles="proxy")
    proxy = proxied(server, **asking(server))
    broker = server.url.removeprefix("pulsar://")
    peer = connect(proxy, field(5, "token") + field(3, token("alice")) + field(6, broker))
    assert peer.read()[0] == CONNECTED

    def page(role, name="connections"):
        return ask(proxy, f"/proxy-stats/{name}", Authorization=f"Bearer {token(role)}")

    ends = {"clientAddress": "%s:%d" % peer.socket.getsockname(), "brokerAddress": broker}
    assert json.loads(page("admin")[1]) == [ends | {"requestRate": 0, "byteRate": 0}]
    assert [ask(proxy, "/proxy-stats/connections")[0], page("alice")[0], page("admin", "topics")[0]] == [401, 401, 412]
    peer.close()
    until(lambda: page("admin") == (200, "[]"), what="the end of the connection")
