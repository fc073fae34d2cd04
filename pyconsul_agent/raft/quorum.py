"""Majority arithmetic over a Raft configuration, independent of server state and messages."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.structs.raft import Configuration, Server, Suffrage


def servers_of(configuration: Configuration) -> tuple[Server, ...]:
    """Return the servers of a configuration, treating a nil list as empty."""
    return configuration.servers or ()


def voters(configuration: Configuration) -> list[Server]:
    """Return the voting servers, in configuration order."""
    return [server for server in servers_of(configuration) if server.suffrage == Suffrage.VOTER]


def is_voter(configuration: Configuration, server_id: str) -> bool:
    """Return whether the server is a voter in this configuration."""
    return any(server.id == server_id for server in voters(configuration))


def find_server(configuration: Configuration, server_id: str) -> Server | None:
    """Return the voter or non-voter with this ID, or None."""
    return next((server for server in servers_of(configuration) if server.id == server_id), None)


def quorum_size(count: int) -> int:
    """Return the size of a majority of `count` voters."""
    return count // 2 + 1


def quorum_value[N: (int, float)](values: Iterable[N]) -> N:
    """Return the highest value that a majority has reached. `values` must not be empty."""
    sorted_values = sorted(values, reverse=True)
    return sorted_values[quorum_size(len(sorted_values)) - 1]


def can_elect(voter_count: int, *, complete: int, incomplete: int) -> bool:
    """Return whether this many voters, with and without complete logs, can elect a leader while another is absent.

    They must be a quorum, and those with complete logs must intersect every quorum (see `election._is_quorum`).
    """
    quorum = quorum_size(voter_count)
    return complete + incomplete >= quorum and complete > voter_count - quorum
