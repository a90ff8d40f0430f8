"""Writes the golden directories with the formats that are new in 0.8.0: `run.py golden [NAME...]`.

`HULSE_BIN` names the program that writes them. Once it is released they are never written anew, and the next release
replaces the functions here. `storage/test_golden_0_8.py` reads them.
"""

import contextlib
import json
import pathlib
import subprocess
import sys
import tempfile

import amqp_support as amqp
from harness import E2E
from hulse import Server, until
from kafka_records_wire import Wire, batch
from kafka_share_wire import ShareGroup, ShareSession
from kafka_support import KafkaServer
from nodes import running_nodes
from test_authentication import CLASSES, SECRET, token


def must(server: Server, method: str, path: str, body: object = None) -> None:
    status, text = server.call(method, path, body)
    assert status < 300, (path, status, text)


def attempts(folder: pathlib.Path) -> None:
    """Writes the attempts of a queue and of a share group, strict priorities, and arguments without an effect."""
    with KafkaServer(folder, settings=amqp.listening() | {"offsetsTopicNumPartitions": 1}).running() as server:
        must(server, "PUT", "/api/queues/%2F/untyped", {"durable": True, "arguments": {"x-queue-mode": "lazy"}})
        with amqp.connect(server) as connection:
            channel = amqp.confirming(connection)
            channel.queue_declare("ranked", durable=True, arguments={"x-queue-type": "quorum"})
            for priority in 1, 3, 2:
                amqp.publish(channel, "ranked", b"%d" % priority, priority=priority)
            retries = {"x-delayed-retry-type": "returned", "x-delayed-retry-min": 10_000}
            channel.queue_declare("retried", durable=True, arguments={"x-queue-type": "quorum"} | retries)
            amqp.publish(channel, "retried", b"waits", b"done", b"waits too", b"failed", b"fresh")
            tags = [channel.basic_get("retried")[0].delivery_tag for _ in range(4)]
            channel.basic_ack(tags[1])
            channel.basic_nack(tags[2], multiple=True)
            channel.basic_reject(tags[3])
            until(lambda: amqp.ready(channel, "retried") == 2)

        server.create_topic("jobs", config={"retention.ms": "-1"})
        with contextlib.closing(Wire(server.kafka_port)) as wire:
            assert wire.produce("jobs", batch(b"a", b"b", b"c")) == (0, 0)
        group = ShareGroup(server, "workers", "jobs")
        group.configure({"share.auto.offset.reset": "by_duration:P36500D"})
        session = ShareSession(server, "workers", "jobs")
        assert (len(session.poll()), session.accept(1), session.release(0, 0)) == (3, 0, 0)
        until(group.is_listed)


def users(folder: pathlib.Path) -> None:
    """Writes a user with tags, permissions and a used password, a deleted user, and the audit trail of a tenant."""
    key = folder.parent / "secret.key"
    key.write_bytes(SECRET)
    settings = amqp.listening() | {"authenticationEnabled": "true", "authenticationProviders": f"{CLASSES}Token"}
    settings |= {"tokenSecretKey": f"file://{key}", "authorizationEnabled": "true", "superUserRoles": "admin"}
    server = Server(folder, settings=settings, headers={"Authorization": f"Bearer {token('admin')}"})
    with server.running():
        tenant = {"adminRoles": ["boss"], "allowedClusters": ["standalone"]}
        must(server, "PUT", "/admin/v2/tenants/acme", tenant)
        must(server, "DELETE", "/admin/v2/tenants/acme")
        must(server, "PUT", "/admin/v2/tenants/acme", tenant)
        must(server, "PUT", "/admin/v2/namespaces/acme/shop")
        must(server, "PUT", "/api/users/mailer", {"password": "of the mailer", "tags": ["management", "team-a"]})
        must(server, "PUT", "/api/permissions/acme%2Fshop/mailer", {"configure": "^mail", "write": "", "read": "^mail"})
        amqp.connect(server, "of the mailer", "mailer", virtual_host="acme/shop").close()

        must(server, "PUT", "/api/users/gone", {"password": "of the past"})
        must(server, "POST", "/admin/v2/namespaces/acme/shop/permissions/subscription/own", ["gone"])
        must(server, "DELETE", "/admin/v2/users/gone")


def leveling(folder: pathlib.Path) -> None:
    """Writes a lone node whose leveling is paused, and the lasting keys of its etcd."""
    folder.mkdir()
    with contextlib.chdir(folder), running_nodes(folder) as nodes:
        (node,) = nodes.start(1, bookieId="golden", journalDirectory="node0", ledgerDirectories="node0")
        nodes.run("pause-leveling")
        node.stop()
        keys = nodes.etcd("range", key=b"\0", range_end=b"\0")["kvs"]
    rows = [[one["key"], one.get("value", ""), int(one["version"])] for one in keys if "lease" not in one]
    (folder / "etcd.json").write_text(json.dumps(rows))


DIRECTORIES = {"attempts-1": attempts, "users-3": users, "leveling-1": leveling}


def main() -> None:
    for name in sys.argv[1:] or DIRECTORIES:
        with tempfile.TemporaryDirectory(prefix="hulse-golden-") as parent:
            folder = pathlib.Path(parent) / "data"
            DIRECTORIES[name](folder)
            options = ["--sparse", "--numeric-owner", "--exclude=./store*", "--exclude=./*.log"]
            subprocess.run(["tar", *options, "-czf", E2E / f"golden/{name}.tar.gz", "-C", folder, "."], check=True)


if __name__ == "__main__":
    main()
