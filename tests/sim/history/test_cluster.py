"""The journals of a cluster: any server's rows are used, and one setting says which values all of them keep."""

import asyncio
import json

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.history.journal import REASON_REPLACED
from pyconsul_agent.server.history.peers import PeerJournals
from tests.sim import enrollment_support
from tests.support.acl_cluster import rule, simulate
from tests.support.journal_api import (
    ALL_VALUES,
    Stream,
    assert_gone,
    fill,
    get_changes,
    journal_files,
    present,
    restart,
)

KEPT_PATH = "/v1/changes/kept"


async def join_server(site, first, name, **flags):
    api = await site.agent(name, server=True, retry_join=[first.node.ip], **flags)
    await asyncio.sleep(25)  # autopilot makes it a voter
    return api


async def lead(site, api):
    await api.ok(f"POST /v1/operator/raft/transfer-leader?id={api.node.agent.node_id}")
    await site.cluster.until("it leads", lambda: api.node.is_leader, 10)
    await site.cluster.ready()


async def kept_values(api, query=""):
    return [(row["Key"], row["HasValue"]) for row in await get_changes(api, f"kind=kv&stale&{query}")]


def on_disk(api, text):
    return any(text in inode.data for inode in journal_files(api).values())


@pytest.mark.heavy
@pytest.mark.parametrize("from_snapshot", [False, True])
def test_new_leader_uses_other_servers_journal_for_rollback(from_snapshot):
    async def scenario(site):
        compacting = {"raft_trailing_logs": 1, "raft_snapshot_threshold": 5, "raft_snapshot_interval": "5s"}
        old = await site.server(history=ALL_VALUES, **(compacting if from_snapshot else {}))
        await fill(old, "app/", 1500)
        await old.ok("PUT /v1/kv/app/color", "blue")
        await old.ok("PUT /v1/kv/secret", "hidden")
        before = await present(old)
        await old.ok("DELETE /v1/kv/app/?recurse")
        await asyncio.sleep(15)
        new = await join_server(site, old, "new", history=ALL_VALUES)
        await join_server(site, old, "third", history=ALL_VALUES)
        await lead(site, new)
        assert await kept_values(new, "key=app/color") == ([] if from_snapshot else [("app/color", False)] * 2)

        token = await new.token(rule("key_prefix", "app/", "write"))
        write_row, deleted = await get_changes(new, "key=app/color&values", token=token)
        assert write_row["Value"] == deleted["Previous"]["Value"] == "Ymx1ZQ=="
        assert await get_changes(new, "key=secret&values", token=token) == []
        assert len(await get_changes(new, f"index={before}&prefix=app/", token=token)) == 1501
        rollback = f"PUT /v1/changes/rollback?prefix=app/&index={before}"
        old.node.kill()
        status, text = await new.said(rollback, token=token)
        assert status in (409, 410) and "did not respond: server" in text
        old.node.start()
        await asyncio.sleep(30)
        assert new.node.is_leader
        assert len((await new.ok(rollback, token=token))["Steps"]) == 1501
        assert await new.said("GET /v1/kv/app/color?raw") == (200, "blue")

        assert (await new.ok("PUT /v1/changes/forget?prefix=app/"))["Pending"] == []
        await new.ok("DELETE /v1/kv/app/color")
        status, text = await new.said(rollback)
        assert status == 409 and "no other server has the changes" in text

    simulate(scenario)


async def servers_with_short_logs(site):
    first = await site.server(raft_trailing_logs=1)
    return first, *[await join_server(site, first, name, raft_trailing_logs=1) for name in ("second", "third")]


async def restore_without(site, leader, absent, writes):
    """Make `absent` skip `writes` by installing a restored snapshot, and then make it the leader."""
    archive = (await leader.ask("GET /v1/snapshot")).body
    await asyncio.sleep(1)  # the followers apply all earlier writes
    await absent.node.stop()
    for write in writes:
        await leader.ok(write)
    await leader.ok("PUT /v1/session/create")  # the one trailing log entry, which has no journal row
    await leader.ask("GET /v1/snapshot")  # removes the writes from the log
    await asyncio.sleep(1)  # the remaining follower applies them
    assert (await leader.ask("PUT /v1/snapshot", archive)).status == 200
    absent.node.start()
    await asyncio.sleep(30)
    await lead(site, absent)


@pytest.mark.heavy
def test_new_leader_lists_changes_it_missed_by_installing_snapshot():
    async def scenario(site):
        async def keys(query):
            page = await third.ok(f"GET /v1/changes?kind=kv&{query}")
            return "".join(row["Key"] for row in page["Changes"]), page["More"]

        first, second, third = await servers_with_short_logs(site)
        await first.ok("PUT /v1/kv/a")
        await restore_without(site, first, second, ["PUT /v1/kv/b", "PUT /v1/kv/c"])
        await restore_without(site, second, third, ["PUT /v1/kv/d"])
        await third.ok("PUT /v1/kv/e")
        first.node.kill()  # it has the only journal with all rows

        assert await keys("stale") == ("abce", False)
        assert await keys("") == ("abcde", False)
        for limit in range(1, 6):
            assert await keys(f"limit={limit}") == ("abcde"[:limit], True)
            assert await keys(f"limit={limit}&newest") == ("abcde"[-limit:], True)
        page = await third.ok("GET /v1/changes?kind=kv&limit=4")
        assert page["Index"] == page["Changes"][-1]["Index"] < page["Since"]["Index"]
        assert await keys(f"newest&before={page['Index']}") == ("abc", False)
        await assert_gone(third, page["Index"])

    simulate(scenario)


@pytest.mark.heavy
def test_new_leader_returns_all_parts_of_skipped_large_commit(monkeypatch):
    read = PeerJournals.read

    async def read_only_the_first_part(self, server, request, through_index):
        if request.rest:
            raise RPCError("the server is down")
        return await read(self, server, request, through_index)

    async def scenario(site):
        first, second, _ = await servers_with_short_logs(site)
        await fill(first, "app/", 2500)
        await restore_without(site, first, second, ["DELETE /v1/kv/app/?recurse"])

        assert await get_changes(second, "kind=kv&op=delete&stale") == []
        deleted = [row["Key"] for row in await get_changes(second, "kind=kv&op=delete")]
        assert deleted == [f"app/{number:05}" for number in range(2500)]

        monkeypatch.setattr(PeerJournals, "read", read_only_the_first_part)
        stream = await Stream.open(site, second, "kind=kv&op=delete")
        while (event := await stream.event())[0] == "message":
            pass
        stream.writer.close()
        assert event[0] == "gone" and event[1]["Reason"].startswith(REASON_REPLACED)
        assert "did not respond" in event[1]["Reason"]

    simulate(scenario)


@pytest.mark.heavy
def test_only_one_concurrent_update_of_retained_prefixes_succeeds():
    async def scenario(site):
        api = await site.server()
        await join_server(site, api, "second")  # a commit now takes a round trip, so the requests overlap
        requests = [api.ask(f"PUT {KEPT_PATH}", {"Prefixes": [prefix]}) for prefix in ("a/", "b/", "c/", "d/")]
        assert sorted(response.status for response in await asyncio.gather(*requests)) == [200, 409, 409, 409]

    simulate(scenario)


@pytest.mark.heavy
def test_value_retention_setting_is_replicated_and_persistent():
    async def scenario(site):
        first = await site.server(history={"kv_prefixes": ["old/"]})
        second = await join_server(site, first, "second")
        await first.ok("PUT /v1/kv/old/a", "first-value")
        await first.ok("PUT /v1/kv/app/before", "v")
        reader = await first.token('operator = "read"')
        assert (await first.ok(f"GET {KEPT_PATH}", token=reader))["Source"] == "configuration"
        assert (await first.ask(f"PUT {KEPT_PATH}", {"Prefixes": [""]}, token=reader)).status == 403
        assert (await first.ask(f"PUT {KEPT_PATH}", {})).status == 400
        status, text = await second.said(f"PUT {KEPT_PATH}", {"Prefixes": ["app/"]})
        assert (status, json.loads(text)["WouldErase"]) == (409, ["old/"])
        await asyncio.sleep(2)
        assert on_disk(first, b"first-value")

        assert (await second.ok(f"PUT {KEPT_PATH}", {"Prefixes": ["app/"], "Erase": True}))["Pending"] == []
        assert not on_disk(first, b"first-value")
        await first.ok("PUT /v1/kv/app/after", "v")
        await asyncio.sleep(2)
        expected = [("old/a", False), ("app/before", False), ("app/after", True)]
        assert await kept_values(first) == await kept_values(second) == expected
        await first.ask("GET /v1/snapshot")  # the restart then does not replay the setting
        await restart(site, first, bootstrap=False)
        await first.ok("PUT /v1/kv/app/later", "v")
        await asyncio.sleep(2)
        assert await kept_values(first) == await kept_values(second) == [*expected, ("app/later", True)]

        await first.ok(f"PUT {KEPT_PATH}", {"Reset": True, "Erase": True})
        await first.ok("PUT /v1/kv/old/b", "v")
        await asyncio.sleep(2)
        assert [key for key, has_value in await kept_values(first) if has_value] == ["old/b"]

    simulate(scenario)


def test_retained_prefixes_survive_restore_of_snapshot_without_them():
    async def scenario(site):
        api = await site.server()
        archive = (await api.ask("GET /v1/snapshot")).body
        await api.ok(f"PUT {KEPT_PATH}", {"Prefixes": [""]})
        await api.ok("PUT /v1/kv/a", "v")
        assert (await api.ask("PUT /v1/snapshot", archive)).status == 200
        await api.ok("PUT /v1/kv/b", "v")
        assert (await api.ok(f"GET {KEPT_PATH}"))["Prefixes"] == [""]
        assert await kept_values(api) == [("a", True), ("b", True)]

    simulate(scenario)


@pytest.mark.parametrize(("flags", "prefixes"), [({}, [""]), ({"history": {"kv_prefixes": []}}, [])])
def test_enrolled_cluster_keeps_all_values_by_default(flags, prefixes):
    async def scenario(site):
        await site.serving(await site.found(**flags))
        await site.ok("PUT /v1/kv/a", "v")
        assert (await site.ok(f"GET {KEPT_PATH}"))["Prefixes"] == prefixes
        assert [row["HasValue"] for row in (await site.ok("GET /v1/changes?key=a"))["Changes"]] == [bool(prefixes)]

    enrollment_support.simulate(scenario)


@pytest.mark.gate
def test_forgetting_prefix_erases_values_and_is_recorded():
    async def scenario(site):
        api = await site.server(history=ALL_VALUES)
        for key in ("app/a", "app/b/c", "apple"):
            await api.ok(f"PUT /v1/kv/{key}", f"value-of-{key}")
        await asyncio.sleep(2)
        partly = await api.token(rule("key_prefix", "app/", "write") + rule("key_prefix", "app/b/", "read"))
        assert (await api.ask("PUT /v1/changes/forget?prefix=app/", token=partly)).status == 403
        await api.ok("PUT /v1/changes/forget?prefix=app/")
        await api.ok("PUT /v1/changes/forget?key=other")
        assert not on_disk(api, b"value-of-app/") and on_disk(api, b"value-of-apple")
        await restart(site, api, power_loss=True)
        assert await kept_values(api) == [("app/a", False), ("app/b/c", False), ("apple", True)]

        accessor = (await api.ok("GET /v1/acl/token/self"))["AccessorID"]
        rows = [(row["Type"], row["Name"], row["Actor"]) for row in await get_changes(api) if row["Kind"] == "forget"]
        assert rows == [("prefix", "app/", accessor), ("key", "other", accessor)]
        assert [row["Name"] for row in await get_changes(api, "kind=forget", token=partly)] == ["app/"]
        assert [row["Name"] for row in await get_changes(api, "kind=forget&key=app/a")] == ["app/"]
        assert await get_changes(api, "kind=restore") == await get_changes(api, "key=other") == []

    simulate(scenario)
