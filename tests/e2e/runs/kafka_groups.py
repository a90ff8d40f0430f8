"""Two longer checks of consumer groups: the time to a new group's first record, and Java members of both protocols."""

import contextlib
import pathlib
import subprocess
import time
from typing import Any

from kafka_clients import java
from kafka_support import SECONDS, KafkaServer, consume, produce, result
from long_runs import Options, run_cases

FIRST_RECORD_MS = 300


def first_record(server: KafkaServer) -> None:
    """The first group also pays for creating the offsets topic, and each group for opening its partition."""
    server.create_topic("t")
    produce(server.producer(), "t", [b"m"])
    times = []
    for number, protocol in enumerate(["classic", "consumer"] * 3):
        began = time.monotonic()
        consumer = server.consumer(f"g{number}", group_protocol=protocol)
        consumer.subscribe(["t"])
        consume(consumer, 1)
        times.append(round((time.monotonic() - began) * 1000))
        consumer.close()
    print(f"first record of a new group, classic and KIP-848 in turn: {times} ms")
    assert max(times) <= FIRST_RECORD_MS, times


def mixed_group(server: KafkaServer) -> None:
    """Java members of both protocols and librdkafka share a group, which is classic again when two have left."""
    server.create_topic("t", 12)
    admin = server.admin()
    cooperative = "partition.assignment.strategy=org.apache.kafka.clients.consumer.CooperativeStickyAssignor"
    console = [*java(), "org.apache.kafka.tools.consumer.ConsoleConsumer", "--bootstrap-server", server.bootstrap]

    def wait_for(kind: str, shares: list[int], consumer: Any = None) -> None:
        deadline = time.monotonic() + 2 * SECONDS
        while True:
            if consumer is not None:
                consumer.poll(0)
            time.sleep(0.2)
            group = result(admin.describe_consumer_groups(["g"]))
            owned = [[one.partition for one in member.assignment.topic_partitions] for member in group.members]
            partitions = sorted(partition for share in owned for partition in share)
            if (group.type.name, sorted(map(len, owned)), partitions) == (kind, shares, list(range(12))):
                return
            assert time.monotonic() < deadline, f"expected a {kind} group with shares of {shares}, not {owned}"

    with contextlib.ExitStack() as running:

        def start(option: str) -> subprocess.Popen[bytes]:
            command = [*console, "--topic", "t", "--group", "g", "--consumer-property", option]
            process = running.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            running.callback(process.terminate)
            return process

        start(cooperative)
        wait_for("CLASSIC", [12])
        newer = start("group.protocol=consumer")
        consumer = server.consumer("g", group_protocol="consumer")
        consumer.subscribe(["t"])
        wait_for("CONSUMER", [4, 4, 4], consumer)
        consumer.close()
        newer.terminate()
        wait_for("CLASSIC", [12])


def main() -> None:
    parts = {"first-record": first_record, "mixed-group": mixed_group}
    parser = Options("clients kafka-groups", __doc__)
    parser.add("--only", about="run one check instead of both", choices=parts)
    only = parser.parse_args().only

    def play(part: str, folder: pathlib.Path) -> None:
        with KafkaServer(folder / "data").running() as server:
            parts[part](server)
        assert server.unannounced() == [], server.unannounced()[:5]

    run_cases([only] if only else parts, play)


if __name__ == "__main__":
    main()
