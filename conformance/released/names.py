"""The list of released routes, flags, configuration keys, fields and metrics.

`python -m conformance.released.names` adds the names that are new in today's reference pages.
"""

from __future__ import annotations

import re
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


def released_names() -> set[tuple[str, str]]:
    """Return the page and the name of everything that a release has offered."""
    rows = (line.partition("\t") for line in LISTING.read_text().splitlines())
    return {(page, name) for page, _, name in rows}


def missing_names(page: str, text: str) -> list[str]:
    """Return the released names that a page's text lacks."""
    released = {name for released_page, name in released_names() if released_page == page}
    return sorted(released - documented_names(page, text))


def read_page(page: str) -> str:
    """Return the current text of a reference page."""
    return (REFERENCE / f"{page}.md").read_text()


def add_release() -> None:
    """Add today's names to the list. A name is only ever removed by hand."""
    names = released_names() | {(page, name) for page in PAGES for name in documented_names(page, read_page(page))}
    LISTING.write_text("".join(f"{page}\t{name}\n" for page, name in sorted(names)))


if __name__ == "__main__":
    add_release()
