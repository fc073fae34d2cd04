"""The simulated world: one seed, one loop, one network, hosts with disks, processes.

::

    with World(seed=7) as world:
        server = world.process("10.0.0.1", main)      # async def main(env: Env)
        world.run(scenario(world))
        print(world.digest())
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import random
import traceback
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, Self

from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.loop import STEPS_MAX, TIME_MAX_S, SimError, SimLoop, discard_task
from pyconsul_agent.sim.net import LinkOptions, SimNetwork
from pyconsul_agent.sim.process import MainFunction, SimProcess


class UnhandledErrors(SimError):
    """The simulation had unhandled asyncio errors, or a process exited with an exception."""


class World:
    """A simulation's event loop, network and processes. Use it as a context manager, or call `close`."""

    def __init__(
        self,
        seed: int,
        *,
        shuffle: bool = True,
        link: LinkOptions | None = None,
        steps_max: int = STEPS_MAX,
        time_max_s: float = TIME_MAX_S,
    ) -> None:
        self.seed = seed
        self.random = self.draw("world")
        """The random generator for the scenario's own choices."""
        self.loop = SimLoop(
            self.draw("loop"), shuffle=shuffle, steps_max=steps_max, time_max_s=time_max_s, collect_garbage=True
        )
        self.loop.set_exception_handler(self._on_loop_error)
        self.network = SimNetwork(self.loop, self.draw("network"), draw=self.draw, link=link)
        self.processes: list[SimProcess] = []
        self.errors: list[str] = []
        """Descriptions of unhandled errors, which make `run` raise. Clear this list if the errors are expected."""
        self._first_error: BaseException | None = None

    def draw(self, name: str) -> random.Random:
        """Return a separate seeded generator for each name, so that extra draws from one do not affect the others."""
        return random.Random(f"{self.seed}/{name}")  # noqa: S311 - a simulation

    def host(self, host: str | SimHost) -> SimHost:
        """Return the machine with this name or address, creating it if necessary."""
        return self.network.find(host)

    def process(
        self,
        host: str | SimHost,
        main: MainFunction,
        *,
        name: str | None = None,
        environ: dict[str, str] | None = None,
        start: bool = True,
    ) -> SimProcess:
        """Create a process on a host, and start it unless `start` is False. Process names must be unique."""
        machine = self.host(host)
        process = SimProcess(self, machine, main, name=name or machine.name, environ=environ)
        if any(other.name == process.name for other in self.processes):
            raise ValueError(f"process {process.name} exists")
        self.processes.append(process)
        if start:
            process.start()
        return process

    def pause(self, host: str | SimHost) -> None:
        """Pause all running processes on a machine."""
        for process in self.processes:
            if process.host is self.host(host) and process.running:
                process.pause()

    def resume(self, host: str | SimHost) -> None:
        """Resume all paused processes on a machine."""
        for process in self.processes:
            if process.host is self.host(host):
                process.resume()

    def power_off(self, host: str | SimHost) -> None:
        """Cut a machine's power, killing its processes without notifying peers. Unsynced disk data may be lost."""
        machine = self.host(host)
        for process in self.processes:
            if process.host is machine:
                process.kill(power_loss=True)
        machine.disk.crash()
        self.network.set_up(machine, False)

    def power_on(self, host: str | SimHost) -> None:
        """Power a machine back on. Its processes must be started separately."""
        self.network.set_up(host, True)

    # --- running ------------------------------------------------------------------------------------------------------

    def run[T](self, scenario: Coroutine[Any, Any, T]) -> T:
        """Run until `scenario` finishes. Raises its exception or UnhandledErrors. Call it again to continue."""
        was_gc_enabled = gc.isenabled()
        gc.disable()
        try:
            result = self.loop.run_until_complete(scenario)
        finally:
            if was_gc_enabled:
                gc.enable()
        if self.errors:
            raise UnhandledErrors("\n".join(self.errors)) from self._first_error
        return result

    def leftovers(self) -> list[str]:
        """List the tasks and sockets leaked by the scenario or by processes that have exited."""
        tasks = sorted(asyncio.all_tasks(self.loop), key=lambda task: task.get_name())
        owned_tasks = {task for process in self.processes for task in process.pending_tasks()}
        leftovers = [f"task {task!r}" for task in tasks if task not in owned_tasks]
        leftovers += [f"socket {socket!r}" for socket in self.network.sockets_of(None)]
        for process in self.processes:
            leftovers += process.leftovers
        return leftovers

    def report(self, text: str, error: BaseException | None = None) -> None:
        """Record an unhandled error."""
        self.errors.append(text)
        self._first_error = self._first_error or error

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        detail = "".join(traceback.format_exception(error)) if error is not None else ""
        self.report(f"{context.get('message')}\n{detail}".rstrip(), error)

    def digest(self) -> str:
        """Return the hexadecimal SHA-256 digest of all network deliveries and timers so far."""
        total = self.loop.digest.copy()
        total.update(self.network.digest())
        total.update(str(self.loop.steps).encode())
        return hashlib.sha256(total.digest()).hexdigest()

    def close(self) -> None:
        """Kill all processes, discard the remaining tasks and close the loop."""
        if self.loop.is_closed():
            return
        # Cleanup code in dead processes may ask asyncio for the loop, and must not get or create a real one.
        asyncio._set_running_loop(self.loop)
        try:
            for process in self.processes:
                process.kill()
            for task in sorted(asyncio.all_tasks(self.loop), key=lambda task: task.get_name()):
                discard_task(task)
        finally:
            asyncio._set_running_loop(None)
        self.loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, exc_traceback: TracebackType | None
    ) -> None:
        self.close()
