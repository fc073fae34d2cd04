"""Under a real systemd, a single server switches and goes back by docs/guides/from-consul.md, in awkward settings."""

import json
import re

import pytest

from pyconsul_agent.version import VERSION
from tests.integration import consul_machines
from tests.integration.consul_machines import (
    GO_BACK,
    GUIDE,
    PACKAGE,
    SETTLE_S,
    SWITCH,
    get,
    main_pid,
    put,
    run_with_kills,
    running_release,
    traces,
)
from tests.integration.machines_support import CHECKOUT, create_machines
from tests.support.processes import ROOT
from tests.support.programs import call
from tests.support.releases import PREVIOUS_RELEASE, RELEASES
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

RELEASE_WITH_PLACEHOLDER = "c63935972"
"""The commit of 0.12.0."""
RELEASE_THAT_MOVES = "253b54b6e"
"""The commit of 0.13.0."""
CONFIG = {"server": True, "bootstrap_expect": 1, "retry_join": ["10.77.0.1"], "performance": {"raft_multiplier": 1}}
DROP_IN = "/etc/systemd/system/consul.service.d/site.conf"


@pytest.fixture
def machine(tmp_path):
    """A machine that runs Consul from its package, and has no pyconsul yet."""
    consul_machines.build_package(tmp_path)
    with create_machines(1, is_bare=True, has_data_disk=False) as (machine,):
        consul_machines.install_consul(machine, PACKAGE, tmp_path, CONFIG)
        until_leading(machine)
        machine.ok("consul kv put color blue")
        yield machine


def until_leading(machine):
    wait_for(lambda: get(machine, "catalog/nodes"), "a leader", timeout_s=SETTLE_S)


def install_pyconsul(machine):
    assert "install -from-consul" in machine.ok(f"sudo {CHECKOUT}/scripts/install")


def restart_with(machine, settings):
    machine.ok("mkdir -p /etc/systemd/system/consul.service.d")
    machine.write(DROP_IN, f"[Service]\n{settings}\n")
    machine.ok("systemctl daemon-reload && systemctl restart consul")
    until_leading(machine)


def test_no_write_is_lost_although_each_step_is_killed(machine):
    install_pyconsul(machine)
    restart_with(machine, "Environment=A=1")
    before = traces(machine, PACKAGE)
    written = ["color"]

    def write_if_possible(step):
        if step.startswith("os.rename /opt/consul/raft"):
            machine.power_off()
            machine.boot(until="systemctl is-active multi-user.target || systemctl is-active basic.target")
        key = f"key{len(written)}"
        if machine.run(f"timeout 3 /usr/bin/pyconsul kv put {key} 1").returncode == 0:
            written.append(key)

    for flag, release in (("-from-consul", VERSION), ("-remove", None)):
        count = len(written)
        run_with_kills(machine, flag, write_if_possible)
        assert running_release(machine) == release
        assert len(written) > count and set(written) <= set(get(machine, "kv/?keys"))
    assert traces(machine, PACKAGE) == before


@pytest.mark.parametrize("backend", ["boltdb", "wal"])
def test_consul_goes_on_from_the_returned_data_and_can_switch_again(machine, backend):
    install_pyconsul(machine)
    machine.ok(SWITCH)
    session = json.loads(put(machine, "session/create", {}))["ID"]
    machine.ok(f"consul kv put -acquire -session={session} color red")
    entry = get(machine, "kv/color")
    machine.write("/etc/consul.d/log.hcl", f'raft_logstore {{ backend = "{backend}" }}')
    if backend == "wal":  # with a configured ID, the data directory has no such file
        node_id = machine.ok("cat /opt/consul/node-id && rm /opt/consul/node-id")
        machine.write("/etc/consul.d/id.hcl", f'node_id = "{node_id}"')
        machine.ok(f"{GO_BACK} && {SWITCH}")
    machine.ok("systemctl disable consul" + (" --now" if backend == "wal" else ""))
    machine.ok(GO_BACK)
    assert running_release(machine) is None and get(machine, "kv/color") == entry
    assert machine.run("systemctl is-enabled consul").stdout == "disabled\n"
    machine.ok("consul kv put color green && consul snapshot save /root/a.snap && consul kv put size 2")
    machine.ok("systemctl restart consul")
    until_leading(machine)
    assert get(machine, "kv/color")[0]["ModifyIndex"] > entry[0]["ModifyIndex"]
    machine.ok(SWITCH)
    assert machine.ok("consul kv get color && consul kv get size") == "green\n2"


def test_unit_decides_about_sandbox_wrapper_and_restarts(machine):
    install_pyconsul(machine)
    restart_with(machine, "InaccessiblePaths=/usr/local/python")
    pid = main_pid(machine)
    done = machine.run(f"{SWITCH} -force")
    assert done.returncode == 2 and "settings of consul.service" in done.stderr and main_pid(machine) == pid

    machine.write("/usr/local/bin/start-consul", "#!/bin/sh\nconsul agent -config-dir=/etc/consul.d\nexit $?\n")
    machine.ok("chmod +x /usr/local/bin/start-consul")
    restart_with(machine, "Type=simple\nKillMode=control-group\nExecStart=\nExecStart=/usr/local/bin/start-consul")
    assert "will not be a planned restart, because its wrapper" in machine.ok(SWITCH)
    machine.ok("systemctl stop consul && ! pidof consul && systemctl start consul")
    until_leading(machine)
    machine.ok(GO_BACK)

    capability = (
        "import os; os.setxattr('/usr/bin/consul', 'security.capability', bytes([1, 0, 0, 2, 0, 4]) + bytes(14))"
    )
    machine.ok(f'python3 -c "{capability}"')
    machine.write("/etc/consul.d/dns.hcl", "ports { dns = 53 }")
    machine.ok("systemctl stop consul")  # the next KillMode would leave the wrapper's agent running
    restart_with(
        machine, "Type=simple\nProtectSystem=strict\nReadWritePaths=/opt/consul\nProtectHome=yes\nPrivateTmp=yes"
    )
    assert "planned restart" not in machine.ok(SWITCH)
    assert machine.ok("ss -Hlun src 127.0.0.1:53")
    pid = main_pid(machine)
    machine.ok(f"kill {pid}")  # Consul's server exits with 1, so `Restart=on-failure` restarts it
    wait_for(lambda: main_pid(machine) not in (pid, "0"), "a restart")
    until_leading(machine)
    assert machine.ok("consul kv get color") == "blue"


def test_package_is_removed_only_by_the_steps_of_the_guide(machine):
    install_pyconsul(machine)
    machine.ok(SWITCH)
    pid = main_pid(machine)
    machine.ok("dpkg -i /srv/consul.deb && ! dpkg --purge consul && ! apt-get -y purge consul")
    (steps,) = re.findall(r"```sh\n(sudo cp .*?)```", GUIDE, re.DOTALL)
    machine.ok(f"set -e\n{steps}", "y\n")
    assert main_pid(machine) == pid and machine.run("dpkg --status consul").returncode  # nothing is left to purge
    machine.power_off()
    machine.boot()
    until_leading(machine)
    assert running_release(machine) == VERSION and machine.ok("consul kv get color") == "blue"


def unpack(machine, commit):
    """Return the path of a checkout of this commit on the machine."""
    call("git", "-C", ROOT, "archive", "-o", machine.root / "srv/old.tar", f"--prefix={commit}/", commit)
    machine.ok("tar -C /srv -xf /srv/old.tar")
    return f"/srv/{commit}"


def test_this_release_and_the_previous_one_each_activate_the_other(machine):
    previous = unpack(machine, RELEASES[PREVIOUS_RELEASE])
    machine.ok(f"sudo {previous}/scripts/install && {SWITCH}")
    source = consul_machines.copy_as_next_release(machine, "99.0.0")
    steps = (
        (source, "99.0.0"),
        ("-rollback", PREVIOUS_RELEASE),
        (source, "99.0.0"),
        (previous, PREVIOUS_RELEASE),
        ("-rollback", "99.0.0"),  # the only step in which the previous release's code activates this one
    )
    for argument, version in steps:
        machine.ok(f"sudo pyconsul upgrade {argument}")
        assert running_release(machine) == version and f"pyconsul v{version}" in machine.ok("pyconsul version")
        assert machine.ok("consul kv get color") == "blue"
    machine.ok(GO_BACK)
    assert running_release(machine) is None and machine.ok("consul kv get color") == "blue"


def test_machine_that_0_12_switched_is_refused_until_0_13_has_moved_it(machine):
    machine.ok(f"sudo {unpack(machine, RELEASE_WITH_PLACEHOLDER)}/scripts/install && {SWITCH}")
    machine.ok(f"sudo pyconsul upgrade {unpack(machine, RELEASE_THAT_MOVES)}")
    source = consul_machines.copy_as_next_release(machine, "99.0.0")
    state = "ls /opt/pyconsul/releases; pyconsul version; systemctl cat pyconsul; systemctl show -p MainPID pyconsul"
    before = machine.ok(state)
    for upgrade in (f"sudo pyconsul upgrade {source}", f"sudo {source}/scripts/install"):
        done = machine.run(upgrade)
        assert done.returncode == 1 and "0.13.0 installed, run `sudo pyconsul install -from-consul`" in done.stderr
        assert machine.ok(state) == before
    machine.ok(f"{SWITCH} && sudo pyconsul upgrade {source}")
    assert running_release(machine) == "99.0.0" and machine.ok("consul kv get color") == "blue"
