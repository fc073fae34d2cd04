"""The listener and connections for the legacy RPC (port 8400).

A connection must begin with `handshake`. Requests are handled one at a time, in order, and a monitor's log lines are
interleaved with the responses. A slow reader loses log lines, because its queue is bounded and lines are written to the
socket one at a time. The limits below exceed what the Consul 0.5 to 0.7 CLI needs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from pyconsul_agent.acl.access import Access
from pyconsul_agent.acl.authorizer import MANAGE_ALL
from pyconsul_agent.acl.resolved import PermissionRevoked
from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.budget.peer_quotas import PeerQuotas
from pyconsul_agent.env.base import Listener, Net, peer_address, stream_protocol
from pyconsul_agent.errors import ConsulError, DecodeError, NetError
from pyconsul_agent.interfaces.ipc.gate import CommandGate, Peer
from pyconsul_agent.interfaces.ipc.handlers import (
    AGENT_READ,
    LIST_KEYS,
    LOG_LEVELS,
    CommandResult,
    Handlers,
    IPCActions,
    LogMonitor,
)
from pyconsul_agent.primitives.record import MutableRecord
from pyconsul_agent.wire.ipc import (
    VERSION,
    Handshake,
    LogRecord,
    MessageSplitter,
    Monitor,
    RequestHeader,
    ResponseHeader,
    Stop,
    decode_body,
    decode_header,
    encode,
    is_header,
)

CONNECTIONS_MAX = 320
MONITORS_MAX = 16
HANDSHAKE_TIMEOUT_S = 10.0
MESSAGE_TIMEOUT_S = 30.0
"""The time allowed from a message's first byte to its last, and from a header to its body."""
WRITE_TIMEOUT_S = 30.0
CLOSE_TIMEOUT_S = 1.0
STALL_REPORT_S = 10.0
"""The interval at which a stalled monitor is checked for dropped lines."""
READ_BYTES = 64 * 1024
UNIX_SCHEME = "unix://"
UNIX_MODE = 0o600
"""The Unix socket's file mode. Without ACLs no credentials are required, so only the owner may connect."""

HANDSHAKE_REQUIRED = "Handshake required"
UNSUPPORTED_COMMAND = "Unsupported command"
TOO_MANY_MONITORS = "Too many monitors"


class IPCServer:
    """The legacy RPC server, which listens on any number of addresses. `gate` is None if ACLs are disabled."""

    def __init__(
        self,
        net: Net,
        handlers: Handlers,
        actions: IPCActions,
        log: Log,
        *,
        gate: CommandGate | None = None,
        connections_max: int = CONNECTIONS_MAX,
    ) -> None:
        self._net = net
        self._log = log
        self._quotas = PeerQuotas(connections_max)
        self._server_state = SharedServerState(handlers, actions, log, gate)
        self._listeners: list[Listener] = []
        self._connections: set[asyncio.Task[Any]] = set()
        self._stopping = False

    async def start(self, addresses: Sequence[tuple[str, int]]) -> None:
        """Listen on TCP, or on a Unix socket for a `unix:///path` host.

        Raises NetError if an address cannot be bound.
        """
        for host, port in addresses:
            if host.startswith(UNIX_SCHEME):
                listener = await self._net.listen_unix(
                    self._new_unix_protocol, host.removeprefix(UNIX_SCHEME), mode=UNIX_MODE
                )
            else:
                listener = await self._net.listen(self._connection, host, port)
            self._listeners.append(listener)

    async def stop(self) -> None:
        """Stop listening and close all connections. Idempotent."""
        self._stopping = True
        for listener in self._listeners:
            await listener.close()
        self._listeners.clear()
        tasks = [task for task in self._connections if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Return the addresses that the server listens on."""
        return [listener.local for listener in self._listeners]

    @property
    def connections(self) -> int:
        """Return the number of connected clients."""
        return len(self._connections)

    def _connection(self) -> asyncio.BaseProtocol:
        return stream_protocol(self._serve_tcp, asyncio.StreamReader(limit=READ_BYTES))

    def _new_unix_protocol(self) -> asyncio.BaseProtocol:
        return stream_protocol(self._serve_unix, asyncio.StreamReader(limit=READ_BYTES))

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = peer_address(writer)
        await self._serve(reader, writer, f"{host}:{port}")

    async def _serve_unix(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a Unix socket client. It has no address; the socket's file mode controls who may connect."""
        await self._serve(reader, writer, "@")

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str) -> None:
        address = peer.rpartition(":")[0]
        if self._stopping or not self._quotas.try_acquire(address):
            self._log.debug("Connection refused", from_=peer, connections=len(self._connections))
            await _close(writer)
            return
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        self._log.event("ipc_client", address=peer)
        session = Session(self._server_state, reader, writer, peer)
        try:
            await session.run()
        except asyncio.CancelledError:
            if not self._stopping:  # cancellation by `stop` is normal
                raise
        except (OSError, NetError, TimeoutError) as error:
            self._log.debug("Connection lost", from_=session.peer, error=str(error) or type(error).__name__)
        except Exception as error:
            log_failure(self._log, "Connection failed", error, from_=session.peer)
        finally:
            await session.end_monitor()
            await _close(writer)
            self._connections.discard(task)
            self._quotas.release(address)


async def _close(writer: asyncio.StreamWriter) -> None:
    """Flush and close the connection, or abort it if the client does not read the remaining data in time."""
    writer.close()
    try:
        async with timeout(CLOSE_TIMEOUT_S):
            await writer.wait_closed()
    except OSError, NetError, TimeoutError:
        writer.transport.abort()


class SharedServerState(MutableRecord):
    """The state shared by all connections. `monitors` counts their active log streams."""

    handlers: Handlers
    actions: IPCActions
    log: Log
    gate: CommandGate | None
    monitors: int = 0


class _LogStream(MutableRecord):
    """An active log stream, started by `monitor`."""

    seq: int
    monitor: LogMonitor


class _SessionEnded(Exception):
    """Raised to end the session."""


class Session:
    """The protocol state of one client connection."""

    def __init__(
        self, server_state: SharedServerState, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str
    ) -> None:
        self.peer = peer
        self._server_state = server_state
        self._reader = reader
        self._writer = writer
        self._splitter = MessageSplitter()
        self._header = RequestHeader()
        self._handshake_done = False
        self._body_may_follow = False
        self._stream: _LogStream | None = None
        self._tasks = TaskOwner(server_state.log)

    async def run(self) -> None:
        """Serve until the client disconnects or violates the protocol.

        Raises the connection's OSError or TimeoutError.
        """
        try:
            async with timeout(HANDSHAKE_TIMEOUT_S) as limit:
                while not self._handshake_done:
                    await self._handle_request()
                limit.reschedule(None)
                while True:
                    await self._handle_request()
        except _SessionEnded:
            return

    async def _handle_request(self) -> None:
        try:
            value = await self._read_value()
            if self._body_may_follow and not is_header(value):
                # compat: a 0.7 client sends a body with `list-keys`, older ones do not, and nothing tells them apart.
                self._body_may_follow = False
                return
            self._header = decode_header(value, self._header)
        except DecodeError as error:
            self._server_state.log.error("failed to decode request header", error=str(error), from_=self.peer)
            raise _SessionEnded from None
        self._body_may_follow = False
        command = self._header.command
        if not self._handshake_done and command != "handshake":
            await self._refuse(HANDSHAKE_REQUIRED, HANDSHAKE_REQUIRED)
        try:
            await self._dispatch(command)
        except DecodeError as error:
            self._server_state.log.error(
                "failed to decode request body", command=command, error=str(error), from_=self.peer
            )
            raise _SessionEnded from None

    async def _dispatch(self, name: str) -> None:
        if name == "handshake":
            await self._respond(self._handshake(decode_body(Handshake, await self._read_body())))
        elif name == "monitor":
            await self._start_monitor(decode_body(Monitor, await self._read_body()))
        elif name == "stop":
            await self._stop_monitor(decode_body(Stop, await self._read_body()))
        else:
            await self._handle_command(name)

    async def _handle_command(self, name: str) -> None:
        command = self._server_state.handlers.table.get(name)
        if command is None:
            await self._refuse(UNSUPPORTED_COMMAND, f"command '{name}' not recognized")
            return
        body = None if command.form is None else decode_body(command.form, await self._read_body())
        # The process exits right after the response to `leave`, so nothing may come between the two.
        try:
            result = await command.run(body, await self._authorize(command.access))
        except ConsulError as error:
            result = CommandResult(command.empty, str(error))
        self._body_may_follow = name == LIST_KEYS
        await self._respond(result)

    async def _authorize(self, access: Access) -> Peer:
        """Authorize the current request and return its sender. Raises RPCError if it is denied."""
        gate = self._server_state.gate
        header = self._header
        if gate is None:
            return Peer(header.token, MANAGE_ALL)
        return await gate.admit(header.command, access, header.token)

    def _handshake(self, body: Handshake) -> CommandResult:
        if body.version != VERSION:
            return CommandResult(error="Unsupported RPC version")
        if self._handshake_done:
            return CommandResult(error="Handshake already performed")
        self._handshake_done = True
        return CommandResult()

    # --- monitor ----------------------------------------------------------------------------------------------

    async def _start_monitor(self, body: Monitor) -> None:
        server_state = self._server_state
        level = body.log_level.upper()
        try:
            peer = await self._authorize(AGENT_READ)
        except ConsulError as error:
            await self._respond(CommandResult(error=str(error)))
            return
        problem = ""
        if level not in LOG_LEVELS:
            problem = f"Unknown log level: {level}"
        elif self._stream is not None:
            problem = "Monitor already exists"
        elif server_state.monitors >= MONITORS_MAX:
            problem = TOO_MANY_MONITORS
        await self._respond(CommandResult(error=problem))
        if problem:
            return
        wake_event = asyncio.Event()
        monitor = server_state.actions.monitor(level, wake_event.set)
        server_state.monitors += 1
        self._stream = _LogStream(self._header.seq, monitor)
        self._tasks.start(self._stream_logs(self._header.seq, monitor, wake_event, peer), "monitor")

    async def _stream_logs(self, seq: int, monitor: LogMonitor, wake_event: asyncio.Event, peer: Peer) -> None:
        """Write log lines as fast as the client reads them, and log how many are dropped.

        That warning is itself a log line that this client may lose, so it is logged once per batch, not once per line.
        """
        header = encode(ResponseHeader(seq=seq))
        gate = self._server_state.gate
        reported_count = 0
        try:
            while True:
                if gate is None:
                    await wake_event.wait()
                else:
                    await gate.run_while_authorized(peer, AGENT_READ, wake_event.wait())
                wake_event.clear()
                for line in monitor.take():
                    self._writer.write(header + encode(LogRecord(log=line)))
                    while not await self._try_drain():
                        reported_count = self._report_dropped_lines(monitor, reported_count)
                reported_count = self._report_dropped_lines(monitor, reported_count)
        except PermissionRevoked as error:
            # The protocol has no message that ends a stream.
            self._server_state.log.warn("Monitor ended", from_=self.peer, error=str(error))
            self._writer.transport.abort()
        except (OSError, NetError) as error:
            self._server_state.log.debug("Monitor ended", from_=self.peer, error=str(error))

    async def _try_drain(self) -> bool:
        try:
            async with timeout(STALL_REPORT_S):
                await self._writer.drain()
        except TimeoutError:
            return False
        return True

    def _report_dropped_lines(self, monitor: LogMonitor, reported_count: int) -> int:
        dropped_count = monitor.dropped
        if dropped_count > reported_count:
            self._server_state.log.warn("Dropping logs", client=self.peer, lines=dropped_count - reported_count)
        return monitor.dropped

    async def _stop_monitor(self, body: Stop) -> None:
        if self._stream is not None and self._stream.seq == body.stop:
            await self.end_monitor()
        await self._respond(CommandResult())

    async def end_monitor(self) -> None:
        """End this connection's monitor, if there is one."""
        stream, self._stream = self._stream, None
        if stream is None:
            return
        self._server_state.actions.unmonitor(stream.monitor)
        self._server_state.monitors -= 1
        await self._tasks.close()

    # --- bytes ------------------------------------------------------------------------------------------------

    async def _read_value(self) -> object:
        """Read the next object. The wait for its first byte has no timeout, but the rest does."""
        if (value := self._splitter.next_value()) is not None:
            return value[0]
        if not len(self._splitter):
            await self._read()
        return await self._read_body()

    async def _read_body(self) -> object:
        """Read the next object, which must arrive within MESSAGE_TIMEOUT_S."""
        async with timeout(MESSAGE_TIMEOUT_S):
            while (value := self._splitter.next_value()) is None:
                await self._read()
            return value[0]

    async def _read(self) -> None:
        data = await self._reader.read(READ_BYTES)
        if not data:
            raise _SessionEnded
        self._splitter.feed(data)

    async def _respond(self, result: CommandResult) -> None:
        header = ResponseHeader(seq=self._header.seq, error=result.error)
        self._writer.write(encode(header) if result.body is None else encode(header, result.body))
        async with timeout(WRITE_TIMEOUT_S):
            await self._writer.drain()

    async def _refuse(self, error: str, reason: str) -> None:
        """Send a response that has only a header, and end the session."""
        await self._respond(CommandResult(error=error))
        self._server_state.log.error("Failed to evaluate request", error=reason, from_=self.peer)
        raise _SessionEnded
