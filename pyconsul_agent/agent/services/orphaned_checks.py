"""Keeps the catalog's status of a check true after the token that registered it has been deleted.

The servers limit what this may write: see `server/acl/orphaned_checks.py`.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.agent.delegate import Delegate
from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.aio.log import Log
from pyconsul_agent.capabilities import is_pyconsul
from pyconsul_agent.errors import Refused, UnknownMethod
from pyconsul_agent.serf.consul import ROLE_SERVER
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.methods import CATALOG_REPORT_STATUS
from pyconsul_agent.structs.requests import CheckStatusRequest


class OrphanedChecks:
    """Reports statuses with the agent's own token. `observed_status` is that of the registry."""

    def __init__(
        self,
        state: LocalState,
        node: Delegate,
        tokens: OwnTokens,
        observed_status: Callable[[str], str | None],
        log: Log,
    ) -> None:
        self._state = state
        self._node = node
        self._tokens = tokens
        self._observed_status = observed_status
        self._log = log

    async def report(self, check_id: str) -> bool:
        """Report a check's status, and return whether the catalog has it. Raises ConsulError if a retry may help."""
        check = self._state.check(check_id)
        status = self._observed_status(check_id)
        if check is None or status is None or not self._is_supported():
            return False
        request = CheckStatusRequest(
            datacenter=self._state.node.datacenter,
            node=self._state.node.name,
            service_id=check.service_id,
            check_id=check_id,
            status=status,
            token=self._tokens.agent,
        )
        try:
            return await self._node.call(CATALOG_REPORT_STATUS, request)
        except (Refused, UnknownMethod) as error:
            self._log.debug("The agent's token cannot report the check either", check=check_id, error=str(error))
            return False

    def _is_supported(self) -> bool:
        return all(
            is_pyconsul(member.tags)
            for member in self._node.lan_members()
            if member.tags.get("role") == ROLE_SERVER and member.status is MemberStatus.ALIVE
        )
