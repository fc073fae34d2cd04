"""Raft membership changes: one at a time, effective when appended (docs/internals/raft.md section 5).

A change is queued until the leader's no-op entry and every earlier configuration are committed (Ongaro's fix to
single-server changes). Unlike in hashicorp/raft, a voter is removed only if a quorum of the remaining voters responds.
"""

from __future__ import annotations

from pyconsul_agent.errors import (
    CannotBeSpared,
    LeadershipTransferInProgress,
    NotLeader,
    RaftError,
    RestoredWhileCommitting,
)
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft import lease, replication
from pyconsul_agent.raft.quorum import is_voter, quorum_size, servers_of, voters
from pyconsul_agent.raft.roles import become_follower
from pyconsul_agent.raft.state import CHANGES_QUEUED_MAX, State, Ticket
from pyconsul_agent.raft.types import Change, Role
from pyconsul_agent.structs.raft import Configuration, EntryType, LogEntry, Server, Suffrage
from pyconsul_agent.wire import msgpack


# -- configurations follow the log ------------------------------------------------------------------------------
def apply_configuration(s: State, index: int, configuration: Configuration) -> None:
    """Put a newly appended configuration entry into effect."""
    assert index > s.latest_index, (index, s.latest_index)
    s.configurations.append((index, configuration))
    s.logged_no_peers = False


def on_log_truncated(s: State, index: int) -> None:
    """Revert to the configuration before `index`, after the log was truncated there."""
    while s.configurations and s.configurations[-1][0] >= index:
        s.configurations.pop()


def on_commit(s: State) -> None:
    """Forget the configurations that a newer committed one has replaced."""
    while len(s.configurations) > 1 and s.configurations[1][0] <= s.commit_index:
        s.configurations.pop(0)


def committed_configuration(s: State) -> tuple[int, Configuration]:
    """Return the index and value of the newest committed configuration, or 0 and an empty one."""
    committed_pairs = [pair for pair in s.configurations if pair[0] <= s.commit_index]
    return committed_pairs[-1] if committed_pairs else (0, Configuration())


def validate(configuration: Configuration) -> None:
    """Raise RaftError if the configuration has no voter, or an empty or duplicate ID or address."""
    ids: set[str] = set()
    addresses: set[str] = set()
    for server in servers_of(configuration):
        if not server.id:
            raise RaftError("empty ID in configuration")
        if not server.address:
            raise RaftError(f"empty address in configuration: {server.id}")
        if server.id in ids:
            raise RaftError(f"found duplicate ID in configuration: {server.id}")
        if server.address in addresses:
            raise RaftError(f"found duplicate address in configuration: {server.address}")
        ids.add(server.id)
        addresses.add(server.address)
    if not voters(configuration):
        raise RaftError("need at least one voter in configuration")


# -- bootstrap --------------------------------------------------------------------------------------------------
def bootstrap(s: State, configuration: Configuration, now: float) -> None:
    """Append the first configuration to a new server's log, as entry 1 of term 1."""
    if s.term or s.log.last or s.configurations or s.snapshot:
        raise ValueError("bootstrap only works on new clusters")
    try:
        validate(configuration)
    except RaftError as error:
        raise ValueError(str(error)) from error
    s.term = 1
    s.hard_state_dirty = True
    s.mark_log_complete()
    s.log.append(LogEntry(index=1, term=1, type=EntryType.CONFIGURATION, data=msgpack.encode(configuration)))
    apply_configuration(s, 1, configuration)
    s.event("raft_bootstrap", peers=[server.address for server in servers_of(configuration)])


# -- changes ----------------------------------------------------------------------------------------------------
def queue_change(s: State, change: Change, now: float) -> int:
    """Queue a membership change and return its ticket."""
    ticket = s.new_ticket()
    if s.role is not Role.LEADER:
        s.answer(ticket, 0, NotLeader())
    elif s.transfer is not None:
        s.answer(ticket, 0, LeadershipTransferInProgress())
    elif len(s.changes) >= CHANGES_QUEUED_MAX:
        s.answer(ticket, 0, RaftError("too many configuration changes are waiting"))
    else:
        s.changes.append((ticket, change, now + s.config.heartbeat_timeout_s))
    return ticket


def step(s: State, now: float) -> None:
    """Start the next membership change once the previous one is committed."""
    while s.changes and _may_start_change(s):
        ticket, change, deadline = s.changes[0]
        try:
            configuration = next_configuration(s.latest, s.latest_index, change)
            if len(voters(configuration)) < len(s.current_voters()) and not _has_active_quorum(s, configuration, now):
                if now < deadline:
                    return
                raise CannotBeSpared
        except RaftError as error:
            s.changes.popleft()
            s.answer(ticket, 0, error)
            continue
        s.changes.popleft()
        data = msgpack.encode(configuration)
        entry = replication.append(s, EntryType.CONFIGURATION, data)
        apply_configuration(s, entry.index, configuration)
        replication.sync_peers(s, now, entry.index)
        s.tickets.append(Ticket(entry.index, ticket, len(data)))
        s.tickets_bytes += len(data)


def _may_start_change(s: State) -> bool:
    is_committed = s.latest_index <= s.commit_index
    return is_committed and lease.own_entry_committed(s) and s.transfer is None and not s.restoring


def _has_active_quorum(s: State, configuration: Configuration, now: float) -> bool:
    """Return whether a quorum of this configuration's voters is responding to us.

    A removal takes effect as soon as it is appended. If the new quorum needs a server that is down, the cluster has to
    wait for it, even if the removed server returns and would have completed the old quorum.
    """
    all_voters = voters(configuration)
    active_voters = [
        server for server in all_voters if server.id == s.me.id or replication.is_following(s, server.id, now)
    ]
    return len(active_voters) >= quorum_size(len(all_voters))


def leave_if_removed(s: State, now: float) -> None:
    """Step down if this leader is not a voter in the committed configuration."""
    if s.latest_index <= s.commit_index and not is_voter(s.latest, s.me.id):
        become_follower(s, now)


def next_configuration(current: Configuration, current_index: int, change: Change) -> Configuration:
    """Return `current` with one change applied, in the same order. Raises RaftError if it is outdated or invalid."""
    if change.previous_index and change.previous_index != current_index:
        raise RaftError(f"configuration changed since {change.previous_index} (latest is {current_index})")
    servers = list(servers_of(current))
    position = next((i for i, server in enumerate(servers) if server.id == change.server.id), None)
    if change.kind == "add_voter":
        _add_server(servers, position, change.server, Suffrage.VOTER, keep=(Suffrage.VOTER,))
    elif change.kind == "add_nonvoter":
        _add_server(servers, position, change.server, Suffrage.NONVOTER, keep=(Suffrage.VOTER, Suffrage.STAGING))
    elif change.kind == "demote_voter":
        if position is not None:
            servers[position] = replace(servers[position], suffrage=int(Suffrage.NONVOTER))
    elif change.kind == "move_servers":
        servers = [replace(server, address=change.addresses.get(server.id, server.address)) for server in servers]
    elif change.kind == "remove_server":
        if position is not None:
            del servers[position]
    else:
        raise RaftError(f"unknown configuration change {change.kind!r}")
    result = Configuration(servers=tuple(servers))
    validate(result)
    return result


def _add_server(
    servers: list[Server], position: int | None, server: Server, suffrage: Suffrage, *, keep: tuple[Suffrage, ...]
) -> None:
    """Add a server to a configuration. If it is already present with a suffrage in `keep`, update only its address."""
    if position is None:
        servers.append(replace(server, suffrage=int(suffrage)))
    elif servers[position].suffrage in keep:
        servers[position] = replace(servers[position], address=server.address)
    else:
        servers[position] = replace(server, suffrage=int(suffrage))


def check_restart_allowed(s: State) -> None:
    """Raise RestoredWhileCommitting unless the latest configuration is committed, as a user restore requires."""
    if s.latest_index > s.commit_index:
        raise RestoredWhileCommitting(
            f"cannot restore snapshot now, wait until the configuration entry at {s.latest_index} has been applied"
        )
