"""Under a real systemd and under load, a cluster of the previous release is upgraded, changed and rolled back.

The tests share three servers and a client, and build on each other in their order. `-s` shows the figures.
"""

import json
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.integration.machines_support import CHECKOUT, INTERPRETER, LOCK_FILE, create_machines
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

ADMIN = "CONSUL_HTTP_TOKEN_FILE=/var/lib/pyconsul/admin.token"
LOAD_LOG = "var/log/load.jsonl"
LOAD_UNIT = f"""[Service]
ExecStart=python3 /srv/machine_load.py {{token}}
StandardOutput=append:/{LOAD_LOG}
[Install]
WantedBy=multi-user.target
"""
WEB = {"Service": {"Name": "web", "Port": 8080, "Check": {"TCP": "127.0.0.1:8080", "Interval": "10s"}}}
AFTERMATH_S = 8.0
"""A change is watched for this much longer: gossip takes seconds to declare a machine failed."""
SETTLE_S = 180.0


class Site:
    """The servers m1 to m3 and the client m4, of which m2 and m4 have the service `web`. m5 is off."""

    def __init__(self, all_machines):
        *self.members, self.spare = all_machines
        self.first, second, self.third, self.client = self.members
        output_lines = self.first.ok("sudo pyconsul install -init").splitlines()
        for machine, line in ((second, output_lines[1]), (self.third, output_lines[1]), (self.client, output_lines[2])):
            machine.ok(line.partition(":")[2])
        token = self.first.ok("cat /var/lib/pyconsul/admin.token")
        for machine in self.members:
            machine.write("/srv/machine_load.py", Path(__file__).with_name("machine_load.py").read_text())
            machine.write("/etc/systemd/system/load.service", LOAD_UNIT.format(token=token))
            machine.ok("systemctl enable --now load")
        for machine in (second, self.client):
            machine.write("/srv/web.json", json.dumps(WEB))
            machine.ok(f"pyconsul services register -token {token} /srv/web.json")
        self.instances = [second.address, self.client.address]
        self.until_well()

    def until_well(self):
        """Wait until three servers vote, every machine has its own address, and each finds both instances."""

        def voters():
            return self.first.run(f"{ADMIN} pyconsul operator raft list-peers").stdout.count("true")

        def latest_lookups():
            return [[line["result"] for line in read_results(machine, "lookup")[-1:]] for machine in self.members]

        wait_for(lambda: voters() == 3, "three voters", timeout_s=SETTLE_S, every_s=2)
        wait_for(lambda: latest_lookups() == [[self.instances]] * 4, "DNS", timeout_s=SETTLE_S, detail=latest_lookups)
        self.first.ok("pyconsul troubleshoot -wait 120s")
        rows = [row.split() for row in self.first.ok(f"{ADMIN} pyconsul catalog nodes").splitlines()[1:]]
        assert [(row[0], row[2]) for row in rows] == [(machine.name, machine.address) for machine in self.members]

    @contextmanager
    def assert_no_disruption(self, description, changed_machine):
        """Within it, no lookup at another machine fails or lacks an instance, and no acknowledged write is lost."""
        started_at = time.time()
        yield
        took_s = time.time() - started_at
        time.sleep(AFTERMATH_S)
        self.until_well()
        other_machines = [machine for machine in self.members if machine is not changed_machine]
        lookups = [line for machine in other_machines for line in read_results(machine, "lookup", started_at)]
        writes = [line for machine in other_machines for line in read_results(machine, "write", started_at)]
        bad_lookups = Counter(
            str(lookup["error"] or lookup["result"]) for lookup in lookups if lookup["result"] != self.instances
        )
        bad_writes = Counter(write["error"] for write in writes if write["error"])
        own_failures = [
            lookup
            for lookup in read_results(changed_machine, "lookup", started_at)
            if lookup["result"] != self.instances
        ]
        away_s = own_failures[-1]["ended"] - own_failures[0]["began"] if own_failures else 0.0
        print(
            f"\n{description}, {changed_machine.name}: {took_s:.0f} s;"
            f" {len(lookups)} lookups, {bad_lookups.total()} failed, slowest {slowest_s(lookups):.1f} s;"
            f" {len(writes)} writes, {bad_writes.total()} failed, slowest {slowest_s(writes):.1f} s;"
            f" its own DNS was away for {away_s:.1f} s"
        )
        assert not bad_lookups
        assert bad_writes.total() <= len(other_machines), (
            f"only a write that is under way at a stop may fail: {bad_writes}"
        )
        stored_keys = self.first.ok(f"{ADMIN} pyconsul kv get -keys load/").split()
        assert {write["result"] for write in writes if not write["error"]} <= set(stored_keys)


def read_results(machine, kind, since=0.0):
    """Return what the machine's application has logged."""
    path = machine.root / LOAD_LOG
    whole_lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [line for line in map(json.loads, whole_lines) if line["kind"] == kind and line["ended"] >= since]


def slowest_s(lines):
    return max(line["ended"] - line["began"] for line in lines)


def program(machine):
    """Return the script that the machine's agent runs, to which the command must lead too."""
    running = machine.ok(f"cat /proc/{machine.shown('MainPID')}/cmdline").split("\0")[1]
    assert machine.ok("sudo sh -c 'realpath $(command -v pyconsul)'") == running
    return running


def files_of_the_first_release(machine):
    return machine.ok("cd /opt/pyconsul/releases/1 && find bin lib -printf '%p %s %T@\\n' | sort | sha256sum")


@pytest.fixture(scope="module")
def site():
    with create_machines(5, is_released=True, boot_count=4) as all_machines:
        yield Site(all_machines)


def test_upgrade_without_a_supported_python_changes_nothing(site):
    machine = site.client
    before = machine.shown("MainPID")
    machine.ok(f"mv {INTERPRETER} /srv/python")
    result = machine.run(f"sudo {CHECKOUT}/scripts/install")
    machine.ok(f"mv /srv/python {INTERPRETER}")
    assert "no Python 3.15 or later in /usr/bin or /usr/local/bin" in result.stderr
    assert (result.returncode, machine.shown("MainPID")) == (1, before)


def test_upgrade_does_not_disturb_other_machines(site):
    for machine in site.members:
        before = files_of_the_first_release(machine)
        with site.assert_no_disruption("upgrade", machine):
            print(machine.ok(f"umask 077; sudo {CHECKOUT}/scripts/install"))
        assert program(machine) == "/opt/pyconsul/releases/2/bin/pyconsul"
        assert files_of_the_first_release(machine) == before


def test_installed_packages_equal_the_lock_file(site):
    installed = site.client.ok("/opt/pyconsul/releases/2/bin/pip list --format=freeze").lower().replace("_", "-")
    unlocked_lines = set(installed.split()) - set(LOCK_FILE.read_text().split())
    assert {line.partition("==")[0] for line in unlocked_lines} <= {"pip", "setuptools", "pyconsul-agent"}
    assert "uvloop==" in installed


def test_repeated_upgrade_restarts_nothing(site):
    before = site.client.shown("MainPID")
    assert site.client.ok(f"sudo pyconsul upgrade {CHECKOUT}").startswith("Nothing to do")
    assert site.client.shown("MainPID") == before


def test_new_network_bridges_do_not_disrupt_restarted_client(site):
    for name, address in (("docker0", "172.17.0.1/16"), ("br0", "192.168.9.1/24")):
        site.client.ok(f"ip link add {name} up type bridge && ip address add {address} dev {name}")
    with site.assert_no_disruption("new bridges and a restart", site.client):
        site.client.ok("systemctl restart pyconsul")


def test_renamed_server_keeps_enrolled_name(site):
    with site.assert_no_disruption("rename and reboot", site.third):
        site.third.power_off()
        site.third.write("/etc/hostname", "renamed\n")
        site.third.boot()
    assert site.third.ok("hostname") == "renamed"


def test_server_waits_for_network_at_boot(site):
    machine = site.third
    with site.assert_no_disruption("late network", machine):
        machine.ok("systemctl mask systemd-networkd systemd-networkd-wait-online")
        machine.power_off()
        machine.boot(until="journalctl -b -u pyconsul | grep 'Waiting for the network'")
        assert machine.shown("ActiveState") == "activating"
        machine.ok(f"ip address add {machine.address}/24 dev host0 && ip link set host0 up")
    assert machine.shown("NRestarts") == "0"


def test_clone_gets_no_traffic_and_stays_stopped(site):
    clone = site.spare
    clone.copy_disk_of(site.client)
    (clone.root / "etc/systemd/system/multi-user.target.wants/load.service").unlink()
    with site.assert_no_disruption("clone", clone):
        clone.boot()
        wait_for(lambda: clone.shown("ActiveState") == "failed", "the clone stops", timeout_s=SETTLE_S, every_s=1)
    assert (clone.shown("ExecMainStatus"), clone.shown("NRestarts")) == ("78", "0")
    assert "a copy of another agent's" in clone.ok("journalctl -u pyconsul")
    clone.power_off()


def test_server_needed_for_quorum_is_not_restarted(site):
    before = site.first.shown("MainPID")
    no_tolerance = "'^Failure Tolerance: +0'"
    site.third.ok("systemctl stop pyconsul")
    wait_for(
        lambda: site.first.run(f"{ADMIN} pyconsul operator autopilot state | grep -E {no_tolerance}").stdout,
        "autopilot misses the server",
        timeout_s=SETTLE_S,
        every_s=1,
    )
    result = site.first.run("sudo pyconsul upgrade -rollback -wait 2s")
    site.third.ok("systemctl start pyconsul")
    site.until_well()
    assert "unhealthy: m3" in result.stderr
    assert (result.returncode, site.first.shown("MainPID")) == (1, before)


def test_rollback_works_after_host_changes(site):
    for machine in reversed(site.members):
        with site.assert_no_disruption("rollback", machine):
            print(machine.ok("sudo pyconsul upgrade -rollback"))
        assert program(machine) == "/opt/pyconsul/releases/1/bin/pyconsul"


def test_promoted_client_replaces_retired_server(site):
    for machine in site.members:
        machine.ok(f"sudo {CHECKOUT}/scripts/install")
    admin = site.first.ok("cat /var/lib/pyconsul/admin.token")
    token = site.first.ok("sudo pyconsul cluster token -server")
    install = f"sudo pyconsul install -retry-join {site.first.address} -join-token-file /dev/stdin"
    assert "m4 is running as a server" in site.client.ok(f"echo {token} | {install}")
    voters = f"{ADMIN} pyconsul operator raft list-peers | grep -c true"
    wait_for(lambda: site.first.run(voters).stdout.strip() == "4", "four voters", timeout_s=SETTLE_S, every_s=2)
    site.third.power_off()
    assert site.first.ok("sudo pyconsul cluster retire m3") == "Retired m3"
    site.first.ok("pyconsul troubleshoot -wait 120s")
    assert (site.first.ok(voters), site.first.ok("cat /var/lib/pyconsul/admin.token")) == ("3", admin)
