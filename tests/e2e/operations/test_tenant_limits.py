"""The limits of a tenant, with `hulse admin` and the official clients. The rules are in `scripted/caps`."""

import contextlib
import json
import time

import pulsar
from hulse import until
from kafka_support import kafka
from test_admin_cli import admin
from test_authentication import client, guarded, token

assert guarded and kafka  # Fixtures.

TOPIC = "persistent://shop/n/t"


def test_a_full_tenant_is_refused_and_its_administrator_cannot_lift_the_limit(guarded):
    server = guarded(authorizationEnabled="true", superUserRoles="admin")

    def run(role, line):
        plugin = "org.apache.pulsar.client.impl.auth.AuthenticationToken"
        return admin(server, "--auth-plugin", plugin, "--auth-params", f"token:{token(role)}", *line.split())

    def storage():
        return json.loads(run("boss", "tenants usage shop")[1])["storageBytes"]

    for line in "tenants create shop -r boss", "namespaces create shop/n", "tenants set-limits shop --storage 100K":
        assert run("admin", line)[0] == 0, line
    for line in "tenants set-limits shop --storage -1", "tenants remove-limits shop":
        code, _, error = run("boss", line)
        assert code != 0 and "super-user" in error, error

    def new_producer():
        with contextlib.suppress(pulsar.ProducerBlockedQuotaExceededException):
            return connected.create_producer(TOPIC)

    connected = client(server, pulsar.AuthenticationToken(token("boss")))
    consumer = connected.subscribe(TOPIC, "s")
    new_producer().send(bytes(200_000))
    until(lambda: new_producer() is None, what="the storage limit")
    assert storage()["isReached"] and storage()["limit"] == 100 << 10 and 200_000 < storage()["used"] < 201_000

    consumer.acknowledge(consumer.receive(20_000))
    until(new_producer, what="the space to be freed").send(b"accepted again")
    connected.close()


def test_a_kafka_producer_with_large_batches_keeps_to_the_rate(kafka):
    rate, batch = 100, 700
    server = kafka()
    assert admin(server, "tenants", "set-limits", "public", "--msg-publish-rate", str(rate))[0] == 0
    server.create_topic("t")
    producer = server.producer(**{"batch.num.messages": batch, "linger.ms": 500, "enable.idempotence": True})
    offsets, began = [], time.monotonic()
    for _ in range(2 * batch):
        producer.produce("t", b"x", on_delivery=lambda error, record: offsets.append(error or record.offset()))
    assert producer.flush(60) == 0 and offsets == list(range(2 * batch))
    # A second's worth passes at once. The rest of the first batch is paid for before the second is stored.
    assert time.monotonic() - began > batch / rate - 1.1
