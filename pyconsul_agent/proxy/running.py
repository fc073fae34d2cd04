"""A running proxy, which keeps its credentials and listeners in line with its configuration."""

from __future__ import annotations

import asyncio
from typing import Self

from pyconsul_agent.aio.log import Log
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import quote_name
from pyconsul_agent.api.connect.contexts import ServiceContext
from pyconsul_agent.api.connect.credentials import Credentials
from pyconsul_agent.api.connect.listeners import Listeners
from pyconsul_agent.api.connect.routes import Inbound, LocalService, Outbound, Upstream
from pyconsul_agent.api.connect.sockets import Address, format_address
from pyconsul_agent.api.errors import APIError, NoAnswer, is_passing
from pyconsul_agent.api.transport import NOT_FOUND
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.errors import ConfigError, ConsulError, NetError
from pyconsul_agent.proxy.config import Listener, ProxyConfig, from_registration

RETRY_S = 1.0
PAUSE_S = 0.05


class NotRegistered(ConfigError):
    """Raised when the agent has no service with the proxy's ID."""


class Proxy:
    """A proxy: enter it with `async with`, then call `apply`. Open connections survive every change."""

    def __init__(self, caller: Caller, log: Log) -> None:
        self._caller = caller
        self._log = log
        self.listeners = Listeners()
        self.credentials: Credentials | None = None
        self._service = ""
        self._open: dict[Address, Listener] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.listeners.close()
        if self.credentials is not None:
            await self.credentials.stop()

    async def start(self, config: ProxyConfig) -> None:
        """Apply the initial configuration.

        If the agent responds but cannot reach its servers yet, wait until it can.
        """
        logged_error = None
        while True:
            try:
                return await self.apply(config)
            except (APIError, NoAnswer) as error:
                is_transient = is_passing(error) if isinstance(error, APIError) else bool(logged_error)
                if not is_transient or has_code(error, ErrorCode.CONNECT_DISABLED):
                    raise
                if str(error) != logged_error:
                    self._log.warn("Waiting for the CA", error=str(error))
                logged_error = str(error)
            await asyncio.sleep(RETRY_S)

    async def apply(self, config: ProxyConfig) -> None:
        """Apply a configuration. A listener that cannot be opened does not block the others. Raises ConsulError."""
        credentials = await self._credentials_of(config.service)
        self._close_unwanted_listeners(config.listeners)
        failures = []
        for listener in config.listeners:
            if self._open.get(listener.bind) == listener:
                continue
            route = self._route_for(credentials, listener.target)
            if listener.bind in self._open:
                self.listeners.routes[listener.bind] = route
                self._log.info("Changed listener", listener=listener.name, bind_addr=format_address(listener.bind))
            else:
                try:
                    await self.listeners.add(listener.bind, route, listener.mode)
                except NetError as error:
                    failures.append(str(error))
                    continue
                self._log.info("Starting listener", listener=listener.name, bind_addr=format_address(listener.bind))
            self._open[listener.bind] = listener
        if failures:
            raise NetError("; ".join(failures))

    async def follow(self, proxy_id: str, datacenter: str = "") -> None:
        """Watch the proxy's registration and apply each change until cancelled, retrying after failures."""
        known_hash = ""
        logged_error = None
        while True:
            try:
                config, known_hash = await registered_config(self._caller, proxy_id, datacenter, known_hash)
                await self.apply(config)
                logged_error = None
            except ConsulError as error:
                if isinstance(error, NotRegistered):
                    self._close_unwanted_listeners(())
                if str(error) != logged_error:
                    self._log.error("Cannot apply the registration", error=str(error))
                known_hash = ""
                logged_error = str(error)
            await asyncio.sleep(PAUSE_S if known_hash else RETRY_S)

    async def _credentials_of(self, service: str) -> Credentials:
        if self.credentials is None or service != self._service:
            self._close_unwanted_listeners(())
            old_credentials, self.credentials = self.credentials, None
            if old_credentials is not None:
                await old_credentials.stop()
            new_credentials = Credentials(self._caller, service)
            await new_credentials.start()
            self.credentials = new_credentials
            self._service = service
            self._log.info("Parsed TLS identity", uri=new_credentials.leaf.value.identity.uri)
        return self.credentials

    def _close_unwanted_listeners(self, wanted_listeners: tuple[Listener, ...]) -> None:
        wanted_keys = {(listener.bind, listener.mode) for listener in wanted_listeners}
        for bind, listener in list(self._open.items()):
            if (bind, listener.mode) not in wanted_keys:
                self.listeners.remove(bind)
                del self._open[bind]
                self._log.info("Stopped listener", listener=listener.name, bind_addr=format_address(bind))

    def _route_for(self, credentials: Credentials, target: LocalService | Upstream) -> Inbound | Outbound:
        if isinstance(target, LocalService):
            return Inbound(ServiceContext(credentials, server_side=True), target)
        context = ServiceContext(credentials, server_side=False)
        return Outbound(context, target, self._caller, credentials.leaf.value.identity)


async def registered_config(
    caller: Caller, proxy_id: str, datacenter: str = "", known_hash: str = ""
) -> tuple[ProxyConfig, str]:
    """Return the configuration and its hash, waiting until the hash differs from `known_hash`. Raises ConsulError."""
    reply = await caller.get(
        f"/v1/agent/service/{quote_name(proxy_id)}", {"hash": known_hash, "wait": "60s"} if known_hash else {}
    )
    if reply.status == NOT_FOUND:
        raise NotRegistered(f'no service with the ID "{proxy_id}" is registered with the agent')
    service = reply.json()
    return from_registration(service, datacenter), service.get("ContentHash", "")
