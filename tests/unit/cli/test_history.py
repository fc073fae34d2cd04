"""`history`, `kv history`, `kv rollback`, `kv import -dry-run`, and the client's calls behind them."""

import base64
import json
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from pyconsul_agent import Agent as AsyncAgent
from pyconsul_agent import ChangesGone, LockConflict, NotFound, RequestTimeout, Txn
from pyconsul_agent.api.client import BlockingClient
from pyconsul_agent.errors import LeadershipLost, RPCError
from pyconsul_agent.server.endpoints import history as endpoint
from pyconsul_agent.sync import Agent
from tests.unit.cli.versioned_support import consul


@pytest.fixture(scope="module")
def agent():
    with Agent(node_name="n1", history={"kv_prefixes": ["app/"]}) as running_agent:
        yield running_agent


def run(agent, *words):
    return consul(str(agent.http), *words)


def test_rollback_restores_value_flags_or_deletion(agent):
    kv = agent.kv
    kv.put("app/a", "one\ntwo\n", flags=7)
    kv.delete("app/a")
    kv.put("app/a", "one\n\x1b[2J\n")
    first, deleted, last = kv.history("app/a")
    lines = run(agent, "kv", "history", "app/a")[1].splitlines()
    assert [line.split()[2:] for line in lines[1:]] == [
        ["7", "one\\ntwo\\n"],
        ["0", "(deleted)"],
        ["0", "one\\n\\x1b[2J\\n"],
    ]
    code, _, err = run(agent, "kv", "rollback", f"-modify-index={first.index}", "app/a", first.index)
    assert code == 1 and "modified concurrently" in err
    assert run(agent, "kv", "rollback", f"-modify-index={last.index}", "app/a", first.index)[0] == 0
    assert (kv.entry("app/a").value, kv.entry("app/a").flags) == (b"one\ntwo\n", 7)
    assert run(agent, "kv", "history", "-diff", "app/a")[1].endswith("@@ -1,2 +1,2 @@\n one\n-\\x1b[2J\n+two\n")
    assert kv.rollback("app/a", deleted.index) and kv.get("app/a") is None
    assert [version.deleted for version in kv.history("app/a", limit=2)] == [False, True]


@pytest.mark.parametrize("key", ["app/http://x", "app/./x"])
def test_unaddressable_key_supports_history_and_rollback(agent, key):
    assert "No key exists" in run(agent, "kv", "history", key)[2]
    for step in (Txn.put(key, "one", flags=7), Txn.delete(key), Txn.put(key, "two")):
        agent.client.txn([step])
    lines = run(agent, "kv", "history", key)[1].splitlines()
    assert [line.split()[-1] for line in lines[1:]] == [
        "one",
        "(deleted)",
        "two",
    ]
    first, deleted, _ = agent.kv.history(key, stale=True)
    assert agent.kv.rollback(key, deleted.index)
    assert run(agent, "kv", "rollback", key, first.index)[0] == 0
    assert [(version.value, version.flags) for version in agent.kv.history(key, limit=2)] == [(None, 0), (b"one", 7)]


def test_rollback_reports_unknown_outcome(agent, monkeypatch):
    async def lost(*arguments, prefix):
        raise RPCError(f"{prefix}{LeadershipLost()}")

    index = agent.client.changes().index
    agent.kv.put("app/doubt", "v")
    monkeypatch.setattr(endpoint, "propose", lost)
    code, _, err = run(agent, "kv", "rollback", "-recurse", "app/doubt", index)
    assert code == 1 and "leadership lost" in err and "may have been applied" in err
    assert "may have been" not in run(agent, "kv", "rollback", "-recurse", "app/doubt", 10**9)[2]


def test_rollback_to_unretained_value_fails_and_changes_nothing(agent):
    agent.kv.put("secret", "old")
    agent.kv.put("secret", "new")
    old, new = agent.kv.history("secret")
    assert (old.value, new.value) == (None, b"new")
    assert "(not kept)" in run(agent, "kv", "history", "secret")[1]
    assert "is not kept by any server" in run(agent, "kv", "rollback", "secret", old.index)[2]
    for index in (0, 1, 10**9, 2**64 - 1):
        with pytest.raises(NotFound, match="no version"):
            agent.kv.rollback("secret", index)
    assert run(agent, "kv", "rollback", "secret", "x")[0] == run(agent, "kv", "history", "absent")[0] == 1
    assert agent.kv.get("secret") == "new"


def test_versions_are_listed_across_pages(agent):
    for number in range(6):
        agent.kv.put("app/large", bytes([number]) * 500_000)
    assert [version.value[0] for version in agent.kv.history("app/large")] == list(range(6))


def test_history_lists_service_changes(agent):
    service = agent.service("web")
    service.set_status("critical")
    service.until("critical")
    rows = [line.split(None, 2)[2] for line in run(agent, "history", "-service=web")[1].splitlines()]
    assert rows[1].split()[:3] == ["service", "n1", "web"] and rows[-1].endswith("passing -> critical")
    last = json.loads(run(agent, "history", "-service=web", "-limit=1", "-format=json")[1])
    assert (last["kind"], last["status"], last["service_name"]) == ("check", "critical", "web")
    assert "unknown kind" in run(agent, "history", "-kind=keys")[2]


@pytest.mark.parametrize("output_format", ["pretty", "json"])
@pytest.mark.parametrize("flags", [[], ["-actors"]])
def test_history_follows_changes_in_each_format(agent, monkeypatch, output_format, flags):
    key = f"followed/{output_format}/{len(flags)}"
    watch_changes = BlockingClient.watch_changes

    def write_and_watch_once(client, index, **options):
        agent.kv.put(key, "second")
        with closing(watch_changes(client, index, **options)) as changes:
            yield next(changes)

    monkeypatch.setattr(BlockingClient, "watch_changes", write_and_watch_once)
    agent.kv.put(key, "first")
    code, out, err = run(agent, "history", "-follow", f"-prefix={key}", f"-format={output_format}", *flags)
    assert (code, out.count(key)) == (0, 2), err


def test_dry_run_shows_diff_and_writes_nothing(agent):
    for key in ("same", "text", "flags"):
        agent.kv.put(f"dry/{key}", "a\nb\n")
    values = {"same": b"a\nb\n", "text": b"a\nc", "flags": b"a\nb\n", "new//key": b"\xff"}
    export = [
        {"key": k, "flags": (k == "flags" and 3) or 0, "value": base64.b64encode(v).decode()} for k, v in values.items()
    ]
    before = agent.kv.entries("dry/")
    assert run(agent, "kv", "import", "-dry-run", "-prefix=dry", json.dumps(export))[1].splitlines() == [
        "--- dry/text", "+++ dry/text", "@@ -1,2 +1,2 @@", " a", "-b", "+c", "\\ No newline at end of value",
        "--- dry/flags", "+++ dry/flags", "Flags: 0 -> 3",
        "--- /dev/null", "+++ dry/new//key", "The value differs: 0 bytes before, 1 after",
        "Dry run: 1 to add, 2 to change, 1 unchanged. Nothing was written.",
    ]  # fmt: skip
    assert agent.kv.entries("dry/") == before
    assert agent.kv.keys("dry/", limit=1, after="dry/flags") == ["dry/same"]


async def test_restore_ends_change_watch_but_rollback_still_works():
    async with AsyncAgent() as agent:
        client = agent.client
        await client.kv.put("k", "old")
        follower = client.watch_changes((await client.changes()).index, key="k")
        await client.kv.put("other", "v")
        await client.kv.put("k", "good")
        assert (await anext(follower)).previous.index < (await client.kv.entry("k")).index
        await agent.send("PUT", "/v1/snapshot", (await agent.send("GET", "/v1/snapshot")).body)
        with pytest.raises(ChangesGone) as exc_info:
            await anext(follower)
        await client.kv.put("k", "bad")
        assert [change.key for change in await client.changes(exc_info.value.index, kind="kv")] == ["k"]
        old, good_version, _ = await client.kv.history("k")
        assert old.value == b"old" and await client.kv.rollback("k", good_version.index)
        assert await client.kv.get("k") == "good"
        with pytest.raises(RequestTimeout):
            await anext(client.watch_changes(key="k", timeout=0.05))


def test_recursive_rollback_follows_plan_and_skips_held_lock(agent):
    kv = agent.kv
    for key in ("a", "lock"):
        kv.put(f"app/tree/{key}", "good")
    good_index = kv.entry("app/tree/lock").index
    kv.delete("app/tree/a")
    kv.put("app/tree/b", "bad")
    session = json.loads(agent.send("PUT", "/v1/session/create").body)["ID"]
    agent.send("PUT", f"/v1/kv/app/tree/lock?acquire={session}", b"mine")
    assert f"locked, session {session}" in run(agent, "history", "-prefix=app/tree/")[1]
    assert run(agent, "history", "-prefix=app/tree/", "-op=delete")[1].split()[-2:] == ["app/tree/a", "deleted"]
    with pytest.raises(LockConflict):
        kv.rollback("app/tree/lock", good_index)
    *lines, last = run(agent, "kv", "rollback", "-recurse", "-dry-run", "app/tree/", good_index)[1].splitlines()
    assert [line.split()[:2] for line in lines] == [
        ["create", "app/tree/a"], ["delete", "app/tree/b"], ["spare", "app/tree/lock"],
    ]  # fmt: skip
    (index_flag,) = (word for word in last.split() if word.startswith("-modify-index"))
    kv.put("app/tree/b", "later")
    code, _, err = run(agent, "kv", "rollback", "-recurse", index_flag, "app/tree/", good_index)
    assert code == 1 and "written after the plan" in err and kv.get("app/tree/a") is None
    assert run(agent, "kv", "rollback", "-dry-run", "app/tree/b", good_index)[0] == 1
    assert kv.rollback_tree("app/tree/", good_index).done
    assert [(entry.key, entry.text) for entry in kv.entries("app/tree/")] == [
        ("app/tree/a", "good"),
        ("app/tree/lock", "mine"),
    ]
    assert kv.rollback_tree("", kv.entry("app/tree/a").index, dry_run=True).steps == ()
    with pytest.raises(ChangesGone):
        kv.rollback_tree("app/", 10**9)


def test_key_history_shows_restore(tmp_path):
    with Agent(history={"kv_prefixes": [""]}) as agent:
        agent.kv.put("color", "blue")
        assert run(agent, "snapshot", "save", tmp_path / "snap")[0] == 0
        agent.kv.put("color", "pink")
        assert run(agent, "snapshot", "restore", tmp_path / "snap")[0] == 0
        assert "A snapshot was restored" in run(agent, "kv", "history", "color")[1]
        agent.kv.put("color", "green")
        code, out, _ = run(agent, "kv", "history", "color")
        assert code == 0 and "restored" not in out


def test_forgotten_key_has_only_current_value(agent):
    for value in ("leaked", "new"):
        agent.kv.put("app/password", value)
    assert run(agent, "kv", "forget", "app/password")[0] == 0
    assert [version.value for version in agent.kv.history("app/password")] == [None, b"new"]


def test_legacy_intention_can_be_rolled_back(agent):
    body = {"SourceName": "checkout", "DestinationName": "tax", "Action": "allow"}
    intention_id = json.loads(agent.send("POST", "/v1/connect/intentions", json.dumps(body).encode()).body)["ID"]
    agent.send("DELETE", f"/v1/connect/intentions/{intention_id}")
    allowed, deleted = agent.client.config.history("service-intentions", "tax")
    entry = ("-kind=service-intentions", "-name=tax")
    assert "deleted: Sources.checkout allow -> -" in run(agent, "history", "-name=tax")[1]
    assert '+      "Action": "allow",' in run(agent, "config", "history", *entry)[1]
    assert run(agent, "config", "rollback", *entry, allowed.index)[0] == 0
    assert agent.client.config.get("service-intentions", "tax")["Sources"][0]["Action"] == "allow"
    assert agent.client.config.rollback("service-intentions", "tax", deleted.index)
    assert agent.client.config.get("service-intentions", "tax") is None
    assert run(agent, "config", "rollback", *entry, 1)[0] == 1


def test_history_filters_by_time_and_flags_incomplete_actor_search(agent):
    agent.kv.put("app/recent", "v")
    assert "app/recent" in run(agent, "history", "-since=1h")[1]
    assert run(agent, "history", "-until=1h")[1] == ""
    assert "a duration such as 2h" in run(agent, "history", "-since=noon")[2]
    assert not agent.client.changes(since=datetime.now(UTC) + timedelta(hours=1))
    _, out, err = run(agent, "history", "-actor=11111111-1111-4111-8111-111111111111")
    assert out == "" and "The list is incomplete" in err


def test_history_warns_when_results_may_be_incomplete(tmp_path):
    with Agent() as agent:
        agent.kv.put("app/a", "v")
        agent.kv.put("app/b", "v")
        assert run(agent, "history", "-prefix=app/")[::2] == (0, "")
        assert run(agent, "snapshot", "save", tmp_path / "snap")[0] == 0
        assert run(agent, "snapshot", "restore", tmp_path / "snap")[0] == 0
        agent.kv.put("app/c", "v")
        assert run(agent, "history", "-prefix=app/", "-limit=1")[::2] == (0, "")
        for limit in (3, 50):
            code, _, err = run(agent, "history", "-prefix=app/", f"-limit={limit}")
            assert code == 0 and err.startswith("The journal may be incomplete before ")
