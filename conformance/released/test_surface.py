"""Everything that a release offered is still offered.

The routes, flags, configuration keys and metrics in the reference pages of each release are compared with today's,
which another test holds to the code.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from conformance.released.python_surface import offered, still_takes

HERE = Path(__file__).resolve().parent
TODAY = HERE.parents[1] / "docs" / "reference"
ROW = re.compile(r"\| `([^`]+)` \|")


def rows(page: Path) -> Iterator[tuple[str, str]]:
    """(heading, name) of every table row of a page that begins with a name in code."""
    heading = ""
    for line in page.read_text().splitlines():
        if line.startswith("## "):
            heading = line[3:].strip()
        elif cell := ROW.match(line):
            yield heading, cell[1]


def missing(page: Path) -> list[str]:
    """What a page of a release lists and today's does not. Flags belong to their command, others may move."""
    by_heading = page.name == "cli.md"
    offered = {row if by_heading else row[1] for row in rows(TODAY / page.name)}
    return [" ".join(row).strip() for row in rows(page) if (row if by_heading else row[1]) not in offered]


@pytest.mark.parametrize("page", sorted(HERE.glob("*/reference/*.md")), ids=lambda path: str(path.relative_to(HERE)))
def test_released_routes_flags_keys_and_metrics_still_exist(page):
    assert missing(page) == []


@pytest.mark.parametrize("listing", sorted(HERE.glob("*/python.json")), ids=lambda path: path.parent.name)
def test_released_python_signatures_are_compatible(listing):
    now, then = asyncio.run(offered()), json.loads(listing.read_text())
    assert then
    assert [name for name, old in then.items() if name not in now or not still_takes(old, now[name])] == []
