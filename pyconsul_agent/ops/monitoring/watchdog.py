"""Records the monitoring tasks that have died, because their silence would otherwise look like health."""

from __future__ import annotations

from collections.abc import Awaitable, Callable


class Watchdog:
    """Runs a server's monitoring tasks. The heartbeat and the findings read `dead_tasks`."""

    def __init__(self) -> None:
        self.dead_tasks: set[str] = set()

    async def run(self, name: str, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task, and record its name if it raises an error."""
        try:
            await task()
        except Exception:  # top-level handler for this task; its owner logs the error
            self.dead_tasks.add(name)
            raise
