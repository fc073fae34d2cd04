"""`exec` succeeds only if a node has run the command."""

import signal

import pytest

from pyconsul_agent.sync import Agent
from tests.unit.cli.versioned_support import consul


@pytest.mark.gate
@pytest.mark.parametrize(("config", "flags"), [({}, ()), ({"disable_remote_exec": False}, ("-node=absent",))])
def test_command_that_no_node_runs_is_a_failure(config, flags, monkeypatch):
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    with Agent(**config) as agent:
        code, out, err = consul(str(agent.http), "exec", "-wait=200ms", "-wait-repl=1ms", *flags, "true")
    assert (code, out) == (2, "0 / 0 node(s) completed / acknowledged\n")
    assert "No node ran the command" in err
