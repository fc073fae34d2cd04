"""A full disk does not let a removed machine start again, or a retired one reuse its key."""

import errno

from pyconsul_agent.errors import Removed
from pyconsul_agent.ops.cluster.enrollment.machine.final_stop import STOPPED_FILE, WasRetired, with_stop_recording
from tests.support.memory_files import MemoryFiles
from tests.support.raft_cluster import Recorder


class FullDisk(MemoryFiles):
    def __init__(self, bytes_max):
        super().__init__()
        self._bytes_max = bytes_max

    def write_atomic(self, path, data, **options):
        if len(data) > self._bytes_max:
            raise OSError(errno.ENOSPC, "No space left on device", path)
        super().write_atomic(path, data, **options)


def stop(files, error):
    """Return the errors that ended the agent, and the messages that were logged."""
    fatal_errors = []
    log = Recorder()
    with_stop_recording(files, "/data", log, fatal_errors.append)(error)
    return fatal_errors, [message for _, message, _ in log.lines]


def test_removal_is_recorded_by_an_empty_file_if_its_reason_does_not_fit():
    files = FullDisk(bytes_max=0)
    error = Removed("this machine was removed")
    assert stop(files, error) == ([error], [])
    assert files.contents == {f"/data/{STOPPED_FILE}": b""}


def test_removed_machine_stops_and_warns_if_no_file_can_be_created():
    error = Removed("this machine was removed")
    fatal_errors, messages = stop(FullDisk(bytes_max=-1), error)
    assert fatal_errors == [error]
    assert messages == ["cannot record that this agent must stay stopped: do not start it"]


def test_retired_machine_does_not_restart_until_its_new_key_is_stored():
    fatal_errors, messages = stop(FullDisk(bytes_max=0), WasRetired("retired"))
    assert fatal_errors == []
    assert messages == ["this machine was retired and cannot save a new key, trying again"]
