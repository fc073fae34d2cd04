"""The README's example and the tutorials can be followed word for word, by a user without root."""

import tempfile
from pathlib import Path

import pytest

from conformance.tutorials import PAGES, follow, install

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def reader():
    """A home with the installed clone, and the command that activates it. pytest's own folders are closed to others."""
    with tempfile.TemporaryDirectory(prefix="pyconsul-tutorial-") as home:
        yield Path(home), install(Path(home))


@pytest.mark.gate
@pytest.mark.parametrize("page", PAGES)
def test_tutorial_runs_as_documented(page, reader):
    assert follow(page, *reader) > 0
