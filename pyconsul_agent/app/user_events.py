"""Handles the user events that arrive by gossip, including requests for remote execution."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.agent.events import REMOTE_EXEC, Event, Events
from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.runtime.gossip.listeners import USER_EVENT_PREFIX
from pyconsul_agent.structs.member import UserEvent


class UserEventHandler:
    """Stores each user event in `events`.

    `start_remote_exec` starts a remote execution, and is None if that is disabled.
    """

    def __init__(self, events: Events, start_remote_exec: Callable[[Event], object] | None, log: Log) -> None:
        self._events = events
        self._start_remote_exec = start_remote_exec
        self._log = log

    def handle(self, event: UserEvent) -> None:
        """Handle one gossip event. Malformed events are logged and dropped."""
        if not event.name.startswith(USER_EVENT_PREFIX):
            return
        try:
            new_event = self._events.ingest(event)
        except DecodeError as error:
            self._log.warn("user event ignored", name=event.name, error=str(error))
            return
        if new_event is None:
            return
        # Servers authorize the event's outer name, not the one in its payload.
        if new_event.name == REMOTE_EXEC and event.name == USER_EVENT_PREFIX + REMOTE_EXEC:
            self._on_remote_exec(new_event)
        else:
            self._log.debug("new event", event_name=new_event.name, event_id=new_event.id)

    def _on_remote_exec(self, event: Event) -> None:
        if self._start_remote_exec is None:
            self._log.info("ignoring remote exec event, disabled.", event_id=event.id)
        else:
            self._start_remote_exec(event)
