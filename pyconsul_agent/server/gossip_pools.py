"""Creates a server's two gossip pools: LAN (its datacenter's agents) and WAN (the servers of all datacenters)."""

from __future__ import annotations

from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.runtime.gossip.member import lan_pool, pool_options
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.serf.consul import ACLS_OFF, ACLS_ON, ServerTags, server_tags, wan_name, wan_rules
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.telemetry.net_meters import GossipMeter
from pyconsul_agent.version import VERSION


def make_pools(config: ServerConfig, env: Env, log: Log, meter: GossipMeter) -> tuple[GossipPool, GossipPool | None]:
    """(LAN, WAN); no WAN where its port is off."""
    tags = ServerTags(
        datacenter=config.datacenter, node_id=config.node_id, build=config.build, port=config.rpc_port,
        bootstrap=config.bootstrap, expect=config.expect, wan_join_port=config.wan_port, use_tls=config.has_ca,
        acls=ACLS_OFF if config.acl is None else ACLS_ON, release=VERSION,
        grpc_port=config.grpc_port, grpc_tls_port=config.grpc_tls_port,
    )  # fmt: skip
    lan = lan_pool(config, env, log, meter, server_tags(tags))
    if config.wan_port <= 0:
        return lan, None
    options = pool_options(
        config,
        env,
        log,
        "remote",
        name=wan_name(config.node_name, config.datacenter),
        tags=server_tags(tags, wan=True),
        bind_host=config.serf_wan_bind,
        bind_port=config.wan_port,
        advertise=(config.advertise_wan, config.wan_port),
        swim=config.wan,
        serf=config.wan_serf,
        veto=wan_rules,
    )
    return lan, GossipPool(env, log.named("serf.wan"), options, meter)
