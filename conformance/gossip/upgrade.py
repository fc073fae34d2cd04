"""Tests enabling gossip encryption in a running cluster, using encrypt_verify_incoming and encrypt_verify_outgoing.

`verify_matrix` checks whether a pyconsul member and a Consul agent can join, for each combination of the options.
`upgrade` moves two pyconsul and two Consul agents to encryption with rolling restarts, and checks that no agent is ever
marked as failed.
"""

from __future__ import annotations

import asyncio
import base64
import time
from contextlib import AsyncExitStack
from itertools import product

from conformance.gossip.lan import KEY
from conformance.gossip.views import FAST, START_S, Program, all_see, assert_same_view, never_failed, wait_for_leader
from pyconsul_agent.env.real import real_env
from pyconsul_agent.errors import NetError
from pyconsul_agent.runtime.gossip.pool import GossipOptions, GossipPool
from pyconsul_agent.serf.consul import AgentTags, client_tags
from pyconsul_agent.swim.keyring import Keyring
from tests.support.agents import Agent, cluster
from tests.support.memory_net import Recorder
from tests.support.processes import LAN_PORT, OURS
from tests.support.waiting import wait_for

COMBINATIONS = tuple(product((True, False), repeat=2))
"""All combinations of (verify_incoming, verify_outgoing)."""
QUICK_S = 3.0
"""A restart this fast goes unnoticed, because a suspicion takes longer to become a failure."""
STEPS = ((False, False), (False, True), (True, True))


def encryption_flags(incoming: bool, outgoing: bool) -> list[str]:
    """Return an agent's flags for a combination."""
    text = f"encrypt_verify_incoming = {incoming} encrypt_verify_outgoing = {outgoing}".lower()
    return [f"-encrypt={KEY}", f"-hcl={text}"]


def word(incoming: bool, outgoing: bool) -> str:
    """Describe a combination, for use in a step's title."""
    return f"in={incoming:d},out={outgoing:d}"


# --- pairs ------------------------------------------------------------------------------------------------------------


def verify_matrix(real: Program, net: str) -> None:
    """Try all sixteen pairs of combinations, joining from each side."""
    with cluster() as start:
        agents = {
            pair: start(real, f"real-{pair[0]:d}{pair[1]:d}", f"{net}.{30 + number}", *encryption_flags(*pair))
            for number, pair in enumerate(COMBINATIONS)
        }
        for pair, agent in agents.items():
            wait_for(
                lambda a=agent: a.peek("/v1/agent/self"), f"the real agent with {word(*pair)} runs", timeout_s=START_S
            )
        asyncio.run(_check_pairs(net, agents))


async def _check_pairs(net: str, agents: dict[tuple[bool, bool], Agent]) -> None:
    env = real_env()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(env.blocking.close)
        for number, (ours, theirs) in enumerate(product(COMBINATIONS, repeat=2)):
            tags = client_tags(AgentTags(datacenter="dc1", node_id=_id(number), build="1.10.11:"))
            options = GossipOptions(
                name=f"ours-{number}", tags=tags, bind_host=f"{net}.{100 + number}", bind_port=LAN_PORT,
                keyring=Keyring((base64.b64decode(KEY),)), verify_incoming=ours[0], verify_outgoing=ours[1],
            )  # fmt: skip
            pool = GossipPool(env, Recorder(), options)
            await pool.start()
            stack.push_async_callback(pool.stop)
            should_join = _understand(ours, theirs) and _understand(theirs, ours)
            agent = agents[theirs]
            step = f"ours with {word(*ours)} and real with {word(*theirs)} {'join' if should_join else 'cannot join'}"
            try:
                has_joined = await pool.join([f"{agent.address}:{LAN_PORT}"]) == 1
            except NetError:
                has_joined = False
            assert has_joined == should_join, f"{step}, asked by us"
            path = f"/v1/agent/join/{options.bind_host}"
            answer = await asyncio.to_thread(agent.request, "PUT", path)
            assert (answer.status == 200) == should_join, f"{step}, asked by them"


def _understand(listener: tuple[bool, bool], speaker: tuple[bool, bool]) -> bool:
    """Return whether `listener` accepts messages from `speaker`: they are encrypted, or do not have to be."""
    return speaker[1] or not listener[0]


def _id(number: int) -> str:
    return f"9f3b1c9e-0000-4000-8000-{number:012x}"


# --- the way in steps -------------------------------------------------------------------------------------------------


def upgrade(real: Program, net: str) -> None:
    """Start unencrypted, add a key, then encrypt outgoing messages, and finally require encryption."""
    with cluster() as start:
        makes = {"ours": (OURS, 0), "real": (real, 10)}

        def agent(name: str, *extra_flags: str) -> Agent:
            program, offset = makes[name[:4]]
            kind = ["-server", "-bootstrap-expect=1"] if name == "ours1" else [f"-retry-join={net}.1"]
            address = f"{net}.{offset + int(name[4:])}"
            return start(program, name, address, *kind, "-retry-interval=1s", FAST, *extra_flags)

        slow: list[str] = []
        agents = {name: agent(name) for name in ("ours1", "ours2", "real1", "real2")}
        assert_same_view(list(agents.values()), list(agents))
        for step in STEPS:
            for name in agents:
                started_at = time.monotonic()
                agents[name].kill()
                agents[name] = agent(name, *encryption_flags(*step))
                wait_for(
                    lambda n=name: agents[n].peek("/v1/agent/self"), f"{name} restarts", timeout_s=START_S, tolerate=()
                )
                if (
                    time.monotonic() - started_at > QUICK_S
                ):  # after a slow restart, the others are right to see a failure
                    print(f"the restart of {name} took {time.monotonic() - started_at:.1f} s")
                    slow.append(name)
                all_see(list(agents.values()), name, "alive")
            assert_same_view(list(agents.values()), list(agents))
            wait_for_leader(list(agents.values()))
            never_failed(list(agents.values()), f"on the way to {word(*step)}", slow)
