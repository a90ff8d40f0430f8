"""The journals of classic producers on scalable topics. `test_scalable_classic.py` has the crashes they are for."""

import contextlib

import pytest
import wire
from cluster_faults import frozen
from hulse import until
from offloading import NAMESPACE, command
from pulsar_support import connected
from scalable_traffic import change, create
from test_deletion import etcdctl, nodes
from test_golden_directories import unpack
from test_scalable_classic import DEDUPLICATING, backlog, send_past_a_stuck_segment
from test_store_outage import WITHOUT_STORE
from wire import field

MB = 1 << 20


def journals(running):
    """The paths of the nodes that name a journal, and of the ledgers."""
    found = nodes(running)
    named = [path for path in found if "/hulse-journals-1/" in path]
    return named, [path for path, value in found.items() if b"hulse-journal" in value]


def open_producer(server):
    link = wire.Connection(server.port, 120)
    link.command(wire.PRODUCER, field(1, "x") + field(2, 1) + field(3, 1) + field(4, "wire"))
    assert link.read()[0] == wire.PRODUCER_SUCCESS
    return link


def send_pair(link, number, body=b""):
    """Sends a batch with one message for each of two segments, which have the ids `number` and the next."""
    singles = [field(2, key) + field(3, len(body)) + field(8, own) for own, key in enumerate(["a", "key-1"], number)]
    batch = b"".join(len(one).to_bytes(4) + one + body for one in singles)
    return wire.send(link, batch, sequence=number, more=field(11, 2))[0]


def last_sequence_id(server):
    with connected(server) as client:
        return client.create_producer("x", producer_name="wire").last_sequence_id()


def test_a_journal_of_the_first_format_is_replayed(configured, tmp_path):
    """The server was killed after `send_past_a_stuck_segment`."""
    unpack("scalable-journal-1", tmp_path / "data0")
    server = configured(**DEDUPLICATING, brokerDeduplicationProducerInactivityTimeoutMinutes=100 * 365 * 24 * 60)
    assert (backlog(server), server.get(f"{NAMESPACE}/orphans")["ledgers"]) == (1, [])
    change(server, "x", 0)
    assert (last_sequence_id(server), backlog(server)) == (2, 2)


def test_a_rate_limit_does_not_keep_a_producer_from_returning(configured):
    """At the limit, the replay would take 200 seconds."""
    server = configured(**DEDUPLICATING)
    create(server, "x", "s", segments=2)
    with contextlib.closing(open_producer(server)) as link:
        assert server.call("POST", "/admin/v2/segments/public/default/x/0000-7fff-0/terminate")[0] == 204
        link.read = lambda: (None, None)
        for number in range(0, 400, 2):
            send_pair(link, number)
        until(lambda: backlog(server) == 200)
        server.kill9()
    server.settings["maxPublishRatePerTopicInMessages"] = 1
    server.start()
    change(server, "x", 0)
    assert (last_sequence_id(server), backlog(server)) == (399, 400)


@pytest.mark.long
def test_a_full_journal_is_replaced_but_not_while_the_metadata_store_is_away(start_cluster):
    def send_megabytes(numbers):
        for number in numbers:
            producer.send_async(bytes(MB), None, partition_key=["a", "key-1"][number % 2])
        producer.flush()

    running = start_cluster()
    server = running.broker(**DEDUPLICATING)
    for one in server, *running.bookies:
        one.announce(WITHOUT_STORE)
    create(server, "x", "s", segments=2)
    with connected(server) as client:
        options = {"batching_max_messages": 2, "batching_max_allowed_size_in_bytes": 3 * MB}
        options |= {"batching_enabled": True, "batching_max_publish_delay_ms": 600_000, "send_timeout_millis": 120_000}
        producer = client.create_producer("x", producer_name="wire", block_if_queue_full=True, **options)
        send_megabytes(range(2))
        (first,), _ = journals(running)
        with frozen(running.server.process):
            until(lambda: "metadata session lost" in server.log_text(), seconds=120)
            for start in range(0, 70, 2):
                send_megabytes(range(start, start + 2))
            assert producer.last_sequence_id() == 71

        def is_replaced():
            send_megabytes(range(2))
            named, ledgers = journals(running)
            return len(named) == len(ledgers) == 1 and named != [first]

        until(is_replaced, seconds=120)
        assert backlog(server) == producer.last_sequence_id() + 1


@pytest.mark.long
@pytest.mark.parametrize("lost", ["ledger", "node"])
def test_half_a_journal_keeps_nobody_out_and_does_not_stay(start_cluster, lost):
    running = start_cluster()
    server = running.broker(**DEDUPLICATING)
    create(server, "x", "s", segments=2)
    with contextlib.closing(open_producer(server)) as link:
        assert send_pair(link, 1) == wire.SEND_RECEIPT
        (node,), (ledger,) = journals(running)
        assert server.get(f"{NAMESPACE}/orphans")["ledgers"] == []
        server.kill9()
    etcdctl(running, "del", node if lost == "node" else ledger)
    server.announce('"level":"WARN"')
    server.start()
    assert (last_sequence_id(server), backlog(server)) == (2, 2)
    if lost == "node":
        code, text = command(server, "verify", "--repair", "--yes", "public/default")
        assert code == 0 and "created for persistent://public/default/x" in text, text
    else:
        # A producer waits at most two seconds for the deletion.
        until(lambda: not any(journals(running)), what="the deletion of the journal")
    assert journals(running) == ([], [])


def test_a_journal_ends_with_its_namespace(start_cluster):
    running = start_cluster()
    server = running.broker(**DEDUPLICATING, forceDeleteNamespaceAllowed="true")
    server.announce('"level":"WARN"')
    create(server, "x", "s", segments=2)
    with contextlib.closing(send_past_a_stuck_segment(server)):
        until(lambda: backlog(server) == 1)
        assert all(journals(running))
        assert server.call("DELETE", f"{NAMESPACE}?force=true")[0] == 204
    assert journals(running) == ([], [])
    assert [path for path in nodes(running) if path.startswith("/topics/public/default")] == []
