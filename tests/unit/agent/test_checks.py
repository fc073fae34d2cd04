"""Check definitions and results: what may run, under which id, and when a result shows."""

import asyncio

import pytest

from pyconsul_agent.agent.checks.definition import checks_with_ids
from pyconsul_agent.agent.checks.runners import TTLTimer, alias_result
from pyconsul_agent.agent.checks.status import Thresholds
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import CheckType, check_problem, check_type_name
from pyconsul_agent.structs.health import HealthCheck
from tests.support.loops import run_sim

TEN = duration(10)


@pytest.mark.parametrize(
    ("check", "problem"),
    [
        (CheckType(ttl=TEN), None),
        (CheckType(http="http://x", interval=TEN), None),
        (CheckType(alias_service="x"), None),
        (CheckType(alias_service="x", interval=TEN), None),
        (CheckType(ttl=TEN, interval=TEN), "Interval and TTL cannot both be specified"),
        (CheckType(http="http://x"), "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"),
        (CheckType(alias_service="x", tcp="y:1", interval=TEN), "Interval cannot be set for Alias checks"),
        (CheckType(alias_service="x", ttl=TEN), "TTL must be not be set for Alias checks"),
        (CheckType(), "TTL must be > 0 for TTL checks"),
        (CheckType(ttl=TEN, output_max_size=-1), "MaxOutputMaxSize must be positive"),
    ],
)
def test_check_definitions_are_validated(check, problem):
    assert check_problem(check) == problem


def test_ambiguous_check_type_is_resolved_by_precedence():
    assert check_type_name(CheckType(grpc="x", http="y")) == "grpc"
    assert check_type_name(CheckType(http="y", ttl=TEN)) == "http"
    assert check_type_name(CheckType(docker_container_id="d", script_args=("a",))) == "docker"


def test_service_check_ids_are_generated():
    single = checks_with_ids([CheckType(ttl=TEN)], "web1", "web")
    assert [(c.check_id, c.name) for c in single] == [("service:web1", "Service 'web' check")]
    several = checks_with_ids([CheckType(ttl=TEN), CheckType(check_id="own"), CheckType(ttl=TEN)], "web1", "web")
    assert [c.check_id for c in several] == ["service:web1:1", "own", "service:web1:3"]


def render_reports(thresholds, results):
    return "".join("x" if thresholds.count(result) else "." for result in results)


def test_results_apply_immediately_without_thresholds():
    assert render_reports(Thresholds(), ["passing", "critical", "warning"]) == "xxx"


def test_thresholds_apply_after_first_result():
    """With thresholds of 2, Consul 1.8.7 changes the status at the second result."""
    critical, passing = "critical", "passing"
    assert (
        render_reports(Thresholds(2, 2), [critical, passing, passing, passing, critical, critical, critical])
        == "x.xx.xx"
    )


def test_failures_reach_warning_then_critical_threshold():
    thresholds = Thresholds(0, 4, 2)
    results = ["passing", *["critical"] * 4, "passing", "critical"]
    assert [thresholds.count(result) for result in results] == [
        "passing",
        None,
        "warning",
        "warning",
        "critical",
        "passing",
        None,
    ]


def test_alias_reports_worst_status():
    rows = [HealthCheck(name="w", status="warning", output="o"), HealthCheck(name="c", status="critical", output="p")]
    assert alias_result("s", True, rows).output == 'Aliased check "c" failing: p'
    assert alias_result("s", True, rows[:1]).status == "warning"
    assert alias_result("s", True, []).output == "No checks found."
    assert alias_result("s", False, []).output == "Service s could not be found on node "
    assert alias_result("s", False, [], node="n").output == "Service s could not be found on node n"


@pytest.mark.parametrize("turns", range(3))
def test_update_at_expiry_is_not_overwritten(turns):
    async def scenario(world):
        statuses = []
        timer = TTLTimer(CheckType(check_id="c", ttl=TEN), lambda _, status, output: statuses.append(status))

        def update(after_turns):
            if after_turns:
                world.loop.call_soon(update, after_turns - 1)
            else:
                timer.update("passing", "")

        task = asyncio.create_task(timer.run())
        await asyncio.sleep(0)
        world.loop.call_later(10, update, turns)
        await asyncio.sleep(19)
        before = statuses[-1]
        await asyncio.sleep(2)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert (before, statuses[-1]) == ("passing", "critical")

    run_sim(1, scenario)


def test_ttl_check_expires_once_and_update_resets_it():
    async def scenario(world):
        reports = []
        timer = TTLTimer(CheckType(check_id="c", ttl=TEN), lambda *report: reports.append((world.loop.time(), report)))
        begin = world.loop.time()
        task = asyncio.create_task(timer.run())
        await asyncio.sleep(9)
        timer.update("passing", "x" * 5000)
        await asyncio.sleep(100)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        (_, first), (reported_at, second) = reports
        assert first[2].endswith(" ... (captured 4096 of 5000 bytes)")
        assert reported_at - begin == pytest.approx(19)
        assert second[1] == "critical"
        assert second[2].startswith("TTL expired (last output before timeout follows): xxx")

    run_sim(1, scenario)
