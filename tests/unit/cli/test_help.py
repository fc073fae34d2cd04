"""Help works in any position, and starts with an example that the command accepts."""

import shlex

import pytest

from pyconsul_agent.cli.command_table import COMMANDS, load
from pyconsul_agent.cli.examples import EXAMPLES
from pyconsul_agent.cli.flags import parse
from tests.unit.cli.commands_support import run_command

RUNNABLE = [name for name, entry in COMMANDS.items() if entry.target]
READING_WORDS = ("list", "read", "get", "get-config", "history", "list-peers", "status", "members", "info", "explain")


def test_examples_match_command_list():
    assert sorted(EXAMPLES) == sorted(RUNNABLE)


@pytest.mark.parametrize("name", RUNNABLE)
def test_help_starts_with_example_using_valid_flags(name):
    parse(load(COMMANDS[name]).all_flags(), shlex.split(EXAMPLES[name]))
    code, out, err, requests = run_command(["help", *name.split()])
    assert (code, requests) == (0, [])
    assert f"$ consul {name}" in "\n".join((out + err).splitlines()[:8])


@pytest.mark.parametrize("name", [name for name in RUNNABLE if name.split()[-1] in READING_WORDS])
def test_read_commands_have_json_output(name):
    assert "format" in [flag.name for flag in load(COMMANDS[name]).flags]


@pytest.mark.parametrize(
    "line", ["kv put key --help", "kv put key value -h", "kv delete key -help", "force-leave n1 -h"]
)
def test_help_flag_after_argument_prints_usage_without_running_command(line):
    code, out, err, requests = run_command(line.split())
    assert (code, requests) == (0, [])
    assert (out + err).startswith("Usage: ")


def test_help_flag_after_double_dash_is_positional():
    *_, requests = run_command(["kv", "put", "--", "key", "--help"], lambda *_: (200, True))
    assert requests == [("PUT", "/v1/kv/key", b"--help")]


def test_help_lists_command_flags_before_shared_flags():
    _, out, err, _ = run_command(["kv", "put", "-help"])
    assert (out + err).index("-cas") < (out + err).index("-http-addr")


def test_flag_after_argument_gets_hint():
    code, _, err, requests = run_command(["kv", "get", "key", "-recurse"])
    assert (code, requests) == (1, [])
    assert err.endswith("Flags must come before arguments: move -recurse before the first argument.\n")
