"""Two datacenters of three of our servers each: what crosses between them, and a leader that is lost."""

from __future__ import annotations

import threading
import time
from functools import partial
from typing import Any

import pytest

from conformance.mixed.steps import alive, with_datacenter
from scripts.lib.example.dig import send_query
from scripts.lib.host.speed import SLOWNESS
from tests.support.agents import Agent, Answer, Start, leader_known
from tests.support.processes import DNS_PORT, OURS, SERVER_PORT
from tests.support.waiting import wait_for, wait_for_value

pytestmark = [pytest.mark.process, pytest.mark.gate]

NAMES = ("dc1", "dc2")
PASSED_ON = (
    "/v1/catalog/nodes",
    "/v1/catalog/services",
    "/v1/catalog/service/web",
    "/v1/catalog/node/far",
    "/v1/catalog/node-services/far",
    "/v1/health/node/far",
    "/v1/health/checks/web",
    "/v1/health/service/web",
    "/v1/health/service/web?passing",
    "/v1/health/state/any",
    "/v1/kv/across",
    "/v1/kv/?keys",
    "/v1/kv/?recurse",
    "/v1/session/list",
    "/v1/session/node/far",
    "/v1/status/leader",
    "/v1/status/peers",
    "/v1/coordinate/node/far",
    "/v1/query",
    "/v1/operator/raft/configuration",
    "/v1/operator/autopilot/configuration",
)
"""Asked in one datacenter with `?dc=` of the other, and of that one itself."""


def start_both(start: Any, net: str) -> dict[str, list[Agent]]:
    """Three servers per datacenter; those of the second know one of the first."""
    datacenters: dict[str, list[Agent]] = {}
    for index, name in enumerate(NAMES):
        addresses = [f"{net}.{2 + index * 3 + number}" for number in range(3)]
        datacenters[name] = [
            start(OURS, f"{name}-s{number}", address, *server_flags(name, net, addresses[0]))
            for number, address in enumerate(addresses, 1)
        ]
    return datacenters


def server_flags(name: str, net: str, join: str) -> list[str]:
    """A server's command line."""
    join_flags = [] if name == NAMES[0] else [f"-retry-join-wan={net}.2"]
    return [
        "-server", "-bootstrap-expect=3", f"-datacenter={name}", f"-retry-join={join}", "-retry-interval=1s",
        "-retry-interval-wan=1s", *join_flags,
    ]  # fmt: skip


def without_volatile_fields(value: Any) -> Any:
    """Without what changes by itself between two questions."""
    if isinstance(value, dict):
        return {
            key: without_volatile_fields(child) for key, child in value.items() if key not in ("Coord", "LastContact")
        }
    return [without_volatile_fields(child) for child in value] if isinstance(value, list) else value


def meet(datacenters: dict[str, list[Agent]]) -> None:
    """Every server sees six in the WAN, and both datacenters with its own first."""
    for name, agents in datacenters.items():
        wait_for(lambda a=agents: all(leader_known(agent) for agent in a), f"{name} has a leader")
    names = {f"{agent.name}.{name}" for name, agents in datacenters.items() for agent in agents}
    for name, agents in datacenters.items():
        other = next(datacenter for datacenter in NAMES if datacenter != name)
        for agent in agents:
            wait_for_value(partial(alive, agent), names, f"{agent.name} sees all six")
            list_datacenters = partial(agent.peek, "/v1/catalog/datacenters")
            wait_for_value(list_datacenters, [name, other], f"{agent.name} lists datacenters")


def check_forwarding(near: Agent, remote: Agent) -> None:
    """What is asked of the other datacenter is answered as it answers itself."""
    service = {"ID": "web1", "Service": "web", "Port": 80, "Tags": ["v1"]}
    check = {"CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "web1"}
    body = {"Node": "far", "Address": "10.9.9.9", "Service": service, "Check": check, "Datacenter": "dc2"}
    assert near.send("/v1/catalog/register", body) is True, "a registration crosses"
    assert near.send(with_datacenter("/v1/kv/across", "dc2"), b"over there") is True, "a write crosses"
    transaction = [{"KV": {"Verb": "set", "Key": "txn", "Value": "eA=="}}]
    assert isinstance(near.send(with_datacenter("/v1/txn", "dc2"), transaction), dict), "a transaction crosses"
    session = near.send(with_datacenter("/v1/session/create", "dc2"), {"Node": "far", "Checks": []})
    assert isinstance(session, dict) and session.get("ID"), ("a session is made there", session)
    assert near.send(with_datacenter(f"/v1/kv/lock?acquire={session['ID']}", "dc2"), b"") is True, "a lock is had there"
    for path in PASSED_ON:  # servers that have just started write to the catalog between the two questions
        wait_for_value(partial(difference, near, remote, path), "", f"GET {path}")
    assert near.request("GET", "/v1/kv/across").status == 404, "the write is not here"
    unknown = near.request("GET", "/v1/catalog/nodes?dc=dc9")
    assert (unknown.status, str(unknown.body).strip()) == (500, "No path to datacenter"), "an unknown datacenter"
    check_blocking_query(near, remote)


def difference(near: Agent, remote: Agent, path: str) -> str:
    """The answer from across and the other datacenter's own; nothing if they are equal."""
    answers = near.request("GET", with_datacenter(path, "dc2")), remote.request("GET", path)
    forwarded, direct = ((answer.status, without_volatile_fields(answer.body)) for answer in answers)
    return "" if forwarded == direct else f"{forwarded} instead of {direct}"


def check_blocking_query(local: Agent, remote: Agent) -> None:
    """A blocking query waits across."""
    index = local.request("GET", with_datacenter("/v1/kv/across", "dc2")).index
    answers: list[Answer] = []
    asking = threading.Thread(
        target=lambda: answers.append(
            local.request("GET", with_datacenter(f"/v1/kv/across?index={index}&wait=60s", "dc2"))
        )
    )
    asking.start()
    time.sleep(0.5)
    started_at = time.monotonic()
    remote.send("/v1/kv/across", b"changed")
    asking.join()
    assert answers and answers[0].index > index and time.monotonic() - started_at < 5 * SLOWNESS, (
        "a blocking query across wakes"
    )


def check_dns(near: Agent) -> None:
    """DNS names of the other datacenter, which any of its servers may answer, and of this one by name."""
    server = (near.address, DNS_PORT)
    for description, question, expected in (
        ("DNS of a service", ("web.service.dc2.consul",), "10.9.9.9"),
        ("DNS of a tag", ("v1.web.service.dc2.consul",), "10.9.9.9"),
        ("DNS of a node", ("far.node.dc2.consul",), "10.9.9.9"),
        ("SRV", ("web.service.dc2.consul", "SRV"), "1 1 80 far.node.dc2.consul."),
    ):
        wait_for_value(lambda q=question: send_query(server, *q).data(), [expected], f"{description} there")
    assert send_query(server, "web.service.dc1.consul").status == "NXDOMAIN", "DNS of the service here"


def failover(near: Agent) -> None:
    """A prepared query finds instances elsewhere when there are none here, and only then."""
    failover_rules = (("listed", {"Datacenters": ["dc2"]}), ("nearest", {"NearestN": 1}))
    for name, rule in failover_rules:
        query = {"Name": name, "Service": {"Service": "web", "Failover": rule}}
        response = near.request("POST", "/v1/query", query)
        assert response.status == 200, f"query {name} is made"
        result = near.peek(f"/v1/query/{name}/execute") or {}
        actual = (result.get("Datacenter"), result.get("Failovers"), len(result.get("Nodes") or ()))
        assert actual == ("dc2", 1, 1), f"query {name} fails over"
        question = ((near.address, DNS_PORT), f"{name}.query.consul")
        # DNS reads are stale: the server asked may not have the query yet.
        wait_for(lambda q=question: send_query(*q).data() == ["10.9.9.9"], f"DNS of query {name} fails over")
    body = {"Node": "close", "Address": "10.1.1.1", "Service": {"ID": "web1", "Service": "web", "Port": 80}}
    near.send("/v1/catalog/register", body)
    result = near.peek("/v1/query/listed/execute") or {}
    assert (result.get("Datacenter"), result.get("Failovers")) == ("dc1", 0), "no failover with an instance here"
    near.send("/v1/catalog/deregister", {"Node": "close"})


def loses_leader(start: Any, net: str, datacenters: dict[str, list[Agent]]) -> None:
    """The far datacenter loses its leader, then its quorum, and gets it back; the near one does not care."""
    local = datacenters["dc1"][0]
    address = str(leader_known(datacenters["dc2"][0])).removesuffix(f":{SERVER_PORT}")
    old = next(agent for agent in datacenters["dc2"] if agent.address == address)
    left = [agent for agent in datacenters["dc2"] if agent is not old]
    old.kill()
    started_at = time.monotonic()
    assert local.send("/v1/kv/here", b"1") is True, "a write here goes on"
    wait_for(lambda: wrote(local, with_datacenter("/v1/kv/after", "dc2")), "a write there goes on")
    print(f"...  {time.monotonic() - started_at:.1f} s after the leader's end", flush=True)
    left[1].kill()
    # The lone server still takes itself or the dead one for leader until its lease is over.
    wait_for(lambda: leader_known(left[0]) == "", "the last one there has no leader")
    # As in Consul, a call that meets a dead server fails, and the next goes to another.
    wait_for(
        lambda: local.peek(with_datacenter("/v1/kv/across?stale", "dc2")),
        "stale reads there go on",
        detail=lambda: local.request("GET", with_datacenter("/v1/kv/across?stale", "dc2")),
    )
    assert local.send("/v1/kv/here", b"2") is True, "a write here goes on without them"
    wait_for(lambda: is_write_refused(local, with_datacenter("/v1/kv/lost", "dc2")), "a write there is refused")
    for agent in (old, left[1]):
        start(OURS, agent.name, agent.address, *server_flags("dc2", net, left[0].address))
    wait_for(lambda: wrote(local, with_datacenter("/v1/kv/again", "dc2")), "a write there goes on again")
    # A call may still meet the server that is the last to start.
    wait_for_value(
        lambda: local.request("GET", with_datacenter("/v1/kv/lost", "dc2")).status, 404, "what was refused is not there"
    )
    wait_for(lambda: local.peek(with_datacenter("/v1/kv/after", "dc2")), "what was acknowledged is there")


def wrote(agent: Agent, path: str) -> bool:
    """Whether a write was acknowledged."""
    try:
        return agent.send(path, b"x") is True
    except OSError:
        return False


def is_write_refused(agent: Agent, path: str) -> bool:
    """Whether a write is refused for want of a leader."""
    answer = agent.request("PUT", path, b"x")
    return answer.status == 500 and "No cluster leader" in str(answer.body)


def test_wan_federation_supports_calls_dns_and_failover(start: Start, net: str) -> None:
    """All of it."""
    datacenters = start_both(start, net)
    meet(datacenters)
    check_forwarding(datacenters["dc1"][0], datacenters["dc2"][1])
    check_dns(datacenters["dc1"][1])
    failover(datacenters["dc1"][2])
    loses_leader(start, net, datacenters)
