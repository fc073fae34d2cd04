"""Connection attempts that callers share, and the choice among servers when one of them is silent.

A stopped process refuses a connection at once. A stopped machine does not respond at all, and looks like a slow link
until the dial times out. A caller therefore does not give up on a slow dial, but starts one to the next server too, and
uses the connection that opens first (as in RFC 8305).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence

from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.errors import ConnectionLost, ConsulError

HEAD_START_S = 0.5
"""How long a dial runs before the next server is dialed too. DNS clients retry after one to five seconds."""


class SharedDials[ServerT: Hashable, ConnectionT]:
    """Runs at most one dial per server. A dial continues when its callers leave.

    `dial` adds a connection to its pool, or raises ConsulError. `find` returns a usable connection from that pool.
    """

    def __init__(
        self,
        dial: Callable[[ServerT], Awaitable[ConnectionT]],
        find: Callable[[ServerT], ConnectionT | None],
        tasks: TaskOwner,
    ) -> None:
        self._dial = dial
        self._find = find
        self._tasks = tasks
        self._pending: dict[ServerT, tuple[asyncio.Future[ConnectionT], float]] = {}
        """The outcome of each running dial, and when its head start ends."""

    async def connect(self, servers: Sequence[ServerT]) -> tuple[ServerT, ConnectionT]:
        """Connect to the first server or, while that one is silent, to one of the others.

        Raises the error of the first server's dial, if it fails before any other has succeeded.
        """
        loop = asyncio.get_running_loop()
        untried = list(servers)
        outcomes: dict[ServerT, asyncio.Future[ConnectionT]] = {}
        while True:
            wait_s = None
            if untried:
                server = untried.pop(0)
                if (connection := self._find(server)) is not None:
                    return server, connection
                outcomes[server], head_start_ends_at = self._pending.get(server) or self._start(server)
                if untried:
                    wait_s = max(0.0, head_start_ends_at - loop.time())
            # Unlike a plain await, this does not cancel the dial with its caller.
            await asyncio.wait(outcomes.values(), timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            for server, outcome in list(outcomes.items()):
                if not outcome.done():
                    continue
                if server == servers[0] or outcome.exception() is None:
                    return server, outcome.result()
                del outcomes[server]

    def _start(self, server: ServerT) -> tuple[asyncio.Future[ConnectionT], float]:
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[ConnectionT] = loop.create_future()
        outcome.add_done_callback(lambda future: future.exception())  # every caller may have left
        self._pending[server] = outcome, loop.time() + HEAD_START_S
        task = self._tasks.start_task(self._run(server, outcome), f"dial {server}")
        # This is a callback, because a task that is cancelled before it starts never runs its `finally`.
        task.add_done_callback(lambda _: self._finish(server, outcome))
        return self._pending[server]

    async def _run(self, server: ServerT, outcome: asyncio.Future[ConnectionT]) -> None:
        try:
            outcome.set_result(await self._dial(server))
        except ConsulError as error:
            outcome.set_exception(error)

    def _finish(self, server: ServerT, outcome: asyncio.Future[ConnectionT]) -> None:
        del self._pending[server]
        if not outcome.done():
            outcome.set_exception(ConnectionLost("conn pool is shut down"))
