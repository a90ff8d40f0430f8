"""Writes the script that mdBook's search box loads: the manual's sections, and `ranking.js` to search them."""

import json
import re
from dataclasses import dataclass, field
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import urljoin

HERE = Path(__file__).resolve().parent
HEADINGS = ("h1", "h2", "h3", "h4")
PASSAGES = ("p", "li", "tr", "pre")


@dataclass
class Section:
    """A heading and the text up to the next one."""

    url: str
    weight: float
    # From the page's title down to the section's own heading.
    headings: list[str]
    # Paragraphs, items of lists, rows of tables and code blocks.
    passages: list[str] = field(default_factory=list)
    # The texts of the links that lead here, which often name the subject in other words.
    labels: list[str] = field(default_factory=list)


def script(site: Path, weights: dict[str, float]) -> str:
    """Returns the script that searches these pages of the built site. A page's weight multiplies its scores."""
    pages = [Outline(url, weight, (site / url).read_text("utf-8")) for url, weight in weights.items()]
    sections = [section for page in pages for section in page.sections]
    targets = {section.url: section for section in sections} | {page.url: page.sections[0] for page in pages}
    for url, label in sorted({link for page in pages for link in page.links}):
        if url in targets:
            targets[url].labels.append(label)
    lines = (HERE / "synonyms.txt").read_text("utf-8").splitlines()
    synonyms = [line.split(", ") for line in lines if line and not line.startswith("#")]
    manual = {"sections": [vars(section) for section in sections], "synonyms": synonyms}
    return f"{{\n{(HERE / 'ranking.js').read_text('utf-8')}\ninstall({json.dumps(manual)});\n}}\n"


class Outline(HTMLParser):
    """The sections of a built page, and the target and text of each link in them."""

    def __init__(self, url: str, weight: float, html: str) -> None:
        super().__init__()
        self.url = url
        self.weight = weight
        self.sections: list[Section] = []
        self.links: list[tuple[str, str]] = []
        self.text = ""
        self.link_target = ""
        self.link_start = 0
        self.feed(html.partition("<main>")[2].partition("</main>")[0])

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = dict(attrs)
        if tag in HEADINGS:
            above = self.sections[-1].headings[: HEADINGS.index(tag)] if self.sections else []
            self.sections.append(Section(f"{self.url}#{values['id']}", self.weight, above))
        elif tag == "a":
            # mdBook makes each heading a link to itself.
            self.link_target = "" if values.get("class") == "header" else urljoin(self.url, values.get("href"))
            self.link_start = len(self.text)
        elif tag in ("td", "th") and self.text.strip():
            self.text += " | "

    def handle_data(self, data: str) -> None:
        self.text += data

    def handle_endtag(self, tag: str) -> None:
        if tag == "a":
            self.links.append((self.link_target, self.text[self.link_start :].lower()))
        elif tag in HEADINGS + PASSAGES and self.sections:
            section = self.sections[-1]
            (section.headings if tag in HEADINGS else section.passages).append(re.sub(r"\s+", " ", self.text).strip())
            self.text = ""
