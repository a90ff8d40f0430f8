"""The conformance suite of the built-in connectors. It plays the worker, and so decides when an instance dies.

A connector takes part with a subclass of `SinkTarget` or `SourceTarget` in the list `TARGETS` of a file
`connector_targets_*.py`. `test_connectors.py` runs the suite at a small size, and `connectors_run.py` at a large one.
"""

import contextlib
import importlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import threading
import time

import pulsar
from hulse import OUTAGE_SECONDS, free_port, until
from processes import status_mb
from wasm_support import BUILD, build_hulse_io

# Targets use it wherever their server takes a password. It must appear in no log and no status.
PASSWORD = "pw-4f1c9e7a2b"
ADMIN = "/admin/v2/persistent/public/default/"
# For hangs, not for speed.
PATIENCE = 180


def hulse_io():
    return os.environ.get("HULSE_IO_BIN") or str(BUILD / "debug/hulse-io")


def use_hulse_io(program):
    """Makes all instances run this program, or a release build if it is `None`."""
    os.environ["HULSE_IO_BIN"] = program or str(build_hulse_io())


def all_targets():
    files = sorted(pathlib.Path(__file__).parent.glob("connector_targets_*.py"))
    return [target for file in files for target in importlib.import_module(file.stem).TARGETS]


class Process:
    """A server in a process group of its own. It is started when `ready()` is true; an exception counts as false."""

    def __init__(self, command, log_path, ready=lambda: True, env=None, user=None):
        self.log_path = pathlib.Path(log_path)
        with open(log_path, "ab") as log:
            self.process = subprocess.Popen(
                [str(word) for word in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.log_path.parent,
                env=os.environ | (env or {}),
                user=user,
                start_new_session=True,
            )
        self.pid = self.process.pid

        def is_ready():
            assert self.process.poll() is None, f"{command[0]} has ended: {self.log_path.read_text()[-3000:]}"
            with contextlib.suppress(Exception):
                if ready():
                    return True
            time.sleep(0.1)

        try:
            until(is_ready, seconds=600, what=f"the start of {command[0]}")
        except BaseException:
            self.kill()
            raise

    def kill(self):
        self._end(signal.SIGKILL)

    def terminate(self):
        self._end(signal.SIGTERM)

    def _end(self, number):
        if self.process.poll() is None:
            os.killpg(self.pid, number)
            self.process.wait()


class Target:
    connector = None
    # Whether the server starts in seconds and is no JVM, so that it runs in CI.
    quick = True
    process = None

    def __init__(self, folder):
        self.folder, self.port = pathlib.Path(folder), free_port()
        self.folder.mkdir(parents=True, exist_ok=True)

    @classmethod
    def missing(cls):
        """Returns what is not installed, or None."""

    def start(self):
        """Starts the server and waits for it. After `stop` it has the same data and port."""
        raise NotImplementedError

    def stop(self):
        if self.process:
            self.process.kill()

    def close(self):
        """Ends everything, after the test."""
        self.stop()

    def prepare(self):
        """Creates tables and users, after the first start."""

    def configs(self):
        raise NotImplementedError


class SinkTarget(Target):
    kind = "sink"
    # The keys that differ when the rate is measured, such as a larger batch.
    bulk_configs = {}
    # How many times the suite's records are written then. A load must last long enough to hide the instance's start.
    bulk_factor = 1

    def read(self):
        """Returns the last `n` of each `id`."""
        raise NotImplementedError

    def message(self, key, n):
        """Returns the arguments of `Producer.send`."""
        return {"content": json.dumps({"id": key, "n": n}).encode(), "partition_key": key}

    def malformed(self):
        """Returns a message that cannot be written, or None if there is none."""
        return {"content": b"{not json"}

    def bulk_load(self, rows):
        """Returns the seconds of the server's own bulk load of pairs of `id` and `n`, or None."""


class SourceTarget(Target):
    kind = "source"
    topic = "out"

    def write(self, rows):
        """Inserts or updates pairs of `id` and `n` in the origin, in order."""
        raise NotImplementedError

    def parse(self, message):
        """Returns `id` and `n`, or None for a message to ignore."""
        raise NotImplementedError


def details_of(kind, connector, configs, name="c", inputs=("in",), source=None, sink=None, **details):
    """Returns the FunctionDetails of a connector. `source` and `sink` add to the parts of those names."""
    own = {"builtin": connector, "configs": json.dumps(configs)}
    if kind == "sink":
        specs = {topic: {} for topic in inputs}
        parts = {"inputSpecs": specs, "subscriptionName": name, "subscriptionPosition": "EARLIEST"}, own
    else:
        parts = own, {"topic": "out"}
    named = {"tenant": "public", "namespace": "default", "name": name, "componentType": kind.upper()}
    return named | {"source": parts[0] | (source or {}), "sink": parts[1] | (sink or {})} | details


class Instance:
    """One process of `hulse-io`. Further arguments are `instance_id`, `cluster_version` and those of `details_of`."""

    def __init__(self, server, kind, connector, configs, folder, name="c", secrets=None, transform=None, **details):
        start = {"type": "start", "protocol": 1, "instanceId": details.pop("instance_id", 0)}
        start |= {"clusterVersion": details.pop("cluster_version", None)}
        start |= {"details": details_of(kind, connector, configs, name, **details)}
        start |= {"broker": {"serviceUrl": server.url}, "secrets": secrets or {}}
        start |= {"transformPackage": str(transform)} if transform else {}
        self.log_path = pathlib.Path(folder) / f"{name}.instance.log"
        self.socket, theirs = socket.socketpair()
        with open(self.log_path, "ab") as log, theirs:
            self.process = subprocess.Popen([hulse_io(), "instance"], stdin=theirs, stdout=log, stderr=log)
        self.socket.sendall(json.dumps(start).encode() + b"\n")
        self.latest, self.exceptions, self.reports = {}, [], []
        self.reader = threading.Thread(target=self._read, daemon=True)
        self.reader.start()

    def _read(self):
        with self.socket, self.socket.makefile() as lines, contextlib.suppress(ConnectionError):
            for line in lines:
                self.reports.append(line)
                report = json.loads(line)
                for kind in ("User", "System"):
                    self.exceptions += [one["text"] for one in report.get(f"new{kind}Exceptions", [])]
                self.latest[report["type"]] = report

    def ready(self):
        self.until(lambda: "ready" in self.latest, "the start of the instance")
        return self

    def until(self, condition, what):
        """Waits for as long as the instance runs and makes progress."""

        def check():
            assert self.process.poll() is None, "the instance has ended"
            return condition() or time.sleep(0.02)

        try:
            return until(check, PATIENCE, what, progress=lambda: self.count("processed"))
        except AssertionError as error:
            raise AssertionError(f"{error}; status: {self.latest}; log: {self.log_text()[-3000:]}") from None

    def count(self, name):
        return self.latest.get("stats", {}).get(name, 0)

    def error(self):
        """Returns why the connector cannot work at present, as the status shows it."""
        return self.latest.get("stats", {}).get("error", "")

    def log_text(self):
        return self.log_path.read_text(errors="replace")

    def rss_mb(self):
        return status_mb(self.process.pid, "VmRSS")

    def kill(self):
        self.process.kill()
        self.process.wait()
        self.reader.join()

    def stop(self):
        """Stops the instance as the worker does, which must be no failure."""
        self.process.terminate()
        assert self.process.wait(timeout=PATIENCE) == 0, self.log_text()[-3000:]
        self.reader.join()


class Bench:
    """A broker, a client, a running target, and the instances of its connector."""

    def __init__(self, server, target):
        self.server, self.target, self.instances = server, target, []
        logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
        self.client = pulsar.Client(server.url, operation_timeout_seconds=OUTAGE_SECONDS, logger=logger)

    def __enter__(self):
        try:
            self.target.start()
            self.target.prepare()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for instance in self.instances:
            instance.kill()
        self.client.close()
        self.target.close()

    def start(self, configs=None, **details):
        target = self.target
        configs = target.configs() | (configs or {})
        self.instances.append(Instance(self.server, target.kind, target.connector, configs, target.folder, **details))
        return self.instances[-1].ready()

    def send(self, messages, topic="in", **options):
        options = {"batching_enabled": True, "batching_max_messages": 70, "block_if_queue_full": True} | options
        producer, results = self.client.create_producer(topic, **options), []
        for message in messages:
            producer.send_async(callback=lambda result, _: results.append(result), **message)
        producer.flush()
        until(lambda: len(results) == len(messages), PATIENCE, "the receipts")
        producer.close()
        assert set(results) <= {pulsar.Result.Ok}

    def listen(self, topic, subscription="test", **options):
        return self.client.subscribe(topic, subscription, initial_position=pulsar.InitialPosition.Earliest, **options)

    def backlog(self, topic="in", subscription="c"):
        return self.server.get(f"{ADMIN}{topic}/stats")["subscriptions"][subscription]["msgBacklog"]

    def settle(self):
        """Waits until the latest instance of a sink has acknowledged everything and shows no error."""
        instance = self.instances[-1]
        instance.until(lambda: self.backlog() == 0 and not instance.error(), "an empty backlog")

    def dead_letters(self):
        if "persistent://public/default/c-DLQ" not in self.server.get(ADMIN.rstrip("/")):
            return []
        # A sink that is still at work may have created the topic, but not yet its subscription.
        until(lambda: "dead-letters" in self.server.call("GET", f"{ADMIN}c-DLQ/subscriptions")[1], PATIENCE)
        count = self.backlog("c-DLQ", "dead-letters")
        consumer = self.listen("c-DLQ", "dead-letters")
        letters = [consumer.receive(PATIENCE * 1000) for _ in range(count)]
        consumer.close()
        return letters

    def crash_broker(self):
        self.server.announce("torn|not closed cleanly|recover")
        self.server.kill9()
        self.server.start()

    def assert_no_secret(self):
        for instance in self.instances:
            assert PASSWORD not in instance.log_text() + "".join(instance.reports)


def quarters(count):
    """Returns pairs of `id` and `n`. Half have a few ids, which shows the order; the others show a loss."""
    rows = [(f"hot{n // 2 % 50}" if n % 2 else f"k{n}", n) for n in range(count)]
    return [rows[count * part // 4 : count * (part + 1) // 4] for part in range(4)]


def assert_same(found, expected):
    wrong = [
        (key, found.get(key), expected.get(key)) for key in found | expected if found.get(key) != expected.get(key)
    ]
    assert not wrong, f"{len(wrong)} keys are wrong; as (key, found, expected): {wrong[:10]}"


def check(bench, count):
    """Runs the suite, and returns the megabytes of an instance that has had nothing to do yet."""
    megabytes = (check_sink if bench.target.kind == "sink" else check_source)(bench, quarters(count))
    bench.instances[-1].stop()
    bench.assert_no_secret()
    return megabytes


def idle_megabytes(instance):
    # The instance connects to its target after it is ready.
    time.sleep(0.3)
    return instance.rss_mb()


def check_sink(bench, parts):
    target, malformed = bench.target, bench.target.malformed()
    messages = [[target.message(*row) for row in part] for part in parts]
    instance = bench.start()
    megabytes = idle_megabytes(instance)
    bench.send(messages[0])
    bench.settle()

    target.stop()
    middle = len(messages[1]) // 2
    bench.send(messages[1][:middle] + ([malformed] if malformed else []) + messages[1][middle:])
    instance.until(instance.error, "an error in the status")
    assert bench.backlog() > 0
    target.start()
    bench.settle()
    assert_same(target.read(), dict(parts[0] + parts[1]))
    letters = bench.dead_letters()
    assert [letter.data() for letter in letters] == ([malformed["content"]] if malformed else [])
    assert all(letter.properties()["DEAD_LETTER_REASON"] for letter in letters)

    # Each kill comes as soon as the first of the waiting messages is acknowledged.
    for part, crash in ((messages[2], lambda: bench.instances[-1].kill()), (messages[3], bench.crash_broker)):
        bench.instances[-1].kill()
        bench.send(part)
        waiting = bench.backlog()
        bench.start()
        until(lambda waiting=waiting: bench.backlog() < waiting, PATIENCE, "an acknowledgement")
        crash()
    bench.settle()
    assert_same(target.read(), dict(row for part in parts for row in part))
    assert {letter.data() for letter in bench.dead_letters()} == {letter.data() for letter in letters}
    return megabytes


def check_source(bench, parts):
    target, consumer = bench.target, bench.listen(bench.target.topic)
    expected, found, received = {}, {}, []

    def take(milliseconds=100):
        with contextlib.suppress(pulsar.Timeout):
            while True:
                row = target.parse(consumer.receive(milliseconds))
                if row:
                    received.append(row)
                    found[row[0]] = row[1]

    def write(rows):
        target.write(rows)
        expected.update(rows)

    def settle():
        # Whatever is repeated comes before the row that is written last.
        last = (f"last{len(expected)}", 0)
        write([last])
        bench.instances[-1].until(lambda: take() or last[0] in found, "the last row")
        with contextlib.suppress(AssertionError):
            until(lambda: take() or found.items() >= expected.items(), 30, progress=lambda: len(received))
        assert_same({key: n for key, n in found.items() if not key.startswith("probe")}, expected)

    instance = bench.start()
    megabytes = idle_megabytes(instance)
    # A source may begin with what is written after it has connected.
    instance.until(lambda: target.write([(f"probe{time.monotonic_ns()}", 0)]) or take(500) or found, "the first row")
    write(parts[0])
    settle()

    instance.stop()
    instance = bench.start()
    before = len(received)
    settle()
    assert len(received) == before + 1, f"rows are repeated after a clean stop: {received[before:][:10]}"

    target.stop()
    instance.until(instance.error, "an error in the status")
    target.start()
    write(parts[1])
    settle()
    instance.until(lambda: not instance.error(), "a status without an error")

    # Each kill comes as soon as the first of the waiting rows is published.
    for part, crash in ((parts[2], lambda: bench.instances[-1].kill()), (parts[3], bench.crash_broker)):
        bench.instances[-1].kill()
        write(part)
        take()
        bench.start()
        row = target.parse(consumer.receive(PATIENCE * 1000))
        found.update([row] if row else [])
        crash()
    settle()
    return megabytes


def measure_sink(bench, count):
    """Returns the records per second of the sink and of the target's own bulk load, which may be None, and the
    megabytes of the instance when it is idle again. The sink's time begins before it connects to the target, and ends
    when the broker has all acknowledgements."""
    count *= bench.target.bulk_factor
    rows = [(f"rate{n}", n) for n in range(count)]
    bench.listen("rate", "rate").close()
    bench.send([bench.target.message(*row) for row in rows], "rate", batching_max_messages=1000)
    seconds, queue = bench.target.bulk_load(rows), {"receiverQueueSize": {"value": 10_000}}
    instance = bench.start(bench.target.bulk_configs, name="rate", source={"inputSpecs": {"rate": queue}})
    began = time.monotonic()

    def is_done():
        left = bench.backlog("rate", "rate")
        # Asking takes CPU time from the sink and its target, so it is rare until the end is near.
        if 0 < left < count:
            time.sleep(min(1, (time.monotonic() - began) * left / count / 2))
        return left == 0

    instance.until(is_done, "an empty backlog")
    rate = count / (time.monotonic() - began)
    # A sink frees its batches after a second.
    time.sleep(2)
    megabytes = instance.rss_mb()
    instance.stop()
    assert instance.count("processed") == count
    return rate, seconds and count / seconds, megabytes
