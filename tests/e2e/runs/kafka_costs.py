"""Measures what Kafka clients cost a standalone in disk, memory, network and CPU, and exits with 1 on a miss."""

import argparse
import contextlib
import os
import pathlib
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from confluent_kafka import ConsumerGroupTopicPartitions
from hulse import BINARY, Host, until
from kafka import KafkaConsumer, TopicPartition
from kafka_groups_wire import commit_from_outside
from kafka_records_wire import Wire, batch, keyed
from kafka_support import SECONDS, KafkaServer, result
from long_runs import Options, report, run_cases
from measuring import in_turns, medians, standalone
from processes import CpuMeter, cpu_seconds, disk_mb, peak_mb

PARTITION = "/admin/v2/persistent/public/default/t-partition-0"


def kafka_standalone(*arguments: str, binary: str = BINARY, under: tuple[str, ...] = ()) -> Any:
    def server(folder: pathlib.Path) -> KafkaServer:
        made = KafkaServer(folder, *arguments)
        made.binary, made.host = binary, Host(made.host.address, under)
        return made

    return standalone(kind=server)


def send_all(server: KafkaServer, batches: Iterable[bytes]) -> None:
    """Keeps five requests in flight, as Kafka's producer does."""
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        for one in batches:
            wire.send_produce("t", one)
            assert len(wire.awaited) < 5 or wire.produced()[0] == 0
        while wire.awaited:
            assert wire.produced()[0] == 0


def read_to(server: KafkaServer, end: int) -> None:
    """Reads only the headers of the batches, so that the client keeps up with the server."""
    with contextlib.closing(Wire(server.kafka_port)) as wire:
        for _ in wire.raw_batches("t", end):
            pass


def updates(keys: int, value: bytes, per_batch: int) -> list[bytes]:
    firsts = range(0, keys, per_batch)
    return [keyed(*((b"key%d" % key, value) for key in range(first, first + per_batch))) for first in firsts]


def disk(options: argparse.Namespace) -> None:
    """Updates 10 000 keys at 20 MB/s, with the default settings."""
    batches, samples = updates(10_000, os.urandom(1000), 100), []
    with kafka_standalone() as server:
        server.create_topic("t", config={"cleanup.policy": "compact"})
        for _ in range(options.disk_mb // 10):
            due = time.monotonic() + 0.5
            send_all(server, batches)
            samples.append(int(disk_mb(server.folder)))
            time.sleep(max(due - time.monotonic(), 0))
    peaks = [max(samples[len(samples) * part // 4 : len(samples) * (part + 1) // 4]) for part in range(4)]
    line = f"{options.disk_mb} MB of updates: the data directory had at most {peaks} MB in the four quarters"
    report(line, peaks[3] - peaks[1] < options.disk_mb / 8)


def keys(options: argparse.Namespace) -> None:
    """Compacts a number of keys, and ten times as many. The default number fills the memory for one pass."""
    compact_keys(options.keys)
    compact_keys(10 * options.keys)


def compact_keys(count: int) -> None:
    limit_mb = 128
    with kafka_standalone("--memory-limit", f"{limit_mb}MB") as server:
        server.create_topic("t", config={"cleanup.policy": "compact"})
        send_all(server, 2 * updates(count, b"value", 1000))
        until(lambda: server.call("PUT", f"{PARTITION}/compaction")[0] == 204, 600, "the start of the compaction")
        until(lambda: server.get(f"{PARTITION}/compaction")["status"] == "SUCCESS", 600, "the compaction")
        left = server.get(f"{PARTITION}/internalStats")["compactedLedger"]["entries"] * 1000
        peak = int(peak_mb(server.process.pid))
        line = f"{count} keys written twice: {left} records are left, peak {peak} MB of {limit_mb} MB"
        report(line, left == count and peak <= limit_mb)


def idle_partitions(options: argparse.Namespace) -> None:
    """Counts the bytes that a consumer exchanges for one record. Unlike librdkafka, kafka-python has fetch sessions."""
    with kafka_standalone() as server:
        server.create_topic("t", options.partitions + 1)
        consumer = KafkaConsumer(bootstrap_servers=server.bootstrap)
        partitions = [TopicPartition("t", index) for index in range(options.partitions + 1)]
        consumer.assign(partitions)
        for partition in partitions:
            consumer.seek(partition, 0)

        def total_after(records: int) -> float:
            for _ in range(records):
                send_all(server, [batch(bytes(100))])
                until(lambda: consumer.poll(1000), SECONDS, "the record")
            lines = server.get("/metrics/", True).splitlines()
            return sum(float(one.split("} ")[1].split()[0]) for one in lines if one.startswith("kop_server_NETWORK"))

        with contextlib.closing(consumer):
            before = total_after(10)
            each = (total_after(30) - before) / 30
    line = f"beside {options.partitions} idle partitions, producing and fetching 100 bytes takes {each:.0f} bytes"
    report(line, each < 1000)


def groups(options: argparse.Namespace) -> None:
    """Commits 100 offsets for each of many groups, and loads them all after kill -9."""
    with kafka_standalone() as server:
        server.create_topic("t", 100)

        def commit(first: int) -> None:
            with contextlib.closing(Wire(server.kafka_port)) as wire:
                for group in range(first, options.groups, 16):
                    assert commit_from_outside(wire, f"g{group}", "t", [group] * 100) == 0

        with ThreadPoolExecutor(16) as threads:
            list(threads.map(commit, range(16)))
        server.kill9()
        began = time.monotonic()
        server.start()
        admin = server.admin()
        until(lambda: len(admin.list_consumer_groups().result().valid) == options.groups, 600, "the groups")
        seconds, last = time.monotonic() - began, options.groups - 1
        found = result(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(f"g{last}")])).topic_partitions
        pid = server.process.pid
        line = f"{options.groups} groups loaded in {seconds:.1f} s, {cpu_seconds(pid):.2f} s of CPU"
        line += f", {peak_mb(pid):.0f} MB"
        report(line, [one.offset for one in found] == [last] * 100 and seconds < SECONDS)


def cpu_per_record(binary: str, records: int) -> tuple[float, float]:
    """Returns the microseconds for a record of 1 KB at full load with a consumer, and as a backlog after a restart."""
    with kafka_standalone(binary=binary) as server, ThreadPoolExecutor(1) as threads:
        server.create_topic("t")
        meter, reader = CpuMeter(server.process.pid), threads.submit(read_to, server, records)
        send_all(server, [batch(*[os.urandom(1024)] * 100)] * (records // 100))
        reader.result()
        full = meter.lap()
        server.stop()
        server.start()
        meter = CpuMeter(server.process.pid)
        read_to(server, records)
        return full * 1e6 / records, meter.lap() * 1e6 / records


def cpu(options: argparse.Namespace) -> None:
    binaries = [BINARY, *filter(None, [options.baseline])]
    sides = range(len(binaries))
    rounds = list(in_turns(sides, options.rounds, lambda side: cpu_per_record(binaries[side], options.records)))
    typical = [medians(one[side] for one in rounds) for side in sides]
    for case, own, baseline in zip(["full load", "reading a backlog"], typical[0], typical[-1], strict=True):
        compared = f", {own / baseline:.2f} of the baseline's {baseline:.2f} µs" if options.baseline else ""
        report(f"{case}: {own:.2f} µs per record{compared}", own <= baseline)


def count_instructions(binary: str, records: int, batches: int) -> int:
    """Counts from the start of a server to its end. Each batch is produced and fetched before the next."""
    with tempfile.NamedTemporaryFile("r") as counts:
        valgrind = ("valgrind", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={counts.name}")
        with kafka_standalone("--set=numIOThreads=1", binary=binary, under=valgrind) as server:
            server.create_topic("t")
            one = batch(*[os.urandom(1024)] * records)
            with contextlib.closing(Wire(server.kafka_port)) as wire:
                for offset in range(0, records * batches, records):
                    assert wire.produce("t", one) == (0, offset)
                    wire.send_fetch("t", [offset], wait_ms=10_000)
                    assert len(wire.answer().data) > 1024 * records
        return int(counts.read().split("summary:")[1])


def instructions(options: argparse.Namespace) -> None:
    """Unlike CPU time, this can be compared on a busy machine. It allows 2 % for the server's timers."""
    binaries = [BINARY, *filter(None, [options.baseline])]
    unused = {binary: count_instructions(binary, 1, 1) for binary in binaries}
    for records, batches in (1, 3000), (100, 1000):
        counts = [(count_instructions(one, records, batches) - unused[one]) // (records * batches) for one in binaries]
        compared = f", {counts[0] / counts[-1]:.3f} of the baseline's {counts[-1]}" if options.baseline else ""
        line = f"batches of {records}: {counts[0]} instructions per record{compared}"
        report(line, counts[0] <= 1.02 * counts[-1])


CASES = {
    "disk": disk,
    "keys": keys,
    "idle-partitions": idle_partitions,
    "groups": groups,
    "cpu": cpu,
    "instructions": instructions,
}


def main() -> None:
    parser = Options("bench kafka-costs", __doc__)
    parser.add("--cases", list(CASES)[:-1], "instructions needs valgrind", nargs="+", choices=CASES)
    parser.add("--disk-mb", 1600, "the size of all updates of the case disk")
    parser.add("--keys", 60_000, "a multiple of 1000")
    parser.add("--partitions", 2000, "the number of idle partitions")
    parser.add("--groups", 20_000)
    parser.add("--records", 600_000, "the records of one round of the case cpu; a multiple of 100")
    parser.add("--rounds", 3)
    parser.add("--baseline", about="another binary, whose CPU time must not be exceeded")
    options = parser.parse_args()
    run_cases(options.cases, lambda case, _: CASES[case](options))


if __name__ == "__main__":
    main()
