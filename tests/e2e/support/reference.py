"""The reference deployment: three nodes with TLS, authentication and authorization, and an etcd with its own user.

    with running_reference(tmp_path) as reference, reference.load() as streams:
        for node in reference.all:
            reference.restart(node)
            protocol_load.wait_for_traffic(streams)

The settings spell out `securityDirectory`, with the CA and the credentials that
`docs/security/cluster.md` asks for in production. Each server has a loopback address to itself.
"""

import contextlib
import json
import pathlib
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from typing import Any

import cluster
import languages
import protocol_load
from certificates import Authority
from hulse import ANSWER_SECONDS, BINARY, Server, until
from logins import TLS_PORTS, Login
from nodes import AFTER_A_FAULT, Nodes, host
from test_authentication import CLASSES, SECRET, token

# The superuser, the admin of the tenants of `NAMESPACES`, and a role that may only produce and consume in those.
ADMIN, OWNER, APP = "admin", "owner", "app"
NAMESPACES = ("public/default", "rocketmq/default")

# The certificate names the addresses of so many servers.
MAX_SERVERS = 8


class Keys:
    """The files with the secrets, and the settings that name them."""

    def __init__(self, folder: pathlib.Path) -> None:
        self.folder, self.authority = folder, Authority(folder)
        self.trusted = self.authority.certificate(self.authority.name)
        names = ["DNS:localhost", *(f"IP:{host(number).address}" for number in range(MAX_SERVERS))]
        self.certificate, self.key = self.authority.sign("server", ",".join(names))
        (folder / "secret.key").write_bytes(SECRET)
        (folder / "admin.token").write_text(token(ADMIN))

    def for_clients(self, server: Server) -> dict[str, object]:
        address = server.host.address
        schemes = {name: f"{name}+ssl" for name in TLS_PORTS} | {"kafka": "SASL_SSL"}
        return {f"{name}Listeners": f"{schemes[name]}://{address}:{port}" for name, port in TLS_PORTS.items()} | {
            "bindAddress": address,
            "advertisedAddress": address,
            "brokerServicePort": "",
            "brokerServicePortTls": server.port,
            "webServicePort": "",
            "webServicePortTls": server.web_port,
            "tlsCertificateFilePath": self.certificate,
            "tlsKeyFilePath": self.key,
            "authenticationEnabled": "true",
            "authenticationProviders": f"{CLASSES}Token",
            "tokenSecretKey": f"file://{self.folder}/secret.key",
            "authorizationEnabled": "true",
            "superUserRoles": ADMIN,
        }

    def for_brokers(self) -> dict[str, object]:
        return {
            "brokerClientTlsEnabled": "true",
            "brokerClientTrustCertsFilePath": self.trusted,
            "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
            "brokerClientAuthenticationParameters": f"file://{self.folder}/admin.token",
            "bookkeeperTLSClientAuthentication": "true",
            "bookkeeperTLSTrustCertsFilePath": self.trusted,
        }

    def for_bookies(self) -> dict[str, object]:
        return {
            "tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory",
            "tlsKeyStoreType": "PEM",
            "tlsCertificatePath": self.certificate,
            "tlsKeyStore": self.key,
            "clientTrustStore": self.trusted,
            "onlySecureClientsAllowed": "true",
        }


class SecuredEtcd(cluster.Etcd):
    """One member with TLS. `settings` let a server or tool in as the user `hulse`."""

    def __init__(self, folder: pathlib.Path, keys: Keys, *options: str) -> None:
        if not (shutil.which("etcd") and shutil.which("etcdctl")):
            languages.missing("etcd with etcdctl")
        super().__init__(folder)
        self.url, self.trusted = f"https://127.0.0.1:{self.port}", keys.trusted
        self.store = f"etcd:{self.url}"
        certificate, key = keys.authority.sign("etcd")
        self.options = [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        self.options += [f"--cert-file={certificate}", f"--key-file={key}", "--bcrypt-cost=4"]
        # The user `hulse` cannot see all keys, so the servers leave the compaction to etcd.
        self.options += ["--auto-compaction-retention=15m", *options]
        login = keys.folder / "etcd.yaml"
        login.write_text(f"useTls: true\ntlsTrustCertsFilePath: {keys.trusted}\nuser: hulse\npassword: of-hulse\n")
        self.settings = {"metadataStoreUrl": self.store, "metadataStoreConfigPath": login}

    def start(self) -> SecuredEtcd:
        """Creates the users if the directory is new."""
        is_new = not self.folder.exists()
        super().start()
        if is_new:
            self.etcdctl("user", "add", "root:of-root")
            self.etcdctl("user", "add", "hulse:of-hulse")
            self.etcdctl("role", "add", "hulse")
            self.etcdctl("role", "grant-permission", "hulse", "--prefix=true", "readwrite", "/")
            self.etcdctl("user", "grant-role", "hulse", "hulse")
            self.etcdctl("auth", "enable")
        return self

    def etcdctl(self, *words: str) -> str:
        """Runs a command as etcd's `root`."""
        login = [f"--endpoints={self.url}", f"--cacert={self.trusted}", "--user=root:of-root"]
        return output(["etcdctl", *login, "--dial-timeout=120s", "--command-timeout=120s", *words])


class Reference(Nodes):
    """`all` has the servers that clients use; their `get`, `call` and `metric` act as the superuser.

    `server` is the etcd, or `None` for a standalone.
    """

    def __init__(self, folder: pathlib.Path, binary: str, settings: dict[str, object]) -> None:
        super().__init__(folder, None)
        self.keys, self.settings = Keys(folder / "keys"), settings
        # Of the tools, and of the servers that are added from now on.
        self.binary = binary
        # Bookies that are not part of a node.
        self.bookies: list[Server] = []

    @property
    def addresses(self) -> list[str]:
        return [server.host.address for server in self.all]

    @property
    def url(self) -> str:
        """Pulsar's service URL with all servers."""
        return "pulsar+ssl://" + ",".join(f"{server.host.address}:{server.port}" for server in self.all)

    def running(self) -> list[Server]:
        return [server for server in self.all if server.process and server.process.poll() is None]

    def login(self, role: str = APP) -> Login:
        return Login(token(role), self.keys.trusted)

    def cluster_settings(self) -> dict[str, object]:
        """What a node or a tool needs to reach etcd and the nodes."""
        return self.server.settings | self.keys.for_brokers() | self.keys.for_bookies()

    def add(self, *arguments: str, **settings: object) -> Server:
        """Returns a node that is not started yet."""
        return self.secure(super().add(*arguments, **self.cluster_settings()), **settings)

    def secure(self, server: Server, **settings: object) -> Server:
        server.settings |= self.keys.for_clients(server) | self.settings | settings
        server.url = server.url.replace("pulsar:", "pulsar+ssl:")
        server.web = server.web.replace("http:", "https:")
        server.binary, server.tls = self.binary, self.login().tls()
        server.headers = {"Authorization": f"Bearer {token(ADMIN)}"}
        return server

    def command(self, *words: str) -> list[str]:
        return [self.binary, "node", *words, *(f"--set={key}={each}" for key, each in self.cluster_settings().items())]

    def tool(self, name: str, *words: str, role: str = ADMIN) -> list[str]:
        """The command line of `hulse admin` or another tool that is a client, for the first running server."""
        server, conf = self.running()[0], self.keys.folder / f"{role}.conf"
        lines = [f"brokerServiceUrl={server.url}", f"webServiceUrl={server.web}", "authPlugin=token"]
        lines += [f"authParams=token:{token(role)}", f"tlsTrustCertsFilePath={self.keys.trusted}"]
        conf.write_text("\n".join(lines))
        return [self.binary, name, "--conf-file", str(conf), *words]

    def admin(self, *words: str, role: str = ADMIN) -> str:
        return output(self.tool("admin", *words, role=role))

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Sends a request of the superuser to a server that does not redirect it. It must succeed."""
        for server in self.running():
            status, text = server.call(method, path, body)
            if status != 307:
                break
        assert status < 300, (method, path, status, text)
        return json.loads(text) if text else None

    def open(self) -> None:
        """Starts the servers at the same time, and grants the roles their permissions."""
        for server in self.all:
            # On a slow machine the first read of that key times out, and the next handshake succeeds.
            server.announce("the cluster's key, which cannot be read")
            server.start(wait=False)
        until(lambda: all(server.healthy() for server in self.all), ANSWER_SECONDS, "the health checks")
        self.wait_for_replicas()
        for namespace in NAMESPACES:
            path, tenant = f"/admin/v2/namespaces/{namespace}", f"/admin/v2/tenants/{namespace.split('/')[0]}"
            until(lambda path=path: self.all[0].call("GET", path)[0] == 200, ANSWER_SECONDS, namespace)
            self.request("POST", tenant, self.request("GET", tenant) | {"adminRoles": [OWNER]})
            self.request("POST", f"{path}/permissions/{APP}", ["produce", "consume"])
            for server in self.all:
                until(lambda s=server, path=path: APP in s.get(f"{path}/permissions"), ANSWER_SECONDS, "the grant")

    def wait_for_replicas(self) -> None:
        if self.server and not self.bookies:
            self.run("status", "--wait")

    def stop(self, server: Server) -> None:
        """Stops a server cleanly. From now on, all servers may log warnings."""
        for each in self.all + self.bookies:
            each.announce(AFTER_A_FAULT)
        server.process.terminate()
        assert server.process.wait(ANSWER_SECONDS) == 0, server.log_text()[-2000:]

    def restart(self, server: Server, binary: str | None = None) -> None:
        """Stops a server if it runs, starts it, and waits as the manual says before the next one may stop."""
        if server.process.poll() is None:
            self.stop(server)
        server.binary = binary or server.binary
        until(server.start(wait=False).healthy, ANSWER_SECONDS, "the health check")
        self.wait_for_replicas()

    def streams(self, name: str = "load", rate: float = 5) -> list[protocol_load.Stream]:
        """Streams of `APP` in each protocol, on topics such as `NAME-amqp`, with `rate` messages a second each."""
        common = {"login": self.login(), "rate": rate}
        kafka = common | {"retention_minutes": 600, "creator": self.login(OWNER)}
        addresses = self.addresses
        return [
            protocol_load.Pulsar(f"{name}-pulsar", [self.url], **common),
            protocol_load.Kafka(f"{name}-kafka", addresses, **kafka),
            protocol_load.KafkaTransactions(f"{name}-transactions", addresses, **kafka),
            protocol_load.Mqtt(f"{name}-mqtt", addresses, **common),
            protocol_load.Amqp(f"{name}-amqp", addresses[1:] + addresses[:1], **common),
            protocol_load.RocketMqWire(f"{name}-rocketmq", addresses[2:] + addresses[:2], **common),
        ]

    def load(self, name: str = "load", rate: float = 5) -> contextlib.AbstractContextManager:
        """Runs and yields the `streams`, and fails at the end unless every confirmed message has arrived in order."""
        return protocol_load.judged(self.streams(name, rate))


@contextlib.contextmanager
def running_reference(
    folder: pathlib.Path,
    *arguments: str,
    binary: str = BINARY,
    data_dirs: Sequence[pathlib.Path] = (),
    etcd_options: Sequence[str] = (),
    start: bool = True,
    **settings: object,
) -> Iterator[Reference]:
    """`data_dirs` are those of the first nodes. With `start=False` only etcd runs, until `open()` is called."""
    with deployment(folder, binary, settings) as reference:
        reference.server = SecuredEtcd(folder / "store", reference.keys, *etcd_options)
        reference.server.start()
        for _ in range(3):
            reference.add(*arguments)
        for node, data_dir in zip(reference.all, data_dirs, strict=False):
            node.folder = str(data_dir)
        if start:
            reference.open()
        yield reference


@contextlib.contextmanager
def secured_standalone(
    folder: pathlib.Path,
    *arguments: str,
    binary: str = BINARY,
    data_dir: pathlib.Path | None = None,
    **settings: object,
) -> Iterator[Reference]:
    """The same ports, roles and load on one `hulse standalone`."""
    with deployment(folder, binary, settings) as reference:
        server = reference.secure(Server(folder / "standalone", *arguments, host=host(0)))
        server.folder = str(data_dir or server.folder)
        reference.all.append(server)
        reference.open()
        yield reference


@contextlib.contextmanager
def secured_brokers(folder: pathlib.Path, binary: str = BINARY, **settings: object) -> Iterator[Reference]:
    """The same on three brokers and three separate bookies."""
    with deployment(folder, binary, settings) as reference:
        keys, hosts = reference.keys, [host(number) for number in range(3)]
        reference.server = etcd = SecuredEtcd(folder / "store", keys)
        login = {"metadataStoreConfigPath": str(etcd.settings["metadataStoreConfigPath"])}
        bookie = login | keys.for_bookies() | {"zkTimeout": 30_000}
        reference.bookies = cluster.Cluster(folder, etcd.start(), hosts, binary, **bookie).bookies
        for number, each in enumerate(hosts):
            broker = cluster.Broker(folder / f"broker{number}", etcd.store, (2, 2, 2), each, **login)
            del broker.settings["metadataStoreSessionTimeoutMillis"]
            reference.all.append(reference.secure(broker, **keys.for_brokers()))
        reference.open()
        yield reference


@contextlib.contextmanager
def deployment(folder: pathlib.Path, binary: str, settings: dict[str, object]) -> Iterator[Reference]:
    """At the end every process is killed. A warning or error that the test has not announced fails it."""
    folder.mkdir(exist_ok=True)
    reference = Reference(folder, binary, settings)

    def started() -> list[Server]:
        return [server for server in reference.all + reference.bookies if server.process]

    try:
        yield reference
        assert not (lines := [line for server in started() for line in server.unannounced()]), lines
    finally:
        for server in started():
            server.kill9()
        if reference.server and reference.server.process:
            reference.server.stop()


def output(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=ANSWER_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
