"""What the tests of the guides for a move share: a guide's commands, and the applications that move while they run."""

import contextlib
import itertools
import os
import pathlib
import re
import shlex
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from harness import ROOT
from hulse import BINARY, until
from long_runs import Deliveries
from pages import blocks

# For hangs: a step may start a dozen JVMs on a busy machine.
STEP_SECONDS = 240
# A message goes to the partition or queue of its number modulo this, and each of those keeps its order.
LANES = 2
# The pause of the producer after each message.
PAUSE_SECONDS = 0.01

# Each connects to a server. The first yields a function that returns when a number is confirmed. The second yields one
# that returns the next number, which it acknowledges, or `None` after a short wait.
Producer = Callable[[Any], contextlib.AbstractContextManager[Callable[[int], object]]]
Consumer = Callable[[Any], contextlib.AbstractContextManager[Callable[[], int | None]]]


class Guide:
    """Runs a page section by section. Its variables and functions stay, as in one terminal.

    `variables` replace the example values of the page's first block. `programs` has further commands by name.
    `mask` removes what differs between runs, from the output and from the page's example of it.
    """

    def __init__(
        self,
        page: str,
        folder: pathlib.Path,
        variables: Mapping[str, object],
        programs: Mapping[str, Sequence[object]] | None = None,
        environment: Mapping[str, str] = os.environ,
        mask: Callable[[str], str] = str,
    ) -> None:
        self.page, self.folder, self.groups = page, folder, list[int]()
        self.mask = mask
        self.headings = re.findall(r"^##+ .*", (ROOT / page).read_text(), re.MULTILINE)
        (folder / "bin").mkdir(parents=True)
        for name, command in {"hulse": [pathlib.Path(BINARY).resolve()], **(programs or {})}.items():
            (folder / "bin" / name).write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
            (folder / "bin" / name).chmod(0o755)
        self.environment = {**environment, "PATH": f"{folder / 'bin'}:{environment['PATH']}"}
        ((_, examples),) = blocks(page, end=self.headings[0])
        assert all(f"{name}=" in examples for name in variables), examples
        (folder / "state").write_text(examples + "".join(f"{name}={value}\n" for name, value in variables.items()))
        # The headings whose commands have not run yet.
        self.unrun = [heading for heading in self.headings if self.blocks_of(heading)]

    def __enter__(self) -> Guide:
        return self

    def __exit__(self, *_: object) -> None:
        for group in self.groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)

    def blocks_of(self, heading: str) -> list[tuple[str, str]]:
        following = self.headings[self.headings.index(heading) + 1 :]
        return blocks(self.page, f"\n{heading}\n", f"\n{following[0]}\n" if following else None)

    def run(self, title: str) -> str:
        """Runs the commands below a heading, and returns their output, which must have the lines of a `text` block."""
        (heading,) = (heading for heading in self.headings if heading.lstrip("# ") == title)
        found = self.blocks_of(heading)
        commands = "".join(text for language, text in found if language == "sh")
        script = f"set -a\n. ./state\n{commands}(export -p; declare -f) > state\n"
        with open(self.folder / "output", "w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            command = ["bash", "-euc", script]
            shell = subprocess.Popen(command, cwd=self.folder, env=self.environment, start_new_session=True, **streams)
        self.groups.append(shell.pid)
        with contextlib.suppress(subprocess.TimeoutExpired):
            shell.wait(STEP_SECONDS)
        printed = (self.folder / "output").read_text()
        print(f"{heading}\n{printed}")
        assert shell.returncode == 0, f"{title} has ended with {shell.returncode}:\n{printed[-3000:]}"
        for line in (line for language, text in found if language == "text" for line in text.splitlines()):
            assert self.mask(line) in self.mask(printed), f"expected {line!r} in {printed!r}"
        self.unrun = [other for other in self.unrun if other != heading]
        return printed


class Applications:
    """One producer of numbers and one consumer, each of which runs in a thread and can be moved to another server."""

    def __init__(self, producer: Producer, consumer: Consumer) -> None:
        self.producer, self.consumer = producer, consumer
        self.confirmed: list[int] = []
        # What the consumer has got between each start and stop.
        self.stays: list[list[int]] = []
        self.numbers, self.threads = itertools.count(), ThreadPoolExecutor(2)
        self.running: dict[str, tuple[threading.Event, Future[None]]] = {}

    def __enter__(self) -> Applications:
        return self

    def __exit__(self, *_: object) -> None:
        for stopping, _work in self.running.values():
            stopping.set()
        self.threads.shutdown()

    def start_producer(self, server: Any) -> None:
        def produce(stopping: threading.Event) -> None:
            with self.producer(server) as send:
                while not stopping.wait(PAUSE_SECONDS):
                    send(number := next(self.numbers))
                    self.confirmed.append(number)

        self.start("producer", produce, self.confirmed)

    def start_consumer(self, server: Any) -> None:
        def consume(stopping: threading.Event) -> None:
            with self.consumer(server) as receive:
                while not stopping.is_set():
                    if (number := receive()) is not None:
                        seen.append(number)

        self.stays.append(seen := [])
        self.start("consumer", consume, seen)

    def start(self, role: str, work: Callable[[threading.Event], None], results: list[int]) -> None:
        """Returns when the application has handled 200 messages."""
        stopping, wanted = threading.Event(), len(results) + 200
        self.running[role] = stopping, self.threads.submit(work, stopping)
        self.wait(lambda: len(results) >= wanted, f"the {role}")

    def stop(self, role: str) -> None:
        stopping, work = self.running.pop(role)
        stopping.set()
        work.result(STEP_SECONDS)

    def wait(self, condition: Callable[[], object], what: str) -> None:
        # Only a failure ends an application that has not been stopped.
        until(lambda: condition() or any(work.done() and work.result() for _, work in self.running.values()), 120, what)

    def catch_up(self) -> None:
        """Waits until the consumer has got, at any of its servers, the newest message of each lane."""
        newest = self.confirmed[-LANES:]
        self.wait(lambda: all(any(number in stay for stay in self.stays) for number in newest), "the newest messages")

    def finish(self) -> list[int]:
        """Stops both and checks the deliveries. Returns how many messages were repeated after each switch."""
        self.stop("producer")
        self.catch_up()
        self.stop("consumer")
        everything = Deliveries.of(self.confirmed, list(itertools.chain(*self.stays)))
        print(f"{len(self.confirmed)} confirmed, {everything}")
        assert not everything.lost and not everything.unconfirmed, everything
        for stay, lane in itertools.product(self.stays, range(LANES)):
            numbers = [number for number in stay if number % LANES == lane]
            assert numbers == list(range(numbers[0], numbers[-1] + 1, LANES)), "repeated or reordered without a switch"
        return [len(set(earlier) & set(later)) for earlier, later in itertools.pairwise(self.stays)]

    def resumed_at(self) -> Iterator[int]:
        """Yields the oldest message that the consumer has got after each switch."""
        return (min(stay) for stay in self.stays[1:])
