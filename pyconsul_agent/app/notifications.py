"""Sends notifications with the agent's HTTP client."""

from __future__ import annotations

from urllib.parse import urlsplit

from pyconsul_agent.agent.outgoing.answer import Head
from pyconsul_agent.agent.outgoing.client import Client
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.config.options import Options
from pyconsul_agent.errors import DeliveryError, NetError, NetTimeout
from pyconsul_agent.server.notifications.messages import Message
from pyconsul_agent.structs.notifications import Receiver

TIMEOUT_S = 10.0
RESPONSE_BYTES_READ = 1024


def receivers_of(options: Options) -> list[Receiver]:
    """Return the receivers of validated options."""
    return [
        Receiver(
            label=f"notifications[{number}] ({urlsplit(block.url).hostname})",
            url=block.url,
            format=block.format,
            after_s=block.after,
            severity=block.severity,
            services=block.services,
        )
        for number, block in enumerate(options.notifications)
    ]


async def post_notification(client: Client, url: str, message: Message) -> None:
    """Send a notification. Raises DeliveryError.

    A redirect counts as a failure: following it would turn the POST into a GET, and lose the message.
    """
    request = Request(url=url, method="POST", headers=message.headers, body=message.body, follows=False)
    try:
        response = await client.ask(request, Head(RESPONSE_BYTES_READ), timeout_s=TIMEOUT_S)
    except NetTimeout:
        raise DeliveryError(f"no response within {TIMEOUT_S:.0f} s") from None
    except NetError as error:
        # Use the cause, because the client's own error message includes the URL.
        reason = str(error.__cause__) if isinstance(error.__cause__, NetError) else "the response is not valid HTTP"
        raise DeliveryError(reason) from None
    if not 200 <= response.status < 300:
        raise DeliveryError(f"status {response.status}")
