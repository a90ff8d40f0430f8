"""Measures what a large installation depends on, with real processes and default settings.

placement  New topics on 12 nodes in three zones: how many partitions each node leads.
splits     Three nodes split their bundles while a Kafka producer writes to all partitions.
groups     Kafka groups with many topics, and with thousands of members.
deletion   The time to delete a topic of 1 000 partitions that hold records.
scrapes    The size and the CPU time of the metrics of 5 000 topics, for one scrape and for twenty at once.
"""

import collections
import concurrent.futures
import contextlib
import pathlib
import re
import resource
import struct
import time
import urllib.request
from collections.abc import Iterator
from typing import Any

from confluent_kafka.admin import AdminClient, NewTopic
from hulse import ANSWER_SECONDS, free_port, until
from kafka_groups_wire import joined, send_join, send_sync, sized, synced
from kafka_records_wire import PRODUCE, Wire, batch, one_topic, string
from kafka_support import KafkaServer, client_options, result
from long_runs import Options, report, run_cases
from nodes import AFTER_A_FAULT, Node, running_nodes
from processes import CpuMeter

PARTITIONS = 1000
ZONES = 3


@contextlib.contextmanager
def kafka_nodes(folder: pathlib.Path, count: int, memory: str) -> Iterator[tuple[list[Node], str]]:
    """Yields the nodes, and the Kafka address of the first."""
    with running_nodes(folder) as nodes:
        port = free_port()
        for _ in range(count):
            node = nodes.add("--memory-limit", memory)
            node.settings["kafkaListeners"] = f"PLAINTEXT://{node.host.address}:{port}"
            node.start()
        # So many processes on few cores are slow at times, and warn of that.
        nodes.announce(AFTER_A_FAULT)
        yield nodes.all, f"{nodes.all[0].host.address}:{port}"


def write_to_all(admin: Any, topic: str) -> int:
    """Sends a record to each partition, and returns the number of those that were refused. Nothing is retried."""
    found, record, refused = admin.list_topics(topic, ANSWER_SECONDS), sized(batch(b"record")), 0
    by_leader = collections.defaultdict(list)
    for one in found.topics[topic].partitions.values():
        by_leader[one.leader].append(struct.pack(">i", one.id) + record)
    with contextlib.ExitStack() as stack:
        leaders = [found.brokers[leader] for leader in by_leader]
        wires = [stack.enter_context(contextlib.closing(Wire(leader.port, leader.host))) for leader in leaders]
        for wire, partitions in zip(wires, by_leader.values(), strict=True):
            wire.send(PRODUCE, 3, struct.pack(">hhi", -1, -1, 30_000) + one_topic(topic, partitions))
        for wire in wires:
            answer = wire.answer()
            refused += sum(answer.take("ihqq")[1] != 0 for _ in range(answer.partitions()))
    return refused


def placement(folder: pathlib.Path, _: Any) -> None:
    with kafka_nodes(folder, 12, "128M") as (nodes, bootstrap):
        for number, node in enumerate(nodes):
            path = f"/admin/v2/bookies/racks-info/{node.id}?group=default"
            assert nodes[0].call("POST", path, {"rack": f"/zone-{number % ZONES}"})[0] == 204
        zone_of = {node.host.address: number % ZONES for number, node in enumerate(nodes)}
        admin = AdminClient(client_options(bootstrap))
        until(lambda: len(admin.list_topics(timeout=ANSWER_SECONDS).brokers) == len(nodes), what="all nodes")
        for number, partitions in enumerate([120, 120, 12, 12, 3, 120]):
            topic, began = f"t{number}", time.monotonic()
            result(admin.create_topics([NewTopic(topic, partitions)]))
            seconds, found = time.monotonic() - began, admin.list_topics(topic, ANSWER_SECONDS)
            leaders = [found.brokers[one.leader].host for one in found.topics[topic].partitions.values()]
            counts = [leaders.count(host) for host in zone_of]
            zones = sorted(collections.Counter(zone_of[host] for host in leaders).values())
            average = partitions / len(nodes)
            is_even = max(abs(count - average) for count in counts) <= average / 5 if average >= 1 else zones == [1] * 3
            bundles = nodes[0].get("/admin/v2/namespaces/public/default/bundles")["numBundles"]
            line = f"{partitions} partitions: {min(counts)} to {max(counts)} on a node, {zones} in the zones"
            report(f"{line}; created in {seconds:.1f} s; {bundles} bundles", is_even)
        report_reopened(nodes)


def report_reopened(nodes: list[Node]) -> None:
    logs = "".join(node.log_text() for node in nodes)
    opened = re.findall(r'"topic opened","topic":"([^"]+/t\d+-partition-\d+)"', logs)
    again = len(opened) - len(set(opened))
    report(f"{len(set(opened))} partitions were opened, and {again} of them again", bool(opened) and again == 0)


def splits(folder: pathlib.Path, arguments: Any) -> None:
    with kafka_nodes(folder, 3, "3G") as (nodes, bootstrap):
        admin = AdminClient(client_options(bootstrap))
        topics = [f"t{number}" for number in range(arguments.partitions // PARTITIONS)]
        for topic in topics:
            result(admin.create_topics([NewTopic(topic, PARTITIONS)]))
        refused = sum(write_to_all(admin, topic) for topic in topics)

        def are_all_small() -> bool:
            reports = [node.get("/admin/v2/broker-stats/load-report") for node in nodes]
            sizes = [stats["topics"] for one in reports for stats in one["lastStats"].values()]
            return sum(sizes) >= len(topics) * PARTITIONS and max(sizes) <= 1000

        sent, deadline = len(topics), time.monotonic() + 900
        while not are_all_small():
            assert time.monotonic() < deadline, "the bundles are not split"
            refused += write_to_all(admin, topics[sent % len(topics)])
            sent += 1
            time.sleep(4)
        logs = "".join(node.log_text() for node in nodes)
        done, moved = logs.count("load balancer split a bundle"), logs.count("load balancer moved a bundle")
        report(f"{done} splits and {moved} moves", done > 0 and moved == 0)
        report(f"{refused} of {sent * PARTITIONS} records were refused", refused == 0)
        report_reopened(nodes)


def groups(folder: pathlib.Path, _: Any) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # All members are to be in the first generation, as with Kafka's default.
    settings = {"groupInitialRebalanceDelayMs": 3000}
    with KafkaServer(folder / "server", "--memory-limit", "512M", settings=settings).running() as server:
        # Kafka stores a group in a record of up to 1 MB. The first two nearly fill it, and the last is far beyond.
        for members, topics, is_served_by_kafka in [(4000, 1, True), (40, 500, True), (200, 500, False)]:
            names = [f"orders-of-a-shop-{number:03}" for number in range(topics)]
            head = struct.pack(">hi", 0, topics)
            subscription = head + b"".join(map(string, names)) + b"\xff" * 4
            assignment = head + b"".join(string(name) + struct.pack(">ii", 1, 0) for name in names) + b"\xff" * 4
            with contextlib.ExitStack() as stack:
                wires = [stack.enter_context(contextlib.closing(Wire(server.kafka_port))) for _ in range(members)]
                group, began = f"{members}-members", time.monotonic()
                for wire in wires:
                    send_join(wire, group, subscription)
                admitted = [(wire, answer) for wire in wires if (answer := joined(wire)).error == 0]
                for wire, answer in admitted:
                    send_sync(wire, group, answer, dict.fromkeys(answer.members, assignment))
                served = sum(synced(wire) == (0, assignment) for wire, _ in admitted)
            line = f"{members} members of {topics} topics: {len(admitted)} admitted, {served} with partitions"
            is_met = served == len(admitted) >= (members if is_served_by_kafka else 1)
            report(f"{line}, after {time.monotonic() - began:.1f} s", is_met)


def deletion(folder: pathlib.Path, _: Any) -> None:
    with KafkaServer(folder / "server").running() as server:
        admin = server.admin()
        for topic, way in [("t0", "Kafka"), ("t1", "REST")]:
            server.create_topic(topic, PARTITIONS)
            assert write_to_all(admin, topic) == 0
            meter, began = CpuMeter(server.process.pid), time.monotonic()
            if way == "Kafka":
                result(admin.delete_topics([topic]))
            else:
                path = f"/admin/v2/persistent/public/default/{topic}/partitions?force=true"
                assert server.call("DELETE", path)[0] == 204
            seconds = time.monotonic() - began
            report(f"{way}: {seconds:.2f} s, and {meter.lap():.2f} s of CPU", seconds < 1)
            assert not [name for name in server.get("/admin/v2/persistent/public/default") if "-partition-" in name]


def scrapes(folder: pathlib.Path, _: Any) -> None:
    with KafkaServer(folder / "server").running() as server, concurrent.futures.ThreadPoolExecutor(20) as pool:
        topics = [f"t{number}" for number in range(5)]
        for topic in topics:
            server.create_topic(topic, PARTITIONS)
            assert write_to_all(server.admin(), topic) == 0

        def scrape(encoding: str) -> int:
            request = urllib.request.Request(f"{server.web}/metrics/", headers={"Accept-Encoding": encoding})
            with urllib.request.urlopen(request, timeout=ANSWER_SECONDS) as answer:
                return len(answer.read())

        scrape("gzip")
        for encoding in ["gzip", "identity"]:
            meter = CpuMeter(server.process.pid)
            size, one = scrape(encoding), meter.lap()
            list(pool.map(scrape, [encoding] * 20))
            times = meter.lap() / one
            line = f"{encoding}: {size / len(topics) / PARTITIONS:.0f} bytes a topic and {one:.2f} s of CPU"
            # Without gzip, the sending of twenty large pages cannot be shared.
            report(f"{line}; twenty at once cost {times:.1f} times one", times < (4 if encoding == "gzip" else 10))


CASES = {case.__name__: case for case in [placement, splits, groups, deletion, scrapes]}


def main() -> None:
    options = Options("bench large-installation", __doc__)
    options.add_list("--cases", CASES, "the cases to measure")
    options.add("--partitions", 50_000, "the number of partitions in the case `splits`")
    options.add("--keep", about="the directory in which the logs stay", type=pathlib.Path)
    arguments = options.parse_args()
    run_cases(arguments.cases, lambda name, folder: CASES[name](folder, arguments), arguments.keep)


if __name__ == "__main__":
    main()
