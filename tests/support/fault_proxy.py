"""An HTTP proxy before an agent that does one fault to one request, and notes what has reached the agent."""

import asyncio
import re
from contextlib import closing, suppress

from pyconsul_agent.interfaces.http.server.rendering import TOO_MANY

MARK = "the-faulty-request"
GONE = (asyncio.IncompleteReadError, ConnectionError)


def failure(text):
    return b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: %d\r\n\r\n%s" % (len(text), text)


REFUSALS = {"dropped-before": b"", "429": TOO_MANY, "no-leader": failure(b"No cluster leader")}
"""What the client gets, and then the end of the connection, while the agent gets nothing."""
DAMAGES = {
    "dropped-unanswered": lambda answer: b"",
    "dropped-in-head": lambda answer: answer[:20],
    "dropped-in-body": lambda answer: answer[:-1],
    "dropped-after": lambda answer: answer,
    "leader-lost": lambda answer: failure(b"raft apply failed: leadership lost while committing log"),
}
"""What it gets of the agent's answer."""
PAUSED = "paused"
"""The agent gets the request at `resume`."""


async def message(reader):
    """A request or an answer: its head and its body."""
    head = await reader.readuntil(b"\r\n\r\n")
    assert b"chunked" not in head.lower(), "only bodies of a stated length are passed on"
    length = re.search(rb"(?i)\ncontent-length: *(\d+)", head)
    return head, await reader.readexactly(int(length[1]) if length else 0)


class FaultProxy:
    """`async with FaultProxy(agent.http) as proxy`, in the event loop of the test."""

    def __init__(self, agent):
        self.delivered = []
        """Method, target and body of each request that the agent got."""
        self.connections = set()
        """The task of each open one. Once its client has gone, nothing else keeps it from the collector."""
        self._agent = agent
        self._fault = None
        self._resumed = asyncio.Event()
        self._late = None

    async def __aenter__(self):
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._listener.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._listener.close()

    def arm(self, fault):
        """Do the fault to the first request that has the token which this returns. An agent without ACLs ignores it."""
        self._fault = fault
        return MARK

    async def resume(self):
        """Return when the agent has answered the request that was held up. One that has not come yet never will."""
        self._resumed.set()
        if self._late is not None:
            await self._late

    async def _serve(self, reader, writer):
        self.connections.add(asyncio.current_task())
        try:
            with closing(writer), suppress(*GONE):
                while await self._pass_on(reader, writer):
                    pass
        finally:
            self.connections.remove(asyncio.current_task())

    async def _pass_on(self, reader, writer):
        """One request. Whether its connection stays open."""
        head, body = await message(reader)
        fault = None
        if MARK.encode() in head:
            fault, self._fault = self._fault, None
        if fault in REFUSALS:
            writer.write(REFUSALS[fault])
            return False
        if fault == PAUSED:
            if not self._resumed.is_set():
                self._late = asyncio.create_task(self._ask_late(head, body))
            await reader.read()  # until the client gives up
            return False
        if b"index=" in head:
            answer = await self._ask_while_open(reader, head, body)
        else:
            answer = await self._ask(head, body)
        writer.write(DAMAGES[fault](answer) if fault else answer)
        return not fault

    async def _ask(self, head, body):
        self.delivered.append((*head.decode().split()[:2], body))
        reader, writer = await asyncio.open_connection(*self._agent)
        with closing(writer):
            writer.write(head + body)
            return b"".join(await message(reader))

    async def _ask_late(self, head, body):
        await self._resumed.wait()
        await self._ask(head, body)

    async def _ask_while_open(self, reader, head, body):
        """A blocking query ends with its client's connection."""
        tasks = asked, _ = asyncio.create_task(self._ask(head, body)), asyncio.create_task(reader.read(1))
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if asked.cancelled():
            raise ConnectionResetError
        return asked.result()
