"""The built-in proxy of a real Consul and ours call each other.

Once on our agent and once on a real one, with ACLs that deny by default and a token for each service.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

import pytest

from pyconsul_agent.env.embedded.loop_thread import LoopThread
from tests.support.agents import Agent, cluster
from tests.support.mesh import PATIENCE_S, can_echo, serve_application
from tests.support.processes import HTTP_PORT, OURS, ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

FLAGS = (
    "-server", "-bootstrap", "-hcl=connect{enabled=true}", "-hcl=performance{raft_multiplier=1}",
    '-hcl=acl{enabled=true default_policy="deny" tokens{master="root" agent="root"}}',
)  # fmt: skip
PUBLIC = {"ours": 21000, "real": 21001}
UPSTREAM = {"ours": 9190, "real": 9191}
OTHER = {"ours": "real", "real": "ours"}
PAYLOAD = bytes(range(251)) * 4000


def test_consul_and_pyconsul_proxies_work_with_pyconsul_agent(real: tuple[str, ...]) -> None:
    _check_both_directions(real, OURS, "127.25.28.1")


def test_consul_and_pyconsul_proxies_work_with_consul_agent(real: tuple[str, ...]) -> None:
    _check_both_directions(real, real, "127.25.28.2")


def _check_both_directions(real: tuple[str, ...], program: tuple[str, ...], host: str) -> None:
    with cluster() as start, _application(host) as port:
        agent = start(program, "agent", host, *FLAGS)
        wait_for(lambda: (agent.peek("/v1/connect/ca/roots") or {}).get("Roots"), "there is a CA")
        wait_for(lambda: agent.peek("/v1/acl/tokens?token=root"), "and a management token")
        with _proxy(agent, OURS, "ours", port) as our_proxy, _proxy(agent, real, "real", port):
            for source in OTHER:
                _check_direction(agent, source)
            our_proxy.terminate()
            assert our_proxy.wait(PATIENCE_S) == 0, "ours ends at SIGTERM"


def _check_direction(agent: Agent, source: str) -> None:
    def passes() -> bool:
        return asyncio.run(can_echo((agent.address, UPSTREAM[source]), PAYLOAD))

    direction, names = f"{source} to {OTHER[source]}", {"SourceName": source, "DestinationName": OTHER[source]}
    allow = {**names, "SourceType": "consul", "Action": "allow"}
    path = "/v1/connect/intentions/" + _call_api(agent, "POST", "/v1/connect/intentions", allow)["ID"]
    wait_for(passes, f"{direction}: allowed, a megabyte comes back")
    _call_api(agent, "PUT", path, {**allow, "Action": "deny"})
    wait_for(lambda: not passes(), f"{direction}: denied by an intention")
    _call_api(agent, "PUT", path, allow)
    wait_for(passes, f"{direction}: allowed again")
    _call_api(agent, "DELETE", path)
    wait_for(lambda: not passes(), f"{direction}: denied by default")


def _call_api(agent: Agent, method: str, path: str, body: object = b"") -> Any:
    answer = agent.request(method, f"{path}?token=root", body)
    assert answer.status == 200, f"{method} {path}: {answer.body}"
    return answer.body


@contextlib.contextmanager
def _application(host: str) -> Iterator[int]:
    stack = contextlib.AsyncExitStack()
    with contextlib.closing(LoopThread("application")) as thread:
        try:
            yield thread.run(stack.enter_async_context(serve_application(host)))[1]
        finally:
            thread.run(stack.aclose())


@contextlib.contextmanager
def _proxy(agent: Agent, program: tuple[str, ...], name: str, port: int) -> Iterator[subprocess.Popen]:
    host = agent.address
    upstream = {"DestinationName": OTHER[name], "LocalBindAddress": host, "LocalBindPort": UPSTREAM[name]}
    sidecar = {
        "Port": PUBLIC[name], "Proxy": {"LocalServiceAddress": host, "Upstreams": [upstream]},
        "Check": {"TTL": "1h", "Status": "passing"},
    }  # fmt: skip
    service = {"Name": name, "Address": host, "Port": port, "Connect": {"SidecarService": sidecar}}
    _call_api(agent, "PUT", "/v1/agent/service/register", service)
    token = _call_api(agent, "PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": name}]})["SecretID"]
    words = [*program, "connect", "proxy", f"-http-addr={host}:{HTTP_PORT}", f"-token={token}", f"-sidecar-for={name}"]
    with tempfile.TemporaryFile("w+") as log, subprocess.Popen(words, stdout=log, stderr=log, cwd=ROOT) as process:
        try:
            yield process
        finally:
            process.kill()
            log.seek(0)
            print(f"--- proxy {name}\n{log.read()[-3000:]}", file=sys.stderr)
