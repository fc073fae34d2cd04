"""What a server's backups take from its kind of cluster: their name, their key, and when a new one is due early."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Protocol

from pyconsul_agent.errors import RPCError
from pyconsul_agent.ops.cluster.backup.backup_keys import BackupKeys
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore
from pyconsul_agent.ops.cluster.enrollment.server.rows import EnrollmentRows
from pyconsul_agent.server.core import Core


class BackupSeries(Protocol):
    """One server's backups of one cluster. A generation counts the changes that outdate all earlier backups."""

    @property
    def owner(self) -> str:
        """The part of the file names that tells this series from others. Retention touches no other series."""

    @property
    def key_failure(self) -> str | None:
        """Why the key's files cannot be written."""

    def public_keys(self) -> Sequence[bytes]:
        """Return the keys for the next backup. Raises RPCError while they are unknown."""

    async def maintain_key(self) -> None:
        """Keep the key's files up to date, until cancelled."""

    def known_generation(self) -> int:
        """Return the newest generation that this server knows of, which is at least 1."""

    def applied_generation(self) -> int:
        """Return the generation of this server's state."""

    async def wait_until_outdated(self, generation: int, deadline: float) -> bool:
        """Wait for a generation after this one, and return False if the deadline comes first."""


def owner_name(node_name: str, lineage: str) -> str:
    """Return a series' `owner`. A new lineage gets another, so its backups never displace those of the earlier one."""
    return f"{node_name}-{hashlib.sha256(lineage.encode()).hexdigest()[:8]}"


class EnrolledSeries:
    """The backups of an enrolled server. All servers share one key, and a generation is that of the trust record."""

    def __init__(self, core: Core, identity_store: IdentityStore) -> None:
        trust = identity_store.trust
        self.owner = owner_name(identity_store.identity.name, f"{trust.cluster} {trust.restored}")
        self.keys = BackupKeys(core.env, core.store, core.raft, core.log, identity_store, core.config.data_dir)
        self._identity_store = identity_store
        self._rows = EnrollmentRows(core.store, core.raft, lambda: identity_store.trust)

    @property
    def key_failure(self) -> str | None:
        return self.keys.failure

    def public_keys(self) -> Sequence[bytes]:
        if (key := self.keys.current()) is None:
            raise RPCError("this server does not know the backup key yet")
        return [bytes.fromhex(key.public_key)]

    async def maintain_key(self) -> None:
        await self.keys.follow()

    def known_generation(self) -> int:
        return self._identity_store.trust.generation

    def applied_generation(self) -> int:
        return self._rows.trust().generation

    async def wait_until_outdated(self, generation: int, deadline: float) -> bool:
        """Wait until a rotation or removal has completed.

        A new backup is then due, because machines can only rejoin a restored cluster if the backup contains their CA.
        """

        def is_outdated() -> bool:
            trust = self._identity_store.trust
            return trust.generation > generation and not trust.stage

        return await self._identity_store.changed.until(is_outdated, deadline)
