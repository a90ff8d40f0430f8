"""Runs the code blocks of the manual in their order, as a reader does, in a network namespace whose ports are free.

| Block            | What happens                                                             |
|------------------|--------------------------------------------------------------------------|
| `sh`, `python`   | It runs. One that begins with `hulse standalone` replaces the server.    |
| `java`, `conf`   | It is saved, under the name of its class or the name in its first line.  |
| `go`, `xml`      | It is saved as `main.go` or `pom.xml`.                                   |
| `text`           | Each of its lines must be in the output of the block before it.          |
"""

import contextlib
import os
import pathlib
import re
import shlex
import signal
import subprocess
import sys

import pytest
from harness import ROOT
from hulse import BINARY

SERVER = """
if [ -n "${{server-}}" ]; then kill $server; wait $server; fi
: > server.out
{command} > server.out 2>> server.log &
server=$!
until grep --quiet 'messaging service is ready' server.out; do kill -0 $server; sleep 0.02; done
"""
STOP = 'if [ -n "${server-}" ]; then kill $server; wait $server; fi\n'
NEXT_BLOCK = "=== next block ==="
FILE_NAMES = {"go": "main.go", "xml": "pom.xml"}


def blocks(page, start="", end=None):
    """Returns the language and the text of each block of a page, or of its part between two headings."""
    text = (ROOT / page).read_text()
    text = text[text.index(start) : end and text.index(end)]
    found = re.findall(r"^```(\w+)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    assert 2 * len(found) == text.count("```"), f"{page} has a block that would not run"
    # The caller has built the binary, and is running the tests.
    return [(language, text) for language, text in found if not text.startswith("cargo ")]


def sh(text):
    return [("sh", text + "\n")]


def secured():
    """Returns the steps that a section about TLS and credentials asks its reader to take first."""
    return blocks("docs/security/tutorial.md", end="## Connect a client")


def script_of(language, text):
    if language == "sh":
        return SERVER.format(command=text.strip()) if text.startswith("hulse standalone") else text
    if language == "python":
        return f"python3 - <<'END'\n{text}END\n"
    return f"cat > {file_name(language, text)} <<'END'\n{text}END\n"


def file_name(language, text):
    if language == "java":
        return re.search(r"class (\w+)", text)[1] + ".java"
    if language == "conf":
        return text.split()[1]
    assert language in FILE_NAMES, f"cannot run a block of {language}"
    return FILE_NAMES[language]


def follow(steps, folder, programs=None, seconds=240, **variables):
    """Runs blocks and returns their output. `programs` has further commands by name. The server must not warn."""
    isolated = ["unshare", "--net", "--mount"] + (["--map-root-user"] if os.geteuid() != 0 else [])
    if subprocess.run([*isolated, "true"], capture_output=True).returncode != 0:
        pytest.skip("cannot create a network namespace")
    path = folder / "bin"
    path.mkdir()
    for name, command in ({"python3": [sys.executable]} | (programs or {})).items():
        (path / name).write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
        (path / name).chmod(0o755)
    if not (path / "hulse").exists():
        (path / "hulse").symlink_to(pathlib.Path(BINARY).resolve())
    script = "ip link set lo up\n: > server.log\n"
    script += "".join(f"echo {NEXT_BLOCK}\n{script_of(*step)}" for step in steps if step[0] != "text") + STOP
    variables = os.environ | {"PATH": f"{path}:{os.environ['PATH']}"} | variables
    with open(folder / "stdout", "w") as stdout, open(folder / "stderr", "w") as stderr:
        streams = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": stderr}
        command = [*isolated, "bash", "-euvc", script]
        shell = subprocess.Popen(command, cwd=folder, env=variables, start_new_session=True, **streams)
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            shell.wait(timeout=seconds)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    printed, errors, log = ((folder / name).read_text() for name in ("stdout", "stderr", "server.log"))
    assert shell.wait() == 0, "\n".join(text[-2000:] for text in (printed, errors, log))
    assert " WARN " not in log and " ERROR " not in log, log
    outputs = iter(printed.split(NEXT_BLOCK)[1:])
    for language, text in steps:
        if language != "text":
            output = next(outputs)
        else:
            assert all(line in output for line in text.splitlines()), f"expected {text!r} in {output!r}"
    return printed
