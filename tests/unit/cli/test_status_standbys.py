"""`status` follows the servers' verdict on standbys."""

import json

from tests.unit.cli.commands_support import run_command

STANDBY = {"Node": "b", "ServiceID": "db", "ServiceName": "db"}


def check(status, service_id="db"):
    return {"CheckID": f"{service_id}-check", "Name": "", "ServiceID": service_id, "Status": status, "Output": "no"}


def node(name, *checks):
    return {
        "Node": name,
        "Address": "10.0.0.1",
        "Services": [{"ID": "db", "Service": "db", "Address": ""}],
        "Checks": checks,
    }


def status(*words, standbys, node_checks=()):
    replies = {
        "/v1/status/diagnosis": {"Leader": "s1", "Findings": []},
        "/v1/status/problems": {"Problems": [], "Standbys": standbys},
        "/v1/internal/ui/nodes": [node("a", check("passing")), node("b", check("critical"), *node_checks)],
    }

    def respond(method, target, body, headers):
        return 200, replies.get(target.partition("?")[0], {"Changes": []})

    code, out, _, _ = run_command(["status", *words], respond)
    return code, out


def test_standby_is_counted_and_listed_but_does_not_fail():
    code, out = status("db", standbys=[STANDBY])
    assert code == 0
    assert "Instances: 1 passing, 1 standby\n" in out
    assert "standby  db  b " in out
    document = json.loads(status("-format=json", standbys=[STANDBY])[1])
    assert (document["Failing"], [row["Node"] for row in document["Standbys"]]) == ([], ["b"])


def test_instance_that_the_servers_do_not_call_a_standby_fails():
    assert status(standbys=[])[0] == 1


def test_standby_fails_by_its_nodes_checks():
    code, out = status(standbys=[STANDBY], node_checks=[check("warning", "")])
    assert (code, "Instances: 1 passing, 1 warning\n" in out) == (0, True)
    assert status(standbys=[STANDBY], node_checks=[check("critical", "")])[0] == 1
