"""The cluster version and the name of a release, as an operator sees them. `runs/upgrade.py` runs the old binary."""

import contextlib
import json
import os
import re
import subprocess
import tarfile
import tomllib

import languages
import pytest
from bookies import Bookie
from cluster import Broker
from functions_support import Worker
from harness import E2E, ROOT
from hulse import BINARY, Server, until
from nodes import AFTER_A_FAULT, refusal, running_nodes
from proxies import Proxy
from pulsar_support import connected
from reference import APP, OWNER, output, running_reference

NODE = "/hulse/cluster-version-1"
PATH = "/admin/v2/hulse/cluster-version"
FINALIZE = ("cluster-version", "finalize")
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
NEWEST = VERSION.rsplit(".", 1)[0]
EARLIER = [("release-0.6.0", "0.6"), ("cluster-version-1", "0.7")]


def reminder(version):
    return f"the upgrade from cluster version {version} to {NEWEST} is not finalized"


def unpack(name, directory):
    with tarfile.open(E2E / "golden" / f"{name}.tar.gz") as archive:
        archive.extractall(directory)


def admin(server, *words):
    return output([BINARY, "admin", "--admin-url", server.web, *words])


def reminds(server):
    """Whether the metrics and the console's alerts remind of finalizing. The alerts are some seconds old."""
    expected = server.metric("hulse_upgrade_not_finalized") == 1
    until(lambda: ("HulseUpgradeNotFinalized" in server.get("/admin/v2/alerts")["alerts"]) == expected)
    return expected


def test_the_program_its_metrics_and_the_status_name_the_version_and_the_commit(tmp_path):
    languages.need("git")
    if not (ROOT / ".git").exists():
        pytest.skip("the sources are not a clone, so they have no commit")
    commit = re.fullmatch(rf"hulse {VERSION} \((\S+)\)\n", output([BINARY, "--version"]))[1]
    # Somebody may have committed since the build.
    output(["git", "-C", ROOT, "merge-base", "--is-ancestor", commit.removesuffix("-dirty"), "HEAD"])
    with running_nodes(tmp_path) as nodes:
        node = nodes.add().start()
        assert f"hulse {VERSION} ({commit}) is ready" in node.log_text()
        assert f'version="{VERSION}",commit="{commit}"}} 1\n' in node.get("/metrics/", raw=True)
        status = nodes.run("status")
        row = dict(zip(*(line.split() for line in status.splitlines()[:2]), strict=True))
        assert (row["RELEASE"], row["ADDRESS"], row["COMMIT"]) == (VERSION, node.id, commit)
        assert node.get(PATH)["version"] == NEWEST and "finalize" not in status and not reminds(node)


def test_the_chart_the_second_workspace_and_the_manual_have_the_version():
    assert tomllib.loads((ROOT / "compute/Cargo.toml").read_text())["workspace"]["package"]["version"] == VERSION
    assert re.findall(r"[vV]ersion: ([\d.]+)", (ROOT / "packaging/helm/Chart.yaml").read_text()) == [VERSION] * 2
    assert set(re.findall(r"hulse[-_](\d+\.\d+\.\d+)", (ROOT / "docs/start/install.md").read_text())) == {VERSION}


@pytest.mark.parametrize(("golden", "version"), EARLIER)
def test_a_directory_keeps_its_version_and_its_data(configured, tmp_path, golden, version):
    """In both, the tenant `public` has limits, and the subscription `s` of the topic `t` has one message left."""
    unpack(golden, tmp_path / "data0")
    server = configured()
    server.stop()
    assert json.loads(admin(server.start(), "cluster-version", "get"))["version"] == version
    assert json.loads(admin(server, "tenants", "get-limits", "public")) == {"topics": 1000}
    with connected(server) as client:
        assert client.subscribe("t", "s").receive(120_000).data() == b"waiting"


@pytest.mark.parametrize(("golden", "version"), EARLIER)
@pytest.mark.long
def test_a_growth_and_a_restore_keep_the_version(tmp_path, golden, version):
    unpack(golden, tmp_path / "node0")
    with running_nodes(tmp_path) as nodes:
        nodes.run("grow", "--data-dir", tmp_path / "node0")
        node = nodes.add(allowLoopback="true")
        node.announce(AFTER_A_FAULT)
        with node.running():
            assert node.get(PATH)["version"] == version
        store = f"--metadata-store={nodes.server.store}"
        output([BINARY, "metadata", "backup", tmp_path / "backup", store])
        nodes.etcd("deleterange", key=b"\0", range_end=b"\0")
        with node.without_metadata():
            output([BINARY, "metadata", "restore", tmp_path / "backup", "--yes", store])
        assert node.start().get(PATH)["version"] == version


@pytest.mark.parametrize(("golden", "version"), EARLIER)
def test_a_standalone_reminds_until_it_is_finalized(configured, tmp_path, golden, version):
    unpack(golden, tmp_path / "data0")
    server = configured()
    plan = admin(server, *FINALIZE)
    assert f"from {version} to {NEWEST}" in plan and "Nothing was changed. Add --yes" in plan
    assert ("  - A role can have a home namespace.\n" in plan) == (version == "0.6")
    assert f"  - No server can go back to a release before {NEWEST}.0.\n" in plan
    assert reminds(server)
    assert f"Finalized: the cluster version is now {NEWEST}" in admin(server, *FINALIZE, "--yes")
    assert not reminds(server)
    server.kill9()
    assert reminder(version) in server.process.stdout.read()
    server.announce(AFTER_A_FAULT)
    assert f"is {NEWEST}, which is the newest" in admin(server.start(), *FINALIZE, "--yes")
    server.stop()
    assert "finalize" not in server.process.stdout.read()


@pytest.mark.long
def test_finalizing_needs_only_the_reserve_of_a_full_disk(small_disk, tmp_path):
    unpack("release-0.6.0", small_disk / "data")
    server = Server(small_disk / "data")
    server.log_path = str(tmp_path / "server.log")
    with server.running():
        with open(small_disk / "ballast", "wb", buffering=0) as ballast, contextlib.suppress(OSError):
            while True:
                ballast.write(bytes(1 << 16))
        assert "free some space" in refusal([BINARY, "admin", "--admin-url", server.web, *FINALIZE, "--yes"])
        assert server.get(PATH)["version"] == "0.6" and reminds(server)
        # The log leaves more than this when it fills a disk.
        os.truncate(small_disk / "ballast", os.path.getsize(small_disk / "ballast") - (10 << 20))
        assert "Finalized" in admin(server, *FINALIZE, "--yes")
        server.kill9()
        os.unlink(small_disk / "ballast")
        assert server.start().get(PATH)["version"] == NEWEST


def test_no_kind_of_process_starts_or_stays_under_a_later_version(tmp_path):
    def changes():
        return nodes.etcd("range", key=NODE.encode())["header"]["revision"], sorted(
            (file, file.stat().st_mtime_ns) for file in (tmp_path / "node0").rglob("*") if file.is_file()
        )

    with running_nodes(tmp_path) as nodes:
        node, store = nodes.add(clusterName="test").start(), nodes.server.store
        nodes.etcd("put", key=NODE.encode(), value=b"99.1")
        assert node.process.wait(120) == 1 and "run Hulse 99.1.0 or later" in node.log_text()
        node.announce("99.1")

        before = changes()
        bookie = Bookie(tmp_path / "bookie", f"metadata-store:{store}").command()
        for command in [
            node.command(),
            Broker(tmp_path / "broker", store).command(),
            bookie,
            ["autorecovery" if word == "bookie" else word for word in bookie],
            Worker(tmp_path / "worker", node, store).command(),
            Proxy(tmp_path / "proxy", settings={"metadataStoreUrl": store}).command(),
            nodes.command("status"),
            nodes.command("remove", node.id),
            [BINARY, "shell", f"--set=metadataServiceUri=metadata-store:{store}", "autorecovery", "-d"],
            [BINARY, "metadata", "backup", tmp_path / "backup", f"--metadata-store={store}"],
            [BINARY, "initialize-cluster-metadata", "-c", "other", "-md", store, "-uw", node.web],
        ]:
            done = subprocess.run(command, capture_output=True, text=True, timeout=120)
            assert done.returncode and "run Hulse 99.1.0 or later" in done.stderr, (command, done.stderr)
            assert changes() == before, command


@pytest.mark.long
def test_only_a_superuser_finalizes_the_reference_deployment(tmp_path):
    with running_reference(tmp_path) as reference:
        # Without the node, the store is that of an upgraded cluster of 0.6.0.
        reference.server.etcdctl("del", NODE)
        for node in reference.all:
            reference.restart(node)
        assert reminder("0.6") in reference.run("status") and all(map(reminds, reference.all))
        for role in (APP, OWNER):
            assert "super-user" in refusal(reference.tool("admin", *FINALIZE, "--yes", role=role))
        assert "Nothing was changed" in reference.admin(*FINALIZE)

        reference.stop(reference.all[2])
        assert "Finalized" in reference.admin(*FINALIZE, "--yes")
        reference.restart(reference.all[2])
        assert "finalize" not in reference.run("status") and not any(map(reminds, reference.all))
