"""Checks AMQP at scale: confirmed messages through kills of the server, and CPU per message beside RabbitMQ."""

import argparse
import contextlib
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pika
from amqp_support import SECONDS, connect, java, listening, port_of, ready
from hulse import Server, free_port, until
from long_runs import Deliveries, Options, kill_under_load, report, restart, run_cases
from processes import cpu_seconds

# The most messages that are unconfirmed, and the prefetch limit.
WINDOW = 100
# Hulse's CPU per message may be at most this fraction of RabbitMQ's.
CPU_LIMIT = 0.5


def send(server: Any, first: int, end: int, kill_at: int | None) -> int:
    """Publishes the numbers from `first` with confirms, and kills the server in mid-flight when `kill_at` is confirmed.
    Returns the first number that is not confirmed."""
    sent = confirmed = first

    def fill(channel: Any) -> None:
        nonlocal sent
        while sent < min(end, confirmed + WINDOW):
            channel.basic_publish("amq.direct", "k", b"%d" % sent, pika.BasicProperties(delivery_mode=2))
            sent += 1

    def on_channel(channel: Any) -> None:
        def on_confirm(answer: Any) -> None:
            nonlocal confirmed
            assert isinstance(answer.method, pika.spec.Basic.Ack), answer
            confirmed = first + answer.method.delivery_tag
            if kill_at is not None and confirmed >= kill_at:
                server.process.kill()
            elif confirmed == end:
                connection.close()
            else:
                fill(channel)

        channel.confirm_delivery(on_confirm, lambda _: fill(channel))

    def stop(*_: object) -> None:
        connection.ioloop.stop()

    connection = pika.SelectConnection(
        pika.ConnectionParameters("127.0.0.1", port_of(server)),
        lambda opened: opened.channel(on_open_callback=on_channel),
        stop,
        stop,
    )
    connection.ioloop.start()
    return confirmed


def receive(server: Any, seen: list[int], is_done: threading.Event) -> None:
    """Consumes and acknowledges until it is told to stop, and connects again whenever the server has gone."""

    def on_message(channel: Any, method: Any, _properties: Any, body: bytes) -> None:
        seen.append(int(body))
        channel.basic_ack(method.delivery_tag)

    while not is_done.wait(0.05):
        with contextlib.suppress(pika.exceptions.AMQPError, OSError), connect(server) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=WINDOW)
            channel.basic_consume("q", on_message)
            while not is_done.is_set():
                connection.process_data_events(0.1)


def kills(options: argparse.Namespace, folder: pathlib.Path) -> None:
    server, count = Server(folder / "data", settings=listening()), options.messages
    seen: list[int] = []
    is_done = threading.Event()
    consumer = threading.Thread(target=receive, args=(server, seen, is_done))
    marks = sorted(random.sample(range(1, count - WINDOW), options.kills))

    def load() -> Iterator[int]:
        confirmed = 0
        for mark in marks:
            confirmed = send(server, confirmed, count, mark)
            server.process.wait(SECONDS)
            print(f"killed with {confirmed} messages confirmed", flush=True)
            yield confirmed
        assert confirmed == count or send(server, confirmed, count, None) == count

    with server.running(), contextlib.ExitStack() as cleanup:
        with connect(server) as connection:
            channel = connection.channel()
            channel.queue_declare("q", durable=True)
            channel.queue_bind("q", "amq.direct", "k")
        consumer.start()
        cleanup.callback(consumer.join)
        cleanup.callback(is_done.set)
        kill_under_load(load(), marks, lambda _: restart(server))
        with connect(server) as connection:
            channel = connection.channel()
            until(
                lambda: ready(channel, "q") == 0 and count - 1 in seen[-WINDOW:], SECONDS, "the consumer", seen.__len__
            )
    found = Deliveries.of(range(count), seen)
    line = f"{count} confirmed, {options.kills} kills: {found}, {len(found.reordered)} out of order"
    report(line, not (found.lost or found.unconfirmed or found.reordered))


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def rabbitmq(program: str, folder: pathlib.Path) -> Iterator[tuple[int, int]]:
    """Runs RabbitMQ with its defaults on the loopback address. Yields its port and its process group."""
    folder.mkdir()
    port, epmd_port = free_port(), free_port()
    (folder / "rabbitmq.conf").write_text(
        f"listeners.tcp.1 = 127.0.0.1:{port}\ndistribution.listener.interface = 127.0.0.1\n"
    )
    (folder / "plugins").write_text("[].\n")
    environment = os.environ | {
        "PATH": f"{pathlib.Path(program).parent}:{os.environ['PATH']}",
        "HOME": str(folder),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(epmd_port),
        "RABBITMQ_NODENAME": "bench@localhost",
        "RABBITMQ_DIST_PORT": str(free_port()),
        "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
        "RABBITMQ_MNESIA_BASE": str(folder / "data"),
        "RABBITMQ_LOG_BASE": str(folder / "log"),
    }
    # Erlang's port mapper is started here, because otherwise it becomes a daemon that outlives the server.
    with open(folder / "output", "w") as log:
        started = [
            subprocess.Popen(
                [each], env=environment, stdout=log, stderr=log, stdin=subprocess.DEVNULL, start_new_session=True
            )
            for each in ("epmd", program)
        ]
    try:
        until(lambda: started[1].poll() is not None or is_listening(port), 300, "RabbitMQ")
        assert started[1].poll() is None, (folder / "output").read_text()[-3000:]
        yield port, started[1].pid
    finally:
        for process in reversed(started):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def cpu_of_tree(root: int) -> float:
    """The CPU seconds of a process and its descendants."""
    lists = pathlib.Path(f"/proc/{root}").glob("task/*/children")
    return cpu_seconds(root) + sum(cpu_of_tree(int(child)) for each in lists for child in each.read_text().split())


def cost(name: str, port: int, process: int, options: argparse.Namespace) -> float:
    """Returns the server's CPU microseconds per message, after a warm-up with a fifth of the messages."""
    for count in (options.cpu_messages // 5, options.cpu_messages):
        before = cpu_of_tree(process)
        subprocess.run(
            [*java("Load.java"), *map(str, (port, "q", count, options.bytes, WINDOW))], check=True, timeout=1200
        )
        spent: float = (cpu_of_tree(process) - before) * 1e6 / count
    print(f"{name}: {spent:.1f} µs of CPU per message", flush=True)
    return spent


def cpu(options: argparse.Namespace, folder: pathlib.Path) -> None:
    if options.rabbitmq is None:
        sys.exit("rabbitmq-server is not on the PATH: install conda-forge's or Debian's, and give it with --rabbitmq")
    with Server(folder / "data", settings=listening()).running() as server:
        own = cost("Hulse", port_of(server), server.process.pid, options)
    with rabbitmq(options.rabbitmq, folder / "rabbitmq") as (port, process):
        theirs = cost("RabbitMQ", port, process, options)
    report(f"Hulse takes {own / theirs:.2f} of RabbitMQ's CPU; the limit is {CPU_LIMIT}", own <= CPU_LIMIT * theirs)


def main() -> None:
    parts = {"kills": kills, "cpu": cpu}
    # Debian's program on the PATH changes the user and the directories; the one that it wraps does not.
    installed = shutil.which("rabbitmq-server", path=f"/usr/lib/rabbitmq/bin:{os.environ['PATH']}")
    parser = Options("soak amqp", __doc__)
    parser.add("--only", about="run one part", choices=parts)
    parser.add("--messages", 100_000, "confirmed messages of the part with kills")
    parser.add("--kills", 10, "how often the server is killed")
    parser.add("--cpu-messages", 300_000, "messages over which CPU is measured")
    parser.add("--bytes", 100, "size of those messages")
    parser.add("--rabbitmq", installed, "path of RabbitMQ's rabbitmq-server")
    options = parser.parse_args()
    run_cases([options.only] if options.only else parts, lambda name, folder: parts[name](options, folder))


if __name__ == "__main__":
    main()
