"""Compares the API of a Consul client on pyconsul servers with that of a Consul client on Consul servers.

Two clusters run side by side, each with three servers and a Consul client. Every recorded scenario that needs no
special configuration (`golden/http/scenarios`) is sent to both clients concurrently, and the responses must match.
The response in the recording is also accepted. IDs, indexes and times are matched as in
`conformance.http.compare`. Index order is left to conformance/http, because the agents here also write in the
background.

Both clusters are cleared over HTTP after each scenario, so the scenarios can be repeated.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

from conformance.http import replay
from conformance.http.agent import PORTS, Answer
from conformance.http.compare import Comparison, Observed, observe, parse_json
from conformance.http.stages import Processes
from tests.support.agents import Agent
from tests.support.processes import DNS_PORT, HTTP_PORT, LAN_PORT, SERVER_PORT

SCENARIOS = replay.FOLDER / "scenarios"
TRANSCRIPTS = replay.FOLDER / "transcripts"
CLIENT = "node-a"
"""The node name that the scenarios use."""
SPECIAL = ("config", "agents", "flags", "files", "token", "ready", "skip_leader")
"""Scenario keys that indicate a need for more than a client with default settings."""
WITHOUT_PEERING_PORT = {"ports": {"grpc_tls": -1}}
"""The configuration that every recorded scenario has. It does not affect a client."""
WITHOUT_CONNECT = WITHOUT_PEERING_PORT | {"connect": {"enabled": False}}
"""Both clusters run without Connect, because their CAs would differ."""
ACTIONS = ("launch", "restart", "write_file")
STALE = re.compile(r"[?&](?:stale|cached)")
BEHIND_S = 0.25
"""How far a stale read may lag. Any server may handle it, and a follower learns of a commit at the next heartbeat."""
LATE_FACTOR, LATE_EXTRA_S = 3.0, 5.0
"""Generous time limits, because the machine is shared with other tests. Only a hung agent should exceed them."""
WAN_PORT = 8302
USUAL_PORTS = (HTTP_PORT, SERVER_PORT, LAN_PORT, WAN_PORT, DNS_PORT)
UNORDERED_PATHS = {
    "GET /v1/agent/members": ("",),
    "GET /v1/coordinate/nodes": ("",),
    "GET /v1/operator/autopilot/health": ("Servers",),
    "GET /v1/operator/autopilot/state": ("Voters",),
    "GET /v1/internal/ui/gateway-services-nodes/none": ("",),
}
"""The parts of each request's response whose order is unspecified."""
ROOT_IDS = {"ActiveRootID": "string", "Roots.*.ID": "string"}
LOOSE = {
    "GET /v1/agent/connect/ca/roots": ROOT_IDS,
    "GET /v1/connect/ca/roots": ROOT_IDS,
    "GET /v1/operator/autopilot/state": {"Servers": "type"},
    "GET /v1/catalog/nodes?near=_agent": {"": "type"},
    "GET /v1/catalog/service/consul": {"*.ServiceMeta": "type"},
    "GET /v1/coordinate/datacenters": {"0.Coordinates.*.Node": "string"},
    "GET /v1/health/service/consul": {"*.Service.Meta": "type"},
}
"""Fields that inherently differ: distances, and what servers of different versions report about themselves."""
TAIL = {
    "steps": [
        {
            "do": "GET /v1/agent/self",
            "match": {
                "Coord": "type",
                "Config.NodeID": "string",
                "Stats": "keys",
                "Member.Tags": "keys",
                "DebugConfig": "keys",
            },
        },
        {
            "do": "GET /v1/agent/members",
            "match": {"*.Tags": "type", "*.DelegateMax": "type", "*.DelegateCur": "type", "*.ProtocolMax": "type"},
        },
        {"do": "GET /v1/agent/members?wan=1"},
        {"do": "GET /v1/agent/host", "match": {"body": "regex:ermission|Memory"}},
        {"do": "GET /v1/agent/services"},
        {"do": "GET /v1/agent/service/none"},
        {"do": "PUT /v1/agent/reload"},
        {"do": "PUT /v1/agent/join/127.0.0.99"},
        {"do": "PUT /v1/agent/force-leave/nobody"},
        {"do": "PUT /v1/agent/token/default", "json": {"Token": ""}},
        {"do": "PUT /v1/agent/service/register", "json": {"ID": "w", "Name": "web", "Port": 80}},
        {"do": "GET /v1/catalog/node/node-a", "until": {"has": ["web"]}, "match": {"Node.Meta": "type"}},
        {"do": "GET /v1/catalog/node-services/node-a", "match": {"Node.Meta": "type"}},
        {"do": "PUT /v1/agent/service/maintenance/w?enable=true&reason=rest"},
        {"do": "GET /v1/health/checks/web", "until": {"has": ["rest"]}},
        {"do": "PUT /v1/agent/service/maintenance/w?enable=false"},
        {"do": "GET /v1/health/checks/web", "until": {"lacks": ["rest"]}},
        {"do": "GET /v1/agent/connect/ca/leaf/web"},
        {"do": "GET /v1/catalog/connect/web"},
        {"do": "GET /v1/health/connect/web"},
        {"do": "GET /v1/health/ingress/web"},
        {"do": "GET /v1/catalog/gateway-services/none"},
        {
            "do": "GET /v1/internal/ui/nodes",
            "unordered": [""],
            "match": {"*.Services.*.Meta": "type", "*.TaggedAddresses": "type"},
        },
        {"do": "GET /v1/internal/ui/node/node-a"},
        {"do": "GET /v1/internal/ui/node/nobody"},
        {"do": "GET /v1/internal/ui/services", "unordered": [""]},
        {"do": "GET /v1/internal/ui/gateway-services-nodes/none"},
        {"do": "GET /v1/internal/federation-states"},
        {"do": "GET /v1/internal/federation-states/mesh-gateways"},
        {"do": "GET /v1/internal/federation-state/dc1"},
        {"do": "GET /v1/internal/federation-state/dc9"},
        {"do": "GET /v1/discovery-chain/web"},
        {"do": "GET /v1/coordinate/node/node-a", "until": {"status": 200}, "match": {"0.Coord": "type"}},
        {
            "do": "GET /v1/coordinate/nodes",
            "until": {"has": [CLIENT, "server1", "server2", "server3"]},  # each sends its first one at a random time
            "timeout": 60,
            "match": {"*.Coord": "type", "*.Node": "string"},
        },
        {"do": "GET /v1/operator/keyring"},
        {"do": "GET /v1/operator/autopilot/health", "until": {"status": 200}, "match": {"Servers": "type"}},
        {"do": "DELETE /v1/operator/raft/peer?id=none"},
        {"do": "GET /v1/health/state/any", "unordered": [""]},
        {"do": "PUT /v1/agent/service/deregister/w"},
        {"do": "GET /v1/catalog/service/web", "until": {"lacks": ["web"]}},
    ]
}
"""Extra steps for requests that the recorded scenarios do not send to a client with servers."""
UNDELETABLE_NAMES = {"event/fire-list": ("deploy", "nopayload", "another")}
"""The names of objects in each scenario that cannot be deleted."""
LONGER_TIMINGS = {
    "agent/service-validation": {'"TTL": "1s"': '"TTL": "1h"'},
    "kv/locks": {'"LockDelay": "1s"': '"LockDelay": "5s"', '"sleep": 1.3': '"sleep": 5.3'},
    "kv/blocking-prefix": {"&wait=1s": "&wait=20s"},
    "agent/service-blocking": {"&wait=3s": "&wait=20s"},
}
"""Longer values for timers that must not expire between two steps of a scenario."""
WOKEN = {"kv/blocking-prefix": "step 15 (r) duration"}
"""Watchers that wake on pyconsul servers but stay blocked on Consul servers (docs/internals/rpc.md#indexes)."""
HOP = "rpc error making call: "
KINDS = ("service-defaults", "proxy-defaults", "service-resolver", "service-router", "service-splitter",
         "ingress-gateway", "terminating-gateway", "service-intentions", "mesh")  # fmt: skip


class Client:
    """Presents a running client to the scenarios, like `ScenarioAgent` but without starting or stopping it.

    `servers` are in the same order as their counterparts in the other cluster.
    """

    def __init__(self, agent: Agent, servers: Sequence[Agent]) -> None:
        self.agent = agent
        self.servers = servers
        self.endpoint = (agent.address, HTTP_PORT)
        self.ports = dict(zip(PORTS, USUAL_PORTS, strict=True))
        self.directory = Path("/GOLDEN/a")


class Play(replay.Run):
    """Runs a scenario against a client that is already running."""

    def __init__(self, scenario: dict[str, Any], client: Client) -> None:
        self._stage = Processes()
        self._scenario = scenario
        self._token = ""
        self._agents: Any = {"a": client}
        self._first = "a"
        self._values = {"dir.a": str(client.directory)}
        self._values.update({f"port.a.{port}": number for port, number in client.ports.items()})
        self._bodies = {}
        self._pending = {}
        self._renames = {client.agent.address: "127.0.0.1"}
        self._renames.update(
            {server.address: f"127.0.0.{last_octet}" for last_octet, server in enumerate(client.servers, 2)}
        )
        self.watermark = 0

    def _request(self, step: dict[str, Any]) -> Observed:
        if STALE.search(step.get("do", "")):
            time.sleep(BEHIND_S)
        return super()._request(step)

    def _judged(self, step: dict[str, Any], answer: Answer, took_s: float) -> Observed:
        allowed = dict(step.get("took", {}))
        if "max" in allowed:
            allowed["max"] = allowed["max"] * LATE_FACTOR + LATE_EXTRA_S
        return super()._judged({**step, "took": allowed}, answer, took_s)

    def _seen(self, answer: Answer, *, timing: str) -> Observed:
        return observe(answer, self._renames, timing)


def names() -> list[str]:
    """List the scenarios that work on a client with default settings."""
    return [*(name for name in replay.names() if _uses_defaults(name)), "tail"]


def _uses_defaults(name: str) -> bool:
    scenario = load_scenario(name)
    if scenario.get("config") in (WITHOUT_PEERING_PORT, WITHOUT_CONNECT):
        del scenario["config"]
    return not any(scenario.get(key) for key in SPECIAL) and not any(
        key in step or "/v1/agent/leave" in step.get("do", "") for step in scenario["steps"] for key in ACTIONS
    )


def compare_scenario(name: str, ours: Client, real: Client, turn: int = 1) -> tuple[int, list[str]]:
    """Run round `turn` of a scenario on both clients. Return the number of responses compared and the differences.

    A step's status and body may also match the recording. Headers come from the client itself, and are always compared.
    """
    scenario = load_scenario(name, turn)
    with ThreadPoolExecutor(2) as pool:
        got, want = pool.map(lambda client: list(Play(scenario, client).steps()), (ours, real))
    for step in scenario["steps"]:
        step["unordered"] = [*step.get("unordered", ()), *UNORDERED_PATHS.get(step.get("do", ""), ())]
        step["match"] = {**step.get("match", {}), **LOOSE.get(step.get("do", ""), {})}
    beside = {"steps": [as_recorded(observation and normalize_error(observation, 1)) for observation in want]}
    count = sum(None not in pair for pair in zip(got, beside["steps"], strict=True))
    problems = Comparison(scenario, beside, 0, check_order=False).problems(
        [observation and normalize_error(observation, 1) for observation in got]
    )
    problems = [text for text in problems if text.partition("\n")[0] != WOKEN.get(name)]
    if not problems or name == "tail":
        return count, problems
    transcript = parse_json((TRANSCRIPTS / f"{name}.json").read_text())
    recording_problems = Comparison(scenario, transcript, 0, check_order=False).problems(
        [observation and normalize_error(observation, 0) for observation in got]
    )
    mismatched_steps = {_step(text) for text in recording_problems if not _is_header_problem(text)}
    return count, [text for text in problems if _is_header_problem(text) or _step(text) in mismatched_steps]


def load_scenario(name: str, turn: int = 1) -> dict[str, Any]:
    """Return a fresh copy of a scenario. Objects that cannot be deleted get a new name in each round."""
    text = json.dumps(TAIL) if name == "tail" else (SCENARIOS / f"{name}.json").read_text()
    for word in UNDELETABLE_NAMES.get(name, ()) if turn > 1 else ():
        text = text.replace(word, f"{word}-{turn}")
    for short, long in LONGER_TIMINGS.get(name, {}).items():
        text = text.replace(short, long)
    scenario: dict[str, Any] = json.loads(text)
    return scenario


def normalize_error(observation: Observed, most: int) -> Observed:
    """Normalize the random parts of an error: keep at most `most` RPC hop prefixes, and sort error lists."""
    text = (observation.body or {}).get("text")
    if text is None:
        return observation
    text = HOP * most + text.replace(HOP, "") if HOP in text else text
    if " errors occurred:" in text:
        text = "\n".join(sorted(text.split("\n")))
    return replace(observation, body={"text": text})


def as_recorded(observation: Observed | None) -> dict[str, Any] | None:
    """Convert a response to transcript format. Return None, which is not compared, if the step timed out."""
    if observation is None or observation.took:
        return None
    return {
        "status": observation.status,
        "headers": observation.headers,
        "body": observation.body,
        "failed": observation.failed,
    }


def _is_header_problem(problem: str) -> bool:
    return ") header " in problem or ") @" in problem


def _step(problem: str) -> str:
    return problem.partition(" (")[0]


# --- back to the beginning ------------------------------------------------------------------------------------


def clear(agent: Agent) -> None:
    """Delete everything that a scenario may have left in a cluster, using its client."""
    agent.send("/v1/agent/maintenance?enable=false")
    for service in agent.peek("/v1/agent/services") or {}:
        agent.send(f"/v1/agent/service/deregister/{quote(service, safe='')}")
    for check in agent.peek("/v1/agent/checks") or {}:
        agent.send(f"/v1/agent/check/deregister/{quote(check, safe='')}")
    for session in agent.peek("/v1/session/list") or ():
        agent.send(f"/v1/session/destroy/{session['ID']}")
    agent.request("DELETE", "/v1/kv/?recurse")
    for query in agent.peek("/v1/query") or ():
        agent.request("DELETE", f"/v1/query/{query['ID']}")
    for kind in KINDS:
        for entry in agent.peek(f"/v1/config/{kind}") or ():
            agent.request("DELETE", f"/v1/config/{kind}/{quote(entry['Name'], safe='')}")
    members = {member["Name"] for member in agent.peek("/v1/agent/members") or ()}
    for node in agent.peek("/v1/catalog/nodes") or ():
        if node["Node"] not in members:
            agent.send("/v1/catalog/deregister", {"Node": node["Node"]})
        else:
            _clear_node(agent, node["Node"])


def _clear_node(agent: Agent, node: str) -> None:
    for service in ((agent.peek(f"/v1/catalog/node/{node}") or {}).get("Services") or {}).values():
        if service["Service"] != "consul":
            agent.send("/v1/catalog/deregister", {"Node": node, "ServiceID": service["ID"]})
    for check in agent.peek(f"/v1/health/node/{node}") or ():
        if check["CheckID"] != "serfHealth":
            agent.send("/v1/catalog/deregister", {"Node": node, "CheckID": check["CheckID"]})
