"""The deletion of a queue does not touch the next queue of that name, on the reference deployment.

The simulation delays each step of each kind of deletion (`scripted/late_steps.rs`). These tests use real processes.
"""

import concurrent.futures
import contextlib
import os
import signal
import time

import pika
import pytest
from hulse import ANSWER_SECONDS, until
from nodes import AFTER_A_FAULT
from reference import OWNER, running_reference

CLIENTS = 20
# The sum over all clients.
ROUNDS = int(os.environ.get("HULSE_TEST_QUEUE_ROUNDS", "1000"))
MESSAGES = [b"%d" % number for number in range(20)]
PAUSE_SECONDS = 5
NOT_FOUND = 404


class Client:
    """A connection of AMQP whose channel is opened again after the broker has closed it."""

    def __init__(self, reference, node):
        self.connection = reference.login(OWNER).amqp(node.host.address, heartbeat=0)
        self.opened = None

    @property
    def channel(self):
        if not (self.opened and self.opened.is_open):
            self.opened = self.connection.channel()
            self.opened.confirm_delivery()
        return self.opened

    def fill(self, queue, bodies):
        self.channel.queue_declare(queue, durable=True)
        for body in bodies:
            self.channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2), mandatory=True)

    def count(self, queue):
        """Returns the number of messages, or `None` if there is no such queue."""
        try:
            return self.channel.queue_declare(queue, passive=True).method.message_count
        except pika.exceptions.ChannelClosedByBroker as closed:
            if closed.reply_code != NOT_FOUND:
                raise
            return None

    def drain(self, queue):
        """Returns the messages, or `None` if there is no such queue."""
        if self.count(queue) is None:
            return None
        return list(iter(lambda: self.channel.basic_get(queue, auto_ack=True)[2], None))

    def close(self):
        if self.connection.is_open:
            self.connection.close()


@contextlib.contextmanager
def paused(node):
    node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


def replace_during_a_pause(reference, pool, queues):
    """Pauses the first node while it deletes the queues, and returns those that were declared again meanwhile."""
    node, other = reference.all[0], Client(reference, reference.all[1])
    deleters = {queue: Client(reference, node) for queue in queues}
    for queue, client in deleters.items():
        client.fill(queue, [b"old"])

    def delete(queue):
        # Whatever this client is told, the next queue must stay.
        with contextlib.suppress(pika.exceptions.AMQPError):
            deleters[queue].channel.queue_delete(queue)
            deleters[queue].close()

    # The deletions begin one after the other, so the pause meets each at another step.
    deletions = {}
    for queue in queues:
        deletions[queue] = pool.submit(delete, queue)
        if concurrent.futures.wait(deletions.values(), 0.005, concurrent.futures.FIRST_COMPLETED).done:
            break
    concurrent.futures.wait(deletions.values(), ANSWER_SECONDS, concurrent.futures.FIRST_COMPLETED)
    with paused(node):
        time.sleep(PAUSE_SECONDS)
        # A request that the node has not read yet may rightly delete the next queue. Its queue is still there.
        begun = [queue for queue, deletion in deletions.items() if not deletion.done() and other.count(queue) is None]
        for queue in begun:
            other.fill(queue, MESSAGES)
    assert not concurrent.futures.wait(deletions.values(), ANSWER_SECONDS).not_done
    until(node.healthy, ANSWER_SECONDS, "the health check")
    for client in [other, *deleters.values()]:
        client.close()
    return begun


@pytest.mark.long
def test_a_node_that_pauses_in_a_deletion_spares_the_next_queue(tmp_path):
    # The pause lasts until the other nodes have finished the deletions. An expired session would hide a late step.
    with (
        running_reference(tmp_path, metadataStoreSessionTimeoutMillis=240_000) as reference,
        concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool,
    ):
        for node in reference.all:
            node.announce(AFTER_A_FAULT)
        replaced = []
        for attempt in range(5):
            replaced += replace_during_a_pause(reference, pool, [f"q{attempt}-{number}" for number in range(CLIENTS)])
            if len(replaced) >= CLIENTS // 2:
                break
        assert replaced, "no pause has met a deletion"
        reference.request("PUT", "/admin/v2/namespaces/public/default/unload")
        with contextlib.closing(Client(reference, reference.all[2])) as reader:
            found = {queue: reader.drain(queue) for queue in replaced}
        harmed = {queue: bodies for queue, bodies in found.items() if bodies != MESSAGES}
        assert not harmed, f"{len(harmed)} of {len(replaced)} queues have lost their messages: {harmed}"


@pytest.mark.long
def test_a_queue_that_is_declared_and_deleted_again_and_again_never_vanishes(tmp_path):
    def play(number):
        """Returns what went wrong in the rounds of one client."""
        queue, failures = f"q{number}", []
        with contextlib.closing(Client(reference, reference.all[number % 3])) as client:
            for turn in range(number, ROUNDS, CLIENTS):
                try:
                    client.fill(queue, [b"%d" % turn])
                    if (count := client.count(queue)) != 1:
                        failures.append(f"round {turn}: {queue} has {count} messages")
                except (
                    pika.exceptions.ChannelClosedByBroker,
                    pika.exceptions.UnroutableError,
                    pika.exceptions.NackError,
                ) as error:
                    failures.append(f"round {turn}: {queue}: {error!r}")
                client.channel.queue_delete(queue)
        return failures

    with running_reference(tmp_path) as reference, concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
        for node in reference.all:
            # The deployment's etcd is not compacted, and many rounds last long enough for a forecast.
            node.announce("the metadata store is filling")
        failures = [failure for of_client in pool.map(play, range(CLIENTS)) for failure in of_client]
        assert not failures, f"{len(failures)} of {ROUNDS} rounds have failed: {failures}"
