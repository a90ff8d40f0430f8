"""Creates functions over REST, feeds them, and builds the packages of the languages other than Python."""

import contextlib
import json
import os
import pathlib
import signal
import sys
import urllib.error
import urllib.request
import uuid

import languages
import pulsar
from harness import E2E
from hulse import ANSWER_SECONDS, BINARY, until
from pulsar_support import send_all

# The interpreter of the tests has pulsar-client.
SETTINGS = {"functionPython": sys.executable}
TOPICS = "/admin/v2/persistent/public/default"
JARS = languages.BUILD / "java-runtime"


class Refused(Exception):
    """The worker answered 400."""


class Function:
    """The function `name`, which reads `name-in` from its start and writes `name-out`."""

    def __init__(self, server, client, name, file_name, code, partitions=0, worker=None, **config):
        self.server, self.worker, self.client, self.name = server, worker or server, client, name
        self.input, self.output = (f"persistent://public/default/{name}-{end}" for end in ("in", "out"))
        self.path = f"/admin/v3/functions/public/default/{name}"
        self.partitions = partitions
        for end in ("in", "out") if partitions else ():
            assert server.call("PUT", f"{TOPICS}/{name}-{end}/partitions", partitions)[0] == 204
        self.results = self.subscribe(self.output)
        kind = {".py": "py", ".zip": "py", ".whl": "py", ".jar": "jar"}.get(pathlib.Path(file_name).suffix, "go")
        defaults = {"tenant": "public", "namespace": "default", "name": name, kind: file_name}
        defaults |= {"inputs": [self.input], "output": self.output, "subscriptionPosition": "Earliest"}
        self.create(file_name, code.encode() if isinstance(code, str) else code, defaults | config)

    def create(self, file_name, code, config):
        boundary = uuid.uuid4().hex
        head = f"--{boundary}\r\nContent-Disposition: form-data; name="
        body = f'{head}"functionConfig"\r\nContent-Type: application/json\r\n\r\n{json.dumps(config)}\r\n'
        body = f'{body}{head}"data"; filename="{file_name}"\r\n\r\n'.encode() + code
        body += f"\r\n--{boundary}--\r\n".encode()
        headers = {"Content-Type": f"multipart/form-data; boundary={boundary}"}
        request = urllib.request.Request(self.worker.web + self.path, body, headers | self.worker.headers)
        try:
            urllib.request.urlopen(request, timeout=ANSWER_SECONDS).close()
        except urllib.error.HTTPError as error:
            text = error.read().decode()
            assert error.code == 400, (error.code, text)
            raise Refused(json.loads(text)["reason"]) from None

    def status(self):
        """The status of instance 0, or nothing while the worker starts."""
        code, text = self.worker.call("GET", self.path + "/status")
        instances = json.loads(text)["instances"] if code == 200 else []
        return instances[0]["status"] if instances else {}

    def state(self, key):
        code, text = self.worker.call("GET", f"{self.path}/state/{key}")
        assert code in (200, 404), text
        return json.loads(text) if code == 200 else None

    def metrics(self):
        return self.worker.get("/metrics/", raw=True)

    def delete(self):
        assert self.worker.call("DELETE", self.path)[0] in (200, 204)

    def kill_worker(self):
        self.worker.kill9()

    def status_when(self, condition, what):
        try:
            return until(lambda: (now := self.status()) and condition(now) and now, seconds=120, what=what)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.status()}") from None

    def running(self):
        return self.status_when(lambda status: status["running"], "the instance to run")

    def error(self):
        return self.status_when(lambda status: status.get("error"), "an error")["error"]

    def kill(self):
        """Sends SIGKILL to the running instance, and waits until the worker has noticed."""
        pid = self.running()["pid"]
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        self.status_when(lambda status: status.get("pid") != pid, "the end of the instance")

    def subscribe(self, topic):
        return self.client.subscribe(topic, "test", initial_position=pulsar.InitialPosition.Earliest)

    def send(self, values, topic=None, **options):
        send(self.client, topic or self.input, values, **options)

    def receive(self, count, consumer=None):
        try:
            return [(consumer or self.results).receive(120_000).data().decode() for _ in range(count)]
        except pulsar.Timeout:
            raise AssertionError(f"no result: {self.status()}") from None

    def ask(self, value):
        self.send([value])
        return self.receive(1)[0]

    def backlog(self):
        stats = self.server.get(f"{TOPICS}/{self.name}-in/{'partitioned-stats' if self.partitions else 'stats'}")
        return stats["subscriptions"][f"public/default/{self.name}"]["msgBacklog"]

    def drain(self):
        """Waits until the input is acknowledged, and returns all results that were not received yet."""
        until(lambda: self.backlog() == 0, seconds=120, what="an empty backlog", progress=self.backlog)
        results = []
        outputs = self.client.get_topic_partitions(self.output)
        for output in outputs:
            self.send(["end"], output)
        for _ in outputs:
            results += iter(lambda: self.receive(1)[0], "end")
        return results


def send(client, topic, values, batch=100, **options):
    producer = client.create_producer(
        topic, batching_enabled=batch > 1, batching_max_messages=max(2, batch), block_if_queue_full=True
    )
    send_all(producer, [one if isinstance(one, bytes) else str(one).encode() for one in values], **options)
    producer.close()


def is_alive(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


def go_program():
    languages.need("go")
    languages.build(["go", "build", "-o", str(languages.BUILD / "go-function"), "./function"], E2E / "go")
    return (languages.BUILD / "go-function").read_bytes()


def java_jar():
    """Installs Pulsar's runtime into JARS as a user would, and returns a jar with the classes in function_classes."""
    languages.need("mvn")
    project, out = E2E / "function_classes", languages.BUILD / "function_classes"
    # Maven knows the machine's mirrors, so it fetches the files and the command reads its local repository.
    maven = ["mvn", "--quiet", "--batch-mode", f"-Dout={out}"]
    languages.build([*maven, "package"], project)
    repository = (out / "classpath").read_text().split(":")[0].split("/org/apache/pulsar/")[0]
    languages.build(
        [os.path.abspath(BINARY), "install-java-runtime", "--directory", str(JARS), "--repository", repository], project
    )
    return (out / "functions.jar").read_bytes()


def command_line(pid):
    return pathlib.Path(f"/proc/{pid}/cmdline").read_text()


def parent_of(pid):
    return int(pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[1])
