"""Plays seeded histories of MQTT 5 clients on mosquitto and on Hulse, and compares what they see after each step.

Hulse runs as a standalone, and then as two brokers whose bundles move during the steps. Odd seeds use a mapping rule.
Half of the seeds also add, change and remove rules, which mosquitto does not have and no client may notice.
A history with rules is also played without any, so routed sessions are compared with those that have subscriptions of
their own. Bursts of messages make the absences of the other clients long.
The comparison allows only what docs/reference/mqtt.md lists under "Differences from mosquitto".
"""

import dataclasses
import itertools
import pathlib
import random
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from harness import running_cluster
from hulse import Server
from long_runs import Options, report, run_cases
from mqtt_support import (
    DISCONNECT,
    LASTING,
    PINGRESP,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    UNSUBACK,
    Will,
    Wire,
    change_rule,
    delivery_of,
    listener,
    mosquitto,
    packet,
    publish_packet,
    text,
)

NAMES = ["a", "a/x", "a/y", "b/x", "b/x/1", "b/"]
FILTERS = ["#", "+", "a/#", "a/+", "+/x", "b/+/#", "a", "a/x", "b/x/1", "will"]
CLIENTS = ["c0", "c1", "c2", "c3", "worker"]
RULE = "mapped/+/a/#=mapped"
TARGETS = ["single", "other", "parts"]


@dataclasses.dataclass(frozen=True)
class Message:
    name: str
    payload: bytes
    # The encoded properties, which tell empty messages apart.
    properties: bytes
    qos: int
    retain: bool

    @property
    def identity(self) -> tuple[str, bytes, bytes]:
        return self.name, self.payload, self.properties


class Client(Wire):
    """Acknowledges and collects the messages that arrive while it waits for something else."""

    def __init__(self, port: int, root: str) -> None:
        super().__init__(port)
        self.root = root
        self.inbox: list[Message] = []
        self.unreleased = 0

    def next_packet(self) -> tuple[int, bytes]:
        first, body = self.read()
        if first >> 4 == PUBLISH:
            got = delivery_of(first, body)
            properties = body[2 + len(got.topic) + 2 * bool(got.qos) : len(body) - len(got.payload)]
            assert got.topic.startswith(self.root), got.topic
            name = got.topic.removeprefix(self.root)
            self.inbox.append(Message(name, got.payload, properties, got.qos, bool(first & 1)))
            self.unreleased += got.qos == 2
            if got.qos:
                self.acknowledge(PUBACK if got.qos == 1 else PUBREC, got.mid)
        elif first >> 4 == PUBREL:
            self.unreleased -= 1
            self.acknowledge(PUBCOMP, struct.unpack(">H", body[:2])[0])
        return first >> 4, body

    def expect(self, kind: int) -> bytes:
        while (found := self.next_packet())[0] in (PUBLISH, PUBREL):
            pass
        assert found[0] == kind, found
        return found[1]

    def settle(self) -> None:
        """Returns when nothing more has come before the answer to a ping."""
        before = None
        while before != (before := (len(self.inbox), self.unreleased)) or self.unreleased > 0:
            self.send(packet(0xC0))
            self.expect(PINGRESP)


class Side:
    """The clients of one history on one server. Each step returns the server's answer."""

    def __init__(self, ports: list[int], root: str, admin: Any = None) -> None:
        self.ports, self.root, self.admin = ports, root, admin
        self.rules: set[str] = set()
        self.clients: dict[str, Client] = {}
        self.testators: set[str] = set()
        self.witness = Client(ports[0], root)
        self.witness.connect(f"{root}/witness").subscribe(f"{root}/will")

    def connect(self, who: str, broker: int, clean: bool, lasts: bool, will: str) -> object:
        old, client = self.clients.get(who), Client(self.ports[broker % len(self.ports)], self.root)
        last_will = Will(f"{self.root}/will", will, retain=bool(broker)) if will else None
        client.connect(f"{self.root}/{who}", clean=clean, extra=LASTING * lasts, will=last_will)
        self.clients[who] = client
        if old and old.is_closed():
            old.close()
        if will:
            self.testators.add(who)
        return client.code, client.was_present

    def leave(self, who: str, is_polite: bool) -> None:
        client = self.clients.pop(who)
        if is_polite:
            client.send(packet(DISCONNECT << 4))
            client.is_closed()
        client.close()
        if who in self.testators and not is_polite:
            assert self.witness.next_packet()[0] == PUBLISH
        self.testators.discard(who)

    def subscribe(self, who: str, path: str, options: int) -> object:
        return self.clients[who].subscribe(self.filter_of(who, path), options)

    def unsubscribe(self, who: str, path: str) -> object:
        self.clients[who].send(packet(0xA2, b"\0\1\0" + text(self.filter_of(who, path))))
        return self.clients[who].expect(UNSUBACK)[-1]

    def publish(self, who: str, name: str, payload: bytes, number: int, qos: int, retain: bool) -> object:
        client, extra = self.clients[who], b"\x26" + text("step") + text(str(number))
        client.send(publish_packet(f"{self.root}/{name}", payload, qos, extra=extra, retain=retain))
        if qos == 0:
            # The answer to this one shows that the first is done.
            client.send(publish_packet("unread", b"", 1))
        code = client.expect(PUBREC if qos == 2 else PUBACK)[2:3]
        if qos == 2:
            client.acknowledge(PUBREL, 1)
            client.expect(PUBCOMP)
        return code < b"\x80"

    def burst(self, who: str, number: int, count: int) -> None:
        client, names = self.clients[who], itertools.cycle(NAMES)
        for index in range(count):
            client.send(publish_packet(f"{self.root}/{next(names)}", b"%d.%d" % (number, index), 1))
            assert client.expect(PUBACK)[2:3] < b"\x80"

    def rule(self, path: str, target: str | None, partition_by: str) -> None:
        if self.admin and (target or path in self.rules):
            change_rule(self.admin, f"{self.root}/{path}", target, partition_by)
            self.rules = self.rules | {path} if target else self.rules - {path}

    def filter_of(self, who: str, path: str) -> str:
        return f"{'$share/g/' * (who == 'worker')}{self.root}/{path}"

    def close(self) -> None:
        for who in list(self.clients):
            self.leave(who, True)
        self.witness.close()
        for path in sorted(self.rules):
            self.rule(path, None, "name")


def changes_rules(seed: int) -> bool:
    return seed % 4 >= 2


def history(seed: int, steps: int) -> Iterator[tuple[Any, ...]]:
    """Yields the name of a method of `Side` with its arguments. The worker is the one member of a group."""
    draw = random.Random(seed)
    # Whether each connected client may be taken over.
    connected: dict[str, bool] = {}
    for number in range(steps):
        if changes_rules(seed) and draw.random() < 0.06:
            yield "rule", draw.choice(FILTERS[:5]), draw.choice([*TARGETS, None, None]), draw.choice(["name", "3"])
        who, lot = draw.choice(CLIENTS), draw.random()
        path = "a/#" if who == "worker" else draw.choice(FILTERS)
        if who not in connected or (lot < 0.05 and connected[who]):
            lasts, will = draw.random() < 0.5, f"will {number}" * (draw.random() < 0.3)
            connected[who] = lasts and not will
            yield "connect", who, draw.randrange(2), draw.random() < 0.2, lasts, will
        elif lot < 0.13:
            del connected[who]
            yield "leave", who, draw.random() < 0.5
        elif lot < 0.4:
            # mosquitto 2.0.11 keeps No Local and Retain As Published when a subscription is replaced.
            flags = random.Random(f"{seed} {who} {path}").randrange(4)
            # It also sends retained messages to shared subscriptions, and to their publisher despite No Local.
            options = draw.randrange(3) | flags << 2 | (2 if flags & 1 else draw.randrange(3)) << 4
            yield "subscribe", who, path, 0x21 if who == "worker" else options
        elif lot < 0.5:
            yield "unsubscribe", who, path
        elif lot < 0.53 and len(connected) < len(CLIENTS):
            yield "burst", who, number, draw.randrange(50, 500)
        else:
            payload = b"%d" % number * (draw.random() < 0.9)
            yield "publish", who, draw.choice(NAMES), payload, number, draw.randrange(3), draw.random() < 0.4


def merged(messages: list[Message]) -> list[Message]:
    """Makes one message of the copies that mosquitto sends for overlapping filters."""
    found: dict[object, Message] = {}
    for message in messages:
        other = found.get(message.identity, message)
        qos, retain = max(message.qos, other.qos), message.retain or other.retain
        found[message.identity] = dataclasses.replace(message, qos=qos, retain=retain)
    return list(found.values())


def receive(client: Client, expected: list[Message]) -> list[Message]:
    try:
        while len(client.inbox) < len(expected):
            client.next_packet()
    except TimeoutError:
        return client.inbox
    client.settle()
    return client.inbox


def play(seed: int, steps: int, reference: Side, sides: list[Side], disturb: Callable[[], None]) -> int:
    """Returns the number of deliveries."""
    played, deliveries = [], 0
    try:
        for method, *arguments in history(seed, steps):
            played.append((method, *arguments))
            disturb()
            answers = [getattr(side, method)(*arguments) for side in (reference, *sides)]
            assert len(set(answers)) == 1, f"mosquitto answered {answers[0]}, and Hulse {answers[1:]}"
            for who, client in reference.clients.items():
                client.settle()
                expected = sorted(merged(client.inbox), key=lambda message: message.name)
                for hulse in sides:
                    got = sorted(receive(hulse.clients[who], expected), key=lambda message: message.name)
                    if who == "worker" and hulse.admin and changes_rules(seed):
                        # A group reads the old and the new topic of a name side by side.
                        got, expected = (sorted(all_, key=lambda message: message.identity) for all_ in (got, expected))
                    assert got == expected, f"{who} got below {hulse.root} from\nmosquitto {expected}\nHulse     {got}"
                    hulse.clients[who].inbox, deliveries = [], deliveries + len(got)
                client.inbox = []
    except (AssertionError, OSError):
        print(*played, f"seed {seed} has failed at the last of these steps", sep="\n")
        raise
    for side in reference, *sides:
        side.close()
    return deliveries


def compare(
    folder: pathlib.Path, admin: Any, ports: list[int], seeds: range, steps: int, disturb: Callable[[], None]
) -> str:
    assert admin.call("PUT", "/admin/v2/persistent/public/default/parts/partitions", 3)[0] == 204
    deliveries = 0
    with mosquitto(folder, "queue_qos0_messages true", "max_queued_messages 0", "set_tcp_nodelay true") as (_, port):
        for seed in seeds:
            root = f"{'mapped' if seed % 2 else 'plain'}/{seed}"
            unrouted = [Side(ports, f"unrouted/{seed}")] if seed % 2 or changes_rules(seed) else []
            deliveries += play(seed, steps, Side([port], root), [*unrouted, Side(ports, root, admin)], disturb)
    return f"{len(seeds)} histories of {steps} steps with {deliveries} deliveries are equal"


def standalone(folder: pathlib.Path, seeds: range, steps: int) -> str:
    port, address = listener()
    with Server(folder / "data", settings={"mqttListeners": address, "mqttTopicMappings": RULE}).running() as server:
        summary = compare(folder, server, [port], seeds, steps, lambda: None)
    assert server.unannounced() == []
    return summary


def moving(folder: pathlib.Path, seeds: range, steps: int) -> str:
    ports, addresses = zip(listener(), listener(), strict=True)
    settings = {"mqttTopicMappings": RULE, "mqttSessionLogPartitions": 2, "loadBalancerEnabled": "false"}
    draw = random.Random(seeds.start)
    moves: list[Future[None]] = []
    with running_cluster(folder) as cluster, ThreadPoolExecutor(1) as pool:
        brokers = [cluster.broker(mqttListeners=address, **settings) for address in addresses]
        brokers[1].announce("connection lost")

        def move(namespace: str, target: Any, other: Any) -> None:
            for bundle in other.get(
                f"/admin/v2/brokers/{other.get('/admin/v2/clusters')[0]}/{other.id}/ownedNamespaces"
            ):
                if bundle.startswith(f"public/{namespace}/"):
                    answer = other.call("PUT", f"/admin/v2/namespaces/{bundle}/unload?destinationBroker={target.id}")
                    assert answer[0] == 204, answer
                    moved.append(bundle)

        def disturb() -> None:
            if draw.random() < 0.1 and (not moves or moves[-1].done()):
                moves.append(pool.submit(move, draw.choice(["default", "__mqtt"]), *draw.sample(brokers, 2)))

        moved: list[str] = []
        summary = compare(folder, brokers[0], list(ports), seeds, steps, disturb)
        for done in moves:
            done.result()
    assert moved, "no bundle has moved"
    return f"{summary}, while {len(moved)} bundles moved"


def main() -> None:
    cases = {"standalone": standalone, "moving": moving}
    parser = Options("differential mosquitto", __doc__)
    parser.add("seeds", "0..20", "the range of seeds", nargs="?")
    parser.add("--steps", 150, "of each history")
    parser.add_list("--cases", cases)
    options = parser.parse_args()
    seeds = range(*map(int, options.seeds.split("..")))
    run_cases(options.cases, lambda case, folder: report(cases[case](folder, seeds, options.steps)))


if __name__ == "__main__":
    main()
