"""Feature gates: the leader enables newer state machine behavior once every server advertises a version that has it."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.capabilities import (
    parse_version,
    servers_lacking,
)
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server import metadata_tables
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import GATEWAY_VIRTUAL_IPS, NODE_INDEXES, VIRTUAL_IPS, feature_enabled_index
from pyconsul_agent.structs.raft import Configuration
from pyconsul_agent.version import ConsulRelease, consul_release

POLL_INTERVAL_S = 5.0


class FeatureEnabler:
    """Enables features that all servers support.

    `servers` returns those that gossip knows. A server that is only in the raft configuration may run any version.
    """

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        config: ServerConfig,
        log: Log,
        *,
        servers: Callable[[], Iterable[ServerInfo]],
        raft_configuration: Callable[[], Configuration],
    ) -> None:
        self._store = store
        self._proposer = proposer
        self._config = config
        self._log = log
        self._servers = servers
        self._raft_configuration = raft_configuration

    async def establish(self) -> None:
        """Enable the features that all servers now support. Raises RPCError."""
        for feature in self._missing_features():
            versions = {server.id: consul_release(server.build) for server in self._servers()}
            knows_all_versions = all(server.id in versions for server in self._raft_configuration().servers or ())
            if knows_all_versions and all(
                feature in self._supported_features(version) for version in versions.values()
            ):
                await self._enable(feature)
                self._log.info("enabled a feature that all servers now support", feature=feature)

    async def run(self) -> None:
        """Keep checking until all features are enabled. Raises RPCError."""
        while self._missing_features():
            await sleep(POLL_INTERVAL_S)
            await self.establish()

    def servers_without_virtual_ips(self) -> list[str]:
        """Return the names of the servers that may not support virtual IPs. Unknown servers are listed by address."""
        known_servers = {server.id: server for server in self._servers()}
        unknown_servers = [
            server.address for server in self._raft_configuration().servers or () if server.id not in known_servers
        ]
        return sorted(servers_lacking(known_servers.values(), "virtual_ips") + unknown_servers)

    async def enable_virtual_ips(self) -> None:
        """Enable virtual IPs even if the Consul version that the servers report lacks them. Raises RPCError."""
        for feature in (VIRTUAL_IPS, GATEWAY_VIRTUAL_IPS):
            if not feature_enabled_index(self._store.tables, feature):
                await self._enable(feature)

    async def _enable(self, feature: str) -> None:
        if feature == NODE_INDEXES:
            await metadata_tables.NODE_INDEXES.apply(self._proposer)
        elif feature == VIRTUAL_IPS:
            await metadata_tables.VIRTUAL_IPS.put(self._proposer, "true")
        else:
            await metadata_tables.GATEWAY_VIRTUAL_IPS.put(self._proposer, "true")

    def _missing_features(self) -> list[str]:
        return [
            feature
            for feature in self._supported_features(consul_release(parse_version(self._config.build) or ()))
            if not feature_enabled_index(self._store.tables, feature)
        ]

    def _supported_features(self, version: ConsulRelease) -> list[str]:
        has_virtual_ips = version.virtual_ips and self._config.connect_enabled
        mesh_features = [VIRTUAL_IPS, GATEWAY_VIRTUAL_IPS] if has_virtual_ips else []
        return mesh_features + ([NODE_INDEXES] if version.node_indexes else [])
