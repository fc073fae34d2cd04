"""Two hosts run an application with a registration, an election and live settings through seeded faults."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from pydantic import BaseModel

from pyconsul_agent import ConsulError, Txn, sync
from pyconsul_agent.api.connection import with_fallbacks
from tests.support.agents import Agent, Start
from tests.support.processes import OURS
from tests.support.waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.long


SEEDS = [int(seed) for seed in os.environ.get("PYCONSUL_FAULT_SEEDS", "1,2").split(",")]
EXTRA_FAULTS = 3
"""The number of faults that are drawn in addition to one of each kind."""
FAULT_S_MAX = 12.0
SETTLE_S = 240.0
"""After a restore, the catalog is wrong until each agent's next full sync."""
RULES = """
service "web" {{ policy = "write" }}
service_prefix "" {{ policy = "read" }}
node_prefix "" {{ policy = "read" }}
key_prefix "web/" {{ policy = "read" }}
key "service/reports/leader" {{ policy = "write" }}
session "{node}" {{ policy = "write" }}
"""
"""The manual's policy for an application, with sessions only on the host's own node."""


class Settings(BaseModel, frozen=True):
    """Both keys are always written together, and never with these defaults."""

    payments: str = "sandbox"
    revision: int = 0


def retried[T](request: Callable[[], T]) -> T:
    """Repeat an operator's request until the cluster accepts it."""

    def attempt() -> list[T]:
        try:
            return [request()]
        except ConsulError as error:
            raise OSError(error) from error

    return wait_for(attempt, "a response to the operator", every_s=0.2)[0]


class Host:
    """A client agent and the application next to it, whose second address is the server."""

    def __init__(self, name: str, agent: Agent, server: Agent, directory: Path) -> None:
        self.name, self.agent = name, agent
        self.token_file, self._copy = directory / f"{name}.token", directory / f"{name}.json"
        self.accessor = ""
        self.seen: set[Settings] = set()
        self._addresses = [f"{agent.ip}:8500", f"{server.ip}:8500"]
        self._running = ExitStack()

    def start(self) -> None:
        """Start the application."""
        connection = with_fallbacks({"CONSUL_HTTP_TOKEN_FILE": str(self.token_file)}, self._addresses)
        enter = self._running.enter_context
        consul = enter(sync.Consul.of(connection))
        self.settings = enter(consul.live_settings(Settings, "web", local_copy=self._copy, on_change=self.seen.add))
        self.seen.add(self.settings.value)
        enter(consul.registered("web", address=self.agent.ip, port=8000))
        self.election = enter(consul.election("reports", self.name))

    def stop(self) -> None:
        """Stop the application."""
        self._running.close()


class Scenario:
    """An enrolled cluster with two hosts. Each fault returns when it has ended."""

    def __init__(self, seed: int, start: Start, net: str, directory: Path, stack: ExitStack) -> None:
        self._random = random.Random(seed)
        self.server = start(OURS, "s1", f"{net}.1", "-init")
        self.secret = wait_for(lambda: (self.server.data_dir / "admin.token").read_text().strip(), "admin.token")
        self.admin = stack.enter_context(sync.Consul(f"{self.server.ip}:8500", token=self.secret))
        self.written: list[Settings] = []
        self.write_settings()
        self.hosts = [self._join(start, f"c{number}", f"{net}.{number + 1}", directory) for number in (1, 2)]
        for host in self.hosts:
            self.admin.acl.create_policy(host.name, RULES.format(node=host.name))
            self.change_token(host)
            stack.callback(host.stop)
            host.start()
        wait_for(self.leaders, "the first leader")
        self._snapshot = self.admin.send("GET", "/v1/snapshot").body

    def _join(self, start: Start, name: str, address: str, directory: Path) -> Host:
        code, token = self.server.command(OURS, "cluster", "token", f"-data-dir={self.server.data_dir}")
        assert code == 0, token
        agent = start(OURS, name, address, f"-join-token={token.strip()}", f"-retry-join={self.server.ip}")
        wait_for(lambda: name in [node.name for node in self.admin.catalog.nodes()], "the node")
        return Host(name, agent, self.server, directory)

    def leaders(self) -> list[str]:
        """Return the hosts that consider themselves the leader."""
        return [host.name for host in self.hosts if host.election.is_leader]

    def run(self) -> None:
        """Cause every kind of fault at least once, in a random order."""
        kinds = [self.restart, self.crash, self.freeze, self.restore, self.delete_tree, self.change_token, self.deploy]
        faults = kinds + self._random.choices(kinds, k=EXTRA_FAULTS)
        self._random.shuffle(faults)
        for fault in faults:
            host = self._random.choice(self.hosts)
            print(fault.__name__, host.name)
            fault(host)
            time.sleep(self._random.uniform(0, 2))
            if self._random.random() < 0.5:
                self.write_settings()

    def write_settings(self) -> None:
        """Write the next revision."""
        revision = len(self.written) + 1
        self.written.append(Settings(payments=f"live-{revision}", revision=revision))
        steps = [Txn.put(f"web/{name}", str(value)) for name, value in self.written[-1]]
        retried(lambda: self.admin.txn(steps))

    def _last(self) -> None:
        time.sleep(self._random.uniform(1, FAULT_S_MAX))

    def restart(self, host: Host) -> None:
        """Restart the host's agent, which leaves the cluster and loses its sessions."""
        host.agent.stop()
        self._last()
        host.agent.start()

    def crash(self, host: Host) -> None:
        """Kill the host's agent or the server, and start it again."""
        agent = self._random.choice([host.agent, self.server])
        agent.kill()
        self._last()
        agent.start()

    def freeze(self, host: Host) -> None:
        """Suspend the host's agent."""
        host.agent.signal(signal.SIGSTOP)
        try:
            self._last()
        finally:
            host.agent.signal(signal.SIGCONT)

    def restore(self, _: Host) -> None:
        """Restore the first snapshot. It lacks the newer tokens, so the operator issues them again."""
        wait_for(lambda: self.admin.send("PUT", "/v1/snapshot", self._snapshot).status == 200, "the restore")
        self._last()
        for host in self.hosts:
            self.change_token(host)

    def delete_tree(self, host: Host) -> None:
        """Delete all settings, and replace the host's process while they are missing."""
        retried(lambda: self.admin.kv.clear("web/"))
        self.deploy(host)

    def change_token(self, host: Host) -> None:
        """Replace the host's token. Sometimes the old one is deleted before the new one arrives."""
        old = host.accessor
        token = retried(lambda: self.admin.acl.create_token(policies=[host.name]))
        if old and self._random.random() < 0.5:
            self._delete_token(old)
            time.sleep(self._random.uniform(0, 3))
        pending = host.token_file.with_suffix(".next")
        pending.write_text(token.secret)
        pending.replace(host.token_file)
        host.accessor = token.accessor
        self._delete_token(old)

    def _delete_token(self, accessor: str) -> None:
        if accessor in [token.accessor for token in retried(self.admin.acl.tokens)]:
            retried(lambda: self.admin.acl.delete_token(accessor))

    def deploy(self, host: Host) -> None:
        """Replace the host's process. A plain registration needs an agent that can check its token."""
        with sync.Consul(f"{host.agent.ip}:8500", token=self.secret) as own_agent:
            retried(lambda: own_agent.kv.get("web/revision"))
        host.stop()
        host.start()


@pytest.mark.parametrize("seed", SEEDS)
def test_application_recovers_from_random_faults(seed, start, net, tmp_path):
    with ExitStack() as stack:
        scenario = Scenario(seed, start, net, tmp_path, stack)
        scenario.run()
        scenario.write_settings()
        faults_ended_at = time.monotonic()

        def state():
            instances = retried(lambda: scenario.admin.instances("web", passing=False))
            return {
                "instances": sorted((instance.node, instance.address, instance.status) for instance in instances),
                "copies at the server": list(retried(scenario.admin.agent.services)),
                "leaders": len(scenario.leaders()),
                "settings": [(host.settings.value, host.settings.error) for host in scenario.hosts],
            }

        expected = {
            "instances": [(host.name, host.agent.ip, "passing") for host in scenario.hosts],
            "copies at the server": [],
            "leaders": 1,
            "settings": [(scenario.written[-1], None)] * len(scenario.hosts),
        }
        while (actual := state()) != expected and time.monotonic() < faults_ended_at + SETTLE_S:
            time.sleep(0.5)
        print(f"settled after {time.monotonic() - faults_ended_at:.0f} s")
        assert actual == expected
        assert [scenario.admin.leader("reports", timeout=PATIENCE_S)] == scenario.leaders()
        for host in scenario.hosts:
            assert host.seen <= set(scenario.written)
