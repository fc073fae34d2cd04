"""The settings of the failure detector, and their three profiles. Data only.

Source: docs/internals/gossip.md, section 15 (memberlist 0.3.1; Consul's own values as in Consul 1.10.11).
"""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct

META_BYTES_MAX = 512
HANDOFF_QUEUE_MAX = 1024
"""The capacity of each of the two queues for unprocessed alive, suspect, dead and user messages."""
PUSH_PULL_STREAMS_MAX = 128
"""The maximum number of concurrent incoming push/pulls. The driver closes further ones without responding."""
PUSH_PULL_SCALE_THRESHOLD = 32
PENDING_ACKS_MAX = 4096
"""The maximum number of pings, including relayed ones, that may await an ack at once."""
MEMBERS_MAX = 1 << 20
"""The maximum number of records. New names beyond it are refused, so an attacker cannot exhaust memory."""


class SwimConfig(GoStruct):
    """The timing and limits of one gossip pool.

    Durations are in seconds. The defaults are memberlist's LAN values, with Consul's reclaim time.
    """

    protocol_min: int = 1
    protocol_max: int = 5
    protocol_current: int = 2
    delegate_min: int = 2
    delegate_max: int = 5
    delegate_current: int = 4

    stream_timeout_s: float = 10.0
    indirect_checks: int = 3
    retransmit_mult: int = 4
    suspicion_mult: int = 4
    suspicion_max_timeout_mult: int = 6
    push_pull_interval_s: float = 30.0
    probe_interval_s: float = 1.0
    probe_timeout_s: float = 0.5
    extra_pings_max: int = 4
    """The maximum number of extra pings to random members per probe. 0 gives memberlist's behavior."""
    tcp_pings: bool = True
    awareness_max_multiplier: int = 8
    gossip_interval_s: float = 0.2
    gossip_nodes: int = 3
    introduction_steps: int = 30
    """The number of gossip intervals during which a new incarnation is sent directly to `gossip_nodes` members at a
    time. 0 gives memberlist's behavior.
    """
    gossip_to_the_dead_s: float = 30.0
    dead_node_reclaim_s: float = 30.0
    packet_bytes_max: int = 1400
    packet_overhead: int = 0
    """Bytes that label and encryption add to a packet; the driver sets 29 when keys are in use (plus 2 + label)."""
    compression: bool = True
    compresses_packets: bool = False
    """Whether `compression` also applies to packets. It saves bytes but no packets, and in Python it is most of the
    work of a busy pool.
    """
    names_follow_the_living: bool = True
    """Whether a name may move to a new address as soon as the old one seems dead, before the reclaim time."""

    refusal_shortens_suspicion: bool = True
    """Whether a suspect whose host refuses connections gets a small pool's minimum timeout in a pool of any size."""

    def __post_init__(self) -> None:
        assert self.packet_bytes_max > 64 + self.packet_overhead, "packet_bytes_max is too small for a message"

    @property
    def versions(self) -> bytes:
        """The versions in wire order: PMin, PMax, PCur, DMin, DMax, DCur."""
        return bytes(
            (
                self.protocol_min,
                self.protocol_max,
                self.protocol_current,
                self.delegate_min,
                self.delegate_max,
                self.delegate_current,
            )
        )


LAN = SwimConfig()
WAN = SwimConfig(
    stream_timeout_s=30.0,
    suspicion_mult=6,
    push_pull_interval_s=60.0,
    probe_timeout_s=3.0,
    probe_interval_s=5.0,
    extra_pings_max=0,
    compresses_packets=True,
    gossip_interval_s=0.5,
    gossip_nodes=3,  # memberlist uses 4; Consul's own WAN pool uses 3
    gossip_to_the_dead_s=60.0,
)
LOCAL = SwimConfig(
    stream_timeout_s=1.0,
    indirect_checks=1,
    retransmit_mult=2,
    suspicion_mult=3,
    push_pull_interval_s=15.0,
    probe_timeout_s=0.2,
    extra_pings_max=0,
    gossip_interval_s=0.1,
    gossip_to_the_dead_s=15.0,
)
