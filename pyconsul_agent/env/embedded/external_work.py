"""Makes a fast-forwarded clock wait for work outside the event loop: threads, child processes, other servers.

Otherwise, a check whose server responds within a millisecond would time out, because the clock would advance by hours
while it waits.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from pyconsul_agent.env.base import Blocking, Env, Net, Process, ProcessResult, Resolver, Worker
from pyconsul_agent.env.embedded.loop_thread import FastForwardLoop
from pyconsul_agent.primitives.record import replace


def track_external_work(env: Env, loop: FastForwardLoop) -> Env:
    """Return a copy of `env` whose external work makes the loop's fast-forwarded clock wait."""
    return replace(
        env,
        blocking=_TrackedBlocking(env.blocking, loop),
        process=_TrackedProcess(env.process, loop),
        resolver=_TrackedResolver(env.resolver, loop),
        user_resolver=_TrackedResolver(env.user_resolver, loop),
        user_net=_TrackedNet(env.user_net, loop),
    )


async def _hold_clock_during[T](loop: FastForwardLoop, awaitable: Awaitable[T]) -> T:
    is_done = False
    loop.wait_for(lambda: is_done)
    try:
        return await awaitable
    finally:
        is_done = True


class _TrackedWorker:
    def __init__(self, worker: Worker, loop: FastForwardLoop) -> None:
        self._worker = worker
        self._loop = loop

    async def __call__[T](self, function: Callable[[], T]) -> T:
        return await _hold_clock_during(self._loop, self._worker(function))

    async def close(self) -> None:
        await _hold_clock_during(self._loop, self._worker.close())


class _TrackedBlocking(_TrackedWorker):
    def __init__(self, blocking: Blocking, loop: FastForwardLoop) -> None:
        super().__init__(blocking, loop)
        self._blocking = blocking

    def worker(self, name: str, *, queue_max: int = 64, may_abandon: bool = False) -> Worker:
        return _TrackedWorker(self._blocking.worker(name, queue_max=queue_max, may_abandon=may_abandon), self._loop)


class _TrackedProcess:
    def __init__(self, process: Process, loop: FastForwardLoop) -> None:
        self._process = process
        self._loop = loop

    async def run(self, arguments: Sequence[str], **options: Any) -> ProcessResult:
        return await _hold_clock_during(self._loop, self._process.run(arguments, **options))


class _TrackedResolver:
    def __init__(self, resolver: Resolver, loop: FastForwardLoop) -> None:
        self._resolver = resolver
        self._loop = loop

    async def resolve(self, host: str) -> list[str]:
        return await _hold_clock_during(self._loop, self._resolver.resolve(host))


class _TrackedNet:
    """Makes the clock wait until outgoing connections close. Incoming connections follow the agent's time."""

    def __init__(self, net: Net, loop: FastForwardLoop) -> None:
        self._net = net
        self._loop = loop
        self.listen = net.listen
        self.listen_unix = net.listen_unix
        self.datagrams = net.datagrams
        self.serve_udp = net.serve_udp
        self.join_multicast = net.join_multicast

    async def connect(self, *args: Any, **options: Any) -> Any:
        transport, protocol = await _hold_clock_during(self._loop, self._net.connect(*args, **options))
        self._loop.wait_for(transport.is_closing)
        return transport, protocol

    async def connect_unix(self, *args: Any) -> Any:
        transport, protocol = await _hold_clock_during(self._loop, self._net.connect_unix(*args))
        self._loop.wait_for(transport.is_closing)
        return transport, protocol
