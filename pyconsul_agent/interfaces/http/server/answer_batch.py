"""Batches the writes of HTTP responses that are ready at the same time.

Making several answers and then writing them costs less processor time than a system call after each; for answers that
are only repeated it does not. A connection is busy until its answer is written, so no later answer overtakes it.
"""

from __future__ import annotations

import asyncio

from pyconsul_agent.env.inline import Pending
from pyconsul_agent.env.log import Log
from pyconsul_agent.interfaces.http.server.forwarded import Done

ANSWERS_MAX = 12
"""So many leave before the turn of the loop is over: their clients go on while more requests are read here."""


class AnswerBatch:
    """Collects one HTTP server's finished responses until they are written together."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._unsent: list[tuple[Done, bytes]] = []

    def add(self, done: Done, answer: bytes) -> None:
        """`done` gets the answer after this call, in the next turn of the loop at the latest."""
        if len(self._unsent) >= ANSWERS_MAX:
            self._send()
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send)
        self._unsent.append((done, answer))

    def its_turn(self, loop: asyncio.AbstractEventLoop) -> Pending[object]:
        """For a job that writes its answer itself: ends when the group is written."""
        turn: Pending[object] = Pending(loop)
        self.add(turn.set, b"")
        return turn

    def _send(self) -> None:
        answers, self._unsent = self._unsent, []
        for done, answer in answers:
            try:
                done(answer)
            except Exception as error:  # a fault of one connection must not leave the others without their answers
                self._log.error("Request failed", error=f"{type(error).__name__}: {error}")
