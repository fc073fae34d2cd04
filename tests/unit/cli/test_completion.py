"""Shell completion: the words that may follow, and the lines in the shells' start files."""

import io

import pytest

from pyconsul_agent.cli import completion
from pyconsul_agent.cli.main import main

PROGRAM = "/opt/with blank/bin/consul"


def complete(line, **environ):
    out = io.StringIO()
    assert main([], out=out, err=io.StringIO(), stdin=io.BytesIO(), environ={"COMP_LINE": line, **environ}) == 0
    return out.getvalue().split()


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("consul lo", ["lock", "login", "logout"]),
        ("consul kv ", ["delete", "export", "forget", "get", "history", "import", "keep", "put", "rollback"]),
        ("consul kv g", ["get"]),
        ("consul operator raft ", ["list-peers", "remove-peer", "transfer-leader"]),
        ("consul kv get -rec", ["-recurse"]),
        ("consul kv get --rec", ["--recurse"]),
        ("consul kv get a ", []),
        ("consul members -wan ", []),
        ("consul -ver", ["-version"]),
        ("consul nonsense ", []),
        ("consul 'open quote", []),
    ],
)
def test_completion_offers_matching_words(line, words):
    assert complete(line) == words


def test_text_after_cursor_is_ignored():
    assert complete("consul kv get", COMP_POINT="9") == ["kv"]


def test_empty_line_offers_all_commands():
    completions = complete("consul ")
    assert {"members", "kv", "operator"} <= set(completions)
    assert not [word for word in completions if " " in word]


def test_install_is_idempotent_and_uninstall_reverts(tmp_path):
    for name in (".bashrc", ".zshrc"):
        (tmp_path / name).write_text("alias x=y")
    (tmp_path / ".config" / "fish").mkdir(parents=True)
    environ, out, err = {"HOME": str(tmp_path)}, io.StringIO(), io.StringIO()

    assert completion.update_shell_setup(["-autocomplete-install"], environ, PROGRAM, out, err) == 0
    bash = (tmp_path / ".bashrc").read_text()
    assert bash.startswith("alias x=y\n")
    assert f"complete -C '{PROGRAM}' consul\n" in bash
    assert "bashcompinit" in (tmp_path / ".zshrc").read_text()
    fish = tmp_path / ".config" / "fish" / "completions" / "consul.fish"
    assert PROGRAM in fish.read_text()
    assert [line.split(":")[0] for line in out.getvalue().splitlines()[:-1]] == [
        f"Added to {tmp_path}/.bashrc", f"Added to {tmp_path}/.zshrc", "Written", "Written",
    ]  # fmt: skip

    assert completion.update_shell_setup(["--autocomplete-install"], environ, PROGRAM, out, err) == 1
    assert "already installed" in err.getvalue()
    assert (tmp_path / ".bashrc").read_text() == bash

    assert completion.update_shell_setup(["-autocomplete-uninstall"], environ, PROGRAM, out, err) == 0
    assert (tmp_path / ".bashrc").read_text() == "alias x=y\n"
    assert not fish.exists()
    assert completion.update_shell_setup(["-autocomplete-uninstall"], environ, PROGRAM, out, err) == 1


def test_completion_install_requires_executable_and_shell(tmp_path):
    for environ, program, text in (
        ({}, PROGRAM, "HOME is not set"),
        ({"HOME": str(tmp_path)}, "/x/pyconsul_agent/__main__.py", "installed program"),
        ({"HOME": str(tmp_path)}, PROGRAM, "did not find any shells"),
    ):
        out, err = io.StringIO(), io.StringIO()
        assert completion.update_shell_setup(["-autocomplete-install"], environ, program, out, err) == 1
        assert text in err.getvalue()
