"""Sources and sinks through the worker: their life, keys, secrets, rights and files, and Java archives."""

import http.server
import json
import pathlib
import signal
import subprocess
import tarfile
import threading
import zipfile
from base64 import b64encode

import pulsar
import pytest
import runtimes_support
from functions_support import PYTHON, Functions, is_alive
from harness import E2E
from hulse import HERE, until
from pulsar_support import quiet_client
from runtimes_support import send
from test_function_security import Security, bearer
from wasm_support import PASS_THROUGH, path_with_hulse_io

SECRET = "s3cret-of-the-test"
TOPICS = "/admin/v2/persistent/public/default"


class Connectors(Functions):
    """The sinks or the sources of `public/default`."""

    def __init__(self, group, server, folder, token=None):
        super().__init__(server, folder, token)
        self.group = group

    def attempt(self, *arguments, group=None):
        return super().attempt(*arguments, group=self.group)

    def status_when(self, name, condition):
        def status():
            return self.server.get(f"/admin/v3/{self.group}/public/default/{name}/status")["instances"][0]["status"]

        try:
            return until(lambda: condition(now := status()) and now, seconds=120)
        except AssertionError:
            raise AssertionError(status()) from None

    def log(self, name):
        return "".join(path.read_text() for path in pathlib.Path(self.server.folder).rglob(f"{name}-0.log"))


@pytest.fixture(autouse=True)
def with_hulse_io(monkeypatch):
    monkeypatch.setenv("PATH", path_with_hulse_io())


@pytest.fixture
def target():
    """An HTTP server that keeps the `Authorization` header and body of each request, and refuses the value `bad`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if b64encode(b"bad") not in body:
                self.server.received.append((self.headers["Authorization"], body))
            self.send_response(400 if b64encode(b"bad") in body else 200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer((HERE.address, 0), Handler)
    server.received, server.url = [], f"http://{HERE.address}:{server.server_port}/"
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def read(client, topic, count):
    reader = client.create_reader(topic, pulsar.MessageId.earliest)
    return [reader.read_next(120_000).data().decode() for _ in range(count)]


def test_the_life_of_a_native_sink(configured, target, tmp_path):
    (tmp_path / "copy.wasm").write_bytes(PASS_THROUGH)
    server = configured(functionsDirectory=tmp_path)
    sinks = Connectors("sinks", server, tmp_path)
    assert "\nhttp\n" in "\n" + sinks.run("available-sinks")
    fields = server.get("/admin/v3/sinks/builtinsinks/http/configdefinition")
    assert "url" in [field["fieldName"] for field in fields]
    assert server.call("GET", "/admin/v3/sources/builtinsources/http/configdefinition")[0] == 404

    create = ["create", "--name", "s", "--inputs", "in", "--sink-type"]
    assert "`http`" in sinks.refused(*create, "htp")
    assert "`url`" in sinks.refused(*create, "http", "--sink-config", json.dumps({"uri": target.url}))
    config = {"url": target.url, "headers": {"Authorization": SECRET}}
    (file := tmp_path / "sink.yaml").write_text(f"sinkType: http\nconfig: {json.dumps(config)}\n")
    assert "did you mean `configs`" in sinks.refused("create", "--sink-config-file", file)
    file.write_text(f"name: s\nsinkType: http\ninputs: [in]\nconfigs: {json.dumps(config)}\n")
    create = ["create", "--sink-config-file", file]
    assert "matches the pattern" in sinks.refused(*create, "--topics-pattern", "public/default/.*")
    assert "must be a WebAssembly module" in sinks.refused(*create, "--transform-function", file.as_uri())
    assert sinks.run(*create, "--transform-function", (tmp_path / "copy.wasm").as_uri()) == "Created successfully"
    assert "Sink s already exists" in sinks.refused(*create)
    assert [server.get(f"/admin/v3/{kind}/public/default") for kind in ("sink", "sources", "functions")] == [
        ["s"],
        [],
        [],
    ]
    assert server.call("DELETE", "/admin/v3/functions/public/default/s")[0] == 404

    client = quiet_client(server)
    send(client, "in", ["bad", "one"])
    first = sinks.status_when("s", lambda status: status["numWrittenToSink"] >= 1 and status["numSinkExceptions"])
    assert read(client, "s-DLQ", 1) == ["bad"]
    # Another worker asks in this way.
    assert server.get("/admin/v3/sinks/public/default/s/0/status?forwarded=true")["numReceived"] == 2
    assert "pulsar_sink_written_total{" in server.get("/metrics/", raw=True)

    shown = sinks.run("get", "--name", "s")
    file.write_text(shown)
    assert "Update contains no change" in sinks.refused("update", "--sink-config-file", file)
    sinks.run("update", "--sink-config-file", file, "--max-redeliver-count", 1)
    until(lambda: not is_alive(first["pid"]))
    send(client, "in", ["two"])
    until(lambda: b64encode(b"two") in target.received[-1][1])
    assert {authorization for authorization, _ in target.received} == {SECRET}
    assert SECRET not in shown + sinks.run("status", "--name", "s") + sinks.log("s") + server.log_text()

    sinks.run("stop", "--name", "s")
    client.close()
    server.kill9()
    server.start()
    sinks.status_when("s", lambda status: status["error"] == "Sink has been stopped")
    sinks.run("start", "--name", "s")
    last = sinks.status_when("s", lambda status: status["running"])
    sinks.run("delete", "--name", "s")
    assert not is_alive(last["pid"]) and server.get(f"{TOPICS}/in/subscriptions") == []


def test_connectors_have_the_rights_of_their_creator_on_their_own_topics(configured, target, tmp_path):
    security, folder = Security(tmp_path), tmp_path / "files"
    folder.mkdir()
    server = configured(headers=bearer(security.root), **security.settings, **PYTHON, connectorFileDirectories=folder)
    sinks, sources = (Connectors(group, server, tmp_path, security.token("dev")) for group in ("sinks", "sources"))

    def grant(*actions):
        assert server.call("POST", "/admin/v2/namespaces/public/default/permissions/dev", actions)[0] == 204

    def source(directory):
        config = json.dumps({"inputDirectory": str(directory), "pollingInterval": 100})
        return ["create", "--name", "files", "-t", "file", "-o", "lines", "--source-config", config]

    sink = ["create", "--name", "s", "-t", "http", "-i", "lines", "--sink-config", json.dumps({"url": target.url})]
    grant("functions", "sources", "produce", "consume")
    assert "SINKS" in sinks.refused(*sink) and "SINKS" in sinks.refused("list")
    assert "connectorFileDirectories" in sources.refused(*source(tmp_path))
    assert "GRANT_PERMISSION" in sources.refused(*source(folder), "--custom-runtime-options", '{"stateTopics":["x"]}')
    grant("sinks", "consume")
    assert "PRODUCE" in sinks.refused(*sink) and "SOURCES" in sources.refused(*source(folder))
    grant("functions", "sinks", "sources", "produce", "consume")
    sinks.run(*sink)
    sources.run(*source(folder))
    (tmp_path / "new").write_text("bad\none\n")
    (tmp_path / "new").rename(folder / "a.txt")
    until(lambda: target.received and not (folder / "a.txt").exists())
    until(lambda: server.call("GET", f"{TOPICS}/s-DLQ/subscriptions") == (200, '["dead-letters"]'))
    assert server.get(f"{TOPICS}/files-source-offsets/compactionThreshold") == 1 << 20

    functions = Functions(server, tmp_path, security.token("dev"))
    functions.run(*functions.up())
    pids = [functions.wait_running()[0]["pid"], sinks.status_when("s", lambda status: status["running"])["pid"]]
    grant("functions", "sinks", "sources")
    sinks.status_when("s", lambda status: "The role dev that last changed the sink has lost a right" in status["error"])
    until(lambda: not any(map(is_alive, pids)))
    Connectors("sinks", server, tmp_path, security.root).run("update", "--name", "s", "--update-auth-data")
    sinks.status_when("s", lambda status: status["running"])


def test_a_stored_sink_and_its_creator_in_their_first_format_are_read(configured, tmp_path):
    """The archive is never written anew. The role `dev` created its sink, and then lost its rights."""
    with tarfile.open(E2E / "golden/connector-creator-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    security = Security(tmp_path)
    server = configured(headers=bearer(security.root), **security.settings)
    sinks = Connectors("sinks", server, tmp_path, security.root)
    shown = json.loads(sinks.run("get", "--name", "s"))
    assert (shown["archive"], shown["configs"]) == ("builtin://http", {"url": "http://127.0.0.1:1/"})
    sinks.status_when("s", lambda status: "The role dev that last changed the sink" in status["error"])


def test_localrun(configured, tmp_path):
    server = configured("-nfw")
    (tmp_path / "files").mkdir()
    (tmp_path / "files/a.txt").write_text("one\ntwo\n")
    config = json.dumps({"inputDirectory": str(tmp_path / "files")})
    arguments = ["localrun", "--name", "f", "-t", "file", "-o", "out", "--source-config", config]
    command = [*Functions(server, tmp_path).command, "sources", *arguments, "--broker-service-url", server.url]
    client = quiet_client(server)
    consumer = client.subscribe("out", "test")
    with subprocess.Popen(command) as running:
        try:
            assert [consumer.receive(120_000).data() for _ in range(2)] == [b"one", b"two"]
        finally:
            running.send_signal(signal.SIGINT)
            client.close()
    assert running.returncode == 0


def test_java_connectors(configured, tmp_path):
    """One test, because each server compiles the launcher once. The archive hides the native sink of its name."""
    (jar := tmp_path / "plain.jar").write_bytes(runtimes_support.java_jar())
    (tmp_path / "connectors").mkdir()
    with zipfile.ZipFile(tmp_path / "connectors/test.nar", "w") as nar:
        classes = "sourceClass: Connectors$Words\nsinkClass: Connectors$Print\nsinkConfigClass: Connectors$Config\n"
        nar.writestr("META-INF/services/pulsar-io.yaml", f"name: http\ndescription: In Java\n{classes}")
        nar.writestr("META-INF/bundled-dependencies/", "")
        nar.write(jar, "META-INF/bundled-dependencies/classes.jar")
    directories = {"connectorsDirectory": tmp_path / "connectors", "functionsDirectory": tmp_path}
    server = configured(
        functionJavaRuntimeDirectory=runtimes_support.JARS, enablePackagesManagement="true", **directories
    )
    sinks, sources = (Connectors(group, server, tmp_path) for group in ("sinks", "sources"))
    assert sinks.run("available-sinks").count("http\n") == 1 and "http\nIn Java\n" in sources.run("available-sources")
    [field] = server.get("/admin/v3/sinks/builtinsinks/http/configdefinition")
    assert (field["fieldName"], field["attributes"]["sensitive"]) == ("password", "true")

    quick = ["--runtime-flags", "-XX:TieredStopAtLevel=1"]
    assert "names no sinkClass" in sinks.refused("create", "--name", "s", "-i", "words", "--archive", jar)
    assert "connectorsDirectory" in sinks.refused("create", "--name", "s", "-i", "words", "--archive", jar.as_uri())
    secrets = ["--sink-config", '{"password":"${p}"}', "--secrets", json.dumps({"p": SECRET})]
    transform = ["--transform-function", jar.as_uri(), "--transform-function-classname", "Connectors$Suffix"]
    transform += ["--transform-function-config", '{"suffix":"!"}']
    sinks.run("create", "--name", "s", "-t", "http", "-i", "words", *secrets, *transform, *quick)
    sources.run("create", "--name", "w", "-t", "http", "-o", "words", "--source-config", '{"words":"a,b"}', *quick)
    sources.status_when("w", lambda status: status["numWritten"] == 2)
    sources.run("delete", "--name", "w")
    batch = [
        "--classname",
        "Connectors$Batch",
        "--batch-source-config",
        '{"discoveryTriggererClassName":"Connectors$Once"}',
    ]
    sources.run("create", "--name", "b", "--archive", jar, "-o", "words", *batch, *quick)
    sinks.status_when("s", lambda status: status["numWrittenToSink"] == 3)
    until(lambda: "wrote a!\nwrote b!\nwrote task!\n" in sinks.log("s"))
    sources.run("delete", "--name", "b")
    assert server.get("/admin/v3/packages/source/public/default/b") == []

    client = quiet_client(server)
    client.create_producer("words", schema=pulsar.schema.StringSchema()).send("fail")
    client.close()
    sinks.status_when("s", lambda status: "cannot write with ********" in status["error"])
    assert f"opened with ******** of {len(SECRET)}" in sinks.log("s")
    assert SECRET not in sinks.log("s") + sinks.run("status", "--name", "s") + sinks.run("get", "--name", "s")
