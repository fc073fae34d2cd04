"""Whom an agent looks for, where, and how long; what it remembers of servers."""

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.serf import search
from pyconsul_agent.serf.search import SearchPlanner
from pyconsul_agent.structs.member import Member, MemberEvent, MemberEventKind, MemberStatus
from pyconsul_agent.wire import known_servers
from pyconsul_agent.wire.known_servers import KnownServer, KnownServers

ALIVE, FAILED, LEFT = MemberStatus.ALIVE, MemberStatus.FAILED, MemberStatus.LEFT
JOIN = MemberEventKind.JOIN


def member(number, status=ALIVE, *, at=None, role="consul", dc="dc1"):
    tags = {"role": role, "dc": dc, "id": f"id-{number}", "port": "8300", "vsn": "2", "build": "1.10.11:"}
    return Member(name=f"server{number}", address=f"10.0.0.{at or number}", port=8301, tags=tags, status=status)


def known_server(number, at=None):
    return KnownServer(f"id-{number}", f"server{number}", f"10.0.0.{at or number}:8301")


def started(*servers, own=1, left=False, is_server=True):
    """An agent that remembers these."""
    return SearchPlanner(f"id-{own}", "dc1", KnownServers(servers, left), 0.0, is_server=is_server)


def look(agent, *members, now=1.0, is_settled=False):
    return agent.plan_round(members, now, is_settled=is_settled)


def missing_names(found):
    return [server.name for server in found.missing]


def test_search_tries_vacant_former_server_addresses():
    """Containers exchange their addresses: the second may be where we, or the third, were."""
    result = look(started(known_server(1), known_server(2), known_server(3)), member(1, at=9), member(3))
    assert missing_names(result) == ["server2"]
    assert result.addresses == ("10.0.0.1:8301", "10.0.0.2:8301")


def test_no_search_when_all_servers_are_visible():
    result = look(started(known_server(1), known_server(2)), member(1), member(2, LEFT))
    assert (result.missing, result.addresses) == ((), ())


def test_search_includes_departed_servers_after_restart():
    agent = started()
    agent.member_event(MemberEvent(JOIN, member(2)))
    agent.member_event(MemberEvent(MemberEventKind.LEAVE, member(2, LEFT)))
    assert missing_names(look(started(*agent.saved_state.servers), member(1))) == ["server2"]


def test_reaped_server_is_forgotten():
    agent = started(known_server(2))
    agent.member_event(MemberEvent(MemberEventKind.REAP, member(2, FAILED)))
    assert agent.saved_state.servers == ()


@pytest.mark.parametrize("other", [member(2, role="node"), member(2, dc="dc2"), member(1)], ids=str)
def test_search_excludes_clients_self_and_other_datacenters(other):
    agent = started()
    assert not agent.member_event(MemberEvent(JOIN, other))
    assert agent.saved_state.servers == ()


def test_only_new_address_counts_as_change():
    agent = started()
    assert [agent.member_event(MemberEvent(JOIN, member(2, at=octet))) for octet in (2, 2, 7)] == [True, False, True]
    assert agent.saved_state.servers == (known_server(2, at=7),)


def test_own_address_is_saved_once_no_server_is_missing():
    agent = started(known_server(1), known_server(2))
    look(agent, member(1, at=9))
    assert known_server(1) in agent.saved_state.servers, "another agent at the old address may know server 2's address"
    look(agent, member(1, at=9), member(2))
    assert known_server(1, at=9) in agent.saved_state.servers


def test_search_rounds_back_off():
    agent = started(known_server(2))
    pauses = [look(agent, member(1)).pause_s for _ in range(12)]
    assert pauses[0] == search.PAUSE_MIN_S
    assert pauses == sorted(pauses)
    assert pauses[-1] == search.PAUSE_MAX_S


def test_server_with_leader_stops_search_and_prunes_unknown_servers():
    agent, after_startup = started(known_server(1), known_server(2), known_server(3)), search.STARTUP_SEARCH_S + 1
    members = member(1), member(3, FAILED)
    assert missing_names(look(agent, *members, is_settled=True)) == ["server2", "server3"]
    assert missing_names(look(agent, *members, now=after_startup)) == ["server2", "server3"], (
        "without a leader it goes on"
    )
    assert missing_names(look(agent, *members, now=after_startup, is_settled=True)) == []
    assert [server.name for server in agent.saved_state.servers] == ["server1", "server3"]


def test_connected_client_does_not_search():
    agent = started(known_server(2), known_server(3), own=9, is_server=False)
    assert missing_names(look(agent, member(9, role="node"), member(2), is_settled=True)) == []
    assert missing_names(look(agent, member(9, role="node"))) == ["server2", "server3"]


@pytest.mark.parametrize(("returns", "missing"), [(True, ["server2"]), (False, [])])
def test_rejoin_after_leave_requires_option(returns, missing):
    agent = started(known_server(2))
    agent.leave(returns=returns)
    next_life = started(*agent.saved_state.servers, left=agent.saved_state.left)
    assert missing_names(look(next_life, member(1))) == missing
    next_life.member_event(MemberEvent(JOIN, member(3)))
    assert missing_names(look(next_life, member(1), member(3))) == ["server2"], "it was told to join"


def test_oldest_server_is_evicted_at_limit():
    agent = started()
    for number in range(search.SERVERS_MAX + 3):
        agent.member_event(MemberEvent(JOIN, member(number + 2)))
    assert len(agent.saved_state.servers) == search.SERVERS_MAX
    assert agent.saved_state.servers[0].id == "id-5"


# --- the file -----------------------------------------------------------------------------------------------------


def test_server_list_round_trips_through_file():
    servers = (known_server(1), KnownServer("id-2", 'ser"ver\n2', "[::1]:8301"))
    for left in (True, False):
        assert known_servers.decode(known_servers.encode(servers, left=left)) == KnownServers(servers, left)


@pytest.mark.parametrize(
    "data",
    [
        b"", b"\xff", b"[]", b"{}", b'{"left": 1, "servers": []}', b'{"left": false, "servers": [{}]}',
        b'{"left": false, "servers": 3}', b'{"left": false, "servers": [{"id": "a", "name": "", "address": "b"}]}',
        b'{"left": false, "servers": [{"id": 1, "name": "a", "address": "b"}]}', b"[" * 100_000,
    ],
    ids=lambda data: data[:40],
)  # fmt: skip
def test_invalid_file_is_rejected(data):
    with pytest.raises(DecodeError, match="invalid list of known servers"):
        known_servers.decode(data)


def test_two_new_servers_keep_searching_until_there_is_a_leader():
    assert look(started(), member(1), member(2)).is_stranded
    assert not look(started(), member(1), member(2), is_settled=True).is_stranded
