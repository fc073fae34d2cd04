"""The RPC service for agents without a certificate (first byte 7), which only lets them request one."""

from __future__ import annotations

import ssl

from pyconsul_agent.env.base import Address
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.server.protocols import RemoteCaller
from pyconsul_agent.structs.connect_ca import CASignRequest, SignedResponse
from pyconsul_agent.structs.methods import CONNECT_CA_ROOTS, CONNECT_CA_SIGN
from pyconsul_agent.structs.requests import DCSpecificRequest
from pyconsul_agent.tls.contexts import AgentTLS
from pyconsul_agent.wire import msgpack, netrpc

AUTO_ENCRYPT_METHOD = "AutoEncrypt.Sign"
AUTO_CONFIG_METHOD = "AutoConfig.InitialConfiguration"


class AgentCertificates:
    """Issues agent certificates for `auto_encrypt.allow_tls`.

    Any server can do so, because it uses two RPCs that both Consul and pyconsul leaders offer.
    """

    def __init__(self, remote: RemoteCaller, tls: AgentTLS, datacenter: str) -> None:
        self._remote = remote
        self._tls = tls
        self._datacenter = datacenter

    async def sign(self, request: CASignRequest) -> SignedResponse:
        """Return a signed agent certificate and the CA roots that the agent should trust. Raises RPCError."""
        if request.datacenter not in ("", self._datacenter):
            raise RPCError(f"mismatched datacenter: the agent is in {request.datacenter}, we are {self._datacenter}")
        leaf = await self._remote(CONNECT_CA_SIGN, request)
        if not leaf.agent_uri:  # compat: Consul 1.10 also issues service certificates here
            raise RPCError("SPIFFE ID in CSR must be an agent ID")
        tls_material = self._tls.now.rpc_material
        return SignedResponse(
            issued_cert=leaf,
            connect_ca_roots=await self._remote(CONNECT_CA_ROOTS, DCSpecificRequest(datacenter=self._datacenter)),
            manual_ca_roots=tuple(map(ssl.DER_cert_to_PEM_cert, tls_material.authorities)),
            verify_server_hostname=tls_material.settings.verify_server_hostname,
        )


class AnonymousService:
    """Serves certificate requests. Without `certificates`, it rejects them and names the setting to enable."""

    def __init__(self, *, connect_enabled: bool, certificates: AgentCertificates | None = None) -> None:
        self._connect_enabled = connect_enabled
        self._certificates = certificates

    async def serve(self, method_name: str, body: bytes, peer: Address) -> bytes:
        """Serve a call, and return the encoded reply. Raises RPCError."""
        if method_name == AUTO_CONFIG_METHOD:
            raise RPCError("Auto Config is disabled")
        if method_name != AUTO_ENCRYPT_METHOD:
            raise RPCError(netrpc.unknown_method_text(method_name, {"AutoEncrypt", "AutoConfig"}))
        if self._certificates is None:
            setting = "AutoEncrypt.AllowTLS" if self._connect_enabled else "Connect"
            raise RPCError(f"{setting} must be enabled in order to use this endpoint")
        try:
            request = msgpack.decode(CASignRequest, body)
        except DecodeError as error:
            raise RPCError(netrpc.decoder_error_text(error.reason)) from error
        return msgpack.encode(await self._certificates.sign(request))
