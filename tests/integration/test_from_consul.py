"""Under a real systemd, machines with HashiCorp's Debian package switch by docs/guides/from-consul.md, while in use.

The tests share three servers and a client with Vault, and build on each other in their order. `-s` shows the figures.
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
from tests.integration.machines_support import CHECKOUT, create_machines
from tests.support.acl import MANAGEMENT
from tests.support.processes import ROOT
from tests.support.programs import Missing, call
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

GUIDE = (ROOT / "docs/guides/from-consul.md").read_text()
ADMIN = "CONSUL_HTTP_TOKEN_FILE=/root/management.token"
SWITCH = f"sudo {ADMIN} pyconsul install -from-consul"
SETTLE_S = 120.0
AFTERMATH_S = 6.0
PACKAGE_FILES = {
    "DEBIAN/control": "Package: consul\nVersion: 1.16.4\nArchitecture: all\nMaintainer: none\nDescription: Consul\n",
    "DEBIAN/conffiles": "/etc/consul.d/consul.hcl\n/etc/consul.d/consul.env\n",
    "DEBIAN/preinst": "#!/bin/sh\nid consul || useradd --system --user-group --shell /bin/false consul\n",
    "DEBIAN/postinst": "#!/bin/sh\nmkdir -p /opt/consul\nchown -R consul: /opt/consul /etc/consul.d\n",
    "DEBIAN/prerm": "#!/bin/sh\nsystemctl --no-reload disable consul.service\nsystemctl stop consul.service\nexit 0\n",
    "DEBIAN/postrm": '#!/bin/sh\nsystemctl daemon-reload\n[ "$1" = purge ] && userdel consul\nexit 0\n',
    "etc/consul.d/consul.hcl": "# empty\n",
    "etc/consul.d/consul.env": "",
    "usr/lib/systemd/system/consul.service": """[Unit]
Requires=network-online.target
After=network-online.target
ConditionFileNotEmpty=/etc/consul.d/consul.hcl
[Service]
Type=notify
EnvironmentFile=-/etc/consul.d/consul.env
User=consul
Group=consul
ExecStart=/usr/bin/consul agent -config-dir=/etc/consul.d/
KillMode=process
Restart=on-failure
[Install]
WantedBy=multi-user.target
""",
}
"""A package with the files of HashiCorp's, whose scripts have the same effects."""
LEAVING_DROP_IN = "[Service]\nExecStop=/usr/bin/consul leave -token-file=/etc/consul.d/leave.token\nRestart=always\n"
DROP_IN_OF_0_11 = "[Service]\nExecStart=\nExecStart=/usr/local/bin/pyconsul agent -config-dir=/etc/consul.d/\n"
VAULT_CONFIG = f"""disable_mlock = true
api_addr = "http://127.0.0.1:8200"
listener "tcp" {{ tls_disable = true }}
storage "consul" {{ token = "{MANAGEMENT}" }}
"""
VAULT = "VAULT_ADDR=http://127.0.0.1:8200 vault"
VAULT_UNIT = """[Unit]
Requires=consul.service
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


def build_package(folder):
    if not os.environ.get("CONSUL_116"):
        raise Missing("CONSUL_116 does not name a Consul 1.16.4")
    for name, text in PACKAGE_FILES.items():
        (path := folder / "package" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)
    (folder / "package/usr/bin").mkdir()
    shutil.copy(os.environ["CONSUL_116"], folder / "package/usr/bin/consul")
    call("dpkg-deb", "-Znone", "--build", folder / "package", folder / "consul.deb")
    call(os.environ["CONSUL_116"], "tls", "ca", "create", cwd=folder)
    call(os.environ["CONSUL_116"], "tls", "cert", "create", "-server", cwd=folder)


def configuration(machine, servers):
    tls = {"ca_file": "/etc/consul.d/consul-agent-ca.pem", "verify_outgoing": True}
    tokens = {"initial_management": MANAGEMENT, "agent": MANAGEMENT, "default": MANAGEMENT}
    config = {
        "data_dir": "/opt/consul",
        "disable_update_check": True,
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

    def __init__(self, machines, folder):
        self.machines = *self.servers, self.client = machines
        build_package(folder)
        for machine in machines:
            self.install_consul(machine, folder)
        self.until_voters(3)
        self.client.write("/srv/web.json", '{"Service": {"Name": "web", "Port": 8080}}')
        wait_for(lambda: self.client.run("consul services register /srv/web.json").returncode == 0, "web is registered")
        self.start_vault()
        for machine in machines:
            machine.ok("systemctl enable --now load")

    def install_consul(self, machine, folder):
        shutil.copy(folder / "consul.deb", machine.root / "srv")
        machine.ok("dpkg -i /srv/consul.deb && mkdir /etc/systemd/system/consul.service.d")
        for path in folder.glob("*.pem"):
            machine.write(f"/etc/consul.d/{path.name}", path.read_text())
        machine.write("/etc/consul.d/site.json", json.dumps(configuration(machine, self.servers)))
        for path in ("/root/management.token", "/etc/consul.d/leave.token"):
            machine.write(path, MANAGEMENT)
        machine.write("/etc/systemd/system/consul.service.d/leave.conf", LEAVING_DROP_IN)
        machine.write("/srv/machine_load.py", Path(__file__).with_name("machine_load.py").read_text())
        machine.write("/etc/systemd/system/load.service", LOAD_UNIT)
        machine.ok("chown -R consul: /etc/consul.d && chmod -R go= /etc/consul.d")
        machine.ok("systemctl enable consul && systemctl start --no-block consul")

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
        script = f"import urllib.request as u; print(u.urlopen('http://127.0.0.1:8500/v1/{path}').read().decode())"
        return json.loads(self.client.run(f'python3 -c "{script}"').stdout or "null")

    def put(self, path, body):
        request = f"u.Request('http://127.0.0.1:8500/v1/{path}', sys.stdin.buffer.read(), method='PUT')"
        script = f"import sys, urllib.request as u; print(u.urlopen({request}).read().decode())"
        return self.client.ok(f"echo '{json.dumps(body)}' | python3 -c \"{script}\"")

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
    def undisturbed(self, description, changed_machine):
        """Within it, no request at another agent fails, no acknowledged write is lost, and Vault keeps its lock."""
        started_at, holder = time.time(), self.vault_holder()
        yield
        time.sleep(AFTERMATH_S)
        self.until_voters(3)
        results = {machine: read_results(machine, started_at) for machine in self.machines}
        own_failures = [line for line in results[changed_machine] if line["error"] and line["kind"] == "write"]
        away_s = own_failures[-1]["ended"] - own_failures[0]["began"] if own_failures else 0.0
        others = [line for machine in self.machines if machine is not changed_machine for line in results[machine]]
        print(f"\n{description}, {changed_machine.name}: away for {away_s:.1f} s; {len(others)} requests elsewhere")
        assert others and [line for line in others if line["error"]] == []
        assert all(line["result"] == [self.client.address] for line in others if line["kind"] in ("lookup", "read"))
        written = {line["result"] for lines in results.values() for line in lines if line["kind"] == "write"} - {None}
        assert written <= set(self.get("kv/load/?keys"))
        assert holder and self.vault_holder() == holder


def read_results(machine, since):
    whole_lines = (machine.root / "var/log/load.jsonl").read_text().split("\n")[:-1]
    return [line for line in map(json.loads, whole_lines) if line["ended"] >= since]


def running_release(machine):
    program = machine.ok(f"cat /proc/{machine.shown('MainPID')}/cmdline").split("\0")[1]
    return machine.ok(f"{program} version").splitlines()[1].removeprefix("pyconsul v")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with create_machines(4, is_released=True, has_data_disk=False) as machines:
        yield Site(machines, tmp_path_factory.mktemp("package"))


def test_upgrade_fails_while_an_agent_under_the_old_drop_in_keeps_running(site):
    machine = site.leader_last()[0]
    machine.write("/etc/systemd/system/consul.service.d/pyconsul.conf", DROP_IN_OF_0_11)
    machine.ok("systemctl daemon-reload && systemctl kill -s KILL consul && systemctl stop consul")
    machine.ok("pyconsul migrate data-dir /opt/consul && systemctl start consul")
    site.until_voters(3)
    for _ in range(2):
        done = machine.run(f"sudo {CHECKOUT}/scripts/install")
        assert done.returncode == 1 and "install -from-consul" in done.stderr
    for other_machine in set(site.machines) - {machine}:
        other_machine.ok(f"sudo {CHECKOUT}/scripts/install")


def test_dry_run_and_refusals_change_nothing(site):
    machine = site.leader_last()[1]
    state = "systemctl show -p MainPID consul; ls -a /etc/systemd/system /var/lib; dpkg-divert --list; id pyconsul; :"
    before = machine.ok(state)
    assert "Nothing found that would stop working." in machine.ok(f"{SWITCH} -dry-run")
    done = machine.run("sudo CONSUL_HTTP_TOKEN=unknown pyconsul install -from-consul")
    assert done.returncode == 2 and "management token" in done.stderr
    machine.write("/etc/consul.d/wrong.hcl", "no_such_key = true")
    done = machine.run(f"{SWITCH} -force; code=$?; rm /etc/consul.d/wrong.hcl; exit $code")
    assert done.returncode == 2 and "no_such_key" in done.stderr
    assert machine.ok(state) == before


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
        with site.undisturbed("switch", machine):
            assert f"{machine.name} is running as a server" in machine.ok(SWITCH)
    for machine in site.machines:
        assert running_release(machine) == VERSION
        pid = machine.shown("MainPID")
        assert machine.ok(SWITCH).startswith("Nothing to do")
        assert machine.shown("MainPID") == pid


def test_it_is_an_ordinary_installation(site):
    machine = site.client
    pid = machine.shown("MainPID")
    machine.ok("sudo pyconsul install && sudo pyconsul troubleshoot -wait 60s && systemctl reload consul")
    assert machine.shown("MainPID") == pid
    assert "consul.service" not in machine.ok("ls /etc/systemd/system/multi-user.target.wants").split()
    with site.undisturbed("restart", machine):
        machine.ok("systemctl restart pyconsul")


def test_purging_the_package_harms_nothing(site):
    for machine in site.machines:
        machine.ok("dpkg --purge consul")
    with site.undisturbed("restart after the purge", site.client):
        site.client.ok("systemctl restart pyconsul && consul members")


def test_upgrade_and_rollback_work(site):
    for machine in (site.leader_last()[0], site.client):
        machine.ok(f"cp -r {CHECKOUT} /srv/next")
        version_file = machine.root / "srv/next/pyconsul_agent/version.py"
        version_file.write_text(version_file.read_text().replace(f'"{VERSION}"', '"99.0.0"'))
        with site.undisturbed("upgrade", machine):
            machine.ok(f"sudo {ADMIN} pyconsul upgrade /srv/next")
        assert running_release(machine) == "99.0.0"
        with site.undisturbed("rollback", machine):
            machine.ok(f"sudo {ADMIN} pyconsul upgrade -rollback")
        assert running_release(machine) == VERSION


def test_server_reboots_and_saves_a_backup_that_restores(site):
    machine = site.leader_last()[0]
    machine.ok("consul kv put precious 1")
    machine.write("/etc/pyconsul.d/backup.hcl", "backup {}\n")
    machine.ok("userdel --force consul")
    machine.power_off()
    machine.boot()
    site.until_voters(3)
    backups = wait_for(lambda: machine.run("ls /var/lib/pyconsul/backups/*.backup").stdout.split(), "a backup")
    machine.ok("systemctl reload consul && consul kv delete precious")
    machine.ok(f"sudo {ADMIN} pyconsul snapshot restore -backup-key-file /var/lib/pyconsul/backup.key {backups[-1]}")
    assert machine.ok("consul kv get precious") == "1"


def test_server_goes_back_to_consul_and_switches_again_despite_kills(site):
    machine = site.leader_last()[1]
    for line in ("pyconsul leave", "pyconsul install -remove", "rm -r /opt/consul/raft /opt/consul/raft.consul"):
        assert line in GUIDE
    machine.run("userdel --force consul")  # as a purge does while the agent is stopped
    machine.ok(f"sudo {ADMIN} pyconsul leave && sudo pyconsul install -remove")
    machine.ok("dpkg -i --force-confold /srv/consul.deb && ! id pyconsul")
    machine.ok("rm -rf /opt/consul/raft /opt/consul/raft.consul && systemctl enable --now consul")
    wait_for(lambda: any(row["Version"] == "1.16.4" for row in site.get("operator/autopilot/health")["Servers"]))
    site.until_voters(3)
    for tenths in range(5, 60, 3):
        if machine.run(f"{ADMIN} timeout -s KILL {tenths / 10} pyconsul install -from-consul").returncode == 0:
            break
    assert f"{machine.name} is running as a server" in machine.ok(SWITCH)
    site.until_voters(3)
    assert machine.ok("systemctl is-enabled pyconsul && consul kv get -stale precious") == "enabled\n1"
