"""The build of the manual's site finds the defects that it promises to find, and its search follows its rules."""

import runpy
import subprocess
import types

import languages
import pytest
from harness import ROOT

PROGRAMS = ROOT / "xtask/manual"
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(PROGRAMS)
    site = types.SimpleNamespace(**runpy.run_path(str(PROGRAMS / "build_site.py")))
INDEX = "# Index\n\n[This](first.md).\n\n| Task | Pages |\n|---|---|\n| Run it | [A](run/a.md#x), [B](first.md) |\n"
MANUAL = {"README.md": "# Hulse\n", "docs/README.md": INDEX, "docs/first.md": "# First\n", "docs/run/a.md": "# Run\n"}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def stage(folder, files):
    """Returns mdBook's sources for `MANUAL` with further or other `files`."""
    site.stage(write(folder / "repository", MANUAL | files), folder / "src")
    found = (path for path in (folder / "src").rglob("*") if path.is_file())
    return {str(path.relative_to(folder / "src")): path.read_text() for path in found}


def test_the_navigation_has_each_page_of_the_index_once_under_its_title(tmp_path):
    lines = [line for line in stage(tmp_path, {})["SUMMARY.md"].splitlines() if line]
    before_the_table = ["[Hulse](README.md)", "[Index](docs/README.md)", "[First](docs/first.md)"]
    assert lines[1:6] == [*before_the_table, "# Run it", "- [Run](docs/run/a.md)"]


def test_source_files_directories_and_images_come_along(tmp_path):
    links = "[code](../demo/a.py) [demo](../demo#start) ![plot](a.svg) `[code](not-a-link)` [web](https://example.com)"
    files = {"docs/first.md": links, "demo/a.py": "print()\n", "demo/README.md": "# Demo\n", "docs/a.svg": "<svg/>"}
    sources = stage(tmp_path, files)
    assert sources["docs/first.md"] == links.replace("a.py", "a.py.md").replace("demo#", "demo/README.md#")
    assert "````py\nprint()\n````" in sources["demo/a.py.md"]
    assert sources["docs/a.svg"] == "<svg/>"
    assert sources["SUMMARY.md"].endswith("- [Demo](demo/README.md)\n- [a.py](demo/a.py.md)\n")


def test_the_search_leaves_out_the_index_the_changelog_and_source_files(tmp_path):
    files = {"docs/first.md": "[changes](../CHANGELOG.md) [code](../a.py)", "CHANGELOG.md": "# Changes\n", "a.py": ""}
    searched = site.stage(write(tmp_path / "repository", MANUAL | files), tmp_path / "src")
    assert list(searched) == ["README.html", "docs/first.html", "docs/run/a.html"]


def test_earlier_releases_are_a_part_of_the_navigation_and_are_not_searched(tmp_path):
    files = {f"docs/releases/{name}.md": f"# Hulse {name}\n" for name in ("0.9.0", "0.10.0")}
    searched = site.stage(write(tmp_path / "repository", MANUAL | files), tmp_path / "src")
    assert list(searched) == ["README.html", "docs/first.html", "docs/run/a.html"]
    part = "# Earlier releases\n\n- [Hulse 0.10.0](docs/releases/0.10.0.md)\n- [Hulse 0.9.0](docs/releases/0.9.0.md)\n"
    assert part in (tmp_path / "src/SUMMARY.md").read_text()


def test_each_weight_of_the_search_names_a_part_of_the_manual():
    parts = site.navigation((ROOT / site.INDEX).read_text())
    starts = [start for group in site.SEARCH_WEIGHTS for start in group]
    # `stage` adds the part of the examples.
    assert [start for start in starts if not any(part.startswith(start) for part in parts)] == ["Examples"]


def test_the_first_result_of_a_search(tmp_path):
    languages.need("mdbook")
    languages.need("node")
    tls = "## TLS\n\nRenew the certificate.\n\n"
    table = "## Table\n\n| Key |\n|---|\n| `maxWidgetSize` |\n" + "| red |\n| apple |\n| ledger |\n" * 5
    files = {
        "docs/README.md": INDEX + "| Look up | [Keys](keys.md) |\n| Use it | [Guide](guide.md) |\n",
        "docs/run/a.md": "# X\n\n" + "Filler. " * 100,
        "docs/keys.md": "# Keys\n\n" + tls,
        "docs/guide.md": f"# Guide\n\n{tls}{table}\n## Ledgers\n\nText.\n\n## Fruit\n\nAn apple turns red.\n",
    }
    expected = {
        "certificate": "tls",  # A guide comes before the reference.
        "how do I renew my zebra": "tls",  # No word is required.
        "ssl": "tls",
        "certifi": "tls",
        "certifciate": "tls",
        "ledger": "ledgers",  # A heading beats repetitions.
        "apple red": "fruit",  # One sentence beats scattered rows.
        "maxWidgetSize": "table",
        "widget size": "table",
    }
    built = site.build(write(tmp_path / "repository", MANUAL | files), tmp_path / "out").parent
    command = ["node", PROGRAMS / "search.cjs", built, *expected, "zebra", "the"]
    lines = subprocess.check_output(command, text=True).splitlines()
    first = {query: lines[lines.index(query) + 1].split()[0].removeprefix("docs/guide.html#") for query in expected}
    assert first == expected
    assert lines[-2:] == ["zebra", "the"]


@pytest.mark.parametrize(
    "files, error",
    [
        ({"docs/new.md": "# New\n", "docs/first.md": "[new](new.md)"}, "docs/new.md is missing from the navigation"),
        ({"docs/run/a.md": "[gone](../../gone.rs)"}, "docs/run/a.md: there is no file gone.rs"),
        ({"README.md": '<img src="docs/gone.png">'}, "README.md: there is no file docs/gone.png"),
        ({"docs/README.md": INDEX + "| More | [C](c.md) |\n"}, "docs/README.md: there is no file docs/c.md"),
    ],
)
def test_a_defect_of_the_pages_fails_the_build(tmp_path, files, error):
    with pytest.raises(site.ManualError, match=error):
        stage(tmp_path, files)


def test_links_of_the_built_site_need_their_file_and_their_anchor(tmp_path):
    links = ["#own", "#other", "../b.html#größe", "../b.html#own", "b.html", "https://example.com/#any"]
    page = '<h1 id="own">' + "".join(f'<a href="{link}">' for link in links) + '<img src="gone.png">'
    assert site.broken_links(write(tmp_path, {"docs/a.html": page, "b.html": '<h2 id="größe">'})) == [
        "docs/a.html: the link #other leads to no heading",
        "docs/a.html: the link ../b.html#own leads to no heading",
        "docs/a.html: the link b.html leads to no file",
        "docs/a.html: the link gone.png leads to no file",
    ]
