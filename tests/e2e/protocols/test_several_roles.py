"""`MultiRolesTokenAuthorizationProvider`: only a later role of each token has the permission."""

import contextlib
import time

import amqp_support as amqp
import pulsar
import pytest
import rocketmq_support as rocketmq
from geo import ask
from hulse import free_port, until
from kafka_support import SECONDS, consume, kafka, produce
from mqtt_support import AUTH, DISCONNECT, Will, Wire, block, listener, packet, publish_packet, text
from test_authentication import CLASSES, SECRET, client, token
from test_kafka import guarded, plain
from test_kafka_acls import add
from test_open_id import issuer

assert kafka and guarded and issuer  # Fixtures.

PROVIDER = {"authorizationProvider": "org.apache.pulsar.broker.authorization.MultiRolesTokenAuthorizationProvider"}
MEMBER, OUTSIDER = ["ann", "other", "team"], ["ann", "other"]
STATS = "/admin/v2/persistent/public/default/t/stats"
TOKENS = {"authenticationEnabled": "true", "tokenSecretKey": f"data:,{SECRET.decode()}"}
GUARDED = TOKENS | PROVIDER | {"authorizationEnabled": "true", "superUserRoles": "admin,proxy"}


def grant(server, namespace="public/default"):
    ask(server, "POST", f"/admin/v2/namespaces/{namespace}/permissions/team", ["produce", "consume"])


def own_token(role):
    return {
        "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
        "brokerClientAuthenticationParameters": f"token:{role}",
    }


def status(server, jwt, path=STATS):
    before, server.headers = server.headers, {"Authorization": f"Bearer {jwt}"}
    try:
        return server.call("GET", path)[0]
    finally:
        server.headers = before


def may_send(server, jwt):
    with contextlib.closing(client(server, pulsar.AuthenticationToken(jwt))) as app:
        try:
            return bool(app.create_producer("t").send(b"m"))
        except pulsar.AuthorizationError:
            return False


def test_the_default_provider_takes_only_the_first_role(guarded):
    server = guarded()
    grant(server)
    assert [may_send(server, token(roles)) for roles in (MEMBER, MEMBER[::-1])] == [False, True]


def test_every_role_counts_in_every_protocol(guarded):
    port = free_port()
    server = guarded(rocketmqListeners=f"rocketmq://127.0.0.1:{port}", **amqp.listening(), **PROVIDER)
    grant(server)
    assert [may_send(server, token(roles)) for roles in (MEMBER, OUTSIDER)] == [True, False]
    refused = [OUTSIDER, [*MEMBER, "hulse-internal:functions-worker"], ["ann", "x\nadmin"], [*MEMBER, "x" * 16_400]]
    assert [status(server, token(roles)) == 200 for roles in (MEMBER, *refused)] == [True] + [False] * 4
    assert status(server, token(["ann", "admin"]), "/admin/v2/tenants") == 200

    server.create_topic("k", **plain("admin"))
    add(server, "allow team read group g", "deny blocked write topic t")
    produce(server.producer(**plain(MEMBER)), "k", [b"m"])
    with contextlib.closing(server.consumer("g", **plain(MEMBER))) as consumer:
        consumer.subscribe(["k"])
        assert consume(consumer, 1)[0].value() == b"m"
    assert [may_send(server, token([*MEMBER, "blocked", last])) for last in ("x", "admin")] == [False, True]

    for roles, code in (MEMBER, 0), (OUTSIDER, rocketmq.NO_PERMISSION):
        with contextlib.closing(rocketmq.Client(port, token(roles))) as sender:
            assert sender.send("public|default%r", b"m").code == code

    # The broker moves an expired message with the roles that have declared its queue.
    with amqp.connect(server, token(MEMBER)) as connection:
        channel = amqp.confirming(connection)
        channel.queue_declare("dead", durable=True)
        expiring = {"x-message-ttl": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        channel.queue_declare("q", durable=True, arguments=expiring)
        amqp.publish(channel, "q", b"m")
        assert until(lambda: amqp.drain(channel, "dead")) == [b"m"]


@pytest.mark.long
def test_mqtt_sessions_keep_their_roles_between_brokers(start_cluster):
    running, listeners = start_cluster(), [listener(), listener()]
    settings = GUARDED | own_token(token("admin")) | {"authenticationProviders": f"{CLASSES}Token"}
    for _, address in listeners:
        broker = running.broker(wait=False, mqttListeners=address, **settings)
        broker.headers = {"Authorization": f"Bearer {token('admin')}"}
        until(broker.healthy, SECONDS)
    grant(broker)
    # The first broker learns of the grant through a watch.
    until(lambda: status(running.brokers[0], token(MEMBER), "/admin/v2/persistent/public/default") == 200)

    def credentials(roles):
        return b"\x15" + text("token") + b"\x16" + text(token(roles))

    with contextlib.ExitStack() as cleanup:

        def connect(port, name, roles, **options):
            wire = cleanup.enter_context(contextlib.closing(Wire(port)))
            return wire.connect(name, extra=credentials(roles), **options)

        watcher, outsider = connect(listeners[0][0], "w", MEMBER), connect(listeners[0][0], "o", OUTSIDER)
        assert (watcher.subscribe("#", 0), outsider.subscribe("m", 0)) == (0, 0x87)
        outsider.subscribe("#", 0)
        for port, _ in listeners:
            device = connect(port, "d", MEMBER, will=Will("m"))
            device.send(publish_packet("m", b"once", 2))
            assert watcher.delivery().payload == b"once"
            device.read()
            device.send(packet(0xF0, b"\x19" + block(credentials(["ann", "team", "other"]))))
            assert device.expect(AUTH)[0] == 0
            device.send(packet(0xF0, b"\x19" + block(credentials(OUTSIDER))))
            assert (device.expect(DISCONNECT)[0], watcher.delivery().payload) == (0x87, b"gone")
        assert list(outsider.deliveries_so_far()) == []


def test_the_groups_of_an_open_id_token_pass_the_proxy_until_it_is_renewed_without_them(issuer, configured, proxied):
    open_id = {
        "authenticationProviders": "org.apache.pulsar.broker.authentication.oidc.AuthenticationProviderOpenID",
        "openIDAllowedTokenIssuers": issuer.url,
        "openIDAllowedAudiences": "hulse",
        "openIDRequireIssuersUseHttps": "false",
    }
    behind = {"tokenAuthClaim": "groups", "proxyRoles": "proxy", "authenticateOriginalAuthData": "true"}
    server = configured(headers={"Authorization": f"Bearer {issuer.token(sub='admin')}"}, **GUARDED | open_id | behind)
    own = own_token(issuer.token(sub="proxy"))
    proxy = proxied(server, forwardAuthorizationCredentials="true", **TOKENS | open_id | own)
    grant(server)
    for target in server, proxy:
        for groups, is_allowed in (MEMBER, True), ("team", True), (OUTSIDER, False):
            jwt = issuer.token(groups=groups)
            assert (may_send(target, jwt), status(target, jwt) == 200) == (is_allowed, is_allowed)

    groups = list(MEMBER)
    renewing = pulsar.AuthenticationToken(lambda: issuer.token(groups=groups, exp=int(time.time()) + 5))
    with contextlib.closing(client(proxy, renewing)) as app:
        _consumer = app.subscribe("t", "s")
        assert server.get(STATS)["subscriptions"]["s"]["consumers"][0]["appId"] == "app"
        groups.remove("team")
        until(lambda: not server.get(STATS)["subscriptions"]["s"]["consumers"])
        with pytest.raises(pulsar.AuthorizationError):
            app.subscribe("t", "other")
