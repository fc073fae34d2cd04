"""The work of `apply` and `export` grows no faster than the settings."""

from unittest.mock import Mock, patch

import pytest

from pyconsul_agent.cli.settings import access, cluster, directory
from pyconsul_agent.cli.settings.directory import POLICIES, Directory, File
from pyconsul_agent.cli.settings.scope import Scope
from pyconsul_agent.cli.settings.steps import Plan

COUNT = 60


def test_removing_files_lists_each_directory_once(tmp_path):
    names = sorted(f"kv/{path}{number}" for path in ("gone/", "gone/deep/", "kept/", "") for number in range(COUNT))
    for name in (*names, "kv/kept/other"):
        directory.write_file(tmp_path, name, b"")
    removed_names = []
    with patch.object(directory, "_list_directory", wraps=directory._list_directory) as list_directory:
        directory.remove_files(tmp_path, names, removed_names.append)
    assert (removed_names, list_directory.call_count) == (names, 4)
    assert {path.relative_to(tmp_path).as_posix() for path in tmp_path.rglob("*")} == {"kv", "kv/kept", "kv/kept/other"}


def test_reading_policies_compares_no_files(tmp_path):
    settings, errors = Directory(tmp_path), []
    for number in range(COUNT):
        settings.files[POLICIES] += [File(f"p{number}.hcl", "", b""), File(f"p{number}.meta.json", "", b"{}")]
    with patch.object(File, "__eq__", return_value=False) as is_equal:
        policies = access.read_files(settings, errors).policies
    assert (len(policies), errors, is_equal.call_count) == (COUNT, [], 0)


@pytest.mark.parametrize("owns_roles", [True, False])
def test_pruning_reads_the_links_of_each_token_and_role_a_few_times(owns_roles):
    links = [{"ID": f"p{number}", "Name": f"p{number}"} for number in range(COUNT)]
    policies = [link | {"Rules": ""} for link in links]
    roles = [{"ID": f"r{number}", "Name": f"r{number}", "Policies": [links[number]]} for number in range(COUNT)]
    tokens = [{"AccessorID": f"t{number}", "Roles": [roles[number]]} for number in range(COUNT)]
    tokens[1]["Policies"] = links[:2]
    api, plan = Mock(**{"json.side_effect": [tokens, {"AccessorID": "own"}]}), Plan()
    with (
        patch.object(cluster, "read_roles", return_value=roles),
        patch.object(access, "_linked_ids", wraps=access._linked_ids) as linked_ids,
    ):
        scope = Scope(policies=("*",), roles=("*",) if owns_roles else ())
        access._Planner(api, plan, policies, force=False).prune(access.AccessFiles(), scope, is_stated=True)
    assert linked_ids.call_count <= 4 * COUNT
    assert (len(plan.denials), len(plan.errors)) == ((2 * COUNT, 0) if owns_roles else (COUNT, COUNT))
    assert "2 token(s): t0, t1." in plan.denials[-COUNT] and "1 token(s): t1." in plan.denials[1 - COUNT]
