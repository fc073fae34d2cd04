"""`status` on a server that has lost its log, and so waits for a leader whenever it has to check a token."""

import pytest

from pyconsul_agent.cli import recovery_token
from tests.unit.cli.commands_support import run_command

CAUSE = {"Kind": "log-set-aside", "Severity": "warning", "Node": "s1", "Summary": "The log was damaged."}


@pytest.fixture(autouse=True)
def token_files(tmp_path, monkeypatch):
    for name in ("admin", "recovery"):
        (tmp_path / f"{name}.token").write_text(name)
    monkeypatch.setattr(recovery_token, "DEFAULT_DATA_DIRS", (str(tmp_path),))


def status(*arguments):
    """Return the output, and the token of each request."""
    tokens = []

    def respond(method, target, body, headers):
        tokens.append(headers["X-Consul-Token"])
        if tokens[-1] == "recovery":
            return 200, {"Leader": "", "Findings": [CAUSE]}
        return 500, b"No cluster leader"

    code, out, err, _ = run_command(["status", *arguments], respond)
    assert (code, err) == (1, "")
    assert "Unexpected response code: 500 (No cluster leader)" in out
    return out, tokens


@pytest.mark.parametrize("arguments", [(), ("web",), ("-format=json",)])
def test_status_shows_the_cause_after_one_wait(arguments):
    out, tokens = status(*arguments)
    assert "log-set-aside" in out and "findings-hidden" not in out
    assert tokens == ["admin", "recovery"]


def test_status_with_an_explicit_token_waits_once_and_uses_no_other():
    out, tokens = status("-token=mine")
    assert "findings-hidden" in out and tokens == ["mine"]


def test_status_hides_the_findings_if_the_recovery_token_is_not_accepted(tmp_path):
    (tmp_path / "recovery.token").write_text("outdated")
    out, tokens = status()
    assert "findings-hidden" in out and tokens == ["admin", "outdated"]
