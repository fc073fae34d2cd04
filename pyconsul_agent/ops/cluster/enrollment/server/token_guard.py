"""Refuses the ACL writes that would break one of enrollment's tokens, and reports the damage that got past it.

Every write that is accepted stays. Two writes can each pass the check before either is applied, and a snapshot can
bring back anything, so a token may be broken nevertheless. That is a finding, because a repair would give back rights.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.env.derived_tokens import enrollment_accessor_id, token_secret
from pyconsul_agent.errors import NeededByEnrollment
from pyconsul_agent.ops.cluster.enrollment.machine.grants import DNS
from pyconsul_agent.ops.cluster.enrollment.server.rows import EnrollmentRows
from pyconsul_agent.ops.cluster.enrollment.server.token_rights import DNS_POLICY, TokenRights, with_links_of
from pyconsul_agent.ops.cluster.enrollment.server.tokens import desired_tokens, is_of_enrollment, newest_dns_token
from pyconsul_agent.server.acl.resolver import StoredLinks
from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.server.protocols import ACLRow
from pyconsul_agent.state import acl_reads
from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import enrollment
from pyconsul_agent.structs.acl import ACLPolicy, ACLToken
from pyconsul_agent.structs.enrollment import ACLEdit, DNSPreview
from pyconsul_agent.structs.observations import ADMIN_TOKEN, TokenDamage
from pyconsul_agent.structs.slices import Steps, each_in_slices

DNS_ADVICE = (
    f"To hide some names from DNS, deny them in the policy {DNS_POLICY.name}. To switch DNS off, set ports.dns = -1"
)


class TokenGuard(RPCService):
    """Guards enrollment's tokens on the leader. `default_allow` is the servers' default ACL policy."""

    def __init__(self, store: Store, rows: EnrollmentRows, *, default_allow: bool) -> None:
        self._store = store
        self._rows = rows
        self._default_allow = default_allow
        self._desired: tuple[object, Mapping[str, ACLToken]] = None, {}
        """The version of the rows, and the tokens that enrollment would create from them, by secret."""

    def check_write(self, stored: ACLRow, edited: ACLRow | None) -> None:
        """Raise NeededByEnrollment unless a stored row may be replaced by `edited`, or without that, be deleted."""
        if isinstance(stored, ACLPolicy) and stored.id == DNS_POLICY.id and edited is None:
            raise NeededByEnrollment(f"Enrollment needs the policy {DNS_POLICY.name}. {DNS_ADVICE}")
        if isinstance(stored, ACLToken) and not is_of_enrollment(stored):
            return
        if isinstance(stored, ACLToken) and isinstance(edited, ACLToken):
            self._refuse_if_being_replaced(stored, edited)
        before = self._rights()
        after = self._rights(stored, edited)
        for token, desired in self._stored_and_desired():
            if not (token.policies or token.roles or after.replaces(token)):
                continue
            if (edited_token := after.token(token)) is None:
                raise _refusal(desired, "so it cannot be deleted")
            # What a token lacks already blocks no write, or it could not be fixed in several steps.
            lacked_before = set(_lacks(before, token, desired))
            for need in _lacks(after, edited_token, desired):
                if need not in lacked_before:
                    raise _refusal(desired, f"and this write would leave it without {need}")

    def _refuse_if_being_replaced(self, stored: ACLToken, edited: ACLToken) -> None:
        """Refuse a change that would be lost, because the next DNS token has already copied this one's links."""
        secrets = [token_secret(seed, DNS) for seed in self._rows.trust().seeds]
        if stored.secret_id in secrets[:-1] and with_links_of(edited, stored) != stored:
            raise NeededByEnrollment(
                "Enrollment needs this DNS token only until a server's removal has finished. "
                f"Edit the token that replaces it: {enrollment_accessor_id(secrets[-1])}"
            )

    @rpc_handler(enrollment.PREVIEW_DNS)
    async def preview_dns(self, request: ACLEdit) -> DNSPreview:
        """Return what an edit would newly hide from DNS. Raises NeededByEnrollment if the edit would be refused."""
        stored, edited = self._rows_of(request)
        if stored is None:
            return DNSPreview()
        self.check_write(stored, edited)
        hidden = await run_paced(self._hidden_from_dns(self._rights(stored, edited)))
        if hidden and await run_paced(self._hidden_from_dns(self._rights())) in (hidden, "node"):
            return DNSPreview()
        return DNSPreview(hides=hidden)

    def _rows_of(self, edit: ACLEdit) -> tuple[ACLRow | None, ACLRow | None]:
        links = StoredLinks(self._store)
        if edit.acl_token is not None:
            stored = acl_reads.token_by_accessor(self._store, WatchSet(), edit.id)[1]
            return stored, None if stored is None else with_links_of(edit.acl_token, stored)
        return links.policy(edit.id) or links.role(edit.id), edit.policy or edit.role

    def find_damage(self) -> Steps[TokenDamage]:
        """Return what the stored tokens lack."""
        rights = self._rights()

        def describe(pair: tuple[ACLToken, ACLToken]) -> tuple[str, str]:
            return _name(pair[1]), " and ".join(_lacks(rights, *pair))

        pairs = (pair for pair in self._stored_and_desired() if not _is_for_dns(pair[1]))
        lacks = {name: needs for name, needs in (yield from each_in_slices(pairs, describe)) if needs}
        return TokenDamage(lacks=lacks, hidden_from_dns=(yield from self._hidden_from_dns(rights)))

    def _hidden_from_dns(self, rights: TokenRights) -> Steps[str]:
        stored = newest_dns_token(self._store, self._rows.trust().seeds)
        if stored is None or (token := rights.token(stored)) is None:
            return ""
        return (yield from rights.hidden_from_dns(token, default_allow=self._default_allow))

    def _rights(self, stored: ACLRow | None = None, edited: ACLRow | None = None) -> TokenRights:
        return TokenRights(self._store, self._rows.trust().datacenter, stored, edited)

    def _stored_and_desired(self) -> Iterator[tuple[ACLToken, ACLToken]]:
        """Yield each of enrollment's stored tokens, and the same token as enrollment would create it."""
        if self._desired[0] != self._rows.version:
            trust = self._rows.trust()
            tokens = desired_tokens(trust, self._rows.machines()) if trust.generation else {}
            self._desired = self._rows.version, tokens
        table = self._store.tables.acl_tokens
        for secret, desired in self._desired[1].items():
            if (token := table.get(exact_key(secret))) is not None:
                yield token, desired


def _is_for_dns(desired: ACLToken) -> bool:
    return any(link.id == DNS_POLICY.id for link in desired.policies or ())


def _lacks(rights: TokenRights, token: ACLToken, desired: ACLToken) -> Iterator[str]:
    if desired.node_identities:
        return rights.agent_lacks(token, desired.node_identities[0].node_name)
    return rights.dns_lacks(token) if _is_for_dns(desired) else rights.admin_lacks(token)


def _name(desired: ACLToken) -> str:
    if desired.node_identities:
        return f"the agent token of {desired.node_identities[0].node_name}"
    return "the DNS token" if _is_for_dns(desired) else ADMIN_TOKEN


def _refusal(desired: ACLToken, reason: str) -> NeededByEnrollment:
    if desired.node_identities:
        advice = f"To revoke it, run `pyconsul cluster remove {desired.node_identities[0].node_name}`"
    elif _is_for_dns(desired):
        advice = DNS_ADVICE
    else:
        advice = "To replace its secret, run `pyconsul cluster rotate admin`"
    return NeededByEnrollment(f"Enrollment needs {_name(desired)}, {reason}. {advice}")
