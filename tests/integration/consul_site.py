"""Four machines that run a secured Consul cluster, with Vault and an application that never retries."""

import base64
import json
import os
import shutil
import time
from contextlib import contextmanager
from pathlib import Path

from conformance.clients.installs import conda_programs
from tests.integration import consul_machines
from tests.integration.consul_machines import SETTLE_S, traces
from tests.support.acl import MANAGEMENT
from tests.support.programs import call
from tests.support.waiting import wait_for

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
LOAD_UNIT = """[Service]
ExecStart=python3 /srv/machine_load.py {token}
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
        for machine in machines:
            consul_machines.install_consul(machine, layout, folder, configuration(machine, self.servers))
        self.until_voters(3)
        self.client.write("/srv/web.json", '{"Service": {"Name": "web", "Port": 8080}}')
        wait_for(lambda: self.client.run("consul services register /srv/web.json").returncode == 0, "web is registered")
        self.start_vault()
        for machine in machines:
            start_load(machine, MANAGEMENT)
            machine.ok("systemctl start dependent")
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
        failures = [line for line in others if line["error"]]
        assert others and not failures, failures
        assert all(line["result"] == [self.client.address] for line in others if line["kind"] in ("lookup", "read"))
        self.assert_no_write_is_lost()
        assert holder and self.vault_holder() == holder

    def assert_no_write_is_lost(self):
        lines = [line for machine in self.machines for line in read_results(machine, 0) if line["kind"] == "write"]
        written = {line["result"] for line in lines} - {None}
        assert written and written <= set(self.get("kv/load/?keys"))


def start_load(machine, token):
    machine.write("/srv/machine_load.py", Path(__file__).with_name("machine_load.py").read_text())
    machine.write("/etc/systemd/system/load.service", LOAD_UNIT.format(token=token))
    machine.ok("systemctl enable --now load")


def read_results(machine, since):
    whole_lines = (machine.root / "var/log/load.jsonl").read_text().split("\n")[:-1]
    return [line for line in map(json.loads, whole_lines) if line["ended"] >= since]
