"""Which backups a server removes."""

import os

import pytest

from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.server.enrollment.backup_folder import RESERVE_BYTES_MAX, BackupFolder


class SmallDisk(RealFiles):
    """It has `room` bytes beyond the reserve."""

    def __init__(self, room):
        self.room = room

    def space(self, path):
        used = sum(each.stat().st_size for each in os.scandir(path))
        return RESERVE_BYTES_MAX + self.room - used, 100 * RESERVE_BYTES_MAX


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
def test_what_is_removed_first(tmp_path, times, room, kept):
    files = SmallDisk(room)
    folder = BackupFolder(files, str(tmp_path), "n1-0")
    for time in times:
        files.write_atomic(folder.path_at(time), bytes(10), sync=False)
    folder.prune(500, retain=4, interval_s=100, state_bytes=0)
    assert folder.times(500) == kept
