"""The port on which a server accepts cluster peers, and the TLS certificate that it presents to them."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable

from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.rpc.grpc_port import GRPCPort
from pyconsul_agent.runtime.rpc.grpc_server import GRPCServer
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.peering.identity import own_trust_bundle
from pyconsul_agent.state import connect_ca
from pyconsul_agent.structs.connect_ca import IssuedCert
from pyconsul_agent.structs.peering import PORT_TAG
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.contexts import TLSMaterial, TLSSettings
from pyconsul_agent.tls.pem import certificates
from pyconsul_agent.wire.peering import server_name
from pyconsul_agent.wire.spiffe import SERVER, Identity


class _LeafCertificate(Record):
    name: str
    root_id: str
    context: ssl.SSLContext
    valid_from_s: float
    renew_at_s: float


class PeeringPort:
    """Manages the listener for cluster peers and its certificate.

    `sign_csr` submits a CSR to the Connect CA. `server` exposes only the peering methods.
    """

    def __init__(self, core: Core, sign_csr: Callable[[str], Awaitable[IssuedCert]], server: GRPCServer) -> None:
        self.problem: str | None = None
        """The error that prevents peers from connecting to this server, if any."""
        self._core = core
        self._sign_csr = sign_csr
        self._server = server
        self._log = core.log.named("peering")
        self._leaf: _LeafCertificate | None = None
        self._port = GRPCPort(core.env.net, core.env.clock, self._log, lambda: server)

    async def maintain(self, *, is_needed: bool) -> None:
        """Open the port and renew the certificate, or close the port. A failure is stored in `problem`."""
        if not is_needed:
            await self.close()
            return
        problem = None
        try:
            await self._renew()
            await self._listen()
        except (ConsulError, OSError, ValueError) as error:
            problem = str(error)
        if problem and problem != self.problem:
            self._log.warn("cannot accept cluster peers", error=problem)
        self.problem = problem

    async def announce(self) -> None:
        """Advertise the port through gossip while it is open. A Consul leader passes only advertised ports to peers."""
        core = self._core
        tags = dict(core.lan.local_member().tags)
        port_tag = str(core.config.peering_port) if self._leaf is not None and not self.problem else None
        if core.config.grpc_tls_port or tags.pop(PORT_TAG, None) == port_tag:
            return
        try:
            await core.lan.set_tags(tags if port_tag is None else {**tags, PORT_TAG: port_tag})
        except (ConsulError, ValueError) as error:  # gossip keeps spreading the tag even after a timeout
            self._log.debug("the peering port has not been announced yet", error=str(error))

    async def close(self) -> None:
        """Stop accepting peers."""
        self._leaf = None
        self.problem = None
        await self._port.stop()

    def claim(self, client_hello: bytes) -> tuple[ssl.SSLContext, GRPCServer] | None:
        """Take over a connection to the agent's gRPC port if its TLS ClientHello requests the peering server name."""
        leaf = self._leaf
        return (leaf.context, self._server) if leaf is not None and leaf.name.encode() in client_hello else None

    def _context(self) -> ssl.SSLContext | None:
        return None if self._leaf is None else self._leaf.context

    async def _listen(self) -> None:
        host, port = self._core.config.peering_host, self._core.config.peering_port
        if not host or self._port.addresses:
            return
        try:
            await self._port.listen(host, port, self._context, mode=0, owner=(-1, -1))
        except (ConsulError, OSError) as error:
            raise ValueError(f"{error}; free that port, or set ports.grpc_tls to another one on all servers") from error
        self._log.info("accepting cluster peers", address=endpoint(host, port))

    async def _renew(self) -> None:
        """Renew the peering certificate if it is due.

        A root rotation alone does not trigger a renewal, because a disconnected peer still trusts only the old root.
        """
        core = self._core
        leaf = self._leaf
        bundle = own_trust_bundle(core.store)
        root = connect_ca.active_root(core.store)
        if bundle is None or root is None:
            raise ValueError("the Connect CA has no root certificate")
        name = server_name(core.config.datacenter, bundle.trust_domain)
        if leaf is not None:
            has_root = any(known_root.id == leaf.root_id for known_root in core.store.tables.ca_roots.scan())
            # A certificate from the future was signed while a clock was ahead.
            is_current = leaf.valid_from_s <= core.agreed_time.estimate_s() < leaf.renew_at_s
            if has_root and leaf.name == name and is_current:
                return
        key = issuing.make_key()
        uri = Identity(bundle.trust_domain, core.config.datacenter, "", role=SERVER).uri
        try:
            issued_cert = await self._sign_csr(issuing.signing_request(key, uri, issuing.host_names([name])))
        except ConsulError as error:
            raise ValueError(f"the Connect CA must first sign the port's certificate: {error}") from error
        material = TLSMaterial(TLSSettings(), [], certificates(issued_cert.cert_pem), issuing.key_pem(key))
        context = material.server(verify=False, alpn=("h2",))
        if context is None:
            raise ValueError("the CA did not return a certificate")
        valid_from_s = issued_cert.valid_after.unix_seconds
        valid_until_s = issued_cert.valid_before.unix_seconds
        self._leaf = _LeafCertificate(
            name, root.id, context, valid_from_s=valid_from_s, renew_at_s=(valid_from_s + valid_until_s) / 2
        )
