"""The timers, texts and settings of notifications."""

import json

import pytest

from pyconsul_agent.errors import ConfigError, DeliveryError
from pyconsul_agent.ops.monitoring.notifications.driver import retry_after_s
from pyconsul_agent.ops.monitoring.notifications.episodes import Episodes
from pyconsul_agent.ops.monitoring.notifications.messages import ZERO_WIDTH_SPACE, render, render_waiting
from pyconsul_agent.ops.monitoring.notifications.outbox import Outbox
from pyconsul_agent.ops.monitoring.notifications.problems import merge_findings, unconfirmed_resolutions
from pyconsul_agent.ops.monitoring.problems.catalog import Detection
from pyconsul_agent.record import replace
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.diagnosis import Finding
from pyconsul_agent.structs.notifications import FIRING, Incident, Problem, Receiver
from tests.unit.config.option_table_support import load_options

WEB = Problem(kind="service", name="web", severity="critical", summary="Service web is failing.")
HOSTILE = "<!channel> @here <@U1> #general [x](https://evil.example.com) www.evil.example\r\nX-Attach: y \x1b[2J"


def simulate_messages(is_bad, duration_s, after_s=30):
    """Return the times and kinds of the messages that a leader would send."""
    episodes, is_open, messages = Episodes(after_s), False, []
    for now in range(duration_s):
        episodes.update([Detection(WEB)] if is_bad(now) else [], [WEB] if is_open else [], now)
        if is_open and episodes.is_resolved(WEB.key, now):
            is_open = False
            messages.append((now, "resolved"))
        elif list(episodes.due()):
            is_open = True
            messages.append((now, "firing"))
    return messages


def test_outage_fires_and_resolves_after_delay():
    assert simulate_messages(lambda now: 10 <= now < 100, 4000) == [(40, "firing"), (130, "resolved")]


@pytest.mark.parametrize(("bad_s", "good_s", "most"), [(5, 60, 0), (5, 5, 1), (40, 5, 1), (40, 40, 3), (35, 200, 7)])
def test_flapping_check_does_not_flood(bad_s, good_s, most):
    assert len(simulate_messages(lambda now: now % (bad_s + good_s) < bad_s, 86_400)) == most


def test_quiet_hour_resets_damping():
    messages = simulate_messages(lambda now: now % 5000 < 100, 11_000)
    assert [now % 5000 for now, _ in messages] == [30, 130] * 3


@pytest.mark.parametrize(("elected_at", "is_due"), [(50, True), (200, False)])
def test_new_leader_reports_recent_unreported_outage(elected_at, is_due):
    episodes = Episodes(30)
    for now in range(elected_at):
        episodes.update([Detection(WEB)] if now < 40 else [], [], now)
    assert bool(list(episodes.due())) is is_due


@pytest.mark.parametrize("form", ["slack", "ntfy"])
def test_names_and_output_cannot_inject_mentions_links_or_headers(form):
    problem = Problem(kind="service", name=HOSTILE, severity="critical", summary=HOSTILE, details=("é\udc80" * 5000,))
    message = render(form, FIRING, Incident(id="1", problem=problem), datacenter="dc1", sender="n1")
    text = json.loads(message.body)["text"] if form == "slack" else message.body.decode()
    for trigger in (
        "@here",
        "#general",
        "](",
        "://",
        "evil.example",
        "\r",
        "\x1b",
        *(["<"] if form == "slack" else []),
    ):
        assert trigger not in text
    assert "@here" in text.replace(ZERO_WIDTH_SPACE, "")
    assert len(text.encode()) < 3000
    assert "evil" not in repr(message.headers)


@pytest.mark.parametrize(
    ("block", "error"),
    [
        ({}, "url is required"),
        ({"https://example.com/s3cr3t": {}}, r"\(hidden\)"),
        ({"url": "hooks.example.com/s3cr3t"}, "url must start with http"),
        ({"url": "https://user:s3cr3t@example.com:port/"}, "invalid host or port"),
        ({"url": "https://example.com/s3cr3t\r\n"}, "contain no spaces"),
        ({"url": "https://example.com/s3cr3t", "format": "teams"}, "format must be one of json, slack, ntfy"),
        ({"url": "https://example.com/s3cr3t", "after": 30}, "after' expected type 'string'"),
        ({"url": "https://example.com/s3cr3t", "after": "25h"}, "after must be a duration"),
        ({"url": "https://example.com/s3cr3t", "services": "web"}, "services': source data must be an array"),
        ({"url": "https://example.com/s3cr3t", "service": ["web"]}, "service"),
        ({"url": "https://example.com/", "headers": {"Authorization": "s3cr3t\r\nX: y"}}, "printable ASCII"),
        ({"url": "https://example.com/", "headers": {"Content-Length": "1"}}, "cannot set Content-Length"),
        ({"url": "https://example.com/", "name": "https://example.com/s3cr3t"}, "name must have"),
    ],
)
def test_invalid_receiver_error_omits_url(block, error):
    with pytest.raises(ConfigError, match=rf"notifications\[0\].*{error}") as exc_info:
        load_options({"notifications": [block]})
    assert "s3cr3t" not in str(exc_info.value)


def test_receiver_repr_omits_url_secrets():
    assert "s3cr3t" not in repr(load_options({"notifications": [{"url": "https://user:s3cr3t@example.com/s3cr3t"}]}))


def test_staggered_instance_starts_do_not_form_outage():
    episodes = Episodes(30)
    for now in range(200):
        episodes.update([Detection(WEB, instances=(f"web-{now // 20}",))], [], now)
    assert list(episodes.due()) == []


def test_server_pause_does_not_count_as_outage():
    episodes = Episodes(30)
    for now in (0, 1, 100):
        episodes.update([Detection(WEB)], [], now)
    assert list(episodes.due()) == []


def due_after_a_minute(*findings):
    episodes = Episodes(30)
    for now in range(60):
        episodes.update(merge_findings([], findings, set()), [], now)
    return [(episode.detection.problem.kind, episode.detection.problem.name) for episode in episodes.due()]


def make_warning(kind, node):
    return Finding(kind=kind, severity="warning", node=node)


def test_network_fault_findings_merge_into_one_problem():
    effects = [
        make_warning("link-broken", "s1"),
        make_warning("packet-loss", "s2"),
        make_warning("no-failure-tolerance", ""),
    ]
    silent = Finding(kind="server-silent", severity="critical", node="s3")
    assert due_after_a_minute(*effects) == [("finding", "link-broken")]
    assert due_after_a_minute(silent, make_warning("server-missing", "s3"), *effects) == [("node", "s3")]


def test_finding_stays_open_while_agent_is_unresponsive():
    disk = Problem(kind="finding", name="disk-space", node="c1")
    receiver = Receiver(label="", url="")
    assert unconfirmed_resolutions(receiver, [disk], [], [make_warning("agent-silent", "c1")], Store()) == {disk.key}
    assert unconfirmed_resolutions(receiver, [disk], [], [make_warning("agent-silent", "c2")], Store()) == set()


def test_reverted_log_is_not_resolved_while_a_client_is_down():
    revert = Problem(kind="finding", name="log-reverted")
    receiver = Receiver(label="", url="")
    assert unconfirmed_resolutions(receiver, [revert], [], [make_warning("agent-failed", "c1")], Store()) == {
        revert.key
    }
    assert unconfirmed_resolutions(receiver, [revert], [], [], Store()) == set()


def waiting_incidents():
    warnings = [replace(WEB, severity="warning", summary=f"Service app-{number} is failing.") for number in range(200)]
    return [Incident(id=str(number), problem=problem) for number, problem in enumerate([*warnings, WEB])]


@pytest.mark.parametrize(("form", "characters_max"), [("slack", 2000), ("ntfy", 4096)])
def test_pending_messages_are_batched_with_critical_first(form, characters_max):
    message, count = render_waiting(form, Outbox().ordered(waiting_incidents()), datacenter="dc1", sender="s1")
    text = json.loads(message.body)["text"] if form == "slack" else message.body.decode()
    assert text.startswith("CRITICAL in dc1: Service web")
    assert 10 < count == len(text.splitlines())
    assert len(text) <= characters_max


def test_json_receiver_gets_one_incident_per_request():
    assert render_waiting("json", waiting_incidents(), datacenter="dc1", sender="s1")[1] == 1


@pytest.mark.parametrize(("status", "next_id"), [(429, "200"), (400, "0")])
def test_rejected_message_is_deprioritized_except_after_429(status, next_id):
    outbox, incidents = Outbox(), waiting_incidents()
    outbox.record_failure(outbox.ordered(incidents)[0], DeliveryError("", status=status))
    assert outbox.ordered(incidents)[0].id == next_id


@pytest.mark.parametrize(
    ("header", "wait_s"),
    [("30", 30), ("1.5", 1.5), ("Thu, 01 Jan 1970 00:02:00 GMT", 60), ("999999", 3600), ("", 0), ("-1", 0), ("nan", 0)],
)
def test_retry_after_accepts_seconds_or_date(header, wait_s):
    assert retry_after_s(header, wall_s=60) == wait_s
