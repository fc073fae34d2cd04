"""Runs three pyconsul servers in dc1 and three Consul servers in dc2, all in one WAN pool.

Only one dc1 server is joined to a dc2 server, and join flooding adds the rest. With a key, the scenario runs encrypted,
and both sides rotate the keys in all pools.
"""

from __future__ import annotations

import asyncio
import base64
import time
from concurrent.futures import ThreadPoolExecutor

from conformance.gossip.lan import KEY, OTHER_KEY, Start
from conformance.gossip.views import (
    FAST,
    START_S,
    Program,
    Traffic,
    assert_same_view,
    count_keys,
    join_names,
    key_by_command,
    key_by_http,
    member_statuses,
    never_failed,
    pool,
    rotate,
    wait_for_leader,
)
from pyconsul_agent.env.real import real_env
from pyconsul_agent.runtime.gossip.pool import GossipOptions, GossipPool
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.consul import AgentTags, client_tags
from pyconsul_agent.swim.config import WAN
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.telemetry.logging import LogStream
from tests.support.agents import Agent, cluster
from tests.support.processes import OURS
from tests.support.waiting import wait_for

WAN_PORT = 8302
QUICK_WAN = '-hcl=gossip_wan { probe_interval = "1s" probe_timeout = "500ms" }'
"""Faster WAN timings. By default, detecting a failure takes half a minute or more."""
MISSED_S = 130.0
"""Time for a member that missed a leave to learn of it. Push/pull runs every minute, starting within two minutes."""
REFUSED_S = 4.0
"""How long rejected agents keep running after their join attempts are received."""


def wan(real: Program, net: str, key: str = "") -> None:
    """Run the whole WAN scenario. `net` is the agents' /24 prefix."""
    options = [*([f"-encrypt={key}"] if key else []), "-retry-interval=1s", "-retry-interval-wan=1s", FAST, QUICK_WAN]
    with cluster() as start:

        def server(program: Program, name: str, number: int, datacenter: str, *extra_flags: str) -> Agent:
            return start(
                program, name, f"{net}.{number}", "-server", f"-datacenter={datacenter}", *options, *extra_flags
            )

        three = ("-bootstrap-expect=3",)
        ours = [
            server(OURS, "ours1", 1, "dc1", *three, f"-retry-join-wan={net}.11"),
            server(OURS, "ours2", 2, "dc1", *three, f"-retry-join={net}.1"),
            server(OURS, "ours3", 3, "dc1", *three, f"-retry-join={net}.1"),
        ]
        theirs = [
            server(real, "real1", 11, "dc2", *three),
            server(real, "real2", 12, "dc2", *three, f"-retry-join={net}.11"),
            server(real, "real3", 13, "dc2", *three, f"-retry-join={net}.11"),
        ]
        everybody = [*ours, *theirs]
        assert_same_view(everybody, [wan_name(agent) for agent in everybody], wan=True)
        wait_for_leader(everybody)
        check_wan_tags(ours[1])
        between_datacenters(real, ours, theirs)
        if key:
            change_keys(real, ours, theirs)
        check_refused_joins(start, real, net, everybody, options, key)
        guests = [
            server(OURS, "ours4", 4, "dc3", "-bootstrap-expect=1", f"-join-wan={net}.12"),
            server(real, "real4", 14, "dc4", "-bootstrap-expect=1", f"-join-wan={net}.2"),
        ]
        leave([*guests, ours[2], theirs[2]], [ours[0], theirs[0]])
        crash_and_return(start, real, options, [ours[0], theirs[0]], ours[1], theirs[1])


def wan_name(agent: Agent) -> str:
    """Return an agent's name in the WAN pool."""
    return f"{agent.name}.dc{ {'ours4': 3, 'real4': 4}.get(agent.name, 1 if agent.name.startswith('ours') else 2) }"


def all_see(watchers: list[Agent], name: str, status: str, timeout_s: float = MISSED_S) -> None:
    """Assert that all watchers eventually report this status for a WAN member."""
    wait_for(
        lambda: all(member_statuses(agent, wan=True).get(name) == status for agent in watchers),
        f"{name} is {status} in the WAN of {join_names(watchers)}",
        timeout_s=timeout_s,
        detail=lambda: [member_statuses(agent, wan=True) for agent in watchers],
    )


def check_wan_tags(agent: Agent) -> None:
    """Check that pyconsul servers have the same tags in the WAN as in the LAN, except for the WAN port tag."""
    _, address, wan_tags = pool(agent, wan=True)[wan_name(agent)]
    lan_tags = dict(pool(agent)[agent.name][2])
    assert address == f"{agent.address}:{WAN_PORT}", f"{agent.name} is in the WAN at its WAN port"
    assert lan_tags.pop("wan_join_port", "") == str(WAN_PORT), "its LAN tags name the WAN port"
    assert dict(wan_tags) == lan_tags, "its WAN tags are the others"


def between_datacenters(real: Program, ours: list[Agent], theirs: list[Agent]) -> None:
    """Check that catalog requests, KV requests and commands reach the other datacenter from each server."""
    for agent in (*ours, *theirs):
        wait_for(
            lambda a=agent: sorted(a.peek("/v1/catalog/datacenters") or ()) == ["dc1", "dc2"],
            f"{agent.name} knows both datacenters",
        )
    wait_for(lambda: ours[1].send("/v1/kv/from/dc1?dc=dc2", b"x") is True, "a write from dc1 to dc2")
    wait_for(lambda: theirs[2].peek("/v1/kv/from/dc1"), "is read there")
    wait_for(lambda: theirs[1].send("/v1/kv/from/dc2?dc=dc1", b"x") is True, "a write from dc2 to dc1")
    wait_for(lambda: ours[2].peek("/v1/kv/from/dc2"), "is read here")
    for agent, program in ((ours[0], real), (theirs[0], OURS)):
        code, output = agent.command(program, "members", "-wan")
        lists_all = all(wan_name(server) in output for server in (*ours, *theirs))
        assert code == 0 and lists_all, (f"members -wan at {agent.name} by the other make's command", output)


def change_keys(real: Program, ours: list[Agent], theirs: list[Agent]) -> None:
    """Check that a key operation in either datacenter changes the WAN pool and both LAN pools."""
    us, real_agent, everybody = ours[0], theirs[0], [*ours, *theirs]

    def listed(agent: Agent, datacenter: str, key: str) -> None:
        expected = {
            "LAN dc1": {key: 3, "members": 3}, "LAN dc2": {key: 3, "members": 3},
            f"WAN {datacenter}": {key: 6, "members": 6},
        }  # fmt: skip
        assert count_keys(agent) == expected, f"{agent.name} lists the key of every pool"

    with Traffic([*ours]):
        rotate(KEY, OTHER_KEY, {
            "install": key_by_command(us, OURS), "use": key_by_command(real_agent, real), "remove": key_by_http(us),
        })  # fmt: skip
        listed(us, "dc1", OTHER_KEY)
        listed(real_agent, "dc2", OTHER_KEY)
        rotate(OTHER_KEY, KEY, {
            "install": key_by_http(real_agent), "use": key_by_command(us, real),
            "remove": key_by_command(real_agent, OURS),
        })  # fmt: skip
        listed(us, "dc1", KEY)
        listed(real_agent, "dc2", KEY)
    assert list(count_keys(us, local_only=True)) == ["LAN dc1"], "local-only lists one pool"
    never_failed(everybody, "while keys changed")


def check_refused_joins(
    start: Start, real: Program, net: str, everybody: list[Agent], options: list[str], key: str
) -> None:
    """Check that both implementations keep other datacenters' servers out of the LAN, and clients out of the WAN."""
    before = [(pool(agent), pool(agent, wan=True)) for agent in everybody]
    lan_only = ("-server", "-bootstrap-expect=3", "-serf-wan-port=-1", *options, "-datacenter=dc9")
    intruders = [
        start(OURS, "intruder-ours", f"{net}.21", *lan_only, f"-retry-join={net}.11"),
        start(real, "intruder-real", f"{net}.22", *lan_only, f"-retry-join={net}.1"),
    ]
    secret = Keyring((base64.b64decode(key),)) if key else None
    joined_count = asyncio.run(client_in_wan(f"{net}.23", [f"{net}.2:{WAN_PORT}", f"{net}.12:{WAN_PORT}"], secret))
    assert joined_count == 2, "a client's exchange with the WAN pool looks successful, as in Consul"
    for agent, text in (
        (everybody[0], "Member 'intruder-real' part of wrong datacenter 'dc9'"),
        (everybody[3], "Member 'intruder-ours' part of wrong datacenter 'dc9'"),
        (everybody[1], "Member 'client.dc1' is not a server"),
        (everybody[4], "Member 'client.dc1' is not a server"),
    ):
        wait_for(
            lambda a=agent, t=text: any(t in line for line in a.log_lines()),
            f"{agent.name} says: {text}",
            timeout_s=START_S,
        )
    time.sleep(REFUSED_S)
    for agent, (lan_before, wan_before) in zip(everybody, before, strict=True):
        assert sorted(pool(agent)) == sorted(lan_before), f"nobody came into the LAN of {agent.name}"
        assert sorted(pool(agent, wan=True)) == sorted(wan_before), f"nobody came into the WAN of {agent.name}"
    for agent in intruders:
        wait_for(lambda a=agent: list(member_statuses(a)) == [a.name], f"{agent.name} is alone", timeout_s=START_S)
        agent.kill()


async def client_in_wan(host: str, addresses: list[str], keyring: Keyring | None) -> int:
    """Try to join the WAN with a client's tags and no local checks. Return the number of servers that responded."""
    env = real_env()
    tags = client_tags(AgentTags(datacenter="dc1", node_id="9f3b1c9e-0000-4000-8000-000000000001", build="1.10.11:"))
    options = GossipOptions(
        name="client.dc1", tags=tags, bind_host=host, bind_port=WAN_PORT, swim=WAN, serf=SerfConfig(pool="wan"),
        keyring=keyring,
    )  # fmt: skip
    quiet = LogStream(
        write=lambda text: None, write_warning=lambda text: None, wall_ns=env.clock.wall_ns, format="modern",
        level=100, role="client",
    )  # fmt: skip
    stranger = GossipPool(env, quiet.logger(), options)
    await stranger.start()
    try:
        joined_count = await stranger.join(addresses)
        await asyncio.sleep(2)
        return joined_count
    finally:
        await stranger.stop()
        await env.blocking.close()


def leave(leavers: list[Agent], watchers: list[Agent]) -> None:
    """Check that both implementations see departing servers as left in the WAN. Two of them joined with -join-wan."""
    for guest in leavers[:2]:
        all_see(watchers, wan_name(guest), "alive", START_S)
        wait_for_leader([guest])

    def one(agent: Agent) -> tuple[int, str, float]:
        started_at = time.monotonic()
        return *agent.command(OURS, "leave"), time.monotonic() - started_at

    with ThreadPoolExecutor(len(leavers)) as threads:
        done = {agent: threads.submit(one, agent) for agent in leavers}
        for agent in leavers:
            code, output, seconds = done[agent].result()
            assert code == 0, (f"{agent.name} leaves", output)
            print(f"leave of {agent.name} took {seconds:.1f} s")
    for agent in leavers:
        all_see(watchers, wan_name(agent), "left")


def crash_and_return(
    start: Start,
    real: Program,
    options: list[str],
    watchers: list[Agent],
    our_agent: Agent,
    other: Agent,
) -> None:
    """Crash two WAN members. One rejoins using only its snapshots, and the other is forced to leave."""
    for agent in (our_agent, other):
        agent.kill()
    for agent in (our_agent, other):
        all_see(watchers, wan_name(agent), "failed")
    restarted = start(OURS, our_agent.name, our_agent.address, "-server", "-datacenter=dc1", *options)
    all_see([*watchers, restarted], wan_name(our_agent), "alive", START_S)
    code, output = watchers[1].command(real, "force-leave", other.name)
    assert code == 0, (f"force-leave of {other.name}", output)
    all_see(watchers, wan_name(other), "left")
