"""A simulated process: a group of tasks that can be paused, resumed, killed and restarted with the same disk."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from pyconsul_agent.env.base import Env
from pyconsul_agent.sim.env import WorldView, make_env
from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.loop import discard_task
from pyconsul_agent.sim.owner import CURRENT_OWNER, Owner, ProcessState

MainFunction = Callable[[Env], Coroutine[Any, Any, object]]


class ProcessKilled(Exception):
    """The process exited before the call returned."""


class SimProcess:
    """Runs `main(env)` on a host. Each start creates a new `Owner` and a new `Env`."""

    def __init__(
        self, world: WorldView, host: SimHost, main: MainFunction, *, name: str, environ: dict[str, str] | None = None
    ) -> None:
        self.name = name
        self.host = host
        self.start_count = 0
        self.leftovers: list[str] = []
        """The tasks and sockets that were still open when `main` returned, across all runs."""
        self.env: Env
        self._world = world
        self._main = main
        self._environ = environ
        self._owner: Owner | None = None
        self._context: contextvars.Context
        self._task: asyncio.Task[object] | None = None
        self._exit_future: asyncio.Future[None]
        self._error: BaseException | None = None
        self._pending_calls: dict[asyncio.Future[Any], None] = {}
        self._clean_exits: list[Owner] = []

    def exited_cleanly(self, owner: Owner) -> bool:
        """Return whether the given run exited without being killed, and so had a chance to clean up."""
        return owner in self._clean_exits

    @property
    def running(self) -> bool:
        """Whether the process has started and not yet exited. This is also True while it is paused."""
        return self._owner is not None and not self._owner.dead

    @property
    def paused(self) -> bool:
        return self._owner is not None and self._owner.state is ProcessState.PAUSED

    def pending_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks of the current run."""
        return self._owner.pending_tasks() if self._owner is not None else []

    def start(self) -> None:
        """Start the process. It must not be running already, and its host must be powered on."""
        assert not self.running, f"{self.name} is already running"
        self.start_count += 1
        self._error = None
        self._owner = Owner(f"{self.name}#{self.start_count}")
        self._exit_future = self._world.loop.create_future()
        self._context = contextvars.Context()
        self._context.run(CURRENT_OWNER.set, self._owner)
        rng = self._world.draw(f"env/{self._owner.name}")
        self.env = self._context.run(make_env, self._world, self.host, rng=rng, environ=self._environ)
        self._task = self._world.loop.create_task(self._main(self.env), name=self._owner.name, context=self._context)
        self._task.add_done_callback(self._on_main_done, context=contextvars.Context())

    def _on_main_done(self, task: asyncio.Task[object]) -> None:
        owner = self._owner
        assert owner is not None
        if task.cancelled():
            self._error = asyncio.CancelledError()
        else:
            self._error = task.exception()
            if self._error is not None:
                self._world.report(f"process {owner.name} failed with {self._error!r}", self._error)
        self.leftovers += [f"{owner.name}: task {leftover!r}" for leftover in owner.pending_tasks()]
        self.leftovers += [f"{owner.name}: {leftover!r}" for leftover in self._world.network.sockets_of(owner)]
        self._clean_exits.append(owner)
        self._finish_run(power_loss=False)

    def kill(self, *, power_loss: bool = False) -> None:
        """Kill the process as SIGKILL would. Its cleanup code has no effect, and its sockets are closed.

        With `power_loss`, peers are not notified that the sockets closed; see `World.power_off`.
        """
        if self.running:
            assert CURRENT_OWNER.get() is not self._owner, "a process cannot kill itself"
            self._finish_run(power_loss=power_loss)

    def _finish_run(self, *, power_loss: bool) -> None:
        owner = self._owner
        assert owner is not None
        owner.state = ProcessState.DEAD
        owner.held.clear()
        self._world.network.kill_owner(owner, power_loss=power_loss)
        for task in owner.pending_tasks():
            self._context.run(discard_task, task)
        owner.forget_tasks()
        for call in list(self._pending_calls):
            if not call.done():
                call.set_exception(ProcessKilled(owner.name))
        self._pending_calls.clear()
        if not self._exit_future.done():
            self._exit_future.set_result(None)

    def pause(self) -> None:
        """Pause the process as SIGSTOP would. Its sockets keep receiving data until their buffers are full."""
        assert self._owner is not None and not self._owner.dead
        self._owner.state = ProcessState.PAUSED

    def resume(self) -> None:
        """Resume the process as SIGCONT would. Timers that became due during the pause fire immediately."""
        if self._owner is not None and self._owner.state is ProcessState.PAUSED:
            self._owner.state = ProcessState.RUNNING
            self._world.loop.release(self._owner)

    def stall(self, seconds: float) -> None:
        """Pause the process for the given time, as if a long computation were blocking its event loop."""
        owner = self._owner
        self.pause()

        def wake() -> None:
            if self._owner is owner:
                self.resume()

        self._world.loop.call_later(seconds, wake)

    def restart(self) -> None:
        """Kill the process if it is running, and start it again with the same disk."""
        self.kill()
        self.start()

    async def wait(self) -> None:
        """Wait until the process exits or is killed. Re-raises any exception from `main`."""
        await asyncio.shield(self._exit_future)
        if self._error is not None:
            raise self._error

    async def call[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Run `function()` inside the process and return its result. Raises ProcessKilled if the process dies."""
        if not self.running:
            raise ProcessKilled(self.name)
        outcome: asyncio.Future[T] = self._world.loop.create_future()
        self._pending_calls[outcome] = None

        async def inside() -> None:
            try:
                result = await function()
            except Exception as error:  # pass it to the caller outside the process
                if not outcome.done():
                    outcome.set_exception(error)
            else:
                if not outcome.done():
                    outcome.set_result(result)

        task = self._world.loop.create_task(inside(), context=self._context.copy())
        try:
            return await outcome
        finally:
            self._pending_calls.pop(outcome, None)
            if not task.done() and self.running:
                task.cancel()
