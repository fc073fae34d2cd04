"""Under a real systemd, machines switch by docs/guides/from-consul.md while they are in use, and go back.

For HashiCorp's package, and again for the role `ansible-consul`, the tests share three servers and a client with Vault,
and build on each other in their order. `-s` shows the figures.
"""

import json
import time

import pytest

from pyconsul_agent.version import VERSION
from tests.integration import consul_machines
from tests.integration.consul_machines import (
    ADMIN,
    GO_BACK,
    GUIDE,
    PACKAGE,
    ROLE,
    SETTLE_S,
    SWITCH,
    main_pid,
    running_release,
    traces,
)
from tests.integration.consul_site import AFTERMATH_S, Site, read_results
from tests.integration.machines_support import CHECKOUT, create_machines
from tests.support.programs import call
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared


@pytest.fixture(scope="module", params=[PACKAGE, ROLE], ids=lambda layout: layout.name)
def site(request, tmp_path_factory):
    with create_machines(4, is_bare=True, has_data_disk=False) as machines:
        *servers, client = machines
        assert "install -from-consul" not in client.ok(f"sudo {CHECKOUT}/scripts/install")
        for server in servers:  # much faster than three more installations
            for path in ("opt/pyconsul", "usr/bin/pyconsul"):
                call("cp", "-aT", client.root / path, server.root / path)
        yield Site(machines, request.param, tmp_path_factory.mktemp("package"))


def test_dry_run_and_refusals_change_nothing(site):
    machine = site.leader_last()[1]
    pid = main_pid(machine)
    assert "Nothing found that would stop working." in machine.ok(f"{SWITCH} -dry-run")
    done = machine.run("sudo CONSUL_HTTP_TOKEN=unknown pyconsul install -from-consul")
    assert done.returncode == 2 and "management token" in done.stderr
    machine.write("/etc/consul.d/wrong.hcl", "no_such_key = true")
    done = machine.run(f"{SWITCH} -force; code=$?; rm /etc/consul.d/wrong.hcl; exit $code")
    assert done.returncode == 2 and "no_such_key" in done.stderr
    assert (main_pid(machine), traces(machine, site.layout)) == (pid, site.traces[machine])


def test_server_is_not_stopped_without_a_spare_quorum(site):
    stopped, machine, _ = site.leader_last()
    stopped.ok("systemctl kill -s STOP consul")
    time.sleep(AFTERMATH_S)  # autopilot needs a few seconds to notice
    done = machine.run(f"{SWITCH} -force -wait 1s")
    stopped.ok("systemctl kill -s CONT consul")
    site.until_voters(3)
    assert done.returncode == 2 and "would lose quorum" in done.stderr  # also if autopilot has removed that server


def test_client_keeps_its_passing_checks_and_their_sessions(site):
    check = {"ID": "port", "Name": "port", "TCP": "127.0.0.1:8200", "Interval": "1h", "Status": "passing"}
    site.put("agent/check/register", check)
    site.put("agent/check/register", {"ID": "job", "Name": "job", "TTL": "1h", "Status": "passing"})
    wait_for(lambda: {"port", "job"} <= {row["CheckID"] for row in site.get("health/node/m4")}, "the checks are synced")
    session = json.loads(site.put("session/create", {"Checks": ["serfHealth", "port", "job"]}))["ID"]
    with site.undisturbed("switch", site.client):
        assert "m4 is running as a client" in site.client.ok(SWITCH)
    assert site.get(f"session/info/{session}")
    for check_id in ("port", "job"):  # without a report, `job` would fail the node at its next restart
        site.put(f"agent/check/deregister/{check_id}", {})


def test_machines_switch_without_a_failed_request(site):
    assert "sudo CONSUL_HTTP_TOKEN_FILE=management.token pyconsul install -from-consul" in GUIDE
    for machine in site.leader_last():
        dependent_pid = main_pid(machine, "dependent")
        with site.undisturbed("switch", machine):
            assert f"{machine.name} is running as a server" in machine.ok(SWITCH)
        assert main_pid(machine, "dependent") == dependent_pid != "0"
    for machine in site.machines:
        assert running_release(machine) == VERSION
        pid = main_pid(machine)
        assert machine.ok(SWITCH).startswith("Nothing to do")
        assert main_pid(machine) == pid == machine.ok("pidof consul")


def test_unit_restarts_and_reloads_by_its_name(site):
    site.client.ok("sudo pyconsul troubleshoot -wait 60s && systemctl reload consul")
    for machine in (site.client, site.leader_last()[0]):
        pid, started_at = main_pid(machine), time.time()
        with site.undisturbed("restart", machine):
            machine.ok("systemctl restart consul")
        assert main_pid(machine) not in (pid, "0")
        assert [line for line in read_results(machine, started_at) if line["error"]] == []


def test_upgrade_and_rollback_work(site):
    for machine in (site.leader_last()[-1], site.client):
        source = consul_machines.copy_as_next_release(machine, "99.0.0")
        dependent_pid = main_pid(machine, "dependent")
        with site.undisturbed("upgrade", machine):
            machine.ok(f"sudo {ADMIN} pyconsul upgrade {source}")
        assert running_release(machine) == "99.0.0"
        with site.undisturbed("rollback", machine):
            machine.ok(f"sudo {ADMIN} pyconsul upgrade -rollback")
        assert running_release(machine) == VERSION
        assert main_pid(machine, "dependent") == dependent_pid != "0"


def test_server_reboots_and_saves_a_backup_that_restores(site):
    machine = site.leader_last()[0]
    data_dir = site.layout.data_dir
    site.assert_no_write_is_lost()
    machine.ok("consul kv put precious 1")
    machine.write("/etc/consul.d/backup.hcl", "backup {}\n")
    machine.power_off()
    machine.boot()
    site.until_voters(3)
    assert running_release(machine) == VERSION
    backups = wait_for(
        lambda: machine.run(f"ls {data_dir}/backups/*.backup").stdout.split(), "a backup", timeout_s=SETTLE_S
    )
    for each in site.machines:  # a restore undoes acknowledged writes on purpose
        each.ok("systemctl stop load && : > /var/log/load.jsonl")
    machine.ok("consul kv delete precious")
    machine.ok(f"sudo {ADMIN} pyconsul snapshot restore -backup-key-file {data_dir}/backup.key {backups[-1]}")
    assert machine.ok("consul kv get precious") == "1"
    for each in site.machines:
        each.ok("systemctl start load")
    done = machine.run(GO_BACK)
    assert done.returncode == 2 and "backup" in done.stderr  # Consul does not know that key
    machine.ok("rm /etc/consul.d/backup.hcl")
    site.until_voters(3)


def test_every_machine_goes_back_to_consul(site):
    assert "sudo CONSUL_HTTP_TOKEN_FILE=management.token pyconsul install -remove" in GUIDE
    machines = (*site.leader_last(), site.client)
    for position, machine in enumerate(machines):
        with site.undisturbed("way back", machine, machines[:position]):
            assert f"{machine.name} runs Consul again" in machine.ok(GO_BACK)
        assert running_release(machine) is None
        assert traces(machine, site.layout) == site.traces[machine]
    assert site.client.ok("consul kv get precious") == "1"


def test_server_switches_and_goes_back_although_killed_at_each_step(site):
    if site.layout is not PACKAGE:
        pytest.skip("the package has every step of the role, and more")
    machine = site.leader_last()[0]
    machine.ok("consul kv put precious 1")
    steps = consul_machines.run_with_kills(machine, "-from-consul")
    assert {"signal 9 (1)", f"os.rename {site.layout.program} (1)"} <= set(steps)
    site.until_voters(3)
    assert running_release(machine) == VERSION
    steps = consul_machines.run_with_kills(machine, "-remove")
    assert f"os.rename {site.layout.data_dir}/raft (1)" in steps
    site.until_voters(3)
    assert running_release(machine) is None
    assert traces(machine, site.layout) == site.traces[machine]
    assert machine.ok("consul kv get -stale precious") == "1"
    site.assert_no_write_is_lost()
