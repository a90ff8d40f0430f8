"""Creates and inspects functions through `hulse admin`, and starts workers as processes of their own."""

import json
import os
import pathlib
import subprocess
import sys
from typing import Any

from hulse import BINARY, Server, until

UP = """from pulsar import Function


class Up(Function):
    def process(self, input, context):
        return str(input).upper()
"""

# The interpreter that runs the tests has `pulsar-client`.
PYTHON = {"functionPython": sys.executable}


class Functions:
    """The functions of `public/default` at one server or worker, as the holder of `token` sees them."""

    def __init__(self, server: Server, folder: pathlib.Path, token: str | None = None) -> None:
        self.server, self.folder = server, folder
        self.command = [BINARY, "admin", "--admin-url", server.web]
        if token:
            self.command += ["--auth-plugin", "token", "--auth-params", token]

    def attempt(self, *arguments: object, group: str = "functions") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.command, group, *map(str, arguments)], capture_output=True, text=True, timeout=120, check=False
        )

    def run(self, *arguments: object, group: str = "functions") -> str:
        done = self.attempt(*arguments, group=group)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def refused(self, *arguments: object) -> str:
        done = self.attempt(*arguments)
        assert done.returncode == 1, done.stdout
        return done.stderr

    def up(
        self, *more: object, py: object = None, name: str = "up", inputs: str = "in", output: str = "out"
    ) -> list[object]:
        """The arguments that create a function which returns its input in upper case."""
        (self.folder / "up.py").write_text(UP)
        py = py or self.folder / "up.py"
        return [
            "create",
            "--py",
            py,
            "--classname",
            "up.Up",
            "--name",
            name,
            "--inputs",
            inputs,
            "--output",
            output,
            *more,
        ]

    def statuses(self, name: str = "up") -> list[dict[str, Any]]:
        return [
            instance["status"]
            for instance in self.server.get(f"/admin/v3/functions/public/default/{name}/status")["instances"]
        ]

    def wait_running(self, name: str = "up") -> list[dict[str, Any]]:
        def running() -> list[dict[str, Any]]:
            statuses = self.statuses(name)
            return statuses if all(status["running"] for status in statuses) else []

        try:
            return list(until(running, 90, f"the instances of {name}"))
        except AssertionError as error:
            raise AssertionError(json.dumps(self.statuses(name))) from error


class Worker(Server):
    """One `hulse functions-worker` for the broker `server`, configured by a YAML file."""

    OUTPUT = {"stdout": subprocess.DEVNULL}

    def __init__(self, folder: pathlib.Path, server: Server, store: str, **settings: object) -> None:
        super().__init__(folder)
        self.conf = folder.with_suffix(".yml")
        keys = {
            "workerId": folder.name,
            "workerPort": self.web_port,
            "bindAddress": "127.0.0.1",
            "workerHostname": "127.0.0.1",
        }
        keys |= {
            "pulsarServiceUrl": server.url,
            "pulsarWebServiceUrl": server.web,
            "metadataStoreUrl": store,
            "downloadDirectory": folder,
        }
        self.conf.write_text("".join(f"{key}: {value}\n" for key, value in (keys | PYTHON | settings).items()))

    def command(self) -> list[str]:
        return self.command_line(["functions-worker", "--conf", str(self.conf)], {})

    def healthy(self) -> bool:
        assert self.process.poll() is None, self.log_text()
        try:
            return bool(self.get("/initialized"))
        except OSError:
            return False


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
        return " Z " not in pathlib.Path(f"/proc/{pid}/stat").read_text()
    except (ProcessLookupError, FileNotFoundError):
        return False
