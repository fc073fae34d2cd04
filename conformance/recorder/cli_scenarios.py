"""Records the runs of commands. conformance/golden/cli/README.md describes their format."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from conformance.cli.compare import MORE_LOG_LINES, USAGE, Result, find_differences, listings, without_hostname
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


def record_all(directory: Path, names: Sequence[str], consul: str) -> dict[str, Recording | CannotRecord]:
    """Run the command lines of these files with Consul, and replace each result that differs.

    The files share their agents, so each setup is started only once.
    """
    outcomes: dict[str, Recording | CannotRecord] = {}
    files = {}
    for name in names:
        try:
            files[name] = _RunFile(directory / f"{name}.json")
        except CannotRecord as error:
            outcomes[name] = error
    all_runs = [{**NO_RESULT, **run} for run in load(directory) if not _queries_cloud(run)] if files else []
    for setup_name in SETUPS:
        runs = _select_runs([run for run in all_runs if _setup_name(run) == setup_name], files.keys())
        try:
            for run, result in _execute_runs(setup_name, runs, consul):
                if run["file"] in files:
                    files[run["file"]].update(run, result)
        except NotReady as error:
            for name in files.keys() & {run["file"] for run in runs}:
                files[name].errors.append(f"the setup {setup_name} failed: {error}")
    return outcomes | {name: file.outcome() for name, file in files.items()}


class _RunFile:
    """The runs of one file, while they are being recorded. Raises CannotRecord for an invalid file."""

    def __init__(self, path: Path) -> None:
        if path.name in NO_RUNS:
            raise CannotRecord("it is a table of the flags in Consul's help texts, not a list of runs; edit it by hand")
        stored_runs = read_json(path)
        self._path = path
        self._runs = {run["name"]: run for run in stored_runs}
        if len(self._runs) != len(stored_runs):
            raise CannotRecord(f"two runs in {path} have the same name; rename one")
        if unknown := {_setup_name(run) for run in stored_runs} - SETUPS.keys():
            raise CannotRecord(f"unknown setup {', '.join(sorted(unknown))}; the setups are {', '.join(SETUPS)}")
        self._differences: list[str] = []
        self.errors: list[str] = []

    def update(self, run: Mapping[str, Any], result: Result) -> None:
        """Replace a run's stored result if this one differs."""
        hostname = socket.gethostname()
        if not (problems := find_differences(run, result, hostname)):
            return
        new_fields = {
            "exit": result.code,
            "stdout": _shorten_output(without_hostname(result.out, hostname), run["stdout"]),
            "stderr": _shorten_output(without_hostname(result.err, hostname), run["stderr"]),
            **listings(run, result.folder),
        }
        # The list of written files (`files`) is compared, but maintained by hand.
        if remaining := find_differences({**run, **new_fields}, result, hostname):
            self.errors.append(f"run {run['name']} must be edited by hand: {'; '.join(remaining)}")
        self._runs[run["name"]].update(new_fields)
        self._differences += [f"run {run['name']}: {problem}" for problem in problems]

    def outcome(self) -> Recording | CannotRecord:
        """Return the new recording, or the reason why there is none."""
        if self.errors:
            return CannotRecord("\n".join(self.errors))
        runs = list(self._runs.values())
        skipped = [f"run {run['name']}: {CLOUD_LOOKUP_REASON}" for run in runs if _queries_cloud(run)]
        return Recording(self._path, json.dumps(runs, indent=1, ensure_ascii=False), self._differences, skipped)


def _execute_runs(setup_name: str, runs: list[Json], consul: str) -> Iterator[tuple[Mapping[str, Any], Result]]:
    """Yield each run with its result, while the files that it wrote still exist. Raises NotReady."""
    if not runs:
        return
    setup = SETUPS[setup_name]([consul])
    try:
        setup.start()
        for run in runs:
            prepared_run = setup.before(run)
            yield prepared_run, execute(prepared_run, setup)
    finally:
        setup.stop()


def _select_runs(runs: list[Json], names: Collection[str]) -> list[Json]:
    """Select the files' runs from those of one setup, together with the earlier runs that shape the agents' state."""
    file_runs = [run for run in runs if run["file"] in names]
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
