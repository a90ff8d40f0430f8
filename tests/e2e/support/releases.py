"""Builds the `hulse` of an earlier release from the repository's history."""

import fcntl
import os
import pathlib
import shutil
import subprocess
import tempfile

import languages
from harness import ROOT

# The commit of the previous release, and the cluster version of its data.
PREVIOUS_COMMIT, PREVIOUS_VERSION = "fb0920724d02b706b92cd8c0e5e9d8bdcd5c9e99", "0.8"

CACHE = languages.BUILD / "releases"


def program(commit: str = PREVIOUS_COMMIT, repository: pathlib.Path = ROOT, cache: pathlib.Path = CACHE) -> str:
    """Returns the dev build of a commit. It is built once, and only the program is kept."""
    folder = cache / commit
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "hulse").exists():
            # After an interruption, the libraries in this directory are not compiled again.
            target = folder / "target"
            build(commit, repository, target)
            (target / "debug/hulse").rename(folder / "hulse")
            shutil.rmtree(target)
    return str(folder / "hulse")


def build(commit: str, repository: pathlib.Path, target: pathlib.Path) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=repository, capture_output=True)
    if archive.returncode != 0:
        reason = archive.stderr.decode().strip()
        raise SystemExit(f"cannot read commit {commit} ({reason}); in a shallow clone, run `git fetch --unshallow`")
    print(f"building commit {commit} in {target}", flush=True)
    # Inside the repository, cargo would also read the configuration of the present commit.
    with tempfile.TemporaryDirectory(prefix="hulse-release-") as source:
        subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
        variables = os.environ | {"CARGO_TARGET_DIR": str(target), "CARGO_INCREMENTAL": "0"}
        command = ["cargo", "build", "-p", "hulse", "-p", "unified-features"]
        subprocess.run(command, cwd=source, env=variables, check=True)
