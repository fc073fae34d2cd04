"""The public keys that a new server without enrollment learns from the others, so that their keys open its backups.

It asks the servers that were there when it created its own key, and keeps their answers in `backup.inherited`. Those
include what they have inherited, so a stored key outlives its server. Replacing `backup.key` ends the inheritance.
"""

from __future__ import annotations

import asyncio
from functools import partial

from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import ConsulError, DecodeError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.methods import STATUS_RAFT_STATS, Empty
from pyconsul_agent.wire import backup, msgpack

FILE = "backup.inherited"
ASK_TIMEOUT_S = 2.0
RETRY_S_MIN, RETRY_S_MAX = 1.0, 30.0


class Inheritance(GoStruct):
    """The content of the file. `unanswered` has the IDs of the servers to ask, and is None until they are known."""

    own_key: bytes | None = wire("OwnKey", default=None)
    keys: tuple[bytes, ...] | None = wire("Keys", default=None)
    unanswered: tuple[str, ...] | None = wire("Unanswered", default=None)


def begin_inheritance(files: Files, data_dir: str, own_key: bytes) -> None:
    """Record that this public key is new. Call it before the key is stored. Blocks, and raises OSError."""
    files.write_atomic(f"{data_dir}/{FILE}", msgpack.encode(Inheritance(own_key=own_key)))


def read_inheritance(files: Files, data_dir: str, own_key: bytes) -> Inheritance:
    """Return what this public key has inherited. Blocks, and raises OSError."""
    if files.exists(path := f"{data_dir}/{FILE}"):
        try:
            stored = msgpack.decode(Inheritance, files.read(path, bytes_max=backup.KEY_FILE_BYTES_MAX))
        except DecodeError:
            return Inheritance(own_key=own_key)  # the other servers are asked again
        if stored.own_key == own_key:
            return stored
    return Inheritance(own_key=own_key, unanswered=())


class InheritedKeys:
    """Completes an inheritance, and offers its keys to later servers. `changed` is notified of new keys."""

    def __init__(self, core: Core, inheritance: Inheritance) -> None:
        self._core = core
        self._inheritance = inheritance
        self.changed = Notifier()
        self.has_asked = inheritance.unanswered is not None
        """Whether each server has had one chance to answer."""
        core.evidence.backup_keys = self.public_keys

    @property
    def public_keys(self) -> tuple[bytes, ...]:
        """The keys to encrypt for: the oldest first, and this server's own last."""
        return (*(self._inheritance.keys or ()), self._inheritance.own_key or b"")

    @property
    def is_alone(self) -> bool:
        """Whether no key was inherited, although a server that has not answered may have one."""
        return bool(self._inheritance.unanswered) and not self._inheritance.keys

    async def run(self) -> None:
        """Ask until every server has answered. Raises OSError."""
        raft = self._core.raft
        while self._inheritance.unanswered is None and not raft.has_caught_up:
            await sleep(RETRY_S_MIN)
        unanswered = self._inheritance.unanswered
        if unanswered is None:
            servers = raft.configuration()[0].servers or ()
            unanswered = tuple(server.id for server in servers if server.id != self._core.config.node_id)
        failures = 0
        while True:
            answers = dict(zip(unanswered, await asyncio.gather(*map(self._ask, unanswered)), strict=True))
            unanswered = tuple(server_id for server_id, keys in answers.items() if keys is None)
            await self._store([key for keys in answers.values() for key in keys or ()], unanswered)
            self.has_asked = True
            if not unanswered:
                return
            await sleep(backoff_s(failures, RETRY_S_MIN, RETRY_S_MAX))
            failures += 1

    async def _ask(self, server_id: str) -> tuple[bytes, ...] | None:
        """Return a server's keys, or None if it cannot say. A Consul server has none."""
        if (info := self._core.directory.by_id(server_id)) is None:
            return None
        server = ServerAddress(info.name, info.address, info.port, info.datacenter)
        try:
            async with timeout(ASK_TIMEOUT_S):
                evidence = (await self._core.pool.call(server, STATUS_RAFT_STATS, Empty())).evidence
        except ConsulError, TimeoutError:  # autopilot reports a silent server
            return None
        return () if evidence is None else evidence.backup_keys

    async def _store(self, new_keys: list[bytes], unanswered: tuple[str, ...]) -> None:
        old_keys = self._inheritance.keys or ()
        usable_keys = (key for key in new_keys if key != self._inheritance.own_key and backup.is_public_key(key))
        keys = tuple(dict.fromkeys((*old_keys, *usable_keys)))[: backup.RECIPIENTS_MAX - 1]
        state = replace(self._inheritance, keys=keys or None, unanswered=unanswered)
        if state != self._inheritance:
            env = self._core.env
            path = f"{self._core.config.data_dir}/{FILE}"
            await env.blocking(partial(env.files.write_atomic, path, msgpack.encode(state)))
            self._inheritance = state
            self._core.evidence.backup_keys = self.public_keys
            self.changed.notify()
