"""`cluster`: which token it sends, and what it shows of the servers' answers."""

import io
import json
import time

import pytest

from pyconsul_agent.api.transport import Reply
from pyconsul_agent.cli.commands import cluster, cluster_machines, cluster_takeover
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.cli.main import main
from pyconsul_agent.structs.enrollment import UNDECIDED_ERROR
from pyconsul_agent.wire.join_token import JoinToken, secret_digest

TOKEN = JoinToken("client", "ab" * 32, bytes(24))


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a command against answers in their order; gives code, output, errors and (token, method, body) of each."""
    (tmp_path / "admin.token").write_text("secret\n")
    monkeypatch.setattr(cluster, "POLL_S", 0)

    def command(words, arguments, *answers, stdin=None):
        left, requests = list(answers), []

        def request(self, call):
            requests.append((self.connection.token, call.method, json.loads(call.body or "null")))
            answer = left.pop(0)
            if callable(answer):
                answer = answer()
            if isinstance(answer, BaseException):
                raise answer
            return answer if isinstance(answer, Reply) else Reply(200, 0, json.dumps(answer).encode())

        monkeypatch.setattr(API, "reply", request)
        out, err = io.StringIO(), io.StringIO()
        line = ["cluster", *words.split(), f"-data-dir={tmp_path}", *arguments]
        return (
            main(line, out=out, err=err, stdin=stdin or io.BytesIO(), environ={}),
            out.getvalue(),
            err.getvalue(),
            requests,
        )

    return command


def make_progress(generation, stage, current, exposed_tokens=None):
    machines = [{"Name": name, "Alive": name == "a", "Current": name in current} for name in "ab"]
    return {"Generation": generation, "Stage": stage, "Machines": machines, "ExposedTokens": exposed_tokens}


def test_token_command_sends_nothing_until_a_new_server_has_written_its_admin_token(run, tmp_path, monkeypatch):
    (tmp_path / "admin.token").unlink()
    (tmp_path / "enrollment.json").touch()
    (tmp_path / "raft").mkdir()
    monkeypatch.setattr(cluster.time, "sleep", lambda _: (tmp_path / "admin.token").write_text("secret\n"))
    code, _, _, requests = run("token", [], {"Token": "PYC1-x"})
    assert (code, [token for token, *_ in requests]) == (0, ["secret"])


def test_stdout_contains_only_new_token(run):
    expected_requests = [("secret", "POST", {"Subject": "server", "TTL": 3600, "Uses": 2})]
    assert run("token", ["-server", "-ttl=1h", "-uses=2"], {"Token": "PYC1-x"}) == (
        0,
        "PYC1-x\n",
        "",
        expected_requests,
    )


def test_token_creation_waits_for_starting_server(run):
    forbidden = Reply(403, 0, b"Permission denied")
    starting = APIError("connection refused"), Reply(500, 0, b"No cluster leader"), forbidden, forbidden
    assert run("token", [], *starting, {"Token": "PYC1-x"})[:3] == (0, "PYC1-x\n", "")
    code, _, errors, requests = run("token", ["-token=mine"], forbidden)
    assert (code, len(requests)) == (1, 1) and "Permission denied" in errors


def test_removal_succeeds_when_own_token_is_rotated(run):
    refusals = [Reply(403, 0, b"ACL not found")] * (cluster.REFUSED_POLLS_MAX + 1)
    code, out, errors, _ = run("remove", ["-token=old", "b"], make_progress(2, "shut", "a"), *refusals)
    assert (code, errors) == (0, "") and "copy the new admin.token" in out and out.endswith("Removed b\n")


def test_takeover_waits_for_clients_and_lists_lost_servers(run, monkeypatch):
    monkeypatch.setattr(cluster_takeover, "PROPAGATION_WAIT_S", 0)

    def machines(*current):
        roles = {"c1": "client", "s1": "server", "s4": "server"}
        return {"Machines": [{"Name": name, "Role": role, "Current": name in current} for name, role in roles.items()]}

    code, out, _, requests = run("takeover", [], machines(), machines("s4", "c1"))
    assert (code, [method for _, method, _ in requests]) == (0, ["POST", "GET"])
    assert "Servers that have not returned: s1. " in out and "Clients" not in out
    assert "No client is known to be missing. Run `troubleshoot` to confirm." in out


def test_takeover_reports_remaining_client_with_advice(run, monkeypatch):
    monkeypatch.setattr(cluster_takeover, "PROPAGATION_WAIT_S", 0)
    response = {"Machines": [{"Name": "c1", "Role": "client", "Alive": True, "Current": False}]}
    out = run("takeover", ["-wait=0s"], response, response)[1]
    assert "Clients that have not returned yet: c1\n" in out and "enroll it again" in out
    assert "No client is known" not in out


def test_machines_are_listed_as_a_table_and_as_json(run):
    web = {"Name": "web", "Role": "client", "Alive": False, "LastContact": 60, "JoinToken": "abc", "RetireAfter": 3600}
    response = {"Machines": [{"Name": "s1", "Role": "server", "Alive": True, "Release": "9.9"}, web]}
    assert run("machines", [], response)[1].splitlines() == [
        "Name  Role    Status  Release  Last contact          Join token",
        "s1    server  alive   9.9      now                   -",
        "web   client  absent  -        1970-01-01T00:01:00Z  abc (ephemeral, 1h)",
    ]
    rows = json.loads(run("machines", ["-format=json"], response)[1])
    assert [(machine["Name"], machine["Role"], machine["RetireAfter"]) for machine in rows] == [
        ("s1", "server", None),
        ("web", "client", "1h"),
    ]


def test_retire_waits_for_gossip_and_continues_after_a_refusal(run, monkeypatch):
    monkeypatch.setattr(cluster_machines, "RETRY_S", 0)
    undecided, alive = Reply(500, 0, UNDECIDED_ERROR.encode()), Reply(500, 0, b"b is alive")
    answers = undecided, {"Name": "a", "Role": "client"}, alive, {"Name": "c", "Role": ""}
    code, out, errors, _ = run("retire", ["a", "b", "c", "-token=mine"], *answers)
    assert (code, out) == (1, "Retired a\nc is already retired\n")
    assert "Waiting until gossip" in errors and "cannot retire b: b is alive" in errors


class Terminal(io.BytesIO):
    def isatty(self):
        return True


def test_removal_shows_plan_in_dry_run_and_before_prompt(run):
    plan = {"Name": "b", "Role": "client", "Alive": False, "RevokedTokens": ["abc"], "EndedCredentials": None}
    code, out, _, requests = run("remove", ["b", "-dry-run"], plan)
    assert (code, len(requests)) == (0, 1) and "join tokens: abc" in out and "`cluster retire b`" in out
    code, _, errors, requests = run("remove", ["b"], plan, stdin=Terminal(b"\n"))
    assert (code, len(requests)) == (1, 1) and "Remove b? [y/N] Nothing was removed" in errors
    assert run("remove", ["b"], plan, make_progress(2, "", "a"), stdin=Terminal(b"y\n"))[1].endswith("Removed b\n")
    assert run("remove", ["-yes", "b"], make_progress(2, "", "a"), stdin=Terminal())[0] == 0


@pytest.mark.parametrize("flags", ["-retire-after=1h", "-ephemeral -server", "-ephemeral -retire-after=0s"])
def test_conflicting_ephemeral_token_flags_are_rejected(run, flags):
    code, _, _, requests = run("token", flags.split())
    assert (code, requests) == (1, [])


def test_rotate_admin_waits_for_token_to_reach_running_servers(run):
    def servers(*, is_current):
        return {"Generation": 3, "Machines": [{"Role": "server", "Alive": True, "Current": is_current}]}

    answers = servers(is_current=False), servers(is_current=False), servers(is_current=True)
    code, out, _, requests = run("rotate admin", [], *answers)
    assert (code, len(requests)) == (0, 3) and out.startswith("Replaced admin.token")


def test_revoking_full_token_uses_its_id(run):
    *_, requests = run("token", [f"-revoke={TOKEN.text()}"], {"ID": "x", "Uses": 0})
    assert requests == [("secret", "DELETE", {"Subject": secret_digest(TOKEN.secret)[:12]})]


def test_token_list_shows_expiry_and_uses(run):
    row = {"ID": "abc", "Role": "client", "Ends": 0, "Uses": 1, "UsesMax": 2}
    assert run("token", ["-list"], {"Tokens": [row]})[1].endswith("abc  client  1970-01-01T00:00:00Z  1 of 2\n")
    tokens = json.loads(run("token", ["-list", "-format=json"], {"Tokens": [row | {"RetireAfter": 600}]})[1])
    terms = {"Uses": 1, "UsesMax": 2, "Ephemeral": True, "RetireAfter": "10m"}
    assert tokens == [{"ID": "abc", "Role": "client", "Expires": "1970-01-01T00:00:00Z", **terms}]


@pytest.mark.parametrize("command", ["token", "credentials"])
def test_json_flag_without_list_is_rejected_early(run, command):
    assert run(command, ["-format=json"]) == (1, "", "-format=json needs -list\n", [])


def test_token_command_on_unenrolled_cluster_points_to_agent_init(run):
    code, _, err, _ = run("token", [], Reply(404, 0, b""))
    assert code == 1 and "not created with `agent -init`" in err


def test_removal_output_is_complete_despite_admin_token_rotation(run):
    forbidden = Reply(403, 0, b"ACL not found")
    answers = (
        make_progress(2, "shut", "", {"id": "mine"}),
        forbidden,
        forbidden,
        make_progress(3, "spread", "a"),
        make_progress(6, "", ""),
    )
    code, out, _, _ = run("remove", ["c"], *answers)
    assert code == 0
    assert out.splitlines()[1:] == [
        "  id  mine",
        "==> Revoking the machine's access",
        "==> Distributing the new secrets",
        "    a",
        "a: up",
        "b: offline, will catch up when it returns",
        "Removed c",
    ]


def test_removal_is_retried_after_lost_response(run):
    assert run("remove", ["c"], Reply(500, 0, b"EOF"), make_progress(2, "shut", ""), make_progress(6, "", ""))[0] == 0
    code, _, err, _ = run("remove", ["c"], *[Reply(500, 0, b"no quorum")] * (cluster.REMOVAL_REPEATS_MAX + 1))
    assert (code, err) == (1, "Error: no quorum\n")


ISSUED_CREDENTIALS = {
    "Datacenter": "dc1", "Domain": "consul", "Authority": "ca", "Certificate": "cert", "Ends": 86400,
    "Servers": ["10.0.0.1:8301"], "GossipKey": "gossip-secret", "AgentToken": "agent-secret", "DNSToken": "dns-secret",
}  # fmt: skip
HOLDERS = [
    {"Name": "ann", "Role": "https", "Alive": False, "Current": True, "Ends": 86400},
    {"Name": "real", "Role": "consul", "Alive": True, "Current": False, "Ends": 1},
]


def read_files(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


@pytest.mark.parametrize(("flags", "file"), [([], "consul.json"), (["-https"], "https.env")])
def test_credentials_are_private_and_show_expiry(run, tmp_path, flags, file):
    code, out, _, requests = run(
        "credentials", ["x", "-out", f"{tmp_path}/x", "-installed=/etc/x", *flags], ISSUED_CREDENTIALS
    )
    modes = {path.name: path.stat().st_mode & 0o777 for path in (tmp_path / "x").iterdir()}
    assert (code, modes) == (0, dict.fromkeys(("ca.pem", "cert.pem", "key.pem", file), 0o600))
    assert "/etc/x/key.pem" in read_files(tmp_path / "x")[file]
    assert "expire at 1970-01-02T00:00:00Z, or earlier after `cluster rotate" in out and "-secret" not in out
    assert "PRIVATE" not in str(requests)


def test_credentials_command_refuses_nonempty_directory_and_reuses_key(run, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    assert run("credentials", ["x", f"-out={first}"], Reply(500, 0, b"EOF"))[0] == 1
    key = read_files(first)["key.pem"]
    assert run("credentials", ["x", f"-out={first}"], ISSUED_CREDENTIALS)[0] == 0
    original_files = read_files(first)
    for flags, cause in (([], "is not empty"), ([f"-renew={first}"], "is not empty"), (["-renew=/none"], "no such")):
        code, _, err, requests = run("credentials", ["x", f"-out={first}", *flags])
        assert (code, requests, read_files(first)) == (1, [], original_files) and cause in err
    (first / "key.pem").write_text(key, "utf-16", newline="\r\n")
    assert run("credentials", ["x", f"-out={second}", f"-renew={first}"], ISSUED_CREDENTIALS)[0] == 0
    assert original_files["key.pem"] == read_files(second)["key.pem"] == key


def test_rotate_and_credentials_list_show_expired_holders(run):
    in_progress, done = ({"Generation": 2, "Stage": stage, "Machines": HOLDERS} for stage in ("spread", ""))
    assert run("rotate gossip", [], in_progress, done)[1].splitlines() == [
        "Rotation does not update these credential holders, so they need new files from `cluster credentials`: real",
        "==> Distributing the new secrets",
        "ann: its credentials are valid until 1970-01-02T00:00:00Z",
        "real: its credentials have expired; it cannot connect until you renew them with `cluster credentials -renew`",
        "Rotated the gossip key",
    ]
    assert "real  consul  its credentials have expired" in run("credentials", ["-list"], done)[1]
    holders = json.loads(run("credentials", ["-list", "-format=json"], done)[1])
    assert [(holder["Name"], holder["Valid"]) for holder in holders] == [("ann", True), ("real", False)]
    assert holders[0]["Expires"] == "1970-01-02T00:00:00Z"


def test_stale_state_is_not_treated_as_completed_removal(run):
    code, out, _, requests = run(
        "remove", ["c"], make_progress(5, "shut", ""), make_progress(4, "", ""), make_progress(9, "", "")
    )
    assert (code, len(requests)) == (0, 3) and "Removed c" in out


def test_server_removal_lists_peerings_to_renew(run):
    in_progress = make_progress(2, "shut", "") | {"ExposedPeerings": ["lab", "shop"]}
    assert (
        "establish a new token for each: lab, shop\n" in run("remove", ["c"], in_progress, make_progress(6, "", ""))[1]
    )


def test_server_removal_names_the_dns_links_that_grant_too_much(run):
    in_progress = make_progress(2, "shut", "") | {"ExcessDNSLinks": ['policy "all"', 'role "ops"']}
    out = run("remove", ["c"], in_progress, make_progress(6, "", ""))[1]
    assert 'These grant more than DNS needs: policy "all", role "ops". ' in out


def test_removal_reports_revoked_join_token(run):
    out = run("remove", ["c"], make_progress(2, "shut", "") | {"RevokedTokens": ["abc"]}, make_progress(6, "", ""))[1]
    assert out.startswith("Join tokens known to the removed machine were revoked: abc. ")


def test_removal_without_leader_fails_fast_with_advice(run):
    code, _, err, requests = run("remove", ["c"], Reply(500, 0, b"No cluster leader"))
    assert (code, len(requests)) == (1, 1) and err.startswith("Error: No cluster leader; run `troubleshoot` to see why")


def test_slow_stage_prints_wait_reason_once(run):
    slow, leaderless = (
        [make_progress(2, "spread", "")] * 2 * cluster.QUIET_POLLS,
        [Reply(500, 0, b"No cluster leader")] * 2,
    )
    out = run("rotate ca", [], *slow, *leaderless, make_progress(5, "", ""))[1]
    assert out.splitlines()[1:4] == ["    (waiting for a)", "    (waiting for a leader)", "a: up"]


def test_interrupted_rotation_reports_that_it_continues(run):
    code, _, err, _ = run("rotate ca", [], make_progress(2, "spread", ""), KeyboardInterrupt())
    assert (code, err) == (130, "Interrupted. The operation continues on the servers.\n")


@pytest.mark.parametrize(
    "line",
    [
        ["agent", "-retry-join", "-join-token", TOKEN.text()],
        ["cluster", "token", f"-ttl={TOKEN.text()}"],
        ["cluster", TOKEN.text()],
        ["members", f"-token-file={TOKEN.text()}"],
        ["members", "-token-file=5535b392-eac6-40e6-a8fd-67d2e58394d0"],
    ],
    ids=["after an empty variable", "as a value", "as a command", "as a file", "an ACL token as a file"],
)
def test_misplaced_token_is_not_echoed(line):
    out = io.StringIO()
    assert main(line, out=out, err=out, environ={}) != 0
    assert out.getvalue() and line[-1][-12:] not in out.getvalue()


def test_timeout_or_leader_loss_reports_unknown_outcome(run, monkeypatch):
    monkeypatch.setattr(cluster, "SLOW_NOTICE_AFTER_S", 0)

    def late_failure():
        time.sleep(0.5)
        return Reply(500, 0, b"leadership lost while committing log")

    code, _, errors, _ = run("rotate admin", [], late_failure)
    assert code == 1 and "may take effect later, even if you interrupt" in errors
    assert errors.endswith("the change may still take effect. Run the command again to be sure\n")


@pytest.mark.parametrize("role", ["server", "client"])
def test_removing_or_retiring_a_server_mentions_its_history(run, role):
    machine = {"Name": "b", "Role": role, "Alive": False, "RevokedTokens": None, "EndedCredentials": None}
    removal = {**make_progress(2, "", "a"), "KnewBackupKey": role == "server"}
    texts = (
        run("remove", ["b", "-dry-run"], machine)[1],
        run("remove", ["b"], removal)[2],
        run("retire", ["b"], machine)[2],
    )
    assert ["`history`" in text for text in texts] == [role == "server"] * 3
