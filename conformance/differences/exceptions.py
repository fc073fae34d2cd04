"""Differences that are there on purpose. Each quotes the line of the manual that explains it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from conformance.differences.compare import Difference
from conformance.differences.messages import Request

EXCEPTIONS_MAX = 15


@dataclass(frozen=True)
class Documented:
    """Covers a difference of a matching `kind` if `holds` is true of it and of the steps up to its cause."""

    page: str
    line: str
    kind: str
    holds: Callable[[Difference, Sequence[Request]], object] = lambda difference, steps: True


def _respells_a_node(_: Difference, steps: Sequence[Request]) -> bool:
    def spellings(some: Sequence[Request]) -> set[str]:
        writes = [step for step in some if step.path in ("/v1/catalog/register", "/v1/txn")]
        return set(re.findall(r'"Node": "([nN]1)"', json.dumps([step.body for step in writes])))

    return bool(spellings(steps[-1:])) and len(spellings(steps)) == 2


def _registers_nothing(_: Difference, steps: Sequence[Request]) -> bool:
    return steps[-1].path == "/v1/catalog/register" and not any(map(steps[-1].body.get, ("Service", "Check", "Checks")))


EXCEPTIONS = [
    Documented(
        "protocol/rpc.md",
        "so a server of ours has a higher one than a Consul in the same cluster",
        r"^index: .* higher$",
    ),
    Documented(
        "protocol/raft.md",
        "| A node registered again in another letter case | its rows take the new spelling |",
        r"^(state|answer): .*\.Node$",
        lambda difference, steps: (
            _respells_a_node(difference, steps) and str(difference.ours).lower() == str(difference.real).lower()
        ),
    ),
    Documented(
        "protocol/acl.md",
        "| `/v1/catalog/node/` | services are judged by name; 1.10 judges their ID |",
        r"^answer: @catalog/node \.Services\.\*$",
        lambda difference, _: "<absent>" in (difference.ours, difference.real),
    ),
    Documented(
        "protocol/acl.md",
        "| A catalog registration without service and checks | needs `node:write`, even if it changes nothing |",
        r"^status: 403 for 200 ",
        _registers_nothing,
    ),
]


def explanation(difference: Difference, steps: Sequence[Request]) -> Documented | None:
    """The exception that covers a difference, if any."""
    matching = (each for each in EXCEPTIONS if re.search(each.kind, difference.kind))
    return next((each for each in matching if each.holds(difference, steps)), None)
