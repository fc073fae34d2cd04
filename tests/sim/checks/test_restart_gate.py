"""The agent's own restart fails no check whose target asks the agent, and hides no failure for long."""

import asyncio

import pytest

from pyconsul_agent.agent.checks.restart_gate import HOLD_S_MAX
from pyconsul_agent.agent.checks.saved_statuses import FIRST_RUN_S, RESTORED_OUTPUT
from pyconsul_agent.app.compose import Agent
from pyconsul_agent.app.restart import CHECKS_LEADER_WAIT_S
from pyconsul_agent.config import build
from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.interfaces.dns.server import DNSServer
from pyconsul_agent.sim.cluster import HTTP_PORT
from pyconsul_agent.sim.http_client import NoAnswer, request
from tests.sim.single import send, with_agents

pytestmark = pytest.mark.gate

CHECK = {"name": "page", "http": "http://10.0.0.99/", "interval": "1s", "timeout": "5s"}


class HealthPage:
    """Passes if its agent names a leader. `verdicts` has the result of each request."""

    def __init__(self, run, node):
        self.verdicts = []
        self._agent_address = (node.ip, HTTP_PORT)
        self.process = run.world.process("10.0.0.99", self._main)

    async def _main(self, env):
        self._net = env.net
        await serve_streams(env.net, self._respond, "0.0.0.0", 80)
        await asyncio.Event().wait()

    async def _respond(self, reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        try:
            response = await request(self._net, self._agent_address, "GET", "/v1/status/leader", b"", timeout_s=0.5)
            is_healthy = b":8300" in response.body
        except NoAnswer:
            is_healthy = False
        self.verdicts.append(is_healthy)
        writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % (200 if is_healthy else 503))
        writer.close()


def with_page(scenario, name="client1", checks=(CHECK,)):
    """Run `scenario(run, node, page)` once the node's checks pass."""

    async def whole(run):
        node = run.nodes[name]
        page = HealthPage(run, node)
        configure(node, *checks)
        assert await send(run, "/v1/agent/reload", node=name) == (200, "")
        await run.cluster.until("they pass", lambda: all(row(node, c["name"]).status == "passing" for c in checks), 20)
        await asyncio.sleep(1)
        page.verdicts.clear()
        await scenario(run, node, page)
        page.process.kill()

    with_agents(whole)


def configure(node, *checks):
    node.flags.update(build.check({"checks": list(checks)})[0])


def row(node, name="page"):
    return node.agent.state.check(name)


def delay(monkeypatch, owner, name, delay_s):
    """Make a step of the agent's start or stop take longer."""
    step = getattr(owner, name)

    async def slow_step(*arguments):
        await asyncio.sleep(delay_s)
        await step(*arguments)

    monkeypatch.setattr(owner, name, slow_step)


async def start(run, node):
    node.start()
    await run.cluster.until("it has started", lambda: node.started, 20)


@pytest.mark.parametrize(("name", "is_planned"), [("client1", True), ("client1", False), ("server1", False)])
def test_restored_check_waits_until_its_agent_serves(monkeypatch, name, is_planned):
    async def scenario(run, node, page):
        await node.stop(for_restart=True) if is_planned else node.kill()
        await asyncio.sleep(1)
        page.verdicts.clear()
        delay(monkeypatch, Agent, "_open_ports", 8)
        await start(run, node)
        await asyncio.sleep(FIRST_RUN_S + 1)  # a leader ends the wait early
        assert set(page.verdicts) == {True}

    with_page(scenario, name)


def test_only_restored_checks_wait_for_a_leader_and_only_briefly():
    remote_alias = {"name": "remote", "alias_node": "server1"}

    async def scenario(run, node, page):
        run.nodes["server1"].kill()
        node.kill()
        configure(node, CHECK, remote_alias, {**CHECK, "name": "new"})
        await start(run, node)
        assert await send(run, "/v1/agent/reload", node=node.name) == (200, "")
        await asyncio.sleep(CHECKS_LEADER_WAIT_S - 1)
        assert [row(node, name).output for name in ("page", "remote")] == [RESTORED_OUTPUT] * 2
        assert "503" in row(node, "new").output
        await asyncio.sleep(1 + FIRST_RUN_S + 1)
        assert row(node).status == "critical"

    with_page(scenario, checks=(CHECK, remote_alias))


def test_restored_remote_alias_waits_until_its_agent_serves(monkeypatch):
    async def scenario(run, node, page):
        node.kill()
        delay(monkeypatch, Agent, "_recover_quorum", 20)
        node.start()
        await asyncio.sleep(19)
        assert row(node, "remote").output == RESTORED_OUTPUT
        await asyncio.sleep(4)
        assert row(node, "remote").output == "All checks passing."

    with_page(scenario, checks=[{"name": "remote", "alias_node": "server1"}])


def test_start_that_takes_long_does_not_keep_an_old_status(monkeypatch):
    async def scenario(run, node, page):
        node.kill()
        delay(monkeypatch, Agent, "_open_ports", HOLD_S_MAX + 5)
        node.start()
        await asyncio.sleep(HOLD_S_MAX - 1)
        assert row(node).status == "passing"
        await asyncio.sleep(1 + FIRST_RUN_S + 1)
        assert row(node).status == "critical"
        await run.cluster.until("it recovers", lambda: row(node).status == "passing", 10)

    with_page(scenario)


def test_second_restart_during_the_wait_for_a_leader_keeps_the_status():
    async def scenario(run, node, page):
        run.nodes["server1"].kill()
        node.kill()
        await start(run, node)
        await node.stop(for_restart=True)
        await start(run, node)
        assert row(node, "port").status == "passing"

    with_page(scenario, checks=[{"name": "port", "tcp": f"10.0.0.21:{HTTP_PORT}", "interval": "1s"}])


def test_planned_restart_ignores_results_after_it_has_closed_its_ports(monkeypatch):
    async def scenario(run, node, page):
        delay(monkeypatch, DNSServer, "finish_queries", 2)
        await node.stop(for_restart=True)
        assert False in page.verdicts
        await start(run, node)
        assert (row(node).status, row(node).output) == ("passing", RESTORED_OUTPUT)

    with_page(scenario)
