"""Drives the search for missing servers that `serf.search` plans, and responds to other agents' searches.

It contacts any agent at a server's former address, since every member of the pool knows where the others are. It also
retries the configured join addresses and, with `on_network`, the missing servers' names and the local network.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Address, Datagrams, Env
from pyconsul_agent.errors import DecodeError, NetError
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.serf.search import SearchPlanner
from pyconsul_agent.structs.base import GoStruct
from pyconsul_agent.structs.member import MemberEvent
from pyconsul_agent.wire import known_servers, server_search
from pyconsul_agent.wire.known_servers import KnownServer, KnownServers

MULTICAST_GROUP: Address = ("239.255.83.3", 8303)
"""The multicast group for searching the local network: UDP, one hop, IPv4."""
ANY_HOST = "0.0.0.0"  # noqa: S104 -- only senders that prove cluster membership get a response
ROUND_TIMEOUT_S = 2.0
"""How long one round waits for responses."""
CONTACTS_MAX = 64
RESPONSES_PER_S_MAX = 50


class SearchOptions(GoStruct):
    """The options for the search. `address` is the advertised gossip address, and `joins` the configured addresses."""

    own_id: str
    datacenter: str
    address: Address
    is_server: bool
    data_dir: str = ""
    """The data directory. Without one, known servers are not saved."""
    joins: Sequence[str] = ()
    on_network: bool = False
    """Whether to also search by server name and on the local network."""
    rejoin_after_leave: bool = False


class ServerSearch:
    """Searches for missing servers in an agent's LAN pool.

    `is_settled` returns whether a server has a leader, or a client has a server.
    """

    def __init__(
        self, pool: GossipPool, env: Env, log: Log, options: SearchOptions, is_settled: Callable[[], bool]
    ) -> None:
        self._pool = pool
        self._env = env
        self._log = log
        self._options = options
        self._is_settled = is_settled
        self._path = f"{options.data_dir}/serf/servers.json" if options.data_dir else None
        self._saved_content = b""
        self._search = self._new_search(KnownServers())
        self._is_searching = False
        self._started = False
        self._tasks = TaskOwner(log)
        self._change_event = asyncio.Event()
        self._query_socket: Datagrams | None = None
        self._listen_socket: Datagrams | None = None
        self._nonce = b""
        self._answers = (0, 0)
        """The current second, and the number of requests handled in it."""

    def _new_search(self, memory: KnownServers) -> SearchPlanner:
        options = self._options
        now = self._env.clock.monotonic()
        return SearchPlanner(options.own_id, options.datacenter, memory, now, is_server=options.is_server)

    # --- life -----------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Load the known servers. Call this before the first member event."""
        memory = await self._load_known_servers()
        self._is_searching = not memory.left and any(server.id != self._options.own_id for server in memory.servers)
        self._search = self._new_search(memory)

    async def start(self) -> None:
        """Start searching. The pool must already be running."""
        self._started = True
        if self._options.on_network:
            await self._open()
        self._tasks.keep_running(self._run, "search for servers")

    async def stop(self) -> None:
        """Stop searching and responding, and save the known servers."""
        await self._tasks.close()
        for socket in (self._query_socket, self._listen_socket):
            if socket is not None:
                socket.close()
        if self._started:  # otherwise, saving could overwrite a more complete file
            await self._save_known_servers()

    def leave(self) -> None:
        """Record that this agent is leaving deliberately."""
        self._search.leave(returns=self._options.rejoin_after_leave)

    def member_event(self, event: MemberEvent) -> None:
        """Handle a member that has joined, changed or gone."""
        if self._search.member_event(event):
            self._change_event.set()

    @property
    def is_seeking_servers(self) -> bool:
        """Whether this agent knew other servers before its restart, and rejoins them automatically."""
        return self._is_searching

    def names(self) -> dict[str, str]:
        """Return the names of the known servers, by ID."""
        return {server.id: server.name for server in self._search.saved_state.servers}

    # --- the file -------------------------------------------------------------------------------------------------

    async def _load_known_servers(self) -> KnownServers:
        """Read the known servers. An unreadable file is ignored, since it is only an aid to finding them."""
        path = self._path
        if path is None or not self._env.files.exists(path):
            return KnownServers()
        limit = known_servers.FILE_BYTES_MAX
        try:
            self._saved_content = await self._env.blocking(lambda: self._env.files.read(path, bytes_max=limit))
            return known_servers.decode(self._saved_content)
        except (OSError, DecodeError) as error:
            self._log.warn("Cannot read the list of known servers", path=path, error=str(error))
            return KnownServers()

    async def _save_known_servers(self) -> None:
        path = self._path
        memory = self._search.saved_state
        data = known_servers.encode(memory.servers, left=memory.left)
        if path is None or data == self._saved_content:
            return
        try:
            await self._env.blocking(lambda: self._env.files.write_atomic(path, data))
            self._saved_content = data
        except OSError as error:
            self._log.error("Cannot write the list of known servers", path=path, error=str(error))

    # --- looking --------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._change_event.clear()
            plan = self._search.plan_round(
                self._pool.members(), self._env.clock.monotonic(), is_settled=self._is_settled()
            )
            await self._save_known_servers()
            # Before the first successful join, `retry_join` handles a stranded agent.
            if plan.missing or (plan.is_stranded and self._pool.is_joined):
                await self._run_round(plan.missing, plan.addresses)
            with suppress(TimeoutError):
                async with timeout(plan.pause_s):
                    await self._change_event.wait()

    async def _run_round(self, missing_servers: Sequence[KnownServer], addresses: Sequence[str]) -> None:
        """Run one round of the search."""
        contacts = [self._contact(address) for address in (*addresses, *self._options.joins)]
        if self._options.on_network and missing_servers:
            contacts += [self._contact_by_name(server.name) for server in missing_servers]
            self._send_query(missing_servers)
        tasks = [asyncio.ensure_future(coroutine) for coroutine in contacts[:CONTACTS_MAX]]
        for coroutine in contacts[CONTACTS_MAX:]:
            coroutine.close()
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=ROUND_TIMEOUT_S)
        finally:
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    async def _contact(self, address: str) -> None:
        try:
            if await self._pool.contact(address, is_news=True):
                self._log.info("Found a member of the pool while looking for known servers", address=address)
        except NetError as error:
            self._log.debug("no known server responded at this address", address=address, error=str(error))

    async def _contact_by_name(self, name: str) -> None:
        """Contact a server by host name, as containers do.

        Public addresses, which a search domain may yield, are ignored.
        """
        try:
            ips = await self._env.resolver.resolve(name)
        except NetError as error:
            self._log.debug("cannot resolve a known server's name", name=name, error=str(error))
            return
        port = self._options.address[1]
        for ip in (ip for ip in ips if ipaddress.ip_address(ip).is_private):
            await self._contact(endpoint(ip, port))

    # --- the local network ----------------------------------------------------------------------------------------

    async def _open(self) -> None:
        host = self._options.address[0]
        try:
            self._query_socket = await self._env.net.datagrams(self._on_response, host, 0)
        except NetError:  # a container may advertise its host's address: let the system choose the network
            host = ANY_HOST
        try:
            if self._query_socket is None:
                self._query_socket = await self._env.net.datagrams(self._on_response, host, 0)
            if self._options.is_server:
                self._listen_socket = await self._env.net.join_multicast(self._on_query, MULTICAST_GROUP, host)
        except NetError as error:
            self._log.warn("Cannot ask the local network for known servers", error=str(error))

    def _membership_secrets(self, server_ids: Iterable[str]) -> list[bytes]:
        """Return the secrets that prove cluster membership: the gossip keys, or the server IDs without encryption."""
        keyring = self._pool.keyring
        return list(keyring.keys) if keyring is not None else [server_id.encode() for server_id in server_ids]

    def _send_query(self, missing_servers: Sequence[KnownServer]) -> None:
        if self._query_socket is not None:
            self._nonce = self._env.token_bytes(server_search.NONCE_BYTES)
            secrets = self._membership_secrets(server.id for server in missing_servers)
            self._query_socket.send(server_search.encode_query(secrets, self._nonce), MULTICAST_GROUP)

    def _on_query(self, data: bytes, from_: Address) -> None:
        """Respond to another agent's search for servers."""
        second = int(self._env.clock.monotonic())
        count = self._answers[1] if self._answers[0] == second else 0
        if self._query_socket is None or count >= RESPONSES_PER_S_MAX or (self._nonce and self._nonce in data):
            return
        self._answers = second, count + 1
        try:
            response = server_search.build_response(
                data, self._membership_secrets([self._options.own_id]), *self._options.address
            )
        except DecodeError as error:
            self._log.debug("ignored a server discovery query", from_=from_[0], error=error.reason)
            return
        if response is not None:
            self._query_socket.send(response, from_)

    def _on_response(self, data: bytes, from_: Address) -> None:
        try:
            host, port = server_search.verify_response(data, self._membership_secrets(self.names()), self._nonce)
        except DecodeError as error:
            self._log.debug("ignored a server discovery response", from_=from_[0], error=error.reason)
            return
        if len(self._tasks) < CONTACTS_MAX:
            self._tasks.start(self._contact(endpoint(host, port)), "contact a discovered server")
