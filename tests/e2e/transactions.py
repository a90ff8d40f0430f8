"""Transactions with the Java client: exactly once under kill -9, what they cost, brokers of both kinds, Spring and Flink."""

import argparse
import collections
import os
import pathlib
import random
import re
import subprocess
import tempfile
import threading
import time

import pulsar

import cluster
import languages
from hulse import HERE, Server

# Of a round, as `Transforming` takes them.
MESSAGES = 4
SUBSCRIPTIONS = ["Shared", "Exclusive"]


def connect(server):
    return pulsar.Client(server.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))


def play(java, server, scenario, /, **properties):
    options = [f"-D{name}={value}" for name, value in properties.items()]
    return languages.run([java[0], *options, *java[1:]], server, scenario, seconds=3600)


def exactly_once(java, server, rounds, seed):
    """Each subscription commits `rounds` transactions; the server is killed after every tenth of them on average."""
    # What a producer sends again because the receipt was lost is no matter of transactions.
    assert server.call("POST", "/admin/v2/namespaces/public/default/deduplication", True)[0] == 204
    # A message may be sent again after its transaction has timed out.
    server.announce("aborting a transaction that its coordinator does not have")
    dice, count, text = random.Random(seed), rounds * MESSAGES, pulsar.schema.StringSchema()
    client = connect(server)
    for topic, name in [("left", "check"), ("right", "check"), *(("input", name) for name in SUBSCRIPTIONS)]:
        client.subscribe(topic, name, schema=text).close()
    producer = client.create_producer("input", schema=text, batching_enabled=True, batching_max_publish_delay_ms=60_000)
    for index in range(count):
        producer.send_async(str(index), lambda *_: None)
        # Batches that transactions cut through.
        if dice.random() < 0.3:
            producer.flush()
    producer.flush()
    client.close()

    command = [*java, server.url, server.web, "transform"]
    worker = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    watchdog = threading.Timer(120 + 2 * rounds, worker.kill)
    watchdog.start()
    kills, said, left = 0, [], dice.randint(10, 30)
    try:
        for line in worker.stdout:
            if line != "round\n":
                said.append(line)
            elif (left := left - 1) == 0:
                time.sleep(dice.uniform(0, 0.02))
                server.kill9()
                server.start()
                kills, left = kills + 1, dice.randint(10, 30)
        assert worker.wait() == 0, "".join(said[-40:])
    finally:
        watchdog.cancel()
        worker.kill()
    assert kills > 0

    client = connect(server)
    expected = collections.Counter(f"{name} {index}" for name in SUBSCRIPTIONS for index in range(count))
    for topic in ["left", "right"]:
        client.create_producer(topic, schema=text).send(".")
        consumer = client.subscribe(topic, "check", schema=text)
        found = collections.Counter(iter(lambda: consumer.receive(60_000).value(), "."))
        assert found == expected, f"{topic}, seed {seed}: lost {list(expected - found)}, doubled {list(found - expected)}"
    client.close()
    again = sum(line.startswith("again") for line in said)
    print(f"{count} messages copied once by each of 2 subscriptions to each of 2 topics; {kills} kills, {again} rounds begun again")


def first_message(java, server, subscriptions):
    """Seconds from the start after a crash to a message, where each subscription has a pending acknowledgement."""
    play(java, server, "hold", count=subscriptions)
    server.kill9()
    server.start()
    client = connect(server)
    assert client.subscribe("held", f"s{subscriptions - 1}").receive(60_000).data() == b"free"
    seconds = time.monotonic() - server.started
    client.close()
    return seconds


def costs(java, server, aborted):
    print(f"first message with 200 subscriptions that hold: {first_message(java, server, 200):.2f} s after the start")
    print(play(java, server, "transaction-times", server=server.process.pid), end="")
    # Caches and buffers come to their size.
    play(java, server, "abort", count=aborted // 5)
    before = server.rss_mb()
    play(java, server, "abort", count=aborted)
    print(f"{aborted} aborted transactions: {before:.0f} MB before, {server.rss_mb():.0f} MB after")


def frameworks(server):
    """Spring's listener and Flink's sink each fail once in the middle of a transaction; every number is there once."""
    client, text, numbers = connect(server), pulsar.schema.StringSchema(), list(range(100))
    client.subscribe("numbers", "s", schema=text).close()
    producer = client.create_producer("numbers", schema=text)
    for number in numbers:
        producer.send(str(number))
    opened = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "util")]
    for name, main, schema in [("spring", "hulse.Copying", text), ("flink", "hulse.Counting", pulsar.schema.BytesSchema())]:
        consumer = client.subscribe(name, "check", schema=schema)
        languages.run(languages.jvm(name, *opened, main), server)
        client.create_producer(name).send(b".")
        found = sorted(map(int, iter(lambda: consumer.receive(60_000).data(), b".")))
        assert found == numbers, f"{name}: {found}"
        stats = server.get(f"/admin/v2/persistent/public/default/{name}/stats")
        print(f"{name}: each number once; {stats['committedTxnCount']} transactions committed, {stats['abortedTxnCount']} aborted")
    client.close()


def handover(java, folder, segmented, batched):
    """Topics and coordinators with open transactions go from a broker of ours to the original, and back."""
    from test_java_broker import JavaBroker

    def leave(broker, topic):
        coordinator, sequence = re.search(r"open \((\d+),(\d+)\)", play(java, broker, "leave", topic=topic, company=64)).groups()
        return {"topic": topic, "coordinator": coordinator, "sequence": sequence}

    running, original = cluster.Cluster(folder, cluster.zookeeper(folder / "zk"), hosts=[HERE]), JavaBroker(folder / "java")
    original.settings["transactionCoordinatorEnabled"] = "true"
    original.settings["transactionBufferSegmentedSnapshotEnabled"] = str(segmented).lower()
    for log in ["Log", "PendingAck"]:
        original.settings[f"transaction{log}BatchedWriteEnabled"] = str(batched).lower()
        original.settings[f"transaction{log}BatchedWriteMaxDelayInMillis"] = "100"
    try:
        ours = running.broker(transactionCoordinatorEnabled="true")
        left = leave(ours, "there")
        ours.stop()
        print(play(java, original.start(running.store), "take-over", **left), end="")
        left = leave(original, "back")
        original.process.terminate()
        original.process.wait()
        print(play(java, ours.start(), "take-over", **left), end="")
        assert ("rewriting batched transaction log records" in ours.log_text()) == batched
        open_ones = {name: stats["ongoingTxnSize"] for name, stats in ours.get("/admin/v3/transactions/coordinatorStats").items()}
        assert set(open_ones.values()) == {0}, open_ones
    finally:
        if original.process:
            original.kill9()
        try:
            running.stop_brokers()
        finally:
            running.stop()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["exactly-once", "costs", "handover", "frameworks"])
    parser.add_argument("--rounds", type=int, default=1000, help="of exactly-once")
    parser.add_argument("--seed", type=int, default=1, help="of exactly-once")
    parser.add_argument("--aborted", type=int, default=1_000_000, help="of costs")
    parser.add_argument("--segmented", action="store_true", help="of handover: the original keeps its snapshots in segments")
    parser.add_argument("--batched", action="store_true", help="of handover: the original writes several records in one entry")
    options, java = parser.parse_args(), languages.java()
    with tempfile.TemporaryDirectory() as folder:
        if options.what == "handover":
            return handover(java, pathlib.Path(folder), options.segmented, options.batched)
        server = Server(os.path.join(folder, "data")).start()
        try:
            if options.what == "costs":
                costs(java, server, options.aborted)
            elif options.what == "frameworks":
                frameworks(server)
            else:
                exactly_once(java, server, options.rounds, options.seed)
        finally:
            server.stop()
        assert server.unannounced() == [], server.unannounced()


if __name__ == "__main__":
    main()
