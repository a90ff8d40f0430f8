"""What `cargo xtask package` makes, from a clean folder to the first message."""

import filecmp
import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile

import pytest

from containers import IMAGE_VARIABLES
from harness import ROOT
from https_issuer import START_ISSUER
from hulse import BINARY, Server
from images import add_libraries
from pages import blocks, follow, sh

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("packages")
    # A dev build of hulse-io would take long to compress.
    stand_in = tmp_path_factory.mktemp("programs") / "io"
    stand_in.write_text("#!/bin/sh\necho io\n")
    sql_stand_in = stand_in.with_name("sql")
    sql_stand_in.write_text('#!/bin/sh\necho sql "$@"\n')
    binaries = ["--binary", BINARY, "--io-binary", stand_in, "--sql-binary", sql_stand_in]
    subprocess.run([os.environ["HULSE_XTASK"], "package", *binaries, "--out", folder], check=True, capture_output=True)
    return folder


def test_the_archive_is_unpacked_and_runs(packages, tmp_path):
    (archive,) = packages.glob("*.tar.gz")
    with tarfile.open(archive) as files:
        files.extractall(tmp_path, filter="data")
    (folder,) = tmp_path.iterdir()
    assert subprocess.check_output([folder / "hulse-io"]) == b"io\n"
    assert subprocess.check_output([folder / "hulse", "sql", "serve"]) == b"sql serve\n"
    server = Server(tmp_path / "data", "--conf", folder / "standalone.conf", binary=folder / "hulse").start()
    try:
        said = subprocess.run([folder / "pulsar-client", "--url", server.url, "produce", "t", "-m", "hello"], capture_output=True, text=True)
        assert said.returncode == 0, said.stderr
    finally:
        server.stop()


def test_the_debian_package_is_taken_by_its_tools(packages, tmp_path):
    if not shutil.which("dpkg-deb"):
        pytest.skip("dpkg-deb is missing")
    (package,) = packages.glob("*.deb")
    fields = subprocess.run(["dpkg-deb", "--field", package, "Package", "Version"], check=True, capture_output=True, text=True)
    assert fields.stdout.startswith("Package: hulse\nVersion: ")
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    assert filecmp.cmp(tmp_path / "usr/bin/hulse", BINARY, shallow=False)
    assert subprocess.check_output([tmp_path / "usr/bin/hulse-io"]) == b"io\n"
    for page, expected in [("hulse", r"hulse\-proxy(1)"), ("hulse-config", r"\-\-strict"), ("hulse-admin", r"set\-retention")]:
        assert expected in gzip.decompress((tmp_path / f"usr/share/man/man1/{page}.1.gz").read_bytes()).decode()
    units = (tmp_path / "usr/lib/systemd/system").iterdir()
    for unit in units:
        command = next(line for line in unit.read_text().splitlines() if line.startswith("ExecStart="))
        # Each names a file that the package brings.
        assert (tmp_path / command.split("--conf ")[1].split()[0].lstrip("/")).is_file(), command


def test_the_image_holds_together(packages, tmp_path):
    """Every part lies under its own digest, and leads to the next."""
    (image,) = packages.glob("*.image.tar")
    with tarfile.open(image) as files:
        files.extractall(tmp_path, filter="data")

    def blob(described):
        content = (tmp_path / "blobs" / described["digest"].replace(":", "/")).read_bytes()
        assert "sha256:" + hashlib.sha256(content).hexdigest() == described["digest"] and len(content) == described["size"]
        return content

    (listed,) = json.loads((tmp_path / "index.json").read_text())["manifests"]
    manifest = json.loads(blob(listed))
    config, (layer,) = json.loads(blob(manifest["config"])), manifest["layers"]
    blob(layer)
    assert config["rootfs"]["diff_ids"] == [layer["digest"]]
    (for_docker,) = json.loads((tmp_path / "manifest.json").read_text())
    assert (tmp_path / for_docker["Config"]).is_file() and (tmp_path / for_docker["Layers"][0]).is_file()
    with tarfile.open(tmp_path / for_docker["Layers"][0]) as root:
        assert root.getmember(config["config"]["Entrypoint"][0].lstrip("/")).mode == 0o755
        assert root.getmember("bin/hulse-io").mode == 0o755
        assert root.getmember("bin/hulse-sql").mode == 0o755


def unpack_image(packages, root=None):
    """Returns the settings of the image, and unpacks its files into `root`."""
    (image,) = packages.glob("*.image.tar")
    with tarfile.open(image) as files:
        (manifest,) = json.load(files.extractfile("manifest.json"))
        if root:
            with tarfile.open(fileobj=files.extractfile(manifest["Layers"][0])) as layer:
                layer.extractall(root, numeric_owner=True, filter="fully_trusted")
        return json.load(files.extractfile(manifest["Config"]))["config"]


def test_the_dockerfile_and_the_tests_have_the_settings_of_the_image(packages):
    config, lines = unpack_image(packages), (ROOT / "Dockerfile").read_text().split("\nFROM ")[-1].splitlines()
    variables = {f"{name}={value}" for name, value in IMAGE_VARIABLES.items()}
    assert set(config["Env"]) - {"PATH=/bin"} == variables == {line[4:] for line in lines if line.startswith("ENV ")}
    commands = {f"{key.upper()} {json.dumps(config[key])}" for key in ("Entrypoint", "Cmd")}
    assert commands | {f"USER {config['User']}", f"WORKDIR {config['WorkingDir']}"} <= set(lines)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become the user of the image")
def test_the_image_keeps_its_data_under_another_command_and_trusts_its_certificates(packages, tmp_path):
    root = tmp_path / "root"
    config, trusted = unpack_image(packages, root), root / "etc/ssl/certs/ca-certificates.crt"
    assert "BEGIN CERTIFICATE" in trusted.read_text()
    # Unlike a release, the tested binary needs libraries. A container engine would provide the other files.
    add_libraries(BINARY, root)
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    user, group = config["User"].split(":")
    enter = [shutil.which("unshare"), f"--root={root}", f"--wd={config['WorkingDir']}", f"--setuid={user}", f"--setgid={group}"]
    open_id = "--set authenticationEnabled=true --set openIDAllowedTokenIssuers=$ISSUER --set openIDAllowedAudiences=hulse"
    open_id += " --set authenticationProviders=org.apache.pulsar.broker.authentication.oidc.AuthenticationProviderOpenID"
    certificate = re.search(r"openssl .*\n.*", blocks("docs/security/tutorial.md")[0][1])[0]
    steps = sh(f"mkdir root/proc\nmount -t proc proc root/proc\n{certificate}\ncat cert.pem >> {trusted}") + START_ISSUER
    steps += sh(" ".join(["hulse", *config["Cmd"]])) + sh("hulse admin tenants create kept")
    steps += sh(f"hulse standalone --kafka {open_id}")
    steps += [*sh("curl --oauth2-bearer $(cat issued.token) localhost:8080/admin/v2/tenants"), ("text", '"kept"')]
    follow(steps, tmp_path, {"hulse": ["env", "-i", *config["Env"], *enter, *config["Entrypoint"]]})
