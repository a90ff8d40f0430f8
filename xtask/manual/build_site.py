"""Builds the manual as a site with mdBook, and checks its links. `cargo xtask docs` runs this program.

The pages are written for the repository, so the site keeps their paths. Its navigation is the index `docs/README.md`,
where each row of the table is a part. Any other file that a page links to becomes a page too.
"""

import argparse
import posixpath
import re
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import search_index

HERE = Path(__file__).resolve().parent
INDEX = "docs/README.md"
# The changelogs of earlier releases. `CHANGELOG.md` links to them, so the index does not.
RELEASES = "docs/releases/"
# They mention nearly every subject, and would come before the pages that explain them.
UNSEARCHED = ("CHANGELOG.md", RELEASES, INDEX)
# By how the heading of a part begins. The general guides have the weight 1, and come before those on special subjects.
SEARCH_WEIGHTS = {
    ("Evaluate", "Move", "Use other", "Process", "Connect other", "Span"): 0.87,
    ("Look something up", "Look up"): 0.7,
    ("Understand", "Contribute", "Examples"): 0.5,
}
IMAGES = (".png", ".svg")
# Code is matched first, so that text in it which looks like a link stays as it is.
LINK = re.compile(r'^```.*?^```|`[^`\n]*`|(?P<before>\]\(|<img src=")(?P<path>[^)"#\s]+)', re.DOTALL | re.MULTILINE)


class ManualError(Exception):
    """The manual has defects, one on each line of the message, or mdBook cannot build it."""


def build(root: Path, out: Path) -> Path:
    """Builds the manual of the repository `root` below `out`, checks it, and returns its first page."""
    sources, site = out / "src", out / "site"
    if sources.exists():
        shutil.rmtree(sources)
    weights = stage(root, sources)
    shutil.copy(HERE / "book.toml", out)
    shutil.copy(HERE / "site.css", out)
    run_mdbook(out)
    [index] = site.glob("searchindex*.js")
    index.write_text(search_index.script(site, weights), "utf-8")
    if broken := broken_links(site):
        raise ManualError("\n".join(broken))
    return site / "index.html"


def stage(root: Path, sources: Path) -> dict[str, float]:
    """Writes mdBook's sources: the navigation, its pages, and all that they link to.

    Returns the weight of each page that is searched, by its path on the site.
    """
    parts = navigation((root / INDEX).read_text("utf-8"))
    if releases := sorted((root / RELEASES).glob("*.md"), key=release_number, reverse=True):
        parts["Earlier releases"] = [RELEASES + path.name for path in releases]
    listed = [page for pages in parts.values() for page in pages]
    manual = sorted(path.relative_to(root).as_posix() for path in (root / "docs").rglob("*.md"))
    defects = [f"{page} is missing from the navigation: link to it in {INDEX}" for page in manual if page not in listed]
    found, titles = list(listed), {}
    for file in found:  # The list grows with the targets of links.
        if not (root / file).is_file():
            continue  # The page that links to it reports it.
        copy = sources / name_on_site(file)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.endswith(IMAGES):
            shutil.copy(root / file, copy)
            continue
        text = (root / file).read_text("utf-8")
        if file.endswith(".md"):
            text, targets = with_site_links(root, file, text)
            found += [target for target in targets if target not in found]
            defects += [f"{file}: there is no file {target}" for target in targets if not (root / target).is_file()]
        else:
            text = f"# {file}\n\n````{Path(file).suffix[1:] or 'text'}\n{text}````\n"
        titles[file] = text.partition("\n")[0].removeprefix("# ")
        copy.write_text(text, "utf-8")
    if defects:
        raise ManualError("\n".join(defects))
    parts["Examples and source files"] = sorted(file for file in titles if file not in listed)
    (sources / "SUMMARY.md").write_text(summary(parts, titles), "utf-8")
    return {
        page.removesuffix(".md") + ".html": search_weight(heading)
        for heading, pages in parts.items()
        for page in pages
        if page.endswith(".md") and not page.startswith(UNSEARCHED)
    }


def release_number(page: Path) -> list[int]:
    return [int(number) for number in page.stem.split(".")]


def search_weight(part: str) -> float:
    return next((weight for starts, weight in SEARCH_WEIGHTS.items() if part.startswith(starts)), 1)


def navigation(index: str) -> dict[str, list[str]]:
    """Returns the pages of each part, in the order of their first link. Those before the table have no heading."""
    parts = {"": ["README.md", INDEX]}
    for line in index.splitlines():
        heading = line.split("|")[1].strip() if line.startswith("|") else ""
        for link in LINK.finditer(line):
            page = resolve(INDEX, link["path"] or "")
            if page and not any(page in pages for pages in parts.values()):
                parts.setdefault(heading, []).append(page)
    return parts


def summary(parts: dict[str, list[str]], titles: dict[str, str]) -> str:
    """Returns the navigation in mdBook's format."""
    lines = []
    for heading, files in parts.items():
        lines.append(f"\n# {heading or 'Summary'}\n")
        for file in files:
            title = titles[file] if file.endswith(".md") else Path(file).name
            lines.append(f"{'- ' if heading else ''}[{title}]({name_on_site(file)})")
    return "\n".join(lines) + "\n"


def with_site_links(root: Path, page: str, text: str) -> tuple[str, list[str]]:
    """Returns the text of a page with links that work on the site, and the files that it links to."""
    targets: dict[str, None] = {}

    def rewrite(link: re.Match[str]) -> str:
        target = resolve(page, link["path"] or "")
        if not target:
            return link[0]
        if (root / target).is_dir():
            target = posixpath.normpath(f"{target}/README.md")
        targets[target] = None
        return link["before"] + posixpath.relpath(name_on_site(target), posixpath.dirname(page) or ".")

    return LINK.sub(rewrite, text), list(targets)


def resolve(page: str, path: str) -> str | None:
    """Returns the path from the root for a link of `page`, or `None` if the link is empty or leads to another host."""
    if not path or urlsplit(path).scheme:
        return None
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), path))


def name_on_site(file: str) -> str:
    return file if file.endswith((".md", *IMAGES)) else f"{file}.md"


def run_mdbook(out: Path) -> None:
    """Runs mdBook, and fails on its warnings too: it warns of text such as `<name>`, which browsers would hide."""
    try:
        done = subprocess.run(["mdbook", "build", str(out)], capture_output=True, text=True)
    except FileNotFoundError:
        raise ManualError("cannot find `mdbook`: install mdBook 0.5, for example from conda-forge") from None
    if done.returncode != 0 or "WARN" in done.stderr:
        raise ManualError(f"mdBook cannot build the manual without warnings:\n{done.stderr}")


class Page(HTMLParser):
    """The anchors and the links of a built page."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and (tag, name) in (("a", "href"), ("img", "src")):
                self.links.add(value)


def broken_links(site: Path) -> list[str]:
    """Describes each link of the built site whose file or anchor is missing. Other hosts are not asked."""
    pages = {path.relative_to(site).as_posix(): Page(path.read_text("utf-8")) for path in site.rglob("*.html")}
    broken = []
    for name, page in sorted(pages.items()):
        for link in sorted(page.links):
            path, _, anchor = unquote(link).partition("#")
            target = resolve(name, path) if path else name
            if target and not (site / target).is_file():
                broken.append(f"{name}: the link {link} leads to no file")
            elif anchor and target in pages and anchor not in pages[target].anchors:
                broken.append(f"{name}: the link {link} leads to no heading")
    return broken


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="the directory in which `src` and `site` are replaced")
    try:
        print(f"The manual is at {build(HERE.parents[1], parser.parse_args().out.resolve()).as_uri()}")
    except ManualError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
