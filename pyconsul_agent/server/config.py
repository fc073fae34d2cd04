"""The settings of a server node. Durations in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.hostport import endpoint
from pyconsul_agent.record import Record, field
from pyconsul_agent.runtime.gossip.member import MemberConfig
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.server.request_limits import RequestRates
from pyconsul_agent.structs.config_kinds import ConfigEntry
from pyconsul_agent.structs.operator import AutopilotConfig
from pyconsul_agent.structs.peering import DEFAULT_PORT
from pyconsul_agent.structs.raft import Server, Suffrage
from pyconsul_agent.swim.config import WAN, SwimConfig
from pyconsul_agent.version import REFERENCE, Presented


class HistoryConfig(Record, kw_only=True):
    """The limits of the journal of changes, and under which prefixes it keeps the values of keys."""

    max_age_s: float
    max_bytes: int
    kv_prefixes: tuple[bytes, ...] = ()
    sets_kv_prefixes: bool = False
    """Whether the configuration has that key, even as an empty list."""
    max_value_bytes: int = 0
    """0: as many as `max_bytes`."""

    @property
    def value_bytes_max(self) -> int:
        """The budget of values."""
        return self.max_value_bytes or self.max_bytes


class ServerConfig(MemberConfig, kw_only=True):
    """One server. Addresses are IPs; `wan_port` 0 is no WAN pool; `expect` 1 is the same as `bootstrap`."""

    presented: Presented = REFERENCE

    bind: str
    serf_wan_bind: str
    advertise_wan: str
    rpc_port: int = 8300
    wan_port: int = 8302
    grpc_port: int = 0
    grpc_tls_port: int = 0
    """Both are only announced by gossip; 0 is none."""
    peering_enabled: bool = True
    peering_port: int = DEFAULT_PORT
    peering_host: str = ""
    """Where peers are accepted. Empty if the agent's own gRPC port listens there, and passes their connections on."""

    bootstrap: bool = False
    expect: int = 0
    raft_multiplier: int = 5
    pre_vote: bool = True
    trailing_logs: int = 10240
    snapshot_threshold: int = 16384
    snapshot_interval_s: float = 30.0
    autopilot: AutopilotConfig = field(default_factory=AutopilotConfig)

    wan: SwimConfig = WAN
    wan_serf: SerfConfig = field(default_factory=lambda: SerfConfig(pool="wan"))

    leave_drain_s: float = 5.0
    rpc_handshake_timeout_s: float = 5.0
    rpc_connections_per_client: int = 100
    request_rates: RequestRates = field(default_factory=RequestRates)
    enable_streaming: bool = True
    """Whether byte 8 of the server port is served."""
    has_ca: bool = False
    """Whether this server can speak TLS to others, which it tells by gossip."""
    session_ttl_min_s: float = 10.0
    external_checks: bool = False
    """Whether this agent is to run some, though it may lack the right to say so in the state."""
    primary_datacenter: str = ""
    """Where config entries are written; empty: here."""
    connect_enabled: bool = False
    connect_follows_state: bool = False
    """Neither `connect.enabled` nor `present_version` is set: Connect is on if the state has a CA."""
    auto_encrypt: bool = False
    """Whether client agents get certificates of Connect's CA, and are admitted with them."""
    ca_provider: str = "consul"
    ca_config: Mapping[str, Any] = field(default_factory=dict)
    """Both count only when the CA is created."""
    ca_on_demand: bool = False
    """Whether the CA is created by the first request that needs it, so that a short-lived server starts quickly."""
    intention_policy: str = ""
    """Between services that no intention names: allow or deny; empty: the default policy of ACLs."""
    bootstrap_entries: tuple[ConfigEntry, ...] = ()
    """What a new leader of the primary datacenter writes when it is not there."""
    history: HistoryConfig | None = None
    """None: no journal of changes is kept."""
    query_default_s: float = 300.0
    query_max_s: float = 600.0
    """How long blocking queries wait that do not say, and at most."""

    @property
    def is_primary(self) -> bool:
        """Whether config entries are written in this datacenter."""
        return self.primary_datacenter in ("", self.datacenter)

    @property
    def source_host(self) -> str | None:
        """The source address of dials: the bound one, unless that is "any"."""
        return None if self.bind in ("0.0.0.0", "::") else self.bind  # noqa: S104

    @property
    def raft_server(self) -> Server:
        """This server as a voter of the raft configuration."""
        return Server(suffrage=int(Suffrage.VOTER), id=self.node_id, address=endpoint(self.advertise, self.rpc_port))
