"""Every code block of the first programs in Java, Python and Go runs, as do those of the guides on messaging."""

import subprocess

import languages
import pytest
from pages import blocks, follow, script_of, sh

RUN = "## Run the"
JAVA, GO = "docs/start/java.md", "docs/start/go.md"


def get_the_client(page, folder):
    """Runs the blocks that download a client. They need the network, which `follow` does not have."""
    script = "".join(script_of(*step) for step in blocks(page, end=RUN))
    done = subprocess.run(["bash", "-euc", script], cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]


def on_a_server(name):
    return sh("hulse standalone") + blocks(f"docs/messaging/{name}.md")


@pytest.mark.long
def test_a_first_program_in_java_and_a_transaction(tmp_path):
    languages.need("mvn")
    get_the_client(JAVA, tmp_path)
    follow(blocks(JAVA, RUN) + on_a_server("transactions"), tmp_path, JDK_JAVA_OPTIONS="-XX:TieredStopAtLevel=1")


def test_a_first_program_in_python(tmp_path):
    follow(blocks("docs/start/python-client.md"), tmp_path)


@pytest.mark.long
def test_a_first_program_in_go(tmp_path):
    languages.need("go")
    get_the_client(GO, tmp_path)
    follow(blocks(GO, RUN), tmp_path, seconds=900)  # The first run compiles the client.


@pytest.mark.parametrize(
    "name", ["consuming", "producing", "rest", "scalable-topics", "schemas", "shadow-topics", "topics"]
)
def test_a_guide_on_messaging(name, tmp_path):
    follow(on_a_server(name), tmp_path)
