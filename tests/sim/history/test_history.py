"""`/v1/changes` and pages of keys at whole agents in virtual time."""

import asyncio
import base64
import json

import pytest

from pyconsul_agent.interfaces.http import changes as handler
from pyconsul_agent.server.agreed_time import JUMP_HOLD_S
from pyconsul_agent.server.history import blocks, journal, pages
from tests.support.acl_cluster import ROOT, rule, simulate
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
from tests.support.watching.wakeups import assert_wakes, rpc_read


def summarize(rows):
    return [(row["Op"], row.get("Key") or row.get("CheckID") or row.get("ServiceID") or row["Node"]) for row in rows]


def test_change_rows_match_commits_and_wake_only_matching_readers():
    async def scenario(site):
        server = await site.server()
        api = await site.client(server)
        await instance(api, "ext", "web")
        body = {"Node": "ext", "NodeChecks": ["c-i"], "Behavior": "delete"}
        session = await api.ok("PUT /v1/session/create", body)
        await api.ok(f"PUT /v1/kv/lock?acquire={session['ID']}", "v")
        index = await present(api)
        watch = asyncio.ensure_future(get_changes(api, f"index={index}&service=WEB"))
        await instance(api, "ext", "web", output="only the output")
        await instance(api, "other", "db")
        await api.ok(f"PUT /v1/kv/lock?acquire={session['ID']}", "v")  # as it is
        await asyncio.sleep(2)
        assert not watch.done()
        index = await present(api)
        await api.ok("PUT /v1/catalog/deregister", {"Node": "ext"})
        assert summarize(await watch) == [("delete", "c-i"), ("delete", "i")]
        rows = await get_changes(api, f"index={index}&limit=1&values")
        assert summarize(rows) == [("delete", "c-i"), ("delete", "i"), ("delete", "ext"), ("delete", "lock")]
        assert len({(row["Index"], row["Time"]) for row in rows}) == 1
        assert rows[0]["PreviousStatus"] == "passing" and "Previous" not in rows[3]
        assert summarize(await get_changes(api, "key=lock&values")) == [("set", "lock"), ("delete", "lock")]
        assert "Value" not in (await get_changes(api, "key=lock&values"))[0]
        assert summarize(await get_changes(api, "node=other&kind=node&kind=check")) == [
            ("set", "other"),
            ("set", "c-i"),
        ]
        assert summarize(await get_changes(api, f"key=lock&newest&limit=1&before={rows[0]['Index']}")) == [
            ("set", "lock")
        ]
        quiet = await api.ok(f"GET /v1/changes?index={index}&key=never&wait=1s")
        assert quiet["Changes"] == [] and quiet["Index"] >= rows[0]["Index"]
        for query in (
            "kind=keys",
            "limit=0",
            "limit=10001",
            "index=-1",
            "key=",
            "key=a&node=b",
            "key=a&kind=node",
            "service=a&kind=kv",
            "before=x",
            "filter=a",
        ):
            assert (await api.said(f"GET /v1/changes?{query}"))[0] == 400, query
        assert "future" in (await assert_gone(api, 2**64 - 1))["Reason"]

    simulate(scenario)


def test_follower_wakes_on_a_selected_change():
    async def scenario(site):
        api = await site.server()
        start = await present(api)
        await assert_wakes(
            rpc_read(api.node, "History.Changes", token=ROOT, follows=True, after=start, prefix=b"app/"),
            by=lambda: api.ok("PUT /v1/kv/app/a", "v"),
            not_by=lambda: api.ok("PUT /v1/kv/other", "v"),
        )

    simulate(scenario)


def test_hidden_rows_do_not_leak_by_content_count_or_wakeup():
    async def scenario(site):
        api = await site.server(history=ALL_VALUES, acl={"enable_key_list_policy": True})
        rules = rule("key_prefix", "open/", "list") + rule("key_prefix", "named/", "read")
        token = await api.token(rules + rule("node", "n1", "read") + rule("service", "web", "read"))
        index = await present(api)
        watch = asyncio.ensure_future(api.ok(f"GET /v1/changes?index={index}&limit=1&values", token=token))
        for key in ("secret/a", "named/a"):
            await api.ok(f"PUT /v1/kv/{key}", "v")
        await api.ok("DELETE /v1/kv/secret/?recurse")
        await instance(api, "n2", "web")
        await asyncio.sleep(2)
        assert not watch.done()
        await api.ok("PUT /v1/kv/open/a", "v")
        assert summarize((await watch)["Changes"]) == [("set", "open/a")]
        await instance(api, "n1", "bank", "critical")
        await instance(api, "n1", "web")  # the same instance and check, now of a service that is seen
        await api.ok("DELETE /v1/kv/?recurse")
        rows = await get_changes(api, "values", token=token)
        assert summarize(rows) == [("set", "open/a"), ("set", "n1"), ("set", "i"), ("set", "c-i"), ("delete", "open/a")]
        assert rows[3]["PreviousStatus"] == ""
        assert summarize(await get_changes(api, "key=named/a", token=token)) == [
            ("set", "named/a"),
            ("delete", "named/a"),
        ]
        assert await get_changes(api, "key=secret/a&values", token=token) == await get_changes(api, token="") == []
        assert (await api.said("GET /v1/changes", token="11111111-1111-4111-8111-111111111111"))[0] == 403
        watch = asyncio.ensure_future(get_changes(api, f"index={await present(api)}&wait=5s", token=token))
        await asyncio.sleep(1)
        await api.change(token, rule("node", "n1", "read"))
        await api.ok("PUT /v1/kv/open/b", "v")
        assert await watch == []

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("from_files", [False, True])
def test_large_delete_stays_on_one_page_and_stream_resumes_mid_commit(monkeypatch, from_files):
    if from_files:
        monkeypatch.setattr(journal, "TAIL_BYTES", 0)
        monkeypatch.setattr(blocks, "BLOCK_BYTES", 1000)
    monkeypatch.setattr(pages, "LIMIT_DEFAULT", 550)  # so that a reply ends with the commit's last key
    monkeypatch.setattr(handler, "BUFFERED_ROWS_MAX", 550)

    async def scenario(site):
        api = await site.server(disable_http_unprintable_char_filter=True)
        await fill(api, "tree/", 1102)
        keys, index = [("delete", f"tree/{number:05}") for number in range(1102)], await present(api)
        stream = await Stream.open(site, api, f"index={index}&kind=kv")
        assert "text/event-stream" in stream.head
        await api.ok("DELETE /v1/kv/tree/?recurse")
        await api.ok("PUT /v1/kv/next%0A%0Adata:", "v")
        await asyncio.sleep(2)
        page = await api.ok(f"GET /v1/changes?index={index}&limit=5")
        assert summarize(page["Changes"]) == keys and page["More"]
        for number, (_, key) in enumerate(keys[:-1]):
            assert (await stream.event())[1]["Key"] == key
            if number in (0, 549, 550, 551, 1100):
                stream.writer.close()
                stream = await Stream.open(site, api, "index=1&kind=kv", resume=stream.last_id)
        assert (await stream.event())[1]["Key"] == keys[-1][1]
        stream.writer.close()
        stream = await Stream.open(site, api, "index=1&kind=kv", resume=stream.last_id)
        assert (await stream.event())[1]["Key"] == "next\n\ndata:"
        await api.ok("PUT /v1/snapshot", (await api.ask("GET /v1/snapshot")).body)
        name, last = await stream.event()
        assert name in ("gone", "failure"), last
        stream.writer.close()
        refusal = await assert_gone(api, stream.last_id)
        assert "snapshot" in refusal["Reason"]
        before = await get_changes(api, "kind=kv&op=delete&limit=10000")
        assert summarize(before) == [change for change in keys if change[0] == "delete"]
        await api.ok("PUT /v1/kv/later", "v")
        assert summarize(await get_changes(api, f"index={refusal['Index']}&kind=kv")) == [("set", "later")]

    simulate(scenario)


def test_interrupted_stream_delivers_each_event_once():
    async def scenario(site):
        server = await site.server()
        api = await site.client(server)
        await api.ok("PUT /v1/kv/first", "v")
        query = "newest&limit=1"  # a browser connects again with the same URL
        stream = await Stream.open(site, api, query)
        await stream.event()
        index = await present(api)
        await instance(api, "ext", "web")
        await instance(api, "ext", "db")
        await fill(api, "k", 3)
        await api.ok("PUT /v1/catalog/deregister", {"Node": "ext"})
        rows, mid_commit_id = await get_changes(api, f"index={index}"), ""
        for number, row in enumerate(rows):
            stream.writer.close()
            stream = await Stream.open(site, (api, server)[number % 2], query, resume=stream.last_id)
            assert await stream.event() == ("message", row)
            mid_commit_id = stream.last_id if row.get("Key") == "k00000" else mid_commit_id
        stream.writer.close()
        for other, resume, status in (
            ("prefix=first", mid_commit_id, 410),
            ("", "7-x", 400),
            ("", "0-" + "a" * 16, 400),
        ):
            stream = await Stream.open(site, api, other, resume=resume)
            stream.writer.close()
            assert f" {status} " in stream.head
        await server.node.stop()
        stream = await Stream.open(site, api, query, resume=mid_commit_id)
        assert " 200 " in stream.head and (await stream.event())[0] == "failure" and stream.last_id == mid_commit_id
        stream.writer.close()

    simulate(scenario)


def test_restart_keeps_rows_and_drops_values_of_removed_prefix():
    async def scenario(site):
        api = await site.server(history=ALL_VALUES)
        for key in ("app/a", "secret/a", "secret/b"):
            await api.ok(f"PUT /v1/kv/{key}", f"first of {key}")
            await api.ok(f"PUT /v1/kv/{key}", f"second of {key}")
        await api.ask("GET /v1/snapshot")  # the log up to here is not replayed
        await asyncio.sleep(0.5)
        await api.ok("DELETE /v1/kv/secret/b")
        await asyncio.sleep(2)
        await api.ok("PUT /v1/kv/app/a", "not in a file yet")
        before = await get_changes(api, "index=0&kind=kv&values")
        await restart(site, api, power_loss=True)
        assert await get_changes(api, "index=0&kind=kv&values") == before and len(before) == 8
        await restart(site, api, history={"kv_prefixes": ["app/"]})
        rows = await get_changes(api, "index=0&kind=kv&values")
        assert [row["Key"] for row in rows if "Value" in row or "Previous" in row] == ["app/a"] * 3
        disk_bytes = b"".join(inode.data for inode in journal_files(api).values())
        assert b"first of app/a" in disk_bytes and b"of secret" not in disk_bytes
        await restart(site, api, history={"enabled": False})
        assert journal_files(api) == {}
        assert await assert_gone(api, 1) == {
            "Index": 0,
            "Reason": "the server keeps no journal (history.enabled is false)",
        }
        await api.ok("PUT /v1/kv/unseen", "v")
        await api.ask("GET /v1/snapshot")
        await restart(site, api, history=ALL_VALUES)
        assert "ended before the snapshot" in (await assert_gone(api, rows[-1]["Index"]))["Reason"]

    simulate(scenario)


@pytest.mark.heavy
def test_journal_limits_and_faults_never_fail_writes():
    async def scenario(site):
        api = await site.server(history={**ALL_VALUES, "max_bytes": 65536, "max_age": "160s"})

        async def write(count, padded=False):
            indexes = []
            for _ in range(count):
                if padded:
                    await fill(api, f"pad/{len(indexes)}/", 128)
                indexes.append(await present(api))
                await api.ok("PUT /v1/kv/k", b"%d" % indexes[-1] * 2000)
                await asyncio.sleep(1.5)
            return indexes

        indexes = await write(10, padded=True)
        assert sum(len(inode.data) for inode in journal_files(api).values()) <= 2 * 65536  # rows, and values
        assert "max_bytes" in (await assert_gone(api, indexes[0]))["Reason"]

        def flip():
            segments = [
                inode for name, inode in journal_files(api).items() if name.endswith(".v2") and b"pad/" in inode.data
            ]
            segments[-2].data[3000] ^= 1

        since = (await api.ok("GET /v1/changes?limit=1"))["Since"]["Index"]
        await restart(site, api, meanwhile=flip)
        assert "damaged" in (await assert_gone(api, f"{since}&limit=10000"))["Reason"]
        (row,) = await get_changes(api, f"index={indexes[-1]}&kind=kv&values")
        assert base64.b64decode(row["Value"]) == b"%d" % indexes[-1] * 2000

        api.node.host.disk.fail("write", 28, prefix=FOLDER, count=4)
        indexes = await write(2)
        assert len(await get_changes(api, f"index={indexes[0]}&kind=kv")) == 2
        await asyncio.sleep(5)
        await api.ask("GET /v1/snapshot")
        await restart(site, api)
        assert len(await get_changes(api, f"index={indexes[0]}&kind=kv")) == 2
        assert sum("cannot be written" in line for line in site.log) == 1

        api.node.host.wall_offset_s = -3600.0
        (index,) = await write(1)
        earlier, later = await get_changes(api, "kind=kv&newest&limit=2")
        assert earlier["Index"] < later["Index"] and earlier["Time"] > later["Time"]
        api.node.host.wall_offset_s = 0.0
        await asyncio.sleep(25)
        assert len(await get_changes(api, f"index={indexes[-1]}&kind=kv")) == 2
        api.node.host.wall_offset_s = 200.0
        await asyncio.sleep(25)
        assert await get_changes(api, f"index={index}&kind=kv&wait=1s"), "a clock that has just jumped deletes nothing"
        await asyncio.sleep(JUMP_HOLD_S)
        assert "max_age" in (await assert_gone(api, index))["Reason"]
        assert not any(len(inode.data) > 1000 for inode in journal_files(api).values())

    simulate(scenario)


def test_key_pages_are_complete_even_from_servers_without_paging():
    async def walk(api, query, token, name=lambda row: row):
        rows, after = [], ""
        while (answer := await api.ask(f"GET /v1/kv/a/?{query}&limit=2&after={after}", token=token)).status == 200:
            page = json.loads(answer.body)
            assert len(page) <= 2
            rows, after = rows + page, name(page[-1])
        assert answer.status == 404
        return rows

    async def scenario(site):
        api = await site.server()
        for key in ("a", "a/", "a/1", "a/b/1", "a/b/2", "a/b0", "a/c/hidden", "a/d/1", "a/e", "b"):
            await api.ok(f"PUT /v1/kv/{key}", key)
        await fill(api, "a/c/hidden", 1030)
        token = await api.token(rule("key_prefix", "", "read") + rule("key_prefix", "a/c/hidden", "deny"))
        for _ in range(2):
            for query in ("keys", "keys&separator=/"):
                assert await walk(api, query, token) == await api.ok(f"GET /v1/kv/a/?{query}", token=token)
            all_rows = await api.ok("GET /v1/kv/a/?recurse", token=token)
            assert await walk(api, "recurse", token, lambda row: row["Key"]) == all_rows
            assert await api.ok("GET /v1/kv/a/?keys&separator=/&after=a/b/1&limit=1") == ["a/b0"]
            api.node.server._dispatcher._endpoints.pop("KVS.Page", None)
        assert (await api.said("GET /v1/kv/a/?keys&limit=none"))[0] == 400
        for query in ("limit=1", "after=a/d"):
            assert (await api.said(f"DELETE /v1/kv/a/?recurse&{query}"))[0] == 400

    simulate(scenario)


def test_disabling_journal_warns_once_that_it_is_erased():
    async def scenario(site):
        api = await site.server()
        for _ in range(2):
            await restart(site, api, history={"enabled": False})
        (line,) = (line for line in site.log if "erased this server's journal" in line)
        assert "[WARN]" in line

    simulate(scenario)
