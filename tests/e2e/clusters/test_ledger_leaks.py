"""Changes of owner leave no ledgers behind."""

import subprocess

import pytest
from hulse import free_port, until
from offloading import Topic, verify
from test_metadata_restore import change

pytestmark = pytest.mark.long

PATIENT = {"metadataStoreSessionTimeoutMillis": 30_000}


def test_a_fenced_owner_deletes_the_ledger_that_it_has_prepared(start_cluster):
    running = start_cluster(zkTimeout=30_000)
    broker = running.broker(**PATIENT)
    broker.announce("fenced|without storing its final state|request failed")
    topic = Topic(broker, "t")
    change(broker, "PUT", f"{topic.path}/subscription/s", {"ledgerId": -1, "entryId": -1})
    topic.publish(range(5), 20)
    # A new owner writes the cursor's node again.
    etcdctl = ["etcdctl", f"--endpoints=127.0.0.1:{running.server.port}"]
    node = "/managed-ledgers/public/default/persistent/t/s"
    subprocess.run([*etcdctl, "put", "--ignore-value", node], check=True, capture_output=True, timeout=60)
    broker.call("POST", f"{topic.path}/subscription/s/skip/1")
    until(lambda: "deleted an abandoned ledger" in broker.log_text(), what="the deletion")
    topic.check(range(5), 20)
    code, report = verify(broker)
    assert code == 0, report


def test_a_system_log_that_nobody_writes_keeps_no_ledger_for_each_owner(configured):
    listener = {"mqttListeners": f"mqtt://127.0.0.1:{free_port()}", "mqttSessionLogPartitions": 1}
    server = configured(**listener, brokerServiceCompactionMonitorIntervalInSeconds=1)
    log = "/admin/v2/persistent/public/__mqtt/__system_log_sessions-partition-0"
    for starts in (1, 2, 3):
        until(lambda starts=starts: server.log_text().count("coordinator started") >= starts, what="the replay")
        change(server, "PUT", f"{log}/unload")
    until(lambda: len(server.get(f"{log}/internalStats")["ledgers"]) == 1, what="the trimming")
