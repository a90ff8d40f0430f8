"""A real Prometheus with the scrape configuration of the manual and the shipped alert rules."""

import contextlib
import json
import pathlib
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from typing import Any

from harness import ROOT
from hulse import free_port, until
from reference import Reference


class Prometheus:
    def __init__(self) -> None:
        self.address = f"127.0.0.1:{free_port()}"

    def get(self, path: str) -> Any:
        with urllib.request.urlopen(f"http://{self.address}/api/v1/{path}", timeout=120) as answer:
            return json.load(answer)["data"]

    def alerts(self) -> list[dict[str, Any]]:
        """The pending and firing alerts, each with the `duration` of its rule. Fails if a rule cannot be evaluated."""
        rules = [rule for group in self.get("rules")["groups"] for rule in group["rules"]]
        assert not (broken := [rule for rule in rules if rule["health"] == "err"]), broken
        alerting = [rule for rule in rules if rule["type"] == "alerting"]
        return [alert | {"duration": rule["duration"]} for rule in alerting for alert in rule["alerts"]]

    def series(self, name: str) -> list[dict[str, Any]]:
        time.sleep(1)
        return self.get(f"query?query={name}")["result"]

    def scrapes_all(self) -> bool:
        time.sleep(1)
        with contextlib.suppress(OSError):
            return {target["health"] for target in self.get("targets")["activeTargets"]} == {"up"}
        return False


@contextlib.contextmanager
def watching(folder: pathlib.Path, reference: Reference) -> Iterator[Prometheus]:
    """Only the addresses of the servers are changed in the manual's configuration."""
    manual = (ROOT / "docs/operating/operations.md").read_text()
    (config,) = (block for block in re.findall(r"```yaml\n(.*?)```", manual, re.S) if "scrape_configs" in block)
    targets = json.dumps([server.web.removeprefix("https://") for server in reference.all])
    config = config.replace('["node1:8443", "node2:8443", "node3:8443"]', targets)
    assert ":8443" not in config, config
    folder.mkdir()
    shutil.copy(reference.keys.trusted, folder / "ca.pem")
    (folder / "prometheus.token").write_text(reference.all[0].headers["Authorization"].split()[1])
    with running(folder, config) as prometheus:
        yield prometheus


@contextlib.contextmanager
def running(folder: pathlib.Path, config: str) -> Iterator[Prometheus]:
    """The configuration finds the shipped rules in `alerts.yaml`."""
    (folder / "prometheus.yml").write_text(config)
    shutil.copy(ROOT / "packaging/helm/monitoring/alerts.yaml", folder)
    prometheus = Prometheus()
    command = ["prometheus", f"--web.listen-address={prometheus.address}", "--log.level=error"]
    # Debian's build has other defaults.
    command += ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    with subprocess.Popen(command, cwd=folder) as process:
        try:
            until(prometheus.scrapes_all, 120, "the first scrapes")
            yield prometheus
        finally:
            process.kill()
