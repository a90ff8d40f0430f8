"""One shared subscription on which much waits. `delayed`: ten million delayed messages, with a kill -9 before they are due; each has to
come once and none early. `unacked`: what a message costs beside a million that are not acknowledged."""

import argparse
import pathlib
import socket
import statistics
import struct
import tempfile
import time

import wire
from hulse import Server, until
from processes import cpu_seconds
from wire import field

STRICT = {"isDelayedDeliveryDeliverAtTimeStrict": "true"}
UNLIMITED = {"maxUnackedMessagesPerConsumer": 0, "maxUnackedMessagesPerSubscription": 0}
# The payload is a number. This one is that of an immediate message among delayed ones.
NUMBER = struct.Struct(">I")
IMMEDIATE = 0xFFFFFFFF
WINDOW = 2000


def now_ms():
    return int(time.time() * 1000)


def head(at_ms=None):
    """A SEND frame without its payload, and without a checksum, which takes Python too long."""
    metadata = field(1, "p") + field(2, 0) + field(3, 1) + (field(19, at_ms) if at_ms else b"")
    command = field(1, wire.SEND) + field(wire.SEND, field(1, 1) + field(2, 0))
    body = NUMBER.pack(len(command)) + command + NUMBER.pack(len(metadata)) + metadata
    return NUMBER.pack(len(body) + NUMBER.size) + body


def frames(connection, kind):
    """The frames that one read completes, undecoded."""
    data = connection.socket.recv(1 << 18)
    assert data, "closed by the server"
    data, at, found = bytes(connection.buffer) + data, 0, []
    while at + 4 <= len(data) and (end := at + 4 + NUMBER.unpack_from(data, at)[0]) <= len(data):
        if data[at + 9] == kind:
            found.append(data[at:end])
        else:
            assert data[at + 9] == wire.PING, data[at:end]
            connection.command(wire.PONG, b"")
        at = end
    connection.buffer = bytearray(data[at:])
    return found


class Client:
    """A producer and a shared consumer."""

    def __init__(self, server, topic):
        self.server, self.path = server, f"/admin/v2/persistent/public/default/{topic}"
        self.producer, self.consumer = (wire.Connection(server.port, timeout=120) for _ in range(2))
        for connection in (self.producer, self.consumer):
            connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.consumer.subscribe(f"persistent://public/default/{topic}", "s")
        self.consumer.flow(5 * WINDOW)
        assert wire.create_producer(self.producer, f"persistent://public/default/{topic}")[0] == wire.PRODUCER_SUCCESS

    def stats(self):
        return self.server.get(self.path + "/stats")["subscriptions"]["s"]

    def send(self, numbers, head_of=lambda _, plain=head(): plain):
        owed = 0
        for first in range(0, len(numbers), WINDOW):
            portion = numbers[first : first + WINDOW]
            self.producer.socket.sendall(b"".join([head_of(number) + NUMBER.pack(number) for number in portion]))
            owed += len(portion)
            while owed > (WINDOW if first + WINDOW < len(numbers) else 0):
                owed -= len(frames(self.producer, wire.SEND_RECEIPT))

    def receive(self, count, acks=slice(None)):
        """Yields the numbers of so many messages, in portions, and acknowledges that part of each portion."""
        while count > 0:
            if messages := frames(self.consumer, wire.MESSAGE):
                count -= len(messages)
                # The length of the message's id, and the id.
                if ids := b"".join([b"\x1a" + frame[15 : 16 + frame[15]] for frame in messages[acks]]):
                    self.consumer.command(wire.ACK, field(1, 1) + field(2, 0) + ids)
                self.consumer.flow(len(messages))
                yield [int.from_bytes(frame[-4:], "big") for frame in messages]

    def immediate_ms(self):
        began = time.monotonic()
        self.send([IMMEDIATE])
        kind, message, rest = self.consumer.read()
        took = time.monotonic() - began
        assert kind == wire.MESSAGE and rest.endswith(NUMBER.pack(IMMEDIATE)), "a delayed message came: early, or --lead is too short"
        self.consumer.ack(wire.position(message), request=1)
        assert self.consumer.read()[0] == wire.ACK_RESPONSE
        return took * 1000


def show(what, client):
    times = [client.immediate_ms() for _ in range(50)]
    print(f"{what}: {client.stats()['msgDelayed']} wait, {client.server.rss_mb():.0f} MB; an immediate message takes "
          f"{times[0]:.1f} ms first, {statistics.median(times):.1f} ms at the median", flush=True)


def delayed(server, options):
    count, run, client = options.delayed, options.run, Client(server, "delayed")
    show("empty", client)
    began = now_ms()
    # A thousand times within ten seconds, in no order.
    times = [began + options.lead * 1000 + slot * 617 % 1000 * 10 for slot in range(1000)]
    heads = [head(at_ms) for at_ms in times]
    slowest = 0
    for first in range(0, count, 90_000):
        client.send(range(first, min(count, first + 90_000)), lambda number: heads[number // run % 1000])
        slowest = max(slowest, client.immediate_ms())
    show(f"published in {(now_ms() - began) / 1000:.0f} s (the slowest immediate one between: {slowest:.1f} ms)", client)
    server.kill9()
    client = Client(server.start(), "delayed")
    show(f"{server.ready_seconds:.2f} s after kill -9", client)
    assert client.stats()["msgDelayed"] == count
    seen, most_mb, cpu = bytearray(count), 0, cpu_seconds(server.process.pid)
    for portion, numbers in enumerate(client.receive(count)):
        now = now_ms()
        for number in numbers:
            assert not seen[number] and times[number // run % 1000] <= now, f"{number} came twice or early"
            seen[number] = 1
        if portion % 100 == 0:
            most_mb = max(most_mb, server.rss_mb())
    print(f"each once and none early, the last {(now_ms() - min(times)) / 1000:.0f} s after the first was due; up to {most_mb:.0f} MB, "
          f"{(cpu_seconds(server.process.pid) - cpu) / count * 1e6:.1f} µs of CPU for each", flush=True)
    until(lambda: client.stats()["msgBacklog"] == 0, what="an empty backlog")


def unacked(server, options):
    count = options.unacked
    for topic, before, acks in (("few", 0, slice(0)), ("in-a-row", count, slice(0)), ("every-second", 2 * count, slice(0, None, 2))):
        client = Client(server, topic)

        def exchange(count, acks):
            for _ in range(count // WINDOW):
                client.send(range(WINDOW))
                list(client.receive(WINDOW, acks))

        exchange(before, acks)
        marks = [cpu_seconds(server.process.pid)]
        exchange(count // 2, slice(None))
        marks.append(cpu_seconds(server.process.pid))
        for _ in range(2000):
            client.immediate_ms()
        each, with_receipt = (marks[1] - marks[0]) / (count // 2), (cpu_seconds(server.process.pid) - marks[1]) / 2000
        print(f"{topic}: {client.stats()['unackedMessages']} unacknowledged, {server.rss_mb():.0f} MB; CPU for a message {each * 1e6:.2f} µs, "
              f"for one alone with a write of the cursor {with_receipt * 1e6:.0f} µs", flush=True)
        client.consumer.close()
        client.producer.close()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--delayed", type=int, default=10_000_000, help="messages; 0 leaves it out")
    parser.add_argument("--unacked", type=int, default=1_000_000, help="messages; 0 leaves it out")
    parser.add_argument("--lead", type=int, default=60, help="seconds to publish and restart in, before the first is due")
    parser.add_argument("--run", type=int, default=100, help="neighbours that are due at the same time")
    options = parser.parse_args()
    for play, count in ((delayed, options.delayed), (unacked, options.unacked)):
        if count:
            with tempfile.TemporaryDirectory(prefix="hulse-waiting-") as folder:
                server = Server(pathlib.Path(folder) / "data", settings=STRICT | UNLIMITED).start()
                try:
                    play(server, options)
                finally:
                    server.stop()
                assert server.unannounced() == [], server.unannounced()[:5]
    print("passed")


if __name__ == "__main__":
    main()
