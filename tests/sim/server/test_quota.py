"""The leader refuses growth before a quorum of servers runs out of room, and everything else keeps working."""

import asyncio

import pytest

from pyconsul_agent.env import memory
from pyconsul_agent.error_codes import CODE_HEADER
from pyconsul_agent.runtime.raft import snapshots
from pyconsul_agent.server.quota import growth
from tests.support.acl_cluster import rule, simulate

MIB = 2**20
LARGE = "x" * 100_000


async def set_free_space(api, free_bytes):
    api.node.host.disk.free_bytes = free_bytes
    await asyncio.sleep(8)


async def request_status(api, line, body=None, **options):
    return (await api.ask(line, body, **options)).status


async def findings_by_kind(api):
    return {finding["Kind"]: finding for finding in (await api.ok("GET /v1/status/diagnosis"))["Findings"]}


@pytest.mark.gate
def test_full_server_rejects_growth_but_allows_locks_health_and_deletes(monkeypatch):
    monkeypatch.setattr(growth, "SMALL_TABLE_ROWS", 1)

    async def scenario(site):
        server = await site.server()
        api = await site.client(server)
        session = (await api.ok("PUT /v1/session/create", {"TTL": "10m"}))["ID"]
        await api.ok(f"PUT /v1/kv/lock?acquire={session}", "a")
        await api.ok("PUT /v1/kv/state", LARGE)
        await api.ok("PUT /v1/agent/service/register", {"Name": "web", "Check": {"TTL": "10m"}})
        await set_free_space(server, 20 * MIB)

        reply = await api.ask("PUT /v1/kv/new", "1")
        assert (reply.status, reply.headers[CODE_HEADER.lower()]) == (507, "quota-exceeded")
        assert b"server server is running out of disk space (20 MiB free)" in reply.body
        for line, body in (
            ("PUT /v1/kv/state", LARGE * 2),
            ("PUT /v1/kv/new?expire-after=1m", "1"),
            ("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": "new", "Value": "MQ=="}}]),
            ("PUT /v1/session/create", {}),
            ("PUT /v1/acl/token", {}),
            ("PUT /v1/catalog/register", {"Node": "new", "Address": "10.1.1.1"}),
        ):
            assert (line, await request_status(api, line, body)) == (line, 507)

        for number in range(20):
            await api.ok("PUT /v1/agent/service/register", {"Name": f"leak{number}"})
        await api.ok("PUT /v1/agent/check/pass/service:web")
        await asyncio.sleep(1)
        assert len(await api.ok("GET /v1/health/service/web?passing")) == 1
        assert set(await api.ok("GET /v1/catalog/services")) == {"consul", "web"}
        assert await api.ok("PUT /v1/kv/state", LARGE.upper()) is True
        assert await api.ok(f"PUT /v1/kv/lock?release={session}", "a") is True
        assert await api.ok(f"PUT /v1/kv/lock?acquire={session}", "another holder") is True
        await api.ok(f"PUT /v1/session/renew/{session}")
        assert await api.ok("DELETE /v1/kv/state") is True

        await set_free_space(server, 1024 * MIB)
        assert await api.ok("PUT /v1/kv/new", "1") is True
        await asyncio.sleep(60)
        assert "leak19" in await api.ok("GET /v1/catalog/services")
        assert "quota-exceeded" not in await findings_by_kind(server)

    simulate(scenario)


def test_full_server_accepts_small_sessions_locks_and_tokens():
    async def scenario(site):
        api = await site.server()
        await set_free_space(api, 20 * MIB)
        assert await request_status(api, "PUT /v1/kv/new", "1") == 507
        session = (await api.ok("PUT /v1/session/create", {}))["ID"]
        assert await api.ok(f"PUT /v1/kv/lock?acquire={session}") is True
        assert await request_status(api, "PUT /v1/acl/token", {}) == 200
        assert await request_status(api, "PUT /v1/acl/token", {"Description": LARGE}) == 507

    simulate(scenario)


def test_full_server_allows_few_small_keys_next_to_held_lock(monkeypatch):
    monkeypatch.setattr(growth, "RESERVED_LOCKS_PER_DIRECTORY", 3)

    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/vault/core/lock")
        await set_free_space(api, 20 * MIB)
        advertisement = [{"KV": {"Verb": "set", "Key": "vault/core/leader/1", "Value": "eHh4" * 500}}]
        assert await request_status(api, "PUT /v1/txn", advertisement) == 507, "nobody holds the lock yet"

        session = (await api.ok("PUT /v1/session/create", {}))["ID"]
        assert await api.ok(f"PUT /v1/kv/vault/core/lock?acquire={session}") is True
        assert await request_status(api, "PUT /v1/txn", advertisement) == 200
        assert await request_status(api, "PUT /v1/kv/vault/core/large", LARGE) == 507
        assert await request_status(api, "PUT /v1/kv/vault/logical/mount/secret", "1") == 507
        assert await request_status(api, "PUT /v1/kv/top-level", "1") == 507
        statuses = [await request_status(api, f"PUT /v1/kv/vault/core/leak{number}", "1") for number in range(3)]
        assert statuses == [200, 200, 507]

    simulate(scenario)


def test_leaked_lock_keys_do_not_block_failover_of_deleted_lock(monkeypatch):
    monkeypatch.setattr(growth, "SMALL_TABLE_ROWS", 3)
    monkeypatch.setattr(growth, "RESERVED_LOCKS", 3)
    monkeypatch.setattr(growth, "RESERVED_LOCKS_PER_DIRECTORY", 2)

    async def scenario(site):
        api = await site.server()
        for number in range(3):
            await api.ok(f"PUT /v1/kv/data/{number}")
        first, second = [(await api.ok("PUT /v1/session/create", {"LockDelay": "1ms"}))["ID"] for _ in range(2)]
        assert await api.ok(f"PUT /v1/kv/db/leader?acquire={first}") is True
        await set_free_space(api, 20 * MIB)

        async def lock(key, value=None):
            return await request_status(api, f"PUT /v1/kv/{key}?acquire={second}", value)

        assert await lock("large", LARGE) == 507
        assert [await lock(f"jobs/{number}/run/lock") for number in range(3)] == [200, 200, 507]
        await api.ok("DELETE /v1/kv/db/leader")
        await api.ok("PUT /v1/txn", [{"KV": {"Verb": "lock", "Key": "db/leader", "Session": second}}])
        await asyncio.sleep(growth.LOCK_RESERVATION_S)
        assert await lock("other") == 507
        await api.ok("DELETE /v1/kv/jobs/?recurse")
        assert await lock("other") == 200

    simulate(scenario)


@pytest.mark.parametrize(
    ("leaked_session", "admitted_count"),
    [
        ({"Name": "job-{}"}, 0),
        ({"Name": "job-{}", "TTL": "1h"}, 0),
        ({"Name": "job", "TTL": "15s"}, 2),
        ({"Name": LARGE, "TTL": "15s"}, 0),
    ],
    ids=["no TTL", "long TTL", "one name", "large"],
)
def test_leaked_sessions_do_not_block_a_restarted_lock_holder(monkeypatch, leaked_session, admitted_count):
    monkeypatch.setattr(growth, "SMALL_TABLE_ROWS", 0)
    monkeypatch.setattr(growth, "RESERVED_LOCKS", 3)
    monkeypatch.setattr(growth, "RESERVED_LOCKS_PER_DIRECTORY", 2)

    async def scenario(site):
        api = await site.server()
        await set_free_space(api, 20 * MIB)
        for number in range(5):
            body = leaked_session | {"Name": leaked_session["Name"].format(number)}
            assert await request_status(api, "PUT /v1/session/create", body) == (
                200 if number < admitted_count else 507
            )
        for _ in range(5):
            session = (await api.ok("PUT /v1/session/create", {"Name": "Vault Lock", "TTL": "15s"}))["ID"]
            assert await api.ok(f"PUT /v1/kv/vault/core/lock?acquire={session}") is True
            await api.ok(f"PUT /v1/kv/vault/core/lock?release={session}")
            await api.ok(f"PUT /v1/session/destroy/{session}")

    simulate(scenario)


def test_sessions_with_many_names_are_bounded_and_free_their_places_when_they_expire(monkeypatch):
    monkeypatch.setattr(growth, "SMALL_TABLE_ROWS", 0)
    monkeypatch.setattr(growth, "RESERVED_LOCKS", 3)

    async def scenario(site):
        api = await site.server()
        await set_free_space(api, 20 * MIB)

        async def create(name):
            return await request_status(api, "PUT /v1/session/create", {"Name": name, "TTL": "15s"})

        assert [await create(name) for name in "abcd"] == [200, 200, 200, 507]
        await asyncio.sleep(35)
        assert await create("d") == 200

    simulate(scenario)


def test_configured_limit_is_reported_and_a_deletion_ends_the_refusal_at_once():
    async def scenario(site):
        api = await site.server(limits={"state_max_bytes": MIB})
        replies = [await api.ask(f"PUT /v1/kv/leak/{number}", LARGE) for number in range(11)]
        assert [reply.status for reply in replies] == [200] * 10 + [507]
        cause = "the state takes 1.0 MiB, and its limit is 1.0 MiB, as configured on server server"
        assert cause.encode() in replies[-1].body and b"limits.state_max_bytes" in replies[-1].body
        await asyncio.sleep(5)
        assert cause in (await findings_by_kind(api))["quota-exceeded"]["Summary"]
        await asyncio.sleep(20)
        gauges = (await api.ok("GET /v1/agent/metrics"))["Gauges"]
        sizes = {gauge["Name"].partition(".quota.")[2]: gauge["Value"] for gauge in gauges}
        assert 1_000_000 < sizes["state_bytes"] < sizes["limit_bytes"] == MIB
        await api.ok("DELETE /v1/kv/leak/0")
        assert await api.ok("PUT /v1/kv/new", LARGE) is True

    simulate(scenario)


def test_small_values_may_vary_at_the_quota():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/lease", "x" * 5000)
        await set_free_space(api, 20 * MIB)
        statuses = [await request_status(api, "PUT /v1/kv/lease", "x" * size) for size in (5010, 4990, 5500, 7500)]
        assert statuses == [200, 200, 200, 507]

    simulate(scenario)


def test_acl_denial_takes_precedence_over_quota_error():
    async def scenario(site):
        api = await site.server()
        await set_free_space(api, 20 * MIB)
        assert await request_status(api, "PUT /v1/kv/new", "1", token="") == 403

    simulate(scenario)


@pytest.mark.gate
def test_restore_beyond_the_quota_succeeds_and_is_reported():
    archives = []

    async def original(site):
        api = await site.server()
        for number in range(60):
            await api.ok(f"PUT /v1/kv/jobs/{number}", LARGE)
        archives.append((await api.ask("GET /v1/snapshot")).body)

    async def smaller(site):
        api = await site.server()
        await set_free_space(api, 42 * MIB)
        assert "quota-exceeded" not in await findings_by_kind(api)
        await api.ok("PUT /v1/snapshot", archives[0])
        await asyncio.sleep(5)
        assert "quota-exceeded" in await findings_by_kind(api)

    simulate(original)
    simulate(smaller)


def test_server_makes_room_before_and_after_it_restores_a_snapshot(monkeypatch):
    async def scenario(site):
        api = await site.server(connect={"enabled": False})  # the cached roots would stay
        await api.ok("PUT /v1/kv/state", LARGE)
        archive = (await api.ask("GET /v1/snapshot")).body
        for _ in range(3):
            await api.ok("GET /v1/kv/?recurse")
        agent_memory = api.node.agent._env.memory
        agent_memory.limit_bytes = 256 * MIB
        caches = agent_memory.caches
        assert caches.bytes_max - caches.pinned_bytes - caches.free_bytes > 0
        cached_sizes = []

        def release():
            cached_sizes.append(caches.bytes_max - caches.pinned_bytes - caches.free_bytes)

        monkeypatch.setattr(memory, "release_freed_memory", release)
        await api.ok("PUT /v1/snapshot", archive)
        assert cached_sizes == [0, 0]

    simulate(scenario)


def test_early_quota_finding_names_largest_prefix_and_writer_to_those_who_may_read_them():
    async def scenario(site):
        api = await site.server(limits={"state_max_bytes": 1_200_000})
        token = await api.token(rule("key_prefix", "", "write"))
        accessor = (await api.ok("GET /v1/acl/token/self", token=token))["AccessorID"]
        await api.ok("PUT /v1/kv/web/color", "blue")
        for number in range(10):
            await api.ok(f"PUT /v1/kv/jobs/results/{number}/log", LARGE, token=token)
        await asyncio.sleep(20)
        summary = (await findings_by_kind(api))["quota-low"]["Summary"]
        assert f"The largest data: jobs/results/ (1.0 MiB, last written by {accessor}), web/" in summary

        reader = await api.token(rule("agent_prefix", "", "read") + rule("key_prefix", "web/", "read"))
        findings = (await api.ok("GET /v1/status/diagnosis", token=reader))["Findings"]
        (summary,) = (finding["Summary"] for finding in findings if finding["Kind"] == "quota-low")
        assert "The largest data: (hidden) (1.0 MiB, last written by (hidden)), web/" in summary

    simulate(scenario)


def test_write_burst_cannot_exceed_headroom_between_measurements():
    async def scenario(site):
        api = await site.server()
        await set_free_space(api, 34 * MIB)  # 2 MiB above the reserve, which is room for 0.5 MiB of state
        statuses = await asyncio.gather(*(request_status(api, f"PUT /v1/kv/{number}", LARGE) for number in range(10)))
        assert sorted(statuses) == [200] * 5 + [507] * 5

    simulate(scenario)


async def start_three_servers(site):
    """Return the leader and its two followers."""
    flags = {"server": True, "bootstrap_expect": 3, "retry_join": ["10.0.0.11"]}
    servers = [await site.agent(f"s{number}", **flags) for number in range(3)]
    await asyncio.sleep(20)
    return sorted(servers, key=lambda api: not api.node.is_leader)


@pytest.mark.heavy
@pytest.mark.parametrize("restarted", [1, 3])
def test_new_leader_enforces_quota_from_first_write(restarted):
    async def scenario(site):
        servers = await start_three_servers(site)
        for number in range(10):
            await servers[0].ok(f"PUT /v1/kv/{number}", LARGE)
        # The servers are full only if they count their data, which a restarted one has yet to load.
        await asyncio.gather(*(set_free_space(api, 33 * MIB) for api in servers))
        for api in servers[:restarted]:
            api.node.kill()
        await asyncio.sleep(0.1)
        for api in servers[:restarted]:
            api.node.start()
        await site.cluster.until("the servers run", lambda: all(api.node.running for api in servers), 10)
        statuses = await asyncio.gather(*(request_status(api, "PUT /v1/kv/new", LARGE) for api in servers))
        assert statuses == [507] * 3

    simulate(scenario)


@pytest.mark.heavy
def test_writes_are_rejected_only_when_no_quorum_has_free_space():
    async def scenario(site):
        leader, first, second = await start_three_servers(site)
        await set_free_space(first, 20 * MIB)
        assert await request_status(leader, "PUT /v1/kv/a", "1") == 200
        await set_free_space(second, 20 * MIB)
        assert await request_status(first, "PUT /v1/kv/b", "1") == 507
        await set_free_space(second, 1024 * MIB)
        assert await request_status(leader, "PUT /v1/kv/c", "1") == 200
        second.node.kill()
        await asyncio.sleep(8)
        assert await request_status(leader, "PUT /v1/kv/d", "1") == 507

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(("free_bytes", "log_bytes"), [(1024 * MIB, 2 * MIB), (8 * MIB, MIB)])
def test_rewriting_one_key_keeps_the_log_small(monkeypatch, free_bytes, log_bytes):
    monkeypatch.setattr(snapshots, "LOG_BYTES_THRESHOLD", 2 * MIB)

    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/state", "-" * 250_000)
        await set_free_space(api, free_bytes)
        for number in range(50):
            await api.ok("PUT /v1/kv/state", f"{number:05}" * 50_000)
        stored_bytes = sum(len(entry.data or b"") for entry in api.node.host.disk.store["raft"].log.values())
        assert log_bytes <= stored_bytes <= 2 * (log_bytes + MIB)

    simulate(scenario)
