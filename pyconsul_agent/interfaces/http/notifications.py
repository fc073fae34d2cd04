"""The `/v1/operator/notifications/test` route."""

from __future__ import annotations

from pyconsul_agent.interfaces.http.handlers import ServerHandlers
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route, by_servers
from pyconsul_agent.structs.methods import NOTIFICATION_TEST
from pyconsul_agent.structs.notifications import NotificationTestRequest


class Notifications(ServerHandlers):
    """Asks the leader to send a test message to its notification receivers."""

    def routes(self) -> list[Route]:
        return [Route("/v1/operator/notifications/test", (("POST", self.test),), by_servers("operator:write"))]

    async def test(self, request: Request) -> Response:
        """Send a test message to every receiver, and return the results."""
        asked = NotificationTestRequest(**self._write_fields(request))
        tested = await self._caller.call(NOTIFICATION_TEST, asked)
        return self._json(tested, request)
