"""Defines the user-visible log events, each with a classic (Consul 0.5) and a modern (Consul 1.10) wording.

`render_event(name, role, fields)` returns the lines for both formats. This module does not deal with clocks, configured
log levels or sinks. An event may also have console lines (`==> ...`), which the classic agent printed outside its log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Literal

from pyconsul_agent.primitives.record import Record

Role = Literal["server", "client"]
Fields = Mapping[str, object]

TRACE, DEBUG, INFO, WARN, ERROR = range(5)


class Line(Record):
    """One log line before rendering. `module` is the logger's name (modern) or the subsystem (classic)."""

    level: int
    module: str
    message: str
    pairs: tuple[tuple[str, object], ...] = ()


class ConsoleLine(Record):
    """A console line in the classic format. If `held_only` is set, it is printed only during startup."""

    text: str
    held_only: bool = False
    is_warning: bool = False


class EventTexts(Record):
    """The classic and modern renderings of one event."""

    modern: tuple[Line, ...] = ()
    classic: tuple[Line, ...] = ()
    console: tuple[ConsoleLine, ...] = ()


Template = Callable[[Role, Fields], EventTexts]


def render_event(name: str, role: Role, fields: Fields) -> EventTexts:
    """Return the log lines of event `name`.

    Raises KeyError for an unknown name or missing field, which is a caller's bug.
    """
    return _EVENT_TEMPLATES[name](role, fields)


def event_names() -> list[str]:
    """Return the sorted names of all events."""
    return sorted(_EVENT_TEMPLATES)


# --- builders ------------------------------------------------------------------------------------------------------


def _simple_template(
    level: int,
    classic_template: str | None,
    module: str,
    message: str,
    *,
    pairs: Mapping[str, str] | None = None,
    subsystem: str | None = None,
    console: tuple[ConsoleLine, ...] = (),
) -> Template:
    """Return a template for an event with one line per format.

    Texts are `str.format` templates over the fields and `role`.

    `pairs` maps a pair's key to a field's name, to a template (if it contains a brace) or to a constant (`=text`).
    """

    def texts(role: Role, fields: Fields) -> EventTexts:
        values = {**fields, "role": role}
        rendered_pairs = tuple(
            (key, source[1:] if source[0] == "=" else source.format_map(values) if "{" in source else values[source])
            for key, source in (pairs or {}).items()
        )
        name = module.format_map(values)
        lines = (Line(level, name, message.format_map(values), rendered_pairs),)
        classic_lines: tuple[Line, ...]
        if classic_template is None:
            classic_lines = ()
        else:
            classic_lines = (Line(level, subsystem or subsystem_of(name), classic_template.format_map(values)),)
        console_lines = tuple(ConsoleLine(c.text.format_map(values), c.held_only, c.is_warning) for c in console)
        return EventTexts(lines, classic_lines, console_lines)

    return texts


def subsystem_of(module: str) -> str:
    """Map a modern logger name to its classic subsystem: `agent.server.serf.lan` -> `serf`,
    `agent.leader` -> `consul_modules`.
    """
    parts = module.split(".")
    for word in ("raft", "serf", "memberlist", "snapshot", "http", "dns"):
        if word in parts:
            return word
    if parts[:2] == ["agent", "rpc"]:
        return "agent.rpc"
    consul_modules = {"server", "client", "leader", "router", "fsm", "autopilot", "acl", "connect"}
    return "consul" if len(parts) > 1 and parts[1] in consul_modules else "agent"


def _pool(fields: Fields) -> str:
    return str(fields.get("pool", "lan")).lower()


def _list(value: object) -> str:
    """Format a list of strings like Go's `%v`."""
    return f"[{' '.join(str(item) for item in value)}]" if isinstance(value, list | tuple) else str(value)


def _join_start(role: Role, fields: Fields) -> EventTexts:
    pool = _pool(fields)
    addresses = _list(fields["addresses"])
    return EventTexts(
        modern=(
            Line(INFO, "agent", "Joining cluster"),
            Line(INFO, "agent", f"({pool.upper()}) joining", ((f"{pool}_addresses", addresses),)),
        ),
        classic=(Line(INFO, "agent", f"({pool.upper()}) joining: {addresses}"),),
        console=(ConsoleLine(f"==> Joining {'cluster' if pool == 'lan' else '-wan cluster'}...", held_only=True),),
    )


def _join_done(role: Role, fields: Fields) -> EventTexts:
    pool = _pool(fields)
    count = fields["count"]
    return EventTexts(
        modern=(
            Line(INFO, "agent", f"({pool.upper()}) joined", (("number_of_nodes", count),)),
            Line(INFO, "agent", "Join completed. Initial agents synced with", (("agent_count", count),)),
        ),
        classic=(Line(INFO, "agent", f"({pool.upper()}) joined: {count} Err: <nil>"),),
        console=(ConsoleLine(f"    Join completed. Synced with {count} initial agents", held_only=True),),
    )


def _join_failed(role: Role, fields: Fields) -> EventTexts:
    pool = _pool(fields).upper()
    error = fields["error"]
    return EventTexts(
        modern=(Line(WARN, "agent", f"({pool}) couldn't join", (("number_of_nodes", 0), ("error", error))),),
        classic=(Line(INFO, "agent", f"({pool}) joined: 0 Err: {error}"),),
        console=(ConsoleLine(f"==> {error}", held_only=True),),
    )


def _member_event(role: Role, fields: Fields) -> EventTexts:
    """Render a member event.

    `kind` is join, leave, failed, update or reap, in any case, with or without serf's prefix.
    """
    kind = str(fields["kind"]).lower().removeprefix("member-").capitalize()
    message = f"EventMember{kind}: {fields['name']} {fields['address']}"
    return EventTexts(
        modern=(Line(INFO, f"agent.{role}.serf.{_pool(fields)}", f"serf: {message}"),),
        classic=(Line(INFO, "serf", message),),
    )


def _rejoin_template(words: str) -> Template:
    def texts(role: Role, fields: Fields) -> EventTexts:
        message = f"{words} to previously known node: {fields['name']}: {fields['address']}"
        return EventTexts(
            modern=(Line(INFO, f"agent.{role}.serf.{_pool(fields)}", f"serf: {message}"),),
            classic=(Line(INFO, "serf", message),),
        )

    return texts


def _server_change_template(is_added: bool) -> Template:
    def texts(role: Role, fields: Fields) -> EventTexts:
        name = fields["name"]
        address = fields["address"]
        datacenter = fields["datacenter"]
        verb = "adding" if is_added else "removing"
        classic_line = Line(INFO, "consul", f"{verb} server {name} (Addr: {address}) (DC: {datacenter})")
        if _pool(fields) == "wan":
            event = "member-join" if is_added else "member-leave"
            modern_line = Line(
                INFO,
                "agent.server",
                "Handled event for server in area",
                (("event", event), ("server", name), ("area", "wan")),
            )
        else:
            message = f"{verb.capitalize()} LAN server" if role == "server" else f"{verb} server"
            server = f"{name} (Addr: tcp/{address}) (DC: {datacenter})"
            modern_line = Line(INFO, f"agent.{role}", message, (("server", server),))
        return EventTexts((modern_line,), (classic_line,))

    return texts


def _raft_bootstrap(role: Role, fields: Fields) -> EventTexts:
    peers = fields["peers"]
    peer_list = [str(p) for p in peers] if isinstance(peers, list | tuple) else str(peers).split(",")
    return EventTexts(
        modern=(
            Line(
                INFO,
                "agent.server",
                "Found expected number of peers, attempting bootstrap",
                (("peers", ",".join(peer_list)),),
            ),
        ),
        classic=(Line(INFO, "consul", f"Attempting bootstrap with nodes: {_list(peer_list)}"),),
    )


def _raft_election_start(role: Role, fields: Fields) -> EventTexts:
    """Render the start of an election, as a warning only if a leader was lost.

    compat: Consul also logs a warning for the first election after startup.
    """
    level = WARN if fields["last_leader"] else INFO
    text = "heartbeat timeout reached, starting election"
    return _simple_template(level, text.capitalize(), _RAFT_LOGGER, text, pairs={"last-leader": "last_leader"})(
        role, fields
    )


def _shutdown_complete(role: Role, fields: Fields) -> EventTexts:
    return EventTexts(
        modern=(Line(INFO, "agent", f"consul {role} down"), Line(INFO, "agent", "shutdown complete")),
        classic=(Line(INFO, "agent", "shutdown complete"),),
    )


def _format_marked_failed(role: Role, fields: Fields) -> EventTexts:
    text = f"Marking {fields['name']} as failed, suspect timeout reached"
    modern_text = f"memberlist: {text} ({fields['confirmations']} peer confirmations)"
    return EventTexts(
        modern=(Line(INFO, f"agent.{role}.memberlist.{_pool(fields)}", modern_text),),
        classic=(Line(INFO, "memberlist", text),),
    )


def _suspect_texts(role: Role, fields: Fields) -> EventTexts:
    text = f"Suspect {fields['name']} has failed, no acks received"
    return EventTexts(
        modern=(Line(INFO, f"agent.{role}.memberlist.{_pool(fields)}", f"memberlist: {text}"),),
        classic=(Line(INFO, "memberlist", text),),
    )


def _bootstrap_warning(role: Role, fields: Fields) -> EventTexts:
    return EventTexts(
        modern=(Line(WARN, "agent", "bootstrap = true: do not enable unless necessary"),),
        console=(
            ConsoleLine("==> WARNING: Bootstrap mode enabled! Do not enable unless necessary", True, is_warning=True),
        ),
    )


def _leave_start(role: Role, fields: Fields) -> EventTexts:
    mode = str(fields.get("mode", role))
    return EventTexts(
        modern=(Line(INFO, f"agent.{mode}", f"{mode} starting leave"),),
        classic=(Line(INFO, "consul", f"{mode} starting leave"),),
    )


_RAFT_LOGGER = "agent.server.raft"
_PEER_FIELDS = {"peer": "{{Voter {peer_id} {address}}}"}

_EVENT_TEMPLATES: dict[str, Template] = {
    "bootstrap_warning": _bootstrap_warning,
    "expect_warning": _simple_template(
        INFO,  # compat: Consul logs a warning, although this is the recommended way to start a cluster
        None,
        "agent",
        "bootstrap_expect > 0: expecting {count} servers",
        console=(ConsoleLine("==> WARNING: Expect Mode enabled, expecting {count} servers", True, is_warning=True),),
    ),
    "agent_running": _simple_template(INFO, None, "agent", "Consul agent running!"),
    "web_interface": _simple_template(INFO, "Web interface: {address}", "agent", "Web interface: {address}"),
    "join_start": _join_start,
    "join_done": _join_done,
    "join_failed": _join_failed,
    "member_event": _member_event,
    "rejoin_attempt": _rejoin_template("Attempting re-join"),
    "rejoined": _rejoin_template("Re-joined"),
    "server_added": _server_change_template(is_added=True),
    "server_removed": _server_change_template(is_added=False),
    "raft_follower": _simple_template(
        INFO,
        "Node at {address} [Follower] entering Follower state",
        _RAFT_LOGGER,
        "entering follower state",
        pairs={"follower": "Node at {address} [Follower]", "leader": "leader"},
    ),
    "raft_candidate": _simple_template(
        INFO,
        "Node at {address} [Candidate] entering Candidate state",
        _RAFT_LOGGER,
        "entering candidate state",
        pairs={"node": "Node at {address} [Candidate]", "term": "term"},
    ),
    "raft_leader": _simple_template(
        INFO,
        "Node at {address} [Leader] entering Leader state",
        _RAFT_LOGGER,
        "entering leader state",
        pairs={"leader": "Node at {address} [Leader]"},
    ),
    "raft_lease_lost": _simple_template(
        WARN,
        "Failed to contact quorum of nodes, stepping down",
        _RAFT_LOGGER,
        "failed to contact quorum of nodes, stepping down",
    ),
    "raft_elected_by_empty_logs": _simple_template(
        WARN,
        "A majority of the servers started without a log, so any writes after index {last_index} are lost",
        _RAFT_LOGGER,
        "a majority of the servers started without a log, so any writes that this server lacks are lost",
        pairs={"last_index": "last_index"},
    ),
    "raft_handover": _simple_template(
        WARN,
        "Handing leadership to another server: {reason}",
        _RAFT_LOGGER,
        "handing leadership to another server",
        pairs={"reason": "reason"},
    ),
    "raft_foreign_log": _simple_template(
        ERROR,
        "Refusing server {address}: its Raft log belongs to another cluster",
        _RAFT_LOGGER,
        "refusing a server whose Raft log belongs to another cluster; run `troubleshoot` to see how to fix this",
        pairs={"id": "peer_id", "address": "address"},
    ),
    "raft_stray": _simple_template(
        ERROR,
        "This server's Raft log belongs to another cluster, not the one that {address} leads, so it is not serving "
        "requests",
        _RAFT_LOGGER,
        "this server's Raft log belongs to another cluster, not the one it joined, so it is not serving requests; to "
        "make it a member, stop it, remove any bootstrap setting, move the raft directory away and start it",
        pairs={"leader": "address"},
    ),
    "raft_no_peers": _simple_template(
        INFO,  # compat: Consul warns, though every server waits like this for the others
        "EnableSingleNode disabled, and no known peers. Aborting election.",
        _RAFT_LOGGER,
        "no known peers, aborting election",
    ),
    "raft_bootstrap": _raft_bootstrap,
    "raft_election_start": _raft_election_start,
    "raft_taking_over": _simple_template(
        INFO,
        "The leader is handing over, starting election",
        _RAFT_LOGGER,
        "the leader is handing over, starting election",
        pairs={"last-leader": "last_leader"},
    ),
    "raft_election_again": _simple_template(
        WARN,
        "Election timeout reached, restarting election",
        _RAFT_LOGGER,
        "Election timeout reached, restarting election",
    ),
    "raft_election_won": _simple_template(
        INFO, "Election won. Tally: {tally}", _RAFT_LOGGER, "election won", pairs={"tally": "tally"}
    ),
    "raft_vote_refused": _simple_template(
        INFO,  # compat: Consul warns, though it happens whenever servers start together
        "Rejecting vote from {candidate} since we have a leader: {leader}",
        _RAFT_LOGGER,
        "rejecting vote request since we have a leader",
        pairs={"from": "candidate", "leader": "leader"},
    ),
    "raft_vote_denied": _simple_template(
        INFO,
        "Rejecting vote from {candidate} since {reason}",
        _RAFT_LOGGER,
        "rejecting vote request",
        pairs={"from": "candidate", "reason": "reason"},
    ),
    "raft_duplicate_vote": _simple_template(
        INFO,
        "Duplicate RequestVote for same term: {term}",
        _RAFT_LOGGER,
        "duplicate requestVote for same term",
        pairs={"term": "term"},
    ),
    "leadership_acquired": _simple_template(
        INFO, "cluster leadership acquired", "agent.server", "cluster leadership acquired"
    ),
    "leadership_lost": _simple_template(INFO, "cluster leadership lost", "agent.server", "cluster leadership lost"),
    "leader_elected": _simple_template(
        INFO, "New leader elected: {node}", "agent.{role}", "New leader elected", pairs={"payload": "node"}
    ),
    "raft_pipelining": _simple_template(
        INFO, "pipelining replication to peer {address}", _RAFT_LOGGER, "pipelining replication", pairs=_PEER_FIELDS
    ),
    "raft_pipeline_aborted": _simple_template(
        INFO,
        "aborting pipeline replication to peer {address}",
        _RAFT_LOGGER,
        "aborting pipeline replication",
        pairs=_PEER_FIELDS,
    ),
    "raft_restore_undone": _simple_template(
        WARN,
        "Restored snapshot was never committed, reverting to the previous state (Index: {index})",
        _RAFT_LOGGER,
        "restored snapshot was never committed, reverting to the previous state",
        pairs={"index": "index", "last-index": "last_index"},
    ),
    "raft_peer_removed": _simple_template(
        INFO,
        "Removed peer {address}, stopping replication (Index: {last_index})",
        _RAFT_LOGGER,
        "removed peer, stopping replication",
        pairs={"peer": "peer_id", "last-index": "last_index"},
    ),
    "member_alive": _simple_template(
        INFO,
        "member '{name}' joined, marking health alive",
        "agent.server",
        "member joined, marking health alive",
        pairs={"member": "name"},
    ),
    "member_failed": _simple_template(
        INFO,
        "member '{name}' failed, marking health critical",
        "agent.server",
        "member failed, marking health critical",
        pairs={"member": "name"},
    ),
    "member_left": _simple_template(
        INFO,
        "member '{name}' left, deregistering",
        "agent.server",
        "deregistering member",
        pairs={"member": "name", "reason": "=left"},
    ),
    "member_reaped": _simple_template(
        INFO,
        "member '{name}' reaped, deregistering",
        "agent.server",
        "deregistering member",
        pairs={"member": "name", "reason": "=reaped"},
    ),
    "synced_service": _simple_template(
        INFO, "Synced service '{id}'", "agent", "Synced service", pairs={"service": "id"}
    ),
    "synced_check": _simple_template(INFO, "Synced check '{id}'", "agent", "Synced check", pairs={"check": "id"}),
    "synced_node": _simple_template(INFO, "Synced node info", "agent", "Synced node info"),
    "sync_failed": _simple_template(
        ERROR,
        "failed to sync remote state: {error}",
        "agent.anti_entropy",
        "failed to sync remote state",
        pairs={"error": "error"},
    ),
    "deregistered_service": _simple_template(
        INFO, "Deregistered service '{id}'", "agent", "Deregistered service", pairs={"service": "id"}
    ),
    "deregistered_check": _simple_template(
        INFO, "Deregistered check '{id}'", "agent", "Deregistered check", pairs={"check": "id"}
    ),
    "signal": _simple_template(
        INFO, None, "agent", "Caught", pairs={"signal": "name"}, console=(ConsoleLine("==> Caught signal: {name}"),)
    ),
    "graceful_shutdown": _simple_template(
        INFO,
        None,
        "agent",
        "Gracefully shutting down agent...",
        console=(ConsoleLine("==> Gracefully shutting down agent..."),),
    ),
    "graceful_disabled": _simple_template(INFO, None, "agent", "Graceful shutdown disabled. Exiting"),
    "graceful_done": _simple_template(INFO, None, "agent", "Graceful exit completed"),
    "exit_code": _simple_template(INFO, None, "agent", "Exit code", pairs={"code": "code"}),
    "leave_start": _leave_start,
    "shutdown_requested": _simple_template(INFO, "requesting shutdown", "agent", "Requesting shutdown"),
    "server_shutdown": _simple_template(INFO, "shutting down {role}", "agent.{role}", "shutting down {role}"),
    "shutdown_complete": _shutdown_complete,
    "shutdown_without_leave": _simple_template(
        WARN, "Shutdown without a Leave", "agent.{role}.serf.lan", "serf: Shutdown without a Leave"
    ),
    "suspect": _suspect_texts,
    "marked_failed": _format_marked_failed,
    "ipc_client": _simple_template(
        INFO, "Accepted client: {address}", "agent.rpc", "Accepted client", pairs={"client": "address"}
    ),
}
