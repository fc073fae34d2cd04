"""Replays a recorded HTTP scenario against pyconsul agents, and compares the responses with its transcript."""

from __future__ import annotations

import base64
import http.client
import json
import shlex
from collections.abc import Iterator
from typing import Any

from conformance.http.agent import Answer, Exchange, NotReady, fill
from conformance.http.compare import Comparison, Observed, observe, parse_json
from conformance.http.stages import Pending, Processes, SimulatedRequest, Simulation
from conformance.recordings import GOLDEN
from tests.support import processes

FOLDER = GOLDEN / "http"
PORT_BASE = 24000
RECORDED_PORTS = 18000
"""The start of the port range that appears in the transcripts."""
SETTLE_S = 0.3
UNTIL_TIMEOUT_S = 20.0


class Run:
    """One scenario's agents and the results of its steps."""

    def __init__(
        self, scenario: dict[str, Any], command: str, port_base: int, stage: Processes | Simulation | None = None
    ) -> None:
        self._stage = stage or Processes()
        self._scenario = scenario
        self._command = command
        self._port_base = port_base
        self._token = scenario.get("token", "")
        single_spec = {
            key: scenario[key] for key in ("config", "flags", "files", "ready", "skip_leader") if key in scenario
        }
        specs = scenario.get("agents") or {"a": single_spec}
        self._agents = {
            name: self._stage.agent(name, agent_index, spec, port_base)
            for agent_index, (name, spec) in enumerate(specs.items())
        }
        self._first = next(iter(self._agents))
        self._values: dict[str, Any] = {f"dir.{name}": str(agent.directory) for name, agent in self._agents.items()}
        for name, agent in self._agents.items():
            self._values.update({f"port.{name}.{port}": number for port, number in agent.ports.items()})
        self._bodies: dict[str, bytes] = {}
        self._pending: dict[str, Pending | SimulatedRequest] = {}
        self.watermark = 0

    def __enter__(self) -> Run:
        try:
            now = [agent for agent in self._agents.values() if not agent.spec.get("later")]
            for agent in now:
                agent.launch(self._command, self._values)
            for agent in now:
                agent.wait_ready(self._token)
        except BaseException:
            self.__exit__()
            raise
        self.watermark = self._last_index()
        return self

    def __exit__(self, *_: object) -> None:
        for agent in self._agents.values():
            agent.stop()
        self._stage.close()

    def _last_index(self) -> int:
        """Return the last index of the startup phase, or 0 if the agent does not report it."""
        headers = {"X-Consul-Token": self._token} if self._token else {}
        try:
            answer = self._stage.send(
                self._agents[self._first].endpoint, Exchange(path="/v1/agent/self", headers=headers)
            )
            return int(parse_json(answer.body.decode())["Stats"]["raft"]["last_log_index"])
        except OSError, http.client.HTTPException, ValueError, KeyError, TypeError:
            return 0

    def steps(self) -> Iterator[Observed | None]:
        """Run the steps in order."""
        for step in self._scenario["steps"]:
            try:
                observation = self._step(step)
            except (OSError, http.client.HTTPException, NotReady) as error:
                observation = Observed(failed=f"{type(error).__name__}: {error}")
            for name, path in step.get("capture", {}).items():
                value = None if observation is None else observation.pick(path)
                self._values[name] = f"UNCAPTURED-{name}" if value is None else value
            yield observation

    def _step(self, step: dict[str, Any]) -> Observed | None:
        if "sleep" in step:
            self._stage.sleep(step["sleep"])
        elif "launch" in step or "restart" in step:
            agent = self._agents[step.get("launch") or step["restart"]]
            agent.stop()
            agent.launch(self._command, self._values)
            agent.wait_ready(self._token)
        elif "write_file" in step:
            self._agents[step.get("agent", self._first)].write(step["write_file"], fill(step["content"], self._values))
        elif "start" in step:
            self._pending[step["start"]] = self._stage.begin(self._address(step), self._exchange(step))
            self._stage.sleep(step.get("settle", SETTLE_S))
        elif "join" in step:
            answer, took_s = self._pending.pop(step["join"]).result(step.get("timeout", 60))
            return self._judged(step, answer, took_s)
        else:
            return self._request(step)
        return None

    def _request(self, step: dict[str, Any]) -> Observed:
        """Send a step's request, and repeat it until the step's `until` condition is met, if it has one."""
        started_at = self._stage.now()
        limit_s = step.get("timeout", UNTIL_TIMEOUT_S)
        address, exchange = self._address(step), self._exchange(step)
        while True:
            answer = self._stage.send(address, exchange)
            took_s = self._stage.now() - started_at
            if "keep_body" in step:
                self._bodies[step["keep_body"]] = answer.body
            if satisfied(step.get("until"), answer):
                return self._judged(step, answer, took_s)
            if took_s > limit_s:
                return self._seen(answer, timing=f"{limit_s} s without {step['until']}")
            self._stage.sleep(0.1)

    def _judged(self, step: dict[str, Any], answer: Answer, took_s: float) -> Observed:
        allowed = step.get("took", {})
        is_mistimed = not allowed.get("min", 0) <= took_s <= allowed.get("max", 1e9)
        return self._seen(answer, timing=f"{took_s:.2f} s" if is_mistimed else "")

    def _seen(self, answer: Answer, *, timing: str) -> Observed:
        renames = {str(self._stage.root): "/GOLDEN"}
        for agent in self._agents.values():
            renames.update({str(n): str(n - self._port_base + RECORDED_PORTS) for n in agent.ports.values()})
        return observe(answer, renames, timing)

    def _address(self, step: dict[str, Any]) -> tuple[str, int]:
        return self._agents[step.get("agent", self._first)].endpoint

    def _exchange(self, step: dict[str, Any]) -> Exchange:
        """Build a step's request. Placeholders are filled in now, so a started request does not see later captures."""
        timeout_s = step.get("timeout", UNTIL_TIMEOUT_S) + 15
        if "raw" in step:
            return Exchange(raw=fill(step["raw"], self._values).encode("latin-1"), timeout_s=timeout_s)
        method, _, path = fill(step["do"], self._values).partition(" ")
        headers = {name: fill(value, self._values) for name, value in step.get("headers", {}).items()}
        if "token" in step:
            headers["X-Consul-Token"] = fill(step["token"], self._values)
        return Exchange(
            method,
            path,
            headers,
            self._body(step),
            chunked=step.get("chunked", False),
            stream_s=step.get("stream", 0.0),
            timeout_s=timeout_s,
        )

    def _body(self, step: dict[str, Any]) -> bytes | None:
        if "json" in step:
            return fill(json.dumps(step["json"]), self._values).encode()
        if "body" in step:
            return fill(step["body"], self._values).encode()
        if "base64" in step:
            return base64.b64decode(step["base64"])
        if "repeat" in step:
            text, times = step["repeat"]
            return bytes(text.encode() * times)
        return self._bodies[step["body_from"]] if "body_from" in step else None


OURS: dict[str, tuple[str, ...]] = {
    "acl/captured-token": ("step 23 ", "step 29 ", "step 30 ", "step 32 ", "indexes: recorded 30 and 33,"),
    "acl/default-allow": ("indexes: recorded 21 and 22,",),
    "acl/deny-reads": ("node/n1) @X-Consul-Index", "node-services/n1) @X-Consul-Index", "indexes: recorded 23 and 24,"),
    "acl/deny-writes": ("check/pass/lc) body",),
    "acl/identities": ("indexes: recorded 32 and 32,",),
    "acl/legacy": ("step 5 (GET /v1/acl/list) 0.Name", "step 12 (PUT /v1/acl/create) body",
                   "step 13 (GET /v1/acl/list) body", "rules/translate) body", "rules/translate/) body",
                   "777777777777) body", "777777777777) @X-Consul-"),
    "acl/precedence": ("step 22 ", "step 23 ", "step 24 ", "step 50 "),
    "acl/tokens": ("indexes: recorded 33 and 33,",),
    "coordinate/basic": ("step 1 ", "step 14 "),
    "http/index": ("step 13 (GET /ui) body", "step 14 (GET /ui/) body"),
    "kv/blocking-prefix": ("step 15 (r) duration", "indexes: recorded 22 and 22,"),
    "kv/sizes": ("step 5 ", "step 6 "),
    "snapshot/basic": ("indexes: recorded 16 and 16,",),
}  # fmt: skip
"""Maps each scenario to words that identify the steps where pyconsul intentionally responds differently.

A disabled web interface says so. The 404 of a missing coordinate has an index, as in later releases.
A transaction accepts a value of the maximum size for a key. A rule with two access levels is rejected. Hidden rows are
treated as absent, including in indexes and denials, and an unnamed query requires a permission (docs/internals/acl.md).
A changed response always has a higher index and wakes its watchers, even where Consul's stay blocked. So a restore
raises the index of a list (docs/internals/rpc.md#indexes). docs/internals/testing.md lists the scenarios.

`acl/legacy` was recorded from Consul 1.10.11, the last release with that API, and its errors are now worded as in 1.16.
"""


def satisfied(until: dict[str, Any] | None, answer: Answer) -> bool:
    """Return whether a response meets a step's `until` condition."""
    if not until:
        return True
    text = answer.body.decode("utf-8", "replace")
    return (
        until.get("status", answer.status) == answer.status
        and all(answer.headers.get(name) == value for name, value in until.get("header", {}).items())
        and all(part in text for part in until.get("has", ()))
        and not any(part in text for part in until.get("lacks", ()))
    )


def names() -> list[str]:
    """List the recorded scenarios."""
    return sorted(f"{path.parent.name}/{path.stem}" for path in FOLDER.glob("scenarios/*/*.json"))


def differences(name: str, stage: Processes | Simulation) -> list[str]:
    """Run one scenario and return its differences from the transcript, except for the intentional ones."""
    scenario = json.loads((FOLDER / "scenarios" / f"{name}.json").read_text())
    transcript = parse_json((FOLDER / "transcripts" / f"{name}.json").read_text())
    with Run(scenario, shlex.join(processes.OURS), PORT_BASE, stage) as run:
        observations = list(run.steps())
    problems = Comparison(scenario, transcript, run.watermark).problems(observations)
    excused_texts = (" key order", " body formatting", *OURS.get(name, ()))
    return [problem for problem in problems if not any(words in problem.partition("\n")[0] for words in excused_texts)]
