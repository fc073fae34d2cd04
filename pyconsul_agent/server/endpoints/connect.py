"""DiscoveryChain.* and ConnectCA.*: compiled discovery chains, and the certificate authority.

As in Consul, every method returns an error while Connect is disabled.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.rpc_service import StoreService, rpc_handler
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import config_entry, connect_ca
from pyconsul_agent.state.discovery_chain import CompileRequest
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.connect_ca import (
    CAConfiguration,
    CARequest,
    CARoot,
    CASignRequest,
    IndexedCARoots,
    IssuedCert,
    trust_domain,
)
from pyconsul_agent.structs.discovery_chain import DiscoveryChainRequest, DiscoveryChainResponse
from pyconsul_agent.structs.methods import Empty
from pyconsul_agent.structs.requests import DCSpecificRequest
lazy from pyconsul_agent.server.ca.duty import CADuty

CONNECT_DISABLED = "Connect must be enabled in order to use this endpoint"
NO_CA_CONFIG = "no cluster ca config setup"


def _require_enabled(ca: CADuty | None) -> CADuty:
    if ca is None:
        raise RPCError(CONNECT_DISABLED)
    return ca


class DiscoveryChains(StoreService):
    """Compiles a service's discovery chain on request."""

    def __init__(
        self, store: Store, blocking: BlockingQueries, *, datacenter: str, ca: Callable[[], CADuty | None]
    ) -> None:
        super().__init__(store, blocking)
        self._datacenter = datacenter
        self._ca = ca

    @rpc_handler(methods.DISCOVERY_CHAIN_GET)
    async def get(self, request: DiscoveryChainRequest) -> DiscoveryChainResponse:
        """Return a service's compiled discovery chain."""
        await _require_enabled(self._ca()).ensure()
        if not request.name:
            raise RPCError("Must provide service name")

        def query(watch: WatchSet) -> DiscoveryChainResponse:
            _, config = connect_ca.config(self._store, watch)
            if config is None:
                raise RPCError(NO_CA_CONFIG)
            rpc_request = CompileRequest(
                service=request.name,
                datacenter=request.evaluate_in_datacenter or self._datacenter,
                trust_domain=trust_domain(config.cluster_id),
                mesh_gateway=request.override_mesh_gateway.mode,
                protocol=request.override_protocol,
                connect_timeout=request.override_connect_timeout,
                with_partitions=request.evaluate_in_partition is not None,
                proxy_datacenter=self._datacenter,
            )
            try:
                index, chain = config_entry.discovery_chain(self._store, watch, rpc_request)
            except RPCError as error:
                raise RPCError(f"failed to compile discovery chain: {error}") from None
            return DiscoveryChainResponse(index=index, chain=chain)

        return await self._blocking.run(request, query)


class ConnectCA(StoreService):
    """The `ConnectCA` endpoints. `ca` returns None while Connect is disabled."""

    def __init__(self, store: Store, blocking: BlockingQueries, *, ca: Callable[[], CADuty | None]) -> None:
        super().__init__(store, blocking)
        self._ca = ca

    @rpc_handler(methods.CONNECT_CA_ROOTS)
    async def roots(self, request: DCSpecificRequest) -> IndexedCARoots:
        """List the CA roots, without their private keys."""
        await _require_enabled(self._ca()).ensure()

        def query(watch: WatchSet) -> IndexedCARoots:
            index, rows = connect_ca.roots(self._store, watch)
            config_index, config = connect_ca.config(self._store, watch)
            return IndexedCARoots(
                index=max(index, config_index),
                trust_domain=trust_domain(config.cluster_id) if config is not None else "",
                active_root_id=next((row.id for row in rows if row.active), ""),
                roots=tuple(map(_public_root, rows)) or None,
            )

        return await self._blocking.run(request, query)

    @rpc_handler(methods.CONNECT_CA_CONFIGURATION_GET)
    async def configuration(self, request: DCSpecificRequest) -> CAConfiguration:
        """Return the CA's configuration."""
        await _require_enabled(self._ca()).ensure()
        _, config = connect_ca.config(self._store, WatchSet())
        if config is None:
            raise RPCError(NO_CA_CONFIG)
        return config

    @rpc_handler(methods.CONNECT_CA_CONFIGURATION_SET)
    async def set_configuration(self, request: CARequest) -> Empty:
        """Replace the configuration, which may rotate the root."""
        await _require_enabled(self._ca()).authority.configure(request.config or CAConfiguration())
        return Empty()

    @rpc_handler(methods.CONNECT_CA_SIGN)
    async def sign(self, request: CASignRequest, *, caller: ResolvedToken) -> IssuedCert:
        """Sign a leaf certificate for a service or agent to which the caller has write access."""
        ca = _require_enabled(self._ca())
        await ca.ensure()
        return await ca.signing.sign_leaf(request.csr, caller)

    @rpc_handler(methods.CONNECT_CA_SIGN_INTERMEDIATE)
    async def sign_intermediate(self, request: CASignRequest) -> str:
        """Sign the intermediate certificate of a secondary datacenter's CA."""
        ca = _require_enabled(self._ca())
        await ca.ensure()
        return await ca.signing.sign_intermediate(request.csr)


def _public_root(root: CARoot) -> CARoot:
    """Return the root with its private fields removed, so that any caller may see it."""
    return replace(root, signing_cert="", signing_key="", rotated_out_at=CARoot().rotated_out_at)
