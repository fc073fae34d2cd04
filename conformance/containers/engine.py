"""A cluster of containers whose lifecycles, disks and addresses are controlled by a test.

Each container has a named volume, so its data outlives it, and an address on a dedicated network. Its HTTP API is
published on a loopback address that does not change when the container is moved or replaced.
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
"""The stop timeout, which is longer than a graceful leave takes."""


class DockerError(Exception):
    """A docker command failed. The message is the command's error output."""


def docker(*words: str, check: bool = True) -> str:
    """Run a docker command and return its output. Raises EngineFailed."""
    done = subprocess.run(
        ["docker", *words], capture_output=True, text=True, errors="replace", timeout=COMMAND_TIMEOUT_S,
        stdin=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    if check and done.returncode:
        raise DockerError(f"docker {' '.join(words)}: {done.stderr.strip()}")
    return done.stdout.strip()


@dataclass(slots=True)
class Node:
    """One container. `at` is the last octet of its address."""

    name: str
    number: int
    at: int
    is_server: bool
    state: str = "absent"
    """`absent`, `down`, `up`, `paused` or `cut` (off the network)."""


class Containers:
    """`servers` servers and `clients` clients on a network `name`, with addresses `subnet`.11 and so on."""

    def __init__(
        self,
        image: str,
        name: str,
        subnet: str,
        host_prefix: str,
        *,
        servers: int,
        clients: int,
        source: str = "",
        memory: str = "",
        flags: Sequence[str] = (),
    ) -> None:
        """Define the cluster.

        `source` is a source tree to run instead of the code in the image. `memory` limits each container, without swap.
        `flags` are passed to every agent.
        """
        self._flags = flags
        self._memory_args = ["--memory", memory, "--memory-swap", memory] if memory else []
        self._image, self.name, self._subnet, self._host_prefix = image, name, subnet, host_prefix
        self._source_args = ["-v", f"{source}:/src:ro", "-e", "PYTHONPATH=/src"] if source else []
        names = [f"{name}-s{n}" for n in range(1, servers + 1)] + [f"{name}-c{n}" for n in range(1, clients + 1)]
        self.nodes = {
            node_name: Node(node_name, number, 10 + number, is_server=number <= servers)
            for number, node_name in enumerate(names, 1)
        }
        self._join = [word for node_name in names[:servers] for word in ("-retry-join", node_name)]
        self._expect = servers
        self._past_logs: dict[str, str] = {}

    def create_network(self) -> None:
        """Create the network, after removing anything left by an earlier run with the same name."""
        self.remove()
        docker("network", "create", "--label", LABEL, "--subnet", f"{self._subnet}.0/24", self.name)

    @property
    def servers(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.is_server]

    def host(self, node: Node) -> str:
        """Return the host address on which the node's HTTP API is published."""
        return f"{self._host_prefix}.{node.number}"

    def address(self, node: Node) -> str:
        """Return the node's address on the cluster network."""
        return f"{self._subnet}.{node.at}"

    # --- what may happen to a container -----------------------------------------------------------------------------

    def create(self, node: Node) -> None:
        """Create and start a new container on the node's volume."""
        role = ["-server", "-bootstrap-expect", str(self._expect)] if node.is_server else []
        docker(
            "run", "-d", "--name", node.name, "--label", LABEL, "-h", node.name, "--network", self.name,
            "--ip", self.address(node), "-v", f"{node.name}:/data", "-e", "PYCONSUL_RECURSORS=none",
            "-p", f"{self.host(node)}:8500:8500", *self._source_args, *self._memory_args,
            self._image, *role, *self._join, *self._flags,
        )  # fmt: skip
        node.state = "up"

    def start(self, node: Node) -> None:
        """Restart the node at its currently assigned address."""
        if node.state == "absent":
            self.create(node)
            return
        docker("start", node.name)
        node.state = "up"

    def stop(self, node: Node) -> None:
        """Stop the node with `docker stop`, which makes it leave the cluster."""
        docker("stop", "-t", str(STOP_S), node.name)
        node.state = "down"

    def kill(self, node: Node) -> None:
        docker("kill", node.name)
        node.state = "down"

    def remove_container(self, node: Node, *, with_data: bool = False) -> None:
        """Remove a container, even if it is running. Its volume is kept unless `with_data` is true."""
        self._past_logs[node.name] = self.log(node)
        docker("rm", "-f", "-v", node.name)  # -v removes only anonymous volumes
        node.state = "absent"
        if with_data:
            docker("volume", "rm", node.name)

    def pause(self, node: Node) -> None:
        for left in reversed(range(PAUSE_ATTEMPTS)):
            try:
                docker("pause", node.name)
                break
            except DockerError:  # a busy machine does not always freeze all processes in time
                if not left:
                    raise
        node.state = "paused"

    def cut(self, node: Node) -> None:
        """Disconnect the node from the network."""
        docker("network", "disconnect", self.name, node.name)
        node.state = "cut"

    def heal(self, node: Node) -> None:
        """Unpause, reconnect or start the node, as needed."""
        if node.state == "paused":
            docker("unpause", node.name)
        elif node.state == "cut":
            docker("network", "connect", "--ip", self.address(node), self.name, node.name)
        elif node.state != "up":
            self.start(node)
        node.state = "up"

    def readdress(self, nodes: Sequence[Node], places: Sequence[int]) -> None:
        """Give stopped or absent containers new addresses."""
        for node, place in zip(nodes, places, strict=True):
            node.at = place
            if node.state != "absent":
                docker("network", "disconnect", "-f", self.name, node.name, check=False)
        for node in nodes:
            if node.state != "absent":
                docker("network", "connect", "--ip", self.address(node), self.name, node.name)

    # --- looking ------------------------------------------------------------------------------------------------------

    def running(self) -> set[str]:
        """Return the names of the containers that Docker reports as running."""
        return set(docker("ps", "--filter", f"network={self.name}", "--format", "{{.Names}}").split())

    def log(self, node: Node) -> str:
        """Return the node's combined stdout and stderr, including output from its earlier containers."""
        done = subprocess.run(
            ["docker", "logs", "-t", node.name], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            errors="replace", stdin=subprocess.DEVNULL,
        )  # fmt: skip
        past = self._past_logs.get(node.name, "")
        return past if done.returncode else past + done.stdout

    def inspect(self, node: Node) -> Any:
        """Return the result of `docker inspect` for the node."""
        return json.loads(docker("inspect", node.name))[0]

    def peak_memory_bytes(self, node: Node) -> int:
        """Return the most resident memory that the node's agent has had, including its program files."""
        statuses = docker("exec", node.name, "sh", "-c", "grep -hs VmHWM /proc/[0-9]*/status; true")
        return 1024 * max(int(line.split()[1]) for line in statuses.splitlines())

    def remove(self) -> None:
        """Remove containers, volumes and network. Idempotent."""
        docker("rm", "-f", "-v", *self.nodes, check=False)
        docker("volume", "rm", *self.nodes, check=False)
        with contextlib.suppress(DockerError):
            docker("network", "rm", self.name)
