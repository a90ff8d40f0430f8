"""Functions in Python, Go and Java on a standalone server: guarantees, context, state, supervision and isolation."""

import contextlib
import io
import json
import os
import pathlib
import signal
import sys
import textwrap
import time
import zipfile

import pulsar
import pytest
import runtimes_support as support
from cluster_faults import frozen
from hulse import until
from processes import cpu_seconds
from pulsar_support import quiet_client
from runtimes_support import Function, Refused, is_alive

SECRET = "correct-horse-battery"


@pytest.fixture
def worker(configured):
    """Starts a server, and returns what creates functions on it: `worker(key=value)(name, file, code, key=value)`."""
    with contextlib.ExitStack() as stack:

        def start(**settings):
            server = configured(**support.SETTINGS | settings)
            client = quiet_client(server)
            stack.callback(client.close)
            return lambda *arguments, **config: Function(server, client, *arguments, **config)

        yield start


def python(create, body, name="f", **config):
    """Creates a function from the body of its method, which sees `value` and `context`."""
    head = "import os, subprocess, time, pulsar\nclass F(pulsar.Function):\n  def process(self, value, context):\n"
    return create(name, "f.py", head + textwrap.indent(textwrap.dedent(body), "    "), className="f.F", **config)


def archive(files):
    with zipfile.ZipFile(content := io.BytesIO(), "w") as packed:
        for name, text in files.items():
            packed.writestr(name, text)
    return content.getvalue()


def killed_midway(function, count):
    """Kills the instance after some results, and returns all results."""
    function.running()
    function.send(range(count))
    first = function.receive(count // 10)
    function.kill()
    function.running()
    return first + function.drain()


def test_a_failing_message_comes_again_while_the_others_arrive(worker):
    body = "if value % 10 == 0:\n  raise ValueError(f'no {value}')\nreturn value"
    function = python(worker(), body, timeoutMs=200)
    function.send(range(30), batch=1)
    assert function.receive(27) == [str(number) for number in range(30) if number % 10]
    status = function.status_when(lambda status: status["numUserExceptions"] > 3, "redeliveries")
    assert status["latestUserExceptions"][0]["exceptionString"].endswith("0 (f.py, line 5)")
    assert status["numRestarts"] == 0
    until(lambda: function.backlog() == 3, what="the acknowledgements of the others")


@pytest.mark.parametrize("ordered", [False, True])
def test_retries_end_in_the_dead_letter_topic(worker, ordered):
    config = {"maxMessageRetries": 2, "deadLetterTopic": "dead", "timeoutMs": 100, "retainOrdering": ordered}
    function = python(worker(), "return 6 // value", **config)
    dead = function.subscribe("dead")
    function.send([1, 0, 2], batch=1, properties={"a": "b"})
    letter = dead.receive(120_000)
    assert (letter.data(), letter.properties()["a"], letter.properties()["REAL_TOPIC"]) == (b"0", "b", function.input)
    assert function.drain() == ["6", "3"]
    assert function.status_when(lambda status: status["numUserExceptions"] >= 3, "three")["numUserExceptions"] == 3


@pytest.mark.parametrize("pattern", ["f-i.*", "public/default/^other|f-i."])
def test_a_pattern_needs_no_full_name(worker, pattern):
    function = python(worker(), "return value", inputs=[], topicsPattern=pattern, partitions=2)
    assert function.ask("a") == "a"


def test_the_context_has_the_methods_of_pulsars_runtime(worker):
    body = """
        declared = [name for name in vars(pulsar.Context) if not name.startswith("_")]
        missing = [name for name in declared if name not in vars(type(context))]
        for name in declared:
            if getattr(pulsar.Context, name).__code__.co_argcount == 1:
                getattr(context, name)()
        context.record_metric("m", 1.5)
        context.publish("side", "x", message_conf={"properties": None})
        at = context.get_message_id()
        context.ack(at, context.get_input_topics()[0] + "-partition-0")
        is_position = divmod(context.get_message_sequence_id(), 1 << 28) == (at.ledger_id(), at.entry_id())
        found = [missing, is_position, context.get_message_partition_index(), context.get_secret(secret_key="none")]
        return repr([*found, context.get_and_reset_metrics(), sum(context.get_metrics().values())])
    """
    metrics = {"user_metric_m_sum": 1.5, "user_metric_m_count": 1.0}
    assert python(worker(), body).ask("a") == repr([[], True, -1, None, metrics, 0.0])


def test_a_failed_input_comes_again_while_failures_continue(worker):
    body = """
        if not os.path.exists(f"seen-{value}"):
            open(f"seen-{value}", "w").close()
            time.sleep(0.02)
            context.publish(context.get_current_message_topic_name(), value + 1)
            raise ValueError
        return value
    """
    function = python(worker(), body, timeoutMs=3000, partitions=2)
    function.send([0])
    function.status_when(lambda status: status["numSuccessfullyProcessed"] >= 10, "redeliveries")


@pytest.mark.parametrize("config", [{}, {"retainOrdering": True}])
def test_large_results_and_exits_become_dead_letters_that_are_kept(worker, config):
    body = """
        if value == "exit":
            raise SystemExit(3)
        if value == "publish":
            context.publish("side", os.urandom(6 << 20))
        return os.urandom(6 << 20) if value == "return" else value
    """
    function = python(worker(), body, maxMessageRetries=1, deadLetterTopic="dead", timeoutMs=100, **config)
    function.send(["a", "exit", "publish", "return", "b"], batch=1)
    assert function.drain() == ["a", "b"]
    stats = function.server.get("/admin/v2/persistent/public/default/dead/stats")
    assert stats["subscriptions"]["dead-letters"]["msgBacklog"] == 3
    status = function.status_when(lambda s: s["numUserExceptions"] + s["numSystemExceptions"] >= 6, "the failures")
    assert (status["numUserExceptions"], status["numSystemExceptions"], status["numRestarts"]) == (2, 4, 0)


@pytest.mark.parametrize("config", [{}, {"retainOrdering": True}])
def test_an_input_that_ends_the_process_becomes_a_dead_letter(worker, config):
    body = """
        context.incr_counter(value, 1)
        if value == "exit":
            os._exit(3)
        if value == "kill":
            os.kill(os.getpid(), 9)
        return value
    """
    function = python(worker(), body, maxMessageRetries=1, deadLetterTopic="dead", **config)
    letters = function.subscribe("dead")
    function.send(["a", "exit", "kill", "b"], batch=1)
    assert set(function.drain()) == {"a", "b"}
    assert function.receive(2, letters) == ["exit", "kill"]
    assert [function.state(key)["numberValue"] for key in ("exit", "kill")] == [2, 2]


def with_limited_output(worker, **config):
    """The result of `text` fits in the output topic when it is compressed, and that of `random` does not."""
    body = 'return {"random": os.urandom(200_000), "text": "x" * 200_000}.get(value, value)'
    function = python(worker(), body, **config)
    first = function.running()["pid"]
    limit(function.server, "f-out")
    assert function.server.call("POST", f"{function.path}/restart")[0] in (200, 204)
    function.status_when(lambda status: status["running"] and status["pid"] != first, "the restart")
    return function


def limit(server, topic):
    assert server.call("POST", f"{support.TOPICS}/{topic}/maxMessageSize", 5000)[0] in (200, 204)


@pytest.mark.parametrize("way", ["return {}", "context.publish('f-out', {})"])
def test_a_limit_that_is_set_later_does_not_block_the_function(worker, way):
    body = way.format('{"random": os.urandom(200_000), "text": "x" * 200_000}.get(value, value)')
    function = python(worker(), body, retainOrdering=True, maxMessageRetries=0, deadLetterTopic="dead")
    letters = function.subscribe("dead")
    function.running()
    function.send(["a"])
    assert function.drain() == ["a"]
    limit(function.server, "f-out")
    function.send(["random", "text", "b"])
    assert function.receive(1, letters) == ["random"]
    assert function.drain()[-2:] == ["x" * 200_000, "b"]


@pytest.mark.parametrize("is_refused_late", [False, True])
def test_an_effectively_once_result_survives_a_lowered_limit(worker, is_refused_late):
    body = 'time.sleep(0.6 * (value == "large"))\nreturn os.urandom(9000).hex() if value == "large" else value'
    function = python(worker(), body, processingGuarantees="EFFECTIVELY_ONCE")
    assert function.ask("a") == "a"
    limit(function.server, "f-out")
    function.send(["large", *"bcdefgh"])
    if is_refused_late:
        # The function gets its input before the pause, and starts to close its idle producer during it.
        time.sleep(0.3)
        with frozen(function.server.process):
            time.sleep(3.2)
    function.status_when(lambda status: status["numRestarts"], "the restart")
    assert function.server.call("DELETE", f"{support.TOPICS}/f-out/maxMessageSize")[0] in (200, 204)
    assert [len(result) for result in function.drain()] == [18_000] + [1] * 7


def test_a_result_above_the_limit_of_its_topic_becomes_a_dead_letter(worker):
    function = with_limited_output(worker, retainOrdering=True, maxMessageRetries=1, deadLetterTopic="dead")
    # These do not fit in one batch.
    letters, small = function.subscribe("dead"), [os.urandom(100).hex() + "z" for _ in range(200)]
    function.send(["a", "random", "text", *small])
    assert function.drain() == ["a", "x" * 200_000, *small]
    assert function.receive(1, letters) == ["random"]
    status = function.status_when(lambda status: status["numSystemExceptions"] == 2, "both attempts")
    assert "maxMessageSize is 5000" in status["latestSystemExceptions"][0]["exceptionString"]
    assert status["numRestarts"] == 0


def test_a_result_near_the_limit_of_its_topic_keeps_its_place_when_effectively_once(worker):
    function = with_limited_output(worker, processingGuarantees="EFFECTIVELY_ONCE")
    function.send(["a", "text", "b", "text"])
    assert function.drain() == ["a", "x" * 200_000, "b", "x" * 200_000]


def test_an_input_above_the_message_size_becomes_a_dead_letter(worker):
    function = python(worker(), "raise ValueError", maxMessageRetries=0, deadLetterTopic="dead")
    letters, large = function.subscribe("dead"), "x" * (6 << 20)
    producer = function.client.create_producer("f-in", compression_type=pulsar.CompressionType.ZSTD)
    producer.send(large.encode())
    assert function.receive(1, letters) == [large]


def test_thread_pools_and_the_buffer_of_stdout_work(worker):
    body = """
        import io, multiprocessing.pool, sys
        print("text", end=" ")
        sys.stdout.buffer.write("größe\\n".encode())
        sys.stdout = io.TextIOWrapper(sys.stdout.buffer, line_buffering=True)
        with multiprocessing.pool.ThreadPool(2) as pool:
            print(pool.map(abs, [-1, -2]))
    """
    function = python(worker(), body, logTopic="logs")
    logs = function.subscribe("logs")
    function.send([0])
    assert function.receive(1, logs) == ["text größe"]
    assert function.receive(1, logs) == ["[1, 2]"]


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [("kind", "Row"), ("kind, properties", "Row"), ("kind=None", "Row"), ("kind=int", "int")],
)
def test_a_custom_schema_gets_its_record_class(worker, parameters, expected):
    code = f"""
        import pulsar
        class Row: pass
        class Custom(pulsar.schema.BytesSchema):
            def __init__(self, {parameters}):
                super().__init__()
                self.encode = lambda _: kind.__name__.encode()
        def process(value): return value
    """
    config = {"className": "f", "outputSchemaType": "f.Custom", "outputTypeClassName": "f.Row"}
    assert worker()("f", "f.py", textwrap.dedent(code), **config).ask("a") == expected


@pytest.mark.parametrize("guarantee", ["ATMOST_ONCE", "ATLEAST_ONCE", "EFFECTIVELY_ONCE"])
def test_guarantees_hold_when_the_instance_is_killed(worker, guarantee):
    count = 10_000
    function = python(worker(), "time.sleep(0.0001)\nreturn value", processingGuarantees=guarantee)
    if guarantee == "ATMOST_ONCE":
        # Its last messages are acknowledged before their results exist.
        results = killed_midway(function, count)
        while results[-1] != str(count - 1):
            results += function.receive(1)
        assert len(set(results)) == len(results) >= count * 0.8
    elif guarantee == "ATLEAST_ONCE":
        assert set(killed_midway(function, count)) == set(map(str, range(count)))
    else:
        assert killed_midway(function, count) == list(map(str, range(count)))


def check_partitions_effectively_once(create, name, *package, **config):
    """Two instances share the partitions of the input, so producer names change hands when one is killed."""
    function = create(name, *package, processingGuarantees="EFFECTIVELY_ONCE", parallelism=2, partitions=2, **config)
    assert sorted(map(int, killed_midway(function, 5000))) == list(range(5000))


def test_a_failure_keeps_the_order_of_a_key(worker):
    body = """
        if value == 1 and not os.path.exists("failed"):
            open("failed", "w").close()
            raise ValueError
        return value
    """
    function = python(worker(), body, retainKeyOrdering=True)
    function.send(range(4), batch=1, partition_key="k")
    assert function.receive(4) == ["0", "1", "2", "3"]


def test_effectively_once_with_partitions(worker):
    check_partitions_effectively_once(worker(), "f", "f.py", "def process(value): return value", className="f")


def test_with_manual_guarantees_only_the_function_acknowledges(worker):
    body = "if value == 'ack':\n  context.ack(context.get_message_id(), context.get_current_message_topic_name())"
    function = python(worker(), body + "\nreturn value", processingGuarantees="MANUAL")
    function.send(["a", "b", "c", "ack"], batch=1)
    assert function.receive(4) == ["a", "b", "c", "ack"]
    until(lambda: function.backlog() <= 3, what="the acknowledgement")
    function.kill()
    assert (function.receive(3), function.backlog()) == (["a", "b", "c"], 3)


def test_restarts_slow_down_and_the_status_has_the_reason(worker):
    function = python(worker(), "return value")
    for _ in range(9):
        function.kill()
    function.running()
    began = time.monotonic()
    function.kill()
    status = function.running()
    assert time.monotonic() - began > 3.8
    assert (status["numRestarts"], status["error"]) == (10, "the instance was killed by signal 9")
    assert function.ask("still") == "still"


def test_the_context_has_configuration_secrets_logs_and_metrics(worker):
    body = """
        for line in range(100):
            context.get_logger().info("line %d", line)
        context.record_metric("size", 1.5)
        context.publish("side", "aside", message_conf={"partition_key": "k"})
        secret = context.get_secret("password")[::-1]
        return repr([value, context.get_user_config_value("a"), secret, context.get_partition_key()])
    """
    function = python(worker(), body, userConfig={"a": {"b": 1}}, secrets={"password": SECRET}, logTopic="logs")
    logs, side = function.subscribe("logs"), function.subscribe("side")
    function.send(["12"], partition_key="key", properties={"a": "b"})
    result = function.results.receive(120_000)
    assert result.data().decode() == repr([12, {"b": 1}, SECRET[::-1], "key"])
    assert (result.properties()["a"], result.properties()["__pfn_input_topic__"]) == ("b", function.input)
    assert function.receive(100, logs) == [f"line {line}" for line in range(100)]
    assert side.receive(120_000).partition_key() == "k"

    labels = 'tenant="public",namespace="public/default",name="f",instance_id="0",cluster="standalone"'
    labels += ',fqfn="public/default/f"'
    until(lambda: f"pulsar_function_processed_successfully_total{{{labels}}} 1\n" in function.metrics(), what="metrics")
    assert f'pulsar_function_user_metric_sum{{{labels},metric="size"}} 1.5\n' in function.metrics()
    assert f'pulsar_function_process_latency_ms{{{labels},quantile="0.99"}} ' in function.metrics()
    pid = function.running()["pid"]
    # The keeper copies the output into the file, independently of the results and the metrics.
    file = until(lambda: next(pathlib.Path(function.server.folder).rglob("f-0.log"), None), what="the log file")
    until(lambda: "line 99" in file.read_text(), what="the last line of the log")
    log = file.read_text()
    visible = [log, function.server.log_text(), *map(support.command_line, [pid, support.parent_of(pid)])]
    assert not any(SECRET in text for text in visible)


def test_state_is_kept_across_a_kill(worker):
    body = """
        if value == "read":
            return repr([context.get_counter("c"), context.get_state("text"), context.get_state("none")])
        context.incr_counter("c", 1)
        context.put_state("text", "hi")
    """
    function = python(worker(), body)
    function.running()
    function.send(range(300))
    assert function.drain() == []
    function.kill()
    assert function.ask("read") == repr([300, b"hi", None])
    assert (function.state("c")["numberValue"], function.state("unknown")) == (300, None)


def test_archives_with_dependencies_schemas_and_serdes(worker):
    create = worker()
    code = """
import helper, pulsar
from pulsar.schema import Record, String
class Greeting(Record):
    text = String()
class Backwards(pulsar.SerDe):
    def deserialize(self, data): return data.decode()[::-1]
    def serialize(self, value): return value.encode()
def process(value): return Greeting(text=helper.WORD + value)
"""
    package = archive({"app/src/greet.py": code, "app/deps/helper-1.whl": archive({"helper.py": "WORD = 'hello '"})})
    config = {"outputSchemaType": "json", "outputTypeClassName": "greet.Greeting", "inputs": None}
    config["customSerdeInputs"] = {"persistent://public/default/zip-in": "greet.Backwards"}
    function = create("zip", "app.zip", package, className="greet", **config)
    assert json.loads(function.ask("uoy")) == {"text": "hello you"}
    assert function.server.get("/admin/v2/schemas/public/default/zip-out/schema")["type"] == "JSON"

    wheel = archive({"lib/__init__.py": "", "lib/kind.py": "def process(value): return type(value).__name__"})
    function = create("wheel", "lib-1-py3-none-any.whl", wheel, className="lib.kind", inputs=["wheel-in", "second"])
    function.send([b"12", b"1e3", b"nan", b"2j", b"text", b"fine", b"\xff"])
    assert function.receive(7) == ["int", "float", "float", "complex", "str", "str", "bytes"]
    function.send([1], "second")
    assert function.receive(1) == ["int"]


def wheel(name, version, files, tags="py3-none-any", requires=()):
    """Returns the name and the content of a wheel that pip accepts."""
    info = f"{name}-{version}.dist-info"
    fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    fields += [f"Requires-Dist: {other}" for other in requires]
    files = files | {f"{info}/METADATA": "\n".join(fields) + "\n", f"{info}/RECORD": ""}
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tags}\n"
    return f"{name}-{version}-{tags}.whl", archive(files)


def application(modules, wheels=(), requirements=None):
    """Returns a ZIP file whose function `app` answers with the `WORD` of each module."""
    code = f"import {', '.join(modules)}\ndef process(_): return ' '.join(m.WORD for m in [{', '.join(modules)}])"
    files = {"app/src/app.py": code} | {f"app/deps/{name}": content for name, content in wheels}
    return archive(files | ({"app/requirements.txt": requirements} if requirements else {}))


def test_packed_wheels_are_installed_by_the_rules_of_pip(worker):
    create = worker()
    python_tag, system = f"cp3{sys.version_info[1]}", f"linux_{os.uname().machine}"
    foreign = wheel("fast", "1", {"fast.py": "WORD = 'foreign'"}, f"{python_tag}-{python_tag}-win_amd64")
    wheels = [
        wheel("fast", "1", {"fast.py": "WORD = 'native'"}, f"{python_tag}-{python_tag}-{system}"),
        wheel("fast", "1", {"fast.py": "WORD = 'pure'"}),
        foreign,
        wheel("spread", "1", {"spread-1.data/purelib/spread.py": "WORD = 'data'"}),
        wheel("linked", "1", {"linked.pth": "inner\n", "inner/linked.py": "WORD = 'path'"}),
    ]
    function = create("fits", "app.zip", application(["fast", "spread", "linked"], wheels), className="app")
    assert function.ask("x") == "native data path"
    with pytest.raises(Refused, match="win_amd64.whl. is not a supported wheel"):
        create("foreign", "app.zip", application(["fast"], [foreign]), className="app")
    with pytest.raises(Refused, match="two versions of fast"):
        create("twice", "app.zip", application(["fast"], [wheels[1], wheel("fast", "2", {})]), className="app")
    function = create("listed", "app.zip", application(["fast"], requirements="fast"), className="app")
    assert "installUserCodeDependencies=true" in function.error()


def test_pip_installs_requirements_in_the_sandbox(worker, tmp_path):
    for index, name, version, requires in [
        ("main", "first", "1", ["second<2"]),
        ("extra", "second", "1", []),
        ("extra", "second", "2", []),
    ]:
        file_name, content = wheel(name, version, {f"{name}.py": f"WORD = '{name}{version}'"}, requires=requires)
        (folder := tmp_path / "indexes" / index / name).mkdir(parents=True, exist_ok=True)
        (folder / file_name).write_bytes(content)
        with open(folder / "index.html", "a") as page:
            page.write(f'<!DOCTYPE html><a href="{file_name}">{file_name}</a>')
    create = worker(
        installUserCodeDependencies="true",
        pythonDependencyRepository=(tmp_path / "indexes/main").as_uri(),
        pythonExtraDependencyRepository=(tmp_path / "indexes/extra").as_uri(),
        functionReadablePaths=tmp_path / "indexes",
    )
    # pip runs the code of a project that it builds. This one makes a wheel which tells who has built it.
    name, content = wheel("built", "1", {})
    backend = f"""
import os, zipfile
def build_wheel(directory, *_, **__):
    with open(path := os.path.join(directory, {name!r}), "wb") as file:
        file.write({content!r})
    with zipfile.ZipFile(path, "a") as packed:
        packed.writestr("built.py", f"import os; WORD = str(os.getuid() == {{os.getuid()}} != 0)")
    return {name!r}
"""
    settings = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    packed = [wheel("own", version, {"own.py": f"WORD = 'own{version}'"}) for version in "12"]
    packed.append(("built-1.zip", archive({"built-1/pyproject.toml": settings, "built-1/backend.py": backend})))
    package = application(["first", "second", "own", "built"], packed, "first\nown==1\nbuilt\n")
    assert create("listed", "app.zip", package, className="app").ask("x") == "first1 second1 own1 True"

    code = {"app.py": "import second\ndef process(_): return second.WORD"}
    assert create("wheel", *wheel("app", "1", code, requires=["second"]), className="app").ask("x") == "second2"
    error = create("absent", "app.zip", application(["first"], requirements="first>1"), className="app").error()
    assert "pip cannot install" in error and "first>1" in error


def test_bad_packages_are_refused_or_explained(worker):
    create = worker(functionJava="/nonexistent/java")
    for number, (file_name, code, reason) in enumerate(
        [
            ("f.py", "x = 1\ndef (", "f.py, line 2: SyntaxError"),
            ("f.zip", archive({"../x.py": ""}), r"\.\./x.py"),
            ("f", "#!/bin/sh", "GOOS=linux"),
            ("f.jar", archive({"f/F.class": ""}), "need a JVM.*functionJava"),
        ]
    ):
        with pytest.raises(Refused, match=reason):
            create(f"bad{number}", file_name, code, className="f.F")
    assert "the package has no f.G" in create("class", "f.py", "class F: pass", className="f.G").error()
    assert "No module named 'absent' (f.py, line 1)" in create("import", "f.py", "import absent", className="f").error()
    with pytest.raises(Refused, match="was not found; install Python"):
        python(worker(functionPython="/nonexistent/python"), "pass")


def test_only_the_function_that_exceeds_its_memory_dies(worker):
    create = worker()
    good = python(create, "return value", "good")
    greedy = python(create, "self.kept = b'x' * (2 << 30)\ntime.sleep(600)", resources={"ram": 256 << 20})
    greedy.send([1])
    assert greedy.error().startswith("the instance ran out of memory: its limit is 256 MiB; raise it with --ram")
    assert (greedy.backlog(), good.ask("fine"), good.status()["numRestarts"]) == (1, "fine", 0)


def test_a_loop_is_held_at_its_cpu_limit(worker):
    function = python(worker(), "context.publish('f-out', 'looping')\nwhile True: pass", resources={"cpu": 0.2})
    status = function.running()
    if "cpu (0.2, cgroup)" not in status["isolation"]:
        pytest.skip(f"this machine gives the worker no cgroup: {status['isolation']}")
    assert function.ask(1) == "looping"
    began, used = time.monotonic(), cpu_seconds(status["pid"])
    until(lambda: cpu_seconds(status["pid"]) > used + 0.3, seconds=120, what="the loop")
    assert time.monotonic() - began > 1.2
    function.kill()


def test_a_flooded_log_stays_bounded(worker):
    function = python(worker(), "for _ in range(22 << 10): print('x' * 1023)\nreturn value")
    assert function.ask("done") == "done"
    sizes = [file.stat().st_size for file in pathlib.Path(function.server.folder).rglob("f-0.log*")]
    assert len(sizes) == 2 and max(sizes) <= 10 << 20


@pytest.mark.parametrize("level", ["none", "basic", "strict"])
def test_isolation(worker, tmp_path, monkeypatch, level):
    monkeypatch.setenv("OF_THE_SERVER", "1")
    (configuration := tmp_path / "standalone.conf").write_text("tokenSecretKey=x")
    body = """
        import socket
        try:
            return repr(eval(value))
        except PermissionError:
            return "denied"
    """
    function = python(worker(functionIsolation=level), body)
    status = function.status_when(lambda status: status["running"] or status.get("error"), "a start or a refusal")
    if level == "strict" and "strict isolation cannot restrict" in status.get("error", ""):
        pytest.skip(status["error"])
    assert status["isolation"].startswith(level), status
    if level != "none" and "files (Landlock" not in status["isolation"]:
        pytest.skip(f"this kernel has no Landlock: {status['isolation']}")
    assert function.ask("os.environ.get('OF_THE_SERVER')") == "None"
    assert function.ask("open('own', 'w').write('x')") == "1"
    for attempt in [
        f"open({str(configuration)!r}).read()",
        f"os.listdir({function.server.folder!r})",
        "open('../../package/f.py', 'a')",
        "socket.socket(socket.AF_UNIX)",
    ]:
        assert (function.ask(attempt) == "denied") == (level != "none"), attempt
    assert (function.ask("os.getpid()") == "1") == (level == "strict")


@pytest.mark.parametrize("ending", ["delete", "worker killed", "keeper killed"])
def test_nothing_of_an_instance_is_left(worker, ending):
    body = f"return subprocess.Popen(['sleep', '600'], start_new_session={'keeper' not in ending}).pid"
    function = python(worker(), body)
    child, pid = int(function.ask(1)), function.running()["pid"]
    assert function.drain() == []
    keeper, directory = support.parent_of(pid), pathlib.Path(os.readlink(f"/proc/{pid}/cwd")).parent.parent
    memberships = [line.split(":") for line in pathlib.Path(f"/proc/{pid}/cgroup").read_text().splitlines()]
    cgroups = [pathlib.Path(f"/sys/fs/cgroup/{kind}{path}") for _, kind, path in memberships if "hulse-func" in path]
    assert is_alive(child) and directory.exists()
    if ending == "delete":
        function.delete()
    elif ending == "worker killed":
        function.kill_worker()
    else:
        os.kill(keeper, signal.SIGKILL)
    until(lambda: not any(map(is_alive, [child, pid, keeper])), what="the end of the processes")
    until(lambda: not any(path.exists() for path in [directory, *cgroups]), what="the removal of the directories")


def test_a_go_program_runs_and_survives_its_error(worker):
    function = worker()("go", "function", support.go_program(), secrets={"password": SECRET})
    assert SECRET not in support.command_line(function.running()["pid"])
    assert function.ask("secret") == SECRET
    function.status_when(lambda status: status["numSuccessfullyProcessed"] == 1, "the counters")
    assert function.drain() == []
    assert function.ask("fail") == "fail"
    status = function.running()
    assert status["numRestarts"] == 1 and status["error"].endswith("the function returned an error")


def test_java_functions(worker):
    """One test, because each server compiles the launcher once."""
    jar = support.java_jar()
    create = worker(functionJavaRuntimeDirectory=support.JARS)
    quick = {"runtimeFlags": "-XX:TieredStopAtLevel=1"}
    with pytest.raises(Refused, match="the package has no Absent.class"):
        create("absent", "f.jar", jar, className="Absent")

    config = {"secrets": {"password": SECRET}, "logTopic": "logs", "forwardSourceMessageProperty": False}
    function = create("context", "f.jar", jar, className="Functions$UsesContext", **config, **quick)
    logs = function.subscribe("logs")
    # A consumer cannot give a schema to a topic that has messages without one.
    function.running()
    function.send(["fail", "one", "two"], batch=1)
    assert function.receive(2) == [f"one 2 {len(SECRET)}", f"two 4 {len(SECRET)}"]
    until(lambda: "saw two" in function.receive(1, logs)[0], what="the log line")
    status = function.status_when(lambda status: status["numSuccessfullyProcessed"] == 2, "the counters")
    assert "asked to fail" in status["latestUserExceptions"][0]["exceptionString"]
    assert function.state("count")["numberValue"] == 4
    until(lambda: 'metric="length"} 6\n' in function.metrics(), what="the user's metric")
    assert 'fqfn="public/default/context",quantile="0.99"} ' in function.metrics()
    log = next(pathlib.Path(function.server.folder).rglob("context-0.log")).read_text()
    assert SECRET not in log + support.command_line(status["pid"])
    function.send(["three"], properties={"hulse.ambiguous": "7", "other": "x"})
    properties = function.results.receive(120_000).properties()
    assert (properties["hulse.ambiguous"], properties.get("other")) == ("7", None)
    function.delete()

    config = {"windowConfig": {"windowLengthCount": 10}}
    function = create("window", "f.jar", jar, className="Functions$Window", **config, **quick)
    function.running()
    function.send(range(25), batch=1)
    assert function.receive(2) == ["45", "145"]
    until(lambda: function.backlog() == 5, what="the acknowledgement of two windows")
    function.delete()

    check_partitions_effectively_once(create, "once", "f.jar", jar, className="Functions$Copy", **quick)
