"""The README and the first steps, tried line by line in their order, as on a new machine."""

import os
import pathlib
import re
import subprocess
import sys

import pytest

from hulse import BINARY

ROOT = pathlib.Path(__file__).parents[2]

# The ports are those of the README: a network of its own has them free.
BEGIN = "ip link set lo up\n"
# The one before ends first.
SERVER = """
if [ -n "${{server-}}" ]; then kill $server; wait $server; fi
: > server.out
{command} > server.out 2>> server.log &
server=$!
until grep --quiet 'messaging service is ready' server.out; do kill -0 $server; sleep 0.01; done
"""
END = "kill $server\nwait $server\n"


def shell(language, text):
    """A block as somebody in a terminal enters it, with a second one for the servers."""
    if language == "python":
        return f"python3 - <<'END'\n{text}END\n"
    return SERVER.format(command=text.strip()) if text.startswith("hulse standalone") else text


def follow(page, tmp_path):
    """Returns what was printed. Blocks of text are lines that have to be in it."""
    own_network = ["unshare", "--net"] + (["--map-root-user"] if os.geteuid() != 0 else [])
    if subprocess.run([*own_network, "true"], capture_output=True).returncode != 0:
        pytest.skip("a network of its own cannot be had here")
    blocks = re.findall(r"```(\w+)\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    # Building and testing is what the caller does already.
    blocks = [(language, text) for language, text in blocks if "cargo" not in text]
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "hulse").symlink_to(pathlib.Path(BINARY).resolve())
    (programs / "python3").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    (programs / "python3").chmod(0o755)
    script = BEGIN + "".join(shell(language, text) for language, text in blocks if language != "text") + END
    done = subprocess.run(
        [*own_network, "bash", "-euxc", script],
        cwd=tmp_path, env={**os.environ, "PATH": f"{programs}:{os.environ['PATH']}"},
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60,
    )
    log = (tmp_path / "server.log").read_text()
    assert done.returncode == 0, done.stderr + log
    assert " WARN " not in log and " ERROR " not in log, log
    for line in "".join(text for language, text in blocks if language == "text").splitlines():
        assert line in done.stdout, done.stdout
    return done.stdout


def test_what_the_readme_says_works(tmp_path):
    printed = follow("README.md", tmp_path)
    for expected in ["1 messages successfully produced", "content:hello", '"msgInCounter":1', "b'hello'", "b'for your eyes only'"]:
        assert expected in printed, printed
    assert {"HELLO", "SAFE"} <= set(printed.splitlines()), printed


def test_getting_started(tmp_path):
    follow("docs/start/getting-started.md", tmp_path)
