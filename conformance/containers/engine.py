"""A cluster of containers whose lives, disks and addresses are in the hands of a test.

Every container has a volume of its own name, so its data outlive it, and an address on a network of their own. Its HTTP
API is published on a loopback address of this machine that stays the same whatever becomes of the container.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

LABEL = "pyconsul.chaos"
COMMAND_TIMEOUT_S = 90.0
PAUSE_ATTEMPTS = 5
STOP_S = 20
"""More than a leave takes."""


class EngineFailed(Exception):
    """A docker command failed; the text is its own."""


def docker(*words: str, check: bool = True) -> str:
    """What a docker command prints. Raises EngineFailed."""
    done = subprocess.run(
        ["docker", *words], capture_output=True, text=True, errors="replace", timeout=COMMAND_TIMEOUT_S,
        stdin=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    if check and done.returncode:
        raise EngineFailed(f"docker {' '.join(words)}: {done.stderr.strip()}")
    return done.stdout.strip()


@dataclass(slots=True)
class Node:
    """One container. `at` is the last part of its address."""

    name: str
    number: int
    at: int
    is_server: bool
    state: str = "absent"
    """`absent`, `down`, `up`, `paused` or `cut` (off the network)."""


class Containers:
    """`servers` servers and `clients` clients on a network `name`, with addresses `subnet`.11 and so on."""

    def __init__(
        self, image: str, name: str, subnet: str, published: str, *, servers: int, clients: int, source: str = ""
    ) -> None:
        """`source` is a source tree that runs instead of what is in the image."""
        self._image, self.name, self._subnet, self._published = image, name, subnet, published
        self._more = ["-v", f"{source}:/src:ro", "-e", "PYTHONPATH=/src"] if source else []
        names = [f"{name}-s{n}" for n in range(1, servers + 1)] + [f"{name}-c{n}" for n in range(1, clients + 1)]
        self.nodes = {
            one: Node(one, number, 10 + number, is_server=number <= servers) for number, one in enumerate(names, 1)
        }
        self._join = [word for one in names[:servers] for word in ("-retry-join", one)]
        self._expect = servers
        self._past_logs: dict[str, str] = {}

    def create_network(self) -> None:
        """Make the network; what an earlier run with this name left is removed first."""
        self.remove()
        docker("network", "create", "--label", LABEL, "--subnet", f"{self._subnet}.0/24", self.name)

    @property
    def servers(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.is_server]

    def host(self, node: Node) -> str:
        """Where its HTTP API is published."""
        return f"{self._published}.{node.number}"

    def address(self, node: Node) -> str:
        """Its address in the cluster."""
        return f"{self._subnet}.{node.at}"

    # --- what may happen to a container -----------------------------------------------------------------------------

    def create(self, node: Node) -> None:
        """A new container on the node's volume, started."""
        role = ["-server", "-bootstrap-expect", str(self._expect)] if node.is_server else []
        docker(
            "run", "-d", "--name", node.name, "--label", LABEL, "-h", node.name, "--network", self.name,
            "--ip", self.address(node), "-v", f"{node.name}:/data", "-e", "PYCONSUL_RECURSORS=none",
            "-p", f"{self.host(node)}:8500:8500", *self._more, self._image, *role, *self._join,
        )  # fmt: skip
        node.state = "up"

    def start(self, node: Node) -> None:
        """Start it again, at the address that it has now."""
        if node.state == "absent":
            self.create(node)
            return
        docker("start", node.name)
        node.state = "up"

    def stop(self, node: Node) -> None:
        """`docker stop`: it leaves."""
        docker("stop", "-t", str(STOP_S), node.name)
        node.state = "down"

    def kill(self, node: Node) -> None:
        docker("kill", node.name)
        node.state = "down"

    def remove_container(self, node: Node, *, with_data: bool = False) -> None:
        """Remove a container, running or not; the volume stays unless told otherwise."""
        self._past_logs[node.name] = self.log(node)
        docker("rm", "-f", "-v", node.name)  # -v takes volumes without a name only
        node.state = "absent"
        if with_data:
            docker("volume", "rm", node.name)

    def pause(self, node: Node) -> None:
        for left in reversed(range(PAUSE_ATTEMPTS)):
            try:
                docker("pause", node.name)
                break
            except EngineFailed:  # a busy machine does not always freeze all processes in time
                if not left:
                    raise
        node.state = "paused"

    def cut(self, node: Node) -> None:
        """Take it off the network."""
        docker("network", "disconnect", self.name, node.name)
        node.state = "cut"

    def heal(self, node: Node) -> None:
        """End its pause or its solitude, or start it."""
        if node.state == "paused":
            docker("unpause", node.name)
        elif node.state == "cut":
            docker("network", "connect", "--ip", self.address(node), self.name, node.name)
        elif node.state != "up":
            self.start(node)
        node.state = "up"

    def readdress(self, nodes: Sequence[Node], places: Sequence[int]) -> None:
        """Give stopped or absent containers new addresses."""
        for node, at in zip(nodes, places, strict=True):
            node.at = at
            if node.state != "absent":
                docker("network", "disconnect", "-f", self.name, node.name, check=False)
        for node in nodes:
            if node.state != "absent":
                docker("network", "connect", "--ip", self.address(node), self.name, node.name)

    # --- looking ------------------------------------------------------------------------------------------------------

    def running(self) -> set[str]:
        """Names of the containers that run, as the engine says."""
        return set(docker("ps", "--filter", f"network={self.name}", "--format", "{{.Names}}").split())

    def log(self, node: Node) -> str:
        """All that it has printed, also as earlier containers, with both streams in one."""
        done = subprocess.run(
            ["docker", "logs", "-t", node.name], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            errors="replace", stdin=subprocess.DEVNULL,
        )  # fmt: skip
        past = self._past_logs.get(node.name, "")
        return past if done.returncode else past + done.stdout

    def inspect(self, node: Node) -> Any:
        """What the engine knows of it."""
        return json.loads(docker("inspect", node.name))[0]

    def remove(self) -> None:
        """Remove containers, volumes and network. Idempotent."""
        docker("rm", "-f", "-v", *self.nodes, check=False)
        docker("volume", "rm", *self.nodes, check=False)
        with contextlib.suppress(EngineFailed):
            docker("network", "rm", self.name)
