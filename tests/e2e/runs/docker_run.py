"""Runs the image on a real Docker engine: as other users, in place of Pulsar's image, and under Testcontainers.

The engine must be on this machine, and have Docker Compose. `support/engines.py` says how the image is chosen.
"""

import contextlib
import json
import pathlib
import secrets
from collections.abc import Iterator

import engines
import languages
import pod_load
from engines import eventually, output, refusal
from hulse import free_port
from long_runs import Options, run_cases

# Sends a record, and prints the address that the server has advertised.
KAFKA_CLIENT = """
import confluent_kafka, sys
producer, errors = confluent_kafka.Producer({"bootstrap.servers": sys.argv[1]}), []
producer.produce("t", b"hello", on_delivery=lambda error, _: errors.append(error))
assert producer.flush(60) == 0 and errors == [None], errors
print(*(f"{broker.host}:{broker.port}" for broker in producer.list_topics().brokers.values()))
"""


def docker(*words: object) -> str:
    return output("docker", *words)


@contextlib.contextmanager
def serving(*words: object) -> Iterator[str]:
    """Runs a container that must become healthy, and stop cleanly."""
    container = docker("run", "--detach", *words)
    try:
        eventually(lambda: docker("exec", container, "hulse", "admin", "brokers", "healthcheck"), "the server", 60)
        yield container
        docker("stop", "--time=90", container)
        assert docker("wait", container) == "0"
    except Exception:
        print(output("sh", "-c", f"docker logs {container} 2>&1"))
        raise
    finally:
        docker("rm", "--force", "--volumes", container)


def users(image: str, folder: pathlib.Path) -> None:
    for options in (["--user=1000"], ["--user=1000:1000"], ["--user=1000680000:0", "--read-only"], ["--tmpfs=/data"]):
        with serving(*options, image) as container:
            assert docker("exec", container, "stat", "--format=%a", "/data/standalone") == "700"
    with serving(image, "standalone", "--data-dir=/data"):
        pass
    folder.chmod(0o755)
    message = refusal(lambda: docker("run", "--rm", f"--volume={folder}:/data", image))
    assert "sudo chown -R 10000:10000" in message, message
    with serving(f"--volume={folder}:/data", f"--user={folder.stat().st_uid}", image):
        pass


def compose(image: str, folder: pathlib.Path) -> None:
    """The services are written for Pulsar's image."""
    (folder / "standalone.conf").write_text("clusterName=from-file\n")
    server = {
        "command": "bin/pulsar standalone",
        "environment": {"advertisedAddress": "pulsar"},
        "volumes": ["data:/pulsar/data", "./standalone.conf:/pulsar/conf/standalone.conf"],
        "healthcheck": {"test": ["CMD", "bin/pulsar-admin", "brokers", "healthcheck"], "interval": "2s", "retries": 60},
    }
    script = "bin/apply-config-from-env.py conf/client.conf && bin/pulsar-admin topics create-subscription t -s s"
    setup = {
        "command": ["sh", "-c", f"{script} && bin/pulsar-client produce t -m kept"],
        "environment": {"webServiceUrl": "http://pulsar:8080", "brokerServiceUrl": "pulsar://pulsar:6650"},
    }
    services = {"pulsar": server | {"image": image}, "setup": setup | {"image": image}}
    (folder / "compose.yaml").write_text(json.dumps({"services": services, "volumes": {"data": {}}}))
    project = ["compose", f"--project-directory={folder}", f"--project-name=hulse-check-{secrets.token_hex(3)}"]
    try:
        docker(*project, "up", "--wait", "pulsar")
        docker(*project, "run", "--rm", "setup")
        docker(*project, "rm", "--stop", "--force", "--volumes")
        docker(*project, "up", "--wait", "pulsar")
        inside = [*project, "exec", "-T", "pulsar"]
        assert docker(*inside, "bin/pulsar-admin", "clusters", "list") == "from-file"
        assert docker(*inside, "/pulsar/bin/pulsar-admin", "topics", "lookup", "t") == "pulsar://pulsar:6650"
        assert "kept" in docker(*inside, "timeout", "60", "bin/pulsar-client", "consume", "t", "-s", "s")
    finally:
        docker(*project, "down", "--volumes")


def kafka(image: str, _folder: pathlib.Path) -> None:
    def advertised(network: str, address: str) -> str:
        options = [f"--network={network}", f"--volume={pod_load.libraries()}:/clients:ro", "--env=PYTHONPATH=/clients"]
        return docker("run", "--rm", *options, image, "/usr/local/bin/python3", "-c", KAFKA_CLIENT, address)

    network, remapped = docker("network", "create", f"hulse-check-{secrets.token_hex(3)}"), free_port()
    setting = f"--env=PULSAR_PREFIX_kafkaAdvertisedListeners=PLAINTEXT://localhost:{remapped}"
    try:
        for port, options in [(9092, []), (remapped, [setting])]:
            options += [f"--network={network}", "--network-alias=hulse", f"--publish=127.0.0.1:{port}:9092"]
            with serving(*options, image) as container:
                assert advertised(network, "hulse:9092") == docker("exec", container, "hostname", "-i") + ":9092"
                assert advertised("host", f"127.0.0.1:{port}") == f"localhost:{port}"
    finally:
        docker("network", "rm", network)


def testcontainers(image: str, _folder: pathlib.Path) -> None:
    java = languages.jvm("testcontainers", "-XX:TieredStopAtLevel=1", "hulse.containers.Main")
    # Without these, Testcontainers pulls further images.
    settings = ["RYUK_DISABLED=true", "CHECKS_DISABLE=true", "HOST_OVERRIDE=localhost"]
    print(output("env", *(f"TESTCONTAINERS_{each}" for each in settings), *java, image))


def main() -> None:
    cases = {case.__name__: case for case in (users, compose, kafka, testcontainers)}
    options = Options("docker", __doc__)
    options.add_list("--cases", cases)
    names, image = options.parse_args().cases, engines.image()
    run_cases(names, lambda name, folder: cases[name](image, folder))
    print("all checks passed")


if __name__ == "__main__":
    main()
