"""The leader's status record for each peering stream. It is kept in memory, and is lost when the leader changes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.env.base import Clock
from pyconsul_agent.structs.base import GoTime, to_go_time
from pyconsul_agent.structs.peering import StreamStatus

CAUSE_CHARACTERS_MAX = 500
STORE_DURATION_S_MAX = 30.0


class LinkStatus:
    """The state of the connection to one peer. It is up from a stream's first message until that stream ends."""

    def __init__(self, name: str, imported_services: tuple[str, ...], clock: Clock, log: Log) -> None:
        self.changed = Notifier()
        self.is_up = False
        self.cause = ""
        """The reason why the last stream or connection attempt failed, or an empty string if none has."""
        self.problem: str | None = None
        """A description of any error that persists while the stream is connected."""
        self.imported = imported_services
        self.is_listed = False
        """Whether the peer has sent its service list.

        Until then, `imported_services` lists the services already stored.
        """
        self.exported: tuple[str, ...] = ()
        self._has_duplicate = False
        self._name = name
        self._clock = clock
        self._log = log
        self._state_since = self._now()
        self._last_contact_at = clock.monotonic()
        self._storing_since: float | None = None
        self._last_heartbeat: GoTime | None = None
        self._last_receive: GoTime | None = None
        self._last_send: GoTime | None = None

    def record_received(self, *, is_heartbeat: bool, is_response: bool) -> None:
        """Record that a message was received from the peer."""
        self._last_contact_at = self._clock.monotonic()
        if is_heartbeat:
            self._last_heartbeat = self._now()
        if is_response:
            self._last_receive = self._now()
        if not self.is_up:
            self.is_up = True
            self.cause = ""
            self._state_since = self._now()
            self._log.info("connected to a cluster peer", peer=self._name)
            self.changed.notify()

    def record_applied(self, imported_services: tuple[str, ...] | None) -> None:
        """Record the list of services that the peer exports, once it has been received."""
        if imported_services is not None and not (self.is_listed and imported_services is self.imported):
            self.imported = imported_services
            self.is_listed = True
            self.changed.notify()

    @contextmanager
    def storing(self) -> Iterator[None]:
        """Record that an update from the peer is being written."""
        self._storing_since = self._clock.monotonic()
        try:
            yield
        finally:
            self._storing_since = None

    def is_stalled(self) -> bool:
        """Return whether imports are outdated because this cluster's writes do not finish, as with a hung disk."""
        return self._storing_since is not None and self._clock.monotonic() - self._storing_since > STORE_DURATION_S_MAX

    def record_sent(self) -> None:
        """Record that a message was sent to the peer."""
        self._last_send = self._now()

    def record_failure(self, cause: str) -> None:
        """Note that a stream has ended, or could not be opened. A repeated cause is logged once."""
        cause = sanitize_peer_text(cause)
        if cause != self.cause:
            self._log.warn("no connection to a cluster peer", peer=self._name, cause=cause)
        if self.is_up:
            self._state_since = self._now()
        self.is_up = False
        self.is_listed = False
        self.cause = cause
        self.problem = None
        self.changed.notify()

    def record_duplicate(self) -> None:
        """Note that a second cluster has dialed with this peering's secret. This is logged once."""
        if not self._has_duplicate:
            self._has_duplicate = True
            self._log.warn(
                "refused a second cluster that has a peering's secret, such as a restored copy", peer=self._name
            )

    def silent_s(self) -> float:
        """Return the seconds since this leader last heard from the peer."""
        return self._clock.monotonic() - self._last_contact_at

    def status(self, cause: str) -> StreamStatus:
        """Return the status as the API shows it."""
        return StreamStatus(
            imported_services=self.imported or None,
            exported_services=self.exported or None,
            last_heartbeat=self._last_heartbeat,
            last_receive=self._last_receive,
            last_send=self._last_send,
            cause=cause,
            since=self._state_since,
        )

    def _now(self) -> GoTime:
        return to_go_time(self._clock.wall_ns())


def sanitize_peer_text(text: str) -> str:
    """Sanitize untrusted text from a peer into one short, printable line."""
    return "".join(character if character.isprintable() else " " for character in text[:CAUSE_CHARACTERS_MAX])
