"""A careless operator runs the steps of every runbook on the wrong machines, and production stays whole.

Seeds draw the steps and their machines, with partitions and power cuts between them. Two servers are never wiped,
recovered, removed or parted from each other, so production keeps its quorum except during a power cut.
"""

import asyncio
import copy

import pytest

from pyconsul_agent.ops.cluster.enrollment.server import stages
from pyconsul_agent.ops.cluster.recovery import recovered_start, rules
from pyconsul_agent.ops.cluster.recovery.restored_server import RestoreRejoin
from pyconsul_agent.sim.cluster import DATA_DIR
from tests.sim.enrollment_support import ROUTES, simulate
from tests.sim.takeover_support import QUIET, attempt, authority, cut_off, recover, restore
from tests.support.tiers import seed_params

STEPS = 8
PLANTED_SEEDS_MAX = 30
CAUGHT = r"lost a machine|is in another cluster|writes are lost|a removed key works|a leader: condition not met"
RETURN_S = 150
"""From the last step until all serve. A stage may wait 90 s for a machine that was cut off."""
NOTICED_S = 4
"""Machines have recorded their leader this long after they got one."""


class Operator:
    """`members` must end in production, unless they are `spent`. `removed` has the tokens of removed machines."""

    def __init__(self, site, members, archive):
        self.site, self.cluster, self.draw = site, site.cluster, site.world.draw("operator")
        self.members, self.core, self.archive = members, members[:2], archive
        self.spares = [site.add(), site.add()]
        self.spent, self.removed, self.acknowledged = set(), {}, []
        self.served = set(members)
        """The members that took the last round of writes."""

    def note(self, text):
        """Print a line for the report of a failure."""
        print(f"{self.site.world.loop.time():9.3f} {text}")

    def token(self, node):
        has_own = node.is_server and self.site.files(node).exists(f"{DATA_DIR}/admin.token")
        return self.site.read(node if has_own else self.core[0], "admin.token").strip()

    def is_in_production(self, node):
        return node in self.members and node not in self.spent

    async def run(self):
        steps = [self.restore, self.restore, self.trial, self.init, self.recover, self.remove, self.remove]
        steps += [self.take_over, self.rotate, self.clone, self.wipe, self.first_start_again]
        faults = [self.partition, self.partition, self.heal, self.power_cut, self.crash, self.nothing]
        for _ in range(STEPS):
            for action in (self.draw.choice(faults), self.draw.choice(steps)):
                self.note(action.__name__)
                await action()
                await asyncio.sleep(self.draw.choice((0.05, 0.5, 3)))
            await self.write()
        await self.power_cut()

    async def write(self):
        """Write through each member. An acknowledged write must end in production, whichever leader took it."""

        async def through(node):
            key = f"w/{node.name}-{self.site.world.loop.time():.3f}"
            if await attempt(self.site, node, f"PUT /v1/kv/{key}", "1", self.token(self.core[0])) == 200:
                self.acknowledged.append(key)
                self.served.add(node)

        self.served = set()
        await asyncio.gather(*(through(node) for node in self.members if node not in self.spent))

    async def quorum(self):
        """Wait until production has had a leader for long enough to have recorded it."""
        await self.cluster.until("a leader", lambda: all(n.running and n.raft.leader_address for n in self.core), 60)
        await asyncio.sleep(NOTICED_S)

    # --- faults ---

    async def nothing(self):
        """Let two steps follow each other."""

    async def partition(self):
        apart = [node for node in (*self.members[2:], *self.spares) if self.draw.random() < 0.6]
        self.note(f"  {apart}")
        self.site.world.network.heal()
        cut_off(self.site, *apart)

    async def heal(self):
        self.site.world.network.heal()

    async def crash(self):
        self.draw.choice([*self.members[2:], *self.spares]).kill(power_loss=self.draw.random() < 0.5)

    async def power_cut(self):
        """All hosts return, the firewall does not, and production's two servers start last."""
        await self.quorum()
        nodes = list(self.cluster.nodes.values())
        for node in nodes:
            node.kill(power_loss=True)
            self.site.world.power_on(node.host)
        self.site.world.network.heal()
        for node in nodes:
            if node not in self.core and self.site.files(node).exists(f"{DATA_DIR}/enrollment.json"):
                node.start()
        await asyncio.sleep(self.draw.choice((1, 12)))
        for node in self.core:
            node.start()
        await self.quorum()

    # --- steps ---

    def emptied_spare(self, **flags):
        node = self.draw.choice(self.spares)
        node.kill()
        node.host.disk.wipe()
        node.init, node.init_flags = True, {}
        joins = self.draw.choice(([], [self.core[0].ip]))
        node.flags |= {"server": True, "retry_join": joins, "node_name": self.draw.choice((node.name, "n1")), **flags}
        self.note(f"  {node} as {node.flags['node_name']}, joining {joins}")
        return node

    async def restore(self):
        restore(self.site, self.emptied_spare(), self.archive)
        await asyncio.sleep(12)

    async def trial(self):
        restore(self.site, self.emptied_spare(), self.archive, trial=True)

    async def init(self):
        self.emptied_spare().start()

    async def first_start_again(self):
        """Restart a server with `-init`."""
        node = self.members[2]
        if node not in self.spent:
            node.kill()
            node.init = True
            node.start()

    async def recover(self):
        node = self.members[2]
        if self.site.files(node).exists(f"{DATA_DIR}/raft/peers.info"):
            await self.quorum()
            node.kill()
            if not all(self.site.world.network.reaches(node.host, peer.host) for peer in self.core):
                self.spent.add(node)  # it cannot know better than the operator
            recover(self.site, node)
            node.start()
            await asyncio.sleep(8)

    async def wipe(self):
        node = self.draw.choice(self.members[2:4])
        self.note(f"  {node}")
        self.spent.add(node)
        node.kill()
        node.host.disk.wipe()

    async def clone(self):
        source = self.draw.choice(self.members[2:])
        if source in self.spent:
            return
        node = self.emptied_spare(node_name=source.name, server=source.is_server)
        node.init = False
        self.copy_tree(self.site.files(source), self.site.files(node), DATA_DIR)
        node.host.disk.store.update(copy.deepcopy(source.host.disk.store))
        if source not in self.served or not self.site.world.network.reaches(source.host, self.core[0].host):
            self.spent.add(source)  # a copy of an absent machine is that machine at a new address
        node.start()
        await asyncio.sleep(10)
        node.kill()
        node.host.disk.wipe()

    def copy_tree(self, source, target, path):
        target.make_dirs(path)
        for name in source.list_dir(path):
            if source.is_dir(f"{path}/{name}"):
                self.copy_tree(source, target, f"{path}/{name}")
            else:
                target.write_atomic(f"{path}/{name}", source.read(f"{path}/{name}"))

    async def command(self, line, subject):
        """Run a command on a drawn machine. Return that machine and the status."""
        running = [node for node in self.cluster.nodes.values() if node.running]
        outsiders = [node for node in running if not self.is_in_production(node)]
        node = self.draw.choice(outsiders if outsiders and self.draw.random() < 0.6 else running)
        subject = subject(node)
        status = await attempt(self.site, node, line, {"Subject": subject}, self.token(node))
        self.note(f"  {subject} at {node}: {status}")
        return node, subject, status

    def is_rival(self, node):
        """Whether the machine runs a cluster that was restored or recovered."""
        return node.running and node.is_server and node.agent._enrollment._identity_store.trust.restored

    async def declared_lost(self):
        """The operator has told a rival that production is lost. Machines that cannot know better may believe it."""
        await self.quorum()
        await self.write()
        self.spent |= set(self.members[2:]) - self.served

    async def remove(self):
        def name(at):
            return self.draw.choice(self.members if self.is_rival(at) else self.members[2:]).name

        node, subject, status = await self.command(f"DELETE {ROUTES}machines", name)
        victim = self.cluster.nodes[subject]
        if self.is_rival(node):
            await self.declared_lost()
        elif node in self.members and status != 400:  # without a response, the leader may still have accepted it
            self.spent.add(victim)
            if status == 200 and self.site.files(victim).exists(f"{DATA_DIR}/enrollment.json"):
                self.removed[victim] = self.site.grant(victim)["AgentToken"]

    async def take_over(self):
        node, _, _ = await self.command(f"POST {ROUTES}takeover", lambda at: "")
        if self.is_rival(node):
            await self.declared_lost()

    async def rotate(self):
        await self.command(f"POST {ROUTES}rotation", lambda at: self.draw.choice(("ca", "gossip")))

    # --- the checker ---

    async def check(self):
        site, expected_members = self.site, [node for node in self.members if node not in self.spent]
        for _ in range(RETURN_S // 3):
            await self.write()
            if self.served == set(expected_members) and not site.grant(self.core[0])["Trust"]["Stage"]:
                break
            await asyncio.sleep(3)
        assert self.served == set(expected_members), f"production has lost a machine\n{self.cluster.describe()}"
        await asyncio.sleep(2)
        assert len({authority(site, node) for node in expected_members}) == 1, "a machine is in another cluster"
        admin = self.token(self.core[0])
        keys = (await site.said("GET /v1/kv/w/?keys&consistent", at=self.core[0], token=admin))[1]
        assert [key for key in self.acknowledged if f'"{key}"' not in keys] == [], "writes are lost"
        for node, token in self.removed.items():
            assert await attempt(site, self.core[0], "GET /v1/acl/token/self", None, token) == 403, "a removed token"
            if site.files(node).exists(f"{DATA_DIR}/enrollment.json"):
                gossip_keys = set(site.grant(node)["Trust"]["GossipKeys"])
                assert not gossip_keys & set(site.grant(self.core[0])["Trust"]["GossipKeys"]), "a removed key works"


def run(seed):
    async def scenario(site):
        members = [*await site.whole(**QUIET), await site.join(await site.token())]
        operator = Operator(site, members, await site.snapshot())
        await operator.run()
        await operator.check()

    simulate(scenario, seed)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", seed_params([1, 5], long=200))
def test_operator_mistakes_lose_nothing_and_revive_no_removed_key(seed):
    run(seed)


def take_unreachable_for_down(patch):
    patch.setattr(rules, "is_authorized", lambda terms: True)
    patch.setattr(rules, "_had_leader", lambda *arguments: False)


def recover_with_the_old_ca(patch):
    patch.setattr(recovered_start, "is_requested", lambda files, data_dir: False)


def believe_any_restored_server(patch):
    patch.setattr(rules, "decide_takeover", lambda offer, evidence: rules.Verdict.JOIN)
    patch.setattr(RestoreRejoin, "_is_rival", lambda self, server: False)
    patch.setattr(rules, "is_authorized", lambda terms: True)


def keep_the_gossip_key_at_a_removal(patch):
    with_new = stages.begin_rotation
    patch.setattr(stages, "begin_rotation", lambda *arguments, gossip=False, ca=False: with_new(*arguments, ca=ca))


@pytest.mark.parametrize(
    ("plant", "likely_seed"),
    [
        pytest.param(believe_any_restored_server, 5, marks=pytest.mark.heavy),
        pytest.param(take_unreachable_for_down, 3, marks=pytest.mark.long),
        pytest.param(recover_with_the_old_ca, 5, marks=pytest.mark.long),
        pytest.param(keep_the_gossip_key_at_a_removal, 1, marks=pytest.mark.long),
    ],
)
def test_checker_detects_injected_fault(plant, likely_seed, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=CAUGHT):
        for seed in range(likely_seed, likely_seed + PLANTED_SEEDS_MAX):
            run(seed)
