"""The stages of each run of scripts/test, and the pytest commands that they consist of."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from scripts.lib.host import network

PROCESSORS = os.cpu_count() or 1
HANGING = ("-o", "faulthandler_timeout=1200", "-o", "faulthandler_exit_on_timeout=true")
"""Options that end a test after 20 minutes, with its stack."""
VIRTUAL_TIME = ("tests/sim/", "tests/unit/")
"""The directories whose long tests only compute, and so can wait for a processor."""
SLOWEST_SIMULATION_FILE = "tests/unit/swim/test_long_runs.py"
"""Its hours of gossip are the longest single test, so it starts first."""


@dataclass
class Command:
    """One run of pytest. Its report is named after it."""

    name: str
    arguments: Sequence[str]
    is_low_priority: bool = False


@dataclass
class Stage:
    """Commands that run at the same time."""

    commands: Sequence[Command]

    @property
    def name(self) -> str:
        return " and ".join(command.name for command in self.commands)


def stages(words: list[str]) -> list[Stage]:
    """Return the stages for the arguments of scripts/test."""
    match words:
        case []:
            return [lint(), quick()]
        case ["gate"]:
            return [lint(), quick(), *real_programs("gate and not long")]
        case ["ci"]:
            return [lint(), quick(), *real_programs("not long")]
        case ["release" | "long" as marker]:
            return [long_runs(marker)]
        case _:
            return [Stage([Command("selected", words)])]


def lint() -> Stage:
    return Stage([Command("lint", ["-m", "lint", "tests/unit/project/test_tools.py"])])


def quick() -> Stage:
    """The fast tests. Each file stays on one worker."""
    options = [f"-n{PROCESSORS}", "--dist=loadfile", "--no-loadscope-reorder", "--doctest-modules", *HANGING]
    selection = ["-m", "not (lint or gate or heavy or process or docker or long)"]
    paths = [*map(str, sorted(Path("conformance").rglob("test_*.py"))), "tests", "pyconsul_agent"]
    return Stage([Command("quick", [*options, *selection, *paths])])


def real_programs(selection: str) -> list[Stage]:
    """The slower tests. Those marked `process` have their own stage, so that compilers do not slow their clusters."""
    slow = "(gate or heavy or docker) and not process"
    heavy = [workers(PROCESSORS + 1), "-m", f"{slow} and {selection}", *files_marked("gate", "heavy", "docker")]
    processes = [workers(2 * PROCESSORS + 1), "-m", f"process and {selection}", *files_marked("process")]
    return [Stage([Command("heavy", [*HANGING, *heavy])]), Stage([Command("process", [*HANGING, *processes])])]


def long_runs(marker: str) -> Stage:
    """Real clusters, and next to them the simulations, on the processor time that the clusters leave."""
    files = files_marked("long", "release")
    virtual = [file for file in files if file.startswith(VIRTUAL_TIME)]
    virtual.sort(key=lambda file: file != SLOWEST_SIMULATION_FILE)
    real = [file for file in files if file not in virtual]
    clusters = Command("clusters", [workers(2 * PROCESSORS + 1), "-m", marker, *real])
    simulations = Command("simulations", [f"-n{PROCESSORS}", "-m", marker, *virtual], is_low_priority=True)
    return Stage([clusters, simulations])


def workers(count: int) -> str:
    """Return the option for `count` workers. Clusters use the same addresses, so that needs network namespaces."""
    has_namespaces = network.go_offline()
    network.go_online()
    return f"-n{count if has_namespaces else 0}"


def files_marked(*markers: str) -> list[str]:
    """Return the test files that may use these markers. Every worker imports every file that it is given."""
    mention = re.compile(rf"mark\.({'|'.join(markers)})|tests\.support\.tiers")
    paths = [path for top in ("tests", "conformance") for path in sorted(Path(top).rglob("test_*.py"))]
    return [str(path) for path in paths if mention.search(path.read_text())]
