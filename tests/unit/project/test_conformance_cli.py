"""The judge of recorded command lines: it lets pass what may vary, and nothing else."""

import os
import socket
from pathlib import Path

import pytest

from conformance.cli import replay as cli
from conformance.cli.compare import Result, find_problems
from tests.support.platforms import needs_proc

TABLE = {"name": "x", "argv": ["consul", "members"], "exit": 0, "stdout": "Node  DC\na     dc1\n", "stderr": ""}


def judged(run, code=0, out="", err="", folder="."):
    return find_problems(
        {"name": "x", "exit": 0, "stdout": "", "stderr": "", **run}, Result(code, out, err, Path(folder)), "h"
    )


def test_comparison_detects_different_exit_code_stdout_or_stderr():
    assert judged(TABLE, out=TABLE["stdout"]) == []
    assert judged(TABLE, 1, TABLE["stdout"])[0].startswith("exit code 1")
    assert judged(TABLE, out=TABLE["stdout"].rstrip())
    assert judged(TABLE, out=TABLE["stdout"], err="warning\n")


def test_comparison_ignores_only_marked_variable_parts():
    run = {
        "argv": ["consul", "kv"],
        "stdout": "index 5 of a\n",
        "varies": [{"in": "stdout", "kind": "index", "regex": r"index \d+", "example": ""}],
    }
    assert judged(run, out="index 77 of a\n") == []
    assert judged(run, out="index 77 of b\n")
    assert judged(run, out="index x of a\n")


def test_usage_text_may_follow_recorded_prefix():
    run = {"argv": ["consul", "members"], "stderr": "flag provided\nUsage:\n{{USAGE}}\n"}
    assert judged(run, err="flag provided\nUsage:\n\n  -x\n") == []
    assert judged(run, err="flag provided\nUsage:\n")  # none at all
    assert judged(run, err="flag given\nUsage:\n\n  -x\n")


def test_only_per_node_lines_may_be_reordered():
    for command, is_allowed in (("exec", True), ("kv", False)):
        run = {"argv": ["consul", command], "stdout": "a\nb\n"}
        assert (judged(run, out="b\na\n") == []) is is_allowed


LOG = "==> Starting\n\n==> Log data will now stream in as it occurs:\n\n"
LINE = "2026-11-22T22:12:49.181Z [INFO]  agent: Consul agent running!\n"


def test_log_needs_banner_format_and_key_lines():
    run = {"argv": ["consul", "agent"], "stdout": LOG + LINE + "{{MORE LOG LINES}}"}
    other = "2026-11-22T22:12:49.181Z [DEBUG] agent.server: our own words\n"
    assert judged(run, out=LOG + other + LINE) == []
    assert judged(run, out=LOG + other)
    assert judged(run, out=LOG + LINE + "print\n")
    assert judged(run, out=LOG.replace("Starting", "starting") + LINE)


def test_info_comparison_ignores_volatile_values_but_not_names():
    run = {"argv": ["consul", "info"], "stdout": "agent:\n\tchecks = 0\nraft:\n\tterm = 2\n\tstate = Leader\n"}
    assert judged(run, out="agent:\n\tchecks = 0\nraft:\n\tterm = 9\n\tstate = Leader\n") == []
    assert judged(run, out="agent:\n\tchecks = 1\nraft:\n\tterm = 2\n\tstate = Leader\n")
    assert judged(run, out="agent:\n\tchecks = 0\nraft:\n\tera = 2\n\tstate = Leader\n")


def test_expected_files_and_modes_are_checked(tmp_path):
    run = {"argv": ["consul", "tls"], "files": {"k.pem": {"mode": "0o600", "text": "-----BEGIN X-----\nabc"}}}
    assert judged(run, folder=tmp_path) == ["file k.pem was not written"]
    path = tmp_path / "k.pem"
    path.write_text("-----BEGIN X-----\nother")
    path.chmod(0o644)
    assert len(judged(run, folder=tmp_path)) == 1
    path.chmod(0o600)
    assert judged(run, folder=tmp_path) == []


def test_known_differences_refer_to_recorded_runs():
    assert set(cli.ON_PURPOSE) <= {run["name"] for run in cli.load(cli.GOLDEN)}


@pytest.mark.parametrize("setup", ["cluster", "acl"])
def test_recorded_runs_that_stop_agents_are_replayed_last(setup):
    names = [run["name"] for run in cli.load(cli.GOLDEN) if run["setup"] == setup]
    last = [name for name in names if name in cli.LAST[setup]]
    assert names[-len(last) :] == last
    assert last == [name for name in cli.LAST[setup] if name in names]


@needs_proc
def test_monitor_is_stopped_only_after_connecting(tmp_path):
    run = {"argv": ["consul", "monitor"], "stdout": "", "stderr": ""}
    with open(tmp_path / "out", "w+b") as out:
        assert not cli._is_under_way(run, out, out, 2**22 + 1)  # no such process
        with socket.socket():
            assert cli._is_under_way(run, out, out, os.getpid())
        watch = {**run, "argv": ["consul", "watch"]}
        assert cli._is_under_way(watch, out, out, 0)
        assert not cli._is_under_way({**watch, "stderr": "Error"}, out, out, 0)
