"""`ui`: the address that it prints, and what it says when there is none."""

import io
import json

import pytest

from pyconsul_agent.api.transport import Reply
from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.main import main

CODE = Reply(200, 0, b'{"Code": "once", "TTL": 300}')


def itself(**ui_config):
    return Reply(200, 0, json.dumps({"DebugConfig": {"UIConfig": ui_config}}).encode())


@pytest.fixture
def run(tmp_path, monkeypatch):
    (tmp_path / "admin.token").write_text("secret\n")

    def command(*answers):
        left, out, err = list(answers), io.StringIO(), io.StringIO()
        monkeypatch.setattr(API, "reply", lambda *_, **__: left.pop(0))
        code = main(["ui", f"-data-dir={tmp_path}"], out=out, err=err, stdin=io.BytesIO(), environ={})
        return code, out.getvalue(), err.getvalue()

    return command


@pytest.mark.parametrize("path", ["/ui/", "/a/b/", "/"])
def test_login_code_is_in_url_fragment(run, path):
    assert run(itself(Enabled=True, ContentPath=path), CODE)[:2] == (0, f"http://127.0.0.1:8500{path}#login=once\n")


def test_unenrolled_agent_gets_plain_url(run):
    code, out, err = run(itself(Enabled=True, ContentPath="/ui/"), Reply(404, 0, b""))
    assert (code, out) == (0, "http://127.0.0.1:8500/ui/\n")
    assert "does not log you in" in err


@pytest.mark.parametrize(
    ("answers", "cure"),
    [
        ([itself(Enabled=False)], "ui_config { enabled = true }"),
        ([Reply(403, 0, b"ACL not found")] * 2, "ACL not found; run this as root on a server"),
        ([itself(Enabled=True), Reply(403, 0, b"")], "provide a token with acl:write"),
    ],
)
def test_denial_gives_one_line_error_with_fix(run, answers, cure):
    code, out, err = run(*answers)
    assert (code, out, err.count("\n")) == (1, "", 1)
    assert cure in err
