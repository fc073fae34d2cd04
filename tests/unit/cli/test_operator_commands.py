"""`status`, `lock -show`, `lock -break`, `notify test`, JSON output, and lists that ACLs have emptied."""

import json
import time
import urllib.request

import pytest

from pyconsul_agent.sync import Agent, Cluster
from tests.support.acl import MANAGEMENT
from tests.support.waiting import wait_for
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.versioned_support import consul


@pytest.fixture(scope="module")
def agent():
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "agent": MANAGEMENT}}
    with Agent(node_name="n1", acl=acl) as running_agent:
        wait_for(lambda: run(running_agent, "catalog", "services")[1] == "consul\n")
        yield running_agent


def run(agent, *words, token=MANAGEMENT):
    return consul(str(agent.http), *words, CONSUL_HTTP_TOKEN=token)


def put(agent, path, body=None):
    data = json.dumps(body).encode()
    request = urllib.request.Request(
        f"http://{agent.http}/v1/{path}", data, {"X-Consul-Token": MANAGEMENT}, method="PUT"
    )
    with urllib.request.urlopen(request, timeout=10) as response:
        return json.loads(response.read() or "null")


def failing_checks(agent, *words):
    code, out, _ = run(agent, "status", "-format=json", *words)
    return code, [(row["Status"], row["ID"], row["Node"], row["Reason"]) for row in json.loads(out)["Failing"]]


def test_status_lists_failing_instance_until_drained_and_deregistered(agent):
    put(agent, "agent/service/register", {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
    assert failing_checks(agent) == (0, [])
    put(agent, "agent/check/fail/service:web?note=disk+full%1B%5B2J")
    wait_for(lambda: failing_checks(agent, "web") == (1, [("critical", "web", "n1", "disk full\x1b[2J")]))
    code, out, _ = run(agent, "status")
    assert out.startswith("Leader: n1\nNodes: 1  Services: 2  Instances: 1 passing, 1 critical\n")
    assert code == 1 and out.endswith("disk full\\x1b[2J\n") and time.strftime("%Y-") in out

    maint_result = run(agent, "maint", "-enable", "-node=n1", "-service=web", "-reason=repair")
    assert maint_result == (0, 'Service maintenance is now enabled for "web" on n1\n', "")
    assert failing_checks(agent) == (0, [("maintenance", "web", "n1", "repair")])
    entries = json.loads(run(agent, "maint", "-node=n1", "-format=json")[1])
    assert entries == [{"Node": "n1", "ServiceID": "web", "Reason": "repair"}]

    assert run(agent, "services", "deregister", "-node=n1", "-id=web") == (0, "Deregistered service: web\n", "")
    assert run(agent, "status", "web") == (
        1,
        "",
        'The service "web" has no instances, or ACLs hide it from this token\n',
    )


@pytest.mark.gate
def test_status_on_a_client_agent_names_the_leader():
    with Cluster(servers=1, clients=1) as cluster:
        assert run(cluster.clients[0], "status", "CONSUL")[1].startswith(f"Leader: {cluster.leader.name}\n")
        wait_for(lambda: run(cluster.clients[0], "status")[0] == 0)


def test_status_lists_services_without_agent_read_permission(agent):
    rules = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    put(agent, "acl/policy", {"Name": "catalog", "Rules": rules})
    token = put(agent, "acl/token", {"Policies": [{"Name": "catalog"}]})["SecretID"]
    code, out, _ = run(agent, "status", token=token)
    assert code == 0 and "1 passing" in out and "The token lacks agent:read" in out


@pytest.mark.parametrize(
    ("line", "needed"),
    [
        ("maint -enable -node=n1", "node:write"),
        ("services deregister -node=n1 -id=web", "service:write"),
        ("lock -show jobs", "key:read"),
        ("kv keep -none", "operator:write"),
        ("notify test", "operator:write"),
    ],
)
def test_denial_names_missing_token_or_permission(agent, line, needed):
    assert "No token was given" in run(agent, *line.split(), token="")[2]
    code, _, err = run(agent, *line.split(), token=put(agent, "acl/token", {})["SecretID"])
    assert code == 1 and f"This command requires a valid token with {needed}" in err


@pytest.mark.parametrize("line", ["maint -enable -node=", "maint -enable -node=n1 -service=", "maint -enable -node=n9"])
def test_empty_or_unknown_name_drains_nothing(agent, line):
    code, out, err = run(agent, *line.split())
    assert (code, out) == (1, "") and ("is empty" in err or 'no node "n9"' in err)
    assert failing_checks(agent) == (0, [])


def test_unknown_node_is_not_shown_as_out_of_maintenance(agent):
    code, out, err = run(agent, "maint", "-node=n9", "-format=json")
    assert (code, out) == (1, "") and 'no node "n9"' in err


def test_maintenance_reason_cannot_inject_terminal_escapes(agent):
    run(agent, "maint", "-enable", "-node=n1", "-reason=a\x1b[2Jb")
    stdout = run(agent, "maint", "-node=n1")[1]
    run(agent, "maint", "-disable", "-node=n1")
    assert "Reason: a\\x1b[2Jb\n" in stdout


def test_deregistering_an_unknown_service_does_not_claim_success(agent):
    _, out, err = run(agent, "services", "deregister", "-id=nope")
    assert out == "" and "nope" in err


@pytest.mark.parametrize("line", ["members", "catalog nodes", "catalog services", "intention list", "status"])
def test_empty_list_hints_at_missing_token(agent, line):
    _, out, err = run(agent, *line.split(), token="")
    assert out == "" and "token" in err


@pytest.mark.parametrize(
    "line",
    [
        "members",
        "info",
        "catalog nodes",
        "catalog services",
        "catalog datacenters",
        "config list -kind=service-defaults",
        "config explain retry_join",
        "kv get -recurse",
        "operator raft list-peers",
        "operator autopilot get-config",
    ],
)
def test_json_output_is_one_document(agent, line):
    words = line.split()
    insert_at = next((index for index, word in enumerate(words) if word.startswith("-") or "_" in word), len(words))
    code, out, _ = run(agent, *words[:insert_at], "-format=json", *words[insert_at:])
    assert code == 0 and isinstance(json.loads(out), list | dict)
    assert run(agent, *words[:insert_at], "-format=yaml", *words[insert_at:]) == (
        1,
        "",
        "Invalid format 'yaml': must be pretty or json\n",
    )


def test_lock_can_be_inspected_and_broken(agent):
    session = put(agent, "session/create", {"Name": "report"})["ID"]
    assert put(agent, f"kv/jobs/report/.lock?acquire={session}")
    holder = {"Key": "jobs/report/.lock", "Node": "n1", "Session": session, "Name": "report"}
    assert json.loads(run(agent, "lock", "-show", "-format=json", "jobs/report")[1]) == [holder]
    code, out, _ = run(agent, "lock", "-break", "jobs/report")
    assert code == 0 and session in out and "Destroyed" in out
    assert run(agent, "lock", "-show", "jobs/report") == (0, 'No session holds a lock at "jobs/report"\n', "")


def test_notify_test_fails_without_receivers(agent):
    code, _, err = run(agent, "notify", "test")
    assert code == 1 and "n1 has no receivers" in err


def test_notify_test_fails_if_any_receiver_fails():
    results = [{"Receiver": "first", "Error": ""}, {"Receiver": "second", "Error": "status 404"}]
    code, out, _, _ = run_command(
        ["notify", "test", "-token=t"], lambda *_: (200, {"Sender": "s1", "Results": results})
    )
    assert (code, out) == (1, "first: delivered\nsecond: failed: status 404\n")


def test_notify_test_warns_if_the_servers_cannot_report_every_problem():
    summary = "Problems are neither remembered nor sent to receivers while a server runs Consul before 1.9."
    problems = [
        {"Kind": "service", "Severity": "critical", "Summary": "Service db is missing.", "Action": ""},
        {"Kind": "cluster", "Severity": "unknown", "Summary": summary, "Action": "Upgrade or replace that server."},
    ]

    def respond(method, target, *_):
        if target.startswith("/v1/status/problems"):
            return 200, {"Problems": problems, "Hidden": 1}
        return 200, {"Sender": "s1", "Results": [{"Receiver": "first", "Error": ""}]}

    code, out, err, _ = run_command(["notify", "test", "-token=t"], respond)
    assert (code, out, err) == (0, "first: delivered\n", f"Warning: {summary} Upgrade or replace that server.\n")


def test_missing_token_hint_covers_hosts_and_containers(agent):
    err = run(agent, "members", token="")[2]
    assert "/var/lib/pyconsul/admin.token" in err and "/data/admin.token" in err


def test_status_and_maint_name_the_instances_of_a_service(agent):
    for port in (8001, 8002):
        put(agent, "agent/service/register", {"Name": "shop", "ID": f"shop-{port}", "Port": port})
    rows = [line.split() for line in run(agent, "status", "shop")[1].splitlines()[-2:]]
    assert [row[:3] for row in rows] == [["passing", "shop-8001", "n1"], ["passing", "shop-8002", "n1"]]
    for node in ([], ["-node=n1"]):
        code, _, err = run(agent, "maint", "-enable", "-service=shop", *node)
        assert code == 1 and err.endswith("The instances of that service are: shop-8001, shop-8002\n")
    for port in (8001, 8002):
        put(agent, f"agent/service/deregister/shop-{port}")


def test_status_shows_first_failure_output_until_dismissed(agent):
    put(agent, "agent/service/register", {"Name": "db", "Check": {"TTL": "1h"}})
    put(agent, "agent/check/fail/service:db?note=wrong+port")
    agent.advance("5s")
    wait_for(lambda: failing_checks(agent, "db") == (1, [("critical", "db", "n1", "wrong port")]))
    put(agent, "agent/service/deregister/db")
    code, out, _ = run(agent, "status", "db")
    assert code == 1 and "wrong port" in out and "`pyconsul notify dismiss db`" in out
    code, out, err = run(agent, "troubleshoot")
    assert code == 0 and "Service db is missing" in err and "all is well" not in out
    assert run(agent, "notify", "dismiss", "db") == (0, "The service db is no longer expected\n", "")
    assert failing_checks(agent) == (0, [])
    assert "not reported as missing" in run(agent, "notify", "dismiss", "db")[2]


def test_dismissal_of_several_services_continues_after_an_unknown_name(agent):
    node = {"Node": "external", "Address": "192.0.2.1"}
    for name in ("report", "import"):
        check = {"Name": name, "ServiceID": name, "Status": "critical"}
        put(agent, "catalog/register", {**node, "Service": {"Service": name}, "Check": check})
    put(agent, "catalog/deregister", node)
    code, out, err = run(agent, "notify", "dismiss", "report", "typo", "import")
    assert (code, out.count("is no longer expected"), '"typo" is not reported' in err) == (1, 2, True)
    assert failing_checks(agent) == (0, [])


def test_status_lists_a_starting_instance_and_fails_only_without_a_healthy_one(agent):
    put(agent, "agent/service/register", {"Name": "api", "ID": "old"})
    put(agent, "agent/service/register", {"Name": "api", "ID": "new", "Check": {"TTL": "1h"}})
    code, [row] = failing_checks(agent, "api")
    assert (code, row[:2]) == (0, ("critical", "new"))
    put(agent, "agent/service/deregister/old")
    assert failing_checks(agent, "api")[0] == 1
    put(agent, "agent/service/deregister/new")
    assert failing_checks(agent) == (0, [])
