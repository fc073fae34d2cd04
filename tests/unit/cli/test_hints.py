"""Common mistakes get a hint on stderr, and keep Consul's output and exit code."""

import pytest

from tests.unit.cli.commands_support import run_command
from tests.unit.cli.settings_support import open_site


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with open_site(tmp_path_factory.mktemp("settings")) as test_site:
        yield test_site


def test_deleting_a_directory_warns_only_if_keys_remain(site):
    site.put("shop/", "shop/color", "empty/")
    warning = 'Warning: the keys under "shop/" were not deleted. To delete a whole tree, pass -recurse.\n'
    assert site.run("kv", "delete", "shop/") == (0, "Success! Deleted key: shop/\n", warning)
    assert site.run("kv", "delete", "empty/") == (0, "Success! Deleted key: empty/\n", "")
    assert list(site.keys()) == ["shop/color"]


def test_deleting_a_directory_succeeds_without_permission_to_list_it():
    responses = {"DELETE": (200, True), "GET": (403, b"Permission denied")}
    code, out, err, _ = run_command(["kv", "delete", "shop/"], lambda method, *_: responses[method])
    assert (code, out) == (0, "Success! Deleted key: shop/\n")
    assert "pass -recurse" in err


@pytest.mark.parametrize(("command", "meant"), [("kv set", "put"), ("config set", "write"), ("kv gte", "get")])
def test_unknown_command_suggests_its_meaning_before_its_spelling(command, meant):
    code, out, err, _ = run_command(command.split())
    assert (code, out) == (1, "")
    assert err.endswith(f"Did you mean {meant}?\n")


def test_validate_suggests_a_similar_key(tmp_path):
    (tmp_path / "a.hcl").write_text('datacentre = "east"')
    code, out, err, _ = run_command(["validate", str(tmp_path)])
    assert (code, out) == (1, "")
    assert "invalid config key datacentre; did you mean datacenter?" in err


@pytest.mark.parametrize("verb", ["create", "update"])
def test_rules_that_name_a_file_mention_the_missing_at_sign(site, verb):
    if verb == "update":
        site.run("acl", "policy", "create", "-name", verb)
    command = ("acl", "policy", verb, "-name", verb, "-rules")
    code, out, err = site.run(*command, "p.hcl")
    assert (code, out) == (1, "")
    assert err.endswith("-rules @p.hcl\n")
    assert "@" not in site.run(*command, "key {")[2]
