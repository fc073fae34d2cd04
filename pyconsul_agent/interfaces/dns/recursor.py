"""Queries upstream DNS servers, to forward client queries and to resolve host names found in the catalog.

To prevent blind spoofing, each query uses a fresh source port and a random ID. A reply is accepted only if it comes
from the queried server and has the same ID and question. An error reply may omit the question, as servers do when they
have not parsed it (RFC 1035 leaves this open). That is safe, because an error only causes the next server to be tried.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Address, Net, open_stream
from pyconsul_agent.errors import DecodeError, NetError
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.finish import opt_section
from pyconsul_agent.interfaces.dns.recursor_health import RecursorHealth
from pyconsul_agent.wire.dns import (
    DEFAULT_UDP_BYTES,
    IN,
    NOERROR,
    NXDOMAIN,
    OPT,
    QR,
    RD,
    REFUSED,
    TC,
    CannotPack,
    Message,
    Query,
    Record,
    pack,
    parse_message,
)

DNS_PORT = 53
LENGTH_BYTES = 2
LOOP_ERROR = "the recursor is this agent itself"
FORWARDS_MAX = 1024
HOST_LOOKUPS_MAX = 512
"""How many forwarded queries, and how many lookups of the catalog's host names, may wait for the recursors.

Together they stay below the server's `QUERIES_MAX`, so that silent recursors leave room for discovery.
"""


class _Slots:
    """Limits the waiting queries. Each recursor has an equal share, so a silent one does not block the next."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._used: Counter[Address] = Counter()

    def available(self, servers: Sequence[Address]) -> Iterator[Address]:
        """Yield each recursor that has a free slot when its turn comes."""
        return (server for server in servers if self._used[server] < self._total / len(servers))

    @contextmanager
    def hold(self, server: Address) -> Iterator[None]:
        """Occupy one of a recursor's slots."""
        self._used[server] += 1
        try:
            yield
        finally:
            self._used[server] -= 1


class Recursor:
    """Queries the configured recursors in turn. `token_bytes` supplies random bytes from the operating system."""

    def __init__(
        self, net: Net, config: DNSConfig, token_bytes: Callable[[int], bytes], log: Log, health: RecursorHealth
    ) -> None:
        self.config = config
        self._net = net
        self._token_bytes = token_bytes
        self._log = log
        self._health = health
        self._forwards = _Slots(FORWARDS_MAX)
        self._host_lookups = _Slots(HOST_LOOKUPS_MAX)
        self._in_flight: dict[tuple[bytes, int], Address] = {}
        """The recursor of each query in flight, keyed by query ID and local port."""

    def failing(self) -> dict[str, str]:
        """Return the recursors that keep failing, with their last errors."""
        return self._health.failing(self.config.recursors)

    async def forward(self, data: bytes, query: Query, client: Address, *, tcp: bool) -> bytes | None:
        """Forward a client's query and return the first usable reply, packed for that client, or None if
        there is none.
        """
        if (looping_recursor := self._in_flight.get((data[:2], client[1]))) is not None:
            self._health.record_failure(looping_recursor, LOOP_ERROR)
            return None
        question = (query.name or ".", query.type, query.cls)
        size = max(DEFAULT_UDP_BYTES, query.edns.udp_size if query.edns is not None else 0)
        for server in self._forwards.available(self._ordered_recursors()):
            with self._forwards.hold(server):
                reply = await self._exchange(server, data[2:], question, size, tcp=tcp)
            if reply is None or not _is_usable(reply):
                continue
            reply.id = query.id
            if not any(record.type == OPT for record in reply.additional):
                reply.additional = [*reply.additional, *opt_section(query)]
            try:
                return pack(reply, compress=not self.config.disable_compression)
            except CannotPack as error:
                self._log.debug("recursor's reply cannot be packed", recursor=server[0], error=str(error))
        return None

    async def addresses(self, host: str, type_: int) -> Sequence[Record]:
        """Resolve `host` for this record type, and return the answer records of the first usable reply."""
        try:
            body = pack(Message(0, RD, (host, type_, IN)))[2:]
        except CannotPack as error:
            self._log.debug("cannot build a DNS query for this host name", host=host, error=str(error))
            return ()
        for server in self._host_lookups.available(self._ordered_recursors()):
            with self._host_lookups.hold(server):
                reply = await self._exchange(server, body, (host, type_, IN), DEFAULT_UDP_BYTES, tcp=False)
            if reply is not None and _is_usable(reply):
                return reply.answers
        return ()

    def _ordered_recursors(self) -> Sequence[Address]:
        """Return the recursors in configured order, or shuffled for each query if `recursor_strategy = "random"`."""
        servers = self.config.recursors
        return sorted(servers, key=lambda _: self._token_bytes(4)) if self.config.shuffle_recursors else servers

    async def _exchange(
        self, server: Address, body: bytes, question: tuple[str, int, int], size: int, *, tcp: bool
    ) -> Message | None:
        """Send `body` (a message without its ID) and return the reply, or None on an error or timeout."""
        id_ = self._token_bytes(2)
        try:
            if tcp:
                reply = parse_message(await self._exchange_tcp(server, id_ + body))
                if not _matches_query(reply, id_, question):
                    raise DecodeError("the response does not match the query")
            else:
                reply = await self._exchange_udp(server, id_ + body, question, size)
        except (NetError, OSError, EOFError, DecodeError, TimeoutError) as error:
            self._health.record_failure(server, "timeout" if isinstance(error, TimeoutError) else str(error))
            return None
        if reply.rcode in (NOERROR, NXDOMAIN):
            self._health.record_success(server)
        elif reply.rcode == REFUSED:
            self._health.record_failure(server, "the recursor refused the query")
        else:  # a recursor that works also returns SERVFAIL, for a broken domain
            self._health.log_failure(server, f"response code {reply.rcode}")
        return reply

    @contextmanager
    def _track_in_flight(self, server: Address, message: bytes, local_port: int) -> Iterator[None]:
        """Remember a question while it is in flight, to recognize it if it arrives at this agent's own port."""
        key = message[:2], local_port
        self._in_flight[key] = server
        try:
            yield
        finally:
            self._in_flight.pop(key, None)

    async def _exchange_udp(
        self, server: Address, message: bytes, question: tuple[str, int, int], size: int
    ) -> Message:
        """Exchange a message over UDP.

        Raises NetError, TimeoutError, or DecodeError if the reply is malformed or larger than `size`.
        """
        reply_future: asyncio.Future[Message] = asyncio.get_running_loop().create_future()

        def receive(data: bytes, from_: Address) -> None:
            if reply_future.done() or from_ != server or data[:2] != message[:2]:
                return
            try:
                if len(data) > size:
                    raise DecodeError("the reply exceeds the advertised size")
                reply = parse_message(data)
            except DecodeError as error:
                reply_future.set_exception(error)
                return
            if _matches_query(reply, message[:2], question):
                reply_future.set_result(reply)

        def failed(error: NetError) -> None:
            if not reply_future.done():
                reply_future.set_exception(error)

        bind_host = "::" if ":" in server[0] else "0.0.0.0"  # noqa: S104 - the connected socket hears `server` only
        socket = await self._net.datagrams(receive, bind_host, 0, connected=(server, failed))
        try:
            with self._track_in_flight(server, message, socket.local[1]):
                socket.send(message, server)
                async with timeout(self.config.recursor_timeout_s):
                    return await reply_future
        finally:
            socket.close()
            reply_future.cancel()

    async def _exchange_tcp(self, server: Address, message: bytes) -> bytes:
        """Exchange a message over TCP. Raises NetError, OSError, EOFError or TimeoutError."""
        timeout_s = self.config.recursor_timeout_s
        reader, writer = await open_stream(self._net, *server, timeout_s=timeout_s)
        try:
            with self._track_in_flight(server, message, writer.get_extra_info("sockname")[1]):
                async with timeout(timeout_s):
                    writer.write(len(message).to_bytes(LENGTH_BYTES, "big") + message)
                    size = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
                    return await reader.readexactly(size)
        finally:
            writer.close()


def _is_usable(reply: Message) -> bool:
    """Return whether a reply ends the search. After any other reply, the next recursor is tried."""
    return reply.rcode in (NOERROR, NXDOMAIN) or bool(reply.flags & TC)


def _matches_query(reply: Message, id_: bytes, question: tuple[str, int, int]) -> bool:
    """Return True if `reply` matches the query's ID and question."""
    if not reply.flags & QR or reply.id != int.from_bytes(id_, "big"):
        return False
    if reply.question is None:
        return reply.rcode not in (NOERROR, NXDOMAIN)
    name, type_, cls = reply.question
    return (type_, cls) == question[1:] and name.lower() == question[0].lower()
