"""The web interface's routes on enrolled agents, for login codes, machine certificates and previews of edits."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from hashlib import sha256

from pyconsul_agent.acl.access import ANYONE, needs
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.env.derived_tokens import link_accessor_id
from pyconsul_agent.errors import NoLeader, UnknownMethod
from pyconsul_agent.interfaces.http.handlers import ServerHandlers, decode_body
from pyconsul_agent.interfaces.http.params import Defaults, request_token
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route, checked_by_servers
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.acl import ACLToken, ACLTokenPolicyLink
from pyconsul_agent.structs.acl_builtin import MANAGEMENT_POLICY
from pyconsul_agent.structs.acl_methods import TOKEN_SET
from pyconsul_agent.structs.acl_requests import ACLTokenSetRequest
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.enrollment import PREVIEW_DNS, ACLEdit

PREFIX = "/v1/internal/ui/"
CODE_TTL_S = 300
LOGIN_CODES_MAX = 64
CODE_BYTES_MAX = 256
USER_CHARACTERS_MAX = 128
LOGIN_TOKEN = ACLToken(
    description="Login by pyconsul ui",
    policies=(ACLTokenPolicyLink(id=MANAGEMENT_POLICY.id),),
    expiration_ttl=Duration(8 * 3600 * 10**9),
)


class EnrolledUI(ServerHandlers):
    """Issues and redeems login codes, lists the machines' certificates, and previews ACL edits.

    A code exists only in this agent's memory, and grants no more than the token that requested it.
    """

    def __init__(
        self,
        caller: RPCCaller,
        defaults: Defaults,
        new_uuid: Callable[[], str],
        monotonic: Callable[[], float],
        certificate_expiries: Callable[[], Awaitable[Mapping[str, int]]],
    ) -> None:
        super().__init__(caller, defaults)
        self._new_uuid = new_uuid
        self._monotonic = monotonic
        self._certificate_expiries = certificate_expiries
        self._login_codes: BoundedCache[bytes, tuple[float, str, str]] = BoundedCache(LOGIN_CODES_MAX)
        """For each code's hash: its expiry time, the token that created it, and the user's name."""

    def routes(self) -> list[Route]:
        return [
            Route(f"{PREFIX}certificates", (("GET", self.certificates),), needs("acl:write")),
            Route(f"{PREFIX}dns-preview", (("POST", self.preview_dns),), checked_by_servers("acl:write")),
            Route(f"{PREFIX}login-code", (("POST", self.create_login_code),), needs("acl:write")),
            Route(f"{PREFIX}login", (("POST", self.login),), ANYONE, body_bytes_max=CODE_BYTES_MAX, decodes_body=False),
        ]

    async def certificates(self, request: Request) -> Response:
        """On an enrolled agent: list when each responding machine's certificate expires, in Unix seconds."""
        return self._json(await self._certificate_expiries(), request)

    async def preview_dns(self, request: Request) -> Response:
        """On an enrolled agent: say whether an edit of the ACL object `ID` would hide all names from DNS."""
        edit = replace(decode_body(request, ACLEdit), token=request_token(request, self._defaults))
        try:
            return self._json(await self._caller.call(PREVIEW_DNS, edit), request)
        except UnknownMethod:
            raise HTTPError(501, "the leader runs an older release, which cannot preview an edit") from None

    async def create_login_code(self, request: Request) -> Response:
        """On an enrolled agent: create a `Code` for one login at this agent, valid for `TTL` seconds."""
        user = request.query.get("user")
        if len(user) > USER_CHARACTERS_MAX or not user.isprintable():
            raise HTTPError(400, f"user must be at most {USER_CHARACTERS_MAX} printable characters")
        login_code = self._new_uuid()
        expires_at = self._monotonic() + CODE_TTL_S
        self._login_codes.put(
            sha256(login_code.encode()).digest(), (expires_at, request_token(request, self._defaults), user)
        )
        return self._json({"Code": login_code, "TTL": CODE_TTL_S}, request)

    async def login(self, request: Request) -> Response:
        """On an enrolled agent: exchange the code in the body for a management token that lasts 8 hours."""
        digest = sha256(request.body).digest()
        # Remove the code before the first await. Otherwise a second request could arrive while the token is being
        # created, and redeem the same code.
        expires_at, creator, user = self._login_codes.pop(digest, (None, "", ""))
        if expires_at is None or expires_at <= self._monotonic():
            raise HTTPError(403, "This login link was already used or has expired. Run `pyconsul ui` to get a new one.")
        token = replace(LOGIN_TOKEN, description=f"{user} (login by pyconsul ui)") if user else LOGIN_TOKEN
        secret = self._new_uuid()
        token = replace(token, secret_id=secret, accessor_id=link_accessor_id(secret))  # so that it can log out
        rpc_request = ACLTokenSetRequest(
            datacenter=self._defaults.datacenter, acl_token=token, create=True, token=creator
        )
        try:
            new_token = await self._caller.call(TOKEN_SET, rpc_request)
        except NoLeader:  # no token was created, so the code can be used again
            self._login_codes.put(digest, (expires_at, creator, user))
            raise
        return self._json(new_token, request)
