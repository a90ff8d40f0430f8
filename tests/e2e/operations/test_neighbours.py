"""What a machine without credentials gets from a secured cluster. The servers have network namespaces of their own."""

import contextlib
import json
import re
import shlex
import shutil
import socket
import struct
import subprocess
import tarfile

import cluster
import languages
import pika
import pulsar
import pytest
from bookies import Bookie, Connection
from conditions import curing
from functions_support import Worker
from harness import ROOT
from hulse import BINARY, Server, free_port, until
from namespaces import Network, run
from nodes import Node
from pages import blocks
from proxies import Proxy
from test_authentication import token
from test_closed import bearer, secured

pytestmark = pytest.mark.long

# The name of a topic, and its message.
SECRET = "top-secret"
TOPIC = f"/admin/v2/persistent/public/default/{SECRET}"
QUIET = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)

PROBES = ["/status.html", "/heartbeat", "/api/v1/bookie/is_ready", "/api/v1/bookie/state"]
REQUESTS = f"""GET /metrics, GET /metrics/, GET /admin/v2/tenants, GET {TOPIC}/stats, DELETE {TOPIC}?force=true,
    PUT /admin/v2/users/admin, POST /admin/v2/brokers/shutdown, GET /admin/v2/alerts, GET /api/queues, GET /subjects,
    GET /admin/v3/functions/public/default, GET /proxy-stats/connections, GET /api/v1/ledger/list,
    GET /api/v1/ledger/read?ledger_id=0, DELETE /api/v1/ledger/delete?ledger_id=0, GET /api/v1/config/server_config,
    PUT /api/v1/bookie/state/readonly, PUT /api/v1/bookie/gc, GET /api/v1/traces/spans, GET /api/v1/bookie/list_bookies,
    PUT /api/v1/autorecovery/trigger_audit, PUT /api/v1/config/log_filter?filter=off"""


@contextlib.contextmanager
def machines(*names):
    if not all(map(shutil.which, ["nft", "etcd", "etcdctl"])):
        languages.missing("`nft`, and etcd with etcdctl")
    try:
        network = Network(*names)
    except OSError as error:
        pytest.skip(f"network namespaces are not available: {error}")
    with contextlib.closing(network):
        yield network.hosts


def exchange(address, request):
    """Returns the first bytes of the answer, or none if the server closes the connection."""
    with socket.create_connection(address, 120) as connection, contextlib.suppress(ConnectionResetError):
        connection.sendall(request)
        return connection.recv(1 << 16)
    return b""


def refuses_http(address, has_open_metrics=False):
    client = Server("unused")
    client.web = "http://{}:{}".format(*address)
    assert all(SECRET not in client.call("GET", path)[1] for path in PROBES)
    for method, path in map(str.split, REQUESTS.split(",")):
        status, text = client.call(method, path)
        is_allowed = has_open_metrics and path.startswith("/metrics")
        assert SECRET not in text and (is_allowed or status in (401, 403, 404)), (address, method, path, status, text)


def refuses_http_but_counts(address):
    """A proxy that leaves the authentication to the brokers shows its own counters."""
    refuses_http(address, has_open_metrics=True)


def refuses_pulsar(address):
    command = [BINARY, "client", "--url=pulsar://{}:{}".format(*address), "produce", SECRET, "-m", "of a neighbour"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode != 0 and "uthenticat" in done.stderr, (address, done.stderr)


def refuses_bookkeeper(address):
    unauthorized = 102
    assert Connection(*address).read(0, 0) == Connection(*address).add(1 << 30, 0, b"entry") == unauthorized


def refuses_kafka(address):
    """Asks for the metadata of all topics."""
    assert SECRET.encode() not in exchange(address, struct.pack(">ihhihi", 14, 3, 1, 1, -1, -1))


def refuses_mqtt(address):
    assert exchange(address, b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01d")[3] != 0


def refuses_amqp(address):
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        pika.BlockingConnection(pika.ConnectionParameters(*address))


def refuses_rocketmq(address):
    """Asks for the list of all topics."""
    header = json.dumps({"code": 206, "language": "JAVA", "version": 400, "opaque": 1, "flag": 0}).encode()
    answer = exchange(address, struct.pack(">II", 4 + len(header), len(header)) + header)
    assert SECRET.encode() not in answer and b'"code":0' not in answer


class Deployment:
    """One process of each kind on one machine. `checks` has the check of each port that they are known to open."""

    def __init__(self, folder, host, store):
        self.host, self.checks = host, {}
        anywhere = {"bindAddress": "0.0.0.0", "advertisedAddress": host.address, "authenticationEnabled": "false"}
        prometheus = {"statsProviderClass": "org.apache.bookkeeper.stats.prometheus.PrometheusMetricsProvider"}
        uri, login = f"metadata-store:{store['metadataStoreUrl']}", store["metadataStoreConfigPath"]

        self.node = Node(folder / "node", store["metadataStoreUrl"], 0, clusterName="test", **store, **anywhere)
        self.node.settings |= {"httpServerEnabled": "true", "httpServerPort": self.port(refuses_http)}
        self.checks[self.node.settings["bookiePort"]] = refuses_bookkeeper
        bookie = Bookie(folder / "bookie", uri, host, metadataStoreConfigPath=login)
        self.checks |= {bookie.port: refuses_bookkeeper, bookie.web_port: refuses_http}
        recovery = Bookie(folder / "recovery", uri, host, metadataStoreConfigPath=login, httpServerEnabled="false")
        recovery.settings |= prometheus | {"prometheusStatsHttpPort": recovery.web_port}
        recovery.command = lambda: recovery.command_line(["autorecovery"], recovery.settings)
        self.checks[recovery.web_port] = refuses_http
        broker = cluster.Broker(folder / "broker", store["metadataStoreUrl"], host=host, **store)
        broker.settings["metadataStoreSessionTimeoutMillis"] = 30_000
        self.standalone = Server(folder / "standalone", settings=anywhere, host=host)
        self.brokers = [self.node, broker, self.standalone]
        for server in self.brokers:
            self.checks |= {server.port: refuses_pulsar, server.web_port: refuses_http}
            for name in ("mqtt", "amqp", "rocketmq"):
                server.settings[f"{name}Listeners"] = f"{name}://0.0.0.0:{self.port(globals()[f'refuses_{name}'])}"
            server.settings["kafkaListeners"] = f"PLAINTEXT://0.0.0.0:{self.port(refuses_kafka)}"
        self.proxy = Proxy(folder / "proxy", settings=store | anywhere | {"advertisedAddress": ""}, host=host)
        self.checks |= {self.proxy.port: refuses_pulsar, self.proxy.web_port: refuses_http_but_counts}
        self.place(self.node)
        self.worker = Worker(folder / "worker", self.node, store["metadataStoreUrl"], bindAddress="0.0.0.0")
        self.checks[self.worker.web_port] = refuses_http
        self.place(self.worker)
        self.storage = [bookie, recovery]

    def port(self, check):
        self.checks[port := free_port()] = check
        return port

    def place(self, server):
        server.host = self.host
        server.url = f"pulsar://{self.host.address}:{server.port}"
        server.web = f"http://{self.host.address}:{server.web_port}"

    def secure(self, settings):
        """Only the brokers are told. Those that run are restarted, one at a time."""
        for server in self.brokers:
            server.settings |= settings | {"brokerClientTokenRole": "admin"}
            server.settings["kafkaListeners"] = server.settings["kafkaListeners"].replace("PLAIN", "SASL_PLAIN")
            server.headers = bearer(token("admin"))
        for server in filter(lambda server: server.process, self.brokers):
            server.stop()
            server.start(wait=False)
            until(server.healthy, 120, "the health check")
        with open(self.worker.conf, "a") as conf:
            conf.writelines(f"{key}: {value}\n" for key, value in settings.items())

    def start(self):
        for server in [self.node, *self.storage, *self.brokers[1:]]:
            server.start(wait=False)
            until(server.healthy, 120, "the health check")
        self.proxy.start()

    def listening(self):
        """Returns the protocol and the port of each socket of the machine that is not on loopback."""
        rows = [line.split() for line in run(*self.host.enter, "ss", "-Hlntu").splitlines()]
        return {(row[0], int(row[4].rsplit(":", 1)[1])) for row in rows if not row[4].startswith(("127.", "[::1]"))}


@pytest.mark.parametrize("order", ["secured first", "secured later"])
def test_no_port_serves_a_neighbour(tmp_path, order):
    def etcdctl(*words):
        return subprocess.run(["etcdctl", f"--endpoints={url}", "--command-timeout=120s", *words], capture_output=True)

    with machines("store", "servers") as hosts:
        url, login = f"http://{hosts['store'].address}:2379", tmp_path / "etcd.yaml"
        etcd = ["etcd", f"--data-dir={tmp_path}/etcd", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        subprocess.Popen([*hosts["store"].enter, *etcd, "--bcrypt-cost=4"], stderr=subprocess.DEVNULL)
        until(lambda: etcdctl("user", "add", "root:of-root").returncode == 0, 120, "etcd")
        login.write_text("user: root\npassword: of-root\n")
        store = {"metadataStoreUrl": f"etcd:{url}", "metadataStoreConfigPath": login}
        servers = Deployment(tmp_path, hosts["servers"], store)
        if order == "secured first":
            servers.secure(secured(tmp_path))
        servers.start()
        for server in (servers.node, servers.standalone):
            login = pulsar.AuthenticationToken(token("admin"))
            with contextlib.closing(pulsar.Client(server.url, login, logger=QUIET)) as client:
                client.subscribe(SECRET, "s")
                client.create_producer(SECRET).send(SECRET.encode())
        if order == "secured later":
            with curing(servers.node, "HulsePortOpen"):
                servers.secure(secured(tmp_path))
        servers.worker.start(wait=False)

        # A port that this table lacks needs a check of its own.
        expected = {("tcp", port) for port in servers.checks}
        until(lambda: servers.listening() >= expected, 120, "all ports")
        assert servers.listening() == expected
        for port, check in servers.checks.items():
            check((servers.host.address, port))
        assert servers.standalone.get(f"{TOPIC}/stats")["subscriptions"]["s"]["msgBacklog"] == 1

        with curing(servers.node, "HulseMetadataStoreOpen"):
            assert etcdctl("auth", "enable").returncode == 0


def test_the_guide_sets_up_three_machines(tmp_path):
    """The test takes the place of `scp` and systemd. Each machine's files are below a directory of its own."""
    (create, *_, check), own = (text for kind, text in blocks("docs/security/machines.md") if kind == "sh"), tmp_path
    path = f"{ROOT}/packaging:{own}/bin:/usr/bin:/bin"
    (own / "bin").mkdir()
    (own / "bin/hulse").symlink_to(ROOT / BINARY)

    def shell(text):
        for name, host in hosts.items():
            text = text.replace(name, host.address)
        return subprocess.run(["sh", "-ec", text], cwd=own, env={"PATH": path}, capture_output=True, text=True)

    with machines("node1", "node2", "node3") as hosts:
        done = shell(create)
        assert done.returncode == 0, done.stderr
        for name, host in hosts.items():
            root = own / name
            with tarfile.open(own / f"{host.address}.tar") as archive:
                assert {(one.uname, one.mode & 0o077) for one in archive if "keys" in one.name} == {("hulse", 0)}
                archive.extractall(root, filter="data")
            unit, conf = root / "etc/systemd/system/hulse-etcd.service", root / "etc/hulse/node.conf"
            for file in (unit, conf, root / "etc/hulse/keys/etcd-client.yaml"):
                file.write_text(re.sub(r"/etc/hulse|/var/lib", rf"{root}\g<0>", file.read_text()))
            etcd = shlex.split(re.search("ExecStart=(.*)", unit.read_text().replace("\\\n", ""))[1])
            node = [BINARY, "node", f"--data-dir={root}/data", f"--conf={conf}", "--set=diskUsageThreshold=0.999"]
            with open(own / f"{name}.log", "w") as log:
                for command in (etcd, node):
                    subprocess.Popen([*host.enter, *command], stdout=log, stderr=log)
        until(lambda: shell(check).returncode == 0, 120, "the health check")

        strict = subprocess.run([BINARY, "config", "check", "node", "--strict", f"--conf={conf}"], capture_output=True)
        warnings = re.findall(rb"^(?:warning|note): .*", strict.stderr, re.MULTILINE)
        assert [b"known defects" in line for line in warnings] == [True] * 3 * cluster.etcd_is_outdated(), warnings
        alerts = json.loads(shell("hulse health --conf-file admin.conf -o json").stdout)["alerts"]
        assert not {"HulsePortOpen", "HulseMetadataStoreOpen"} & set(alerts)
        stranger = ["etcdctl", f"--endpoints=https://{host.address}:2379", f"--cacert={own}/ca.pem", "get", "/"]
        assert subprocess.run(stranger, capture_output=True).returncode != 0
