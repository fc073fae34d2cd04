"""`/v1/internal/service-virtual-ip`: additional addresses for a service that has a virtual IP."""

from __future__ import annotations

from pyconsul_agent.interfaces.http.handlers import ServerHandlers, decoded
from pyconsul_agent.interfaces.http.params import datacenter_of, refuse_namespaces, token_of
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route, by_servers
from pyconsul_agent.structs.methods import INTERNAL_ASSIGN_MANUAL_IPS
from pyconsul_agent.structs.virtual_ip import ManualIPsRequest


class VirtualIPs(ServerHandlers):
    """Handles `/v1/internal/service-virtual-ip`."""

    def routes(self) -> list[Route]:
        return [Route("/v1/internal/service-virtual-ip", (("PUT", self.assign),), by_servers("mesh:write"))]

    async def assign(self, request: Request) -> Response:
        """Replace the manual virtual IPs of a service."""
        refuse_namespaces(request)
        body = decoded(request, ManualIPsRequest)
        asked = ManualIPsRequest(
            datacenter=body.datacenter or datacenter_of(request, self._defaults),
            token=token_of(request, self._defaults),
            service=body.service,
            addresses=body.addresses,
        )
        reply = await self._caller.call(INTERNAL_ASSIGN_MANUAL_IPS, asked)
        return self._json(reply, request)
