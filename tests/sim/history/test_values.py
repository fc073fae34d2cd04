"""The journal's values and positions at whole agents in virtual time: rollback, forgetting, budgets, histories."""

import asyncio
import base64
import json

import pytest

from pyconsul_agent.server.history import rollback
from pyconsul_agent.server.history.pages import Reader
from pyconsul_agent.sim.disk import SimFiles
from tests.support.acl_cluster import rule, simulate
from tests.support.journal_api import (
    ALL_VALUES,
    FOLDER,
    Stream,
    changes,
    files_of,
    fill,
    gone,
    instance,
    present,
    restart,
)


async def tree(api):
    status, text = await api.said("GET /v1/kv/?recurse")
    return {row["Key"]: (row["Value"], row["Flags"]) for row in (json.loads(text) if status == 200 else ())}


async def roll_back(api, query, **more):
    status, text = await api.said(f"PUT /v1/changes/rollback?{query}", **more)
    return status, json.loads(text) if text.startswith("{") else text


async def values(api, query):
    rows = await changes(api, f"{query}&values")
    found = [each["Value"] for row in rows for each in (row.get("Previous", {}), row) if "Value" in each]
    return [base64.b64decode(each).decode() for each in found]


def stored(api):
    return b"".join(inode.data for inode in files_of(api).values())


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
        spoiled = await tree(api)
        status, plan = await roll_back(api, f"prefix=app/&index={index}&dry-run&values")
        assert (status, plan["Done"], plan["Locked"], len(plan["Steps"])) == (200, False, ["app/lock"], 1202)
        assert plan["Steps"][:3] == [
            {"Key": "app/edited", "Action": "update", "Flags": 7, "Value": "Z29vZA=="},
            {"Key": "app/new", "Action": "delete"},
            {"Key": "app/tree/00000", "Action": "create", "Flags": 0, "Value": "dg=="},
        ]
        assert await tree(api) == spoiled
        assert (await roll_back(api, f"prefix=app/&index={index}&cas={plan['Index']}"))[1]["Done"]
        assert await tree(api) == before | {key: spoiled[key] for key in ("app/lock", "other")}
        assert len({row["Index"] for row in await changes(api, f"index={plan['Index']}&kind=kv")}) == 1

    simulate(scenario)


def test_incomplete_rollback_writes_nothing(monkeypatch):
    async def scenario(site):
        api = await site.server(history={"kv_prefixes": ["app/kept/"]})
        for key in ("app/kept/a", "app/kept/b", "app/lost"):
            await api.ok(f"PUT /v1/kv/{key}", "good")
        index = await present(api)
        for key in ("app/kept/a", "app/kept/b", "app/lost", "app/new"):
            await api.ok(f"PUT /v1/kv/{key}", "bad")
        spoiled, kept = await tree(api), f"prefix=app/kept/&index={index}"
        status, plan = await roll_back(api, f"prefix=app/&index={index}")
        assert (status, plan["Missing"]) == (409, ["app/lost"])
        assert await roll_back(api, f"{kept}&cas={index + 1}") == (409, plan | {
            "Reason": rollback.WRITTEN_SINCE_PLAN, "Steps": [], "Missing": [],
        })  # fmt: skip
        for limit, reason in (("KEYS_MAX", rollback.TOO_MANY_KEYS), ("BYTES_MAX", rollback.TOO_LARGE)):
            with monkeypatch.context() as lower:
                lower.setattr(rollback, limit, 1)
                assert (await roll_back(api, kept))[1]["Reason"] == reason
        narrow = await api.token(rule("key_prefix", "app/", "write") + rule("key", "app/kept/b", "read"))
        assert (await roll_back(api, f"{kept}&dry-run", token=narrow))[0] == 403
        for query in (f"index={index}", "prefix=app/", f"{kept}&dryrun", f"{kept}&cas=0", f"{kept}&prefix="):
            assert (await roll_back(api, query))[0] == 400, query
        for position in ("index=99999", f"index={index}&history=1.1.1"):
            assert (await roll_back(api, f"prefix=app/kept/&{position}"))[0] == 410
        assert await tree(api) == spoiled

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
        others = [await site.agent(name, server=True, retry_join=[first.node.ip], history=ALL_VALUES) for name in "bc"]
        await asyncio.sleep(20)
        for key in ("password", "other"):
            await first.ok(f"PUT /v1/kv/{key}", f"leaked {key}")
            await first.ok(f"DELETE /v1/kv/{key}")
        await first.ok("PUT /v1/kv/password", "new")
        await asyncio.sleep(2)
        assert all(b"leaked password" in stored(api) for api in (first, *others))
        await others[1].node.stop()
        reader = await first.token(rule("key", "password", "read"))
        assert (await first.said("PUT /v1/changes/forget?key=password", token=reader))[0] == 403
        assert (await others[0].ok("PUT /v1/changes/forget?key=password"))["Pending"] == ["c"]
        assert b"leaked password" not in stored(first) + stored(others[0])
        await first.ok("PUT /v1/kv/password", "newer")
        others[1].node.start()
        await asyncio.sleep(10)
        await restart(site, others[0], power_loss=True)
        await asyncio.sleep(10)
        for api in (first, *others):
            assert await values(api, "kind=kv&stale") == ["leaked other", "leaked other", "new", "newer"]
            assert len(await changes(api, "key=password&stale")) == 4 and b"leaked password" not in stored(api)

    simulate(scenario)


@pytest.mark.heavy
def test_dead_server_leaves_forget_unconfirmed_until_pruned():
    async def scenario(site):
        first = await site.server(history=ALL_VALUES)
        others = [await site.agent(name, server=True, retry_join=[first.node.ip], history=ALL_VALUES) for name in "bc"]
        await asyncio.sleep(30)
        others[1].node.kill()
        await asyncio.sleep(60)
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
        assert await values(api, "key=k") == [] and len(await changes(api, "key=k")) == 2
        await api.ok("PUT /v1/kv/k", "third")
        await asyncio.sleep(0.1)
        await restart(site, api, power_loss=True)
        assert await values(api, "key=k") == ["second", "third"] and b"first" not in stored(api)

    simulate(scenario)


def test_rows_past_max_age_are_not_served_or_rebuilt():
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_age": "160s"})
        await api.ok("PUT /v1/kv/k", "leaked")
        await api.ok("PUT /v1/kv/k", "new")
        await api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "web", "Meta": {"a": "leaked"}})
        await asyncio.sleep(159)
        assert await values(api, "key=k") == ["leaked", "leaked", "new"]
        await asyncio.sleep(2)
        rows = await changes(api, "kind=kv&kind=config&values")
        assert [row["HasValue"] for row in rows] == [False] * 3 and not any("Previous" in row for row in rows)
        await restart(site, api, meanwhile=lambda: SimFiles(api.node.host.disk).remove_tree(FOLDER))
        await asyncio.sleep(2)
        assert await changes(api, "kind=kv&kind=config") == [] and b"leaked" not in stored(api)
        assert "max_age" in (await gone(api, rows[0]["Index"]))["Reason"]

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
        assert (b"leaked" in stored(api)) == (down_s < 160)
        await asyncio.sleep(55)
        assert b"leaked" not in stored(api)

    simulate(scenario)


def test_large_values_evict_old_values_but_not_health_changes():
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_bytes": 2**18, "max_value_bytes": 2**18})
        await instance(api, "ext", "web", "critical")
        for number in range(40):
            await api.ok("PUT /v1/kv/k", f"{number:02}" * 5000)
            await asyncio.sleep(1.5)
        assert [row["Status"] for row in await changes(api, "service=web&kind=check")] == ["critical"]
        kept = [row["HasValue"] for row in await changes(api, "key=k")]
        assert len(kept) == 40 and kept[-3:] == [True] * 3
        assert 2**17 < api.node.server._core.history.journal.sizes[1] <= 2**18
        assert b"00" * 5000 not in stored(api) and len(stored(api)) < 2**19

    simulate(scenario)


@pytest.mark.parametrize("busy_key", ["web/state", "vault/{number}"])
def test_busy_key_or_prefix_evicts_own_history_first(busy_key):
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_bytes": 2**18, "max_value_bytes": 2**18})
        for color in ("blue", "mistake"):
            await api.ok("PUT /v1/kv/web/color", color)
        for number in range(40):
            await api.ok(f"PUT /v1/kv/{busy_key.format(number=number)}", f"{number:02}" * 5000)
            await asyncio.sleep(1.5)
        assert [row["HasValue"] for row in await changes(api, "key=web/color")] == [True, True]
        assert api.node.server._core.history.journal.sizes[1] <= 2**18
        assert b"00" * 5000 not in stored(api) and b"38" * 5000 in stored(api)

    simulate(scenario)


def test_journal_write_error_sets_failing_gauge_until_disk_recovers():
    async def scenario(site):
        api = await site.server()
        keeper = api.node.server._core.history

        async def gauges():
            await asyncio.sleep(25)
            shown = (await api.ok("GET /v1/agent/metrics"))["Gauges"]
            return {each["Name"].rpartition(".")[2]: each["Value"] for each in shown if ".history." in each["Name"]}

        api.node.host.disk.fail("write", 28, prefix=FOLDER, count=1000)
        await api.ok("PUT /v1/kv/k", "v")
        assert (await gauges())["failing"] == 1 and "No space" in keeper.write_error
        api.node.host.disk.clear_faults()
        found = await gauges()
        assert (found["failing"], keeper.write_error) == (0, "") and 30 < found["reach"] <= keeper.coverage_s < 70

    simulate(scenario)


@pytest.mark.parametrize("which", [".v2", ""])
def test_deleted_journal_file_leaves_no_silent_gap(which):
    async def scenario(site):
        api = await site.server()
        index = await present(api)
        await api.ok("PUT /v1/kv/a", "v")
        await asyncio.sleep(2)
        for name in files_of(api):
            if name.endswith(which):
                SimFiles(api.node.host.disk).remove(f"{FOLDER}/{name}")
        await api.ok("PUT /v1/kv/b", "v")
        await asyncio.sleep(3)
        await api.ask("GET /v1/snapshot")
        await restart(site, api)
        await gone(api, index)
        assert [row["Key"] for row in await changes(api, f"index={index + 1}&kind=kv")] == ["b"]

    simulate(scenario)


def test_history_position_survives_restart_but_gets_410_after_wipe():
    async def scenario(site):
        api = await site.server()
        stream = await Stream.open(site, api, f"index={await present(api)}&kind=kv&history")
        await api.ok("PUT /v1/kv/a", "v")
        await stream.event()
        stream.writer.close()
        seen = await api.ok("GET /v1/changes?kind=kv")
        position = f"{seen['Index']}&history={seen['History']}"
        await api.ask("GET /v1/snapshot")
        await restart(site, api)
        await api.ok("PUT /v1/kv/b", "v")
        assert [row["Key"] for row in await changes(api, f"kind=kv&index={position}")] == ["b"]
        await restart(site, api, meanwhile=api.node.host.disk.wipe)
        for _ in range(seen["Index"]):
            await api.ok("PUT /v1/kv/c", str(await present(api)))
        refusal = await gone(api, position)
        assert "another history" in refusal["Reason"]
        assert await changes(api, f"kind=kv&wait=1s&index={refusal['Index']}&history={refusal['History']}") == []
        stream = await Stream.open(site, api, "kind=kv&history", resume=stream.last_id)
        stream.writer.close()
        assert " 410 " in stream.head

    simulate(scenario)


def test_history_position_is_unverifiable_after_journal_is_deleted():
    async def scenario(site):
        api = await site.server()
        await api.ask("GET /v1/snapshot")
        await api.ok("PUT /v1/kv/a", "v")
        seen = await api.ok("GET /v1/changes?kind=kv")
        await restart(site, api, meanwhile=lambda: SimFiles(api.node.host.disk).remove_tree(FOLDER))
        assert "cannot verify" in (await gone(api, f"{seen['Index']}&history={seen['History']}"))["Reason"]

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
