"""Tracks the simulated process that owns each callback.

asyncio copies the current `contextvars` context into every task and callback handle. A simulated process's root task
starts in a context in which `CURRENT_OWNER` is set, so everything it spawns inherits that value. This lets the loop
hold back the callbacks of a paused process and drop those of a dead one.
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
from typing import Any

PRUNE_TASKS_MIN = 64


class ProcessState(enum.Enum):
    """A process state, which determines whether the loop runs, holds back or drops the process's callbacks."""

    RUNNING = "running"
    PAUSED = "paused"  # held until it runs again
    DEAD = "dead"  # dropped


class Owner:
    """One run of a simulated process, from start to exit. A restarted process gets a new owner."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.state = ProcessState.RUNNING
        self.held: list[asyncio.Handle] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._prune_threshold = PRUNE_TASKS_MIN

    @property
    def dead(self) -> bool:
        return self.state is ProcessState.DEAD

    def adopt(self, task: asyncio.Task[Any]) -> None:
        """Track a task so that it can be discarded when the process dies."""
        self._tasks[task] = None
        if len(self._tasks) >= self._prune_threshold:
            self._tasks = {task: None for task in self._tasks if not task.done()}
            self._prune_threshold = max(PRUNE_TASKS_MIN, 2 * len(self._tasks))

    def pending_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks, oldest first."""
        return [task for task in self._tasks if not task.done()]

    def forget_tasks(self) -> None:
        """Drop the references to the tasks after they have been discarded."""
        self._tasks.clear()


CURRENT_OWNER: contextvars.ContextVar[Owner | None] = contextvars.ContextVar("sim_owner", default=None)


def is_dead(owner: Owner | None) -> bool:
    """Return whether the owner has died, in which case its code must have no further effects."""
    return owner is not None and owner.dead
