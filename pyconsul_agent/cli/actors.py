"""Converts between the actor IDs in the change journal and human-readable names."""

from __future__ import annotations

from pyconsul_agent.api.client import BlockingClient
from pyconsul_agent.api.endpoints.acl import UUID
from pyconsul_agent.api.endpoints.changes import UNKNOWN, Change
from pyconsul_agent.api.errors import APIError

LOOKUPS_MAX = 200
"""The maximum number of tokens looked up by name. Further tokens are shown by their AccessorID."""
SHORT_ID_CHARACTERS = 8
DELETED_TOKENS_MAX = 10_000
CHECK_RESULT = "(check result)"


class ActorNames:
    """Looks up the description of each token in the change journal, which keeps it after the token is deleted."""

    def __init__(self, consul: BlockingClient) -> None:
        self._consul = consul
        self._names: dict[str, str] = {}

    def name_for_change(self, change: Change) -> str:
        """Return the display name of the actor that caused a change.

        A check result is not attributed to a token: the agent reports it with a token whose owner did not cause it.
        """
        is_check_result = (
            change.kind == "check" and change.action == "update" and change.status != change.previous_status
        )
        return CHECK_RESULT if is_check_result and UUID.fullmatch(change.actor) else self.name_for(change.actor)

    def name_for(self, actor: str) -> str:
        """Return an actor's display name.

        For a token, this is its description and AccessorID prefix. Other actors are returned unchanged.
        """
        if UUID.fullmatch(actor) and actor not in self._names and len(self._names) < LOOKUPS_MAX:
            description = " ".join(self._description(actor).split())
            self._names[actor] = f"{description} ({actor[:SHORT_ID_CHARACTERS]})" if description else actor
        return self._names.get(actor, actor)

    def _description(self, accessor: str) -> str:
        try:
            if (token := self._consul.acl.token(accessor)) is not None:
                return token.description
            rows = self._consul.changes(kind="acl", name=accessor, newest=True, limit=1).changes
        except APIError:  # the name is a convenience: the AccessorID is shown instead
            return ""
        return f"{rows[0].name}, deleted" if rows and rows[0].name else ""

    def find(self, text: str) -> str:
        """Return the actor that matches a token description or AccessorID prefix. Raises ValueError or ConsulError."""
        if not text or text == UNKNOWN or text.startswith(("leader:", "acl:", "agent:")) or UUID.fullmatch(text):
            return text
        names_by_accessor = {token.accessor: token.description for token in self._consul.acl.tokens()}
        deletions = self._consul.changes(kind="acl", type="token", op="delete", newest=True, limit=DELETED_TOKENS_MAX)
        names_by_accessor |= {change.id: change.name for change in deletions}
        is_id = len(text) >= SHORT_ID_CHARACTERS
        matches = sorted(
            accessor
            for accessor, name in names_by_accessor.items()
            if name == text or (is_id and accessor.startswith(text))
        )
        if not matches:
            raise ValueError(f"no token has this description or AccessorID: {text}")
        if len(matches) > 1:
            raise ValueError(f"{len(matches)} tokens match {text}; specify one AccessorID: {', '.join(matches[:10])}")
        return matches[0]
