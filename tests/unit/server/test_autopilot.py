"""Autopilot: who is healthy, who gets a vote, who is removed, and what operators see of it."""

import asyncio
import json
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.operator import health_json, state_json
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.leader import autopilot
from pyconsul_agent.server.leader.autopilot import Autopilot, quorum_reducing_removals
from pyconsul_agent.server.leader.server_health import (
    LeaderPosition,
    Moment,
    Removals,
    evaluate_servers,
    failure_tolerance,
    health_reply,
    parse_last_contact,
    promotable_servers,
    removable_servers,
    state_reply,
)
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.operator import AUTOPILOT_DEFAULTS, AutopilotConfig, RaftStats
from pyconsul_agent.structs.raft import Configuration, Server, Suffrage
from pyconsul_agent.wire.go import gojson
from tests.support.memory_net import Clock, Recorder, run

ALIVE, FAILED, LEFT, LEAVING = MemberStatus.ALIVE, MemberStatus.FAILED, MemberStatus.LEFT, MemberStatus.LEAVING
LEADER = LeaderPosition("a", term=3, index=1000)
HEALTHY_STATS = RaftStats(last_contact="20ms", last_term=3, last_index=1000)
START = Moment(100.0, 1_600_000_000_123_456_789)


def configuration(*names, nonvoters=()):
    voters = tuple(Server(id=name, address=f"{name}:8300") for name in names)
    return Configuration(
        servers=voters
        + tuple(Server(id=name, address=f"{name}:8300", suffrage=Suffrage.NONVOTER) for name in nonvoters)
    )


def info(name, status=ALIVE):
    return ServerInfo(
        name=f"node-{name}", id=name, address=name, port=8300, datacenter="dc1", build=(1, 10, 11), status=status
    )


def server_states(
    names="abc", nonvoters="", *, stats=None, known=None, before=None, now=START, config=AUTOPILOT_DEFAULTS
):
    all_names = [*names, *nonvoters]
    known = {name: info(name) for name in all_names} if known is None else known
    fetched_stats = dict.fromkeys(all_names, HEALTHY_STATS) if stats is None else stats
    return evaluate_servers(
        configuration(*names, nonvoters=nonvoters), known, fetched_stats, LEADER, config, now, before or {}
    )


def healthy(found):
    return "".join(name for name, state in found.items() if state.healthy)


def with_b(stats):
    return {"a": HEALTHY_STATS, "b": stats, "c": HEALTHY_STATS}


# --- health -----------------------------------------------------------------------------------------------------


def test_caught_up_server_is_healthy():
    assert healthy(server_states()) == "abc"


def test_lagging_server_is_unhealthy():
    for bad_stats in (
        RaftStats(last_contact="201ms", last_term=3, last_index=1000),
        RaftStats(last_contact="never", last_term=3, last_index=1000),
        RaftStats(last_contact="soon", last_term=3, last_index=1000),
        RaftStats(last_contact="0", last_term=2, last_index=1000),
        RaftStats(last_contact="0", last_term=3, last_index=749),
    ):
        assert healthy(server_states(stats=with_b(bad_stats))) == "ac", bad_stats
    edge = RaftStats(last_contact="200ms", last_term=3, last_index=750)
    assert healthy(server_states(stats=with_b(edge))) == "abc"


def test_health_requires_alive_gossip_status():
    for status, well in ((ALIVE, True), (LEAVING, True), (FAILED, False), (LEFT, False)):
        known = {"a": info("a"), "b": info("b", status), "c": info("c")}
        assert ("b" in healthy(server_states(known=known))) is well
    unknown = server_states(known={"a": info("a"), "c": info("c")})["b"]
    assert (unknown.healthy, unknown.node_status, unknown.name) == (False, "left", "")


def test_server_missing_one_stats_poll_is_unhealthy():
    before = server_states()
    after = server_states(
        stats={"a": HEALTHY_STATS, "c": HEALTHY_STATS}, before=before, now=Moment(102.0, START.wall_ns + 2 * 10**9)
    )
    assert healthy(after) == "ac"
    assert (after["b"].last_index, after["b"].no_response_reason) == (1000, "no response")
    assert failure_tolerance(after.values()) == 0


def test_stable_since_resets_on_health_change():
    later, latest = Moment(110.0, START.wall_ns + 10**10), Moment(120.0, START.wall_ns + 2 * 10**10)
    first = server_states()
    ill = server_states(
        stats=with_b(RaftStats(last_contact="1m2.5s", last_term=3, last_index=1000)), before=first, now=later
    )
    well = server_states(before=ill, now=latest)
    assert [states["b"].stable_since for states in (first, ill, well)] == [START, later, latest]
    assert well["c"].stable_since == START


@pytest.mark.gate
@given(st.text())
def test_any_last_contact_string_parses(text):
    assert parse_last_contact(text) == -1 or parse_last_contact(text) >= 0 or text.lstrip().startswith("-")


def test_failure_tolerance_counts_healthy_voters_beyond_the_quorum():
    assert health_reply(server_states("abc")).failure_tolerance == 1
    assert health_reply(server_states("abcde")).failure_tolerance == 2
    assert health_reply(server_states("abc", "de")).failure_tolerance == 1
    assert health_reply(server_states(stats={"a": HEALTHY_STATS, "b": HEALTHY_STATS})).failure_tolerance == 0
    assert health_reply({}).failure_tolerance == 0


# --- votes ------------------------------------------------------------------------------------------------------


def test_new_server_is_promoted_after_stabilization():
    states = server_states("a", "de", stats={"a": HEALTHY_STATS, "d": HEALTHY_STATS})
    assert promotable_servers(states.values(), AUTOPILOT_DEFAULTS, now=109.9, running_since=0.0) == []
    assert promotable_servers(states.values(), AUTOPILOT_DEFAULTS, now=110.0, running_since=0.0) == ["d"]


def test_recently_started_autopilot_skips_stabilization_wait():
    states = server_states("a", "d")
    assert promotable_servers(states.values(), AUTOPILOT_DEFAULTS, now=100.0, running_since=95.0) == ["d"]


# --- the dead ---------------------------------------------------------------------------------------------------


def known_servers(**statuses):
    return {name: info(name, status) for name, status in statuses.items()}


def test_failed_voter_is_removed_if_majority_remains():
    assert removable_servers(
        configuration(*"abc"), known_servers(a=ALIVE, b=FAILED, c=ALIVE), AUTOPILOT_DEFAULTS
    ) == Removals((), ("node-b",))


def test_only_minority_of_voters_is_removed_at_once():
    dead = known_servers(a=ALIVE, b=FAILED, c=FAILED)
    assert removable_servers(configuration(*"abc"), dead, AUTOPILOT_DEFAULTS).failed_names == ("node-b",)
    assert removable_servers(configuration(*"ab"), known_servers(a=ALIVE, b=FAILED), AUTOPILOT_DEFAULTS) == Removals()
    five = known_servers(a=ALIVE, b=ALIVE, c=FAILED, d=FAILED, e=FAILED)
    assert removable_servers(configuration(*"abcde"), five, AUTOPILOT_DEFAULTS).failed_names == ("node-c", "node-d")


def test_cleanup_respects_min_quorum():
    config = AutopilotConfig(cleanup_dead_servers=True, min_quorum=3)
    assert removable_servers(configuration(*"abc"), known_servers(a=ALIVE, b=FAILED, c=ALIVE), config) == Removals()
    assert removable_servers(
        configuration(*"abcd"), known_servers(a=ALIVE, b=FAILED, c=ALIVE, d=ALIVE), config
    ).failed_names


def test_stale_servers_are_removed_before_failed_ones():
    dead = known_servers(a=ALIVE, b=FAILED)
    assert removable_servers(configuration(*"abc"), dead, AUTOPILOT_DEFAULTS) == Removals(("c",), ())


def test_dead_nonvoters_are_always_removed():
    dead = known_servers(a=ALIVE, d=FAILED)
    assert removable_servers(configuration("a", nonvoters="de"), dead, AUTOPILOT_DEFAULTS) == Removals(
        ("e",), ("node-d",)
    )


def test_failed_member_outside_raft_is_not_removed():
    assert removable_servers(configuration("a"), known_servers(a=ALIVE, x=FAILED), AUTOPILOT_DEFAULTS) == Removals()


def test_nothing_is_removed_when_cleanup_is_off():
    config = AutopilotConfig(cleanup_dead_servers=False)
    assert removable_servers(configuration(*"abc"), known_servers(a=ALIVE, b=FAILED), config) == Removals()


# --- what is shown ----------------------------------------------------------------------------------------------


def test_nothing_is_healthy_before_first_evaluation():
    assert health_reply({}).healthy is False
    assert (state_reply({}).healthy, state_reply({}).servers, state_reply({}).voters) == (False, None, None)


def test_voters_are_sorted_by_descending_reliability():
    ages = {"b": 50.0, "c": 20.0, "d": 70.0, "e": 60.0}
    before = {}
    for name, age in ages.items():
        part = {"a": HEALTHY_STATS} if name in "de" else None
        before[name] = server_states("abcde", now=Moment(age, START.wall_ns), stats=part)[name]
    states = server_states("abcde", before=before, stats=dict.fromkeys("abc", HEALTHY_STATS))
    assert state_reply(states).voters == ("a", "c", "b", "d", "e")


def as_json(value):
    return json.loads(gojson.encode(value))


def test_health_json_uses_whole_seconds_and_serf_status_names():
    stats = {"a": RaftStats(last_contact="0", last_term=3, last_index=1000)}
    body = as_json(health_json(health_reply(server_states("a", stats=stats))))
    assert body == {
        "Healthy": True, "FailureTolerance": 0,
        "Servers": [{
            "ID": "a", "Name": "node-a", "Address": "a:8300", "SerfStatus": "alive", "Version": "1.10.11",
            "Leader": True, "LastContact": "0s", "LastTerm": 3, "LastIndex": 1000, "Healthy": True, "Voter": True,
            "StableSince": "2020-09-13T12:26:40Z",
        }],
    }  # fmt: skip


def test_state_lists_servers_by_id():
    body = as_json(state_json(state_reply(server_states("ab", "d", stats={"a": HEALTHY_STATS, "b": HEALTHY_STATS}))))
    assert (body["Healthy"], body["Leader"], body["Voters"]) == (False, "a", ["a", "b"])
    assert body["FailureTolerance"] == body["OptimisticFailureTolerance"] == 0
    assert {name: (server["Status"], server["NodeType"]) for name, server in body["Servers"].items()} == {
        "a": ("leader", "voter"), "b": ("voter", "voter"), "d": ("non-voter", "voter"),
    }  # fmt: skip
    assert body["Servers"]["a"]["StableSince"] == "2020-09-13T12:26:40.123456789Z"


# --- the driver -------------------------------------------------------------------------------------------------


class Raft:
    last_term = 3
    last_index = 1000

    def foreign_servers(self):
        return ["f"]

    def is_replica(self, server_id):
        return server_id not in ("f", "w")


class Membership:
    def __init__(self, raft_configuration):
        self.found = raft_configuration
        self.promoted = []
        self.removed = []

    def configuration(self):
        return self.found, 1

    async def add_voter(self, id, address):
        self.promoted.append((id, address))

    async def remove_server(self, id):
        self.removed.append(id)


class Pool:
    async def call(self, server, method, request):
        if server.name == "node-m":
            raise RPCError("rpc error: refused")
        if server.name == "node-s":
            await asyncio.sleep(100)
        return HEALTHY_STATS


def member(name, status=ALIVE):
    tags = {
        "role": "consul",
        "dc": "dc1",
        "port": "8300",
        "id": name,
        "build": "1.10.11:x",
        "vsn": "2",
        "raft_vsn": "3",
    }
    return Member(name=f"node-{name}", address="127.0.0.1", port=8301, tags=tags, status=status)


def driven(membership, members, seconds, log=None):
    left = []

    async def force_leave(name):
        left.append(name)

    pilot = Autopilot(
        Raft(), membership, Pool(), Clock(), log or Recorder(),
        datacenter="dc1", own_stats=lambda: HEALTHY_STATS, own_id="a", members=lambda: members,
        force_leave=force_leave, config=lambda: AUTOPILOT_DEFAULTS,
    )  # fmt: skip
    states = {}

    async def main():
        task = asyncio.create_task(pilot.run())
        await asyncio.sleep(seconds)
        states.update(pilot.server_states)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run(main())
    return left, states, pilot


def test_autopilot_removes_dead_servers_at_removal_interval():
    membership = Membership(configuration(*"abcd", nonvoters="mx"))
    members = [member("a"), member("b"), member("c", FAILED), member("d"), member("m")]
    left, _, _ = driven(membership, members, autopilot.REMOVAL_INTERVAL_S - 0.5)
    assert (left, membership.removed) == ([], [])
    left, _, _ = driven(membership, members, autopilot.REMOVAL_INTERVAL_S + 2.5)
    assert (left, membership.removed, membership.promoted) == (["node-c"], ["x"], [])


def test_three_voters_never_shrink_to_two():
    membership = Membership(configuration(*"abc"))
    left, _, _ = driven(membership, [member("a"), member("b"), member("c", FAILED)], 3 * autopilot.REMOVAL_INTERVAL_S)
    assert (left, membership.removed) == ([], [])


def test_first_evaluation_promotes_nonvoter_and_removes_dead_servers():
    membership = Membership(configuration(*"abce", nonvoters="dmx"))
    members = [member("a"), member("b"), member("c", FAILED), member("d"), member("e"), member("m")]
    left, states, pilot = driven(membership, members, autopilot.STATE_INTERVAL_S - 0.5)
    assert membership.promoted == [("d", "d:8300")]
    assert left == ["node-c"]
    assert membership.removed == ["x"]
    assert sorted(healthy(states)) == ["a", "b", "d", "e"]
    assert pilot.server_states == {}  # not leading any more


def test_foreign_or_incomplete_log_blocks_promotion():
    membership = Membership(configuration("a", "b", "c", nonvoters="fw"))
    _, states, _ = driven(membership, [member(name) for name in "abcfw"], 15)
    assert membership.promoted == []
    assert (states["f"].healthy, states["f"].no_response_reason) == (False, "it has the log of another cluster")


@pytest.mark.parametrize(
    ("voters", "dead", "removed"),
    [("abc", "c", ""), ("abcd", "d", "d"), ("abcde", "e", ""), ("abcde", "de", "de"), ("abcdef", "ef", "e")],
)
def test_dead_voters_are_removed_only_if_quorum_shrinks(voters, dead, removed):
    raft_configuration = configuration(*voters, nonvoters="n")
    servers = {name: info(name, FAILED if name in f"{dead}n" else ALIVE) for name in f"{voters}n"}
    removals = quorum_reducing_removals(
        removable_servers(raft_configuration, servers, AUTOPILOT_DEFAULTS), raft_configuration, servers
    )
    assert removals == Removals(failed_names=tuple(f"node-{name}" for name in f"n{removed}"))


def test_server_failing_before_promotion_is_not_promoted(monkeypatch):
    queried_names = []

    async def call(self, server, method, request):
        queried_names.append(server.name)
        if queried_names.count("node-d") > 1 and server.name == "node-d":
            raise RPCError("rpc error: refused")
        return HEALTHY_STATS

    monkeypatch.setattr(Pool, "call", call)
    membership = Membership(configuration(*"abc", nonvoters="de"))
    driven(membership, [*map(member, "abcde")], autopilot.STATE_INTERVAL_S - 0.5)
    assert membership.promoted == [("e", "e:8300")]


def test_dead_voter_stays_without_remaining_quorum():
    """It may return before the silent one does, and is then needed."""
    membership = Membership(configuration(*"abcs"))
    members = [member("a"), member("b"), member("c", FAILED), member("s")]
    left, _, _ = driven(membership, members, 3 * autopilot.REMOVAL_INTERVAL_S)
    assert (left, membership.removed) == ([], [])


def test_failed_stats_fetch_is_reported_with_reason():
    log = Recorder()
    driven(Membership(configuration(*"ams")), [member("a"), member("m"), member("s")], 5, log)
    warnings = {(pairs["server"], pairs["error"]) for level, _, pairs in log.lines if level == "warn"}
    assert warnings == {("node-m", "rpc error: refused"), ("node-s", "context deadline exceeded")}


def test_cleanup_never_removes_live_voter_or_half_of_voters():
    draw = random.Random(7)
    for _ in range(500):
        size = draw.randint(1, 9)
        names = "abcdefghi"[:size]
        statuses = {name: draw.choice((ALIVE, FAILED, LEFT)) for name in names if draw.random() < 0.8}
        removals = removable_servers(configuration(*names), known_servers(**statuses), AUTOPILOT_DEFAULTS)
        assert len(removals.stale_ids) + len(removals.failed_names) <= (size - 1) // 2
        assert not {name for name, status in statuses.items() if status is ALIVE} & set(removals.stale_ids)


def test_defaults_are_200ms_last_contact_and_10s_stabilization():
    assert (AUTOPILOT_DEFAULTS.last_contact_threshold, AUTOPILOT_DEFAULTS.server_stabilization_time) == (
        duration(0.2),
        duration(10),
    )
