"""A precaution that a volume does not support stops nothing, and a real error leaves no part of a set of files."""

import errno
import os
import stat

import pytest

from pyconsul_agent.env import durable
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import format_os_error
from pyconsul_agent.runtime.raft import log_file
from tests.unit.cli.golden_support import CLOSED, replay


@pytest.fixture
def warnings(monkeypatch):
    monkeypatch.setattr(durable, "_warned_of", set())
    messages = []
    with durable.warning_to(messages.append):
        yield messages


def fail(monkeypatch, name, number, when=lambda target: True):
    """Make a function of `os` fail for some files. The others skip it."""

    def call(target, *_):
        if when(target):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, name, call)


def is_directory(descriptor):
    return stat.S_ISDIR(os.fstat(descriptor).st_mode)


def tree(root):
    return {path: path.is_file() and path.read_bytes() for path in root.rglob("*")}


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOTSUP])
def test_directory_that_cannot_be_synced_warns_once(tmp_path, monkeypatch, warnings, number):
    fail(monkeypatch, "fsync", number, is_directory)
    durable.create_file(str(tmp_path / "a"), b"a")
    RealFiles().write_atomic(str(tmp_path / "b"), b"b")
    (warning,) = warnings
    assert sorted(os.listdir(tmp_path)) == ["a", "b"] and f"sync {tmp_path}: " in warning


@pytest.mark.parametrize(("number", "is_of_directory"), [(errno.EIO, True), (errno.EIO, False), (errno.EINVAL, False)])
def test_other_failed_sync_names_its_path_and_leaves_no_file(tmp_path, monkeypatch, number, is_of_directory):
    fail(monkeypatch, "fsync", number, lambda descriptor: is_directory(descriptor) == is_of_directory)
    with pytest.raises(OSError, match=os.strerror(number)) as caught:
        durable.create_file(str(tmp_path / "a"), b"a")
    assert format_os_error(caught.value).startswith(f"sync {tmp_path if is_of_directory else tmp_path / 'a'}: ")
    assert os.listdir(tmp_path) == []


def test_refused_chmod_of_the_log_warns_once(tmp_path, monkeypatch, warnings):
    path = tmp_path / "log.sqlite"
    path.touch()
    path.chmod(0o660)  # SQLite gives its other files the same mode
    first = log_file.connect(str(path))
    first.execute("CREATE TABLE rows (value)")
    (tmp_path / "log.sqlite-wal").chmod(0o660)
    fail(monkeypatch, "chmod", errno.EPERM)
    for _ in range(2):
        log_file.connect(str(path)).close()
    first.close()
    (warning,) = warnings
    assert warning.endswith(f"chmod {path}-wal: operation not permitted")


@pytest.mark.parametrize(
    ("number", "needs_mode", "is_written"),
    [(errno.EPERM, False, True), (errno.ENOTSUP, False, True), (errno.EPERM, True, False), (errno.EIO, False, False)],
)
def test_failed_chmod_is_an_error_if_it_is_needed_or_the_disk_failed(
    tmp_path, monkeypatch, warnings, number, needs_mode, is_written
):
    fail(monkeypatch, "chmod", number)
    errors = []
    try:
        with durable.atomic_file(str(tmp_path / "a"), mode=0o644, needs_mode=needs_mode) as file:
            file.write(b"a")
    except OSError as error:
        errors.append(format_os_error(error))
    (message,) = warnings if is_written else errors
    assert f"chmod {tmp_path / 'a'}: " in message and os.listdir(tmp_path) == ["a"] * is_written


@pytest.mark.parametrize(
    ("before", "command"),
    [
        ("", "tls ca create"),
        ("tls ca create", "tls cert create -server"),
        ("", "tls quickstart -out certs"),
        ("tls quickstart -out certs", "tls quickstart -out certs -renew"),
        ("", "cluster prepare -out ."),
    ],
)
def test_command_whose_second_file_fails_changes_nothing(tmp_path, monkeypatch, before, command):
    def is_second_file(descriptor):
        synced.append(not is_directory(descriptor))
        return synced[-1] and sum(synced) == 2

    monkeypatch.chdir(tmp_path)
    synced = []
    fail(monkeypatch, "fsync", errno.EIO, lambda descriptor: False)
    assert not before or replay({"argv": ["consul", *before.split()]}, CLOSED)[0] == 0
    files = tree(tmp_path)
    fail(monkeypatch, "fsync", errno.EIO, is_second_file)
    code, _, err = replay({"argv": ["consul", *command.split()]}, CLOSED)
    assert code == 1 and "sync " in err and ": input/output error" in err
    assert tree(tmp_path) == files
