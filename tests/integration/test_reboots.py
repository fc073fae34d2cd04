"""Under a real systemd, each machine reboots in turn, and no one else notices. `-s` shows the figures."""

import json
import time
from datetime import datetime

import pytest

from tests.integration.machines_support import create_machines
from tests.integration.patch_day_support import create_site, errors_of, log_of, longest_delay_s, results_of
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

OFF_S = 45.0
"""Longer than a receiver's default `after`."""
LOCK_DELAY_S = 15.0


def vault_active_at(machine):
    lines = [line for line in log_of(machine, "vault").splitlines() if "post-unseal setup complete" in line]
    return datetime.fromisoformat(json.loads(lines[-1])["@timestamp"]).timestamp()


def instances_of_db(machine, since):
    return [line["result"] for line in results_of(machine, since, "watch db") if not line["error"]]


def reboot_unnoticed(site, machine):
    others = [other for other in site.members if other is not machine]
    witness = others[-1]
    # An instance that dies with its machine, long before its TTL expires.
    site.register(machine, "db", {"TTL": "5m"})
    url = f"http://127.0.0.1:8500/v1/agent/check/pass/service:db?token={site.token}"
    machine.ok("python3", f"from urllib.request import *; urlopen(Request('{url}', method='PUT'))")
    wait_for(lambda: machine.address in instances_of_db(witness, 0)[-1], "an instance of db")
    lock = site.hold_lock(witness, machine.name)
    wait_for(lambda: "held" in log_of(witness, lock), "a lock")

    stopped_at = time.time()
    machine.power_off()
    time.sleep(OFF_S)
    booted_at = time.time()
    machine.boot()
    if machine in site.vaults:
        site.unseal(machine)
        (standby,) = (other for other in site.vaults if other is not machine)
        failover_s = vault_active_at(standby) - stopped_at
        print(f"{machine.name}: Vault's failover took {failover_s:.1f} s")
        assert 0 < failover_s < LOCK_DELAY_S
    site.until_well()
    print(f"{machine.name}: the slowest request elsewhere took {longest_delay_s(others, stopped_at):.1f} s")

    assert errors_of(others, stopped_at) == []
    assert log_of(witness, lock).split() == ["held"]
    sightings = instances_of_db(witness, booted_at)
    assert sightings and not any(sightings)
    machine.ok(f"pyconsul services deregister -token {site.token} -id db")
    site.first.run("pyconsul notify dismiss db")  # it fails if the service is not reported yet


def test_reboots_cause_no_error_dead_instance_or_alert():
    with create_site() as site:
        site.set_up_alerts()
        site.start_vaults()
        for machine in site.members:
            reboot_unnoticed(site, machine)
        received = log_of(site.outside, "receiver")
        print(received.replace("heartbeat /UUID\n", ""))
        assert "CRITICAL" not in received


def test_install_orders_the_unit_around_a_drop_in_and_frees_consuls_name():
    drop_in = "/etc/systemd/system/pyconsul.service.d/vault.conf"
    install = "pyconsul install -server -bootstrap"
    with create_machines(1) as (machine,):
        for name, order in (("vault", ""), ("application", "After=consul.service")):
            machine.write(f"/etc/systemd/system/{name}.service", f"[Unit]\n{order}\n[Service]\nExecStart=sleep 1d\n")
        machine.ok("systemctl start vault application; mkdir /etc/systemd/system/consul.service.d")
        machine.ok(install)
        assert "application.service" not in machine.shown("Before")

        machine.ok(f"rmdir /etc/systemd/system/consul.service.d; {install}")
        assert {"application.service", "vault.service"} <= set(machine.shown("Before").split())
        assert "left-over" not in machine.ok("journalctl -u pyconsul")

        machine.ok(f"mkdir -p $(dirname {drop_in}); printf '[Unit]\\nAfter=nomad.service' > {drop_in}")
        assert "systemd" not in machine.ok("systemctl daemon-reload; pyconsul troubleshoot 2>&1")  # there is no Nomad

        machine.ok(f"printf '[Unit]\\nAfter=vault.service' > {drop_in}")
        assert "ordering cycle with vault.service" in machine.ok("systemctl daemon-reload; pyconsul troubleshoot 2>&1")
        machine.ok(install)
        assert "ordering cycle" not in machine.ok("pyconsul troubleshoot 2>&1")
        assert "application.service" in machine.shown("Before")
        assert "vault.service" not in machine.shown("Before")

        machine.ok("pyconsul install -remove; test ! -L /etc/systemd/system/consul.service")
