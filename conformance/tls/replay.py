"""Replays a recorded TLS scenario, and compares the agent's responses, refusals and errors with Consul 1.10.11's.

Each step has one of the keys `do` (HTTP), `rpc` (a call on the server port), `cert`, `csr`, `cli`, `log`, `sleep`,
`launch`, `fails` or `install`. Values that vary between runs appear as named placeholders in the transcripts. `detail`
is not compared. `connect/bootstrap` was recorded from Consul 1.16.4, because it needs `ports.grpc_tls`.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from conformance.http.agent import NotReady, combine
from conformance.tls.calls import Caller, refusal
from conformance.tls.certificates import describe, make_files, openssl
from tests.support.processes import AgentProcess
from tests.support.waiting import wait_for

FOLDER = Path(__file__).parents[1] / "golden" / "tls"
PORTS = ("http", "server", "serf_lan", "serf_wan", "dns", "https", "grpc")
FIRST_PORT, PORTS_PER_AGENT = 17000, 20
READY_S, PATIENCE_S, COMMAND_S = 60.0, 60.0, 60.0
BASE: dict[str, Any] = {
    "datacenter": "dc1", "log_level": "DEBUG", "disable_update_check": True, "disable_host_node_id": True,
    "performance": {"raft_multiplier": 1}, "leave_on_terminate": False, "skip_leave_on_interrupt": True,
}  # fmt: skip
STARTUP_ERROR = re.compile(r"(?:==> (?!Starting|Log data)|Error starting agent: error=)(.*)", re.DOTALL)
CONFIG_LOCATION = re.compile(r" \([^()]*config\.json:\d+[^()]*\)")
"""Matches a setting's file position, which pyconsul adds to its messages."""

Step = Mapping[str, Any]


class Agent(AgentProcess):
    """One of a scenario's agents. All agents share an address, and each has its own block of ports."""

    def __init__(self, name: str, place: int, spec: Step, root: Path, address: str, command: str) -> None:
        self.name, self.spec, self.place = name, spec, place
        self.directory = root / name
        self.command = command
        self.ports = {port: FIRST_PORT + PORTS_PER_AGENT * place + offset for offset, port in enumerate(PORTS)}
        self.config: dict[str, Any] = {}
        super().__init__((), address, root / f"{name}.log", http_port=self.ports["http"])
        self._seen = 0

    def launch(self, changes: Step, certificates: Path, fill: Callable[[Any], Any], *, is_fresh: bool) -> None:
        """Write the agent's configuration and start it. With `is_fresh`, delete its data first."""
        if is_fresh:
            shutil.rmtree(self.directory, ignore_errors=True)
        (self.directory / "data").mkdir(parents=True, exist_ok=True)
        for name, source in self.spec.get("install", {}).items():
            if not (self.directory / name).exists():
                shutil.copy(certificates / source, self.directory / name)
        server = self.spec.get("config", {}).get("server", True)
        closed = {port: -1 for port in ("https", "grpc") if port not in self.spec.get("open", ())}
        agent_config = {
            "server": server, "bootstrap": server or None, "node_name": f"node-{self.name}",
            "node_id": f"{self.place + 1:08d}-1111-2222-3333-444444444444", "data_dir": str(self.directory / "data"),
            "bind_addr": self.address, "client_addr": self.address, "ports": {**self.ports, **closed},
        }  # fmt: skip
        self.config = fill(combine(combine(combine(BASE, agent_config), self.spec.get("config", {})), changes))
        path = self.directory / "config.json"
        path.write_text(json.dumps(self.config, indent=1))
        self._seen = len(self.log()) if self.log_path.exists() else 0
        self.words = [*shlex.split(self.command), "agent", f"-config-file={path}"]
        self.start()

    def recent(self) -> str:
        """Return the agent's output since it was last started."""
        return self.log()[self._seen :]

    def wait_ready(self, *, wait_for_registration: bool = True) -> None:
        """Wait until the agent is ready. Raises NotReady.

        HTTP must respond, and a joining client must know its server. With `wait_for_registration`, a server must also
        have registered itself, which requires a leader.
        """
        path, sign = "/v1/agent/self", b"{"
        if wait_for_registration and self.config["server"]:
            path, sign = f"/v1/health/node/{self.config['node_name']}", b"serfHealth"
        elif self.config.get("retry_join") and not self.config["server"]:
            sign = b'"known_servers":"1"'

        def ready() -> bool:
            if not self.runs:
                raise NotReady(f"agent {self.name} ended: {self.recent()[-1500:]}")
            try:
                return sign in self.call("GET", path, timeout_s=5).body
            except OSError:
                return False

        wait_for(
            ready,
            f"agent {self.name} is ready",
            timeout_s=READY_S,
            detail=lambda: self.recent()[-1500:],
            error=NotReady,
            tolerate=(),
        )


class Names:
    """Replaces run-specific values with placeholders. Equal values always get the same placeholder."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._placeholders: dict[str, str] = {}
        self._domains: dict[str, str] = {}
        self._digests: dict[str, str] = {}
        self._pems: dict[str, str] = {}

    def learn(self, variables: Mapping[str, str]) -> None:
        """Register directories and ports under the names that the scenarios use."""
        self._placeholders = {value: f"<{name}>" for name, value in variables.items() if not name.startswith("pem.")}

    def named(self, value: Any) -> Any:
        """Return `value` with placeholders, as it appears in a transcript."""
        if isinstance(value, dict):
            kept_keys = (key for key in value if key != "SerialNumber")
            return {key: "<index>" if key.endswith("Index") else self.named(value[key]) for key in kept_keys}
        if isinstance(value, list):
            return [self.named(inner) for inner in value]
        if not isinstance(value, str):
            return value
        for domain in re.findall(r"([0-9a-f-]{36})\.consul", value):
            self._domains.setdefault(domain, f"uuid {len(self._domains) + 1}")
        for domain, name in self._domains.items():
            value = value.replace(domain, f"<{name}>").replace(f".{domain[:8]}.", f".<{name} first 8>.")
        if re.fullmatch(r"[0-9a-f]{2}(:[0-9a-f]{2}){19,}", value):
            return self._digests.setdefault(value, f"<hex {len(self._digests) + 1}>")
        value = re.sub(r"\b(pri|sec)-[a-z0-9]{7,8}\.", r"\1-<uid>.", value)
        value = re.sub(r"-----BEGIN ([A-Z ]+)-----.*?-----END \1-----\n?", self._pem, value, flags=re.DOTALL)
        # Replace these last, as a random value may contain a port's digits.
        for literal in sorted(self._placeholders, key=len, reverse=True):
            value = re.sub(rf"(?<!\d){re.escape(literal)}(?!\d)", self._placeholders[literal], value)
        return re.sub(r"\b\d{30,}\b", "<number>", value.replace(self._address, "127.0.0.1"))

    def _pem(self, found: re.Match[str]) -> str:
        return self._pems.setdefault(found[0], f"<pem {len(self._pems) + 1}>")


class Run:
    """One scenario's agents and the results of its steps."""

    def __init__(self, scenario: Step, address: str, command: str, peer_command: str) -> None:
        self._scenario = scenario
        self._root = Path(tempfile.mkdtemp(prefix="tls-golden-"))
        self._certificates = self._root / "certs"
        make_files(self._certificates, address)
        self._address, self._command = address, command
        self._agents = {
            name: Agent(name, agent_index, spec, self._root, address, peer_command if agent_index else command)
            for agent_index, (name, spec) in enumerate(scenario["agents"].items())
        }
        self._variables = {"certs": str(self._certificates)}
        for agent in self._agents.values():
            self._variables[f"dir.{agent.name}"] = str(agent.directory)
            self._variables |= {f"port.{agent.name}.{port}": str(number) for port, number in agent.ports.items()}
        self._variables |= {f"free.{offset}": str(FIRST_PORT - 1 - offset) for offset in range(PORTS_PER_AGENT)}
        self._calls = Caller(address, self._certificates)
        self._names = Names(address)
        self._names.learn(self._variables)
        self._variables |= {f"pem.{file.stem}": file.read_text() for file in self._certificates.glob("*.pem")}

    def observe(self) -> list[Any]:
        """Start the agents, run the steps and stop the agents. Raises NotReady."""
        now = [agent for agent in self._agents.values() if not agent.spec.get("later")]
        try:
            for agent in now:
                agent.launch({}, self._certificates, self._fill, is_fresh=False)
            for agent in now:
                agent.wait_ready()
            return [self._names.named(_reduce_result(step, self._step(step))) for step in self._scenario["steps"]]
        finally:
            for agent in self._agents.values():
                agent.stop()
            shutil.rmtree(self._root, ignore_errors=True)

    def _fill(self, value: Any) -> Any:
        """Substitute variables and this run's address in all strings. A string that is only a port becomes a number."""
        if isinstance(value, dict):
            return {key: self._fill(inner) for key, inner in value.items()}
        if isinstance(value, list):
            return [self._fill(inner) for inner in value]
        if not isinstance(value, str):
            return value
        text = re.sub(r"\$\{([\w.-]+)\}", lambda found: self._variables[found[1]], value)
        if re.fullmatch(r"\$\{(port|free)\.[\w.]+\}", value):
            return int(text)
        return text.replace("127.0.0.1", self._address)

    def _agent(self, step: Step) -> Agent:
        return self._agents[step.get("agent", next(iter(self._agents)))]

    def _step(self, step: Step) -> dict[str, Any]:
        for kind, work in (
            ("do", self._poll_request), ("rpc", self._poll_request), ("log", self._check_log), ("launch", self._launch),
            ("fails", self._refuse), ("install", self._install), ("cert", self._describe), ("cli", self._run_command),
            ("csr", self._request),
        ):  # fmt: skip
            if kind in step:
                return work(step)
        time.sleep(step["sleep"])
        return {}

    def _poll_request(self, step: Step) -> dict[str, Any]:
        """Repeat a request until the response contains everything that the step is waiting for."""
        agent, expected_texts = self._agent(step), self._fill(step.get("until", []))
        last: dict[str, Any] = {}

        def satisfied() -> bool:
            nonlocal last
            try:
                last = self._http(agent, step) if "do" in step else self._rpc(agent, step)
            except (OSError, http.client.HTTPException, EOFError) as error:
                last = refusal(error)
            return not agent.runs or all(text in json.dumps(last) for text in expected_texts)

        timeout_s = step.get("timeout", 0) + PATIENCE_S
        wait_for(satisfied, f"a response with {expected_texts}", timeout_s=timeout_s, detail=lambda: last, tolerate=())
        self._variables |= {
            name: str(_select_path(last.get("body"), path)) for name, path in step.get("capture", {}).items()
        }
        return last

    def _http(self, agent: Agent, step: Step) -> dict[str, Any]:
        method, path = self._fill(step["do"]).split(" ", 1)
        port = agent.ports[step.get("port", "https" if "tls" in step else "http")]
        body = json.dumps(self._fill(step["json"])) if "json" in step else step.get("body")
        answer, peer_certificate = self._calls.http(port, step.get("tls"), method, path, body, step.get("headers", {}))
        if name := step.get("tls", {}).get("peer"):
            self._variables[name] = peer_certificate
        return answer

    def _rpc(self, agent: Agent, step: Step) -> dict[str, Any]:
        body = self._fill(step.get("body", {}))
        return self._calls.rpc(agent.ports["server"], step.get("tls"), step["bytes"], step["rpc"], body)

    def _check_log(self, step: Step) -> dict[str, Any]:
        agent, texts = self._agent(step), step["log"]
        wait_for(
            lambda: all(text in agent.recent() for text in texts),
            f"a log with {texts}",
            timeout_s=PATIENCE_S,
            detail=lambda: agent.recent()[-1500:],
            tolerate=(),
        )
        return {text: text in agent.recent() for text in texts}

    def _launch(self, step: Step) -> dict[str, Any]:
        agent = self._agents[step["launch"]]
        agent.stop()
        agent.launch(step.get("config", {}), self._certificates, self._fill, is_fresh=not step.get("same"))
        agent.wait_ready(wait_for_registration=step.get("wait", True))
        return {}

    def _refuse(self, step: Step) -> dict[str, Any]:
        """Launch an agent that must fail to start, and return its error output."""
        agent = self._agents[step["fails"]]
        agent.launch(step.get("config", {}), self._certificates, self._fill, is_fresh=True)
        try:
            code = agent.wait(READY_S)
        except subprocess.TimeoutExpired:
            agent.stop()
            return {"exit": "it runs"}
        match = STARTUP_ERROR.search(agent.recent())
        return {"exit": code, "body": CONFIG_LOCATION.sub("", match[1].strip()) if match else None}

    def _install(self, step: Step) -> dict[str, Any]:
        for name, source in step["install"].items():
            shutil.copy(self._certificates / source, self._agent(step).directory / name)
        return {}

    def _request(self, step: Step) -> dict[str, Any]:
        key, csr = self._root / "request-key.pem", self._root / "request.pem"
        openssl(
            "req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/",
            "-addext", f"subjectAltName={step['csr']}", "-keyout", str(key), "-out", str(csr),
        )  # fmt: skip
        self._variables |= {"csr": csr.read_text(), "key": key.read_text()}
        return {}

    def _describe(self, step: Step) -> dict[str, Any]:
        texts = [self._fill(step.get(key, "")) for key in ("cert", "roots", "key")]
        return describe(*((self._root / text).read_text() if text.endswith(".pem") else text for text in texts))

    def _run_command(self, step: Step) -> dict[str, Any]:
        agent = self._agent(step)
        base_environ = {name: value for name, value in os.environ.items() if not name.startswith("CONSUL_")}
        step_environ = {"CONSUL_HTTP_ADDR": f"{self._address}:{agent.http_port}", **self._fill(step.get("env", {}))}
        done = subprocess.run(
            [*shlex.split(self._command), *self._fill(step["cli"])],
            env={**base_environ, **agent.environ, **step_environ}, cwd=self._root, capture_output=True, text=True,
            timeout=COMMAND_S,
            stdin=subprocess.DEVNULL,
        )  # fmt: skip
        out, err = (text.replace(self._address, "127.0.0.1") for text in (done.stdout, done.stderr))
        if step.get("json") and not done.returncode:
            ports = {text: f"<{name}>" for name, text in self._variables.items() if name.startswith("port.")}
            out = json.loads(out, parse_int=lambda text: ports.get(text, int(text)))
        return {"exit": done.returncode, "body": out, "stderr": err}


def _reduce_result(step: Step, result: dict[str, Any]) -> dict[str, Any]:
    """Reduce a result to the parts that are compared.

    All texts that contain the `match` pattern count as equal, and `keep` selects paths in the body.
    """
    for field in ("body", "stderr"):
        if "match" in step and re.search(step["match"], str(result.get(field))):
            result["detail"], result[field] = result[field], f"like {step['match']}"
    if "keep" in step and isinstance(result.get("body"), dict | list):
        result["body"] = {path: _select_path(result["body"], path) for path in step["keep"]}
    return result


def _select_path(value: Any, path: str) -> Any:
    for part in path.split("."):
        if isinstance(value, list) and part[0] in "+-":  # the first element in which this field is true, or false
            value = next((element for element in value if element[part[1:]] == (part[0] == "+")), None)
        elif isinstance(value, list):
            value = value[int(part)] if int(part) < len(value) else None
        else:
            value = value.get(part) if isinstance(value, dict) else None
    return value


def find_differences(recorded: Any, actual: Any, path: str = "") -> list[str]:
    """Find the places where `actual` differs from the recording."""
    if isinstance(recorded, dict) and isinstance(actual, dict):
        keys = [key for key in {**recorded, **actual} if key != "detail"]
        pairs = ((f"{path}.{key}", recorded.get(key, "(absent)"), actual.get(key, "(absent)")) for key in keys)
        return [
            line
            for child_path, recorded_child, other in pairs
            for line in find_differences(recorded_child, other, child_path)
        ]
    if path.endswith(".stats_tags") and isinstance(actual, list):  # Envoy applies each rule to the whole name
        recorded, actual = (sorted(rules, key=json.dumps) for rules in (recorded, actual))
    if recorded == actual:
        return []
    return [f"{path}: recorded {json.dumps(recorded)[:600]}, got {json.dumps(actual)[:600]}"]


def names() -> list[str]:
    """List all scenarios."""
    folder = FOLDER / "scenarios"
    return sorted(str(path.relative_to(folder).with_suffix("")) for path in folder.rglob("*.json"))


OTHER_RESULTS = {
    ("https/command-line", 3): {
        "stderr": "Error querying Consul agent: Unexpected response code: 400 "
        "(Client sent an HTTP request to an HTTPS server.)\n"
    },
    ("rpc/bytes", 8): {"error": "AutoEncrypt.AllowTLS must be enabled in order to use this endpoint"},
    ("connect/rotation", 10): {"status": 200, "body": ""},
    ("connect/bootstrap", 1): {
        "exit": 1,
        "body": "",
        "stderr": "TLS to the agent's gRPC port needs -ca-file or -grpc-ca-file\n",
    },
}
"""Steps with another result than the recorded one.

As in Consul 1.16.4, `kv get` adds the reason to a status, and Connect is on by default. A CA's configuration keeps the
stored key that a request omits, and Envoy is not started without a CA to verify its agent
(docs/reference/differences.md).
"""
CHANGED_FIELDS = {
    "auto-encrypt/client": (".DebugConfig.VerifyOutgoing:", ".DebugConfig.VerifyServerHostname:"),
    "connect/bootstrap": (".metadata.envoy_version:",),
    "connect/secondary": (".Config.RootCertTTL:",),
}
"""Fields that Consul 1.16.4 has moved, added or removed."""
HASHICORP_NAME = ",O=HashiCorp Inc.,postalCode=94105,street=101 Second Street,L=San Francisco,ST=CA,C=US"
"""The part of the recorded CA's subject that `tls ca create` omits, as docs/reference/differences.md says."""


def replay(name: str, address: str, command: str, peer_command: str) -> list[str]:
    """Run one scenario and return its differences from the transcript."""
    scenario = json.loads((FOLDER / "scenarios" / f"{name}.json").read_text())
    transcript = json.loads((FOLDER / "transcripts" / f"{name}.json").read_text().replace(HASHICORP_NAME, ""))
    try:
        observations = Run(scenario, address, command, peer_command).observe()
    except NotReady as error:
        return [str(error)]
    return [
        f"step {number} {json.dumps(step)[:160]} {line}"
        for number, (step, want, got) in enumerate(zip(scenario["steps"], transcript, observations, strict=True))
        for line in find_differences(
            want | OTHER_RESULTS[name, number] if (name, number) in OTHER_RESULTS else want, got
        )
        if not any(field in line for field in CHANGED_FIELDS.get(name, ()))
    ]
