"""Fetches and runs Trino."""

import contextlib
import json
import pathlib
import urllib.request
from collections.abc import Iterator
from typing import Any

import downloads
import kafka_clients

VERSION = "476"
REQUEST_SECONDS = 180


def fetch() -> tuple[pathlib.Path, pathlib.Path]:
    """Returns the directory of the server, and the jar of the command line."""
    artifacts = f"io.trino:trino-server:{VERSION}:tar.gz", f"io.trino:trino-cli:{VERSION}:jar:executable"
    out = downloads.from_maven("trino", *artifacts)
    return out / f"trino-server-{VERSION}", out / f"trino-cli-{VERSION}-executable.jar"


@contextlib.contextmanager
def running(home: pathlib.Path, port: int, plugin: str, more: dict[str, object] | None = None) -> Iterator[str]:
    """Runs a coordinator with the catalogs in `home/etc/catalog`, and yields its URL."""
    (installed, _), url = fetch(), f"http://127.0.0.1:{port}"
    # The other plug-ins would only slow the start down.
    (home / "plugin").mkdir()
    (home / "plugin" / plugin).symlink_to(installed / "plugin" / plugin)
    settings: dict[str, object] = {"node.environment": "test", "http-server.http.port": port, "discovery.uri": url}
    settings |= {"node.internal-address": "127.0.0.1", "node.bind-ip": "127.0.0.1"}
    config = kafka_clients.properties(home / "config.properties", settings | (more or {}))
    options = ["-Xmx1g", "-XX:TieredStopAtLevel=1", "-Djdk.attach.allowAttachSelf=true", f"-Dconfig={config}"]

    def has_started() -> bool:
        with urllib.request.urlopen(f"{url}/v1/info", timeout=REQUEST_SECONDS) as answer:
            if json.load(answer)["starting"]:
                return False
        # Queries fail until the coordinator has found itself as a worker.
        try:
            return bool(query(url, "SELECT node_id FROM system.runtime.nodes WHERE state = 'active'"))
        except AssertionError as error:
            if "NO_NODES_AVAILABLE" not in str(error):
                raise
            return False

    main = ["-cp", f"{installed}/lib/*", "io.trino.server.TrinoServer"]
    with kafka_clients.running(home / "trino.log", "java", *options, *main):
        kafka_clients.eventually(has_started, "Trino")
        yield url


def query(url: str, statement: str) -> list[list[Any]]:
    answer: dict[str, Any] = {"nextUri": f"{url}/v1/statement"}
    body, rows = [statement.encode()], []
    while "nextUri" in answer:
        request = urllib.request.Request(answer["nextUri"], body.pop() if body else None, {"X-Trino-User": "test"})
        with urllib.request.urlopen(request, timeout=REQUEST_SECONDS) as response:
            answer = json.load(response)
        assert "error" not in answer, f"{statement}: {answer['error']}"
        rows += answer.get("data", [])
    return rows
