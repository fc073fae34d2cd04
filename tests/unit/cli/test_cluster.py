"""`cluster`: which token it sends, and what it shows of the servers' answers."""

import io
import json

import pytest

from pyconsul_agent.cli.commands import cluster
from pyconsul_agent.cli.http_api import API, Response
from pyconsul_agent.cli.main import main
from pyconsul_agent.wire.join_token import JoinToken, digest_of

TOKEN = JoinToken("client", "ab" * 32, bytes(24))


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a command against answers in their order; gives code, output, errors and (token, method, body) of each."""
    (tmp_path / "admin.token").write_text("secret\n")
    monkeypatch.setattr(cluster, "POLL_S", 0)

    def command(words, arguments, *answers):
        left, asked = list(answers), []

        def request(self, method, path, query=None, body=None):
            asked.append((self.connection.token, method, json.loads(body or "null")))
            answer = left.pop(0)
            return answer if isinstance(answer, Response) else Response(200, json.dumps(answer).encode())

        monkeypatch.setattr(API, "request", request)
        out, err = io.StringIO(), io.StringIO()
        line = ["cluster", *words.split(), f"-data-dir={tmp_path}", *arguments]
        return main(line, out=out, err=err, stdin=io.BytesIO(), environ={}), out.getvalue(), err.getvalue(), asked

    return command


def progress(generation, stage, current, exposed=None):
    machines = [{"Name": name, "Alive": name == "a", "Current": name in current} for name in "ab"]
    return {"Generation": generation, "Stage": stage, "Machines": machines, "ExposedTokens": exposed}


def test_a_new_token_is_alone_on_standard_output(run):
    asked = [("secret", "POST", {"Subject": "server", "TTL": 3600, "Uses": 2})]
    assert run("token", ["-server", "-ttl=1h", "-uses=2"], {"Token": "PYC1-x"}) == (0, "PYC1-x\n", "", asked)


def test_a_whole_token_is_revoked_by_its_id(run):
    *_, asked = run("token", [f"-revoke={TOKEN.text()}"], {"ID": "x", "Uses": 0})
    assert asked == [("secret", "DELETE", {"Subject": digest_of(TOKEN.secret)[:12]})]


def test_the_list_shows_ends_and_uses(run):
    row = {"ID": "abc", "Role": "client", "Ends": 0, "Uses": 1, "UsesMax": 2}
    assert run("token", ["-list"], {"Tokens": [row]})[1].endswith("abc  client  1970-01-01T00:00:00Z  1 of 2\n")


def test_an_agent_that_is_not_enrolled_is_named(run):
    code, _, err, _ = run("token", [], Response(404, b""))
    assert code == 1 and "not founded with `agent -init`" in err


def test_a_removal_lists_exposed_tokens_and_outlasts_the_change_of_the_admin_token(run):
    denied = Response(403, b"ACL not found")
    answers = progress(2, "shut", "", {"id": "mine"}), denied, denied, progress(3, "spread", "a"), progress(6, "", "")
    code, out, _, _ = run("remove", ["c"], *answers)
    assert code == 0
    assert out.splitlines()[1:] == [
        "  id  mine",
        "==> Shutting the machine out",
        "==> Handing out the new secrets",
        "    a",
        "a: up",
        "b: away, it catches up when it returns",
        "Removed c",
    ]


def test_a_removal_whose_answer_is_lost_with_the_removed_server_is_asked_again(run):
    assert run("remove", ["c"], Response(500, b"EOF"), progress(2, "shut", ""), progress(6, "", ""))[0] == 0
    code, _, err, _ = run("remove", ["c"], *[Response(500, b"no quorum")] * (cluster.REMOVAL_REPEATS_MAX + 1))
    assert (code, err) == (1, "Error: no quorum\n")
