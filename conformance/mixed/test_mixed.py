"""Clusters of both makes, in every part that either can play. The real Consul is $CONSUL, or else Debian 11's."""

from __future__ import annotations

import base64
import itertools
import json
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from conformance import service_life
from conformance.mixed import client as mixed_client
from conformance.mixed.steps import (
    PATIENT,
    SYNC_S,
    alive,
    assert_survives,
    client_joins,
    client_leaves,
    find_leader,
    is_voter,
    joins_raft,
    raft_ids,
    settle,
    start_servers,
    stays_calm,
    with_datacenter,
)
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE
from tests.support.agents import Agent, Program, Start, cluster, leader_known, serf_health
from tests.support.processes import OURS
from tests.support.tiers import in_full
from tests.support.waiting import holds_within, wait_for

FAST_TIMING_FLAG = (
    "-hcl=performance { raft_multiplier = 1 } "
    'autopilot { server_stabilization_time = "2s" last_contact_threshold = "5s" }'
)
"""Elections and promotions without the long waits of the defaults; both makes take it."""
WRITE_PAUSE_S = 0.02
TURNS_MAX = 20
NEWER_FIELDS = ("Interval", "Timeout", "ExposedPort")
KEY = base64.b64encode(bytes(range(32))).decode()


pytestmark = pytest.mark.usefixtures("presented_version")


@pytest.mark.parametrize("minutes", [in_full(0, id="once"), in_full(10)])
def test_consul_client_gets_same_responses_as_from_consul_servers(
    real_116: Program, net: str, minutes: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(PRESENT_VERSION_VARIABLE, RECORDED_VERSION)  # some responses contain the servers' version
    mixed_client.busy(real_116, minutes, net)


@pytest.mark.gate
@pytest.mark.process
def test_consul_client_joins_with_gossip_encryption(start: Start, real: Program, net: str) -> None:
    """One of our servers, a real client."""
    our_servers = start_servers(start, OURS, [f"{net}.2"], "ours", f"-encrypt={KEY}")
    settle(our_servers)
    client = start(real, "real", f"{net}.5", f"-retry-join={net}.2", f"-encrypt={KEY}")
    client_joins(client, our_servers)
    time.sleep(SYNC_S)
    client_leaves(client, our_servers)


@pytest.mark.gate
@pytest.mark.process
def test_pyconsul_client_works_with_consul_servers(start: Start, real: Program, net: str) -> None:
    """Two real servers, our client."""
    real_servers = start_servers(start, real, [f"{net}.10", f"{net}.11"], "real")
    settle(real_servers)
    client = start(OURS, "ours", f"{net}.12", f"-retry-join={net}.10")
    client_joins(client, real_servers)
    service_life.check_all(client, real_servers[1])
    stays_calm(real_servers)
    client_leaves(client, real_servers)


@pytest.mark.process
def test_pyconsul_server_survives_loss_of_consul_leader(start: Start, real: Program, net: str) -> None:
    """Two real servers, one of ours joins them as raft peer; then a real leader crashes."""
    real_servers = start_servers(start, real, [f"{net}.20", f"{net}.21"], "real", PATIENT)
    settle(real_servers)
    real_servers[0].send("/v1/kv/before", b"ours came")
    our_server = start(OURS, "ours", f"{net}.22", "-server", f"-retry-join={net}.20")
    joins_raft(our_server, real_servers)
    leader = find_leader(real_servers)
    other = next(a for a in real_servers if a is not leader)
    leader.kill()
    assert_survives([other, our_server])


@pytest.mark.process
def test_consul_server_survives_loss_of_pyconsul_leader(start: Start, real: Program, net: str) -> None:
    """Two of our servers, a real one joins them as raft peer; then our leader crashes."""
    our_servers = start_servers(start, OURS, [f"{net}.20", f"{net}.21"], "ours", PATIENT)
    settle(our_servers)
    our_servers[0].send("/v1/kv/before", b"theirs came")
    real_server = start(real, "real", f"{net}.22", "-server", f"-retry-join={net}.20")
    joins_raft(real_server, our_servers)
    leader = find_leader(our_servers)
    other = next(a for a in our_servers if a is not leader)
    leader.kill()
    assert_survives([other, real_server])


@pytest.mark.process
def test_missing_service_tracking_does_not_crash_consul_server(start: Start, real: Program, net: str) -> None:
    """Consul before 1.9 crashes on system metadata, whether it was written before or after it joined."""
    our_servers = start_servers(start, OURS, [f"{net}.20", f"{net}.21"], "ours", FAST_TIMING_FLAG)
    settle(our_servers)

    def lose(name: str) -> None:
        check = {"Name": "up", "ServiceID": name, "Status": "critical"}
        node = {"Node": "external", "Address": "192.0.2.1"}
        our_servers[0].send(
            "/v1/catalog/register", json.dumps({**node, "Service": {"Service": name}, "Check": check}).encode()
        )
        our_servers[0].send("/v1/catalog/deregister", json.dumps(node).encode())
        time.sleep(3)  # the leader stores losses once a second

    lose("db")
    real_server = start(real, "real", f"{net}.22", "-server", f"-retry-join={net}.20")
    wait_for(lambda: is_voter(our_servers[0], "real"), "the real server votes")
    lose("web")
    real_server.send("/v1/kv/after", b"still here")


# --- each as leader -----------------------------------------------------------------------------------------------


@pytest.mark.gate
@pytest.mark.process
@pytest.mark.parametrize("ours_count", [1, 2])
def test_mixed_cluster_replicates_under_each_leader(start: Start, real: Program, net: str, ours_count: int) -> None:
    """A quorum of both makes, in which each leads in turn; what each has afterwards is equal."""
    programs = [OURS] * ours_count + [real] * (3 - ours_count)
    places = [(program, f"{'ours' if program == OURS else 'real'}{n}", f"{net}.{19 + n}") for n, program in
              enumerate(programs, 1)]  # fmt: skip

    def begin(start: Any, place: tuple[Program, str, str]) -> Agent:
        joins = [f"-retry-join={address}" for _, _, address in places if address != place[2]]
        flags = ("-server", "-bootstrap-expect=3", "-retry-interval=1s", FAST_TIMING_FLAG, *joins)
        agent: Agent = start(*place, *flags)
        return agent

    agents = {place[1]: begin(start, place) for place in places}
    settle(list(agents.values()))
    keys = 0
    for target in places:
        lead(start, begin, places, agents, target[1])
        for agent in agents.values():
            keys += 1
            wait_for(partial(put, agent, f"k{keys}"), f"{agent.name} writes under {target[1]}")
        wait_for(lambda: has_same_state(list(agents.values())), "all have the same")
        wait_for(
            lambda leader=agents[target[1]]: all(serf_health(leader, name) == "passing" for name in agents),
            f"{target[1]} has every serfHealth passing",
        )


def lead(start: Any, begin: Any, places: Any, agents: dict[str, Agent], target: str) -> None:
    """Make `target` the leader: both others start anew, and it stands for election first."""
    for _ in range(TURNS_MAX):
        if holds_within(lambda: is_led_by(agents, target), 3):
            return
        for spec in places:
            if spec[1] != target:
                agents[spec[1]].kill()
        time.sleep(1.5)
        for spec in places:
            if spec[1] != target:
                agents[spec[1]] = begin(start, spec)
        wait_for(lambda: all(leader_known(agent) for agent in agents.values()), "all know a leader", tolerate=())
    wait_for(lambda: is_led_by(agents, target), f"{target} leads")


def is_led_by(agents: dict[str, Agent], name: str) -> bool:
    """Whether all say that `name` leads."""
    leaders = {str(leader_known(agent)) for agent in agents.values()}
    return leaders == {f"{agents[name].address}:8300"}


def put(agent: Agent, key: str) -> bool:
    """Whether a write was acknowledged."""
    try:
        return agent.send(f"/v1/kv/{key}", key.encode()) is True
    except OSError:
        return False


def has_same_state(agents: list[Agent]) -> bool:
    """Whether all hold the same keys and nodes, indexes included."""
    paths = ("/v1/kv/?recurse&stale", "/v1/catalog/nodes?stale", "/v1/health/state/any?stale")
    states = [[without_newer_fields(agent.peek(path)) for path in paths] for agent in agents]
    return all(state[0] and state == states[0] for state in states)


def without_newer_fields(value: Any) -> Any:
    """An answer without what only versions from 1.9 on show of it."""
    if isinstance(value, dict):
        return {key: without_newer_fields(child) for key, child in value.items() if key not in NEWER_FIELDS}
    return [without_newer_fields(child) for child in value] if isinstance(value, list) else value


# --- rolling replacement ------------------------------------------------------------------------------------------


class Writer:
    """Writes key after key through whoever is there, and remembers what was acknowledged."""

    def __init__(self, agents: Callable[[], list[Agent]]) -> None:
        self._agents = agents
        self._stop_event = threading.Event()
        self.acknowledged: list[str] = []
        self.refused = 0
        self.longest_s = 0.0
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        last = time.monotonic()
        for number in itertools.count():
            if self._stop_event.wait(WRITE_PAUSE_S):
                return
            agents = self._agents()
            if put(agents[number % len(agents)], f"load/{number}"):
                self.acknowledged.append(f"load/{number}")
                now = time.monotonic()
                self.longest_s, last = max(self.longest_s, now - last), now
            else:
                self.refused += 1

    def stop(self) -> None:
        """End the load. Idempotent."""
        self._stop_event.set()
        self._thread.join()


@pytest.mark.process
def test_rolling_replacement_loses_no_write(start: Start, real: Program, net: str) -> None:
    """Three real servers become ours and real ones again, one by one, while somebody writes."""
    live = start_servers(start, real, [f"{net}.{number}" for number in (30, 31, 32)], "real", FAST_TIMING_FLAG)
    settle(live)
    writer = Writer(lambda: list(live))
    try:
        for number, program in enumerate((OURS, OURS, OURS, real, real, real), 33):
            replace_server(start, live, program, f"{net}.{number}", writer)
    finally:
        writer.stop()
    stored_keys = set(wait_for(lambda: live[0].peek("/v1/kv/load?keys&consistent"), "the written keys", tolerate=()))
    lost_keys = [key for key in writer.acknowledged if key not in stored_keys]
    assert lost_keys[:5] == [], "no acknowledged write is lost"
    assert len(writer.acknowledged) > 200, ("there was a load", len(writer.acknowledged))
    wait_for(lambda: has_same_state(live), "all have the same")
    summary = f"{len(writer.acknowledged)} acknowledged, {writer.refused} refused"
    print(f"...  {summary}, longest pause {writer.longest_s:.1f} s", flush=True)


def replace_server(start: Any, live: list[Agent], program: Program, place: str, writer: Writer) -> None:
    """A new server joins and votes; then the oldest one leaves."""
    make = "ours" if program == OURS else "real"
    number = place.rpartition(".")[2]
    new = start(program, f"{make}{number}", place, "-server", f"-retry-join={live[-1].address}",
                "-retry-interval=1s", FAST_TIMING_FLAG)  # fmt: skip
    wait_for(lambda: is_voter(live[-1], new.name), f"{new.name} votes")
    wait_for(lambda: new.peek("/v1/kv/load?keys&stale"), f"{new.name} serves")
    old = live.pop(0)
    live.append(new)
    old.send("/v1/agent/leave")
    assert old.ended() == 0, f"{old.name} leaves"
    wait_for(lambda: set(raft_ids(new)) == {agent.name for agent in live}, f"{old.name} is no peer")
    before = len(writer.acknowledged)
    wait_for(lambda: len(writer.acknowledged) > before + 5, "writes go on")
    print(f"...  the leader is {find_leader(live).name}", flush=True)


# --- federation ---------------------------------------------------------------------------------------------------


@pytest.mark.process
def test_consul_and_pyconsul_datacenters_federate(real: Program, net: str) -> None:
    """Our datacenter and a real one: calls, and members, both ways; each is the primary once."""
    for primary in ("dc1", "dc2"):
        with cluster() as start:
            shared_flags = (
                "-server",
                "-bootstrap-expect=1",
                FAST_TIMING_FLAG,
                f'-hcl=primary_datacenter = "{primary}"',
            )
            our_server = start(OURS, "ours", f"{net}.40", "-datacenter=dc1", *shared_flags)
            real_server = start(real, "real", f"{net}.41", "-datacenter=dc2", f"-retry-join-wan={net}.40",
                           "-retry-interval-wan=1s", *shared_flags)  # fmt: skip
            check_federation(our_server, real_server)


def check_federation(mine: Agent, theirs: Agent) -> None:
    """What crosses between two servers, which are datacenters of their own."""
    settle([mine, theirs])
    for agent in (mine, theirs):
        wait_for(lambda a=agent: alive(a) == {"ours.dc1", "real.dc2"}, f"{agent.name} sees both")
    for local, remote, name in ((mine, theirs, "dc2"), (theirs, mine, "dc1")):
        wait_for(partial(put, local, with_datacenter("across", name)), f"{local.name} writes to {name}")
        for path in ("/v1/kv/across", "/v1/catalog/nodes", "/v1/health/state/any", "/v1/status/leader"):
            wait_for(partial(is_same_read, local, remote, path, name), f"{local.name} reads {path} of {name}")
        datacenters = local.peek("/v1/catalog/datacenters")
        assert sorted(datacenters or ()) == ["dc1", "dc2"], f"{local.name} lists datacenters"
        wait_for(partial(has_federation_states, local), f"{local.name} has the federation states of both")


def has_federation_states(agent: Agent) -> bool:
    """Whether both leaders' federation states have come to this datacenter."""
    rows = agent.peek("/v1/internal/federation-states") or ()
    return sorted(row["Datacenter"] for row in rows) == ["dc1", "dc2"]


def is_same_read(near: Agent, remote: Agent, path: str, name: str) -> bool:
    """Whether a question across has the answer that is given there."""
    remote_response = remote.peek(path)
    return bool(remote_response) and without_newer_fields(
        near.peek(with_datacenter(path, name))
    ) == without_newer_fields(remote_response)
