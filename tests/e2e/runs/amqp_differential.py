"""Plays seeded operations on RabbitMQ and on two brokers of Hulse whose bundles move, and compares what clients see.

Hulse may flag more messages as redelivered; those are counted. By default, RabbitMQ is fetched from conda-forge.
Delayed exchanges are drawn only if HULSE_RABBITMQ names a server with their plug-in; see `support/rabbitmq.py`.
"""

import collections
import contextlib
import copy
import pathlib
import random
import tempfile
import time
from typing import Any

import amqp_attempt_histories
import amqp_policy_histories
import pika
import rabbitmq
from amqp_support import confirming, connect, listening, serve
from harness import running_cluster
from hulse import until
from long_runs import Options

QUEUES = ["a", "b", "c"]
DELAYED, HASHED = "x-delayed-message", "x-consistent-hash"
HAS_DELAYS = bool(rabbitmq.PROGRAM)
EXCHANGES = ["direct", "fanout", "topic", "headers", *[DELAYED] * HAS_DELAYS, HASHED]
# A retry expires in each of these queues in turn, and then reaches the queue that its routing key names.
WAITING = ["wait-1", "wait-2"]
DELAYS = [20, "20", 0, "-5", 3_600_000, "3600000"]
KEYS = ["", "x", "x.y", "y.x.z"]
PATTERNS = [*KEYS, "#", "*", "x.#", "*.x.*"]
ARGUMENTS: list[dict[str, Any]] = [
    {},
    {"x-max-priority": 3},
    {"x-single-active-consumer": True},
    {"x-max-length": 3},
    {"x-max-length": 3, "x-overflow": "reject-publish"},
    {"x-max-length": 3, "x-overflow": "reject-publish-dlx"},
    {"x-queue-type": "quorum"},
    {"x-queue-type": "quorum", "x-delivery-limit": 1},
    {"x-queue-type": "quorum", "x-single-active-consumer": True},
    {"x-queue-type": "stream"},
    {"x-queue-type": "stream", "x-max-age": "1h", "x-max-length-bytes": 100},
]
WEIGHTS = {"publish": 36, "get": 14, "settle": 32, "consume": 8, "cancel": 3, "close": 3, "purge": 2, "bind": 4}
WEIGHTS |= {"unbind": 2, "declare": 4, "delete": 1, "replace_exchange": 1, "delay": 8 * HAS_DELAYS, "retry": 16}


class Side:
    """The clients of one server. Both sides draw the same numbers for as long as they agree."""

    def __init__(self, servers: list[Any], seed: int) -> None:
        self.random, self.prefix = random.Random(seed), f"s{seed}-"
        self.connections = [connect(server, heartbeat=0) for server in servers]
        self.channels: dict[str, Any] = {}
        self.queues: dict[str, dict[str, Any]] = {}
        self.bindings: list[tuple[str, str, str, dict[str, Any]]] = []
        self.consumers: dict[str, list[str]] = collections.defaultdict(list)
        self.held: dict[str, list[int]] = collections.defaultdict(list)
        self.numbers: dict[tuple[str, int], int] = {}
        self.returned: dict[str, set[int]] = collections.defaultdict(set)
        self.got: dict[str, list[Any]] = collections.defaultdict(list)
        self.flags: dict[str, list[bool]] = collections.defaultdict(list)
        self.received: dict[str, list[Any]] = collections.defaultdict(list)
        self.count = 0
        self.declare_waiting_queues()
        for kind in EXCHANGES:
            self.declare_exchange(kind)
        for queue in QUEUES:
            self.channel("admin").queue_declare(f"{self.prefix}dead-{queue}", durable=True)
            self.subscribe(f"dead-{queue}", auto_ack=True)
            self.declare(queue)
            for _ in range(4):
                with contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
                    self.bind(queue)

    def channel(self, name: str) -> Any:
        """Each queue has a channel for its workers. Declarations and publishes go to different brokers."""
        if name not in self.channels or not self.channels[name].is_open:
            self.channels[name] = confirming(self.connections[name in ("publisher", "b")])
            self.held[name], self.consumers[name] = [], []
        return self.channels[name]

    def is_stream(self, queue: str) -> bool:
        return self.queues.get(queue, {}).get("x-queue-type") == "stream"

    def is_quorum(self, queue: str) -> bool:
        return self.queues.get(queue, {}).get("x-queue-type") == "quorum"

    def has_preemption(self, queue: str) -> bool:
        return {"x-queue-type", "x-single-active-consumer"} <= self.queues.get(queue, {}).keys()

    def note(self, queue: str, method: Any, properties: Any, body: bytes, is_held: bool) -> None:
        self.received[queue].append(properties.headers or {})
        headers = copy.deepcopy(properties.headers or {})
        for death in headers.get("x-death", []):
            del death["time"]
        # RabbitMQ 4.2 counts all returns under the older name.
        if "x-acquired-count" in headers:
            headers["x-delivery-count"] = headers.pop("x-acquired-count")
        tag = getattr(method, "consumer_tag", None)
        self.got[queue].append((body, tag, method.exchange, method.routing_key, properties.priority, headers))
        self.flags[queue].append(method.redelivered)
        self.held[queue] += [method.delivery_tag] * is_held
        self.numbers[queue, method.delivery_tag] = int(body)
        self.returned[queue.removeprefix("dead-")].discard(int(body))

    def may_return(self, queue: str, tag: int) -> bool:
        """RabbitMQ's quorum queues repeat messages in the order of their return, so that must be their order of age."""
        number = self.numbers[queue, tag]
        if self.is_quorum(queue) and any(other > number for other in self.returned[queue]):
            return False
        self.returned[queue].add(number)
        return True

    def subscribe(self, queue: str, auto_ack: bool, arguments: dict[str, Any] | None = None) -> None:
        self.count += 1
        tag = self.channel(queue).basic_consume(
            self.prefix + queue,
            lambda _, method, properties, body: self.note(queue, method, properties, body, not auto_ack),
            auto_ack,
            consumer_tag=f"c{self.count}",
            arguments=arguments,
        )
        self.consumers[queue].append(tag)

    def declare_exchange(self, kind: str) -> None:
        alternate = {"alternate-exchange": self.prefix + "fanout"} if self.random.random() < 0.3 else {}
        # The plug-in also passes each delayed message to an alternate exchange at once. With the type `topic`, it
        # routes nothing on RabbitMQ 4.2.5.
        own = {"x-delayed-type": self.random.choice(["fanout", "direct"])} if kind == DELAYED else alternate
        self.channel("admin").exchange_declare(self.prefix + kind, kind, durable=True, arguments=own)

    def declare_waiting_queues(self) -> None:
        names = [self.prefix + name for name in WAITING]
        for name, following in zip(names, [*names[1:], ""], strict=True):
            self.channel("admin").exchange_declare(name, "fanout", durable=True)
            arguments = {"x-message-ttl": 1, "x-dead-letter-exchange": following}
            self.channel("admin").queue_declare(name, durable=True, arguments=arguments)
            self.channel("admin").queue_bind(name, name)

    def step(self) -> tuple[str, str, Any]:
        """Returns the operation, its queue and its outcome."""
        (name,), queue = self.random.choices(list(WEIGHTS), list(WEIGHTS.values())), self.random.choice(QUEUES)
        if name == "settle":
            queue = self.random.choice([one for one in QUEUES if self.held[one]] or QUEUES)
        try:
            return name, queue, getattr(self, name)(queue)
        except pika.exceptions.ChannelClosedByBroker as closed:
            return name, queue, f"closed with {closed.reply_code}"
        except (pika.exceptions.NackError, pika.exceptions.UnroutableError) as refused:
            return name, queue, type(refused).__name__

    def declare(self, queue: str) -> Any:
        own = self.random.choice(ARGUMENTS)
        dead = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{self.prefix}dead-{queue}"}
        dead = {} if own.get("x-queue-type") == "stream" else dead
        self.channel("admin").queue_declare(self.prefix + queue, durable=True, arguments=own | dead)
        return self.queues.setdefault(queue, own)

    def delete(self, queue: str) -> Any:
        # RabbitMQ's quorum queues take no conditions.
        condition = self.random.choice([{}, {"if_unused": True}, {"if_empty": True}])
        condition = {} if "x-queue-type" in self.queues.get(queue, {}) else condition
        count = self.channel("admin").queue_delete(self.prefix + queue, **condition).method.message_count
        count = None if self.is_stream(queue) else count
        self.queues.pop(queue, None)
        self.close(queue)
        return count

    def replace_exchange(self, _: str) -> None:
        kind = self.random.choice(EXCHANGES)
        self.channel("admin").exchange_delete(self.prefix + kind, if_unused=self.random.random() < 0.5)
        self.declare_exchange(kind)

    def bind(self, queue: str) -> Any:
        source, destination = self.random.choice(EXCHANGES), self.random.choice([queue] * 12 + EXCHANGES)
        match = {"x-match": self.random.choice(["all", "any"])} | self.headers() if source == "headers" else {}
        key = self.random.choice(PATTERNS)
        if source == HASHED:
            # The servers have different hash functions, so there is nothing to choose from.
            destination, key = "a", self.random.choice(["2", "2", "2", "0", "x"])
        self.bindings.append((destination, source, key, match))
        return self.change_binding("bind", *self.bindings[-1])

    def unbind(self, _: str) -> Any:
        return self.change_binding("unbind", *self.random.choice(self.bindings))

    def change_binding(self, verb: str, destination: str, source: str, key: str, match: dict[str, Any]) -> Any:
        method = getattr(self.channel("admin"), f"{'queue' if destination in QUEUES else 'exchange'}_{verb}")
        method(self.prefix + destination, self.prefix + source, key, match)
        return destination, source, key, match

    def headers(self) -> dict[str, Any]:
        return {name: self.random.choice([1, "1"]) for name in "hk" if self.random.random() < 0.6}

    def publish(self, queue: str) -> Any:
        self.count += 1
        kind = self.random.choice(["", "", "", *EXCHANGES])
        route = (self.prefix + kind, self.random.choice(KEYS)) if kind else ("", self.prefix + queue)
        # The quorum queues of RabbitMQ 4.2 have no strict priorities.
        priority = self.random.choice([None, 4] if any(map(self.is_quorum, QUEUES)) else [None, 1, 2, 4])
        properties = pika.BasicProperties(delivery_mode=2, priority=priority, headers=self.headers())
        self.channel("publisher").basic_publish(*route, b"%d" % self.count, properties, mandatory=True)
        return self.count, route

    def delay(self, queue: str) -> Any:
        # The plug-in drops what a full queue rejects.
        if any(own.get("x-overflow") == "reject-publish" for own in self.queues.values()):
            return None
        self.count += 1
        if self.random.random() < 0.3:
            self.bindings.append((queue, DELAYED, self.random.choice(KEYS), {}))
            self.change_binding("bind", *self.bindings[-1])
        key, headers = self.random.choice(KEYS), self.headers() | {"x-delay": self.random.choice(DELAYS)}
        properties = pika.BasicProperties(delivery_mode=2, headers=headers)
        self.channel("publisher").basic_publish(self.prefix + DELAYED, key, b"%d" % self.count, properties)
        time.sleep(0.1)
        return self.count, key, headers

    def retry(self, queue: str) -> Any:
        """A worker publishes a job or a dead letter again with its headers: at once, or through queues with a TTL."""
        if not self.received:
            return None
        received = self.received[self.random.choice(sorted(self.received))][-3:]
        # The counts of returns have other names in RabbitMQ 4.2, and only a delayed exchange observes `x-delay` there.
        left_out = ("x-acquired-count", "x-delivery-count", "x-delay")
        headers = {name: value for name, value in self.random.choice(received).items() if name not in left_out}
        # Unlike a publish, a dead letter is not refused by a full queue of Hulse. A stream converts its `x-death`.
        is_direct = "x-overflow" in self.queues.get(queue, {}) or self.is_stream(queue)
        exchange = self.random.choice([""] if is_direct else ["", *[self.prefix + name for name in WAITING * 2]])
        self.count += 1
        properties = pika.BasicProperties(delivery_mode=2, headers=headers)
        self.channel("publisher").basic_publish(exchange, self.prefix + queue, b"%d" % self.count, properties)
        if exchange:
            time.sleep(0.2)
            # On a busy machine, the message would otherwise be routed by what a later operation declares.
            until(lambda: not any(self.waiting_in(name) for name in WAITING * 2))
        return self.count, exchange, sorted(headers)

    def waiting_in(self, name: str) -> int:
        return int(self.channel("admin").queue_declare(self.prefix + name, passive=True).method.message_count)

    def get(self, queue: str) -> Any:
        if self.is_stream(queue) or self.has_preemption(queue):
            return self.consume(queue)
        auto_ack = self.random.random() < 0.2
        method, properties, body = self.channel(queue).basic_get(self.prefix + queue, auto_ack)
        if method:
            self.note(queue, method, properties, body, not auto_ack)
        return method and (body, method.message_count)

    def settle(self, queue: str) -> Any:
        channel, fate = self.channel(queue), self.random.choice(["ack", "ack all", "requeue", "requeue", "reject"])
        if not self.held[queue]:
            return None
        tag = self.random.choice(self.held[queue])
        if fate == "requeue" and not self.may_return(queue, tag):
            fate = "ack"
        if fate.startswith("ack"):
            channel.basic_ack(tag, multiple=fate == "ack all")
        elif self.is_quorum(queue):
            # Only RabbitMQ 4.2 would count a nack as a failure too.
            channel.basic_reject(tag, requeue=fate == "requeue")
        else:
            channel.basic_nack(tag, requeue=fate == "requeue")
        self.held[queue] = [one for one in self.held[queue] if one > tag or (one < tag and fate != "ack all")]
        return fate, tag

    def consume(self, queue: str) -> Any:
        # Among the waiting consumers of one priority, RabbitMQ's quorum queues prefer the higher prefetch limit.
        self.channel(queue).basic_qos(prefetch_count=2 if self.has_preemption(queue) else self.random.randint(1, 3))
        arguments: dict[str, Any] = {"x-priority": self.random.randint(-1, 2)}
        if self.is_stream(queue):
            self.close(queue)
            self.channel(queue).basic_qos(prefetch_count=self.random.randint(1, 3))
            arguments = {"x-stream-offset": self.random.choice(["first", "next", "1h", 0, 1, 3, 1000])}
        # Which of several active consumers gets a message depends on timing.
        if not self.consumers[queue] or "x-single-active-consumer" in self.queues.get(queue, {}):
            self.subscribe(queue, False, arguments)
        return arguments

    def cancel(self, queue: str) -> None:
        channel = self.channel(queue)
        if self.consumers[queue]:
            channel.basic_cancel(self.consumers[queue].pop(0))

    def close(self, queue: str) -> None:
        channel = self.channel(queue)
        if queue in self.queues and len(self.consumers[queue]) > 1:
            # Between two cancellations, timing would decide whether the next consumer gets messages.
            channel.basic_cancel(self.consumers[queue].pop())
            return
        for tag in self.consumers[queue]:
            channel.basic_cancel(tag)
        tags = sorted(self.held[queue], key=lambda tag: self.numbers[queue, tag]) if self.is_quorum(queue) else []
        for tag in tags:
            if not self.may_return(queue, tag):
                channel.basic_ack(tag)
            elif tag != tags[-1]:
                channel.basic_reject(tag)
        channel.close()

    def purge(self, queue: str) -> Any:
        if self.is_stream(queue):
            return None
        return self.channel("admin").queue_purge(self.prefix + queue).method.message_count

    def view(self) -> dict[str, Any]:
        """The lengths, the consumers and the deliveries of all queues."""
        found: dict[str, Any] = {}
        for queue in self.queues:
            method = self.channel(queue).queue_declare(self.prefix + queue, passive=True).method
            # RabbitMQ's quorum queues also count the cancelled consumers and the gets that hold messages.
            consumers = None if "x-queue-type" in self.queues[queue] else method.consumer_count
            # It updates the length of a stream only every few seconds.
            length = None if self.is_stream(queue) else method.message_count
            found[f"length and consumers of {queue}"] = length, consumers
        serve(self.channel("admin"))
        serve(self.channel("publisher"))
        return found | {queue: list(got) for queue, got in self.got.items()}


def move(brokers: list[Any], topic: str) -> None:
    """Moves the bundle of a topic to the other broker."""
    owner, other = sorted(brokers, key=lambda broker: broker.url != brokers[0].owner(topic))
    bundle = owner.get(f"/lookup/v2/topic/persistent/public/default/{topic}/bundle", raw=True).strip('"')
    path = f"/admin/v2/namespaces/public/default/{bundle}/unload?destinationBroker={other.web.split('//')[1]}"
    assert (answer := owner.call("PUT", path))[0] == 204, answer


def has_routed_what_is_due(broker: Any) -> bool:
    if "persistent://public/default/__amqp_delayed__" not in broker.get("/admin/v2/persistent/public/default"):
        return True
    stats = broker.get("/admin/v2/persistent/public/default/__amqp_delayed__/stats")
    return not stats["subscriptions"]["defaultSubscription"]["msgBacklogNoDelayed"]


def play(peer: Side, hulse: Side, brokers: list[Any], steps: int, totals: collections.Counter[str]) -> None:
    moves = random.Random(hulse.prefix)
    history: list[Any] = [dict(hulse.queues)]

    def differences() -> dict[str, Any]:
        theirs, ours = peer.view(), hulse.view()
        return {key: (theirs.get(key), ours.get(key)) for key in theirs | ours if theirs.get(key) != ours.get(key)}

    for _ in range(steps):
        if moves.random() < 0.1:
            move(brokers, hulse.prefix + moves.choice(QUEUES))
            history.append("move")
            totals["moves"] += 1
        began, ours = time.monotonic(), hulse.step()
        if (seconds := time.monotonic() - began) > 3:
            print(f"{ours} took {seconds:.1f} s after {history[-4:]}", flush=True)
        theirs = peer.step()
        history.append(theirs)
        assert ours == theirs, f"Hulse has {ours} after {history}"
        totals["retries"] += ours[0] == "retry" and ours[2] is not None
        if ours[0] == "delay":
            until(lambda: has_routed_what_is_due(brokers[0]))
        # The sides also agree before an operation has taken effect on either, so they must agree twice.
        deadline = time.monotonic() + 15
        while found := differences() or differences():
            assert time.monotonic() < deadline, f"RabbitMQ and Hulse have {found} after {history}"
        for queue in peer.got:
            flags = list(zip(peer.flags[queue], hulse.flags[queue], strict=True))
            assert (True, False) not in flags, f"a repeat in {queue} is not flagged after {history}"
            totals.update({"deliveries": len(flags), "flagged only by Hulse": flags.count((False, True))})
            for header in ("x-death", "x-delay", "x-stream-offset"):
                totals[f"with {header}"] += sum(header in delivery[-1] for delivery in peer.got[queue])
        for side in (peer, hulse):
            side.got.clear()
            side.flags.clear()
        totals["operations"] += 1


def compare(folder: pathlib.Path, seeds: range, steps: int, totals: collections.Counter[str]) -> None:
    with contextlib.ExitStack() as cleanup:
        plugins = rabbitmq.EXCHANGE_TYPES if HAS_DELAYS else "rabbitmq_consistent_hash_exchange"
        peer = cleanup.enter_context(rabbitmq.running(folder, plugins))
        running = cleanup.enter_context(running_cluster(folder / "hulse"))
        brokers = [running.broker(**listening()) for _ in range(2)]
        for seed in seeds:
            sides = Side([peer, peer], seed), Side(brokers, seed)
            try:
                play(*sides, brokers, steps, totals)
                print(f"seed {seed}: equal", flush=True)
            except AssertionError as difference:
                print(f"seed {seed}: {difference}", flush=True)
                totals["seeds that differ"] += 1
            for side in sides:
                for queue in QUEUES:
                    side.channel("admin").queue_delete(side.prefix + queue)
                    side.channel("admin").queue_delete(f"{side.prefix}dead-{queue}")
                for queue in WAITING:
                    side.channel("admin").queue_delete(side.prefix + queue)
                for connection in side.connections:
                    connection.close()


def main() -> None:
    parser = Options("differential rabbitmq", __doc__)
    parser.add("seeds", "0..8", "the range of seeds", nargs="?")
    parser.add("--steps", 120, "operations for each seed")
    parser.add("--policies", False, "draw policies, queue types and their changes instead, on a standalone")
    parser.add("--attempts", False, "draw failures, delays and restarts instead, on a standalone")
    options = parser.parse_args()
    totals: collections.Counter[str] = collections.Counter()
    with tempfile.TemporaryDirectory(prefix="hulse-amqp-") as folder:
        run = amqp_policy_histories.compare if options.policies else compare
        run = amqp_attempt_histories.compare if options.attempts else run
        run(pathlib.Path(folder), range(*map(int, options.seeds.split(".."))), options.steps, totals)
    print(", ".join(f"{count} {what}" for what, count in totals.items()))
    raise SystemExit(totals["seeds that differ"] > 0)


if __name__ == "__main__":
    main()
