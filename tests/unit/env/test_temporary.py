"""What a long-running process has in the temporary directory survives systemd-tmpfiles."""

import os
import time

import pytest

from pyconsul_agent.env.temporary import locked_temporary_directory, mark_as_used
from tests.support.file_locks import is_locked


def test_directory_is_private_and_locked_until_it_is_removed(tmp_path):
    with locked_temporary_directory("x-", str(tmp_path)) as path:
        assert os.stat(path).st_mode & 0o777 == 0o700
        assert is_locked(path)
    assert not list(tmp_path.iterdir())


def test_mark_neither_creates_a_file_nor_follows_a_link(tmp_path):
    used, target, link = (tmp_path / name for name in ("used", "target", "link"))
    link.symlink_to(target)
    for file in (used, target):
        file.touch()
        os.utime(file, (0, 0))
    for path in (used, link, tmp_path / "missing"):
        mark_as_used(str(path))
    assert used.stat().st_mtime == pytest.approx(time.time(), abs=60)
    assert target.stat().st_mtime == 0
    assert not (tmp_path / "missing").exists()
