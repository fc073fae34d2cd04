"""The order, timeouts and targets of a request's attempts, in virtual time."""

from types import SimpleNamespace

import pytest

from pyconsul_agent.api.connection import with_fallbacks
from pyconsul_agent.api.errors import no_response_error
from pyconsul_agent.api.failover import FAILOVER_TIMEOUT_S, HOME_POSITION, LEADER_PATH, PROBE_INTERVAL_S, Agents, Route
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.api.transports.delivery import Delivery
from pyconsul_agent.api.transports.lanes import Lanes, Limits
from pyconsul_agent.env import boot_clock

KEY = "/v1/kv/a"
WATCH = f"{KEY}?index=7&wait=10s"


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(boot_clock, "now", lambda: clock.now)
    return clock


@pytest.fixture
def agents():
    return Agents(with_fallbacks({}, ["home", "other"]))


def timed_out(method="GET"):
    return no_response_error("agent", method, KEY, TimeoutError())


def connection_refused_error():
    return no_response_error("agent", "GET", KEY, ConnectionRefusedError(), was_sent=False)


@pytest.mark.parametrize(
    ("timeout", "patience_s", "left_s"), [(None, FAILOVER_TIMEOUT_S, None), (60, 3, 57), (5, 2.5, 2.5)]
)
def test_unresponsive_agent_leaves_time_for_next(agents, clock, timeout, patience_s, left_s):
    route = Route(agents, "GET", KEY, timeout)
    assert route.patience_s == patience_s
    clock.now += patience_s
    assert route.advance(timed_out())
    assert (route.position, route.timeout, route.patience_s) == (1, left_s, None)


def test_slow_agent_gets_remaining_time_if_others_are_down(agents):
    route = Route(agents, "GET", KEY, None)
    assert route.advance(timed_out()) and route.advance(connection_refused_error())
    assert (route.position, route.patience_s) == (HOME_POSITION, None)
    assert not route.advance(timed_out())


@pytest.mark.parametrize(("leader", "position"), [(b'"10.0.0.1:8300"', HOME_POSITION), (b'""\n', 1), (None, 1)])
def test_writes_return_to_home_agent_after_leader_probe(agents, clock, leader, position):
    agents.note_failure(HOME_POSITION, "down")
    assert not Route(agents, "PUT", KEY, None).is_probe
    clock.now += PROBE_INTERVAL_S
    route = Route(agents, "PUT", KEY, 2)
    assert (route.position, route.method, route.target, route.timeout) == (HOME_POSITION, "GET", LEADER_PATH, 0.5)
    assert not Route(agents, "PUT", KEY, None).is_probe
    assert route.advance(timed_out()) if leader is None else not route.is_final(Reply(200, 0, leader))
    assert (route.position, route.method, route.target, agents.active) == (position, "PUT", KEY, position)
    assert not route.advance(timed_out("PUT"))


def test_denied_session_is_retried_on_home_agent(agents):
    forbidden = Reply(403, 0, b"Permission denied")
    agents.note_failure(HOME_POSITION, "down")
    assert Route(agents, "PUT", KEY, None).is_final(forbidden)
    route = Route(agents, "PUT", "/v1/session/create", None)
    assert not route.is_final(forbidden) and route.position == HOME_POSITION
    assert route.is_final(forbidden) and not route.advance(connection_refused_error())


def test_blocking_query_keeps_deadline_across_failover(agents, clock):
    route = Route(agents, "GET", WATCH, 15)
    clock.now += 8
    assert route.advance(connection_refused_error())
    assert (route.target, route.timeout) == (f"{KEY}?index=7&wait=2000ms", 7)


def test_blocking_query_keeps_deadline_across_token_change(clock, tmp_path):
    (tmp_path / "token").write_text("old")
    connection = with_fallbacks({"CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "token")}, "home")
    delivery = Delivery(connection, Lanes(Limits()), "GET", WATCH, 15)
    (tmp_path / "token").write_text("new")
    clock.now += 10.5
    assert delivery.pause_after(Reply(403, 0, b"ACL not found")) == 0
    assert delivery.target == f"{KEY}?index=7&wait=1ms"


@pytest.mark.parametrize(
    ("timeout", "elapsed_s", "pause_s"),
    [(None, 0, 0.25), (15, 0.125, 0.125), (15, 3, 0), (0.125, 0, 0.0625), (1, 2, 0)],
)
def test_resend_pauses_only_after_early_break_and_within_timeout(clock, timeout, elapsed_s, pause_s):
    delivery = Delivery(with_fallbacks({}, "home"), Lanes(Limits()), "GET", WATCH, timeout)
    clock.now += elapsed_s
    assert delivery.pause_before_resend_s() == pause_s


def test_total_outage_logs_one_switch_and_recovery(agents, caplog):
    caplog.set_level("INFO", "pyconsul_agent")
    for _ in range(20):
        route = Route(agents, "GET", KEY, None)
        assert route.advance(connection_refused_error()) and not route.advance(connection_refused_error())
    assert len(caplog.messages) == 1
    assert Route(agents, "GET", KEY, None).is_final(Reply(200, 0, b"[]"))
    assert caplog.messages[1:] == [
        f"switching to the agent at {agents.connections[HOME_POSITION].url}: it is available again"
    ]
    assert Route(agents, "GET", KEY, None).advance(connection_refused_error())
    assert len(caplog.messages) == 3
