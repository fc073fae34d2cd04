"""Serializes the leader's changes to the enrolled machines, and completes any change that was interrupted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NoReturn

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore
from pyconsul_agent.ops.cluster.enrollment.server.roster import Roster
from pyconsul_agent.ops.cluster.enrollment.server.rows import EnrollmentRows, Row
from pyconsul_agent.ops.cluster.enrollment.server.stages import gossip_key_digest, secrets_digest
from pyconsul_agent.ops.cluster.enrollment.server.tokens import EnrollmentTokens
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.structs.enrollment import (
    FORMAT_VERSION,
    NODE_NAME_PATTERN,
    SERVER,
    SHUT,
    Departures,
    Machine,
    StoredJoinToken,
    Trust,
)
from pyconsul_agent.wire.enrollment import NewerFormat

BARRED_NAMES_MAX = 256
RETIRED_NAMES_MAX = 256


class MachineList:
    """Changes the enrolled machines. All methods raise RPCError or RaftError if this server is not the leader."""

    def __init__(
        self,
        rows: EnrollmentRows,
        tokens: EnrollmentTokens,
        proposer: Proposer,
        identity_store: IdentityStore,
        roster: Roster,
        log: Log,
    ) -> None:
        self._log = log
        self._roster = roster
        self._rows = rows
        self._tokens = tokens
        self._proposer = proposer
        self._identity_store = identity_store
        self._lock = asyncio.Lock()
        self._reconciled_version = (-1, -1)
        self._published_trust = Trust()
        """The last trust record that this server committed.

        The identity file follows a moment later. If a snapshot is restored in between, neither the state nor the file
        has this record, and a removal in it would be lost.
        """

    @property
    def is_complete(self) -> bool:
        """Whether the enrollment rows are as this server's last complete update left them."""
        return self._reconciled_version == self._rows.version

    @asynccontextmanager
    async def lock_for_change(self) -> AsyncIterator[Trust]:
        """Hold the lock for one change, and yield the current trust record.

        A change consists of several log entries, so a leader may crash in the middle of one. Unfinished work is
        completed before the change, and the change's own consequences after it.
        """
        async with self._lock:
            # An earlier change may have been cancelled, or its leader replaced, after it proposed an entry that is not
            # applied yet. Without the barrier, this change would start from older rows and overwrite that entry.
            await self._proposer.barrier()
            await self._reconcile()
            yield self._rows.trust()
            await self._reconcile()

    async def publish(self, trust: Trust) -> None:
        """Commit `trust` as the next generation."""
        # Create the ACL tokens first. A machine that receives the generation uses its new token immediately.
        await self._tokens.reconcile(trust, self._rows.machines())
        next_trust = replace(trust, generation=max(trust.generation, self._rows.trust().generation) + 1)
        await self._rows.put(next_trust)
        self._published_trust = next_trust

    async def count_departure(self, name: str = "") -> None:
        """Record that a machine's row was just deleted or replaced. Must be called within `lock_for_change`.

        Until this is committed, a new leader would assume that the row was lost in a restore, and write it back. Pass
        `name` if an operator requested the change and may repeat the request.
        """
        departures = self._rows.departures()
        names = departures.names
        if name:
            names = (*(other_name for other_name in names if other_name != name.lower()), name.lower())[
                -RETIRED_NAMES_MAX:
            ]
        known_key = gossip_key_digest(self._rows.trust())
        await self._rows.put(Departures(count=departures.count + 1, names=names, gossip_key=known_key))

    async def count_ephemeral_token(self) -> None:
        """Advance the roster's version, so that a new ephemeral token survives the restore of any earlier snapshot."""
        departures = self._rows.departures()
        await self._rows.put(replace(departures, count=departures.count + 1))

    async def record_token_use(self, machine: Machine) -> None:
        """Record the machine's use of a limited-use join token, before its row stops referring to that token."""
        token = self._rows.join_token(machine.join_token)
        if token is not None and token.uses_max and not token.retire_after_s:
            await self._rows.put(replace(token, spent=token.spent + 1))

    async def refuse_unknown(self, trust: Trust, name: str) -> NoReturn:
        """Raise the error for removing a machine that is not enrolled. Must be called within `lock_for_change`.

        After `-restore` or `operator recover`, the machine may have enrolled too recently to be in this state, and
        could still rejoin with its token. The name is therefore barred first.
        """
        takeover_terms = trust.takeover
        if not trust.restored:
            raise self.unknown_machine_error(name, "no machine of that name is enrolled")
        if name.lower() not in takeover_terms.barred and NODE_NAME_PATTERN.fullmatch(name):
            barred_names = (*takeover_terms.barred, name.lower())[-BARRED_NAMES_MAX:]
            await self.publish(replace(trust, takeover=replace(takeover_terms, barred=barred_names)))
        raise self.unknown_machine_error(
            name,
            "no machine of that name is enrolled. If its record was lost in the restore, it can no longer return under "
            "that name; if it was stolen, also remove a server, which replaces every agent's token",
        )

    def unknown_machine_error(self, name: str, default_message: str) -> RPCError:
        """Return the error for removing a machine that is not enrolled.

        If the machine was retired, the error explains that its secrets are still in use.
        """
        if name.lower() not in self._rows.departures().names:
            return RPCError(default_message)
        return RPCError(
            f"{name} was retired, which does not replace the secrets that it had. If a client's disk was stolen, "
            "revoke its join token and run `cluster rotate gossip`. "
            "If a server's disk was stolen, run `cluster remove` for any other server, and enroll that server again"
        )

    async def _reconcile(self) -> None:
        """Bring the rows, the trust record and the ACL tokens into agreement, after a crash, a restore or a change."""
        if self.is_complete:
            return
        rows = self._rows
        identity_store = self._identity_store
        if rows.trust().format > FORMAT_VERSION:
            raise RPCError(NewerFormat("the cluster's trust record", rows.trust().format).reason)
        if unreadable_keys := rows.unreadable_keys():
            self._log.warn("stored rows are unreadable, using this server's copies", rows=", ".join(unreadable_keys))
        if not rows.trust().generation:  # any existing rows came from another cluster's snapshot
            await self._delete([*rows.machines(), *rows.join_tokens()])
            if identity_store.identity.founding:
                for join_token in identity_store.identity.join_tokens:
                    await rows.put(join_token)
        # The identity file is updated shortly after a generation is published. If a snapshot is restored in between,
        # neither the file nor the state has that generation, and only `_published_trust` preserves its removals.
        newest_trust = max(identity_store.trust, self._published_trust, key=lambda candidate: candidate.generation)
        ephemeral_tokens = self._roster.ephemeral_tokens(newest_trust)
        await self._undo_restore(newest_trust, ephemeral_tokens)
        if rows.trust().generation < newest_trust.generation:  # a new cluster, or a restored state
            if not identity_store.identity.founding:  # restored join tokens may have been revoked since the snapshot
                await self._delete([token for token in rows.join_tokens() if token not in ephemeral_tokens])
                self._log.warn(
                    "the restore or recovery revoked the join tokens, which does not affect enrolled machines: "
                    "create new tokens with `cluster token`",
                    ephemeral_tokens_kept=len(ephemeral_tokens),
                )
            await self.publish(self._with_removals_of_state(newest_trust))
        await self._delete(self._rows_of_removed(rows.trust()))
        if rows.machine(identity_store.identity.name) is None and identity_store.fingerprint in rows.trust().servers:
            await rows.put(
                Machine(
                    name=identity_store.identity.name,
                    role=SERVER,
                    fingerprint=identity_store.fingerprint,
                    signs_nonce=True,
                )
            )
        trust = rows.trust()
        machines = rows.machines()
        new_servers = [
            machine.fingerprint
            for machine in machines
            if machine.role == SERVER and machine.fingerprint not in trust.servers
        ]
        next_trust = self._with_losses_confirmed(replace(trust, servers=(*trust.servers, *new_servers)))
        if next_trust != trust:
            await self.publish(next_trust)
        else:
            await self._tokens.reconcile(trust, machines)
        await self._expire_outdated(trust, machines)
        self._reconciled_version = rows.version
        self._roster.update()

    async def _undo_restore(self, newest_trust: Trust, ephemeral_tokens: Sequence[StoredJoinToken]) -> None:
        """Reset the enrolled machines to match the roster after a restore.

        The departure count is written last, so that the whole operation is repeated after a crash.
        """
        rows = self._rows
        roster = self._roster
        await self._delete(roster.revived_machines())
        lost_rows: list[Row] = [*roster.missing_machines(newest_trust), *ephemeral_tokens]
        for row in lost_rows:
            await rows.put(row)
        if roster.is_ahead and rows.departures() != roster.departures:
            await rows.put(roster.departures)

    def _with_removals_of_state(self, trust: Trust) -> Trust:
        """Add the removals that a recovered server has in its log but had not yet saved to its identity file."""
        if not self._identity_store.identity.is_recovering:
            return trust
        removed_keys = tuple(dict.fromkeys((*trust.removed, *self._rows.trust().removed)))
        return replace(
            trust, removed=removed_keys, servers=tuple(server for server in trust.servers if server not in removed_keys)
        )

    def _with_losses_confirmed(self, trust: Trust) -> Trust:
        """Treat the removal of a pre-restore server as confirmation that the earlier servers are lost."""
        takeover_terms = trust.takeover
        remaining_servers = tuple(server for server in takeover_terms.earlier_servers if server not in trust.removed)
        if remaining_servers == takeover_terms.earlier_servers:
            return trust
        return replace(
            trust,
            takeover=replace(takeover_terms, earlier_servers=remaining_servers, confirmed=self._identity_store.now),
        )

    async def _expire_outdated(self, trust: Trust, machines: Sequence[Machine]) -> None:
        """Expire the credentials that contain a secret whose replacement has begun."""
        now = self._identity_store.now
        for machine in machines:
            if machine.ends > now and machine.holds != secrets_digest(trust, machine.role):
                await self._rows.put(replace(machine, ends=now))

    def _rows_of_removed(self, trust: Trust) -> list[Row]:
        """Return the rows of removed machines, and the join tokens that they knew. A server may have seen them all.

        Tokens come first. Only a machine's row names its token, so a crash after deleting the row would leave the token
        valid.
        """
        removed_keys = set(trust.removed)
        machines = [machine for machine in self._rows.machines() if machine.fingerprint in removed_keys]
        token_ids = {machine.join_token for machine in machines}
        revokes_all_tokens = (trust.stage, trust.removal) == (SHUT, SERVER)
        return [
            *(token for token in self._rows.join_tokens() if revokes_all_tokens or token.id in token_ids),
            *machines,
        ]

    async def _delete(self, rows: Sequence[Row]) -> None:
        for row in rows:
            await self._rows.delete(row)
