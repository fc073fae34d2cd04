"""The ten steps of docs/guides/access-control.md, on three servers and a client that are in use meanwhile."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import tempfile
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from pyconsul_agent.cli.dns_probe import probe_dns
from tests.support.addresses import claimed_net
from tests.support.agents import Agent, Start, leader_known
from tests.support.processes import DNS_PORT, HTTP_PORT, OURS, ROOT, SERVER_PORT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

PAGE = ROOT / "docs/guides/access-control.md"
NET = "127.18.1"
WAIT_S = 90.0
PAUSE_S = 0.05
DATABASE = {"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "db"}}
SETTINGS = "leave_on_terminate = false autopilot { cleanup_dead_servers = false }"


def read_steps() -> list[tuple[str, str]]:
    """The title and the block of code of each step; "" for none."""
    sections = re.findall(r"^### (\d+\. .*?)\n(.*?)(?=^##)", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    return [(title, "".join(re.findall(r"```\w+\n(.*?)```", text, re.DOTALL))) for title, text in sections]


class Application:
    """Writes, reads and resolves through every agent. An election may delay it; nothing may be refused or hidden."""

    def __init__(self, agents: Sequence[Agent]) -> None:
        self.agents = list(agents)
        self.token = ""
        self.faults: set[str] = set()
        self.rounds = 0
        """In which every agent answered everything."""
        self.ended = threading.Event()

    def run(self) -> None:
        while not self.ended.wait(PAUSE_S):
            self.rounds += min(self._is_served(agent) for agent in self.agents)

    def wait_until_served(self) -> None:
        """Until a round that begins from now on has been answered. Raises AssertionError."""
        goal = self.rounds + 2
        wait_for(lambda: self.rounds >= goal or self.faults, timeout_s=WAIT_S, what="the application is served")

    def _is_served(self, agent: Agent) -> bool:
        all_ok = True
        for method, path in (("PUT", "kv/web/count"), ("GET", "kv/web/count"), ("GET", "health/service/db?stale")):
            try:
                answer = agent.request(method, f"/v1/{path}", **{"X-Consul-Token": self.token})
            except OSError:  # it is being restarted
                return False
            all_ok &= answer.status == 200
            if answer.status in (401, 403, 404) or answer.body == [] or "ACL" in str(answer.body):
                self.faults.add(f"{agent.name}: {method} {path}: {answer.status} {answer.body}")
        trouble = probe_dns(agent.address, DNS_PORT, "db.service.consul")
        if trouble in ("NXDOMAIN", "no records"):
            self.faults.add(f"{agent.name}: DNS: {trouble}")
        return all_ok and not trouble


class Operator:
    """Types the blocks into a shell, and restarts agents."""

    def __init__(self, folder: Path, application: Application) -> None:
        self._folder = folder
        self._application = application
        self._shell_preamble = [f'pyconsul() {{ {shlex.join(OURS)} "$@"; }}']
        """Lines whose effect lasts in a shell."""

    def type(self, block: str, agents: Sequence[Agent]) -> None:
        """Run a block once for each agent. Raises AssertionError when a command fails or complains."""
        for agent in agents:
            variables = {"NODE": agent.name, "CONSUL_HTTP_ADDR": f"{agent.address}:{HTTP_PORT}"}
            done = subprocess.run(
                ["bash", "-euo", "pipefail", "-c", "\n".join([*self._shell_preamble, block])],
                cwd=self._folder, env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), **variables},
                stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=WAIT_S,
            )  # fmt: skip
            assert (done.returncode, done.stderr) == (0, ""), f"{block}: {done.stderr}"
        self._shell_preamble += [
            line for line in block.splitlines() if line.startswith(("export ", "umask ", "secret()"))
        ]

    def restart(self, settings: str, agents: Sequence[Agent]) -> None:
        """One at a time with a new acl.hcl, the leader last."""
        (self._folder / "acl.hcl").write_text(settings)
        leader, application = leader_known(agents[0]), self._application
        for agent in sorted(agents, key=lambda member: f"{member.address}:{SERVER_PORT}" == leader):
            application.agents = [other for other in application.agents if other is not agent]
            agent.stop()
            application.wait_until_served()
            agent.start(f"-config-file={self._folder / 'acl.hcl'}")
            wait_for(lambda agent=agent: _has_caught_up(agent, application.token), timeout_s=WAIT_S, what=agent.name)
            application.agents = [*application.agents, agent]
            application.wait_until_served()


def _has_caught_up(agent: Agent, token: str) -> bool:
    """Whether its own copy of the state has the latest write."""
    current, local = (agent.peek(f"/v1/kv/web/count?token={token}{mode}") for mode in ("", "&stale"))
    return bool(current and local and local[0]["ModifyIndex"] >= current[0]["ModifyIndex"])


def follow(folder: Path, application: Application) -> None:
    """All steps, each with a look at what the application met."""
    everybody = list(application.agents)
    servers, clients = everybody[:-1], everybody[-1:]
    operator, page = Operator(folder, application), read_steps()

    def with_application(block: str) -> None:
        (folder / "web.hcl").write_text((ROOT / "examples/frameworks/web.hcl").read_text())
        operator.type(block, clients)
        application.token = (folder / "web.token").read_text().strip()

    def with_shared_policy(block: str) -> None:
        create_policy, _, for_each_agent = block.partition("\n")
        operator.type(create_policy, servers[:1])
        operator.type(for_each_agent, everybody)

    def servers_first(block: str) -> None:
        operator.restart(block, servers)
        operator.restart(block, clients)

    special: dict[int, Callable[[str], None]] = {
        2: lambda block: operator.restart(block, servers),
        4: lambda _: operator.restart(page[1][1], clients),
        5: lambda block: operator.type(block, everybody),
        6: with_shared_policy,
        7: with_application,
        9: servers_first,
    }
    assert len(page) == 10, "the page has ten steps"
    for number, (title, block) in enumerate(page, 1):
        special.get(number, lambda block: operator.type(block, servers[:1]))(block)
        application.wait_until_served()
        faults, application.faults = application.faults, set()
        assert not faults, (f"{title}: the application is served", faults)
        status = 403 if number >= 8 else 200
        assert clients[0].request("PUT", "/v1/kv/x").status == status, f"then a write without a token is {status}"
    token = f"token={application.token}"
    assert clients[0].request("PUT", f"/v1/kv/x?{token}").status == 403, "the application has only its own keys"
    wait_for(lambda: servers[0].peek(f"/v1/catalog/service/web?{token}"), "its service is in the catalog")
    secrets = [path.read_text().strip() for path in folder.glob("*.token")]
    assert [a.name for a in everybody for secret in secrets if secret in a.log()] == [], "no log has a secret"


def test_enabling_acls_denies_no_request(start: Start) -> None:
    """Start the cluster without ACLs, and the application."""
    with claimed_net(NET) as net, tempfile.TemporaryDirectory() as folder:
        flags = (f"-retry-join={net}.1", f"-retry-join={net}.2", "-retry-interval=1s", f"-hcl={SETTINGS}")
        agents = [start(OURS, f"server{n}", f"{net}.{n}", "-server", "-bootstrap-expect=3", *flags) for n in (1, 2, 3)]
        agents.append(start(OURS, "client", f"{net}.4", *flags))
        for path, body in (("kv/web/count", b""), ("catalog/register", DATABASE)):
            wait_for(lambda path=path, body=body: agents[-1].send(f"/v1/{path}", body) is True, timeout_s=WAIT_S)
        wait_for(lambda: all(agent.peek("/v1/health/service/db?stale") for agent in agents), timeout_s=WAIT_S)
        application = Application(agents)
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(application.run)
            try:
                follow(Path(folder), application)
            finally:
                application.ended.set()
                running.result()
