"""Measure an agent's time to its first HTTP response and first leader, and the run time of short commands.

    scripts/bench start [--rounds 5] [--against REV]

Each agent is a single server with an empty data directory. Times are wall-clock times from the start of the process,
with precompiled bytecode. Short commands talk to a running agent of the same implementation.
"""

from __future__ import annotations

import statistics
import subprocess
import time

from scripts.lib.bench.frame import OURS, Fleet, Make, Server, fleet, leader_of, makes, parser, spread

COMMANDS = {"members": ("members",), "kv get": ("kv", "get", "a"), "version": ("version",)}
POLL_S = 0.002


def answers(server: Server) -> bool:
    """Return whether the HTTP API is up."""
    try:
        return server.request("GET", "/v1/status/leader")[0] == 200
    except OSError:
        return False


def first(look, began: float) -> float:
    """Return the seconds from `began` until `look` returns true."""
    while not look():
        assert time.perf_counter() - began < 60, "the agent did not start"
        time.sleep(POLL_S)
    return time.perf_counter() - began


def start(agents: Fleet, make: Make) -> tuple[float, float]:
    """Start an agent, and return the seconds to its first response and its first leader."""
    started_at = time.perf_counter()
    server = agents.start(make, ["-bootstrap"])
    http_s = first(lambda: answers(server), started_at)
    leader_s = first(lambda: leader_of(server), started_at)
    agents.stop(server)
    return http_s, leader_s


def command_s(make: Make, server: Server, arguments: tuple[str, ...]) -> float:
    """Run a command and return its duration in seconds."""
    started_at = time.perf_counter()
    command = [*make.command, *arguments]
    if len(arguments) > 0 and arguments[0] != "version":
        command = [*make.command, *arguments[:-1], *split(arguments[-1], server.url)]
    done = subprocess.run(command, cwd=make.folder, capture_output=True, stdin=subprocess.DEVNULL, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return time.perf_counter() - started_at


def split(last: str, url: str) -> list[str]:
    """Return a command's last argument together with the agent's address flag, placed where flags are allowed."""
    return [last, f"-http-addr={url}"] if last == "members" else [f"-http-addr={url}", last]


def main(arguments: list[str]) -> int:
    """Measure each implementation in turn."""
    args = parser(__doc__, rounds=5, seconds=0).parse_args(arguments)
    times: dict[str, dict[str, list[float]]] = {}
    with makes(args) as builds, fleet(args) as agents:
        servers = {make.label: agents.cluster(make)[0] for make in builds}
        for server in servers.values():
            assert server.request("PUT", "/v1/kv/a", b"1")[0] == 200
        for _ in range(args.rounds):
            for make in builds:
                http_s, leader_s = start(agents, make)
                row = times.setdefault(make.label, {})
                row.setdefault("agent to first response", []).append(http_s)
                row.setdefault("agent to first leader", []).append(leader_s)
                for name, words in COMMANDS.items():
                    row.setdefault(f"consul {name}", []).append(command_s(make, servers[make.label], words))
    for name, our_times in times[OURS].items():
        print(
            f"start, {name}: ours {statistics.median(our_times) * 1e3:.0f} ms (min {min(our_times) * 1e3:.0f})",
            flush=True,
        )
        for label, rows in times.items():
            if label != OURS:
                ratio = spread([a / b for a, b in zip(our_times, rows[name], strict=True)])
                print(f"    {label} {statistics.median(rows[name]) * 1e3:.0f} ms, ours/{label} {ratio}")
    return 0
