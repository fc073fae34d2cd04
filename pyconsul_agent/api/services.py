"""Fake service instances whose health is controlled by a test."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.endpoints.agent import check_update, deregister_call, register_call, service_definition
from pyconsul_agent.api.endpoints.checks import Check
from pyconsul_agent.api.endpoints.health import STATUSES, Instance, Status, read_instances, validate_status

LONG_TTL = "87600h"
"""A TTL that is long enough to never need renewing."""
BLOCKING_QUERY_WAIT = "10s"


class Service:
    """A service instance registered by a test."""

    def __init__(self, caller: Caller, name: str, service_id: str, node: str) -> None:
        self._caller = caller
        self.node = node
        self.name = name
        self.id = service_id

    def __repr__(self) -> str:
        return f"<Service {self.name} id={self.id!r} on {self.node}>"

    @property
    def _check_id(self) -> str:
        return f"service:{self.id}"

    async def set_status(self, status: Status, output: str = "") -> None:
        """Set the instance's health, renew its TTL, and wait until the catalog shows the new status."""
        await self._caller.perform(check_update(self._check_id, status, output, {}))
        await self.until(status)

    async def status(self) -> str | None:
        """Return the instance's health according to the catalog, or None if it is not in the catalog."""
        return self._check_status(await self._caller.perform(read_instances(self.name, {}, {})))

    async def until(self, *accepted: Status | None) -> None:
        """Wait until the instance has one of the given statuses. None means that it is not in the catalog."""
        if not accepted or not {*accepted} <= {*STATUSES, None}:
            raise ValueError(f"a status must be {', '.join(STATUSES)} or None: {accepted}")
        call = read_instances(self.name, {}, {})
        index = 0
        while True:
            reply = await self._caller.send("GET", call.target(index=index, wait=BLOCKING_QUERY_WAIT))
            if self._check_status(call.result(reply)) in accepted:
                return
            index = reply.index

    async def deregister(self) -> None:
        """Deregister the instance and wait until it is gone from the catalog."""
        await self._caller.perform(deregister_call("service", self.id, {}))
        await self.until(None)

    def _check_status(self, instances: list[Instance]) -> str | None:
        checks = (
            check
            for instance in instances
            if (instance.node, instance.id) == (self.node, self.id)
            for check in instance.checks
        )
        return next((check.status for check in checks if check.id == self._check_id), None)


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
    ttl: Duration = LONG_TTL,
    check: Check | Mapping[str, Any] | None = None,
) -> Service:
    """Register a service instance with the agent and wait until it appears in the catalog.

    The instance keeps the given `status` until `Service.set_status` changes it or `ttl` expires. To have the agent
    determine its health, pass a `check` such as `{"HTTP": url, "Interval": "1s"}`. A mapping is sent unchanged, so
    numeric durations in it are in nanoseconds.
    """
    self_reply = await caller.get("/v1/agent/self")
    service = Service(caller, name, id or name, self_reply.json()["Config"]["NodeName"])
    health_check = Check.ttl(ttl) if check is None else check
    fields = health_check.definition if isinstance(health_check, Check) else dict(health_check)
    document = service_definition(name, port, address, service.id, tags, meta)
    document["Check"] = {"Status": validate_status(status), **fields, "CheckID": f"service:{service.id}"}
    await caller.perform(register_call({}, document))
    check_fields = {key.lower(): value for key, value in document["Check"].items()}
    if check_fields.get("ttl") and check_fields["status"]:
        # An agent persists the updates of a TTL check, but not its initial status.
        await caller.perform(check_update(service._check_id, check_fields["status"], "", {}))
    await service.until(*([status] if check is None else STATUSES))
    return service
