"""Enforces ACLs on the HTTP routes that an agent answers itself. Servers judge the calls that they are sent."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

from pyconsul_agent.acl.access import Access, enforce, is_allowed
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.large_requests import may_send_json
from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.acl.resolved import ResolvedToken, RightEnded, TokenResolver
from pyconsul_agent.agent.delegate import Caller
from pyconsul_agent.errors import PermissionDenied, RPCError, TokenNotFound, UnknownToken
from pyconsul_agent.interfaces.http.server.message import Query, Request, Response, secret_of
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.record import replace


class Gate:
    """Stands before the handlers while ACLs are on."""

    def __init__(
        self,
        tokens: TokenResolver,
        own: OwnTokens,
        refused: Callable[[str, str], None],
        servers: Caller,
        datacenter: str,
    ) -> None:
        """`refused` hears of refusals: what was asked, and the accessor of the token (empty: there is none)."""
        self._tokens = tokens
        self._own = own
        self._servers = servers
        self._datacenter = datacenter
        self._refused = refused

    async def identify(self, request: Request) -> ResolvedToken:
        """Who asks. Raises TokenNotFound or RPCError."""
        secret = self._secret(request)
        return self._tokens.at_once(secret) or await self._tokens.resolve(secret)

    def _secret(self, request: Request) -> str:
        return secret_of(request.query, request.headers) or self._own.default

    async def attend(
        self, route: Route, request: Request, handler: Callable[[Request], Awaitable[Response]]
    ) -> Response:
        """Run the handler of an admitted request. What waits or streams goes on only while the caller's right does."""
        if request.method == "GET" and request.query.waits:
            rights, secret = request.rights, self._secret(request)
            try:
                response = await self._tokens.while_holds(
                    secret, lambda who: who.authorizer is rights, handler(request)
                )
            except RightEnded:  # judged anew, and answered without a wait
                request = replace(request, query=request.query.without_wait(), who=await self.identify(request))
                enforce(route.access, request.rights, request)
                response = await handler(request)
        else:
            response = await handler(request)
        if response.stream is not None and not response.finite:
            response.stream = _Stream(response.stream, self._while_admitted(route, request))
        return response

    def _while_admitted(self, route: Route, request: Request) -> Callable[[Awaitable[bytes]], Awaitable[bytes]]:
        secret = self._secret(request)

        async def piece(wait: Awaitable[bytes]) -> bytes:
            try:
                return await self._tokens.while_holds(
                    secret, lambda who: is_allowed(route.access, who.authorizer, request), wait
                )
            except RightEnded:
                self.refused(route, request)
                raise StopAsyncIteration from None

        return piece

    async def admit_large(self, access: Access, request: Request) -> None:
        """Before a large body is decoded. Raises TokenNotFound, PermissionDenied or RPCError.

        A token that is too new for this agent, or is meant for another datacenter, passes if the leader there knows it.
        """
        secret = secret_of(request.query, request.headers) or self._own.default
        datacenter = request.query.get("dc") or request.query.get("datacenter") or self._datacenter
        refusal: RPCError
        try:
            who = request.who or await self.identify(request)
        except TokenNotFound as error:
            refusal = error
        else:
            if may_send_json(access, who.authorizer, request.body):
                return
            refusal = PermissionDenied()
            if datacenter == self._datacenter or access.looks_at_token:
                raise refusal
        if not secret or not await self._is_known(secret, datacenter):
            raise refusal

    async def _is_known(self, secret: str, datacenter: str) -> bool:
        from pyconsul_agent.structs.acl_methods import TOKEN_READ  # agents without ACLs never load these
        from pyconsul_agent.structs.acl_requests import BY_SECRET, ACLTokenGetRequest

        asked = ACLTokenGetRequest(datacenter=datacenter, token_id=secret, token_id_type=BY_SECRET, token=secret)
        try:
            return (await self._servers.call(TOKEN_READ, asked)).token is not None
        except UnknownToken:  # as servers of later versions say it
            return False

    async def admits(self, access: Access, request: Request) -> bool:
        """Whether the caller may; not with a token that nobody knows either."""
        try:
            return is_allowed(access, (await self.identify(request)).authorizer, request)
        except RPCError:
            return False

    def rights_at_once(self, query: Query, headers: Mapping[str, str]) -> Authorizer | None:
        """What the caller may do; None if somebody must be asked for it, or the secret is not good."""
        try:
            who = self._tokens.at_once(secret_of(query, headers) or self._own.default)
        except RPCError:
            return None
        return None if who is None else who.authorizer

    def refused(self, route: Route, request: Request) -> None:
        """The agent has refused a request; what servers refuse, they count."""
        if route.access.looks_at_token:
            self._refused(route.pattern, "" if request.who is None else request.who.accessor_id)


class _Stream:
    """A streamed body whose pieces each pass a judge. No generator, which could not close a source before its start."""

    def __init__(self, source: AsyncIterator[bytes], judged: Callable[[Awaitable[bytes]], Awaitable[bytes]]) -> None:
        self._source = source
        self._judged = judged

    def __aiter__(self) -> _Stream:
        return self

    def __anext__(self) -> Awaitable[bytes]:
        return self._judged(anext(self._source))

    async def aclose(self) -> None:
        if (close := getattr(self._source, "aclose", None)) is not None:
            await close()
