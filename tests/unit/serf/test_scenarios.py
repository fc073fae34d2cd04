"""Scenario files of tests/scenarios/gossip: the whole trace is compared.

`python -m tests.unit.serf.test_scenarios --rewrite` writes what comes now; review the diff.
"""

import sys
from pathlib import Path

import pytest

from tests.support.gossip.script import GossipScript

FILES = sorted((Path(__file__).resolve().parents[2] / "scenarios" / "gossip").glob("*.txt"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario_output_matches_file(path):
    text = path.read_text()
    assert GossipScript().run(text) == text


def test_scenario_files_exist():
    assert len(FILES) >= 20


if __name__ == "__main__" and "--rewrite" in sys.argv:
    for file in FILES:
        file.write_text(GossipScript().run(file.read_text()))
