"""Consumes the inputs, calls the function with one message at a time, and publishes its results.

The path of every message uses the client's internal objects, because its wrappers cost as much as all other work.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
import logging
import pathlib
import queue
import re
import socket
import sys
import threading
import time
from binascii import b2a_base64
from collections.abc import Iterator
from typing import Any

import _pulsar
import pulsar

from . import codecs
from .context import Context
from .control import Control
from .crashes import Crashes
from .loading import SetupError, load_function
from .outputs import AMBIGUOUS, Deduplicated, LogTopic, Pending, PrintToLog, Redeliveries, producer_options
from .size_limits import SizeLimit, SizeLimits
from .stats import Stats

OK = pulsar.Result.Ok
POLL_MS = 200
SUBSCRIPTION_TYPES = {"SHARED": "Shared", "FAILOVER": "Failover", "KEY_SHARED": "KeyShared"}
# The client collects acknowledgements for 100 ms, and has no option to change that.
ACK_DELAY_SECONDS = 0.15
AT_MOST_ONCE_MESSAGES = 500
# A negative acknowledgement that is due together with the timeout must reach the client first.
ACK_TIMEOUT_MARGIN_MS = 1000


@dataclasses.dataclass(frozen=True)
class Input:
    consumer: Any
    codec: codecs.Codec


def connect(broker: dict[str, Any]) -> Any:
    authentication = None
    if broker["tokenFile"]:
        authentication = pulsar.AuthenticationToken(pathlib.Path(broker["tokenFile"]).read_text)
    elif broker["authPlugin"]:
        authentication = pulsar.Authentication(broker["authPlugin"], broker["authParameters"])
    return pulsar.Client(
        broker["serviceUrl"],
        authentication=authentication,
        tls_trust_certs_file_path=broker["tlsTrustCertsFile"],
        tls_allow_insecure_connection=broker["tlsAllowInsecure"],
        tls_validate_hostname=broker["tlsVerifyHostname"],
        logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Warn),
    )


def pattern_options(pattern: str) -> dict[str, Any]:
    """The client matches a pattern against whole names, and ignores its domain. The worker matches the last part."""
    domain, _, name = pattern.rpartition("://")
    tenant, namespace, local = name.split("/", 2) if "/" in name else ("public", "default", name)
    whole = f"{domain or 'persistent'}://{tenant}/{namespace}/({local.removeprefix('^')})"
    options: dict[str, Any] = {"topic": re.compile(whole)}
    if domain == "non-persistent":
        options["regex_subscription_mode"] = pulsar.RegexSubscriptionMode.NonPersistentOnly
    return options


@contextlib.contextmanager
def opening(topic: str) -> Iterator[None]:
    try:
        yield
    except pulsar.PulsarException as error:
        raise SetupError(f"cannot open the topic {topic}: {error}") from error


class Instance:
    def __init__(self, control: Control, stats: Stats) -> None:
        start, details = control.start, control.start["details"]
        source, sink = details["source"], details.get("sink", {})
        self._control, self._stats, self._is_stopping = control, stats, False
        self._name = f"{details['tenant']}/{details['namespace']}/{details['name']}"
        self._guarantee = details.get("processingGuarantees", "ATLEAST_ONCE")
        self._settles = self._guarantee in ("ATLEAST_ONCE", "EFFECTIVELY_ONCE")
        self._acknowledges = self._settles and (details.get("autoAck", False) or self._guarantee == "EFFECTIVELY_ONCE")
        # A redelivery would come after later messages.
        self._retries_in_place = self._settles and source.get("subscriptionType") in ("FAILOVER", "KEY_SHARED")
        self._retry: dict[str, Any] | None = details.get("retryDetails")
        self._retry_delay_ms = int(source.get("negativeAckRedeliveryDelayMs", 0)) or 60_000
        timeout_ms, is_shared = int(source.get("timeoutMs", 0)), source.get("subscriptionType", "SHARED") == "SHARED"
        # The client refuses less than ten seconds.
        self._ack_timeout_ms = max(timeout_ms, 10_000) if timeout_ms and is_shared else None
        self._redeliveries = Redeliveries(stats, delay_ms=self._retry_delay_ms, ack_timeout_ms=self._ack_timeout_ms)
        self._crashes = Crashes(start["memo"]) if start["memo"] and self._settles else None
        # Where the attempts are limited, `sys.exit` is an ordinary failure.
        self._failures = Exception if self._retry is None else BaseException
        self._caller = threading.get_ident()
        # The input whose result is being passed to the client. `_sent` clears it if the client refuses at once.
        self._sending: Any = None
        self._forwards_properties = sink.get("forwardSourceMessageProperty", False)
        self._output = sink.get("topic", "")
        self._function = load_function(details["className"])
        self._codec = codecs.choose(
            sink.get("schemaType", ""),
            sink.get("serDeClassName", ""),
            sink.get("typeClassName", ""),
            sink.get("schemaProperties", {}),
            "output",
        )

        self._client = client = connect(start["broker"])
        labels = {"application": "pulsar-function", "id": self._name, "instance_hostname": socket.gethostname()}
        labels["instance_id"] = str(start["instanceId"])
        self._producer_options = options = producer_options(sink.get("producerSpec", {}), labels)
        limits = SizeLimits(control.size_limit, functools.partial(connect, start["broker"]), self._fail)
        self._context = Context(control, stats, client, options, redeliveries=self._redeliveries, limits=limits)
        self._producers: list[Any] = []
        self._dead_letters: Any = None
        self._deduplicated: Deduplicated | None = None
        self._output_options = options = {**options, "schema": self._codec.schema}
        self._size_limit: SizeLimit | None = None
        with opening(self._output):
            if self._output and self._guarantee == "EFFECTIVELY_ONCE":
                self._deduplicated = Deduplicated(client, self._output, self._name, options)
                self._size_limit = limits.watch(self._output, self._deduplicated.producers)
            elif self._output:
                self._producers.append(client.create_producer(self._output, **options))
                self._size_limit = limits.watch(self._output, lambda: self._producers[:1])
        if details.get("logTopic"):
            with opening(details["logTopic"]):
                handler = LogTopic(client, details["logTopic"], self._name, start["instanceId"])
            self._producers.append(handler.producer)
            logging.getLogger().addHandler(handler)
            sys.stdout = io.TextIOWrapper(PrintToLog(), encoding="utf-8", errors="replace", write_through=True)
        self._inputs = [self._subscribe(topic, source, labels) for topic in source["inputSpecs"]]

    def stop(self) -> None:
        self._is_stopping = True

    def run(self) -> None:
        """Processes messages until `stop` is called, and then finishes those that it has begun."""
        messages = self._receive(self._inputs[0]) if len(self._inputs) == 1 else self._merge()
        for source, message in self._acknowledge_first(messages) if self._guarantee == "ATMOST_ONCE" else messages:
            if message is not None:
                self._stats.received += 1
                if self._crashes and (crashes := self._crashes.count(message)):
                    self._handle_crashed(source, message, crashes)
                elif not self._process(source, message):
                    self._handle_failure(source, message, message.redelivery_count())
            elif self._deduplicated:
                self._deduplicated.close_idle()
        if self._deduplicated:
            self._deduplicated.close()
        self._flush()
        self._client.close()

    def _flush(self) -> None:
        for producer in [*self._context.producers.values(), *self._producers]:
            producer.flush()

    def _fail(self, reason: str) -> None:
        if self._crashes:
            self._crashes.stop_counting()
        self._control.fail(reason)

    def _subscribe(self, topic: str, source: dict[str, Any], labels: dict[str, str]) -> Input:
        spec = source["inputSpecs"][topic]
        codec = codecs.choose(
            spec.get("schemaType", ""),
            spec.get("serdeClassName", ""),
            source.get("typeClassName", ""),
            spec.get("schemaProperties", {}),
            "input",
        )
        kind = SUBSCRIPTION_TYPES[source.get("subscriptionType", "SHARED")]
        is_earliest = source.get("subscriptionPosition") == "EARLIEST"
        with opening(topic):
            consumer = self._client.subscribe(
                **(pattern_options(topic) if spec.get("isRegexPattern") else {"topic": topic}),
                subscription_name=source.get("subscriptionName") or self._name,
                consumer_type=getattr(pulsar.ConsumerType, kind),
                schema=codec.schema,
                # A queue of 0 cannot be polled.
                receiver_queue_size=max(1, spec.get("receiverQueueSize", {"value": 1000}).get("value", 0)),
                unacked_messages_timeout_ms=self._ack_timeout_ms and self._ack_timeout_ms + ACK_TIMEOUT_MARGIN_MS,
                negative_ack_redelivery_delay_ms=Redeliveries.CLIENT_DELAY_MS,
                initial_position=pulsar.InitialPosition.Earliest if is_earliest else pulsar.InitialPosition.Latest,
                properties={**spec.get("consumerProperties", {}), **labels},
                batch_index_ack_enabled=True,
                # The client drops the oldest beyond this. Its output would come late, and count as a duplicate.
                max_pending_chunked_message=1024,
            )
            if source.get("skipToLatest"):
                consumer.seek(pulsar.MessageId.latest)
        self._context.consumers[topic] = consumer._consumer
        return Input(consumer._consumer, codec)

    def _receive(self, source: Input) -> Iterator[tuple[Input, Any]]:
        """Yields the messages of one input, and `None` for a message whenever it has run dry."""
        receive, wait_ms = source.consumer.receive, POLL_MS
        while not self._is_stopping:
            try:
                message, wait_ms = receive(wait_ms), 10
            except (pulsar.Timeout, pulsar.Interrupted):
                message, wait_ms = None, POLL_MS
            yield source, message

    def _merge(self) -> Iterator[tuple[Input, Any]]:
        """Like `_receive`, for several inputs."""
        merged: queue.Queue[tuple[Input, Any]] = queue.Queue(64)

        def forward(source: Input) -> None:
            try:
                for item in self._receive(source):
                    merged.put(item)
            except Exception as error:
                if not self._is_stopping:
                    self._fail(f"cannot receive from an input: {error}")

        for source in self._inputs:
            threading.Thread(target=forward, args=(source,), daemon=True).start()
        while not self._is_stopping:
            with contextlib.suppress(queue.Empty):
                yield merged.get(timeout=POLL_MS / 1000)

    def _acknowledge_first(self, messages: Iterator[tuple[Input, Any]]) -> Iterator[tuple[Input, Any]]:
        """Holds messages back until their acknowledgements have left. A batch counts only when all of it does."""
        held: list[tuple[Input, Any]] = []
        held_since = 0.0
        for source, message in messages:
            is_due = len(held) >= AT_MOST_ONCE_MESSAGES or time.monotonic() - held_since > ACK_DELAY_SECONDS
            if held and (message is None or (is_due and message.message_id().batch_index() <= 0)):
                for earlier_source, earlier in held:
                    earlier_source.consumer.acknowledge(earlier)
                time.sleep(ACK_DELAY_SECONDS)
                yield from held
                held = []
            if message is not None:
                held_since = held_since if held else time.monotonic()
                held.append((source, message))

    def _process(self, source: Input, message: Any) -> bool:
        """Calls the function and sends its result. Returns False if it failed, or the client refused a message."""
        context, stats, topic = self._context, self._stats, message.topic_name()
        context.message, context.pending, context.consumers[topic] = message, None, source.consumer
        if crashes := self._crashes:
            crashes.begin_call(message, topic)
        stats.last_invocation = started = time.time()
        try:
            result = self._function(source.codec.decode(message), context)
            took = time.time() - started
            stats.latency_seconds += took
            stats.recent_seconds.append(took)
            output = None
            if result is not None and self._output:
                output = _pulsar.MessageBuilder()
                output.content(self._codec.encode(result))
        except self._failures as error:
            stats.user_exception(error)
            return False
        finally:
            if crashes:
                crashes.end_call()
        pending: Pending | None = context.pending
        if pending is not None and pending.is_too_big and self._settles:
            return False
        if output is not None:
            if self._forwards_properties:
                for name, value in message.properties().items():
                    if not name.startswith("__pfn_input_"):
                        output.property(name, value)
            elif marks := message.properties().get(AMBIGUOUS):
                output.property(AMBIGUOUS, marks)
            output.property("__pfn_input_topic__", topic)
            output.property("__pfn_input_msg_id__", b2a_base64(message.message_id().serialize(), newline=False))
            if self._deduplicated:
                producer, sequence = self._deduplicated.route(message)
                output.sequence_id(sequence)
            else:
                producer = self._producers[0]
            output = output.build()
            limit = self._size_limit
            if limit and not limit.admits(len(output.data()), output.properties(), self._producers):
                if not self._send_large(limit, producer, output):
                    return False
                output = None
            else:
                if pending is not None:
                    pending.add()
                self._sending = message
                producer._producer.send_async(output, functools.partial(self._sent, source, message, pending))
                if self._sending is None:
                    return False
                self._sending = None
        stats.processed += 1
        if pending is not None:
            pending.on_done = functools.partial(self._settle, source, message)
            pending.finish(True)
        elif output is None:
            self._settle(source, message, True)
        return True

    def _send_large(self, limit: SizeLimit, producer: Any, output: Any) -> bool:
        topic, name = self._output, None
        if self._deduplicated:
            topic, name = producer.topic(), producer.producer_name()
            self._deduplicated.close()
        options = {**self._output_options, "producer_name": name}
        if limit.try_to_send(topic, options, lambda alone, sent: alone._producer.send_async(output, sent)) is not None:
            return True
        self._stats.system_exception(f"cannot publish to {self._output}: {limit.explain(len(output.data()))}")
        return False

    def _sent(self, source: Input, message: Any, pending: Pending | None, result: Any, _: Any) -> None:
        is_ok = result == OK
        if not is_ok:
            self._stats.system_exception(f"cannot publish to {self._output}: {result}")
            is_at_once = threading.get_ident() == self._caller and message is self._sending
            if is_at_once and result == pulsar.Result.MessageTooBig:
                self._sending = None
                return
        if pending is None:
            self._settle(source, message, is_ok)
        elif is_ok or not self._retries_in_place:
            pending.finish(is_ok)
        else:
            self._settle(source, message, False)

    def _settle(self, source: Input, message: Any, is_stored: bool) -> None:
        if is_stored:
            if self._acknowledges:
                source.consumer.acknowledge(message)
        elif self._retries_in_place:
            self._stats.report()
            self._fail("a result could not be published; the instance restarts to keep the order of messages")
        elif self._settles:
            self._redeliveries.add(source.consumer, message.message_id())

    def _handle_crashed(self, source: Input, message: Any, crashes: int) -> None:
        """Handles an input during which earlier processes have ended. Each of these counts as a failed attempt."""
        assert self._retry is not None
        retries = message.redelivery_count() + crashes
        is_exhausted = crashes > self._retry.get("maxMessageRetries", 0)
        if is_exhausted:
            self._stats.system_exception(f"the process has ended {crashes} times during {message.message_id()}")
            self._send_dead_letter(source, message, self._retry["deadLetterTopic"])
        # The next crash must not undo what is done.
        self._flush()
        time.sleep(ACK_DELAY_SECONDS)
        if not is_exhausted and not self._process(source, message):
            self._handle_failure(source, message, retries)

    def _handle_failure(self, source: Input, message: Any, retries: int) -> None:
        delay = 0.1
        while self._guarantee != "ATMOST_ONCE" and not self._is_stopping:
            if self._retry is not None and retries >= self._retry.get("maxMessageRetries", 0):
                return self._send_dead_letter(source, message, self._retry["deadLetterTopic"])
            if not self._retries_in_place:
                if self._settles:
                    self._redeliveries.add(source.consumer, message.message_id())
                return
            time.sleep(delay)
            retries, delay = retries + 1, min(delay * 2, 5, self._retry_delay_ms / 1000)
            if self._process(source, message):
                return

    def _send_dead_letter(self, source: Input, message: Any, topic: str) -> None:
        origin = {"REAL_TOPIC": message.topic_name(), "ORIGIN_MESSAGE_ID": str(message.message_id())}
        if self._dead_letters is None:
            # An input may have arrived compressed or in chunks, and a batch is limited by its uncompressed size.
            options = {**self._producer_options, "batching_enabled": False, "chunking_enabled": True}
            with opening(topic):
                self._dead_letters = self._client.create_producer(topic, **options)
            self._producers.append(self._dead_letters)

        def sent(result: Any, _: Any) -> None:
            if result == OK:
                source.consumer.acknowledge(message)
            else:
                self._stats.system_exception(f"cannot publish to {topic}: {result}")
                self._redeliveries.add(source.consumer, message.message_id())

        self._dead_letters.send_async(
            message.data(),
            sent,
            properties={**message.properties(), **origin},
            partition_key=message.partition_key(),
            event_timestamp=message.event_timestamp(),
        )
