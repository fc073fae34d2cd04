"""Decides which backups to delete. This module does no I/O.

The rules count the hours, days and weeks that have a backup, rather than each backup's age. As a result, neither a
clock jump nor a long outage can expire all backups together.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from pyconsul_agent.primitives.record import Record

HOUR_S = 3600
DAY_S = 86400
WEEK_S = 7 * 86400
FIRST_MONDAY = 4 * DAY_S

NEWEST_KEPT = 24
HOURS_KEPT = 24
DAYS_KEPT = 7
WEEKS_KEPT = 4


class Retention(Record, kw_only=True):
    """Keeps `retain` backups, or the hourly, daily and weekly ones if that is None."""

    retain: int | None
    interval_s: float = 0.0

    def expired(self, times: Iterable[int], now: int) -> list[int]:
        """Return the times of the backups to delete."""
        sorted_times = oldest_first(times, now)
        if self.retain is not None:
            retained_times = self._newest(sorted_times, self.retain)
        else:
            retained_times = self._newest(sorted_times, NEWEST_KEPT) | _periodic_backups(
                [time for time in sorted_times if time <= now]
            )
            # Either the clock was ahead when these were saved, or it is behind now and they are the good ones.
            retained_times |= _periodic_backups([time for time in sorted_times if time > now])
        return [time for time in sorted_times if time not in retained_times]

    def _newest(self, sorted_times: list[int], count: int) -> set[int]:
        """Return the `count` backups to keep.

        Backups that closely follow another are dropped first, so that extra saves after rotations do not shorten the
        history.
        """
        retained_times = list(sorted_times)
        while len(retained_times) > count:
            off_schedule_times = (
                time
                for previous_time, time in pairwise(retained_times[:-1])
                if 0 < time - previous_time < self.interval_s / 2
            )
            retained_times.remove(next(off_schedule_times, retained_times[0]))
        return set(retained_times)


def oldest_first(times: Iterable[int], now: int) -> list[int]:
    """Sort backup timestamps, oldest first.

    Future timestamps come from a wrong clock. They sort first, because those backups were in fact saved in the past.
    """
    return sorted(times, key=lambda time: (time <= now, time))


def _periodic_backups(times: list[int]) -> set[int]:
    """Return the last backup of each recent hour, and of each recent day and week before the newest backup's."""
    hourly_times = _last_of_each(HOUR_S, times)[-HOURS_KEPT:]
    daily_times = _last_of_each(DAY_S, times)[:-1][-DAYS_KEPT:]
    weekly_times = _last_of_each(WEEK_S, times)[:-1][-WEEKS_KEPT:]
    return {*hourly_times, *daily_times, *weekly_times}


def _last_of_each(period_s: int, times: list[int]) -> list[int]:
    return list({(time - FIRST_MONDAY) // period_s: time for time in times}.values())
