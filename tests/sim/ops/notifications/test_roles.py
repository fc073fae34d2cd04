"""A database that is registered once for each role is quiet while healthy, and reports a lost primary."""

import asyncio
import json
from datetime import datetime
from unittest.mock import patch

import pytest

from pyconsul_agent.ops.monitoring.problems.vacancies import WRITES_BURST, WRITES_PER_S
from pyconsul_agent.server.metadata_tables import VACANCIES
from tests.sim.alerts_support import in_office, on_one_server
from tests.support.acl_cluster import API, simulate

pytestmark = pytest.mark.heavy

ROLES = ("primary", "replica")
NO_PRIMARY = "Service db has no healthy instance with the role primary."
NO_ROLE = "Service db has a process that holds none of its roles."
QUIET_S = 70


class Database:
    """Three machines in the catalog. `a` starts as the primary."""

    def __init__(self, office, name_of=lambda role: "db"):
        self.office = office
        self.name_of = name_of

    async def start(self):
        for node, role in (("a", "primary"), ("b", "replica"), ("c", "replica")):
            await self.become(node, role)
        return self

    async def write(self, node, **parts):
        await self.office.ok(self.office.n1, "PUT /v1/catalog/register", {"Node": node, "Address": "10.1.0.1", **parts})

    async def register(self, node, role, status, **fields):
        service = {"ID": role, "Service": self.name_of(role), "Port": 5432, "Meta": {"pyconsul-role": role}} | fields
        await self.write(
            node, Service=service, Check={"Name": service["ID"], "ServiceID": service["ID"], "Status": status}
        )

    async def become(self, node, current):
        """Report both checks of a machine. `current` is None if its database is down."""
        for role in sorted(ROLES, key=lambda role: role != current):
            await self.register(node, role, "passing" if role == current else "critical")

    async def set_node_check(self, node, name, status="critical"):
        await self.write(node, Check={"Name": name, "Status": status})

    async def listed(self):
        return await self.office.ok(self.office.n1, "GET /v1/status/problems")

    async def problems(self):
        return await self.office.problems(self.office.n1)

    async def standbys(self):
        return sorted(f"{row['Node']}/{row['ServiceID']}" for row in (await self.listed()).get("Standbys", ()))


def with_database(scenario, **options):
    async def whole(office):
        await scenario(await Database(office, **options).start(), office)

    on_one_server(whole, {"severity": "critical"})


def test_switchover_is_quiet_and_lost_primary_is_one_incident():
    async def scenario(db, office):
        assert await db.problems() == []
        assert await db.standbys() == ["a/replica", "b/primary", "c/primary"]
        assert len(await office.ok(office.n1, "GET /v1/health/service/db?passing")) == 3
        await db.become("a", "replica")
        assert await db.problems() == [("critical", NO_PRIMARY)]
        await asyncio.sleep(20)
        await db.become("b", "primary")
        await asyncio.sleep(QUIET_S)
        assert office.messages == []

        await db.become("b", None)
        await asyncio.sleep(QUIET_S)
        assert [message["Summary"] for message in office.messages] == [NO_PRIMARY]
        await db.become("b", "primary")
        await office.until_sent(2)
        assert (
            office.messages[1]["Summary"] == "Service db has recovered: 3 of 3 instances pass, not counting standbys."
        )

    with_database(scenario)


def test_dead_standby_and_lost_primary_are_sent_during_an_open_incident():
    async def scenario(db, office):
        await db.register("d", "", "critical", ID="plain")
        await office.until_sent(1)
        assert office.messages[0]["Summary"] == "Service db is failing on 1 of 7 instances."
        await db.become("c", None)
        await office.until_sent(2)
        assert office.messages[1]["Summary"] == NO_ROLE
        assert (
            office.messages[1]["Details"][0] == "The process on c fails the checks of all its roles: primary, replica."
        )
        assert await db.standbys() == ["a/replica", "b/primary"]
        await db.become("a", "replica")
        await office.until_sent(3)
        assert office.messages[2]["Summary"] == NO_PRIMARY
        assert len({message["Incident"] for message in office.messages}) == 1

    with_database(scenario)


def test_process_is_a_node_an_address_and_a_port_under_any_name():
    async def scenario(db, office):
        await db.become("c", None)
        assert sorted(summary for _, summary in await db.problems()) == [
            NO_ROLE.replace("db", "db-primary"),
            NO_ROLE.replace("db", "db-replica"),
        ]
        await db.register("c", "primary", "critical", Address="10.1.0.1")  # its node's address
        assert len(await db.problems()) == 2
        for other_process in ({"Port": 5433}, {"Address": "10.1.0.2"}):
            await db.register("c", "primary", "critical", **other_process)
            assert await db.problems() == []

    with_database(scenario, name_of=lambda role: f"db-{role}")


def test_instance_with_a_warning_holds_its_role():
    async def scenario(db, office):
        await db.register("a", "primary", "warning")
        assert await db.problems() == [("warning", "Service db is failing on 1 of 6 instances.")]

    with_database(scenario)


def test_failing_node_checks_are_the_machines_problem():
    async def scenario(db, office):
        for status in ("warning", "critical"):
            await db.set_node_check("c", "disk", status)
            assert await db.problems() == [(status, "Node c has failing checks.")]
        await db.set_node_check("a", "serfHealth")
        assert {"Node a has failed.", NO_PRIMARY} < {summary for _, summary in await db.problems()}

    with_database(scenario)


def test_drained_standby_may_stop_and_does_not_hide_a_lost_primary():
    async def scenario(db, office):
        await db.write(
            "c", Check={"Name": "_service_maintenance:replica", "ServiceID": "replica", "Status": "critical"}
        )
        await db.become("c", None)
        await db.set_node_check("b", "_node_maintenance")
        await db.register("d", "replica", "passing")
        await asyncio.sleep(5)
        assert await db.problems() == []
        await db.become("a", "replica")
        assert await db.problems() == [("critical", NO_PRIMARY)]

    with_database(scenario)


def test_drained_primary_is_listed_and_becomes_a_warning_after_an_hour():
    async def scenario(db, office):
        await asyncio.sleep(5)
        await db.set_node_check("a", "_node_maintenance")
        await db.become("a", None)
        listed = await db.listed()
        summary = "Service db has the holder of its role primary in maintenance."
        assert (listed["Problems"], [row["Summary"] for row in listed["Maintenance"]]) == ([], [summary])
        await asyncio.sleep(3610)
        assert await db.problems() == [("warning", f"{summary} This has lasted for more than an hour.")]
        assert office.messages == []

    with_database(scenario)


def test_drained_primary_that_was_switched_off_does_not_hide_the_loss_of_its_successor():
    async def scenario(db, office):
        await db.set_node_check("a", "serfHealth", "passing")
        await db.set_node_check("a", "_node_maintenance")
        await db.set_node_check("a", "serfHealth")  # its own checks keep their last results
        await asyncio.sleep(5)
        assert await db.problems() == []
        await db.become("b", "primary")
        await asyncio.sleep(5)
        await db.become("b", "replica")
        assert await db.problems() == [("critical", NO_PRIMARY)]

    with_database(scenario)


def test_health_summary_has_the_roles_that_a_reader_of_services_and_nodes_may_see():
    async def scenario(db, office):
        rules = 'node "b" { policy = "read" } service "db" { policy = "read" }'
        policy = await office.ok(office.n1, "PUT /v1/acl/policy", {"Name": "b", "Rules": rules})
        secret = (await office.ok(office.n1, "PUT /v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}))["SecretID"]
        api = API(office.site.env.net, office.n1)
        summary = await api.ok("GET /v1/internal/ui/health-summary", token=secret)
        assert summary["Standbys"] == [{"Node": "b", "ServiceID": "primary", "ServiceName": "db"}]
        assert summary["RoleProblems"] == []
        await db.become("a", None)
        summary = await api.ok("GET /v1/internal/ui/health-summary", token=secret)
        assert summary["Standbys"] == []
        assert [(row["Summary"], row["Details"]) for row in summary["RoleProblems"]] == [(NO_PRIMARY, [])]
        (vacancy,) = summary["Vacancies"]
        assert (vacancy["Node"], vacancy["ServiceID"], vacancy["Reason"], bool(vacancy["Since"])) == ("", "", "", True)

    with_database(scenario)


def test_token_sees_only_the_standbys_and_nodes_that_it_may_read():
    async def scenario(db, office):
        rules = 'agent_prefix "" { policy = "read" } node "b" { policy = "read" } service "db" { policy = "read" }'
        policy = await office.ok(office.n1, "PUT /v1/acl/policy", {"Name": "b", "Rules": rules})
        token = await office.ok(office.n1, "PUT /v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
        await db.become("c", None)
        listed = await API(office.site.env.net, office.n1).ok("GET /v1/status/problems", token=token["SecretID"])
        assert listed["Standbys"] == [{"Node": "b", "ServiceID": "primary", "ServiceName": "db"}]
        assert [(row["Summary"], row["Details"]) for row in listed["Problems"]] == [(NO_ROLE, [])]

    with_database(scenario)


@pytest.mark.parametrize(("drained", "is_lost"), [("n4", False), ("n5", True)])
def test_machine_that_left_in_maintenance_excuses_only_the_role_that_it_held(drained, is_lost):
    async def scenario(office):
        for node, status in ((office.n4, "passing"), (office.n5, "critical"), (office.servers[0], "critical")):
            service = {"Name": "pg", "Meta": {"pyconsul-role": "primary"}, "Check": {"TTL": "10h", "Status": status}}
            await office.ok(node, "PUT /v1/agent/service/register", service)
        machine = getattr(office, drained)
        await office.ok(machine, "PUT /v1/agent/maintenance?enable=true")
        await asyncio.sleep(5)
        await machine.leave()
        await asyncio.sleep(10)
        if is_lost:
            await office.set(office.n4, "pg", "fail")
        await asyncio.sleep(5)
        expected = [("critical", NO_PRIMARY.replace("db", "pg"))] if is_lost else []
        assert await office.problems(office.servers[0]) == expected

    in_office(scenario)


@pytest.mark.parametrize(
    ("is_ephemeral", "steps", "is_lost"),
    [
        (True, "drain fail", False),
        (True, "fail drain", False),
        (True, "fail", True),
        (True, "drain fail undrain", True),
        (False, "drain fail", True),
    ],
)
def test_drained_instance_excuses_its_role_after_its_machine_has_left_only_if_that_is_ephemeral(
    is_ephemeral, steps, is_lost
):
    paths = {
        "drain": "service/maintenance/pg?enable=true",
        "undrain": "service/maintenance/pg?enable=false",
        "fail": "check/fail/service:pg",
    }

    async def scenario(office):
        site, server = office.site, office.n1
        holder = await site.join(await site.token(RetireAfter=3600 if is_ephemeral else 0))
        for node, status in ((holder, "passing"), (server, "critical")):
            service = {"Name": "pg", "Meta": {"pyconsul-role": "primary"}, "Check": {"TTL": "10h", "Status": status}}
            await office.ok(node, "PUT /v1/agent/service/register", service)
        await asyncio.sleep(5)
        for step in steps.split():
            await office.ok(holder, f"PUT /v1/agent/{paths[step]}")
            await asyncio.sleep(5)
        await holder.leave()
        await asyncio.sleep(5)
        lost = ("critical", NO_PRIMARY.replace("db", "pg"))
        assert (lost in await office.problems(server)) == is_lost
        vacancy = await vacancy_at(office, server)
        await server.stop()
        server.start()
        await site.serving(server)
        assert (lost in await office.problems(server), await vacancy_at(office, server)) == (is_lost, vacancy)

    on_one_server(scenario, {})


@pytest.mark.parametrize("only_passing", [False, True])
def test_instance_that_warns_holds_its_role_only_if_dns_returns_it(only_passing):
    async def scenario(site):
        api = await site.server(dns_config={"only_passing": only_passing})

        async def problems_with(*statuses):
            for node, status in zip("ab", statuses, strict=True):
                service = {"Service": "db", "Meta": {"pyconsul-role": "primary"}}
                check = {"Name": "primary", "ServiceID": "db", "Status": status}
                registration = {"Node": node, "Address": "10.1.0.1", "Service": service, "Check": check}
                await api.ok("PUT /v1/catalog/register", registration)
            listing = await api.ok("GET /v1/status/problems")
            return NO_PRIMARY in json.dumps(listing), len(listing.get("Standbys", ()))

        assert await problems_with("passing", "warning") == (False, only_passing)
        assert await problems_with("warning", "warning") == (only_passing, 0)

    simulate(scenario)


async def vacancy_at(office, node):
    """The last holder's node, the reason, and the Unix time, as this agent lists them."""
    (row,) = (await office.ok(node, "GET /v1/status/problems"))["Vacancies"]
    return row["Node"], row["Reason"], datetime.fromisoformat(row["Since"]).timestamp()


def test_every_server_and_the_alert_name_the_first_failure_whatever_restarts_afterwards():
    async def scenario(office):
        site = office.site
        for node, status in ((office.n4, "passing"), (office.n5, "critical")):
            service = {"Name": "pg", "Meta": {"pyconsul-role": "primary"}, "Check": {"TTL": "10h", "Status": status}}
            await office.ok(node, "PUT /v1/agent/service/register", service)
        await asyncio.sleep(5)
        await office.set(office.n4, "pg", "fail")
        failed_at = site.now
        await office.until_sent(1)
        expected = await vacancy_at(office, office.n5)
        assert expected == ("n4", "disk full", pytest.approx(failed_at, abs=1))
        since = (await office.ok(office.n5, "GET /v1/status/problems"))["Vacancies"][0]["Since"]
        assert office.messages[0]["Details"][0] == f"pg on n4 held the role primary until {since}: disk full"

        await office.n5.leave()
        office.n5.start()
        await site.serving(office.n5)
        await office.n4.leave()
        for server in office.servers:
            await server.stop()
            server.start()
            await site.serving(server)
        assert [await vacancy_at(office, server) for server in office.servers] == [expected] * 3

    in_office(scenario)


def test_vacancy_that_the_leader_had_no_time_to_store_survives_its_crash():
    async def scenario(office):
        office.n1 = office.n5
        db = await Database(office).start()
        await asyncio.sleep(5)
        leader = office.site.cluster.leader
        await db.set_node_check("a", "disk")
        failed_at = office.site.now
        assert VACANCIES.values(leader.server.monitoring.store.tables) == []
        await leader.stop()
        await office.site.serving(office.n5)
        assert await vacancy_at(office, office.n5) == ("a", "(no output)", pytest.approx(failed_at, abs=1))

    in_office(scenario)


def test_next_holder_replaces_the_last_and_a_role_that_was_never_held_has_none():
    async def scenario(db, office):
        await db.register("c", "backup", "critical")
        assert "Vacancies" not in await db.listed()
        await office.ok(office.n1, "PUT /v1/catalog/deregister", {"Node": "a"})
        await asyncio.sleep(20)
        assert (await vacancy_at(office, office.n1))[:2] == ("a", "it was deregistered")
        await db.become("b", "primary")
        await db.become("b", "replica")  # before the leader has deleted the stored vacancy
        assert await vacancy_at(office, office.n1) == ("b", "(no output)", pytest.approx(office.site.now, abs=1))

    with_database(scenario)


def test_holder_that_changes_its_role_is_not_called_deregistered():
    async def scenario(db, office):
        await db.register("a", "replica", "passing", ID="primary")
        assert (await vacancy_at(office, office.n1))[:2] == ("a", "it was registered again without that role")

    with_database(scenario)


def test_restore_keeps_the_present_vacancy():
    async def scenario(db, office):
        await db.become("a", "replica")
        await asyncio.sleep(5)
        snapshot = await office.site.snapshot()
        await db.become("b", "primary")
        await db.become("b", "replica")
        await asyncio.sleep(5)
        await office.ok(office.n1, "PUT /v1/snapshot", snapshot)
        await asyncio.sleep(5)
        assert (await vacancy_at(office, office.n1))[0] == "b"

    with_database(scenario)


def test_quiet_roles_write_nothing_and_flapping_ones_a_bounded_amount():
    async def scenario(site):
        api = await site.server()

        async def report(node, status):
            service = {"Service": "db", "Meta": {"pyconsul-role": "primary"}}
            check = {"Name": "primary", "ServiceID": "db", "Status": status}
            await api.ok(
                "PUT /v1/catalog/register", {"Node": node, "Address": "10.1.0.1", "Service": service, "Check": check}
            )

        with (
            patch.object(VACANCIES, "put", wraps=VACANCIES.put) as put,
            patch.object(VACANCIES, "delete", wraps=VACANCIES.delete) as delete,
        ):
            await report("a", "passing")
            await report("b", "critical")
            await asyncio.sleep(60)
            assert put.call_count + delete.call_count == 0
            for status in ("critical", "passing") * 150:
                await report("a", status)
                await asyncio.sleep(2)
            assert WRITES_BURST < put.call_count + delete.call_count <= 2 * (WRITES_BURST + 600 * WRITES_PER_S)
        assert VACANCIES.values(site.cluster.leader.server.monitoring.store.tables) == []

    simulate(scenario)
