"""`hulse health`, and the conditions that need a real etcd, real certificates or functions. Each is cured again."""

import contextlib
import json
import pathlib
import re
import resource
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import cluster
import pytest
import releases
from certificates import Authority
from conditions import curing
from ensembles import EtcdEnsemble
from functions_support import PYTHON, UP, Functions
from hulse import BINARY, until
from measuring import perf
from nodes import AFTER_A_FAULT, running_nodes
from pulsar_support import connected
from reference import APP, OWNER, running_reference

# These depend on the machine that runs the test.
OF_THE_MACHINE = re.compile("Latency|SyncSlow|DiskFilling|DiskFullSoon|EtcdOutdated")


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


@contextlib.contextmanager
def repeating(step, pause):
    """Repeats a step beside the block."""
    done = threading.Event()

    def repeat():
        while not done.wait(pause):
            step()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        running.result()


def test_an_expired_certificate_fails_the_strict_check_and_the_health_command(configured, tmp_path):
    authority = Authority(tmp_path / "keys")
    certificate, key = authority.sign("server", days=-1)
    settings = {"brokerServicePortTls": 0, "tlsCertificateFilePath": certificate, "tlsKeyFilePath": key}
    of_bookie = {"tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory", "tlsKeyStoreType": "PEM"}
    of_bookie |= {
        "tlsCertificatePath": certificate,
        "tlsKeyStore": key,
        "metadataServiceUri": "metadata-store:memory:local",
        "bookieAuthenticationEnabled": "true",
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
        node.announce(AFTER_A_FAULT)
        until_open(node, [])
        etcd.processes[2].kill()
        (case,) = until_open(node, ["EtcdMemberDown"])["EtcdMemberDown"]
        assert case["member"] == f"http://{etcd.servers[2]}"
        assert f"PROBLEM  the etcd member {case['member']} does not serve" in nodes.run("status")
        with curing(node, "HulseEtcdMemberDown"):
            etcd.processes[2].wait()
            etcd.processes[2] = subprocess.Popen(etcd.command(2, etcd.folder / "2"), stderr=subprocess.DEVNULL)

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
def test_etcd_is_outdated_until_its_members_are_upgraded(tmp_path):
    """The installed program plays both releases, with another version written into its copy."""

    def run_as(patch):
        version = cluster.etcd_version()
        series, own = version.rsplit(".", 1)
        program = tmp_path / f"etcd-{patch}"
        content = pathlib.Path(shutil.which("etcd")).read_bytes()
        program.write_bytes(content.replace(version.encode(), f"{series}.{patch * len(own)}".encode()))
        program.chmod(0o755)
        etcd.processes[2].kill()
        etcd.processes[2].wait()
        command = [program, *etcd.command(2, etcd.folder / "2")[1:]]
        etcd.processes[2] = subprocess.Popen(command, stderr=subprocess.DEVNULL)

    def listed():
        cases = node.get("/admin/v2/alerts")["alerts"].get("HulseEtcdOutdated", {}).get("worst", [])
        return ["HulseEtcdOutdated" for case in cases if case["member"] == f"http://{etcd.servers[2]}"]

    with running_nodes(tmp_path, lambda folder: EtcdEnsemble(folder, "127.0.0.1").start()) as nodes:
        (node,), etcd = nodes.start(1, transactionCoordinatorEnabled=False), nodes.server
        node.announce(AFTER_A_FAULT)
        run_as("1")
        with curing(node, "HulseEtcdOutdated", listed=listed):
            run_as("9")


@pytest.mark.long
def test_a_node_without_file_descriptors_is_not_called_down(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, victim = nodes.start(2, transactionCoordinatorEnabled=False)
        nodes.announce(AFTER_A_FAULT)
        limits = resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        until(lambda: "HulseServerStalled" in health(first).stdout, 60)
        text = health(first).stdout
        assert re.search(f"{victim.id} has been unable to open connections for .* run out of file descriptors", text)
        assert "HulseServerDown" not in text
        note = f"/hulse/nodes-1/stalls/{victim.id}".encode()
        until(lambda: nodes.stored(note), 60)
        with curing(first, "HulseServerStalled"):
            resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE, limits)
        until_open(first, [])
        until(lambda: nodes.stored(note) is None, 60)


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
        with curing(node, "HulseEtcdCompactionRefused") if is_refused else contextlib.nullcontext():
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
    with curing(server, "HulseFunctionFailing"):
        functions.run("update", "--name", "up", "--py", tmp_path / "up.py")
    until_open(server, [])

    functions.run("stop", "--name", "up")
    until_open(server, ["FunctionStopped"])
    assert health(server, "--tenant", "public").returncode == 1
    with curing(server, "HulseFunctionStopped"):
        functions.run("start", "--name", "up")
    until_open(server, [])


@pytest.mark.long
def test_a_function_throws_until_its_input_is_fixed(configured, tmp_path):
    server, text = configured(**PYTHON), b"no number"
    functions, parser = Functions(server, tmp_path), tmp_path / "parser" / "up.py"
    parser.parent.mkdir()
    parser.write_text(UP.replace("str(input).upper()", "str(int(input))"))
    functions.run(*functions.up("--processing-guarantees", "ATMOST_ONCE", py=parser))
    functions.wait_running()
    with connected(server) as client:
        producer = client.create_producer("in", batching_enabled=True)

        def send():
            for _ in range(25):
                producer.send_async(text, None)

        with repeating(send, 1), curing(server, "HulseFunctionErrors"):
            text = b"1"


@pytest.mark.long
def test_metadata_calls_are_slow_until_etcd_no_longer_stalls(tmp_path):
    with running_nodes(tmp_path) as nodes:
        (node,), stall_seconds = nodes.start(1, transactionCoordinatorEnabled=False), 1
        node.announce(AFTER_A_FAULT)

        def stall():
            nodes.server.process.send_signal(signal.SIGSTOP)
            time.sleep(stall_seconds)
            nodes.server.process.send_signal(signal.SIGCONT)

        def write():
            node.call("PUT", "/admin/v2/namespaces/public/default/properties", {"at": str(time.time())})

        with repeating(stall, 1), repeating(write, 0.2), curing(node, "HulseMetadataLatencyHigh"):
            stall_seconds = 0


@pytest.mark.long
def test_etcd_fills_until_it_has_a_larger_quota(tmp_path):
    with running_nodes(tmp_path, lambda folder: cluster.etcd(folder, f"--quota-backend-bytes={8 << 20}")) as nodes:
        (node,), etcd = nodes.start(1, transactionCoordinatorEnabled=False, etcdCompactionEnabled=False), nodes.server
        node.announce(AFTER_A_FAULT)
        for _ in range(65):
            nodes.etcd("put", key=b"/hulse/padding", value=bytes(100_000))
            # This is the load, not a wait: a forecast needs several measurements.
            time.sleep(0.3)
        with curing(node, "HulseMetadataStoreFilling", "HulseMetadataStoreFullSoon"):
            etcd.stop()
            etcd.options = []
            etcd.start()


@pytest.mark.long
def test_a_backlog_is_large_until_its_subscription_is_deleted(server):
    subscription = "/admin/v2/persistent/public/default/t/subscription/s"
    assert server.call("PUT", subscription)[0] == 204
    perf(server.url, f"produce t -m 1300 -s {4 << 20} -r 0 --disable-batching --warmup-time 0")
    with curing(server, "HulseBacklogSizeHigh"):
        assert server.call("DELETE", subscription)[0] == 204


@pytest.mark.long
def test_releases_differ_until_the_upgrade_is_finished(tmp_path):
    with running_nodes(tmp_path) as nodes:
        old = nodes.add(transactionCoordinatorEnabled=False)
        old.binary = releases.program()
        old.start()
        nodes.start(1, transactionCoordinatorEnabled=False)
        nodes.announce(AFTER_A_FAULT)

        def listed():
            return ["HulseReleasesDiffer"] * ("PROBLEM  the releases differ" in nodes.run("status"))

        with curing(old, "HulseReleasesDiffer", listed=listed):
            old.stop()
            old.binary = BINARY
            old.start()
