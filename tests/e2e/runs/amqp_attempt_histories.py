"""The histories of `differential rabbitmq --attempts`: jobs fail, wait in a queue with a TTL, and see clean restarts.

All seeds advance together, so that they share the restarts. RabbitMQ 4.2 counts every return in `x-delivery-count`,
which 4.3 and Hulse do in `x-acquired-count`. So those two are compared, and only failures are drawn under a limit.
"""

import collections
import contextlib
import itertools
import pathlib
import random
import subprocess
from typing import Any

import rabbitmq
from amqp_support import confirming, connect, listening, publish, ready
from hulse import Server, until

KINDS: list[dict[str, Any]] = [
    {"x-queue-type": "classic"},
    {"x-queue-type": "classic", "x-max-priority": 3},
    # Without a limit, RabbitMQ would put a returned message at the end. This one is never reached.
    {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000},
    {"x-queue-type": "quorum", "x-delivery-limit": 2},
]
FATES = {"ack": 2, "reject": 4, "nack": 3, "recover": 1, "close": 2, "dead letter": 2}
RESTARTS = 3


class Side:
    """One queue on one server. Its dead letters come back after a delay, unless its delivery limit is low."""

    def __init__(self, server: Any, seed: int) -> None:
        self.server, self.random, self.queue = server, random.Random(seed), f"s{seed}"
        self.arguments = KINDS[seed % len(KINDS)]
        self.is_limited = self.arguments.get("x-delivery-limit") == 2
        self.aside = f"{self.queue}-aside"
        self.published = self.unfinished = 0
        self.connect()
        back = {"x-message-ttl": 30, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": self.queue}
        self.admin.queue_declare(self.aside, durable=True, arguments={} if self.is_limited else back)
        dead = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self.aside}
        self.admin.queue_declare(self.queue, durable=True, arguments=self.arguments | dead)

    def connect(self) -> None:
        self.connection = connect(self.server, heartbeat=0)
        self.admin, self.worker = confirming(self.connection), self.connection.channel()
        self.held: list[int] = []

    def before_restart(self) -> None:
        """Only RabbitMQ counts a failure for the messages that are out when it stops."""
        if self.arguments["x-queue-type"] == "quorum":
            self.worker.close()
            self.worker, self.held = self.connection.channel(), []
            self.lengths()

    def step(self) -> Any:
        # RabbitMQ's quorum queues repeat messages in the order of their return, so only one is out at a time.
        room = 1 if self.arguments["x-queue-type"] == "quorum" else 3
        draw = self.random.random()
        if draw < 0.2:
            self.published += 1
            self.unfinished += 1
            priority = self.random.randrange(4) if "x-max-priority" in self.arguments else None
            publish(self.admin, self.queue, b"%d" % self.published, priority=priority)
            return "publish", self.published, priority
        return self.settle() if len(self.held) == room or (self.held and draw < 0.6) else self.get()

    def get(self) -> Any:
        method, properties, body = self.worker.basic_get(self.queue)
        if not method:
            return "empty"
        self.held.append(method.delivery_tag)
        headers = properties.headers or {}
        deaths = sorted((one["queue"], one["reason"], one["count"]) for one in headers.get("x-death", []))
        if deaths and self.arguments["x-queue-type"] == "quorum":
            # Only on RabbitMQ does a dead letter bring its failures along.
            return "get", body, deaths
        returns = headers.get("x-acquired-count", headers.get("x-delivery-count", 0))
        return "get", body, method.redelivered, returns, deaths

    def settle(self) -> str:
        (fate,) = self.random.choices(list(FATES), list(FATES.values()))
        fate = "reject" if self.is_limited and fate in ("nack", "recover") else fate
        tag = self.held.pop(self.random.randrange(len(self.held)))
        if fate == "ack":
            self.worker.basic_ack(tag)
            self.unfinished -= 1
        elif fate == "nack":
            self.worker.basic_nack(tag)
        elif fate == "recover":
            self.worker.basic_recover(requeue=True)
            self.held = []
        elif fate == "close":
            self.worker.close()
            self.worker, self.held = self.connection.channel(), []
        else:
            self.worker.basic_reject(tag, requeue=fate == "reject")
        return fate

    def lengths(self) -> list[int]:
        """Waits until every message that is not held is in its queue, or has died for good."""
        queues = [self.queue, self.aside] if self.is_limited else [self.queue]
        found: list[int] = []

        def is_at_rest() -> bool:
            found[:] = [ready(self.worker, queue) for queue in queues]
            return sum(found) + len(self.held) == self.unfinished

        until(is_at_rest, 15, f"the messages of {self.queue}", lambda: (found, self.held, self.unfinished))
        return found


def compare(folder: pathlib.Path, seeds: range, steps: int, totals: collections.Counter[str]) -> None:
    restarts = random.Random(seeds.start).sample(range(steps), min(RESTARTS, steps))
    with contextlib.ExitStack() as cleanup:
        peer = cleanup.enter_context(rabbitmq.running(folder, plugins=""))
        server = cleanup.enter_context(Server(folder / "hulse", settings=listening()).running())
        pairs = {seed: (Side(peer, seed), Side(server, seed)) for seed in seeds}
        histories: dict[int, list[Any]] = {seed: [] for seed in seeds}
        for step in range(steps):
            if step in restarts:
                for side in itertools.chain(*pairs.values()):
                    side.before_restart()
                for verb in ("stop_app", "start_app"):
                    subprocess.run(["rabbitmqctl", "--quiet", verb], env=peer.environment, check=True)
                server.stop()
                server.start()
                totals["restarts"] += 1
            for seed, sides in list(pairs.items()):
                if step in restarts:
                    histories[seed].append("restart")
                    for side in sides:
                        side.connect()
                theirs, ours = ((side.lengths(), side.step(), side.lengths()) for side in sides)
                histories[seed].append(theirs[1])
                totals[theirs[1] if isinstance(theirs[1], str) else theirs[1][0]] += 1
                if ours != theirs:
                    print(f"seed {seed}: Hulse has {ours}, not {theirs}, after {histories[seed]}", flush=True)
                    totals["seeds that differ"] += 1
                    del pairs[seed]
        for seed in pairs:
            print(f"seed {seed}: equal", flush=True)
