"""Builds an `Env` from simulated components for one process on one host."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Env, InterfaceAddress, KillCallback, ProcessResult, Worker
from pyconsul_agent.errors import NetError
from pyconsul_agent.sim.disk import SimDisk, SimFiles
from pyconsul_agent.sim.host import LOOPBACK, SimHost, is_loopback
from pyconsul_agent.sim.loop import SimLoop, deliver_outcome
from pyconsul_agent.sim.net import SimNetwork
from pyconsul_agent.sim.owner import CURRENT_OWNER, Owner, is_dead

WALL_START_NS = 1_767_225_600 * 10**9
"""The initial wall-clock time on every host: 2026-01-01 UTC."""

BOOTTIME_OFFSET_S = 500.0
SYNC_POLL_S = 0.25
DNS_LOOKUP_S = 0.002
DNS_TIMEOUT_S = 20.0


class SimClock:
    """Implements `env.base.Clock` in virtual time. The wall clock is offset by `host.wall_offset_s`."""

    def __init__(self, loop: SimLoop, host: SimHost) -> None:
        self._loop = loop
        self._host = host

    def monotonic(self) -> float:
        return self._loop.time()

    def lag(self, due_at: float) -> float:
        return max(self._loop.time() - due_at, 0.0)

    def boottime(self) -> float:
        return self._loop.time() + BOOTTIME_OFFSET_S

    def wall_ns(self) -> int:
        return WALL_START_NS + round((self._loop.time() + self._host.wall_offset_s) * 1e9)


class SimWorker:
    """Implements `env.base.Worker` by running jobs sequentially, each at a single instant of virtual time.

    Running a job and delivering its result are separate events, so a process can be killed between them. A job that
    syncs a slow or hung `disk` blocks the worker between those events.
    """

    def __init__(self, loop: SimLoop, queue_max: int, disk: SimDisk | None = None) -> None:
        self._loop = loop
        self._disk = disk
        self._queue_slots = asyncio.Semaphore(queue_max)
        self._jobs: deque[Callable[[], None]] = deque()
        self._idle = asyncio.Event()
        self._idle.set()
        self._closed = False

    async def __call__[T](self, function: Callable[[], T]) -> T:
        if self._closed:
            raise RuntimeError("the worker is closed")
        await self._queue_slots.acquire()
        future: asyncio.Future[T] = self._loop.create_future()

        def run() -> None:
            if future.done():  # the caller was cancelled before the job began
                self._finish_job(future, None, None)
                return
            disk = self._disk
            syncs_before = disk.syncs if disk else 0
            try:
                result = function()
            except Exception as error:  # like a real thread, pass any exception to the caller
                self._loop.call_later(self._loop.job_delay(), self._finish_job, future, None, error)
            else:
                if disk and disk.sync_delay_s and disk.syncs > syncs_before:
                    self._wait_for_syncs(disk, disk.syncs - syncs_before, self._loop.time(), future, result)
                else:
                    self._loop.call_later(self._loop.job_delay(), self._finish_job, future, result, None)

        self._jobs.append(run)
        if self._idle.is_set():
            self._idle.clear()
            self._start_next_job()
        return await future

    def _wait_for_syncs[T](
        self, disk: SimDisk, count: int, started_at: float, future: asyncio.Future[T], result: T
    ) -> None:
        """Finish a job after the delay of its syncs. It polls, because the disk may recover in the meantime."""
        left_s = started_at + count * disk.sync_delay_s - self._loop.time()
        if left_s > SYNC_POLL_S:
            self._loop.call_later(SYNC_POLL_S, self._wait_for_syncs, disk, count, started_at, future, result)
        else:
            self._loop.call_later(max(left_s, 0.0), self._finish_job, future, result, None)

    def _start_next_job(self) -> None:
        self._loop.call_later(self._loop.job_delay(), self._jobs[0])

    def _finish_job[T](self, future: asyncio.Future[T], result: T | None, error: Exception | None) -> None:
        self._jobs.popleft()
        self._queue_slots.release()
        deliver_outcome(future, result, error)
        if self._jobs:
            self._start_next_job()
        else:
            self._idle.set()

    async def close(self) -> None:
        self._closed = True
        await self._idle.wait()


class SyncingWorker:
    """A worker that treats each job as a sync of `disk`, for simulated storage without files, such as the Raft log."""

    def __init__(self, worker: Worker, disk: SimDisk) -> None:
        self._worker = worker
        self._disk = disk

    async def __call__[T](self, function: Callable[[], T]) -> T:
        def synced() -> T:
            self._disk.syncs += 1
            return function()

        return await self._worker(synced)

    async def close(self) -> None:
        await self._worker.close()


class SimBlocking:
    """Implements `env.base.Blocking` with simulated worker threads."""

    def __init__(self, loop: SimLoop, disk: SimDisk | None = None) -> None:
        self._loop = loop
        self._disk = disk
        self._workers: list[SimWorker] = []
        self._shared_worker = self.worker("blocking")

    async def __call__[T](self, function: Callable[[], T]) -> T:
        return await self._shared_worker(function)

    def worker(self, name: str, *, queue_max: int = 64, may_abandon: bool = False) -> SimWorker:
        worker = SimWorker(self._loop, queue_max, self._disk)
        self._workers.append(worker)
        return worker

    async def close(self) -> None:
        for worker in self._workers:
            await worker.close()


class SimSubprocesses:
    """Implements `env.base.Process` by calling the functions registered in `host.commands`.

    A command is looked up by its full, space-separated command line, and then by its first word.
    """

    def __init__(self, host: SimHost) -> None:
        self._host = host

    async def run(
        self,
        arguments: Sequence[str],
        *,
        timeout_s: float,
        output_bytes_max: int,
        environment: dict[str, str] | None = None,
        stdin: bytes | None = None,
        on_output: Callable[[bytes], None] | None = None,
        separate_errors: bool = False,
        on_kill: KillCallback | None = None,
    ) -> ProcessResult:
        command = self._host.commands.get(" ".join(arguments)) or self._host.commands.get(arguments[0])
        if command is None:
            raise FileNotFoundError(2, "No such file or directory", arguments[0])
        try:
            async with timeout(timeout_s):
                exit_code, output = await command(arguments, stdin or b"")
        except TimeoutError:
            return ProcessResult(-9, b"", truncated=False, timed_out=True)
        if on_output is not None:
            on_output(output)
        return ProcessResult(
            exit_code, output[-output_bytes_max:], len(output) > output_bytes_max, output_total=len(output)
        )


class SimResolver:
    """Implements `env.base.Resolver` by looking up names in `SimNetwork.names`."""

    def __init__(self, network: SimNetwork) -> None:
        self._network = network

    async def resolve(self, host: str) -> list[str]:
        if host == "localhost":
            return [LOOPBACK]
        if ":" in host or host.replace(".", "").isdigit():
            return [host]
        if host in self._network.silent_names:
            await asyncio.sleep(DNS_TIMEOUT_S)
            raise NetError(f"lookup {host}: Temporary failure in name resolution")
        await asyncio.sleep(DNS_LOOKUP_S)
        addresses = self._network.names.get(host.lower().rstrip("."))
        if not addresses:
            raise NetError(f"lookup {host}: no such host")
        return sorted(addresses, key=lambda ip: ":" in ip)


class SimInterfaces:
    """Implements `env.base.Interfaces` with `lo` and one `ethN` interface for each of the host's addresses."""

    def __init__(self, host: SimHost) -> None:
        self._host = host

    def addresses(self) -> list[InterfaceAddress]:
        external_ips = [ip for ip in self._host.ips if not is_loopback(ip)]
        return [
            InterfaceAddress("lo", LOOPBACK, is_loopback=True),
            *(
                InterfaceAddress(f"eth{n}", ip, is_loopback=False, is_default_route=n == 0)
                for n, ip in enumerate(external_ips)
            ),
        ]

    def has_address(self, ip: str) -> bool:
        return self._host.owns(ip)


class WorldView(Protocol):
    """The part of a `world.World` that simulated processes use."""

    loop: SimLoop
    network: SimNetwork

    def draw(self, name: str) -> random.Random: ...
    def report(self, text: str, error: BaseException | None = None) -> None: ...


def make_env(
    world: WorldView, host: SimHost, *, rng: random.Random | None = None, environ: dict[str, str] | None = None
) -> Env:
    """Create an environment on `host` for the current process. Each process needs its own; `SimProcess` creates one."""
    owner: Owner | None = CURRENT_OWNER.get()
    rng = rng or world.draw(f"env/{host.name}")
    # Use a separate generator, so that generating an extra ID does not change the protocol's random choices.
    entropy = random.Random(rng.getrandbits(64))  # noqa: S311 - a simulation
    return Env(
        clock=SimClock(world.loop, host),
        random=rng,
        token_bytes=entropy.randbytes,
        net=world.network.host(host),
        user_net=world.network.host(host),
        files=SimFiles(host.disk, lambda: is_dead(owner)),
        process=SimSubprocesses(host),
        resolver=SimResolver(world.network),
        user_resolver=SimResolver(world.network),
        interfaces=SimInterfaces(host),
        blocking=SimBlocking(world.loop, host.disk),
        environ=dict(environ or {}),
        hostname=host.name,
    )
