"""The cluster that docs/guides/production.md builds: real agents with `-init`, `-join-token` and their defaults."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from conformance.stack.machines import Lan, Machine
from conformance.stack.recipes import Recipe
from tests.support.waiting import wait_for

ADMIN_TOKEN = "/var/lib/pyconsul/admin.token"
WRITE_EVERY_S = 0.1


def create_web_token(server: Machine) -> None:
    """Write web.token, by following the step that the production guide links to."""
    page = Recipe("python-production", "1. Create the token")
    page.write("web.hcl", server)
    page.run("> web.token", server)


class EnrolledCluster:
    """The servers s1 to s3 at 10.0.0.1 to 10.0.0.3, and the client c1 at 10.0.0.11.

    `install` has completed on each machine. Call `until_well` to wait for the cluster to be healthy. `config` is
    written to a configuration file for every agent. `package` is the directory of another release to run.
    `prepare_server` is called for each server before its agent is installed.
    """

    def __init__(
        self,
        lan: Lan,
        config: str = "",
        *,
        with_client: bool = True,
        package: Path | None = None,
        prepare_server: Callable[[Machine], None] = lambda server: None,
    ) -> None:
        self.lan = lan
        self.production = Recipe("production", "2. Start the cluster", "3. Give each application a token")
        self.servers = [lan.add(f"s{number}", f"10.0.0.{number}") for number in (1, 2, 3)]
        """The current servers. A test that replaces a server must update this list."""
        self.client = lan.add("c1", "10.0.0.11")
        for machine in lan.machines if config else ():
            machine.write("/etc/pyconsul.d/test.hcl", config)
        if package is not None:
            for machine in lan.machines:
                machine.install(package)
        for server in self.servers:
            prepare_server(server)
        first, *other_servers = self.servers
        self.production.run("install -init", first)
        joins = [(other_server, "server") for other_server in other_servers]
        if with_client:
            joins.append((self.client, "client"))
        else:
            self.client.power_off()
        tokens = {role: self.join_token(role) for role in ("server", "client")}
        with ThreadPoolExecutor() as pool:
            for future in [pool.submit(self.join, machine, tokens[role]) for machine, role in joins]:
                future.result()

    def join_token(self, role: str) -> str:
        """Create a join token for the `server` or `client` role."""
        body = {"Subject": role, "TTL": 3600}
        return str(wait_for(lambda: self.api("POST /v1/operator/enrollment/tokens", body), "a join token")["Token"])

    def join(self, machine: Machine, token: str) -> None:
        """Join a machine using the guide's command for the token's role. Raises ValueError."""
        placeholder = f"PYC1-{token.split('-')[1]}-..."
        self.production.run(placeholder, machine, {placeholder: token})

    @property
    def _server(self) -> Machine:
        return next(server for server in self.servers if server.is_on)

    @property
    def admin(self) -> str:
        """The management token. Raises OSError."""
        return self._server.path(ADMIN_TOKEN).read_text().strip()

    def api(self, line: str, body: object = None, *, at: Machine | None = None) -> Any:
        """Send `METHOD path`, by default to a server, and return the JSON response. Raises ValueError or OSError."""
        data = None if body is None else json.dumps(body).encode()
        reply = (at or self._server).call(line, data, token=self.admin)
        if reply.status != 200:
            raise ValueError(f"{line}: {reply.status} {reply.body[:300]!r}")
        return reply.json() if reply.body else None

    def leader(self) -> Machine:
        """Wait for a leader and return it."""
        address = wait_for(lambda: self.api("GET /v1/status/leader"), "a leader")
        return next(server for server in self.servers if address == f"{server.address}:8300")

    def until_well(self) -> None:
        """Wait until the voters are exactly `servers`, and `troubleshoot` finds nothing on them or the client."""

        def voters() -> set[str]:
            return {
                node["Node"] for node in self.api("GET /v1/operator/raft/configuration")["Servers"] if node["Voter"]
            }

        def findings() -> list[Any]:
            machines = [node for node in (*self.servers, self.client) if node.is_on]
            return [
                finding for node in machines for finding in self.api("GET /v1/status/diagnosis", at=node)["Findings"]
            ]

        wait_for(lambda: voters() == {node.name for node in self.servers}, "the servers vote", detail=voters)
        wait_for(lambda: not findings(), "nothing is found", every_s=0.5, detail=findings)

    def until_status_passes(self) -> None:
        """Wait until `status` exits with 0 on a server."""
        self._server.until_status_passes()

    def restart_servers(self, page: Recipe) -> None:
        """Restart the servers by following the rolling restart guide."""
        leader = self.leader()
        for server in sorted(self.servers, key=lambda member: member is leader):
            page.run("list-peers", server)
            if server is self.leader():
                page.run("transfer-leader", server)
            page.run("systemctl restart", server)

    def application_token(self) -> str:
        """Return the token for the guide's `web` application, which can write under web/. It is also in web.token."""
        create_web_token(self._server)
        return self._server.path("web.token").read_text().strip()

    @contextmanager
    def writes(self, token: str) -> Iterator[Counter[str]]:
        """Write through the client agent while the block runs, and count the responses. `true` means success."""
        answers: Counter[str] = Counter()
        stop_event = threading.Event()

        def write() -> None:
            while not stop_event.wait(WRITE_EVERY_S):
                try:
                    answers[self.client.call("PUT /v1/kv/web/beat", b"1", token=token).body.decode().strip()] += 1
                except OSError as error:
                    answers[repr(error)] += 1

        thread = threading.Thread(target=write)
        thread.start()
        try:
            yield answers
        finally:
            stop_event.set()
            thread.join()
