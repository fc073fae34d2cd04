"""Checks an installation on any platform: `python smoke.py [STEP...]`. It needs the `pytest` extra and port 8500."""

import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = (sys.executable, "-m", "pyconsul_agent")
TIMEOUT_S = 240
SAVED_FILE = re.compile(r"`([\w.]+)`:\n\n```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
CLUSTER_TEST = """
import asyncio, os
import pytest
from pyconsul_agent import ConfigError, Consul, NoAnswer, sync

def test_cluster(consul_cluster):
    consul_cluster.leader.kv.put("color", "blue")
    leader = consul_cluster.leader
    leader.kill()
    assert consul_cluster.until_leader().kv.get("color") == "blue"
    leader.restart()
    with sync.Consul(leader.url) as client, client.lock("job", timeout=60, interrupt=False) as lock:
        assert lock.held

@pytest.mark.asyncio
async def test_asyncio_client(consul):
    async def take_turn():
        async with client.lock("job") as lock:
            return lock.fencing_token

    async with Consul(consul.url) as client:
        assert len(set(await asyncio.gather(*(take_turn() for _ in range(5))))) == 5

def test_closed_port_is_named():
    with pytest.raises(NoAnswer, match="refused"):
        sync.Consul("127.0.0.1:1").kv.get("color")

@pytest.mark.skipif(os.name != "nt", reason="only Windows refuses it")
def test_data_directory_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="not available on Windows"):
        sync.Agent(data_dir=str(tmp_path)).start()
"""


def run(directory: Path, *command: str) -> subprocess.CompletedProcess[bytes]:
    """Run a command in a directory, and capture its output."""
    return subprocess.run(command, cwd=directory, input=b"", capture_output=True, timeout=TIMEOUT_S)


def succeed(directory: Path, *command: str) -> bytes:
    """Run a command that must succeed, and return its output."""
    done = run(directory, *command)
    assert done.returncode == 0, (done.stdout + done.stderr).decode("ascii", "backslashreplace")
    return done.stdout


def run_page(directory: Path, page: str, test_count: int) -> None:
    """Save the Python files of a page of the manual, and run their tests."""
    for name, code in SAVED_FILE.findall((ROOT / page).read_text("utf-8")):
        (directory / name).write_text(code, "utf-8")
    assert b"%d passed" % test_count in succeed(directory, sys.executable, "-m", "pytest", "-q")


def run_cluster(directory: Path) -> None:
    """Test three servers and both clients."""
    (directory / "test_cluster.py").write_text(CLUSTER_TEST, "utf-8")
    succeed(directory, sys.executable, "-m", "pytest", "-q")


def run_watch_handler(directory: Path) -> None:
    """Run a handler whose command line has quotes. It fails, which ends the watch."""
    (directory / "my handler.py").write_text("import sys; print(sys.argv[1:]); sys.exit(1)", "utf-8")
    handler = f'"{sys.executable}" "my handler.py" "one argument"'
    done = run(directory, *PROGRAM, "watch", "-type=key", "-key=color", handler)
    assert b"['one argument']" in done.stdout, done.stdout + done.stderr


def run_dev_agent(directory: Path) -> None:
    """Start `agent -dev`, run commands against it, and make it leave."""
    log_path = directory / "agent.log"
    with log_path.open("wb") as log:
        agent = subprocess.Popen([*PROGRAM, "agent", "-dev"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + TIMEOUT_S
        while run(directory, *PROGRAM, "kv", "put", "color", "grün").returncode:
            assert agent.poll() is None and time.monotonic() < deadline
            time.sleep(1)
        assert succeed(directory, *PROGRAM, "kv", "get", "color") == "grün\n".encode()
        assert b"alive" in succeed(directory, *PROGRAM, "members")
        succeed(directory, *PROGRAM, "snapshot", "save", "state.snap")
        succeed(directory, *PROGRAM, "snapshot", "restore", "state.snap")
        succeed(directory, *PROGRAM, "tls", "ca", "create")
        assert b"color" in succeed(directory, *PROGRAM, "watch", "-type=key", "-key=color")
        run_watch_handler(directory)
        succeed(directory, *PROGRAM, "leave")
        assert agent.wait(TIMEOUT_S) == 0
    finally:
        agent.kill()
        agent.wait()
        log_text = log_path.read_text("ascii", "backslashreplace")
        print(log_text)
    assert "Traceback" not in log_text and "Cannot load" not in log_text


STEPS = {
    "readme": lambda directory: run_page(directory, "README.md", 1),
    "tutorial": lambda directory: run_page(directory, "docs/learn/python-tutorial.md", 3),
    "cluster": run_cluster,
    "dev-agent": run_dev_agent,
}

if __name__ == "__main__":
    for step in sys.argv[1:] or STEPS:
        with tempfile.TemporaryDirectory() as step_directory:
            STEPS[step](Path(step_directory))
        print(f"{step}: passed")
