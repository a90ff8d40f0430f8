"""Runs what the Helm chart and the compose files describe, without Kubernetes or Docker.

Each container becomes a process with its rendered command, variables, files and probes. Only what a container engine
would isolate is rewritten: host names become 127.0.0.1, each container's ports become free ones, and its volumes become
directories. The programs are those of this machine, not those of the images.
"""

import dataclasses
import json
import os
import pathlib
import re
import shutil
import socket
import ssl
import subprocess
import time
import urllib.request
from collections import defaultdict

import languages
from bookies import ZooKeeper
from hulse import BINARY, free_port, until

PACKAGING = pathlib.Path("packaging")

# The variables of the image, and the ports that the servers use unless they are told others.
IMAGE_VARIABLES = {"PULSAR_PREFIX_bindAddress": "0.0.0.0", "PULSAR_PREFIX_advertisedAddress": "localhost"}
IMAGE_VARIABLES |= {"HULSE_CONTAINER_VOLUME": "/data"}
BOOKIE_PORTS = {"bookiePort": 3181, "prometheusStatsHttpPort": 8000}
DEFAULT_PORTS = {
    "standalone": {"brokerServicePort": 6650, "webServicePort": 8080},
    "broker": {"brokerServicePort": 6650, "webServicePort": 8080},
    "node": {"brokerServicePort": 6650, "webServicePort": 8080, "bookiePort": 3181},
    "proxy": {"servicePort": 6650, "webServicePort": 8080},
    "bookie": BOOKIE_PORTS,
    "autorecovery": BOOKIE_PORTS,
}
PROBES = ("startupProbe", "readinessProbe", "livenessProbe")
PORT = r"\b(?:1883|2181|2379|238[01]|2888|3181|3888|567[12]|665[01]|8000|8080|8443|8883|909[234]|987[678])\b"

# These keep the servers off the other interfaces of this machine.
LOOPBACK_BOOKIE = {"allowLoopback": "true", "listeningInterface": "lo", "prometheusStatsHttpAddress": "127.0.0.1"}
ZOOKEEPER_SCRIPT = f"""#!/bin/sh
sed -i /quorumListenOnAllIPs/d "$2"
printf '\\nclientPortAddress=127.0.0.1\\nforceSync=no\\n' >> "$2"
exec java -Xmx64m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp {ZooKeeper.JAR}:/usr/share/java/slf4j-nop.jar \\
    org.apache.zookeeper.server.quorum.QuorumPeerMain "$2"
"""


def tool(*command, **variables):
    if not shutil.which(command[0]):
        languages.missing(command[0], asked_for_by="HULSE_TEST_DEPLOYMENTS")
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, env=os.environ | variables)
    if done.returncode:
        raise ValueError(done.stderr)
    return done.stdout


def render_chart(folder, values, *options):
    """Returns the resources of the release `demo`, by kind and name."""
    (folder / "values.json").write_text(json.dumps(values))
    options = ["-n", "apps", *options, "-f", folder / "values.json"]
    rendered = tool("helm", "template", "demo", PACKAGING / "helm", *options)
    # Python has no YAML parser, so a second chart converts the documents to JSON.
    converter = folder / "converter"
    (converter / "templates").mkdir(parents=True, exist_ok=True)
    (converter / "Chart.yaml").write_text("apiVersion: v2\nname: converter\nversion: 1.0.0\n")
    (converter / "values.yaml").write_text(json.dumps({"documents": re.split("^---$", rendered, flags=re.M)[1:]}))
    template = "all: [{{ range $n, $text := .Values.documents }}{{ if $n }},{{ end }}{{ fromYaml $text | toJson }}"
    (converter / "templates/all.yaml").write_text(template + "{{ end }}]")
    resources = json.loads(tool("helm", "template", converter).split("all: ", 1)[1])
    return {(resource["kind"], resource["metadata"]["name"]): resource for resource in resources}


@dataclasses.dataclass
class Container:
    name: str
    hosts: list
    command: list
    variables: dict
    # The contents of the mounted files, by path.
    files: dict
    # Each is a command, or (scheme, port, path) with the scheme "tcp", "http" or "https".
    probes: list
    initialize: list = None
    after: list = ()


def pods(resources, secrets):
    """Returns the containers of rendered resources. `secrets` has the files of each Secret."""
    found = []
    for (kind, name), resource in resources.items():
        for index in range(resource["spec"]["replicas"] if kind in ("StatefulSet", "Deployment") else 0):
            found.append(pod(resources, secrets, f"{name}-{index}", resource["spec"]))
    return found


def hook(resources, secrets, name):
    """Returns the container of a Job."""
    return pod(resources, secrets, name, resources["Job", name]["spec"])


def pod(resources, secrets, name, workload):
    spec, labels = workload["template"]["spec"], workload["template"]["metadata"]["labels"]
    labels = labels | {"statefulset.kubernetes.io/pod-name": name}
    (container,) = spec["containers"]
    ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
    other_protocols = {key: port for key, port in ports.items() if not key.startswith(("pulsar", "http"))}
    hosts = []
    for (kind, service_name), service in resources.items():
        if kind == "Service" and service["spec"]["selector"].items() <= labels.items():
            expected = other_protocols if service_name in ("demo-protocols", name) else ports
            assert {port["name"]: port["port"] for port in service["spec"]["ports"]} == expected
            is_headless = service["spec"].get("clusterIP") == "None"
            host = f"{name}.{service_name}.apps.svc" if is_headless else f"{service_name}.apps.svc"
            hosts += [f"{host}.cluster.local", host]
            if external := service["metadata"].get("annotations", {}).get("external-dns.alpha.kubernetes.io/hostname"):
                hosts.append(external)

    def expand(text):
        return text.replace("$(POD_NAME)", name)

    def command(container):
        return [expand(word) for word in container.get("command", ["hulse"]) + container.get("args", [])]

    def value(variable):
        if "value" in variable:
            return expand(variable["value"])
        reference = variable["valueFrom"].get("secretKeyRef")
        return secrets[reference["name"]][reference["key"]] if reference else name

    def probe(described):
        if "exec" in described:
            return described["exec"]["command"]
        if "tcpSocket" in described:
            return "tcp", ports[described["tcpSocket"]["port"]], ""
        get = described["httpGet"]
        return get.get("scheme", "HTTP").lower(), ports[get["port"]], get["path"]

    files, volumes = {}, {volume["name"]: volume for volume in spec.get("volumes", [])}
    for mount in container["volumeMounts"]:
        if mount["name"] == "data":
            assert workload["volumeClaimTemplates"][0]["metadata"]["name"] == "data"
            continue
        volume = volumes[mount["name"]]
        if "emptyDir" in volume:
            contents = {".empty": ""}
        elif "secret" in volume:
            contents = secrets[volume["secret"]["secretName"]]
        else:
            contents = resources["ConfigMap", volume["configMap"]["name"]]["data"]
        files |= {f"{mount['mountPath']}/{file}": content for file, content in contents.items()}
    variables = {variable["name"]: value(variable) for variable in container["env"]}
    probes = [probe(container[kind]) for kind in PROBES if kind in container]
    initialize = next(map(command, spec.get("initContainers", [])), None)
    return Container(name, hosts, command(container), variables, files, probes, initialize)


def compose_services(*options, **variables):
    """Returns the containers of the cluster's compose file, each after those that it depends on."""
    project = json.loads(tool("docker-compose", *options, "config", "--format", "json", **variables))
    found = {}

    def add(name):
        service = project["services"][name]
        after = list(service.get("depends_on", {}))
        for other in after:
            add(other)
        entrypoint = service.get("entrypoint") or (["hulse"] if service["image"] == "hulse:latest" else [])
        secrets = [secret["source"] for secret in service.get("secrets", [])]
        files = {f"/run/secrets/{name}": variables[project["secrets"][name]["environment"]] for name in secrets}
        files |= {one["target"]: project["configs"][one["source"]]["content"] for one in service.get("configs", [])}
        probes = [service["healthcheck"]["test"][1:]] if "healthcheck" in service else []
        command = entrypoint + (service.get("command") or [])
        found[name] = Container(name, [name], command, service.get("environment", {}), files, probes, after=after)

    for name in project["services"]:
        add(name)
    return list(found.values())


class Deployment:
    """The processes of some containers. Leaving the `with` block kills them."""

    def __init__(self, folder, containers):
        self.folder, self.containers = folder, {container.name: container for container in containers}
        self.ports, self.processes = defaultdict(free_port), {}
        self.hosts = {host: container.name for container in reversed(containers) for host in container.hosts}
        self.programs = folder / "bin"
        self.programs.mkdir()
        (self.programs / "hulse").symlink_to(os.path.abspath(BINARY))
        (self.programs / "zkServer.sh").write_text(ZOOKEEPER_SCRIPT)
        (self.programs / "zkServer.sh").chmod(0o755)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.kill()
            process.wait()

    def address(self, host, port):
        return f"127.0.0.1:{self.ports[self.hosts[host], port]}"

    def localize(self, name, text):
        """Rewrites the host names, ports and paths in a setting of the container `name`."""
        # A compose service may have the name of a command or an option, so a host counts only with its port.
        hosts = "|".join(map(re.escape, sorted(self.hosts, key=len, reverse=True)))

        def rewrite(found):
            if found["host"]:
                ports = [self.ports[self.hosts[found["host"]], int(port)] for port in found["ports"].split(":")[1:]]
                return ":".join(["127.0.0.1", *map(str, ports)])
            return str(self.ports[name, int(found[0])]) if found[0].isdigit() else f"{self.folder / name}{found[0]}"

        paths = r"(?<![\w.])/(?:data|etc/hulse|secrets|run/secrets|shell)/|^/run/secrets$"
        text = text.replace("${POD_NAME}", self.containers[name].variables.get("POD_NAME", "${POD_NAME}"))
        text = re.sub(rf"(?P<host>{hosts})(?P<ports>(?::\d+)+)|{PORT}|{paths}", rewrite, text)
        return text.replace("0.0.0.0", "127.0.0.1")

    def variables(self, container):
        variables = dict(container.variables)
        if container.command[0] == "hulse":
            role = container.command[1]
            settings = "\n".join(container.files.values())
            keys = {key: port for key, port in DEFAULT_PORTS.get(role, {}).items() if f"{key}=" not in settings}
            keys |= LOOPBACK_BOOKIE if role in ("bookie", "autorecovery") else {}
            variables = IMAGE_VARIABLES | {f"PULSAR_PREFIX_{key}": str(keys[key]) for key in keys} | variables
            # Other containers must be told a name that leads to this one.
            if role in ("node", "broker", "bookie"):
                assert variables["PULSAR_PREFIX_advertisedAddress"] in container.hosts
            if variables["PULSAR_PREFIX_advertisedAddress"] in container.hosts:
                variables["PULSAR_PREFIX_advertisedAddress"] = "127.0.0.1"
        local = {key: self.localize(container.name, value) for key, value in variables.items()}
        return local | {"PATH": f"{self.programs}:{os.environ['PATH']}", "ETCDCTL_API": "3"}

    def run(self, container, command):
        command = [self.localize(container.name, word) for word in command]
        with open(self.folder / f"{container.name}.log", "ab") as log:
            variables = self.variables(container)
            return subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def log(self, name):
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def mount(self, container):
        (self.folder / container.name / "data").mkdir(parents=True, exist_ok=True)
        for path, content in container.files.items():
            file = self.folder / container.name / path.lstrip("/")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(content if "/secrets/" in path else self.localize(container.name, content))

    def start(self, *names):
        """Starts the containers, or all of them, and waits until their probes succeed."""
        containers = [self.containers[name] for name in names or self.containers]
        for container in containers:
            self.mount(container)
        # As in Kubernetes, all pods start at once, and their init containers race.
        for container in containers:
            for name in container.after:
                self.wait(name)
            self.processes[container.name] = self.run(container, container.initialize or container.command)
        initializing = {container.name: container for container in containers if container.initialize}
        while initializing:
            ended = until(lambda: [name for name in initializing if self.processes[name].poll() is not None], 120)
            for name in ended:
                assert self.processes[name].returncode == 0, self.log(name)
                container = initializing.pop(name)
                self.processes[name] = self.run(container, container.command)
        for container in containers:
            self.wait(container.name)
        return self

    def run_once(self, container):
        """Adds a container without probes, and waits until it has succeeded."""
        self.containers[container.name] = container
        (self.folder / f"{container.name}.log").write_text("")
        self.start(container.name)

    def start_until_it_runs(self, name):
        """Starts a container again after each failure, as Kubernetes does."""

        def runs():
            try:
                return self.start(name)
            except AssertionError:
                if self.processes[name].poll() is None:
                    raise
                time.sleep(1)
                return False

        until(runs, seconds=120, what=f"the start of {name}")

    def wait(self, name):
        container, process = self.containers[name], self.processes[name]
        if not container.probes:
            assert process.wait(timeout=120) == 0, self.log(name)
        for probe in container.probes:
            until(lambda probe=probe: self.succeeds(container, probe), seconds=120, what=f"the probes of {name}")

    def succeeds(self, container, probe):
        assert self.processes[container.name].poll() is None, self.log(container.name)[-3000:]
        if isinstance(probe, list):
            return self.run(container, probe).wait(timeout=60) == 0
        scheme, port, path = probe
        port = self.ports[container.name, port]
        try:
            if scheme == "tcp":
                socket.create_connection(("127.0.0.1", port), timeout=5).close()
            else:
                # The kubelet does not verify certificates.
                context = ssl._create_unverified_context() if scheme == "https" else None
                urllib.request.urlopen(f"{scheme}://127.0.0.1:{port}{path}", timeout=5, context=context).close()
        except OSError:
            return False
        return True

    def kill(self, name):
        self.processes[name].kill()

    def stop(self, name):
        self.processes[name].terminate()
        assert self.processes[name].wait(timeout=90) == 0, self.log(name)[-3000:]

    def strict_warnings(self):
        """What `hulse config check --strict` says in the containers. The installed etcd is not that of the images."""
        found = []
        for container in self.containers.values():
            program, role, *options = container.command
            if program == "hulse" and role in DEFAULT_PORTS:
                if container.name not in self.processes:
                    self.mount(container)
                files = [self.localize(container.name, word) for word in options if word.endswith(".conf")]
                command = [BINARY, "config", "check", role.replace("autorecovery", "bookie"), "--strict"]
                command += [f"--conf={file.removeprefix('--conf=')}" for file in files]
                # The test keeps all ports on loopback, but the check is to judge them as they are deployed.
                variables = self.variables(container) | {"PULSAR_PREFIX_bindAddress": "0.0.0.0"}
                variables.pop("PULSAR_PREFIX_listeningInterface", None)
                said = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120).stderr
                lines = [line for line in said.splitlines() if not re.search("known defects|--strict allows", line)]
                found += [f"{container.name}: {line}" for line in lines]
        return found

    def complaints_about_keys(self):
        lines = [line for name in self.containers for line in self.log(name).splitlines()]
        return [line for line in lines if "WARN" in line and "configuration key" in line]
