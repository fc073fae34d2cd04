"""Runs the README's example and the tutorials verbatim.

A clean clone is installed with the README's commands, and everything runs as an unprivileged user. A block that follows
"`NAME`:" is saved as that file. A page's `sh` blocks run in order in one shell. A `text` block is the expected output
of the preceding commands, which are retried until they print it, as the page instructs. The tutorial uses the default
ports on 127.0.0.1 to 127.0.0.4.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scripts.lib.host.network import online
from tests.support.processes import ROOT

PAGES = (
    "README.md",
    "docs/learn/python-tutorial.md",
    "docs/learn/tutorial.md",
    "docs/guides/checks.md",
    "docs/reference/dns.md",
)
HEALTHY_AFTER = {
    "docs/learn/tutorial.md": ("web.service.consul SRV", "kv put shop/color green"),
    "docs/reference/dns.md": ("web.nearest",),
}
"""Words of the last blocks before a page ends or breaks something on purpose. The Python pages leave no agent."""
STATUS_S = 120.0
BLOCK = re.compile(
    r"(?:`(?P<file>[\w./-]+)`:\n\n)?^```(?P<kind>\w+)\n(?P<text>.*?)^```\n(?:\n```text\n(?P<output>.*?)^```$)?",
    re.MULTILINE | re.DOTALL,
)
REPEAT_S, PAGE_S = 45.0, 300.0
INSTALL = re.compile(r"^ +python3[.\d]* -m venv .* && (?P<activate>.*)\n +pip install .*\n", re.MULTILINE)
DONE = "end of the block, exit code "


def has_lines(output: str, wanted: str) -> bool:
    """Return whether `output` has the lines of `wanted` in order. `...` matches any text, and spacing is ignored."""
    lines = (" ".join(line.split()) for line in output.splitlines())
    patterns = [".*".join(map(re.escape, " ".join(line.split()).split("..."))) for line in wanted.splitlines()]
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


def reader() -> dict[str, Any]:
    """Return the `Popen` arguments that switch from root to `nobody`. Other users need none."""
    if os.geteuid() != 0:
        return {}
    account = pwd.getpwnam("nobody")
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}


@contextlib.contextmanager
def terminal(home: Path) -> Iterator[subprocess.Popen[str]]:
    """Run the reader's shell, using our environment's base `python3`. Its child processes are stopped on exit."""
    environ = {name: value for name, value in os.environ.items() if not re.match("CONSUL_|PYTEST_|PYTHON|XDG_", name)}
    python_folder = Path(sys.base_prefix, "bin").resolve()  # a link in our home is closed to the reader
    environ |= {"HOME": str(home), "PATH": f"{python_folder}:{os.environ['PATH']}"}
    environ["PIP_RETRIES"] = "10"
    environ["no_proxy"] = environ["NO_PROXY"] = "localhost,127.0.0.1,127.0.0.2,127.0.0.3,127.0.0.4"
    with subprocess.Popen(
        ["bash"], cwd=home, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True, start_new_session=True, **reader(),
    ) as shell:  # fmt: skip
        timer = threading.Timer(PAGE_S, os.killpg, (shell.pid, signal.SIGKILL))
        timer.start()
        try:
            yield shell
        finally:
            timer.cancel()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def enter(shell: subprocess.Popen[str], commands: str) -> tuple[bool, str]:
    """Run commands in the shell, and return whether they succeeded and their output."""
    assert shell.stdin and shell.stdout
    shell.stdin.write(f"{{\n{commands}}} < /dev/null\nprintf '\\n{DONE}%s\\n' $?\n")
    shell.stdin.flush()
    output = ""
    while (line := shell.stdout.readline()) and not line.startswith(DONE):
        output += line
    return line == f"{DONE}0\n", output


def install(home: Path) -> str:
    """Install a clone in the reader's home by following the README. Return the command that activates it."""
    subprocess.run(["git", "clone", "-q", ROOT, home / "clone", "--no-hardlinks"], check=True)
    if user := reader():
        subprocess.run(["chown", "-R", f"{user['user']}:{user['group']}", home], check=True)
    lines = INSTALL.search((ROOT / "README.md").read_text())
    assert lines, "README.md no longer installs by venv and pip"
    with online(), terminal(home) as shell:
        succeeded, output = enter(shell, f"cd clone\n{lines[0]}")
    assert succeeded, output
    return lines["activate"]


def until_status_passes(shell: subprocess.Popen[str]) -> None:
    """Repeat `status` until it exits with 0. Raises AssertionError after two minutes."""
    deadline = time.monotonic() + STATUS_S
    while True:
        succeeded, output = enter(shell, "pyconsul status\n")
        if succeeded:
            return
        assert time.monotonic() <= deadline, output
        time.sleep(1)


def follow(page: str, home: Path, activate: str) -> int:
    """Run a page's command blocks and return their number. Raises AssertionError on the first failure."""
    passed_count, folder = 0, home / Path(page).stem
    checkpoints = list(HEALTHY_AFTER.get(page, ()))
    with terminal(home) as shell:
        enter(shell, f"{activate} && mkdir {folder.name} && cd {folder.name}\n")
        for block in BLOCK.finditer((ROOT / page).read_text()):
            if block["kind"] != "sh":
                (folder / block["file"]).write_text(block["text"])
                continue
            deadline = time.monotonic() + (REPEAT_S if block["output"] and "pytest" not in block["text"] else 0)
            while True:
                succeeded, output = enter(shell, block["text"])
                if succeeded and has_lines(output, block["output"] or ""):
                    break
                message = f"{block['text']}printed:\n{output}expected:\n{block['output'] or ''}"
                assert time.monotonic() <= deadline and shell.poll() is None, message
                time.sleep(1)
            if checkpoints and checkpoints[0] in block["text"]:
                until_status_passes(shell)
                del checkpoints[0]
            passed_count += 1
    assert not checkpoints, f"{page} has no block with {checkpoints}"
    return passed_count
