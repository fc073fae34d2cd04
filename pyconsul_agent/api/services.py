"""Stand-in service instances for tests, with a health that the test decides."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.api.agent import check_update, registering, removal, service_definition
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.checks import Check
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.health import STATUSES, Instance, Status, checked_status, read_instances

LASTING = "87600h"
"""The TTL of a health that nobody renews."""
WAIT = "10s"


class Service:
    """One registered instance."""

    def __init__(self, caller: Caller, name: str, service_id: str, node: str) -> None:
        self._caller = caller
        self.node = node
        self.name = name
        self.id = service_id

    def __repr__(self) -> str:
        return f"<Service {self.name} id={self.id!r} on {self.node}>"

    @property
    def _check(self) -> str:
        return f"service:{self.id}"

    async def set_status(self, status: Status, output: str = "") -> None:
        """Change its health, which also renews a TTL. Returns when the catalog shows it."""
        await self._caller.perform(check_update(self._check, status, output, {}))
        await self.until(status)

    async def status(self) -> str | None:
        """Return its health according to the catalog, or None if it is not in the catalog."""
        return self._status(await self._caller.perform(read_instances(self.name, {}, {})))

    async def until(self, *accepted: Status | None) -> None:
        """Return when `status` is one of these."""
        if not accepted or not {*accepted} <= {*STATUSES, None}:
            raise ValueError(f"a status must be {', '.join(STATUSES)} or None: {accepted}")
        call, index = read_instances(self.name, {}, {}), 0
        while True:
            reply = await self._caller.send("GET", call.target(index=index, wait=WAIT))
            if self._status(call.result(reply)) in accepted:
                return
            index = reply.index

    async def deregister(self) -> None:
        """Deregister the instance. Returns when it is gone from the catalog."""
        await self._caller.perform(removal("service", self.id, {}))
        await self.until(None)

    def _status(self, instances: list[Instance]) -> str | None:
        checks = (
            check for found in instances if (found.node, found.id) == (self.node, self.id) for check in found.checks
        )
        return next((check.status for check in checks if check.id == self._check), None)


async def register(
    caller: Caller,
    name: str,
    *,
    port: int = 0,
    address: str = "",
    id: str = "",
    tags: Sequence[str] = (),
    meta: Mapping[str, str] | None = None,
    status: Status = "passing",
    ttl: Duration = LASTING,
    check: Check | Mapping[str, Any] | None = None,
) -> Service:
    """Register an instance with its agent. Returns when the catalog shows it.

    Its health is `status` until `Service.set_status` changes it or `ttl` has passed; with `check`, a definition such as
    `{"HTTP": url, "Interval": "1s"}`, the agent determines it. A mapping is sent as it is, so a number for a duration
    in it is nanoseconds.
    """
    own = await caller.get("/v1/agent/self")
    service = Service(caller, name, id or name, own.json()["Config"]["NodeName"])
    judged = Check.ttl(ttl) if check is None else check
    fields = judged.definition if isinstance(judged, Check) else dict(judged)
    document = service_definition(name, port, address, service.id, tags, meta)
    document["Check"] = {"Status": checked_status(status), **fields, "CheckID": f"service:{service.id}"}
    await caller.perform(registering({}, document))
    await service.until(*([status] if check is None else STATUSES))
    return service
