"""`Placement`: which of a client's agents has a registration, and which ones may still have a copy of it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import MISSING, quote_name, read_call
from pyconsul_agent.api.endpoints.agent import AGENT, deregister_call, register_call
from pyconsul_agent.api.errors import NoAnswer, RequestFailed
from pyconsul_agent.api.failover import (
    FAILOVER_TIMEOUT_S,
    HOME_POSITION,
    LEADER_PATH,
    PROBE_TIMEOUT_S,
    knows_leader,
    pin_to_agent,
)
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.shielding import perform_idempotent


class Placement:
    """Keeps a service at the home agent, and at another agent only while the home agent is unavailable.

    A service without an explicit address never moves, because it would inherit another host's address.
    """

    def __init__(self, caller: Caller, definition: Mapping[str, Any]) -> None:
        self._definition = definition
        self._id = str(definition["ID"])
        connection = caller.connection
        self._count = 1 + len(connection.fallbacks) if connection is not None and definition.get("Address") else 1
        self.agent = HOME_POSITION
        """The position, in the client's address list, of the agent that has the service."""
        self.has_moved = False
        """Whether the service has changed agents since the last attempt to remove a copy."""
        self._agents_with_copy = list(range(1, self._count))
        """The agents other than home that may have the service. An earlier process may have left it at any of them."""

    async def register(self, caller: Caller, body: Mapping[str, Any], timeout_s: float | None) -> None:
        """Register with the current agent, or with the next one that responds. Raises RequestFailed."""
        failures = []
        positions = [(self.agent + step) % self._count for step in range(self._count)]
        for position in positions:
            # Registering is idempotent, so a silent agent is abandoned early while there is another one to try.
            limit_s = FAILOVER_TIMEOUT_S if timeout_s is None and position != positions[-1] else timeout_s
            try:
                if await self._register_at(caller, position, body, limit_s):
                    return
            except NoAnswer as error:
                failures.append(error)
        raise failures[0]  # the home agent is never skipped, so at least one attempt has failed

    async def _register_at(
        self, caller: Caller, position: int, body: Mapping[str, Any], timeout_s: float | None
    ) -> bool:
        """Register with one agent. Returns False if it is not home and another instance has the same ID there."""
        with pin_to_agent(position):
            if position != HOME_POSITION:
                if await self._is_own_instance(caller, timeout_s) is False:
                    return False
                self._agents_with_copy = [position, *(other for other in self._agents_with_copy if other != position)]
            await caller.perform(register_call({"timeout": timeout_s}, body))
        if position != self.agent:
            self.agent = position
            self.has_moved = True
        return True

    async def _is_own_instance(self, caller: Caller, timeout_s: float | None) -> bool | None:
        """Return whether the agent's service with this ID is this instance, or None if it has no such service."""

        def compare(service: Mapping[str, Any] | None) -> bool | None:
            if service is None:
                return None
            return all((service.get(key) or 0) == (self._definition.get(key) or 0) for key in ("Address", "Port"))

        call = read_call(
            f"{AGENT}/service/{quote_name(self._id)}", compare, {"timeout": timeout_s}, accepted_statuses=MISSING
        )
        return await caller.perform(call)

    async def remove_checks(self, caller: Caller, select: Callable[[set[str]], set[str]], timeout_s: float) -> None:
        """Remove the checks that `select` chooses from this service's at the current agent. Raises RequestFailed."""

        def own_ids(checks: Mapping[str, Any]) -> set[str]:
            return {check_id for check_id, check in checks.items() if check["ServiceID"] == self._id}

        with pin_to_agent(self.agent):
            present_ids = await caller.perform(read_call(f"{AGENT}/checks", own_ids, {"timeout": timeout_s}))
            for check_id in sorted(select(present_ids)):
                await caller.perform(deregister_call("check", check_id, {"timeout": timeout_s}))

    async def can_return(self, caller: Caller, timeout_s: float) -> bool:
        """Return whether the service is away although the home agent could write it to the catalog again."""
        if self.agent == HOME_POSITION:
            return False
        try:
            with pin_to_agent(HOME_POSITION):
                return knows_leader(await caller.send("GET", LEADER_PATH, b"", min(timeout_s, PROBE_TIMEOUT_S)))
        except NoAnswer:
            return False

    async def return_home(self, caller: Caller, body: Mapping[str, Any], timeout_s: float) -> None:
        """Register with the home agent. If that fails, the service stays where it is."""
        try:
            await self._register_at(caller, HOME_POSITION, body, timeout_s)
        except RequestFailed as error:
            LOG.debug("%s cannot return to its own agent yet: %r", self._id, error)

    async def remove_a_copy(self, caller: Caller, timeout_s: float) -> None:
        """Remove the service from one of the other agents. Only one is tried, so that heartbeats stay on time."""
        self.has_moved = False
        position = next((position for position in self._agents_with_copy if position != self.agent), None)
        if position is not None:
            is_removed = await self._remove_copy(caller, position, timeout_s)
            other_agents = [other for other in self._agents_with_copy if other != position]
            self._agents_with_copy = other_agents if is_removed else [*other_agents, position]

    async def _remove_copy(self, caller: Caller, position: int, timeout_s: float) -> bool:
        timeout_s = min(timeout_s, PROBE_TIMEOUT_S)
        try:
            with pin_to_agent(position):
                if position == HOME_POSITION or await self._is_own_instance(caller, timeout_s):
                    await caller.perform(deregister_call("service", self._id, {"timeout": timeout_s}))
        except RequestFailed as error:
            LOG.debug("a copy of %s may remain at another agent: %r", self._id, error)
            return False
        return True

    async def deregister(self, caller: Caller, timeout_s: float) -> None:
        """Remove the service from every agent that may have it. Raises ConsulError if the current agent fails."""
        current = self.agent
        failure = None
        try:
            with pin_to_agent(current):
                await perform_idempotent(caller, deregister_call("service", self._id, {"timeout": timeout_s}))
        except RequestFailed as error:
            failure = error
        for position in (HOME_POSITION, *self._agents_with_copy):
            if position != current:
                await self._remove_copy(caller, position, timeout_s)
        if failure is not None:
            raise failure
