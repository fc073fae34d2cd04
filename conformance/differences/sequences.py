"""Loads and saves shrunk sequences, and collects an agent's responses to them.

A file has `about`, `mixed`, `requests` and `reads`.
A request is `[method, path, body]`, with a fourth item for `token` and `makes` where needed; without `makes`, what a
request creates is numbered by its kind. A read is a path, `A:name`, `SRV:name`, `SYNCED:path` or `ENVOY:proxy`,
or a list of that and a token.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from conformance.differences.caller import Caller
from conformance.differences.families import make_read
from conformance.differences.messages import SNAPSHOT, Json, Request

SEQUENCES = Path(__file__).parent / "sequences"
RECORDINGS = Path(__file__).parent / "recordings"
CATCH_UP_S = 1.5
"""The pause before local services and proxies are read."""
CREATIONS = {
    ("PUT", "/v1/session/create"): "session",
    ("POST", "/v1/connect/intentions"): "intention",
    ("POST", "/v1/query"): "query",
    ("PUT", "/v1/acl/policy"): "policy",
    ("PUT", "/v1/acl/role"): "role",
    ("GET", SNAPSHOT): "snapshot",
}


@dataclass(frozen=True)
class SavedSequence:
    """A saved sequence. `mixed` means that it was found between servers in the same cluster."""

    about: str
    mixed: bool
    steps: list[Request]
    reads: list[Request]

    @property
    def needs_acls(self) -> bool:
        return any(
            request.token or request.path.startswith("/v1/acl/") or '"JWT"' in str(request)
            for request in (*self.steps, *self.reads)
        )

    def text(self) -> str:
        """Return the contents of the sequence's file."""
        requests = []
        for step in self.steps:
            options = {name: value for name in ("token", "makes") if (value := getattr(step, name))}
            requests.append([step.method, step.path, step.body, *([options] if options else [])])
        read_specs = [[_format_read(read), read.token] if read.token else _format_read(read) for read in self.reads]
        head = f'"about": {json.dumps(self.about)},\n"mixed": {json.dumps(self.mixed)}'
        return f'{{\n{head},\n"requests": {one_per_line(requests)},\n"reads": {json.dumps(read_specs)}\n}}\n'

    def answers(self, caller: Caller, pause: Callable[[float], object]) -> list[Json]:
        """Run the sequence on an empty agent. Collect the response to each step, and to each read that changed."""
        transcript: list[Json] = []
        latest = {read: caller.read(read) for read in self.reads}
        for step in self.steps:
            reply = caller.write(step)
            transcript.append({"request": str(step), "status": reply.status, "body": reply.body})
            if any(read.is_local for read in self.reads):
                pause(CATCH_UP_S)
            for read in self.reads:
                before, now = latest[read], caller.read(read)
                if (now.status, now.body) != (before.status, before.body) or step is self.steps[-1]:
                    transcript.append({"read": str(read), "status": now.status, "body": now.body})
                latest[read] = now
        return transcript


def _format_read(read: Request) -> str:
    return read.path if read.method == "GET" else f"{read.method}:{read.path}"


def one_per_line(items: list[Any]) -> str:
    """Format a JSON list with one item per line, for readable diffs."""
    return "[\n" + ",\n".join(f" {json.dumps(item)}" for item in items) + "\n]"


def list_names() -> list[str]:
    """Return the names of all saved sequences."""
    return sorted(path.stem for path in SEQUENCES.glob("*.json"))


def load(name: str) -> SavedSequence:
    """Load a saved sequence."""
    return parse((SEQUENCES / f"{name}.json").read_text())


def parse(text: str) -> SavedSequence:
    """Parse the contents of a sequence file."""
    document, steps = json.loads(text), []
    created_counts: Counter[str] = Counter()
    for method, path, body, *extras in document["requests"]:
        options = dict(*extras)
        if kind := CREATIONS.get((method, path)):
            created_counts[kind] += 1
            options.setdefault("makes", f"<{kind}{created_counts[kind]}>")
        steps.append(Request(method, path, body, **options))
    reads = [make_read(spec) if isinstance(spec, str) else make_read(*spec) for spec in document["reads"]]
    return SavedSequence(document["about"], document["mixed"], steps, reads)
