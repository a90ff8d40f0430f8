"""Keeps messages above the `maxMessageSize` of a topic from its producer.

The client answers a broker's refusal by reconnecting, and sends that message and all later ones again for ever.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable
from typing import Any

import pulsar

# Upper bounds for the metadata of a batch, of each of its messages, and of each property.
BATCH_BYTES, MESSAGE_BYTES, PROPERTY_BYTES = 1024, 256, 16
TRIAL_SECONDS = 5
CHECK_SECONDS = 2


class SizeLimits:
    """Reads the limit of each topic once, and again only while one of its producers is disconnected."""

    def __init__(
        self, read: Callable[[str], int | None], connect: Callable[[], Any], fail: Callable[[str], None]
    ) -> None:
        self._read, self._connect, self._fail = read, connect, fail
        self._watched: list[tuple[str, int | None, Callable[[], list[Any]]]] = []
        threading.Thread(target=self._keep_checking, name="size limits", daemon=True).start()

    def watch(self, topic: str, producers: Callable[[], list[Any]]) -> SizeLimit | None:
        max_bytes = self._read(topic)
        self._watched.append((topic, max_bytes, producers))
        return SizeLimit(max_bytes, self._connect) if max_bytes else None

    def _keep_checking(self) -> None:
        while True:
            time.sleep(CHECK_SECONDS)
            for topic, known, producers in self._watched:
                is_connected = all(producer.is_connected() for producer in producers())
                if not is_connected and (now := self._read(topic)) and (not known or now < known):
                    self._fail(f"the maxMessageSize of {topic} is now {now}; the instance restarts to obey it")


class SizeLimit:
    """The limit of one topic. Only one thread at a time may use it."""

    def __init__(self, max_bytes: int, connect: Callable[[], Any]) -> None:
        self._max_bytes, self._connect = max_bytes, connect
        # Compression can add to the size.
        self._room = self._capacity = max_bytes * 4 // 5 - BATCH_BYTES
        self._client: Any = None

    def admits(self, size: int, properties: dict[str, str], producers: list[Any]) -> bool:
        """Returns whether a message is certain to fit, and ends the batch before it if that is necessary."""
        size += MESSAGE_BYTES + sum(len((name + value).encode()) + PROPERTY_BYTES for name, value in properties.items())
        if size > self._room:
            self._room = self._capacity
            for producer in producers:
                producer.flush()
        self._room -= size
        return size <= self._capacity

    def explain(self, size: int) -> str:
        return f"the message has {size} bytes before compression, and the topic's maxMessageSize is {self._max_bytes}"

    def try_to_send(self, topic: str, options: dict[str, Any], send: Callable[[Any, Any], None]) -> Any:
        """Calls `send` with a producer on another connection and a callback. Returns the message's id, or None.

        Only the broker can tell whether a message fits once it is compressed.
        """
        self._client = self._client or self._connect()
        try:
            producer = self._client.create_producer(topic, **{**options, "batching_enabled": False})
        except pulsar.PulsarException as error:
            logging.warning("cannot open a producer for a large message on %s: %s", topic, error)
            return None
        results: queue.SimpleQueue[Any] = queue.SimpleQueue()
        send(producer, lambda result, stored: results.put(stored.serialize() if result == pulsar.Result.Ok else None))
        # The client's own timeout never expires, because each reconnection starts it again.
        with contextlib.suppress(queue.Empty):
            if stored := results.get(timeout=TRIAL_SECONDS):
                producer.close()
                return pulsar.MessageId.deserialize(stored)
        # The producer may be reconnecting, and only this is certain to release its name.
        self._client.shutdown()
        self._client = None
        return None
