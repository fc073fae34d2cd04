"""Loads for one lock, whose clients run in virtual time against an embedded agent."""

import asyncio
import random
import re
from contextlib import suppress

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.durations import to_seconds
from pyconsul_agent.api.locking.holds import LockHold, LockSettings
from pyconsul_agent.api.locking.semaphores import SemaphoreHold
from pyconsul_agent.api.transport import query_parameter

WRITE_S = 0.003
READ_S = 0.001
REQUESTS_PER_S = 40


class Process(Caller):
    """A client with its own queue. Its requests and blocking queries take only virtual time."""

    def __init__(self, agent, written, read_s=READ_S):
        self._agent = agent
        self._written = written
        self._read_s = read_s

    def now(self):
        return asyncio.get_running_loop().time()

    async def send(self, method, target, body=b"", timeout_s=None, token=None):
        if method == "GET":
            reply = await self._read(target)
            await asyncio.sleep(self._read_s)
            return reply
        await asyncio.sleep(WRITE_S)
        reply = self._agent.send(method, target, body)
        if target.startswith("/v1/kv/"):
            self._written.set()
            self._written.clear()
        return reply

    async def _read(self, target):
        plain_target = re.sub(r"&(index|wait)=[^&]*", "", target)
        reply = self._agent.send("GET", plain_target)
        if index := query_parameter(target, "index"):
            with suppress(TimeoutError):
                async with asyncio.timeout(to_seconds(query_parameter(target, "wait"))):
                    while reply.index <= int(index):
                        await self._written.wait()
                        reply = self._agent.send("GET", plain_target)
        return reply

    async def take_turn(self, slots, work_s, timeout_s=None):
        """Hold a semaphore, or a lock if `slots` is None, and return the wait for it. Raises LockTimeout."""
        settings = LockSettings("test", timeout_s=timeout_s)
        hold = SemaphoreHold(self, "pool", slots, b"", settings) if slots else LockHold(self, "job", b"", settings)
        started_at = self.now()
        await hold.acquire()
        wait_s = self.now() - started_at
        await asyncio.sleep(work_s)
        await hold.release()
        return wait_s


async def request_waits(agent, slots, count, work_s=0.005):
    """Return the waits of requests that arrive at random in one process."""
    process = Process(agent, asyncio.Event())
    arrivals = random.Random(1)
    requests = []
    for _ in range(count):
        requests.append(asyncio.create_task(process.take_turn(slots, work_s, timeout_s=2)))
        await asyncio.sleep(arrivals.expovariate(REQUESTS_PER_S))
    return await asyncio.gather(*requests)


async def second_process_waits(agent, slots, count, work_s):
    """Return the waits of a second process while the first one's queue never empties.

    The second process learns of each release later, so it loses every race.
    """
    written = asyncio.Event()
    first = Process(agent, written)
    second = Process(agent, written, read_s=2 * READ_S)
    waits = []

    async def keep_busy():
        while len(waits) < count:
            await first.take_turn(slots, work_s)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(6):
            tasks.create_task(keep_busy())
        for _ in range(count):
            await asyncio.sleep(0.05 + 2 * work_s)
            waits.append(await second.take_turn(slots, work_s, timeout_s=1000 * work_s))
    return waits
