"""The Python wheel, installed by its path outside the checkout."""

import base64
import hashlib
import json
import os
import shlex
import subprocess
import zipfile

import pytest
import rocketmq_support
from every_protocol import publish_amqp, publish_kafka, publish_mqtt
from hulse import BINARY, until
from wheel_run import PARALLEL, Installation

pytestmark = pytest.mark.long

FIXTURES = """
import json, os, urllib.request, hulse, pytest

def get(server, path, method="GET"):
    with urllib.request.urlopen(urllib.request.Request(f"{server.http_url}/admin/v2/{path}", method=method)) as answer:
        return json.loads(answer.read() or "null")

def test_variables_do_not_apply(hulse_server):
    assert get(hulse_server, "clusters") == ["standalone"]

@pytest.mark.parametrize("hulse_settings", [{"clusterName": "mine", "mqttListeners": ""}])
def test_settings(hulse_server):
    assert (get(hulse_server, "clusters"), hulse_server.mqtt_port) == (["mine"], 0)

def test_an_exception_stops_the_server_and_a_given_directory_stays():
    with pytest.raises(KeyError), hulse.standalone(data_dir="kept") as server:
        get(server, "namespaces/public/kept", "PUT")
        raise KeyError
    assert not os.path.exists(f"/proc/{server.pid}")
    with hulse.standalone(data_dir="kept") as server:
        assert "public/kept" in get(server, "namespaces/public")

def test_failures_to_start(monkeypatch):
    with pytest.raises(hulse.StartError, match="maxMessageSize"), hulse.standalone({"maxMessageSize": "big"}):
        pass
    monkeypatch.setenv("NEVER_READY", "1")
    with pytest.raises(hulse.StartError, match="not ready within"), hulse.standalone(timeout=0):
        pass
"""

SERVE = """
import json, hulse
with hulse.standalone() as server:
    print(json.dumps(vars(server), default=str), flush=True)
    input()
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    # The real program would take long to compress. `cargo xtask wheel` packages it.
    stand_in = tmp_path_factory.mktemp("programs") / "hulse"
    # A real server may be ready before even the shortest timeout has begun.
    hang = '[ -z "$NEVER_READY" ] || exec /bin/sleep 600'
    stand_in.write_text(f'#!/bin/sh\n{hang}\nexec {shlex.quote(os.path.abspath(BINARY))} "$@"\n')
    return Installation(tmp_path_factory.mktemp("wheel"), stand_in)


def test_the_wheel_is_complete_and_brings_the_command(installed):
    with zipfile.ZipFile(installed.wheel) as wheel:
        *names, record = wheel.namelist()
        for name, line in zip(names, wheel.read(record).decode().splitlines()[:-1], strict=True):
            digest = base64.urlsafe_b64encode(hashlib.sha256(wheel.read(name)).digest()).decode().rstrip("=")
            assert line == f"{name},sha256={digest},{len(wheel.read(name))}"
    assert "hulse/py.typed" in names
    assert installed.run("hulse", "--version") == subprocess.check_output([BINARY, "--version"], text=True)


def test_pytest_finds_the_fixtures_and_they_clean_up(installed):
    assert "4 passed" in installed.pytest(FIXTURES, PULSAR_PREFIX_clusterName="a", clusterName="b")
    assert list(installed.temporary.iterdir()) == []


def test_twenty_servers_run_in_parallel(installed):
    installed.run("python", "-c", PARALLEL)
    assert list(installed.temporary.iterdir()) == []


def test_the_other_protocols_are_served_until_python_is_killed(installed):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["python", "-c", SERVE], cwd=installed.folder, env=installed.variables, **pipes) as python:
        server = json.loads(python.stdout.readline())
        assert publish_kafka(server["kafka_bootstrap_servers"]) == {server["kafka_bootstrap_servers"]}
        publish_mqtt(f"{server['mqtt_host']}:{server['mqtt_port']}")
        publish_amqp(server["amqp_url"])
        client = rocketmq_support.Client(int(server["rocketmq_name_server"].split(":")[1]))
        assert server["rocketmq_name_server"].encode() in client.must(rocketmq_support.ROUTE, topic="r").body
        rocketmq_support.succeeded(client.send("r", b"hello"))
        python.kill()
    with pytest.raises(ConnectionResetError):
        client.read()
    client.close()
    until(lambda: not any(installed.temporary.iterdir()), what="the deletion of the data")
