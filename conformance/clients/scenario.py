"""What the scenarios of all clients share: an agent of their own, and steps that carry the client's name."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from conformance.acl.peer import manage
from conformance.agents import Agent, Checks, cluster, leader_known
from tests.support.processes import OURS

FOLLOW_S = 60.0


def token_with(agent: Agent, rules: str) -> str:
    """The secret of a new token with these rules."""
    policy = manage(agent, "PUT", "acl/policy", {"Name": "client", "Rules": rules})
    return str(manage(agent, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"])


@dataclass
class Scenario:
    """One client's run. `program` is the command that starts an agent."""

    name: str
    checks: Checks
    long: bool
    program: tuple[str, ...]

    def note(self, step: str, good: object, detail: object = "") -> bool:
        """Count a step."""
        return self.checks.note(f"{self.name}: {step}", good, detail)

    def until(self, step: str, look: Callable[[], Any], timeout_s: float = FOLLOW_S, detail: Any = None) -> Any:
        """Count whether `look` becomes true in time; what it returned last."""
        return self.checks.until(f"{self.name}: {step}", look, timeout_s, detail)

    def becomes(self, step: str, look: Callable[[], Any], wanted: object) -> None:
        """Count whether `look` comes to return what is wanted."""
        self.until(step, lambda: look() == wanted, FOLLOW_S, lambda: f"{look()!r} is not {wanted!r}")

    def presenting(self, version: str) -> tuple[str, ...]:
        """The flags for an agent of a later version. A real Consul has to be one."""
        return (f"-present-version={version}",) if self.program == OURS else ()

    @contextmanager
    def process(self, command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
        """A client that runs until the end of the block. Its last output is shown after a failure."""
        is_good = False
        with (
            log.open("wb") as output,
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process,
        ):
            try:
                yield process
                is_good = not self.checks.failed
            finally:
                process.kill()
                if not is_good:
                    lines = log.read_text(errors="replace").splitlines()
                    print(*[line for line in lines if not line.startswith("\tat ")][-30:], sep="\n")

    @contextmanager
    def agent(self, address: str, *arguments: str) -> Iterator[Agent]:
        """A server that leads itself, until the end of the block."""
        with cluster(self.checks) as start:
            agent = start(self.program, self.name, address, "-server", "-bootstrap-expect=1", *arguments)
            self.until("the agent leads", lambda: leader_known(agent), FOLLOW_S)
            yield agent
