"""Rejects commands during a trial restore if an operator could mistake their success for a change to production."""

from __future__ import annotations

from typing import NoReturn

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.protocols import Endpoint
from pyconsul_agent.structs.backups import SET_BACKUP_KEY
from pyconsul_agent.structs.enrollment import PLAN_REMOVAL, REMOVE, RETIRE, ROTATE

REJECTED_METHODS = (PLAN_REMOVAL, REMOVE, RETIRE, ROTATE, SET_BACKUP_KEY)


def trial_endpoint(endpoint: Endpoint) -> Endpoint:
    """Return the endpoint to use during a trial restore, which rejects calls if they could be misleading."""
    return replace(endpoint, run=_refuse, needs_token=False) if endpoint.method in REJECTED_METHODS else endpoint


async def _refuse(request: object) -> NoReturn:
    raise RPCError("this server is running a trial restore, so this would not affect production: run the command there")
