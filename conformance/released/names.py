"""The list of released routes, flags, configuration keys, fields and metrics.

`python -m conformance.released.names VERSION` adds the names that are new in today's reference pages.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

LISTING = Path(__file__).resolve().with_name("names.tsv")
REFERENCE = LISTING.parents[2] / "docs" / "reference"
PAGES = ("cli", "configuration", "definitions", "http", "metrics")
ROW = re.compile(r"\| `([^`]+)` \|")


def documented_names(page: str, text: str) -> set[str]:
    """Return the names in a page's tables. A flag belongs to its command, and other names may change sections."""
    names = set()
    prefix = ""
    for line in text.splitlines():
        if page == "cli" and line.startswith("## "):
            prefix = f"{line.removeprefix('## ').strip()}: "
        elif cell := ROW.match(line):
            names.add(prefix + cell[1])
    return names


def first_releases() -> dict[tuple[str, str], str]:
    """Return the release that introduced each name, keyed by page and name."""
    rows = (line.split("\t") for line in LISTING.read_text().splitlines())
    return {(page, name): release for page, name, release in rows}


def missing_names(page: str, text: str) -> list[str]:
    """Return the released names that a page's text lacks."""
    released = {name for released_page, name in first_releases() if released_page == page}
    return sorted(released - documented_names(page, text))


def read_page(page: str) -> str:
    """Return the current text of a reference page."""
    return (REFERENCE / f"{page}.md").read_text()


def add_release(version: str) -> None:
    """Add the names that no earlier release has to the list."""
    releases = first_releases()
    for page in PAGES:
        for name in documented_names(page, read_page(page)):
            releases.setdefault((page, name), version)
    LISTING.write_text("".join(f"{page}\t{name}\t{release}\n" for (page, name), release in sorted(releases.items())))


if __name__ == "__main__":
    add_release(sys.argv[1])
