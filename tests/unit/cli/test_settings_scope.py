"""`apply`, `export` and the bulk key commands change only what they own."""

import base64
import gzip
import json
import os
import shlex
import shutil

import pytest

from pyconsul_agent.api.locking.holds import LOCK_FLAGS
from pyconsul_agent.api.locking.semaphores import SEMAPHORE_FLAGS
from pyconsul_agent.cli.commands import apply, export
from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.main import main
from pyconsul_agent.cli.settings.scope import MANIFEST
from pyconsul_agent.wire.runtime_keys import LOCK_FLAG_VALUES, ProgramFinder
from tests.support.waiting import wait_for
from tests.unit.cli.settings_support import ROOT, open_site, read_tree

RULES = 'key_prefix "app/" { policy = "write" }\n'
DEFAULTS = 'Kind = "service-defaults"\nName = "web"\nProtocol = "http"\n'
INTENTIONS = '{"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "*", "Action": "allow"}]}'
TERRAFORM = b'{\n  "version": 4,\n  "terraform_version": "1.5.7",\n  "serial": 3,\n  "lineage": "c0ffee"\n}'
PROGRAMS = {
    "apps/safe/core/keyring": b"1",
    "apps/safe/core/seal-config": b"1",
    "apps/safe/logical/db": b"1",
    "apps/pg/initialize": b"7301234567890123456",
    "apps/pg/config": b"{}",
    "apps/plain": TERRAFORM,
    "apps/zipped": gzip.compress(TERRAFORM),
    "apps/large/tfstate.0123456789abcdef0123456789abcdef/0": b"1",
}


@pytest.fixture
def site(tmp_path):
    with open_site(tmp_path / "settings") as test_site:
        yield test_site


def head(site):
    return site.agent.client.changes(token=ROOT).index


def roll_back(site, prefix, index, *flags):
    code, out, err = site.run("kv", "rollback", "-recurse", *flags, prefix, index)
    assert code == 0, err
    return out + err


def test_lock_marks_match_client_lock_flags():
    assert LOCK_FLAG_VALUES == (LOCK_FLAGS, SEMAPHORE_FLAGS)


def test_ordinary_keys_with_similar_names_are_not_program_state():
    keys = {"a/core/keyring": b"x", "b/core/auth": b"x", "b/core/audit": b"x", "c/initialize": b"true"}
    keys |= {"c/config": b'{"serial": 1}', "d/zip": b"\x1f\x8bbroken"}
    finder = ProgramFinder(keys.get)
    assert [key for key in keys if finder.state_of(key)] == []


def test_prefix_token_can_export_apply_and_prune(site):
    site.put("config/web/data", "config/web-2/data", "config/billing/data")
    token = site.token('key_prefix "config/web/" { policy = "write" }')
    assert site.export("-prefix", "config/web", token=token)[0] == 0
    assert set(read_tree(site.root)) == {MANIFEST, "kv/config/web/data"}
    shutil.rmtree(site.root / "kv")
    assert site.apply("-prune", "-dry-run", token=token)[0] == 2
    assert site.apply("-prune", token=token)[0] == 0
    assert set(site.keys()) == {"config/web-2/data", "config/billing/data"}


def test_keys_outside_the_scope_are_never_read(site, monkeypatch):
    site.set({"app/a": "mine", "app/state/n": "foreign", "app/lease": "foreign", "other/n": "foreign"})
    bodies, reply = [], API.reply

    def record(api, *arguments):
        response = reply(api, *arguments)
        bodies.append(response.body)
        return response

    monkeypatch.setattr(API, "reply", record)
    assert site.export("-prefix=app/", "-exclude=app/state", "-exclude=app/lease")[0] == 0
    site.write({"kv/app/state/n": "stale"})
    assert site.apply("-prune", "-dry-run")[0] == 0
    assert base64.b64encode(b"mine") in b"".join(bodies)
    assert base64.b64encode(b"foreign") not in b"".join(bodies)


def test_export_scope_flags_accumulate_in_manifest(site):
    site.put("a/1", "b/tmp/1", "b/1", "c/1")
    for flags in (["-prefix=a"], ["-exclude=b/tmp/"], ["-prefix=b/"], []):
        assert site.export(*flags)[0] == 0
    assert set(read_tree(site.root)) == {MANIFEST, "kv/a/1", "kv/b/1"}


@pytest.mark.parametrize("flag", ["-prefix=", "-prefix=a/*", "-prefix=../a", "-exclude=/", "-kind=nope", "-role=a b"])
def test_invalid_scope_flag_writes_nothing(site, flag):
    assert (site.export(flag)[0], site.root.exists()) == (1, False)


@pytest.mark.parametrize("text", ["", "[]", '{"Excludes": []}', '{"Prefixes": "a/"}', '{"Roles": [], "Roles": ["a"]}'])
def test_invalid_manifest_aborts_apply_with_file_and_line(site, text):
    site.write({MANIFEST: text, "kv/a/1": "v"})
    code, _, err = site.apply()
    assert (code, site.keys()) == (1, {}) and f"{MANIFEST}:1: " in err


@pytest.mark.parametrize(("name", "text"), [("kv/b/1", "v"), ("config/web.hcl", DEFAULTS), ("policies/p.hcl", RULES)])
def test_out_of_scope_file_stops_apply_and_survives_export(site, name, text):
    site.write({MANIFEST: '{"Prefixes": ["a/"]}'.encode("utf-16"), "kv/a/1": "v", name: text})
    code, _, err = site.apply()
    assert (code, site.keys()) == (1, {}) and f"{name}: this setting is outside the scope" in err
    site.put("a/1")
    assert site.export()[0] == 0 and (site.root / name).exists()


def test_last_config_entry_of_kind_is_pruned_only_with_manifest(site):
    site.write({"config/db.json": INTENTIONS, "kv/config/web/data": "v", "web.hcl": DEFAULTS})
    site.put("config/billing/data", "other/a")
    assert "Ignored " in site.apply()[2]
    (site.root / "config/db.json").unlink()
    code, _, err = site.apply("-prune", "-dry-run")
    assert code == 0 and "service-intentions/db" in err and "config/billing/, other/" in err
    site.write({MANIFEST: '{"Prefixes": ["config/web/"], "Kinds": ["service-intentions"]}'})
    assert site.apply("-prune")[1].splitlines()[:-1] == ["Deleted config entry service-intentions/db"]


def test_program_state_is_skipped_by_export_apply_and_prune(site):
    site.set(PROGRAMS | {"apps/color": "blue"})
    code, _, err = site.export()
    assert (code, set(read_tree(site.root))) == (0, {"kv/apps/color"})
    assert all(f"{program} keeps its state" in err for program in ("Vault", "Patroni", "Terraform"))
    site.write({"kv/apps/safe/logical/db": "old", "kv/apps/pg/config": "old", "kv/apps/plain": "old"})
    assert site.apply("-prune")[1] == "Success! 0 created, 0 updated, 0 deleted, 1 unchanged.\n"


def test_apply_skips_program_state_in_old_export(site):
    site.write({f"kv/{key}": value for key, value in PROGRAMS.items()})
    code, _, err = site.apply()
    assert (code, site.keys()) == (0, {}) and "Skipped apps/safe/: Vault" in err


def test_program_state_is_exported_only_if_prefix_names_it(site):
    site.set(PROGRAMS)
    assert "Warning: the manifest includes apps/pg/" in site.export("-prefix=apps/", "-prefix=apps/pg/")[2]
    assert set(read_tree(site.root)) == {MANIFEST, "kv/apps/pg/initialize", "kv/apps/pg/config"}


@pytest.mark.parametrize(("name", "text"), [("policies/app.hcl", "# none\n"), ("roles/team.json", "{}")])
@pytest.mark.parametrize("is_removed", [False, True])
def test_revoking_token_permissions_requires_force(site, name, text, is_removed):
    site.write({MANIFEST: '{"Policies": ["app"], "Roles": ["team"]}', "policies/app.hcl": RULES})
    site.write({"roles/team.json": '{"ServiceIdentities": [{"ServiceName": "web"}]}'})
    assert site.apply()[0] == 0
    token = site.agent.client.acl.create_token(description="shop", policies=["app"], roles=["team"], token=ROOT)
    site.write({name: text})
    if is_removed:
        (site.root / name).unlink()
    code, out, err = site.apply("-prune")
    assert (code, out) == (1, "") and f"{token.accessor} (shop)" in err
    assert site.apply("-prune", "-force")[0] == 0


def test_force_does_not_lock_out_calling_token(site):
    token = site.token('acl = "write"')
    site.write({"policies/p1.hcl": ""})
    code, _, err = site.apply("-force", token=token)
    assert code == 1 and "the token used by this command" in err


@pytest.mark.parametrize("rules", ['path "secret/*" { capabilities = ["read"] }', 'operator = "WRITE"'])
def test_ineffective_policy_fails_even_with_force(site, rules):
    site.write({"policies/admin.hcl": rules})
    code, _, err = site.apply("-force")
    assert code == 1 and "none of the policy's rules has any effect" in err


def test_export_removes_files_of_deleted_but_not_unknown_policies(site):
    site.write({"policies/admin.hcl": RULES, "policies/old.hcl": RULES, "policies/old.meta.json": "{}"})
    assert site.apply()[0] == 0
    acl = site.agent.client.acl
    acl.delete_policy(next(policy.id for policy in acl.policies(token=ROOT) if policy.name == "old"), token=ROOT)
    site.write({"policies/foreign.hcl": RULES})
    before = read_tree(site.root)
    assert (site.export()[0], read_tree(site.root)) == (1, before)
    (site.root / "policies/foreign.hcl").unlink()
    assert (site.export()[0], set(read_tree(site.root))) == (0, {"policies/admin.hcl"})


@pytest.mark.parametrize(
    ("entry", "lacking"),
    [
        ({"Kind": "service-resolver", "Redirect": {"Service": "canary"}}, 'service:read on "canary"'),
        ({"Kind": "service-defaults", "UpstreamConfig": {"Defaults": {"EnvoyClusterJSON": "{}"}}}, "mesh:write"),
    ],
)
def test_apply_checks_all_permissions_before_writing(site, entry, lacking):
    token = site.token('service "web" { policy = "write" }')
    site.write({"config/web.json": json.dumps({"Name": "web", **entry})})
    code, _, err = site.apply(token=token)
    assert code == 1 and lacking in err and "Nothing was written" in err


@pytest.mark.gate
def test_intention_created_by_id_can_be_exported_and_edited(site):
    intention = {"SourceName": "web", "DestinationName": "db", "Action": "allow", "Meta": {"owner": "shop"}}
    body = json.dumps(intention).encode()
    wait_for(lambda: site.agent.send("POST", f"/v1/connect/intentions?token={ROOT}", body).status == 200)
    assert site.export()[0] == site.apply("-dry-run")[0] == 0
    file = site.root / "config/service-intentions/db.json"
    file.write_text(file.read_text().replace("allow", "deny"))
    code, _, err = site.apply()
    assert code == 0 and "removes the IDs and Meta" in err
    assert site.apply("-dry-run")[0] == 0


@pytest.mark.gate
def test_printed_undo_commands_revert_only_that_run(site):
    site.write({"kv/app/a": "1", "kv/app/it's/b": "1", "kv/app/it's/c": "1", "config/web.hcl": DEFAULTS})
    site.write({MANIFEST: '{"Prefixes": ["app/"], "Exclude": ["app/state/"], "Kinds": ["*"]}'})
    assert site.apply()[0] == 0
    before = site.root.with_name("before")
    shutil.copytree(site.root, before)
    site.write({"kv/app/a": "2", "kv/app/it's/new": "2", "config/db.json": INTENTIONS})
    site.write({"config/web.hcl": DEFAULTS.replace("http", "grpc")})
    (site.root / "kv/app/it's/b").unlink()
    lines = site.apply("-prune")[2].splitlines()
    site.put("app/state/n")
    for line in lines[lines.index("To undo this run:") + 1 :]:
        assert site.run(*shlex.split(line)[1:])[0] == 0, line
    assert site.run("apply", "-prune", "-dry-run", before)[0] == 0 and site.keys()["app/state/n"] == b"v"


def test_apply_finishes_when_its_output_is_closed(site):
    site.write({f"kv/app/{number}": "v" for number in range(200)})
    reader, writer = os.pipe()
    os.close(reader)
    environ = {"CONSUL_HTTP_ADDR": str(site.agent.http), "CONSUL_HTTP_TOKEN": ROOT}
    with open(writer, "w") as out:
        assert main(["apply", str(site.root)], out=out, environ=environ) == 0
    assert len(site.keys()) == 200


@pytest.mark.parametrize(("name", "module"), [("apply", apply), ("export", export)])
def test_out_of_memory_is_reported_with_advice(site, monkeypatch, name, module):
    def exhaust(root):
        raise MemoryError

    site.write({"kv/a": "v"})
    monkeypatch.setattr(module, "read_directory", exhaust)
    code, _, err = site.run(name, site.root)
    assert code == 1 and "not enough memory" in err


def test_rollback_restores_settings_and_skips_temporary_keys(site):
    client = site.agent.client
    site.set({"app/color": "blue", "app/overridden": "off"})
    site.set({"app/used-code": "1", "app/heartbeat": "1", "app/made-permanent": "1"}, expire_after="1h")
    session = client.sessions.create(behavior="delete", token=ROOT)
    assert client.kv.acquire("app/member", session, token=ROOT)
    index = head(site)
    site.set({"app/color": "typo", "app/made-permanent": "2"})
    site.set({"app/heartbeat": "2", "app/overridden": "on", "app/new": "1"}, expire_after="1h")
    for key in ("app/used-code", "app/heartbeat", "app/overridden"):
        client.kv.delete(key, token=ROOT)
    client.sessions.destroy(session, token=ROOT)
    assert "2 keys under app/, 5 spared" in roll_back(site, "app/", index)
    assert site.keys() == {"app/color": b"blue", "app/overridden": b"off", "app/made-permanent": b"2", "app/new": b"1"}


def test_rollback_changes_program_state_only_if_prefix_names_it(site):
    site.set(PROGRAMS | {"apps/color": "blue"})
    index = head(site)
    assert site.run("kv", "delete", "-recurse", "apps/")[0] == 0
    assert "(Vault keeps its state there)" in roll_back(site, "", index)
    assert site.keys() == {"apps/color": b"blue"}
    assert "Warning: this rollback changes apps/safe/" in roll_back(site, "apps/safe/", index)
    assert site.keys()["apps/safe/logical/db"] == b"1"


def test_write_to_skipped_state_keeps_rollback_plan_valid(site):
    site.set(PROGRAMS)
    index = head(site)
    site.put("apps/color")
    planned_at = head(site)
    site.set({"apps/safe/logical/db": "2"})
    roll_back(site, "apps/", index, f"-modify-index={planned_at}")
    assert site.keys() == PROGRAMS | {"apps/safe/logical/db": b"2"}


def test_kv_import_writes_program_state_with_a_warning(site):
    data = [{"key": key, "value": base64.b64encode(value).decode()} for key, value in PROGRAMS.items()]
    code, _, err = site.run("kv", "import", json.dumps(data))
    assert (code, site.keys()) == (0, PROGRAMS) and "overwrites apps/safe/, and Vault keeps its state there" in err


def test_prefix_inside_vault_state_warns_on_export_and_apply(site):
    site.set(PROGRAMS)
    warning = "Warning: the manifest includes apps/safe/, and Vault keeps its state there"
    assert warning in site.export("-prefix", "apps/safe/logical")[2]
    assert warning in site.apply("-dry-run")[2]


def test_program_state_is_skipped_when_marker_keys_are_excluded(site):
    site.set(PROGRAMS | {"apps/color": "blue"})
    assert site.export("-prefix", "apps", "-exclude", "apps/safe/core", "-exclude", "apps/pg/initialize")[0] == 0
    assert set(read_tree(site.root)) == {MANIFEST, "kv/apps/color"}
    assert site.apply("-prune")[0] == 0
    assert site.keys() == PROGRAMS | {"apps/color": b"blue"}


def test_export_names_unreadable_prefix(site):
    code, _, err = site.export("-prefix", "app", "-prefix", "other", token=site.token(RULES))
    assert code == 1 and "may not read all keys under other/" in err
    assert "app/" not in err and "state a scope" not in err


def test_exclusion_outside_every_prefix_is_named_before_pruning(site):
    site.put("app/color")
    code, _, err = site.export("-prefix=app/", "-exclude=state/", "-exclude=app/cache")
    assert code == 0
    assert 'the exclusion "state/" matches nothing' in err
    assert "app/cache" not in err

    site.put("app/statement")
    code, _, err = site.apply("-prune")
    assert code == 0
    assert 'the exclusion "state/" matches nothing' in err

    site.put("app/state/cursor")
    code, _, err = site.apply("-prune")
    assert code == 1
    assert "Cannot prune app/state/cursor" in err
    assert set(site.keys()) == {"app/color", "app/state/cursor"}
