"""Once the faults end, each side's imports equal the other's exports, and no watcher has missed a change."""

import asyncio
import itertools
import json

import pytest

from pyconsul_agent.raft import replication
from pyconsul_agent.sim.http_client import NoAnswer
from tests.sim.oracle_support import HEARTBEAT_S
from tests.sim.peering_support import exports_entry, peer, registration, simulate
from tests.support.tiers import in_full

SERVICES = ("db", "web", "mail")
NODE_IDS = [f"00000000-0000-0000-0000-00000000000{digit}" for digit in "123"]
ROUNDS, CHANGES_PER_ROUND = 5, 12
SETTLE_S = 70


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


async def change(site, other, draw):
    """Instances come, fail, go and move between services; nodes are renamed and readdressed; the exports change."""
    node, service_id, kind = f"host{draw.randrange(4)}", f"id{draw.randrange(4)}", draw.random()
    if kind < 0.7:
        fields = {"service_id": service_id, "port": draw.randint(1, 3), "node_id": draw.choice(NODE_IDS)}
        status, address = draw.choice(["passing", "warning", "critical"]), f"192.0.2.{draw.randint(1, 3)}"
        await site.attempt(
            "PUT /v1/catalog/register", registration(draw.choice(SERVICES), node, status, address=address, **fields)
        )
    elif kind < 0.85:
        await site.attempt(
            "PUT /v1/catalog/deregister", {"Node": node, "ServiceID": draw.choice(["", service_id, service_id])}
        )
    else:
        await site.attempt("PUT /v1/config", exports_entry(other.name, draw.choice([["*"], draw.sample(SERVICES, 2)])))


class Faults:
    """Each fault begins at once. `end` ends all of them."""

    def __init__(self, east, west, draw):
        self.sites, self.draw, self.network = (east, west), draw, east.lab.world.network
        self.snapshots, self.stopped, self.bits = {}, [], {}

    async def save(self):
        for site in self.sites:
            self.snapshots[site] = (await site.api().ask("GET /v1/snapshot", token="")).body

    async def begin(self):
        site = self.draw.choice(self.sites)
        leader = await site.wait_for_leader()
        match self.draw.choice(["line", "isolate", "kill", "transfer", "restore", "rotate"]):
            case "line":  # the test's writers and watchers must still reach both sites
                for source, other in itertools.product(*(peer_site.nodes for peer_site in self.sites)):
                    self.network.cut(source.host, other.host)
            case "isolate":  # the old leader still reaches the peer
                for node in site.nodes:
                    if node is not leader:
                        self.network.cut(leader.host, node.host)
            case "kill":
                leader.kill(power_loss=self.draw.random() < 0.5)
                self.stopped.append(leader)
            case "transfer":
                await site.attempt("POST /v1/operator/raft/transfer-leader")
            case "restore":
                await site.attempt("PUT /v1/snapshot", self.snapshots[site])
            case "rotate":
                self.bits[site] = 256 if self.bits.get(site) == 384 else 384
                config = {"PrivateKeyType": "ec", "PrivateKeyBits": self.bits[site]}
                await site.attempt("PUT /v1/connect/ca/configuration", {"Provider": "consul", "Config": config})

    def end(self):
        self.network.heal()
        while self.stopped:
            self.stopped.pop().start()


async def watch(site, other, service, seen):
    """Follow an imported service at the client agent. The wait outlasts the test, so a missed change shows."""
    index = 0
    while True:
        path = f"GET /v1/health/service/{service}?peer={other.name}&index={index}&wait=10m"
        try:
            answer = await site.api(site.nodes[-1]).ask(path, token="", timeout_s=700)
        except NoAnswer:
            answer = None
        if answer is None or answer.status != 200:
            await asyncio.sleep(1)
            continue
        index = int(answer.headers["x-consul-index"])
        seen[site, service] = {
            (row["Node"]["Node"], row["Service"]["ID"]): (service, row["Service"]["Port"], row["Checks"][0]["Status"])
            for row in json.loads(answer.body)
            if row["Checks"]
        }


@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.heavy), *map(in_full, range(2, 21))])
def test_imports_converge_to_exports_after_faults(seed):
    async def scenario(east, west):
        draw, pairs, observed = east.lab.world.draw("faults"), ((east, west), (west, east)), {}
        for site, other in pairs:
            await site.export(other.name, "*")
            site.add()
        await peer(east, west)
        await asyncio.sleep(15)
        watchers = [asyncio.create_task(watch(*pair, service, observed)) for pair in pairs for service in SERVICES]
        faults = Faults(east, west, draw)
        await faults.save()

        async def changes():
            for _ in range(CHANGES_PER_ROUND):
                await change(*draw.choice(pairs), draw)
                await asyncio.sleep(draw.choice([0, 0, 0.01, 1]))

        for _ in range(ROUNDS):
            await changes()
            await faults.begin()
            await changes()
            await asyncio.sleep(draw.choice([0, 3, 45]))
            faults.end()
        await asyncio.sleep(SETTLE_S)
        for _ in range(3):  # first what the faults have left, then changes on a stream that stays open
            for site, other in pairs:
                assert await site.state(other.name) == ("ACTIVE", "")
                exports = other.exports()
                assert [site.imports(node) for node in site.nodes[:3]] == [exports] * 3
                for service in SERVICES:
                    expected = {key: row for key, row in exports[1].items() if row[0] == service}
                    assert observed[site, service] == expected
            await changes()
            await asyncio.sleep(3)
        for task in watchers:
            task.cancel()
        await asyncio.gather(*watchers, return_exceptions=True)

    simulate(scenario, servers=3, seed=seed)
