"""The `pulsar.Context` that a function is called with."""

from __future__ import annotations

import json
import logging
import re
import threading
from collections.abc import Callable
from typing import Any

import pulsar

from . import codecs
from .control import Control, StateError
from .outputs import AMBIGUOUS, Pending, Redeliveries
from .size_limits import SizeLimit, SizeLimits
from .stats import Stats


class Context(pulsar.Context):  # type: ignore[misc]
    def __init__(
        self,
        control: Control,
        stats: Stats,
        client: Any,
        producer_options: dict[str, Any],
        *,
        redeliveries: Redeliveries,
        limits: SizeLimits,
    ) -> None:
        self._redeliveries, self._limits = redeliveries, limits
        # The topics that have a limit, each with the options of its producer.
        self._limited: dict[str, tuple[SizeLimit, dict[str, Any]]] = {}
        self._sending_limited = threading.Lock()
        self._in_callback: set[int] = set()
        self._control, self._stats, self._client, self._options = control, stats, client, producer_options
        self._start, self._details = control.start, control.start["details"]
        self._config: dict[str, Any] = json.loads(self._details.get("userConfig") or "{}")
        self._codecs: dict[str, codecs.Codec] = {}
        self._metrics_at_reset: dict[str, tuple[int, float]] = {}
        self._caller = threading.get_ident()
        self._opening = threading.Lock()
        # The instance maintains these. `pending` exists once the current call has published something.
        self.message: Any = None
        self.pending: Pending | None = None
        self.consumers: dict[str, Any] = {}
        self.producers: dict[str, Any] = {}

    def get_message_id(self) -> Any:
        return self.message.message_id()

    def get_message_sequence_id(self) -> Any:
        position = self.message.message_id()
        return position.ledger_id() << 28 | position.entry_id()

    def get_message_partition_index(self) -> Any:
        return self.message.message_id().partition()

    def get_message_key(self) -> Any:
        return self.message.partition_key()

    def get_partition_key(self) -> Any:
        return self.message.partition_key()

    def get_ordering_key(self) -> Any:
        return self.message.ordering_key()

    def get_message_eventtime(self) -> Any:
        return self.message.event_timestamp()

    def get_message_properties(self) -> Any:
        return self.message.properties()

    def get_current_message_topic_name(self) -> Any:
        return self.message.topic_name()

    def get_function_tenant(self) -> Any:
        return self._details["tenant"]

    def get_function_namespace(self) -> Any:
        return self._details["namespace"]

    def get_function_name(self) -> Any:
        return self._details["name"]

    def get_function_id(self) -> Any:
        return self._start["functionId"]

    def get_function_version(self) -> Any:
        return self._start["functionVersion"]

    def get_instance_id(self) -> str:
        return str(self._start["instanceId"])

    def get_logger(self) -> logging.Logger:
        return logging.getLogger()

    def get_user_config_value(self, key: str) -> Any:
        return self._config.get(key)

    def get_user_config_map(self) -> dict[str, Any]:
        return self._config

    def get_secret(self, secret_name: str = "", *, secret_key: str = "") -> Any:
        """Pulsar's interface and its runtime have different names for the parameter."""
        return self._start["secrets"].get(secret_name or secret_key)

    def get_input_topics(self) -> list[str]:
        return list(self._details["source"]["inputSpecs"])

    def get_output_topic(self) -> Any:
        return self._details.get("sink", {}).get("topic", "")

    def get_output_serde_class_name(self) -> Any:
        return self._details.get("sink", {}).get("serDeClassName", "")

    def record_metric(self, metric_name: str, metric_value: float) -> None:
        self._stats.metric(str(metric_name), float(metric_value))

    def get_metrics(self) -> dict[str, float]:
        found = {}
        for name, (count, total) in self._stats.metrics().items():
            former_count, former_total = self._metrics_at_reset.get(name, (0, 0.0))
            found[f"user_metric_{name}_sum"] = total - former_total
            found[f"user_metric_{name}_count"] = float(count - former_count)
        return found

    def reset_metrics(self) -> None:
        """Affects only `get_metrics`. The worker's counters never fall."""
        self._metrics_at_reset = self._stats.metrics()

    def get_and_reset_metrics(self) -> dict[str, float]:
        found = self.get_metrics()
        self.reset_metrics()
        return found

    def publish(
        self,
        topic_name: str,
        message: Any,
        serde_class_name: str = "serde.IdentitySerDe",
        properties: dict[str, str] | None = None,
        compression_type: Any = None,
        callback: Callable[[Any, Any], None] | None = None,
        message_conf: dict[str, Any] | None = None,
    ) -> None:
        """Sends a message to any topic. The current input is acknowledged only when that message is stored."""
        topic_name = str(topic_name)
        if serde_class_name not in self._codecs:
            self._codecs[serde_class_name] = codecs.of_serde(serde_class_name)
        data = bytes(self._codecs[serde_class_name].encode(message))
        options = {**(message_conf or {})}
        options["properties"] = {**(options.get("properties") or {}), **(properties or {})}
        producer = self.producer(topic_name, compression_type)
        pending = Pending()
        if threading.get_ident() == self._caller:
            pending = self.pending = self.pending or pending
            if self.message is not None and (marks := self.message.properties().get(AMBIGUOUS)):
                options["properties"].setdefault(AMBIGUOUS, marks)

        def sent(result: Any, message_id: Any) -> None:
            if result != pulsar.Result.Ok:
                self._stats.system_exception(f"cannot publish to {topic_name}: {result}")
                pending.is_too_big |= result == pulsar.Result.MessageTooBig
            try:
                if callback is not None:
                    self._in_callback.add(threading.get_ident())
                    callback(result, message_id)
            except Exception as error:
                self._stats.user_exception(error)
            self._in_callback.discard(threading.get_ident())
            pending.finish(result == pulsar.Result.Ok)

        pending.add()
        try:
            # A callback runs on the client's thread, which cannot wait for a batch.
            if topic_name in self._limited and threading.get_ident() not in self._in_callback:
                with self._sending_limited:
                    self._send_within_limit(topic_name, data, sent, options)
            else:
                producer.send_async(data, sent, **options)
        except BaseException:
            pending.finish(True)
            raise

    def producer(self, topic: str, compression_type: Any = None) -> Any:
        with self._opening:
            if topic not in self.producers:
                compression = {} if compression_type is None else {"compression_type": compression_type}
                options = {**self._options, **compression}
                producer = self.producers[topic] = self._client.create_producer(topic, **options)
                if limit := self._limits.watch(topic, lambda: [producer]):
                    self._limited[topic] = limit, options
            return self.producers[topic]

    def _send_within_limit(
        self, topic: str, data: bytes, sent: Callable[[Any, Any], None], options: dict[str, Any]
    ) -> None:
        producer, (limit, producer_options) = self.producers[topic], self._limited[topic]
        # A batch repeats the keys of its first message.
        keys = sum(2 * len(str(options.get(name, "")).encode()) for name in ("partition_key", "ordering_key"))
        if limit.admits(len(data) + keys, options["properties"], [producer]):
            producer.send_async(data, sent, **options)
        else:
            stored = limit.try_to_send(
                topic, producer_options, lambda alone, done: alone.send_async(data, done, **options)
            )
            sent(pulsar.Result.MessageTooBig if stored is None else pulsar.Result.Ok, stored)

    def ack(self, msgid: Any, topic: str) -> None:
        self._consumer(topic).acknowledge(msgid)

    def nack(self, msgid: Any, topic: str) -> None:
        """Asks for the message to be delivered again. Pulsar's runtime lacks this call."""
        self._redeliveries.add(self._consumer(topic), msgid)

    def incr_counter(self, key: str, amount: int) -> int:
        return int.from_bytes(self._control.state("increment", key, amount=amount) or b"", "big", signed=True)

    def get_counter(self, key: str) -> int:
        value = self._control.state("get", key)
        if value is not None and len(value) != 8:
            raise StateError(f"the state key holds a value of {len(value)} bytes, which is not a counter")
        return int.from_bytes(value or b"", "big", signed=True)

    def del_counter(self, key: str) -> None:
        self._control.state("delete", key)

    def put_state(self, key: str, value: Any) -> None:
        self._control.state("put", key, bytes(value) if isinstance(value, bytearray) else codecs.encode_identity(value))

    def get_state(self, key: str) -> bytes | None:
        return self._control.state("get", key)

    def _consumer(self, topic: str) -> Any:
        name = topic if topic in self.consumers else re.sub(r"-partition-\d+$", "", topic)
        if name not in self.consumers:
            raise ValueError(f"{topic} is not an input of this function; use get_current_message_topic_name()")
        return self.consumers[name]
