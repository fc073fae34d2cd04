"""Passwords in URLs and settings reach no output: not of checks, not of the agent's settings."""

import pytest

from pyconsul_agent.wire.redaction import host_only, program_only, redacted, redacted_url


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("http://user:tiger@web:80/a@b", "http://user:***@web:80/a@b"),
        ("https://user:ti@ger@[::1]:80", "https://user:***@[::1]:80"),
        ("https://tiger@web/", "https://***@web/"),
        ("https://tiger:@web/", "https://***@web/"),
        ("http://user:ti/g#er@web/", "http://user:***@web/"),
        ("http://user:ti ger@web/", "http://user:***@web/"),
        ("user:tiger@web/health", "user:***@web/health"),
        ("http://web/?full=1&api_key=tiger&Token=tiger", "http://web/?full=1&api_key=***&Token=***"),
        ("http://web:80/@me?passing=1&author=a@b", "http://web:80/@me?passing=1&author=a@b"),
    ],
)
def test_url_secrets_are_redacted(url, shown):
    assert redacted_url(url) == shown


def test_text_secrets_are_redacted():
    text = '{"a": "curl https://u:%s@web/ x@y", "b": "provider=aws secret_access_key=%s", "c": "--password=%s"}'
    assert redacted(text % (("tiger",) * 3)) == text % (("***",) * 3)


def test_only_the_program_of_a_command_line_is_shown():
    assert program_only(["mysqladmin", "-ptiger", "ping"]) == ["mysqladmin", "***", "***"]
    assert program_only(["PGPASSWORD=tiger", "psql"]) == ["***", "***"]


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://hooks.example/services/tiger", "https://hooks.example/***"),
        ("https://u:tiger@[::1]:8443?id=tiger", "https://[::1]:8443/***"),
        ("http://hooks.example/a@tiger", "http://hooks.example/***"),
        ("http://hooks.example/", "http://hooks.example"),
        ("http://u:tiger/x@hooks.example/", "***"),
        ("hooks.example/tiger?next=http://a", "***"),
    ],
)
def test_only_the_host_of_a_webhook_is_shown(url, shown):
    assert host_only(url) == shown
