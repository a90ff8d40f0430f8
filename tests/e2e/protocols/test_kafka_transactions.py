"""Idempotent producers and transactions over Kafka's protocol, with librdkafka and with single requests."""

import contextlib
import socket
import struct
import threading

import confluent_kafka
import pulsar
import pytest
import wire
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from hulse import free_port, until
from kafka_records_wire import Wire
from kafka_support import SECONDS, client_options, kafka  # noqa: F401
from kafka_transactions_wire import TransactionalWire
from nodes import AFTER_A_FAULT
from wire import field

PRODUCE, DESCRIBE_TRANSACTIONS, LIST_TRANSACTIONS = 0, 65, 66
NEW_TXN, ADD_PARTITION_TO_TXN, END_TXN, TC_CLIENT_CONNECT = 50, 52, 56, 62
TOPICS = "/admin/v2/persistent/public/default"


@pytest.fixture
def server(kafka):  # noqa: F811
    return create_topics(kafka())


def broker_with_kafka(running):
    port = free_port()
    broker = running.broker(kafkaListeners=f"PLAINTEXT://127.0.0.1:{port}", transactionCoordinatorEnabled="true")
    # The broker that is stopped last sees the other one close its connection.
    broker.announce("connection lost")
    broker.bootstrap = f"127.0.0.1:{port}"
    return broker


def create_topics(server, partitions=2):
    retention = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
    assert server.call("POST", "/admin/v2/namespaces/public/default/retention", retention)[0] == 204
    for name in ("in", "out"):
        assert server.call("PUT", f"{TOPICS}/{name}/partitions", partitions)[0] == 204
    return server


def producer(server, name="t", **settings):
    quick = {"retry.backoff.ms": 10, "linger.ms": 0}
    one = confluent_kafka.Producer(client_options(server.bootstrap, transactional_id=name) | quick | settings)
    one.list_topics("out", SECONDS)
    one.init_transactions(SECONDS)
    return one


def begin(one, value, partitions=2):
    """Begins a transaction, and stores the value in each partition."""
    one.begin_transaction()
    for partition in range(partitions):
        one.produce("out", value, partition=partition)
    assert one.flush(SECONDS) == 0


def consumer(server, isolation="read_committed"):
    settings = {"group.id": "g", "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 20}
    settings |= client_options(server.bootstrap, isolation_level=isolation)
    return contextlib.closing(confluent_kafka.Consumer(settings))


def read(server, isolation="read_committed", partitions=2):
    """Returns the values of each partition, and the offsets at which the consumer has found their ends."""
    values, ends = [[] for _ in range(partitions)], {}
    with consumer(server, isolation) as one:
        one.assign([TopicPartition("out", partition, 0) for partition in range(partitions)])
        while len(ends) < partitions:
            message = one.poll(SECONDS)
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF
                ends[message.partition()] = message.offset()
            else:
                values[message.partition()].append(message.value().decode())
    return values, [ends[partition] for partition in range(partitions)]


def send_offset(server, one, offset):
    with consumer(server) as member:
        one.send_offsets_to_transaction([TopicPartition("in", 0, offset)], member.consumer_group_metadata(), SECONDS)


def committed(server):
    with consumer(server) as member:
        return member.committed([TopicPartition("in", 0)], SECONDS)[0].offset


@contextlib.contextmanager
def sent(server, key, version, body, is_flexible=False):
    """Sends one request over a new connection, and yields a function that returns the body of the response."""
    with socket.create_connection(("127.0.0.1", server.kafka_port), SECONDS) as connection:
        request = struct.pack(">hhih", key, version, 1, 0) + b"\0" * is_flexible + body
        connection.sendall(struct.pack(">i", len(request)) + request)
        with connection.makefile("rb") as stream:
            yield lambda: stream.read(*struct.unpack(">i", stream.read(4)))[4 + is_flexible :]


def idempotent_batch(server, sequence, epoch=0):
    """Sends one record of producer 7 to partition 0."""
    record = b"\x0e\0\0\0\x01\x02" + str(sequence).encode() + b"\0"
    covered = struct.pack(">hiqqqhii", 0, 0, 1, 1, 7, epoch, sequence, 1) + record
    batch = struct.pack(">qiibI", 0, len(covered) + 9, -1, 2, wire.crc32c(covered)) + covered
    return sent(server, PRODUCE, 3, struct.pack(">hhiih3siii", -1, -1, 30_000, 1, 3, b"out", 1, 0, len(batch)) + batch)


def produce(server, sequence, epoch=0):
    """Returns the error code and the offset."""
    with idempotent_batch(server, sequence, epoch) as response:
        return struct.unpack_from(">hq", response(), 17)


@pytest.mark.parametrize("between", ["nothing", "unload", "kill"])
def test_a_batch_whose_answer_was_lost_is_stored_once(server, between):
    assert produce(server, 0) == (0, 0)
    with idempotent_batch(server, 1):
        until(lambda: server.get(f"{TOPICS}/out-partition-0/stats")["msgInCounter"] == 2, what="the write")
    if between == "unload":
        assert server.call("PUT", f"{TOPICS}/out-partition-0/unload")[0] == 204
    elif between == "kill":
        server.kill9()
        server.start()
    assert [produce(server, sequence) for sequence in (1, 0, 2)] == [(0, 1), (0, 0), (0, 2)]
    assert produce(server, 4)[0] == KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert produce(server, 0, epoch=1) == (0, 3)
    assert produce(server, 3)[0] == KafkaError.INVALID_PRODUCER_EPOCH
    assert read(server, partitions=1) == ([["0", "1", "2", "0"]], [4])


def test_only_committed_messages_and_offsets_are_seen(server):
    one = producer(server)
    begin(one, "aborted")
    send_offset(server, one, 5)
    one.abort_transaction(SECONDS)
    assert committed(server) == confluent_kafka.OFFSET_INVALID
    begin(one, "committed")
    send_offset(server, one, 7)
    one.commit_transaction(SECONDS)
    assert committed(server) == 7
    # The consumers pass the markers, the last of which ends each partition.
    assert read(server) == ([["committed"]] * 2, [4, 4])
    assert read(server, "read_uncommitted") == ([["aborted", "committed"]] * 2, [4, 4])
    with contextlib.closing(pulsar.Client(server.url)) as client:
        for partition in range(2):
            reader = client.create_reader(f"out-partition-{partition}", pulsar.MessageId.earliest)
            assert reader.read_next(SECONDS * 1000).data() == b"committed"


def test_late_requests_do_not_reach_the_next_transaction(server):
    with contextlib.closing(Wire(server.kafka_port)) as connection:
        connection.send(18, 4, b"\0\2a\0021\0")
        assert b"transaction.version\0\2\0\2" in connection.answer().data
        one, late = TransactionalWire(connection, "out"), []
        for number, commits in enumerate([True, False, True, False]):
            assert [one.send(one.record(b"k", b"%d" % number)), one.send(one.offset(number))] == [0, 0]
            fenced = [KafkaError.INVALID_PRODUCER_EPOCH] * 2 + [KafkaError.PRODUCER_FENCED]
            assert [one.send(request) for request in late] == fenced * number
            late += [one.record(b"k", b"late"), one.offset(99), one.end(commits)]
            assert (one.send(late[-1]), one.rest.take("qh")[1]) == (0, number + 1)
    assert read(server, partitions=1) == ([["0", "2"]], [8])
    with contextlib.closing(server.consumer("out")) as member:
        assert member.committed([TopicPartition("out", 0)], SECONDS)[0].offset == 2


def test_a_second_producer_fences_the_first(server):
    first = producer(server)
    begin(first, "first")
    second = producer(server)
    with pytest.raises(KafkaException) as refused:
        first.commit_transaction(SECONDS)
    assert refused.value.args[0].code() == KafkaError._FENCED
    begin(second, "second")
    with sent(server, LIST_TRANSACTIONS, 0, b"\x01\x01\0", is_flexible=True) as response:
        listed = response()
    assert listed[4:10] == b"\0\0\x01\x02\x02t" and listed[18:] == b"\x08Ongoing\0\0"
    with sent(server, DESCRIBE_TRANSACTIONS, 0, b"\x02\x02t\0", is_flexible=True) as response:
        described = response()
    assert described[4:17] == b"\x02\0\0\x02t\x08Ongoing"
    assert described[29:] == listed[10:18] + b"\0\x01\x02\x04out\x03" + struct.pack(">ii", 0, 1) + b"\0\0\0"
    second.commit_transaction(SECONDS)
    assert read(server)[0] == [["second"]] * 2


def test_an_open_transaction_holds_readers_back_and_survives_a_crash(server):
    slow, quick = producer(server, "slow"), producer(server, "quick")
    begin(slow, "slow")
    send_offset(server, slow, 3)
    begin(quick, "quick")
    quick.commit_transaction(SECONDS)
    assert read(server) == ([[], []], [0, 0])
    server.kill9()
    server.start()
    assert read(server) == ([[], []], [0, 0])
    slow.commit_transaction(SECONDS)
    assert (read(server)[0], committed(server)) == ([["slow", "quick"]] * 2, 3)


def test_a_transaction_times_out_although_no_kafka_client_returns(server):
    lost = producer(server, **{"transaction.timeout.ms": 5000, "socket.timeout.ms": 2000})
    begin(lost, "lost")
    server.kill9()
    del lost
    server.start()
    with contextlib.closing(pulsar.Client(server.url)) as client:
        client.create_producer("out-partition-0").send(b"later")
        reader = client.create_reader("out-partition-0", pulsar.MessageId.earliest)
        assert reader.read_next(SECONDS * 1000).data() == b"later"
    assert read(server, partitions=1) == ([["later"]], [3])


def test_consumers_pass_pulsars_transactions_and_markers(server):
    topic = "persistent://public/default/out-partition-0"
    with contextlib.closing(wire.Connection(server.port, SECONDS)) as connection:

        def ask(kind, body):
            connection.command(kind, field(1, 9) + body)
            return connection.read()[1]

        ask(TC_CLIENT_CONNECT, field(2, 0))
        wire.create_producer(connection, topic)
        for sequence, (value, action) in enumerate([(b"committed", 0), (b"aborted", 1)]):
            transaction = ask(NEW_TXN, field(2, 600_000) + field(3, 0)).get(2, 0)
            named = field(2, transaction) + field(3, 0)
            ask(ADD_PARTITION_TO_TXN, named + field(4, topic))
            wire.send(connection, value, sequence=sequence, transaction=transaction)
            assert read(server, partitions=1)[1] == [2 * sequence]
            ask(END_TXN, named + field(4, action))
        # Another cluster's replicator ends the topic with a snapshot of replicated subscriptions.
        connection.command(wire.PRODUCER, field(1, topic) + field(2, 2) + field(3, 2) + field(4, "pulsar.repl.other"))
        connection.read()
        wire.send(connection, b"", producer=2, more=field(5, "other") + field(20, 12))
    assert read(server, partitions=1) == ([["committed"]], [5])


@pytest.mark.long
def test_transactions_span_brokers_and_outlive_their_coordinators(start_cluster):
    running = start_cluster(bookies=3)
    brokers = [broker_with_kafka(running) for _ in range(2)]
    server, count = create_topics(brokers[0], partitions=8), 8
    # Each broker has a partition, so one of them is not the transaction's coordinator.
    for partition in range(count):
        lookup = f"/lookup/v2/topic/persistent/public/default/out-partition-{partition}"
        brokers[partition % 2].get(f"{lookup}?authoritative=true")
    one = producer(server)
    for number, is_committed in enumerate([True, False, True, True]):
        begin(one, f"{number}a", count)
        send_offset(server, one, number)
        if number == 2:
            assert server.call("PUT", "/admin/v2/namespaces/public/__kafka/unload")[0] == 204
        for partition in range(count):
            one.produce("out", f"{number}b", partition=partition)
        assert one.flush(SECONDS) == 0
        (one.commit_transaction if is_committed else one.abort_transaction)(SECONDS)
        assert committed(server) == (number if is_committed else number - 1)
    assert len({partition.leader for partition in one.list_topics("out").topics["out"].partitions.values()}) == 2
    assert read(server, partitions=count)[0] == [["0a", "0b", "2a", "2b", "3a", "3b"]] * count


@pytest.mark.long
def test_offsets_are_sent_after_the_coordinator_of_the_group_has_left(start_cluster):
    running = start_cluster()
    leaving = create_topics(broker_with_kafka(running))
    one = producer(leaving)
    begin(one, "before")
    send_offset(leaving, one, 0)
    staying = broker_with_kafka(running)
    staying.announce(AFTER_A_FAULT)
    for client in (one, confluent_kafka.Producer(client_options(staying.bootstrap))):
        until(lambda client=client: len(client.list_topics("out", SECONDS).brokers) == 2, what="both brokers")
    send_offset(leaving, one, 1)
    leaving.stop()
    # No connection changes its state after this, which would wake the client.
    one.commit_transaction(SECONDS)
    begin(one, "after")
    # The client ignores its timeout where it hangs.
    sending = threading.Thread(target=send_offset, args=(staying, one, 2), daemon=True)
    sending.start()
    sending.join(SECONDS)
    assert not sending.is_alive()
    one.commit_transaction(SECONDS)
    assert committed(staying) == 2
