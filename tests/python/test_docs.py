"""Every relative link in the documentation points to an existing file and heading."""

import pathlib
import re

ROOT = pathlib.Path(__file__).resolve().parents[2]
# Matches inline links, [text](page#heading), and link definitions, [text]: page#heading.
LINK = re.compile(r"\]\(([^)\s]+)|^\[[^]]+\]: +(\S+)", re.MULTILINE)
CODE = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)


def anchors(page):
    """Returns the anchors that GitHub generates for the headings of a page."""
    headings = re.findall(r"^#+ +(.+)", CODE.sub("", page.read_text()), re.MULTILINE)
    return {
        re.sub(r"[^\w -]", "", heading.strip().lower()).replace(" ", "-") for heading in headings
    }


def test_relative_links_resolve():
    pages = [
        page
        for page in ROOT.rglob("*.md")
        if not {"target", ".venv"} & set(page.relative_to(ROOT).parts)
    ]
    links = [
        (page, link)
        for page in pages
        for link in map("".join, LINK.findall(CODE.sub("", page.read_text())))
        if not re.match(r"[a-z]+:", link)
    ]
    assert links, "found no relative links in the documentation"

    def is_broken(page, link):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        return not target.exists() or (anchor and anchor not in anchors(target))

    broken = [f"{page.relative_to(ROOT)}: {link}" for page, link in links if is_broken(page, link)]
    assert not broken, broken
