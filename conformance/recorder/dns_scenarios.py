"""Records the expected results of a DNS case."""

from __future__ import annotations

import shlex
from pathlib import Path

from conformance.dns.replay import Case
from conformance.recorder.recording import CannotRecord, Recording, format_json, read_scenario

WIDTH = 118
"""The width of the stored files. Keeping it keeps the diff of a new recording small."""


def names(directory: Path) -> list[str]:
    """List the cases in a directory of DNS recordings."""
    return sorted(path.stem for path in directory.glob("cases/*.json"))


def record(directory: Path, name: str, consul: str) -> Recording:
    """Run a case against Consul, and replace `expect` in each step whose result differs. Raises CannotRecord."""
    path = directory / "cases" / f"{name}.json"
    scenario = read_scenario(path)
    case = Case(scenario, shlex.quote(consul))
    differences = case.run()
    if case.error:
        raise CannotRecord(case.error)
    for number, result in case.unexpected.items():
        if result.get("elapsed", "as expected") != "as expected":
            raise CannotRecord(f"step {number} took {result['elapsed']}, which the case does not allow")
        scenario["steps"][number]["expect"] = result
    return Recording(path, format_json(scenario, WIDTH) + "\n", differences)
