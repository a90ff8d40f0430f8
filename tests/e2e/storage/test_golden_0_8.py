"""The formats that are new in 0.8.0, in the data directories that `runs/golden.py` has written."""

import re

import amqp_support as amqp
import pytest
from kafka_share_wire import ShareGroup, ShareSession
from kafka_support import kafka
from nodes import running_nodes
from test_golden_0_7 import CENTURY_DAYS
from test_golden_directories import TOPICS, unpack
from test_kafka import guarded

assert kafka and guarded  # Fixtures.


@pytest.fixture
def queues(kafka, tmp_path):
    unpack("attempts-1", tmp_path / "kafka0")
    return kafka(**amqp.listening())


def test_the_attempts_priorities_and_arguments_of_queues(queues):
    """The second message of `retried` is acknowledged, and one run of attempts covers it with its two neighbours."""
    (cursor,) = queues.get(f"{TOPICS}/retried/internalStats")["cursors"].values()
    (runs,) = [name for name in cursor["properties"] if name.startswith("hulse.attempts-1.")]
    assert re.fullmatch(r"hulse\.attempts-1\.\d+,3,1,1;\d+,0,3,0,1,0,\d{10}", runs), runs
    with amqp.connect(queues) as connection:
        channel = connection.channel()
        for expected in (b"waits", 1, 0), (b"waits too", 1, 0), (b"failed", 1, 1), (b"fresh", 0, 0):
            method, properties, body = channel.basic_get("retried", auto_ack=True)
            counts = [(properties.headers or {}).get(name, 0) for name in ("x-acquired-count", "x-delivery-count")]
            assert ((body, *counts), method.redelivered) == (expected, body != b"fresh")
        assert amqp.drain(channel, "ranked") == [b"3", b"2", b"1"]
    assert queues.get("/api/queues/%2F/untyped")["arguments"] == {"x-queue-mode": "lazy"}


def test_the_topics_and_the_delivery_counts_of_a_share_group(queues):
    group = ShareGroup(queues, "workers", "jobs")
    assert group.offsets() == {0: (0, 2)}
    assert group.is_listed()
    assert ShareSession(queues, "workers", "jobs").poll() == [(0, b"a", 2), (2, b"c", 1)]


def test_users_with_tags_and_permissions_a_deleted_user_and_the_audit_trail_of_a_tenant(guarded, tmp_path):
    """The tenant `acme` was created twice. A subscription was reserved for the deleted user `gone`."""
    unpack("users-3", tmp_path / "kafka0")
    server = guarded(auditTrailRetentionDays=CENTURY_DAYS, **amqp.listening())
    (user,) = server.get("/admin/v2/users")
    (password,) = user["passwords"]
    assert user["name"] == "mailer" and password["lastUsed"] > 1_799_000_000_000
    assert server.get("/api/users/mailer")["tags"] == ["management", "team-a"]
    permissions = server.get("/api/permissions/acme%2Fshop/mailer")
    assert [permissions[name] for name in ("configure", "write", "read")] == ["^mail", "", "^mail"]

    reserved = server.get("/admin/v2/namespaces/acme/shop/permissions/subscription")
    assert reserved == {"own": ["hulse-internal:deleted-user-1:gone"]}

    changes = [line["fields"] for line in reversed(server.get("/admin/v2/tenants/acme/audit")["lines"])]
    assert [(change["method"], change["path"]) for change in changes[:2]] == [
        ("PUT", "/admin/v2/tenants/acme"),
        ("PUT", "/admin/v2/namespaces/acme/shop"),
    ]


@pytest.mark.long
def test_paused_leveling(tmp_path, monkeypatch):
    unpack("leveling-1", tmp_path)
    monkeypatch.chdir(tmp_path)
    with running_nodes(tmp_path) as nodes:
        nodes.fill_etcd()
        nodes.start(1, bookieId="golden", journalDirectory="node0", ledgerDirectories="node0")
        switch = b"/hulse/nodes-1/leveling-paused"
        assert nodes.stored(switch) == b""
        nodes.run("resume-leveling")
        assert nodes.stored(switch) is None
