"""Subjects and ACLs that have outgrown their nodes, through a backup, a restore and the deletion of their namespace."""

import concurrent.futures
import json

import cluster
import pytest
from geo import ask
from restoring import lose_store, metadata, without_metadata
from test_deletion import etcdctl, nodes, store

pytestmark = pytest.mark.long

assert store  # A fixture.

NAMESPACE, REGISTRY = "/admin/v2/namespaces/public/large", "/schema-registry/public/large"
POLICIES = "/admin/policies/public/large"
SUBJECTS = [f"{number:0500}" for number in range(50)]
READS = {"pattern": {"kind": "Group", "name": "g", "is_prefix": False}, "host": None, "operation": "Read"}
ACLS = {"version": 1, "acls": [READS | {"role": f"{number:03}", "allows": True} for number in range(300)]}


def register(broker, subject, schema='"int"'):
    return json.loads(broker.call("POST", f"{REGISTRY}/subjects/{subject}/versions", {"schema": schema})[1])["id"]


def test_pages_are_restored_and_go_with_their_namespace(store, tmp_path):
    brokers, backup = [store.broker(), store.broker()], tmp_path / "backup"
    ask(brokers[0], "PUT", NAMESPACE)
    etcdctl(store, "put", POLICIES, json.dumps(json.loads(nodes(store)[POLICIES]) | {"hulse_kafka_acls": ACLS}))
    ask(brokers[0], "POST", f"{NAMESPACE}/deduplication", True)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        assert set(pool.map(register, brokers * len(SUBJECTS), SUBJECTS)) == {1}
    stored = nodes(store)
    assert len(stored["/schema-subjects/public%2Flarge"]) < 4096 > len(stored[POLICIES])
    metadata("backup", "--metadata-store", store.store, backup)

    lose_store(store, cluster.etcd)
    with without_metadata(store.bookies):
        metadata("restore", "--metadata-store", store.store, backup, "--yes")
    store.bookies[0].start()
    broker = store.broker()
    assert broker.get(f"{REGISTRY}/subjects") == SUBJECTS
    assert broker.get(f"{REGISTRY}/schemas/ids/1")["schema"] == '"int"'
    assert register(broker, "later", '"long"') == 100_002
    (page,) = (value for path, value in nodes(store).items() if path.startswith("/hulse-acl-pages-1/") and value)
    assert json.loads(page[8:])["added"] == ACLS["acls"]
    ask(broker, "DELETE", NAMESPACE)
    assert [path for path in nodes(store) if "large" in path] == []
