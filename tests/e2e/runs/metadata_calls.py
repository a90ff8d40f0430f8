"""Measures what requests that change nothing cost on the reference deployment: calls to etcd, and CPU time.

It also compares many AMQP declarations with as many Pulsar subscriptions while etcd is far away, and reports the
memory of a node's view of the metadata.
"""

import asyncio
import concurrent.futures
import pathlib
import re
import statistics
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec
from hulse import ANSWER_SECONDS
from long_runs import Options
from nodes import AFTER_A_FAULT
from processes import cpu_seconds
from reference import ADMIN, OWNER, Reference, output, running_reference

PARTITIONS = 1000
TOPICS = 5
DECLARATIONS = 240
ROUND_TRIP_SECONDS = 0.02
# An idle cluster makes fewer calls than this in two seconds.
QUIET_CALLS = 60
# Brokers read the topics of a new bundle some seconds later, which falls into single rounds.
ROUNDS = 7


def etcd_calls(reference: Reference) -> int:
    with urllib.request.urlopen(f"{reference.server.url}/metrics", context=reference.login().tls()) as response:
        page = response.read().decode()
    counts = re.findall(r'^grpc_server_started_total\{.*grpc_service="etcdserverpb.KV".*\} (\S+)$', page, re.MULTILINE)
    return int(sum(map(float, counts)))


def wait_until_quiet(reference: Reference) -> None:
    """Opening thousands of partitions leaves work for the background, which must not count for the next request."""
    deadline = time.monotonic() + ANSWER_SECONDS
    while time.monotonic() < deadline:
        before = etcd_calls(reference)
        time.sleep(2)
        if etcd_calls(reference) - before < QUIET_CALLS:
            return


def measure(reference: Reference, name: str, repeats: int, request: Callable[[int], object]) -> None:
    """Prints the median cost of one request. What the idle cluster does in as much time is subtracted."""
    pids = [node.process.pid for node in reference.all]

    def cost(work: Callable[[], object]) -> tuple[int, float, float]:
        calls, cpu, began = etcd_calls(reference), cpu_seconds(*pids), time.monotonic()
        work()
        seconds, cpu = time.monotonic() - began, cpu_seconds(*pids) - cpu
        return etcd_calls(reference) - calls, cpu, seconds

    for turn in range(len(pids)):
        request(turn)
    wait_until_quiet(reference)

    def one_round() -> tuple[float, float, float]:
        calls, cpu, seconds = cost(lambda: [request(turn) for turn in range(repeats)])
        idle_calls, idle_cpu, _ = cost(lambda: time.sleep(seconds))
        return calls - idle_calls, cpu - idle_cpu, seconds

    rounds = [one_round() for _ in range(ROUNDS)]
    calls, cpu, seconds = (statistics.median(values) / repeats for values in zip(*rounds, strict=True))
    print(f"{name:48}{calls:8.2f} calls {cpu * 1000:8.2f} ms of CPU {seconds * 1000:8.1f} ms", flush=True)


def measure_requests(reference: Reference, view_partitions: int) -> None:
    login, addresses = reference.login(OWNER), reference.addresses
    admins = [AdminClient(login.kafka_options([address])) for address in addresses]
    for number in range(TOPICS):
        admins[0].create_topics([NewTopic(f"t{number}", PARTITIONS)])[f"t{number}"].result(ANSWER_SECONDS)
    channels = [login.amqp(address, heartbeat=0).channel() for address in addresses]
    channels[0].queue_declare("q", durable=True)
    lookup = "/lookup/v2/topic/persistent/public/default/t0-partition-{}".format

    def list_offsets(turn: int) -> None:
        admin = AdminClient(login.kafka_options([addresses[turn % 3]]))
        asked = {TopicPartition("t0", index): OffsetSpec.latest() for index in range(100)}
        for answer in admin.list_offsets(asked).values():
            answer.result(ANSWER_SECONDS)

    requests: list[tuple[str, int, Callable[[int], object]]] = [
        (f"Kafka metadata, {PARTITIONS} partitions", 150, lambda turn: admins[turn % 3].list_topics("t0")),
        (f"Kafka metadata, all {TOPICS * PARTITIONS} partitions", 60, lambda turn: admins[turn % 3].list_topics()),
        ("ListOffsets of 100 partitions, new connection", 15, list_offsets),
        ("Lookup by REST", 120, lambda turn: reference.all[turn % 3].call("GET", lookup(turn))),
        ("basic.get", 600, lambda turn: channels[turn % 3].basic_get("q")),
        ("hulse lag", 6, lambda _: output(reference.tool("lag"))),
    ]
    for name, repeats, request in requests:
        measure(reference, name, repeats, request)
    for number in range(TOPICS, view_partitions // PARTITIONS):
        reference.request("PUT", f"/admin/v2/persistent/public/default/t{number}/partitions", PARTITIONS)
    megabytes = max(node.metric("hulse_metadata_view_bytes") for node in reference.all) / 2**20
    print(f"The view of {max(view_partitions, TOPICS * PARTITIONS)} partitions takes {megabytes:.1f} MB.")


def start_slow_link(port: int) -> int:
    """Returns a port that leads to `port` and makes each round trip longer, however many are under way."""

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            loop.call_later(ROUND_TRIP_SECONDS / 2, writer.write, data)
        loop.call_later(ROUND_TRIP_SECONDS, writer.close)

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer), return_exceptions=True)

    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(accept, "127.0.0.1", 0))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return int(server.sockets[0].getsockname()[1])


def measure_declarations(reference: Reference) -> None:
    slow = f"etcd:https://127.0.0.1:{start_slow_link(reference.server.port)}"
    for node in reference.all:
        node.settings["metadataStoreUrl"] = slow
    reference.open()
    login, numbers = reference.login(ADMIN), range(DECLARATIONS)
    client = login.pulsar(reference.url)
    channels = [login.amqp(reference.addresses[number % 3], heartbeat=0).channel() for number in numbers]
    kinds: list[tuple[str, Callable[[int], object]]] = [
        ("first Pulsar subscriptions, which assign the bundles", lambda number: client.subscribe(f"a{number}", "s")),
        ("Pulsar subscriptions", lambda number: client.subscribe(f"b{number}", "s")),
        ("AMQP declarations", lambda number: channels[number].queue_declare(f"q{number}", durable=True)),
    ]
    with concurrent.futures.ThreadPoolExecutor(DECLARATIONS) as pool:
        for name, create in kinds:
            began = time.monotonic()
            list(pool.map(create, numbers))
            print(f"{DECLARATIONS} {name}: {time.monotonic() - began:.1f} s", flush=True)
    client.close()


def main() -> None:
    options = Options("bench metadata-calls", __doc__)
    options.add("--view-partitions", 100_000, "the number of partitions with which the view is weighed")
    arguments = options.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        with running_reference(pathlib.Path(folder, "near")) as reference:
            for node in reference.all:
                node.announce(AFTER_A_FAULT)
            measure_requests(reference, arguments.view_partitions)
        with running_reference(pathlib.Path(folder, "far"), start=False) as reference:
            measure_declarations(reference)


if __name__ == "__main__":
    main()
