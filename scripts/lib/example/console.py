"""Ordered patterns for the example agents' console output in the classic log format. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence

from scripts.lib.example.backend import Ports

TS = r"\d{4}/\d\d/\d\d \d\d:\d\d:\d\d"
IP = r"\d+\.\d+\.\d+\.\d+"

Pattern = str | tuple[str, ...]
"""A pattern for one line, or a tuple of patterns for lines that may appear in any order."""


def missing(lines: Sequence[str], patterns: Sequence[Pattern]) -> str:
    """Describe the first pattern that is not found in order, or return "". Other lines may appear between matches."""
    position = 0
    for pattern in patterns:
        group = (pattern,) if isinstance(pattern, str) else pattern
        used_indexes: list[int] = []
        for regex in group:
            match_index = next(
                (i for i in range(position, len(lines)) if i not in used_indexes and re.search(regex, lines[i])),
                None,
            )
            if match_index is None:
                appears_earlier = any(re.search(regex, line) for line in lines)
                location = "only earlier, out of order" if appears_earlier else "nowhere"
                after = lines[position - 1] if position else "the beginning"
                return f"no line {regex!r} after {after!r} ({location})"
            used_indexes.append(match_index)
        position = max(used_indexes) + 1
    return ""


def log(level: str, text: str) -> str:
    """Return the pattern for a whole classic log line. `text` is itself a pattern."""
    return rf"^ {{4}}{TS} \[{level}\] {text}$"


def info(text: str) -> str:
    """Return the pattern for an INFO line."""
    return log("INFO", text)


def banner(name: str, *, server: bool, bootstrap: bool, ports: Ports, opening: Sequence[Pattern] = ()) -> list[Pattern]:
    """Return the patterns for the classic startup banner, up to the blank line before the log."""
    mode = f"{'true' if server else 'false'} \\(bootstrap: {'true' if bootstrap else 'false'}\\)"
    return [
        *opening,
        r"^==> Consul agent running!$",
        rf"^         Node name: '{name}'$",
        r"^        Datacenter: 'dc1'$",
        rf"^            Server: {mode}$",
        rf"^       Client Addr: {IP} \(HTTP: {ports.http}, HTTPS: -1, DNS: {ports.dns}, RPC: (-1|{ports.rpc})\)$",
        rf"^      Cluster Addr: {IP} \(LAN: {ports.lan}, WAN: {ports.wan}\)$",
        r"^    Gossip encrypt: false, RPC-TLS: false, TLS-Incoming: false$",
        r"^             Atlas: <disabled>$",
        r"^$",
        r"^==> Log data will now stream in as it occurs:$",
        r"^$",
    ]


STARTING: list[Pattern] = [r"^==> Starting Consul agent\.\.\.$", r"^==> Starting Consul agent RPC\.\.\.$"]


def single_server_patterns(name: str, ip: str, ports: Ports) -> list[Pattern]:
    """Return the log patterns for a server started with -bootstrap (section 1)."""
    address = re.escape(f"{ip}:{ports.server}")
    return [
        (
            info(rf"serf: EventMemberJoin: {name} {re.escape(ip)}"),
            info(rf"serf: EventMemberJoin: {name}\.dc1 {re.escape(ip)}"),
            info(rf"raft: Node at {address} \[Follower\] entering Follower state"),
            info(rf"consul: adding server {name} \(Addr: {address}\) \(DC: dc1\)"),
            info(rf"consul: adding server {name}\.dc1 \(Addr: {address}\) \(DC: dc1\)"),
        ),
        *election(name, ip, ports, tally=1),
    ]


def election(name: str, ip: str, ports: Ports, *, tally: int) -> list[Pattern]:
    """Return the patterns for a candidate that becomes the leader."""
    address = re.escape(f"{ip}:{ports.server}")
    return [
        info(rf"raft: Node at {address} \[Candidate\] entering Candidate state"),
        info(rf"raft: Election won\. Tally: {tally}"),
        info(rf"raft: Node at {address} \[Leader\] entering Leader state"),
        info(r"consul: cluster leadership acquired"),
        info(rf"consul: New leader elected: {name}"),
    ]


def leader_patterns(name: str, ip: str, ports: Ports, followers: Sequence[str]) -> list[list[Pattern]]:
    """Return the patterns for winning an election with two votes and starting replication.

    Replication can start before the election is announced, so each has its own ordered list.
    """
    election_patterns = election(name, ip, ports, tally=2)
    pipeline_patterns = tuple(
        info(rf"raft: pipelining replication to peer {re.escape(follower)}:{ports.server}") for follower in followers
    )
    return [election_patterns, [*election_patterns[:3], pipeline_patterns]]


def joined_pattern(name: str) -> str:
    """Return the pattern for the leader adding a member to the catalog."""
    return info(rf"consul: member '{name}' joined, marking health alive")


def removed_patterns(name: str, ip: str, ports: Ports) -> tuple[str, str]:
    """Return the patterns for the two lines that every agent logs when a server has left."""
    address = re.escape(f"{ip}:{ports.server}")
    return (
        info(rf"serf: EventMemberLeave: {name} {re.escape(ip)}"),
        info(rf"consul: removing server {name} \(Addr: {address}\) \(DC: dc1\)"),
    )


def leaving_leader_patterns(name: str, ip: str, ports: Ports, followers: Sequence[str]) -> list[list[Pattern]]:
    """Return the patterns for a leader that is stopped (section 4).

    It leaves both pools concurrently, so each pool has its own ordered list.
    """
    address = re.escape(f"{ip}:{ports.server}")
    abort_patterns = [
        info(rf"raft: aborting pipeline replication to peer {re.escape(o)}:{ports.server}") for o in followers
    ]
    before: list[Pattern] = [
        r"^==> Caught signal: (terminated|interrupt)$",
        r"^==> Gracefully shutting down agent\.\.\.$",
        info(r"consul: server starting leave"),
        info(rf"raft: Node at {address} \[Follower\] entering Follower state"),
    ]
    loss_patterns = (info(r"consul: cluster leadership lost"), *abort_patterns)
    after = [
        info(r"agent: requesting shutdown"),
        info(r"consul: shutting down server"),
        info(r"agent: shutdown complete"),
    ]
    return [
        [*before, *removed_patterns(rf"{name}\.dc1", ip, ports), *after],
        [*before, loss_patterns, *removed_patterns(name, ip, ports), *after],
    ]
