"""A stand-in for systemd, for the tests of `install` and `upgrade`."""

import io
import os
import pwd
import stat
from types import SimpleNamespace

from pyconsul_agent.cli import switched
from pyconsul_agent.cli.commands import install, upgrade  # noqa: F401 - their help needs the real paths
from pyconsul_agent.cli.commands.troubleshoot import AgentObservations, Outcome
from pyconsul_agent.cli.installer import (
    agent_process,
    consul_unit,
    final_report,
    launcher,
    releases,
    service,
    systemd,
    unit_order,
)
from pyconsul_agent.cli.main import main
from pyconsul_agent.structs.enrollment import Authority, Grant, Identity, Trust
from pyconsul_agent.wire.enrollment import encode_identity

PROGRAM = "/opt/pyconsul/bin/pyconsul"
OBSERVATIONS = AgentObservations("n1", "", True, {"n1": 1}, "10.0.0.9:8300", "", {}, "")


class System:
    """`systemctl` and `journalctl`. A start leads to `after_start`, and notes what the service could read then."""

    def __init__(self):
        self.state, self.after_start = "inactive dead", "active running"
        self.log, self.fragment, self.starts, self.signals = "", "", [], []
        self.overriding_program = ""
        self.after, self.load_states = {}, {}
        self.outcome = Outcome(OBSERVATIONS, [], [{"Severity": "warning"}])

    def __call__(self, program, verb, *args):
        if verb in ("stop", "disable"):
            self.state = "inactive dead"
        elif verb == "restart":
            self.state = self.after_start
            files = {path.name: (path.read_text(), stat.S_IMODE(path.stat().st_mode)) for path in first_start_files()}
            self.starts.append((service.DROP_IN.read_text() if service.DROP_IN.exists() else "", files))
        elif "--property=ExecStart" in args:
            return f"{{ path={self.overriding_program or systemd.installed_unit().program[0]} ; }}"
        elif "--property=Id,LoadState,After" in args:
            return "\n".join(
                f"Id={name}\nAfter={self.after.get(name, '')}\nLoadState={self.load_states.get(name, 'loaded')}\n"
                for name in args[1:]
            )
        elif verb == "show" and "--value" not in args:
            active, sub = self.state.split()
            pid = 0 if active == "inactive" else 7
            state = f"FragmentPath={self.fragment}\nActiveState={active}\nSubState={sub}\n"
            return f"{state}MainPID={pid}\nInvocationID={len(self.starts)}\n"
        return self.log if program == "journalctl" else ""


def first_start_files():
    return list(service.FIRST_START_DIR.glob("*"))


def fake_system(tmp_path, monkeypatch):
    """Move every path of the commands below `tmp_path`, and replace every call of the system."""
    system = System()
    paths = {
        service: ("DATA_DIR", "CONFIG_DIR", "DROP_IN", "FIRST_START_DIR"),
        systemd: ("UNIT_FILE", "CONSUL_DROP_IN"),
        switched: ("RECORD_FILE",),
        launcher: ("LAUNCHER",),
        consul_unit: ("NEEDRESTART_FILE",),
        agent_process: ("PROC",),
        releases: ("INSTALL_DIR", "COMMAND_PATH"),
    }
    for module, names in paths.items():
        for name in names:
            path = tmp_path / name / getattr(module, name).name
            path.parent.mkdir()
            monkeypatch.setattr(module, name, path)
    monkeypatch.setattr(releases, "RELEASES_DIR", releases.INSTALL_DIR / "releases")
    monkeypatch.setattr(releases, "OPTIONAL_COMMAND_LINKS", (tmp_path / "pyconsul",))
    monkeypatch.setattr(unit_order, "OTHER_UNIT_DIRS", (tmp_path,))
    monkeypatch.setattr(systemd, "SYSTEMD_RUN_DIR", tmp_path)
    monkeypatch.setattr(service, "run_program", system)
    monkeypatch.setattr(systemd, "run_program", system)
    monkeypatch.setattr(service, "diagnose_service", lambda *_: system.outcome)
    monkeypatch.setattr(service, "own_program", lambda: [PROGRAM])
    monkeypatch.setattr(service, "_is_run_by_user", lambda _: True)
    monkeypatch.setattr(final_report, "_join_token", lambda context, options, role: f"PYC1-{role}-x")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "kill", lambda pid, number: system.signals.append(number))
    monkeypatch.setattr(pwd, "getpwnam", lambda _: SimpleNamespace(pw_gid=os.getgid()))
    return system


def enroll(role):
    """Give the data directory the enrollment of a machine n1."""
    trust = Trust(datacenter="dc1", domain="consul", authorities=(Authority(),), gossip_keys=("00" * 32,))
    service.DATA_DIR.mkdir(exist_ok=True)
    (service.DATA_DIR / "enrollment.json").write_bytes(
        encode_identity(Identity(name="n1", grant=Grant(role=role, trust=trust)))[0]
    )


def command(*words, environ=None):
    """Run a command, and return its exit code and both outputs."""
    out, err = io.StringIO(), io.StringIO()
    code = main(list(words), out=out, err=err, stdin=io.BytesIO(), environ=environ or {})
    return code, out.getvalue(), err.getvalue()
