"""Finds the registrations whose tokens have been deleted. A healthy one writes nothing, so no refusal reveals it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.structs.node_operations import MAINTENANCE_TYPE

LOOKUP_INTERVAL_S = 60.0
LOOKUPS_PER_POLL_MAX = 32


class RegistrationTokens:
    """Looks up each registration's token once a minute. `exists` returns None if the servers do not respond."""

    def __init__(self, state: LocalState, exists: Callable[[str], Awaitable[bool | None]]) -> None:
        self._state = state
        self._exists = exists
        self._due_at: dict[str, float] = {}
        self._deleted_secrets: set[str] = set()

    async def look_up(self, now: float) -> None:
        """Look up the tokens that are due. A new one has just been accepted, so it waits for one interval."""
        next_due_at = now + LOOKUP_INTERVAL_S
        self._due_at = {secret: self._due_at.get(secret, next_due_at) for secret in self._secrets().values()}
        self._deleted_secrets.intersection_update(self._due_at)

        async def look_up_one(secret: str) -> None:
            self._due_at[secret] = next_due_at
            exists = await self._exists(secret)
            if exists:
                self._deleted_secrets.discard(secret)
            elif exists is not None:
                self._deleted_secrets.add(secret)

        due_secrets = [secret for secret, due_at in self._due_at.items() if due_at <= now]
        due_secrets.sort(key=lambda secret: self._due_at[secret])
        await run_all([look_up_one(secret) for secret in due_secrets[:LOOKUPS_PER_POLL_MAX]])

    def orphans(self) -> tuple[str, ...]:
        """Return the registrations, such as `service "web"`, whose tokens no longer exist."""
        if not self._deleted_secrets:
            return ()
        return tuple(sorted(name for name, secret in self._secrets().items() if secret in self._deleted_secrets))

    def _secrets(self) -> dict[str, str]:
        """Return the token of each registration that has its own. Maintenance needs none once it is written."""
        secrets = {}
        for identity, service in self._state.services.items():
            if service.token and not service.deleted:
                secrets[f'service "{identity}"'] = service.token
        for identity, entry in self._state.checks.items():
            service_secret = secrets.get(f'service "{entry.check.service_id}"')
            if entry.token not in ("", service_secret) and not entry.deleted and entry.check.type != MAINTENANCE_TYPE:
                secrets[f'check "{identity}"'] = entry.token
        return secrets
