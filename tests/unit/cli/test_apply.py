"""`apply` and `export` against an agent."""

import json
import os

import pytest

from pyconsul_agent.cli.http_api import APIError
from pyconsul_agent.cli.settings import keys
from tests.support.api_gateway import certificate
from tests.unit.cli.settings_support import ROOT, open_site, read_tree

RULES = 'key_prefix "app/" {\n  policy = "read"\n}\n'
DEFAULTS = 'Kind = "service-defaults"\nName = "web"\nProtocol = "http"\n'
ROUTER = '{"Kind": "service-router", "Name": "web", "Routes": [{"Match": {"HTTP": {"PathPrefix": "/a"}}}]}'
INTENTIONS = 'kind = "service-intentions"\nname = "web"\nsources { name = "*"\n action = "deny" }\n'
SETTINGS = {
    "kv/app/color": "blue",
    "kv/app/raw": b"\xef\xbb\xbf\x00\xff\r\n",
    "kv/app/empty": "",
    "kv/app/.env": "A=1\n",
    "kv/top level?#%": "x",
    "config/a-router.json": ROUTER,
    "config/web.hcl": DEFAULTS,
    "config/more/intentions.hcl": INTENTIONS,
    "config/mesh.hcl": 'Kind = "mesh"\n',
    "policies/reader.hcl": RULES,
    "policies/reader.meta.json": '{"Datacenters": ["dc1"]}',
    "roles/team.hcl": 'policies = ["reader"]\nservice_identities { service_name = "web" }\n',
}


@pytest.fixture
def site(tmp_path):
    with open_site(tmp_path / "settings") as test_site:
        yield test_site


@pytest.mark.gate
def test_apply_uses_dependency_order_and_export_round_trips(site, tmp_path):
    site.write(SETTINGS | {"kv/app/color~": "old", "kv/.git/HEAD": "x", "config/.web.hcl.swp": b"\0", "README": "x"})
    code, out, _ = site.apply("-dry-run")
    assert (code, site.keys()) == (2, {}) and "+++ key app/color\n@@ -0,0 +1 @@\n+blue\n" in out
    code, out, err = site.apply()
    assert code == 0, err
    assert out.index("policy reader") < out.index("role team")
    assert out.index("service-defaults/web") < out.index("service-router/web")
    values = {name[3:]: data for name, data in read_tree(site.root).items() if name in SETTINGS and name[:3] == "kv/"}
    assert site.keys() == values
    assert site.apply("-dry-run", "-prune")[0] == 0
    assert site.run("export", tmp_path / "copy")[0] == 0
    assert (
        site.run("apply", "-prune", tmp_path / "copy")[1] == "Success! 0 created, 0 updated, 0 deleted, 11 unchanged.\n"
    )
    assert json.loads((tmp_path / "copy/policies/reader.meta.json").read_text()) == {"Datacenters": ["dc1"]}


def test_change_from_1_to_true_is_applied(site):
    for value in ("1", "true", "0", "false"):
        site.write(
            {"config/proxy.json": f'{{"Kind": "proxy-defaults", "Name": "global", "Config": {{"tls": {value}}}}}'}
        )
        assert "0 unchanged" in site.apply()[1]
        assert f'"tls": {value}' in site.run("config", "read", "-kind=proxy-defaults", "-name=global")[1]
        assert "1 unchanged" in site.apply()[1]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_windows_encoded_documents_are_equivalent(site, encoding):
    site.write(SETTINGS)
    assert site.apply()[0] == 0
    site.write(
        {name: text.replace("\n", "\r\n").encode(encoding) for name, text in SETTINGS.items() if name[:3] != "kv/"}
    )
    assert site.apply("-dry-run")[0] == 0


def test_error_names_file_and_line_and_writes_nothing(site):
    cases = {
        "config/syntax.hcl": ('Kind = "service-defaults"\nName = = "a"\n', 2),
        "config/syntax.json": ('{\n"Kind": "mesh",\n]', 3),
        "config/field.hcl": (f'{DEFAULTS}\nProtocl = "tcp"\n', 5),
        "config/kind.hcl": ('\nKind = "nope"\nName = "a"\n', 2),
        "config/tcp.json": (ROUTER, 1),
        "policies/level.hcl": ('\nacl = "wirte"\n', 2),
        "roles/link.json": ('{\n"Policies": [\n"absent"]}', 3),
    }
    site.write({"kv/app/a": "1"})
    for name, (text, line) in cases.items():
        site.write({name: text})
        code, _, err = site.apply()
        assert code == 1 and f"{name}:{line}: " in err, err
        (site.root / name).unlink()
    site.write({"kv/app/large": b"x" * 600_000})
    assert "kv/app/large: its value is 600000 bytes" in site.apply()[2]
    assert site.keys() == {}


@pytest.mark.gate
def test_prune_is_limited_to_directory_prefixes_and_kinds(site):
    site.write(SETTINGS | {"policies/old.hcl": RULES, "config/api.hcl": DEFAULTS.replace("web", "api")})
    assert site.apply()[0] == 0
    site.put("app/old", "app/folder/", "application", "other/a")
    site.agent.client.kv.put("app/brief", "v", expire_after="1h", token=ROOT)
    for name in ("policies/old.hcl", "config/api.hcl", "config/a-router.json"):
        (site.root / name).unlink()
    assert site.apply("-dry-run")[0] == 0
    assert site.apply("-prune")[1].splitlines()[:-1] == [
        "Deleted config entry service-defaults/api",
        "Deleted key app/old",
        "Deleted policy old",
    ]


@pytest.mark.gate
def test_concurrent_change_conflicts_and_rerun_succeeds(site, monkeypatch):
    site.write({f"kv/app/{number:03}": "mine" for number in range(200)} | {"kv/app/large": b"x" * 500_000})
    commit = keys._commit

    def interfere(api, batch, stored):
        site.put("app/070")
        commit(api, batch, stored)

    def fail(api, batch, stored):
        raise APIError("No cluster leader", 500)

    monkeypatch.setattr(keys, "_commit", interfere)
    code, out, err = site.apply()
    assert (code, out.count("Created"), site.keys()["app/070"]) == (1, 64, b"v")
    assert "Conflict: another client changed key app/070" in err and "64 of 201 changes were applied" in err
    monkeypatch.setattr(keys, "_commit", fail)
    assert "may have been applied" in site.apply()[2]
    monkeypatch.undo()
    assert site.apply()[1].endswith("Success! 136 created, 1 updated, 0 deleted, 64 unchanged.\n")


def test_export_skips_keys_unusable_as_file_names_and_prune_keeps_them(site, tmp_path):
    unusable_keys = [
        "../out",
        "app/../../../out",
        "/abs",
        "app//x",
        "app/",
        "app/dir",
        "app/case",
        "app/a.bak",
        "app/.git/config",
    ]
    unusable_keys += ["app/" + "x" * 300, "app/nul\0"]
    site.put(*unusable_keys, "app/dir/a", "app/Case")
    code, out, err = site.run("export", site.root)
    assert (code, err.count("Skipped key")) == (0, len(unusable_keys)) and f"{len(unusable_keys)} skipped" in out
    assert set(read_tree(tmp_path)) == {"settings/kv/app/dir/a", "settings/kv/app/Case"}
    assert site.apply("-prune", "-dry-run")[0] == 0


def test_symbolic_links_are_refused(site, tmp_path):
    site.put("app/a")
    (tmp_path / "outside").mkdir()
    (site.root / "kv").mkdir(parents=True)
    os.symlink(tmp_path / "outside", site.root / "kv/app")
    for command in ("export", "apply"):
        code, _, err = site.run(command, site.root)
        assert code == 1 and "kv/app: symbolic links are not followed" in err
    assert read_tree(tmp_path / "outside") == {}


@pytest.mark.gate
def test_reexport_removes_stale_settings_and_keeps_other_files(site):
    site.write(SETTINGS | {"notes.txt": "x", "config/README.md": "x"})
    assert site.apply()[0] == 0
    before = read_tree(site.root)
    site.agent.client.kv.delete("app/color", token=ROOT)
    assert site.run("export", site.root)[0] == 0
    after = read_tree(site.root)
    assert before.keys() - after.keys() == {"kv/app/color"} and after.keys() <= before.keys()
    assert after["config/web.hcl"] == DEFAULTS.encode()
    site.write({"config/other-program.json": "{}"})
    assert site.run("export", site.root)[0] == 1


def test_partial_read_token_cannot_silently_prune_or_export(site):
    site.put("app/a", "app/old", "app/secret/b")
    token = site.token('key_prefix "" { policy = "write" } key_prefix "app/secret/" { policy = "deny" }')
    assert "may be incomplete" in site.run("kv", "export", "app/", token=token)[2]
    code, _, err = site.run("export", site.root, token=token)
    assert (code, site.root.exists()) == (1, False) and "may not read all keys" in err
    assert site.run("export", "-partial", site.root, token=token)[0] == 0
    assert "incomplete export" in site.apply("-prune")[2]
    (site.root / "INCOMPLETE").unlink()
    assert "Cannot prune app/" in site.apply("-prune", token=token)[2]
    site.write({"kv/app/a": "new", "kv/app/secret/b": "new"})
    assert "kv/app/secret/b: the token lacks key:write" in site.apply(token=token)[2]
    assert set(site.keys().values()) == {b"v"} and len(site.keys()) == 3


def test_read_only_token_shows_diff_and_writes_nothing(site):
    site.write(SETTINGS)
    token = site.token(
        'acl = "read" mesh = "read" key_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    )
    code, out, err = site.apply("-dry-run", token=token)
    assert code == 2 and "11 to create" in out and "Warning: " in err
    assert site.apply(token=token)[0] == 1


@pytest.mark.parametrize("key", ["top", "app/a"])
@pytest.mark.parametrize("command", ["apply", "export"])
def test_apply_and_export_without_token_say_no_token_was_given(site, command, key):
    site.write({f"kv/{key}": "v"})
    code, _, err = site.run(command, site.root, token="")
    assert code == 1 and "No token was given" in err


def test_export_does_not_empty_unrelated_directory(site):
    foreign = {"kv/store.go": b"package kv", "policies/vault.hcl": b'path "secret/*" {}'}
    site.write(foreign)
    site.put("app/a")
    code, _, err = site.run("export", site.root)
    assert (code, read_tree(site.root)) == (1, foreign) and "would remove 2 file(s)" in err
    assert site.run("export", "-force", site.root)[0] == 0
    assert read_tree(site.root) == {"kv/app/a": b"v"}


def test_export_keeps_expiring_key_file_and_lists_replaced_files(site):
    site.write({"kv/app/debug": "off", "kv/app/a": "edited"})
    site.put("app/a")
    site.agent.client.kv.put("app/debug", "on", expire_after="1h", token=ROOT)
    code, out, _ = site.run("export", site.root)
    assert (code, read_tree(site.root)) == (0, {"kv/app/debug": b"off", "kv/app/a": b"v"})
    assert f"Replaced {site.root}/kv/app/a\n" in out


def test_directory_without_settings_prunes_nothing(site):
    site.put("moved/a", "emptied/a")
    site.write({"kv/moved/.DS_Store": "", "kv/moved/sub/a~": "", "kv/emptied/.gitkeep": ""})
    code, _, err = site.apply("-prune")
    assert (code, set(site.keys())) == (0, {"moved/a"}) and "kv/moved: it contains only ignored files" in err


def test_pruning_policy_in_use_warns_about_affected_tokens(site):
    site.token(RULES)
    site.write({"policies/other.hcl": RULES})
    code, _, err = site.apply("-prune", "-dry-run")
    assert code == 2 and "takes permissions from 1 token(s)" in err


@pytest.mark.gate
def test_redacted_private_key_causes_no_drift_or_export(site):
    site.write({"config/shop.json": json.dumps(certificate("shop"))})
    assert site.apply()[0] == 0
    kinds = ("key", "service")
    token = site.token(
        'mesh = "read" acl = "read" ' + " ".join(f'{kind}_prefix "" {{ policy = "read" }}' for kind in kinds)
    )
    assert site.apply("-dry-run", token=token)[0] == 0
    site.write({"config/shop.json": json.dumps(certificate("shop"))})
    assert site.apply("-dry-run", token=token)[0] == 2
    before = read_tree(site.root)
    code, _, err = site.run("export", site.root, token=token)
    assert (code, "the token may not read its private key" in err) == (0, True), err
    assert {name: data for name, data in read_tree(site.root).items() if name.startswith("config/")} == before
