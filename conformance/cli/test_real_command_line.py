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

from tests.support.agents import Agent, Start, leader_known
from tests.support.processes import HTTP_PORT, OURS, ROOT
from tests.support.waiting import PATIENCE_S, becomes, until, wait_for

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

    def says(self, arguments: list[str], *texts: str, code: int = 0, timeout_s: float = PATIENCE_S) -> str:
        """Its output, which must hold the texts; its exit code must be `code`."""
        ended, output = self.agent.command(self.real, *arguments, timeout_s=timeout_s)
        good = ended == code and all(text in output for text in texts)
        shown = " ".join(arguments)[:60].partition("\n")[0]
        assert good, (f"consul {shown}", (ended, output))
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
    more = (f"-encrypt={KEY}", "-retry-join=127.0.1.2", "-retry-interval=1s", "-hcl=disable_remote_exec=false")
    servers = [
        start(OURS, f"ours{number}", address, "-server", "-bootstrap-expect=3", *more)
        for number, address in enumerate(SERVERS, 1)
    ]
    client = start(OURS, "ours4", CLIENT, *more)
    agents = [*servers, client]
    wait_for(lambda: all(leader_known(agent) for agent in agents), "all know a leader")
    line = Line(real, servers[0])
    wait_for(lambda: len(servers[0].peek("/v1/status/peers") or ()) == 3, "three peers")
    becomes(lambda: synced(servers[0]), 4, "four nodes have sent their addresses")
    for part in (membership, keys, catalog, services_from_files, maintenance, events, locks, watches, execution):
        part(line)
    for part in (operators, keyring, monitor, distances, snapshots):
        part(line)
    leaving(Line(real, client), line)


def synced(agent: Agent) -> int:
    """How many nodes have written to the catalog themselves."""
    return sum(bool(node["TaggedAddresses"]) for node in agent.peek("/v1/catalog/nodes") or ())


def membership(line: Line) -> None:
    """members, info, join, force-leave, reload, version of the agent."""
    line.says(["members"], "ours1", "127.0.1.3:8301", "alive", "server", "client", "1.10.11", "dc1")
    line.says(["members", "-detailed"], "role=consul", "port=8300")
    line.says(["members", "-wan"], "ours1.dc1")
    line.says(["members", "-status=failed"], code=2)
    line.says(["info"], "server = true", "state = ", "num_peers = 2", "encrypted = true")
    line.says(["join", "127.0.1.3"], "Successfully joined cluster by contacting 1 nodes")
    line.says(["join", "127.0.1.99"], "Failed to join any nodes", code=1)
    line.says(["reload"], "Configuration reload triggered")


def keys(line: Line) -> None:
    """kv: put, get, delete, export, import, conditions."""
    line.says(["kv", "put", "-flags=5", "a/b", "value"], "Success! Data written to: a/b")
    line.says(["kv", "get", "a/b"], "value")
    line.says(["kv", "get", "-detailed", "a/b"], "Flags            5", "ModifyIndex")
    line.says(["kv", "get", "-recurse", "a/"], "a/b:value")
    line.says(["kv", "get", "-keys", "a"], "a/")
    line.says(["kv", "put", "-cas", "-modify-index=1", "a/b", "lost"], "CAS failed", code=1)
    exported = line.says(["kv", "export", "a/"], '"key": "a/b"')
    line.says(["kv", "delete", "a/b"], "Success! Deleted key: a/b")
    line.says(["kv", "get", "a/b"], "No key exists at: a/b", code=1)
    line.says(["kv", "import", exported], "Imported: a/b")
    line.says(["kv", "delete", "-recurse", "a/"], "Success! Deleted keys with prefix: a/")


def catalog(line: Line) -> None:
    """Catalog."""
    line.says(["catalog", "nodes"], "ours1", "ours2", "ours3", "ours4")
    line.says(["catalog", "nodes", "-detailed", "-service=consul"], "lan=127.0.1.2")
    line.says(["catalog", "services", "-tags"], "consul")
    line.says(["catalog", "datacenters"], "dc1")


def services_from_files(line: Line) -> None:
    """Services register and deregister."""
    path = line.agent.log_path.parent / "web.json"
    web = {"name": "web", "tags": ["v1"], "port": 80, "meta": {"a": "b"}, "check": {"ttl": "10m", "status": "passing"}}
    path.write_text(json.dumps({"service": web}))
    line.says(["services", "register", str(path)], "Registered service: web")
    line.says(["services", "register", "-name=cli", "-port=99"], "Registered service: cli")
    for name in ("web", "cli"):
        wait_for(lambda n=name: line.agent.peek(f"/v1/catalog/service/{n}"), f"{name} is found")
    line.says(["services", "deregister", "-id=cli"], "Deregistered service: cli")


def maintenance(line: Line) -> None:
    """Maint."""
    line.says(["maint", "-enable", "-reason=test"], "Node maintenance is now enabled")
    line.says(["maint"], "Node:", "Reason: test")
    line.says(["maint", "-disable"], "Node maintenance is now disabled")
    line.says(["maint", "-enable", "-service=web"], 'Service maintenance is now enabled for "web"')
    line.says(["maint", "-disable", "-service=web"], 'Service maintenance is now disabled for "web"')


def events(line: Line) -> None:
    """Event."""
    line.says(["event", "-name=deploy", "v1"], "Event ID:")
    line.says(["event", "-name=x", "-node=["], "Failed to compile node filter regexp", code=1)


def locks(line: Line) -> None:
    """lock: alone, taken, by a signal, as a semaphore."""
    line.says(["lock", "locks/one", "echo held $CONSUL_LOCK_HELD"], "held true")
    line.says(["lock", "-child-exit-code", "locks/one", "exit 3"], "exit status 3", code=2)
    line.says(["lock", "-verbose", "-n=2", "locks/many", "echo inside"], "Setting up semaphore", "inside", "Cleanup")
    holder = line.started("lock", "-verbose", "locks/one", "echo begun; exec sleep 300")
    wait_for(lambda: holder.said("begun") and line.agent.peek("/v1/kv/locks/one/.lock"), "the lock is held")
    line.says(["lock", "-timeout=1s", "locks/one", "true"], "timeout during lock acquisition", code=1)
    line.interrupts("consul lock ends by SIGINT", holder, "Child terminated")
    wait_for(lambda: not line.agent.peek("/v1/kv/locks/one/.lock"), "the lock is free")


def watches(line: Line) -> None:
    """watch: once, and with a program that sees a change."""
    line.says(["watch", "-type=nodes"], '"Node": "ours1"')
    line.says(["watch", "-type=service", "-service=web", "-passingonly=true"], '"Service": "web"')
    line.says(["watch", "-type=checks", "-state=passing"], '"CheckID": "serfHealth"')
    line.says(["watch", "-type=event", "-name=deploy"], '"Name": "deploy"')
    line.says(["kv", "put", "seen", "one"], "Success!")
    watch = line.started("watch", "-type=key", "-key=seen", "cat; echo")
    one, two = (base64.b64encode(text).decode() for text in (b"one", b"two"))
    until(lambda: watch.said(one), PATIENCE_S)
    line.says(["kv", "put", "seen", "two"], "Success!")
    until(lambda: watch.said(two), PATIENCE_S)
    line.interrupts("consul watch sees both values", watch, one, two)


def execution(line: Line) -> None:
    """Exec on all nodes, by name, by service, as a script."""
    names = [f"ours{number}: hello" for number in (1, 2, 3, 4)]
    line.says(["exec", EXEC_WAIT, "echo hello"], *names, "4 / 4 node(s) completed / acknowledged")
    line.says(["exec", EXEC_WAIT, "-node=ours4", "exit 3"], "finished with exit code 3", code=2)
    line.says(["exec", EXEC_WAIT, "-service=web", "echo x"], "ours1: x", "1 / 1 node(s)")
    many = "i=0; while [ $i -lt 500 ]; do echo line $i; i=$((i+1)); done"
    line.says(["exec", EXEC_WAIT, "-node=ours2", many], "ours2: line 0", "ours2: line 499", "exit code 0")
    left = partial(line.agent.request, "GET", "/v1/kv/_rexec/?keys")
    wait_for(
        lambda: left().status == 404, "nothing is left of it", timeout_s=15
    )  # later, the sessions' TTL would do it


def operators(line: Line) -> None:
    """Operator raft and autopilot."""
    line.says(["operator", "raft", "list-peers"], "ours1", "leader", "follower", "true")
    line.says(["operator", "raft", "remove-peer", "-id=nobody"], "was not found in the Raft configuration", code=1)
    line.says(["operator", "autopilot", "set-config", "-max-trailing-logs=500"], "Configuration updated!")
    line.says(["operator", "autopilot", "get-config"], "CleanupDeadServers = true", "MaxTrailingLogs = 500")


def keyring(line: Line) -> None:
    """keyring: install, use, remove, list."""
    line.says(["keyring", "-list"], KEY, "[4/4]", "[3/3]")
    line.says(["keyring", f"-install={OTHER_KEY}"], "Installing new gossip encryption key")
    line.says(["keyring", f"-use={OTHER_KEY}"], "Changing primary gossip encryption key")
    line.says(["keyring", f"-remove={KEY}"], "Removing gossip encryption key")
    line.says(["keyring", "-list"], OTHER_KEY, "[4/4]")


def monitor(line: Line) -> None:
    """Monitor shows what happens meanwhile."""
    follower = line.started("monitor", "-log-level=debug")
    line.says(["event", "-name=monitored"], "Event ID:")
    # Nothing tells when it is connected, so something has to happen until it is.
    until(lambda: line.agent.send("/v1/event/fire/monitored") and follower.said("[DEBUG] agent"), PATIENCE_S)
    line.interrupts("consul monitor shows the log", follower, "[DEBUG] agent")


def distances(line: Line) -> None:
    """rtt, when coordinates are known."""
    for name in ("ours1", "ours2"):
        wait_for(lambda n=name: line.agent.peek(f"/v1/coordinate/node/{n}"), f"a coordinate of {name} is known")
    line.says(["rtt", "ours1", "ours2"], "Estimated ours1 <-> ours2 rtt:", "using LAN coordinates")
    line.says(["rtt", "nobody"], 'Could not find a coordinate for node "nobody"', code=1)


def snapshots(line: Line) -> None:
    """The command `snapshot`."""
    path = Path(line.agent.log_path.parent / "x.snap")
    line.says(["snapshot", "save", str(path)], "Saved and verified")
    line.says(["snapshot", "restore", str(path)], "Restored snapshot")


def leaving(line: Line, other: Line) -> None:
    """leave, and force-leave of one who is gone."""
    line.says(["leave"], "Graceful leave complete")
    assert line.agent.ended() == 0, "the agent ends well"
    wait_for(lambda: "left" in other.agent.command(other.real, "members")[1], "consul members shows it left")
    other.says(["force-leave", "-prune", "ours4"])
    wait_for(lambda: "ours4" not in other.agent.command(other.real, "members")[1], "it is forgotten")
