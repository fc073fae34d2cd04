"""The timers, texts and settings of notifications."""

import json

import pytest

from pyconsul_agent.errors import ConfigError
from pyconsul_agent.server.notifications.episodes import Episodes
from pyconsul_agent.server.notifications.messages import ZERO_WIDTH_SPACE, render
from pyconsul_agent.structs.notifications import FIRING, Incident, Problem
from tests.unit.config.option_table_support import configured

WEB = Problem(kind="service", name="web", severity="critical", summary="Service web is failing.")
HOSTILE = "<!channel> @here <@U1> #general [x](https://evil.example.com) www.evil.example\r\nX-Attach: y \x1b[2J"


def messages_in(is_bad, duration_s, after_s=30):
    """Return the times and kinds of the messages that a leader would send."""
    episodes, is_open, sent = Episodes(after_s), False, []
    for now in range(duration_s):
        episodes.update([WEB] if is_bad(now) else [], [WEB] if is_open else [], now)
        if is_open and episodes.has_calmed(WEB.key, now):
            is_open = False
            sent.append((now, "resolved"))
        elif list(episodes.due()):
            is_open = True
            sent.append((now, "firing"))
    return sent


def test_an_outage_fires_after_its_time_and_resolves_after_as_long_again():
    assert messages_in(lambda now: 10 <= now < 100, 4000) == [(40, "firing"), (130, "resolved")]


@pytest.mark.parametrize(("bad_s", "good_s", "most"), [(5, 5, 0), (40, 5, 1), (40, 40, 3), (35, 200, 7)])
def test_a_check_that_flaps_for_a_day_does_not_flood(bad_s, good_s, most):
    assert len(messages_in(lambda now: now % (bad_s + good_s) < bad_s, 86_400)) == most


def test_a_quiet_hour_resets_the_damping():
    sent = messages_in(lambda now: now % 5000 < 100, 11_000)
    assert [now % 5000 for now, _ in sent] == [30, 130] * 3


@pytest.mark.parametrize(("elected_at", "is_due"), [(50, True), (200, False)])
def test_a_server_that_is_elected_soon_after_an_unreported_outage_reports_it(elected_at, is_due):
    episodes = Episodes(30)
    for now in range(elected_at):
        episodes.update([WEB] if now < 40 else [], [], now)
    assert bool(list(episodes.due())) is is_due


@pytest.mark.parametrize("form", ["slack", "ntfy"])
def test_names_and_output_cause_no_mention_link_or_header(form):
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
    ],
)
def test_a_wrong_receiver_is_refused_without_repeating_its_url(block, error):
    with pytest.raises(ConfigError, match=rf"notifications\[0\].*{error}") as raised:
        configured({"notifications": [block]})
    assert "s3cr3t" not in str(raised.value)


def test_a_receiver_does_not_show_its_url():
    assert "s3cr3t" not in repr(configured({"notifications": [{"url": "https://user:s3cr3t@example.com/s3cr3t"}]}))
