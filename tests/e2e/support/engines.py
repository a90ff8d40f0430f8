"""A real Docker engine and a real Kubernetes, through their command-line clients.

| Variable | Meaning |
|---|---|
| `HULSE_TEST_IMAGE`, `HULSE_TEST_PREVIOUS_IMAGE` | Images of the `Dockerfile` to use instead of building them |
| `HULSE_TEST_LOAD_IMAGE` | The command that gives Kubernetes an image, such as `kind load docker-image` |
"""

import json
import os
import pathlib
import shlex
import subprocess
import tempfile
import time
from collections.abc import Callable
from typing import Any

import releases
from harness import ROOT
from hulse import BINARY, until

# For hangs, not for speed.
PATIENCE_SECONDS = 900


class Failed(Exception):
    """A command has failed. The message is its output."""


def output(*command: object, stdin: bytes = b"") -> str:
    done = subprocess.run([*map(str, command)], input=stdin, capture_output=True, timeout=PATIENCE_SECONDS + 60)
    if done.returncode:
        raise Failed((done.stdout + done.stderr).decode(errors="replace"))
    return done.stdout.decode(errors="replace").strip()


def refusal(action: Callable[[], object]) -> str:
    try:
        action()
    except Failed as failure:
        return str(failure)
    raise AssertionError("the command has succeeded")


def eventually(condition: Callable[[], Any], what: str, seconds: float = 300) -> Any:
    """Like `until`, for a condition that runs commands, which may fail meanwhile."""
    failures = []

    def attempt() -> Any:
        try:
            if found := condition():
                return found
        except Failed as failure:
            failures.append(failure)
        time.sleep(2)

    try:
        return until(attempt, seconds, what)
    except AssertionError as error:
        raise error from (failures[-1] if failures else None)


def image() -> str:
    return os.environ.get("HULSE_TEST_IMAGE") or build(BINARY, "hulse-check:current")


def previous_image() -> str:
    name = f"hulse-check:{releases.PREVIOUS_VERSION}"
    return os.environ.get("HULSE_TEST_PREVIOUS_IMAGE") or build(releases.program(), name)


def build(program: str, name: str) -> str:
    with tempfile.TemporaryDirectory() as folder:
        output("strip", "-o", f"{folder}/hulse", program)
        output("docker", "build", f"--build-context=binaries={folder}", f"--tag={name}", ROOT)
    return name


def image_values(name: str) -> dict[str, Any]:
    """Gives Kubernetes an image, and returns the chart's values for it."""
    if loader := os.environ.get("HULSE_TEST_LOAD_IMAGE"):
        output(*shlex.split(loader), name)
    repository, tag = name.rsplit(":", 1)
    return {"image": {"repository": repository, "tag": tag}}


class Namespace:
    """A namespace for the release `demo`."""

    def __init__(self, name: str) -> None:
        self.name = name

    def kubectl(self, *words: object, stdin: bytes = b"") -> str:
        return output("kubectl", f"--namespace={self.name}", *words, stdin=stdin)

    def helm(self, *words: object, stdin: bytes = b"") -> str:
        return output("helm", f"--namespace={self.name}", *words, stdin=stdin)

    def get(self, *words: str) -> Any:
        return json.loads(self.kubectl("get", *words, "--output=json"))

    def apply(self, kind: str, name: str, **fields: object) -> None:
        resource = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}} | fields
        self.kubectl("apply", "--server-side", "--filename=-", stdin=json.dumps(resource).encode())

    def inside(self, pod: str, *command: str) -> str:
        return self.kubectl("exec", pod, "--", *command)

    def pods(self, *components: str) -> list[str]:
        selector = f"--selector=app.kubernetes.io/component in ({','.join(components)})"
        return [pod["metadata"]["name"] for pod in self.get("pods", selector)["items"]]

    def apply_chart(self, chart: pathlib.Path, values: dict[str, Any], *options: str) -> None:
        words = ["upgrade", "--install", "demo", chart, *options, "--values=-", f"--timeout={PATIENCE_SECONDS}s"]
        self.helm(*words, stdin=json.dumps(values).encode())
        self.settle()

    def settle(self) -> None:
        """Waits until exactly the wanted pods exist, and all are up to date and available."""
        self.kubectl("rollout", "status", "statefulsets,deployments", f"--timeout={PATIENCE_SECONDS}s")

        def is_settled(workload: Any) -> bool:
            counts = {workload["status"].get(name) for name in ("replicas", "updatedReplicas", "availableReplicas")}
            return counts == {workload["spec"]["replicas"]}

        eventually(lambda: all(map(is_settled, self.get("statefulsets,deployments")["items"])), "the pods")
