"""The table of classic bugs in tests/scenarios/README.md names every scenario, and each is where the table says."""

import re
from pathlib import Path

import pytest

from tests.support.mutations import MUTANTS

TESTS = Path(__file__).resolve().parents[2]
TABLE = (TESTS / "scenarios" / "README.md").read_text().partition("## Classic bugs")[2].partition("\n## ")[0]
ROWS = [tuple(cell.strip() for cell in line.strip("|").split("|")) for line in TABLE.splitlines() if line[:4] == "| t_"]
FOLDERS = ("raft", "gossip")


def scenario_functions(path):
    return re.findall(r"^(?:async )?def test_(t_\w+)\(", path.read_text(), flags=re.MULTILINE)


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0])
def test_scenario_location_matches_table(row):
    name, _, places, mutants = row
    assert places
    for location in places.split(", "):
        if location in FOLDERS:
            assert (TESTS / "scenarios" / location / f"{name}.txt").is_file()
        else:
            assert any(
                name in function_name.split("_and_") for function_name in scenario_functions(TESTS / location)
            ), location
    mutant_names = {mutant.name for mutant in MUTANTS}
    assert all(mutant in mutant_names for mutant in mutants.split(", ") if mutant)


def test_table_lists_every_scenario_once():
    names = [row[0] for row in ROWS]
    assert len(set(names)) == len(names) >= 53
    existing = {path.stem for folder in FOLDERS for path in (TESTS / "scenarios" / folder).glob("t_*.txt")}
    for path in [*TESTS.glob("unit/*/*.py"), *TESTS.glob("sim/*/*.py")]:
        existing |= {name for function_name in scenario_functions(path) for name in function_name.split("_and_")}
    assert existing - set(names) <= OF_OUR_OWN, existing - set(names)


OF_OUR_OWN = {"t_append_conflict", "t_leader_removes_itself", "t_slow_disk_election", "t_undecided_demotion"}
"""Rules of raft in the same form that are nobody's famous bug."""
