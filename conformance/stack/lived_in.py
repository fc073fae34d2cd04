"""An enrolled cluster that is in use: Vault, Nomad with a job, and a program that holds a lock and writes state.

A test does something to the cluster, and then calls `assert_unharmed`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.machines import Lan
from conformance.stack.traffic import ANSWER, ask, billing
from conformance.stack.walk import Walk, provide_programs, soon, vault_variables

COUNTER = "jobs/report/count"
REPORT_RULES = """
key_prefix "jobs/report/" { policy = "write" }
session_prefix "" { policy = "write" }
agent_prefix "" { policy = "read" }
"""
REPORT = f"""#!/bin/bash
# Counts in a key, and logs if the key ever goes back behind an acknowledged write.
call() {{ curl -sS -m 5 -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "$@"; }}
url=http://127.0.0.1:8500/v1/kv/{COUNTER}
written=0
while sleep 0.5; do
    response=$(call -w ' %{{http_code}}' "$url?raw&consistent")
    case $response in
        *" 200") count=${{response% *}} ;;
        *" 404") count=0 ;;
        *) continue ;;
    esac
    [ "$count" -ge "$written" ] || echo "state lost: wrote $written, read $count"
    [ "$(call -X PUT -d $((count + 1)) "$url")" != true ] || written=$((count + 1))
done
"""


class LivedInCluster(EnrolledCluster):
    """The enrolled cluster, with these units on its client: `vault`, `nomad`, `nomad-client` and `report`.

    Vault stores its data under `vault/` and is the mesh's CA. Nomad runs the job of the Nomad guide. `report` holds
    the lock `jobs/report` and counts in the key COUNTER. Create it with `lived_in_cluster`.
    """

    def __init__(self, lan: Lan, config: str = "", **options: Any) -> None:
        plugins = provide_programs(lan)
        super().__init__(lan, config, **options)
        self.walk = Walk(self, plugins)
        self._passwords = 0
        self._token = ""
        self._revoked_tokens: list[str] = []

    def move_in(self) -> None:
        """Start all programs, and wait until they work."""
        self.walk.start()
        self.walk.job()
        self.vault("secrets enable -path=secret kv")
        self.change_secrets()
        self.api("PUT /v1/acl/policy", {"Name": "report", "Rules": REPORT_RULES})
        token = self.api("PUT /v1/acl/token", {"Description": "report", "Policies": [{"Name": "report"}]})
        self.client.write("report.token", token["SecretID"])
        self.client.write("report.sh", REPORT)
        self.client.path("report.sh").chmod(0o755)
        self.client.start("report", "pyconsul", "lock", "jobs/report", "./report.sh", token="report.token")
        soon(self.count, "the program holds its lock and writes")

    def _vault_secret(self, name: str) -> str:
        return re.findall(rf"{name}: (\S+)", self.client.path("vault.keys").read_text())[0]

    def vault(self, arguments: str) -> str:
        """Run a `vault` command with the root token, and return its output. Raises ValueError."""
        variables = vault_variables(self.client, self._vault_secret("Root Token"))
        return self.client.run(f"{variables} vault {arguments}")

    def change_secrets(self) -> None:
        """Change a password in Vault, and revoke the token that the previous call created."""
        self._passwords += 1
        self.vault(f"write secret/db password=number-{self._passwords}")
        if self._token:
            self.vault(f"token revoke {self._token}")
            self._revoked_tokens.append(self._token)
        self._token = self.vault("token create -policy=default -field=token").strip()

    def restart_vault(self) -> None:
        """Restart and unseal Vault, which makes it read its storage instead of its cache."""
        self.client.run("systemctl restart vault")
        soon(lambda: self.vault(f"operator unseal {self._vault_secret('Unseal Key 1')}"), "Vault is unsealed")
        soon(lambda: self.vault("secrets list"), "Vault is active")

    def count(self) -> int:
        """Return the number that the program with the lock wrote last. Raises ValueError or OSError."""
        return int(self.api(f"GET /v1/kv/{COUNTER}?raw"))

    def assert_unharmed(self) -> None:
        """Assert that Vault restarts with its latest secrets, the job serves, and the program has lost no state."""
        self.restart_vault()
        assert self.vault("read -field=password secret/db").strip() == f"number-{self._passwords}"
        self.vault(f"token lookup {self._token}")
        for token in self._revoked_tokens:
            assert "bad token" in self.vault(f"token lookup {token} 2>&1 || true"), "a revoked token stays revoked"
        soon(lambda: ask(self.client) == ANSWER, "traffic passes through the job")
        allocations = json.loads(self.client.run("nomad job allocs -json shop"))
        assert {allocation["ClientStatus"] for allocation in allocations} == {"running"}
        before = self.count()
        soon(lambda: self.count() > before, "the program still holds its lock and writes")
        assert "state lost" not in self.client.log("report")


@contextmanager
def lived_in_cluster(lan: Lan, config: str = "", **options: Any) -> Iterator[LivedInCluster]:
    """Yield a cluster whose programs all run. `config` is added to every agent's configuration. Raises Missing."""
    cluster = LivedInCluster(lan, config, **options)
    with billing(cluster.client):
        cluster.move_in()
        yield cluster
