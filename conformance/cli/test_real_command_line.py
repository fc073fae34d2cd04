"""The real `consul` command line (1.8.7) against our agents: an operator's day, command by command.

Three of our servers and a client, encrypted, with remote execution allowed.
"""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from pyconsul_agent.version import CONSUL_VERSION
from tests.support.agents import Agent, Start, leader_known
from tests.support.processes import HTTP_PORT, OURS, ROOT
from tests.support.waiting import PATIENCE_S, wait_for, wait_for_value

pytestmark = pytest.mark.process

KEY, OTHER_KEY = (base64.b64encode(bytes(range(start, start + 32))).decode() for start in (0, 100))
SERVERS = ("127.0.1.2", "127.0.1.3", "127.0.1.4")
CLIENT = "127.0.1.5"
EXEC_WAIT = "-wait=2500ms"
"""`exec` ends when it has heard nothing for so long: more than a stall."""


@dataclass
class Started:
    """A run that goes on, and the file that it prints to."""

    process: subprocess.Popen[bytes]
    output: Path

    def said(self, text: str) -> bool:
        """Whether it has printed that by now."""
        return text in self.output.read_text(errors="replace")


class Line:
    """Runs the real program against one agent and judges what it says."""

    def __init__(self, real: tuple[str, ...], agent: Agent) -> None:
        self.real, self.agent = real, agent

    def expect_output(self, arguments: list[str], *texts: str, code: int = 0, timeout_s: float = PATIENCE_S) -> str:
        """Its output, which must hold the texts; its exit code must be `code`."""
        exit_code, output = self.agent.command(self.real, *arguments, timeout_s=timeout_s)
        is_expected = exit_code == code and all(text in output for text in texts)
        label = " ".join(arguments)[:60].partition("\n")[0]
        assert is_expected, (f"consul {label}", (exit_code, output))
        return output

    def started(self, *arguments: str) -> Started:
        """A run that goes on."""
        path = self.agent.log_path.with_name(f"{arguments[0]}.out")
        with path.open("wb") as output:
            process = subprocess.Popen(
                [*self.real, *arguments], stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT,
                cwd=ROOT, env=os.environ | {"CONSUL_HTTP_ADDR": f"{self.agent.address}:{HTTP_PORT}"},
            )  # fmt: skip
        return Started(process, path)

    def interrupts(self, step: str, run: Started, *texts: str) -> None:
        """A run that goes on ends by SIGINT, and has said the texts."""
        run.process.send_signal(signal.SIGINT)
        try:
            run.process.wait(PATIENCE_S)
        except subprocess.TimeoutExpired:
            run.process.kill()
            run.process.wait()
        assert all(map(run.said, texts)), (step, (run.process.returncode, run.output.read_text()))


def test_consul_cli_works_with_pyconsul_agents(start: Start, real: tuple[str, ...]) -> None:
    """The real command line against our HTTP API."""
    common_flags = (f"-encrypt={KEY}", "-retry-join=127.0.1.2", "-retry-interval=1s", "-hcl=disable_remote_exec=false")
    servers = [
        start(OURS, f"ours{number}", address, "-server", "-bootstrap-expect=3", *common_flags)
        for number, address in enumerate(SERVERS, 1)
    ]
    client = start(OURS, "ours4", CLIENT, *common_flags)
    agents = [*servers, client]
    wait_for(lambda: all(leader_known(agent) for agent in agents), "all know a leader")
    line = Line(real, servers[0])
    wait_for(lambda: len(servers[0].peek("/v1/status/peers") or ()) == 3, "three peers")
    wait_for_value(lambda: count_synced_nodes(servers[0]), 4, "four nodes have sent their addresses")
    for part in (
        membership,
        check_kv,
        catalog,
        services_from_files,
        maintenance,
        check_event,
        check_lock,
        check_watch,
        execution,
    ):
        part(line)
    for part in (check_operator, check_keyring, monitor, check_rtt, check_snapshot):
        part(line)
    check_leave(Line(real, client), line)


def count_synced_nodes(agent: Agent) -> int:
    """How many nodes have written to the catalog themselves."""
    return sum(bool(node["TaggedAddresses"]) for node in agent.peek("/v1/catalog/nodes") or ())


def membership(line: Line) -> None:
    """members, info, join, force-leave, reload, version of the agent."""
    line.expect_output(["members"], "ours1", "127.0.1.3:8301", "alive", "server", "client", CONSUL_VERSION, "dc1")
    line.expect_output(["members", "-detailed"], "role=consul", "port=8300")
    line.expect_output(["members", "-wan"], "ours1.dc1")
    line.expect_output(["members", "-status=failed"], code=2)
    line.expect_output(["info"], "server = true", "state = ", "num_peers = 2", "encrypted = true")
    line.expect_output(["join", "127.0.1.3"], "Successfully joined cluster by contacting 1 nodes")
    line.expect_output(["join", "127.0.1.99"], "Failed to join any nodes", code=1)
    line.expect_output(["reload"], "Configuration reload triggered")


def check_kv(line: Line) -> None:
    """kv: put, get, delete, export, import, conditions."""
    line.expect_output(["kv", "put", "-flags=5", "a/b", "value"], "Success! Data written to: a/b")
    line.expect_output(["kv", "get", "a/b"], "value")
    line.expect_output(["kv", "get", "-detailed", "a/b"], "Flags            5", "ModifyIndex")
    line.expect_output(["kv", "get", "-recurse", "a/"], "a/b:value")
    line.expect_output(["kv", "get", "-keys", "a"], "a/")
    line.expect_output(["kv", "put", "-cas", "-modify-index=1", "a/b", "lost"], "CAS failed", code=1)
    export_json = line.expect_output(["kv", "export", "a/"], '"key": "a/b"')
    line.expect_output(["kv", "delete", "a/b"], "Success! Deleted key: a/b")
    line.expect_output(["kv", "get", "a/b"], "No key exists at: a/b", code=1)
    line.expect_output(["kv", "import", export_json], "Imported: a/b")
    line.expect_output(["kv", "delete", "-recurse", "a/"], "Success! Deleted keys with prefix: a/")


def catalog(line: Line) -> None:
    """Catalog."""
    line.expect_output(["catalog", "nodes"], "ours1", "ours2", "ours3", "ours4")
    line.expect_output(["catalog", "nodes", "-detailed", "-service=consul"], "lan=127.0.1.2")
    line.expect_output(["catalog", "services", "-tags"], "consul")
    line.expect_output(["catalog", "datacenters"], "dc1")


def services_from_files(line: Line) -> None:
    """Services register and deregister."""
    path = line.agent.log_path.parent / "web.json"
    web = {"name": "web", "tags": ["v1"], "port": 80, "meta": {"a": "b"}, "check": {"ttl": "10m", "status": "passing"}}
    path.write_text(json.dumps({"service": web}))
    line.expect_output(["services", "register", str(path)], "Registered service: web")
    line.expect_output(["services", "register", "-name=cli", "-port=99"], "Registered service: cli")
    for name in ("web", "cli"):
        wait_for(lambda n=name: line.agent.peek(f"/v1/catalog/service/{n}"), f"{name} is found")
    line.expect_output(["services", "deregister", "-id=cli"], "Deregistered service: cli")


def maintenance(line: Line) -> None:
    """Maint."""
    line.expect_output(["maint", "-enable", "-reason=test"], "Node maintenance is now enabled")
    line.expect_output(["maint"], "Node:", "Reason: test")
    line.expect_output(["maint", "-disable"], "Node maintenance is now disabled")
    line.expect_output(["maint", "-enable", "-service=web"], 'Service maintenance is now enabled for "web"')
    line.expect_output(["maint", "-disable", "-service=web"], 'Service maintenance is now disabled for "web"')


def check_event(line: Line) -> None:
    """Event."""
    line.expect_output(["event", "-name=deploy", "v1"], "Event ID:")
    line.expect_output(["event", "-name=x", "-node=["], "Failed to compile node filter regexp", code=1)


def check_lock(line: Line) -> None:
    """lock: alone, taken, by a signal, as a semaphore."""
    line.expect_output(["lock", "locks/one", "echo held $CONSUL_LOCK_HELD"], "held true")
    line.expect_output(["lock", "-child-exit-code", "locks/one", "exit 3"], "exit status 3", code=2)
    line.expect_output(
        ["lock", "-verbose", "-n=2", "locks/many", "echo inside"], "Setting up semaphore", "inside", "Cleanup"
    )
    holder = line.started("lock", "-verbose", "locks/one", "echo begun; exec sleep 300")
    wait_for(lambda: holder.said("begun") and line.agent.peek("/v1/kv/locks/one/.lock"), "the lock is held")
    line.expect_output(["lock", "-timeout=1s", "locks/one", "true"], "timeout during lock acquisition", code=1)
    line.interrupts("consul lock ends by SIGINT", holder, "Child terminated")
    wait_for(lambda: not line.agent.peek("/v1/kv/locks/one/.lock"), "the lock is free")


def check_watch(line: Line) -> None:
    """watch: once, and with a program that sees a change."""
    line.expect_output(["watch", "-type=nodes"], '"Node": "ours1"')
    line.expect_output(["watch", "-type=service", "-service=web", "-passingonly=true"], '"Service": "web"')
    line.expect_output(["watch", "-type=checks", "-state=passing"], '"CheckID": "serfHealth"')
    line.expect_output(["watch", "-type=event", "-name=deploy"], '"Name": "deploy"')
    line.expect_output(["kv", "put", "seen", "one"], "Success!")
    watch = line.started("watch", "-type=key", "-key=seen", "cat; echo")
    first_value, two = (base64.b64encode(text).decode() for text in (b"one", b"two"))
    wait_for(lambda: watch.said(first_value), "consul watch sees the first value", tolerate=())
    line.expect_output(["kv", "put", "seen", "two"], "Success!")
    wait_for(lambda: watch.said(two), "consul watch sees the second value", tolerate=())
    line.interrupts("consul watch sees both values", watch, first_value, two)


def execution(line: Line) -> None:
    """Exec on all nodes, by name, by service, as a script."""
    names = [f"ours{number}: hello" for number in (1, 2, 3, 4)]
    line.expect_output(["exec", EXEC_WAIT, "echo hello"], *names, "4 / 4 node(s) completed / acknowledged")
    line.expect_output(["exec", EXEC_WAIT, "-node=ours4", "exit 3"], "finished with exit code 3", code=2)
    line.expect_output(["exec", EXEC_WAIT, "-service=web", "echo x"], "ours1: x", "1 / 1 node(s)")
    long_script = "i=0; while [ $i -lt 500 ]; do echo line $i; i=$((i+1)); done"
    line.expect_output(
        ["exec", EXEC_WAIT, "-node=ours2", long_script], "ours2: line 0", "ours2: line 499", "exit code 0"
    )
    left = partial(line.agent.request, "GET", "/v1/kv/_rexec/?keys")
    wait_for(
        lambda: left().status == 404, "nothing is left of it", timeout_s=15
    )  # later, the sessions' TTL would do it


def check_operator(line: Line) -> None:
    """Operator raft and autopilot."""
    line.expect_output(["operator", "raft", "list-peers"], "ours1", "leader", "follower", "true")
    line.expect_output(
        ["operator", "raft", "remove-peer", "-id=nobody"], "was not found in the Raft configuration", code=1
    )
    line.expect_output(["operator", "autopilot", "set-config", "-max-trailing-logs=500"], "Configuration updated!")
    line.expect_output(["operator", "autopilot", "get-config"], "CleanupDeadServers = true", "MaxTrailingLogs = 500")


def check_keyring(line: Line) -> None:
    """keyring: install, use, remove, list."""
    line.expect_output(["keyring", "-list"], KEY, "[4/4]", "[3/3]")
    line.expect_output(["keyring", f"-install={OTHER_KEY}"], "Installing new gossip encryption key")
    line.expect_output(["keyring", f"-use={OTHER_KEY}"], "Changing primary gossip encryption key")
    line.expect_output(["keyring", f"-remove={KEY}"], "Removing gossip encryption key")
    line.expect_output(["keyring", "-list"], OTHER_KEY, "[4/4]")


def monitor(line: Line) -> None:
    """Monitor shows what happens meanwhile."""
    follower = line.started("monitor", "-log-level=debug")
    line.expect_output(["event", "-name=monitored"], "Event ID:")
    # Nothing tells when it is connected, so something has to happen until it is.
    wait_for(
        lambda: line.agent.send("/v1/event/fire/monitored") and follower.said("[DEBUG] agent"),
        "consul monitor is connected",
        tolerate=(),
    )
    line.interrupts("consul monitor shows the log", follower, "[DEBUG] agent")


def check_rtt(line: Line) -> None:
    """rtt, when coordinates are known."""
    for name in ("ours1", "ours2"):
        wait_for(lambda n=name: line.agent.peek(f"/v1/coordinate/node/{n}"), f"a coordinate of {name} is known")
    line.expect_output(["rtt", "ours1", "ours2"], "Estimated ours1 <-> ours2 rtt:", "using LAN coordinates")
    line.expect_output(["rtt", "nobody"], 'Could not find a coordinate for node "nobody"', code=1)


def check_snapshot(line: Line) -> None:
    """The command `snapshot`."""
    path = Path(line.agent.log_path.parent / "x.snap")
    line.expect_output(["snapshot", "save", str(path)], "Saved and verified")
    line.expect_output(["snapshot", "restore", str(path)], "Restored snapshot")


def check_leave(line: Line, other: Line) -> None:
    """leave, and force-leave of one who is gone."""
    line.expect_output(["leave"], "Graceful leave complete")
    assert line.agent.ended() == 0, "the agent ends well"
    wait_for(lambda: "left" in other.agent.command(other.real, "members")[1], "consul members shows it left")
    other.expect_output(["force-leave", "-prune", "ours4"])
    wait_for(lambda: "ours4" not in other.agent.command(other.real, "members")[1], "it is forgotten")
