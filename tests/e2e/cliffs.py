"""Loads whose cost must grow no faster than they do. Each runs at one size and at four times that, and prints the CPU for one of its things."""

import argparse
import contextlib
import pathlib
import tempfile
import time

import wire
from hulse import Server
from processes import cpu_seconds
from waiting import NUMBER, UNLIMITED, WINDOW, Client, frames
from wire import field

PARTITIONS, PARTITIONS_ANSWER = 21, 22
NAMESPACE = "/admin/v2/namespaces/public/default"
PORTION = 200
BACKLOG = 100


def frame(kind, body, rest=b""):
    command = field(1, kind) + field(kind, body)
    return NUMBER.pack(4 + len(command) + len(rest)) + NUMBER.pack(len(command)) + command + rest


def wait_for(connection, kind, count, pause_seconds=0):
    while count > 0:
        count -= len(frames(connection, kind))
        time.sleep(pause_seconds)


def ask_all(connection, count, request, answer, answers_each=1):
    """`request(number)` makes the frames of one."""
    for first in range(0, count, PORTION):
        numbers = range(first, min(count, first + PORTION))
        connection.socket.sendall(b"".join(map(request, numbers)))
        wait_for(connection, answer, answers_each * len(numbers))


def produce(connection, count, topic_of):
    request = lambda number: frame(wire.PRODUCER, field(1, topic_of(number)) + field(2, number) + field(3, number))
    ask_all(connection, count, request, wire.PRODUCER_SUCCESS)


def send(number):
    metadata = field(1, "p") + field(2, 0) + field(3, 1)
    return frame(wire.SEND, field(1, number) + field(2, 0), NUMBER.pack(len(metadata)) + metadata + bytes(1000))


def limits(server, connection, count, measured):
    """producers on one connection come under a publish rate"""
    produce(connection, count, lambda number: f"persistent://public/default/t{number % 100}")
    with measured():
        rate = {"publishThrottlingRateInMsg": 1_000_000, "publishThrottlingRateInByte": -1}
        assert server.call("POST", NAMESPACE + "/publishRate", rate)[0] == 204
        # Twice: the second comes behind the news for the connection.
        for _ in range(2):
            ask_all(connection, 100, send, wire.SEND_RECEIPT)


def passing(_, connection, count, measured):
    """non-persistent topics are asked for their partitions"""
    topic_of = "non-persistent://public/default/t{}".format
    produce(connection, count, topic_of)
    with measured():
        ask_all(connection, count, lambda number: frame(PARTITIONS, field(1, topic_of(number)) + field(2, number)), PARTITIONS_ANSWER)


def backlogs(server, connection, count, measured):
    """topics, each with 100 KB on the disk, are read over one connection that is slower than the disk"""
    topic_of = "persistent://public/default/t{}".format
    subscribe = lambda number: frame(
        wire.SUBSCRIBE, field(1, topic_of(number)) + field(2, "s") + field(3, 0) + field(4, number) + field(5, number)
    )
    ask_all(connection, count, subscribe, wire.SUCCESS)
    produce(connection, count, topic_of)
    ask_all(connection, count, lambda number: send(number) * BACKLOG, wire.SEND_RECEIPT, BACKLOG)
    with measured():
        connection.socket.sendall(b"".join(frame(wire.FLOW, field(1, number) + field(2, BACKLOG)) for number in range(count)))
        wait_for(connection, wire.MESSAGE, count * BACKLOG, pause_seconds=0.003)


def holes(server, _, count, measured):
    """holes, each among a hundred acknowledged messages, when their topic is unloaded and opened"""
    client = Client(server, "holes")
    for _ in range(100 * count // WINDOW):
        client.send(range(WINDOW))
        messages = []
        while len(messages) < WINDOW:
            messages += frames(client.consumer, wire.MESSAGE)
        ids = b"".join(b"\x1a" + one[15 : 16 + one[15]] for index, one in enumerate(messages) if index % 100)
        client.consumer.command(wire.ACK, field(1, 1) + field(2, 0) + ids)
        client.consumer.flow(WINDOW)
    client.immediate_ms()
    with measured():
        assert server.call("PUT", client.path + "/unload")[0] == 204
        assert client.stats()["msgBacklog"] == count


def written_bytes(server):
    return int(pathlib.Path(f"/proc/{server.process.pid}/io").read_text().split("write_bytes:")[1].split()[0])


def receipts(server, _, count, measured):
    """acknowledgement receipts, one at a time, beside as many holes"""
    client = Client(server, "receipts")
    client.send(range(3 * count))
    positions = []
    while len(positions) < 3 * count:
        kind, message, _ = client.consumer.read()
        if kind == wire.MESSAGE:
            positions.append(wire.position(message))
            if len(positions) % WINDOW == 0:
                client.consumer.flow(WINDOW)

    def acknowledge(some):
        for position in some:
            client.consumer.ack(position, request=1)
            assert client.consumer.read()[0] == wire.ACK_RESPONSE

    acknowledge(positions[1 : 2 * count : 2])
    before = written_bytes(server)
    with measured():
        acknowledge(positions[2 * count :])
    assert client.stats()["msgBacklog"] == count
    print(f"  each wrote {(written_bytes(server) - before) / count / 1000:.1f} KB to the disk", flush=True)


CASES = {limits: 10_000, passing: 5000, backlogs: 2000, holes: 10_000, receipts: 10_000}


def play(case, count):
    with tempfile.TemporaryDirectory(prefix="hulse-cliffs-") as folder:
        server = Server(pathlib.Path(folder) / "data", settings=UNLIMITED).start()

        @contextlib.contextmanager
        def measured():
            before = cpu_seconds(server.process.pid)
            yield
            print(f"{count} {case.__doc__}: {(cpu_seconds(server.process.pid) - before) / count * 1e6:.0f} µs each", flush=True)

        try:
            with contextlib.closing(wire.Connection(server.port, timeout=300)) as connection:
                case(server, connection, count, measured)
        finally:
            server.stop()


def main():
    by_name = {case.__name__: case for case in CASES}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--case", choices=by_name, action="append", help="all, unless some are named")
    for case in map(by_name.get, parser.parse_args().case or by_name):
        for count in (CASES[case], 4 * CASES[case]):
            play(case, count)


if __name__ == "__main__":
    main()
