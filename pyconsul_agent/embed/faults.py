"""Fault injection for embedded agents, covering their shared network and each agent's virtual host."""

from __future__ import annotations

import random
from collections import deque
from typing import Any

from pyconsul_agent.api.embedded_agents import SkippedTime
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.embedded.link_faults import Link, Network, PartyNet, SingleLinkNet
from pyconsul_agent.env.real import new_seed
from pyconsul_agent.errors import StorageError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.memory_storage import RaftDisk
from pyconsul_agent.runtime.raft.storage import RaftStorage

HISTORY_MAX = 100


class Faults:
    """The random seed, network, skipped time and fault history of an agent or cluster."""

    def __init__(self, seed: int | None = None) -> None:
        if not isinstance(seed, int | None):
            raise TypeError(f"a seed must be a whole number: {seed!r}")
        self.seed = new_seed() if seed is None else seed
        self.network = Network()
        self.skipped_time = SkippedTime()
        self.history: deque[str] = deque(maxlen=HISTORY_MAX)

    def annotate(self, error: BaseException | None) -> None:
        """Add the seed and the injected faults, if any, to an exception's traceback."""
        if isinstance(error, Exception) and self.history:
            error.add_note(f"Consul ran with seed={self.seed}; faults: {'; '.join(self.history)}")


class Machine:
    """The virtual host that an agent runs on. Its state and faults persist across agent restarts."""

    def __init__(self, name: str, faults: Faults) -> None:
        self._name = name
        self._network = faults.network
        self._random = random.Random(f"{faults.seed} {name}")  # noqa: S311 - jitter; secrets come from `token_bytes`
        self.disk = RaftDisk()
        """In-memory Raft storage, used when there is no data directory."""
        self.is_disk_full = False
        self.clients = Link()
        """The network link between the agent and the programs that connect to it."""

    def env(self, real: Env) -> Env:
        """Return a copy of the real environment that uses this machine's random generator and network links."""
        net = PartyNet(real.net, self._network, self._name, self._random)
        return replace(real, random=self._random, net=net, user_net=SingleLinkNet(real.user_net, self.clients))

    def storage(self, storage: RaftStorage) -> RaftStorage:
        """Wrap Raft storage so that commits fail while this machine's disk is full."""
        return _FaultInjectingStorage(storage, self)

    def heal(self) -> None:
        """Clear this machine's disk and network faults."""
        self.is_disk_full = False
        self.clients.heal()


class _FaultInjectingStorage:
    def __init__(self, storage: RaftStorage, machine: Machine) -> None:
        self._storage = storage
        self._machine = machine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    async def commit(self, **changes: Any) -> None:
        if self._machine.is_disk_full:
            raise StorageError("raft storage: commit: database or disk is full")
        await self._storage.commit(**changes)
