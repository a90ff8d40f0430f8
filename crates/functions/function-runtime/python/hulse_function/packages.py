"""Makes the function's modules and dependencies importable. It runs in the sandbox, because pip may run their code."""

from __future__ import annotations

import os
import site
import subprocess
import sys
from typing import Any

from .loading import SetupError


def prepare(packages: dict[str, Any]) -> None:
    """`packages` is what `runtimes/python.rs` adds to the start message."""
    libraries = [packages["dependencies"]]
    if pip := packages["pip"]:
        libraries.insert(0, os.path.join(os.environ["HOME"], "packages"))
        install(pip, libraries[0])
    sys.path[:0] = [*packages["code"], *libraries]
    for directory in libraries:
        # This reads the directory's .pth files.
        site.addsitedir(directory)


def install(pip: dict[str, Any], target: str) -> None:
    command = [sys.executable, "-m", "pip", "install", "--target", target, "--no-input", "--no-cache-dir"]
    command += ["--disable-pip-version-check", "--progress-bar", "off", *pip["arguments"]]
    # The URL of an index may contain a password, so it stays off the command line.
    indexes = {"PIP_INDEX_URL": pip["index"], "PIP_EXTRA_INDEX_URL": pip["extraIndex"]}
    environment = {**os.environ, **{name: url for name, url in indexes.items() if url}}
    done = subprocess.run(
        command, cwd=pip["directory"], env=environment, stderr=subprocess.PIPE, text=True, errors="replace", check=False
    )
    sys.stderr.write(done.stderr)
    if done.returncode != 0:
        reason = " ".join(done.stderr.splitlines()[-3:])
        raise SetupError(f"pip cannot install the dependencies ({done.returncode}): {reason[-1000:]}")
