"""Rate limits for log lines that untrusted clients can trigger: all are logged at first, then progressively fewer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from pyconsul_agent.primitives.bounded import BoundedCache

WINDOW_S = 60.0
UNTHROTTLED_LINES_MAX = 10
FORGET_AFTER_S = 600.0
SUBJECTS_MAX = 1024


class ThrottledLog:
    """Throttles one kind of log line: each minute, it logs the first ten, then the 100th, the 1,000th and so on."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._window_start = 0.0
        self._count = 0

    def emit(self, write: Callable[..., None], message: str, **pairs: object) -> bool:
        """Log the message with `write` unless it is throttled, adding `count` after the first ten.

        Return whether it was logged.
        """
        if self._now() - self._window_start >= WINDOW_S:
            self._window_start = self._now()
            self._count = 0
        self._count += 1
        if self._count <= UNTHROTTLED_LINES_MAX:
            write(message, **pairs)
        elif str(self._count).rstrip("0") == "1":
            write(message, **pairs, count=self._count)
        else:
            return False
        return True


class OnceLog:
    """Logs a recurring problem once per subject. It is logged again only if it recurs after ten quiet minutes."""

    def __init__(self, now: Callable[[], float], write: Callable[..., None], message: str) -> None:
        self._now = now
        self._write = write
        self._message = message
        self._throttled_log = ThrottledLog(now)
        self._seen_at = BoundedCache[tuple[str, ...], float](SUBJECTS_MAX)

    def emit(self, subject: tuple[str, ...], **pairs: object) -> None:
        """Log the message if the subject is new. A subject whose line was throttled still counts as new."""
        last_seen_at = self._seen_at.pop(subject, None)
        now = self._now()
        is_known = last_seen_at is not None and now - last_seen_at < FORGET_AFTER_S
        if is_known or self._throttled_log.emit(self._write, self._message, **pairs):
            self._seen_at.put(subject, now)


class LimitLog(OnceLog):
    """Logs the clients that reach a limit. `refused` counts the refusals by the limit's configuration key."""

    def __init__(self, now: Callable[[], float], write: Callable[..., None], message: str) -> None:
        super().__init__(now, write, message)
        self.refused: Counter[str] = Counter()

    def record_hit(self, client: str, key: str, *, is_refused: bool = True, **pairs: object) -> None:
        """Record that a client has reached a limit. `key` is the option that raises it."""
        if is_refused:
            self.refused[key] += 1
        self.emit((client, key), client=client, key=key, **pairs)
