"""Runs Celery beat on one host at a time. Start `celery --app with_celery_beat beat` on every host."""

import os
from contextlib import ExitStack
from typing import Any

from celery import Celery
from celery.beat import PersistentScheduler, ScheduleEntry

from pyconsul_agent import sync


class ElectedScheduler(PersistentScheduler):
    """A scheduler that sends tasks only on the leader.

    Every host tracks the schedule, so a new leader does not send a backlog.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._exits = ExitStack()
        super().__init__(*arguments, **options)

    def setup_schedule(self) -> None:
        super().setup_schedule()
        consul = self._exits.enter_context(sync.Consul())
        self._election = self._exits.enter_context(consul.election("beat"))

    def apply_entry(self, entry: ScheduleEntry, producer: Any = None) -> None:
        if self._election.is_leader:
            super().apply_entry(entry, producer)

    def close(self) -> None:
        """Leave the election. Celery calls this on SIGTERM."""
        self._exits.close()
        super().close()


app = Celery(broker=os.environ.get("BROKER_URL", "redis://127.0.0.1"))
app.conf.update(
    beat_scheduler="with_celery_beat:ElectedScheduler",
    beat_schedule={"report": {"task": "reports.send", "schedule": 0.5}},
)
