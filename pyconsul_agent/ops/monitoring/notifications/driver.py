"""Connects a server's notifications and heartbeat to its options and its HTTP client. Imported at their first use."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from functools import partial
from urllib.parse import urlsplit

from pyconsul_agent.agent.outgoing.client import Client
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import HeadBuffer
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.validate import receivers_warning
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import DeliveryError, NetError, NetTimeout
from pyconsul_agent.ops.monitoring.notifications.channel import Sender
from pyconsul_agent.ops.monitoring.notifications.dispatcher import Dispatcher
from pyconsul_agent.ops.monitoring.notifications.heartbeat import HEARTBEAT_TASK, Heartbeat
from pyconsul_agent.ops.monitoring.notifications.last_message import FatalErrorNotifier
from pyconsul_agent.ops.monitoring.notifications.links import interface_url
from pyconsul_agent.ops.monitoring.notifications.messages import Message
from pyconsul_agent.ops.monitoring.problems.monitor import ProblemMonitor
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.node import ServerNode
from pyconsul_agent.structs.notifications import NotificationStatus, NotificationTest, Receiver, ReceiverResult
from pyconsul_agent.wire.redaction import without_request_secrets

DELIVERY_TIMEOUT_S = 10.0
RESPONSE_BYTES_MAX = 1024
RESPONSE_CHARACTERS_SHOWN = 300
RETRY_AFTER_S_MAX = 300.0
USER_AGENT = ("User-Agent", "pyconsul")


class Notifications:
    """A server's dispatcher, heartbeat and last message. They run until `close`."""

    def __init__(
        self,
        options: Options,
        env: Env,
        log: Log,
        node: ServerNode[ProblemMonitor],
        client: Client,
    ) -> None:
        self._env = env
        self._client = client
        self._receivers: Sequence[Receiver] = ()
        self._warning: str | None = None
        monitor = node.monitoring
        log = log.named("notifications")
        sender = Sender(
            name=options.node_name,
            datacenter=options.datacenter,
            env=env,
            log=log,
            store=monitor.store,
            is_leading=monitor.is_leading,
            term=lambda: monitor.raft.term,
            post=self._post_notification,
            wake=monitor.changed.notify,
        )
        self._dispatcher = Dispatcher(sender, monitor, node.lan_members, options.data_dir)
        self._heartbeat = Heartbeat(monitor, env.clock, log, self._send_heartbeat, self._dispatcher.is_blocked)
        monitor.send_test = self._send_test
        monitor.read_status = self._status
        self._fatal_error_notifier = FatalErrorNotifier(sender, options.data_dir, lambda: self._receivers)
        self._tasks = TaskOwner(log)
        self._tasks.keep_running(self._heartbeat.run, HEARTBEAT_TASK, is_monitoring=True)
        self._tasks.keep_running(
            partial(self._fatal_error_notifier.resolve, lambda: bool(monitor.raft.leader_id)), "fatal error resolution"
        )

    def apply_options(self, options: Options) -> None:
        """Apply new options."""
        self._receivers = configured_receivers(options)
        self._warning = receivers_warning(options)
        self._dispatcher.set_receivers(self._receivers)
        self._heartbeat.configure(options.heartbeat.url, options.heartbeat.interval)

    def failing_receivers(self) -> dict[str, str]:
        """Return the error of each receiver that does not accept messages, including the heartbeat's."""
        errors_by_receiver = self._dispatcher.failing_receivers()
        if self._heartbeat.error:
            errors_by_receiver[self._heartbeat_label()] = self._heartbeat.error
        return errors_by_receiver

    async def close(self, fatal_error: str | None) -> None:
        """Stop, and then report the fatal error if there is one."""
        await self._tasks.close()
        await self._dispatcher.close()
        if fatal_error and self._receivers:
            await self._fatal_error_notifier.send(fatal_error)

    def _status(self) -> NotificationStatus:
        heartbeat = self._heartbeat.last_delivery.state() if self._heartbeat.url else None
        return NotificationStatus(receivers=self._dispatcher.delivery_states(), heartbeat=heartbeat)

    def _heartbeat_label(self) -> str:
        return f"heartbeat ({urlsplit(self._heartbeat.url).hostname})"

    async def _send_test(self) -> NotificationTest:
        deliveries = self._dispatcher.test_messages()
        if self._heartbeat.url:
            deliveries.append((self._heartbeat_label(), self._heartbeat.send()))
        results = await asyncio.gather(*(_test_result(label, delivery) for label, delivery in deliveries))
        return NotificationTest(results=tuple(results), warning=self._warning or "")

    async def _post_notification(self, receiver: Receiver, message: Message) -> str:
        """Send a notification. A redirect is a failure: following it would turn the POST into a GET."""
        headers = {name.lower(): (name, value) for name, value in (USER_AGENT, *message.headers, *receiver.headers)}
        return await self._send(
            Request(url=receiver.url, method="POST", headers=tuple(headers.values()), body=message.body, follows=False),
            receiver.headers,
        )

    async def _send_heartbeat(self, url: str) -> str:
        """Send a heartbeat. A redirect is a failure, because a login page would otherwise count as a success."""
        return await self._send(Request(url=url, headers=(USER_AGENT,), follows=False))

    async def _send(self, request: Request, secret_headers: Sequence[tuple[str, str]] = ()) -> str:
        """Send a request, and return the start of the response's body. Raises DeliveryError."""
        body = HeadBuffer(RESPONSE_BYTES_MAX)
        try:
            response = await self._client.ask(request, body, timeout_s=DELIVERY_TIMEOUT_S)
        except NetTimeout:
            raise DeliveryError(f"no response within {DELIVERY_TIMEOUT_S:.0f} s") from None
        except NetError as error:
            # Use the cause, because the client's own error message includes the URL.
            reason = str(error.__cause__) if isinstance(error.__cause__, NetError) else "the response is not valid HTTP"
            raise DeliveryError(reason) from None
        text = response_text(body.data, request.url, secret_headers)
        if not 200 <= response.status < 300:
            wait_s = retry_after_s(response.headers.get("retry-after", ""), self._env.clock.wall_ns() / 1e9)
            raise DeliveryError(
                f"status {response.status}", status=response.status, retry_after_s=wait_s, response=text
            )
        return text


async def _test_result(label: str, delivery: Awaitable[str]) -> ReceiverResult:
    try:
        return ReceiverResult(receiver=label, response=await delivery)
    except DeliveryError as error:
        return ReceiverResult(receiver=label, error=str(error), response=error.response)


def response_text(body: bytes, url: str, secret_headers: Sequence[tuple[str, str]]) -> str:
    """Return the start of a body as one line. Receivers often quote the request, so its secrets are hidden."""
    text = without_request_secrets(body.decode(errors="replace"), url, secret_headers)
    return " ".join(text.split())[:RESPONSE_CHARACTERS_SHOWN]


def configured_receivers(options: Options) -> list[Receiver]:
    """Return the receivers of validated options."""
    receivers = []
    twins: Counter[tuple[str, str]] = Counter()
    for number, block in enumerate(options.notifications):
        receiver = Receiver(
            label=f"{block.name or f'notifications[{number}]'} ({urlsplit(block.url).hostname})",
            name=block.name,
            url=block.url,
            headers=tuple(block.headers.items()),
            format=block.format,
            after_s=block.after,
            severity=block.severity,
            services=block.services,
            ui_url=interface_url(options.ui_config.external_url, options.ui_config.content_path),
        )
        identity = (receiver.name, receiver.settings_id)
        receivers.append(replace(receiver, twin=twins[identity]))
        twins[identity] += 1
    return receivers


def retry_after_s(header: str, wall_s: float) -> float:
    """Return the delay that a `Retry-After` header asks for, in seconds or as a date, or 0 if it is invalid."""
    try:
        if header.replace(".", "", 1).isdecimal():
            wait_s = float(header)
        else:
            date = parsedate_to_datetime(header)
            wait_s = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - wall_s
    except ValueError, OverflowError:
        return 0.0
    return min(max(wait_s, 0.0), RETRY_AFTER_S_MAX)
