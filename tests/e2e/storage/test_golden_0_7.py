"""The formats that are new in 0.7.0, in two data directories that it has written. They are never written anew."""

import contextlib

import amqp_support as amqp
import mqtt_support as mqtt
import pika
import pulsar
import pytest
import rocketmq_support as rocketmq
from hulse import free_port, until
from kafka_records_wire import Wire, batch
from kafka_support import kafka, produce
from pulsar_support import connected
from test_amqp_management import api, names
from test_authentication import token
from test_golden_directories import TOPICS, unpack
from test_homes_and_rights import status
from test_kafka import guarded, plain

assert kafka and guarded  # Fixtures.

CENTURY_DAYS = 36_500
GZIP = 1

# The MQTT property for a session that never expires.
NEVER_EXPIRES = b"\x11\xff\xff\xff\xff"


@pytest.fixture
def secured(guarded, tmp_path):
    """The tenant `acme` has the administrator `boss`. In `acme/shop`, the queue `orders` has the message `waiting`, and
    is bound to the exchange `events`."""
    unpack("security-1", tmp_path / "kafka0")
    return guarded(auditTrailRetentionDays=CENTURY_DAYS, **amqp.listening())


@pytest.fixture
def released(kafka, tmp_path):
    """Starts a server without authentication on the directory of all other formats."""
    unpack("release-0.7.0", tmp_path / "kafka0")
    return lambda **settings: kafka(deadLetterRetentionDays=CENTURY_DAYS, **settings)


def test_a_user_has_its_tenant_its_home_and_the_two_passwords_that_are_left(secured):
    both = ["SCRAM-SHA-256", "SCRAM-SHA-512"]
    passwords = [{"id": number, "mechanisms": both, "lastUsed": None} for number in (2, 3)]
    assert secured.get("/admin/v2/users") == [{"name": "acme-joe", "tenant": "acme", "passwords": passwords}]
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        amqp.connect(secured, "first password", "acme-joe")
    secured.announce("authentication failed")
    with contextlib.closing(amqp.connect(secured, "second password", "acme-joe")) as connection:
        assert amqp.drain(connection.channel(), "orders") == [b"waiting"]
    for offset, mechanism in enumerate(["SCRAM-SHA-256", "SCRAM-SHA-512"], 1):
        login = {"sasl_mechanism": mechanism, "sasl_username": "acme-joe", "sasl_password": "third password"}
        assert produce(secured.producer(**plain("") | login), "orders", [b"x"]) == [offset]
    assert status(secured, "boss", "DELETE", "/admin/v2/users/acme-joe") == 204


def test_homes_and_rights_on_an_exchange_and_by_prefix(secured):
    assert secured.get("/admin/v2/roles/web/home") == {"namespace": "acme/shop"}
    with contextlib.closing(amqp.connect(secured, token("web"))) as connection:
        amqp.publish(amqp.confirming(connection), "", b"routed", exchange="events")
        with amqp.closed_with(403):
            amqp.publish(amqp.confirming(connection), "orders", b"direct")
    with contextlib.closing(amqp.connect(secured, token("mailer"), virtual_host="acme/shop")) as connection:
        connection.channel().queue_declare("mail-out", durable=True)
        with amqp.closed_with(403):
            connection.channel().queue_declare("other", durable=True)
    with contextlib.closing(amqp.connect(secured, token("admin"), virtual_host="acme/shop")) as connection:
        assert amqp.drain(connection.channel(), "orders") == [b"waiting", b"routed"]


def test_a_revoked_token_and_a_revoked_role(secured):
    assert secured.get("/admin/v2/revocations") == {
        "former": {"issuedBefore": 1_700_000_000_000, "tokens": {}},
        "leaked": {"issuedBefore": None, "tokens": {"QYn0XygTk8FPeO_80bBfTnIHgiNYoXNSpgg0iVeE2CY": None}},
    }
    secured.announce("authentication failed")
    assert [status(secured, role, "GET", "/admin/v2/clusters") for role in ("former", "leaked", "web")] == [
        401,
        401,
        200,
    ]
    secured.headers = {"Authorization": f"Bearer {token('leaked', 3600)}"}
    assert secured.call("GET", "/admin/v2/clusters")[0] == 200


def test_the_audit_trail_has_changes_logins_refusals_and_views(secured):
    def stored(trail, *fields):
        """Returns the records of the server that has written the directory, oldest first."""
        lines = secured.get(f"/admin/v2/{trail}")["lines"]
        old = [line for line in reversed(lines) if 1_799_100_160_000 <= line["time"] < 1_799_100_162_000]
        assert {line["broker"] for line in old} == {"localhost:12328"}
        return [(line["result"], *(line["fields"].get(field) for field in fields)) for line in old]

    changes = stored("audit", "role", "method", "path", "change")
    tenant = '{"adminRoles":["boss"],"allowedClusters":["standalone"]}'
    assert len(changes) == 15
    assert changes[0] == ("ok", "admin", "PUT", "/admin/v2/tenants/acme", tenant)
    assert changes[2] == ("ok", "boss", "PUT", "/admin/v2/users/acme-joe?namespace=acme/shop", None)
    assert changes[11] == ("ok", "admin", "exchange.declare", "exchanges/acme/shop/events", "type=fanout durable=true")
    assert changes[14] == ("denied", "web", "DELETE", "/admin/v2/tenants/acme", None)
    assert stored("audit/access", "role", "protocol", "right") == [
        ("ok", "admin", "HTTP", None),
        ("ok", "boss", "HTTP", None),
        ("ok", "acme-joe", "AMQP", None),
        ("ok", "admin", "AMQP", None),
        ("ok", "web", "HTTP", None),
        ("denied", "web", None, "tenant: DELETE_TENANT"),
    ]
    assert stored("audit/messages", "topic", "messages") == [("ok", "persistent://acme/shop/orders", "2:0")]


def test_dated_retired_and_operator_policies_and_earlier_ttls_in_a_vhost_with_an_escaped_name(released):
    """The queues `dated` and `imported` got a TTL of 1 ms after their message, by a policy and by an import. The queue
    `retired` got one message while a policy gave it a TTL of three seconds, and one after that was deleted."""
    server = released(**amqp.listening())
    assert "my app" in names(api(server, "vhosts"))
    assert names(api(server, "policies/my%20app")) == ["behind", "dated"]
    assert names(api(server, "operator-policies/my%20app")) == ["cap"]
    assert api(server, "queues/my%20app/imported")["arguments"]["x-message-ttl"] == 1
    with contextlib.closing(amqp.connect(server, virtual_host="my app")) as connection:
        channel = amqp.confirming(connection)
        for queue, expected in ("dated", b"before"), ("imported", b"before"), ("retired", b"after"):
            assert amqp.drain(channel, queue) == [expected], queue
        # The pattern of the policy `behind` is `(?<=x)behind`.
        for queue, expected in ("capped", [b"3"]), ("xbehind", [b"2", b"3"]):
            amqp.publish(channel, queue, b"1", b"2", b"3")
            assert amqp.drain(channel, queue) == expected, queue


def test_a_compressed_kafka_batch_is_fetched_as_produced_and_converted_for_pulsar(released):
    server, values = released(), [b"a" * 100, b"b" * 100]
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        [fetched] = wire.raw_batches("packed", 2)
        # The attributes, with the codec, and the first timestamp
        assert fetched[21:35] == batch(*values, codec=GZIP)[21:35]
        assert wire.read_all("packed") == list(enumerate(values))
    with connected(server) as client:
        reader = client.create_reader("packed-partition-0", pulsar.MessageId.earliest)
        assert [reader.read_next(120_000).data() for _ in values] == values


def test_a_delayed_rocketmq_message_in_the_schedule_of_its_tenant(released):
    port = free_port()
    server = released(rocketmqListeners=f"rocketmq://127.0.0.1:{port}")
    assert "persistent://pulsar/__rocketmq/SCHEDULE_1_acme_TOPIC" in server.get(
        "/admin/v2/persistent/pulsar/__rocketmq"
    )
    with contextlib.closing(rocketmq.Client(port)) as client:
        assert [message.body for message in client.receive("acme|shop%later", 1)] == [b"delayed"]


def test_an_overdue_will_is_published_when_its_topic_takes_messages_again(released):
    """A backlog quota has held the will back, and its client has returned without one and has said goodbye."""
    port, listener = mqtt.listener()
    server = released(mqttListeners=listener)
    assert server.call("DELETE", f"{TOPICS}/status/backlogQuota")[0] == 204
    with contextlib.closing(mqtt.Wire(port).connect("watcher", clean=False, extra=NEVER_EXPIRES)) as watcher:
        assert [watcher.delivery().payload for _ in range(2)] == [b"first", b"overdue"]


def test_dead_letters_that_a_later_subscription_has_missed(released):
    server = released()
    properties = server.get(f"{TOPICS}/letters/internal-info")["properties"]
    assert properties["hulse.dead-letters"] == "1"
    stats = server.get(f"{TOPICS}/letters/internalStats")
    assert stats["cursors"]["late"]["properties"][f"hulse.missed-through.{stats['lastConfirmedEntry']}"] == 1
    until(lambda: "HulseDeadLettersUnread" in server.get("/admin/v2/alerts")["alerts"], 120)
    with connected(server) as client:
        assert client.create_reader("letters", pulsar.MessageId.earliest).read_next(120_000).data() == b"dead"


def test_only_a_schema_that_was_uploaded_keeps_its_inactive_topic(released):
    server = released(
        brokerDeleteInactiveTopicsFrequencySeconds=1, brokerDeleteInactiveTopicsMaxInactiveDurationSeconds=1
    )
    for topic in "uploaded", "automatic":
        server.get(f"{TOPICS}/{topic}/internalStats")
    until(lambda: "persistent://public/default/automatic" not in server.get(TOPICS), 120)
    assert "persistent://public/default/uploaded" in server.get(TOPICS)
    assert server.get("/admin/v2/schemas/public/default/uploaded/schema")["type"] == "STRING"


def test_a_closed_topic_continues_after_its_last_ledger(released):
    server = released()
    stored = server.get(f"{TOPICS}/uploaded/internal-info")
    assert stored["properties"]["hulse.last-ledger"].startswith("21:")
    assert [(ledger["ledgerId"], ledger["entries"]) for ledger in stored["ledgers"]] == [(21, 0)]
    with connected(server) as client:
        sent = client.create_producer("uploaded", schema=pulsar.schema.StringSchema()).send("first")
    assert sent.ledger_id() > 21
