"""`troubleshoot`: is this agent in its cluster, and if not, why? One line per fault, with what to do.

`faults_of` judges what was seen; the rest asks the agent, and dials the members that it was told to join.
"""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from typing import Any

from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.hostport import split
from pyconsul_agent.records import dataclass
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.wire.go.gotypes import parse_duration

ALIVE = 1
DIAL_S = 2.0
PAUSE_S = 0.25
UDP = "udp://"
ID_CONFLICT = "has conflicting node ID"
ERROR_CLASS = re.compile(r"(?<=\()(?:DialRefused|NetTimeout|ConnectionLost|\w+Error): ")
"""What an agent's reason has in front of a failed dial, for its log."""
OTHER_PORTS = {"8300": "RPC", "8500": "HTTP", "8501": "HTTPS", "8600": "DNS"}
ACL_ADVICE = (
    "give a token with agent:read and node:read (-token-file, CONSUL_HTTP_TOKEN); "
    "an agent that reaches no server knows only its acl.tokens.agent_recovery"
)


@dataclass(frozen=True, slots=True)
class Seen:
    """What the agent answered, and what became of dialling the members that it was told to join."""

    name: str
    node_id: str
    is_server: bool
    members: Mapping[str, int]
    """Name to serf's number of the state."""
    leader: str
    reason: str
    """Why there is no leader, in the agent's words."""
    catalog: Mapping[str, str]
    """Name to node ID."""
    health: str
    """State of this node's serfHealth, "" without one."""
    join_error: str = ""
    name_taken_by: str = ""
    """Address of another node that goes by this one's name."""
    dialled: Mapping[str, str] = field(default_factory=dict)
    """Configured address to what was wrong with it, "" if somebody answers there."""
    dns: str = ""
    """Where its DNS listens, "" when it has none."""
    domain: str = ""
    has_acls: bool = False
    is_refused: bool = False
    """The agent takes the token and the servers do not, as with its recovery token."""
    is_follower: bool = False
    divergence: Sequence[str] = ()
    """Why the servers hold different states, or may come to."""


def faults_of(seen: Seen) -> list[str]:
    """Why this agent is not in a working cluster, the cause first; empty when it is."""
    others = sorted(name for name, state in seen.members.items() if name != seen.name and state == ALIVE)
    faults = []
    # ACLs hide members without a word. Every agent knows itself, and a client that has a leader knows a server.
    if seen.has_acls and (seen.name not in seen.members or (seen.leader and not others and not seen.is_server)):
        return ["the token does not show the members: it needs node:read on all nodes"]
    if not others and not (seen.is_server and seen.leader):
        faults += _alone(seen)
    if not seen.leader:
        faults += _twins(seen, is_alone=not others)
        unknown = "the servers do not say why" if seen.is_server else "run this command on a server to see why"
        faults.append(f"there is no leader: {ERROR_CLASS.sub('', seen.reason) or unknown}")
        return faults
    if seen.is_refused:
        return [f"its leader is {seen.leader}, but the servers do not know the token: the catalog was not checked"]
    if not seen.catalog and not seen.has_acls and not seen.is_server:
        return ["the catalog shows no node at all: do the servers have ACLs on? This agent has them off (acl.enabled)"]
    recorded = seen.catalog.get(seen.name)
    if recorded is None:
        faults.append(f"the catalog has no node {seen.name} yet")
    elif recorded and recorded != seen.node_id:
        faults.append(f"another node is called {seen.name} (ID {recorded}): give one of them another name with -node")
    elif seen.health == "critical":
        faults.append("the other members do not reach this one: is port 8301 open for UDP and TCP, both ways?")
    if missing := [name for name in others if name not in seen.catalog]:
        faults.append(f"the catalog does not have {', '.join(missing)} yet")
    if seen.is_follower and not others and len(seen.catalog) > 1:
        faults.append("it follows the leader, but gossip shows no other member yet: is port 8301 open?")
    return faults


def _alone(seen: Seen) -> list[str]:
    """Why it knows no other member."""
    if not seen.dialled:
        return ["it knows no other member and was not told of any: start it with -retry-join=<address of a member>"]
    faults = [f"it was told to join {address}: {wrong}" for address, wrong in seen.dialled.items() if wrong]
    if len(faults) < len(seen.dialled):
        answering = ", ".join(address for address, wrong in seen.dialled.items() if not wrong)
        why = _one_line(seen.join_error) or "is it the same gossip key and datacenter, and not this agent itself?"
        faults.append(f"{answering} answers, but takes it for no member: {why}")
    faults += [
        f"{address} has the usual port of {use}: members join at 8301 (ports.serf_lan)"
        for address in seen.dialled
        if (use := OTHER_PORTS.get(address.rpartition(":")[2]))
    ]
    return faults


def _twins(seen: Seen, *, is_alone: bool) -> list[str]:
    """Another node with its name or ID keeps a server out of raft, while gossip shows it other members."""
    faults = []
    if seen.name_taken_by:
        faults.append(f"the node at {seen.name_taken_by} is called {seen.name} too: give one another name with -node")
    if not is_alone and ID_CONFLICT in seen.join_error:
        faults.append(f"is a data directory a copy of another's? {_one_line(seen.join_error)}")
    return faults


def _one_line(error: str) -> str:
    """A list of errors in Go's form, without its heading and line breaks."""
    heading, *items = error.strip().split("\n\t* ")
    return "; ".join(items) or heading


# --- asking ----------------------------------------------------------------------------------------------------


def look(api: API, dial: Callable[[str, int], str]) -> Seen:
    """Ask the agent. Raises APIError when it does not answer."""
    told = api.get("/v1/agent/self").expect_ok().json()
    config, debug = told["Config"], told.get("DebugConfig") or {}
    name = config["NodeName"]
    members = {one["Name"]: one["Status"] for one in api.get("/v1/agent/members").expect_ok().json()}
    diagnosis = _or_none(api, "/v1/status/diagnosis") or {}
    leader = _or_none(api, "/v1/status/leader") or ""
    nodes = api.get("/v1/catalog/nodes") if leader else None
    rows = nodes.json() if nodes and nodes.status == 200 else []
    checks = (_or_none(api, f"/v1/health/node/{name}") or []) if leader else []
    alone = not any(state == ALIVE for other, state in members.items() if other != name)
    join = [*(debug.get("RetryJoinLAN") or []), *(debug.get("StartJoinAddrsLAN") or [])] if alone else []
    return Seen(
        name=name,
        node_id=config["NodeID"],
        is_server=config["Server"],
        members=members,
        leader=leader,
        reason=diagnosis.get("Reason", ""),
        catalog={row["Node"]: row["ID"] for row in rows},
        health=next((check["Status"] for check in checks if check["CheckID"] == "serfHealth"), ""),
        join_error=told["Stats"]["agent"].get("join_error", ""),
        name_taken_by=told["Stats"]["agent"].get("name_taken_by", ""),
        dialled={address: dial(address, int(debug.get("SerfPortLAN") or 8301)) for address in join},
        dns=next((url[len(UDP) :] for url in debug.get("DNSAddrs") or [] if url.startswith(UDP)), ""),
        domain=(debug.get("DNSDomain") or "consul").strip("."),
        has_acls=debug.get("ACLsEnabled") is True,
        is_refused=nodes is not None and nodes.status == 403,
        is_follower=told["Stats"].get("raft", {}).get("state") == "Follower",
        divergence=diagnosis.get("Divergence") or (),
    )


def _or_none(api: API, path: str) -> Any:
    """An answer that may be refused while there is no leader."""
    try:
        return api.get(path).expect_ok().json()
    except APIError:
        return None


def dial_member(address: str, port: int) -> str:
    """Whether something listens at `host` or `host:port`: "" or what is wrong."""
    host, given = split(address, port)
    try:
        socket.create_connection((host, int(given)), DIAL_S).close()
    except socket.gaierror:
        return "no such host"
    except TimeoutError:
        return f"no answer from port {given}: is the host up, and is a firewall between?"
    except (OSError, ValueError) as error:
        return f"port {given}: {getattr(error, 'strerror', None) or error}".lower()
    return ""


def dns_fault(seen: Seen) -> str:
    """Why its DNS does not know the agent itself, "" when it does."""
    host, _, port = seen.dns.rpartition(":")
    if not host:
        return ""
    from pyconsul_agent.cli.dns_question import trouble_with

    name = f"{seen.name}.node.{seen.domain}"
    host = host.strip("[]").replace("0.0.0.0", "127.0.0.1")  # noqa: S104 - whoever listens everywhere
    wrong = trouble_with("::1" if host == "::" else host, int(port), name)
    refused = seen.has_acls and wrong in ("NXDOMAIN", "SERVFAIL")
    hint = ". May its token (acl.tokens.dns, else acl.tokens.default) read nodes and services?" if refused else ""
    return f"but its DNS at {seen.dns} does not know it: {wrong} for {name}{hint}" if wrong else ""


def run(context: Context, arguments: Sequence[str]) -> int:
    """Exit code 0 when the agent is in a cluster with a leader, 1 when not."""
    if arguments:
        return context.complain("Too many arguments (expected 0)")
    api, deadline = context.api(), time.monotonic() + seconds(parse_duration(context.text("wait")))
    while True:
        try:
            seen = look(api, dial_member)
            faults = faults_of(seen)
        except APIError as error:
            seen, faults = None, [_silent(error)]
            if error.status == 403:
                faults.append(ACL_ADVICE)
        if seen is not None and not faults:
            alive = sum(state == ALIVE for state in seen.members.values())
            context.say(f"{seen.name} is in a cluster of {alive}, its leader is {seen.leader}")
            if wrong := dns_fault(seen):
                context.complain(wrong)
            break
        if time.monotonic() >= deadline:
            break
        time.sleep(PAUSE_S)
    for fault in faults:
        context.complain(fault)
    for finding in seen.divergence if seen else ():
        context.complain(f"divergence: {finding}")
    return 1 if faults else 0


def _silent(error: APIError) -> str:
    if error.status:
        return f"the agent refuses to tell about itself: {error}"
    return f"no agent answers: {error}. Does it run, and does it listen there (client_addr, -http-addr)?"


TROUBLESHOOT = Command(
    "consul troubleshoot [options]",
    "Tells whether the agent is in a cluster that has a leader, and if not, why: one line per fault, and exit code 1. "
    "In a cluster it also asks the agent's DNS for the agent itself. Run it on the agent's host.",
    run,
    (Flag("wait", "duration", "How long to wait for the agent to get there.", "0"),),
    groups="C",
)
