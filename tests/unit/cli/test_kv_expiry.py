"""`kv put -expire-after` and the Python client never write a permanent key instead."""

import json
from datetime import timedelta

import pytest

from pyconsul_agent import APIError, sync
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.golden_support import server
from tests.unit.cli.versioned_support import consul


def agent_without_expiry(method, target, *_):
    return (200, True) if target.startswith("/v1/kv/") else (404, None)


def test_cli_and_client_set_expiry():
    with sync.Agent() as agent:
        assert consul(str(agent.http), "kv", "put", "-expire-after=1h", "a/b", "v")[0] == 0
        assert agent.client.kv.expiry("a/b").expire_after == timedelta(hours=1)
        assert "(written with 1h0m0s)" in consul(str(agent.http), "kv", "get", "-expiry", "-recurse")[1]
        assert agent.client.kv.put("c", "v", cas=0, expire_after=90)
        assert not agent.client.kv.put("c", "v", cas=0, expire_after=5)
        assert agent.client.kv.expiry("c").expire_after == timedelta(seconds=90)
        for text in ("0s", "-5s"):
            assert consul(str(agent.http), "kv", "put", f"-expire-after={text}", "d", "v")[0] == 1
        with pytest.raises(APIError, match="between 1s"):
            agent.client.kv.put("d", "v", expire_after=0)
        assert agent.client.kv.get("d") is None


@pytest.mark.parametrize("from_backup", [False, True])
def test_export_and_import_keep_the_expiry(from_backup, tmp_path):
    with sync.Agent() as agent:
        kv = agent.client.kv
        kv.put("app/debug", "on", expire_after="1h")
        kv.put("app/name", "shop")
        assert consul(str(agent.http), "snapshot", "save", str(tmp_path / "a.snap"))[0] == 0
        flags = [f"-backup={tmp_path}/a.snap"] * from_backup
        code, export, err = consul(str(agent.http), "kv", "export", *flags, "app/")
        assert (code, err, ["expire_after" in row for row in json.loads(export)]) == (0, "", [True, False])
        for prefix in ("", "copy/"):
            assert consul(str(agent.http), "kv", "import", f"-prefix={prefix}", export)[::2] == (0, "")
            assert timedelta(minutes=55) < kv.expiry(f"{prefix}app/debug").expire_after <= timedelta(hours=1)
            assert kv.expiry(f"{prefix}app/name") is None


def test_key_that_expires_during_an_export_does_not_become_permanent():
    expiries = [[], [{"Key": "a", "Remaining": "3ms"}]]

    def answer(method, target, *_):
        if target.startswith("/v1/kv-expiry/"):
            return 200, expiries.pop()
        return (200, [{"Key": "a", "Flags": 0, "Value": None}]) if method == "GET" else (401, b"")

    export = run_command(["kv", "export"], answer)[1]
    with sync.Agent() as agent:
        assert consul(str(agent.http), "kv", "import", "-dry-run", export)[1].count("Expiry: 3ms") == 1
        agent.client.kv.put("a", "", expire_after="1h")
        assert consul(str(agent.http), "kv", "import", export)[::2] == (0, "")
        expiry = agent.client.kv.expiry("a")
        assert agent.client.kv.get("a") is None if expiry is None else expiry.expire_after == timedelta(seconds=1)


@pytest.mark.parametrize(("key", "after"), [("a", "soon"), ("a", "-1s"), ("a//b", "1h")])
def test_import_with_an_impossible_expiry_writes_nothing(key, after):
    export = json.dumps([{"key": "first", "value": ""}, {"key": key, "value": "", "expire_after": after}])
    code, _, _, requests = run_command(["kv", "import", export], agent_without_expiry)
    assert (code, requests) == (1, [])


def test_import_of_an_expiring_key_fails_at_an_agent_without_expiry():
    code, _, err, _ = run_command(["kv", "import", '[{"key": "a", "expire_after": "1h"}]'], agent_without_expiry)
    assert code == 1 and "this agent does not support key expiry" in err


def test_import_dry_run_shows_that_an_expiry_would_be_removed():
    with sync.Agent() as agent:
        agent.client.kv.put("app/debug", "on")
        agent.client.kv.put("app/name", "shop")
        export = consul(str(agent.http), "kv", "export", "app/")[1]
        agent.client.kv.put("app/debug", "on", expire_after="1h")
        assert consul(str(agent.http), "kv", "import", "-dry-run", export) == (
            0,
            "--- app/debug\n+++ app/debug\nExpiry: removed\n"
            "Dry run: 0 to add, 1 to change, 1 unchanged. Nothing was written.\n",
            "",
        )


def test_cli_fails_on_agent_without_expiry_support():
    code, _, err, _ = run_command(["kv", "put", "-expire-after=30s", "a", "v"], agent_without_expiry)
    assert code == 1 and "this agent does not support key expiry" in err


def test_client_fails_on_agent_without_expiry_support():
    with (
        server(agent_without_expiry) as address,
        sync.Consul(address) as client,
        pytest.raises(APIError, match="this agent does not support key expiry"),
    ):
        client.kv.put("a", "v", expire_after="30s")


def test_import_warns_when_removing_expiry():
    with sync.Agent() as agent:
        for key in ("app/debug", "app/other"):
            agent.client.kv.put(key, "on", expire_after="1h")
        words = "kv", "import", '[{"key": "app/debug"}, {"key": "app/name"}]'
        code, out, err = consul(str(agent.http), *words)
        assert 'removes the expiry of 1 of its keys, such as "app/debug"' in err
        assert (
            consul(str(agent.http), *words) == (code, out, "") == (0, "Imported: app/debug\nImported: app/name\n", "")
        )


@pytest.mark.parametrize(("status", "warns"), [(404, False), (501, False), (403, True)])
def test_import_succeeds_if_expiries_cannot_be_read(status, warns):
    def answer(method, *_):
        return (status, b"no") if method != "PUT" else (200, True)

    code, out, err, requests = run_command(["kv", "import", '[{"key": "a"}, {"key": "b"}]'], answer)
    assert (code, out, len(requests)) == (0, "Imported: a\nImported: b\n", 5)
    assert "cannot tell whether" in err if warns else not err


@pytest.mark.parametrize(
    ("position", "warns"), [(0, True), (1, False), (2, False)], ids=["value", "deletion", "current"]
)
def test_rollback_warns_only_if_it_makes_a_key_permanent(position, warns):
    with sync.Agent(history={"kv_prefixes": [""]}) as agent:
        kv = agent.client.kv
        kv.put("debug", "off")
        kv.delete("debug")
        kv.put("debug", "on", expire_after="1h")
        code, _, err = consul(str(agent.http), "kv", "rollback", "debug", kv.history("debug")[position].index)
        assert (code, err) == (0, "Warning: the rollback removed the expiry of debug. It is now permanent.\n" * warns)


@pytest.mark.parametrize("flags", [(), ("-dry-run",)])
def test_tree_rollback_warns_of_expiries_that_its_plan_does_not_show(flags):
    with sync.Agent(history={"kv_prefixes": [""]}) as agent:
        kv = agent.client.kv
        for key in ("app/debug", "app/same", "app/color"):
            kv.put(key, "old")
        index = kv.history("app/color")[-1].index
        kv.put("app/color", "new")
        words = "kv", "rollback", "-recurse", *flags, "app/", index
        assert consul(str(agent.http), *words)[::2] == (0, "")
        for key, value in {"app/debug": "new", "app/same": "old", "app/spared": "new", "other": "new"}.items():
            kv.put(key, value, expire_after="1h")
        assert consul(str(agent.http), *words)[::2] == (
            0,
            'Warning: this rollback removes the expiry of 1 of its keys, such as "app/debug". They become permanent.\n'
            'Warning: this rollback keeps the expiry of 1 of the unchanged keys, such as "app/same". '
            "They will expire even if they were permanent at that index.\n",
        )
        assert (kv.expiry("app/debug") is not None) == bool(flags)
        assert kv.expiry("app/same") is not None


@pytest.mark.parametrize(("status", "warns"), [(404, False), (501, False), (403, True)])
def test_tree_rollback_succeeds_if_expiries_cannot_be_read(status, warns):
    plan = {"Index": 9, "Done": True, "Reason": "", "Steps": [], "Locked": [], "Missing": []}

    def answer(method, *_):
        return (status, b"no") if method == "GET" else (200, plan)

    code, out, err, _ = run_command(["kv", "rollback", "-recurse", "app/", "5"], answer)
    assert (code, out) == (0, "Success! Rolled back 0 keys under app/\n")
    assert "cannot tell whether" in err if warns else not err
