"""Clusters with TLS in virtual time: under faults, and while it is being switched on under load."""

import asyncio

import pytest

from pyconsul_agent.sim.certificates import TLS_FILES, enable_tls
from pyconsul_agent.sim.run import PROFILES, SeedRun, choose_plan, run_seed
from pyconsul_agent.sim.workload import WorkloadOptions
from pyconsul_agent.sim.world import World

SECONDS_MAX = 900.0


@pytest.mark.heavy_variants
@pytest.mark.parametrize("seed", [1, 4])
def test_tls_cluster_survives_faults(seed):
    outcome = run_seed(seed, PROFILES["quick"], tls=True)
    assert not outcome.failure, outcome.line()


STAGES = (
    ("certificates on servers", "server", TLS_FILES),
    ("certificates on clients", "client", TLS_FILES),
    ("servers call over TLS", "server", {"verify_outgoing": True}),
    ("clients call over TLS", "client", {"verify_outgoing": True}),
    ("certificates are required", "", {"verify_incoming": True}),
    ("names are verified", "", {"verify_server_hostname": True}),
)
"""The way from no TLS to everything verified, each step on all agents of a kind before the next."""


class Migration(SeedRun):
    """A seed whose faults are restarts with other settings, one agent at a time."""

    async def _inject_faults(self):
        work = asyncio.get_running_loop().create_task(self.load.run())
        self.contexts_by_stage = {}
        for title, kind, settings in STAGES:
            for name, node in self.cluster.nodes.items():
                if name.startswith(kind):
                    node.flags |= settings
                    await node.stop()
                    node.start()
                    await self.cluster.until(f"{title}: {name} runs", lambda node=node: node.running, 60.0)
                    await self.cluster.ready(60.0)
                    await self.cluster.until(f"{title}: {name} has caught up", self._equal_soon, 60.0)
                    await asyncio.sleep(3.0)  # of load on mixed settings
            self.contexts_by_stage[title] = {name: node.agent._tls.now for name, node in self.cluster.nodes.items()}
        self.load.stop()
        await work

    def _equal_soon(self):
        """Under load indexes are never equal for long; near is enough to restart the next one."""
        applied = [node.raft.applied_index for node in self.cluster.servers if node.running]
        return len(applied) == len(self.cluster.servers) and max(applied) - min(applied) < 50


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [11, pytest.param(12, marks=pytest.mark.long)])
def test_gradual_tls_rollout_loses_no_write(seed):
    with World(seed, steps_max=3_000_000, time_max_s=SECONDS_MAX) as world:
        run_plan = choose_plan(seed, PROFILES["quick"])
        run_plan.load = WorkloadOptions(workers=6, keys=6, pause_s=0.1, weights=(("put", 6), ("get", 2), ("cas", 2)))
        run = Migration(world, run_plan, None)
        before = {name: dict(node.flags) for name, node in run.cluster.nodes.items()}
        enable_tls(run.cluster)  # for the files; the settings come one after the other
        for name, node in run.cluster.nodes.items():
            node.flags = before[name]
        world.run(run.scenario())
        run.check_history()
    assert run.history.count("ok") > 500
    for contexts in run.contexts_by_stage["names are verified"].values():
        assert contexts.rpc_settings.verify_incoming
        assert contexts.rpc_settings.verify_server_hostname
