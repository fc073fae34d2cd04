"""Enrolled clusters with short lifetimes under drawn faults: they need no operator, and whoever is removed stays out.

A run has storms, in which anything may fail, and calms, in which no request may, whatever is renewed or rotated.
"""

import asyncio
import contextlib

import pytest

from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.renewal import Renewal
from pyconsul_agent.ops.cluster.enrollment.server import stages
from pyconsul_agent.server import agreed_time
from pyconsul_agent.sim.http_client import NoAnswer
from pyconsul_agent.structs.enrollment import CLIENT, Authority
from pyconsul_agent.structs.raft import Suffrage
from tests.sim.enrollment_support import ROUTES, YEAR_S, rotate, simulate, trust_secrets
from tests.support.tiers import seed_params

SETTINGS = {"enrollment": {"certificate_ttl": "30s"}, "autopilot": {"cleanup_dead_servers": False}, "log_level": "INFO"}
AUTHORITY_LIFE_S, AUTHORITY_USED_S = 200, 70
CALM_JUMP_HOLD_S = AUTHORITY_USED_S / 2
"""How long a leader distrusts a clock jump in the final calm. The storms run with the real ten minutes.

That is negligible for a real CA, but three lifetimes of this test's CA. It delays a renewal in this order of events:
all clocks jump; a server starts, trusts the new time, and creates a CA; a server that saw the jump becomes the leader.
"""
STORMS, FAULTS_OF_A_STORM = 2, 5
RETURN_S = 150
"""From the end of a storm until all serve. A stage may wait 90 s for a machine that was cut off."""


@pytest.fixture(autouse=True)
def short_lives(monkeypatch):
    monkeypatch.setattr(certificates, "AUTHORITY_LIFE_S", AUTHORITY_LIFE_S)
    monkeypatch.setattr(stages, "AUTHORITY_LEFT_S_MIN", AUTHORITY_LIFE_S - AUTHORITY_USED_S)


@pytest.fixture(autouse=True)
def stolen_clients(monkeypatch):
    """Clients go on when they are told of their removal. Servers stop, and are started again."""
    init = Renewal.__init__

    def deaf(self, identity_store, *args, **kwargs):
        init(self, identity_store, *args, **kwargs)
        if identity_store.identity.grant.role == CLIENT:
            self._removed = lambda error: None

    monkeypatch.setattr(Renewal, "__init__", deaf)


class Run:
    """`members` should serve; `removed` has the token of each machine that should not."""

    def __init__(self, site, members):
        self.site, self.cluster, self.draw = site, site.cluster, site.world.draw("faults")
        self.members, self.removed, self.doomed = members, {}, None

    def note(self, text):
        """For the report of a failure."""
        print(f"{self.site.world.loop.time():9.3f} {text}")

    def authority(self):
        return certificates.ca_fingerprint(Authority(certificate=trust_secrets(self.site, self.members[0])["ca"][0]))

    async def calm(self):
        """Writes at every machine, across a rotation by an operator and until the CA has renewed itself."""
        before, deadline = self.authority(), self.site.world.loop.time() + AUTHORITY_USED_S + 10
        self.note("calm")
        await rotate(self.site, "gossip")
        while self.authority() == before or self.site.grant(self.members[0])["Trust"]["Stage"]:
            assert self.site.world.loop.time() < deadline, "the CA is not renewed"
            for node in self.members:
                assert self.site.is_current(node), node
                if self.is_rotating():
                    self.hang_up(node)
                await self.site.ok("PUT /v1/kv/a", "1", at=node)
            for _ in range(20):
                await asyncio.sleep(0.1)
                if self.is_rotating():
                    break

    def is_rotating(self):
        return self.cluster.leader.server._enrolling._rows.trust().stage

    def hang_up(self, node):
        """Close its idle sessions: only a new connection shows whether certificates and CAs fit."""
        pool = node.server._core.pool if node.is_server else node.agent.delegate._router._pool
        for server in [server for server, session in pool._sessions.items() if not session.in_flight]:
            pool.forget(server)

    async def storm(self):
        faults = (self.crash, self.power_failure, self.blackout, self.partition, self.full_disk, self.heal)
        faults += (self.wrong_clock, self.year, self.rotation, self.rotation, self.removal, self.removal)
        for _ in range(FAULTS_OF_A_STORM):
            fault, node = self.draw.choice(faults), self.draw.choice(self.members)
            self.note(f"{fault.__name__} {node}")
            await fault(node)
            await asyncio.sleep(self.draw.choice((0.05, 0.3, 1, 4, 35)) * self.draw.uniform(1, 1.2))

    async def crash(self, node):
        node.kill()

    async def power_failure(self, node):
        node.kill(power_loss=True)

    async def blackout(self, node):
        """All are off for a year, and one stays so."""
        for machine in self.cluster.nodes.values():
            machine.kill(power_loss=True)
        self.site.jump(YEAR_S)
        for machine in self.cluster.nodes.values():
            if machine is not node:
                machine.start()

    async def partition(self, node):
        self.cluster.isolate(node)

    async def full_disk(self, node):
        node.host.disk.full = True

    async def wrong_clock(self, node):
        node.host.wall_offset_s = self.site.offset_s + self.draw.choice((-YEAR_S, YEAR_S))

    async def year(self, node):
        self.site.jump(YEAR_S)

    async def heal(self, node=None):
        for machine in self.cluster.nodes.values():
            machine.host.disk.full, machine.host.wall_offset_s = False, self.site.offset_s
        self.cluster.heal()

    async def rotation(self, node):
        await self.tried(f"POST {ROUTES}rotation", self.draw.choice(("ca", "gossip")))

    async def removal(self, node):
        """One in a storm. Its outcome may be unknown, so `recover` repeats it."""
        if self.doomed is None:
            self.doomed, self.removed[node] = node, self.site.grant(node)["AgentToken"]
            self.members.remove(node)
            await self.tried(f"DELETE {ROUTES}machines", node.name)

    async def tried(self, line, subject):
        """The text of a refusal, or else None."""
        if self.cluster.leader is None or not (running := [member for member in self.members if member.running]):
            return "nobody to ask"
        with contextlib.suppress(NoAnswer):
            status, text = await self.site.said(line, {"Subject": subject}, at=self.draw.choice(running))
            self.note(f"  {status} {text[:80]}")
            return None if status == 200 else text
        return "no answer"

    async def recover(self):
        self.note("the storm ends")
        await self.heal()
        await self.site.serving(*self.members, within_s=RETURN_S)
        if self.doomed is not None:
            await self.replace(self.doomed)
            self.doomed = None
        await self.cluster.until("all hold the same", self.agree, RETURN_S)
        await self.site.serving(*self.members)

    async def replace(self, node):
        for _ in range(RETURN_S):
            refusal = await self.tried(f"DELETE {ROUTES}machines", node.name)
            if not refusal or refusal.startswith("no machine"):
                break
            await asyncio.sleep(1)
        else:
            raise AssertionError(f"{node.name} is not removed: {refusal}")
        await self.site.serving(*self.members)
        await self.site.settled(RETURN_S)
        assert not set(trust_secrets(self.site, node)["gossip"]) & set(
            trust_secrets(self.site, self.cluster.leader)["gossip"]
        )
        token = await self.site.token("server" if node.is_server else "client")
        joins = [member.ip for member in self.members if member.is_server]
        self.members.append(await self.site.join(token, retry_join=joins))
        await self.cluster.until("three voters", lambda: self.voters() == 3, 60)

    def voters(self):
        leader = self.cluster.leader
        return leader and sum(server.suffrage == Suffrage.VOTER for server in leader.raft.configuration()[0].servers)

    def agree(self):
        trusts = [self.site.grant(node)["Trust"] for node in self.members]
        names = [node.name for node in self.members]
        return (
            {(trust["Generation"], trust["Stage"]) for trust in trusts} == {(trusts[0]["Generation"], "")}
            and all(node.running and self.site.is_current(node) for node in self.members)
            and all(node.statuses().get(name) == "alive" for node in self.members for name in names)
        )

    async def check_removed(self):
        site = self.site
        self.cluster.heal()
        await asyncio.sleep(10)
        peers = [member["Node"] for member in (await site.ok("GET /v1/operator/raft/configuration"))["Servers"]]
        assert sorted(peers) == sorted(node.name for node in self.members if node.is_server)
        for node, token in self.removed.items():
            assert all(member.statuses().get(node.name) != "alive" for member in self.members)
            assert await site.ok(f"GET /v1/catalog/node/{node.name}") is None
            assert (await site.said("GET /v1/acl/token/self", token=token))[0] == 403
            assert not set(trust_secrets(site, node)["gossip"]) & set(trust_secrets(site, self.members[0])["gossip"])
            with contextlib.suppress(NoAnswer):
                assert (await site.said("PUT /v1/kv/a", "1", at=node))[0] != 200


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [1, *seed_params([5, 634632009, 794965019], pytest.mark.long, long=40)])
def test_enrollment_invariants_hold_under_random_faults(seed, monkeypatch):
    async def scenario(site):
        run = Run(site, [*await site.whole(**SETTINGS), await site.join(await site.token())])
        log_start = len(site.log)
        await run.calm()
        assert [line for line in site.log[log_start:] if "[ERROR]" in line] == [], "retries hide refused connections"
        for _ in range(STORMS):
            await run.storm()
            await run.recover()
        if certificates.expiry_time(trust_secrets(site, run.members[0])["ca"][0]) > site.now + AUTHORITY_LIFE_S:
            await run.year(None)  # a leader whose clock was ahead has made this CA
            await run.recover()
        monkeypatch.setattr(agreed_time, "JUMP_HOLD_S", CALM_JUMP_HOLD_S)
        await run.calm()
        await run.check_removed()

    simulate(scenario, seed)
