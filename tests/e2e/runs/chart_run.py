"""Installs and upgrades the Helm chart on a private Kubernetes API server: cargo xtask chart

It needs helm, etcd, kubectl, kube-apiserver and kube-controller-manager on the PATH. The controllers create the pods,
which must pass restricted pod security and a memory quota. There is no node, so no container runs.
"""

import argparse
import contextlib
import json
import pathlib
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator

from certificates import Authority
from containers import PACKAGING, tool
from hulse import free_port, until

PROGRAMS = ["helm", "etcd", "kubectl", "kube-apiserver", "kube-controller-manager"]
CHART = PACKAGING / "helm"
PRODUCTION = f"--values={CHART}/values-production.yaml"
PROTOCOLS = ",".join(f"protocols.{name}=true" for name in ("kafka", "mqtt", "amqp", "rocketmq"))
RELEASED_COMMIT = "4beaa29"


@contextlib.contextmanager
def control_plane(folder: pathlib.Path) -> Iterator[str]:
    """Runs the servers on loopback, and yields the option with which a client finds them."""
    authority, token, port = Authority(folder / "certificates"), secrets.token_hex(), free_port()
    certificate, key = authority.sign("server", rsa=True)
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": authority.certificate("authority")}
    config = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (folder / "config").write_text(json.dumps(config))
    kubeconfig = f"--kubeconfig={folder}/config"
    etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    with contextlib.ExitStack() as cleanup:

        def start(program: str, *arguments: str, **options: object) -> subprocess.Popen[bytes]:
            arguments += tuple(f"--{name.replace('_', '-')}={value}" for name, value in options.items())
            with open(folder / f"{program}.log", "wb") as log:
                process = cleanup.enter_context(subprocess.Popen([program, *arguments], stdout=log, stderr=log))
            cleanup.callback(process.kill)
            return process

        start(
            "etcd",
            data_dir=folder / "etcd",
            listen_client_urls=etcd,
            advertise_client_urls=etcd,
            listen_peer_urls=peer,
            initial_advertise_peer_urls=peer,
            initial_cluster=f"default={peer}",
        )
        api_server = start(
            "kube-apiserver",
            etcd_servers=etcd,
            # The cache needs a newer etcd than Debian's.
            watch_cache="false",
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            endpoint_reconciler_type="none",
            secure_port=port,
            tls_cert_file=certificate,
            tls_private_key_file=key,
            token_auth_file=folder / "tokens.csv",
            authorization_mode="RBAC",
            service_account_issuer=server["server"],
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_cluster_ip_range="192.0.2.0/24",
        )

        def is_ready() -> bool:
            assert api_server.poll() is None, (folder / "kube-apiserver.log").read_text()[-3000:]
            return subprocess.run(["kubectl", kubeconfig, "get", "--raw=/readyz"], capture_output=True).returncode == 0

        until(is_ready, 180, "the API server")
        controllers = "deployment,replicaset,statefulset,resourcequota,serviceaccount"
        start("kube-controller-manager", kubeconfig, secure_port=0, leader_elect="false", controllers=controllers)
        yield kubeconfig


class Namespace:
    """A namespace with restricted pod security, for the release `demo`."""

    def __init__(self, kubeconfig: str, name: str, quota: str = "") -> None:
        self.name, self.options = name, [kubeconfig, f"--namespace={name}"]
        self.kubectl("create", "namespace", name)
        self.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        if quota:
            self.kubectl("create", "quota", "memory", f"--hard=limits.memory={quota},requests.memory={quota}")
            until(self.used_quota, 120, "the quota controller")

    def kubectl(self, *arguments: str) -> str:
        return tool("kubectl", *self.options, "--cache-dir=", *arguments)

    def used_quota(self) -> str:
        return self.kubectl("get", "quota", "memory", r"--output=jsonpath={.status.used.limits\.memory}")

    def apply(self, values: str, *options: str, chart: pathlib.Path = CHART) -> str:
        # Helm would wait for the pod of a hook.
        words = ["upgrade", "--install", "--no-hooks", "demo", chart, f"--set={values}", *options]
        return tool("helm", *self.options, *words)

    def expect_pods(self, count: int, account: str) -> None:
        query = ["get", "pods", "--output=jsonpath={.items[*].spec.serviceAccountName}"]
        try:
            until(lambda: self.kubectl(*query).split() == [account] * count, 120, f"{count} pods")
        except AssertionError:
            sys.exit(self.kubectl("get", "pods,events"))
        print(f"{self.name}: {count} pods are admitted", flush=True)

    def expect_refusal(self, values: str, reason: str = "this upgrade would lose") -> None:
        try:
            self.apply(values, "--reuse-values")
        except ValueError as error:
            assert reason in str(error), error
            print(f"{self.name}: the upgrade to {values[:60]} is refused", flush=True)
        else:
            sys.exit(f"{self.name}: the upgrade to {values} was accepted")


def check_installations(kubeconfig: str) -> None:
    for store, other in [("etcd", "zookeeper"), ("zookeeper", "etcd")]:
        cluster = Namespace(kubeconfig, store, quota="16Gi")
        values = f"metadata.store={store},{PROTOCOLS},protocols.externalDomain=test"
        notes = cluster.apply(values + ",metadata.authentication=null" * (store == "zookeeper"), PRODUCTION)
        assert "WARNING" not in notes, notes
        cluster.expect_pods(12, "demo")
        until(lambda cluster=cluster: cluster.used_quota() == "13Gi", 120, "the quota to count all pods")
        for values in (f"metadata.store={other}", "metadata.replicas=1", "metadata.replicas=5"):
            cluster.expect_refusal(values)
        cluster.apply("bookie.replicas=4", "--reuse-values")
        cluster.expect_pods(13, "demo")

    nodes = Namespace(kubeconfig, "nodes")
    nodes.apply(f"mode=nodes,{PROTOCOLS},protocols.externalDomain=test")
    nodes.expect_pods(8, "default")
    for values in ("mode=cluster", "mode=standalone", "metadata.store=zookeeper"):
        nodes.expect_refusal(values)
    nodes.apply("node.replicas=4", "--reuse-values")
    nodes.expect_pods(9, "default")

    standalone = Namespace(kubeconfig, "standalone", quota="1Gi")
    notes = standalone.apply(f"resources.limits.memory=1Gi,{PROTOCOLS},replicaCount=2")
    assert "no effect: replicaCount" in notes, notes
    standalone.expect_pods(1, "default")
    standalone.expect_refusal("mode=cluster")


def check_password_of_etcd(kubeconfig: str) -> None:
    release = Namespace(kubeconfig, "password")
    release.apply("mode=nodes")
    release.expect_pods(8, "default")
    release.expect_refusal("metadata.authentication.secret=first", "needs the Secret first")
    release.kubectl("create", "secret", "generic", "first", "--from-literal=etcd.yaml=user: root")
    enabled = "metadata.authentication.secret=first,metadata.authentication.enabled=true"
    release.expect_refusal(enabled, "because it lacks the Secret first")

    release = Namespace(kubeconfig, "required")
    release.apply(f"mode=nodes,{enabled}")
    assert "pre-upgrade" not in tool("helm", *release.options, "get", "hooks", "demo")
    release.expect_refusal("metadata.authentication.secret=second", "would lock the servers out")
    release.apply("metadata.authentication.enabled=false", "--reuse-values")
    assert "pre-upgrade,post-install" in tool("helm", *release.options, "get", "hooks", "demo")
    release.apply("metadata.authentication.secret=", "--reuse-values")


def check_upgrades(kubeconfig: str, folder: pathlib.Path) -> None:
    tool("git", "archive", f"--output={folder}/released.tar", RELEASED_COMMIT, CHART)
    tool("tar", "-xf", folder / "released.tar", "-C", folder)
    released = Namespace(kubeconfig, "released")
    released.apply("mode=cluster,metadata.replicas=1", chart=folder / CHART)
    released.expect_pods(10, "default")
    url = "etcd:http://demo-metadata-0.demo-metadata.released.svc.cluster.local:2379"
    for values in ("mode=standalone", "metadata.store=zookeeper", "metadata.url=zk:a.test:2181", f"metadata.url={url}"):
        released.expect_refusal(values)
    claims = ["get", "statefulsets", "--output=jsonpath={.items[*].spec.volumeClaimTemplates}"]
    before = released.kubectl(*claims)
    released.apply("mode=cluster", "--reuse-values")
    assert released.kubectl(*claims) == before, "the upgrade from the released chart changes the volumes"

    released.apply(f"metadata.url=zk:a.test:2181,metadata.movedFrom={url}", "--reuse-values")
    released.apply(r"metadata.url=zk:a.test:2181\,b.test:2181", "--reuse-values")
    for values in ("metadata.url=zk:c.test:2181", "metadata.url=zk:a.test:2181/other", "metadata.url="):
        released.expect_refusal(values)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        packages = "kubernetes-helm, etcd, kubernetes-client and kubernetes-server"
        sys.exit(f"not on the PATH: {', '.join(missing)}; install conda-forge's {packages}")
    with tempfile.TemporaryDirectory() as folder, control_plane(pathlib.Path(folder)) as kubeconfig:
        check_installations(kubeconfig)
        check_password_of_etcd(kubeconfig)
        check_upgrades(kubeconfig, pathlib.Path(folder))
    print("all checks passed")


if __name__ == "__main__":
    main()
