"""A broker that hears nothing from the source of its topics' policies does not take them for unchanged."""

import contextlib
import time

import pulsar
import pytest
from cluster_faults import frozen
from hulse import until
from machines import running_site
from nodes import AFTER_A_FAULT
from test_cut_off import cut_from_store, reconnect_to_store
from test_nodes import FEW_PARTITIONS
from test_silent_brokers import PATIENT
from test_store_outage import WITHOUT_STORE

pytestmark = pytest.mark.long

TOPICS = "/admin/v2/persistent/public/default"
LOOKUP = "/lookup/v2/topic/persistent/public/default"
RETENTION = "/admin/v2/namespaces/public/default/retention"
SECONDS = 120


def retention(minutes):
    return {"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1}


def entries(server, name):
    return server.get(f"{TOPICS}/{name}/internalStats")["numberOfEntries"]


def publish(server, name, count):
    with contextlib.closing(pulsar.Client(server.url)) as client:
        producer = client.create_producer(name)
        for number in range(count):
            producer.send(b"%d" % number)


def test_nothing_is_trimmed_while_the_owner_of_the_policies_is_silent(start_cluster):
    running = start_cluster()
    settings = {"managedLedgerMaxEntriesPerLedger": 1, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
    owner, other = (running.broker(**PATIENT, **settings, fastFailoverEnabled="false") for _ in range(2))
    assert owner.get(f"{LOOKUP}/__change_events?authoritative=true")["brokerUrl"] == owner.url
    names = (f"t{number}" for number in range(100))
    name = next(one for one in names if other.get(f"{LOOKUP}/{one}?authoritative=true")["brokerUrl"] == other.url)
    assert other.call("PUT", f"{TOPICS}/{name}")[0] == 204
    assert other.call("POST", f"{TOPICS}/{name}/messageTTL?messageTTL=60")[0] == 204
    assert other.call("PUT", f"{TOPICS}/{name}/subscription/s")[0] == 204
    publish(other, name, 3)
    with frozen(owner.process):
        assert other.call("POST", f"{TOPICS}/{name}/subscription/s/skip_all")[0] == 204
        assert other.call("POST", f"{TOPICS}/{name}/trim")[0] in (200, 204)
        assert entries(other, name) == 3
    until(lambda: entries(other, name) < 3, SECONDS, "the trimming")


def test_a_retention_that_is_lifted_while_the_owner_is_cut_off_deletes_nothing(tmp_path):
    with running_site(tmp_path) as site:
        nodes = site.start(3, journalPrefillSegments=False, **FEW_PARTITIONS)
        site.run("status", "--wait")
        site.announce(f"{AFTER_A_FAULT}|{WITHOUT_STORE}")
        assert nodes[0].call("POST", RETENTION, retention(1))[0] == 204
        publish(nodes[0], "t", 100)
        assert site.owner(nodes[0], "t").call("PUT", f"{TOPICS}/t/unload")[0] == 204
        closed_at, owner = time.monotonic(), site.owner(nodes[0], "t")
        other = next(node for node in nodes if node is not owner)
        with contextlib.closing(pulsar.Client(owner.url)) as client:
            producer = client.create_producer("t")

            def keep_open_until(seconds):
                until(lambda: producer.is_connected() and time.monotonic() > closed_at + seconds, SECONDS)

            keep_open_until(45)
            cut_from_store(owner, site)
            assert other.call("POST", RETENTION, retention(-1))[0] == 204
            assert time.monotonic() < closed_at + 60, "the retention was lifted too late"
            until(lambda: time.monotonic() > closed_at + 70, SECONDS)
            reconnect_to_store(owner)
            until(lambda: owner.call("GET", RETENTION)[0] == 200 and owner.get(RETENTION) == retention(-1), SECONDS)
            # A message that begins a new ledger follows every earlier write of the topic's node.
            publish(other, "t", 1)
        until(lambda: site.owner(other, "t").call("POST", f"{TOPICS}/t/trim")[0] in (200, 204), SECONDS)
        assert entries(site.owner(other, "t"), "t") == 101
