"""Scenario files of tests/scenarios/raft: the whole trace is compared.

`python -m tests.unit.raft.test_scenarios --rewrite` writes what comes now; review the diff.
"""

import sys
from pathlib import Path

import pytest

from tests.support.raft_script import Script

FILES = sorted((Path(__file__).resolve().parents[2] / "scenarios" / "raft").glob("*.txt"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario_output_matches_file(path):
    text = path.read_text()
    assert Script().run(text) == text


def test_scenario_files_exist():
    assert len(FILES) >= 15


if __name__ == "__main__" and "--rewrite" in sys.argv:
    for file in FILES:
        file.write_text(Script().run(file.read_text()))
