"""The RPCs by which a secondary datacenter's leader calls the primary's Connect CA."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.errors import Refused, RPCError
from pyconsul_agent.server.protocols import RemoteCaller
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.connect_ca import CASignRequest, IndexedCARoots
from pyconsul_agent.structs.methods import CONNECT_CA_ROOTS, CONNECT_CA_SIGN_INTERMEDIATE
from pyconsul_agent.structs.requests import DCSpecificRequest


class PrimaryCA:
    """A client for the primary datacenter's CA. Methods raise RPCError."""

    def __init__(self, remote: RemoteCaller, datacenter: str, replication_token: Callable[[], str]) -> None:
        self._remote = remote
        self._datacenter = datacenter
        self._replication_token = replication_token

    async def roots(self, index: int = 0, wait_s: float = 0.0) -> IndexedCARoots:
        """Fetch the primary's roots, one of which is active. With `index`, this is a blocking query."""
        request = DCSpecificRequest(datacenter=self._datacenter, min_query_index=index, max_query_time=duration(wait_s))
        try:
            reply = await self._remote(CONNECT_CA_ROOTS, request)
        except RPCError as error:
            raise RPCError(f"cannot read the CA roots of the primary datacenter {self._datacenter}: {error}") from None
        if not any(root.active for root in reply.roots or ()):
            raise RPCError(f"the primary datacenter {self._datacenter} has no active CA root")
        return reply

    async def sign(self, csr: str) -> str:
        """Have the primary sign an intermediate CSR, and return the certificate."""
        request = CASignRequest(datacenter=self._datacenter, token=self._replication_token(), csr=csr)
        try:
            return await self._remote(CONNECT_CA_SIGN_INTERMEDIATE, request)
        except RPCError as error:
            reason = str(error)
            if isinstance(error, Refused):  # callers would otherwise suspect their own token
                reason = "the replication token needs operator:write"
            raise RPCError(f"the primary datacenter did not sign an intermediate certificate: {reason}") from None
