"""Runs a Flink job with state from a Pulsar source to a Pulsar sink, on three nodes behind a proxy. Kills a node, kills
the job and restores it from its checkpoint, and then kills both at once. Each input must have exactly one output."""

import contextlib
import pathlib
import random
import re
import subprocess
import tempfile
import time

import languages
import pulsar
from hulse import until
from long_runs import Deliveries, Options, kill_under_load
from nodes import AFTER_A_FAULT, running_nodes
from proxies import Proxy
from pulsar_support import send_all
from sql_engines import FLINK_OPTIONS

TOPICS, TRANSACTIONS = "/admin/v2/persistent/public/default", "/admin/v3/transactions"
FAULTS = [("node",), ("job",), ("node", "job")]
# The inputs for each fault. The job takes at least five seconds for them.
SHARE = 1000
PARTITIONS = 4
# For hangs, not for speed.
PATIENCE = 240


class Job:
    """`Ranking.java`, with all of Flink in one process."""

    def __init__(self, folder, url):
        self.checkpoints, self.log, self.process = folder / "checkpoints", folder / "flink.log", None
        self.command = [*languages.jvm("flink", *FLINK_OPTIONS, "hulse.Ranking"), url, self.checkpoints.as_uri()]

    def start(self):
        complete = [path.parent for path in self.checkpoints.glob("*/chk-*/_metadata")]
        latest = sorted(complete, key=lambda path: int(path.name.removeprefix("chk-")))[-1:]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen([*self.command, *latest], stdin=subprocess.PIPE, stdout=log, stderr=log)

    def covered(self):
        """Returns the number of inputs before the latest checkpoint. The backlog can lag behind it."""
        log = self.log.read_text()
        assert self.process.poll() is None, f"Flink has ended: {log[-8000:]}"
        return sum(map(int, dict(re.findall(r"task (\d) has covered (\d+)\.", log)).values()))

    def wait_for(self, count):
        until(lambda: self.covered() >= count or time.sleep(0.1), PATIENCE, f"{count} inputs", self.covered)

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def close(self):
        if self.process and self.process.poll() is None:
            self.kill()

    def stop(self):
        self.process.communicate(timeout=PATIENCE)
        assert self.process.returncode == 0, self.log.read_text()[-8000:]


def publish_inputs(client, numbers):
    """Sends no batches, because the connector skips the rest of a batch in which a checkpoint has fallen."""
    producer = client.create_producer("numbers", send_timeout_millis=0, block_if_queue_full=True)
    send_all(producer, [b"%d" % number for number in numbers], PATIENCE, is_keyed=True)
    producer.close()


def abort(nodes, path):
    """Returns whether a node has aborted the transaction. Its coordinator may be moving to a node that has returned."""
    answers = [node.call("POST", path) for node in nodes]
    if all(status != 204 for status, _ in answers):
        print(f"{path} is tried again after {answers}", flush=True)
        time.sleep(1)
        return False
    return True


def abort_orphans(nodes):
    """Aborts what the job had begun when it went back to a checkpoint. That would hold readers until its timeout."""
    orphans = nodes[0].get(f"{TRANSACTIONS}/slowTransactions/0")
    for name in orphans:
        path = f"{TRANSACTIONS}/abortTransaction/{name.strip('()').replace(',', '/')}"
        until(lambda path=path: abort(nodes, path), PATIENCE, f"the abort of {name}")
    return len(orphans)


def check(client, count):
    found = []
    for topic in (f"ranks-partition-{index}" for index in range(PARTITIONS)):
        client.create_producer(topic).send(b".")
        consumer = client.subscribe(topic, "check")
        while (output := consumer.receive(PATIENCE * 1000).data()) != b".":
            found.append(tuple(map(int, output.split())))
    for what, expected, actual in [
        ("numbers", range(count), (number for number, _ in found)),
        ("ranks", ((n % 10, n // 10) for n in range(count)), ((number % 10, rank) for number, rank in found)),
    ]:
        outputs = Deliveries.of(expected, list(actual))
        assert outputs.is_once_each, f"{what}: {outputs}"


def run(nodes, client, job, options):
    rng, count = random.Random(options.seed), SHARE * len(FAULTS) * options.rounds
    firsts = range(0, count, SHARE)
    for topic in ("numbers", "ranks"):
        assert nodes[0].call("PUT", f"{TOPICS}/{topic}/partitions", PARTITIONS)[0] == 204
    assert nodes[0].call("PUT", f"{TOPICS}/numbers/subscription/flink")[0] == 204
    assert nodes[0].call("PUT", f"{TOPICS}/ranks/subscription/check")[0] == 204
    # A producer sends a message again if a kill has taken its receipt.
    assert nodes[0].call("POST", "/admin/v2/namespaces/public/default/deduplication", True)[0] == 204

    def load():
        for first in firsts:
            publish_inputs(client, range(first, first + SHARE))
            job.wait_for(first + 1)
            yield first

    def kill(number):
        fault, published = FAULTS[number % len(FAULTS)], firsts[number] + SHARE
        owner = owner_of(nodes, rng.choice(("numbers", "ranks")), rng.randrange(PARTITIONS))
        time.sleep(rng.random() / 2)
        left = published - job.covered()
        if "node" in fault:
            owner.kill9()
        if "job" in fault:
            job.kill()
            job.start()
        job.wait_for(published)
        if "node" in fault:
            owner.start()
        print(f"killed the {' and the '.join(fault)} with {left} of {SHARE} inputs left", flush=True)

    job.start()
    kill_under_load(load(), firsts, kill)
    job.stop()
    orphans = abort_orphans(nodes)
    check(client, count)
    print(f"{count} inputs have one output each, and the state is exact; {orphans} transactions were left to abort")


def owner_of(nodes, topic, partition):
    url = nodes[0].get(f"/lookup/v2/topic/persistent/public/default/{topic}-partition-{partition}")["brokerUrl"]
    return next(node for node in nodes if url.endswith(f":{node.port}"))


def main():
    parser = Options("soak flink", __doc__)
    parser.add("--rounds", 3, "of the three faults")
    parser.add("--seed", 1, "of the kills")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(running_nodes(folder))
        nodes = cluster.start(3)
        cluster.announce(AFTER_A_FAULT)
        # The connector's client cannot start its transactions while one address of a list is down.
        proxy = Proxy(folder / "proxy", settings={"metadataStoreUrl": cluster.server.store}).start()
        stack.callback(proxy.kill9)
        client = pulsar.Client(proxy.url, logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, f"{folder}/client.log"))
        stack.callback(client.close)
        run(nodes, client, stack.enter_context(contextlib.closing(Job(folder, proxy.url))), options)


if __name__ == "__main__":
    main()
