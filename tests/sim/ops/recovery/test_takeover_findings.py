"""What the findings and commands say during a trial, a restore and a recovery."""

import asyncio
import copy

import pytest

from pyconsul_agent.app.exit_codes import EXIT_REMOVED
from pyconsul_agent.sim.cluster import DATA_DIR
from tests.sim.backup_support import node_findings
from tests.sim.enrollment_support import ROUTES, remove, rotate, simulate
from tests.sim.takeover_support import QUIET, authority, cut_off, recover, restore, wait_until_leader


async def finding_severities(site, node):
    """Return the severity of each finding at a machine, by kind and node, the gravest first."""
    all_findings = (await site.ok("GET /v1/status/diagnosis", at=node))["Findings"] or ()
    return {(finding["Kind"], finding["Node"]): finding["Severity"] for finding in all_findings}


@pytest.mark.heavy
def test_restore_is_unhealthy_until_confirmed_and_clients_rejoin():
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        running, off = await site.join(await site.token()), await site.join(await site.token())
        archive = await site.snapshot()
        for node in (server, off):
            node.kill(power_loss=True)
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await asyncio.sleep(40)
        assert (await finding_severities(site, new))["takeover-unconfirmed", "n4"] == "warning"
        await site.ok(f"POST {ROUTES}takeover")
        await site.serving(running, within_s=60)
        await remove(site, "n1")
        await site.settled()
        await asyncio.sleep(6)
        assert await finding_severities(site, new) == {("client-not-returned", "n3"): "warning"}
        off.start()
        await site.serving(off, within_s=60)
        await asyncio.sleep(12)
        assert await finding_severities(site, new) == {}

    simulate(scenario)


@pytest.mark.heavy
def test_recovery_lists_waiting_client_first_and_stops_retired_servers():
    async def scenario(site):
        first, *lost_nodes = await site.whole(**QUIET)
        client = await site.join(await site.token())
        for node in (first, *lost_nodes):
            node.kill(power_loss=node in lost_nodes)
        recover(site, first)
        first.start()
        await wait_until_leader(site, first)
        await asyncio.sleep(30)
        assert next(iter(await finding_severities(site, first))) == ("takeover-unconfirmed", client.name)
        for node in lost_nodes:
            await site.ok(f"POST {ROUTES}retirement", {"Subject": node.name}, at=first)
        await site.serving(client, within_s=60)
        for node in lost_nodes:
            node.start()
        await site.cluster.until(
            "both stop", lambda: all(node.exit_codes[-1:] == [EXIT_REMOVED] for node in lost_nodes), 60
        )

    simulate(scenario)


@pytest.mark.heavy
def test_restored_server_reports_running_original_cluster():
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        client = await site.join(await site.token())
        archive = await site.snapshot()
        server.kill()
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await site.serving(client, within_s=30)
        cut_off(site, server)
        server.start()
        await wait_until_leader(site, server)
        site.world.network.heal()
        await asyncio.sleep(25)
        assert (await finding_severities(site, new))["takeover-contested", "n3"] == "critical"
        summary = (await node_findings(site, new))["takeover-contested"]
        assert "has split in two" in summary
        # The two servers poll each other, and the finding names the latest evidence.
        assert f"(at {server.ip}:8300)" in summary or f"(according to {server.name})" in summary
        server.kill()
        await asyncio.sleep(60)
        assert ("takeover-contested", "n3") not in await finding_severities(site, new)

    simulate(scenario)


@pytest.mark.heavy
def test_rejoined_client_does_not_wait_for_lost_servers_again():
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        client = await site.join(await site.token())
        archive = await site.snapshot()
        server.kill(power_loss=True)
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await asyncio.sleep(30)
        await site.ok(f"POST {ROUTES}takeover")
        await site.cluster.until("it joins", lambda: authority(site, client) == authority(site, new), 60)
        await site.ok(f"POST {ROUTES}takeover")
        await asyncio.sleep(4)
        assert site.grant(client)["Trust"]["Generation"] == site.grant(new)["Trust"]["Generation"]

    simulate(scenario)


@pytest.mark.heavy
def test_wiped_founder_is_advised_to_enroll():
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        await site.join(await site.token())
        server.kill()
        server.host.disk.wipe()
        server.init = True
        server.start()
        await wait_until_leader(site, server)
        await asyncio.sleep(40)
        token = site.read(server, "admin.token").strip()
        assert "reinstalled with -init" in (await site.said("GET /v1/status/diagnosis", at=server, token=token))[1]

    simulate(scenario)


@pytest.mark.gate
def test_restoring_future_dated_backup_warns_it_may_not_be_newest():
    async def scenario(site):
        server = await site.found()
        await asyncio.sleep(5)
        archive = await site.snapshot()
        server.kill()
        for behind_s, warnings in ((0, 0), (1800, 1)):
            trial = site.add()
            trial.host.wall_offset_s -= behind_s
            await wait_until_leader(site, restore(site, trial, archive, trial=True))
            assert sum("may not be the newest" in line for line in site.log) == warnings

    simulate(scenario)


@pytest.mark.gate
def test_trial_restore_ignores_missing_servers_and_rejects_removal():
    async def scenario(site):
        site.flags = QUIET
        await site.found()
        await site.join(await site.token())
        archive, admin = await site.snapshot(), site.admin
        trial = restore(site, site.add(), archive, trial=True)
        await wait_until_leader(site, trial)
        await asyncio.sleep(10)
        diagnosis = (await trial.agent.ask("GET", "/v1/status/diagnosis", token=admin)).body
        assert b'"trial"' in diagnosis and b"server-missing" not in diagnosis
        for method, route, subject in (
            ("DELETE", "machines", "n1"),
            ("POST", "retirement", "n2"),
            ("POST", "rotation", "ca"),
        ):
            body = f'{{"Subject": "{subject}"}}'.encode()
            response = await trial.agent.ask(method, f"{ROUTES}{route}", body=body, token=admin)
            assert b"would not affect production" in response.body

    simulate(scenario)


async def take_over(site, archive):
    """Restore the archive on a new machine, run `cluster takeover`, and wait as long as that command does."""
    new = restore(site, site.add(), archive)
    await wait_until_leader(site, new)
    await site.ok(f"POST {ROUTES}takeover")
    await asyncio.sleep(60)
    return new


async def is_current(site, node):
    """Return whether `cluster takeover` counts the machine as returned."""
    machines = (await site.ok(f"GET {ROUTES}machines"))["Machines"]
    return next(machine["Current"] for machine in machines if machine["Name"] == node.name)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("first", "remedy"), [("the same backup", "restore"), ("a later backup", "enroll"), ("a recovery", "restore")]
)
def test_client_of_other_restore_is_reported_until_fixed(first, remedy):
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        client = await site.join(await site.token())
        archive = await site.snapshot()
        await rotate(site, "admin")
        await site.settled()
        later_archive = await site.snapshot()
        server.kill()
        if first == "a recovery":
            await asyncio.sleep(5)
            recover(site, server)
            server.start()
        else:
            server = await take_over(site, archive if first == "the same backup" else later_archive)
        await site.serving(client)
        await asyncio.sleep(12)
        assert await is_current(site, client)
        newest = await site.snapshot()
        server.kill()

        stale = await take_over(site, archive)
        assert site.grant(client)["Trust"]["Generation"] >= site.grant(stale)["Trust"]["Generation"]
        assert stale.statuses()[client.name] == "alive"
        assert authority(site, client) == authority(site, server), "a replaced CA must not be trusted again"
        assert not await is_current(site, client)
        assert ("client-not-returned", client.name) in await finding_severities(site, stale)

        if remedy == "restore":
            stale.kill()
            await take_over(site, newest)
        else:
            await client.leave()
            await site.ok(f"POST {ROUTES}retirement", {"Subject": client.name})
            client.host.disk.wipe()
            client.join_token, client.flags["retry_join"] = await site.token(), [stale.ip]
            client.start()
        await site.serving(client)
        await asyncio.sleep(12)
        assert await is_current(site, client)
        assert ("client-not-returned", client.name) not in await finding_severities(site, site.cluster.leader)

    simulate(scenario)


@pytest.mark.heavy
def test_removed_sole_server_is_reported_when_it_restarts_as_leader():
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        archive = await site.snapshot()
        server.kill()
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await remove(site, "n1")
        await site.settled()
        server.flags["retry_join"] = [new.ip]
        server.start()
        await asyncio.sleep(20)
        body = (await site.said("GET /v1/status/diagnosis", at=new, token=site.read(new, "admin.token").strip()))[1]
        assert server.is_leader and new.is_leader
        assert "removed-server-running" in body and "The removed server n1 is running" in body

    simulate(scenario)


@pytest.mark.heavy
def test_client_ahead_of_reverted_server_is_reported_until_takeover():
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        client = await site.join(await site.token())
        files = site.files(server)
        names = [name for name in files.list_dir(DATA_DIR) if name.startswith("enrollment")]
        image = {name: files.read(f"{DATA_DIR}/{name}") for name in names}
        raft = copy.deepcopy(server.host.disk.store["raft"])
        await rotate(site, "gossip")
        await site.settled()
        server.kill()
        await asyncio.sleep(1)
        server.host.disk.store["raft"] = raft
        for name, data in image.items():
            files.write_atomic(f"{DATA_DIR}/{name}", data)
        files.remove_tree(f"{DATA_DIR}/serf")
        server.start()
        await asyncio.sleep(40)
        assert (await finding_severities(site, server))["servers-reverted", "n1"] == "critical"
        await site.ok(f"POST {ROUTES}takeover")
        await site.serving(client, within_s=90)
        await asyncio.sleep(10)
        assert ("servers-reverted", "n1") not in await finding_severities(site, server)

    simulate(scenario)


@pytest.mark.heavy
def test_expired_ephemeral_token_without_machines_stays_listed():
    async def scenario(site):
        await site.found(**QUIET)
        await site.token(TTL=60, RetireAfter=60)
        await asyncio.sleep(70)
        await site.token()
        assert len((await site.ok(f"GET {ROUTES}tokens"))["Tokens"]) == 2

    simulate(scenario)


@pytest.mark.heavy
def test_restored_server_counts_lost_servers_and_does_not_call_waiting_client_failed():
    async def scenario(site):
        lost_nodes = await site.whole(**QUIET)
        client = await site.join(await site.token())
        await asyncio.sleep(5)
        archive = await site.snapshot()
        for node in lost_nodes:
            node.kill(power_loss=True)
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await asyncio.sleep(10)
        problems = (await site.ok("GET /v1/status/problems", at=new))["Problems"]
        (problem,) = (problem for problem in problems if problem["Name"] == client.name)
        assert (problem["Severity"], problem["Summary"]) == ("critical", f"Node {client.name} is not in the cluster.")
        assert "If it is already running" in problem["Action"]
        findings = (await site.ok("GET /v1/status/diagnosis", at=new))["Findings"]
        summaries = [finding["Summary"] for finding in findings if finding["Kind"] == "server-missing"]
        assert ["(servers present: 1, missing: 3)" in summary for summary in summaries] == [True] * 3

    simulate(scenario)
