"""The texts, settings and stored rows of notifications."""

import json

import pytest

from pyconsul_agent.app.settings import notifications_digest
from pyconsul_agent.errors import ConfigError, DeliveryError
from pyconsul_agent.ops.monitoring.notifications.driver import configured_receivers, response_text, retry_after_s
from pyconsul_agent.ops.monitoring.notifications.incidents import find_receiver
from pyconsul_agent.ops.monitoring.notifications.messages import ZERO_WIDTH_SPACE, render, render_waiting
from pyconsul_agent.ops.monitoring.notifications.outbox import Outbox
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.metadata_tables import INCIDENTS, MISSING_SERVICES
from pyconsul_agent.structs.notifications import FIRING, Incident, MissingService, Problem
from tests.unit.config.option_table_support import load_options

WEB = Problem(kind="service", name="web", severity="critical", summary="Service web is failing.")
HOSTILE = "<!channel> @here <@U1> #general [x](https://evil.example.com) www.evil.example\r\nX-Attach: y \x1b[2J"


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


def test_required_service_needs_a_name():
    with pytest.raises(ConfigError, match="required_services must be a list of names"):
        load_options({"required_services": [""]})


def test_servers_differ_only_if_they_require_other_services():
    lists = ([], ["db"], ["db", "web"], ["web", "DB"])
    digests = [notifications_digest(load_options({"required_services": names})) for names in lists]
    assert len(set(digests)) == 3 and digests[2] == digests[3]


def test_receiver_repr_omits_url_secrets():
    assert "s3cr3t" not in repr(load_options({"notifications": [{"url": "https://user:s3cr3t@example.com/s3cr3t"}]}))


def test_similar_receivers_each_find_their_own_incidents():
    edits = ({"name": "pager"}, {}, {}, {"after": "1h"}, {"headers": {"Key": "1"}})
    receivers = configured_receivers(
        load_options({"notifications": [{"url": "http://hook/", **edit} for edit in edits]})
    )
    assert [find_receiver(receivers, each.name, each.settings_id, each.url_id) for each in receivers] == receivers


def test_shown_response_hides_the_secrets_that_it_quotes():
    text = response_text(
        b"No /hook/s3cr3t?key=t0k3n1\nfor tk_12345", "http://a/hook/s3cr3t?key=t0k3n1", [("Key", "tk_12345")]
    )
    assert text == "No /hook/(hidden)?key=(hidden) for (hidden)"


@pytest.mark.parametrize("reported", [None, {}, {"service-down//web": "critical"}])
def test_incident_is_stored_as_one_json_value(reported):
    incident = Incident(
        problem=replace(WEB, down=("web",)), delivered_severity="critical", updates=1, reported=reported
    )
    text = INCIDENTS.codec.encode(incident)
    assert json.loads(text)["DeliveredSeverity"] == "critical"
    assert INCIDENTS.decode(text) == incident


def test_row_of_two_json_values_is_still_read():
    assert MISSING_SERVICES.decode('{"Name":"db"}\n{"RemovedAt":1}') == MissingService(name="db", removed_at_s=1)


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
    [("30", 30), ("1.5", 1.5), ("Thu, 01 Jan 1970 00:02:00 GMT", 60), ("999999", 300), ("", 0), ("-1", 0), ("nan", 0)],
)
def test_retry_after_accepts_seconds_or_date(header, wait_s):
    assert retry_after_s(header, wall_s=60) == wait_s
