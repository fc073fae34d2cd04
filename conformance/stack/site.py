"""One host in namespaces of its own: three servers and a client agent with ACLs and TLS, and other programs."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from conformance.stack.recipes import Recipe
from tests.support.acl import MANAGEMENT
from tests.support.processes import ROOT, AgentProcess
from tests.support.programs import Missing, program
from tests.support.waiting import wait_for

PATIENCE_S = 90.0
HOST, SERVERS = "10.77.0.1", ("10.77.0.11", "10.77.0.12", "10.77.0.13")
LOCAL = "127.0.0.1"
PRIVATE = ("/run", "/var/lib")
"""Where Nomad and the CNI plugins would leave something on the machine."""


def isolated(words: Sequence[str]) -> int:
    """Run a command with a network, mounts and processes of its own, which all end with it. Raises Missing."""
    unshare = [program("unshare"), "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
    for name in ("ip", "iptables", "nsenter", "curl"):
        program(name)
    if subprocess.run([*unshare, "true"], stderr=subprocess.DEVNULL).returncode:
        raise Missing("Nomad's bridge network needs root and namespaces")
    setup = [
        *(f"mount -t tmpfs none {path}" for path in PRIVATE),
        "! mountpoint -q /sys/fs/cgroup || umount --lazy /sys/fs/cgroup",  # Nomad then leaves cgroups alone
        "ip link set lo up",
        "ip link add lan type bridge",
        *(f"ip address add {address}/24 dev lan" for address in (HOST, *SERVERS)),
        "ip link set lan up",
        "ip route add default dev lan",
        '"$@"',
    ]
    return subprocess.run([*unshare, "sh", "-ec", "\n".join([*setup, "exit"]), "sh", *words], cwd=ROOT).returncode


class Site:
    """`agent` is the command of either make; `version` is the one to present, if any."""

    def __init__(
        self, agent: Sequence[str], version: str, paths: Sequence[str], folder: Path, stack: ExitStack
    ) -> None:
        self.folder, self._agent, self._stack = folder, agent, stack
        self.processes: dict[str, AgentProcess] = {}
        (folder / "bin").mkdir()
        for name in ("consul", "pyconsul"):
            script = folder / "bin" / name
            script.write_text(f'#!/bin/sh\nPYTHONPATH={shlex.quote(str(ROOT))} exec {shlex.join(agent)} "$@"\n')
            script.chmod(0o755)
        self.environ = {
            **os.environ,
            "PATH": os.pathsep.join(
                [str(folder / "bin"), *paths, str(Path(sys.executable).parent), os.environ["PATH"]]
            ),
            "HOME": str(folder),
            "CHECKPOINT_DISABLE": "1",
            "CONSUL_HTTP_TOKEN": MANAGEMENT,
            "VAULT_ADDR": f"http://{LOCAL}:8200",
            "BILLING_HOST": HOST,
        }
        self.run("pyconsul", "tls", "ca", "create")
        for role in ("server", "client"):
            self.run("pyconsul", "tls", "cert", "create", f"-{role}")
        shared = {"present_version": version} if version else {}
        self.servers = [
            self._start_agent(f"server-{number}", address, address, "server", server=True, bootstrap_expect=3, **shared)
            for number, address in enumerate(SERVERS)
        ]
        wait_for(lambda: self.api("GET /v1/acl/token/self", at=self.servers[0]), timeout_s=PATIENCE_S, every_s=0.2)
        self.client = self._start_agent(
            "client", HOST, LOCAL, "client", ports={"https": 8501, "grpc_tls": 8503}, **shared
        )
        wait_for(lambda: self.api("GET /v1/connect/ca/roots")["Roots"], timeout_s=PATIENCE_S, every_s=0.2)

    def _start_agent(self, name: str, bind: str, serve: str, role: str, **more: Any) -> AgentProcess:
        files = {"ca_file": "consul-agent-ca.pem", "cert_file": f"dc1-{role}-consul-0.pem"}
        tokens = {"agent": MANAGEMENT, **({"initial_management": MANAGEMENT} if role == "server" else {})}
        config = {
            "node_name": name, "bind_addr": bind, "client_addr": serve, "data_dir": name,
            "retry_join": [each for each in SERVERS if each != bind and (role == "client" or each < bind)],
            "retry_interval": "1s", "disable_update_check": True, "performance": {"raft_multiplier": 2},
            "connect": {"enabled": True},
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "tls": {
                "defaults": {**files, "key_file": f"dc1-{role}-consul-0-key.pem", "verify_outgoing": True},
                "internal_rpc": {"verify_incoming": True, "verify_server_hostname": True},
            },
            **more,
        }  # fmt: skip
        (self.folder / f"{name}.json").write_text(json.dumps(config))
        process = self.start(name, *self._agent, "agent", f"-config-file={name}.json", address=serve)
        wait_for(lambda: process.call("GET", "/v1/status/leader").status, timeout_s=PATIENCE_S, every_s=0.1)
        return process

    def start(self, name: str, *words: str, address: str = LOCAL, port: int = 8500, token: str = "") -> AgentProcess:
        """A program, with the secret in the file `token` as its token."""
        secret = (self.folder / token).read_text().strip() if token else ""
        environ = {**self.environ, "CONSUL_HTTP_TOKEN": secret}
        log = self.folder / f"{name}.log"
        process = AgentProcess(words, address, log, http_port=port, folder=self.folder, environ=environ).start()
        self._stack.callback(process.kill)
        self.processes[name] = process
        return process

    def run(self, *words: str, environ: Mapping[str, str] | None = None) -> str:
        """What a command prints. Raises ValueError."""
        env = {**self.environ, **(environ or {})}
        done = subprocess.run(words, cwd=self.folder, env=env, capture_output=True, text=True, timeout=PATIENCE_S)
        if done.returncode:
            raise ValueError(f"{' '.join(words[:3])}: {(done.stdout + done.stderr)[-600:]}")
        return done.stdout

    def recipe(self, name: str) -> Recipe:
        """With its files written."""
        return Recipe(name, self.folder, self.environ)

    def api(self, line: str, body: object = None, *, at: AgentProcess | None = None) -> Any:
        """The JSON that answers `METHOD path`, by default at the client agent. Raises ValueError and OSError."""
        method, path = line.split()
        data = None if body is None else json.dumps(body).encode()
        reply = (at or self.client).call(method, path, data, {"X-Consul-Token": MANAGEMENT})
        if reply.status != 200:
            raise ValueError(f"{line}: {reply.status} {reply.body[:300]!r}")
        return reply.json() if reply.body else None
