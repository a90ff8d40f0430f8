"""Who may do what, with the official client and the admin REST of a real server."""

import time

import urllib.request

import pulsar
import pytest

from hulse import until
from test_authentication import client, guarded, token
from websocket import Refused, WebSocket

assert guarded  # A fixture.


def test_grants_decide_until_they_are_taken_back(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    topic = "persistent://public/default/t"
    permissions = "/admin/v2/namespaces/public/default/permissions"
    writing = client(server, pulsar.AuthenticationToken(token("writer")))
    with pytest.raises(pulsar.PulsarException):
        writing.create_producer(topic)
    assert server.call("POST", f"{permissions}/writer", ["produce"])[0] == 204
    producer = writing.create_producer(topic, send_timeout_millis=3000)
    producer.send(b"for those who may")
    with pytest.raises(pulsar.PulsarException):
        writing.subscribe(topic, "s")
    reading = client(server, pulsar.AuthenticationToken(token("admin")))
    consumer = reading.subscribe(topic, "s", initial_position=pulsar.InitialPosition.Earliest)
    assert consumer.receive(timeout_millis=20_000).data() == b"for those who may"

    assert server.call("DELETE", f"{permissions}/writer")[0] == 204
    begin = time.monotonic()
    until(lambda: not server.get("/admin/v2/persistent/public/default/t/stats")["publishers"])
    assert time.monotonic() - begin < 5
    with pytest.raises(pulsar.PulsarException):
        producer.send(b"too late")
    assert consumer.is_connected()
    writing.close()
    reading.close()

    server.headers = {"Authorization": f"Bearer {token('writer')}"}
    status, answer = server.call("GET", "/admin/v2/tenants")
    assert status == 401 and "LIST_TENANTS" in str(answer)


def test_only_a_superuser_may_announce_entries_to_a_shadow(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    source, shadow = "persistent://public/default/source", "persistent://public/default/shadow"
    topics = "/admin/v2/persistent/public/default"
    assert server.call("PUT", f"{topics}/source")[0] == 204
    assert server.call("PUT", f"{topics}/shadow", {"PULSAR.SHADOW_SOURCE": source})[0] == 204
    assert server.call("POST", f"{topics}/shadow/permissions/guest", ["produce", "consume"])[0] == 204
    guest = client(server, pulsar.AuthenticationToken(token("guest")))
    with pytest.raises(pulsar.AuthorizationError):
        guest.create_producer(shadow, producer_name=f"pulsar.repl-{source}-->{shadow}")
    assert server.call("POST", f"{topics}/source/permissions/guest", ["consume"])[0] == 204
    # A reader could announce a future position, and would keep its access after losing the permission.
    with pytest.raises(pulsar.AuthorizationError):
        guest.create_producer(shadow, producer_name=f"pulsar.repl-{source}-->{shadow}")
    guest.close()
    broker = client(server, pulsar.AuthenticationToken(token("admin")))
    broker.create_producer(shadow, producer_name=f"pulsar.repl-{source}-->{shadow}")
    broker.close()


def test_websockets_get_no_more_than_their_own_rights_and_no_longer(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    topic, grant = "persistent/public/default/t", "/admin/v2/namespaces/public/default/permissions/guest"

    def session(path, role="guest", seconds=None):
        return WebSocket(server, f"/ws/{path}", headers=[f"Authorization: Bearer {token(role, seconds)}"])

    # As browsers bring it, and nowhere else.
    for prefix in ("", "Bearer%20"):
        WebSocket(server, f"/ws/v2/producer/{topic}?token={prefix}{token('admin')}").socket.close()
    with pytest.raises(OSError, match="401"):
        urllib.request.urlopen(f"{server.web}/admin/v2/tenants?token={token('admin')}")
    assert token("admin") not in server.log_text()

    def farewell(socket):
        with pytest.raises(ConnectionError) as closed:
            socket.receive()
        return closed.value.args

    assert server.call("POST", grant, ["consume"])[0] == 204
    for dead_letters in ["", "&deadLetterTopic=others", "&deadLetterTopic=__change_events"]:
        for path in [f"v2/consumer/{topic}/s?", "v3/consumer/s?topics=t&"]:
            with pytest.raises(Refused, match="403"):
                session(f"{path}maxRedeliverCount=1{dead_letters}")

    assert server.call("POST", grant, ["produce", "consume"])[0] == 204
    paths = [f"v2/producer/{topic}", f"v2/reader/{topic}", f"v2/consumer/{topic}/s?maxRedeliverCount=1", "v3/consumer/u?topics=t"]
    guests, lasting, ending = [session(path) for path in paths], session(paths[0], "admin"), session(paths[0], "admin", 4)
    assert server.call("DELETE", grant)[0] == 204
    assert [farewell(guest) for guest in guests] == [(1008, "Not authorized")] * 4
    assert farewell(ending) == (1008, "Credentials have expired")
    lasting.send({"payload": "eA=="})
    assert lasting.receive()["result"] == "ok"

    # A reader names its subscription as the namespace requires.
    assert server.call("POST", grant, ["consume"])[0] == 204
    assert server.call("POST", "/admin/v2/namespaces/public/default/subscriptionAuthMode", "Prefix")[0] == 204
    session(paths[1]).close()


def test_subscriptions_that_are_kept_for_others_are_not_reached_in_bulk(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    namespace = "/admin/v2/namespaces/public/default"
    topic = "/admin/v2/persistent/public/default/t"
    assert server.call("PUT", f"{topic}/partitions", 2)[0] == 204
    writing = client(server, pulsar.AuthenticationToken(token("admin")))
    writing.subscribe("t-partition-1", "kept").close()
    writing.create_producer("t-partition-1").send(b"x")
    writing.close()
    for path, body in [("owner", ["consume"]), ("other", ["consume"]), ("subscription/kept", ["owner"])]:
        assert server.call("POST", f"{namespace}/permissions/{path}", body)[0] == 204
    in_bulk = [f"{namespace}/clearBacklog", f"{namespace}/clearBacklog/kept", f"{namespace}/unsubscribe/kept"]
    server.headers = {"Authorization": f"Bearer {token('other')}"}
    assert [server.call("POST", path)[0] for path in [*in_bulk, f"{topic}/all_subscription/expireMessages/0"]] == [401] * 4
    assert server.get(f"{topic}-partition-1/stats")["subscriptions"]["kept"]["msgBacklog"] == 1
    server.headers = {"Authorization": f"Bearer {token('owner')}"}
    assert [server.call("POST", path)[0] for path in in_bulk] == [204] * 3


def test_grants_go_with_their_topic(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    topics = "/admin/v2/persistent/public/default"
    for path, body in [("t", None), ("t2", None), ("p/partitions", 2)]:
        assert server.call("PUT", f"{topics}/{path}", body)[0] == 204
    for topic in ["t", "t2", "p", "p-partition-1"]:
        assert server.call("POST", f"{topics}/{topic}/permissions/reader", ["consume"])[0] == 204
    for path in ["t", "p/partitions"]:
        assert server.call("DELETE", f"{topics}/{path}")[0] == 204
    grants = server.get("/admin/v2/namespaces/public/default")["auth_policies"]["destination_auth"]
    assert grants == {"persistent://public/default/t2": {"reader": ["consume"]}}


def test_a_proxy_asks_for_roles_of_any_alphabet(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin,proxy,jürgen", proxyRoles="proxy")
    for role, original, status in [("proxy", "jürgen", 200), ("proxy", "jörg", 401), ("admin", "jörg", 401)]:
        server.headers = {"Authorization": f"Bearer {token(role)}", "X-Original-Principal": original.encode()}
        assert server.call("GET", "/admin/v2/tenants")[0] == status, (role, original)


def test_a_v1_namespace_must_be_created_where_tenants_are_kept_apart(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")
    topic = "/admin/persistent/public/standalone/n/t"
    assert server.call("PUT", topic)[0] == 404
    assert server.call("PUT", "/admin/namespaces/public/standalone/n")[0] == 204
    assert server.call("PUT", topic)[0] == 204
