"""Envoy's aggregated discovery service (ADS): authorizes its streams, and handles their requests and responses."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import Any

from pyconsul_agent.acl.resolved import PermissionRevoked, ResolvedToken, TokenResolver
from pyconsul_agent.agent.mesh.central_config import CentralConfig
from pyconsul_agent.agent.mesh.proxy_health import Resources, with_new_health
from pyconsul_agent.agent.mesh.proxy_watch import ProxySources, ProxyWatch
from pyconsul_agent.agent.mesh.standby import Standbys
from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import ConsulError, TokenNotFound
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_kinds import API_GATEWAY
from pyconsul_agent.structs.observations import ProxyFault
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY
from pyconsul_agent.structs.unsupported import SUPPORTED_PROXY_KINDS, Unsupported
from pyconsul_agent.telemetry.log_limits import OnceLog
from pyconsul_agent.version import ENVOY_VERSION_MIN
from pyconsul_agent.wire.grpc import STATUS_TEXT_MAX, GRPCError, Status, encode_message
from pyconsul_agent.wire.xds import REQUEST, DeltaRequest
from pyconsul_agent.xds.delta import Delta
from pyconsul_agent.xds.resources import ProxyResources
from pyconsul_agent.xds.snapshot import ProxySnapshot

FIRST_REQUEST_TIMEOUT_S = 30.0
RESEND_INTERVAL_S = 30.0
"""The interval at which a stream resends rejected resources and certificate files' names.

A proxy may also remain unregistered for this long.
"""
NO_INSTANCES_GRACE_S = 60.0
"""How long a gateway's service may have no instances before a warning is logged."""
UPSTREAMS_WAIT_S = 2.0
"""How long an update is held back for upstreams that are still being looked up."""
UNSERVED_GRACE_S = 20.0
"""How long a proxy may wait for its certificates and intentions before this is reported as a finding."""
REFUSAL_FINDING_TTL_S = 60.0
"""How long a rejected stream is reported as a finding.

A running Envoy reconnects within 30 s, so a longer silence means that it was stopped.
"""
NO_STREAM_GRACE_S = 60.0
"""How long a proxy that looks healthy may have no stream before this is reported as a finding."""
ENVOY_ERROR_CHARS_MAX = 240
"""The maximum length of Envoy's error in a finding, whose summary also has a length limit."""

Receive = Callable[[], Awaitable[bytes | None]]
Send = Callable[[bytes], Awaitable[None]]


class Discovery:
    """Serves the sidecars and gateways that are registered with this agent."""

    def __init__(
        self,
        state: LocalState,
        central_config: CentralConfig | None,
        tokens: TokenResolver,
        sources: ProxySources,
        standbys: Standbys,
        log: Log,
        on_served: Callable[[str], None],
    ) -> None:
        """`on_served` gets the ID of a proxy whose stream is authorized, and again every `RESEND_INTERVAL_S`."""
        self.on_served = on_served
        self.state = state
        self.central = central_config
        self.sources = sources
        self.standbys = standbys
        self.log = log
        now = asyncio.get_running_loop().time
        self.rejections = OnceLog(now, log.error, "got error response from envoy proxy")
        self._refusal_log = OnceLog(now, log.warn, "xDS stream refused")
        self._tokens = tokens
        self._now = now
        self._streams: list[_ProxyStream] = []
        self._last_refusals: dict[str, tuple[float, str]] = {}
        """The time and reason of the last refusal by proxy ID. Only registered IDs are kept, which bounds it."""
        self._no_stream_since: dict[str, float] = {}
        """The time since which each proxy that should have a stream has had none."""
        self._served_ids: set[str] = set()
        """The registered proxies that have had a stream."""

    def faults(self) -> tuple[ProxyFault, ...]:
        """Return what is wrong with the registered proxies that are connected, recently refused, or missing."""
        now = self._now()
        served_ids = {stream.proxy_id for stream in self._streams if stream.is_authorized}
        self._last_refusals = {
            proxy: (refused_at, reason)
            for proxy, (refused_at, reason) in self._last_refusals.items()
            if now - refused_at < REFUSAL_FINDING_TTL_S
            and proxy not in served_ids
            and self.state.service(proxy) is not None
        }
        faults = [
            ProxyFault("proxy-not-served", proxy, f"its xDS stream is refused ({reason})")
            for proxy, (_, reason) in self._last_refusals.items()
        ]
        for stream in self._streams:
            if self.state.service(stream.proxy_id) is not None:
                faults += stream.faults()
        return tuple(dict.fromkeys([*faults, *self._missing_stream_faults(now)]))

    def _missing_stream_faults(self, now: float) -> list[ProxyFault]:
        """Report the proxies that have no stream, unless a check or a refusal already shows that."""
        services = self.state.live_services()
        self._served_ids &= services.keys()
        accounted_ids = {stream.proxy_id for stream in self._streams} | (self._served_ids & self._last_refusals.keys())
        self._no_stream_since = {
            proxy: self._no_stream_since.get(proxy, now)
            for proxy, service in services.items()
            if proxy not in accounted_ids and self._should_have_stream(service)
        }
        return [
            ProxyFault("proxy-not-served", proxy, "no Envoy has been connected for a minute")
            for proxy, no_stream_since in self._no_stream_since.items()
            if now - no_stream_since >= NO_STREAM_GRACE_S
        ]

    def _should_have_stream(self, service: NodeService) -> bool:
        if service.id in self._served_ids:  # an Envoy that has lost its agent keeps listening, and passes its checks
            return all(check.status == "passing" for check in self.state.checks_of(service.id))
        return service.kind == API_GATEWAY and not self.state.checks_of(service.id)

    async def serve(self, headers: Mapping[str, str], receive: Receive, send: Send) -> None:
        """Serve one ADS stream. Raises GRPCError or DecodeError."""
        try:
            async with timeout(FIRST_REQUEST_TIMEOUT_S):
                message = await receive()
        except TimeoutError:
            raise GRPCError(Status.INVALID_ARGUMENT, "no discovery request") from None
        if message is None:
            return
        first_request = REQUEST.decode(message)
        stream = _ProxyStream(self, first_request.node.id, headers.get("x-consul-token", ""))
        self._streams.append(stream)
        try:
            _check_envoy_node(first_request)
            await stream.run(first_request, receive, send)
        except GRPCError as error:
            proxy = first_request.node.id[:STATUS_TEXT_MAX]
            text = error.text[:STATUS_TEXT_MAX]
            self._refusal_log.emit((proxy, text), proxy=proxy, error=text)
            if self.state.service(first_request.node.id) is not None:
                self._last_refusals[first_request.node.id] = self._now(), text
            raise
        finally:
            self._streams.remove(stream)
            if stream.is_authorized:
                self._served_ids.add(stream.proxy_id)
            self._no_stream_since.pop(stream.proxy_id, None)

    async def authorize_proxy(self, proxy_id: str, token: str) -> NodeService | None:
        """Authorize the token and return the proxy, or None if its ID is not registered. Raises GRPCError."""
        try:
            caller = await self._tokens.resolve_promptly(token)
        except TokenNotFound as error:
            raise GRPCError(Status.UNAUTHENTICATED, f"unauthenticated: {error}") from None
        except ConsulError as error:
            raise GRPCError(Status.UNAVAILABLE, f"error resolving acl token: {error}") from None
        service = self.state.service(proxy_id)
        if service is None:
            return None
        if not caller.authorizer.service_write(_name_to_authorize(service)):
            if caller.down_policy:
                raise GRPCError(Status.UNAVAILABLE, "the servers are unavailable, so the token cannot be checked")
            raise GRPCError(Status.PERMISSION_DENIED, "permission denied")
        if not service.kind:
            raise GRPCError(Status.INVALID_ARGUMENT, f'service "{proxy_id}" is not a proxy')
        if service.kind not in SUPPORTED_PROXY_KINDS:
            raise GRPCError(Status.UNIMPLEMENTED, Unsupported.GATEWAY_KIND.refusal(service.kind))
        return service

    async def wait(self, proxy_id: str, token: str, wait: Awaitable[object]) -> None:
        """Wait on behalf of a proxy, but stop as soon as its token is no longer authorized for it."""

        def holds(caller: ResolvedToken) -> bool:
            service = self.state.service(proxy_id)
            return service is None or caller.authorizer.service_write(_name_to_authorize(service))

        with suppress(PermissionRevoked):  # the next call to `authorize_proxy` reports the cause
            await self._tokens.run_while_authorized(token, holds, wait)


def _name_to_authorize(service: NodeService) -> str:
    return service.proxy.destination_service_name if service.kind == CONNECT_PROXY else service.service


def _check_envoy_node(request: DeltaRequest) -> None:
    if not request.node.id:
        raise GRPCError(Status.INVALID_ARGUMENT, "node.id must be the service ID of the proxy")
    if request.node.version is not None and request.node.version < ENVOY_VERSION_MIN:
        raise GRPCError(Status.INVALID_ARGUMENT, Unsupported.OLD_ENVOY.refusal("{}.{}".format(*request.node.version)))


class _ProxyStream:
    """One proxy's stream. On each request, change or timer, it checks the token and sends any pending updates."""

    def __init__(self, discovery: Discovery, proxy_id: str, token: str) -> None:
        self._discovery = discovery
        self.proxy_id = proxy_id
        self._token = token
        self._loop = asyncio.get_running_loop()
        self._change_future: asyncio.Future[None] = self._loop.create_future()
        self._watch = ProxyWatch(discovery.sources, proxy_id, token, self._wake, discovery.log)
        self._delta = Delta()
        self._problems: list[str] = []
        self._hold: asyncio.TimerHandle | None = None
        self._is_hold_over = False
        self._offered_resources: tuple[Resources, ProxySnapshot] | None = None
        self._review_count = 0
        self._absent_since: dict[str, float] = {}
        self._exposed_service_id = ""
        """The service whose checks this proxy exposes."""
        self.is_authorized = False
        self._while_authorized = ExitStack()
        self._waiting_since: float | None = None
        """The time since which no snapshot could be built, or None if the stream is not waiting for one."""

    def faults(self) -> Iterator[ProxyFault]:
        """Yield the problems that prevent this Envoy from receiving its complete, current configuration."""
        if self._waiting_since is not None and self._loop.time() - self._waiting_since >= UNSERVED_GRACE_S:
            missing_text = "; ".join(self._watch.missing()) or "its central configuration, or the Connect CA roots"
            yield ProxyFault("proxy-not-served", self.proxy_id, f"the agent is waiting for {missing_text}")
        for name, error in self._delta.rejections().items():
            yield ProxyFault(
                "proxy-config-rejected", self.proxy_id, f"{name}: {rejection_reason(error, ENVOY_ERROR_CHARS_MAX)}"
            )
        for problem in self._problems:
            yield ProxyFault("proxy-config-incomplete", self.proxy_id, problem)

    async def run(self, first_request: DeltaRequest, receive: Receive, send: Send) -> None:
        self._receive(first_request)
        self._wake()
        self._discovery.state.watch(self._service_changed)
        receive_task = asyncio.ensure_future(receive())
        review_at = self._loop.time() + RESEND_INTERVAL_S
        try:
            while True:
                futures: list[asyncio.Future[Any]] = [receive_task, self._change_future]
                next_event = asyncio.wait(
                    futures, timeout=review_at - self._loop.time(), return_when=asyncio.FIRST_COMPLETED
                )
                await self._discovery.wait(self.proxy_id, self._token, next_event)
                if receive_task.done():
                    if (message := receive_task.result()) is None:
                        return
                    self._receive(REQUEST.decode(message))
                    receive_task = asyncio.ensure_future(receive())
                if is_review := self._loop.time() >= review_at:
                    review_at = self._loop.time() + RESEND_INTERVAL_S
                await self._respond(send, is_review=is_review)
        finally:
            self._discovery.state.unwatch(self._service_changed)
            self._while_authorized.close()
            self._reset_hold()
            receive_task.cancel()
            await self._watch.close()
            await asyncio.gather(receive_task, return_exceptions=True)

    async def _respond(self, send: Send, *, is_review: bool) -> None:
        service = await self._discovery.authorize_proxy(self.proxy_id, self._token)
        if has_changed := self._change_future.done():
            self._change_future = self._loop.create_future()
        if service is None:
            if is_review:
                raise GRPCError(Status.NOT_FOUND, f'no proxy "{self.proxy_id}" is registered with this agent')
            return
        if is_review or not self.is_authorized:
            self._discovery.on_served(self.proxy_id)
        if not self.is_authorized:
            self._while_authorized.enter_context(self._discovery.standbys.serving(self.proxy_id, self._token))
        self.is_authorized = True
        if is_review:
            self._review_count += 1
            self._delta.retry()
        if has_changed or is_review:
            self._rebuild_resources(service, is_review=is_review)
        for response in self._delta.take_responses():
            await send(encode_message(response.encode()))

    def _receive(self, request: DeltaRequest) -> None:
        if not request.type_url:
            raise GRPCError(Status.INVALID_ARGUMENT, "type URL is required for ADS")
        # If several resources are rejected, they are resent one at a time, which identifies the invalid one.
        if request.error is not None and len(names := self._delta.acked_or_nacked_names(request)) <= 1:
            proxy = self.proxy_id[:STATUS_TEXT_MAX]
            reason = rejection_reason(request.error)
            name = "".join(names)[:STATUS_TEXT_MAX]
            self._discovery.rejections.emit((proxy, name, reason), proxy=proxy, resource=name, error=reason)
        self._delta.receive(request)

    def _rebuild_resources(self, service: NodeService, *, is_review: bool) -> None:
        central_config = self._discovery.central
        if self._waiting_since is None:
            self._waiting_since = self._loop.time()
        if central_config is not None and central_config.is_pending(service.id):
            return
        self._exposed_service_id = service.proxy.destination_service_id if service.proxy.expose.checks else ""
        snapshot = self._watch.snapshot(service)
        if snapshot is None:
            return
        if snapshot.is_complete:
            self._reset_hold()
        elif service.kind != CONNECT_PROXY and self._offered_resources is None:
            # A gateway's services share listeners and routes, so a partial update would remove some from a running
            # Envoy.
            return
        elif not self._is_hold_over:
            self._hold = self._hold or self._loop.call_later(UPSTREAMS_WAIT_S, self._end_hold)
            return
        self._waiting_since = None
        resources = None
        if self._offered_resources is not None and service.kind == CONNECT_PROXY and not is_review:
            resources = with_new_health(*self._offered_resources, snapshot)
        if resources is None:
            proxy_resources = ProxyResources(snapshot, self._review_count)
            self._log_problems(proxy_resources)
            resources = proxy_resources.resources
        self._delta.set_resources(resources, is_complete=snapshot.is_complete)
        self._offered_resources = resources, snapshot

    def _log_problems(self, resources: ProxyResources) -> None:
        """Log each problem once. A service deployed together with its gateway gets a grace period to appear."""
        now = self._loop.time()
        log = self._discovery.log
        for problem in resources.problems:
            if problem not in self._problems:
                log.warn("Part of a proxy's configuration was left out", proxy=self.proxy_id, error=problem)
        self._problems = resources.problems
        self._absent_since = {name: self._absent_since.get(name, now) for name in sorted(resources.absent)}
        for name, absent_since in self._absent_since.items():
            if now - absent_since >= NO_INSTANCES_GRACE_S:
                log.warn(
                    "A gateway cannot reach any instance of one of its services", proxy=self.proxy_id, service=name
                )
                self._absent_since[name] = math.inf

    def _end_hold(self) -> None:
        self._is_hold_over = True
        self._wake()

    def _reset_hold(self) -> None:
        if self._hold is not None:
            self._hold.cancel()
        self._hold = None
        self._is_hold_over = False

    def _service_changed(self, identity: str) -> None:
        if identity and identity in (self.proxy_id, self._exposed_service_id):
            self._wake()

    def _wake(self) -> None:
        if not self._change_future.done():
            self._change_future.set_result(None)


def rejection_reason(text: str, characters_max: int = STATUS_TEXT_MAX) -> str:
    """Return Envoy's error, redacted and shortened for the log.

    The original may quote a whole resource, including its private key, before or after the reason.
    """
    text = re.sub(r"-----BEGIN [^\"]*", "<PEM>", " ".join(text.split()))
    # A JWKS may be secret.
    text = re.sub(r'(inline_(?:string|bytes): )"(?!<PEM>)(?:[^"\\]|\\.)*"?', r'\1"<hidden>"', text)
    # The path of a certificate file alternates between `a/b` and `a/./b`, which must not look like a new problem.
    text = re.sub(r"(?<=[/ ])\./", "", text)
    half_length = characters_max // 2
    return text if len(text) <= characters_max else f"{text[:half_length]} ... {text[-half_length:]}"
