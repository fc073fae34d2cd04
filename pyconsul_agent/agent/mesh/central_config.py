"""Keeps proxy-defaults and service-defaults merged into the proxies and gateways of this agent.

The merged result goes into the local state, and from there to the catalog. The original registration is kept here and
on disk for the next merge.
"""

from __future__ import annotations

import asyncio
from functools import partial

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import ConsulError, NoServers, Refused, UnknownToken
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.central_config import merged_proxy, request_for
from pyconsul_agent.structs.config_requests import ServiceConfigResponse
from pyconsul_agent.structs.methods import CONFIG_ENTRY_RESOLVE_SERVICE_CONFIG
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY, GATEWAY_KINDS

FIRST_REPLY_WAIT_S = 2.0
"""How long a registration waits for its defaults.

compat: Consul rejects the registration if the servers do not respond.
"""
PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 10.0
UNKNOWN_TOKEN_FAILURES_MAX = 7
"""The number of reads (about 20 s) that may fail with an unknown token before a warning is logged."""


class _Registration:
    """A proxy as it was registered. Until `is_current` is set, `defaults` come from its previous registration."""

    def __init__(self, service: NodeService, defaults: ServiceConfigResponse | None) -> None:
        self.service = service
        self.defaults = defaults
        self.is_current = False
        self.task: asyncio.Task[None] | None = None


class CentralConfig:
    """Keeps one blocking query open for each proxy while `run` is active."""

    def __init__(self, state: LocalState, caller: RPCCaller, log: Log) -> None:
        self._state = state
        self._caller = caller
        self._log = log
        self._registrations: dict[str, _Registration] = {}
        self._pending_defaults: dict[str, asyncio.Future[None]] = {}
        self._change_event = asyncio.Event()
        state.watch(self._service_changed)

    def register(self, service: NodeService) -> NodeService:
        """Start watching a new service's central defaults, and return the service with the known defaults merged in."""
        old_registration = self._forget_registration(service.id)
        if service.kind not in GATEWAY_KINDS and service.kind != CONNECT_PROXY:
            return service
        is_same = (
            old_registration is not None and request_for(old_registration.service).name == request_for(service).name
        )
        defaults = old_registration.defaults if old_registration is not None and is_same else None
        self._registrations[service.id] = _Registration(service, defaults)
        self._pending_defaults[service.id] = asyncio.get_running_loop().create_future()
        self._change_event.set()
        return service if defaults is None else replace(service, proxy=merged_proxy(service.proxy, defaults))

    def as_registered(self, service: NodeService) -> NodeService:
        """Return a local service as it was registered, without the merged defaults."""
        registration = self._registrations.get(service.id)
        return service if registration is None else registration.service

    def is_pending(self, identity: str) -> bool:
        """Return whether the local state may still lack this service's defaults."""
        registration = self._registrations.get(identity)
        return registration is not None and not registration.is_current

    async def wait_for_defaults(self) -> None:
        """Wait for the first attempt to read the defaults of each registration. Each one is waited for only once."""
        if futures := dict(self._pending_defaults):
            await asyncio.wait(futures.values(), timeout=FIRST_REPLY_WAIT_S)
            for identity, future in futures.items():
                if self._pending_defaults.get(identity) is future:
                    self._release_waiters(identity)

    async def run(self) -> None:
        """Start and stop the per-proxy queries until cancelled."""
        tasks = TaskOwner(self._log)
        try:
            while True:
                await self._change_event.wait()
                self._change_event.clear()
                for identity, registration in list(self._registrations.items()):
                    if self._state.service(identity) is None:
                        self._forget_registration(identity)
                    elif registration.task is None:
                        registration.task = tasks.keep_running_task(
                            partial(self._watch_defaults, registration),
                            "central config",
                            name=f"central config {identity}",
                        )
        finally:
            await tasks.close()
            for registration in self._registrations.values():  # a run after a failure starts the queries again
                registration.task = None
            self._change_event.set()

    def _service_changed(self, identity: str) -> None:
        # Do not drop it immediately: a reload removes every service and adds it again.
        if identity in self._registrations and self._state.service(identity) is None:
            self._change_event.set()

    def _forget_registration(self, identity: str) -> _Registration | None:
        self._release_waiters(identity)
        registration = self._registrations.pop(identity, None)
        if registration is not None and registration.task is not None:
            registration.task.cancel()
        return registration

    def _release_waiters(self, identity: str) -> None:
        if (future := self._pending_defaults.pop(identity, None)) is not None:
            future.set_result(None)

    def _apply_defaults(self, registration: _Registration) -> None:
        registration.is_current = True
        service = registration.service
        defaults = registration.defaults or ServiceConfigResponse()
        self._state.set_proxy(service.id, merged_proxy(service.proxy, defaults))

    async def _watch_defaults(self, registration: _Registration) -> None:
        service = registration.service
        state = self._state
        request = replace(request_for(service), datacenter=state.node.datacenter)
        index = 0
        failures = 0
        logged_error = ""
        while (entry := state.services.get(service.id)) is not None:
            token = state.secret_of(entry.token, from_config=entry.from_config)
            try:
                defaults = await self._caller.call(
                    CONFIG_ENTRY_RESOLVE_SERVICE_CONFIG, replace(request, token=token, min_query_index=index)
                )
            except ConsulError as error:
                # Join failures are logged elsewhere, and a scheduler logs a token out just before it removes the
                # service.
                is_transient = isinstance(error, NoServers) or (
                    isinstance(error, UnknownToken) and failures < UNKNOWN_TOKEN_FAILURES_MAX
                )
                if str(error) != logged_error and not is_transient:
                    logged_error = str(error)
                    self._log.warn("Cannot read central configuration", service=service.id, error=logged_error)
                index = 0
                failures = failures + 1
                # A denial may persist, so the proxy must not keep waiting with outdated intentions. Nor need one that
                # was registered again wait for the end of an outage.
                if isinstance(error, Refused) or registration.defaults is not None:
                    self._apply_defaults(registration)
            else:
                index = max(defaults.index, 1)
                failures = 0
                logged_error = ""
                registration.defaults = defaults
                self._apply_defaults(registration)
            self._release_waiters(service.id)
            await sleep(backoff_s(failures, PAUSE_MIN_S, PAUSE_MAX_S))
