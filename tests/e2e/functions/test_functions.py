"""The functions worker from outside: the life of a function, rights, package URLs, and several workers."""

import collections
import concurrent.futures
import http.server
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
import zipfile

import pulsar
import pytest
from cluster import etcd
from cluster_faults import freeze
from functions_support import PYTHON, UP, Functions, Worker, is_alive
from harness import ROOT
from hulse import BINARY, until

PATH = "/admin/v3/functions/public/default"


def subscriptions(server):
    return server.get("/admin/v2/persistent/public/default/in/subscriptions")


def test_the_life_of_a_function(configured, tmp_path):
    server = configured(**PYTHON)
    functions = Functions(server, tmp_path)
    assert functions.run("list") == "" and "doesn't exist" in functions.refused("get", "--name", "up")
    assert "also being used as an input" in functions.refused(*functions.up(output="in"))
    assert "autoAck must be" in functions.refused(
        *functions.up("--auto-ack", "false", "--processing-guarantees", "ATMOST_ONCE")
    )
    assert "Namespace does not exist" in functions.refused(*functions.up("--namespace", "none"))
    assert "public/functions" not in server.get("/admin/v2/namespaces/public")

    assert functions.run(*functions.up("--secrets", '{"password":"s3cret"}')) == "Created successfully"
    assert subscriptions(server) == ["public/default/up"]
    assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"
    assert "already exists" in functions.refused(*functions.up())
    assert "s3cret" not in functions.run("get", "--name", "up") + server.get(
        "/admin/v2/functions/public/default/up", raw=True
    )
    assert "Input Topics cannot be altered" in functions.refused("update", "--name", "up", "--inputs", "other")
    assert "Update contains no change" in functions.refused("update", "--name", "up", "--inputs", "in")
    functions.run("putstate", "--name", "up", "--state", '{"key":"a/b","numberValue":7}')
    assert json.loads(functions.run("querystate", "--name", "up", "--key", "a/b"))["numberValue"] == 7
    functions.run("download", "--name", "up", "--destination-file", tmp_path / "copy")
    assert (tmp_path / "copy").read_text() == UP
    until(lambda: server.get(PATH + "/up/stats")["receivedTotal"] == 1)
    assert "pulsar_function_received_total" in server.get("/metrics/", raw=True)

    (tmp_path / "up.py").write_text(UP.replace("upper", "lower"))
    [old] = functions.wait_running()
    functions.run("update", "--name", "up", "--py", tmp_path / "up.py")
    until(lambda: not is_alive(old["pid"]))
    assert functions.run("trigger", "--name", "up", "--trigger-value", "Hi") == "hi"

    functions.run("stop", "--name", "up")
    server.kill9()
    server.start()
    assert [status["error"] for status in functions.statuses()] == ["Function has been stopped"]
    functions.run("start", "--name", "up")
    [status] = functions.wait_running()
    functions.run("delete", "--name", "up")
    assert not is_alive(status["pid"]) and subscriptions(server) == [] and functions.run("list") == ""

    def files_left():
        # Unlike `rglob`, this does not fail if the worker removes a directory meanwhile.
        tree = os.walk(pathlib.Path(server.folder, "functions"))
        paths = [pathlib.Path(folder, name) for folder, _, names in tree for name in names]
        return [path for path in paths if path.is_file() and "launcher" not in path.parts]

    until(lambda: not files_left())
    assert "s3cret" not in server.log_text()


def test_an_update_keeps_what_it_does_not_name(configured, tmp_path):
    server = configured(**PYTHON)
    functions = Functions(server, tmp_path)
    functions.run(*functions.up("--retain-ordering", "--cleanup-subscription=false"))
    functions.run("update", "--name", "up", "--parallelism", "2")
    config = server.get(PATH + "/up")
    assert (config["retainOrdering"], config["cleanupSubscription"], config["parallelism"]) == (True, False, 2)
    old = functions.wait_running()
    functions.run("restart", "--name", "up", "--instance-id", "1")
    until(lambda: not is_alive(old[1]["pid"]))
    assert functions.wait_running()[0]["pid"] == old[0]["pid"]
    functions.run("delete", "--name", "up")
    assert subscriptions(server) == ["public/default/up"]


def test_a_trigger_that_a_rate_limit_holds_delays_no_other_tenant(configured, tmp_path):
    server = configured(**PYTHON)
    functions, rate = Functions(server, tmp_path), "/admin/v2/namespaces/held/ns/publishRate"
    tenant = {"allowedClusters": server.get("/admin/v2/clusters")}
    assert server.call("PUT", "/admin/v2/tenants/held", tenant)[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/held/ns")[0] == 204
    assert server.call("POST", rate, {"publishThrottlingRateInMsg": -1, "publishThrottlingRateInByte": 1000})[0] == 204
    held = ["--tenant", "held", "--namespace", "ns"]
    functions.run(*functions.up())
    functions.run(*functions.up(*held, inputs="persistent://held/ns/in", output="persistent://held/ns/out"))
    functions.wait_running()
    (tmp_path / "large").write_text("x" * 300_000)
    large = ["trigger", "--name", "up", *held, "--trigger-file", tmp_path / "large"]
    # This message uses up the rate of five minutes.
    functions.run(*large)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(functions.run, *large)
        until(lambda: server.get("/admin/v2/persistent/held/ns/in/stats")["publishers"])
        assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"
        assert not waiting.done()
        assert server.call("DELETE", rate)[0] == 204
        assert waiting.result() == "X" * 300_000


def test_packages_that_do_not_arrive_delay_no_other_tenant(configured, tmp_path):
    asked, released = [], threading.Event()

    class Silent(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            released.wait()
            self.send_error(404)

    files = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Silent)
    threading.Thread(target=files.serve_forever, daemon=True).start()
    base = f"http://127.0.0.1:{files.server_port}"
    server = configured(**PYTHON, additionalEnabledFunctionsUrlPatterns=base + "/.*")
    functions = Functions(server, tmp_path)
    tenant = {"allowedClusters": server.get("/admin/v2/clusters")}
    assert server.call("PUT", "/admin/v2/tenants/held", tenant)[0] == 204
    assert server.call("PUT", "/admin/v2/namespaces/held/ns")[0] == 204
    held = [functions.up("--tenant", "held", "--namespace", "ns", py=f"{base}/up.py", name=f"f{n}") for n in range(5)]
    with concurrent.futures.ThreadPoolExecutor(len(held)) as pool:
        waiting = [pool.submit(functions.refused, *arguments) for arguments in held]
        try:
            until(lambda: len(asked) == 4)
            functions.run(*functions.up())
            assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"
            assert len(asked) == 4 and not any(one.done() for one in waiting)
        finally:
            released.set()
        assert all("HTTP 404" in one.result() for one in waiting)
    files.shutdown()


def test_a_worker_inside_a_broker(start_cluster, tmp_path):
    cluster = start_cluster()
    broker = cluster.broker(functionsWorkerEnabled="true", downloadDirectory=tmp_path / "download", **PYTHON)
    for path, body in (("tenants/public", {"allowedClusters": ["test"]}), ("namespaces/public/default", None)):
        assert broker.call("PUT", "/admin/v2/" + path, body)[0] in (204, 409)
    functions = Functions(broker, tmp_path)
    functions.run(*functions.up())
    assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"


def test_effectively_once_switches_deduplication_on(configured, tmp_path):
    server = configured(**PYTHON)
    functions = Functions(server, tmp_path)
    # It is larger than any other request may be.
    (tmp_path / "up.py").write_text(UP + "# padding\n" * 200_000)
    config = f"className: up.Up\nname: up\npy: {tmp_path}/up.py\ninputs:\n  - in\noutput: out\n"
    config += "processingGuarantees: EFFECTIVELY_ONCE\n"
    (tmp_path / "up.yaml").write_text(config)
    functions.run("create", "--function-config-file", tmp_path / "up.yaml")
    assert server.get("/admin/v2/persistent/public/default/out/deduplicationEnabled") is True
    assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"


def test_code_comes_only_from_allowed_places(configured, tmp_path):
    asked = []

    class Files(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(UP.encode())

    files, allowed = http.server.HTTPServer(("127.0.0.1", 0), Files), tmp_path / "functions"
    threading.Thread(target=files.serve_forever, daemon=True).start()
    base = f"http://127.0.0.1:{files.server_port}"
    allowed.mkdir()
    (allowed / "up.py").write_text(UP)
    (allowed / "link.py").symlink_to(tmp_path / "up.py")
    server = configured(
        **PYTHON,
        functionsDirectory=allowed,
        additionalEnabledFunctionsUrlPatterns=base + "/ok/.*",
        enablePackagesManagement="true",
    )
    functions = Functions(server, tmp_path)
    outside = [
        f"file://{tmp_path}/up.py",
        f"file://{allowed}/../up.py",
        f"file://{allowed}/link.py",
        f"{base}/up.py",
        f"{base}/ok/%2e%2e/up.py",
    ]
    for url in [*outside, "function://public/default/f@..%2F..%2Fx"]:
        assert re.search("url is not valid|Invalid package", functions.refused(*functions.up(py=url))), url
    assert asked == []
    with zipfile.ZipFile(tmp_path / "up.zip", "w") as archive:
        archive.writestr("../escaped", "")
    assert "../escaped" in functions.refused(*functions.up(py=tmp_path / "up.zip"))
    assert list(tmp_path.rglob("escaped")) == []

    upload = ["upload", "function://public/default/f@v1", "--path", tmp_path / "up.py", "--description", "d"]
    functions.run(*upload, group="packages")
    assert functions.attempt(*upload, group="packages").returncode == 1
    for number, url in enumerate(["function://public/default/f@v1", f"file://{allowed}/up.py", f"{base}/ok/up.py"]):
        functions.run(*functions.up(py=url, name=f"f{number}", inputs=f"in{number}"))
        assert functions.run("trigger", "--name", f"f{number}", "--trigger-value", "hi") == "HI"
    files.shutdown()


def test_rights_of_callers_and_of_functions(configured, tmp_path):
    def hulse(*arguments):
        return subprocess.run([BINARY, "tokens", *arguments], check=True, capture_output=True, text=True).stdout.strip()

    key = tmp_path / "secret.key"
    hulse("create-secret-key", "--output", key)
    tokens = {
        role: hulse("create", "--secret-key", f"file://{key}", "--subject", role)
        for role in ("root", "dev", "hulse-internal:functions-worker")
    }
    provider = "org.apache.pulsar.broker.authentication.AuthenticationProviderToken"
    secured = {
        "authenticationEnabled": "true",
        "authorizationEnabled": "true",
        "authenticationProviders": provider,
        "superUserRoles": "root",
    }
    server = configured(
        headers={"Authorization": f"Bearer {tokens['root']}"}, tokenSecretKey=f"file://{key}", **secured, **PYTHON
    )
    root, dev, reserved = (Functions(server, tmp_path, token) for token in tokens.values())

    def grant(path, *actions):
        assert server.call("POST", f"/admin/v2/{path}/permissions/dev", actions)[0] == 204

    # It reports whether it could publish to a topic that is not its own.
    code = UP.replace(
        "return str(input).upper()",
        """try:
            context.publish("persistent://public/default/other", "x")
        except Exception:
            return "refused"
        return "published\"""",
    )
    (tmp_path / "own").mkdir()
    (tmp_path / "own/up.py").write_text(code)
    root.run(*root.up(py=tmp_path / "own/up.py"))
    assert root.run("trigger", "--name", "up", "--trigger-value", "hi") == "refused"

    trigger = ["trigger", "--name", "up", "--trigger-value", "hi"]
    for verb in (dev.up(name="mine"), ["get", "--name", "up"], ["list"], trigger):
        assert "not authorized" in dev.refused(*verb)
    assert "401" in reserved.refused("list")
    grant("namespaces/public/default", "functions")
    assert dev.run("list") == "up"
    assert "PRODUCE" in dev.refused(*trigger)
    assert "CONSUME" in dev.refused(*dev.up(name="mine"))
    assert "PACKAGES" in dev.refused(*dev.up(name="mine", py="function://public/default/f@v1"))
    grant("persistent/public/default/in", "consume")
    assert "PRODUCE" in dev.refused(*dev.up(name="mine"))
    grant("persistent/public/default/out", "produce")
    dev.run(*dev.up(name="mine"))
    dev.wait_running("mine")

    # The right to produce is enough to keep the dead letters in a new topic, but not to hold back an existing one.
    topics = "/admin/v2/persistent/public/default"
    grant("namespaces/public/default", "functions", "produce")
    for topic in ("foreign", "readable"):
        assert server.call("PUT", f"{topics}/{topic}")[0] == 204
    grant("persistent/public/default/readable", "consume")
    server.announce("cannot create the subscription that keeps dead letters")
    for topic, expected in [("new", ["dead-letters"]), ("readable", ["dead-letters"]), ("foreign", [])]:
        dev.run(*dev.up("--max-message-retries", 0, "--dead-letter-topic", topic, name=topic))
        dev.wait_running(topic)
        assert server.get(f"{topics}/{topic}/subscriptions") == expected
    server.headers["Authorization"] = f"Bearer {tokens['dev']}"
    assert [
        server.call("GET", path)[0] for path in ("/admin/v3/functions/connectors", "/admin/v2/worker/connectors")
    ] == [401, 401]


def test_the_worker_is_off_or_refuses_browsers_where_it_has_no_authentication(configured):
    assert configured("-nfw").call("GET", PATH)[0] == 409
    assert configured(bindAddress="0.0.0.0", authenticationEnabled="false").call("GET", PATH)[0] == 409
    server = configured()
    assert server.call("GET", PATH) == (200, "[]")
    for headers in ({"Origin": "http://example.com"}, {"Host": "example.com"}):
        for path in (PATH, "/admin/v2/namespaces/public/functions"):
            with pytest.raises(urllib.error.HTTPError, match="403"):
                urllib.request.urlopen(urllib.request.Request(server.web + path, headers=headers))


def test_localrun(configured, tmp_path):
    server = configured("-nfw")
    arguments = [*Functions(server, tmp_path).up("--subs-position", "Earliest", "--broker-service-url", server.url)[1:]]
    arguments += ["--max-message-retries", "0", "--dead-letter-topic", "dead"]
    environment = os.environ | {"PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
    client = pulsar.Client(server.url)
    results, letters = client.subscribe("out", "s"), "/admin/v2/persistent/public/default/dead/stats"
    assert server.call("POST", "/admin/v2/persistent/public/default/out/maxMessageSize", 5000)[0] in (200, 204)
    command = [BINARY, "admin", "--admin-url", server.web, "functions", "localrun", *arguments]
    with subprocess.Popen(command, env=environment) as running:
        try:
            until(
                lambda: (
                    server.call("GET", "/admin/v2/persistent/public/default/in/subscriptions")[1]
                    == '["public/default/up"]'
                ),
                60,
            )
            client.create_producer("in").send(b"hi")
            assert results.receive(60_000).data() == b"HI"
            assert server.get("/admin/v2/persistent/public/default/dead/subscriptions") == ["dead-letters"]
            client.create_producer("in").send(b"z" + os.urandom(50_000).hex().encode())
            until(lambda: server.get(letters)["msgInCounter"] == 1, 120)
        finally:
            running.terminate()
            client.close()
    assert running.returncode == 0


def test_the_example_of_the_readme(configured, tmp_path):
    readme = (ROOT / "README.md").read_text()
    commands = re.search(r"## Run a function.*?```sh\n(.*?)```", readme, re.DOTALL)[1]
    server, began = configured(**PYTHON), time.monotonic()
    script = commands.replace("hulse admin", f"{os.path.abspath(BINARY)} admin --admin-url {server.web}")
    output = subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True, capture_output=True, text=True).stdout
    print(f"first result after {time.monotonic() - began:.2f} s")
    assert output == "Created successfully\nHELLO\n"


def test_instances_follow_the_workers_and_never_run_twice(configured, tmp_path):
    server, store = configured("-nfw", enablePackagesManagement="true"), etcd(tmp_path / "etcd")
    workers = [Worker(tmp_path / name, server, store.store) for name in "ab"]
    try:
        first, second = (worker.start() for worker in workers)
        # The first leads, so this request is forwarded.
        functions = Functions(second, tmp_path)
        functions.run(*functions.up("--parallelism", "4"))

        def wait_for(**expected):
            def is_spread():
                consumers = server.get("/admin/v2/persistent/public/default/in/stats")["subscriptions"][
                    "public/default/up"
                ]["consumers"]
                ids = [consumer["metadata"]["instance_id"] for consumer in consumers]
                assert len(ids) == len(set(ids)), ids
                time.sleep(0.1)
                return (
                    collections.Counter(status["workerId"] for status in functions.statuses() if status["running"])
                    == expected
                )

            until(is_spread, 90, str(expected))

        wait_for(a=2, b=2)
        logs = [second.get(f"/admin/v3/functions/public/default/up/{instance}/log") for instance in range(4)]
        assert [log["workerId"] for log in logs] == [status["workerId"] for status in functions.statuses()]
        first.kill9()
        wait_for(b=4)
        assert second.get("/admin/v2/worker/cluster/leader")["workerId"] == "b"
        first.start()
        wait_for(a=2, b=2)
        assert second.call("PUT", "/admin/v2/worker/leader/drain?workerId=a")[0] == 204
        wait_for(b=4)
        until(lambda: first.get("/admin/v2/worker/drain")["status"] == "SUCCESS")
        assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"
    finally:
        for worker in workers:
            if worker.process:
                worker.stop()
        store.stop()
    assert [line for worker in workers for line in worker.unannounced()] == []


def test_the_instances_of_a_frozen_worker_end_with_its_lease(configured, tmp_path):
    server, store = configured("-nfw", enablePackagesManagement="true"), etcd(tmp_path / "etcd")
    worker = Worker(tmp_path / "a", server, store.store, functionLeaseMs=3000)
    try:
        functions = Functions(worker.start(), tmp_path)
        functions.run(*functions.up())
        [status] = functions.wait_running()
        freeze(worker.process)
        until(lambda: not is_alive(status["pid"]), what="the end of the instance")
        worker.process.send_signal(signal.SIGCONT)
        until(lambda: [now for now in functions.statuses() if now["running"] and now["pid"] != status["pid"]], 90)
        assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"
    finally:
        if worker.process:
            worker.process.send_signal(signal.SIGCONT)
            worker.stop()
        store.stop()


def test_a_change_waits_for_a_new_leader(configured, tmp_path):
    server, store = configured("-nfw", enablePackagesManagement="true"), etcd(tmp_path / "etcd")
    workers = {name: Worker(tmp_path / name, server, store.store) for name in "ab"}

    def leader():
        known = {worker.call("GET", "/admin/v2/worker/cluster/leader") for worker in workers.values()}
        return [json.loads(text)["workerId"] for code, text in known if code == 200 and len(known) == 1]

    try:
        for worker in workers.values():
            worker.start()
        workers.pop(*until(leader)).kill9()
        functions = Functions(*workers.values(), tmp_path)
        functions.run(*functions.up())
        assert functions.run("list") == "up"
    finally:
        for worker in workers.values():
            if worker.process:
                worker.stop()
        store.stop()


def test_a_pattern_has_its_subscriptions_when_create_returns(configured, tmp_path):
    server, topics = configured(**PYTHON), "/admin/v2/persistent/public/default"
    assert server.call("PUT", topics + "/in-1")[0] == server.call("PUT", topics + "/other")[0] == 204
    assert server.call("PUT", topics + "/in-2/partitions", 2)[0] == 204
    functions = Functions(server, tmp_path)
    # No instance gets as far as subscribing.
    (tmp_path / "up.py").write_text("import missing_module\n")
    inputs = ["--topics-pattern", "persistent://public/default/in-.*"]
    functions.run("create", "--py", tmp_path / "up.py", "--classname", "up.Up", "--name", "up", *inputs)

    def counts():
        return [len(server.get(f"{topics}/{topic}/subscriptions")) for topic in ("in-1", "in-2-partition-1", "other")]

    assert counts() == [1, 1, 0]
    (tmp_path / "up.py").write_text(UP)
    functions.run("update", "--name", "up", "--py", tmp_path / "up.py", "--output", "out")
    functions.wait_running()
    assert functions.run("trigger", "--name", "up", "--topic", "in-2", "--trigger-value", "hi") == "HI"
    functions.run("delete", "--name", "up")
    assert counts() == [0, 0, 0]


def test_a_topic_that_appears_while_a_function_is_stopped_is_read_from_its_first_message(configured, tmp_path):
    server, topics = configured(**PYTHON), "/admin/v2/persistent/public/default"
    functions, client = Functions(server, tmp_path), pulsar.Client(server.url)
    results = client.subscribe("out", "s")

    def send(topic, text):
        producer = client.create_producer(topic)
        producer.send(text.encode())
        producer.close()

    send("in-old", "before the function")
    (tmp_path / "up.py").write_text(UP)
    inputs = ["--topics-pattern", "persistent://public/default/in-.*", "--output", "out"]
    functions.run("create", "--py", tmp_path / "up.py", "--classname", "up.Up", "--name", "up", *inputs)
    functions.run("stop", "--name", "up")
    until(lambda: not server.get(f"{topics}/in-old/stats")["subscriptions"]["public/default/up"]["consumers"])
    send("in-kept", "kept")
    until(lambda: server.get(f"{topics}/in-kept/subscriptions"), what="the leader's subscription")
    # Without a subscription, this would delete the message.
    assert server.call("PUT", f"{topics}/in-kept/unload")[0] == 204
    assert server.call("POST", f"{topics}/in-kept/trim")[0] == 200
    send("in-new", "new")
    send("in-old", "after")
    functions.run("start", "--name", "up")
    assert sorted(results.receive(90_000).data() for _ in range(3)) == [b"AFTER", b"KEPT", b"NEW"]
    client.close()
