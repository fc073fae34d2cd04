"""The options of one gossip pool."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.serf.admission import Veto
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.swim.config import LAN, SwimConfig
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.wire.gossip import Address


class GossipOptions(Record, kw_only=True):
    """The options of one pool. `advertise` defaults to the bound address. `bind_port` 0 picks a free port (tests)."""

    name: str
    tags: Mapping[str, str] = field(default_factory=dict)
    bind_host: str = "0.0.0.0"  # noqa: S104 - Consul's default, which the configuration can override
    bind_port: int = 8301
    advertise: Address | None = None
    swim: SwimConfig = LAN
    serf: SerfConfig = SerfConfig()
    veto: Veto | None = None
    keyring: Keyring | None = None
    verify_incoming: bool = True
    verify_outgoing: bool = True
    snapshot_path: str | None = None
    on_keyring: Callable[[Keyring], None] | None = None
    """Called when a key query changes the keyring. It runs before the response is sent, so it can save the file."""
