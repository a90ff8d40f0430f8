"""Blue to green: the official client follows a cluster migration without losing or repeating a message."""

import subprocess

import pulsar
import pytest
from hulse import BINARY, Server, until

pytestmark = pytest.mark.long

TOPIC = "persistent://shop/orders/new"
ADMIN = "/admin/v2/persistent/shop/orders/new"


def admin(server, line, code=0):
    command = [BINARY, "admin", "--admin-url", server.web, *line.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_clients_follow_a_migration(tmp_path):
    keys = {"clusterMigrationCheckDurationSeconds": 1, "clusterMigrationAutoResourceCreation": "true"}
    blue, green = Server(tmp_path / "blue", settings=keys).start(), Server(tmp_path / "green")
    blue.announce("cannot migrate all topics")
    try:
        # A cluster that the tenant must not gain.
        admin(green.start(), f"clusters create other --url {green.web}")
        green.stop()
        admin(blue, "tenants create shop -r owner")
        admin(blue, "namespaces create shop/orders")
        admin(blue, "namespaces set-message-ttl shop/orders -ttl 9000")
        admin(blue, f"topics create-partitioned-topic {TOPIC} -p 2")
        client = pulsar.Client(blue.url)
        consumer = client.subscribe(TOPIC, "billing team", consumer_type=pulsar.ConsumerType.Failover)
        producer = client.create_producer(TOPIC, batching_enabled=False, send_timeout_millis=0)
        sent = []

        def send():
            for key in "abcd":
                producer.send(b"%d" % len(sent), partition_key=key)
                sent.append((key, len(sent)))

        send()
        update = "clusters update-cluster-migration standalone"
        assert "Cluster url must not be empty" in admin(blue, f"{update} --migrated", code=1)
        assert "pulsar://host:port" in admin(blue, f"{update} --broker-url green:6650", code=1)
        admin(blue, f"clusters update-cluster-migration standalone --service-url {green.web} --broker-url {green.url}")
        admin(blue, "namespaces update-migration-state shop/orders --migrated")
        urls = {"serviceUrl": green.web, "brokerServiceUrl": green.url}
        assert blue.get("/admin/v2/clusters/standalone/migrate") == {"migrated": False, "migratedClusterUrl": urls}
        assert blue.get("/admin/v2/namespaces/shop/orders")["migrated"] is True

        # While green is down, blue goes on.
        until(lambda: "cannot migrate all topics" in blue.log_text(), what="a failed attempt")
        send()
        green.start()

        def is_in_green():
            send()
            if green.call("GET", f"{ADMIN}/partitioned-stats")[0] != 200:
                return False
            partitions = green.get(f"{ADMIN}/partitioned-stats")["partitions"]
            return all(one["msgInCounter"] > 0 for one in partitions.values())

        until(is_in_green, seconds=60, what="messages in both partitions of green")
        received = []
        while len(received) < len(sent):
            message = consumer.receive(60_000)
            received.append((message.partition_key(), int(message.data())))
            consumer.acknowledge(message)
        assert sorted(received, key=lambda one: one[0]) == sorted(sent), "each key's messages come once and in order"
        assert green.get("/admin/v2/namespaces/shop/orders")["message_ttl_in_seconds"] == 9000
        assert green.get("/admin/v2/tenants/shop") == {"adminRoles": ["owner"], "allowedClusters": ["standalone"]}
        assert blue.healthy()
        client.close()
    finally:
        for server in (blue, green):
            if server.process:
                server.stop()
    assert blue.unannounced() + green.unannounced() == []
