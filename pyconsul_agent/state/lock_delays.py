"""Lock delays, which keep a key from being locked right after its holder's session was invalidated."""

from __future__ import annotations

_SWEEP_SIZE_MIN = 1024


class LockDelays:
    """The lock delays of keys whose session was invalidated. Local to this server, never replicated."""

    def __init__(self) -> None:
        self._expires_at: dict[bytes, float] = {}
        """Key -> monotonic time at which its delay expires. Expired entries may remain, and have no effect."""
        self._sweep_size = _SWEEP_SIZE_MIN
        """The size at which expired entries are swept: twice what the last sweep left, at least `_SWEEP_SIZE_MIN`."""

    def __len__(self) -> int:
        return len(self._expires_at)

    def note(self, key: bytes, expires_at: float, now: float) -> None:
        """Refuse locks on `key` until `expires_at`. Expired entries are swept occasionally to keep the table small."""
        if len(self._expires_at) >= self._sweep_size:
            self._expires_at = {delayed_key: end for delayed_key, end in self._expires_at.items() if end > now}
            self._sweep_size = max(_SWEEP_SIZE_MIN, 2 * len(self._expires_at))
        self._expires_at[key] = expires_at

    def remaining_s(self, key: bytes, now: float) -> float:
        """Return the seconds until `key` may be locked, or 0."""
        expires_at = self._expires_at.get(key, 0.0)
        if expires_at <= now:
            self._expires_at.pop(key, None)
            return 0.0
        return expires_at - now

    def clear(self) -> None:
        """Remove all delays, after the state was replaced."""
        self._expires_at.clear()
