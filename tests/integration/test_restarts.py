"""Under a real systemd, restarts and upgrades only delay the local applications, and failed ones are noticed.

The tests share one cluster, and build on each other in their order. `-s` shows the figures.
"""

import contextlib
import json
import subprocess
import time

import pytest

from tests.integration.machines_support import BRIDGE, CHECKOUT
from tests.integration.patch_day_support import SETTLE_S, create_site, errors_of, log_of, longest_delay_s, results_of
from tests.support.processes import ROOT
from tests.support.releases import RELEASES
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

RESTART = "systemctl restart --no-block pyconsul"
DROP_IN = "/run/systemd/system/pyconsul.service.d"
FAULTS = {
    "an invalid configuration": ("echo 'datacentre = 1' > /etc/pyconsul.d/typo.hcl", "rm /etc/pyconsul.d/typo.hcl"),
    "a missing interpreter": ("mv /usr/bin/python3.11 /srv", "mv /srv/python3.11 /usr/bin"),
    "a hung start": (
        f"mkdir -p {DROP_IN}; printf '[Service]\\nExecStart=\\nExecStart=sleep 999' > {DROP_IN}/hang.conf",
        f"rm {DROP_IN}/hang.conf",
    ),
    "a partition": None,
}


@pytest.fixture(scope="module")
def site():
    with create_site() as created:
        created.start_vaults()
        yield created


@contextlib.contextmanager
def assert_only_delayed(site, name):
    members = site.members
    locks = {machine: site.hold_lock(machine, f"{name}-{machine.name}") for machine in members}
    wait_for(lambda: all("held" in log_of(machine, lock) for machine, lock in locks.items()), "the locks")
    started_at = time.time()
    yield
    delays = ", ".join(f"{machine.name} {longest_delay_s([machine], started_at):.1f} s" for machine in members)
    print(f"\n{name}, the longest delays: {delays}")
    assert errors_of(members, started_at) == []
    for machine, lock in locks.items():
        assert log_of(machine, lock).split() == ["held"]
        for kind in ("lookup", "read", "watch web"):
            assert {len(line["result"]) for line in results_of(machine, started_at, kind)} == {len(members)}
        journal = machine.ok(f"journalctl -u pyconsul --since @{started_at:.0f}")
        assert [line for line in journal.splitlines() if "[ERROR]" in line or "left-over" in line] == []
    assert [log_of(machine, "vault").count("acquired lock") for machine in site.vaults] == [1, 0]
    assert "leadership lost" not in log_of(site.first, "vault")
    written_keys = {line["result"] for machine in members for line in results_of(machine, started_at, "write")}
    assert written_keys <= set(site.first.ok(f"pyconsul kv get -token {site.token} -keys load/").split())


def test_restarts_are_only_a_delay(site):
    with assert_only_delayed(site, "restarts"):
        for machine in site.members * 3:
            machine.ok("systemctl restart pyconsul")
            site.until_well()


def test_restart_during_a_start_is_only_a_delay(site):
    until_starting = "until systemctl show -p SubState pyconsul | grep -qx SubState=start; do sleep 0.01; done"
    with assert_only_delayed(site, "overlap"):
        with cause("a hung start", site.client):  # like an agent that has no signal handlers yet
            site.client.ok(f"{RESTART}; {until_starting}")
        assert "code=killed, status=12/USR2" in site.client.ok("journalctl -u pyconsul")
        site.until_well()


def test_upgrades_are_only_a_delay(site):
    with assert_only_delayed(site, "upgrades"):
        for machine in site.members:
            machine.ok(f"cp -r {CHECKOUT} /srv/next")
            machine.ok("""sed -i 's/^VERSION = .*/VERSION = "0.99.0"/' /srv/next/pyconsul_agent/version.py""")
            assert "to pyconsul 0.99.0" in machine.ok("pyconsul upgrade /srv/next")
            site.until_well()


def test_scripts_do_not_outlive_a_killed_agent(site):
    machine = site.client
    watch = {"type": "nodes", "token": site.token, "args": ["sh", "-c", "echo $$ >> /tmp/handlers; exec sleep 1d"]}
    machine.write("/etc/pyconsul.d/watch.json", json.dumps({"watches": [watch]}))
    machine.ok("systemctl reload pyconsul")
    handler = wait_for(lambda: machine.run("head -n 1 /tmp/handlers").stdout.strip(), "the handler starts")
    machine.ok(f"rm /etc/pyconsul.d/watch.json; kill -0 {handler} && kill -KILL {machine.shown('MainPID')}")
    wait_for(lambda: machine.run(f"kill -0 {handler}").returncode, "the handler ends")
    site.until_well()


@contextlib.contextmanager
def cause(fault, machine):
    if FAULTS[fault] is None:
        subprocess.run(["ip", "link", "set", f"vb-{machine.name}", "nomaster"], check=True)
        yield
        subprocess.run(["ip", "link", "set", f"vb-{machine.name}", "master", BRIDGE], check=True)
    else:
        damage, repair = FAULTS[fault]
        machine.ok(f"{damage}; systemctl daemon-reload")
        yield
        machine.ok(f"{repair}; systemctl daemon-reload; systemctl restart pyconsul")


def assert_holder_stops_first(site, machine, fault):
    key = str(time.time_ns())
    lock = site.hold_lock(machine, key)
    wait_for(lambda: "held" in log_of(machine, lock), "the lock")
    site.hold_lock(site.first, key)
    with cause(fault, machine):
        machine.ok(RESTART)
        signaled_at = time.monotonic()
        wait_for(lambda: "lost" in log_of(machine, lock), "the holder stops", timeout_s=SETTLE_S)
        stopped_s = time.monotonic() - signaled_at
        rival_log = log_of(site.first, lock)
        wait_for(lambda: "held" in log_of(site.first, lock), "the rival starts", timeout_s=SETTLE_S)
        print(f"\n{machine.name}, {fault}: holder {stopped_s:.1f} s, rival {time.monotonic() - signaled_at:.1f} s")
    site.until_well()
    assert rival_log == ""


@pytest.mark.parametrize("fault", FAULTS)
def test_holder_stops_before_its_rival_starts(site, fault):
    assert_holder_stops_first(site, site.client, fault)


def test_holder_at_a_cut_off_server_stops_before_its_rival_starts(site):
    assert_holder_stops_first(site, site.members[2], "a partition")


def test_servers_return_to_a_release_that_takes_no_sockets(site):
    for machine in site.members[:3]:
        archive = machine.root / "srv/old.tar.gz"
        paths = ("pyconsul_agent", "pyproject.toml", "README.md", "LICENSE")
        subprocess.run(
            ["git", "archive", "-o", archive, "--prefix=old/", RELEASES["0.7.0"], *paths], cwd=ROOT, check=True
        )
        assert "to pyconsul 0.7.0" in machine.ok("pyconsul upgrade /srv/old.tar.gz")
        assert machine.shown("NRestarts") == "0"
        site.until_well()


@pytest.mark.parametrize("fault", FAULTS)
def test_holder_stops_first_next_to_servers_that_give_no_grace(site, fault):
    assert_holder_stops_first(site, site.client, fault)
