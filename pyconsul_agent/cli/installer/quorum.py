"""Waits until the cluster can spare this server, before an activation, the switch or the way back stops it."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.endpoints.operator import Operator
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.installer import (
    service,
)
from pyconsul_agent.cli.installer.final_report import operator_client
from pyconsul_agent.config.options import Options

POLL_INTERVAL_S = 1.0
NEW_REPORTS_S = 5.0
"""The time in which a leader gets new reports from all servers that respond. It asks every two seconds."""
REDUNDANT_VOTERS_MIN = 3
"""The minimum number of voters that can survive a restart.

Smaller clusters always lose quorum, so waiting would not help.
"""


def prepare_server(context: Context, options: Options, *, replaces_consul: bool = False) -> None:
    """Wait until the cluster has a quorum without this server, then transfer leadership. Raises Failure."""
    servers = wait_for_spare_quorum(context, options, replaces_consul=replaces_consul)
    voters = [server for server in servers if server["Voter"]]
    if 0 < len(voters) < REDUNDANT_VOTERS_MIN and any(server["Name"] == options.node_name for server in voters):
        context.err.write("The cluster has fewer than three servers, so it is unavailable until this one is back.\n")
    healthy_voters = [server for server in voters if server["Healthy"]]
    if len(healthy_voters) > 1 and any(server["Leader"] and server["Name"] == options.node_name for server in voters):
        try:
            _transfer_leadership(operator_client(context, options), waits=replaces_consul)
        except APIError as error:
            context.err.write(f"Leadership was not transferred, so the restart will cause an election: {error}\n")


def _transfer_leadership(api: API, *, waits: bool) -> None:
    """Hand over. `waits` for the successor, because Consul responds before the election ends. Raises APIError."""
    old_leader = api.json(call(Operator.leader)) if waits else ""
    api.json(call(Operator.transfer_leadership))
    deadline = time.monotonic() + NEW_REPORTS_S
    while waits and api.json(call(Operator.leader)) in ("", old_leader) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S / 10)


def wait_for_spare_quorum(context: Context, options: Options, *, replaces_consul: bool) -> Sequence[Mapping[str, Any]]:
    """Wait until the cluster has a quorum without this server, and return autopilot's servers. Raises Failure.

    If it `replaces_consul`, -force has no effect here, and the leader may run Consul. Consul repeats the last report
    of a silent server as healthy, until gossip marks it as failed about ten seconds later. So a follower then only
    counts after its report has changed.
    """
    api = operator_client(context, options)
    patient_until = time.monotonic() + (NEW_REPORTS_S if replaces_consul else 0.0)
    deadline = max(time.monotonic() + service.wait_s(context), patient_until)
    first_reports: dict[str, tuple[str, int]] = {}
    has_printed_notice = False
    while True:
        try:
            servers = json.loads(_autopilot_health(api))["Servers"] or []
            for server in servers if replaces_consul else ():
                news = (server["LastContact"], server["LastIndex"])
                server["Healthy"] &= server["Leader"] or first_reports.setdefault(server["ID"], news) != news
            obstacle = quorum_obstacle(servers, options.node_name)
            if replaces_consul and not obstacle:
                obstacle = missing_voters_obstacle(servers, options.bootstrap_expect)
        except APIError as error:
            servers = []
            obstacle = f"the health of the servers is unknown: {error}"
            if error.status == HTTPStatus.FORBIDDEN:
                obstacle += "; set CONSUL_HTTP_TOKEN_FILE to a token with operator:write"
                deadline = 0.0
        if not obstacle or (context.on("force") and not replaces_consul):
            return list(servers)
        if time.monotonic() >= deadline:
            advice = "" if replaces_consul else ". -force restarts this server anyway"
            raise Failure(f"Error: nothing was changed, because {obstacle}{advice}")
        if not has_printed_notice and time.monotonic() >= patient_until:
            context.err.write(f"Waiting up to {context.text('wait')}: {obstacle}\n")
            has_printed_notice = True
        time.sleep(POLL_INTERVAL_S)


def _autopilot_health(api: API) -> bytes:
    """Return autopilot's report, which has the status 429 while any server is unhealthy. Raises APIError."""
    reply = api.reply(call(Operator.health))
    if reply.status not in (HTTPStatus.OK, HTTPStatus.TOO_MANY_REQUESTS) or not reply.body.startswith(b"{"):
        raise APIError(reply.body.decode(errors="replace").strip(), reply.status)
    return reply.body


def missing_voters_obstacle(servers: Sequence[Mapping[str, Any]], expected_count: int) -> str | None:
    """Return why a cluster only looks too small for a spare quorum: autopilot removes a failed server in seconds."""
    count = sum(server["Voter"] for server in servers)
    if not count < REDUNDANT_VOTERS_MIN <= expected_count:
        return None
    return (
        f"the cluster would lose quorum without this server, since it has only {count} of {expected_count} voters: "
        "bring the missing servers back, or lower bootstrap_expect"
    )


def quorum_obstacle(servers: Sequence[Mapping[str, Any]] | None, name: str) -> str | None:
    """Return why the server `name` must not be stopped now, or None if it may be."""
    if not servers:
        return "the leader has not checked the servers' health yet"
    voters = [server for server in servers if server["Voter"]]
    other_voters = [server for server in voters if server["Name"] != name]
    if len(voters) < REDUNDANT_VOTERS_MIN or len(other_voters) == len(voters):
        return None
    unhealthy_names = sorted(server["Name"] for server in other_voters if not server["Healthy"])
    if len(other_voters) - len(unhealthy_names) > len(voters) // 2:
        return None
    return (
        "the cluster would lose quorum without this server while these servers are unhealthy: "
        f"{', '.join(unhealthy_names)}"
    )
