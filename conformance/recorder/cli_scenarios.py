"""Records the runs of one command. conformance/golden/cli/README.md describes their format."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from conformance.cli.compare import MORE_LOG_LINES, USAGE, Result, find_differences, without_hostname
from conformance.cli.replay import NO_RUNS, SETUPS, execute, load
from conformance.cli.setups import NotReady
from conformance.recorder.recording import CLOUD_LOOKUP, CLOUD_LOOKUP_REASON, CannotRecord, Recording, read_json

Json = dict[str, Any]
USAGE_LINE = re.compile(r"^Usage\b.*\n", re.MULTILINE)
NO_RESULT = {"exit": None, "stdout": "", "stderr": ""}
"""The result of a new run. No exit code equals None, so the run always differs."""


def names(directory: Path) -> list[str]:
    """List the files in a directory of CLI recordings."""
    return sorted(path.stem for path in directory.glob("*.json"))


def record(directory: Path, name: str, consul: str) -> Recording:
    """Run a file's command lines with Consul, and replace each result that differs. Raises CannotRecord."""
    path = directory / f"{name}.json"
    if path.name in NO_RUNS:
        raise CannotRecord("it is a table of the flags in Consul's help texts, not a list of runs; edit it by hand")
    stored_runs = read_json(path)
    by_name = {run["name"]: run for run in stored_runs}
    if len(by_name) != len(stored_runs):
        raise CannotRecord(f"two runs in {path} have the same name; rename one")
    if unknown := {_setup_name(run) for run in stored_runs} - SETUPS.keys():
        raise CannotRecord(f"unknown setup {', '.join(sorted(unknown))}; the setups are {', '.join(SETUPS)}")

    all_problems = []
    skipped = [f"run {run['name']}: {CLOUD_LOOKUP_REASON}" for run in stored_runs if _queries_cloud(run)]
    hostname = socket.gethostname()
    for run, result in _execute_runs(directory, name, consul):
        if not (problems := find_differences(run, result, hostname)):
            continue
        new_fields = {
            "exit": result.code,
            "stdout": _shorten_output(without_hostname(result.out, hostname), run["stdout"]),
            "stderr": _shorten_output(without_hostname(result.err, hostname), run["stderr"]),
        }
        # The lists of written files (`files`, `tree` and `archive`) are compared, but maintained by hand.
        if remaining := find_differences({**run, **new_fields}, result, hostname):
            raise CannotRecord(f"run {run['name']} must be edited by hand: {'; '.join(remaining)}")
        by_name[run["name"]].update(new_fields)
        all_problems += [f"run {run['name']}: {problem}" for problem in problems]
    return Recording(path, json.dumps(stored_runs, indent=1, ensure_ascii=False), all_problems, skipped)


def _execute_runs(directory: Path, name: str, consul: str) -> Iterator[tuple[Mapping[str, Any], Result]]:
    """Yield each run of a file with its result, while the files that it wrote still exist."""
    all_runs = [{**NO_RESULT, **run} for run in load(directory) if not _queries_cloud(run)]
    for setup_name, setup_class in SETUPS.items():
        runs = _select_runs([run for run in all_runs if _setup_name(run) == setup_name], name)
        if not runs:
            continue
        setup = setup_class([consul])
        try:
            setup.start()
            for run in runs:
                prepared_run = setup.before(run)
                result = execute(prepared_run, setup)
                if run["file"] == name:
                    yield prepared_run, result
        except NotReady as error:
            raise CannotRecord(f"the setup {setup_name} failed: {error}") from error
        finally:
            setup.stop()


def _select_runs(runs: list[Json], name: str) -> list[Json]:
    """Select a file's runs from those of one setup, together with the earlier runs that shape the agents' state."""
    file_runs = [run for run in runs if run["file"] == name]
    if not file_runs or _setup_name(file_runs[0]) == "none":
        return file_runs
    return runs[: runs.index(file_runs[-1]) + 1]


def _setup_name(run: Json) -> str:
    return str(run["setup"]).partition(":")[0].removesuffix("-denied")


def _queries_cloud(run: Json) -> bool:
    return any(CLOUD_LOOKUP in word for word in run["argv"])


def _shorten_output(output: str, stored_output: str) -> str:
    """Cut Consul's help text from an output, and cut a log to the length of the stored one."""
    if usage := USAGE_LINE.search(output):
        return f"{output[: usage.end()]}{USAGE}\n"
    if USAGE in stored_output:
        head = stored_output.partition(USAGE)[0]
        return "".join(output.splitlines(keepends=True)[: head.count("\n")]) + f"{USAGE}\n"
    if MORE_LOG_LINES in stored_output:
        head = stored_output.partition(MORE_LOG_LINES)[0]
        return "".join(output.splitlines(keepends=True)[: head.count("\n")]) + f"{MORE_LOG_LINES}\n"
    return output
