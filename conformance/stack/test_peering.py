"""The page on cluster peering works as it is printed, between two enrolled clusters."""

import re

import pytest

from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.recipes import complete_recipe
from conformance.stack.second_cluster import api, start_shop
from tests.support.processes import ROOT
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

OFFICE_DB, SHOP_DB, TILL = "192.0.2.10", "192.0.2.20", "192.0.2.21"
OUTAGE = "OUTPUT -p tcp --dport 8503 -j DROP"
FAILING_WITHIN_S = 120


def assert_shown(output):
    """The page shows these lines as the output of a command."""
    page = (ROOT / "docs" / "guides" / "peering.md").read_text()
    assert output.strip()
    for line in output.splitlines():
        assert f"\n    {line}\n" in page


def register(server, service, address, status="passing"):
    check = {"Name": "up", "ServiceID": service, "Status": status}
    node = {"Node": f"{service}-host", "Address": address}
    api(server, "PUT /v1/catalog/register", {**node, "Service": {"Service": service, "Port": 80}, "Check": check})


def until_resolved(machine, name, *addresses):
    def resolved():
        return machine.run(f"dig @127.0.0.1 -p 8600 +short {name}").split()

    wait_for(lambda: resolved() == list(addresses), f"{name} at {machine}", every_s=0.5, detail=resolved)


def peering_state(server):
    (peering,) = api(server, "GET /v1/peerings")
    return peering["State"]


def finding_kinds(server):
    return [finding["Kind"] for finding in api(server, "GET /v1/status/diagnosis")["Findings"]]


def connect(page, office, shop, client):
    register(office, "db", OFFICE_DB)
    register(office, "api", "192.0.2.11")
    register(shop, "db", SHOP_DB)
    register(shop, "till", TILL)
    page.run("generate-token", office, {"> peering.token": "> peering.token 2> generated.txt"})
    assert_shown(office.path("generated.txt").read_text())
    assert office.path("peering.token").stat().st_mode & 0o077 == 0
    assert_shown(page.run("establish", shop))
    assert_shown(page.run("services export", office))
    until_resolved(office, "till.service.shop.peer.consul", TILL)
    until_resolved(client, "api.service.office.consul", "192.0.2.11")
    assert_shown(page.run("db.service.office.peer.consul", client))
    until_resolved(client, "db.service.consul", SHOP_DB)


def fail_over(page, shop, client):
    page.run("/v1/query", shop)
    assert page.run("db.query.consul", client) == f"{SHOP_DB}\n"
    register(shop, "db", SHOP_DB, "critical")
    until_resolved(client, "db.query.consul", OFFICE_DB)


def lose_the_connection(page, office, shop, client):
    shop.run(f"iptables -A {OUTAGE}; iptables -A INPUT -p tcp --sport 8503 -j DROP")
    register(office, "db", OFFICE_DB, "critical")
    wait_for(lambda: peering_state(shop) == "FAILING", "the peering fails", timeout_s=FAILING_WITHIN_S, every_s=1)
    row = r"office +FAILING +2 +1 +\d+[sm] +10\.0\.0\.\d:8503: no response"
    wait_for(
        lambda: re.search(row, page.run("peering list", shop)),
        "the list names the cause",
        every_s=3,
        detail=lambda: page.run("peering list", shop),
    )
    wait_for(lambda: "peering-failing" in finding_kinds(shop), "a finding", timeout_s=FAILING_WITHIN_S, every_s=1)
    until_resolved(client, "db.query.consul", OFFICE_DB)  # as last seen, although it has failed
    shop.run("iptables -F")
    until_resolved(client, "db.query.consul")
    assert peering_state(shop) == "ACTIVE"


def delete(page, office, shop, client):
    assert_shown(page.run("peering delete", office))
    until_resolved(client, "api.service.office.peer.consul")
    until_resolved(office, "till.service.shop.peer.consul")
    wait_for(lambda: peering_state(shop) == "TERMINATED", "the peer has learned of it", every_s=1)
    wait_for(lambda: "peer-unknown" in finding_kinds(office), "the exports are reported", every_s=1)
    wait_for(lambda: ":8503" not in office.run("ss -Hltn"), "the port is closed", every_s=1)


def test_enrolled_peering_handles_failover_outage_and_deletion(lan):
    program("dig")
    cluster = EnrolledCluster(lan, with_client=False)
    shop, client = start_shop(cluster)
    cluster.until_well()
    office = next(server for server in cluster.servers if server is not cluster.leader())
    with complete_recipe("peering") as page:
        connect(page, office, shop, client)
        fail_over(page, shop, client)
        lose_the_connection(page, office, shop, client)
        delete(page, office, shop, client)
    register(office, "db", OFFICE_DB)  # the test has made both instances fail
    register(shop, "db", SHOP_DB)
    cluster.until_status_passes()
    shop.until_status_passes()
