"""The reference deployment is secured, and its load notices a loss."""

import protocol_load
import pytest
from nodes import refusal
from reference import APP, running_reference


@pytest.mark.long
def test_applications_without_special_rights_lose_nothing_in_a_restart(tmp_path):
    with running_reference(tmp_path, data_dirs=[tmp_path / "chosen"]) as reference, reference.load():
        assert (tmp_path / "chosen/FORMAT").exists()
        reference.restart(reference.all[0])

        assert "public" in reference.admin("tenants", "list")
        assert "uthoriz" in refusal(reference.tool("admin", "tenants", "list", role=APP))
        without_user = tmp_path / "anonymous.yaml"
        without_user.write_text(f"useTls: true\ntlsTrustCertsFilePath: {reference.keys.trusted}\n")
        status = [*reference.command("status"), f"--set=metadataStoreConfigPath={without_user}"]
        assert "user name is empty" in refusal(status)


def test_the_load_reports_lost_reordered_and_altered_messages():
    stream = protocol_load.Pulsar("t", [])
    stream.sent, stream.confirmed = 4, {1, 2, 3}
    for body in (stream.payload(2), stream.payload(1), stream.payload(2), b"3 of u"):
        stream.received(body)
    assert stream.violations() == [
        "t: 1 lost, first [3]",
        "t: 1 reordered, first [1]",
        "t: 1 never sent, first [b'3 of u']",
    ]
