"""Records the transcript of an HTTP scenario."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from conformance.http.agent import NotReady
from conformance.http.compare import Comparison, Observed
from conformance.http.replay import PORT_BASE, Run
from conformance.recorder.recording import LEGACY_REASON, CannotRecord, Recording, format_json, read_json, read_scenario

Json = dict[str, Any]
LEGACY_SCENARIO = "acl/legacy"
"""Its transcript comes from Consul 1.10.11."""
WIDTH = 110
"""The width of the stored files. Keeping it keeps the diff of a new recording small."""


def names(directory: Path) -> list[str]:
    """List the scenarios in a directory of HTTP recordings."""
    return sorted(f"{path.parent.name}/{path.stem}" for path in directory.glob("scenarios/*/*.json"))


def record(directory: Path, name: str, consul: str) -> Recording:
    """Run a scenario against Consul, and return its transcript. Raises CannotRecord."""
    scenario = read_scenario(directory / "scenarios" / f"{name}.json")
    if name == LEGACY_SCENARIO:
        return Recording(directory / "transcripts" / f"{name}.json", "", [], [f"all steps: {LEGACY_REASON}"])
    try:
        with Run(scenario, shlex.quote(consul), PORT_BASE) as run:
            observations = list(run.steps())
    except NotReady as error:
        raise CannotRecord(f"Consul did not start: {error}") from error
    steps = [_entry(number, step, observations[number]) for number, step in enumerate(scenario["steps"])]
    transcript = {"scenario": name, "watermark": run.watermark, "steps": steps}

    path = directory / "transcripts" / f"{name}.json"
    stored_transcript = read_json(path) if path.exists() else None
    if stored_transcript is None:
        differences = ["the scenario has no transcript yet"]
    elif _request_lines(stored_transcript["steps"]) != _request_lines(steps):
        differences = ["the scenario's requests are not those of its transcript"]
    else:
        differences = Comparison(scenario, stored_transcript, run.watermark).problems(observations)
    return Recording(path, format_json(transcript, WIDTH) + "\n", differences)


def _request_lines(entries: Sequence[Json | None]) -> list[str | None]:
    return [entry["request"] if entry else None for entry in entries]


def _entry(number: int, step: Json, observation: Observed | None) -> Json | None:
    """Return a step's entry in the transcript, or None for a step without a response."""
    if observation is None:
        return None
    request = step.get("do") or step.get("join") or "raw"
    if observation.failed:
        raise CannotRecord(f"step {number} ({request}) failed: {observation.failed}")
    if observation.took:
        raise CannotRecord(f"step {number} ({request}) took {observation.took}, which the scenario does not allow")
    body = observation.body
    if body is not None and step.get("match", {}).get("body") in ("any", "ignore"):
        body = {"length": len(observation.raw)}  # The replay does not compare this body, which may be a whole snapshot.
    return {"request": request, "status": observation.status, "headers": observation.headers, "body": body}
