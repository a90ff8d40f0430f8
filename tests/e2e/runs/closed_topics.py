"""Measures what reading costs in writes, on a standalone server.

lag-monitor    Asks for the ends of 6 000 unused Kafka partitions after a restart.
first-publish  Connects a producer to a closed topic, and waits for its first receipt.
slow-backup    Copies 160 MB at 1 MB/s, beside 5 MB/s that are consumed at once, on a disk of 1 GB. It needs root.

With PROGRAM, each case also runs on that `hulse`, which should have the same build profile. It has no targets.
"""

import contextlib
import os
import pathlib
import signal
import statistics
import subprocess
import time
from collections.abc import Iterator

import pulsar
from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec
from disks import own_disk
from hulse import ANSWER_SECONDS, BINARY
from kafka_support import KafkaServer
from long_runs import Options, report, run_cases
from processes import CpuMeter, disk_mb, written_mb
from pulsar_support import connected, send_each

PARTITIONS, PARTITIONS_OF_A_TOPIC = 6000, 200
CLOSED_TOPICS = 200
DISK_MB, BACKUP_MB, BACKUP_MB_A_SECOND, TRAFFIC_MB_A_SECOND = 1024, 160, 1, 5


@contextlib.contextmanager
def running(folder: pathlib.Path, binary: str) -> Iterator[KafkaServer]:
    server = KafkaServer(folder)
    server.binary = binary
    # An open log would keep its disk from being unmounted.
    with server.running(), server.log:
        yield server


def lag_monitor(folder: pathlib.Path, binaries: dict[str, str]) -> None:
    topics = [f"t{number}" for number in range(PARTITIONS // PARTITIONS_OF_A_TOPIC)]
    partitions = [TopicPartition(topic, number) for topic in topics for number in range(PARTITIONS_OF_A_TOPIC)]
    for name, binary in binaries.items():
        with running(folder / name, binary) as server:
            for topic in topics:
                server.create_topic(topic, PARTITIONS_OF_A_TOPIC)
            producer = server.producer(message_timeout_ms=0)
            for partition in partitions:
                producer.produce(partition.topic, b"x", partition=partition.partition)
            assert producer.flush(ANSWER_SECONDS) == 0
            del producer
        with running(folder / name, binary) as server:
            admin, cpu = server.admin(), CpuMeter(server.process.pid)
            for request in range(1, 5):
                began, before = time.monotonic(), written_mb(server.process.pid)
                ends = admin.list_offsets(dict.fromkeys(partitions, OffsetSpec.latest()), request_timeout=120)
                assert {end.result().offset for end in ends.values()} == {1}
                seconds, written = time.monotonic() - began, written_mb(server.process.pid) - before
                # The first request reads each partition's metadata and its last entry.
                is_met = binary != BINARY or request == 1 or (seconds < 1 and written == 0)
                figures = f"{seconds:.2f} s, {cpu.lap():.2f} s of the server's CPU, {written:.1f} MB written"
                report(f"  {name}, request {request}: {figures}", is_met)


def first_publish(folder: pathlib.Path, binaries: dict[str, str]) -> None:
    topics = [f"t{number}" for number in range(CLOSED_TOPICS)]
    for name, binary in binaries.items():
        with running(folder / name, binary) as server, connected(server) as client:
            for topic in topics:
                client.subscribe(topic, "s").close()
                send_each(client, topic, [b"x"], batching_enabled=False)
    times: dict[str, list[float]] = {name: [] for name in binaries}
    with contextlib.ExitStack() as stack:
        servers = {name: stack.enter_context(running(folder / name, binary)) for name, binary in binaries.items()}
        clients = {name: stack.enter_context(connected(server)) for name, server in servers.items()}
        for topic in topics:
            for name, client in clients.items():
                began = time.monotonic()
                producer = client.create_producer(topic, batching_enabled=False)
                producer.send(b"x")
                times[name].append(time.monotonic() - began)
                producer.close()
    medians = {name: statistics.median(times[name]) * 1000 for name in binaries}
    for name, median in medians.items():
        report(f"  {name}: median {median:.1f} ms, {median / medians['this']:.2f} times this build's")


def slow_backup(folder: pathlib.Path, binaries: dict[str, str]) -> None:
    payload = os.urandom(1 << 20)
    for name, binary in binaries.items():
        (folder / name).mkdir()
        copy = folder / f"{name}-copy"
        with (
            own_disk(folder / name, DISK_MB) as disk,
            running(data := disk / "data", binary) as server,
            connected(server) as client,
        ):
            client.subscribe("kept", "s").close()
            send_each(client, "kept", [payload] * BACKUP_MB)
            consumer, producer = client.subscribe("traffic", "s"), client.create_producer("traffic")
            before = highest = disk_mb(data)
            began, sent = time.monotonic(), 0
            backup = subprocess.Popen([binary, "backup", "--data-dir", data, copy], stdout=subprocess.DEVNULL)
            while backup.poll() is None:
                seconds = time.monotonic() - began
                if disk_mb(copy) < seconds * BACKUP_MB_A_SECOND:
                    backup.send_signal(signal.SIGCONT)
                    time.sleep(0.002)
                backup.send_signal(signal.SIGSTOP)
                if sent < seconds * TRAFFIC_MB_A_SECOND:
                    try:
                        producer.send(payload)
                    except pulsar.PulsarException:
                        # The disk is full.
                        backup.kill()
                        continue
                    consumer.acknowledge(consumer.receive(ANSWER_SECONDS * 1000))
                    sent, highest = sent + 1, max(highest, disk_mb(data))
                time.sleep(0.02)
            is_met = binary != BINARY or (backup.returncode == 0 and highest - before < sent / 2)
            figures = f"{before:.0f} MB before, at most {highest:.0f} MB beside {sent} MB of traffic"
            report(f"  {name}: {figures}; the backup's exit code is {backup.returncode}", is_met)


CASES = {"lag-monitor": lag_monitor, "first-publish": first_publish, "slow-backup": slow_backup}


def main() -> None:
    parser = Options("bench closed-topics", __doc__)
    parser.add("other", about="another `hulse`, such as the previous release", metavar="PROGRAM", nargs="?")
    parser.add_list("--cases", CASES)
    options = parser.parse_args()
    binaries = {"this": BINARY} | ({"other": options.other} if options.other else {})
    run_cases(options.cases, lambda name, folder: CASES[name](folder, binaries))


if __name__ == "__main__":
    main()
