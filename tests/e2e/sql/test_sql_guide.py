"""The code blocks of the guide on SQL run on a standalone server."""

import languages
from pages import blocks, follow, sh
from wasm_support import BUILD


def test_queries_in_the_terminal_and_with_psql(tmp_path):
    languages.need("psql")
    *terminal, (_, serve), psql, answer = blocks("docs/processing/sql.md", end="## The query page")
    port = sh(f"{serve.strip()} &\nuntil (: < /dev/tcp/127.0.0.1/5432); do kill -0 $!; sleep 0.2; done")
    # With the default priority of queries, the tests that run beside them would leave them no time.
    programs = {"hulse-sql": [BUILD / "debug/hulse-sql", "--normal-priority"]}
    follow([*sh("hulse standalone"), *terminal, *port, psql, answer], tmp_path, programs)
