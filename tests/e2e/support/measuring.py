"""What the benchmarks share: a server, a load, rounds in which the cases take turns, and the statistics."""

import collections
import contextlib
import json
import pathlib
import statistics
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from hulse import BINARY, Server


@contextlib.contextmanager
def standalone(*arguments: str, kind: Callable[..., Server] = Server, **options: Any) -> Iterator[Any]:
    """Runs a server on a temporary directory. The arguments and options are those of `kind`."""
    with tempfile.TemporaryDirectory(prefix="hulse-") as folder:
        with kind(pathlib.Path(folder, "data"), *arguments, **options).running() as server:
            yield server


@contextlib.contextmanager
def running_perf(url: str, arguments: str, binary: str = BINARY) -> Iterator[dict[str, Any]]:
    """Runs `hulse perf` beside the block, and then waits for its end. Yields a dict that has its summary afterwards."""
    command, summary = [binary, "perf", *arguments.split(), "-u", url, "--json"], {}
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield summary
            output = process.communicate(timeout=600)[0]
        finally:
            process.kill()
    assert process.returncode == 0, output
    summary.update(json.loads(output.splitlines()[-1]))


def perf(url: str, arguments: str, binary: str = BINARY) -> dict[str, Any]:
    """Runs `hulse perf` to its end, and returns its summary."""
    with running_perf(url, arguments, binary) as summary:
        return summary


def in_turns(cases: Iterable[Any], rounds: int, measure: Callable[[Any], Any]) -> Iterator[dict[Any, Any]]:
    """Measures every case once in each round, and yields the round's figures in the order of `cases`.

    Each round begins with another case, so that warming up and other work on the machine affect all of them alike.
    """
    cases = list(cases)
    order = collections.deque(cases)
    for _ in range(rounds):
        figures = {case: measure(case) for case in order}
        yield {case: figures[case] for case in cases}
        order.rotate(-1)


def medians(rows: Iterable[Sequence[float]]) -> list[float]:
    """The median of each column."""
    return [statistics.median(column) for column in zip(*rows, strict=True)]


def median_and_range(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def p99(values: Iterable[float]) -> float:
    """The lowest of the values that fewer than one in a hundred exceed."""
    ordered = sorted(values)
    return ordered[len(ordered) * 99 // 100]
