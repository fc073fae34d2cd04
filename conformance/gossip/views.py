"""Reads agents' views of their pools, and provides the steps that the gossip scenarios share."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from tests.support.agents import Agent, Program, leader_known, member_status
from tests.support.processes import OURS
from tests.support.waiting import TimedOut, wait_for

Member = tuple[str, str, tuple[tuple[str, str], ...]]

FAST = "-hcl=performance { raft_multiplier = 1 }"
WORDS = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}
SPREAD_S, FAILURE_S = 40.0, 90.0
START_S = 120.0
"""The startup timeout. Dozens of agents start together, and each needs a second on a possibly shared CPU."""
EVENT_S = 70.0
"""The time allowed for an event to reach every member.

Each recipient forwards an event four times, to random members. A member that is missed receives it by push/pull, up to
a minute later. This happens in about one run in thirty.
"""
_RTT = re.compile(r"rtt: ([0-9.]+) ms")


ARRIVAL_S, MISSED_MAX = 5.0, 3
"""Of a few dozen consecutive events, at most MISSED_MAX may take longer than ARRIVAL_S and wait for push/pull."""
HIDDEN_TAGS = ("pyconsul",)
"""pyconsul's own tags, which only Consul agents display."""


def pool(agent: Agent, *, wan: bool = False) -> dict[str, Member]:
    """Map each member that the agent sees to its status, address and tags. Empty if the agent does not respond."""
    rows = agent.peek("/v1/agent/members?wan=1" if wan else "/v1/agent/members") or ()
    return {
        row["Name"]: (
            WORDS.get(row["Status"], "?"),
            f"{row['Addr']}:{row['Port']}",
            tuple(sorted(tag for tag in row["Tags"].items() if tag[0] not in HIDDEN_TAGS)),
        )
        for row in rows
    }


def member_statuses(agent: Agent, *, wan: bool = False) -> dict[str, str]:
    """Map each member that the agent sees to its status."""
    return {name: member[0] for name, member in pool(agent, wan=wan).items()}


def all_see(agents: Sequence[Agent], name: str, status: str, timeout_s: float = START_S) -> bool:
    """Assert that all agents eventually report this status for a LAN member."""

    def look() -> bool:
        return all(member_status(agent, name) == status for agent in agents)

    def seen() -> str:
        return ", ".join(f"{agent.name}: {member_status(agent, name)}" for agent in agents)

    return bool(wait_for(look, f"{name} is {status} for {join_names(agents)}", timeout_s=timeout_s, detail=seen))


def assert_same_view(agents: Sequence[Agent], expected_names: Sequence[str], *, wan: bool = False) -> None:
    """Assert that all agents see the same members as alive, with the same addresses and tags."""

    def look() -> bool:
        views = [pool(agent, wan=wan) for agent in agents]
        return all(view == views[0] and sorted(view) == sorted(expected_names) for view in views) and all(
            member[0] == "alive" for member in views[0].values()
        )

    pool_name = "WAN" if wan else "LAN"
    wait_for(
        look,
        f"{join_names(agents)} agree on {len(expected_names)} {pool_name} members, their addresses and tags",
        timeout_s=START_S,
        detail=lambda: "\n".join(f"{agent.name}: {pool(agent, wan=wan)}" for agent in agents),
    )


def wait_for_leader(agents: Sequence[Agent]) -> None:
    """Assert that all agents report a leader."""
    wait_for(
        lambda: all(leader_known(agent) for agent in agents), f"{join_names(agents)} have a leader", timeout_s=START_S
    )


def join_names(agents: Sequence[Agent]) -> str:
    """Join the agents' names, for use in a step's title."""
    return ", ".join(agent.name for agent in agents)


# --- events -----------------------------------------------------------------------------------------------------------


def event_names(agent: Agent) -> set[str]:
    """Return the names of the user events that an agent has stored."""
    return {row["Name"] for row in agent.peek("/v1/event/list") or ()}


def events_reach_all(agents: Sequence[Agent]) -> None:
    """Fire an event with a payload from each agent, and assert that every agent receives all of them."""
    fired_events = set()
    for agent in agents:
        answer = agent.request("PUT", f"/v1/event/fire/from-{agent.name}", b"payload of " + agent.name.encode())
        assert answer.status == 200, (f"{agent.name} fires an event", answer.body)
        fired_events.add(f"from-{agent.name}")
    for agent in agents:
        wait_for(
            lambda a=agent: event_names(a) >= fired_events,
            f"{agent.name} hears the events of all",
            timeout_s=EVENT_S,
            detail=lambda a=agent: fired_events - event_names(a),
        )


class Traffic:
    """Fires events through several agents in turn, for the duration of the block."""

    PERIOD_S = 0.25

    def __init__(self, agents: Sequence[Agent]) -> None:
        self.agents = agents
        self.fired_events: set[str] = set()
        self.errors: list[object] = []
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        number = 0
        while not self._stop_event.wait(self.PERIOD_S):
            name, agent = f"traffic-{number}", self.agents[number % len(self.agents)]
            number += 1
            try:
                answer = agent.request("PUT", f"/v1/event/fire/{name}", b"x")
            except OSError as error:
                self.errors.append(error)
                continue
            if answer.status == 200:
                self.fired_events.add(name)
            else:
                self.errors.append(answer.body)

    def __enter__(self) -> Traffic:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop_event.set()
        self._thread.join()

    def arrived(self, agents: Sequence[Agent]) -> None:
        """Assert that every accepted event reached all agents. Agents keep the last 256 events."""
        assert self.errors == [], "every event was taken while keys changed"
        recent = set(sorted(self.fired_events, key=lambda name: int(name.partition("-")[2]))[-200:])
        for agent in agents:
            with suppress(TimedOut):  # gossip may lose a few events
                wait_for(lambda a=agent: event_names(a) >= recent, timeout_s=ARRIVAL_S, tolerate=())
            assert_few_missed(agent.name, recent, event_names(agent))


def assert_few_missed(name: str, fired_events: set[str], received_events: set[str]) -> None:
    """Assert that nearly all events arrived promptly. A member that lacks a key misses many in a row."""
    missed_events = sorted(fired_events - received_events)
    assert len(missed_events) <= MISSED_MAX, (
        f"{name} has the {len(fired_events)} events fired meanwhile, or nearly",
        missed_events,
    )


def never_failed(agents: Sequence[Agent], phase: str, besides: Sequence[str] = ()) -> None:
    """Assert that no member other than `besides` has been marked as failed so far."""
    lines = [f"{a.name}: {line}" for a in agents for line in a.log_lines() if "EventMemberFailed" in line]
    lines = [line for line in lines if not any(f"EventMemberFailed: {name} " in line for name in besides)]
    assert lines == [], f"nobody was taken for failed {phase}"


# --- keys -------------------------------------------------------------------------------------------------------------


KEY_ATTEMPTS = 3
"""Attempts per key operation. A query can miss a member (see EVENT_S), and an operator would retry on that error."""


def count_keys(agent: Agent, local_only: bool = False) -> dict[str, dict[str, int]]:
    """Count the members that have each key, per pool ("LAN dc1", "WAN dc1"). Retry if a member was missed."""
    rows = None
    for _ in range(KEY_ATTEMPTS):
        rows = rows or agent.peek("/v1/operator/keyring" + ("?local-only=1" if local_only else ""))
    rows = rows or ()
    return {
        f"{'WAN' if row['WAN'] else 'LAN'} {row['Datacenter']}": row["Keys"] | {"members": row["NumNodes"]}
        for row in rows
    }


KeyChange = Callable[[str, str], tuple[bool, object]]


def key_by_http(agent: Agent) -> KeyChange:
    """Return a function that runs key operations through an agent's HTTP API."""
    verbs = {"install": "POST", "use": "PUT", "remove": "DELETE"}

    def change(operation: str, key: str) -> tuple[bool, object]:
        answer = agent.request(verbs[operation], "/v1/operator/keyring", {"Key": key})
        return answer.status == 200, answer.body

    return change


def key_by_command(agent: Agent, program: Program) -> KeyChange:
    """Return a function that runs key operations on an agent through the given program's CLI."""

    def change(operation: str, key: str) -> tuple[bool, object]:
        code, output = agent.command(program, "keyring", f"-{operation}={key}")
        return code == 0, output

    return change


def rotate(old: str, new: str, key_changes: dict[str, KeyChange]) -> None:
    """Install the new key, use it and remove the old one, each with the corresponding function in `key_changes`."""
    for operation, key in (("install", new), ("use", new), ("remove", old)):
        succeeded, detail = False, None
        for _ in range(KEY_ATTEMPTS):
            succeeded, detail = key_changes[operation](operation, key)
            if succeeded or "nodes reported success" not in str(detail):
                break
            print(f"{operation} is repeated: {detail}")
        method = key_changes[operation].__qualname__.partition(".")[0].removeprefix("key_by_")
        assert succeeded, (f"{operation} of a key by {method}", detail)


# --- distances --------------------------------------------------------------------------------------------------------


def near_each_other(agent: Agent, program: Program, a: str, b: str, *, wan: bool = False) -> None:
    """Assert that `rtt` reports a small round-trip time between two nodes on this machine."""
    words = ["rtt", *(["-wan"] if wan else []), a, b]
    last = wait_for(
        lambda: _RTT.search(agent.command(program, *words)[1]),
        f"rtt of {a} and {b} at {agent.name}",
        timeout_s=START_S,
        detail=lambda: agent.command(program, *words),
        tolerate=(),
    )
    implementation = "ours" if program == OURS else "the real one's"
    assert 0 < float(last[1]) < 2000, (
        f"rtt of {a} and {b} at {agent.name} by {implementation} command is under 2 s",
        last,
    )
