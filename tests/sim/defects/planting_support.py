"""Stands in for unknown bugs: raises an error inside a task of a simulated agent."""

import asyncio
import re

WRAPPERS = ("Supervisor.", "run_vital", "_run_duty")


class Planted(Exception):
    """An error that no code expects."""


def label_of(task):
    """Return a task's name, without numbers, and the function that does its work. A paused task has another one."""
    coroutine = task.get_coro()
    while coroutine.__qualname__.startswith(WRAPPERS) and coroutine.cr_await is not None:
        coroutine = coroutine.cr_await
    return re.sub(r"[- ]?\S*\d\S*", "", task.get_name()), coroutine.__qualname__


def tasks_of(node):
    """Return the agent's tasks, without those of requests and of the simulated process around it."""
    tasks = [task for task in node.process.pending_tasks() if isinstance(task, asyncio.Task)]
    return [task for task in tasks if task.get_coro().__qualname__ not in ("Node._main", "Event.wait")]


async def plant(task):
    """Raise an error where the task waits."""
    while task._fut_waiter is None or task._fut_waiter.done():
        await asyncio.sleep(0.001)
    task._fut_waiter.set_exception(Planted("planted"))
    await asyncio.sleep(0.1)


async def plant_in(node, name):
    """Raise an error in the agent's task of this name."""
    await plant(next(task for task in tasks_of(node) if task.get_name() == name))


def take_planted(cluster):
    """Remove and return the records of planted errors. Any other defect stays, and fails the test."""
    planted_lines = [line for line in cluster.bug_log_lines if "Planted" in line]
    cluster.bug_log_lines[:] = [line for line in cluster.bug_log_lines if line not in planted_lines]
    return planted_lines
