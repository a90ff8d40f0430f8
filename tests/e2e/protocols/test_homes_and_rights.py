"""Home namespaces, rights by name or prefix, and read-only roles. Faults are in `scripted/homes.rs`."""

import contextlib
import json
import pathlib
import re
import time

import amqp_support as amqp
import pika
import protocol_load
import pulsar
import pytest
import rocketmq_support as rocketmq
import wire
from certificates import Authority
from confluent_kafka.admin import NewTopic, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from geo import ask
from hulse import free_port, until
from kafka_groups_wire import commit_from_outside
from kafka_records_wire import batch
from kafka_support import SECONDS, consume, error_code, kafka, produce, result
from logins import Login
from mqtt_support import PUBACK, Will, Wire, listener, publish_packet
from reference import APP, OWNER, running_reference
from test_admin_cli import admin
from test_authentication import CLASSES, client, token
from test_kafka import guarded, plain
from test_kafka_acls import GROUP, TOPIC, acl, add, matching
from test_kafka_groups import committed
from test_kafka_isolation import Flexible
from test_several_roles import PROVIDER, may_send

assert kafka and guarded  # Fixtures.

WATCH_TOPIC_LIST = 64
TEAMS = "red", "blue"
ROUTES = pathlib.Path(__file__).parents[3] / "docs/security/rights.md"


def run(server, line, role="admin"):
    plugin = "org.apache.pulsar.client.impl.auth.AuthenticationToken"
    return admin(server, "--auth-plugin", plugin, "--auth-params", f"token:{token(role)}", *line.split())


def must(server, line, role="admin"):
    code, output, error = run(server, line, role)
    assert code == 0, error
    return output


def grant(server, *rights):
    for right in rights:
        must(server, f"rights grant public/default --role {right}")


def status(server, role, method, path, *body):
    before, server.headers = server.headers, {"Authorization": f"Bearer {token(role)}"}
    try:
        return server.call(method, path, *body)[0]
    finally:
        server.headers = before


def with_teams(server):
    """The role of each team's application has the name of its tenant."""
    for team in TEAMS:
        must(server, f"tenants create {team} -r {team}-boss")
        ask(server, "PUT", f"/admin/v2/namespaces/{team}/n")
        must(server, f"roles set-home {team} --namespace {team}/n")
        must(server, f"rights grant {team}/n --role {team}", f"{team}-boss")
    return server


def stored(server, topic):
    return server.get(f"/admin/v2/persistent/{topic}/stats")["msgInCounter"]


@pytest.fixture
def closing():
    with contextlib.ExitStack() as stack:
        yield lambda thing: stack.enter_context(contextlib.closing(thing))


def test_two_teams_with_scram_use_the_same_topic_group_and_transactional_id(guarded, closing):
    server = with_teams(guarded())
    root, info = server.admin(**plain("admin")), ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
    clients = {}
    for team in TEAMS:
        result(root.alter_user_scram_credentials([UserScramCredentialUpsertion(team, info, b"pencil")]))
        login = plain("") | {"sasl_mechanism": "SCRAM-SHA-256", "sasl_username": team, "sasl_password": "pencil"}
        server.create_topic("orders", **login)
        consumer = closing(server.consumer("billing", **login))
        consumer.subscribe(["orders"])
        producer = server.producer(transactional_id="checkout", **login)
        producer.init_transactions(SECONDS)
        producer.begin_transaction()
        produce(producer, "orders", [team.encode()])
        clients[team] = producer, consumer
    for team, (producer, consumer) in clients.items():
        producer.commit_transaction(SECONDS)
        assert consume(consumer, 1)[0].value() == team.encode()
        assert list(producer.list_topics(timeout=SECONDS).topics) == ["orders"]


def test_a_home_holds_with_a_certificate_and_with_oauth(guarded, tmp_path):
    authority = Authority(tmp_path / "certificates")
    (certificate, key), trusted = authority.sign("server"), str(authority.certificate("authority"))
    files = {"tlsCertificateFilePath": certificate, "tlsKeyFilePath": key, "tlsTrustCertsFilePath": trusted}
    server = with_teams(guarded(protocol="SSL", **files))
    certificate, key = map(str, authority.sign("red"))
    logins = {
        "red": {"security_protocol": "SSL", "ssl_certificate_location": certificate, "ssl_key_location": key},
        "blue": {"security_protocol": "SASL_SSL", "sasl_mechanism": "OAUTHBEARER"},
    }
    logins["blue"]["oauth_cb"] = lambda _: (token("blue"), time.time() + 3600)
    for team, login in logins.items():
        produce(server.producer(ssl_ca_location=trusted, **login), "orders", [b"m"])
        assert stored(server, f"{team}/n/orders-partition-0") == 1


def test_pulsars_short_names_and_patterns_resolve_at_home(guarded, closing):
    server = with_teams(guarded())
    for team, other in TEAMS, TEAMS[::-1]:
        app = closing(client(server, pulsar.AuthenticationToken(token(team))))
        producer = app.create_producer("orders")
        consumer = app.subscribe(re.compile("persistent://public/default/ord.*"), "s")
        producer.send(team.encode())
        assert consumer.receive(SECONDS * 1000).data() == team.encode()
        app.create_producer(f"persistent://{team}/n/orders").send(b"m")
        assert stored(server, f"{team}/n/orders") == 2
        with pytest.raises(pulsar.AuthorizationError):
            app.create_producer(f"persistent://{other}/n/orders")

    # Java's client has the broker watch its pattern.
    watcher = closing(wire.Connection(server.port, token=token("red")))
    watch = [(1, 1), (2, 1), (3, "public/default"), (4, "persistent://public/default/ord.*")]
    watcher.command(WATCH_TOPIC_LIST, b"".join(wire.field(*one) for one in watch))
    assert watcher.read()[1][3] == b"persistent://public/default/orders"
    must(server, "topics create red/n/ordinals")
    assert watcher.read()[1][2] == b"persistent://public/default/ordinals"


def test_the_home_of_a_client_holds_behind_a_proxy_and_moves_no_path_of_http(guarded, proxied, closing):
    server = with_teams(guarded(proxyRoles="proxy"))
    for namespace in "red/n", "blue/n":
        must(server, f"rights grant {namespace} --role proxy")
    must(server, "roles set-home proxy -n blue/n")
    keys = {key: server.settings[key] for key in ("authenticationEnabled", "tokenSecretKey")}
    keys |= {"brokerClientAuthenticationPlugin": "token", "authenticationProviders": f"{CLASSES}Token"}
    proxy = proxied(server, brokerClientAuthenticationParameters=f"token:{token('proxy')}", **keys)
    closing(client(proxy, pulsar.AuthenticationToken(token("red")))).create_producer("orders").send(b"m")
    assert stored(server, "red/n/orders") == 1

    grant(server, "red -t ord --prefix")
    must(server, "topics create public/default/orders")
    body = {"messages": [{"payload": "m"}]}
    assert status(server, "red", "POST", "/topics/persistent/public/default/orders", body) == 200
    assert [stored(server, f"{namespace}/orders") for namespace in ("red/n", "public/default")] == [1, 1]
    subjects, schema = "/schema-registry/public/default/subjects", {"schema": '"string"'}
    codes = [status(server, "red", "POST", f"{subjects}/{name}-value/versions", schema) for name in ("ordinals", "x")]
    assert codes == [200, 403]


def test_the_names_of_mqtt_amqp_and_rocketmq_resolve_at_home(guarded, closing):
    (mqtt_port, address), port = listener(), free_port()
    listeners = {"mqttListeners": address, "rocketmqListeners": f"rocketmq://127.0.0.1:{port}"}
    server = with_teams(guarded(**listeners, **amqp.listening()))
    watchers = {team: closing(Wire(mqtt_port)).resume("w", token=token(team)) for team in TEAMS}
    assert [watcher.subscribe("d/#", 0) for watcher in watchers.values()] == [0, 0]
    for team, watcher in watchers.items():
        device = Wire(mqtt_port).connect("d", token=token(team), will=Will("d/state"))
        device.send(publish_packet("d/1", team.encode(), 1))
        assert watcher.delivery().payload == team.encode()
        device.close()
        assert watcher.delivery().topic == "d/state"

        channel = amqp.confirming(closing(amqp.connect(server, token(team))))
        channel.queue_declare("q", durable=True)
        amqp.publish(channel, "q", b"m")
        member = closing(rocketmq.Client(port, token(team)))
        assert member.send("q", b"m").code == 0
        assert stored(server, f"{team}/n/q") == 2
        member.join(team, "q")
        assert member.members() == [team]


def test_a_tenants_admin_manages_only_the_homes_in_that_tenant(guarded):
    server = with_teams(guarded())
    must(server, "namespaces create red/other")
    for line in "set-home blue -n red/n", "set-home new -n red/n", "set-home red -n blue/n", "remove-home blue":
        assert "ask a superuser" in run(server, f"roles {line}", "red-boss")[2], line
    assert [status(server, role, "GET", "/admin/v2/roles/blue/home") for role in ("red-boss", "blue")] == [403, 200]
    assert "ask a superuser" in run(server, "roles set-home red -n red/other", "red")[2]
    assert "not a superuser" in run(server, "roles set-home admin -n red/n")[2]
    assert "does not exist" in run(server, "roles set-home red -n red/none")[2]
    must(server, "roles set-home red -n red/other", "red-boss")
    assert json.loads(must(server, "roles get-home red")) == {"namespace": "red/other"}
    # So far the user has a tenant but no home, as after `kafka-configs.sh`.
    must(server, "users create red-late --tenant red", "red-boss")
    assert "ask a superuser" in run(server, "roles set-home red-late -n blue/n", "blue-boss")[2]
    must(server, "roles set-home red-late -n red/n", "red-boss")
    assert json.loads(must(server, "roles list-homes red", "red-boss")) == {"red-late": "red/n", "red": "red/other"}
    assert status(server, "blue-boss", "GET", "/admin/v2/tenants/red/homes") == 401
    for line in "roles remove-home red", "namespaces delete blue/n", "tenants delete blue":
        must(server, line)
    assert [status(server, "admin", "GET", f"/admin/v2/roles/{team}/home") for team in TEAMS] == [404, 404]


def test_a_new_user_cannot_redirect_the_role_of_another_tenant(guarded):
    server = with_teams(guarded(readOnlyRoles="ops", authorizationAllowWildcardsMatching="true", **PROVIDER))
    ask(server, "PUT", "/admin/v2/namespaces/blue/broken", {"auth_policies": "malformed"})
    grant(server, "staff", "svc-*", "publisher -e x")
    must(server, "roles set-home guest -n blue/n")
    for name in "blue-boss", "ops", "staff", "svc-1", "publisher", "guest":
        assert "choose another name" in run(server, f"users create {name} --namespace red/n", "red-boss")[2], name
    # Only its token says that this person has rights elsewhere.
    must(server, "users create red-ann --namespace red/n", "red-boss")
    assert may_send(server, token(["red-ann", "staff"]))
    assert stored(server, "public/default/t") == 1


def test_a_wildcard_stops_no_team_that_has_it_already(guarded):
    server = with_teams(guarded(authorizationAllowWildcardsMatching="true", **PROVIDER))
    must(server, "users create red-first --tenant red", "red-boss")
    grant(server, "red-*", "*-auditor")
    must(server, "users create red-second --tenant red", "red-boss")
    assert "choose another name" in run(server, "users create red-auditor --tenant red", "red-boss")[2]
    # The next team of that name has no user for which the grant was meant.
    for line in "namespaces delete red/n", "tenants delete red", "tenants create red -r red-boss":
        must(server, line)
    assert "choose another name" in run(server, "users create red-first --tenant red", "red-boss")[2]


def test_rights_outlive_their_topics_and_hold_in_every_protocol(guarded, closing):
    (mqtt_port, address), port = listener(), free_port()
    server = guarded(mqttListeners=address, rocketmqListeners=f"rocketmq://127.0.0.1:{port}", **amqp.listening())
    grant(server, "app -t one -o write", "app -t app/ --prefix", "app -t app/no --deny", "app -e x")
    add(server, "allow app write topic one")
    for line in "topics create one", "topics delete one", "topics create one", "topics create two":
        must(server, line)
    root = server.admin(**plain("admin"))
    listed = root.describe_acls(matching()).result(SECONDS)
    assert acl("allow app write topic one") in listed
    assert (len(listed), len(json.loads(must(server, "rights list public/default")))) == (7, 8)
    must(server, "rights revoke public/default -r app -e x")

    assert [Flexible(server, "app").produce(name, batch(b"m"))[0] for name in ("one", "two")] == [0, TOPIC]
    sender = closing(rocketmq.Client(port, token("app")))
    codes = [sender.send(f"public|default%{name}", b"m").code for name in ("one", "two")]
    assert codes == [0, rocketmq.NO_PERMISSION]
    device = closing(Wire(mqtt_port)).connect("d", token=token("app"))
    for name, is_refused in ("app/1", False), ("app/no", True), ("apple", True):
        device.send(publish_packet(name, b"m", 1))
        assert (device.expect(PUBACK)[2:3] == b"\x87") == is_refused, name
    channel = amqp.confirming(closing(amqp.connect(server, token("app"))))
    channel.queue_declare("app/q", durable=True)
    with amqp.closed_with(403):
        channel.queue_declare("two", durable=True)
    app = closing(client(server, pulsar.AuthenticationToken(token("app"))))
    app.create_producer("one").close()

    must(server, "rights revoke public/default -r app -t one")
    with pytest.raises(pulsar.AuthorizationError):
        app.create_producer("one")
    assert "nothing was revoked" in run(server, "rights revoke public/default -r app -t app/")[2]
    for wrong in "topics=t", "topic=", "prefix=true", "topic=public/default/t", "exchange=x&operations=Create":
        assert status(server, "admin", "PUT", f"/admin/v2/rights/public/default?role=app&{wrong}") == 400, wrong


def test_a_right_on_an_exchange_reaches_the_queues_that_others_bind(guarded, closing):
    server = guarded(**amqp.listening())
    grant(server, "shop -e orders --prefix", "mail -e orders --prefix -o read", "mail -t mail")
    # This is what earlier releases call a right on an exchange. It still needs one on each queue.
    add(server, "allow old write topic __amqp_exchange__orders")

    def channel(role):
        return amqp.confirming(closing(amqp.connect(server, token(role))))

    shop, mail = channel("shop"), channel("mail")
    shop.exchange_declare("orders", "fanout")
    shop.exchange_declare("orders.later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    channel("admin").exchange_declare("orders.loose", "direct", arguments={"alternate-exchange": ""})
    amqp.publish(shop, "", b"unrouted", exchange="orders")
    mail.queue_declare("mail", durable=True)
    for exchange in "orders", "orders.later":
        mail.queue_bind("mail", exchange)
        amqp.publish(shop, "", b"m", exchange=exchange, headers={"x-delay": 1})
        assert until(lambda: amqp.drain(mail, "mail")) == [b"m"]

    for role, exchange in ("shop", ""), ("shop", "orders.loose"), ("old", "orders"), ("mail", "orders"):
        with amqp.closed_with(403):
            amqp.publish(channel(role), "mail", b"m", exchange=exchange)
    with amqp.closed_with(403):
        channel("shop").exchange_delete("orders")

    grant(server, "shop -t work")
    shop.queue_declare("work", durable=True, arguments={"x-dead-letter-exchange": "orders"})
    amqp.publish(shop, "work", b"rejected")
    shop.basic_reject(shop.basic_get("work")[0].delivery_tag, requeue=False)
    assert until(lambda: amqp.drain(mail, "mail")) == [b"rejected"]
    amqp.publish(shop, "work", b"expired", expiration="1")
    assert until(lambda: amqp.drain(mail, "mail")) == [b"expired"]

    # A publisher must not reach another queue by the routing key of a dead letter either.
    root = channel("admin")
    root.queue_declare("steered", durable=True, arguments={"x-dead-letter-exchange": ""})
    root.queue_bind("steered", "orders.loose", "mail")
    amqp.publish(shop, "mail", b"m", exchange="orders.loose")
    root.basic_reject(root.basic_get("steered")[0].delivery_tag, requeue=False)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="may not produce"):
        until(lambda: amqp.ready(root, "mail"))

    must(server, "rights revoke public/default -r shop -e orders --prefix")
    with amqp.closed_with(403):
        until(lambda: amqp.publish(shop, "", b"m", exchange="orders"))


def test_a_read_only_role_sees_the_state_but_no_message_and_changes_nothing(guarded, closing):
    server = guarded(readOnlyRoles="ops", **amqp.listening())
    server.create_topic("t", **plain("admin"))
    assert commit_from_outside(Flexible(server, "admin"), "g", "t", [5]) == 0
    amqp.confirming(closing(amqp.connect(server, token("admin")))).queue_declare("q", durable=True)
    queue = "persistent/public/default/q"
    for path in "tenants", "namespaces/public/default", f"{queue}/stats", "alerts", "bookies/all", "kafka/groups":
        assert status(server, "ops", "GET", f"/admin/v2/{path}") == 200, path
    assert status(server, "ops", "GET", "/api/queues/%2F/q") == 200
    for path in f"{queue}/examinemessage", "clusters/standalone", "brokers/configuration/runtime", "logs":
        assert status(server, "ops", "GET", f"/admin/v2/{path}") == 401, path

    assert status(server, "ops", "GET", f"/admin/v2/{queue}/partitions") == 200
    assert status(server, "ops", "GET", f"/admin/v2/{queue}-new/partitions?checkAllowAutoCreation=true") == 401
    ask(server, "PUT", "/admin/v2/namespaces/public/default/property/password/sesame")
    shown = ["sesame" in must(server, "namespaces policies public/default", role) for role in ("admin", "ops")]
    assert shown == [True, False]

    ops = server.admin(**plain("ops"))
    asking = server.producer(**plain("ops"), allow_auto_create_topics=True)
    assert asking.list_topics("new", SECONDS).topics["new"].error.code() == TOPIC
    assert committed(ops, "g") == {("t", 0): 5}
    assert error_code(ops.create_topics([NewTopic("new", 1)])) == TOPIC
    assert error_code(ops.delete_consumer_groups(["g"])) == GROUP
    raw = Flexible(server, "ops")
    assert (raw.fetch("t", 0).error, raw.produce("t", batch(b"m"))[0]) == (TOPIC, TOPIC)
    with amqp.closed_with(403):
        amqp.confirming(closing(amqp.connect(server, token("ops")))).queue_declare("new", durable=True)

    # Of all routes, it may use no other method than GET, except to ask for a size or the version of a schema.
    server.headers, allowed = {"Authorization": f"Bearer {token('ops')}"}, []
    rows = re.findall(r"^\| ([A-Z, ]+) \| `(.*)` \| (?!open)", ROUTES.read_text(), re.M)
    for methods, route in rows:
        path = re.sub("{.*?}", "public", route.replace("{domain}", "persistent"))
        changes = "&".join(f"{method}={path}" for method in methods.split(", ") if method != "GET")
        if changes and any(server.get(f"/admin/v2/allowed?{changes}")):
            allowed.append(route.rsplit("/", 1)[1])
    assert allowed == ["backlogSize", "version"]


@pytest.mark.long
def test_short_names_and_rights_hold_on_three_nodes_through_a_restart(tmp_path, monkeypatch):
    # The usual user name is a tenant's, and would select a namespace.
    options = Login.kafka_options
    monkeypatch.setattr(Login, "kafka_options", lambda *given, **more: options(*given, sasl_username="any", **more))
    with running_reference(tmp_path) as reference, contextlib.ExitStack() as stack:
        for line in (
            f"tenants create red -r {OWNER}",
            "namespaces create red/n",
            *(f"roles set-home {role} -n red/n" for role in (APP, OWNER, "web")),
            f"rights grant red/n -r {APP} -t load- --prefix",
            f"rights grant red/n -r {APP} -e events -o read",
            "rights grant red/n -r web -e events",
        ):
            reference.admin(*line.split())
        with reference.load() as streams:
            reference.restart(reference.all[0])
            protocol_load.wait_for_traffic(streams)
        for namespace, expected in ("red/n", {stream.topic for stream in streams}), ("public/default", set()):
            topics = reference.request("GET", f"/admin/v2/persistent/{namespace}")
            assert set(re.findall("load-[a-z]+", " ".join(topics))) == expected

        def channel_of(role, address):
            return amqp.confirming(stack.enter_context(reference.login(role).amqp(address, heartbeat=0)))

        # At least two of the publishers are not on the queue's owner.
        app = channel_of(APP, reference.addresses[0])
        app.exchange_declare("events", "fanout")
        app.queue_declare("load-events", durable=True)
        app.queue_bind("load-events", "events")
        web = [channel_of("web", address) for address in reference.addresses]
        for channel in web:
            amqp.publish(channel, "", b"m", exchange="events")
            assert until(lambda: amqp.drain(app, "load-events")) == [b"m"]
        reference.admin(*"rights revoke red/n -r web -e events".split())
        for channel in web:
            with amqp.closed_with(403):
                until(lambda channel=channel: amqp.publish(channel, "", b"m", exchange="events"))
