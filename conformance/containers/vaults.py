"""Two Vault servers in containers, which store their data in a cluster of `engine.Containers`."""

from __future__ import annotations

import json
from typing import Any

from conformance.containers.engine import LABEL, Containers, Node, docker
from conformance.containers.load import ask
from tests.support.waiting import wait_for

PORT = 8200
NUMBERS = (101, 102)
"""The last octet of each server's address."""
SECRET = {"password": "number-1"}


class Vaults:
    """An active and a standby Vault, which both use `agent`. `program` is the path of a static Vault binary."""

    def __init__(self, containers: Containers, agent: Node, image: str, program: str) -> None:
        self._containers = containers
        self._agent = agent
        self._image = image
        self._program = program
        self._nodes = [Node(f"{containers.name}-vault{number}", number, number, is_server=False) for number in NUMBERS]
        self._unseal_key = self._root_token = self._periodic_token = ""

    def start(self) -> None:
        """Start and initialize both servers, and create a secret and a periodic token."""
        for node in self._nodes:
            self._create(node)
        first = self._nodes[0]
        wait_for(lambda: self._call(first, "GET", "sys/init"), "Vault responds")
        keys = self._call(first, "PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self._unseal_key = keys["keys"][0]
        self._root_token = keys["root_token"]
        for node in self._nodes:
            self._unseal(node)
        active = wait_for(self._active, "a Vault is active")
        self._call(active, "POST", "sys/mounts/secret", {"type": "kv"})
        self._call(active, "PUT", "secret/db", SECRET)
        token = self._call(active, "POST", "auth/token/create", {"period": "1h", "policies": ["default"]})
        self._periodic_token = token["auth"]["client_token"]

    def renew(self) -> None:
        """Renew the periodic token, and read the secret."""
        active = wait_for(self._active, "a Vault is active")
        renewal = self._call(active, "POST", "auth/token/renew-self", {}, self._periodic_token)
        assert renewal["auth"]["lease_duration"] == 3600
        assert self._call(active, "GET", "secret/db")["data"] == SECRET

    def fail_over(self) -> None:
        """Restart the standby, so that it needs a new session, and then the active server, so that it takes over."""
        active = wait_for(self._active, "a Vault is active")
        (standby,) = (node for node in self._nodes if node is not active)
        self._restart(standby)
        docker("stop", active.name)
        wait_for(lambda: self._is_active(standby), "the restarted Vault takes over")
        self._restart(active)

    def remove(self) -> None:
        """Remove the containers. Idempotent."""
        docker("rm", "-f", "-v", *(node.name for node in self._nodes), check=False)

    def _create(self, node: Node) -> None:
        address = self._containers.address(node)
        config = {
            "storage": {"consul": {"address": f"{self._containers.address(self._agent)}:8500"}},
            "listener": {"tcp": {"address": f"0.0.0.0:{PORT}", "tls_disable": True}},
            "api_addr": f"http://{address}:{PORT}",
            "disable_mlock": True,  # the container lacks IPC_LOCK
        }
        docker(
            "run", "-d", "--name", node.name, "--label", LABEL, "--network", self._containers.name, "--ip", address,
            "-p", f"{self._containers.host(node)}:{PORT}:{PORT}", "-v", f"{self._program}:/bin/vault:ro",
            "-e", f"CONFIG={json.dumps(config)}", "--no-healthcheck", "--entrypoint", "sh", self._image,
            "-c", 'echo "$CONFIG" > /tmp/vault.json; exec vault server -config /tmp/vault.json',
        )  # fmt: skip

    def _restart(self, node: Node) -> None:
        docker("restart", node.name)
        self._unseal(node)

    def _unseal(self, node: Node) -> None:
        key = {"key": self._unseal_key}
        wait_for(lambda: not self._call(node, "PUT", "sys/unseal", key)["sealed"], "Vault is unsealed")

    def _active(self) -> Node | None:
        return next(filter(self._is_active, self._nodes), None)

    def _is_active(self, node: Node) -> bool:
        status, _ = ask(self._containers.host(node), "GET", "/v1/sys/health", port=PORT)
        return status == 200

    def _call(self, node: Node, method: str, path: str, body: Any = None, token: str = "") -> Any:
        """Return the body of a successful response. Raises ValueError or OSError."""
        headers = {"X-Vault-Token": token or self._root_token}
        host = self._containers.host(node)
        status, answer = ask(host, method, f"/v1/{path}", body, port=PORT, headers=headers, timeout_s=60)
        if status >= 300:
            raise ValueError(f"{method} {path}: {status} {answer}")
        return answer
