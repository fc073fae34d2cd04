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
        ("consul", "process", "tail", WRAPPER, False),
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


@pytest.mark.parametrize(
    ("script", "directory", "is_refused"),
    [
        ("{}/start", "", False),
        ("start", "{}", False),
        ("./start", "!{}", False),
        ("start", "", True),
        ("other", "{}", True),
    ],
)
def test_unit_of_another_name_is_accepted_if_its_script_names_consul(
    monkeypatch, tmp_path, script, directory, is_refused
):
    (tmp_path / "start").write_text("consul agent\n")
    (tmp_path / "other").write_text("run-parts /etc/jobs\n")
    monkeypatch.chdir(tmp_path)  # the command's own directory does not count
    properties = {
        "Description": "",
        "ExecStart": f"{{ path=/bin/bash ; argv[]=/bin/bash {script.format(tmp_path)} ; ignore_errors=no }}",
        "KillMode": "control-group",
        "WorkingDirectory": directory.format(tmp_path),
    }
    monkeypatch.setattr(unit_owner, "_read_processes", lambda _: {})
    monkeypatch.setattr(consul_unit, "show", lambda *_: properties)
    consul = SimpleNamespace(unit="discovery.service", pid=CONSUL)
    if is_refused:
        with pytest.raises(Failure, match="exists for something else"):
            unit_owner.require_own_unit(consul)
    else:
        unit_owner.require_own_unit(consul)
