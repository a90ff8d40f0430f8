"""WebAssembly functions on the real worker. `test_function_instance.py` tests the guarantees."""

import json
import re

import pulsar
import pytest
from functions_support import Functions
from hulse import Server, until
from wasm_support import module, path_with_hulse_io


@pytest.fixture
def functions(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", path_with_hulse_io())
    server = Server(tmp_path / "data").start()
    yield Functions(server, tmp_path)
    server.stop()
    assert server.unannounced() == []


def create(functions, package, *more):
    functions.run("create", "--name", "f", "--go", package, "--inputs", "in", "--output", "out", *more)


def trigger(functions, value):
    return functions.run("trigger", "--name", "f", "--trigger-value", value)


def test_the_example_counts_words_effectively_once(functions):
    create(functions, module("word_count"), "--processing-guarantees", "EFFECTIVELY_ONCE")
    functions.wait_running("f")
    assert [trigger(functions, "hello") for _ in range(2)] == ["hello 1", "hello 2"]
    assert json.loads(functions.run("querystate", "--name", "f", "--key", "hello"))["numberValue"] == 2
    quantile = re.compile(r'pulsar_function_process_latency_ms\{.*quantile="0.99"\} (.*)')
    assert float(until(lambda: quantile.search(functions.server.get("/metrics/", raw=True)))[1]) > 0


def test_configuration_secrets_state_and_a_loop(functions):
    options = ["--user-config", '{"a":{"b":1},"text":"plain"}', "--secrets", '{"password":"s3cret"}']
    create(functions, module("commands"), *options, "--custom-runtime-options", '{"timeLimitMs":2000}')
    (before,) = functions.wait_running("f")
    asked = ["config a", "config text", "secret password"]
    assert [trigger(functions, value) for value in asked] == ['{"b":1}', "plain", "s3cret"]

    client = pulsar.Client(functions.server.url)
    producer, out = client.create_producer("in"), client.subscribe("out", "test")
    for text in ["swap one", "swap two", "loop", "swap", "swap three"]:
        producer.send(text.encode())
    assert [out.receive(60_000).data() for _ in range(4)] == [b"", b"one", b"two", b""]
    client.close()

    # The loop was interrupted without a restart, and its message is still to be processed.
    until(lambda: functions.statuses("f")[0]["numUserExceptions"] == 1, what="the exception")
    (status,) = functions.statuses("f")
    assert "time limit of 2s" in status["latestUserExceptions"][0]["exceptionString"]
    assert (status["numRestarts"], status["pid"]) == (0, before["pid"])
    stats = "/admin/v2/persistent/public/default/in/stats"
    until(
        lambda: functions.server.get(stats)["subscriptions"]["public/default/f"]["msgBacklog"] == 1,
        what="the other acknowledgements",
    )


def test_a_module_that_cannot_run_says_why(functions, tmp_path):
    functions.server.announce("instance")
    (tmp_path / "empty.wasm").write_bytes(b"\0asm\1\0\0\0")
    create(functions, tmp_path / "empty.wasm")
    until(lambda: "does not export `memory`" in functions.statuses("f")[0]["error"], seconds=60, what="the reason")
