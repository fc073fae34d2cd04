"""`create_file` makes a file appear whole or not at all, and never replaces one."""

import errno
import os
import stat
from concurrent.futures import ThreadPoolExecutor

import pytest

from pyconsul_agent.env import durable


@pytest.fixture(autouse=True, params=["hard links", "no hard links"])
def volume(request, monkeypatch):
    def refuse(source, target):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    if request.param == "no hard links":
        monkeypatch.setattr(os, "link", refuse)


def test_name_appears_only_when_the_content_is_durable(tmp_path, monkeypatch):
    path = tmp_path / ("k" * 255)
    seen = []
    monkeypatch.setattr(durable, "fsync", lambda descriptor: seen.append(path.exists()))
    durable.create_file(str(path), b"secret")
    assert (seen, path.read_bytes(), os.listdir(tmp_path)) == ([False, True], b"secret", [path.name])
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_failed_write_leaves_nothing_and_names_the_file(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(durable, "fsync", fail)
    with pytest.raises(OSError, match=r"No space left on device: .*ca\.key'"):
        durable.create_file(str(tmp_path / "ca.key"), b"secret")
    assert os.listdir(tmp_path) == []


def test_dangling_link_is_neither_followed_nor_replaced(tmp_path):
    (tmp_path / "key").symlink_to("elsewhere")
    with pytest.raises(FileExistsError):
        durable.create_file(str(tmp_path / "key"), b"secret")
    assert os.listdir(tmp_path) == ["key"]


def test_file_that_appears_during_the_write_is_kept(tmp_path, monkeypatch):
    path = tmp_path / "key"
    monkeypatch.setattr(durable, "fsync", lambda descriptor: path.write_bytes(b"theirs"))
    with pytest.raises(FileExistsError):
        durable.create_file(str(path), b"ours")
    assert (path.read_bytes(), os.listdir(tmp_path)) == (b"theirs", ["key"])


def test_one_of_several_concurrent_writers_wins(tmp_path):
    def create(number):
        try:
            durable.create_file(str(tmp_path / "key"), bytes([number]))
        except FileExistsError:
            return []
        return [number]

    with ThreadPoolExecutor(8) as pool:
        winners = [number for numbers in pool.map(create, range(8)) for number in numbers]
    assert winners == list((tmp_path / "key").read_bytes())
