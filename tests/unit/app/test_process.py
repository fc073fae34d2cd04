"""What the process tells and needs at its start."""

import tempfile

from pyconsul_agent.app.process import EARLIEST_PLAUSIBLE_NS, _log_warnings, _race_with_signal, _scratch_parent
from pyconsul_agent.config.options import Options
from tests.support.raft_cluster import Recorder


def test_implausibly_early_clock_logs_warning():
    log = Recorder()
    _log_warnings(Options(), log, EARLIEST_PLAUSIBLE_NS)
    assert log.lines == []
    _log_warnings(Options(), log, 0)
    ((level, text, _),) = log.lines
    assert level == "warn"
    assert text.startswith("this host's clock is set in the past")


def test_unwritable_temp_directory_falls_back_to_memory(monkeypatch, tmp_path):
    assert _scratch_parent() is None
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: [str(tmp_path / "missing")])
    assert _scratch_parent() == "/dev/shm"


async def test_signal_at_end_of_startup_is_not_lost():
    async def signalled():
        return "interrupt"

    async def started():
        return None

    assert await _race_with_signal(signalled(), started()) == "interrupt"
