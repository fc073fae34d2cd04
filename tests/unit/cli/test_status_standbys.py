"""`status` follows the servers' verdict on standbys, and their record of a role's last holder."""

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


def status(*words, standbys, node_checks=(), vacancies=(), first="passing", changes=()):
    replies = {
        "/v1/status/diagnosis": {"Leader": "s1", "Findings": []},
        "/v1/status/problems": {"Problems": [], "Standbys": standbys, "Vacancies": vacancies},
        "/v1/internal/ui/nodes": [node("a", check(first)), node("b", check("critical"), *node_checks)],
    }

    def respond(method, target, body, headers):
        return 200, replies.get(target.partition("?")[0], {"Changes": changes})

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


def failed_at(check_id, time):
    return {"Op": "set", "CheckID": check_id, "Status": "critical", "PreviousStatus": "passing", "Time": time}


def failing_rows(**options):
    rows = json.loads(status("-format=json", standbys=[], **options)[1])["Failing"]
    return [(row["Node"], row["CheckID"], row["Since"]) for row in rows]


def test_later_failure_of_the_node_changes_neither_the_start_nor_the_reason():
    changes = [failed_at("db-check", "2027-01-01T09:00:00Z"), failed_at("-check", "2027-01-01T09:00:00.5Z")]
    node_checks = [check("critical", "")]
    assert failing_rows(node_checks=node_checks, changes=changes) == [("b", "db-check", "2027-01-01T09:00:00Z")]
    assert failing_rows(node_checks=node_checks, changes=changes[1:]) == [("b", "db-check", "")]


def test_last_holder_comes_first_with_the_start_of_the_vacancy():
    vacancy = {**STANDBY, "Since": "2027-01-01T08:00:00Z"}
    rows = failing_rows(first="critical", vacancies=[vacancy], changes=[failed_at("db-check", "2027-01-01T09:00:00Z")])
    assert rows == [("b", "db-check", "2027-01-01T08:00:00Z"), ("a", "db-check", "2027-01-01T09:00:00Z")]
