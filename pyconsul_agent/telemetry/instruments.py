"""Bundles all of an agent's meters, so that they can be passed to its components."""

from __future__ import annotations

from pyconsul_agent.telemetry.meters import RPCMeter
from pyconsul_agent.telemetry.net_meters import DNSMeter, GossipMeter
from pyconsul_agent.telemetry.recorder import Recorder
from pyconsul_agent.telemetry.registry import Registry
from pyconsul_agent.telemetry.server_meters import DutyMeter, FSMMeter, RaftMeter


class Instruments:
    """The meters of one registry. Without a registry they discard their values, for components used on their own."""

    def __init__(self, registry: Registry | None = None, *, node: str = "") -> None:
        if registry is None:
            registry = Registry(wall_ns=lambda: 0, filter_default=False)
        self.rpc = RPCMeter(registry)
        self.raft = RaftMeter(registry)
        self.recorder = Recorder(node, self.raft.commit_time.key)
        self.fsm = FSMMeter(registry)
        self.duties = DutyMeter(registry)
        self.gossip = GossipMeter(registry)
        self.dns = DNSMeter(registry, node=node)
        self.refused = registry.counter("acl.refused")
