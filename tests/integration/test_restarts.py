"""Under a real systemd, restarts and upgrades only delay the local applications, and failed ones are noticed.

The tests share one cluster, and build on each other in their order. `-s` shows the figures.
"""

import contextlib
import json
import subprocess
import time
from collections import Counter

import pytest

from tests.integration.machines_support import BRIDGE, CHECKOUT, INTERPRETER
from tests.integration.patch_day_support import (
    SETTLE_S,
    VAULT,
    create_site,
    errors_of,
    log_of,
    longest_delay_s,
    results_of,
)
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

RESTART = "systemctl restart --no-block pyconsul"
DROP_IN = "/run/systemd/system/pyconsul.service.d"
FAULTS = {
    "an invalid configuration": ("echo 'datacentre = 1' > /etc/pyconsul.d/typo.hcl", "rm /etc/pyconsul.d/typo.hcl"),
    "a missing interpreter": (f"mv {INTERPRETER} /srv/python", f"mv /srv/python {INTERPRETER}"),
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


def outdate_snapshots(site):
    """Give the servers a snapshot and a long log. Return a secret that is valid only in the snapshot."""
    first, admin = site.first, f"-token {site.token}"
    token = json.loads(first.ok(f"pyconsul acl token create {admin} -service-identity task -format json"))
    for server in site.members[:3]:
        server.ok(f"pyconsul snapshot save {admin} -stale /srv/old.snap")
    first.ok(f"python3 /srv/busy_load.py fill {site.token}")
    first.ok(f"pyconsul acl token delete {admin} -id {token['AccessorID']}")
    return token["SecretID"]


def test_slow_restarts_of_a_busy_cluster_give_no_wrong_response(site):
    deleted_token = outdate_snapshots(site)
    watch = {"type": "nodes", "token": site.token, "args": ["sudo", "sleep", "1d"]}
    started_at = time.time()
    for machine in site.members:
        machine.write("/etc/sudoers.d/handler", "pyconsul ALL=NOPASSWD: /usr/bin/sleep\n")
        machine.write("/etc/pyconsul.d/watch.json", json.dumps({"watches": [watch]}))
        machine.ok(f"mkdir -p {DROP_IN}; printf '[Service]\\nExecStartPre=sleep 1' > {DROP_IN}/slow.conf")
        machine.ok("systemctl daemon-reload; systemctl reload pyconsul")
        site.start(machine, "busy", f"python3 /srv/busy_load.py run {site.token} {deleted_token}")
    try:
        with assert_only_delayed(site, "busy"):
            for machine in site.members:
                wait_for(lambda run=machine.run: run("pgrep -fx 'sleep 1d'").stdout, "the handler starts")
                machine.ok("rm /etc/pyconsul.d/watch.json; systemctl restart pyconsul")
                site.until_well()
                assert machine.run("pgrep -fx 'sleep 1d'").stdout == ""
    finally:
        for machine in site.members:
            machine.ok(f"rm {DROP_IN}/slow.conf; systemctl disable --now busy")
    results = [line for machine in site.members for line in results_of(machine, started_at, log="busy")]
    assert [line for line in results if line["error"]] == []
    given_up_count = sum(line["result"] for line in results if line["kind"] == "impatient write")
    print(dict(Counter(line["kind"] for line in results)), f"{given_up_count} writes were given up")
    assert given_up_count > 0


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


def activation_count(machine):
    return log_of(machine, "vault").count("post-unseal setup complete")


@pytest.mark.parametrize("role", ["server", "client"])
@pytest.mark.parametrize("heals_early", [False, True])
def test_cut_off_vault_stores_nothing_after_its_successor_is_active(site, role, heals_early):
    """The two Vaults take turns, because each case makes the other one active."""
    active, standby = site.vaults if role == "server" else reversed(site.vaults)
    vault = f"VAULT_TOKEN={site.vault_token} {VAULT}"
    name = f"secrets-{role}-{heals_early}"
    active.ok(f"{vault} secrets list | grep ^kv/ || {vault} secrets enable kv")
    site.start(active, name, f"python3 /srv/vault_load.py {site.vault_token} {name}")

    def began_with(kind, status):
        return [line["began"] for line in results_of(active, 0, kind, name) if line["result"] == status]

    wait_for(lambda: began_with("read", 200), "the active Vault serves", tolerate=(FileNotFoundError,))
    earlier_activations = activation_count(standby)
    earlier_losses = log_of(active, "vault").count("leadership lost")
    with cause("a partition", active):
        cut_at = time.time()
        wait_for(lambda: activation_count(standby) > earlier_activations, "the successor", timeout_s=SETTLE_S)
        succeeded_at = time.time()
        if heals_early:
            time.sleep(2)  # some writes must arrive while both are active
        else:
            wait_for(lambda: log_of(active, "vault").count("leadership lost") > earlier_losses, timeout_s=SETTLE_S)
        healed_at = time.time()
    wait_for(lambda: began_with("write", 307), "the old Vault redirects", timeout_s=SETTLE_S)
    site.until_well()
    active.ok(f"systemctl disable --now {name}")
    times = {"successor": succeeded_at, "last read": max(began_with("read", 200)), "healed": healed_at}
    print(f"\nVault at a {role}:", ", ".join(f"{event} {at - cut_at:.1f} s" for event, at in times.items()))
    writes = results_of(active, 0, "write", name)
    assert any(succeeded_at < line["began"] < healed_at for line in writes)
    assert max(began_with("write", 204)) < succeeded_at
    stored_keys = {f"{name}/{key}" for key in json.loads(standby.ok(f"{vault} list -format=json kv/{name}"))}
    assert stored_keys <= {line["key"] for line in writes if line["began"] < succeeded_at}


@pytest.mark.parametrize("fault", FAULTS)
def test_holder_stops_first_next_to_servers_that_give_no_grace(site, fault):
    assert_holder_stops_first(site, site.client, fault)
