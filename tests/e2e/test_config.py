"""Configuration files as operators have them: `hulse config`, contexts, and each process started with every key."""

import os
import pathlib
import re
import subprocess

import pytest

import cluster
from hulse import BINARY, free_port

ORIGINAL = pathlib.Path(__file__).parents[2] / "crates/config/src/original.tsv"


def hulse(*arguments, **variables):
    return subprocess.run([BINARY, *map(str, arguments)], env=os.environ | variables, capture_output=True, text=True, timeout=60)


def test_show_check_and_explain(tmp_path, monkeypatch):
    monkeypatch.delenv("numIOThreads", raising=False)
    file = tmp_path / "standalone.conf"
    file.write_text("maxTenants=5\nauthenticationEnabled=false\ntokenSecretKey=data:,geheim\nmanagedLedgerPasword=geheim\n")
    shown = hulse("config", "show", "-c", file, PULSAR_PREFIX_maxTenants="7")
    assert shown.stdout == f"# {file}\nauthenticationEnabled=false\ntokenSecretKey=****\n# environment variable PULSAR_PREFIX_maxTenants\nmaxTenants=7\n"
    assert shown.stderr == "warning: unknown key managedLedgerPasword; did you mean managedLedgerPassword?\n"
    assert hulse("config", "check", "-c", file).returncode == 0
    for arguments, cause in [
        (["check", "-c", file, "--strict"], "--strict"),
        (["show", "--set", "maxTenants=5k"], "maxTenants=5k (--set) is not allowed"),
        (["check", "--set", "authenticationEnabled=true"], "set authenticationProviders"),
        (["check", "--set", "webServicePortTls=1"], "TLS needs tlsCertificateFilePath"),
        (["check", "broker"], "clusterName is not set"),
        (["check", "bookie", "--set", "metadataServiceUri=nonsense"], "metadataServiceUri"),
        (["check", "bookie", "--strict", "--set", "metadataServiceUri=zk://127.0.0.1/ledgers", "--set", "journalSyncData=false"], "journalSyncData has no effect"),
        (["check", "proxy"], "set brokerServiceURL"),
        (["explain", "maxTenant"], "did you mean maxTenants?"),
    ]:
        done = hulse("config", *arguments)
        assert done.returncode == 1 and cause in done.stderr, (arguments, done.stderr)


@pytest.mark.parametrize("defaults", ["of the original", "our own"])
def test_a_file_with_every_key_at_its_default_starts_each_process(tmp_path, defaults):
    """Beside it stands only what says where things are."""
    rows = [line.split("\t") + [""] for line in ORIGINAL.read_text().splitlines()]
    etcd, running = cluster.etcd(tmp_path / "etcd"), []
    here = {"bindAddress": "127.0.0.1", "webServicePort": 0}
    bookie = {"metadataServiceUri": f"metadata-store:{etcd.store}", "advertisedAddress": "127.0.0.1", "allowLoopback": "true"}
    bookie |= {"bookiePort": free_port(), "journalDirectories": tmp_path / "journal", "ledgerDirectories": tmp_path / "ledgers"}
    try:
        assert hulse("initialize-cluster-metadata", "-c", "c", "-md", etcd.store, "-uw", "http://127.0.0.1:1").returncode == 0
        for process, kind, places in [
            ("standalone", "standalone", here | {"brokerServicePort": 0}),
            ("bookie", "bookie", bookie | {"prometheusStatsHttpPort": free_port()}),
            ("autorecovery", "bookie", bookie | {"prometheusStatsHttpPort": free_port()}),
            ("broker", "broker", here | {"brokerServicePort": 0, "clusterName": "c", "metadataStoreUrl": etcd.store}),
            ("proxy", "proxy", here | {"servicePort": 0, "metadataStoreUrl": etcd.store}),
        ]:
            file, log = tmp_path / f"{process}.conf", tmp_path / f"{process}.log"
            original = "".join(f"{row[0]}={row[1]}\n" for row in rows)
            file.write_text(hulse("config", "show", kind, "--all").stdout if defaults == "our own" else original)
            assert file.read_text().count("\n") > 50
            arguments = ["--conf", file, *(f"--set={key}={value}" for key, value in places.items())]
            checked = hulse("config", "check", kind, "--strict", *arguments)
            # No key is the subject of a warning, but the defaults leave a cluster open.
            warnings = [line for line in checked.stderr.splitlines() if line.startswith("warning: ")]
            assert [line for line in warnings if not re.search("anyone|known defects", line)] == []
            assert checked.returncode == bool(warnings) == (process != "standalone"), checked.stderr
            running.append(subprocess.Popen([os.path.abspath(BINARY), process, *arguments], cwd=tmp_path, stdout=subprocess.PIPE, stderr=log.open("w")))
            assert b"is ready" in running[-1].stdout.readline(), log.read_text()
    finally:
        for started in running:
            started.kill()
            started.wait()
        etcd.stop()


def test_contexts_name_clusters(configured, tmp_path):
    folder = tmp_path / "hulse/contexts"
    folder.mkdir(parents=True)
    servers = {name: configured(clusterName=name) for name in ("east", "west")}
    for name, server in servers.items():
        (folder / f"{name}.conf").write_text(f"webServiceUrl={server.web}\nbrokerServiceUrl={server.url}\n")

    def east(*arguments):
        return hulse(*arguments, XDG_CONFIG_HOME=str(tmp_path), HULSE_CONTEXT="east")

    assert east("admin", "clusters", "list").stdout == "east\n"
    assert east("admin", "--context", "west", "clusters", "list").stdout == "west\n"
    assert east("admin", "--conf-file", folder / "west.conf", "clusters", "list").stdout == "west\n"
    assert east("client", "--context", "west", "produce", "t", "-m", "x").returncode == 0
    assert servers["west"].get("/admin/v2/persistent/public/default/t/stats")["msgInCounter"] == 1
    assert "context `north` does not exist (known: east, west)" in east("admin", "--context", "north", "clusters", "list").stderr
