"""Drives an open peering stream with four independent tasks, which read, apply, send and run the timers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock
from pyconsul_agent.server.peering.exporter import Exporter
from pyconsul_agent.server.peering.importer import Importer
from pyconsul_agent.server.peering.rows import PeeringRows
from pyconsul_agent.server.peering.status import LinkStatus
from pyconsul_agent.server.peering.stream import PeerStream, StreamError
from pyconsul_agent.structs.peering import Peering
from pyconsul_agent.wire.grpc import encode_message
from pyconsul_agent.wire.peering import ADDRESSES_TYPE_URL, SERVICE_LIST_TYPE_URL

Receive = Callable[[], Awaitable[bytes | None]]
Send = Callable[[bytes], Awaitable[None]]

SERVICES_PER_BATCH = 32
MESSAGES_PER_TURN = 64
PROBE_TIMEOUT_S = 5.0
STOPPED_ERROR = "the stream was closed because the leader or the peering changed"
"""The error for a stream that was closed on purpose. It is worded so that either cluster can display it."""


class Session:
    """A running peering stream, after the initial `Open` message."""

    def __init__(
        self,
        clock: Clock,
        rows: PeeringRows,
        peering: Peering,
        link_status: LinkStatus,
        receive: Receive,
        send: Send,
        importer: Importer,
        make_exporter: Callable[[PeerStream, Callable[[], None]], Exporter],
    ) -> None:
        self._clock = clock
        self._rows = rows
        self._peering = peering
        self._link_status = link_status
        self._receive = receive
        self._send = send
        self._stream = PeerStream(peering.peer_id, self._clock.monotonic())
        self._has_work = asyncio.Event()
        self._inbox_changed = Notifier()
        self._stop_requested = asyncio.Event()
        self._importer = importer
        self._exporter = make_exporter(self._stream, self._has_work.set)
        self.closed = asyncio.Event()
        """Set once the session has finished and will propose no more writes."""
        self.has_sent_termination = False
        """Whether the peer closed the stream after `terminate`, which shows that it has read that message."""
        self._is_terminating = False
        self._received_count = 0

    async def run(self) -> None:
        """Run the stream until either side deletes the peering. Raises ConsulError if it fails or is stopped."""
        try:
            await run_until_first_done(
                self._read(), self._import_loop(), self._write(), self._tick_loop(), self._raise_when_stopped()
            )
            if self._stream.is_terminated and not self._is_terminating:
                await self._rows.terminate(self._peering.id)
        finally:
            self._exporter.close()
            self.closed.set()
            self._inbox_changed.notify()

    async def responds(self) -> bool:
        """Return whether the peer is still at the other end.

        The protocol has no ping, so this resends the list of services, which every implementation acknowledges.
        """
        initial_count = self._received_count
        self._stream.resend((SERVICE_LIST_TYPE_URL, ""))
        self._has_work.set()
        deadline = asyncio.get_running_loop().time() + PROBE_TIMEOUT_S
        await self._inbox_changed.until(lambda: self._received_count > initial_count or self.closed.is_set(), deadline)
        return not self.closed.is_set() and (self._received_count > initial_count or self._stream.is_full)

    def stop(self) -> None:
        """Close the stream without terminating the peering."""
        self._stop_requested.set()

    def terminate(self) -> None:
        """Tell the peer that the peering was deleted here."""
        self._is_terminating = True
        self._stream.terminate()
        self._has_work.set()

    async def _raise_when_stopped(self) -> None:
        await self._stop_requested.wait()
        raise StreamError(STOPPED_ERROR)

    async def _read(self) -> None:
        stream = self._stream
        while not stream.is_terminated:
            await self._inbox_changed.until(lambda: not stream.is_full)
            data = await self._receive()
            if data is None:
                self.has_sent_termination = self._is_terminating
                raise StreamError("the peer closed the stream")
            message = stream.receive(data, self._clock.monotonic())
            self._link_status.record_received(
                is_heartbeat=message.heartbeat is not None, is_response=message.response is not None
            )
            self._note_problem()
            self._received_count += 1
            self._inbox_changed.notify()
            self._has_work.set()
            if self._received_count % MESSAGES_PER_TURN == 0:
                await sleep(0)
        self.has_sent_termination = True

    async def _import_loop(self) -> None:
        while True:
            seen_version = self._inbox_changed.version
            resources = self._stream.take_resources(SERVICES_PER_BATCH)
            if not resources:
                await self._inbox_changed.after(seen_version)
                continue
            self._inbox_changed.notify()
            if not self._is_terminating:
                with self._link_status.storing():
                    await self._importer.apply(resources)
            for resource in resources:
                self._stream.acknowledge(resource)
            self._link_status.record_applied(self._importer.exported_names)
            self._has_work.set()
            await sleep(0)

    async def _write(self) -> None:
        stream = self._stream
        while True:
            self._has_work.clear()
            count = 0
            while count < SERVICES_PER_BATCH and (key := stream.next_changed()) is not None:
                await self._exporter.publish(key)
                await self._flush()
                count += 1
            await self._flush()
            self._link_status.exported = self._exporter.names
            self._note_problem()
            if count == SERVICES_PER_BATCH:
                await sleep(0)
            else:
                await self._has_work.wait()

    def _note_problem(self) -> None:
        self._link_status.problem = self._importer.problem() or self._exporter.problem()

    async def _flush(self) -> None:
        if messages := self._stream.take_outgoing():
            await self._send(b"".join(map(encode_message, messages)))
            self._link_status.record_sent()

    async def _tick_loop(self) -> None:
        while True:
            if self._stream.tick(self._clock.monotonic()):
                # Addresses come from gossip, so the store cannot report changes.
                self._stream.mark((ADDRESSES_TYPE_URL, ""))
                self._has_work.set()
            await sleep(max(self._stream.next_deadline() - self._clock.monotonic(), 0.001))
