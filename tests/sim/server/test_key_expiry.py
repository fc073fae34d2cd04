"""Keys that expire are deleted after their time, never earlier, and never after they were made permanent."""

import asyncio
import json

import pytest

from pyconsul_agent.serf import consul as tags
from pyconsul_agent.server.leader import key_expiry
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.wire.msgpack import build
from pyconsul_agent.wire.snapshot_records import iter_records
from tests.sim.cluster_support import another_leader, run_example
from tests.support.acl_cluster import rule, simulate
from tests.support.journal_api import get_changes, restart

YEAR_S = 365 * 86400


def now():
    return asyncio.get_running_loop().time()


async def key_exists(api, key):
    return (await api.ask(f"GET /v1/kv/{key}")).status == 200


async def assert_expires_between(api, key, at_least_s, at_most_s):
    await asyncio.sleep(at_least_s)
    assert await key_exists(api, key)
    await asyncio.sleep(at_most_s - at_least_s)
    assert not await key_exists(api, key)


def test_key_expires_and_renewal_resets_timer():
    async def scenario(site):
        api = await site.client(await site.server())
        assert await api.ok("PUT /v1/kv/a?expire-after=10s", "1") is True
        await api.ok("PUT /v1/kv/ignored?ttl=1s", "1")
        (before,) = await api.ok("GET /v1/kv/a")
        await asyncio.sleep(8)
        assert await api.ok("PUT /v1/kv-expiry/a?expire-after=10s", "1") is True
        assert await api.ok("PUT /v1/kv/a?expire-after=1s&cas=0", "2") is False
        assert await api.ok("PUT /v1/kv/a?cas=0", "2") is False
        assert await api.ok("GET /v1/kv/a") == [before]
        (expiry,) = await api.ok("GET /v1/kv-expiry/?recurse")
        assert (expiry["Key"], expiry["ExpireAfter"]) == ("a", "10s")
        await assert_expires_between(api, "a", 9.8, 10.5)
        assert (await get_changes(api, "key=a"))[-1]["Actor"] == "leader:key-expiry"
        assert await key_exists(api, "ignored")

    simulate(scenario)


def test_plain_write_clears_expiry():
    async def scenario(site):
        api = await site.server()
        session = (await api.ok("PUT /v1/session/create", {}))["ID"]
        keys = ("put", "cas", "txn", "lock", "deleted", "tree/a")
        for key in (*keys, "failed"):
            await api.ok(f"PUT /v1/kv/{key}?expire-after=5s", "v")
        await api.ok("PUT /v1/kv/put", "v")
        await api.ok(f"PUT /v1/kv/cas?cas={(await api.ok('GET /v1/kv/cas'))[0]['ModifyIndex']}", "v")
        await api.ok("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": "txn", "Value": "dg=="}}])
        await api.ok(f"PUT /v1/kv/lock?acquire={session}", "v")
        await api.ok("DELETE /v1/kv/deleted")
        await api.ok("DELETE /v1/kv/tree?recurse")
        failing = [{"KV": {"Verb": "set", "Key": "failed"}}, {"KV": {"Verb": "get", "Key": "absent"}}]
        assert (await api.ask("PUT /v1/txn", failing)).status == 409
        assert [row["Key"] for row in await api.ok("GET /v1/kv-expiry/?recurse")] == ["failed"]
        await api.ok("PUT /v1/kv/deleted", "v")
        await api.ok("PUT /v1/kv/tree/a", "v")
        await api.ok(f"PUT /v1/kv/released?acquire={session}&expire-after=5s", "v")
        await api.ok(f"PUT /v1/session/destroy/{session}")
        await asyncio.sleep(20)
        assert await api.ok("GET /v1/kv/?keys") == sorted(keys)

    simulate(scenario)


def test_expiry_api_rejects_invalid_durations_and_enforces_acls():
    async def scenario(site):
        api = await site.server()
        for text in ("", "30", "0s", "-1s", "10ms", "1d", "99999h", "1s&expire-after=2s"):
            status, message = await api.said(f"PUT /v1/kv/a?expire-after={text}", "v")
            assert status == 400 and "expire-after" in message, text
        assert (await api.ask("PUT /v1/kv-expiry/a", "v")).status == 400
        reader = await api.token(rule("key_prefix", "open/", "read"))
        assert (await api.ask("PUT /v1/kv/open/a?expire-after=1h", "v", token=reader)).status == 403
        assert await api.ok("GET /v1/kv/?keys") == []
        for key in ("open/a", "secret"):
            await api.ok(f"PUT /v1/kv/{key}?expire-after=1h", "v")
        assert [row["Key"] for row in await api.ok("GET /v1/kv-expiry/?recurse", token=reader)] == ["open/a"]

    simulate(scenario)


@pytest.mark.gate
def test_expiring_write_fails_with_a_server_that_runs_consul(monkeypatch):
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/before?expire-after=30s", "v")
        monkeypatch.setattr(tags, "RELEASE_TAG", "other")
        await site.agent("old", server=True, retry_join=[api.node.ip])
        status, message = await api.said("PUT /v1/kv/a?expire-after=5s", "v")
        assert status == 501 and message.endswith(": old") and "Consul" in message
        await asyncio.sleep(30)
        assert await api.ok("GET /v1/kv/?keys") == []

    simulate(scenario)


@pytest.mark.gate
def test_restart_and_restore_keep_elapsed_time(monkeypatch):
    monkeypatch.setattr(key_expiry, "AGE_INTERVAL_S", 10.0)

    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/a?expire-after=100s", "v")
        written_at = now()
        await asyncio.sleep(70)
        archive = (await api.ask("GET /v1/snapshot")).body
        records = iter_records(api.node.server.machine.snapshot()())
        entries = [build(DirEntry, value) for kind, value, _ in records if kind == CommandType.KVS]
        assert [(type(entry), entry.key) for entry in entries] == [(DirEntry, b"a")]
        api.node.host.wall_offset_s = YEAR_S
        await restart(site, api, power_loss=True)
        await assert_expires_between(api, "a", written_at + 100 - now(), written_at + 130 - now())
        assert (await api.ask("PUT /v1/snapshot", archive)).status == 200
        await assert_expires_between(api, "a", 29, 52)

    simulate(scenario)


def test_stale_timer_does_not_delete_restored_permanent_key():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/a", "v")
        archive = (await api.ask("GET /v1/snapshot")).body
        await api.ok("PUT /v1/kv/a?expire-after=5s", "v")
        assert (await api.ask("PUT /v1/snapshot", archive)).status == 200
        await asyncio.sleep(20)
        assert await key_exists(api, "a")

    simulate(scenario)


@pytest.mark.heavy
def test_write_racing_with_expiry_is_not_lost():
    async def scenario(run):
        leader = run.cluster.leader.name

        async def race(number):
            key = f"race/{number}"
            await run.put(leader, f"{key}?expire-after=2s", "v")
            await asyncio.sleep(2.05 + number * 0.002)
            await run.put(leader, key, "v")

        await asyncio.gather(*map(race, range(150)))
        await asyncio.sleep(5)
        assert len(await run.json(leader, "/v1/kv/race/?keys")) == 150
        await run.equal()

    run_example(scenario, limits={"http_max_conns_per_client": 0})


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 41))])
def test_no_key_expires_early_under_faults(seed, monkeypatch):
    monkeypatch.setattr(key_expiry, "AGE_INTERVAL_S", 7.0)

    async def scenario(run):
        draw, deadlines = run.world.draw("expiries"), {}

        async def check():
            present = await run.json(run.cluster.leader.name, "/v1/kv/?keys")
            assert [key for key, deadline in deadlines.items() if deadline > now() and key not in present] == []

        for turn in range(6):
            leader = await run.cluster.ready()
            for number in range(10):
                key, after_s = f"k{turn}-{number}", draw.randint(1, 60)
                deadlines[key] = now() + after_s
                await run.put(leader.name, f"{key}?expire-after={after_s}s", "v")
            archive = (await run.ask(leader.name, "GET", "/v1/snapshot")).body
            draw.choice(run.cluster.servers).host.wall_offset_s = draw.choice((-YEAR_S, YEAR_S))
            for _ in range(draw.randint(1, 10)):
                await asyncio.sleep(1)
                await check()
            if turn % 3 == 2:
                assert (await run.ask(leader.name, "PUT", "/v1/snapshot", archive)).status == 200
            else:
                leader.kill(power_loss=True)
                await another_leader(run, leader)
                leader.start()
                await run.alive()
            await check()
        for _ in range(65):
            await asyncio.sleep(1)
            await check()
        assert await run.json("server1", "/v1/kv/?keys") == []
        await run.equal()

    run_example(scenario, seed)


@pytest.mark.heavy
def test_key_expires_on_schedule_after_leader_failover():
    async def scenario(run):
        old = run.cluster.leader
        await run.put(old.name, "a?expire-after=60s", "v")
        written_at = now()
        await asyncio.sleep(30)
        old.kill()
        new = await another_leader(run, old)
        await asyncio.sleep(written_at + 59.5 - now())
        assert await run.get(new.name, "a") == "v"
        await asyncio.sleep(2)
        assert json.loads((await run.ask(new.name, "GET", "/v1/kv/?keys")).body) == []

    run_example(scenario)
