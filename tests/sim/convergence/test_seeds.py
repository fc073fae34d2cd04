"""Every reader converges (I18 in docs/internals/reliability.md).

A few seconds after the cluster is calm again, every way to read, at every agent, equals a consistent read at the leader
with the same token. Only uncached stale reads go back in time, except after a restore or a recovery. The seed chooses
the cluster, the readers, the writes and the faults.
"""

import asyncio
from functools import partial

import pytest

from pyconsul_agent.agent.cache.table import CacheLimits
from pyconsul_agent.api.balancing import tables
from pyconsul_agent.app import factories
from pyconsul_agent.server.leader import tombstones
from pyconsul_agent.sim.net import LinkOptions
from pyconsul_agent.sim.slow_line import SlowLine
from pyconsul_agent.sim.world import World
from tests.sim.convergence import readers
from tests.sim.convergence.faults import Faults
from tests.sim.convergence.judge import Judge
from tests.sim.convergence.lab import LAYOUTS, PEER, Lab
from tests.sim.convergence.writes import DEFAULT, NARROW, READER, Writer
from tests.support.acl_cluster import ROOT
from tests.support.simulated_certificates import seeded_keys, simulated_dates
from tests.support.tiers import seed_params

ROUNDS = 7
LATENCIES_S = (0.0002, 0.002, 0.015, 0.002, 0.0002)
FULL_CACHE_ENTRIES = 12
"""One seed in seven has caches that hold only about a third of what the first client is asked for."""
TOMBSTONE_S = 120.0
"""Shorter than a run, so that tombstones are reaped. Like their real 15 minutes, it is longer than any fault."""
LINE_UNIT_BYTES = 512
CACHEABLE_PATHS = (
    "/v1/health/service/web",
    "/v1/health/service/web?passing",
    "/v1/health/service/Web?tag=a",
    "/v1/health/service/db",
    "/v1/health/service/db?node-meta=zone:a",
    "/v1/health/service/rare",
    "/v1/health/service/local",
    "/v1/health/service/big",
    "/v1/health/connect/web",
    "/v1/catalog/services",
    "/v1/catalog/service/db",
)
IMPORTED_PATHS = (f"/v1/health/service/web?peer={PEER}", f"/v1/health/service/db?passing&peer={PEER}")
OTHER_PATHS = (
    "/v1/catalog/nodes",
    "/v1/catalog/node/x1",
    "/v1/health/checks/web",
    "/v1/health/state/critical",
    "/v1/kv/app/a",
    "/v1/kv/app/b",
    "/v1/kv/app/?recurse",
    "/v1/kv/?keys",
    "/v1/query",
    "/v1/session/list",
    "/v1/config/service-defaults",
)
NAMES = ("web.service", "a.web.service", "db.service", "rare.service", "local.service", "x1.node", "x2.node", "q.query")


def add_readers(judge):
    lab, pick = judge.lab, judge.lab.pick
    client = lab.clients[0]
    is_peered = lab.layout == "peered"
    cacheable_paths = CACHEABLE_PATHS + IMPORTED_PATHS * is_peered

    def add(kind, subject, mode="", *, at=None, token=None):
        remote_agents = [lab.outsider] if lab.layout == "wan" else []
        agent = at or pick(client, pick(*lab.clients), pick(*lab.servers), *remote_agents)
        judge.add(kind(judge, agent, subject, mode, token or pick(ROOT, READER, READER, NARROW)))

    for path in cacheable_paths + OTHER_PATHS:
        add(pick(readers.Watch, readers.SimpleWatch), path, pick("", "", "stale", "consistent"))
        add(readers.Poll, path, pick("", "stale"))
    for path in cacheable_paths:
        add(pick(readers.Watch, readers.SimpleWatch), path, pick("", "cached", "stale"), at=client)
        add(readers.Poll, path, "cached")
    for path in ("/v1/health/service/web", "/v1/catalog/service/db"):
        add(readers.FrequentPoll, path, "cached", at=client, token=ROOT)
        add(readers.Poll, path, "cached", at=client, token=NARROW)
    dns_token = ROOT if lab.layout == "enrolled" else DEFAULT  # an enrolled agent's own DNS token reads everything
    for name in NAMES + (f"web.service.{PEER}.peer",) * is_peered:
        add(readers.Lookup, name, at=client, token=dns_token)
        add(readers.Lookup, name, at=pick(lab.clients[1], *lab.servers), token=dns_token)
    for mode in ("", "stale"):
        add(readers.Changes, "/v1/changes", mode, at=pick(*lab.agents), token=ROOT)
    for name in ("web", "db", "rare"):
        add(pick(readers.PythonWatch, readers.PythonTable), name, at=pick(*lab.clients, *lab.agents))
    add(readers.PythonSettings, "/v1/kv/conf/level", at=pick(*lab.agents), token=ROOT)
    add(readers.Envoy, "/v1/health/connect/web", at=client, token=ROOT)


async def add_expiring_readers(judge, writer):
    """Add readers whose token expires in one of the next rounds. They must then be refused."""
    lab = judge.lab
    token = await writer.expiring_token()
    judge.add(readers.Watch(judge, lab.clients[0], "/v1/health/service/web", "", token))
    judge.add(readers.Watch(judge, lab.pick(*lab.agents), "/v1/kv/app/?recurse", "", token))
    for path in ("/v1/health/service/db", "/v1/catalog/services"):
        judge.add(readers.Poll(judge, lab.pick(*lab.agents), path, "cached", token))


async def run_round(judge, writer, faults, *, is_last):
    lab = judge.lab

    async def run_soon(fault):
        await asyncio.sleep(lab.draw.uniform(0, 3))
        await fault()

    lab.events.clear()
    for reader in lab.draw.sample(judge.readers, 12):
        reader.start()
    await writer.write(lab.draw.randint(2, 8), 0.2)
    if lab.pick(True, False):
        await faults.save()
    judge.has_faults = True
    if is_last and faults.final():
        await run_soon(lab.pick(*faults.final()))
    else:
        chosen_faults = lab.draw.sample(faults.ordinary(), lab.pick(1, 2, 3, 3))
        await asyncio.gather(writer.write(lab.pick(0, 3, 10), 0.7), *map(run_soon, chosen_faults))
    await lab.calm()
    judge.has_faults = False
    await judge.compare()


async def scenario(judge):
    lab = judge.lab
    writer = Writer(lab)
    faults = Faults(judge, writer)
    await lab.start()
    await writer.set_up()
    await faults.save()
    add_readers(judge)
    for number in range(ROUNDS):
        if lab.has_acls and number in (0, 3):
            await add_expiring_readers(judge, writer)
        await run_round(judge, writer, faults, is_last=number == ROUNDS - 1)
    judge.remove(list(judge.readers))
    await lab.cluster.stop()


def make_repeatable(world, monkeypatch):
    """Seed the Python client's backoff, and hide the size of TLS handshakes, which varies by a byte or two."""
    original_enqueue = SlowLine.enqueue

    def enqueue(line, size, now):
        return original_enqueue(line, round(size / LINE_UNIT_BYTES) * LINE_UNIT_BYTES, now)

    monkeypatch.setattr(SlowLine, "enqueue", enqueue)
    monkeypatch.setattr(tables, "random", world.draw("tables"))


SEEDS = [
    *seed_params([6, 7, 8], pytest.mark.gate, long=60),
    *seed_params([9, 11, 1015, 21510498, 28785592, 838228852], pytest.mark.heavy, long=0),
]


@pytest.mark.parametrize("seed", SEEDS)
def test_every_reader_converges(seed, monkeypatch):
    monkeypatch.setattr(tombstones, "TombstoneTimer", partial(tombstones.TombstoneTimer, TOMBSTONE_S, 5.0))
    if seed % (len(LAYOUTS) + 1) == 0:
        monkeypatch.setattr(factories, "CacheLimits", partial(CacheLimits, entries_max=FULL_CACHE_ENTRIES))
    link = LinkOptions(latency_s=LATENCIES_S[seed % len(LATENCIES_S)])
    with World(seed, link=link) as world, seeded_keys(world), simulated_dates():
        make_repeatable(world, monkeypatch)
        judge = Judge(Lab(world))
        world.run(scenario(judge))
    print(f"seed {seed}: {judge.comparison_count} comparisons, slowest {judge.slowest}")  # shown with -rP
    assert not judge.findings, "\n".join(judge.findings)
    assert judge.lab.cluster.bug_log_lines == []
