"""Sends messages through a function in each runtime while its instances and workers are killed at random, and
measures the rate and memory of a function that copies its input."""

import contextlib
import functools
import itertools
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import time

import measuring
import runtimes_support as support
import wasm_support
from cluster import etcd
from functions_support import Worker
from hulse import BINARY, until
from long_runs import Deliveries, Options, exit_on_misses, kill_under_load, report, restart
from processes import peak_mb
from pulsar_support import connected
from runtimes_support import Function

SETTINGS = support.SETTINGS | {"functionJavaRuntimeDirectory": support.JARS}
PARALLELISM = 2
PAYLOAD = b"x" * 100
PLAIN_LOOP = """
import sys, pulsar
client = pulsar.Client(sys.argv[1], logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
producer = client.create_producer("plain-out", batching_enabled=True, block_if_queue_full=True,
                                  max_pending_messages=5000, compression_type=pulsar.CompressionType.LZ4)
consumer = client.subscribe("python-rate-in", "plain", consumer_type=pulsar.ConsumerType.Shared,
                            initial_position=pulsar.InitialPosition.Earliest)
while True:
    message = consumer.receive()
    producer.send_async(message.data(), lambda result, _, message=message: consumer.acknowledge(message))
"""


def provide_hulse_io():
    """Builds `hulse-io` unless it is beside the server."""
    if not pathlib.Path(BINARY).with_name("hulse-io").exists():
        wasm_support.build_hulse_io()
        os.environ["PATH"] = wasm_support.path_with_hulse_io("release")


def webassembly_module():
    """Returns a module that copies its input."""
    provide_hulse_io()
    return wasm_support.PASS_THROUGH


# By runtime: the name of the package, what makes it, and the class.
PACKAGES = {
    "python": ("same.py", lambda: "def process(value):\n    return value\n", "same"),
    "java": ("functions.jar", support.java_jar, "Functions$Copy"),
    "go": ("function", support.go_program, None),
    "wasm": ("pass_through.wasm", webassembly_module, None),
}


def stored(server, topic):
    code, text = server.call("GET", f"/admin/v2/persistent/public/default/{topic}/stats")
    return json.loads(text)["msgInCounter"] if code == 200 else 0


def instances(function):
    """The status of each instance that has a process."""
    code, text = function.worker.call("GET", function.path + "/status")
    found = [instance["status"] for instance in json.loads(text)["instances"]] if code == 200 else []
    return [status for status in found if status.get("pid")]


def kill_instance(function):
    if found := instances(function):
        with contextlib.suppress(ProcessLookupError):
            os.kill(random.choice(found)["pid"], signal.SIGKILL)


def kill_one_of(workers, function):
    """Kills a worker that has an instance, and starts it again when the others have taken over."""
    victim = workers[random.choice(until(lambda: instances(function), 120, "an instance"))["workerId"]]
    victim.kill9()
    function.worker = random.choice([worker for worker in workers.values() if worker is not victim])
    until(lambda: len(instances(function)) == PARALLELISM, 120, "the other workers to take over")
    victim.start()


def survive(function, count, kills):
    """Sends the messages in portions, and calls one of `kills` while each is being worked on. Returns the results."""
    server, output = function.server, f"{function.name}-out"

    def load():
        for portion in range(len(kills)):
            function.running()
            before = stored(server, output)
            numbers = range(count * portion // len(kills), count * (portion + 1) // len(kills))
            function.send(numbers)
            goal = before + random.randrange(1, max(2, len(numbers)))
            until(lambda goal=goal: stored(server, output) >= goal or function.backlog() == 0, seconds=180)
            yield portion

    kill_under_load(load(), range(len(kills)), lambda number: kills[number](function))
    return function.drain()


def check_guarantees(runtime, create, where, kills, options):
    """Prints what arrives with each guarantee while `kills` take turns."""
    kills = list(itertools.islice(itertools.cycle(kills), options.kills))
    for guarantee in ["ATLEAST_ONCE"] + ["EFFECTIVELY_ONCE"] * (runtime != "go"):
        function = create(guarantee.lower(), processingGuarantees=guarantee, parallelism=PARALLELISM)
        found = Deliveries.of(map(str, range(options.messages)), survive(function, options.messages, kills))
        line = f"{runtime}, {where}, {guarantee}: {options.messages} messages, {options.kills} kills, {found}"
        report(line, not found.lost and not (found.repeated and guarantee == "EFFECTIVELY_ONCE"))
        function.delete()


def creator(runtime, package, server, client, worker=None):
    file_name, _, class_name = PACKAGES[runtime]
    return lambda name, **config: Function(
        server, client, f"{runtime}-{name}", file_name, package, worker=worker, className=class_name, **config
    )


@contextlib.contextmanager
def standalone(*arguments, **settings):
    """Yields a server on a new directory, and a client."""
    with measuring.standalone(*arguments, settings=SETTINGS | settings) as server, connected(server) as client:
        yield server, client


def play_on_workers(runtime, package, options):
    """Runs the functions on workers that are processes of their own."""
    with contextlib.ExitStack() as stack:
        uploads = {"enablePackagesManagement": "true", "httpMaxRequestSize": len(package) + (1 << 20)}
        server, client = stack.enter_context(standalone("-nfw", **uploads))
        folder, workers = pathlib.Path(server.folder).parent, {}
        store = etcd(folder / "etcd")
        stack.callback(store.stop)
        for name in (f"worker-{number}" for number in range(options.workers)):
            workers[name] = Worker(folder / name, server, store.store, functionLeaseMs=5000, **SETTINGS)
            workers[name].start()
            stack.callback(workers[name].stop)
        create = creator(runtime, package, server, client, workers["worker-0"])
        kills = [functools.partial(kill_one_of, workers), kill_instance]
        check_guarantees(runtime, create, f"{options.workers} workers", kills, options)


def rate(server, topic, count):
    """Messages a second that arrive in `topic`, after the first tenth."""
    marks = []
    for goal in (count // 10, count):
        while (now := until(lambda: stored(server, topic), seconds=180)) < goal:
            assert not marks or time.monotonic() - marks[0][1] < 1800, f"only {now} of {count} messages arrived"
            time.sleep(0.02)
        marks.append((now, time.monotonic()))
    (first, began), (last, ended) = marks
    assert last > first, "too few messages to measure"
    return (last - first) / (ended - began)


def play(runtime, package, server, client, options):
    """Prints the figures of one runtime."""
    create = creator(runtime, package, server, client)
    if options.messages:
        kills = [kill_instance, kill_instance, lambda _: restart(server)]
        check_guarantees(runtime, create, "standalone", kills, options)
    if not (count := options.rate_messages):
        return

    # The backlog is there before the function starts, so that the sender takes no CPU from it.
    assert server.call("PUT", f"/admin/v2/persistent/public/default/{runtime}-rate-in/subscription/plain")[0] < 300
    count *= 1 if runtime == "python" else 4
    support.send(client, f"{runtime}-rate-in", [PAYLOAD] * count, batch=1000)
    function = create("rate", resources={"cpu": os.cpu_count()})
    function.results.close()
    measured = rate(server, f"{runtime}-rate-out", count)
    megabytes = peak_mb(function.running()["pid"])
    function.delete()
    report(f"{runtime}: {measured:.0f} messages of 100 bytes a second, at most {megabytes:.0f} MB")
    if runtime == "wasm":
        report("WebAssembly must reach 100 000 messages a second in 50 MB", measured >= 100_000 and megabytes <= 50)
    if runtime == "python":
        client.subscribe("plain-out", "test").close()
        with subprocess.Popen([sys.executable, "-c", PLAIN_LOOP, server.url]) as loop:
            try:
                plain = rate(server, "plain-out", count)
            finally:
                loop.kill()
        line = f"a plain loop: {plain:.0f} messages a second; the function has {measured / plain:.0%} of that"
        report(f"{line}, and must reach 70%", measured >= 0.7 * plain)


def count_in_state(server, client, count):
    """Two instances increment one counter."""
    code = "class F:\n    def process(self, value, context):\n        context.incr_counter('c', 1)\n"
    function = Function(server, client, "counter", "f.py", code, className="f.F", parallelism=2)
    function.running()
    began = time.monotonic()
    function.send(range(count))
    function.drain()
    counted = function.state("c")["numberValue"]
    line = f"state: {counted} of {count} increments, {count / (time.monotonic() - began):.0f} a second"
    report(line, counted == count)


def main():
    parser = Options("soak functions", __doc__)
    parser.add_list("--runtimes", PACKAGES)
    parser.add("--messages", 100_000, "for each guarantee; 0 leaves the kills out")
    parser.add("--kills", 9, "at least 1; in standalone every third hits the server")
    parser.add(
        "--workers",
        3,
        "for a second run, in which every other kill hits one of them; it needs etcd, and 0 leaves it out",
    )
    parser.add("--rate-messages", 300_000, "for Python, others get 4 times as many")
    parser.add("--increments", 10_000, "of a counter in Python; 0 leaves them out")
    options = parser.parse_args()
    for runtime in options.runtimes:
        package = PACKAGES[runtime][1]()
        with standalone() as (server, client):
            play(runtime, package, server, client, options)
            if runtime == "python" and options.increments:
                count_in_state(server, client, options.increments)
        if options.messages and options.workers > 1:
            play_on_workers(runtime, package, options)
    exit_on_misses()


if __name__ == "__main__":
    main()
