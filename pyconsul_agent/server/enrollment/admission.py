"""Join tokens, and the admission of the machines that bring one. The leader answers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from hmac import compare_digest

from pyconsul_agent import patterns
from pyconsul_agent.env.log import Log
from pyconsul_agent.errors import NoLeader, RPCError
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.enrollment.certificates import fingerprint_of
from pyconsul_agent.runtime.enrollment.grants import server_proof, token_secret
from pyconsul_agent.runtime.raft.proposals import acting_as
from pyconsul_agent.server.endpoints.family import Family, serves
from pyconsul_agent.server.enrollment.machine_list import MachineList
from pyconsul_agent.server.enrollment.rows import Rows
from pyconsul_agent.structs import enrollment
from pyconsul_agent.structs.enrollment import (
    CLIENT,
    JOIN_TOKEN_TTL_S_MAX,
    NODE_NAME,
    SERVER,
    SWITCH,
    AdmitRequest,
    GrantReply,
    JoinTokenInfo,
    JoinTokens,
    Machine,
    OperatorRequest,
    StoredJoinToken,
    Trust,
)
from pyconsul_agent.wire.join_token import ID_CHARACTERS, SECRET_BYTES, JoinToken, digest_of

JOIN_TOKENS_MAX = 1024
ENDED_KEPT_S = 7 * 86400
"""So long a token that has ended is still refused as such."""
FINGERPRINT = patterns.pattern(r"[0-9a-f]{64}")
NEW_TOKEN = "make a new one with `cluster token`"  # noqa: S105  (a cure)
REMOVED = GrantReply(
    refusal="this machine was removed from the cluster: empty its data directory, and enroll it with a new join token",
    is_removed=True,
)


class Admission(Family):
    """`is_ready`: whether this server leads and has applied all that was committed before."""

    def __init__(
        self,
        rows: Rows,
        roll: MachineList,
        log: Log,
        *,
        now: Callable[[], int],
        agreed_now: Callable[[], int],
        token_bytes: Callable[[int], bytes],
        is_ready: Callable[[], bool],
    ) -> None:
        self._rows = rows
        self._roll = roll
        self._log = log
        self._now = now
        self._agreed_now = agreed_now
        self._token_bytes = token_bytes
        self._is_ready = is_ready

    @serves(enrollment.ADMIT)
    async def admit(self, request: AdmitRequest) -> GrantReply:
        """Enroll a key under a name; a reply without a refusal says that it is. A refusal writes nothing."""
        if not (self._is_ready() and self._rows.trust().generation):
            raise NoLeader
        if isinstance(judged := self._judged(request), GrantReply):
            return judged
        with acting_as("enrollment"):
            async with self._roll.changing() as trust:
                if isinstance(judged := self._judged(request), GrantReply):
                    return judged
                is_new = self._rows.machine(judged.name) is None
                await self._rows.put(judged)
                if not is_new:
                    return GrantReply()
                if (token := self._rows.join_token(judged.join_token)) is not None and self._is_used_up(token):
                    await self._roll.publish(trust)  # as at a revocation
        self._log.info("machine enrolled", node=judged.name, role=judged.role, join_token=judged.join_token)
        return GrantReply()

    def _judged(self, request: AdmitRequest) -> Machine | GrantReply:
        """The row to write, or the answer."""
        if not (NODE_NAME.fullmatch(request.name) and FINGERPRINT.fullmatch(request.fingerprint)):
            return GrantReply(refusal="the node name or the key is not valid")
        trust = self._rows.trust()
        if request.fingerprint in trust.removed:
            return REMOVED
        if request.name.lower() in map(str.lower, trust.leaving):
            raise RPCError(f"the removal of the earlier {request.name} has not ended yet")
        holder = self._rows.machine(request.name)
        if holder is not None and holder.ends and holder.fingerprint == request.fingerprint:
            return GrantReply(refusal="this key is of `cluster credentials`: enroll with an empty data directory")
        if holder is not None and (holder.name, holder.fingerprint) == (request.name, request.fingerprint):
            if request.signs_nonce and not holder.signs_nonce:
                return replace(holder, signs_nonce=True)
            return GrantReply()
        if not request.secret:
            return self._returning(request, trust, holder)
        digest = digest_of(request.secret)
        token = self._rows.join_token(digest[:ID_CHARACTERS])
        if token is None or not compare_digest(token.digest, digest):
            return GrantReply(refusal=f"the join token is unknown or was revoked: {NEW_TOKEN}")
        if refusal := self._refusal(token, request, holder):
            return GrantReply(refusal=refusal)
        return replace(_row(request, token.role), join_token=token.id)

    def _returning(self, request: AdmitRequest, trust: Trust, holder: Machine | None) -> Machine | GrantReply:
        """A machine whose row a restore has taken: only servers can have made the token that belongs to its key."""
        if request.name.lower() in trust.takeover.barred:
            return REMOVED
        of_server = server_proof(trust, request.fingerprint).encode()
        is_server = compare_digest(of_server, request.agent_token.encode("utf-8", "replace"))
        expected = of_server if is_server else token_secret(trust.seeds[-1], request.fingerprint).encode()
        is_proven = trust.removal != SERVER and compare_digest(expected, request.agent_token.encode("utf-8", "replace"))
        if not is_proven or holder or any(each.fingerprint == request.fingerprint for each in self._rows.machines()):
            return GrantReply(refusal="the cluster does not know this machine: empty its data directory and enroll it")
        role = SERVER if is_server or request.fingerprint in trust.servers else CLIENT
        return _row(request, role)

    def _refusal(self, token: StoredJoinToken, request: AdmitRequest, holder: Machine | None) -> str:
        if token.ends <= self._now():
            return f"the join token has expired: {NEW_TOKEN}"
        if self._is_used_up(token):
            return f"the join token is used up: {NEW_TOKEN}"
        if holder is not None:
            return f"the name {holder.name} is taken: choose another with -node, or run `cluster remove {holder.name}`"
        if other := next((each for each in self._rows.machines() if each.fingerprint == request.fingerprint), None):
            return f"this machine's key is enrolled as {other.name}: use that name, or an empty data directory"
        return ""

    def _is_used_up(self, token: StoredJoinToken) -> bool:
        return 0 < token.uses_max <= sum(each.join_token == token.id for each in self._rows.machines())

    @serves(enrollment.TOKEN_CREATE)
    async def create(self, request: OperatorRequest) -> JoinTokenInfo:
        """A new join token, which is shown this once."""
        if request.subject not in (SERVER, CLIENT) or not 0 < request.ttl_s <= JOIN_TOKEN_TTL_S_MAX or request.uses < 0:
            raise RPCError("a join token needs the role server or client, a TTL of 1s to 87600h, and no negative uses")
        secret, now = self._token_bytes(SECRET_BYTES), self._now()
        digest = digest_of(secret)
        row = StoredJoinToken(
            id=digest[:ID_CHARACTERS],
            role=request.subject,
            digest=digest,
            ends=now + request.ttl_s,
            uses_max=request.uses,
        )
        async with self._roll.changing() as trust:
            if trust.removal == SERVER:  # the token would name a CA whose key that server has
                raise RPCError("a server's removal is replacing the CA: repeat this in some seconds")
            stored = self._rows.join_tokens()
            is_full = len(stored) >= JOIN_TOKENS_MAX
            for old in stored:
                if old.ends + (0 if is_full else ENDED_KEPT_S) <= self._agreed_now():
                    await self._rows.delete(old)
            if len(self._rows.join_tokens()) >= JOIN_TOKENS_MAX:
                raise RPCError(f"there are {JOIN_TOKENS_MAX} join tokens: revoke some with `cluster token -revoke`")
            await self._rows.put(row)
        # While servers switch, some still show the former CA, which also vouches for the new one.
        authority = trust.authorities[:2][-1] if trust.stage == SWITCH else trust.authorities[0]
        return replace(_shown(row, 0), token=JoinToken(row.role, fingerprint_of(authority), secret).text())

    @serves(enrollment.TOKEN_LIST)
    async def list(self, request: OperatorRequest) -> JoinTokens:
        """The join tokens that have not ended."""
        if not self._is_ready():
            raise NoLeader
        uses, now = Counter(each.join_token for each in self._rows.machines()), self._now()
        return JoinTokens(tokens=tuple(_shown(row, uses[row.id]) for row in self._rows.join_tokens() if row.ends > now))

    @serves(enrollment.TOKEN_REVOKE)
    async def revoke(self, request: OperatorRequest) -> JoinTokenInfo:
        """Delete a join token. The machines that came with it stay."""
        async with self._roll.changing() as trust:
            if (row := self._rows.join_token(request.subject)) is None:
                raise RPCError("there is no such join token: `cluster token -list` shows their IDs")
            await self._roll.publish(trust)  # a state of an earlier generation loses its join tokens when restored
            await self._rows.delete(row)
        return _shown(row, sum(each.join_token == row.id for each in self._rows.machines()))


def _row(request: AdmitRequest, role: str) -> Machine:
    return Machine(name=request.name, role=role, fingerprint=request.fingerprint, signs_nonce=request.signs_nonce)


def _shown(row: StoredJoinToken, uses: int) -> JoinTokenInfo:
    return JoinTokenInfo(id=row.id, role=row.role, ends=row.ends, uses=uses, uses_max=row.uses_max)
