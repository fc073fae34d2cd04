"""Sends notifications with the agent's HTTP client."""

from __future__ import annotations

from pyconsul_agent.agent.outgoing.answer import Head
from pyconsul_agent.agent.outgoing.client import Client
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.errors import NetError, NetTimeout
from pyconsul_agent.server.notifications.messages import Message

TIMEOUT_S = 10.0
RESPONSE_BYTES_READ = 1024


async def post_notification(client: Client, url: str, message: Message) -> str:
    """Send a notification, and return an error message or "". The error never contains the URL or the response.

    A redirect counts as a failure: following it would turn the POST into a GET, and lose the message.
    """
    request = Request(url=url, method="POST", headers=message.headers, body=message.body, follows=False)
    try:
        response = await client.ask(request, Head(RESPONSE_BYTES_READ), timeout_s=TIMEOUT_S)
    except NetTimeout:
        return f"no response within {TIMEOUT_S:.0f} s"
    except NetError as error:
        # Use the cause, because the client's own error message includes the URL.
        return str(error.__cause__) if isinstance(error.__cause__, NetError) else "the response is not valid HTTP"
    return "" if 200 <= response.status < 300 else f"status {response.status}"
