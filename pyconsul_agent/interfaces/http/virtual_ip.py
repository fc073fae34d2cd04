"""`/v1/internal/service-virtual-ip`: additional addresses for a service that has a virtual IP."""

from __future__ import annotations

from pyconsul_agent.interfaces.http.handlers import ServerHandlers, decode_body
from pyconsul_agent.interfaces.http.params import request_datacenter, request_token
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route, checked_by_servers
from pyconsul_agent.structs.methods import INTERNAL_ASSIGN_MANUAL_IPS
from pyconsul_agent.structs.virtual_ip import ManualIPsRequest


class VirtualIPs(ServerHandlers):
    """Handles `/v1/internal/service-virtual-ip`."""

    def routes(self) -> list[Route]:
        return [Route("/v1/internal/service-virtual-ip", (("PUT", self.assign),), checked_by_servers("mesh:write"))]

    async def assign(self, request: Request) -> Response:
        """Replace the manual virtual IPs of a service."""
        body = decode_body(request, ManualIPsRequest)
        rpc_request = ManualIPsRequest(
            datacenter=body.datacenter or request_datacenter(request, self._defaults),
            token=request_token(request, self._defaults),
            service=body.service,
            addresses=body.addresses,
        )
        reply = await self._caller.call(INTERNAL_ASSIGN_MANUAL_IPS, rpc_request)
        return self._json(reply, request)
