"""Sends every request with every kind of token to a simulated agent, and compares it with Consul 1.16.4.

`golden/acl/requests.json` defines the tokens of two servers (default policy `deny` and `allow`), their initial state
and the calls. A call's `before` and `after` steps use the management token and keep the rows independent. `see` selects
the parts of a JSON response to record. `only` limits a call that cannot be undone to tokens that are denied.
A `legacy` call cannot be recorded again, and keeps the responses of Consul 1.10.11.
`golden/acl/answers.json` maps server -> request -> response -> tokens.
`differences.json` lists the intentional differences in the same format (docs/reference/differences.md#access-control).
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Container, Iterator
from string import Template
from typing import Any

from conformance.dns.replies import packet
from conformance.recordings import GOLDEN, RECORDED_VERSION
from pyconsul_agent.sim.http_client import HTTPResponse
from pyconsul_agent.wire import dns
from tests.support.acl_cluster import API, ROOT, ACLCluster

FOLDER = GOLDEN / "acl"
NODE = "node-a"
UNKNOWN_SECRET = "00000000-9999-4999-8999-999999999999"
GOSSIP_KEY = "cg8StVXbQJ0gPvMd9o7yrg=="
EXPIRY_S = 61
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
ACCESSOR = re.compile(f"AccessorID '{UUID.pattern}'")
DENIAL_DETAILS = re.compile(r"(?<=Permission denied): .*")
RCODES = {0: "NOERROR", dns.SERVFAIL: "SERVFAIL", dns.NXDOMAIN: "NXDOMAIN"}

Json = dict[str, Any]
Row = tuple[str, str]
Rows = dict[Row, str]
"""Maps (request, token) to the response."""


def values_at(value: Any, path: list[str]) -> Iterator[str]:
    """Select the values at a path, as text. `*` selects every element, and `~` selects an object's keys."""
    if not path:
        yield value if isinstance(value, str) else json.dumps(value)
    elif path[0] == "~":
        yield from value if isinstance(value, dict) else ()
    elif path[0] == "*":
        for item in value.values() if isinstance(value, dict) else value or ():
            yield from values_at(item, path[1:])
    elif isinstance(value, dict) and path[0] in value:
        yield from values_at(value[path[0]], path[1:])


def summary(see: str, answer: HTTPResponse, address: str) -> str:
    """Summarize a response, omitting values that vary between runs. If `see` is `-`, only errors are recorded."""
    if (answer.status, see) == (200, "-"):
        return ""
    text = answer.body.decode("utf-8", "replace").replace(address, "127.0.0.1")
    if "json" not in answer.headers.get("content-type", ""):
        return re.sub(r"(?<=index: )\d+", "N", UUID.sub("<id>", text))
    if values := {name for path in see.split() for name in values_at(json.loads(text), path.split("."))}:
        return ACCESSOR.sub("AccessorID '<id>'", " ".join(sorted(values)))
    return re.sub(r":\d{4,5}\b", ":PORT", text) if len(text) <= 40 else "..."


class Replay:
    """Replays requests against one server. `${answer}` in a request stands for the ID in the latest response."""

    def __init__(self, api: API) -> None:
        self._api = api
        self.names = {"answer": UNKNOWN_SECRET, "serf_lan": "8301"}

    async def _send_request(self, line: str, body: Any, secret: str) -> HTTPResponse:
        text = body if isinstance(body, str) else "" if body is None else json.dumps(body)
        line, text = (
            Template(template).substitute(self.names).replace("127.0.0.1", self._api.node.ip)
            for template in (line, text)
        )
        answer: HTTPResponse = await self._api.ask(line, text, token=secret)
        if "json" in answer.headers.get("content-type", "") and isinstance(value := json.loads(answer.body), dict):
            self.names["answer"] = value.get("ID") or value.get("AccessorID") or self.names["answer"]
        return answer

    async def manage(self, line: str, body: Any, *, strict: bool = True) -> None:
        """Run a step with the management token. `AWAIT path` waits for `+text` to appear or `-text` to disappear."""
        if not line.startswith("AWAIT "):
            answer = await self._send_request(line, body, ROOT)
            assert answer.status < 400 or not strict, (line, answer)
            return
        for _ in range(60):
            answer = await self._send_request(line.replace("AWAIT", "GET"), None, ROOT)
            if (body[1:].encode() in answer.body) == (body[0] == "+"):
                return
            await asyncio.sleep(0.5)
        raise AssertionError(f"{line} never showed {body}")

    async def create(self, name: str, spec: dict[str, Any], secret: str) -> None:
        """Create a token defined in `requests.json`."""
        links = spec.get("token", {})
        if rules := spec.get("rules") or spec.get("role"):
            await self.manage(
                "PUT /v1/acl/policy", {"Name": name, "Rules": rules, "Datacenters": spec.get("datacenters")}
            )
            links = {"Policies": [{"Name": name}]}
        if "role" in spec:
            await self.manage("PUT /v1/acl/role", {"Name": name, **links})
            links = {"Roles": [{"Name": name}]}
        if links:
            await self.manage("PUT /v1/acl/token", {"SecretID": secret, "Description": name, **links})

    async def answer(self, call: dict[str, Any], secret: str) -> str:
        """Make one call and return its result in the format of `answers.json`."""
        line = call["do"]
        if line.startswith("DNS "):
            return await self._resolve(secret, *line.split()[1:])
        self.names["answer"] = UNKNOWN_SECRET
        for step in call.get("before", ()):
            await self.manage(*step)
        answer = await self._send_request(
            line if " /" in line else "POST /v1/internal/acl/authorize", call.get("body"), secret
        )
        for step in call.get("after", ()):
            await self.manage(*step, strict=False)  # there may be nothing to undo
        return f"{answer.status} {summary(call.get('see', ''), answer, self._api.node.ip)}".strip()

    async def _resolve(self, secret: str, name: str, kind: str) -> str:
        await self.manage("PUT /v1/agent/token/default", {"Token": secret})
        reply = await self._api.resolve(packet({"name": f"{name}.", "type": kind}))
        await self.manage("PUT /v1/agent/token/default", {"Token": ""})
        targets = [_target(record.data[-1]).replace(self._api.node.ip, "127.0.0.1") for record in reply.answers]
        return " ".join([RCODES[reply.rcode], *sorted(targets)])


def _target(data: Any) -> str:
    """Return the address or name at the end of a DNS record."""
    return ".".join(map(str, data)) if isinstance(data, bytes) else str(data)


def settings(plan: Json, policy: str) -> Json:
    """Return the settings of the server with this default policy, as arguments of `ACLCluster.server`."""
    return {
        "encrypt": GOSSIP_KEY,
        "log_level": "INFO",
        "acl": {"default_policy": policy, "enable_key_list_policy": policy == "allow"},
        "tokens": {"agent_recovery": plan["tokens"][policy]["agent-master"]["secret"]},
    }


def rows(plan: Json, policy: str) -> list[Row]:
    """List every pair of a call and a token that may make it."""
    return [
        (call["title"], token)
        for call in plan["calls"]
        for token in plan["tokens"][policy]
        if "only" not in call or token in call["only"].get(policy, "").split()
    ]


def legacy_titles(plan: Json) -> set[str]:
    """Return the calls of the legacy ACL API."""
    return {call["title"] for call in plan["calls"] if call.get("legacy")}


async def ask_all(api: API, plan: Json, policy: str, wanted: Container[Row]) -> Rows:
    """Create the tokens and the state on a new server, make the wanted calls, and return the responses."""
    tokens = plan["tokens"][policy]
    run = Replay(api)
    secrets = {name: spec.get("secret", f"{ROOT[:-3]}1{index:02}") for index, (name, spec) in enumerate(tokens.items())}
    for name, spec in tokens.items():
        await run.create(name, spec, secrets[name])
    for line, body, name in plan["state"]:
        await run.manage(line, body)
        run.names[name] = run.names["answer"]
    await asyncio.sleep(EXPIRY_S)
    return {
        (call["title"], token): await run.answer(call, secret)
        for token, secret in secrets.items()
        for call in plan["calls"]
        if (call["title"], token) in wanted
    }


async def replay(policy: str, wanted: Container[Row], site: ACLCluster) -> Rows:
    """Replay the requests on a simulated server with this default policy, and return the responses.

    The legacy calls were recorded from Consul 1.10.11, whose denials have no details, so those are cut off.
    """
    plan = json.loads((FOLDER / "requests.json").read_text())
    api = await site.server(NODE, present_version=RECORDED_VERSION, **settings(plan, policy))
    legacy = legacy_titles(plan)
    return {
        row: DENIAL_DETAILS.sub("", answer) if row[0] in legacy else answer
        for row, answer in (await ask_all(api, plan, policy, wanted)).items()
    }


def flatten(requests: Json) -> Rows:
    """Convert one server's part of a file of responses to rows."""
    return {
        (request, token): answer
        for request, answers in requests.items()
        for answer, tokens in answers.items()
        for token in tokens.split()
    }


def group(answers: Rows) -> Json:
    """Convert rows to one server's part of a file of responses."""
    requests: Json = {}
    for (request, token), answer in answers.items():
        tokens = requests.setdefault(request, {})
        tokens[answer] = f"{tokens.get(answer, '')} {token}".lstrip()
    return requests


def expected(name: str, policy: str) -> Rows:
    """Load one server's rows from a file of expected responses."""
    return flatten(json.loads((FOLDER / name).read_text()).get(policy, {}))
