"""What the long runs share: the loop that kills servers under load, the checker of deliveries, and the report."""

import dataclasses
import itertools
import pathlib
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

# The lines that were reported as missed.
MISSES: list[str] = []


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
    def of(cls, confirmed: Iterable[Any], seen: Sequence[Any]) -> "Deliveries":
        """Takes the numbers of the messages. Those in `seen` are in the order of their arrival."""
        confirmed, firsts = set(confirmed), dict.fromkeys(seen)
        return cls(
            lost=sorted(confirmed.difference(firsts)),
            unconfirmed=[number for number in firsts if number not in confirmed],
            reordered=[later for earlier, later in itertools.pairwise(firsts) if later < earlier],
            repeated=len(seen) - len(firsts),
        )

    def __str__(self) -> str:
        """Leaves the order out, which many subscriptions do not keep."""
        lost = f"{len(self.lost)} lost" + (f" (first {self.lost[:5]})" if self.lost else "")
        return f"{lost}, {len(self.unconfirmed)} delivered without a confirmation, {self.repeated} repeated"
