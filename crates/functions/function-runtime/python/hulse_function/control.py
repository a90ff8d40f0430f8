"""The socket to the worker."""

from __future__ import annotations

import base64
import json
import os
import queue
import socket
import threading
from typing import Any, NoReturn

MAX_VALUE_BYTES = 512 << 10
MAX_KEY_BYTES = 1024


class StateError(Exception):
    """The state could not be read or changed."""


class Control:
    """Any thread may use it. The process exits when the worker closes the socket."""

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=os.dup(0))
        # The function and its child processes get an empty standard input.
        with open(os.devnull) as nothing:
            os.dup2(nothing.fileno(), 0)
        self._lines = self._socket.makefile("rb")
        self.start: dict[str, Any] = json.loads(self._lines.readline())
        self._sending = threading.Lock()
        self._asking = threading.Lock()
        self._answers: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        threading.Thread(target=self._read, name="control", daemon=True).start()

    def send(self, message: dict[str, Any]) -> None:
        # A lone surrogate in a text would not be valid JSON.
        line = json.dumps(message, ensure_ascii=False).encode(errors="replace") + b"\n"
        with self._sending:
            self._socket.sendall(line)

    def fail(self, error: str) -> NoReturn:
        self.send({"type": "failed", "error": error[:4000]})
        os._exit(1)

    def state(self, op: str, key: str, value: bytes = b"", amount: int = 0) -> bytes | None:
        """Performs one operation. It returns when a change is durable."""
        if not isinstance(key, str) or not 0 < len(key.encode()) <= MAX_KEY_BYTES:
            raise StateError(f"a state key must be a str of 1 to {MAX_KEY_BYTES} bytes")
        if len(value) > MAX_VALUE_BYTES:
            raise StateError(f"a state value must have at most {MAX_VALUE_BYTES} bytes, not {len(value)}")
        if not isinstance(amount, int) or not -(1 << 63) <= amount < 1 << 63:
            raise StateError("the amount of an increment must be an int of 64 bits")
        encoded = base64.b64encode(value).decode()
        answer = self._ask({"type": "state", "id": 0, "op": op, "key": key, "value": encoded, "amount": int(amount)})
        if "error" in answer:
            raise StateError(answer["error"])
        return None if answer["value"] is None else base64.b64decode(answer["value"])

    def size_limit(self, topic: str) -> int | None:
        """Returns the `maxMessageSize` of a topic: 0 if it has none, and None if it cannot be read."""
        return self._ask({"type": "sizeLimit", "topic": topic}).get("bytes")

    def _ask(self, request: dict[str, Any]) -> dict[str, Any]:
        with self._asking:
            self.send(request)
            return self._answers.get()

    def _read(self) -> None:
        try:
            for line in self._lines:
                message = json.loads(line)
                if message["type"] in ("state", "sizeLimit"):
                    self._answers.put(message)
        finally:
            os._exit(1)
