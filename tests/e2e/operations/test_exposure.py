"""What a server offers beyond loopback. Each test has a network namespace, in which `OUTSIDE` is a second address."""

import re
import shlex
import shutil

import languages
import pytest
from containers import IMAGE_VARIABLES, PACKAGING, compose_services
from pages import STOP, blocks, follow, secured, sh

OUTSIDE = "192.0.2.1"
NETWORK = sh(f"ip address add {OUTSIDE} dev lo")
STORE = "--set metadataStoreUrl=etcd:http://127.0.0.1:2379"


def status(url, expected, *headers):
    options = shlex.join(f"-H{header}" for header in headers)
    return [*sh(f"curl -s --noproxy '*' -o body -w '%{{http_code}}' {options} {url}"), ("text", str(expected))]


def background(command, url):
    return sh(f"{command} &\nuntil curl -sf --noproxy '*' {url}; do kill -0 $!; sleep 0.05; done")


def etcd():
    if not shutil.which("etcd"):
        languages.missing("etcd")
    return background("etcd 2> etcd.log", "127.0.0.1:2379/health")


def in_container(steps, folder):
    variables = IMAGE_VARIABLES | {"HULSE_CONTAINER_VOLUME": str(folder)}
    return follow(sh("unset KUBERNETES_SERVICE_HOST") + NETWORK + steps, folder, **variables)


def test_a_container_serves_kafka_and_programs_but_no_foreign_page(tmp_path):
    url, browser = f"{OUTSIDE}:8080/admin/v2/tenants", "Accept-Language: en"
    steps = sh("hulse standalone --set httpAllowedOrigins=https://app.test") + sh(f": < /dev/tcp/{OUTSIDE}/9092")
    steps += blocks("docs/protocols/kafka.md", "This program", "## Differences")
    for case in [
        (403, "Host: localhost:8080", "Origin: http://other.test"),
        (403, "Origin: null", browser),
        (403, "Host: other.test:8080", browser),
        (403, "Host: other.test:8080", "Origin: http://other.test:8080", browser),
        (200, "Host: localhost:18080", "Origin: http://localhost:18080", browser),
        (200, f"Origin: http://{OUTSIDE}:8080", browser),
        (200, "Origin: https://app.test", browser),
        (200, "Host: hulse.test:8080"),
        (200, "Host: hulse.test:8080", "Origin: http://hulse.test:8080"),
        (200, "Host: hulse:8080", "Accept-Language: *", "Sec-Fetch-Mode: cors"),
    ]:
        steps += status(url, *case)
    steps += sh("export KUBERNETES_SERVICE_HOST=127.0.0.1") + sh("hulse standalone")
    steps += status(url, 200, "Host: ingress.test", browser) + sh("ss -ltn") + [("text", "127.0.0.1:9092")]
    in_container(steps, tmp_path)


@pytest.mark.parametrize("directory", ["standalone", "data/standalone"])
def test_a_container_finds_the_data_of_an_earlier_image(tmp_path, directory):
    steps = sh(f"hulse standalone --data-dir {directory}") + sh("hulse admin tenants create kept")
    steps += sh("hulse standalone --kafka") + sh("hulse admin tenants get kept\nhulse backup copy")
    in_container(steps, tmp_path)


@pytest.mark.parametrize("compose", [None, ("nodes.yaml", "node-1"), ("compose.yaml", "broker-1")])
def test_the_console_through_a_proxy(tmp_path, compose):
    node = f"hulse node {STORE} --set advertisedAddress={OUTSIDE}"
    if compose:
        services = {one.name: one for one in compose_services("-f", PACKAGING / "cluster" / compose[0])}
        node += " --set consoleOpenToEveryone=" + services[compose[1]].variables["PULSAR_PREFIX_consoleOpenToEveryone"]
    steps = etcd() + background(node, "127.0.0.1:8080/status.html")
    proxy = f"hulse proxy {STORE} --set servicePort=16650 --set webServicePort=18080"
    steps += background(proxy, "127.0.0.1:18080/admin/v2/clusters") + status("127.0.0.1:18080/console/", 200)
    browser = ["Host: localhost:8080", "Accept-Language: en"]
    steps += status(f"{OUTSIDE}:18080/console/", 200 if compose else 403, *browser, "X-Hulse-Local-Client: true")
    steps += status(f"{OUTSIDE}:18080/admin/v2/tenants", 403, *browser, "Origin: http://other.test")
    in_container(steps, tmp_path)


def test_each_service_keeps_its_temporary_files_on_a_disk():
    units = [path.read_text().splitlines() for path in PACKAGING.glob("*.service")]
    # With ProtectSystem=strict, only PrivateTmp makes that directory writable.
    assert units and all({"Environment=TMPDIR=/var/tmp", "PrivateTmp=yes"} <= set(lines) for lines in units)


def test_the_service_of_a_broker_keeps_functions_in_its_writable_directory(tmp_path):
    unit = dict(re.findall(r"^(\w+)=(.*)", (PACKAGING / "hulse-broker.service").read_text(), re.MULTILINE))
    assert unit["WorkingDirectory"] == "/var/lib/" + unit["StateDirectory"]
    keys = f"{STORE} --set clusterName=hulse --set bindAddress=127.0.0.1 --set enablePackagesManagement=true"
    keys += "".join(f" --set managedLedgerDefault{key}=1" for key in ("EnsembleSize", "WriteQuorum", "AckQuorum"))
    node = f"hulse node {keys} --set brokerServicePort=16650 --set webServicePort=18080"
    broker = f"mkdir state\nenv -C state hulse broker {keys} --set functionsWorkerEnabled=true"
    steps = etcd() + background(node, "127.0.0.1:18080/status.html")
    steps += background(broker, "127.0.0.1:8080/admin/v3/functions/public/default")
    steps += [*blocks("README.md", "## Run a function", "## Run a cluster"), ("text", "HELLO")]
    # The files of an instance are removed when it stops.
    follow([*steps, ("sh", "find state/download -name shout.py\n"), ("text", "/shout.py")], tmp_path)


@pytest.mark.parametrize(
    "options, expected",
    [("", ["Kafka clients stays closed"]), ("--kafka --mqtt --amqp --rocketmq", ["5672", "9092", "1883", "9876"])],
)
def test_a_secured_server_warns_about_closed_and_plaintext_ports(tmp_path, options, expected):
    steps = secured() + sh("sed -i /kafkaListeners/d secure.conf")
    steps += sh(f"hulse standalone --conf secure.conf {options}")
    follow(steps + sh(STOP + "server=\ngrep WARN server.log > warnings\n: > server.log"), tmp_path)
    for warning, text in zip((tmp_path / "warnings").read_text().splitlines(), expected, strict=True):
        assert text in warning
