"""Compares how pyconsul and Consul join, give up joining and load keys. Also tests `rc_tm` between pyconsul agents.

Consul's behavior is not hard-coded here. Both agents are started the same way, and must have the same outcome.
"""

from __future__ import annotations

import re
import time

from conformance.gossip.lan import KEY, OTHER_KEY, Start
from conformance.gossip.views import FAST, START_S, Program, all_see, member_statuses
from tests.support.agents import Agent, cluster, member_status
from tests.support.processes import OURS
from tests.support.waiting import wait_for

SERVER = ("-server", "-bootstrap-expect=1")
UNREACHABLE_HOST = "nobody"
"""A placeholder for an address on which nothing is listening."""
GIVE_UP = {
    "retry-join with retry-max": (
        [f"-retry-join={UNREACHABLE_HOST}", "-retry-interval=1s", "-retry-max=2"], "max join LAN", 3,
    ),
    "retry-join-wan with retry-max-wan": (
        [*SERVER, f"-retry-join-wan={UNREACHABLE_HOST}", "-retry-interval-wan=1s", "-retry-max-wan=1"], "max join WAN",
        2,
    ),
}  # fmt: skip
"""Maps each case to its options, the expected output and the number of join attempts."""
SHORT = '-hcl=advertise_reconnect_timeout = "1s"'
REAPED_S = 45.0


def run_join_scenarios(real: Program, net: str) -> None:
    """Run all the join scenarios."""
    with cluster() as start:
        lines = give_up_begin(start, real, net)
        late_agents = patient(start, real, net)
        reaped_begin = reconnect_timeout(start, net)
        give_up_end(lines)
        wait_for(
            lambda: sees_alive(late_agents[0], "late-real1"),
            "ours joins by retry-join a real agent that came later",
            timeout_s=START_S,
        )
        wait_for(
            lambda: sees_alive(late_agents[1], "late-ours1"),
            "a real agent joins ours that came later",
            timeout_s=START_S,
        )
        keyring_files(start, real, net)
        watcher, name = reaped_begin
        wait_for(
            lambda: _forgot(watcher, name), f"{name} is forgotten {REAPED_S:.0f} s after its end", timeout_s=REAPED_S
        )


def give_up_begin(start: Start, real: Program, net: str) -> list[tuple[str, Agent, Agent]]:
    """Start pairs of agents that cannot join."""
    pairs = []
    for number, (step, (words, _, _)) in enumerate(GIVE_UP.items()):
        options = [word.replace(UNREACHABLE_HOST, f"{net}.254") for word in words]
        ours = start(OURS, f"give-up-ours{number}", f"{net}.{100 + number}", *options)
        theirs = start(real, f"give-up-real{number}", f"{net}.{120 + number}", *options)
        pairs.append((step, ours, theirs))
    return pairs


def give_up_end(pairs: list[tuple[str, Agent, Agent]]) -> None:
    """Check that both agents in each pair exit in the same way."""
    for step, ours, theirs in pairs:
        code = theirs.ended()
        assert ours.ended() == code, f"{step}: ours ends with the real one's exit code"
        _, text, attempts = GIVE_UP[step]
        assert code == 1, f"{step}: the exit code is 1"
        for agent in (ours, theirs):
            attempt_count = sum(") joining" in line for line in agent.log_lines())
            assert attempt_count == attempts, f"{step}: {agent.name} tries {attempts} times"
            assert any(f"agent: {text} retry exhausted, exiting" in line for line in agent.log_lines()), (
                f"{step}: {agent.name} says that its attempts are used up",
                agent.log_lines()[-5:],
            )


def patient(start: Start, real: Program, net: str) -> tuple[Agent, Agent]:
    """Start a pyconsul and a Consul agent. Each retries joining the other implementation, which starts later."""
    retry = ("-retry-interval=1s", FAST)
    ours = start(OURS, "late-ours2", f"{net}.2", f"-retry-join={net}.3", *retry)
    theirs = start(real, "late-real2", f"{net}.4", f"-retry-join={net}.5", *retry)
    time.sleep(3)
    start(real, "late-real1", f"{net}.3")
    start(OURS, "late-ours1", f"{net}.5")
    return ours, theirs


def sees_alive(agent: Agent, name: str) -> bool:
    """Return whether the agent sees the member as alive."""
    return member_status(agent, name) == "alive"


def reconnect_timeout(start: Start, net: str) -> tuple[Agent, str]:
    """Kill a client that advertises a short reconnect timeout. Return the observing agent and the client's name."""
    watcher = start(OURS, "watcher", f"{net}.6", *SERVER, FAST)
    client = start(OURS, "short", f"{net}.7", f"-retry-join={net}.6", "-retry-interval=1s", SHORT)
    all_see([watcher], "short", "alive")
    tags = {row["Name"]: row["Tags"] for row in watcher.peek("/v1/agent/members") or ()}
    assert tags.get("short", {}).get("rc_tm") == "1s", "a client advertises its reconnect timeout"
    client.kill()
    return watcher, "short"


def _forgot(watcher: Agent, name: str) -> bool:
    return bool(members := member_statuses(watcher)) and name not in members


def keyring_files(start: Start, real: Program, net: str) -> None:
    """Check that an existing keyring file overrides -encrypt with a log message, and that new keyring files match."""
    warning = "keyring doesn't include key provided with -encrypt, using keyring"
    texts = []
    for program, name, address in ((OURS, "keys-ours", f"{net}.8"), (real, "keys-real", f"{net}.9")):
        first = start(program, name, address, *SERVER, f"-encrypt={KEY}")
        wait_for(lambda a=first: a.peek("/v1/agent/self"), f"{name} runs", timeout_s=START_S)
        first.kill()
        folder = first.data_dir / "serf"
        files = {path.name: path for path in folder.glob("*.keyring")}
        assert sorted(files) == ["local.keyring", "remote.keyring"], f"{name} has both keyring files"
        texts.append({path.name: (path.read_text(), oct(path.stat().st_mode & 0o777)) for path in files.values()})
        second = start(program, name, address, *SERVER, f"-encrypt={OTHER_KEY}")
        wait_for(
            lambda a=second: any(warning in line for line in a.log_lines()),
            f"{name} says that the file wins",
            timeout_s=START_S,
        )
        wait_for(
            lambda a=second: _installed_keys(a) == {KEY},
            f"{name} runs with the file's key",
            timeout_s=START_S,
            detail=lambda a=second: _installed_keys(a),
        )
        second.kill()
    assert texts[0] == texts[1], "keyring files of the first start are equal"


def _installed_keys(agent: Agent) -> set[str]:
    rows = agent.peek("/v1/operator/keyring") or ()
    return {key for row in rows for key in row["Keys"] if re.fullmatch(r"[A-Za-z0-9+/=]+", key)}
