"""Which neighbors of Consul keep the switch from its unit. tests/integration/test_switch_neighbors.py has real ones."""

from types import SimpleNamespace

import pytest

from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.installer import consul_unit, unit_owner

WRAPPER, CONSUL, INIT = 10, 11, 1


@pytest.mark.parametrize(
    ("unit", "kill_mode", "name", "parent", "is_refused"),
    [
        ("consul", "process", "haproxy", INIT, False),  # a watch handler has started it
        ("consul", "process", "sleep", WRAPPER, False),
        ("consul", "process", "check", CONSUL, False),
        ("consul", "process", "worker", WRAPPER, True),
        ("consul", "control-group", "worker", WRAPPER, False),
        ("boot", "control-group", "sleep", WRAPPER, True),
        ("boot", "control-group", "worker", WRAPPER, True),
        ("boot", "control-group", "haproxy", INIT, True),
    ],
)
def test_only_a_neighbor_that_the_switch_disturbs_is_refused(monkeypatch, unit, kill_mode, name, parent, is_refused):
    rows = {WRAPPER: ("sh", INIT), CONSUL: ("consul", WRAPPER), 12: (name, parent)}
    processes = {pid: unit_owner._Process(*row, "", set()) for pid, row in rows.items()}
    monkeypatch.setattr(unit_owner, "_read_processes", lambda _: processes)
    monkeypatch.setattr(unit_owner, "_has_script_for_consul", lambda _: True)
    monkeypatch.setattr(consul_unit, "show", lambda *_: {"Description": "", "ExecStart": "", "KillMode": kill_mode})
    consul = SimpleNamespace(unit=f"{unit}.service", pid=CONSUL)
    if is_refused:
        with pytest.raises(Failure, match=f"also runs {name}"):
            unit_owner.require_own_unit(consul)
    else:
        unit_owner.require_own_unit(consul)
