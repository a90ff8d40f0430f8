"""`hulse bug-report` on the reference deployment: whole, without a node, and without etcd."""

import base64
import json
import subprocess

import pytest
from hulse import BINARY, until
from nodes import AFTER_A_FAULT
from reference import ADMIN, APP, SECRET, running_reference, token

PAYLOAD = "the content of a message"


def run(command, **options):
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False, **options)


def test_a_report_is_a_new_private_file(configured, tmp_path):
    server = configured()
    command = [BINARY, "bug-report", "--admin-url", server.web]
    done = run(command, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    (file,) = tmp_path.glob("hulse-report-*.json")
    assert file.name in done.stdout and file.stat().st_mode & 0o077 == 0
    (own,) = json.loads(file.read_text())["servers"].values()
    assert any("log opened" in line for line in own["log"])
    again = run([*command, file])
    assert again.returncode == 1 and "name another file" in again.stderr


@pytest.mark.long
def test_a_report_has_all_nodes_that_run_and_no_secret(tmp_path):
    key = base64.b64encode(SECRET).decode()
    with running_reference(tmp_path, tokenSecretKey=f"data:;base64,{key}") as reference:
        first, second, third = reference.all
        secrets = [key, token(ADMIN), token(APP), "of-hulse", "PRIVATE KEY", PAYLOAD]

        def report_of(*nodes):
            done = run(reference.tool("bug-report", "-"))
            assert done.returncode == 0, done.stderr
            (tmp_path / f"report-{len(nodes)}.json").write_text(done.stdout)
            assert [secret for secret in secrets if secret in done.stdout] == []
            report = json.loads(done.stdout)
            assert set(report["servers"]) == {node.id for node in nodes}, done.stderr
            assert all(f"missing: {what}" in done.stderr for what in report["unanswered"])
            return report

        published = run(reference.tool("publish", "t", role=APP), input=PAYLOAD)
        assert published.returncode == 0, published.stderr
        report = report_of(first, second, third)
        assert report["unanswered"] == {}
        for node in reference.all:
            own = report["servers"][node.id]
            assert own["settings"]["advertisedAddress"] == node.host.address
            assert own["settings"]["tokenSecretKey"] == "****"
            assert "autoRecoveryDaemonEnabled" in own["settings"]
            for name in ("hulse_build_info", "hulse_job_last_success", "hulse_missing_replica_bytes"):
                assert any(line.startswith(name) for line in own["metrics"]), name
            assert any("log opened" in line for line in own["log"])

        for node in reference.all:
            node.announce(AFTER_A_FAULT)
        refused = run(reference.tool("bug-report", "-", role=APP))
        assert (refused.returncode, refused.stdout) == (1, "")

        third.kill9()
        until(lambda: first.get("/admin/v2/alerts")["bookies"].get(third.id) == "down", 120)
        report = report_of(first, second)
        assert third.id in report["unanswered"] and "HulseServerDown" in report["health"]["alerts"]

        reference.server.process.kill()
        until(lambda: "HulseMetadataStoreUnreachable" in first.get("/admin/v2/alerts")["alerts"], 120)
        report = report_of(first, second)
        assert "HulseMetadataStoreUnreachable" in report["health"]["alerts"]
        assert all(own["warnings"] for own in report["servers"].values())
        first.kill9()
        second.kill9()
