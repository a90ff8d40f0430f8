"""Follows the README and the manual with each built package: cargo xtask try-packages [CASE...]

It needs root, docker-compose, micromamba, and Debian's buildah, debootstrap, socat, iproute2, systemd, etcd-server and
etcd-client. The sign-in to the secured cluster also needs Java, Maven, Node.js and Chromium.
Containers run without a daemon, in network namespaces that have no route to anything else.
"""

import argparse
import ctypes
import functools
import os
import pathlib
import re
import shlex
import shutil
import string
import sys
import tarfile
import tempfile
import time
import traceback
from collections.abc import Callable

import console_support
import docker_stand_in
import images
import keycloak
import languages
from containers import PACKAGING
from docker_stand_in import output
from harness import E2E
from https_issuer import START_ISSUER
from machines import CLONE_NEWNS
from object_stores import Bucket, Moto
from pages import SERVER, STOP, blocks, follow, sh

Steps = list[tuple[str, str]]
PROGRAMS = "buildah debootstrap docker-compose etcd etcdctl ip micromamba socat systemd-analyze".split()
TUTORIAL, CLUSTER_TUTORIAL = "docs/security/tutorial.md", "docs/security/cluster.md"
PROVIDERS = "org.apache.pulsar.broker.authentication"


class Packages:
    """The packages, and the images that the cases make of them."""

    def __init__(self, folder: pathlib.Path, binary: str | None) -> None:
        self.folder, options = folder, []
        if binary:
            # No step of the README needs the two other programs.
            (folder / "absent").write_text("#!/bin/sh\nexit 1\n")
            options = [f"--binary={binary}", f"--io-binary={folder}/absent", f"--sql-binary={folder}/absent"]
        print(output(os.environ["HULSE_XTASK"], "package", *options, "--out", folder))
        with tarfile.open(self.file("*.tar.gz")) as archive:
            programs = [one for one in archive if one.isfile() and one.mode & 0o100]
            archive.extractall(folder / "archive", programs, filter="data")
        self.hulse = self.file("archive/*/hulse")
        images.load_minimal(self.file("*.image.tar"), "minimal")
        images.build_dockerfile(self.hulse.parent, "hulse", folder)
        images.build_etcd()

    def file(self, pattern: str) -> pathlib.Path:
        (found,) = self.folder.glob(pattern)
        return found

    def follow(self, steps: Steps, folder: pathlib.Path, hulse: str = "") -> None:
        """`hulse` is the command that the steps get under that name. The default is the archive's binary."""
        programs = {"docker": [sys.executable, docker_stand_in.__file__], "hulse": hulse.split() or [self.hulse]}
        follow(sh(docker_stand_in.SET_UP) + steps, folder, programs, seconds=900, ENGINE=str(folder / "engine"))


def prints(command: str, expected: object) -> Steps:
    return [*sh(command), ("text", str(expected))]


def server(command: str) -> Steps:
    return sh(SERVER.format(command=command.strip()))


def background(command: str, condition: str) -> Steps:
    return sh(f"{command} &\nuntil {condition}; do kill -0 $!; sleep 0.2; done")


def first_messages() -> Steps:
    """The README's commands, the pages that a browser may and may not open, and then its Kafka program."""
    _, commands, *kafka = blocks("README.md", "## Send the first messages", "## Look inside")
    browser = "curl -s -o /dev/null -w '%{http_code}' -H 'Accept-Language: en' localhost:8080"
    pages = prints(f"{browser}/console/", 200) + prints(f"{browser}/admin/v2/tenants -H 'Origin: http://a.test'", 403)
    return [commands, ("text", 'content:hello\n"msgInCounter":1'), *pages, *kafka]


def function() -> Steps:
    return [*blocks("README.md", "## Run a function", "## Run a cluster"), ("text", "HELLO")]


def program(page: str, heading: str) -> Steps:
    """The first Python program below a heading, and its output."""
    steps = blocks(page, heading)
    return steps[[language for language, _ in steps].index("python") :][:2]


def etcd() -> Steps:
    return background("etcd 2> etcd.log", "curl -sf 127.0.0.1:2379/health")


def image(name: str, packages: Packages, folder: pathlib.Path) -> None:
    ((_, run),) = blocks("docs/start/install.md", "## Containers", "### In place of Pulsar's image")
    run, command = run.strip().rsplit(" hulse ", 1)
    steps = server(f"{run} {name}") + first_messages() + sh("hulse admin tenants create kept")
    steps += server(f"{run} {name} {command} --kafka") + sh("hulse admin tenants get kept")
    steps += program("docs/protocols/mqtt.md", "## A first program") + https(name, folder)
    if name == "hulse":
        (_, commands), result = function()
        steps += server(f"{run} {name} standalone --set functionsWorkerEnabled=true")
        steps += [*sh(f"docker exec hulse bash -ec {shlex.quote(commands)}"), result]
    packages.follow(steps, folder, "docker exec hulse hulse")


def https(name: str, folder: pathlib.Path) -> Steps:
    """Uses an object store and an issuer whose certificate has been appended to the image's own CA file."""
    trusted = "/etc/ssl/certs/ca-certificates.crt"
    own = pathlib.Path(output("buildah", "mount", output("buildah", "from", "--pull-never", name)) + trusted)
    assert "BEGIN CERTIFICATE" in own.read_text()
    (certificate,) = re.findall(r"openssl .*\n.*", blocks(TUTORIAL)[0][1])
    steps = sh(f"{certificate}\ncat {own} cert.pem > trusted.pem") + START_ISSUER
    store = f"AWS_EC2_METADATA_DISABLED=true {Moto.PYTHON} -m moto.server -p 9000 -c cert.pem -k key.pem 2> s3.log"
    steps += background(store, "curl -sf --cacert cert.pem -X PUT https://localhost:9000/ledgers")
    keys = Bucket(9000, "ledgers").settings() | {
        "s3ManagedLedgerOffloadServiceEndpoint": "https://localhost:9000",
        "authenticationEnabled": "true",
        "authenticationProviders": f"{PROVIDERS}.oidc.AuthenticationProviderOpenID",
        "openIDAllowedTokenIssuers": "$ISSUER",
        "openIDAllowedAudiences": "hulse",
    }
    run = f"docker run --network host -v {folder}/trusted.pem:{trusted} {name} standalone"
    steps += server(run + "".join(f" --set {key}={value}" for key, value in keys.items()))
    steps += prints("curl --oauth2-bearer $(cat issued.token) localhost:8080/admin/v2/tenants", '"public"')
    return steps + prints("until grep 'tiered storage is' server.log; do sleep 0.2; done", "tiered storage is ready")


def compose(file: str, packages: Packages, folder: pathlib.Path) -> None:
    command = f"HULSE_IMAGE=minimal docker compose -f {(PACKAGING / file).resolve()}"
    # The clusters publish no port for the README's Kafka program.
    steps = sh(f"{command} up --wait") + first_messages()[: -2 if file.startswith("cluster") else None]
    steps += sh(f"hulse client produce greetings -m kept\n{command} down\n{command} up --wait")
    packages.follow(steps + prints("hulse client consume greetings -s me", "content:kept"), folder)


def secured_cluster(packages: Packages, folder: pathlib.Path) -> None:
    shutil.copytree(PACKAGING / "cluster", folder, dirs_exist_ok=True)
    steps = blocks(CLUSTER_TUTORIAL, end="## Connect clients") + program(TUTORIAL, "## Connect a client")

    def clients(prefix: str) -> Steps:
        """The programs of the protocols' pages, on the node whose published ports begin with `prefix`."""
        pages = [program(f"docs/protocols/{name}.md", "## With TLS") for name in ("kafka", "mqtt", "amqp")]
        return [(kind, re.sub("(?=9093|8883|5671)", prefix, text)) for page in pages for kind, text in page]

    status = "curl -s -o /dev/null -w '%{http_code}' --cacert cert.pem https://localhost:8443"
    steps += clients("") + prints(f"{status}/console/", 200) + prints(f"{status}/admin/v2/tenants", 401)
    # The tutorial announces the first warning. The second follows if one node has written before the others joined.
    # The third is that of a health check which comes after they have joined, and before their bookies are up.
    expected = "anyone who reaches the metadata store|is fenced|healthcheck.*bookies are needed"
    steps += sh(f"if grep -E ' (WARN|ERROR) ' engine/{{node-?,proxy}}.log | grep -vE '{expected}'; then false; fi")
    *kill, restart = blocks(CLUSTER_TUTORIAL, "## Lose a node", "## Sign in")
    steps += [*kill, *clients("2"), restart, *clients("1")]
    # The steps have no network from which these could be fetched.
    keycloak.install()
    console_support.install_packages()
    steps += sh(f"PYTHONPATH='{E2E}' python3 '{E2E}/support/cluster_sign_in.py'") + clients("")
    packages.follow(steps, folder)


def debian(packages: Packages, folder: pathlib.Path) -> None:
    """Runs each service's command as its user and in its directory. systemd only checks the units."""
    with images.changing(images.SYSTEM, "debian-package") as (container, root):
        shutil.copy(packages.file("*.deb"), root / "tmp/hulse.deb")
        output("buildah", "run", container, "apt-get", "install", "--yes", "/tmp/hulse.deb")
        files = list(root.glob("usr/lib/systemd/system/hulse*"))
        output("systemd-analyze", "verify", f"--root={root}", "--recursive-errors=no", *files)
        units = {file.stem: dict(re.findall(r"^(\w+)=(.*)", file.read_text(), re.MULTILINE)) for file in files}
        variables = {file.stem: dict(re.findall(r"^Environment=(\w+)=(.*)", file.read_text(), re.M)) for file in files}
        users = dict(re.findall(r"^(\w+):x:(\d+:\d+)", (root / "etc/passwd").read_text(), re.MULTILINE))
        state = f"/var/lib/{units['hulse']['StateDirectory']}"
        output("buildah", "run", container, "install", "--directory", "--owner=hulse", "--mode=700", state)
        store = "metadataStoreUrl=etcd:http://127.0.0.1:2379 bindAddress=127.0.0.1"
        quorums = " ".join(f"managedLedgerDefault{key}=1" for key in ("EnsembleSize", "WriteQuorum", "AckQuorum"))
        for name, keys in {
            "node": f"{store} brokerServicePort=16650 webServicePort=18080",
            "broker": f"{store} {quorums} clusterName=hulse functionsWorkerEnabled=true",
        }.items():
            (root / f"etc/hulse/{name}.conf").write_text(keys.replace(" ", "\n"))

    def service(name: str) -> str:
        unit = units[name]
        run = f"docker run --network host --user {users[unit['User']]} --workdir {unit.get('WorkingDirectory', '/')}"
        return f"{run} debian-package {string.Template(unit['ExecStart']).substitute(variables[name])}"

    steps = server(service("hulse")) + first_messages() + function() + sh(f"{STOP}server=") + etcd()
    steps += background(service("hulse-node"), "curl -sf localhost:18080/status.html")
    steps += background(service("hulse-broker"), "curl -sf localhost:8080/admin/v3/functions/public/default")
    packages.follow(steps + function(), folder, installed("debian-package", folder))


def wheel(packages: Packages, folder: pathlib.Path) -> None:
    with images.changing(images.SYSTEM, "wheel") as (container, root):
        file = pathlib.Path(shutil.copy(packages.file("*.whl"), root))
        output("buildah", "run", container, "pip", "install", "--no-index", f"/{file.name}")
    nodes, *rest = blocks("README.md", "## Run a cluster")
    steps = sh("hulse standalone") + first_messages() + function() + blocks(TUTORIAL) + etcd() + [nodes]
    steps += sh("until [ $(grep -c 'service is ready' stdout) = 3 ]; do [ $(jobs -pr | wc -l) = 5 ]; sleep 0.2; done")
    packages.follow([*steps, *rest, ("text", "content:replicated")], folder, installed("wheel", folder))


def installed(name: str, folder: pathlib.Path) -> str:
    """The command `hulse` of an image that stands for the reader's own machine."""
    return f"docker run --network host -v {folder}:{folder} --workdir {folder} {name} hulse"


CASES: dict[str, Callable[[Packages, pathlib.Path], None]] = {
    "dockerfile": functools.partial(image, "hulse"),
    "minimal-image": functools.partial(image, "minimal"),
    "compose": functools.partial(compose, "compose.yaml"),
    "compose-nodes": functools.partial(compose, "cluster/nodes.yaml"),
    "compose-brokers": functools.partial(compose, "cluster/compose.yaml"),
    "secured-cluster": secured_cluster,
    "debian": debian,
    "wheel": wheel,
}


def passes(name: str, packages: Packages) -> bool:
    began, folder = time.monotonic(), pathlib.Path(tempfile.mkdtemp(prefix=f"hulse-{name}-"))
    try:
        CASES[name](packages, folder)
    except Exception:
        print(f"{traceback.format_exc()}{name}: FAILED; its files are in {folder}", flush=True)
        return False
    shutil.rmtree(folder)
    print(f"{name}: passed in {time.monotonic() - began:.0f} s", flush=True)
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"{', '.join(CASES)} (default: all)")
    parser.add_argument("--binary", default=os.environ.get("HULSE_BIN"), help="package this hulse, and compile none")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown cases: {', '.join(unknown)}")
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        parser.error(f"missing programs: {', '.join(missing)}")
    # The mounts of buildah end with this process.
    if ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        parser.error("cannot create a mount namespace: run this as root")
    output("mount", "--make-rprivate", "/")
    images.use_store(languages.BUILD / "images")
    try:
        with tempfile.TemporaryDirectory() as folder:
            packages = Packages(pathlib.Path(folder), options.binary)
            failed = [name for name in options.cases or CASES if not passes(name, packages)]
    finally:
        images.clean_store()
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
