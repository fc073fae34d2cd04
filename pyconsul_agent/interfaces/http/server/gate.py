"""Enforces ACLs on the HTTP routes that an agent serves itself. Servers authorize the RPCs that they receive."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import nullcontext

from pyconsul_agent.acl.access import Access, enforce, is_allowed
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.large_requests import may_send_json
from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.acl.resolved import PermissionRevoked, ResolvedToken, TokenResolver
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.aio.senders import end_short_wait
from pyconsul_agent.errors import PermissionDenied, RPCError, TokenNotFound, UnknownToken
from pyconsul_agent.interfaces.http.server.message import Query, Request, Response, request_secret
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.primitives.record import replace
lazy from pyconsul_agent.structs.acl_methods import TOKEN_READ
lazy from pyconsul_agent.structs.acl_requests import BY_SECRET, ACLTokenGetRequest


class ACLGate:
    """Authorizes requests before their handlers run, if ACLs are enabled."""

    def __init__(
        self,
        tokens: TokenResolver,
        agent_tokens: OwnTokens,
        on_denied: Callable[[str, str], None],
        caller: RPCCaller,
        datacenter: str,
    ) -> None:
        """Create a gate. `on_denied` receives the route of each denied request and the token's accessor ID, or ""."""
        self._tokens = tokens
        self._agent_tokens = agent_tokens
        self._caller = caller
        self._datacenter = datacenter
        self._on_denied = on_denied

    async def identify(self, request: Request, route: Route | None = None) -> ResolvedToken:
        """Resolve the request's token. Raises TokenNotFound or RPCError."""
        secret = self._secret(request)
        caller = self._tokens.resolve_nowait(secret)
        if caller is None:
            with route.during_lookup(request) if route and route.during_lookup else nullcontext():
                caller = await self._tokens.resolve(secret)
                end_short_wait()
        return caller

    def _secret(self, request: Request) -> str:
        return request_secret(request.query, request.headers) or self._agent_tokens.default

    async def run_handler(
        self, route: Route, request: Request, handler: Callable[[Request], Awaitable[Response]]
    ) -> Response:
        """Run the handler of an authorized request.

        A token may be deleted or lose a permission while its request blocks or streams. So a blocking query is
        authorized again when the rights change, and a stream ends when they no longer allow it.
        """
        if request.method == "GET" and request.query.is_blocking:
            authorizer = request.rights
            secret = self._secret(request)
            try:
                response = await self._tokens.run_while_authorized(
                    secret, lambda caller: caller.authorizer is authorizer, handler(request)
                )
            # The rights changed. Authorize again, and respond without blocking.
            except PermissionRevoked:
                request = replace(request, query=request.query.without_wait(), caller=await self.identify(request))
                enforce(route.access, request.rights, request)
                response = await handler(request)
        else:
            response = await handler(request)
        if response.stream is not None and not response.finite:
            response.stream = _AuthorizedStream(response.stream, self._stream_authorizer(route, request))
        return response

    def _stream_authorizer(self, route: Route, request: Request) -> Callable[[Awaitable[bytes]], Awaitable[bytes]]:
        secret = self._secret(request)

        async def piece(wait: Awaitable[bytes]) -> bytes:
            try:
                return await self._tokens.run_while_authorized(
                    secret, lambda caller: is_allowed(route.access, caller.authorizer, request), wait
                )
            except PermissionRevoked:
                self.report_denial(route, request)
                raise StopAsyncIteration from None

        return piece

    async def admit_large(self, access: Access, request: Request) -> None:
        """Authorize a large body before it is decoded. Raises TokenNotFound, PermissionDenied or RPCError.

        A token that this agent does not know yet, or that belongs to another datacenter, passes if the leader there
        knows it.
        """
        secret = request_secret(request.query, request.headers) or self._agent_tokens.default
        datacenter = request.query.get("dc") or request.query.get("datacenter") or self._datacenter
        refusal: RPCError
        try:
            caller = request.caller or await self.identify(request)
        except TokenNotFound as error:
            refusal = error
        else:
            if may_send_json(access, caller.authorizer, request.body):
                return
            refusal = PermissionDenied()
            if datacenter == self._datacenter or access.uses_token:
                raise refusal
        if not secret or not await self._is_known_token(secret, datacenter):
            raise refusal

    async def has_own_token(self, request: Request) -> bool:
        """Return whether the request brings a token, instead of using the anonymous or the agent's default token.

        Raises TokenNotFound if that token is invalid, or RPCError.
        """
        secret = request_secret(request.query, request.headers)
        if not secret:
            return False
        try:
            return not (await self.identify(request)).is_anonymous
        except TokenNotFound:
            datacenter = request.query.get("dc") or request.query.get("datacenter") or self._datacenter
            if datacenter == self._datacenter or not await self._is_known_token(secret, datacenter):
                raise
            return True

    async def _is_known_token(self, secret: str, datacenter: str) -> bool:
        rpc_request = ACLTokenGetRequest(datacenter=datacenter, token_id=secret, token_id_type=BY_SECRET, token=secret)
        try:
            return (await self._caller.call(TOKEN_READ, rpc_request)).token is not None
        except UnknownToken:  # newer servers report an unknown token as an error
            return False

    async def admits(self, access: Access, request: Request) -> bool:
        """Return whether the caller has this access. An unknown token has none."""
        try:
            return is_allowed(access, (await self.identify(request)).authorizer, request)
        except RPCError:
            return False

    def authorizer_nowait(self, query: Query, headers: Mapping[str, str]) -> Authorizer | None:
        """Return the caller's rights without waiting, or None if the token must be fetched or is invalid."""
        try:
            caller = self._tokens.resolve_nowait(request_secret(query, headers) or self._agent_tokens.default)
        except RPCError:
            return None
        return None if caller is None else caller.authorizer

    def report_denial(self, route: Route, request: Request) -> None:
        """Report a request that this agent denied. Servers count their own denials."""
        if route.access.uses_token:
            self._on_denied(route.pattern, "" if request.caller is None else request.caller.accessor_id)


class _AuthorizedStream:
    """A streamed body whose pieces are each authorized.

    This is not a generator, because a generator that is closed before it starts could not close its source.
    """

    def __init__(
        self, source: AsyncIterator[bytes], authorize_piece: Callable[[Awaitable[bytes]], Awaitable[bytes]]
    ) -> None:
        self._source = source
        self._authorize_piece = authorize_piece

    def __aiter__(self) -> _AuthorizedStream:
        return self

    def __anext__(self) -> Awaitable[bytes]:
        return self._authorize_piece(anext(self._source))

    async def aclose(self) -> None:
        if (close := getattr(self._source, "aclose", None)) is not None:
            await close()
