"""Three servers and a client under a real systemd, with applications that never retry, and a receiver of alerts."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from conformance.alerts import RECEIVER_PROGRAM, receiver_urls
from conformance.clients.installs import conda_programs, go_program
from tests.integration.machines_support import CHECKOUT, Machine, create_machines
from tests.support.processes import ROOT
from tests.support.waiting import wait_for

SETTLE_S = 180.0
UNIT = """[Unit]
{order}
[Service]
Environment=CONSUL_HTTP_TOKEN={token}
ExecStart={command}
StandardOutput=append:/var/log/{name}.log
[Install]
WantedBy=multi-user.target
"""
VAULT_CONFIG = """storage "consul" { address = "127.0.0.1:8500" }
listener "tcp" {
  address     = "0.0.0.0:8200"
  tls_disable = true
}
disable_mlock = true
"""
VAULT = "VAULT_ADDR=http://127.0.0.1:8200 /srv/vault"


class Site:
    """The servers m1 to m3 and the client m4, each with an instance of `web`. m5 is outside the cluster."""

    def __init__(self, machines: list[Machine]) -> None:
        *self.members, self.outside = machines
        self.first, second, third, self.client = self.members
        self.vaults = [self.first, self.client]
        self._unseal_key = self.vault_token = ""
        lines = self.first.ok("sudo pyconsul install -init").splitlines()
        for machine, line in ((second, lines[1]), (third, lines[1]), (self.client, lines[2])):
            machine.ok(line.partition(":")[2])
        self.token = self.first.ok("cat /var/lib/pyconsul/admin.token")
        for machine in self.members:
            for program in Path(__file__).parent.glob("*_load.py"):
                shutil.copy(program, machine.root / "srv")
            shutil.copy(go_program("go"), machine.root / "srv/go-client")
            self.start(machine, "load", f"python3 /srv/machine_load.py {self.token}", "After=consul.service")
            self.register(machine, "web", {"TCP": "127.0.0.1:8080", "Interval": "10s"})
        self.until_well()

    def start(self, machine: Machine, name: str, command: str, order: str = "") -> None:
        """Run a program as a service, also after each boot."""
        unit = UNIT.format(name=name, command=command, token=self.token, order=order)
        machine.write(f"/etc/systemd/system/{name}.service", unit)
        machine.ok(f"systemctl enable --now {name}")

    def register(self, machine: Machine, name: str, check: dict[str, str]) -> None:
        machine.write("/srv/service.json", json.dumps({"Service": {"Name": name, "Check": check}}))
        machine.ok(f"pyconsul services register -token {self.token} /srv/service.json")

    def set_up_alerts(self) -> None:
        """Give the servers the receiver of the production guide."""
        shutil.copy(RECEIVER_PROGRAM, self.outside.root / "srv")
        self.start(self.outside, "receiver", "python3 /srv/receiver.py")
        guide = (ROOT / "docs/guides/production.md").read_text()
        (config,) = re.findall(r"```hcl\n(notifications .*?)```", guide, re.DOTALL)
        for url, replacement in receiver_urls(self.outside.address).items():
            config = config.replace(url, replacement)
        for server in self.members[:3]:
            server.write("/etc/pyconsul.d/notifications.hcl", config)
            server.ok("systemctl reload pyconsul")
        wait_for(lambda: self.first.run("pyconsul notify test").stdout.count("delivered") == 2, "a test message")

    def start_vaults(self) -> None:
        """Start an active Vault on the first server, and a standby on the client. Their units name no agent."""
        for machine in self.vaults:
            shutil.copy(conda_programs("stack") / "bin/vault", machine.root / "srv")
            machine.write("/srv/vault.hcl", f'{VAULT_CONFIG}api_addr = "http://{machine.address}:8200"\n')
            self.start(machine, "vault", "/srv/vault server -config=/srv/vault.hcl -log-format=json")
        init = f"{VAULT} operator init -key-shares=1 -key-threshold=1 -format=json"
        keys = wait_for(lambda: self.first.run(init).stdout, "Vault's keys", timeout_s=SETTLE_S, every_s=1)
        self._unseal_key = json.loads(keys)["unseal_keys_b64"][0]
        self.vault_token = json.loads(keys)["root_token"]
        for machine in self.vaults:
            self.unseal(machine)
            wait_for(lambda: "post-unseal setup complete" in log_of(self.first, "vault"), "an active Vault")

    def unseal(self, machine: Machine) -> None:
        command = f"{VAULT} operator unseal {self._unseal_key}"
        wait_for(lambda: machine.run(command).returncode == 0, "an unsealed Vault", timeout_s=SETTLE_S, every_s=1)

    def hold_lock(self, machine: Machine, key: str) -> str:
        """Start Go's client, which waits for a lock and holds it. Return the name of its log."""
        name = f"lock-{key}"
        options = f"-E CONSUL_HTTP_TOKEN={self.token} -p StandardOutput=append:/var/log/{name}.log"
        machine.write(f"/var/log/{name}.log", "")
        machine.ok(f"systemd-run {options} /srv/go-client hold locks/{key}")
        return name

    def until_well(self) -> None:
        """Wait until a server may fail, and every machine finds all instances of `web`."""
        started_at = time.time()
        addresses = [machine.address for machine in self.members]

        def is_well() -> bool:
            lookups = [results_of(machine, started_at, "lookup") for machine in self.members]
            if not all(lines and lines[-1]["result"] == addresses for lines in lookups):
                return False
            state = self.first.run(f"pyconsul operator autopilot state -token {self.token}").stdout
            return bool(re.search(r"^Failure Tolerance: +1", state, re.MULTILINE))

        def last_results() -> list[list[dict]]:
            return [results_of(machine, started_at)[-3:] for machine in self.members]

        wait_for(is_well, "a healthy cluster", timeout_s=SETTLE_S, every_s=2, detail=last_results)


def log_of(machine: Machine, name: str) -> str:
    return (machine.root / f"var/log/{name}.log").read_text()


def results_of(machine: Machine, since: float, kind: str = "", log: str = "load") -> list[dict]:
    """Return the results of `machine_load.py` that ended after a Unix time."""
    lines = map(json.loads, log_of(machine, log).split("\n")[:-1])
    return [line for line in lines if line["ended"] >= since and kind in ("", line["kind"])]


def errors_of(machines: list[Machine], since: float) -> list[tuple[str, dict]]:
    return [(machine.name, line) for machine in machines for line in results_of(machine, since) if line["error"]]


def longest_delay_s(machines: list[Machine], since: float) -> float:
    lines = [line for machine in machines for line in results_of(machine, since)]
    return max(line["ended"] - line["began"] for line in lines if not line["kind"].startswith("watch"))


@contextlib.contextmanager
def create_site() -> Iterator[Site]:
    """Install this checkout on each member as the manual says, and create the cluster. Raises Missing."""
    with create_machines(5, is_released=True) as machines:
        for machine in machines[:-1]:
            machine.ok(f"{CHECKOUT}/scripts/install")
        yield Site(machines)
