"""A follower's handling of AppendEntries and InstallSnapshot. Implements docs/internals/raft.md 4.5 and 4.8.

The commit index never passes the last entry that the current request confirms. hashicorp/raft uses the follower's last
index instead, which may belong to an entry left by another leader.
"""

from __future__ import annotations

from pyconsul_agent.errors import DecodeError, LeadershipLost
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft import identity, lost_writes, membership, messages
from pyconsul_agent.raft.roles import become_follower, record_leader_contact, set_leader
from pyconsul_agent.raft.state import PendingSnapshot, State
from pyconsul_agent.raft.types import CompletedWork, InstallSnapshot, Role
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    Configuration,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    LogEntry,
    LogState,
    SnapshotMeta,
)
from pyconsul_agent.wire import msgpack

SNAPSHOT_VERSION_MAX = 1
UNCOMMITTED_RESTORE_ERROR = "a restored snapshot here was never replicated"


def append_entries(s: State, token: int, request: AppendEntriesRequest, now: float) -> None:
    """Handle an AppendEntries request, following the steps of section 4.5."""
    last = s.log.last  # the value when the request arrived
    if not _accept_leader(s, request.term, request.addr or request.leader or b"", request.id or b"", now):
        s.reply(token, _append_response(s, last, success=False))
        return
    _note_leader_commit(s, request.committed or request.leader_commit_index, now)
    if _is_heartbeat(request):
        record_leader_contact(s, now)
        s.reply(token, _append_response(s, last, success=True))
        return
    if s.installing is not None or s.reverting:
        s.reply(token, _append_response(s, last, success=False))  # our log is being replaced, so the leader must retry
        return
    entries = request.entries or ()
    problem, configurations = _validate_entries(s, request, entries)
    if problem is not None:
        s.reply(token, _append_response(s, last, success=False), problem)
        return
    if lost_writes.should_reject_leader(s, request):
        record_leader_contact(s, now)
        s.reply(token, _append_response(s, last, success=False), lost_writes.CONFLICT_ERROR)
        return
    has_restore = _leader_has_restore(s, request, entries) if s.unproven else True
    if has_restore is False:
        _revert_restore(s, now)
        s.reply(token, _append_response(s, last, success=False, no_retry_backoff=True))
        return
    if not _has(s, request.prev_log_entry, request.prev_log_term):
        s.reply(token, _append_response(s, last, success=False, no_retry_backoff=True))
        return
    if has_restore is None:
        # Our log before the snapshot may differ from the leader's. Accepting would acknowledge entries that we lack.
        s.reply(token, _append_response(s, last, success=False), UNCOMMITTED_RESTORE_ERROR)
        return
    if not _append_entries(s, entries, configurations):
        s.reply(token, _append_response(s, last, success=False), lost_writes.CONFLICT_ERROR)
        return
    last_new_index = request.prev_log_entry + len(entries)
    commit = min(request.leader_commit_index, last_new_index, s.log.last)
    identity.adopt_log_id(s, request.log_id)
    is_behind = not s.caught_up_index or s.log_state != LogState.COMPLETE
    if is_behind and commit == request.leader_commit_index and s.log.term(commit) == s.term:
        # A new leader's commit index is behind until an entry of its own term is committed.
        s.caught_up_index = s.caught_up_index or commit
        s.mark_log_complete()
    if s.unproven and commit >= s.unproven:
        s.unproven = 0
        s.settle = True
    if commit > s.commit_index:
        s.commit_index = commit
        membership.on_commit(s)
    record_leader_contact(s, now)
    s.reply(token, _append_response(s, last, success=True), wait=min(last_new_index, s.log.last) > s.log.stable)


def _accept_leader(s: State, term: int, address: bytes, server_id: bytes, now: float) -> bool:
    """Accept the sender as the leader of `term`. Return False if that term is stale, or if we lead it."""
    if term < s.term or (term == s.term and s.role is Role.LEADER):
        return False
    if term > s.term or (s.role is not Role.FOLLOWER and not s.from_transfer):
        become_follower(s, now, term)
    set_leader(s, address, server_id)
    return True


def _note_leader_commit(s: State, leader_commit: int, now: float) -> None:
    """Track how long ago this server was up to date, by following one of the leader's commit indexes at a time."""
    if not leader_commit:
        return  # the heartbeats of Consul carry none
    commit = _readable_commit(s)
    if s.awaited_commit is not None and commit >= s.awaited_commit[0]:
        s.current_at = s.awaited_commit[1]
        s.awaited_commit = None
    if commit >= leader_commit:
        s.current_at = now
        s.awaited_commit = None
    elif s.awaited_commit is None:
        s.awaited_commit = leader_commit, now


def _readable_commit(s: State) -> int:
    """Return the commit index, or 0 while readers still get the state from before a restore, which may be behind."""
    return 0 if s.unproven else s.commit_index


def behind_s(s: State, now: float) -> float:
    """Return for how long this server has been missing committed entries that it knows of, or 0."""
    if s.role is Role.LEADER or s.awaited_commit is None or _readable_commit(s) >= s.awaited_commit[0]:
        return 0.0
    return now - (s.awaited_commit[1] if s.current_at is None else s.current_at)


def _is_heartbeat(request: AppendEntriesRequest) -> bool:
    return not (request.prev_log_entry or request.prev_log_term or request.entries or request.leader_commit_index)


def _validate_entries(
    s: State, request: AppendEntriesRequest, entries: tuple[LogEntry, ...]
) -> tuple[str | None, dict[int, Configuration]]:
    """Validate the entries. Return an error text (None if they are valid) and the configurations among them."""
    configurations: dict[int, Configuration] = {}
    index, term = request.prev_log_entry, request.prev_log_term
    for entry in entries:
        index += 1
        if entry.index != index or not term <= entry.term <= request.term:
            return "log entries are not consecutive", configurations
        term = entry.term
        try:
            configuration = messages.configuration_in(entry)
        except DecodeError as error:
            return f"failed to decode configuration: {error}", configurations
        if configuration is not None:
            configurations[index] = configuration
    return None, configurations


def _has(s: State, index: int, term: int) -> bool:
    """Return whether our log matches the sender's up to `index`."""
    if index == 0:
        return True
    if index < s.log.first and index <= s.log.snapshot_index and index != s.log.snapshot_index:
        return True  # compacted entries are committed, so every leader has them
    return s.log.term(index) == term


def _leader_has_restore(s: State, request: AppendEntriesRequest, entries: tuple[LogEntry, ...]) -> bool | None:
    """Return whether the leader's log contains the end of our restored snapshot, or None if the request cannot tell.

    Terms never decrease along a log. A higher term at or before the snapshot's index proves that the leader lacks it.
    """
    index, term = s.unproven, s.log.snapshot_term
    if request.prev_log_entry > index:
        return True if _has(s, request.prev_log_entry, request.prev_log_term) else None
    if request.prev_log_entry == index:
        return request.prev_log_term == term
    if request.prev_log_term > term:
        return False
    for entry in entries:
        if entry.index == index:
            return entry.term == term
        if entry.term > term:
            return False
    return None


def _revert_restore(s: State, now: float) -> None:
    """Revert a restored snapshot that was never committed, because this leader was elected without it."""
    s.reverting = True
    record_leader_contact(s, now)


def _append_entries(s: State, entries: tuple[LogEntry, ...], configurations: dict[int, Configuration]) -> bool:
    """Append the new entries, truncating only on a conflict. Return False if a committed entry conflicts."""
    for position, entry in enumerate(entries):
        if entry.index <= s.log.last:
            if entry.index < s.log.first or s.log.term(entry.index) == entry.term:
                continue
            if entry.index <= s.commit_index:
                return False
            s.log.truncate(entry.index)
            membership.on_log_truncated(s, entry.index)
        for new_entry in entries[position:]:
            s.log.append(new_entry)
            if new_entry.index in configurations:
                membership.apply_configuration(s, new_entry.index, configurations[new_entry.index])
        return True
    return True


def _append_response(
    s: State, last_log_index: int, *, success: bool, no_retry_backoff: bool = False
) -> AppendEntriesResponse:
    return AppendEntriesResponse(
        **messages.header(s),
        term=s.term,
        last_log=last_log_index,
        success=success,
        no_retry_backoff=no_retry_backoff,
        log_state=s.log_state,
        cannot_connect=bool(s.unreachable_leader) and s.unreachable_leader == s.leader_id,
    )


# -- snapshots --------------------------------------------------------------------------------------------------
def install_snapshot(s: State, token: int, request: InstallSnapshotRequest, now: float) -> None:
    """Handle an InstallSnapshot request (section 4.8).

    A snapshot of entries that we already have is acknowledged and discarded, so the state machine never moves backward.
    """
    if not 0 <= request.snapshot_version <= SNAPSHOT_VERSION_MAX:
        refuse_snapshot(s, token, f"unsupported snapshot version {request.snapshot_version}")
        return
    if not _accept_leader(s, request.term, request.addr or request.leader or b"", request.id or b"", now):
        refuse_snapshot(s, token)
        return
    try:
        configuration, configuration_index = _configuration_of(request)
    except DecodeError as error:
        refuse_snapshot(s, token, f"failed to decode configuration: {error}")
        return
    index, term = request.last_log_index, request.last_log_term
    if s.installing is not None or s.reverting or index == 0 or term > request.term:
        refuse_snapshot(s, token)
        return
    record_leader_contact(s, now)
    if lost_writes.should_reject_leader(s, request):
        refuse_snapshot(s, token, lost_writes.CONFLICT_ERROR)
        return
    if s.unproven and (index < s.unproven or (index == s.unproven and term != s.log.snapshot_term)):
        if request.term > s.log.snapshot_term:
            _revert_restore(s, now)  # a leader that had our snapshot would send it or a later one
        refuse_snapshot(s, token, UNCOMMITTED_RESTORE_ERROR)
        return
    if index <= s.commit_index or s.log.term(index) == term:
        # By the log matching property we have all its entries, and being in a snapshot proves them committed.
        if index > s.commit_index:
            s.commit_index = index
            membership.on_commit(s)
        s.reply(token, _install_response(s, success=True), wait=index > s.log.stable)
        return
    meta = SnapshotMeta(
        index=index,
        term=term,
        configuration=configuration,
        configuration_index=configuration_index,
        size=request.size,
    )
    identity.adopt_log_id(s, request.log_id)
    s.installing = PendingSnapshot(InstallSnapshot(token, meta, request.unproven), request)


def _configuration_of(request: InstallSnapshotRequest) -> tuple[Configuration, int]:
    if request.snapshot_version == 0:
        return messages.decode_legacy_peers(request.peers or b""), request.last_log_index
    return msgpack.decode(Configuration, request.configuration or b""), request.configuration_index


def finish_snapshot_install(s: State, completed_work: CompletedWork, now: float) -> None:
    """Finish an InstallSnapshot after the driver has replaced the log and the state machine, or failed to."""
    assert s.installing is not None
    token = s.installing.effect.token
    meta = s.installing.effect.meta
    is_unproven = s.installing.effect.unproven
    s.installing = None
    if not completed_work.installed:
        refuse_snapshot(
            s, token, completed_work.install_error or f"failed to restore snapshot {completed_work.snapshot_id}"
        )
        return
    assert meta.index > s.applying_index and meta.index > s.commit_index, (meta.index, s.applying_index, s.commit_index)
    s.snapshot = replace(meta, id=completed_work.snapshot_id)
    s.log.reset(meta.index, meta.term)
    s.configurations = [(meta.configuration_index, meta.configuration)]
    s.commit_index = s.applying_index = meta.index
    s.unproven = meta.index if is_unproven else 0
    s.settle = False
    for proposal in s.tickets:
        s.answer(proposal.ticket, proposal.index, LeadershipLost())
    s.tickets.clear()
    s.tickets_bytes = 0
    s.reply(token, _install_response(s, success=True))


def refuse_snapshot(s: State, token: int, error: str = "") -> None:
    """Refuse a snapshot without changing any state. The driver discards the stream that it holds under `token`."""
    s.reply(token, _install_response(s, success=False), error)


def _install_response(s: State, *, success: bool) -> InstallSnapshotResponse:
    return InstallSnapshotResponse(
        **messages.header(s),
        term=s.term,
        success=success,
    )
