"""Everything that a release offered is still offered.

The names in `names.tsv` are compared with today's reference pages, which another test compares with the code.
"""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from conformance.released.names import PAGES, missing_names, read_page
from conformance.released.python_surface import offered, still_takes

HERE = Path(__file__).resolve().parent


@pytest.mark.parametrize("page", PAGES)
def test_released_routes_flags_keys_and_metrics_still_exist(page):
    assert missing_names(page, read_page(page)) == []


def test_flag_removed_from_one_command_is_reported():
    before, heading, after = read_page("cli").partition("## kv put\n")
    without_flag = before + heading + after.replace("| `-cas` |", "", 1)
    assert missing_names("cli", without_flag) == ["kv put: -cas"]


def test_released_python_signatures_are_compatible():
    now, then = asyncio.run(offered()), json.loads((HERE / "python.json").read_text())
    assert then
    assert [name for name, old in then.items() if name not in now or not still_takes(old, now[name])] == []
