"""A real Elasticsearch that asks for a password, as a target of the search sink.

Its distribution on Maven Central has no scripts, ingest processors or data streams. Those are tested with OpenSearch.
"""

import base64
import hashlib
import json
import os
import shutil
from pathlib import Path
from typing import Any

import downloads
import languages
from connector_suite import PASSWORD, Process
from connector_targets_web import BASIC, OpenSearch, fetch
from hulse import free_port

VERSION = "8.17.0"
ARTIFACT = f"org.elasticsearch.distribution.integ-test-zip:elasticsearch:{VERSION}:zip"
QUICK_JVM = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


class Elasticsearch(OpenSearch):
    def start(self) -> None:
        home = downloads.from_maven("elasticsearch", ARTIFACT) / f"elasticsearch-{VERSION}"
        config = self.folder / "config"
        if not config.exists():
            shutil.copytree(home / "config", config)
            self.configure(config)
        env = {
            "ES_PATH_CONF": str(config),
            "ES_TMPDIR": str(self.folder),
            "ES_JAVA_HOME": str(Path(languages.java_17()).resolve().parents[1]),
        }
        # Elasticsearch does not run as root. The user namespace gives it another id and the same files.
        as_user = ["unshare", "--map-user=1000", "--map-group=1000"] if os.geteuid() == 0 else []
        self.process = Process(
            [*as_user, "bash", home / "bin/elasticsearch"],
            self.folder / "elasticsearch.log",
            ready=lambda: self.call("GET", "/_cluster/health?wait_for_status=yellow&timeout=5s"),
            env=env,
        )

    def configure(self, config: Path) -> None:
        settings = {
            "discovery.type": "single-node",
            "network.host": "127.0.0.1",
            "http.port": self.port,
            "transport.port": free_port(),
            "path.data": str(self.folder / "data"),
            "path.logs": str(self.folder / "logs"),
            "cluster.routing.allocation.disk.threshold_enabled": False,
            "action.destructive_requires_name": False,
            "xpack.security.enabled": True,
        }
        (config / "elasticsearch.yml").write_text(json.dumps(settings))
        options = ["-Xms512m", "-Xmx512m", *QUICK_JVM, f"-Djava.io.tmpdir={self.folder}"]
        (config / "jvm.options").write_text("\n".join(options))
        salt = os.urandom(32)
        key = hashlib.pbkdf2_hmac("sha512", PASSWORD.encode(), salt, 10_000, 32)
        (config / "users").write_bytes(b"hulse:{PBKDF2}10000$%s$%s\n" % (base64.b64encode(salt), base64.b64encode(key)))
        (config / "users_roles").write_text("superuser:hulse\n")

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        return json.loads(fetch(method, self.url + path, data, BASIC | {"Content-Type": "application/json"}))
