"""Runs three pyconsul and three Consul agents in one LAN pool, from the first join to force-leave.

The servers are ours1 and real1, and the clients are ours2, ours3, real2 and real3. With a key, the scenario runs
encrypted, and both sides rotate keys while events are being sent.
"""

from __future__ import annotations

import base64
import threading
import time
from collections.abc import Callable, Sequence

from conformance.gossip.views import (
    EVENT_S,
    FAILURE_S,
    FAST,
    KEY_ATTEMPTS,
    START_S,
    Program,
    Traffic,
    all_see,
    assert_same_view,
    count_keys,
    events_reach_all,
    join_names,
    key_by_command,
    key_by_http,
    member_statuses,
    near_each_other,
    never_failed,
    pool,
    rotate,
    wait_for_leader,
)
from tests.support.agents import Agent, cluster, member_status
from tests.support.processes import OURS
from tests.support.waiting import holds_within, wait_for

KEY = base64.b64encode(bytes(range(32))).decode()
OTHER_KEY = base64.b64encode(bytes(range(100, 116))).decode()
PRUNED_S = 6.0
STRANGER_S = 4.0
"""How long agents with a duplicate name keep running after their claims are received."""

Start = Callable[..., Agent]


def lan(real: Program, net: str, key: str = "") -> None:
    """Run the whole LAN scenario. `net` is the agents' /24 prefix, such as "127.0.40"."""
    secret = [f"-encrypt={key}"] if key else []
    joins = [f"-retry-join={net}.1", f"-retry-join={net}.11", "-retry-interval=1s", FAST]
    with cluster() as start:
        makes = {"ours": (OURS, 0), "real": (real, 10)}

        def agent(name: str, *extra_flags: str) -> Agent:
            program, offset = makes[name[:4]]
            return start(program, name, f"{net}.{offset + int(name[4:])}", *secret, *joins, *extra_flags)

        expect = ("-server", "-bootstrap-expect=2")
        ours = [agent("ours1", *expect), agent("ours2"), agent("ours3")]
        theirs = [agent("real1", *expect), agent("real2"), agent("real3")]
        everybody = [*ours, *theirs]
        assert_same_view(everybody, [a.name for a in everybody])
        wait_for_leader(everybody)
        events_reach_all(everybody)
        check_name_conflict(start, real, net, everybody, [*secret, *joins])
        if key:
            change_keys(real, ours, theirs)
        never_failed(everybody, "while all were well")
        check_coordinates(real, ours, theirs)
        servers = [ours[0], theirs[0]]
        crash([*servers, ours[2], theirs[2]], [ours[1], theirs[1]])
        restarted = come_back(start, real, [ours[1], theirs[1]], servers, bool(key))
        crash([*servers, *restarted], [ours[2], theirs[2]])
        force_leave(real, *servers, ours[2], theirs[2])
        leave(servers, restarted)


def check_name_conflict(start: Start, real: Program, net: str, everybody: Sequence[Agent], options: list[str]) -> None:
    """Check that an agent of either implementation has no effect if it joins with a live member's name."""
    before = pool(everybody[0])
    our_stranger = start(OURS, "stranger-ours", f"{net}.21", *options, "-node=real3")
    other = start(real, "stranger-real", f"{net}.22", *options, "-node=ours3")

    def told(agent: Agent, name: str) -> bool:
        words = ("onflicting address for", "conflict")
        return any(name in line and any(word in line for word in words) for line in agent.log_lines())

    for agent in (everybody[0], everybody[3]):
        for name in ("ours3", "real3"):
            wait_for(
                lambda a=agent, n=name: told(a, n), f"{agent.name} tells of the conflict over {name}", timeout_s=START_S
            )
    time.sleep(STRANGER_S)
    for agent in everybody:
        assert pool(agent) == before, f"a stranger with a taken name changes nothing for {agent.name}"
    for stranger in (our_stranger, other):
        stranger.kill()


def change_keys(real: Program, ours: list[Agent], theirs: list[Agent]) -> None:
    """Rotate to a new key and back, once from each implementation, while events are being sent."""
    everybody, us, real_agent = [*ours, *theirs], ours[0], theirs[0]
    with Traffic(everybody) as traffic:
        rotate(KEY, OTHER_KEY, {
            "install": key_by_http(us), "use": key_by_command(real_agent, real), "remove": key_by_command(us, OURS),
        })  # fmt: skip
        for server in (us, real_agent):
            assert count_keys(server).get("LAN dc1") == {OTHER_KEY: 6, "members": 6}, (
                f"{server.name} lists the new key of all"
            )
        rotate(OTHER_KEY, KEY, {
            "install": key_by_command(us, real), "use": key_by_http(us), "remove": key_by_http(real_agent),
        })  # fmt: skip
        for server in (us, real_agent):
            assert count_keys(server).get("LAN dc1") == {KEY: 6, "members": 6}, f"{server.name} lists the old key again"
    traffic.arrived(everybody)
    never_failed(everybody, "while keys changed")
    for server in (us, real_agent):
        succeeded, detail = key_by_http(server)("remove", KEY)
        assert not succeeded, (f"{server.name} refuses to remove the key in use", detail)


def check_coordinates(real: Program, ours: list[Agent], theirs: list[Agent]) -> None:
    """Check that both implementations' network coordinates are comparable, using both agents and both CLIs."""
    for server in (ours[0], theirs[0]):
        near_each_other(server, real, "ours2", "real2")
        near_each_other(server, real, "ours2", "ours3")
        near_each_other(server, real, "ours1", "real1")


def leave(watchers: Sequence[Agent], leavers: Sequence[Agent]) -> None:
    """Make two agents leave simultaneously, and check that all watchers see them as left."""
    codes: dict[str, int | None] = {}
    durations: dict[str, float] = {}

    def one(agent: Agent) -> None:
        started_at = time.monotonic()
        codes[agent.name] = agent.interrupt()
        durations[agent.name] = time.monotonic() - started_at

    threads = [threading.Thread(target=one, args=(agent,)) for agent in leavers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert set(codes.values()) == {0}, f"{join_names(leavers)} leave with exit code 0"
    print("leave took " + ", ".join(f"{name} {seconds:.1f} s" for name, seconds in durations.items()))
    for agent in leavers:
        all_see(watchers, agent.name, "left", EVENT_S)


def crash(watchers: Sequence[Agent], victims: Sequence[Agent]) -> None:
    """Kill the victims with SIGKILL, and check that all watchers see them as failed."""
    started_at = time.monotonic()
    for agent in victims:
        agent.kill()
    for agent in victims:
        all_see(watchers, agent.name, "failed", FAILURE_S)
    print(f"{join_names(victims)} were failed for {join_names(watchers)} after {time.monotonic() - started_at:.1f} s")


def come_back(
    start: Start,
    real: Program,
    departed: Sequence[Agent],
    watchers: Sequence[Agent],
    is_encrypted: bool,
) -> list[Agent]:
    """Restart agents without a join address, and without the key, which is in their keyring files."""
    our_agent, other = departed
    restarted = []
    # Start Consul first. It contacts only one member, which must know that it had failed.
    for program, old in ((real, other), (OURS, our_agent)):
        agent = start(program, old.name, old.address, FAST)
        restarted.append(agent)
        all_see([*watchers, agent], agent.name, "alive")
        wait_for(
            lambda a=agent: all(member_status(a, watcher.name) == "alive" for watcher in watchers),
            f"{agent.name} found {join_names(watchers)} by its snapshot",
            timeout_s=FAILURE_S,
        )
        wait_for(
            lambda a=agent: _has_logged(a, "Re-joined to previously known node"),
            f"{agent.name} re-joined by its snapshot",
        )
    # For this line, 1.8.7 checks only its configuration. Later versions check the pool.
    banners = [line for line in restarted[1].log_lines() if " Gossip Encryption: " in line]
    word = f"Gossip Encryption: {'true' if is_encrypted else 'false'}"
    assert word in banners[-1], (f"the screen of {our_agent.name} says '{word}'", banners)
    return restarted


def force_leave(real: Program, us: Agent, real_agent: Agent, mine: Agent, other: Agent) -> None:
    """Force failed members of both implementations to leave, from both sides, with and without -prune."""
    code, output = us.command(OURS, "force-leave", other.name)
    assert code == 0, (f"our force-leave of {other.name}", output)
    all_see([us, real_agent], other.name, "left", EVENT_S)
    prune(mine.name, {real_agent: real, us: OURS})
    prune(other.name, {us: OURS, real_agent: real})


def prune(name: str, at: dict[Agent, Program]) -> None:
    """Prune a member on the first agent, then wherever it is still listed. A missed prune is never resent."""

    def listed() -> list[Agent]:
        return [agent for agent in at if name in (member_statuses(agent) or (name,))]

    for _ in range(KEY_ATTEMPTS):
        for agent in listed()[:1]:
            code, output = agent.command(at[agent], "force-leave", "-prune", name)
            assert code == 0, (f"force-leave -prune of {name} at {agent.name}", output)
        if holds_within(lambda: not listed(), PRUNED_S):
            break
    assert [agent.name for agent in listed()] == [], f"nobody lists {name} any more"


def _has_logged(agent: Agent, text: str) -> bool:
    return any(text in line for line in agent.log_lines())
