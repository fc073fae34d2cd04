"""Records one server's part of the ACL matrix. conformance/acl/matrix.py describes the files."""

from __future__ import annotations

import asyncio
import http.client
import json
import tempfile
from pathlib import Path
from types import SimpleNamespace

from conformance.acl import matrix
from conformance.dns.replay import exchange
from conformance.http.agent import Exchange, send
from conformance.recorder.recording import LEGACY_REASON, CannotRecord, Recording, read_json, read_scenario
from pyconsul_agent.sim.http_client import HTTPResponse
from pyconsul_agent.wire import dns
from tests.support.acl_cluster import ROOT
from tests.support.processes import DNS_PORT, HTTP_PORT, AgentProcess
from tests.support.waiting import TimedOut, wait_for

ADDRESS = "127.0.0.1"
READY_TIMEOUT_S = 60.0
DNS_TIMEOUT_S = 20.0


def names(directory: Path) -> list[str]:
    """List the servers of a matrix, which are named after their default policy."""
    path = directory / "requests.json"
    return sorted(read_json(path)["tokens"]) if path.exists() else []


class ConsulAPI:
    """The HTTP and DNS interfaces of a Consul process, in the shape of the simulation's `API`."""

    node = SimpleNamespace(ip=ADDRESS)

    async def ask(self, line: str, body: str, *, token: str) -> HTTPResponse:
        """Send `METHOD path` and return the response."""
        method, path = line.split(" ", 1)
        headers = {"X-Consul-Token": token} if token else {}
        answer = send((ADDRESS, HTTP_PORT), Exchange(method, path, headers, body.encode()))
        lower_headers = {name.lower(): value for name, value in answer.headers.items()}
        return HTTPResponse(status=answer.status, headers=lower_headers, body=answer.body)

    async def resolve(self, packet: bytes) -> dns.Message:
        """Send a DNS query and return the reply."""
        reply = exchange(DNS_PORT, packet, "udp", DNS_TIMEOUT_S)
        if isinstance(reply, str):
            raise CannotRecord(f"a DNS query got no reply: {reply}")
        return dns.parse_message(reply)


def record(directory: Path, name: str, consul: str) -> Recording:
    """Send every call with every token to a Consul server with this default policy. Raises CannotRecord."""
    plan = read_scenario(directory / "requests.json")
    legacy_titles = matrix.legacy_titles(plan)
    wanted = [row for row in matrix.rows(plan, name) if row[0] not in legacy_titles]
    with tempfile.TemporaryDirectory(prefix="golden-acl-") as home:
        server = _server(consul, Path(home), matrix.settings(plan, name)).start()
        try:
            wait_for(_is_ready, "Consul's start", timeout_s=READY_TIMEOUT_S, detail=server.log)
            answers = asyncio.run(matrix.ask_all(ConsulAPI(), plan, name, set(wanted)))
        except (TimedOut, AssertionError, OSError, http.client.HTTPException) as error:
            raise CannotRecord(f"{type(error).__name__}: {error}") from error
        finally:
            server.kill()

    path = directory / "answers.json"
    servers = read_json(path) if path.exists() else {}
    stored = matrix.flatten(servers.get(name, {}))
    answers |= {row: answer for row, answer in stored.items() if row[0] in legacy_titles}
    differences = [
        f"{title} as {token}: {answers.get((title, token))!r}, recorded {stored.get((title, token))!r}"
        for title, token in stored | answers
        if stored.get((title, token)) != answers.get((title, token))
    ]
    servers[name] = matrix.group({row: answers[row] for row in matrix.rows(plan, name) if row in answers})
    skipped = [f"{title}: {LEGACY_REASON}" for title in sorted(legacy_titles)]
    return Recording(path, json.dumps(servers, indent=1) + "\n", differences, skipped)


def _server(consul: str, home: Path, settings: dict) -> AgentProcess:
    tokens = {"initial_management": ROOT, "agent": ROOT, **settings.pop("tokens")}
    config = {
        **settings, "acl": {"enabled": True, "tokens": tokens, **settings["acl"]}, "node_name": matrix.NODE,
        "server": True, "bootstrap": True, "primary_datacenter": "dc1", "bind_addr": ADDRESS, "data_dir": str(home),
        "performance": {"raft_multiplier": 1}, "disable_update_check": True,
    }  # fmt: skip
    (home / "agent.json").write_text(json.dumps(config))
    return AgentProcess([consul, "agent", f"-config-file={home / 'agent.json'}"], ADDRESS, home / "log")


def _is_ready() -> bool:
    """Return whether the server has registered itself and has a CA."""
    probes = {f"/v1/health/node/{matrix.NODE}": b"serfHealth", "/v1/connect/ca/roots": b"RootCert"}
    return all(
        text in send((ADDRESS, HTTP_PORT), Exchange(path=path, headers={"X-Consul-Token": ROOT})).body
        for path, text in probes.items()
    )
