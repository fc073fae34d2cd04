"""The agents of the browser tests: dc1 has three servers and a client that failed, dc2 one server with much data.

One more server is a cluster of its own, with ACLs and default deny. Another is enrolled, and has a client. The
last one stays empty.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.browser import fill
from tests.support.acl import DEFAULT_DENY, MANAGEMENT
from tests.support.certificates import DAY, Authority
from tests.support.processes import HTTP_PORT, AgentProcess, words_of
from tests.support.waiting import wait_for

START_S = 120.0
HISTORY = 'history { kv_prefixes = ["config/", "trial/"] }'
"""The keys whose earlier values are kept."""
CUSTOM_UI_CONFIG = """ui_config {
    content_path = "/console/"
    dashboard_url_templates { service = "https://graphs.example.com/d/{{Service.Name}}?dc={{Datacenter}}" }
}"""
"""Of server2's web interface."""
SETTINGS = f"disable_kv_key_validation = true {HISTORY}"
"""The pages must also handle the odd keys that an older cluster may have stored."""


@dataclass(frozen=True, slots=True)
class Addresses:
    """Where the web interfaces are asked."""

    agent: str
    moved: str
    large: str
    large_pid: int
    secured: str
    enrolled: str
    enrolled_data: Path
    empty: str


@contextmanager
def run_agents(program: Sequence[str], net: str, folder: Path, *flags: str, large: bool = True) -> Iterator[Addresses]:
    """All of them, filled. `flags` are for the first server; without `large`, dc2 has one service only."""
    with ExitStack() as stack:

        def start(
            number: int, name: str, *extra_flags: str, usual: Sequence[str] = ("-ui", "-hcl", SETTINGS)
        ) -> AgentProcess:
            address = f"{net}.{number}"
            words = words_of(program, name, address, folder / name, *usual, *extra_flags)
            agent = AgentProcess(words, address, folder / f"{name}.log").start()
            stack.callback(agent.kill)
            return agent

        first = f"{net}.1"
        join = ("-retry-join", first, "-retry-interval", "1s")
        server = start(1, "server1", "-server", "-bootstrap-expect", "3", *flags)
        custom_ui_server = start(
            2, "server2", "-server", "-bootstrap-expect", "3", "-hcl", CUSTOM_UI_CONFIG, *https_flags(folder), *join
        )
        start(3, "server3", "-server", "-bootstrap-expect", "3", *join)
        client = start(4, "client1", *join)
        wan = ("-retry-join-wan", first, "-retry-interval-wan", "1s")
        other = start(5, "server4", "-server", "-bootstrap-expect", "1", "-datacenter", "dc2", *wan)
        acl_server = start(6, "secured", "-server", "-bootstrap-expect", "1", DEFAULT_DENY)
        founder = start(7, "founder", "-init", usual=())
        empty = start(9, "empty", "-server", "-bootstrap-expect", "1")

        wait(server, "/v1/catalog/nodes", lambda nodes: len(nodes) == 4)
        client.kill()
        admin = {"X-Consul-Token": wait_for((folder / "founder" / "admin.token").read_text, timeout_s=START_S).strip()}
        token_request = ("POST", "/v1/operator/enrollment/tokens", b'{"Subject": "client", "TTL": 3600}', admin)
        token = wait_for(lambda: founder.call(*token_request).json()["Token"], timeout_s=START_S)
        start(8, "joiner", "-retry-join", founder.address, "-join-token", token, usual=())
        fill.fill(url(server))
        wait(other, "/v1/status/leader", bool)
        fill.fill_other(url(other), large=large)
        wait(server, "/v1/catalog/datacenters", lambda found: found == ["dc1", "dc2"])
        wait(server, "/v1/health/node/client1", lambda checks: checks and checks[0]["Status"] == "critical")
        wait(acl_server, f"/v1/acl/tokens?token={MANAGEMENT}", lambda tokens: len(tokens) == 2)
        wait(empty, "/v1/status/leader", bool)
        yield Addresses(
            url(server), url(custom_ui_server), url(other), other.pid, url(acl_server), url(founder),
            folder / "founder", url(empty),
        )  # fmt: skip


@contextmanager
def run_federated_pair(program: Sequence[str], net: str, folder: Path, *, has_acls: bool) -> Iterator[str]:
    """The servers of the primary datacenter `main` and of the secondary `dc1`. Yields the URL of the latter."""
    tokens = " ".join(f'{name} = "{MANAGEMENT}"' for name in ("initial_management", "agent", "replication"))
    acl = f'acl {{ enabled = true default_policy = "deny" enable_token_replication = true tokens {{ {tokens} }} }}'
    settings = f'primary_datacenter = "main" {SETTINGS} {acl if has_acls else ""}'
    with ExitStack() as stack:

        def start(number: int, datacenter: str, *flags: str) -> AgentProcess:
            address = f"{net}.{number}"
            usual = ("-ui", "-server", "-bootstrap-expect", "1", "-datacenter", datacenter, "-hcl", settings)
            words = words_of(program, datacenter, address, folder / datacenter, *usual, *flags)
            agent = AgentProcess(words, address, folder / f"{datacenter}.log").start()
            stack.callback(agent.kill)
            return agent

        primary = start(1, "main")
        secondary = start(2, "dc1", "-retry-join-wan", primary.address, "-retry-interval-wan", "1s")
        wait(primary, f"/v1/catalog/nodes?token={MANAGEMENT}", bool)
        for number in range(100):  # so that a replica's index is never the primary's
            primary.call("PUT", f"/v1/kv/filler/{number}?token={MANAGEMENT}", b"1")
        wait(secondary, f"/v1/catalog/nodes?dc=main&token={MANAGEMENT}", bool)
        wait(secondary, f"/v1/catalog/nodes?token={MANAGEMENT}", bool)
        yield url(secondary)


@contextmanager
def run_enrolled_servers(program: Sequence[str], net: str, folder: Path) -> Iterator[tuple[list[AgentProcess], str]]:
    """Three enrolled servers and the secret of their admin.token, for tests that stop them."""
    with ExitStack() as stack:

        def start(number: int, *flags: str) -> AgentProcess:
            name, address = f"server{number}", f"{net}.{number}"
            words = words_of(program, name, address, folder / name, *flags)
            agent = AgentProcess(words, address, folder / f"{name}.log").start()
            stack.callback(agent.kill)
            return agent

        founder = start(1, "-init")
        secret = wait_for((folder / "server1" / "admin.token").read_text, timeout_s=START_S).strip()
        request = ("POST", "/v1/operator/enrollment/tokens", b'{"Subject": "server", "TTL": 3600}')
        servers = [founder]
        for number in (2, 3):
            token = wait_for(
                lambda: founder.call(*request, {"X-Consul-Token": secret}).json()["Token"], timeout_s=START_S
            )
            servers.append(start(number, "-retry-join", founder.address, "-join-token", token))
        wait(founder, "/v1/status/peers", lambda peers: len(peers) == 3)
        yield servers, secret


def https_flags(folder: Path) -> tuple[str, ...]:
    """Flags for HTTPS with a certificate that has ten days and a half left."""
    certificate, key = folder / "cert.pem", folder / "key.pem"
    for file, text in zip((certificate, key), Authority().sign("localhost", valid=(-DAY, 10.5 * DAY)), strict=True):
        file.write_text(text)
    return "-hcl", f'ports {{ https = 8501 }} tls {{ https {{ cert_file = "{certificate}" key_file = "{key}" }} }}'


def url(agent: AgentProcess) -> str:
    """Of its HTTP interface."""
    return f"http://{agent.address}:{HTTP_PORT}"


def wait(agent: AgentProcess, path: str, wanted: Any) -> None:
    """Wait until the answer is as `wanted` says. Raises AssertionError with the end of the agent's log."""
    try:
        wait_for(lambda: wanted(agent.call("GET", path).json()), timeout_s=START_S, every_s=0.1, what=path)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{agent.log()[-2000:]}") from None
