"""An error of the operating system names its operation, its path and its true reason."""

import os
from pathlib import Path

import pytest

from pyconsul_agent.app.files import pid_file
from pyconsul_agent.cli.commands import debug
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import ConfigError, format_os_error
from tests.unit.cli.golden_support import CLOSED, replay

FULL = "/dev/full"
needs_full_device = pytest.mark.skipif(not os.path.exists(FULL), reason="needs a device that is always full")


def test_configuration_file_that_cannot_be_reached_is_not_called_missing(tmp_path):
    (tmp_path / "loop").symlink_to("loop")  # unlike a directory's mode, this also stops root
    path = tmp_path / "loop/a.hcl"
    code, out, err = replay({"argv": ["consul", "validate", str(path)]}, CLOSED)
    assert code == 1 and f"open {path}: too many levels of symbolic links" in out + err


def test_command_that_catches_any_error_names_the_operation(tmp_path):
    with pytest.raises(Failure) as caught, fail_on_error("Error", OSError):
        RealFiles().remove(str(tmp_path / "a"))
    assert str(caught.value) == f"Error: remove {tmp_path / 'a'}: no such file or directory"


@needs_full_device
def test_pid_file_on_a_full_disk(tmp_path):
    path = tmp_path / "pid"
    path.symlink_to(FULL)
    with pytest.raises(ConfigError, match=f"write {path}: no space left"), pid_file(str(path), None):
        pass


@needs_full_device
def test_capture_of_debug_on_a_full_disk():
    with pytest.raises(OSError, match="No space") as caught, debug._open_capture_file(Path(FULL)) as file:
        file.write(b"x")
    assert format_os_error(caught.value) == f"write {FULL}: no space left on device"
