"""`peering establish` reads a token as people save it, and never prints it."""

import base64
import io
import json
import textwrap

import pytest

from pyconsul_agent.api.transport import Reply
from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.main import main

TOKEN = base64.b64encode(json.dumps({"CA": ["x" * 700]}).encode()).decode()
NOTICE = "The other cluster's servers must be able to reach 10.0.0.1:8503.\n"
FILES = {
    "BOM": f"{TOKEN}\n".encode("utf-8-sig"),
    "wrapped UTF-16 with CRLF": "\r\n".join(textwrap.wrap(TOKEN, 64)).encode("utf-16"),
    "notice after": f"{TOKEN}\n{NOTICE}".encode(),
    "notice before": f"{NOTICE}{TOKEN}\n".encode(),
}


def establish(path):
    out = io.StringIO()
    line = ["peering", "establish", "-token=t", "-name=office", "-format=json", f"-peering-token-file={path}"]
    return main(line, out=out, err=out, stdin=io.BytesIO(), environ={}), out.getvalue()


@pytest.mark.parametrize("form", FILES)
def test_only_token_is_sent_from_file(form, tmp_path, monkeypatch):
    sent_tokens = []

    def reply(self, call):
        assert call.target() == "/v1/peering/establish?await-imports=true"
        sent_tokens.append(json.loads(call.body)["PeeringToken"])
        return Reply(200, 0, b"{}")

    monkeypatch.setattr(API, "reply", reply)
    (tmp_path / "token").write_bytes(FILES[form])
    assert (establish(tmp_path / "token")[0], sent_tokens) == (0, [TOKEN])


def test_own_cluster_token_error_omits_status_code(tmp_path, monkeypatch):
    monkeypatch.setattr(API, "reply", lambda *_: Reply(500, 0, b'cannot create a peering within the same cluster "x"'))
    (tmp_path / "token").write_text(TOKEN)
    code, output = establish(tmp_path / "token")
    assert code == 1 and "in the other cluster" in output and "500" not in output


def test_token_passed_as_path_is_not_printed():
    code, output = establish(TOKEN)
    assert code == 1 and "takes a file name" in output and TOKEN[:20] not in output
