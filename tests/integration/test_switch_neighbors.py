"""Under a real systemd, the switch ends only Consul, and what has worked around Consul's unit keeps working."""

import pytest

from tests.integration import consul_machines
from tests.integration.consul_machines import GO_BACK, SETTLE_S, SWITCH
from tests.integration.machines_support import DOWNLOADS, create_machines
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

AGENT = "/usr/bin/consul agent -config-dir=/etc/consul.d"
CONFIG = """server = true
bootstrap = true
data_dir = "/opt/consul"
bind_addr = "127.0.0.1"
retry_join = ["127.0.0.1"]
disable_update_check = true
performance { raft_multiplier = 1 }
"""
INSTALL = "DEBIAN_FRONTEND=noninteractive apt-get -y -q --no-install-recommends install"
OWN_UNITS = {
    "directly": ("discovery", f"User=consul\nExecStart={AGENT}", ""),
    "a shell with a pipe": ("discovery", f"User=consul\nKillMode=process\nExecStart=sh -c '{AGENT} | cat | cat'", ""),
    "a script without exec": ("discovery", "User=consul\nExecStart=/srv/start", f"{AGENT}\nexit $?"),
    "a script with sudo": ("discovery", "ExecStart=/srv/start", f"sudo -u consul {AGENT}"),
    "a script that forks": (
        "discovery",
        "User=consul\nType=forking\nGuessMainPID=no\nExecStart=/srv/start",
        f"{AGENT} &",
    ),
    "a relative script": ("discovery", "User=consul\nWorkingDirectory=-/srv\nExecStart=sh start", f"{AGENT}\nexit $?"),
    "a script that shows a log": (
        "consul",
        "User=consul\nKillMode=process\nExecStart=/srv/start",
        f"tail -F /etc/hostname &\n{AGENT}\nexit $?",
    ),
    "a script with a helper": ("consul", "User=consul\nExecStart=/srv/start", f"sleep infinity &\n{AGENT}\nexit $?"),
}


@pytest.fixture
def machine(tmp_path):
    """A machine with Consul's package and ours. Consul does not run yet."""
    consul_machines.build_package(tmp_path)
    with create_machines(1, has_python=False, has_data_disk=False) as (machine,):
        (tmp_path / "consul.deb").copy_into(machine.root / "srv")
        machine.ok("dpkg -i /srv/consul.deb && echo unused > /root/management.token")
        machine.write("/etc/consul.d/site.hcl", CONFIG)
        assert "install -from-consul" in machine.ok(f"dpkg -i {DOWNLOADS}/first/*.deb 2>&1")
        yield machine


def until_serving(machine):
    """Wait for a write, and return the agent's process ID."""
    write = "curl -sf -X PUT -d blue 127.0.0.1:8500/v1/kv/color"
    wait_for(lambda: machine.run(write).returncode == 0, "a write", timeout_s=SETTLE_S)
    return machine.ok("pidof consul")


def start(machine, settings):
    machine.ok("mkdir /etc/systemd/system/consul.service.d")
    machine.write("/etc/systemd/system/consul.service.d/site.conf", f"[Service]\n{settings}\n")
    machine.ok("systemctl daemon-reload && systemctl start consul")
    until_serving(machine)


def runs_ours(machine):
    return machine.ok(f"readlink /proc/{until_serving(machine)}/exe").startswith("/opt/pyconsul/")


@pytest.mark.parametrize("starter", ["supervisor", "cron"])
def test_unit_of_another_program_is_refused(machine, starter):
    if starter == "cron":
        machine.ok("mkdir -p /etc/cron.d")
        machine.write("/etc/cron.d/consul", f"@reboot consul {AGENT} > /dev/null\n")
    else:
        machine.ok("mkdir -p /etc/supervisor/conf.d")
        machine.write("/etc/supervisor/conf.d/consul.conf", f"[program:consul]\nuser=consul\ncommand={AGENT}\n")
    machine.ok(f"{INSTALL} {starter} && systemctl start {starter}")
    pid = until_serving(machine)
    done = machine.run(f"{SWITCH} -force")
    assert done.returncode == 2 and f"inside {starter}.service" in done.stderr
    assert until_serving(machine) == pid and not (machine.root / "opt/pyconsul/switched.json").exists()


def test_each_way_to_start_consul_from_its_own_unit_is_switched(machine):
    for way, (unit, settings, script) in OWN_UNITS.items():
        machine.write(f"/etc/systemd/system/{unit}.service", f"[Service]\n{settings}\n")
        machine.write("/srv/start", f"#!/bin/sh\n{script}\n")
        machine.ok(f"chmod +x /srv/start && systemctl daemon-reload && systemctl start {unit}")
        until_serving(machine)
        machine.ok(SWITCH)
        assert runs_ours(machine), way
        machine.ok(GO_BACK)
        assert not runs_ours(machine), way
        machine.ok(f"systemctl kill --signal=KILL {unit}; systemctl stop {unit}; rm -r /opt/consul/*")


def test_hooks_and_bound_units_work_through_the_switch_an_upgrade_and_the_way_back(machine):
    hooks = ("setcap cap_net_bind_service=+ep /usr/bin/consul", "chown consul /usr/bin/consul")
    start(machine, "PermissionsStartOnly=true\n" + "".join(f"ExecStartPre={hook}\n" for hook in reversed(hooks)))
    for name, relation, other in (("sidecar", "BindsTo", "consul"), ("app", "Requires", "sidecar")):
        text = f"[Unit]\n{relation}={other}.service\nAfter={other}.service\n[Service]\nExecStart=sleep infinity\n"
        machine.write(f"/etc/systemd/system/{name}.service", text)
    machine.ok("systemctl start app")
    damage = "echo '#!/home/libexec/consul -P' | runuser -u consul tee /opt/pyconsul/consul"
    upgrade = f"{damage} && dpkg -i {DOWNLOADS}/next/*.deb"
    for line, is_ours in ((SWITCH, True), (upgrade, True), (GO_BACK, False)):
        assert "Warning: the package" not in machine.ok(f"({line}) 2>&1")
        assert runs_ours(machine) == is_ours
        wait_for(lambda: machine.run("systemctl is-active sidecar app").stdout == "active\n" * 2, "the bound units")


def test_needrestart_leaves_the_agent_alone(machine):
    start(machine, "")
    machine.ok(f"{SWITCH} && {INSTALL} needrestart")
    pid = until_serving(machine)
    machine.ok("cd /usr/lib/*-linux-gnu && cp -p libc.so.6 new && mv new libc.so.6")
    output = machine.ok("needrestart -l -r a 2>&1")
    assert "consul.service" in output.partition("deferred")[2] and until_serving(machine) == pid


def test_failed_start_names_its_cause_and_the_way_back(machine):
    start(machine, "ExecStartPre=sh -c 'grep -q ELF /usr/bin/consul || ! echo this is no binary'")
    done = machine.run(SWITCH)
    assert done.returncode == 1 and "this is no binary" in done.stderr and "pyconsul install -remove" in done.stderr
    machine.ok(GO_BACK)
    assert not runs_ours(machine)
