"""Shared code for the client scenarios, which each run their own agent and a client process."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from conformance.acl.calls import manage
from tests.support.agents import Agent, cluster, leader_known
from tests.support.waiting import wait_for

FOLLOW_S = 60.0


def create_token(agent: Agent, rules: str) -> str:
    """Create a token with these rules and return its secret."""
    policy = manage(agent, "PUT", "acl/policy", {"Name": "client", "Rules": rules})
    return str(manage(agent, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"])


@dataclass
class Scenario:
    """One client's run. `program` is the command that starts an agent."""

    name: str
    long: bool
    program: tuple[str, ...]

    @contextmanager
    def process(self, command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
        """Run a client for the duration of the block, and show the end of its output after a failure."""
        with (
            log.open("wb") as output,
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process,
        ):
            try:
                yield process
            finally:
                process.kill()
                lines = log.read_text(errors="replace").splitlines()
                print(*[line for line in lines if not line.startswith("\tat ")][-30:], sep="\n")

    @contextmanager
    def agent(self, address: str, *arguments: str) -> Iterator[Agent]:
        """Run a single-server cluster for the duration of the block."""
        with cluster() as start:
            flags = ("-server", "-bootstrap-expect=1", *arguments)
            agent = start(self.program, self.name, address, *flags)
            wait_for(lambda: leader_known(agent), "the agent leads")
            yield agent
