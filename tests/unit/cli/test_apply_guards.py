"""Each guard of `apply` refuses its own kind of mistake, and writes nothing."""

import pytest

from pyconsul_agent.cli.settings import access, entries, keys
from pyconsul_agent.cli.settings.scope import MANIFEST
from tests.unit.cli.settings_support import ROOT, open_site

RULES = 'key_prefix "app/" { policy = "write" }\n'
LARGE = "x" * (keys.BATCH_BYTES_MAX + 1)
SERVICE_DEFAULTS = 'Kind = "service-defaults"\nName = "web"\nProtocol = "{}"\n'


@pytest.fixture
def site(tmp_path):
    with open_site(tmp_path / "settings") as test_site:
        yield test_site


def test_apply_lists_every_invalid_acl_file_and_writes_nothing(site):
    mistakes = {
        "policies/orphan.meta.json": ("{}", "no valid file with the rules"),
        "policies/twice.json": ('{"operator": "read"}', "is also defined in"),
        "policies/a b.hcl": (RULES, "a policy name may only contain"),
        "policies/twice.meta.json": ('{"Descripton": "x"}', 'unknown key "descripton"'),
        "roles/a b.json": ("{}", "a role name may only contain"),
        "roles/renamed.json": ('{"Name": "other"}', "must match its file name"),
        "roles/misspelled.json": ('{"Polices": ["twice"]}', 'unknown key "polices"'),
        "roles/by-id.json": ('{"Policies": [{"ID": "1"}]}', "must have a name"),
        "roles/list.json": ("[]", ""),
        "roles/repeated.json": ('{"Description": "a", "Description": "b"}', "Description"),
    }
    site.write({"kv/app/a": "1", "policies/twice.hcl": RULES} | {name: text for name, (text, _) in mistakes.items()})
    code, _, err = site.apply()
    assert (code, site.keys()) == (1, {})
    for name, (_, problem) in mistakes.items():
        assert any(name in line and problem in line for line in err.splitlines()), (name, err)


def test_invalid_key_file_name_aborts_apply(site):
    site.write({"kv/app/a": "1", "kv/app/line\nbreak": "1"})
    code, _, err = site.apply()
    assert (code, site.keys()) == (1, {}) and "not a valid key" in err


def test_expiring_key_with_the_same_value_becomes_permanent(site):
    site.set({"app/a": "1"}, expire_after="1h")
    site.write({"kv/app/a": "1"})
    assert "The key will no longer expire" in site.apply("-dry-run")[1]
    assert "1 updated" in site.apply()[1]
    assert "1 unchanged" in site.apply()[1]


def test_large_values_are_split_across_transactions(site):
    values = {f"app/{number}": b"x" * (keys.BATCH_BYTES_MAX // 2) for number in range(8)}
    site.write({f"kv/{key}": value for key, value in values.items()})
    assert (site.apply()[0], site.keys()) == (0, values)


def test_large_value_write_does_not_overwrite_concurrent_change(site, monkeypatch):
    commit = keys._commit

    def commit_after_another_write(api, batch, stored):
        site.agent.client.kv.put("app/large", "newer", token=ROOT)
        commit(api, batch, stored)

    monkeypatch.setattr(keys, "_commit", commit_after_another_write)
    site.write({"kv/app/large": LARGE})
    assert (site.apply()[0], site.keys()) == (1, {"app/large": b"newer"})


def test_unchanged_policies_need_no_write_permission(site):
    site.write({"policies/app.hcl": RULES})
    assert site.apply()[0] == 0
    assert site.apply(token=site.token('acl = "read"'))[0] == 0


@pytest.mark.parametrize("event", ["created", "changed", "deleted"])
def test_policy_write_does_not_overwrite_concurrent_change(site, monkeypatch, event):
    perform = access._apply_change
    concurrent = {
        "created": ("create", "-name=app", "-rules", 'operator = "read"'),
        "changed": ("update", "-name=app", "-rules", 'operator = "read"'),
        "deleted": ("delete", "-name=app"),
    }

    def perform_after_another_write(*arguments):
        assert site.run("acl", "policy", *concurrent[event])[0] == 0
        perform(*arguments)

    if event != "created":
        assert site.run("acl", "policy", "create", "-name=app", "-rules", 'keyring = "read"')[0] == 0
    monkeypatch.setattr(access, "_apply_change", perform_after_another_write)
    site.write({"policies/app.hcl": RULES})
    code, _, err = site.apply()
    assert code == 1 and "changed" in err
    assert "key_prefix" not in site.run("acl", "policy", "read", "-name=app")[1]


@pytest.mark.parametrize(("field", "kind"), [("Policies", "policy"), ("Roles", "role")])
def test_prune_deletes_policy_or_role_named_in_manifest_without_file(site, field, kind):
    content = ("-rules", RULES) if kind == "policy" else ("-service-identity", "web")
    assert site.run("acl", kind, "create", "-name=app", *content)[0] == 0
    site.write({MANIFEST: f'{{"{field}": ["app"]}}'})
    assert f"Deleted {kind} app" in site.apply("-prune")[1]


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("policies/global-management.hcl", RULES, "this policy is built in"),
        ("policies/builtin/mine.hcl", RULES, "this policy is built in"),
        ("policies/new.hcl", "", "the policy has no rules"),
        ("config/nameless.hcl", 'Kind = "service-defaults"\n', 'the entry needs a "Name"'),
    ],
)
def test_disallowed_file_aborts_apply_before_any_write(site, name, text, problem):
    site.write({"kv/app/a": "1", name: text})
    code, _, err = site.apply()
    assert (code, site.keys()) == (1, {}) and problem in err


def test_role_in_use_requires_force_only_when_emptied(site):
    site.write({"roles/app.json": '{"ServiceIdentities": [{"ServiceName": "web"}]}'})
    assert site.apply()[0] == 0
    assert site.run("acl", "token", "create", "-role-name=app")[0] == 0
    for role, flags, code in (
        ('{"ServiceIdentities": [{"ServiceName": "api"}]}', (), 0),
        ("{}", (), 1),
        ("{}", ("-force",), 0),
        ('{"Description": "still empty"}', (), 0),
    ):
        site.write({"roles/app.json": role})
        assert site.apply(*flags)[0] == code, role


@pytest.mark.parametrize("event", ["changed", "deleted"])
def test_config_entry_write_does_not_overwrite_concurrent_change(site, monkeypatch, tmp_path, event):
    perform = entries._apply_change
    (tmp_path / "other.hcl").write_text(SERVICE_DEFAULTS.format("grpc"))
    concurrent = {
        "changed": ("write", tmp_path / "other.hcl"),
        "deleted": ("delete", "-kind=service-defaults", "-name=web"),
    }

    def perform_after_another_write(*arguments):
        assert site.run("config", *concurrent[event])[0] == 0
        perform(*arguments)

    site.write({"config/web.hcl": SERVICE_DEFAULTS.format("tcp")})
    assert site.apply()[0] == 0
    monkeypatch.setattr(entries, "_apply_change", perform_after_another_write)
    site.write({"config/web.hcl": SERVICE_DEFAULTS.format("http2")})
    code, _, err = site.apply()
    assert code == 1 and "changed" in err
    assert "http2" not in site.run("config", "read", "-kind=service-defaults", "-name=web")[1]


def test_excluded_keys_are_not_pruned(site):
    site.put("app/old", "app/state", "app/state/a")
    site.write({MANIFEST: '{"Prefixes": ["app/"], "Exclude": ["app/state"]}', "kv/app/a": "1"})
    assert site.apply("-prune")[0] == 0
    assert set(site.keys()) == {"app/a", "app/state", "app/state/a"}


@pytest.mark.parametrize("prefixes", ['"app/"', '["app/", 1]'])
def test_manifest_prefixes_must_be_list_of_strings(site, prefixes):
    site.write({MANIFEST: f'{{"Prefixes": {prefixes}}}', "kv/app/a": "1"})
    code, _, err = site.apply()
    assert (code, site.keys()) == (1, {}) and "must be a list of strings" in err
