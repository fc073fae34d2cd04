"""Serf's settings, with the values that Consul uses. Data only; source: docs/internals/gossip.md, section 15."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct

USER_EVENT_BYTES_HARD_MAX = 9 * 1024
"""The hard limit on the size of a user event, regardless of the configuration."""
QUERY_BYTES_MAX = 1024
QUERY_RESPONSE_BYTES_MAX = 1024
EVENT_SLOTS = 512
"""How many Lamport times back duplicate user events and queries are detected."""
EVENTS_PER_SLOT_MAX = 512
"""The maximum number of distinct events (or queries) per Lamport time.

Further ones are dropped. Upstream serf has no such limit.
"""
INTENTS_MAX = 4096
"""The maximum number of intents buffered for members that are not known yet. Upstream serf has no such limit."""
PENDING_QUERIES_MAX = 64
"""The maximum number of this node's pending queries, including conflict queries. Upstream serf has no such limit."""


class SerfConfig(GoStruct):
    """The timing and limits of one gossip pool. Durations are in seconds."""

    pool: str = "lan"
    user_event_bytes_max: int = 512
    retransmit_mult: int = 4
    gossip_interval_s: float = 0.2
    query_timeout_mult: int = 16
    broadcast_timeout_s: float = 5.0
    leave_propagate_delay_s: float = 3.0
    reap_interval_s: float = 15.0
    reconnect_interval_s: float = 30.0
    reconnect_soon_interval_s: float = 2.0
    reconnect_soon_s: float = 600.0
    """How long after its failure a member is retried at the shorter interval, so that a partition heals quickly."""
    reconnect_timeout_s: float = 72 * 3600.0
    tombstone_timeout_s: float = 24 * 3600.0
    recent_intent_s: float = 300.0
    queue_check_interval_s: float = 30.0
    queue_depth_warning: int = 1_000_000
    queue_depth_min: int = 4096
    snapshot_interval_s: float = 0.5
    snapshot_bytes_min: int = 128 * 1024
    rejoin_after_leave: bool = False
    coalesce_period_s: float = 0.0
    quiescent_period_s: float = 0.0
    user_coalesce_period_s: float = 0.0
    user_quiescent_period_s: float = 0.0
    """The coalescing periods for member and user events. With 0, as in Consul, each is delivered immediately."""
    resolve_name_conflicts: bool = False
    """Whether to ask the pool who owns a contested name, and to quit without a majority. Off in Consul."""
    answers_key_queries: bool = True
    """Whether to serve key queries.

    Disabled with enrollment, because listing keys would reveal a new key to anyone who has the old one.
    """
    allowed_networks: tuple[str, ...] | None = None
    """The CIDR ranges that member addresses must be in, or None to allow any address."""
