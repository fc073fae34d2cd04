"""The HTTP routes that list cluster peerings.

This agent cannot peer, so they are empty; tools ask for them all the same.
"""

from __future__ import annotations

from pyconsul_agent.acl.access import needs
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.interfaces.http.handlers import Handlers
from pyconsul_agent.interfaces.http.params import meta_headers, read_fields
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.requests import WAIT_DEFAULT, QueryMeta


class Peering(Handlers):
    """Answers each list of peering with an empty one."""

    def routes(self) -> list[Route]:
        return [
            Route("/v1/peerings", (("GET", self.empty),), needs("peering:read"), blocking=True),
            Route("/v1/exported-services", (("GET", self.empty),), needs("mesh:read"), blocking=True),
        ]

    async def empty(self, request: Request) -> Response:
        """An empty list: there is no cluster peering."""
        fields = read_fields(request, self._defaults)
        if fields["min_query_index"]:  # answered at once, a watcher would ask in a tight loop
            await sleep(seconds(fields["max_query_time"] or WAIT_DEFAULT))
        return self._json([], request, meta_headers(QueryMeta()))
