"""The code blocks of the guides on connectors run on a standalone server."""

from pages import blocks, follow
from wasm_support import path_with_hulse_io


def test_the_life_of_a_source_and_a_sink(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", path_with_hulse_io())
    steps = blocks("docs/processing/connectors.md", end="## Run a Java connector")
    follow(steps + blocks("docs/processing/built-in-connectors.md", end="## Sinks"), tmp_path)
