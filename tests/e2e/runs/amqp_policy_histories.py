"""The histories of `differential rabbitmq --policies`: policies and queues change while messages wait.

A TTL is either an hour or so short that its message expires as soon as it reaches the head of its queue. So no history
waits for a clock, and each still shows which TTL a message has kept.
"""

import base64
import collections
import contextlib
import json
import pathlib
import random
import time
import urllib.error
import urllib.request
from typing import Any

import rabbitmq
from amqp_support import confirming, connect, drain, listening, publish, ready
from hulse import Server, free_port

QUEUES = ["a", "b_tmp"]
PATTERNS = ["", "a$", "b", "(?!(x)|(.*_tmp))", ".*(?<=_tmp)$"]
TARGETS = ["all", "queues", "queues", "classic_queues", "quorum_queues", "exchanges"]
LIMITS: dict[str, list[Any]] = {
    "message-ttl": [1, 1, 3_600_000],
    "max-length": [2, 4],
    "max-length-bytes": [9, 15],
    "delivery-limit": [5],
}
# Each of these keeps a policy from some type of queue.
HINTS: dict[str, list[Any]] = {"max-age": ["1D"], "queue-mode": ["lazy"], "dead-letter-strategy": ["at-most-once"]}
ARGUMENTS: list[dict[str, Any]] = [{}, {}, {"x-message-ttl": 3_600_000}, {"x-max-length": 3}]
WEIGHTS = {"publish": 8, "get": 3, "set_policy": 6, "delete_policy": 3, "replace_queue": 1, "purge": 1}

# The time in which the short TTL ends.
EXPIRY_SECONDS = 0.01


class Side:
    """The client of one server. Both sides draw the same numbers for as long as they agree."""

    def __init__(self, server: Any, web: str, seed: int) -> None:
        self.web, self.random, self.prefix = web, random.Random(seed), f"s{seed}-"
        self.channel = confirming(connect(server, heartbeat=0))
        self.policies: set[str] = set()
        self.dead: dict[str, list[tuple[bytes, str]]] = {queue: [] for queue in QUEUES}
        self.count = 0
        self.channel.queue_declare(f"dead-{self.prefix}", durable=True)
        self.declared = [self.declare(queue) for queue in QUEUES]

    def call(self, method: str, path: str, body: Any = None) -> Any:
        headers = {"Authorization": "Basic " + base64.b64encode(b"guest:guest").decode()}
        headers["Content-Type"] = "application/json"
        data = None if body is None else json.dumps(body).encode()
        try:
            with urllib.request.urlopen(
                urllib.request.Request(f"{self.web}/api/{path}", data, headers, method=method)
            ) as answer:
                return json.load(answer) if answer.status == 200 else answer.status
        except urllib.error.HTTPError as error:
            return error.code

    def step(self) -> tuple[str, Any]:
        (name,) = self.random.choices(list(WEIGHTS), list(WEIGHTS.values()))
        return name, getattr(self, name)(self.random.choice(QUEUES))

    def declare(self, queue: str) -> Any:
        own = self.random.choice(ARGUMENTS) | {"x-queue-type": self.random.choice(["classic", "classic", "quorum"])}
        dead = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"dead-{self.prefix}"}
        self.channel.queue_declare(self.prefix + queue, durable=True, arguments=own | dead)
        return queue, own

    def replace_queue(self, queue: str) -> Any:
        return self.channel.queue_delete(self.prefix + queue).method.message_count, self.declare(queue)

    def publish(self, queue: str) -> Any:
        for _ in range(self.random.randint(1, 3)):
            self.count += 1
            publish(self.channel, self.prefix + queue, b"%03d" % self.count)
            time.sleep(EXPIRY_SECONDS)
            # A message may expire before the next one overflows the queue, or after that.
            ready(self.channel, self.prefix + queue)
        return queue, self.count

    def get(self, queue: str) -> Any:
        mode = self.random.choice(["ack_requeue_false", "reject_requeue_false"])
        rows = self.call(
            "POST", f"queues/%2F/{self.prefix}{queue}/get", {"count": 1, "ackmode": mode, "encoding": "auto"}
        )
        assert isinstance(rows, list), f"{self.web} has answered a get with {rows}"
        return queue, mode, [(row["payload"], row["payload_bytes"], row["message_count"]) for row in rows]

    def purge(self, queue: str) -> Any:
        return queue, self.channel.queue_purge(self.prefix + queue).method.message_count

    def set_policy(self, _: str) -> Any:
        # Among equal priorities, RabbitMQ's choice is not defined.
        priority = self.random.randrange(3)
        kind = self.random.choice(["policies", "policies", "operator-policies"])
        keys = LIMITS | HINTS if kind == "policies" and self.random.random() < 0.3 else LIMITS
        names = self.random.choices(["message-ttl", *keys], k=self.random.randint(1, 2))
        policy = {
            "pattern": f"^{self.prefix}{self.random.choice(PATTERNS)}",
            "apply-to": self.random.choice(TARGETS),
            "priority": priority,
            "definition": {name: self.random.choice(keys[name]) for name in names},
        }
        self.policies.add(path := f"{kind}/%2F/{self.prefix}{priority}")
        return path, policy, self.call("PUT", path, policy)

    def delete_policy(self, _: str) -> Any:
        if not self.policies:
            return None
        self.policies.remove(path := self.random.choice(sorted(self.policies)))
        return path, self.call("DELETE", path)

    def view(self) -> dict[str, Any]:
        """The length of each queue, and its dead letters so far."""
        lengths = {queue: ready(self.channel, self.prefix + queue) for queue in QUEUES}
        while (got := self.channel.basic_get(f"dead-{self.prefix}", auto_ack=True))[0]:
            (death,) = got[1].headers["x-death"]
            self.dead[death["queue"].removeprefix(self.prefix)].append((got[2], death["reason"]))
        return {queue: (lengths[queue], sorted(self.dead[queue])) for queue in QUEUES}

    def applied(self) -> list[Any]:
        queues = [self.call("GET", f"queues/%2F/{self.prefix}{queue}?disable_stats=true") for queue in QUEUES]
        return [(queue.get("policy") or None, queue.get("operator_policy") or None) for queue in queues]

    def end(self) -> None:
        for queue in [*(self.prefix + queue for queue in QUEUES), f"dead-{self.prefix}"]:
            self.channel.queue_delete(queue)
        for path in self.policies:
            self.call("DELETE", path)
        self.channel.connection.close()


def play(peer: Side, hulse: Side, steps: int, totals: collections.Counter[str]) -> None:
    history: list[Any] = [peer.declared]
    for _ in range(steps):
        ours, theirs = hulse.step(), peer.step()
        history.append(theirs)
        assert ours == theirs, f"Hulse has {ours} after {history}"
        deadline = time.monotonic() + 3
        while (views := (peer.view(), hulse.view()))[0] != views[1]:
            assert time.monotonic() < deadline, f"RabbitMQ and Hulse have {views} after {history}"
            time.sleep(0.05)
        totals["operations"] += 1
    assert (applied := (peer.applied(), hulse.applied()))[0] == applied[1], f"{applied} apply after {history}"
    for queue in QUEUES:
        left = [drain(side.channel, side.prefix + queue) for side in (peer, hulse)]
        assert left[0] == left[1], f"RabbitMQ and Hulse deliver {left} after {history}"
        totals.update(f"dead letters for {reason}" for _, reason in peer.dead[queue])


def compare(folder: pathlib.Path, seeds: range, steps: int, totals: collections.Counter[str]) -> None:
    port = free_port()
    management = f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {port}\n"
    with contextlib.ExitStack() as cleanup:
        peer = cleanup.enter_context(rabbitmq.running(folder, "rabbitmq_management", management))
        server = cleanup.enter_context(Server(folder / "hulse", settings=listening()).running())
        for seed in seeds:
            sides = Side(peer, f"http://127.0.0.1:{port}", seed), Side(server, server.web, seed)
            try:
                play(*sides, steps, totals)
                print(f"seed {seed}: equal", flush=True)
            except AssertionError as difference:
                print(f"seed {seed}: {difference}", flush=True)
                totals["seeds that differ"] += 1
            for side in sides:
                side.end()
