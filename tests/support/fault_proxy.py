"""An HTTP proxy in front of an agent that injects one fault into one request, and records what reaches the agent."""

import asyncio
import re
from contextlib import closing, suppress

from pyconsul_agent.interfaces.http.server.rendering import TOO_MANY_REQUESTS_RESPONSE

MARK = "the-faulty-request"
DISCONNECT_ERRORS = (asyncio.IncompleteReadError, ConnectionError)


def failure(text):
    return b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: %d\r\n\r\n%s" % (len(text), text)


REFUSALS = {"dropped-before": b"", "429": TOO_MANY_REQUESTS_RESPONSE, "no-leader": failure(b"No cluster leader")}
"""Faults in which the agent never sees the request. The client receives these bytes, and the connection closes."""
DAMAGES = {
    "dropped-unanswered": lambda answer: b"",
    "dropped-in-head": lambda answer: answer[:20],
    "dropped-in-body": lambda answer: answer[:-1],
    "dropped-after": lambda answer: answer,
    "leader-lost": lambda answer: failure(b"raft apply failed: leadership lost while committing log"),
}
"""Faults that alter the agent's response before the client receives it."""
PAUSED = "paused"
"""The fault that holds a request back until `resume` is called."""


async def message(reader):
    """Read one request or response, and return its head and body."""
    head = await reader.readuntil(b"\r\n\r\n")
    assert b"chunked" not in head.lower(), "only bodies of a stated length are passed on"
    length = re.search(rb"(?i)\ncontent-length: *(\d+)", head)
    return head, await reader.readexactly(int(length[1]) if length else 0)


class FaultProxy:
    """The proxy. Use `async with FaultProxy(agent.http) as proxy` on the test's event loop."""

    def __init__(self, agent):
        self.delivered = []
        """Method, target and body of each request that the agent got."""
        self.connections = set()
        """The task for each open connection. This keeps it from being garbage-collected after the client is gone."""
        self._agent = agent
        self._fault = None
        self._resumed = asyncio.Event()
        self._late_delivery = None

    async def __aenter__(self):
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._listener.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._listener.close()

    def arm(self, fault):
        """Return a token.

        The fault is injected into the first request that carries it. An agent without ACLs ignores the token.
        """
        self._fault = fault
        return MARK

    async def resume(self):
        """Release the held request and wait for the agent's response. A request that has not arrived never will."""
        self._resumed.set()
        if self._late_delivery is not None:
            await self._late_delivery

    async def _serve(self, reader, writer):
        self.connections.add(asyncio.current_task())
        try:
            with closing(writer), suppress(*DISCONNECT_ERRORS):
                while await self._pass_on(reader, writer):
                    pass
        finally:
            self.connections.remove(asyncio.current_task())

    async def _pass_on(self, reader, writer):
        """Forward one request, and return whether the connection stays open."""
        head, body = await message(reader)
        fault = None
        if MARK.encode() in head:
            fault, self._fault = self._fault, None
        if fault in REFUSALS:
            writer.write(REFUSALS[fault])
            return False
        if fault == PAUSED:
            if not self._resumed.is_set():
                self._late_delivery = asyncio.create_task(self._ask_late(head, body))
            await reader.read()  # until the client gives up
            return False
        if b"index=" in head:
            answer = await self._ask_while_open(reader, head, body)
        else:
            answer = await self._forward(head, body)
        writer.write(DAMAGES[fault](answer) if fault else answer)
        return not fault

    async def _forward(self, head, body):
        self.delivered.append((*head.decode().split()[:2], body))
        reader, writer = await asyncio.open_connection(*self._agent)
        with closing(writer):
            writer.write(head + body)
            return b"".join(await message(reader))

    async def _ask_late(self, head, body):
        await self._resumed.wait()
        await self._forward(head, body)

    async def _ask_while_open(self, reader, head, body):
        """Send a request to the agent, and cancel it if the client disconnects during a blocking query."""
        tasks = forward_task, _ = asyncio.create_task(self._forward(head, body)), asyncio.create_task(reader.read(1))
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if forward_task.cancelled():
            raise ConnectionResetError
        return forward_task.result()
