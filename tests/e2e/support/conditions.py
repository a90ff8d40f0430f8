"""Waits for the conditions of servers, by the names of their alerts."""

import contextlib
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any

from hulse import until


@contextlib.contextmanager
def curing(server: Any, *names: str, listed: Callable[[], Collection[str]] | None = None) -> Iterator[None]:
    """Waits until these conditions are open, runs the block with their cure, and waits until they have closed.

    A test of the crate `conditions` requires this, or a script's `cures`, for each condition. `listed` returns the open
    conditions in place of the server.
    """

    def are_open() -> list[bool]:
        time.sleep(1)
        found = listed() if listed else server.get("/admin/v2/alerts")["alerts"]
        return [name in found for name in names]

    until(lambda: all(are_open()), 300, f"{names} to open")
    yield
    until(lambda: not any(are_open()), 300, f"{names} to close")
