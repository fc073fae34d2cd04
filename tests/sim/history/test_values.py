"""The journal's values and positions at whole agents in virtual time: rollback, forgetting, budgets, histories."""

import asyncio
import base64
import json

import pytest

from pyconsul_agent.server.history import rollback
from pyconsul_agent.server.history.index_gap import index_after_gap
from pyconsul_agent.server.history.pages import Reader
from pyconsul_agent.sim.disk import SimFiles
from tests.support.acl_cluster import rule, simulate
from tests.support.journal_api import (
    ALL_VALUES,
    FOLDER,
    Stream,
    assert_gone,
    fill,
    get_changes,
    instance,
    journal_files,
    present,
    restart,
)


async def tree(api):
    status, text = await api.said("GET /v1/kv/?recurse")
    return {row["Key"]: (row["Value"], row["Flags"]) for row in (json.loads(text) if status == 200 else ())}


async def roll_back(api, query, **options):
    status, text = await api.said(f"PUT /v1/changes/rollback?{query}", **options)
    return status, json.loads(text) if text.startswith("{") else text


async def history_values(api, query):
    rows = await get_changes(api, f"{query}&values")
    encoded = [version["Value"] for row in rows for version in (row.get("Previous", {}), row) if "Value" in version]
    return [base64.b64decode(version).decode() for version in encoded]


def disk_bytes(api):
    return b"".join(inode.data for inode in journal_files(api).values())


@pytest.mark.gate
def test_large_tree_rollback_is_atomic_and_skips_held_locks():
    async def scenario(site):
        server = await site.server(history=ALL_VALUES)
        api = await site.client(server)
        await fill(api, "app/tree/", 1200)
        for key in ("app/edited?flags=7", "app/lock", "app/back", "other"):
            await api.ok(f"PUT /v1/kv/{key}", "good")
        before, index = await tree(api), await present(api)
        await api.ok("DELETE /v1/kv/app/tree/?recurse")
        session = (await api.ok("PUT /v1/session/create"))["ID"]
        for key in ("app/edited", "app/new", f"app/lock?acquire={session}", "app/back", "other", "app/passing"):
            await api.ok(f"PUT /v1/kv/{key}", "bad")
        await api.ok("PUT /v1/kv/app/back", "good")
        await api.ok("DELETE /v1/kv/app/passing")
        modified_tree = await tree(api)
        status, plan = await roll_back(api, f"prefix=app/&index={index}&dry-run&values")
        assert (status, plan["Done"], plan["Locked"], len(plan["Steps"])) == (200, False, ["app/lock"], 1202)
        assert plan["Steps"][:3] == [
            {"Key": "app/edited", "Action": "update", "Flags": 7, "Value": "Z29vZA=="},
            {"Key": "app/new", "Action": "delete"},
            {"Key": "app/tree/00000", "Action": "create", "Flags": 0, "Value": "dg=="},
        ]
        assert await tree(api) == modified_tree
        assert (await roll_back(api, f"prefix=app/&index={index}&cas={plan['Index']}"))[1]["Done"]
        assert await tree(api) == before | {key: modified_tree[key] for key in ("app/lock", "other")}
        assert len({row["Index"] for row in await get_changes(api, f"index={plan['Index']}&kind=kv")}) == 1

    simulate(scenario)


def test_incomplete_rollback_writes_nothing(monkeypatch):
    async def scenario(site):
        api = await site.server(history={"kv_prefixes": ["app/kept/"]})
        for key in ("app/kept/a", "app/kept/b", "app/lost"):
            await api.ok(f"PUT /v1/kv/{key}", "good")
        index = await present(api)
        for key in ("app/kept/a", "app/kept/b", "app/lost", "app/new"):
            await api.ok(f"PUT /v1/kv/{key}", "bad")
        modified_tree, kept_query = await tree(api), f"prefix=app/kept/&index={index}"
        status, plan = await roll_back(api, f"prefix=app/&index={index}")
        assert (status, plan["Missing"]) == (409, ["app/lost"])
        assert await roll_back(api, f"{kept_query}&cas={index + 1}") == (409, plan | {
            "Reason": rollback.WRITTEN_SINCE_PLAN, "Steps": [], "Missing": [],
        })  # fmt: skip
        for limit, reason in (("KEYS_MAX", rollback.TOO_MANY_KEYS_ERROR), ("BYTES_MAX", rollback.TOO_LARGE_ERROR)):
            with monkeypatch.context() as lower:
                lower.setattr(rollback, limit, 1)
                assert (await roll_back(api, kept_query))[1]["Reason"] == reason
        narrow = await api.token(rule("key_prefix", "app/", "write") + rule("key", "app/kept/b", "read"))
        assert (await roll_back(api, f"{kept_query}&dry-run", token=narrow))[0] == 403
        for query in (
            f"index={index}",
            "prefix=app/",
            f"{kept_query}&dryrun",
            f"{kept_query}&cas=0",
            f"{kept_query}&prefix=",
        ):
            assert (await roll_back(api, query))[0] == 400, query
        for position in ("index=99999", f"index={index}&history=1.1.1"):
            assert (await roll_back(api, f"prefix=app/kept/&{position}"))[0] == 410
        assert await tree(api) == modified_tree

    simulate(scenario)


def test_rollback_does_not_overwrite_concurrent_write(monkeypatch):
    async def scenario(site):
        api = await site.server(history=ALL_VALUES)
        index, forward = await present(api), Reader.forward
        await fill(api, "app/", 2)

        async def overtaken(*arguments):
            await asyncio.sleep(1)
            return await forward(*arguments)

        monkeypatch.setattr(Reader, "forward", overtaken)
        rolling = asyncio.ensure_future(roll_back(api, f"prefix=app/&index={index}"))
        await asyncio.sleep(0.5)
        await api.ok("PUT /v1/kv/app/00001", "later")
        status, plan = await rolling
        assert (status, plan["Reason"], len(await tree(api))) == (409, rollback.WRITTEN_SINCE_PLAN, 2)

    simulate(scenario)


@pytest.mark.heavy
def test_forgotten_values_are_erased_on_server_that_was_down():
    async def scenario(site):
        first = await site.server(history=ALL_VALUES)
        followers = [
            await site.agent(name, server=True, retry_join=[first.node.ip], history=ALL_VALUES) for name in "bc"
        ]
        await asyncio.sleep(20)
        for key in ("password", "other"):
            await first.ok(f"PUT /v1/kv/{key}", f"leaked {key}")
            await first.ok(f"DELETE /v1/kv/{key}")
        await first.ok("PUT /v1/kv/password", "new")
        await asyncio.sleep(2)
        assert all(b"leaked password" in disk_bytes(api) for api in (first, *followers))
        await followers[1].node.stop()
        reader = await first.token(rule("key", "password", "read"))
        assert (await first.said("PUT /v1/changes/forget?key=password", token=reader))[0] == 403
        assert (await followers[0].ok("PUT /v1/changes/forget?key=password"))["Pending"] == ["c"]
        assert b"leaked password" not in disk_bytes(first) + disk_bytes(followers[0])
        await first.ok("PUT /v1/kv/password", "newer")
        followers[1].node.start()
        await asyncio.sleep(10)
        await restart(site, followers[0], power_loss=True)
        await asyncio.sleep(10)
        for api in (first, *followers):
            assert await history_values(api, "kind=kv&stale") == ["leaked other", "leaked other", "new", "newer"]
            assert len(await get_changes(api, "key=password&stale")) == 4 and b"leaked password" not in disk_bytes(api)

    simulate(scenario)


@pytest.mark.heavy
def test_dead_server_leaves_forget_unconfirmed_until_pruned():
    async def scenario(site):
        first = await site.server(history=ALL_VALUES)
        followers = [
            await site.agent(name, server=True, retry_join=[first.node.ip], history=ALL_VALUES) for name in "bc"
        ]
        await asyncio.sleep(30)
        followers[1].node.kill()
        await asyncio.sleep(60)
        await first.ok("PUT /v1/agent/force-leave/c")
        await asyncio.sleep(5)
        assert len(await first.ok("GET /v1/status/peers")) == 2
        assert (await first.ok("PUT /v1/changes/forget?key=password"))["Pending"] == ["c"]
        await first.ok("PUT /v1/agent/force-leave/c?prune")
        assert (await first.ok("PUT /v1/changes/forget?key=password"))["Pending"] == []

    simulate(scenario)


@pytest.mark.parametrize("before", [{"kv_prefixes": []}, {"enabled": False}])
def test_values_predating_retention_are_not_rebuilt_from_log(before):
    async def scenario(site):
        api = await site.server(history=before)
        for value in ("first", "second"):
            await api.ok("PUT /v1/kv/k", value)
        api.node.kill(power_loss=True)  # so that the log is replayed into the journal
        await restart(site, api, history=ALL_VALUES)
        assert await history_values(api, "key=k") == [] and len(await get_changes(api, "key=k")) == 2
        await api.ok("PUT /v1/kv/k", "third")
        await asyncio.sleep(0.1)
        await restart(site, api, power_loss=True)
        assert await history_values(api, "key=k") == ["second", "third"] and b"first" not in disk_bytes(api)

    simulate(scenario)


def test_rows_past_max_age_are_not_served_or_rebuilt():
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_age": "160s"})
        await api.ok("PUT /v1/kv/k", "leaked")
        await api.ok("PUT /v1/kv/k", "new")
        await api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "web", "Meta": {"a": "leaked"}})
        await asyncio.sleep(159)
        assert await history_values(api, "key=k") == ["leaked", "leaked", "new"]
        await asyncio.sleep(2)
        rows = await get_changes(api, "kind=kv&kind=config&values")
        assert [row["HasValue"] for row in rows] == [False] * 3 and not any("Previous" in row for row in rows)
        await restart(site, api, meanwhile=lambda: SimFiles(api.node.host.disk).remove_tree(FOLDER))
        await asyncio.sleep(2)
        assert await get_changes(api, "kind=kv&kind=config") == [] and b"leaked" not in disk_bytes(api)
        assert "max_age" in (await assert_gone(api, rows[0]["Index"]))["Reason"]

    simulate(scenario)


@pytest.mark.parametrize("down_s", [100, 200])
def test_values_expire_during_server_downtime(down_s):
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_age": "160s"})
        await api.ok("PUT /v1/kv/k", "leaked")
        await api.node.stop()
        await asyncio.sleep(down_s)
        api.node.start()
        await asyncio.sleep(20)
        assert (b"leaked" in disk_bytes(api)) == (down_s < 160)
        await asyncio.sleep(55)
        assert b"leaked" not in disk_bytes(api)

    simulate(scenario)


def test_large_values_evict_old_values_but_not_health_changes():
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_bytes": 2**18, "max_value_bytes": 2**18})
        await instance(api, "ext", "web", "critical")
        for number in range(40):
            await api.ok("PUT /v1/kv/k", f"{number:02}" * 5000)
            await asyncio.sleep(1.5)
        assert [row["Status"] for row in await get_changes(api, "service=web&kind=check")] == ["critical"]
        has_values = [row["HasValue"] for row in await get_changes(api, "key=k")]
        assert len(has_values) == 40 and has_values[-3:] == [True] * 3
        assert 2**17 < api.node.server._core.history.journal.sizes[1] <= 2**18
        assert b"00" * 5000 not in disk_bytes(api) and len(disk_bytes(api)) < 2**19

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("busy_key", ["web/state", "vault/{number}"])
def test_busy_key_or_prefix_evicts_own_history_first(busy_key):
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_bytes": 2**18, "max_value_bytes": 2**18})
        for color in ("blue", "mistake"):
            await api.ok("PUT /v1/kv/web/color", color)
        for number in range(40):
            await api.ok(f"PUT /v1/kv/{busy_key.format(number=number)}", f"{number:02}" * 5000)
            await asyncio.sleep(1.5)
        assert [row["HasValue"] for row in await get_changes(api, "key=web/color")] == [True, True]
        assert api.node.server._core.history.journal.sizes[1] <= 2**18
        assert b"00" * 5000 not in disk_bytes(api) and b"38" * 5000 in disk_bytes(api)

    simulate(scenario)


def test_journal_write_error_sets_failing_gauge_until_disk_recovers():
    async def scenario(site):
        api = await site.server()
        keeper = api.node.server._core.history

        async def gauges():
            await asyncio.sleep(25)
            all_gauges = (await api.ok("GET /v1/agent/metrics"))["Gauges"]
            return {
                gauge["Name"].rpartition(".")[2]: gauge["Value"] for gauge in all_gauges if ".history." in gauge["Name"]
            }

        api.node.host.disk.fail("write", 28, prefix=FOLDER, count=1000)
        await api.ok("PUT /v1/kv/k", "v")
        assert (await gauges())["failing"] == 1 and "No space" in keeper.write_error
        api.node.host.disk.clear_faults()
        history_gauges = await gauges()
        assert (history_gauges["failing"], keeper.write_error) == (0, None)
        assert 30 < history_gauges["reach"] <= keeper.coverage_s < 70

    simulate(scenario)


@pytest.mark.parametrize("which", [".v2", ""])
def test_deleted_journal_file_leaves_no_silent_gap(which):
    async def scenario(site):
        api = await site.server()
        index = await present(api)
        await api.ok("PUT /v1/kv/a", "v")
        await asyncio.sleep(2)
        for name in journal_files(api):
            if name.endswith(which):
                SimFiles(api.node.host.disk).remove(f"{FOLDER}/{name}")
        await api.ok("PUT /v1/kv/b", "v")
        await asyncio.sleep(3)
        await api.ask("GET /v1/snapshot")
        await restart(site, api)
        await assert_gone(api, index)
        assert [row["Key"] for row in await get_changes(api, f"index={index + 1}&kind=kv")] == ["b"]

    simulate(scenario)


def test_history_position_survives_restart_but_gets_410_after_wipe():
    async def scenario(site):
        api = await site.server()
        stream = await Stream.open(site, api, f"index={await present(api)}&kind=kv&history")
        await api.ok("PUT /v1/kv/a", "v")
        await stream.event()
        stream.writer.close()
        page = await api.ok("GET /v1/changes?kind=kv")
        position = f"{page['Index']}&history={page['History']}"
        await api.ask("GET /v1/snapshot")
        await restart(site, api)
        await api.ok("PUT /v1/kv/b", "v")
        assert [row["Key"] for row in await get_changes(api, f"kind=kv&index={position}")] == ["b"]
        await restart(site, api, meanwhile=api.node.host.disk.wipe)
        for _ in range(page["Index"]):
            await api.ok("PUT /v1/kv/c", str(await present(api)))
        refusal = await assert_gone(api, position)
        assert "another history" in refusal["Reason"]
        assert await get_changes(api, f"kind=kv&wait=1s&index={refusal['Index']}&history={refusal['History']}") == []
        stream = await Stream.open(site, api, "kind=kv&history", resume=stream.last_id)
        stream.writer.close()
        assert " 410 " in stream.head

    simulate(scenario)


def test_history_position_is_unverifiable_after_journal_is_deleted():
    async def scenario(site):
        api = await site.server()
        await api.ask("GET /v1/snapshot")
        await api.ok("PUT /v1/kv/a", "v")
        page = await api.ok("GET /v1/changes?kind=kv")
        await restart(site, api, meanwhile=lambda: SimFiles(api.node.host.disk).remove_tree(FOLDER))
        assert "cannot verify" in (await assert_gone(api, f"{page['Index']}&history={page['History']}"))["Reason"]

    simulate(scenario)


def test_restore_skips_indexes_only_for_snapshot_from_other_log():
    async def scenario(site):
        api = await site.server()
        backup, index = (await api.ask("GET /v1/snapshot")).body, await present(api)
        await asyncio.sleep(10)
        await api.ok("PUT /v1/snapshot", backup)
        assert await present(api) < index + 20
        await restart(site, api, meanwhile=api.node.host.disk.wipe)
        await api.ok("PUT /v1/snapshot", backup)
        assert await present(api) > 10 * 100_000

    simulate(scenario)


def test_restore_of_old_backup_keeps_indexes_small_and_is_noticed():
    async def scenario(site):
        api = await site.server()
        backup = (await api.ask("GET /v1/snapshot")).body
        await api.ok("PUT /v1/kv/lost", "x")
        index = await present(api)
        await api.node.stop()
        api.node.host.disk.wipe()
        await asyncio.sleep(24 * 3600)
        api.node.start()
        await asyncio.sleep(20)
        await api.ok("PUT /v1/snapshot", backup)
        assert 90_000_000 < await present(api) < 100_000_000
        await assert_gone(api, index)
        await api.ok("PUT /v1/kv/lost", "y")
        assert (await api.ask(f"GET /v1/kv/lost?raw&index={index}", timeout_s=1)).body == b"y"

    simulate(scenario)


def test_gaps_of_successive_restores_stay_far_below_32_bits():
    year_ms = 365 * 24 * 3600 * 1000
    index = 1
    for _ in range(50):
        index = index_after_gap(index, year_ms)
    assert 10**9 < index < 1.1 * 10**9
    assert index_after_gap(2**31, year_ms) > 2**31 + 99_000_000
    assert index_after_gap(7, -year_ms) == 7


def test_value_that_is_no_longer_current_needs_key_write():
    async def scenario(site):
        server = await site.server(history=ALL_VALUES)
        api = await site.client(server)
        reader = await api.token(rule("key_prefix", "", "read") + rule("key", "own", "write"))

        async def values(query, **options):
            rows = await get_changes(api, f"{query}&values", **options)
            versions = (version for row in rows for version in (row.get("Previous", {}), row))
            return [base64.b64decode(version["Value"]).decode() for version in versions if "Value" in version]

        for key in ("changed", "own", "deleted", "tree/deleted", "recreated", "emptied"):
            await api.ok(f"PUT /v1/kv/{key}", "old")
        for path in ("deleted", "tree/?recurse", "recreated"):
            await api.ok(f"DELETE /v1/kv/{path}")
        for key in ("changed", "own", "recreated"):
            await api.ok(f"PUT /v1/kv/{key}", "new")
        await api.ok("PUT /v1/kv/emptied", "")
        await api.ok("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": "twice", "Value": v}} for v in ("b2xk", "bmV3")])
        visible = {"changed": ["new"], "deleted": [], "tree/deleted": [], "recreated": ["new"], "emptied": [""]}
        for key, expected in visible.items():
            for mode in ("", "&stale", "&newest"):
                assert await values(f"key={key}{mode}", token=reader) == expected, (key, mode)
            assert "old" in await values(f"key={key}")
        assert await values("key=twice", token=reader) == ["new"]
        assert await values("key=own", token=reader) == ["old", "old", "new"]
        rows = await get_changes(api, "key=changed", token=reader)
        assert [(row["HasValue"], "Previous" in row) for row in rows] == [(False, False), (True, False)]

        feed = asyncio.create_task(values(f"key=changed&index={await present(api)}", token=reader))
        await asyncio.sleep(1)
        await api.ok("PUT /v1/kv/changed", "newest")
        assert await feed == ["newest"]

    simulate(scenario)
