"""The leader's access to the CA's replicated tables.

The tables are the single source of truth, so no handover is needed after a leader change or a snapshot restore. A key
is committed before the root that uses it, and is deleted only once that root no longer needs it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.errors import RaftError, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state import connect_ca
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.connect_ca import (
    SEALED_CA_STATE_ID,
    CAConfiguration,
    CAConsulProviderState,
    CALeafRequest,
    CARequest,
    CARoot,
)

CONCURRENT_CHANGE_ERROR = "the CA was modified concurrently, try again"


class CATables:
    """Reads and writes the CA's tables. Writes raise RPCError."""

    def __init__(self, store: Store, proposer: Proposer) -> None:
        self._store = store
        self._proposer = proposer

    def config(self) -> CAConfiguration | None:
        """Return the stored configuration, or None."""
        return connect_ca.config(self._store, WatchSet())[1]

    def roots(self) -> tuple[int, list[CARoot]]:
        """Return the index of the roots, and all roots."""
        return connect_ca.roots(self._store, WatchSet())

    def active_root(self) -> CARoot | None:
        """Return the active root, or None if there is no CA yet."""
        return connect_ca.active_root(self._store)

    def active(self) -> tuple[CAConfiguration, CARoot]:
        """Return the configuration and the active root. Raises RPCError if there is no CA yet."""
        config = self.config()
        root = self.active_root()
        if config is None or root is None:
            raise RPCError("CA is uninitialized and unable to sign certificates yet: no root certificate")
        return config, root

    def key_of(self, root: CARoot) -> CAConsulProviderState | None:
        """Find a root's key row by its certificates, because Consul versions differ in how they name the row."""
        chain = {"", *(text.strip() for text in root.intermediate_certs or ())}
        for row in self._store.tables.ca_provider.scan():
            if row.root_cert.strip() == root.root_cert.strip() and row.intermediate_cert.strip() in chain:
                return row
        return None

    def is_sealed(self) -> bool:
        """Return whether an archive was restored with its CA still encrypted."""
        return any(row.id == SEALED_CA_STATE_ID for row in self._store.tables.ca_provider.scan())

    async def next_serial(self) -> int:
        """Allocate an unused certificate serial number."""
        return int(await self.apply(CARequest(op="increment-provider-serial")))

    async def next_leaf_index(self, datacenter: str) -> int:
        """Increment the leaf index, and return it for a new leaf."""
        request = CALeafRequest(op="increment-index", datacenter=datacenter)
        return int(await propose(self._proposer, CommandType.CONNECT_CA_LEAF, request))

    async def replace_ca(
        self, index: int, roots: Sequence[CARoot], config: CAConfiguration, key: CAConsulProviderState
    ) -> None:
        """Replace roots, configuration and key (which may be empty), unless they have changed since they were read."""
        await self.barrier()  # another server may have been leader while the key was generated
        if self.roots()[0] != index or (self.config() or CAConfiguration()).modify_index != config.modify_index:
            raise RPCError(CONCURRENT_CHANGE_ERROR)
        obsolete_ids = {row.id for row in self._store.tables.ca_provider.scan()}
        # Generated keys share one ID, so the new key is stored in a temporary row while the old one may be in use.
        first_id = f"pending-{index}" if key.id in obsolete_ids else key.id
        if key.private_key:
            await self.apply(CARequest(op="set-provider-state", provider_state=replace(key, id=first_id)))
            obsolete_ids = (obsolete_ids | {first_id}) - {key.id}
        await self.apply(CARequest(op="set-roots-config", index=index, roots=tuple(roots), config=config))
        if key.private_key and first_id != key.id:
            await self.apply(CARequest(op="set-provider-state", provider_state=key))
        for row_id in sorted(obsolete_ids):
            await self.apply(CARequest(op="delete-provider-state", provider_state=CAConsulProviderState(id=row_id)))

    async def apply(self, request: CARequest) -> Any:
        """Commit one command."""
        result = await propose(self._proposer, CommandType.CONNECT_CA, request)
        if result is False:
            raise RPCError(CONCURRENT_CHANGE_ERROR)
        return result

    async def barrier(self) -> None:
        """Wait until the tables contain everything that earlier leaders committed."""
        try:
            await self._proposer.barrier()
        except RaftError as error:
            raise RPCError(str(error)) from error
