"""Counts how often the process has ended while the function had an input."""

from __future__ import annotations

import collections
import mmap
import struct
from typing import Any

SLOT = struct.Struct("64p")


class Crashes:
    """Keeps message ids in a file that the worker passes on to the next process.

    The first slot has the input of the running call. The others have one input for each crash, the latest first.
    """

    def __init__(self, path: str) -> None:
        with open(path, "r+b") as file:
            self._slots = slots = mmap.mmap(file.fileno(), 0)
        if slots[0]:
            slots.move(SLOT.size, 0, len(slots) - SLOT.size)
            slots[0] = 0
        self._counts = collections.Counter(key for (key,) in SLOT.iter_unpack(slots) if key)
        self._is_counting = True

    def count(self, message: Any) -> int:
        return self._counts[message.message_id().serialize()[: SLOT.size - 1]] if self._counts else 0

    def begin_call(self, message: Any, topic: str) -> None:
        # The messages of a non-persistent topic share one id, and none comes again.
        if self._is_counting and topic[0] == "p":
            SLOT.pack_into(self._slots, 0, message.message_id().serialize())

    def end_call(self) -> None:
        self._slots[0] = 0

    def stop_counting(self) -> None:
        """Stops counting crashes. Call it before the process ends for a reason other than the function."""
        self._is_counting = False
        self.end_call()
