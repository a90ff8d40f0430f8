"""Tells why a subscription of a scalable topic has not got its messages."""

import contextlib

import pulsar
from hulse import Server
from pulsar_support import connected
from scalable_traffic import KEYS, SCALABLE, Order

CONSUMER_FACTS = ("consumerName", "msgOutCounter", "availablePermits", "unackedMessages", "lastAckedTimestamp")


def diagnose(server: Server, topic: str, subscription: str, order: Order) -> None:
    """Prints each segment with its clients, and which of the next messages of all keys it stores."""
    awaited, layout = set(order.expected), server.get(f"{SCALABLE}/{topic}")
    print(f"`{subscription}` has {order.count} messages, and its keys wait for {min(awaited)} to {max(awaited)}")
    print("layout:", {name: value for name, value in layout.items() if name != "segments"})
    ledgers = stored_in(server, topic, awaited)
    for segment in sorted(layout["segments"].values(), key=lambda one: one["segmentId"]):
        name = "{start:04x}-{end:04x}-{}".format(segment["segmentId"], **segment["hashRange"])
        path = f"/admin/v2/segment/public/default/{topic}%2F{name}"
        try:
            stats, internal = server.get(f"{path}/stats"), server.get(f"{path}/internalStats")
        except OSError as error:
            # Pulsar lacks these routes.
            print(f"{name} {segment['state']}, parents {segment['parentIds']}: {error}")
            continue
        own, cursor = stats["subscriptions"].get(subscription, {}), internal["cursors"].get(subscription, {})
        here = sorted(number for one in internal["ledgers"] for number in ledgers.get(one["ledgerId"], []))
        print(
            f"{name} {segment['state']} on {stats['ownerBroker']}, parents {segment['parentIds']},",
            f"end {internal['lastConfirmedEntry']}, acknowledged {cursor.get('markDeletePosition')},",
            f"backlog {own.get('msgBacklog')}, {len(stats['publishers'])} producers, stores the awaited {here[:5]}",
        )
        for consumer in own.get("consumers", []):
            print("  assigned to", {fact: consumer[fact] for fact in CONSUMER_FACTS})
    awaited.difference_update(*ledgers.values())
    print(f"the next message of {len(awaited)} of the {KEYS} keys is in no segment: {sorted(awaited)[:5]}", flush=True)


def stored_in(server: Server, topic: str, numbers: set[int]) -> dict[int, list[int]]:
    """Reads the whole topic, and returns these messages by ledger."""
    found: dict[int, list[int]] = {}
    with connected(server) as client, contextlib.suppress(pulsar.Timeout):
        start = pulsar.InitialPosition.Earliest
        consumer = client.subscribe(topic, "diagnosis", pulsar.ConsumerType.Shared, initial_position=start)
        while True:
            message = consumer.receive(5000)
            consumer.acknowledge(message)
            if int(message.data()) in numbers:
                found.setdefault(message.message_id().ledger_id(), []).append(int(message.data()))
    return found
