"""Which backups a server removes."""

import os

import pytest

from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.ops.cluster.backup.backup_directory import RESERVE_BYTES_MAX, BackupDirectory
from pyconsul_agent.ops.cluster.backup.backup_retention import DAY_S, HOUR_S, WEEK_S, Retention

DEFAULT = Retention(retain=None, interval_s=HOUR_S)
WEDNESDAY_NOON = 1_798_027_200


class SmallDisk(RealFiles):
    """It has `room` bytes beyond the reserve."""

    def __init__(self, capacity_bytes):
        self.room = capacity_bytes

    def space(self, path):
        used_bytes = sum(entry.stat().st_size for entry in os.scandir(path))
        return RESERVE_BYTES_MAX + self.room - used_bytes, 100 * RESERVE_BYTES_MAX


@pytest.mark.parametrize(
    ("times", "room", "kept"),
    [
        ([100, 200, 300, 400, 500], 999, [200, 300, 400, 500]),
        ([100, 200, 300, 310, 320, 500], 999, [100, 200, 300, 500]),
        ([9000, 200, 300, 400, 500], 999, [200, 300, 400, 500]),
        ([200, 300, 400, 500], 55, [300, 400, 500]),
        ([200, 300, 400, 500], 0, [400, 500]),
    ],
    ids=["the oldest", "those after rotations", "those of a clock that was ahead", "for room", "never the last two"],
)
def test_pruning_honors_retention_and_free_space(tmp_path, times, room, kept):
    files = SmallDisk(room)
    folder = BackupDirectory(files, str(tmp_path), "n1-0.backup")
    for time in times:
        files.write_atomic(folder.path_at(time), bytes(10), sync=False)
    folder.prune(500, Retention(retain=4, interval_s=100), state_bytes=0)
    assert folder.times(500) == kept


def after_saving(times, retained=()):
    """Return the backups that are left when one is saved at each of these times."""
    retained = set(retained)
    for time in times:
        retained.add(time)
        retained -= set(DEFAULT.expired(retained, time))
    return sorted(retained)


@pytest.fixture(scope="module")
def two_months():
    return after_saving(range(WEDNESDAY_NOON - 60 * DAY_S, WEDNESDAY_NOON + 1, HOUR_S))


def test_default_keeps_24_hourly_7_daily_and_4_weekly(two_months):
    last_night = WEDNESDAY_NOON - 13 * HOUR_S
    hourly = {WEDNESDAY_NOON - hours * HOUR_S for hours in range(24)}
    daily = {last_night - days * DAY_S for days in range(7)}
    weekly = {last_night - 2 * DAY_S - weeks * WEEK_S for weeks in range(4)}
    assert two_months == sorted(hourly | daily | weekly)


@pytest.mark.parametrize("error_s", [-3650 * DAY_S, -3 * DAY_S, 30 * DAY_S, 3650 * DAY_S])
def test_misdated_backup_displaces_at_most_one_per_tier(two_months, error_s):
    retained = after_saving([WEDNESDAY_NOON + error_s + 1], two_months)
    assert len(set(two_months) - set(retained)) <= 3
    assert set(two_months[-23:]) <= set(retained)


def test_slow_clock_does_not_delete_newer_backups(two_months):
    year_ago = WEDNESDAY_NOON - 365 * DAY_S
    assert set(two_months) <= set(after_saving(range(year_ago, year_ago + 3 * DAY_S, HOUR_S), two_months))
