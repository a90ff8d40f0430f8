"""`cargo xtask cluster`, which is the script `local_cluster.py`."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys

import languages
import pulsar
import pytest
from hulse import PORTS, free_port

pytestmark = pytest.mark.long


@contextlib.contextmanager
def running(folder, ports, shape=("--brokers=1", "--bookies=2")):
    """Yields the script's process, and the process ids of the servers by name."""
    options = [f"--{name}={port}" for name, port in zip(["port", "web-port", "first-port"], ports, strict=True)]
    options += [f"--dir={folder}", *shape]
    command = [sys.executable, "tests/e2e/runs/local_cluster.py", *options]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as script:
        try:
            said = read_until(script, "Ctrl+C stops it")
            yield script, {name: int(pid) for name, pid in re.findall(r"(\S+) +pid (\d+)", said)}
        finally:
            script.send_signal(signal.SIGINT)
            assert script.wait(timeout=120) == 0


def read_until(script, text):
    said = ""
    while text not in said:
        line = script.stdout.readline()
        assert line, said
        said += line
    return said


def test_a_local_cluster_keeps_its_data_and_restarts_a_killed_server(tmp_path):
    if not shutil.which("etcd"):
        languages.missing("etcd")
    # The servers need consecutive ports, which lie above those that the other tests share.
    ports = [free_port(), free_port(), PORTS.stop + PORTS.start % 8 * 20]
    url = f"pulsar://127.0.0.1:{ports[0]}"
    with running(tmp_path, ports) as (script, pids):
        assert list(pids) == ["etcd", "bookie-1", "bookie-2", "autorecovery", "broker-1", "proxy"]
        os.kill(pids["proxy"], signal.SIGKILL)
        read_until(script, "proxy has ended")
        print(file=script.stdin, flush=True)
        read_until(script, url)
        client = pulsar.Client(url)
        client.subscribe("t", "s").close()
        client.create_producer("t").send(b"kept")
        client.close()
    for pid in pids.values():
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    with running(tmp_path, ports):
        client = pulsar.Client(url)
        assert client.subscribe("t", "s").receive(60_000).data() == b"kept"
        client.close()


def test_a_local_cluster_of_nodes(tmp_path):
    if not shutil.which("etcd"):
        languages.missing("etcd")
    ports = [free_port(), free_port(), PORTS.stop + PORTS.start % 8 * 20]
    with running(tmp_path, ports, ["--nodes=2"]) as (_, pids):
        assert list(pids) == ["etcd", "node-1", "node-2", "proxy"]
        with contextlib.closing(pulsar.Client(f"pulsar://127.0.0.1:{ports[0]}")) as client:
            client.create_producer("t").send(b"stored")
