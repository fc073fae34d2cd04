"""Declares every metric, using Consul's name wherever Consul has the same metric.

Names omit the `consul.` prefix. The reference page is generated from this table, and the metrics are exposed to
Prometheus from startup. A name with `<...>` has a variable part; such families appear when they are first used.
"""

from __future__ import annotations

from pyconsul_agent.telemetry.registry import DeclaredMetric

METRICS_WITHOUT_DEFAULT = frozenset(
    {
        "autopilot.failure_tolerance",
        "autopilot.healthy",
        "backup.age_seconds",
        "mesh.active-root-ca.expiry",
        "mesh.active-signing-ca.expiry",
        "raft.fsm.lastRestoreDuration",
    }
)


def _declare_all(kind: str, *rows: tuple[str, str]) -> tuple[DeclaredMetric, ...]:
    return tuple(
        DeclaredMetric(name, kind, help_text, has_default=name not in METRICS_WITHOUT_DEFAULT)
        for name, help_text in rows
    )


_USAGE_GAUGES = (
    ("members.clients", "number of client agents in the LAN pool; reported by servers (label: datacenter)"),
    ("members.servers", "number of servers in the LAN pool; reported by servers (label: datacenter)"),
    ("state.config_entries", "number of config entries (labels: datacenter, kind)"),
    ("state.kv_entries", "number of keys in the KV store (label: datacenter)"),
    ("state.nodes", "number of registered nodes (label: datacenter)"),
    ("state.service_instances", "number of registered service instances (label: datacenter)"),
    ("state.services", "number of distinct service names (label: datacenter)"),
)
GAUGES = _declare_all(
    "gauge",
    (
        "agent.findings",
        "number of findings listed by `/v1/status/diagnosis`, or 0 once they are fixed; pyconsul only (labels: kind, "
        "severity)",
    ),
    (
        "autopilot.failure_tolerance",
        "number of voters that can fail, in any combination, without stopping writes; reported by servers",
    ),
    (
        "autopilot.healthy",
        "1 if there is a leader, and all servers store its log and reach each other; reported by servers",
    ),
    (
        "backup.age_seconds",
        "age of the newest verified backup; reported by servers that have a backup; pyconsul only",
    ),
    ("history.bytes", "size of the journal that counts against history.max_bytes; reported by servers"),
    ("history.failing", "1 while the journal cannot be written; reported by servers"),
    ("history.reach", "age of the oldest change in the journal, in seconds; reported by servers"),
    ("history.value_bytes", "size of the values in the journal; reported by servers"),
    ("memberlist.health.score", "this agent's gossip health score in the LAN pool; 0 is best"),
    ("mesh.active-root-ca.expiry", "seconds until the Connect CA's root expires; reported by the leader"),
    (
        "mesh.active-signing-ca.expiry",
        "seconds until the certificate that signs leaves expires; reported by the leader",
    ),
    ("quota.limit_bytes", "size of the state at which new data is refused, or 0 without a quota; reported by servers"),
    ("quota.state_bytes", "size of the state, as the storage quota counts it; reported by servers"),
    ("raft.applied_index", "index of the last applied Raft log entry"),
    ("raft.commitNumLogs", "number of Raft log entries committed since the previous interval"),
    ("raft.fsm.lastRestoreDuration", "time that this server last needed to load a snapshot, in ms"),
    ("raft.last_index", "index of the last Raft log entry"),
    ("raft.leader.dispatchNumLogs", "number of entries in the last Raft log write; reported by the leader"),
    ("raft.peers", "number of servers in the raft configuration"),
    ("rpc.queries_blocking", "number of blocking queries waiting on this server"),
    ("runtime.alloc_bytes", "resident memory of the process"),
    ("runtime.event_loop_lag_ms", "maximum event loop delay in this interval; pyconsul only"),
    ("runtime.free_count", "number of objects that the garbage collector has freed"),
    (
        "runtime.heap_objects",
        "blocks in Python's allocator; 0 with malloc, the default for memory limits up to 512 MiB",
    ),
    ("runtime.malloc_count", "sum of runtime.heap_objects and runtime.free_count"),
    ("runtime.num_goroutines", "number of asyncio tasks"),
    ("runtime.sys_bytes", "memory that the process has obtained from the system, which is its resident memory"),
    ("runtime.total_gc_pause_ns", "time spent in the garbage collector"),
    ("runtime.total_gc_runs", "number of garbage collector runs"),
    ("runtime.watchers", "number of reads that are watching the state store for changes; pyconsul only"),
    ("server.isLeader", "1 on the leader, 0 on other servers"),
    ("session_ttl.active", "number of sessions with a TTL tracked by the leader"),
    ("version", "always 1; the labels identify the agent's version (labels: version, pre_release)"),
    *_USAGE_GAUGES,
    *((f"consul.{name}", f"the Consul 1.10 name of `{name}`") for name, _ in _USAGE_GAUGES),
)
COUNTERS = _declare_all(
    "counter",
    ("acl.refused", "number of RPC calls and requests denied by ACLs; pyconsul only"),
    ("client.rpc", "number of RPC calls from this agent to a server, including to itself if it is a server"),
    ("client.rpc.exceeded", "number of RPC calls rejected by the rate limit"),
    ("client.rpc.failed", "number of RPC calls from this agent to a server that failed"),
    ("dns.stale_queries", "number of DNS responses served from catalog data older than 5 s (label: node)"),
    ("memberlist.msg.alive", "number of members that were marked alive"),
    ("memberlist.msg.dead", "number of members that were declared dead"),
    ("memberlist.msg.suspect", "number of members that were suspected of having failed"),
    ("memberlist.tcp.accept", "number of incoming gossip connections"),
    ("memberlist.tcp.connect", "number of outgoing gossip connections"),
    ("memberlist.tcp.sent", "number of bytes sent over gossip connections"),
    ("memberlist.udp.received", "number of bytes received in gossip packets"),
    ("memberlist.udp.sent", "number of bytes sent in gossip packets"),
    ("raft.apply", "proposals"),
    ("raft.barrier", "number of Raft barriers requested"),
    (
        "raft.replication.appendEntries.logs",
        "number of entries acknowledged by a peer; reported by the leader (label: peer_id)",
    ),
    ("raft.restore", "number of user-initiated snapshot restores"),
    ("raft.state.candidate", "number of elections started by this server"),
    ("raft.state.follower", "number of times that this server became a follower"),
    ("raft.state.leader", "number of times that this server became leader"),
    ("raft.transition.heartbeat_timeout", "number of heartbeat timeouts on this follower"),
    (
        "raft.transition.leader_lease_timeout",
        "number of times that this leader lost contact with a quorum and stepped down",
    ),
    ("raft.verify_leader", "number of leadership verifications requested"),
    ("rpc.accept_conn", "number of connections to the server port"),
    ("rpc.cross-dc", "number of RPC calls forwarded to another datacenter (label: datacenter)"),
    ("rpc.query", "number of reads that this server served or forwarded"),
    ("rpc.raft_handoff", "number of Raft connections from other servers"),
    ("rpc.rate_limit.exceeded", "number of calls that exceeded `limits.request_limits` (labels: limit_type, mode)"),
    ("rpc.request", "number of RPC calls received over the network"),
    ("rpc.request_error", "number of RPC calls that failed"),
    ("serf.events", "number of user events received"),
    ("serf.member.failed", "number of members that failed"),
    ("serf.member.join", "number of members that joined"),
    ("serf.member.left", "number of members that left"),
    ("serf.member.update", "number of members that changed their tags"),
    ("serf.queries", "number of Serf queries received"),
)
SAMPLES = _declare_all(
    "summary",
    ("acl.authmethod.delete", "time to handle the ACL.AuthMethodDelete RPC, in ms"),
    ("acl.authmethod.upsert", "time to handle the ACL.AuthMethodSet RPC, in ms"),
    ("acl.bindingrule.delete", "time to handle the ACL.BindingRuleDelete RPC, in ms"),
    ("acl.bindingrule.upsert", "time to handle the ACL.BindingRuleSet RPC, in ms"),
    ("acl.login", "time to handle the ACL.Login RPC, in ms"),
    ("acl.logout", "time to handle the ACL.Logout RPC, in ms"),
    ("acl.policy.delete", "time to handle the ACL.PolicyDelete RPC, in ms"),
    ("acl.policy.upsert", "time to handle the ACL.PolicySet RPC, in ms"),
    ("acl.role.delete", "time to handle the ACL.RoleDelete RPC, in ms"),
    ("acl.role.upsert", "time to handle the ACL.RoleSet RPC, in ms"),
    ("acl.token.clone", "time to handle the ACL.TokenClone RPC, in ms"),
    ("acl.token.delete", "time to handle the ACL.TokenDelete RPC, in ms"),
    ("acl.token.upsert", "time to handle the ACL.TokenSet RPC, in ms"),
    ("api.http", "time to handle an HTTP request, in ms; the path label is the route (labels: method, path)"),
    ("catalog.deregister", "time to handle the Catalog.Deregister RPC, in ms"),
    ("catalog.register", "time to handle the Catalog.Register RPC, in ms"),
    (
        "dns.domain_query",
        "time to handle a DNS query in the Consul domain, in ms; cached responses count as 0 (label: node)",
    ),
    ("dns.ptr_query", "time to handle a reverse DNS query, in ms (label: node)"),
    ("fsm.autopilot", "time to apply an autopilot configuration, in ms"),
    ("fsm.coordinate.batch-update", "time to apply a batch of coordinates, in ms"),
    ("fsm.deregister", "time to apply a deregistration, in ms"),
    ("fsm.kvs", "time to apply a KV operation, in ms (label: op)"),
    ("fsm.prepared-query", "time to apply a prepared query operation, in ms (label: op)"),
    ("fsm.register", "time to apply a registration, in ms"),
    ("fsm.session", "time to apply a session operation, in ms (label: op)"),
    ("fsm.tombstone", "time to apply a tombstone operation, in ms (label: op)"),
    ("fsm.txn", "time to apply a transaction, in ms"),
    ("kvs.apply", "time to handle the KVS.Apply RPC, in ms"),
    ("leader.barrier", "time for the barrier before each reconciliation by the leader, in ms"),
    ("leader.reapTombstones", "time to reap tombstones, in ms"),
    ("leader.reconcile", "time for the leader to reconcile all members, in ms"),
    ("leader.reconcileMember", "time for the leader to reconcile one member, in ms"),
    ("memberlist.gossip", "duration of a gossip round, including sending, in ms"),
    ("memberlist.probeNode", "round-trip time of a successful probe, in ms"),
    ("memberlist.pushPullNode", "duration of a state exchange started by this agent, in ms"),
    ("prepared-query.apply", "time to handle the PreparedQuery.Apply RPC, in ms"),
    ("prepared-query.execute", "time to handle the PreparedQuery.Execute RPC, in ms"),
    ("raft.commitTime", "time from proposing an entry to receiving its result, in ms"),
    ("raft.compactLogs", "time to delete old log entries, in ms"),
    ("raft.fsm.apply", "time to apply a command to the state machine, in ms"),
    ("raft.fsm.restore", "time to rebuild the state from a snapshot, in ms"),
    ("raft.fsm.snapshot", "time to capture the state for a snapshot, in ms"),
    ("raft.leader.dispatchLog", "time for the leader to write entries to disk, in ms"),
    (
        "raft.leader.lastContact",
        "time that the leader waits for each voter's response, in ms; rises while one does not respond",
    ),
    ("raft.replication.appendEntries.rpc", "time for a peer to acknowledge entries, in ms (label: peer_id)"),
    ("raft.replication.heartbeat", "time for a peer to acknowledge a heartbeat, in ms (label: peer_id)"),
    ("raft.replication.installSnapshot", "time for a peer to install a snapshot, in ms (label: peer_id)"),
    ("raft.restoreUserSnapshot", "time to restore a user's snapshot on a quorum, in ms"),
    ("raft.rpc.appendEntries", "time to process entries from the leader, in ms"),
    ("raft.rpc.appendEntries.storeLogs", "time to write entries from the leader to disk, in ms"),
    ("raft.rpc.installSnapshot", "time to install a snapshot from the leader, in ms"),
    ("raft.rpc.processHeartbeat", "time to process a heartbeat, in ms"),
    ("raft.rpc.requestVote", "time to process a vote request, in ms"),
    ("raft.snapshot.persist", "time to write a snapshot to disk, in ms"),
    ("raft.snapshot.takeSnapshot", "total time to take a snapshot, in ms"),
    ("rpc.consistentRead", "time to serve a consistent read, in ms"),
    ("runtime.gc_pause_ns", "duration of garbage collector pauses, in ns"),
    ("serf.msgs.received", "size of received Serf messages, in bytes"),
    ("serf.queue.Event", "number of Serf events queued for sending, sampled once per interval"),
    ("serf.queue.Intent", "number of Serf join and leave intents queued for sending"),
    ("serf.queue.Query", "number of Serf queries queued for sending"),
    ("serf.snapshot.appendLine", "time to append a line to the member snapshot, in ms"),
    ("serf.snapshot.compact", "time to compact the member snapshot, in ms"),
    ("session.apply", "time to handle the Session.Apply RPC, in ms"),
    ("session.renew", "time to handle the Session.Renew RPC, in ms"),
    ("session_ttl.invalidate", "time to invalidate an expired session, in ms"),
    ("txn.apply", "time to handle the Txn.Apply RPC, in ms"),
    ("txn.read", "time to handle the Txn.Read RPC, in ms"),
)
VARIABLE_NAME_METRICS = (
    _declare_all(
        "summary",
        (
            "fsm.<command>",
            "time to apply other commands, in ms: `intention`, `ca`, `acl.token`, `system_metadata` and so on",
        ),
        ("fsm.config_entry.<kind>", "time to apply a config entry operation, in ms (label: op)"),
        ("fsm.federation_state.<datacenter>", "time to apply a federation state operation, in ms (label: op)"),
        (
            "http.<method>.<path>",
            "same as api.http, with the route in the name; not reported if disable_compat_1.9 is set",
        ),
    )
    + _declare_all(
        "counter",
        (
            "catalog.<what>.query",
            "number of Catalog.ServiceNodes calls; the name contains `connect` for Connect queries, otherwise "
            "`service` (label: service)",
        ),
        (
            "catalog.<what>.query-tag",
            "number of Catalog.ServiceNodes calls that use the legacy single-tag filter (labels: service, tag)",
        ),
        (
            "catalog.<what>.query-tags",
            "number of Catalog.ServiceNodes calls that filter by tags (labels: service, tag)",
        ),
        ("catalog.<what>.not-found", "number of Catalog.ServiceNodes calls that found no instance (label: service)"),
        ("client.api.<call>", "number of catalog reads and writes over HTTP (label: node)"),
        ("client.api.success.<call>", "number of successful catalog reads and writes over HTTP (label: node)"),
        (
            "health.<what>.query",
            "number of Health.ServiceNodes calls, named and labeled like the catalog counters; the two families share "
            "a limit of 512 counters",
        ),
        (
            "health.<what>.query-tag",
            "number of Health.ServiceNodes calls that use the legacy single-tag filter (labels: service, tag)",
        ),
        ("health.<what>.query-tags", "number of Health.ServiceNodes calls that filter by tags (labels: service, tag)"),
        ("health.<what>.not-found", "number of Health.ServiceNodes calls that found no instance (label: service)"),
        ("serf.events.<name>", "number of user events with this name; at most 64 event and query names are tracked"),
        ("serf.queries.<name>", "number of Serf queries with this name"),
    )
    + _declare_all(
        "gauge",
        ("health.problems", "number of problems; reported by servers; pyconsul only (labels: kind, severity)"),
        (
            "health.service_down",
            "1 if a service has no healthy instance and was not stopped or drained on purpose, for up to 500 services; "
            "reported by servers; pyconsul only (labels: service)",
        ),
        (
            "health.instances",
            "number of healthy, failing or maintenance instances, for up to 1,000 services; reported by servers; "
            "pyconsul only (labels: service, status)",
        ),
        (
            "peering.healthy",
            "1 while a peering's stream is healthy, otherwise 0; reported by the leader (labels: peer_name, peer_id)",
        ),
        ("peering.exported_services", "number of services exported to a peer (labels: peer_name, peer_id)"),
        (
            "peering.imported_services",
            "number of services imported from a peer; pyconsul only (labels: peer_name, peer_id)",
        ),
        (
            "peering.silent_seconds",
            "time since the leader last heard from a peer; pyconsul only (labels: peer_name, peer_id)",
        ),
        (
            "agent.tls.cert.expiry",
            "seconds until the agent's certificate expires; reported only if the agent has a certificate",
        ),
    )
)
DECLARED_METRICS = tuple(entry for entry in (*GAUGES, *COUNTERS, *SAMPLES))
