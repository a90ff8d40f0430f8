"""Starts the real binary for a test, waits for it by condition, and reads its log afterwards."""

import contextlib
import dataclasses
import itertools
import json
import os
import random
import re
import signal
import socket
import struct
import subprocess
import threading
import time
import urllib.error
import urllib.request

import one_core  # noqa: F401

BINARY = os.environ.get("HULSE_BIN", "target/release/hulse")

# For hangs, not for speed: one request may delete sixteen topics one after the other, and others may have the machine.
ANSWER_SECONDS = 300

# The operation timeout of a Python client that must outlast an outage. If a producer or consumer connects very quickly,
# the C++ client 4.2 leaves its creation timer running, which cancels for good a reconnection that waits when it fires.
OUTAGE_SECONDS = 600

# What all errors in a log have in common.
ANY_ERROR = '{"timestamp":"","level":"ERROR","message":"","target":""}'


# Below those that the system gives to clients: one of them could take the port before the server does. Tests that run beside each
# other share none, and none comes twice soon.
PORTS = range(10_000 + int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")), 32_000, 8)
NEXT_PORTS = itertools.cycle(random.sample(PORTS, len(PORTS)))


def free_port():
    for port in NEXT_PORTS:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def reset(connection: socket.socket) -> None:
    """Closes a socket as the kernel does for a process that exits with unread input."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def until(condition, seconds=30.0, what="the condition", progress=lambda: None):
    """Waits for a true value and returns it; the deadline is for hangs, not for speed: it moves while `progress` changes."""
    deadline, reached = time.monotonic() + seconds, progress()
    while True:
        value = condition()
        if value:
            return value
        if progress() != reached:
            deadline, reached = time.monotonic() + seconds, progress()
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds} s for {what}")
        time.sleep(0.005)


@dataclasses.dataclass(frozen=True)
class Host:
    """Where processes run. `enter` goes before their commands."""

    address: str
    enter: tuple = ()


HERE = Host("127.0.0.1")


class Server:
    """One `hulse standalone` on free ports. The other kinds of server replace `command`."""

    # The path of the health check, and its answer.
    HEALTH = "/admin/v2/brokers/health", "ok"
    OUTPUT = {"stdout": subprocess.PIPE, "text": True}
    # The `ssl.SSLContext` of requests, if `web` is an HTTPS URL.
    tls = None

    def __init__(self, folder, *arguments, settings=None, host=HERE, binary=BINARY, headers=None):
        self.folder, self.binary = str(folder), binary
        self.arguments = list(arguments)
        self.settings = dict(settings or {})
        # Of every request, such as credentials.
        self.headers = dict(headers or {})
        self.host, self.port, self.web_port = host, free_port(), free_port()
        self.url = f"pulsar://{host.address}:{self.port}"
        self.web = f"http://{host.address}:{self.web_port}"
        self.log_path = os.path.join(os.path.dirname(self.folder), os.path.basename(self.folder) + ".log")
        self.announced = []
        self.process = None

    def command_line(self, role, settings):
        sets = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        return [*self.host.enter, self.binary, *role, "--log-format", "json", *sets, *self.arguments]

    def command(self, **changed):
        ports = {"brokerServicePort": self.port, "webServicePort": self.web_port}
        return self.command_line(["standalone", "--data-dir", self.folder], ports | self.settings | changed)

    def start(self, wait=True):
        self.log = open(self.log_path, "ab")
        self.started = time.monotonic()
        self.process = subprocess.Popen(self.command(), stdin=subprocess.DEVNULL, stderr=self.log, **self.OUTPUT)
        if wait:
            until(self.healthy, what="the health check")
            self.ready_seconds = time.monotonic() - self.started
        return self

    def wait_while_starting(self):
        """Lets a healthy broker become one that is given bundles. It gives up, because tests also cut brokers off."""
        deadline = time.monotonic() + 3
        until(lambda: time.monotonic() > deadline or self.call("GET", "/status.html?state=serving")[0] != 503)

    def refused(self, **changed):
        """What a start with these settings says when it ends by itself."""
        done = subprocess.run(self.command(**changed), capture_output=True, text=True, timeout=60)
        assert done.returncode == 1, done.stderr
        return done.stderr

    @contextlib.contextmanager
    def running(self):
        """Starts the server, and stops it cleanly at the end of the block."""
        try:
            yield self.start()
        finally:
            if self.process:
                self.stop()

    def healthy(self):
        if self.process.poll() is not None:
            raise AssertionError(f"hulse ended with {self.process.returncode}: {self.log_text()[-2000:]}")
        path, answer = self.HEALTH
        try:
            return self.get(path, raw=True) == answer
        except OSError:
            return False

    def get(self, path, raw=False):
        request = urllib.request.Request(self.web + path, headers=self.headers)
        with urllib.request.urlopen(request, timeout=ANSWER_SECONDS, context=self.tls) as answer:
            body = answer.read().decode()
            return body if raw else json.loads(body)

    def metric(self, name):
        """The value of a series without further labels."""
        for line in self.get("/metrics/", raw=True).splitlines():
            if line.startswith(name + "{"):
                return float(line.rsplit(" ", 1)[1])
        raise AssertionError(f"no series {name}")

    def call(self, method, path, body=None):
        """Status code and body text of any request."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.web + path, data=data, method=method, headers=self.headers)
        if data is not None:
            request.add_header("Content-Type", "application/json")
        try:
            with urllib.request.urlopen(request, timeout=ANSWER_SECONDS, context=self.tls) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def announce(self, pattern):
        """A warning or error that the test provokes; anything else in the log fails it."""
        assert not re.search(pattern, ANY_ERROR), f"{pattern!r} would allow any error: name what the test expects"
        self.announced.append(re.compile(pattern))

    def kill9(self):
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    def stop(self):
        """Clean stop; the exit code must be 0."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            code = self.process.wait(timeout=30)
            assert code == 0, f"hulse ended with {code}: {self.log_text()[-2000:]}"

    def log_text(self):
        with open(self.log_path, errors="replace") as log:
            return log.read()

    def unannounced(self):
        """Lines of level WARN or ERROR that no test announced."""
        found = []
        for line in self.log_text().splitlines():
            bad = '"level":"ERROR"' in line or '"level":"WARN"' in line or "panicked" in line
            if bad and not any(pattern.search(line) for pattern in self.announced):
                found.append(line)
        return found

    def rss_mb(self):
        with open(f"/proc/{self.process.pid}/status") as status:
            for line in status:
                if line.startswith("VmRSS:"):
                    return int(line.split()[1]) / 1024
        raise AssertionError("no VmRSS")


@contextlib.contextmanager
def slowed(server):
    """The server stands still most of the time, so that it can be caught in the middle of its work."""
    done = threading.Event()

    def brake():
        while not done.is_set():
            server.process.send_signal(signal.SIGSTOP)
            time.sleep(0.03)
            server.process.send_signal(signal.SIGCONT)
            time.sleep(0.001)

    braking = threading.Thread(target=brake)
    braking.start()
    try:
        yield
    finally:
        done.set()
        braking.join()
