"""Sends metrics, as they are measured, to statsd and dogstatsd (UDP) and to statsite (TCP).

Values wait in a bounded queue. Overflow is dropped and logged, since metrics must never block anything. UDP gives no
delivery feedback, so the receiver's name is resolved again periodically.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Sequence
lazy from decimal import Decimal

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Datagrams, Net, Resolver, open_stream
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.hostport import split
from pyconsul_agent.telemetry.registry import Key

QUEUE_MAX = 4096
DROP_WARNING_FACTOR = 2
"""How much the total of dropped values must grow before it is logged again."""
DATAGRAM_BYTES_MAX = 1400
FLUSH_INTERVAL_S = 0.1
RECONNECT_DELAY_S = 30.0
CONNECT_TIMEOUT_S = 5.0
LOOKUP_INTERVAL_S = 30.0
LOOKUP_TIMEOUT_S = 2.0
WRITE_TIMEOUT_S = 10.0

Render = Callable[[str, Key, float], bytes]


def statsd_line(kind: str, key: Key, value: float) -> bytes:
    """Return a statsd or statsite line, `name:value|kind`, with label values appended to the name."""
    name = ".".join([key[0], *(text for _, text in key[1])])
    return f"{_sanitize_name(name)}:{value:f}|{kind}\n".encode("utf-8", "replace")


def dogstatsd_renderer(tags: Sequence[str], hostname: str) -> Render:
    """Return a renderer for `name:value|kind|#label:text,...` lines.

    The host becomes a tag instead of part of the name.
    """

    def render(kind: str, key: Key, value: float) -> bytes:
        name = key[0]
        all_tags = list(tags)
        if hostname and f".{hostname}." in name:
            name = name.replace(f".{hostname}.", ".", 1)
            all_tags.append(f"host:{hostname}")
        all_tags += [f"{label}:{text}" for label, text in key[1]]
        tag_suffix = "|#" + ",".join(_sanitize_tag(tag) for tag in all_tags) if all_tags else ""
        return f"{_sanitize_name(name)}:{_format_decimal(value)}|{kind}{tag_suffix}\n".encode("utf-8", "replace")

    return render


def _format_decimal(value: float) -> str:
    """Format a value with all its digits and no exponent."""
    text = repr(float(value))
    if "e" not in text:
        return text.removesuffix(".0")
    return f"{Decimal(text):f}"


def _sanitize_name(name: str) -> str:
    return "".join("_" if c in ": \n\r|" else c for c in name)


def _sanitize_tag(text: str) -> str:
    return "".join("_" if c in ",|#\n\r" else c for c in text)


class StatsdSink:
    """One sink at `host:port`. `put` is called from hot paths; `run` sends until cancelled."""

    def __init__(
        self, address: str, render: Render, net: Net, resolver: Resolver, log: Log, *, stream: bool = False
    ) -> None:
        self.dropped = 0
        self._logged_drops = 0
        self._host, port = split(address)
        self._port = int(port)
        self._render = render
        self._net = net
        self._resolver = resolver
        self._log = log
        self._stream = stream
        self._queue: deque[tuple[str, Key, float]] = deque()

    def put(self, kind: str, key: Key, value: float) -> None:
        """Queue a value, or drop it if the queue is full."""
        if len(self._queue) >= QUEUE_MAX:
            self.dropped += 1
        else:
            self._queue.append((kind, key, value))

    async def run(self) -> None:
        """Send queued values periodically, and reconnect after a failure."""
        while True:
            try:
                await (self._send_over_tcp() if self._stream else self._send_over_udp())
            except (NetError, OSError, TimeoutError) as error:
                self._log.warn("cannot send metrics", to=f"{self._host}:{self._port}", error=str(error))
            await sleep(RECONNECT_DELAY_S)

    async def _resolve_address(self) -> str:
        """Return the first address of the sink's host. Raises NetError."""
        addresses = await self._resolver.resolve(self._host)
        if not addresses:
            raise NetError(f"no address found for {self._host}")
        return addresses[0]

    async def _send_over_udp(self) -> None:
        address = await self._resolve_address()
        while True:
            local = "::" if ":" in address else "0.0.0.0"  # noqa: S104 - the socket is only used for sending
            socket = await self._net.datagrams(lambda data, from_: None, local, 0)
            try:
                address = await self._send_until_moved(socket, address)
            finally:
                socket.close()

    async def _send_until_moved(self, socket: Datagrams, address: str) -> str:
        """Send until the host name resolves to a different address, and return that. Failed lookups are ignored."""
        now = address
        while now == address:
            for _ in range(round(LOOKUP_INTERVAL_S / FLUSH_INTERVAL_S)):
                await sleep(FLUSH_INTERVAL_S)
                for packet in self._packets():
                    socket.send(packet, (address, self._port))
            try:
                async with timeout(LOOKUP_TIMEOUT_S):
                    now = await self._resolve_address()
            except (NetError, TimeoutError) as error:
                self._log.debug("cannot resolve the address of the metrics sink", host=self._host, error=str(error))
        return now

    async def _send_over_tcp(self) -> None:
        address = await self._resolve_address()
        _, writer = await open_stream(self._net, address, self._port, timeout_s=CONNECT_TIMEOUT_S)
        try:
            while True:
                await sleep(FLUSH_INTERVAL_S)
                for packet in self._packets():
                    writer.write(packet)
                async with timeout(WRITE_TIMEOUT_S):
                    await writer.drain()
        finally:
            writer.close()
            with contextlib.suppress(OSError, NetError):
                await writer.wait_closed()

    def _log_drops(self) -> None:
        """Warn about dropped values: at once the first time, then progressively less often."""
        if self.dropped > self._logged_drops * DROP_WARNING_FACTOR:
            self._logged_drops = self.dropped
            self._log.warn(
                "dropped metrics because the queue was full: check the receiver, or set telemetry.prefix_filter",
                to=f"{self._host}:{self._port}",
                total=self.dropped,
            )

    def _packets(self) -> list[bytes]:
        """Drain the queue into packets that fit a datagram, without splitting lines."""
        self._log_drops()
        packets: list[bytes] = []
        lines: list[bytes] = []
        size = 0
        while self._queue:
            line = self._render(*self._queue.popleft())
            if lines and size + len(line) > DATAGRAM_BYTES_MAX:
                packets.append(b"".join(lines))
                lines = []
                size = 0
            lines.append(line)
            size += len(line)
        if lines:
            packets.append(b"".join(lines))
        return packets
