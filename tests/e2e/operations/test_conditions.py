"""`hulse health`, and the conditions that need a real etcd, real certificates or functions. Each is cured again."""

import json
import re
import subprocess

import pytest
from certificates import Authority
from ensembles import EtcdEnsemble
from functions_support import PYTHON, Functions
from hulse import BINARY, until
from nodes import running_nodes
from reference import APP, OWNER, running_reference

# These depend on the machine that runs the test.
OF_THE_MACHINE = re.compile("Latency|SyncSlow|DiskFilling|DiskFullSoon")


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def health(server, *options):
    return run(BINARY, "health", "--admin-url", server.web, *options)


def until_open(server, expected):
    """Waits until exactly these conditions are open, and returns their cases."""
    found = {}

    def is_reached():
        found.clear()
        found.update(server.get("/admin/v2/alerts")["alerts"])
        return {name.removeprefix("Hulse") for name in found if not OF_THE_MACHINE.search(name)} == set(expected)

    try:
        until(is_reached, 120)
    except AssertionError as error:
        raise AssertionError(json.dumps(found)) from error
    return {name.removeprefix("Hulse"): cases["worst"] for name, cases in found.items()}


def test_an_expired_certificate_fails_the_strict_check_and_the_health_command(configured, tmp_path):
    authority = Authority(tmp_path / "keys")
    certificate, key = authority.sign("server", days=-1)
    settings = {"brokerServicePortTls": 0, "tlsCertificateFilePath": certificate, "tlsKeyFilePath": key}
    of_bookie = {"tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory", "tlsKeyStoreType": "PEM"}
    of_bookie |= {
        "tlsCertificatePath": certificate,
        "tlsKeyStore": key,
        "metadataServiceUri": "metadata-store:memory:local",
    }

    def check(process, keys, *options):
        return run(BINARY, "config", "check", process, *options, *(f"--set={key}={each}" for key, each in keys.items()))

    for process, keys in (("standalone", settings), ("bookie", of_bookie)):
        lenient = check(process, keys)
        assert lenient.returncode == 0 and f"{certificate} of this configuration has expired" in lenient.stderr
        assert check(process, keys, "--strict").returncode == 1

    server = configured(tlsCertRefreshCheckDurationSec=1, **settings)
    server.announce("HulseCertificateExpired|changed TLS files are unusable")
    done = health(server)
    assert done.returncode == 2, done.stderr
    assert re.search(
        f"CRITICAL  HulseCertificateExpired\n +the certificate {certificate} of .*\n +Cure: Repl", done.stdout
    )
    assert f'hulse_certificate_expiry_timestamp_seconds{{cluster="standalone",file="{certificate}"}}' in server.get(
        "/metrics/", raw=True
    )
    own = health(server, "--tenant", "public")
    assert (own.returncode, own.stdout) == (0, "No condition is open.\n")

    authority.sign("server")
    until_open(server, [])
    assert (
        check("standalone", settings, "--strict").returncode == check("bookie", of_bookie, "--strict").returncode == 0
    )
    assert run(BINARY, "health", "--admin-url", f"{server.web}/nothing").returncode == 3


@pytest.mark.long
def test_a_missing_member_and_an_outage_of_etcd(tmp_path):
    with running_nodes(tmp_path, lambda folder: EtcdEnsemble(folder, "127.0.0.1").start()) as nodes:
        (node,), etcd = nodes.start(1, transactionCoordinatorEnabled=False), nodes.server
        node.announce(".")
        until_open(node, [])
        etcd.processes[2].kill()
        (case,) = until_open(node, ["EtcdMemberDown"])["EtcdMemberDown"]
        assert case["member"] == f"http://{etcd.servers[2]}"
        assert f"PROBLEM  the etcd member {case['member']} does not serve" in nodes.run("status")

        etcd.stop()
        until_open(node, ["MetadataStoreUnreachable", "CheckFailed"])
        done = health(node)
        assert done.returncode == 2 and "has no contact with the metadata store" in done.stdout, done.stderr
        assert 'hulse_condition{cluster="hulse",condition="HulseMetadataStoreUnreachable"' in node.get(
            "/metrics/", raw=True
        )
        etcd.start()
        until_open(node, [])


@pytest.mark.long
def test_the_reference_deployment_tells_of_a_refused_compaction_and_has_roles(tmp_path):
    with running_reference(tmp_path, etcdCompactionEnabled="true") as reference:
        node = reference.all[0]
        reference.announce("HulseEtcdCompactionRefused")
        # etcd 3.6.18 refuses this, and 3.6.5 lets every user compact.
        etcd = reference.server
        login = [f"--endpoints={etcd.url}", f"--cacert={etcd.trusted}", "--user=hulse:of-hulse"]
        is_refused = "permission denied" in run("etcdctl", *login, "--command-timeout=60s", "compact", "1").stderr
        until_open(node, ["EtcdCompactionRefused"] * is_refused)
        etcd.etcdctl("user", "grant-role", "hulse", "root")
        until_open(node, [])

        assert run(*reference.tool("health", role=OWNER)).returncode == 3
        assert run(*reference.tool("health", "--tenant=public", role=OWNER)).returncode == 0
        assert run(*reference.tool("health", "--tenant=pulsar", role=OWNER)).returncode == 3
        assert run(*reference.tool("health", "--tenant=public", role=APP)).returncode == 3


@pytest.mark.long
def test_a_function_that_fails_or_is_stopped(configured, tmp_path):
    server = configured(**PYTHON)
    server.announce("instance")
    functions, broken = Functions(server, tmp_path), tmp_path / "broken" / "up.py"
    broken.parent.mkdir()
    broken.write_text("raise RuntimeError('a secret')\n")
    functions.run(*functions.up(py=broken))
    until(lambda: any(status["numRestarts"] for status in functions.statuses()), 120, "a restart")
    (case,) = until_open(server, ["FunctionFailing"])["FunctionFailing"]
    assert (case["tenant"], case["fqfn"]) == ("public", "public/default/up") and "a secret" not in json.dumps(case)
    functions.run("update", "--name", "up", "--py", tmp_path / "up.py")
    until_open(server, [])

    functions.run("stop", "--name", "up")
    until_open(server, ["FunctionStopped"])
    assert health(server, "--tenant", "public").returncode == 1
    functions.run("start", "--name", "up")
    until_open(server, [])
