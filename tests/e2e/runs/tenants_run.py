"""Tenants on three nodes, which must not delay each other and must keep to their limits: cargo xtask soak tenants

isolation: A quiet tenant runs beside tenants that are held back in every way at once. It sends 50 small messages a
second to a topic on each node, and once a second a large one through a new client. It must never wait a second, the
others must lose no confirmed message, and each node must stay within its memory limit. All held clients connect to the
first node, whichever owns their topic.

tiny: The quiet tenant runs beside one that sends unbatched messages of 10 bytes on 300 connections to one node.

limits: Two tenants publish as fast as they may, while bundles move and the node that counts their usage is killed.
The rates must hold within 15 %, and the storage within ten seconds of traffic.
"""

import argparse
import collections
import contextlib
import dataclasses
import fcntl
import functools
import itertools
import multiprocessing
import os
import pathlib
import resource
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import amqp_support as amqp
import geo
import mqtt_support as mqtt
import pika
import pulsar
import rocketmq_support as rocketmq
from geo import ask
from hulse import free_port, until
from long_runs import Deliveries, Options, report, run_cases
from measuring import perf, running_perf
from nodes import AFTER_A_FAULT, Node, running_nodes
from processes import peak_mb
from pulsar_support import connected, send_each
from websocket import Refused, WebSocket

# The policies that hold a namespace, each with its value.
QUOTA = ("backlogQuota", {"limitSize": 1, "limitTime": -1, "policy": "producer_request_hold"})
RATE = ("publishRate", {"publishThrottlingRateInMsg": 1})
PRODUCERS = ("maxProducersPerTopic", 1)
ONE_BUNDLE = {"bundles": {"boundaries": ["0x00000000", "0xffffffff"], "numBundles": 1}}

# The limits of the case `limits` in messages a second, and the size of its messages.
PUBLISH_RATE, DISPATCH_RATE, MESSAGE_BYTES = 200, 100, 2000

# Sends a payload, and returns whether it is confirmed.
Send = Callable[[bytes], bool]
Open = Callable[[Node, str], contextlib.AbstractContextManager[Send]]


@contextlib.contextmanager
def open_amqp(node: Node, tenant: str) -> Iterator[Send]:
    with amqp.connect(node, virtual_host=f"{tenant}/ns", heartbeat=0) as connection:
        channel = amqp.confirming(connection)

        def send(payload: bytes) -> bool:
            with contextlib.suppress(pika.exceptions.NackError):
                amqp.publish(channel, "t", payload)
                return True
            return False

        yield send


@contextlib.contextmanager
def open_mqtt(node: Node, tenant: str) -> Iterator[Send]:
    with contextlib.closing(mqtt.Device().connect(port_of(node, "mqttListeners"))) as device:

        def send(payload: bytes) -> bool:
            sent = device.client.publish(topic_of(tenant), payload, 1)
            sent.wait_for_publish(600)
            return bool(device.answers.pop(sent.mid, None) == [0])

        yield send


@contextlib.contextmanager
def open_rocketmq(node: Node, tenant: str) -> Iterator[Send]:
    with contextlib.closing(rocketmq.Client(port_of(node, "rocketmqListeners"))) as client:
        yield lambda payload: client.send(f"{tenant}|ns%t", payload).code == 0


@dataclasses.dataclass
class Held:
    """A tenant that floods its topic. Without `open`, one Pulsar producer sends to a scalable topic without waiting."""

    name: str
    policy: tuple[str, object] | None
    open: Open | None
    connections: int
    megabytes: int
    confirmed: list[int] = dataclasses.field(default_factory=list)
    numbers: Iterator[int] = dataclasses.field(default_factory=itertools.count)

    def next_payload(self, size: int) -> tuple[int, bytes]:
        number = next(self.numbers)
        return number, f"{number} ".encode().ljust(size, b"x")

    def flood(self, node: Node, size: int, stop: threading.Event) -> None:
        """Sends through one connection until `stop` is set."""
        assert self.open
        with self.open(node, self.name) as send:
            while not stop.is_set():
                number, payload = self.next_payload(size)
                if send(payload):
                    self.confirmed.append(number)
                else:
                    stop.wait(1)

    def flood_scalable(self, producer: Any, count: int) -> None:
        def note(number: int, result: Any, _id: object) -> None:
            if result == pulsar.Result.Ok:
                self.confirmed.append(number)

        for _ in range(count):
            number, payload = self.next_payload(100_000)
            producer.send_async(payload, functools.partial(note, number))
        producer.flush()

    def check(self, client: Any) -> None:
        seen: list[int] = []
        missing = set(self.confirmed)
        consumer = client.subscribe(topic_of(self.name), "s", initial_position=geo.EARLIEST)
        with contextlib.suppress(pulsar.Timeout):
            while missing:
                if (number := consumer.receive(30_000).data().split(b" ")[0]).isdigit():
                    seen.append(int(number))
                    missing.discard(seen[-1])
        consumer.close()
        found = Deliveries.of(self.confirmed, seen)
        report(f"{self.name}: {len(self.confirmed)} confirmed, {found}", bool(self.confirmed) and not found.lost)


def held_tenants() -> list[Held]:
    return [
        Held("scalable-rate", RATE, None, 1, 150),
        Held("scalable-quota", QUOTA, None, 1, 150),
        Held("amqp-quota", QUOTA, open_amqp, 16, 64),
        Held("amqp-rate", RATE, open_amqp, 16, 64),
        Held("amqp-producers", PRODUCERS, open_amqp, 16, 64),
        Held("rocketmq-quota", QUOTA, open_rocketmq, 4, 15),
        Held("rocketmq-rate", RATE, open_rocketmq, 4, 15),
        Held("mqtt-quota", QUOTA, open_mqtt, 120, 120),
        # Its namespace asks for four bookies.
        Held("mqtt-bookies", None, open_mqtt, 16, 64),
    ]


def topic_of(tenant: str, name: str = "t") -> str:
    return f"persistent://{tenant}/ns/{name}"


def policy_of(tenant: str, policy: str) -> str:
    return f"/admin/v2/namespaces/{tenant}/ns/{policy}"


def port_of(node: Node, key: str) -> int:
    return int(str(node.settings[key]).rsplit(":", 1)[1])


def clusters_of(server: Any) -> list[str]:
    return [name for name in server.get("/admin/v2/clusters") if name != "global"]


def add_tenant(server: Any, tenant: str, policies: dict[str, Any]) -> None:
    ask(server, "PUT", f"/admin/v2/tenants/{tenant}", {"allowedClusters": clusters_of(server)})
    ask(server, "PUT", f"/admin/v2/namespaces/{tenant}/ns", policies)


def lookup_path(topic: str) -> str:
    return f"/lookup/v2/topic/{topic.replace('://', '/')}"


def bundle_of(node: Node, topic: str) -> str:
    return str(node.get(f"{lookup_path(topic)}/bundle", raw=True)).strip('"')


def move(nodes: list[Node], topic: str, to: Node) -> None:
    """Makes a node the owner of a topic's bundle."""
    url = to.get(lookup_path(topic))["brokerUrl"]
    if url != to.url:
        owner, tenant = next(node for node in nodes if node.url == url), topic.split("/")[2]
        unload = f"{bundle_of(to, topic)}/unload?destinationBroker={to.web.removeprefix('http://')}"
        ask(owner, "PUT", policy_of(tenant, unload))
        until(lambda: to.get(lookup_path(topic))["brokerUrl"] == to.url, what=f"the move of {topic}")


def topic_on_each(nodes: list[Node], tenant: str) -> list[str]:
    """Creates a tenant, and returns a topic for each node, in their order."""
    add_tenant(nodes[0], tenant, {"bundles": {"numBundles": 16}})
    by_bundle = {bundle_of(nodes[0], topic): topic for topic in (topic_of(tenant, f"t{n}") for n in range(20))}
    topics = list(by_bundle.values())[: len(nodes)]
    for topic, node in zip(topics, nodes, strict=True):
        move(nodes, topic, node)
    return topics


def be_quiet(node: Node, topics: list[str], pipe: Any) -> None:
    """Runs in a process of its own from the first word of `pipe` on.

    It answers each further word with the longest waits in seconds since the one before, and ends with "end".
    """
    longest = collections.defaultdict[str, float](float)
    pipe.recv()
    with connected(node) as client:
        producers = [client.create_producer(topic, batching_enabled=False) for topic in topics]
        pipe.send("ready")
        for number in itertools.count():
            began, what = time.monotonic(), "a receipt" if number % 50 else "a new client with a large message"
            if number % 50:
                producers[number % len(topics)].send(b"quiet")
            else:
                with connected(node) as new:
                    send_each(new, topics[number % len(topics)], [bytes(1_000_000)], batching_enabled=False)
            longest[what] = max(longest[what], time.monotonic() - began)
            if pipe.poll(0.02):
                pipe.send(dict(longest))
                longest.clear()
                if pipe.recv() == "end":
                    return


def start_quiet(node: Node, topics: list[str]) -> Any:
    """Returns the pipe to `be_quiet`. Call it before this process has the threads of any client, because it forks."""
    forking = multiprocessing.get_context("fork")
    pipe, its_pipe = forking.Pipe()
    forking.Process(target=be_quiet, args=(node, topics, its_pipe), daemon=True).start()
    its_pipe.close()
    return pipe


def prepare(node: Node, client: Any, tenant: Held) -> Any:
    """Creates a tenant's topic with a backlog, and returns the producer of that."""
    add_tenant(node, tenant.name, ONE_BUNDLE)
    if not tenant.open:
        ask(node, "PUT", f"/admin/v2/scalable/{tenant.name}/ns/t")
    elif tenant.open is open_amqp:
        with amqp.connect(node, virtual_host=f"{tenant.name}/ns") as connection:
            connection.channel().queue_declare("t", durable=True)
    client.subscribe(topic_of(tenant.name), "s").close()
    options = {"batching_enabled": False, "send_timeout_millis": 0, "max_pending_messages": 100_000}
    producer = client.create_producer(topic_of(tenant.name), **options)
    producer.send(b"a backlog")
    return producer


def prepare_remote(node: Node, far: geo.Hulse, near: str, client: Any) -> None:
    """Two tenants replicate to `far`, which holds back one that has a backlog for it."""
    ask(far, "PUT", f"/admin/v2/clusters/{near}", {"serviceUrl": node.web, "brokerServiceUrl": node.url})
    ask(node, "PUT", "/admin/v2/clusters/far", {"serviceUrl": far.web, "brokerServiceUrl": far.url})
    for server, tenant in itertools.product((far, node), ("geo-held", "geo-quiet")):
        add_tenant(server, tenant, ONE_BUNDLE | {"replication_clusters": [near, "far"]})
    ask(far, "POST", policy_of("geo-held", RATE[0]), RATE[1])
    send_each(client, topic_of("geo-held"), [bytes(20_000)] * 200, batching_enabled=False)


def replication_seconds(client: Any, far: geo.Hulse) -> float:
    with connected(far) as remote:
        consumer, producer = remote.subscribe(topic_of("geo-quiet"), "s"), client.create_producer(topic_of("geo-quiet"))
        for _ in ("opens the replicator", "is measured"):
            began = time.monotonic()
            producer.send(b"quiet")
            consumer.receive(60_000)
        return time.monotonic() - began


def delayed_lateness_seconds(nodes: list[Node]) -> float:
    """One queue of a virtual host is over its quota when delayed messages become due for it and for another."""
    node = nodes[0]
    add_tenant(node, "delayed", ONE_BUNDLE)
    with amqp.connect(node, virtual_host="delayed/ns") as connection:
        channel = amqp.confirming(connection)
        channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
        for queue in ("full", "other"):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "later", queue)
        amqp.publish(channel, "full", b"a backlog")
        # The nodes that do not own the queue answer with a redirect.
        statuses = [one.call("POST", f"/admin/v2/persistent/delayed/ns/full/{QUOTA[0]}", QUOTA[1])[0] for one in nodes]
        assert 204 in statuses, statuses
        inbox = amqp.Inbox(channel, "other")
        amqp.publish(channel, "full", b"held", exchange="later", headers={"x-delay": 3000})
        due = time.monotonic() + 5
        amqp.publish(channel, "other", b"quiet", exchange="later", headers={"x-delay": 5000})
        inbox.wait(1)
        return time.monotonic() - due


def open_web_sockets(node: Node, count: int, cleanup: contextlib.ExitStack) -> int:
    """Returns how many idle ones the node has accepted."""
    add_tenant(node, "idle", ONE_BUNDLE)
    for number in range(count):
        try:
            opened = WebSocket(node, "/ws/v2/reader/persistent/idle/ns/t").socket
        except Refused:
            return number
        # The MQTT client calls `select`, so the descriptors below 1024 must remain free for it.
        with opened:
            cleanup.callback(os.close, fcntl.fcntl(opened, fcntl.F_DUPFD_CLOEXEC, 1024))
    return count


def play_isolation(folder: pathlib.Path, options: argparse.Namespace) -> None:
    with running_nodes(folder) as cluster, contextlib.ExitStack() as cleanup:
        for _ in range(4):
            ports = amqp.listening() | {"mqttListeners": mqtt.listener()[1]}
            ports["rocketmqListeners"] = f"rocketmq://127.0.0.1:{free_port()}"
            cluster.add(f"--memory-limit={options.memory_mb}M", backlogQuotaCheckIntervalInSeconds=1, **ports)
        cluster.announce(AFTER_A_FAULT)
        *nodes, fourth = [node.start(wait=False) for node in cluster.all]
        until(lambda: all(node.healthy() for node in cluster.all), 120, "the health checks")
        node, tenants = nodes[0], held_tenants()
        # A policy may not ask for more bookies than there are when it is set.
        four = dict.fromkeys(("bookkeeperEnsemble", "bookkeeperWriteQuorum", "bookkeeperAckQuorum"), 4)
        add_tenant(node, "mqtt-bookies", ONE_BUNDLE | {"persistence": four})
        add_tenant(node, "busy", ONE_BUNDLE)
        fourth.stop()
        pipe = start_quiet(node, topic_on_each(nodes, "quiet"))
        client, far = cleanup.enter_context(geo.connected(node)), geo.Hulse(folder, "far")
        cleanup.enter_context(far.running())
        prepare_remote(node, far, clusters_of(node)[0], client)
        # Each has a client of its own, because all requests of a connection wait behind its held messages.
        producers = {
            tenant.name: prepare(node, cleanup.enter_context(connected(node)), tenant)
            for tenant in tenants
            if tenant.policy
        }
        move(nodes, topic_of("amqp-rate"), nodes[1])
        for tenant in tenants:
            if tenant.policy:
                if tenant.open and tenant.policy != PRODUCERS:
                    producers[tenant.name].close()
                ask(node, "POST", policy_of(tenant.name, tenant.policy[0]), tenant.policy[1])
        sockets = open_web_sockets(node, int(2048 * options.scale), cleanup)
        pipe.send("begin")
        pipe.recv()
        time.sleep(options.seconds / 6)
        pipe.send("flood")
        for what, seconds in pipe.recv().items():
            report(f"before the floods, the quiet tenant's longest wait for {what}: {seconds:.3f} s")

        stop, floods, began = threading.Event(), [], time.monotonic()
        pool = cleanup.enter_context(ThreadPoolExecutor(sum(tenant.connections for tenant in tenants)))
        cleanup.callback(stop.set)
        for tenant in tenants:
            size = int(tenant.megabytes * 1e6 * options.scale / tenant.connections)
            if tenant.open:
                floods += [pool.submit(tenant.flood, node, size, stop) for _ in range(tenant.connections)]
            else:
                floods.append(pool.submit(tenant.flood_scalable, producers[tenant.name], size // 100_000))
        try:
            load = f"produce {topic_of('busy')} -r {options.busy_rate} -time {options.seconds}"
            with running_perf(node.url, load) as busy:
                # The held tenants first take what they can.
                time.sleep(options.seconds / 4)
                measure_beside(nodes, client, far, sockets)
            pipe.send("end")
            report(f"the busy tenant: {busy['messagesPerSecond']:.0f} messages a second, {busy['failed']} failed")
            for what, seconds in pipe.recv().items():
                report(f"the quiet tenant's longest wait for {what}: {seconds:.3f} s", seconds < 1)
            for tenant in tenants:
                passed, most = len(tenant.confirmed), tenant.connections + 2 * (time.monotonic() - began)
                report(f"{tenant.name}: {passed} confirmed while it is held", passed <= most)
        finally:
            stop.set()
            lift(node, tenants)
        for flood in floods:
            flood.result()
        for each in nodes:
            peak = peak_mb(each.process.pid)
            report(f"{each.url}: at most {peak:.0f} of {options.memory_mb} MB", peak <= options.memory_mb)
        for tenant in tenants:
            # All of its messages may have been refused so far.
            if not tenant.open:
                tenant.flood_scalable(producers[tenant.name], 1)
            else:
                with tenant.open(node, tenant.name) as send:
                    number, payload = tenant.next_payload(100)
                    tenant.confirmed += [number] * send(payload)
            with geo.connected(node) as checking:
                tenant.check(checking)


def measure_beside(nodes: list[Node], client: Any, far: geo.Hulse, sockets: int) -> None:
    node, late = nodes[0], delayed_lateness_seconds(nodes)
    report(f"a delayed message beside a full queue is {late:.3f} s late", late < 2)
    took = replication_seconds(client, far)
    report(f"replication beside a tenant that the remote cluster holds takes {took:.3f} s", took < 1)
    statuses = [node.call("GET", path)[0] for path in ("/admin/v2/tenants", "/metrics/", "/admin/v2/brokers/health")]
    report(f"beside {sockets} idle WebSockets, operators get {statuses}", set(statuses) == {200})


def lift(node: Node, tenants: list[Held]) -> None:
    for tenant in tenants:
        if tenant.policy:
            ask(node, "DELETE", policy_of(tenant.name, tenant.policy[0]))
        else:
            # Its topic could have no subscription so far, so the retention keeps the messages.
            for_ever = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
            ask(node, "POST", policy_of(tenant.name, "retention"), for_ever)
            ask(node, "DELETE", policy_of(tenant.name, "persistence"))


def play_tiny(folder: pathlib.Path, options: argparse.Namespace) -> None:
    with running_nodes(folder) as cluster:
        (node,) = cluster.start(1)
        for tenant in ("quiet", "busy"):
            add_tenant(node, tenant, ONE_BUNDLE)
        pipe = start_quiet(node, [topic_of("quiet", f"t{number}") for number in range(4)])
        pipe.send("begin")
        pipe.recv()
        load = f"produce {topic_of('busy')} -c 300 -n 300 -o 1000 -s 10 --disable-batching -r 0 -time {options.seconds}"
        busy = perf(node.url, load)
        pipe.send("end")
        report(f"the busy tenant: {busy['messagesPerSecond']:.0f} messages a second, {busy['failed']} failed")
        for what, seconds in pipe.recv().items():
            report(f"the quiet tenant's longest wait for {what}: {seconds:.3f} s", seconds < 1)


def repeat(action: Callable[[], Any], stop: threading.Event) -> list[float]:
    """Repeats an action of a Pulsar client until `stop` is set, and returns the times at which it has succeeded."""
    times = []
    while not stop.is_set():
        try:
            action()
            times.append(time.monotonic())
        except pulsar.PulsarException:
            stop.wait(0.05)
    return times


def play_limits(folder: pathlib.Path, options: argparse.Namespace) -> None:
    with running_nodes(folder) as cluster, contextlib.ExitStack() as cleanup:
        nodes, seconds = cluster.start(3), options.seconds
        cluster.announce(AFTER_A_FAULT)
        # The storage is full shortly after the kill, while another node takes over the counting.
        traffic = PUBLISH_RATE * MESSAGE_BYTES
        room = int(traffic * seconds * 0.55)
        limits = {"paced": {"dispatchRateInMsgs": DISPATCH_RATE}, "full": {"storageBytes": room}}
        topics = {tenant: topic_on_each(nodes, tenant) for tenant in limits}
        actions: list[tuple[str, Callable[[], Any]]] = []
        for tenant, own in limits.items():
            ask(nodes[2], "POST", f"/admin/v2/tenants/{tenant}/limits", own | {"publishRateInMsgs": PUBLISH_RATE})
            for topic in topics[tenant]:
                # The messages of a throttled producer would delay the acknowledgements on their connection.
                consumer = cleanup.enter_context(connected(nodes[2])).subscribe(topic, "s")
                client = cleanup.enter_context(connected(nodes[2]))
                producer = client.create_producer(topic, batching_enabled=False, send_timeout_millis=10_000)
                actions += [(tenant, functools.partial(producer.send, bytes(MESSAGE_BYTES)))] * 16
                if tenant == "paced":
                    actions.append(("dispatched", functools.partial(consume_one, consumer)))

        stop, began = threading.Event(), time.monotonic()
        pool = cleanup.enter_context(ThreadPoolExecutor(len(actions)))
        cleanup.callback(stop.set)
        running = [(name, pool.submit(repeat, action, stop)) for name, action in actions]

        def sleep_until(fraction: float) -> None:
            time.sleep(max(0.0, began + fraction * seconds - time.monotonic()))

        sleep_until(0.25)
        for of_tenant in topics.values():
            move(nodes, of_tenant[1], nodes[2])
        sleep_until(0.5)
        # The node whose URL comes first counts the usage.
        nodes[0].kill9()
        sleep_until(1)
        stop.set()
        # For each success, the tenth of the run in which it lies.
        tenths = collections.defaultdict[str, list[int]](list)
        for name, future in running:
            tenths[name] += [int(10 * (at - began) / seconds) for at in future.result()]
        for what, name, limit in (("publish", "paced", PUBLISH_RATE), ("dispatch", "dispatched", DISPATCH_RATE)):
            rates = [round(tenths[name].count(tenth) * 10 / seconds) for tenth in range(10)]
            rate = statistics.mean(rates)
            report(f"a {what} rate of {limit}: {rate:.0f} a second, by tenths {rates}", abs(rate / limit - 1) <= 0.15)
        usage = nodes[2].get("/admin/v2/tenants/full/usage")["storageBytes"]
        for what, size in (("confirmed", len(tenths["full"]) * MESSAGE_BYTES), ("stored", usage["used"])):
            beyond = (size - room) / traffic
            is_met = usage["isReached"] and 0.9 * room <= size and beyond <= 10
            report(f"a storage limit of {room} bytes: {size} {what}, {beyond:+.1f} s of traffic", is_met)


def consume_one(consumer: Any) -> None:
    consumer.acknowledge(consumer.receive(1000))


CASES = {"isolation": play_isolation, "tiny": play_tiny, "limits": play_limits}


def main() -> None:
    options = Options("soak tenants", __doc__)
    options.add_list("--cases", CASES)
    options.add("--seconds", 60, "how long each case loads the nodes")
    options.add("--scale", 1.0, "the factor for their bytes and for the WebSockets")
    options.add("--busy-rate", 0, "the messages a second of the tenant that is only busy; 0 is full speed")
    options.add("--memory-mb", 512, "the memory limit of each node")
    options.add("--keep", None, "a directory in which the data and the logs stay", type=pathlib.Path)
    given = options.parse_args()
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    run_cases(given.cases, lambda name, folder: CASES[name](folder, given), given.keep)


if __name__ == "__main__":
    main()
