"""The leader's controller for API gateways: it stores the statuses and bindings that `state.api_gateway` computes."""

from __future__ import annotations

import asyncio
from itertools import batched, groupby

from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.env.base import Clock
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.api_gateway import EntryWrite, pending_writes
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import to_go_time
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_kinds import entry_kind
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.xds.api_routes import rule_problems

CONCURRENT_WRITES_MAX = 64


async def reconcile_gateways(store: Store, proposer: Proposer, clock: Clock, datacenter: str) -> None:
    """Bring all statuses and bindings up to date once. Raises RPCError.

    A user may change or delete an entry between our read and our write. Each write is a compare-and-set, so it then
    does nothing, and cannot bring back the old entry. The user's change also starts the next pass.
    """

    async def apply(write: EntryWrite) -> None:
        request = ConfigEntryRequest(op=write.op, datacenter=datacenter, entry=write.entry)
        await propose(proposer, CommandType.CONFIG_ENTRY, request)

    writes = await run_paced(pending_writes(store.tables, to_go_time(clock.wall_ns()), rule_problems))
    for _, group in groupby(writes, key=lambda write: entry_kind(write.entry)):
        same_kind_items = list(group)
        for some_items in batched(same_kind_items, CONCURRENT_WRITES_MAX, strict=False):
            results = await asyncio.gather(*map(apply, some_items), return_exceptions=True)
            for result in results:
                if result is not None:
                    raise result
