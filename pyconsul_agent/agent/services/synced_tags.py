"""Remembers through a restart which tags of services with `EnableTagOverride` have reached the catalog.

Other tags in the catalog are an override only if the definition's tags were there first. They were not if a file was
edited while the agent was stopped, or if a registration arrived while the servers were away.

compat: Consul takes the catalog's tags for an override at every start.
"""

from __future__ import annotations

from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.agent.services.persist import Persistence
from pyconsul_agent.aio.notifier import Notifier


class SyncedTags:
    """Saves and applies the file of synced tags."""

    def __init__(self, state: LocalState, persistence: Persistence) -> None:
        self._state = state
        self._persistence = persistence
        self._saved_tags: dict[str, tuple[str, ...]] | None = None
        self._synced = Notifier()
        state.on_services_synced = self._synced.notify

    def load(self) -> None:
        """Mark the tags that the catalog has not received. Call this after loading the services."""
        self._saved_tags = self._persistence.load_synced_tags()
        if self._saved_tags is None:  # Consul and releases up to 0.8.0 have no such file
            return
        for identity, entry in self._state.services.items():
            entry.has_new_tags = self._saved_tags.get(identity) != entry.defined_tags

    async def run(self) -> None:
        """Keep the file up to date until cancelled. An agent that has never had a service needs none."""
        while True:
            seen_version = self._synced.version
            services = self._state.services
            tags = {identity: entry.defined_tags for identity, entry in services.items() if entry.follows_tags}
            if tags != self._saved_tags and (services or self._saved_tags):
                await self._persistence.save_synced_tags(tags)
                self._saved_tags = tags
            await self._synced.after(seen_version)
