"""The node metadata, keys and reports that servers share with the agents that run external checks.

An agent locks `PREFIX + name` with a session, and keeps its report in `REPORTS + name`, which outlives the session.
Both are ordinary keys, so every server applies them. A report identifies checks by digest, so reading it does not
require permission to read the checks.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Mapping, Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.health import EXTERNAL_CHECKS_PREFIX, EXTERNAL_NODE, EXTERNAL_PROBE, HealthCheck

PREFIX = EXTERNAL_CHECKS_PREFIX
REPORTS_PREFIX = PREFIX + b"reports/"
NODE_CHECK_ID = "externalNodeHealth"
"""The ID that consul-esm gives the check of a probed node."""
NOT_RUN_PREFIX = "Not run: "
"""The output prefix of a check that is critical because it has no result."""
DIGEST_BYTES = 9
UNIX_S_MAX = 1 << 37

REFUSED, HELD, NOT_RUNNABLE = "refused", "held", "kind"
"""The reasons why an agent produces no results for a check assigned to it."""
PROBLEM_MESSAGES = {
    REFUSED: "the servers refuse its results; the external_checks token needs write access to the node and service",
    HELD: "a Consul server in the cluster would drop a field of the check definition, such as Expect",
    NOT_RUNNABLE: "a node without an agent supports only HTTP, TCP, UDP, gRPC and H2PING checks",
}


class Report(Record):
    """An agent's report on its assigned checks, which are identified by `check_digest`."""

    session: str
    """The session with which the agent held its key when it wrote the report."""
    last_runs: Mapping[str, int]
    """The time at which each check last finished, in Unix seconds, or 0 if it has not run yet."""
    problems: Mapping[str, str]
    """The problem of each affected check, as a key of `PROBLEM_MESSAGES`."""
    expecting: Sequence[str]
    """The `row_digest` of each check that has `Expect`. A Consul leader omits that field when it lists checks."""


def is_external(node: Node) -> bool:
    """Return whether the node is marked as external."""
    return (node.meta or {}).get(EXTERNAL_NODE) == "true"


def is_probed(node: Node) -> bool:
    """Return whether the node is external and requests `NODE_CHECK_ID`."""
    return is_external(node) and (node.meta or {}).get(EXTERNAL_PROBE) == "true"


def needs_runner(check: HealthCheck) -> bool:
    """Return whether the check defines something to run. Other checks are updated by the client that registers them."""
    definition = check.definition
    return bool(
        definition.http
        or definition.tcp
        or definition.udp
        or definition.grpc
        or definition.h2ping
        or definition.script_args
        or definition.ttl
        or definition.docker_container_id
        or definition.os_service
        or definition.alias_node
        or definition.alias_service
    )


def assigned_agent(node: str, agents: Sequence[str]) -> str:
    """Return the agent responsible for a node.

    With rendezvous hashing, adding or removing an agent moves no nodes between the other agents.
    """
    name = node.lower()
    return max(agents, key=lambda agent: hashlib.sha256(f"{agent}\0{name}".encode(errors="replace")).digest())


def check_digest(node: str, check_id: str) -> str:
    """Return the identifier of a check in reports."""
    name = f"{node.lower()}\0{check_id}".encode(errors="replace")
    return base64.urlsafe_b64encode(hashlib.blake2s(name, digest_size=DIGEST_BYTES).digest()).decode()


def row_digest(check: HealthCheck) -> str:
    """Like `check_digest`, but the result changes when the check is deregistered and registered again."""
    return check_digest(check.node, f"{check.check_id}\0{check.create_index}")


def encode_report(report: Report) -> bytes:
    """Encode a report as the value of an agent's key under `REPORTS_PREFIX`."""
    document = {
        "Session": report.session,
        "LastRuns": report.last_runs,
        "Problems": report.problems,
        "Expecting": report.expecting,
    }
    return json.dumps(document, separators=(",", ":")).encode()


def decode_report(value: bytes) -> Report:
    """Decode an agent's report. Raises DecodeError."""
    try:
        document = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise DecodeError(f"invalid external check report: {error}") from error
    match document:
        case {"Session": str(session), "LastRuns": dict(runs), "Problems": dict(problems), "Expecting": list(names)}:
            are_times_valid = all(type(run_time) is int and 0 <= run_time < UNIX_S_MAX for run_time in runs.values())
            if are_times_valid and all(isinstance(text, str) for text in (*problems.values(), *names)):
                return Report(session, runs, problems, names)
    raise DecodeError("invalid external check report: a field is missing or has the wrong type")
