"""`troubleshoot`: what is said about an agent that is not in its cluster."""

import io
import json
import re
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from pyconsul_agent.cli import recovery_token
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import troubleshoot
from pyconsul_agent.cli.commands.troubleshoot import AgentObservations, dial_member, dns_fault, find_faults
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.installer import systemd
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sync import Agent
from pyconsul_agent.version import VERSION
from tests.support.certificates import Authority, ServerFiles
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.golden_support import CLOSED
from tests.unit.cli.installer.systemd_support import fake_system

WELL = {
    "name": "a", "node_id": "1", "is_server": False, "members": {"a": 1, "s": 1}, "leader": "10.0.0.1:8300",
    "reason": "", "catalog": {"a": "1", "s": "2"}, "health": "passing", "address": "10.0.0.7",
}  # fmt: skip
REFUSED_SERVER = {"is_server": True, "has_acls": True, "is_refused": True, "findings": [], "members": {"a": 1}}
ISOLATED = {"members": {"a": 1, "gone": 4}, "leader": "", "catalog": {}, "reason": "No known Consul servers"}


@pytest.mark.parametrize(
    ("change", "faults"),
    [
        ({}, []),
        ({"is_server": True, "members": {"a": 1}, "catalog": {"a": "1"}}, []),
        ({"leader": "", "reason": "no quorum"}, ["there is no leader: no quorum"]),
        ({"leader": "", "reason": "missing: s (DialRefused: dial tcp: refused)"}, [r"s \(dial tcp: refused\)"]),
        (ISOLATED, ["cannot reach any of the members that it knows", "no leader: No known Consul servers"]),
        ({**ISOLATED, "members": {"a": 1}}, ["has not found other members and has no join address", "no leader"]),
        ({**ISOLATED, "dialled": {"s1": "no such host"}}, ["configured to join s1: no such host", "no leader"]),
        (
            {**ISOLATED, "dialled": {"s1": None}, "join_error": "no installed keys could decrypt the message"},
            ["s1 responds, but does not accept this agent as a member: no installed keys could decrypt", "no leader"],
        ),
        ({"catalog": {"s": "2"}}, ["the node a is not in the catalog yet"]),
        ({"catalog": {"a": "9", "s": "2"}}, [r"another node is named a \(ID 9\)"]),
        ({"has_acls": True, "members": {"a": 1}}, ["needs node:read on all nodes"]),
        ({"has_acls": True, **ISOLATED}, ["cannot reach any of the members", "no leader"]),
        ({**REFUSED_SERVER, "is_follower": True}, ["follows the leader, but gossip shows no other members yet"]),
        ({**REFUSED_SERVER, "is_follower": True, "members": {"a": 1, "s": 1}}, []),
        (REFUSED_SERVER, []),
        ({"is_refused": True, "catalog": {}}, ["the servers do not recognize the token"]),
        (
            {**ISOLATED, "dialled": {"s:8500": None}, "join_error": "2 errors occurred:\n\t* a: EOF\n\t* b: EOF\n\n"},
            [r"as a member: a: EOF; b: EOF\Z", "s:8500 uses the usual port for HTTP", "no leader"],
        ),
        ({"catalog": {}}, ["whether ACLs are enabled on the servers"]),
        ({"leader": ""}, ["no leader: run this command on a server"]),
        (
            {"leader": "", "join_error": "1 error occurred:\n\t* Member 'b' has conflicting node ID '1' with this\n\n"},
            [r"copied from another\? Member 'b' has conflicting node ID '1' with this\Z", "no leader"],
        ),
        ({"leader": "", "join_error": "connection refused"}, ["no leader"]),
        ({"health": "critical"}, [r"cannot reach this agent.* advertises 10\.0\.0\.7\. .* restart the agent"]),
        ({"members": {"a": 1, "s": 1, "t": 1}}, ["these members are not in the catalog yet: t"]),
    ],
)
def test_fault_messages_include_cause(change, faults):
    messages = find_faults(AgentObservations(**{**WELL, **change}))
    assert len(messages) == len(faults)
    for text, pattern in zip(messages, faults, strict=True):
        assert re.search(pattern, text), text


def test_dial_uses_explicit_or_pool_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        assert dial_member(f"127.0.0.1:{port}", 1) == f"port {port}: connection refused"
        listener.listen()
        assert dial_member("127.0.0.1", port) is None
        assert dial_member(f"127.0.0.1:{port}", 1) is None
        assert dial_member(f"[127.0.0.1]:{port}", 1) is None


def agent(answers):
    """Answers of an agent by path; others are refused."""

    def answer(method, target, body, headers):
        path = target.partition("?")[0]
        return (200, json.dumps(answers[path]).encode()) if path in answers else (500, b"No cluster leader")

    return answer


SELF = {
    "Config": {"NodeName": "a", "NodeID": "1", "Server": True},
    "DebugConfig": {"RetryJoinLAN": [], "StartJoinAddrsLAN": [], "SerfPortLAN": 8301},
    "Stats": {"agent": {}},
}


IN_CLUSTER = {
    "/v1/agent/self": SELF,
    "/v1/agent/members": [
        {"Name": "a", "Status": 1, "Tags": {"build": "1.10.11:", "pyconsul": "0.11.0"}},
        {"Name": "b", "Status": 1, "Tags": {"build": "1.16.4:abc"}},
        {"Name": "c", "Status": 1, "Tags": {"build": "1.10.11:"}},
    ],
    "/v1/status/leader": "10.0.0.1:8300",
    "/v1/status/diagnosis": {"Reason": "", "Release": "0.11.0", "Findings": []},
    "/v1/status/problems": {"Problems": [], "Hidden": 0},
    "/v1/catalog/nodes": [{"Node": name, "ID": "1"} for name in "abc"],
    "/v1/health/node/a": [{"CheckID": "serfHealth", "Status": "passing"}],
}


def with_finding(severity):
    finding = {"Kind": "k", "Severity": severity, "Node": "b", "Summary": "So.", "Since": "then", "Action": "Do."}
    return finding, agent(IN_CLUSTER | {"/v1/status/diagnosis": {"Release": "0.11.0", "Findings": [finding]}})


def test_healthy_agent_passes():
    code, out, err, _ = run_command(["troubleshoot"], agent(IN_CLUSTER))
    assert (code, err) == (0, "")
    assert out.splitlines() == [
        "a is in a cluster of 3, its leader is 10.0.0.1:8300",
        "Consul 1.10.11: c", "Consul 1.16.4: b", "pyconsul 0.11.0: a", "all is well",
    ]  # fmt: skip


@pytest.mark.parametrize(("severity", "code"), [("critical", 1), ("warning", 0), ("unknown", 0)])
def test_only_critical_findings_fail_command(severity, code):
    finding, answer = with_finding(severity)
    exit_code, out, err, _ = run_command(["troubleshoot"], answer)
    assert (exit_code, err, "all is well" in out) == (code, f"{severity}: b: k since then\n    So.\n    Do.\n", False)
    exit_code, out, err, _ = run_command(["troubleshoot", "-format=json"], answer)
    assert (exit_code, err, json.loads(out)["Findings"]) == (code, "", [finding])


@pytest.mark.parametrize(("load_state", "is_cycle"), [("loaded", True), ("not-found", False), ("masked", False)])
def test_ordering_cycle_counts_only_units_that_can_start(tmp_path, monkeypatch, load_state, is_cycle):
    system = fake_system(tmp_path, monkeypatch)
    systemd.UNIT_FILE.touch()
    system.after = {systemd.UNIT: "certs.service", "certs.service": "vault.service", "vault.service": systemd.UNIT}
    system.load_states = {"vault.service": load_state}
    code, out, err, _ = run_command(["troubleshoot"], agent(IN_CLUSTER))
    assert (code, "ordering cycle with vault.service" in err, "all is well" in out) == (0, is_cycle, not is_cycle)


def test_failure_of_systemctl_is_reported_without_failing_command(tmp_path, monkeypatch):
    def fail(*command):
        raise Failure("Error: no bus")

    fake_system(tmp_path, monkeypatch)
    systemd.UNIT_FILE.touch()
    monkeypatch.setattr(systemd, "run_program", fail)
    code, out, err, _ = run_command(["troubleshoot", "-format=json"], agent(IN_CLUSTER))
    assert (code, json.loads(out)["Findings"]) == (0, [])
    assert err == "The order of systemd's units was not checked. Error: no bus\n"


def test_agent_without_findings_api_is_not_reported_healthy():
    code, out, err, _ = run_command(["troubleshoot"], agent(IN_CLUSTER | {"/v1/status/diagnosis": {"Reason": ""}}))
    assert (code, "all is well" in out) == (0, False)
    assert err.startswith("unknown: a: agent-unobserved since ")


@pytest.mark.parametrize(
    ("values", "environ", "tokens"),
    [
        ({}, {}, ["local", ""]),
        ({"http-addr": "[::1]:8500"}, {}, ["local", ""]),
        ({"http-addr": "10.0.0.1:8500"}, {}, [""]),
        ({"http-addr": "agent.example:8500"}, {}, [""]),
        ({}, {"CONSUL_HTTP_TOKEN": "mine"}, ["mine"]),
        ({"data-dir": "data", "http-addr": "10.0.0.1:8500"}, {"CONSUL_HTTP_TOKEN": "mine"}, ["local", "mine"]),
        ({"data-dir": "data", "token": "mine"}, {}, ["mine"]),
        ({"data-dir": "none"}, {}, [""]),
    ],
)
def test_recovery_token_is_used_explicitly_or_as_fallback(tmp_path, monkeypatch, values, environ, tokens):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "recovery.token").write_text("local\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(recovery_token, "DEFAULT_DATA_DIRS", ("missing", "data"))
    flags = {"data-dir": "", "token": "", "token-file": "", **values}
    problems = []
    apis = recovery_token.candidate_clients(
        Context(io.StringIO(), io.StringIO(), io.BytesIO(), environ, dict, flags), problems
    )
    assert [api.connection.token for api in apis] == tokens
    assert bool(problems) == (values.get("data-dir") == "none")


@pytest.mark.parametrize(("leader", "code"), [("10.0.0.1:8300", 0), ("", 1)])
def test_divergence_is_reported_with_and_without_leader(leader, code):
    answers = {
        "/v1/agent/self": SELF,
        "/v1/agent/members": [{"Name": "a", "Status": 1}],
        "/v1/status/leader": leader,
        "/v1/status/diagnosis": {"Divergence": ["one", "two"]},
        "/v1/catalog/nodes": [{"Node": "a", "ID": "1"}],
    }
    exit_code, _, err, _ = run_command(["troubleshoot"], agent(answers))
    assert (exit_code, re.findall(r"divergence since .*\n +(.*)", err)) == (code, ["one", "two"])


def test_restarted_follower_is_unhealthy_until_gossip_rejoins():
    answers = {
        "/v1/agent/self": {**SELF, "Stats": {"agent": {}, "raft": {"state": "Follower"}}},
        "/v1/agent/members": [{"Name": "a", "Status": 1}],
        "/v1/status/leader": "10.0.0.1:8300",
        "/v1/status/diagnosis": {"Findings": []},
        "/v1/catalog/nodes": [{"Node": "a", "ID": "1"}, {"Node": "b", "ID": "2"}],
    }
    assert run_command(["troubleshoot"], agent(answers))[:3] == (
        1, "", "the agent follows the leader, but gossip shows no other members yet: is port 8301 open?\n"
    )  # fmt: skip


def test_status_without_leader_does_not_report_missing_permission():
    def answer(method, target, body, headers):
        return (403, b"Permission denied") if "/diagnosis" in target else (500, b"No known Consul servers")

    out = run_command(["status", "-token=valid"], answer)[1]
    assert "cannot be checked without a leader" in out and "The token lacks" not in out


def test_isolated_agent_gets_advice():
    answers = {"/v1/agent/self": SELF, "/v1/agent/members": [{"Name": "a", "Status": 1}]}
    code, out, err, _ = run_command(["troubleshoot"], agent(answers))
    assert (code, out) == (1, "")
    assert err.splitlines()[-2:] == [
        "the agent has not found other members and has no join address: start it with -retry-join=<member address>"
        " or, if it has joined before, check that the servers are running",
        "there is no leader: the servers report no reason",
    ]


def test_advice_in_a_container_does_not_name_systemd():
    err = run_command(["members", f"-http-addr={CLOSED}"], PYCONSUL_ADDRESS_FILE="")[2]
    assert "docker logs" in err and "systemctl" not in err


def test_unreachable_agent_exits_1_with_advice():
    code, _, err, _ = run_command(["troubleshoot", f"-http-addr={CLOSED}"])
    assert code == 1
    assert err.startswith("no agent is responding: ")
    assert "connection refused. Check that the agent is running" in err
    assert "an invalid configuration or a `fatal error` in its log" in err


def test_untrusted_certificate_is_not_reported_as_stopped_agent(tmp_path):
    files = ServerFiles(tmp_path)
    (tmp_path / "other.pem").write_text(Authority("Other CA").pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    with context.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as listener:
        listener.settimeout(30)
        address = f"https://127.0.0.1:{listener.getsockname()[1]}"
        with ThreadPoolExecutor(1) as pool:
            pool.submit(listener.accept)
            code, _, err, _ = run_command(
                ["troubleshoot", f"-http-addr={address}", f"-ca-file={tmp_path / 'other.pem'}"]
            )
    assert code == 1
    assert err.startswith("a server responded, but its certificate is not accepted: ")
    assert "unknown authority. Check the CA" in err


def test_hung_agent_times_out(monkeypatch):
    monkeypatch.setattr(troubleshoot, "RESPONSE_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as paused:
        code, _, err, _ = run_command(["troubleshoot", f"-http-addr=127.0.0.1:{paused.getsockname()[1]}"])
    assert (code, '/v1/agent/self": no response in 0.05 s' in err) == (1, True)


def test_unreadable_catalog_is_not_reported_as_empty():
    answers = {path: answer for path, answer in IN_CLUSTER.items() if path != "/v1/catalog/nodes"}
    code, _, err, _ = run_command(["troubleshoot"], agent(answers))
    assert code == 1
    assert err.splitlines() == [
        "the leader is 10.0.0.1:8300, but the catalog cannot be read: Unexpected response code: 500 (No cluster leader)"
    ]


def test_http_429_fails_fast_naming_connection_limit(monkeypatch):
    monkeypatch.setattr(troubleshoot, "RATE_LIMIT_RETRY_S", 0.5)
    refusal = 429, b"Your IP is issuing too many concurrent connections, please rate limit your calls\n"
    started_at = time.monotonic()
    code, _, err, _ = run_command(["troubleshoot"], lambda *_: refusal)
    assert time.monotonic() - started_at < troubleshoot.RESPONSE_TIMEOUT_S / 2
    assert (code, "limits.http_max_conns_per_client" in err, "token" in err) == (1, True, False)


def test_rate_limit_is_not_reported_as_missing_leader(monkeypatch):
    monkeypatch.setattr(troubleshoot, "RATE_LIMIT_RETRY_S", 0.5)
    finding, respond_normally = with_finding("warning")

    def answer(method, target, body, headers):
        is_limited = target.startswith("/v1/status/leader")
        return (429, b"RPC rate limit exceeded") if is_limited else respond_normally(method, target, body, headers)

    code, _, err, _ = run_command(["troubleshoot"], answer)
    assert (code, finding["Summary"] in err, "rate limit" in err, "no leader" in err) == (1, True, True, False)


def test_denial_names_required_permissions():
    code, _, err, _ = run_command(["troubleshoot"], lambda *_: (403, b"Permission denied"))
    assert code == 1
    refusal, advice = err.splitlines()
    assert refusal == "the agent refused to report its status: Unexpected response code: 403 (Permission denied)"
    assert advice.startswith("use a token with agent:read and node:read")


def test_dns_check_accepts_a_node_with_only_an_ipv6_address():
    with Agent() as consul:
        consul.client.catalog.register("other", "fd00::7")
        observations = AgentObservations(**{**WELL, "name": "other"}, dns=str(consul.dns), domain="consul")
        assert dns_fault(observations) is None


def test_dns_check_looks_up_own_node():
    with Agent() as consul:
        assert run_command(["troubleshoot", f"-http-addr={consul.url}"])[:3:2] == (0, "")
        assert f"pyconsul={VERSION}" in run_command(["members", "-detailed", f"-http-addr={consul.url}"])[1]
        observations = AgentObservations(**{**WELL, "name": "other"}, dns=str(consul.dns), domain="consul")
        assert (
            dns_fault(observations)
            == f"but its DNS server at {consul.dns} cannot resolve its name: NXDOMAIN for other.node.consul"
        )
        assert dns_fault(replace(observations, is_enrolled=True)) is None
        assert "not valid in DNS" in dns_fault(replace(observations, name="x" * 64, is_enrolled=True))
        assert dns_fault(replace(observations, name="x" * 64)).endswith(
            f": a name that is not valid in DNS for {'x' * 64}.node.consul"
        )


@pytest.mark.parametrize(("servers", "promoted_at", "waited_s"), [(3, 12, 12), (3, 99, 25), (2, 12, 0)])
@pytest.mark.parametrize("kind", ["no-failure-tolerance", "server-missing"])
def test_wait_flag_waits_for_server_promotion(monkeypatch, kind, servers, promoted_at, waited_s):
    pauses = []
    monkeypatch.setattr(troubleshoot, "time", SimpleNamespace(monotonic=lambda: len(pauses), sleep=pauses.append))
    members = [{"Name": name, "Status": 1, "Tags": {"role": "consul"}} for name in "abc"[:servers]]
    warning = with_finding("warning")[0] | {"Kind": kind}

    def answer(*request):
        diagnosis = {"Release": VERSION, "Findings": [warning] if len(pauses) < promoted_at else []}
        return agent(IN_CLUSTER | {"/v1/agent/members": members, "/v1/status/diagnosis": diagnosis})(*request)

    code, out, _, _ = run_command(["troubleshoot", "-wait=30s"], answer)
    assert (code, len(pauses), "all is well" in out) == (0, waited_s, waited_s == promoted_at)


@pytest.mark.gate
def test_wait_flag_waits_for_a_critical_finding_that_appears_late(monkeypatch):
    pauses = []
    monkeypatch.setattr(troubleshoot, "time", SimpleNamespace(monotonic=lambda: len(pauses), sleep=pauses.append))
    silent = [with_finding("unknown")[0] | {"Kind": "agent-silent"}]
    findings_by_second = [silent] * 2 + [[with_finding("critical")[0]]] * 20 + [silent] * 2 + [[]]

    def answer(*request):
        diagnosis = {"Release": VERSION, "Findings": findings_by_second[len(pauses)]}
        return agent(IN_CLUSTER | {"/v1/status/diagnosis": diagnosis})(*request)

    code, out, _, _ = run_command(["troubleshoot", "-wait=60s"], answer)
    assert (code, len(pauses), "all is well" in out) == (0, 24, True)


def respond_or_404(answers):
    """Respond like `agent`, but with 404 for other paths."""
    return lambda method, target, *_: (200, answers[path]) if (path := target.split("?")[0]) in answers else (404, b"")


def test_agent_unable_to_list_problems_is_not_reported_healthy():
    older = respond_or_404(
        {path: json.dumps(body).encode() for path, body in IN_CLUSTER.items() if "problems" not in path}
    )
    code, out, err, _ = run_command(["troubleshoot"], older)
    assert (code, "all is well" in out) == (0, False)
    assert "unknown: Missing services and machines are not known" in out + err
    code, _, err, _ = run_command(["notify", "dismiss", "db"], older)
    assert code == 1 and "upgraded pyconsul agent" in err


@pytest.mark.parametrize("command", ["troubleshoot", "status"])
def test_nomad_is_not_mistaken_for_agent(command):
    nomad = respond_or_404({"/v1/agent/self": b'{"config": {}}', "/v1/status/leader": b'"127.0.0.1:4647"'})
    code, out, err, _ = run_command([command], nomad)
    assert code == 1 and "not from a Consul agent" in out + err and "4647" not in out


def with_lost_server(severity_by_kind, services=()):
    """Return an agent that reports the server `lost` in these findings, and as a problem."""
    texts = {"Node": "lost", "Summary": "So.", "Since": "then", "Action": "Do."}
    findings = [{**texts, "Kind": kind, "Severity": severity} for kind, severity in severity_by_kind.items()]
    problem = {
        "Kind": "node",
        "Name": "lost",
        "Severity": "critical",
        "Summary": "Node lost has failed.",
        "Details": [],
        "Action": "",
        "Services": services,
        "HasChecks": False,
    }
    responses = {
        "/v1/status/diagnosis": {"Release": "0.11.0", "Findings": findings},
        "/v1/status/problems": {"Problems": [problem]},
        "/v1/internal/ui/nodes": [{"Node": "a", "Services": [], "Checks": []}],
    }
    return agent(IN_CLUSTER | responses)


@pytest.mark.parametrize(
    ("command", "findings", "severity"),
    [
        ("troubleshoot", {"server-missing": "warning"}, "warning"),
        ("troubleshoot", {"server-silent": "critical", "server-missing": "warning"}, "critical"),
        ("status", {"server-missing": "warning"}, "critical"),
        ("status", {"server-silent": "critical", "server-missing": "warning"}, "critical"),
    ],
)
def test_lost_server_is_listed_once_with_the_severity_of_the_exit_code(command, findings, severity):
    code, out, err, _ = run_command([command], with_lost_server(findings))
    (line,) = (line.strip() for line in (out + err).splitlines() if "lost" in line)
    assert line.startswith(f"{severity}: lost: server-missing")
    assert code == (severity == "critical")
    document = json.loads(run_command([command, "-format=json"], with_lost_server(findings))[1])
    assert {finding["Kind"]: finding["Severity"] for finding in document["Findings"]} == findings
    assert len(document["Problems"]) == 1


@pytest.mark.parametrize("command", ["troubleshoot", "status"])
def test_problem_of_lost_server_is_still_listed_if_it_affects_services(command):
    _, out, err, _ = run_command([command], with_lost_server({"server-missing": "warning"}, services=["db"]))
    assert "critical: Node lost has failed." in out + err


@pytest.mark.parametrize(
    ("command", "kind", "node", "expected_code"),
    [
        ("status", "server-missing", "s3", 0),
        ("status", "server-silent", "s3", 0),
        ("status", "server-silent", "s2", 1),
        ("status", "writes-lost", "s3", 1),
        ("troubleshoot", "server-missing", "s3", 1),
    ],
)
def test_maintenance_excuses_only_the_absence_of_its_server_in_status(command, kind, node, expected_code):
    finding = with_finding("critical")[0] | {"Kind": kind, "Node": node}
    away = {"Kind": "node", "Name": "s3", "Severity": "maintenance", "Summary": "Node s3 is away for maintenance."}
    away |= {"Details": [], "Action": "", "Services": [], "HasChecks": False}
    responses = {
        "/v1/status/diagnosis": {"Release": VERSION, "Findings": [finding]},
        "/v1/status/problems": {"Problems": [], "Maintenance": [away]},
        "/v1/internal/ui/nodes": [{"Node": "a", "Services": [], "Checks": []}],
    }
    code, out, err, _ = run_command([command], agent(IN_CLUSTER | responses))
    assert code == expected_code
    assert f"{'critical' if code else 'warning'}: {node}: {kind}" in out + err
    assert away["Summary"] in out + err


def test_releases_are_sorted_by_number():
    members = [
        {"Name": name, "Status": 1, "Tags": {"build": "1.22.0:", "pyconsul": release}}
        for name, release in (("a", "0.10.0"), ("b", "0.9.0"), ("c", "0.10.0"))
    ]
    _, out, _, _ = run_command(["troubleshoot"], agent(IN_CLUSTER | {"/v1/agent/members": members}))
    assert "pyconsul 0.9.0: b\npyconsul 0.10.0: a, c\n" in out


@pytest.mark.gate
@pytest.mark.parametrize(("observed_at", "waited_s"), [(9, 9), (99, 20)])
def test_wait_flag_waits_briefly_for_what_is_not_observed(monkeypatch, observed_at, waited_s):
    pauses = []
    monkeypatch.setattr(troubleshoot, "time", SimpleNamespace(monotonic=lambda: len(pauses), sleep=pauses.append))
    finding = with_finding("unknown")[0] | {"Kind": "not-observed"}

    def answer(*request):
        diagnosis = {"Release": VERSION, "Findings": [finding] if len(pauses) < observed_at else []}
        return agent(IN_CLUSTER | {"/v1/status/diagnosis": diagnosis})(*request)

    code, _, _, _ = run_command(["troubleshoot", "-wait=60s"], answer)
    assert (code, len(pauses)) == (0, waited_s)


@pytest.mark.parametrize(
    ("settings", "is_open"),
    [
        ({}, True),
        ({"HTTPSAddrs": [], "HTTPAddrs": ["tcp://10.0.0.1:8500"]}, True),
        ({"HTTPSAddrs": ["tcp://127.0.0.1:8501", "tcp://[::1]:8501", "unix:///run/api.sock"]}, False),
        ({"EnableRemoteScriptChecks": False}, False),
        ({"ACLsEnabled": True}, False),
        ({"AllowWriteHTTPFrom": ["127.0.0.0/8"]}, False),
    ],
)
def test_script_checks_that_other_machines_can_register_are_a_warning(settings, is_open):
    config = {"EnableRemoteScriptChecks": True, "HTTPSAddrs": ["tcp://[::]:8501"], **settings}
    responses = IN_CLUSTER | {"/v1/agent/self": SELF | {"DebugConfig": config}}
    code, out, err, _ = run_command(["troubleshoot"], agent(responses))
    assert (code, "warning: a: script-checks-open" in err, "all is well" in out) == (0, is_open, not is_open)
