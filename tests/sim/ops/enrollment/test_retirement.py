"""`cluster retire`: what it ends, what it leaves alone, and that its records stay bounded."""

import asyncio
import json

import pytest

from pyconsul_agent.app.exit_codes import EXIT_REMOVED
from pyconsul_agent.ops.cluster.enrollment.server import retirement, stages
from tests.sim.enrollment_support import ROUTES, remove, simulate, trust_secrets
from tests.sim.fleet_support import accepted_credentials, copy_credentials, list_machines, retire
from tests.sim.takeover_support import QUIET, recover, restore, wait_until_leader


@pytest.mark.gate
def test_retiring_client_revokes_only_its_key_and_name():
    async def scenario(site):
        server = await site.found(**QUIET)
        token = await site.token()
        old = await site.join(token)
        disk, before, admin = copy_credentials(site, old), trust_secrets(site, server), site.admin
        assert await accepted_credentials(site, disk) == {"token", "certificate"}
        status, text = await retire(site, "n2")
        assert status == 500 and "n2 is alive" in text
        old.kill()
        assert "run `cluster retire n2`" in await site.refusal(site.add(token, name="n2"))
        assert json.loads((await retire(site, "N2"))[1]) == {"Name": "n2", "Role": "client"}
        await asyncio.sleep(1)
        assert await accepted_credentials(site, disk) == set()
        assert json.loads((await retire(site, "n2"))[1]) == {"Name": "n2", "Role": ""}
        assert "no machine of that name" in (await retire(site, "n9"))[1]
        await asyncio.sleep(10)
        assert set(server.statuses()) == {"n1"}
        assert [row["Node"] for row in await site.ok("GET /v1/catalog/nodes")] == ["n1"]
        new = await site.join(token, name="n2")
        old.start()
        await site.cluster.until("the old disk stops", lambda: not old.process.running, 30)
        assert old.exit_codes[-1] == EXIT_REMOVED
        await site.serving(new)
        assert (trust_secrets(site, server), site.admin) == (before, admin)

    simulate(scenario)


@pytest.mark.heavy
def test_retiring_server_removes_voter_and_keeps_secrets():
    async def scenario(site):
        first, _, retired, _ = await site.whole(**QUIET)
        token, before, admin = await site.token("server"), trust_secrets(site, first), site.admin
        disk = copy_credentials(site, retired)
        retired.kill(power_loss=True)
        assert (await retire(site, "n3"))[0] == 200
        await asyncio.sleep(1)
        assert await site.voters() == ["n1", "n2"]
        assert "n3" not in first.statuses()
        for line in (f"DELETE {ROUTES}machines", f"POST {ROUTES}removal-plan"):
            assert "n3 was retired, which does not replace" in (await site.said(line, {"Subject": "n3"}))[1]
        assert await accepted_credentials(site, disk) == set()
        await site.join(token, name="n3")
        await asyncio.sleep(20)
        assert await site.voters() == ["n1", "n2", "n3"]
        assert (trust_secrets(site, first), site.admin) == (before, admin)

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("way", ["restore", "recover"])
def test_lost_servers_can_be_retired_and_replaced_after_quorum_loss(way):
    async def scenario(site):
        *servers, client = await site.whole(**QUIET)
        archive, disk = await site.snapshot(), copy_credentials(site, servers[2])
        for server in servers:
            server.kill()
        if way == "restore":
            survivor = restore(site, site.add(), archive)
        else:
            recover(site, survivor := servers.pop(0))
            survivor.start()
        await wait_until_leader(site, survivor)
        await site.ok(f"POST {ROUTES}takeover")
        assert {(await retire(site, server.name))[0] for server in servers} == {200}
        await site.serving(client, within_s=90)
        await site.join(await site.token("server"), name="n3", retry_join=[survivor.ip])
        assert "certificate" not in await accepted_credentials(site, disk)
        await asyncio.sleep(20)
        assert await site.voters() == sorted([survivor.name, "n3"])
        assert set(await list_machines(site)) == set(survivor.statuses()) == {survivor.name, "n3", "n4"}
        findings = (await site.ok("GET /v1/status/diagnosis"))["Findings"]
        assert [finding for finding in findings if finding["Severity"] == "critical"] == []

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("retired_before_its_return", [False, True])
def test_client_forgets_retired_servers_unknown_to_restored_one(retired_before_its_return):
    async def scenario(site):
        *servers, client = await site.whole(**QUIET)
        archive = await site.snapshot()
        for server in servers:
            server.kill()
        await asyncio.sleep(60)
        assert {client.statuses()[server.name] for server in servers} == {"failed"}
        restored_server = restore(site, site.add(), archive)
        await wait_until_leader(site, restored_server)
        for server in servers if retired_before_its_return else ():
            assert (await retire(site, server.name))[0] == 200
        await site.ok(f"POST {ROUTES}takeover")
        await site.serving(client, within_s=90)
        for server in servers:
            assert (await retire(site, server.name))[0] == 200
        await asyncio.sleep(10)
        assert set(client.statuses()) == {restored_server.name, client.name}

    simulate(scenario)


@pytest.mark.gate
def test_retirement_does_not_refund_token_use():
    async def scenario(site):
        await site.found(**QUIET)
        token = await site.token(Uses=1)
        await (await site.join(token)).leave()
        assert (await retire(site, "n2"))[0] == 200
        assert "is used up" in await site.refusal(site.add(token))

    simulate(scenario)


@pytest.mark.gate
def test_last_contact_survives_restart():
    async def scenario(site):
        server = await site.found(**QUIET)
        client = await site.join(await site.token())
        alive = (await list_machines(site))["n2"]
        await client.leave()
        left = site.now
        await asyncio.sleep(retirement.RECORD_ABSENCE_AFTER_S + 10)
        await server.stop()
        server.start()
        await wait_until_leader(site, server)
        absent = (await list_machines(site))["n2"]
        assert not absent["Alive"] and left - 10 <= absent["LastContact"] <= left
        assert (absent["Release"], absent["JoinToken"]) == (alive["Release"], alive["JoinToken"])

    simulate(scenario)


@pytest.mark.gate
def test_removal_plan_lists_effects_and_changes_nothing():
    async def scenario(site):
        await site.found(**QUIET)
        await site.join(await site.token())
        await site.token()
        before = await site.ok(f"GET {ROUTES}machines")
        plan = await site.ok(f"POST {ROUTES}removal-plan", {"Subject": "n2"})
        assert (plan["Role"], plan["Alive"]) == ("client", True)
        assert (await site.ok(f"GET {ROUTES}machines"))["Generation"] == before["Generation"]
        client = site.cluster.nodes["n2"]
        assert "no quorum" in (await site.said(f"POST {ROUTES}removal-plan", {"Subject": "n1"}, at=client))[1]
        assert (await remove(site, "n2"))["RevokedTokens"] == plan["RevokedTokens"] != []

    simulate(scenario)


@pytest.mark.heavy
def test_gossip_key_rotation_is_deferred_and_done_once(monkeypatch):
    monkeypatch.setattr(retirement, "GOSSIP_KEY_KEPT_S", 30)

    async def scenario(site):
        server = await site.found(**QUIET)
        staying, departed = [await site.join(await site.token()) for _ in range(2)]
        before = trust_secrets(site, server)
        await departed.leave()
        await retire(site, "n3")
        await asyncio.sleep(25)
        assert trust_secrets(site, server) == before
        await asyncio.sleep(25)
        after = trust_secrets(site, server)
        assert after["ca"] == before["ca"] and not set(after["gossip"]) & set(before["gossip"])
        await asyncio.sleep(50)
        assert trust_secrets(site, staying) == trust_secrets(site, server) == after

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("restored", ["snapshot", "anew"])
def test_pruning_records_keeps_secrets_and_revocations(monkeypatch, restored):
    monkeypatch.setattr(stages, "REMOVED_KEYS_MAX", 2)

    async def scenario(site):
        server = await site.found(**QUIET)
        admin, backup_key, authority = site.admin, site.read(server, "backup.key"), trust_secrets(site, server)["ca"]
        retired_nodes = [await site.join(await site.token()) for _ in range(3)]
        archive, disk = await site.snapshot(), copy_credentials(site, retired_nodes[0])
        for node in retired_nodes:
            node.kill()
            await remove(site, node.name)
            await site.settled()
        await asyncio.sleep(10)
        assert len(site.grant(server)["Trust"]["Removed"]) == 1
        assert (site.admin, site.read(server, "backup.key")) == (admin, backup_key)
        assert trust_secrets(site, server)["ca"] == authority
        assert await accepted_credentials(site, disk) == set()
        if restored == "anew":
            archive = await site.snapshot()
        late_client = await site.join(await site.token())
        if restored == "anew":
            server.kill()
            server = restore(site, site.add(), archive)
            await wait_until_leader(site, server)
            retired_nodes[0].flags["retry_join"] = [server.ip]
            late_client.flags["retry_join"] = [server.ip]
            await late_client.stop()
            late_client.start()
        else:
            await site.ok("PUT /v1/snapshot", archive)
        await site.serving(late_client, within_s=90)
        retired_nodes[0].start()
        await site.cluster.until("the removed machine stops", lambda: not retired_nodes[0].process.running, 90)
        assert retired_nodes[0].exit_codes[-1] == EXIT_REMOVED
        assert not {"n2", "n3", "n4"} & set(await list_machines(site))

    simulate(scenario)
