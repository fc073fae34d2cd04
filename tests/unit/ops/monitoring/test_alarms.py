"""When a condition is sent, and that only its own cause can hold it back."""

import itertools

import pytest

from pyconsul_agent.ops.monitoring.condition import Condition, is_worse, topic_of
from pyconsul_agent.ops.monitoring.kinds import KINDS
from pyconsul_agent.ops.monitoring.notifications.alarms import Alarms
from pyconsul_agent.ops.monitoring.notifications.causes import Causes, is_covered, with_covered
from pyconsul_agent.ops.monitoring.notifications.problems import (
    describe_resolution,
    findings_to_send,
    unconfirmed_resolutions,
)
from pyconsul_agent.ops.monitoring.problems.grouping import by_topic, to_problem
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.notifications import Incident, Problem, Receiver
from pyconsul_agent.structs.slices import run_steps

RECEIVER = Receiver(label="", url="")


def on_node(kind, node, subject="", **fields):
    return Condition(kind, node, kind, subject, **fields)


def of_service(kind, subject, name="web", **fields):
    return Condition(kind, "", kind, subject, name=name, services=(name,), **fields)


WEB = of_service("instance-failing", "n1/web")
WEB_DOWN = of_service("service-down", "web", is_down=True)
SIDECAR = of_service("instance-failing", "n1/proxy", "proxy", causes=("n1/web",))
CHECK = on_node("node-check-failing", "s3", "updates")
SILENT = on_node("server-silent", "s3")
NO_TOLERANCE = on_node("no-failure-tolerance", "")


def messages(conditions_at, duration_s, receiver=RECEIVER):
    """Return the time and severity of each message. Like a leader, this sleeps while no timer runs."""
    alarms = Alarms(receiver)
    incidents = {}
    sent = []
    for now in range(duration_s):
        if now and not alarms.is_timing and conditions_at(now) == conditions_at(now - 1):
            continue
        run_steps(alarms.update(by_topic(conditions_at(now)), incidents.values(), now))
        for topic in dict.fromkeys([*incidents, *alarms.news()]):
            before = incidents.get(topic, Incident(reported={}))
            after = incidents[topic] = alarms.revised(topic, before)
            if (after.updates, after.problem.severity) != (before.updates, before.problem.severity):
                sent.append((now, after.problem.severity))
            elif alarms.is_resolved(topic):
                del incidents[topic]
                sent.append((now, "resolved"))
    return sent


def test_outage_fires_and_resolves_after_delay():
    assert messages(lambda now: [WEB] if 10 <= now < 100 else [], 4000) == [(40, "critical"), (130, "resolved")]


@pytest.mark.parametrize(("bad_s", "good_s", "most"), [(5, 60, 0), (5, 5, 1), (40, 5, 1), (40, 40, 3), (35, 200, 7)])
def test_flapping_check_does_not_flood(bad_s, good_s, most):
    assert len(messages(lambda now: [WEB] if now % (bad_s + good_s) < bad_s else [], 8000)) == most


@pytest.mark.gate
def test_flapping_within_an_open_incident_does_not_flood():
    assert len(messages(lambda now: [WEB, WEB_DOWN] if now % 80 < 40 else [WEB], 4000)) == 2


@pytest.mark.parametrize(("critical_s", "later_messages"), [(10, []), (100, [(230, "critical")])])
def test_warning_pages_only_after_it_has_stayed_critical(critical_s, later_messages):
    def conditions_at(now):
        return [replace(CHECK, level="critical" if 200 <= now < 200 + critical_s else "warning")]

    assert messages(conditions_at, 600) == [(30, "warning"), *later_messages]


def test_check_that_alternates_between_warning_and_critical_pages():
    sent = messages(lambda now: [replace(CHECK, level="critical" if now % 10 < 5 else "warning")], 600)
    assert sent == [(30, "critical")]


def test_quiet_hour_resets_damping():
    sent = messages(lambda now: [WEB] if now % 5000 < 100 else [], 11_000)
    assert [now % 5000 for now, _ in sent] == [30, 130] * 3


@pytest.mark.parametrize(("elected_at", "is_news"), [(50, True), (200, False)])
def test_new_leader_reports_recent_unreported_outage(elected_at, is_news):
    alarms = Alarms(RECEIVER)
    for now in range(elected_at):
        run_steps(alarms.update(by_topic([WEB] if now < 40 else []), [], now))
    assert bool(alarms.news()) is is_news


def test_outage_that_is_reported_after_its_end_is_one_incident():
    alarms = Alarms(RECEIVER)
    for now in range(80):
        run_steps(alarms.update(by_topic([WEB] if now < 40 else []), [], now))
    incident = alarms.revised(WEB.topic, Incident(reported={}))
    assert WEB.topic in alarms.news()
    assert not alarms.is_resolved(WEB.topic)  # the leader would open another incident for the same news
    run_steps(alarms.update({}, [incident], 80))
    assert not alarms.news()
    assert alarms.is_resolved(WEB.topic)


def test_staggered_instance_starts_do_not_form_outage():
    assert messages(lambda now: [replace(WEB, subject=f"web-{now // 20}")], 200) == []


def test_server_pause_does_not_count_as_outage():
    alarms = Alarms(RECEIVER)
    for now in (0, 1, 100):
        run_steps(alarms.update(by_topic([WEB]), [], now))
    assert alarms.news() == {}


def test_short_unchecked_runs_do_not_turn_a_warning_into_a_page():
    unstable = of_service("service-unstable", "web")
    unchecked = of_service("instance-unchecked", "n1/web")
    assert messages(lambda now: [unstable, unchecked] if now % 10 < 5 else [unstable], 200) == [(30, "warning")]


@pytest.mark.parametrize(
    ("first", "second", "is_sent"),
    [
        (CHECK, SILENT, True),
        (CHECK, NO_TOLERANCE, True),
        (CHECK, replace(CHECK, subject="disk"), True),
        (on_node("no-leader", "s3"), SILENT, True),
        (SILENT, on_node("server-missing", "s3"), False),
        (SILENT, NO_TOLERANCE, False),
        (SILENT, on_node("link-broken", "c1", causes=("s3",)), False),
        (SILENT, on_node("link-broken", "c1", causes=("s2", "s3")), True),
        (on_node("link-broken", "s1"), NO_TOLERANCE, False),
        (WEB, replace(WEB, subject="n2/web"), False),
        (WEB, WEB_DOWN, True),
        (WEB, SIDECAR, False),
        (WEB, replace(SIDECAR, causes=("n2/web",)), True),
        (replace(WEB, level="warning"), SIDECAR, True),
    ],
)
def test_later_condition_is_sent_unless_the_first_accounts_for_it(first, second, is_sent):
    sent = messages(lambda now: [first, second] if now >= 100 else [first], 200)
    assert [now for now, _ in sent] == ([30, 130] if is_sent else [30])


def test_no_kind_hides_anything_on_an_unrelated_node():
    for first_kind, second_kind in itertools.product(KINDS.keys() - {"takeover-contested"}, KINDS):
        first = on_node(first_kind, "a")
        second = on_node(second_kind, "b")
        causes = Causes()
        causes.add(first)
        assert not causes.explain(second)
        assert first.topic != second.topic or not is_covered(second, with_covered({}, [first]))


def test_second_finding_of_one_kind_is_sent():
    peerings = [on_node("peering-failing", "", name) for name in ("east", "west")]
    assert len(messages(lambda now: list(findings_to_send(peerings[: 1 + now // 100], set())), 200)) == 2


def test_effect_waits_for_its_cause():
    assert messages(lambda now: [NO_TOLERANCE, SILENT] if now >= 10 else [NO_TOLERANCE], 200) == [(40, "critical")]


def test_cause_that_a_receiver_filters_out_explains_nothing():
    assert messages(lambda now: [WEB, SIDECAR], 200, replace(RECEIVER, services=("proxy",))) == [(30, "critical")]


def test_effect_is_sent_when_it_outlasts_its_cause():
    sent = messages(lambda now: [WEB, SIDECAR] if now < 100 else [SIDECAR], 200)
    assert sent == [(30, "critical"), (130, "resolved"), (130, "critical")]


@pytest.mark.parametrize(("conditions", "is_news"), [([CHECK], False), ([CHECK, SILENT], True)])
def test_incident_of_an_earlier_release_covers_only_what_it_says(conditions, is_news):
    incident = Incident(problem=Problem(kind="node", name="s3", severity="critical", summary=CHECK.summary))
    alarms = Alarms(RECEIVER)
    for now in range(40):
        run_steps(alarms.update(by_topic(conditions), [incident], now))
    assert bool(alarms.news()) is is_news


def test_finding_stays_open_while_agent_is_unresponsive():
    disk = Problem(kind="finding", name="disk-space", node="c1")
    assert unconfirmed_resolutions(RECEIVER, [disk], [on_node("agent-silent", "c1")], Store()) == {topic_of(disk)}
    assert unconfirmed_resolutions(RECEIVER, [disk], [on_node("agent-silent", "c2")], Store()) == set()


@pytest.mark.parametrize(
    ("milder", "worse", "node"),
    [
        ("quota-low", "quota-exceeded", ""),
        ("commits-slow", "commits-stalled", ""),
        ("no-failure-tolerance", "servers-lost", ""),
        ("disk-slow", "disk-stalled", "s3"),
        ("backup-overdue", "backup-failing", "s3"),
        ("token-too-weak", "certificate-refused", "c1"),
        ("servers-unreachable", "certificate-refused", "c1"),
        ("server-silent", "foreign-log", "s3"),
        *((kind.replace("expired", "expiring"), kind, "s3") for kind in KINDS if kind.endswith("-expired")),
    ],
)
def test_problem_that_gets_worse_is_not_resolved(milder, worse, node):
    problem = to_problem([on_node(milder, node)])
    assert unconfirmed_resolutions(RECEIVER, [problem], [on_node(worse, node)], Store()) == {topic_of(problem)}
    assert unconfirmed_resolutions(RECEIVER, [problem], [on_node(worse, "other")], Store()) == set()
    assert unconfirmed_resolutions(RECEIVER, [problem], [on_node("clock-skew", node)], Store()) == set()


def test_problem_that_gets_milder_is_resolved():
    exceeded = to_problem([on_node("quota-exceeded", "")])
    assert unconfirmed_resolutions(RECEIVER, [exceeded], [on_node("quota-low", "")], Store()) == set()


def test_kind_worsens_only_known_kinds_that_are_no_worse():
    for name, row in KINDS.items():
        for milder in row.worsens:
            assert not is_worse(KINDS[milder].severity, row.severity), name


def test_reverted_log_is_not_resolved_while_a_client_is_down():
    revert = Problem(kind="finding", name="log-reverted")
    assert unconfirmed_resolutions(RECEIVER, [revert], [on_node("agent-failed", "c1")], Store()) == {topic_of(revert)}
    assert unconfirmed_resolutions(RECEIVER, [revert], [], Store()) == set()


@pytest.mark.parametrize(
    ("service", "text"),
    [
        ("web", "Service web has no instance. Node c1 is away for maintenance."),
        ("db", "Service db is no longer registered, and no longer expected."),
    ],
)
def test_service_that_is_away_with_its_machine_is_still_expected(service, text):
    absence = Condition("node-drained", "c1", "Node c1 is away for maintenance.", services=("web",))
    assert describe_resolution(Problem(kind="service", name=service), by_topic([absence]), Store()) == text
