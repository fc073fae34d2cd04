"""Under a real systemd, machines switch by docs/guides/from-consul.md while they are in use, and go back.

For HashiCorp's package, and again for the role `ansible-consul`, the tests share three servers and a client with Vault,
and build on each other in their order. `-s` shows the figures.
"""

import base64
import json
import os
import shutil
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from conformance.clients.installs import conda_programs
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
from tests.integration.machines_support import CHECKOUT, create_machines
from tests.support.acl import MANAGEMENT
from tests.support.programs import call
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

AFTERMATH_S = 6.0
VAULT_CONFIG = f"""disable_mlock = true
api_addr = "http://127.0.0.1:8200"
listener "tcp" {{ tls_disable = true }}
storage "consul" {{ token = "{MANAGEMENT}" }}
"""
VAULT = "VAULT_ADDR=http://127.0.0.1:8200 vault"
VAULT_UNIT = """[Unit]
Wants=consul.service
After=consul.service
[Service]
ExecStart=/usr/bin/vault server -config=/etc/vault.hcl
[Install]
WantedBy=multi-user.target
"""
LOAD_UNIT = f"""[Service]
ExecStart=python3 /srv/machine_load.py {MANAGEMENT}
StandardOutput=append:/var/log/load.jsonl
[Install]
WantedBy=multi-user.target
"""


def configuration(machine, servers):
    tls = {"ca_file": "/etc/consul.d/consul-agent-ca.pem", "verify_outgoing": True}
    tokens = {"initial_management": MANAGEMENT, "agent": MANAGEMENT, "default": MANAGEMENT}
    config = {
        "leave_on_terminate": True,
        "encrypt": base64.b64encode(bytes(range(32))).decode(),
        "retry_join": [server.address for server in servers],
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        "tls": {"defaults": tls, "internal_rpc": {"verify_server_hostname": True}},
    }
    if machine not in servers:
        return config | {"auto_encrypt": {"tls": True}}
    tls |= {
        "cert_file": "/etc/consul.d/dc1-server-consul-0.pem",
        "key_file": "/etc/consul.d/dc1-server-consul-0-key.pem",
    }
    return config | {"server": True, "bootstrap_expect": 3, "auto_encrypt": {"allow_tls": True}}


class Site:
    """The servers m1 to m3, and the client m4 with Vault and the service `web`."""

    def __init__(self, machines, layout, folder):
        self.machines = *self.servers, self.client = machines
        self.layout = layout
        consul_machines.build_package(folder)
        call(os.environ["CONSUL_116"], "tls", "ca", "create", cwd=folder)
        call(os.environ["CONSUL_116"], "tls", "cert", "create", "-server", cwd=folder)
        assert "install -from-consul" not in self.client.ok(f"sudo {CHECKOUT}/scripts/install")
        for server in self.servers:  # much faster than three more installations
            for path in ("opt/pyconsul", "usr/bin/pyconsul"):
                call("cp", "-aT", self.client.root / path, server.root / path)
        for machine in machines:
            machine.write("/srv/machine_load.py", Path(__file__).with_name("machine_load.py").read_text())
            machine.write("/etc/systemd/system/load.service", LOAD_UNIT)
        for machine in machines:
            consul_machines.install_consul(machine, layout, folder, configuration(machine, self.servers))
        self.until_voters(3)
        self.client.write("/srv/web.json", '{"Service": {"Name": "web", "Port": 8080}}')
        wait_for(lambda: self.client.run("consul services register /srv/web.json").returncode == 0, "web is registered")
        self.start_vault()
        for machine in machines:
            machine.ok("systemctl enable --now load && systemctl start dependent")
        self.traces = {machine: traces(machine, layout) for machine in machines}

    def start_vault(self):
        client = self.client
        shutil.copy(Path(conda_programs("stack"), "bin/vault"), client.root / "usr/bin")
        client.write("/etc/vault.hcl", VAULT_CONFIG)
        client.write("/etc/systemd/system/vault.service", VAULT_UNIT)
        client.ok("systemctl enable --now vault")
        keys = wait_for(
            lambda: client.run(f"{VAULT} operator init -n 1 -t 1 -format=json").stdout, "Vault", timeout_s=SETTLE_S
        )
        client.ok(f"{VAULT} operator unseal {json.loads(keys)['unseal_keys_b64'][0]}")
        wait_for(self.vault_holder, "Vault has its lock", timeout_s=SETTLE_S)

    def get(self, path):
        return consul_machines.get(self.client, path)

    def put(self, path, body):
        return consul_machines.put(self.client, path, body)

    def vault_holder(self):
        """Return the session that holds Vault's lock, and Vault's process ID."""
        session = (self.get("kv/vault/core/lock") or [{}])[0].get("Session")
        return session and (session, self.client.ok("systemctl show --value -p MainPID vault"))

    def until_voters(self, count):
        def healthy_voters():
            health = self.get("operator/autopilot/health") or {"Servers": []}
            return [server for server in health["Servers"] or () if server["Voter"] and server["Healthy"]]

        wait_for(lambda: len(healthy_voters()) == count, f"{count} healthy voters", timeout_s=SETTLE_S, every_s=1)

    def leader_last(self):
        leader = self.get("status/leader")
        return sorted(self.servers, key=lambda server: leader.startswith(f"{server.address}:"))

    @contextmanager
    def undisturbed(self, description, changed_machine, returned_machines=()):
        """Within it, no request at another agent fails, no acknowledged write is lost, and Vault keeps its lock.

        The `returned_machines` run Consul again, which fails its open health queries when the leader's process ends.
        """
        started_at, holder = time.time(), self.vault_holder()
        yield
        time.sleep(AFTERMATH_S)
        self.until_voters(3)
        results = {machine: read_results(machine, started_at) for machine in self.machines}
        own_failures = [line for line in results[changed_machine] if line["error"] and line["kind"] == "write"]
        away_s = own_failures[-1]["ended"] - own_failures[0]["began"] if own_failures else 0.0
        for machine in returned_machines:
            results[machine] = [line for line in results[machine] if not line["kind"].startswith("watch")]
        others = [line for machine in self.machines if machine is not changed_machine for line in results[machine]]
        print(f"\n{description}, {changed_machine.name}: away for {away_s:.1f} s; {len(others)} requests elsewhere")
        assert others and [line for line in others if line["error"]] == []
        assert all(line["result"] == [self.client.address] for line in others if line["kind"] in ("lookup", "read"))
        self.assert_no_write_is_lost()
        assert holder and self.vault_holder() == holder

    def assert_no_write_is_lost(self):
        lines = [line for machine in self.machines for line in read_results(machine, 0) if line["kind"] == "write"]
        written = {line["result"] for line in lines} - {None}
        assert written and written <= set(self.get("kv/load/?keys"))


def read_results(machine, since):
    whole_lines = (machine.root / "var/log/load.jsonl").read_text().split("\n")[:-1]
    return [line for line in map(json.loads, whole_lines) if line["ended"] >= since]


@pytest.fixture(scope="module", params=[PACKAGE, ROLE], ids=lambda layout: layout.name)
def site(request, tmp_path_factory):
    with create_machines(4, is_bare=True, has_data_disk=False) as machines:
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
