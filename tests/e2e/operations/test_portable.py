"""A standalone server on the code that it runs on macOS, which `HULSE_TEST_PORTABLE` selects on Linux too."""

import os
import pathlib
import signal
import subprocess

import pulsar
import pytest
from hulse import BINARY, Server, until
from pulsar_support import connected
from runtimes_support import SETTINGS, Function, Refused, is_alive, parent_of, send

BUFFERED = "does not support direct I/O"
# The child inherits the pipe of the function's log.
STARTS_A_CHILD = "import subprocess\ndef process(input): return str(subprocess.Popen(['sleep', '600']).pid)"


@pytest.fixture
def portable(tmp_path_factory, monkeypatch):
    """Starts a server, and returns it with a client: `portable(key=value)`."""
    monkeypatch.setenv("HULSE_TEST_PORTABLE", "1")
    # Without `/proc`, the whole path of the control socket must fit into a socket address.
    server = Server(tmp_path_factory.mktemp("p") / "d")
    server.announce(BUFFERED)
    with connected(server) as client:

        def start(**settings):
            server.settings = SETTINGS | settings
            return server.start(), client

        yield start
    server.stop()
    assert server.unannounced() == []


def read(server, count):
    with connected(server) as client:
        reader = client.create_reader("kept", pulsar.MessageId.earliest)
        return [int(reader.read_next(60_000).data()) for _ in range(count)]


def test_messages_survive_a_kill_and_their_backup_opens_on_linux(portable, tmp_path, monkeypatch):
    server, client = portable()
    assert BUFFERED in server.log_text()
    client.subscribe("kept", "s").close()
    send(client, "kept", range(500))
    server.kill9()
    assert read(server.start(), 500) == list(range(500))

    subprocess.run([BINARY, "backup", "--data-dir", server.folder, tmp_path / "copy"], check=True, timeout=120)
    monkeypatch.delenv("HULSE_TEST_PORTABLE")
    copy = Server(tmp_path / "copy").start()
    try:
        assert read(copy, 500) == list(range(500))
    finally:
        copy.stop()


def test_metrics_leave_out_what_only_linux_tells(portable):
    server, _ = portable()
    assert server.metric("process_cpu_seconds_total") > 0
    assert "process_resident_memory_bytes" not in server.get("/metrics/", raw=True)


@pytest.mark.parametrize("settings", [{}, {"functionIsolation": "strict"}])
def test_a_function_that_cannot_be_isolated_is_refused(portable, settings):
    with pytest.raises(Refused, match=r"only on Linux.*functionIsolation=none"):
        Function(*portable(**settings), "f", "f.py", STARTS_A_CHILD, className="f")


def test_a_stored_function_does_not_start_without_its_isolation(portable):
    function = Function(*portable(functionIsolation="none"), "f", "f.py", STARTS_A_CHILD, className="f")
    function.server.stop()
    portable()
    status = function.status_when(lambda status: "only on Linux" in status.get("error", ""), "the refusal")
    assert not status["running"]


@pytest.mark.parametrize("killed", ["function", "keeper", "worker"])
def test_an_instance_without_isolation_runs_and_leaves_no_process(portable, killed):
    function = Function(*portable(functionIsolation="none"), "f", "f.py", STARTS_A_CHILD, className="f")
    child, own = int(function.ask("go")), function.running()["pid"]
    keeper = parent_of(own)
    assert b"HULSE_TEST_PORTABLE" in pathlib.Path(f"/proc/{keeper}/environ").read_bytes()
    if killed == "worker":
        function.kill_worker()
    else:
        os.kill(own if killed == "function" else keeper, signal.SIGKILL)
    until(lambda: not any(map(is_alive, [child, own, keeper])), what="the end of the instance's processes")
