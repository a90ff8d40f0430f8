"""Operates the chart's production values on the Kubernetes of KUBECONFIG, under a checked load in all protocols.

It works in a namespace of its own, and needs helm, kubectl, volumes and the images that `support/engines.py` describes.
No step may lose a confirmed message. A planned step may pause a client for five seconds, and fail no send of
Pulsar's or Kafka's client. The other clients do not reconnect by themselves, so only their pauses count.
"""

import base64
import contextlib
import os
import pathlib
import secrets
import shlex
import tempfile
import time
from typing import Any

import engines
import pod_load
import releases
from certificates import Authority, openssl
from engines import Failed, eventually, output, refusal
from harness import ROOT
from hulse import BINARY
from long_runs import Options, exit_on_misses, report

CHART = ROOT / "packaging/helm"
PRODUCTION = {"nodes": "values-production-nodes.yaml", "cluster": "values-production.yaml"}
LONGEST_PAUSE_SECONDS = 5
CERTIFICATE_SECONDS = 120
# Every host has this label, so each counts as a zone.
ZONE_LABEL = "kubernetes.io/hostname"

# The methods of `Release`, and whether each is planned. With `upgrade`, the run begins on the previous release.
STEPS = {
    "upgrade": True,
    "roll_back": True,
    # The previous chart does not wait for DNS caches, so the manual advises against this.
    "roll_back_chart": False,
    "reconfigure": True,
    "require_password": True,
    "renew_certificate": True,
    "delete_pod": True,
    "scale": True,
    "enlarge_volumes": True,
    "lose_etcd_volume": False,
    "lose_data_volume": False,
    "delete_all_pods": False,
    "restore_metadata": False,
}


class Release(engines.Namespace):
    def __init__(self, mode: str, folder: pathlib.Path) -> None:
        super().__init__(f"hulse-check-{secrets.token_hex(3)}")
        self.mode, self.folder, self.image = mode, folder, engines.image()
        self.server, self.store = ("node", "node") if mode == "nodes" else ("broker", "bookie")
        self.authority = Authority(folder)
        self.hosts = [each for host in self.get("nodes")["items"] for each in host["status"]["addresses"]]
        self.hosts = [each["address"] for each in self.hosts if each["type"] == "InternalIP"]
        self.load: Any = None
        self.password = secrets.token_hex(24)
        self.values: dict[str, Any] = engines.image_values(self.image) | {"separateHosts": False}
        self.values["protocols"] = dict.fromkeys(["kafka", "mqtt", "amqp", "rocketmq"], True)
        for component in ("metadata", "proxy", "autorecovery", self.server, self.store):
            self.values[component] = {"resources": {"requests": {"cpu": "40m", "memory": "128Mi"}}}
        for component in ("metadata", self.store):
            self.values[component]["storage"] = {"size": "4Gi"}

    def deploy(self, chart: pathlib.Path = CHART, **replaced: Any) -> None:
        self.keep_addresses_of_proxies()
        self.apply_chart(chart, self.values | replaced, f"--values={chart / PRODUCTION[self.mode]}")

    def keep_addresses_of_proxies(self) -> None:
        """Takes the manual's step for proxies without `preStop`, whose addresses would vanish while still in use."""
        for pod in self.get("pods", "--selector=app.kubernetes.io/component=proxy")["items"]:
            if "lifecycle" not in pod["spec"]["containers"][0] and "ephemeralContainers" not in pod["spec"]:
                name, options = pod["metadata"]["name"], ["--profile=restricted", "--image-pull-policy=IfNotPresent"]
                self.kubectl("debug", name, *options, f"--image={self.image}", "--", "sleep", "1d")
                running = "--for=jsonpath={.status.ephemeralContainerStatuses[0].state.running}"
                self.kubectl("wait", running, f"pod/{name}", "--timeout=300s")

    def install(self, is_previous: bool) -> None:
        self.kubectl("label", "namespace", self.name, "pod-security.kubernetes.io/enforce=restricted")
        key = secrets.token_hex(32)
        token = output(BINARY, "tokens", "create", "--secret-key", f"data:,{key}", "--subject", "admin")
        self.apply("Secret", "hulse-jwt", stringData={"secret.key": key, "broker.token": token})
        self.apply("Secret", "hulse-etcd", stringData={"etcd.yaml": f"user: root\npassword: {self.password}\n"})
        self.issue_certificate(86_400)
        if not is_previous:
            return self.deploy()
        archive = self.folder / "chart.tar"
        output("git", "-C", ROOT, "archive", f"--output={archive}", releases.PREVIOUS_COMMIT, "packaging/helm")
        output("tar", "-xf", archive, "-C", self.folder)
        self.deploy(self.folder / "packaging/helm", **engines.image_values(engines.previous_image()))

    def issue_certificate(self, seconds: int) -> None:
        names = [f"DNS:{service}.{self.name}.svc" for service in ("demo", "demo-protocols")]
        names += [f"DNS:*.demo-{each}.{self.name}.svc.cluster.local" for each in {self.server, self.store}]
        # The tests' own client for RocketMQ expects this name.
        names.append("DNS:localhost")
        certificate, key = self.authority.sign("server", ",".join(names + [f"IP:{host}" for host in self.hosts]))
        # Only `openssl ca` takes a lifetime of less than a day.
        folder, trusted = self.folder, self.authority.certificate("authority")
        (folder / "index").write_text("")
        lines = ["[own]", f"database={folder}/index", "rand_serial=yes", "policy=any", "[any]", "commonName=supplied"]
        (folder / "ca.conf").write_text("\n".join(lines))
        options = {"config": folder / "ca.conf", "name": "own", "md": "sha256", "outdir": folder, "out": certificate}
        options |= {"cert": trusted, "keyfile": self.authority.key("authority"), "in": folder / "server.csr"}
        options["extfile"] = folder / "server.ext"
        options["enddate"] = time.strftime("%y%m%d%H%M%SZ", time.gmtime(time.time() + seconds))
        openssl("ca", "-batch", "-notext", *(f"-{name}={value}" for name, value in options.items()))
        files = {"tls.crt": certificate, "tls.key": key, "ca.crt": trusted}
        self.apply("Secret", "hulse-tls", stringData={name: pathlib.Path(files[name]).read_text() for name in files})

    def supply_ca_of_api(self) -> None:
        """A controller manager without `--root-ca-file` gives pods no CA, so an overlay brings that of KUBECONFIG."""
        if self.get("configmap/kube-root-ca.crt")["data"]["ca.crt"]:
            return
        query = "--output=jsonpath={.clusters[0].cluster.certificate-authority-data}"
        authority = base64.b64decode(self.kubectl("config", "view", "--minify", "--flatten", query)).decode()
        self.apply("ConfigMap", "api", data={"ca.crt": authority})
        sources = [{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "api"}}]
        volume = {"name": "account", "projected": {"sources": sources}}
        self.values[self.store]["podTemplate"] = {"spec": {"volumes": [volume]}}

    def bookie_id(self, number: int) -> str:
        return f"demo-{self.store}-{number}.demo-{self.store}.{self.name}.svc.cluster.local:3181"

    def admin(self, *words: str) -> str:
        return self.inside(f"demo-{self.server}-0", "hulse", "admin", *words)

    def node(self, *words: str) -> str:
        return self.inside("demo-node-0", "hulse", "node", *words, "--conf=/etc/hulse/node.conf")

    def etcdctl(self, *words: str) -> str:
        return self.inside("demo-metadata-1", "etcdctl", *words)

    def expect_stores(self, count: int) -> None:
        assert self.admin("bookies", "list-bookies").count('"bookieId"') == count
        if self.mode == "nodes":
            assert f"{count} of {count} nodes are up" in (status := self.node("status", "--wait")), status
        self.verify()

    def verify(self, options: str = "--replicas") -> None:
        """The consumers have read most messages at once, so they would not notice that a replica is gone."""
        # The exit code 3 stands for orphans, which a crash may leave.
        found = self.inside(f"demo-{self.server}-0", "sh", "-c", f"hulse verify {options} public/default || [ $? = 3 ]")
        assert " 0 damaged, 0 unchecked" in found, found

    def retire(self, number: int) -> None:
        if self.mode == "nodes":
            self.node("remove", self.bookie_id(number))
        else:
            shell = ["hulse", "shell", "--conf", "/etc/hulse/bookie.conf"]
            self.inside("demo-bookie-0", *shell, "decommissionbookie", "--bookieid", self.bookie_id(number))

    def lose_volume(self, pod: str) -> None:
        self.kubectl("delete", f"pvc/data-{pod}", f"pod/{pod}")
        eventually(lambda: self.get(f"pvc/data-{pod}", f"pod/{pod}"), "the new claim")
        try:
            self.kubectl("wait", "--for=condition=PodScheduled", f"pod/{pod}", "--timeout=20s")
        except Failed:
            # The scheduler has seen the pod with its old claim, and would try again only after five minutes.
            self.kubectl("delete", f"pod/{pod}")

    def upgrade(self) -> None:
        assert "out of etcd, because it lacks the Secret hulse-etcd" in refusal(self.deploy)
        self.values["metadata"]["authentication"] = {"enabled": False}
        self.deploy()

    def roll_back(self) -> None:
        self.deploy(**engines.image_values(engines.previous_image()))

    def roll_back_chart(self) -> None:
        self.helm("rollback", "demo", "1")
        self.settle()

    def reconfigure(self) -> None:
        """Replaces every pod, with an overlay, another user, zones and node ports."""
        # Kubernetes assigns the first 86 node ports last.
        port = 30_000 + secrets.randbelow(80)
        self.values["protocols"]["nodePorts"] = {"kafka": port}
        self.values["zones"] = {"enabled": True, "label": ZONE_LABEL}
        self.values["podTemplate"] = {"metadata": {"annotations": {"example.com/team": "streams"}}}
        self.values["proxy"]["podTemplate"] = {"spec": {"securityContext": {"runAsUser": 123_456, "runAsGroup": 0}}}
        self.supply_ca_of_api()
        self.deploy()
        racks = self.admin("bookies", "racks-placement")
        advertised = []
        for number in range(3):
            host = self.get("node", self.get("pod", f"demo-{self.store}-{number}")["spec"]["nodeName"])
            assert f"{self.bookie_id(number)}={{rack=/{host['metadata']['labels'][ZONE_LABEL]}}}" in racks, racks
            advertised.append(f"{self.get('pod', f'demo-{self.server}-{number}')['status']['hostIP']}:{port + number}")
        assert self.load("brokers", advertised[0]) == sorted(advertised)

    def require_password(self) -> None:
        """Switches etcd's authentication on, off and on again."""
        read = ["get", "--keys-only", "/admin/clusters/demo"]
        for is_enabled in (True, False, True):
            self.values["metadata"]["authentication"] = {"enabled": is_enabled}
            self.deploy()
            if is_enabled:
                assert "user name is empty" in refusal(lambda: self.etcdctl(*read))
            else:
                assert self.etcdctl(*read) == "/admin/clusters/demo"
        without = self.values["metadata"] | {"authentication": {"enabled": False, "secret": ""}}
        assert "would lock the servers out of etcd" in refusal(lambda: self.deploy(metadata=without))
        self.admin("namespaces", "unload", "public/default")

    def renew_certificate(self) -> None:
        """All servers load a certificate that soon expires, and then its successor. New connections follow."""
        pods, expiry = self.pods(self.server, self.store, "proxy"), time.time() + CERTIFICATE_SECONDS

        def reloads(pod: str) -> int:
            return self.kubectl("logs", pod).count("reloaded changed TLS files")

        for seconds in (CERTIFICATE_SECONDS, 86_400):
            before = {pod: reloads(pod) for pod in pods}
            self.issue_certificate(seconds)
            # A change of a pod makes the kubelet update its Secrets at once.
            self.kubectl("annotate", "pods", *pods, "--overwrite", f"example.com/lifetime={seconds}")
            for pod, count in before.items():
                eventually(lambda pod=pod, count=count: reloads(pod) > count, f"{pod} to reload")
        time.sleep(max(0, expiry + 5 - time.time()))
        self.kubectl("delete", f"pod/demo-{self.server}-0")
        self.settle()
        assert self.admin("brokers", "healthcheck") == "ok"

    def delete_pod(self) -> None:
        self.kubectl("delete", f"pod/demo-{self.store}-1")
        self.settle()

    def scale(self) -> None:
        """Goes from three to four servers and back. The fourth node then returns to the volume that it has left."""
        for count in (4, 3, 4) if self.mode == "nodes" else (4, 3):
            self.values[self.server]["replicas"] = self.values[self.store]["replicas"] = count
            self.deploy()
            if count == 3 and self.mode == "cluster":
                self.retire(3)
            self.expect_stores(count)
            if count == 4:
                # The next ledgers use the new server too.
                self.admin("namespaces", "unload", "public/default")
                too_few = {self.store: self.values[self.store] | {"replicas": 2}}
                assert "this upgrade would lose" in refusal(lambda values=too_few: self.deploy(**values))

    def enlarge_volumes(self) -> None:
        """Follows the commands in the chart's refusal."""
        pods = ["get", "pods", "--output=jsonpath={.items[*].metadata.uid}"]
        before = self.kubectl(*pods)
        self.values[self.store]["storage"]["size"] = "5Gi"
        patch, orphan = (shlex.split(line) for line in refusal(self.deploy).splitlines() if "  kubectl" in line)
        try:
            output(*patch)
            assert self.get("pvc", f"data-demo-{self.store}-2")["spec"]["resources"]["requests"]["storage"] == "5Gi"
        except Failed as failure:
            assert "must support resize" in str(failure), failure
            print("NOT RUN: the change of the claims, because their storage class cannot enlarge volumes")
        output(*orphan)
        self.deploy()
        assert self.kubectl(*pods) == before, "pods were replaced"

    def lose_etcd_volume(self) -> None:
        def members() -> set[str]:
            return set(self.etcdctl(f"--user=root:{self.password}", "member", "list").splitlines())

        before = members()
        self.lose_volume("demo-metadata-0")
        self.settle()
        (new,) = (after := members()) - before
        assert len(after) == 3 and ", started, demo-metadata-0," in new, after

    def lose_data_volume(self) -> None:
        self.lose_volume(f"demo-{self.store}-1")
        self.retire(1)
        self.settle()
        self.expect_stores(self.values[self.store].get("replicas", 3))

    def delete_all_pods(self) -> None:
        self.kubectl("delete", "pods", "--selector=app.kubernetes.io/instance=demo", "--grace-period=1")
        self.settle()

    def restore_metadata(self) -> None:
        """Loses all volumes of etcd after a backup, and follows the manual."""
        pod, conf, copy = f"demo-{self.server}-0", f"--conf=/etc/hulse/{self.server}.conf", self.folder / "backup"

        def stop_servers() -> None:
            sets = ["node"] if self.mode == "nodes" else ["broker", "bookie", "autorecovery"]
            workloads = ["deployment/demo-proxy", *(f"statefulset/demo-{each}" for each in sets)]
            self.kubectl("delete", "--cascade=foreground", *workloads)

        self.inside(pod, "hulse", "metadata", "backup", conf, "/tmp/backup")
        self.kubectl("cp", f"{pod}:/tmp/backup", copy)
        # The backup does not know the next ledgers.
        self.admin("namespaces", "unload", "public/default")
        self.kubectl("delete", "--cascade=foreground", "statefulset/demo-metadata")
        self.kubectl("delete", "pvc", *(f"data-demo-metadata-{number}" for number in range(3)))
        stop_servers()
        self.deploy(metadata=self.values["metadata"] | {"restoring": True})
        self.kubectl("cp", copy, f"{pod}:/tmp/backup")
        self.inside(pod, "hulse", "metadata", "restore", conf, "/tmp/backup", "--yes")
        stop_servers()
        self.deploy()
        self.verify("")
        # The bookie that stopped first lacks the entries that the other two still confirmed.
        self.inside(pod, "sh", "-c", "hulse verify --replicas --repair --yes public/default || [ $? = 3 ]")
        self.verify()

    def play(self, step: str) -> None:
        began = time.monotonic()
        getattr(self, step)()
        figures = self.load("figures")
        pauses = ", ".join(f"{name} {each['pause']:.1f}/{each['silence']:.1f}" for name, each in figures.items())
        failed = [each["failed"] for name, each in figures.items() if name.startswith(("pulsar", "kafka"))]
        longest = max(each[name] for each in figures.values() for name in ("pause", "silence"))
        is_smooth = not any(failed) and longest <= LONGEST_PAUSE_SECONDS
        confirmed, lost = (sum(each[name] for each in figures.values()) for name in ("confirmed", "lost"))
        repeated = sum(sum(figures[name]["failed"].values()) for name in ("mqtt", "amqp", "rocketmq"))
        line = f"{self.mode}, {step}: {time.monotonic() - began:.0f} s; {confirmed} confirmed, {lost} lost"
        line += f"; failed sends: {[*filter(None, failed)] or 0}; reconnections of the other publishers: {repeated}"
        line += f"; longest pauses of publisher/consumer in s: {pauses}"
        report(line, not lost and (is_smooth or not STEPS[step]))

    def remove(self) -> None:
        with contextlib.suppress(Failed):
            self.helm("uninstall", "demo")
        self.kubectl("delete", "namespace", self.name)


def run(release: Release, steps: list[str]) -> None:
    began = time.monotonic()
    release.install(is_previous="upgrade" in steps)
    print(f"{release.mode}, install in {release.name}: {time.monotonic() - began:.0f} s", flush=True)
    with pod_load.running(release, release.image) as release.load:
        release.load("figures")
        for step in steps:
            release.play(step)
        end = release.load("finish")
        violations = end["violations"]
        report(f"{release.mode}: {end['confirmed']} confirmed messages; violations: {violations or 0}", not violations)


def main() -> None:
    options = Options("kubernetes", __doc__)
    options.add_list("--modes", PRODUCTION, "The modes of the chart")
    options.add_list("--steps", STEPS, "What to do after the installation, in this order")
    options.add("--keep", False, "Leave the namespace in place")
    arguments = options.parse_args()
    if not os.environ.get("KUBECONFIG"):
        options.error("set KUBECONFIG to a cluster for tests")
    for mode in arguments.modes:
        with tempfile.TemporaryDirectory() as folder:
            release = Release(mode, pathlib.Path(folder))
            release.kubectl("create", "namespace", release.name)
            try:
                run(release, arguments.steps)
            except Exception:
                print(release.kubectl("get", "pods,pvc"), release.kubectl("events", "--types=Warning"), sep="\n")
                raise
            finally:
                if not arguments.keep:
                    release.remove()
    exit_on_misses()


if __name__ == "__main__":
    main()
