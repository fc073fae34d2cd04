"""Authorizes, rate-limits and signs certificate requests on the leader."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.acl.resolved import UNRESTRICTED, ResolvedToken
from pyconsul_agent.aio.pacing import Pacer
from pyconsul_agent.errors import PermissionDenied, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.ca.authority import Authority
from pyconsul_agent.server.ca.certificates import check_intermediate, issued_cert_reply
from pyconsul_agent.server.ca.csr import SigningRequest, parse_leaf_csr
from pyconsul_agent.server.ca.limits import SigningLimiter
from pyconsul_agent.server.ca.tables import CATables
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.structs.connect_ca import CARoot, IssuedCert, trust_domain
from pyconsul_agent.wire.spiffe import SERVER


class CSRSigner:
    """Signs CSRs. `server_name` returns the TLS name of a datacenter's servers. Methods raise RPCError."""

    def __init__(
        self, authority: Authority, tables: CATables, config: ServerConfig, server_name: Callable[[str], str]
    ) -> None:
        self._authority = authority
        self._tables = tables
        self._datacenter = config.datacenter
        self._is_primary = config.is_primary
        self._server_name = server_name
        self._limiter = SigningLimiter()
        self._pacer = Pacer()

    async def sign_leaf(self, csr: str, caller: ResolvedToken) -> IssuedCert:
        """Issue a leaf certificate for a service or an agent."""
        await self._pacer.wait_turn()
        config, _, provider = self._authority.active()
        try:
            request = self._authorize(parse_leaf_csr(csr, self._server_name), caller, trust_domain(config.cluster_id))
            async with self._limiter.wait_turn(provider.settings.max_per_second, provider.settings.max_concurrent):
                root, leaf = await self._sign_with_retry(request)
        except ValueError as error:
            raise RPCError(str(error)) from None
        index = await self._tables.next_leaf_index(self._datacenter)
        await self._pacer.wait_turn()
        return issued_cert_reply(leaf, request.identity, root, index)

    async def sign_intermediate(self, csr: str) -> str:
        """Issue an intermediate certificate for another datacenter's CA."""
        if not self._is_primary:
            raise RPCError("not the primary datacenter")
        config, root, provider = self._authority.active()
        try:
            certificate = await provider.sign_intermediate(root, trust_domain(config.cluster_id), csr)
            check_intermediate(certificate, root, self._authority.now())
        except ValueError as error:
            raise RPCError(str(error)) from None
        return certificate

    async def _sign_with_retry(self, request: SigningRequest) -> tuple[CARoot, str]:
        """Sign a leaf, retrying if the CA changed concurrently: Vault switches keys just before the tables do."""
        while True:
            _, root, provider = self._authority.active()
            try:
                return root, await provider.sign_leaf(root, request)
            except ValueError:
                await self._authority.wait_idle()
                if self._tables.active_root() is root:
                    raise

    def _authorize(self, request: SigningRequest, caller: ResolvedToken, domain: str) -> SigningRequest:
        """Authorize a request. An agent's trust domain is replaced, because the agent cannot know it yet."""
        identity = request.identity
        authorizer = caller.authorizer
        if identity.role:
            if not (authorizer.acl_write() if identity.role == SERVER else authorizer.mesh_write()):
                raise PermissionDenied(lacks="acl:write" if identity.role == SERVER else "mesh:write")
        elif not (
            authorizer.node_write(identity.name) if identity.is_agent else authorizer.service_write(identity.name)
        ):
            raise PermissionDenied(lacks="node:write" if identity.is_agent else "service:write", on=identity.name)
        # compat: Consul signs this name for any service, whose holder could then pose as the servers to cluster peers.
        if identity.role != SERVER and any(
            str(host.value).lower().rstrip(".").endswith(f".peering.{domain}") for host in request.hosts
        ):
            raise RPCError("CSR SAN contains a name that is reserved for servers")
        # compat: Consul 1.10 never checks an agent's datacenter. The check matters with ACLs, because permissions in
        # this datacenter do not cover nodes in another.
        if identity.datacenter != self._datacenter and not (identity.is_agent and caller is UNRESTRICTED):
            raise RPCError(
                f"SPIFFE ID in CSR from a different datacenter: {identity.datacenter}, we are {self._datacenter}"
            )
        if identity.trust_domain != domain and not identity.is_agent:
            raise RPCError(f"SPIFFE ID in CSR from a different trust domain: {identity.trust_domain}, we are {domain}")
        return replace(request, identity=identity._replace(trust_domain=domain))
