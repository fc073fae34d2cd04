"""Fault injection for embedded agents: the network that the agents of one thread share, and each one's machine."""

from __future__ import annotations

import random
from collections import deque
from typing import Any

from pyconsul_agent.env.base import Env
from pyconsul_agent.env.link_faults import BehindLink, Link, Network, PartyNet
from pyconsul_agent.env.real import new_seed
from pyconsul_agent.errors import StorageError
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.raft.memory_storage import RaftDisk
from pyconsul_agent.runtime.raft.storage import RaftStorage

HISTORY_MAX = 100


class Faults:
    """The seed and the network of an agent or a cluster, and what was done to them."""

    def __init__(self, seed: int | None = None) -> None:
        if not isinstance(seed, int | None):
            raise TypeError(f"a seed must be a whole number: {seed!r}")
        self.seed = new_seed() if seed is None else seed
        self.network = Network()
        self.history: deque[str] = deque(maxlen=HISTORY_MAX)

    def annotate(self, error: BaseException | None) -> None:
        """Let the traceback of an error that follows faults show them, with the seed."""
        if isinstance(error, Exception) and self.history:
            error.add_note(f"Consul ran with seed={self.seed}; faults: {'; '.join(self.history)}")


class Machine:
    """What an agent runs on: it outlives a restart, with its faults."""

    def __init__(self, name: str, faults: Faults) -> None:
        self._name = name
        self._network = faults.network
        self._random = random.Random(f"{faults.seed} {name}")  # noqa: S311 - jitter; secrets come from `token_bytes`
        self.disk = RaftDisk()
        """In the place of a data directory."""
        self.is_disk_full = False
        self.clients = Link()
        """Between the agent and the programs that connect to it."""

    def env(self, real: Env) -> Env:
        """`real` with this machine's randomness and links."""
        net = PartyNet(real.net, self._network, self._name, self._random)
        return replace(real, random=self._random, net=net, user_net=BehindLink(real.user_net, self.clients))

    def storage(self, storage: RaftStorage) -> RaftStorage:
        """`storage` on a disk that may be full."""
        return _Storage(storage, self)

    def heal(self) -> None:
        """End its faults."""
        self.is_disk_full = False
        self.clients.heal()


class _Storage:
    def __init__(self, storage: RaftStorage, machine: Machine) -> None:
        self._storage = storage
        self._machine = machine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    async def commit(self, **changes: Any) -> None:
        if self._machine.is_disk_full:
            raise StorageError("raft storage: commit: database or disk is full")
        await self._storage.commit(**changes)
