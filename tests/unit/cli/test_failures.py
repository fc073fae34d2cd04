"""A command's error message puts what failed before its cause."""

import pytest

from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.installer import systemd


def test_wrapped_failure_says_error_once():
    with pytest.raises(Failure) as raised, fail_on_error("Error: nothing was changed", Failure):
        systemd.run_program("no-such-program")
    assert str(raised.value).startswith("Error: nothing was changed: no-such-program is not in PATH")
