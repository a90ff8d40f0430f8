"""The checked load of `protocol_load` in a pod, where clients depend on the cluster's DNS and Services.

`running` copies the tests and their client libraries into the pod, and runs this file there. Each line of input names
a function of `serve`, and is answered with a line of JSON.
"""

import contextlib
import importlib.metadata
import json
import os
import pathlib
import secrets
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import languages
import protocol_load
import pulsar
from engines import Namespace, output
from every_protocol import publish_kafka
from harness import ROOT
from logins import Login

# The image has Pulsar's client, and this version of Python.
PACKAGES, PYTHON = ["confluent-kafka", "paho-mqtt", "pika", "pytest"], "3.14"
MESSAGES_PER_SECOND = 3


def libraries() -> pathlib.Path:
    pinned = [f"{name}=={importlib.metadata.version(name)}" for name in PACKAGES]
    folder = languages.BUILD / f"pod-load-{zlib.crc32(str([PYTHON, *pinned]).encode())}"
    if not folder.exists():
        options = [f"--target={folder}", f"--python-version={PYTHON}", "--only-binary=:all:", "--no-compile"]
        output(sys.executable, "-m", "pip", "install", *options, *pinned)
    return folder


@contextlib.contextmanager
def running(namespace: Namespace, image: str) -> Iterator[Callable[..., Any]]:
    """Yields the function that calls those of `serve`."""
    mounted = ["hulse-jwt", "hulse-tls"]
    security = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "runAsNonRoot": True}
    container = {"name": "load", "image": image, "imagePullPolicy": "IfNotPresent", "command": ["sleep", "infinity"]}
    container |= {
        "securityContext": security | {"seccompProfile": {"type": "RuntimeDefault"}},
        "resources": {"requests": {"cpu": "40m"}},
        "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in mounted],
    }
    volumes = [{"name": name, "secret": {"secretName": name}} for name in mounted]
    spec = {"containers": [container], "volumes": volumes, "terminationGracePeriodSeconds": 1}
    namespace.apply("Pod", "load", spec=spec | {"automountServiceAccountToken": False})
    namespace.kubectl("wait", "--for=condition=Ready", "pod/load", "--timeout=300s")
    files = [path.relative_to(ROOT) for where in ("", "support") for path in (ROOT / "tests/e2e" / where).glob("*.py")]
    archive = subprocess.check_output(["tar", "-c", "-C", ROOT, *files, "-C", libraries(), *os.listdir(libraries())])
    namespace.kubectl("exec", "--stdin", "load", "--", "tar", "-x", "-C", "/tmp", stdin=archive)
    command = ["kubectl", f"--namespace={namespace.name}", "exec", "--stdin", "load", "--", "env"]
    command += ["PYTHONPATH=/tmp:/tmp/tests/e2e", "python3", "/tmp/tests/e2e/support/pod_load.py", namespace.name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def call(*words: str) -> Any:
            print(*words, file=process.stdin, flush=True)
            assert (line := process.stdout.readline()), "the load has failed"
            return json.loads(line)

        try:
            yield call
            process.communicate(timeout=60)
        finally:
            namespace.kubectl("delete", "pod/load")


def log_pauses(streams: dict[str, protocol_load.Stream]) -> None:
    """Says when a long pause began, for a search in the logs of the servers."""
    while True:
        time.sleep(1)
        for name, stream in streams.items():
            if 5 <= (pause := time.monotonic() - stream.last_received) < 6 and not stream.is_finishing.is_set():
                print(f"{name} pauses since {time.strftime('%T', time.gmtime(time.time() - pause))} UTC", flush=True)


def serve(namespace: str) -> None:
    answers, sys.stdout = sys.stdout, sys.stderr
    # The first client decides where all of a process log. This file says which connection has caused a pause.
    pulsar.Client("pulsar://localhost", logger=pulsar.FileLogger(pulsar.LoggerLevel.Info, "/tmp/pulsar.log")).close()
    login = Login(pathlib.Path("/hulse-jwt/broker.token").read_text(), "/hulse-tls/ca.crt")
    common, run = {"login": login, "rate": MESSAGES_PER_SECOND}, secrets.token_hex(3)
    url, hosts = f"pulsar+ssl://demo.{namespace}.svc:6651", [f"demo-protocols.{namespace}.svc"]
    streams = {f"pulsar{n}": protocol_load.Pulsar(f"pulsar{n}-{run}", [url], **common) for n in range(3)} | {
        "kafka": protocol_load.Kafka(f"kafka-{run}", hosts, 600, login, **common),
        "mqtt": protocol_load.Mqtt(f"mqtt-{run}", hosts, **common),
        "amqp": protocol_load.Amqp(f"amqp-{run}", hosts, **common),
        "rocketmq": protocol_load.RocketMqWire(f"rocketmq-{run}", hosts, **common),
    }
    # This subscription is read only at the end, so its messages must outlast every step on the volumes.
    kept = streams["pulsar0"]
    with kept.client(url) as client:
        client.subscribe(kept.topic, "late").close()
    for stream in streams.values():
        stream.start()
    threading.Thread(target=log_pauses, args=[streams], daemon=True).start()
    counted: dict[str, set[int]] = {name: set() for name in streams}

    def figures() -> dict[str, Any]:
        """Returns what each stream has confirmed, lost and failed to send since the last call, and its pauses."""
        confirmed = {name: stream.confirmed.copy() - counted[name] for name, stream in streams.items()}
        # A message can arrive before its publisher has noted the pause, but the next one cannot.
        for _ in range(2):
            protocol_load.wait_for_traffic([*streams.values()])
        found = {}
        for name, stream in streams.items():
            failed = {error: count for error, count in stream.errors.copy().items() if error.startswith("publish")}
            found[name] = {"pause": stream.longest_pause, "silence": stream.longest_silence, "failed": failed}
            # Later messages have arrived, and each stream keeps its order.
            found[name] |= {"confirmed": len(confirmed[name]), "lost": len(confirmed[name] - set(stream.seen))}
            counted[name] |= confirmed[name]
            stream.longest_pause = stream.longest_silence = 0.0
            stream.errors.clear()
        return found

    def brokers(address: str) -> list[str]:
        return sorted(publish_kafka(address, login.token, login.trusted))

    def finish() -> dict[str, Any]:
        violations = protocol_load.finish([*streams.values()])
        missing = {kept.payload(number) for number in kept.confirmed}
        with kept.client(url) as client:
            consumer = client.subscribe(kept.topic, "late")
            with contextlib.suppress(pulsar.Timeout):
                while missing:
                    missing.discard(consumer.receive(120_000).data())
        if missing:
            violations.append(f"{kept.topic}: {len(missing)} lost from the backlog")
        return {"violations": violations, "confirmed": sum(len(stream.confirmed) for stream in streams.values())}

    for name, *arguments in map(str.split, sys.stdin):
        function = {"figures": figures, "brokers": brokers, "finish": finish}[name]
        print(json.dumps(function(*arguments)), file=answers, flush=True)


if __name__ == "__main__":
    serve(sys.argv[1])
    # The threads of the native clients would abort an ordinary exit.
    os._exit(0)
