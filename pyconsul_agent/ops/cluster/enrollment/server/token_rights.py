"""Says what each of enrollment's tokens needs, and what a stored or edited one lacks. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from pyconsul_agent.acl.authorizer import Authorizer, authorizer
from pyconsul_agent.acl.policies import PolicyText, effective_policies
from pyconsul_agent.acl.rules import READ, parse_rules
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.acl.resolver import StoredLinks
from pyconsul_agent.server.protocols import ACLRow
from pyconsul_agent.state.gateway import CONSUL_SERVICE
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.acl import ACLNodeIdentity, ACLPolicy, ACLRole, ACLToken, ACLTokenPolicyLink
from pyconsul_agent.structs.acl_builtin import MANAGEMENT_POLICY
from pyconsul_agent.structs.slices import SLICE_ROWS, Steps
from pyconsul_agent.wire.go.gotypes import quote

DNS_KINDS = ("node", "service", "query")
DNS_POLICY = ACLPolicy(
    id="7079636f-6e73-456c-8000-000000000001",
    name="enrollment-dns",
    description="What the DNS interface of enrolled agents may answer",
    rules="".join(f'{kind}_prefix "" {{ policy = "read" }}\n' for kind in DNS_KINDS),
)


class TokenRights(NamedTuple):
    """Evaluates tokens in `datacenter`, as they would be if the row `stored` were replaced by `edited` or deleted."""

    store: Store
    datacenter: str
    stored: ACLRow | None = None
    edited: ACLRow | None = None

    def replaces(self, row: ACLRow) -> bool:
        """Return whether the edit is of this row. `stored` is a copy if a read has corrected its links."""
        if isinstance(row, ACLToken):
            return isinstance(self.stored, ACLToken) and self.stored.secret_id == row.secret_id
        return isinstance(self.stored, type(row)) and self.stored.id == row.id

    def token(self, token: ACLToken) -> ACLToken | None:
        """Return a stored token after the edit."""
        return self._after_edit(token)

    def _role(self, role_id: str) -> ACLRole | None:
        return self._after_edit(StoredLinks(self.store).role(role_id))

    def _policy(self, policy_id: str) -> ACLPolicy | None:
        return self._after_edit(StoredLinks(self.store).policy(policy_id))

    def _after_edit[RowT: (ACLToken, ACLPolicy, ACLRole)](self, row: RowT | None) -> RowT | None:
        if row is None or not self.replaces(row):
            return row
        return self.edited if isinstance(self.edited, type(row)) else None

    def _texts(self, token: ACLToken) -> list[PolicyText]:
        return effective_policies(token, role=self._role, policy=self._policy, datacenter=self.datacenter)

    def admin_lacks(self, token: ACLToken) -> Iterator[str]:
        """Yield what `admin.token` needs and this token does not have."""
        if not any(link.id == MANAGEMENT_POLICY.id for link in token.policies or ()):
            yield f"the policy {MANAGEMENT_POLICY.name}"
        rights = _authorizer(self._texts(token))
        if not rights.acl_write():
            yield "acl:write"
        if not rights.operator_write():
            yield "operator:write"

    def agent_lacks(self, token: ACLToken, node: str) -> Iterator[str]:
        """Yield what the agent of `node` needs and this token does not have."""
        has_identity = ACLNodeIdentity(node_name=node, datacenter=self.datacenter) in (token.node_identities or ())
        if not has_identity:
            yield "its node identity"
        # Only a policy or a role can deny what the identity grants, so most agents' rules need not be parsed.
        if (token.policies or token.roles or not has_identity) and not _authorizer(self._texts(token)).node_write(node):
            yield "write access to its node"

    def dns_lacks(self, token: ACLToken) -> Iterator[str]:
        """Yield what DNS needs and this token does not have. An operator's own policies may hide every name."""
        roles = filter(None, (self._role(link.id) for link in token.roles or ()))
        linked_ids = {link.id for role in roles for link in role.policies or ()}
        linked_ids |= {link.id for link in token.policies or ()}
        default_token = ACLToken(policies=(ACLTokenPolicyLink(id=DNS_POLICY.id),))
        if not (texts := self._texts(token)):
            yield f"a policy that is valid in {self.datacenter}"
        elif DNS_POLICY.id in linked_ids and not any(map(_may_read_a_node, (texts, self._texts(default_token)))):
            yield f"a rule in {DNS_POLICY.name} that lets it read a node"

    def hidden_from_dns(self, token: ACLToken, *, default_allow: bool) -> Steps[str]:
        """Return "node" or "service" if some are registered and this token can look up none. Otherwise return ""."""
        rights = _authorizer(self._texts(token), default_allow=default_allow)
        tables = self.store.tables
        nodes = yield from tables.nodes.scan_in_steps()
        if nodes and not (yield from _any_in_slices(rights.node_read(node.node) for node in nodes)):
            return "node"
        instances = yield from tables.services.scan_in_steps()
        if all(row.service.service == CONSUL_SERVICE for row in instances):
            return ""
        is_readable = (
            row.service.service != CONSUL_SERVICE
            and rights.service_read(row.service.service)
            and rights.node_read(row.node)
            for row in instances
        )
        return "" if (yield from _any_in_slices(is_readable)) else "service"

    def beyond_dns(self, token: ACLToken) -> Iterator[str]:
        """Yield the name of each of a token's links that grants more than reading nodes, services and queries."""
        for policy_link in token.policies or ():
            if (policy := self._policy(policy_link.id)) and self._exceeds_dns(ACLToken(policies=(policy_link,))):
                yield f"policy {quote(policy.name)}"
        for role_link in token.roles or ():
            if (role := self._role(role_link.id)) and self._exceeds_dns(ACLToken(roles=(role_link,))):
                yield f"role {quote(role.name)}"
        for service in token.service_identities or ():
            yield f"service identity {quote(service.service_name)}"
        for node in token.node_identities or ():
            yield f"node identity {quote(node.node_name)}"
        for templated in token.templated_policies or ():
            if self._exceeds_dns(ACLToken(templated_policies=(templated,))):
                yield f"templated policy {quote(templated.template_name)}"

    def _exceeds_dns(self, token: ACLToken) -> bool:
        for text in self._texts(token):
            rules = parse_rules(text.rules, legacy=text.legacy)
            if any(level.lower() not in ("", "deny") for level in rules.unnamed.values()):
                return True
            for kind, kind_rules in rules.named.items():
                needed = ("", "deny", "read") if kind.removesuffix("_prefix") in DNS_KINDS else ("", "deny")
                if any(level.lower() not in needed for rule in kind_rules for level in (rule.policy, rule.intentions)):
                    return True
        return False


def with_links_of(source: ACLToken, token: ACLToken) -> ACLToken:
    """Return `token` with everything that gives `source` its rights."""
    return replace(
        token,
        policies=source.policies,
        roles=source.roles,
        service_identities=source.service_identities,
        node_identities=source.node_identities,
        templated_policies=source.templated_policies,
    )


def _authorizer(texts: Sequence[PolicyText], *, default_allow: bool = False) -> Authorizer:
    return authorizer((parse_rules(text.rules, legacy=text.legacy) for text in texts), default_allow=default_allow)


def _may_read_a_node(texts: Sequence[PolicyText]) -> bool:
    return _authorizer(texts).nodes.highest_level_under("") >= READ


def _any_in_slices(results: Iterator[bool]) -> Steps[bool]:
    for count, result in enumerate(results, start=1):
        if result:
            return True
        if not count % SLICE_ROWS:
            yield
    return False
