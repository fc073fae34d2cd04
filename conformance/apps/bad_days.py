"""An enrolled cluster for applications, and the faults that they must survive."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from pyconsul_agent import ConsulError, sync
from scripts.lib.host.environments import environment
from tests.support.agents import Agent, Start
from tests.support.processes import OURS, ROOT
from tests.support.waiting import PATIENCE_S, wait_for

RESTARTS = 10
AWAY_S = 3.0
NO_QUORUM_S = 20.0
"""The duration of the quorum loss. It is longer than a lock lasts without renewal."""
RULES = """
key_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
session_prefix "" { policy = "write" }
node_prefix "" { policy = "read" }
"""


def recipes_python() -> str:
    """Return the interpreter of an environment that has the examples' libraries installed."""
    return environment(ROOT / ".venv-recipes", ROOT / "requirements/recipes.txt")


class Site:
    """Three servers and one client agent, with a token file and files for HTTPS."""

    def __init__(self, start: Start, net: str, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        https = ("-https-port=8501", "-hcl=tls { https { verify_incoming = true } }")
        self.first = start(OURS, "s1", f"{net}.1", "-init", *https)
        secret = wait_for(lambda: (self.first.data_dir / "admin.token").read_text().strip(), "admin.token")
        self.admin = stack.enter_context(sync.Consul(f"{self.first.ip}:8500", token=secret))
        self.others = [self._join(start, f"s{number}", f"{net}.{number}", "-server") for number in (2, 3)]
        self.agent = self._join(start, "c1", f"{net}.4")
        self._at_agent = stack.enter_context(sync.Consul(f"{self.agent.ip}:8500", token=secret))
        self._wait_for_voters()
        self.wait_for_consul()
        self.admin.acl.create_policy("applications", RULES)
        self._token = self._write_token()
        self._write_certificates("https-1")

    def _join(self, start: Start, name: str, address: str, *role: str) -> Agent:
        token = self._cluster("token", *role).strip()
        return start(OURS, name, address, f"-join-token={token}", f"-retry-join={self.first.ip}")

    def _cluster(self, *words: str) -> str:
        code, output = self.first.command(OURS, "cluster", *words, f"-data-dir={self.first.data_dir}", timeout_s=300)
        assert code == 0, output
        return output

    def _wait_for_voters(self) -> None:
        def has_voters() -> bool:
            return self.admin.send("GET", "/v1/operator/autopilot/health").body.count(b'"Voter":true') == 3

        wait_for(has_voters, "three voters")

    def wait_for_consul(self) -> float:
        """Wait until a write succeeds through the client agent, and return that time."""

        def takes_writes() -> bool:
            try:
                return self._at_agent.kv.put("probe", "", timeout=1)
            except ConsulError as error:
                raise OSError(error) from error

        wait_for(takes_writes, "a write", every_s=0.1)
        return time.time()

    def _write_token(self) -> str:
        token = self.admin.acl.create_token(policies=["applications"])
        (self._directory / "next.token").write_text(token.secret)
        (self._directory / "next.token").replace(self._directory / "app.token")
        return token.accessor

    def _write_certificates(self, name: str) -> None:
        self._cluster("credentials", name, "-https", f"-out={self._directory / name}")
        (self._directory / "next").symlink_to(name)
        (self._directory / "next").replace(self._directory / "https")

    def over_https(self) -> dict[str, str]:
        """Return the variables with which an application reaches the first server over mutual TLS."""
        words = shlex.split((self._directory / "https" / "https.env").read_text(), comments=True)
        variables = dict(word.replace("/https-1/", "/https/").split("=", 1) for word in words if "=" in word)
        return {**variables, "CONSUL_HTTP_ADDR": f"https://{self.first.ip}:8501"}

    def run(self, name: str, example: str, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start Python in the directory of an example, with its output in `<name>.log`."""
        home = self._directory / name
        home.mkdir()
        environ = {
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "HOME": str(home),
            "TMPDIR": str(home),
            "SETTINGS_COPY": str(home / "settings.json"),
            "CONSUL_HTTP_ADDR": f"{self.agent.ip}:8500",
            "CONSUL_HTTP_TOKEN_FILE": str(self._directory / "app.token"),
            **variables,
        }
        with (self._directory / f"{name}.log").open("wb") as log:
            command = [recipes_python(), *words]
            process = subprocess.Popen(command, cwd=ROOT / "examples" / example, env=environ, stdout=log, stderr=log)
        self._stack.callback(process.wait, PATIENCE_S)
        self._stack.callback(process.terminate)
        return process

    def log(self, name: str) -> str:
        """Return what a program has printed."""
        return (self._directory / f"{name}.log").read_text()

    def faults(self) -> Iterator[tuple[str, float]]:
        """Cause each fault, and yield its name and the time at which Consul worked again."""
        for number in range(RESTARTS):
            is_crash = number % 2 == 1
            if is_crash:
                self.agent.kill()
            else:
                self.agent.stop()
            time.sleep(AWAY_S)
            self.agent.start()
            yield "crash of the agent" if is_crash else "restart of the agent", self.wait_for_consul()

        for server in self.others:
            server.kill()
        time.sleep(NO_QUORUM_S)
        for server in self.others:
            server.start()
        yield "lost quorum", self.wait_for_consul()

        old, self._token = self._token, self._write_token()
        self.admin.acl.delete_token(old)
        time.sleep(NO_QUORUM_S)
        yield "token rotation", self.wait_for_consul()

        self._wait_for_voters()
        self._cluster("rotate", "ca")
        self._write_certificates("https-2")
        time.sleep(NO_QUORUM_S)
        yield "CA rotation", self.wait_for_consul()
