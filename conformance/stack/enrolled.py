"""The cluster that docs/guides/production.md builds: real agents with `-init`, `-join-token` and their defaults."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from conformance.stack.machines import Lan, Machine
from conformance.stack.recipes import Recipe
from tests.support.waiting import wait_for

ADMIN_TOKEN = "/var/lib/pyconsul/admin.token"
WRITE_EVERY_S = 0.1


class EnrolledCluster:
    """The servers s1 to s3 at 10.0.0.1 to 10.0.0.3, and the client c1 at 10.0.0.11.

    Each has passed `install`; `until_well` waits for the rest. `config` is a file of every agent.
    """

    def __init__(self, lan: Lan, config: str = "", *, with_client: bool = True) -> None:
        self.lan = lan
        self.production = Recipe("production")
        self.servers = [lan.add(f"s{number}", f"10.0.0.{number}") for number in (1, 2, 3)]
        """A test that replaces one changes this list."""
        self.client = lan.add("c1", "10.0.0.11")
        for machine in lan.machines if config else ():
            machine.write("/etc/pyconsul.d/test.hcl", config)
        first, *others = self.servers
        self.production.run("install -init", first)
        joins = [(each, "server") for each in others]
        if with_client:
            joins.append((self.client, "client"))
        else:
            self.client.power_off()
        tokens = {role: self.join_token(role) for role in ("server", "client")}
        with ThreadPoolExecutor() as pool:
            for joined in [pool.submit(self.join, machine, tokens[role]) for machine, role in joins]:
                joined.result()

    def join_token(self, role: str) -> str:
        """A new one for a `server` or a `client`."""
        body = {"Subject": role, "TTL": 3600}
        return str(wait_for(lambda: self.api("POST /v1/operator/enrollment/tokens", body), "a join token")["Token"])

    def join(self, machine: Machine, token: str) -> None:
        """By the page's command for the token's role. Raises ValueError."""
        placeholder = f"PYC1-{token.split('-')[1]}-..."
        self.production.run(placeholder, machine, {placeholder: token})

    @property
    def _server(self) -> Machine:
        return next(each for each in self.servers if each.is_on)

    @property
    def admin(self) -> str:
        """The management token. Raises OSError."""
        return self._server.path(ADMIN_TOKEN).read_text().strip()

    def api(self, line: str, body: object = None, *, at: Machine | None = None) -> Any:
        """The JSON that answers `METHOD path`, by default at a server. Raises ValueError and OSError."""
        data = None if body is None else json.dumps(body).encode()
        reply = (at or self._server).call(line, data, token=self.admin)
        if reply.status != 200:
            raise ValueError(f"{line}: {reply.status} {reply.body[:300]!r}")
        return reply.json() if reply.body else None

    def leader(self) -> Machine:
        """As soon as there is one."""
        address = wait_for(lambda: self.api("GET /v1/status/leader"), "a leader")
        return next(each for each in self.servers if address == f"{each.address}:8300")

    def until_well(self) -> None:
        """Until exactly `servers` vote, and `troubleshoot` finds nothing on any of them or on the client."""

        def voters() -> set[str]:
            return {
                each["Node"] for each in self.api("GET /v1/operator/raft/configuration")["Servers"] if each["Voter"]
            }

        def findings() -> list[Any]:
            machines = [each for each in (*self.servers, self.client) if each.is_on]
            return [found for each in machines for found in self.api("GET /v1/status/diagnosis", at=each)["Findings"]]

        wait_for(lambda: voters() == {each.name for each in self.servers}, "the servers vote", detail=voters)
        wait_for(lambda: not findings(), "nothing is found", every_s=0.5, detail=findings)

    def restart_servers(self, page: Recipe) -> None:
        """By the page of the rolling restart."""
        leader = self.leader()
        for server in sorted(self.servers, key=lambda each: each is leader):
            page.run("list-peers", server)
            if server is self.leader():
                page.run("transfer-leader", server)
            page.run("systemctl restart", server)

    def application_token(self) -> str:
        """That of the page's application `web`, which may write keys below web/. It is also in the file web.token."""
        self.production.run("> web.token", self._server)
        return self._server.path("web.token").read_text().strip()

    @contextmanager
    def writes(self, token: str) -> Iterator[Counter[str]]:
        """Counts the answers to an application that writes through the client agent meanwhile; `true` is success."""
        answers: Counter[str] = Counter()
        ended = threading.Event()

        def write() -> None:
            while not ended.wait(WRITE_EVERY_S):
                try:
                    answers[self.client.call("PUT /v1/kv/web/beat", b"1", token=token).body.decode().strip()] += 1
                except OSError as error:
                    answers[repr(error)] += 1

        thread = threading.Thread(target=write)
        thread.start()
        try:
            yield answers
        finally:
            ended.set()
            thread.join()
