"""What the long runs share: the options, the loops that apply faults, the checker of deliveries, and the report."""

import argparse
import dataclasses
import itertools
import pathlib
import random
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

# The lines that were reported as missed.
MISSES: list[str] = []


class Options(argparse.ArgumentParser):
    """The command line of `cargo xtask COMMAND`. The help shows the default of each option."""

    def __init__(self, command: str, description: str) -> None:
        formatter = argparse.RawDescriptionHelpFormatter
        super().__init__(f"cargo xtask {command}", description=description, formatter_class=formatter)

    def add(self, name: str, default: Any = None, about: str = "", **more: Any) -> None:
        """Adds an option with the type of its default. With the default `False`, it takes no value."""
        if default is False:
            more["action"] = "store_true"
        elif default is not None:
            about = f"{about} (default: %(default)s)"
            if isinstance(default, int | float):
                more["type"] = type(default)
        self.add_argument(name, default=default, help=about, **more)

    def add_list(self, name: str, choices: Iterable[str], about: str = "") -> None:
        """Adds an option that takes some of the choices."""
        self.add_argument(name, nargs="+", choices=choices, default=list(choices), help=f"{about} (default: all)")


def report(line: str, is_met: bool = True) -> bool:
    """Prints a figure. If it misses its target, the run goes on, and fails at its end."""
    print(line if is_met else f"{line}  MISSED", flush=True)
    if not is_met:
        MISSES.append(line)
    return is_met


def exit_on_misses() -> None:
    if MISSES:
        raise SystemExit("\n".join(["MISSED:", *MISSES]))


def run_cases(names: Iterable[str], play: Callable[[str, pathlib.Path], Any], keep: pathlib.Path | None = None) -> None:
    """Plays each case in a new directory, which is below `keep` if that is given. Fails at the end after a miss."""
    for name in names:
        with tempfile.TemporaryDirectory(prefix="hulse-") as temporary:
            folder, began = (keep or pathlib.Path(temporary)) / name, time.monotonic()
            folder.mkdir(parents=True)
            print(f"{name}:", flush=True)
            play(name, folder)
            print(f"{name} took {time.monotonic() - began:.0f} s", flush=True)
    exit_on_misses()


def evenly(kills: int, total: int) -> list[int]:
    """Marks that divide a load of `total` messages into equal parts."""
    return [total * number // (kills + 1) for number in range(1, kills + 1)]


def kill_under_load(load: Iterator[float], marks: Sequence[float], kill: Callable[[int], Any]) -> None:
    """Runs a load that yields its progress, and calls `kill` with 0, 1 and so on when it reaches each of the `marks`.

    The load has to advance between two kills. If it ends before the last one, it has not proved what was asked for.
    """
    kills = 0
    for progress in load:
        if kills < len(marks) and progress >= marks[kills]:
            kill(kills)
            kills += 1
    assert kills == len(marks), f"the load has ended after {kills} of {len(marks)} kills"


def fault_schedule(
    plan: Iterable[str], choices: Sequence[str], is_loading: Callable[[], bool], dice: random.Random
) -> Iterator[str]:
    """Yields the faults of a load that runs by itself: all of the `plan`, and then random ones until the load ends."""
    yield from plan
    while is_loading():
        yield dice.choice(choices)


def restart(server: Any) -> None:
    server.kill9()
    server.start()


@dataclasses.dataclass(frozen=True)
class Deliveries:
    """What a consumer has seen of the confirmed messages. Each run decides which of these its protocol allows."""

    # Confirmed, and never delivered.
    lost: list[Any]
    # Delivered, and not confirmed.
    unconfirmed: list[Any]
    # Delivered for the first time right after the first delivery of a greater message.
    reordered: list[Any]
    # The deliveries that were not the first of their message.
    repeated: int

    @classmethod
    def of(cls, confirmed: Iterable[Any], seen: Sequence[Any]) -> Deliveries:
        """Takes the numbers of the messages. Those in `seen` are in the order of their arrival."""
        # A range of millions of numbers takes no memory.
        confirmed, firsts = confirmed if isinstance(confirmed, range) else set(confirmed), dict.fromkeys(seen)
        return cls(
            lost=sorted(number for number in confirmed if number not in firsts),
            unconfirmed=[number for number in firsts if number not in confirmed],
            reordered=[later for earlier, later in itertools.pairwise(firsts) if later < earlier],
            repeated=len(seen) - len(firsts),
        )

    @property
    def is_once_each(self) -> bool:
        """Whether exactly the confirmed messages were delivered, each once, in any order."""
        return not (self.lost or self.unconfirmed or self.repeated)

    def __str__(self) -> str:
        """Leaves the order out, which many subscriptions do not keep."""
        lost = f"{len(self.lost)} lost" + (f" (first {self.lost[:5]})" if self.lost else "")
        return f"{lost}, {len(self.unconfirmed)} delivered without a confirmation, {self.repeated} repeated"
