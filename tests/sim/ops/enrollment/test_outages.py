"""What an enrolled cluster tells its operators while leaders change and machines come and go."""

import asyncio
import json
from collections import Counter
from functools import partial

import pytest

from tests.sim.enrollment_support import ROUTES, remove, rotate, simulate


@pytest.mark.heavy
def test_leader_replaying_log_returns_no_stale_state():
    async def scenario(site):
        *servers, client = await site.whole()
        admin, generations = site.admin, set()
        client.kill()
        removal = await remove(site, client.name)
        for server in servers:
            server.kill()
        for server in servers:
            server.start()

        async def ask(server):
            await site.cluster.until("it runs", lambda: server.running, 30)
            for _ in range(20):
                status, text = await site.said(f"GET {ROUTES}machines", at=server, token=admin)
                if status == 200:
                    generations.add(json.loads(text)["Generation"])

        await asyncio.gather(*map(ask, servers))
        assert min(generations) >= removal["Generation"]

    simulate(scenario)


@pytest.mark.heavy
def test_leader_transfer_neither_fails_nor_duplicates_writes():
    async def scenario(site):
        nodes = await site.whole()
        admin, answers = site.admin, Counter()

        async def write(node, line):
            while not transfers.done():
                answers[line, (await site.said(line, "{}", at=node, token=admin))[0]] += 1

        async def transfer():
            for _ in range(3):
                await asyncio.sleep(0.05)
                await site.said("POST /v1/operator/raft/transfer-leader", at=nodes[3], token=admin)

        transfers, lines = asyncio.create_task(transfer()), ("PUT /v1/kv/a", "PUT /v1/session/create")
        await asyncio.gather(*(write(node, line) for node in nodes for line in lines))
        assert sum("leadership acquired" in line for line in site.log) == 4
        assert set(answers) == {(line, 200) for line in lines}
        assert len(await site.ok("GET /v1/session/list")) == answers[lines[1], 200]

    simulate(scenario)


@pytest.mark.heavy
def test_removing_the_leader_fails_no_write_at_other_agents():
    async def scenario(site):
        leader, *others = await site.whole()
        assert site.cluster.leader is leader
        admin, responses = site.admin, Counter()
        for node in others:
            site.world.network.set_link(leader.host, node.host, latency_s=0.01)

        async def write(node):
            while not removal.done():
                status, text = await site.said("PUT /v1/session/create", "{}", at=node, token=admin)
                responses["created" if status == 200 else text] += 1

        async def remove_leader():
            await asyncio.sleep(0.2)
            await remove(site, leader.name, at=others[0])

        removal = asyncio.create_task(remove_leader())
        await asyncio.gather(removal, *map(write, others * 3))
        assert set(responses) == {"created"}

    simulate(scenario)


@pytest.mark.heavy
def test_client_warns_about_its_renewal_in_an_outage_but_not_in_a_rolling_restart():
    async def scenario(site):
        *servers, _ = await site.whole()

        def warnings():
            return [line for line in site.log if "WARN" in line and "cannot renew the enrollment" in line]

        for server in servers * 3:
            await server.stop()
            server.start()
            await asyncio.sleep(5)
        assert warnings() == []
        for server in servers:
            server.kill()
        await asyncio.sleep(5)
        assert "connection refused" in warnings()[0]

    simulate(scenario)


async def finding_actions(site, node):
    """The actions by kind."""
    return {
        finding["Kind"]: finding["Action"]
        for finding in (await site.ok("GET /v1/status/diagnosis", at=node))["Findings"]
    }


@pytest.mark.heavy_variants
@pytest.mark.parametrize("is_removed", [False, True], ids=["missed a rotation", "removed"])
def test_single_use_of_old_gossip_key_is_not_reported(is_removed):
    async def scenario(site):
        server = await site.found()
        client = await site.join(await site.token())
        client.kill()
        await (remove(site, client.name) if is_removed else rotate(site, "gossip"))
        await site.settled()
        client.start()
        await asyncio.sleep(10)
        assert any("No installed keys" in line for line in site.log)
        assert await finding_actions(site, server) == {}

    simulate(scenario)


@pytest.mark.gate
def test_persistent_wrong_gossip_key_is_reported_with_fix():
    async def scenario(site):
        server = await site.found()
        site.cluster.add("stranger", "10.0.0.9", server=False, retry_join=["10.0.0.1"]).start()
        await asyncio.sleep(45)
        action = (await finding_actions(site, server))["gossip-key-wrong"]
        assert "enroll" in action and "`encrypt`" not in action

    simulate(scenario)


@pytest.mark.heavy
def test_removal_lists_revoked_join_tokens():
    async def scenario(site):
        await site.found()
        shared_token, _ = await site.token(), await site.token()
        first, second = await site.join(shared_token), await site.join(shared_token)
        (used_token_id,) = [row["ID"] for row in (await site.ok(f"GET {ROUTES}tokens"))["Tokens"] if row["Uses"]]
        assert (await remove(site, first.name))["RevokedTokens"] == [used_token_id]
        assert not (await remove(site, second.name))["RevokedTokens"]

    simulate(scenario)


@pytest.mark.heavy
def test_login_url_survives_attempt_without_leader():
    async def scenario(site):
        first, *other_servers, _ = await site.whole()
        code = (await site.ok("POST /v1/internal/ui/login-code", at=first))["Code"].encode()
        for server in other_servers:
            server.kill()
        await asyncio.sleep(5)
        login = partial(site.said, "POST /v1/internal/ui/login", code, at=first, token="")
        assert await login() == (500, "No cluster leader")
        other_servers[0].start()
        await site.serving(first)
        assert [(await login())[0], (await login())[0]] == [200, 403]

    simulate(scenario)
