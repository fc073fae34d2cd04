"""Replays a recorded Consul 1.16.4 command (golden/cli/README.md) against agents that are set up the same way."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

from conformance.cli.acl_setup import ACL
from conformance.cli.compare import KILLED_EXIT_CODE, Result, find_problems
from conformance.cli.setups import TOKEN, Cluster, NoAgents, Setup, environment

GOLDEN = Path(__file__).parents[1] / "golden" / "cli"
NO_RUNS = {"flags.json"}
SETUPS: dict[str, type[Setup]] = {"none": NoAgents, "cluster": Cluster, "acl": ACL}
KILL = 9
END_TIMEOUT_S = 30.0
ENDLESS_S = 4.0
EXEC_WAIT = {"-wait=500ms": "-wait=2500ms"}
"""Longer waits for `exec`, which exits after this much silence. A stall must not end it before the nodes respond."""
LOOKED_AT_BYTES = 1024 * 1024

ORDER = {
    "none": (),
    "cluster": (
        "members",
        "join",
        "force-leave",
        "info",
        "reload",
        "rtt",
        "kv",
        "catalog",
        "services",
        "event",
        "exec",
        "lock",
        "maint",
        "monitor",
        "operator",
        "keyring",
        "snapshot",
        "watch",
        "config",
        "intention",
        "connect",
        "acl",
        "login",
        "debug",
    ),
    "acl": (
        "acl",
        "kv",
        "catalog",
        "services",
        "members",
        "operator",
        "event",
        "lock",
        "maint",
        "info",
        "login",
        "logout",
        "connect",
        "intention",
        "rtt",
        "exec",
        "watch",
        "keyring",
        "snapshot",
        "monitor",
        "debug",
        "reload",
        "force-leave",
    ),
}
"""Each setup's files in recording order, which matters when runs change state. Unlisted files run afterwards."""
LAST = {
    "cluster": (
        "members-failed", "force-leave-failed", "members-left", "force-leave-prune", "members-pruned", "leave-client",
        "members-after-leave", "leave-none-args", "members-one-server", "leave-server",
    ),
    "acl": (
        "env-addr-scheme", "env-addr-bad", "env-auth", "acl-deny-leave", "acl-leave-client", "env-ssl", "env-bad-ssl",
        "env-rpc-addr-ignored", "old-rpc-addr-flag", "acl-leave-server",
    ),
}  # fmt: skip
"""Runs that stop agents, and the runs that were recorded after them."""
ON_PURPOSE = {
    "acl-set-agent-token-master": "we take the token names of 1.10",
    "agent-old-dc-flag": "we take the flags of 0.5",
    "agent-old-atlas-flag": "we take the flags of 0.5",
    "validate-old.json": "we take the keys of 0.5",
    "double-dash-flag": "`members -detailed` asks for our release, which its error shows",
    "denied-kv-get-recurse": "we warn that ACLs may hide keys",
    "exec-nomatch": "we fail if no node has run the command",
    "kv-put-base64-bad": "we write no empty value for data that cannot be decoded",
    "leave-server": "we refuse a leave after which the other voters have no quorum",
    "lock-exit-code": "we pass the program's failure on by default",
    "lock-interrupt": "we pass the program's failure on by default",
    "members-detailed": "we show our release as a tag",
    "old-rpc-addr-flag": "we speak the old RPC",
    "env-rpc-addr-ignored": "we speak the old RPC",
}
"""Runs where pyconsul intentionally differs (docs/reference/differences.md)."""


def load(folder: Path) -> list[dict[str, Any]]:
    """Load all runs with their file names, in execution order."""
    runs = []
    for path in sorted(folder.glob("*.json")):
        if path.name not in NO_RUNS:
            for run in json.loads(path.read_text()):
                runs.append({**run, "file": path.stem, "setup": run["setup"].partition(":")[0]})
    return sorted(runs, key=lambda run: _run_order(run["setup"].removesuffix("-denied"), run))


def _run_order(setup: str, run: Mapping[str, Any]) -> tuple[int, int]:
    last, order = LAST.get(setup, ()), ORDER.get(setup, ())
    if run["name"] in last:
        return 1, last.index(run["name"])
    return 0, order.index(run["file"]) if run["file"] in order else len(order)


# --- one run -------------------------------------------------------------------------------------------------------


def execute(run: Mapping[str, Any], setup: Setup) -> Result:
    """Run the command in the setup's directory, and send it the recorded signal."""
    variables = {name: value.replace("{{TOKEN}}", TOKEN) for name, value in run.get("env", {}).items()}
    words = [word.replace("{{TOKEN}}", TOKEN) for word in run["argv"][1:]]
    if words[:1] == ["exec"] and "finished with" in run["stdout"]:
        words = [EXEC_WAIT.get(word, word) for word in words]
    # Use files instead of pipes, so that processes left behind by the command cannot block us.
    with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        stdin.write(run.get("stdin", "").encode())
        stdin.seek(0)
        process = subprocess.Popen(
            [*setup.program, *words],
            cwd=setup.folder,
            env=environment() | variables,
            stdin=stdin,
            stdout=out,
            stderr=err,
            start_new_session=True,
        )
        try:
            code = _wait_for_exit(process, run, out, err)
        except KeyboardInterrupt:  # The command has its own session, so Ctrl-C does not reach it.
            os.killpg(process.pid, KILL)
            raise
        texts = []
        for stream in (out, err):
            stream.seek(0)
            texts.append(stream.read().decode("utf-8", "replace"))
    return Result(code, *texts, folder=setup.folder)


def _wait_for_exit(process: subprocess.Popen[bytes], run: Mapping[str, Any], out: IO[bytes], err: IO[bytes]) -> int:
    """Wait for the exit code. Return KILLED if the command exits neither on its own nor on the recorded signal."""
    _, number, _, after = run["ended_by"].split() if "ended_by" in run else ("", "0", "", "0")
    if run["exit"] == 1 and run["argv"][1:2] != ["agent"]:  # the command failed before the signal was due
        number, after = "0", "0"
    endless = run["exit"] == KILLED_EXIT_CODE
    limit_s = ENDLESS_S if endless else float(after.removesuffix("s")) or END_TIMEOUT_S
    if (code := _try_wait(process, limit_s)) is None and (endless or number != "0"):
        # On a busy machine, the command takes longer than in the recording to be ready for the signal.
        deadline = time.monotonic() + END_TIMEOUT_S
        while not _is_under_way(run, out, err, process.pid) and time.monotonic() < deadline and process.poll() is None:
            time.sleep(0.1)
        if number != "0":
            process.send_signal(int(number))
            code = _try_wait(process, END_TIMEOUT_S)
    if code is not None:
        return code
    os.killpg(process.pid, KILL)
    process.wait()
    return KILLED_EXIT_CODE


def _try_wait(process: subprocess.Popen[bytes], limit_s: float) -> int | None:
    try:
        return process.wait(limit_s)
    except subprocess.TimeoutExpired:
        return None


def _is_under_way(run: Mapping[str, Any], out: IO[bytes], err: IO[bytes], pid: int) -> bool:
    """Return whether the command is ready for its signal.

    This means that an agent is running, a monitor is connected, a lock has started its child, or another command has
    printed all its output.
    """
    text = os.pread(out.fileno(), LOOKED_AT_BYTES, 0)
    if run["argv"][1] == "agent":
        return b"Consul agent running!" in text
    if run["argv"][1] == "monitor":
        return _is_connected(pid)
    if run["argv"][1] == "lock":
        return _has_child(pid)
    if run["argv"][1] == "watch" and run["stderr"] and not os.pread(err.fileno(), 1, 0):
        return False  # it has yet to print its error
    return text.count(b"\n") >= run["stdout"].count("\n")


def _has_child(pid: int) -> bool:
    try:
        return any(children_file.read_text() for children_file in Path(f"/proc/{pid}/task").glob("*/children"))
    except OSError:  # the process or one of its threads has exited
        return False


def _is_connected(pid: int) -> bool:
    """Return whether a process has opened a socket. Until then, it may not have installed its signal handlers."""
    folder = Path("/proc") / str(pid) / "fd"
    try:
        return any(os.readlink(descriptor).startswith("socket:") for descriptor in folder.iterdir())
    except OSError:  # the process has exited, or has just closed a descriptor
        return False


def replay_run(run: Mapping[str, Any], setup: Setup) -> list[str]:
    """Execute a run and return its differences from the recording."""
    prepared_run = setup.before(run)
    return find_problems(prepared_run, execute(prepared_run, setup), socket.gethostname())
