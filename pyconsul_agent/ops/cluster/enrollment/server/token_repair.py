"""Works out how to give enrollment's tokens back the rights that an edit has taken. Does no I/O.

A repair changes as little as it can: what an operator has added or hidden stays, unless that is what takes the rights.
"""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul_agent.acl.authorizer import Authorizer, authorizer
from pyconsul_agent.acl.rules import READ, Rule, parse_rules
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.acl.resolver import policy_texts
from pyconsul_agent.state import acl_reads
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.acl import ACLPolicy, ACLToken
from pyconsul_agent.wire.go.gotypes import quote

DNS_KINDS = ("node", "service", "query")
DNS_POLICY = ACLPolicy(
    id="7079636f-6e73-456c-8000-000000000001",
    name="enrollment-dns",
    description="What the DNS interface of enrolled agents may answer",
    rules="".join(f'{kind}_prefix "" {{ policy = "read" }}\n' for kind in DNS_KINDS),
)


class TokenRepair:
    """Compares the stored rows with the tokens that enrollment wants in `datacenter`."""

    def __init__(self, store: Store, datacenter: str) -> None:
        self._store = store
        self._datacenter = datacenter

    def missing_policy(self) -> ACLPolicy | None:
        """Return the policy for DNS if it was deleted. Another policy may have taken its name since."""
        if acl_reads.policy(self._store, WatchSet(), DNS_POLICY.id)[1] is not None:
            return None
        if acl_reads.policy_by_name(self._store, WatchSet(), DNS_POLICY.name)[1] is not None:
            return replace(DNS_POLICY, name=f"{DNS_POLICY.name}-{DNS_POLICY.id}")
        return DNS_POLICY

    def repaired_policy(self, stored: ACLToken, desired: ACLToken) -> ACLPolicy | None:
        """Return the repaired policy for DNS if this token answers nothing, and would not with that policy either."""
        if not _is_for_dns(desired) or self._works(stored, desired) or self._works(desired, desired):
            return None
        policy = acl_reads.policy(self._store, WatchSet(), DNS_POLICY.id)[1]
        if policy is None:
            return None
        if policy.datacenters and self._datacenter not in policy.datacenters:
            policy = replace(policy, datacenters=(*policy.datacenters, self._datacenter))
        if "node" in _hidden_kinds(authorizer([parse_rules(policy.rules)], default_allow=False)):
            policy = replace(policy, rules="".join(_rules_with_answers(policy.rules)))
        return policy

    def repaired_token(self, stored: ACLToken, desired: ACLToken) -> ACLToken | None:
        """Return the repaired token, or None if it has its rights.

        The DNS token is left alone while it has any policy or role. A mistake in the operator's own must not reveal
        the services that it hides.
        """
        if _is_for_dns(desired) and policy_texts(self._store, stored, self._datacenter):
            return None
        if _links(stored) == _links(desired):
            return None
        linked_ids = {link.id for link in stored.policies or ()}
        policies = (*(link for link in desired.policies or () if link.id not in linked_ids), *(stored.policies or ()))
        identities = dict.fromkeys((*(stored.node_identities or ()), *(desired.node_identities or ())))
        token = replace(stored, policies=policies or None, node_identities=tuple(identities) or None)
        if not self._works(token, desired):  # an added policy or role denies them
            base_policies = desired.policies or ()
            token = replace(
                token,
                policies=tuple(
                    link for link in policies if self._works(replace(desired, policies=(*base_policies, link)), desired)
                ),
                roles=tuple(
                    link for link in token.roles or () if self._works(replace(desired, roles=(link,)), desired)
                ),
            )
        if not self._works(token, desired):
            token = replace(token, policies=desired.policies, roles=None, rules="")
        return None if _links(token) == _links(stored) else token

    def _works(self, token: ACLToken, desired: ACLToken) -> bool:
        """Return whether a token can do the job of the desired one."""
        texts = policy_texts(self._store, token, self._datacenter)
        rights = authorizer((parse_rules(text.rules, legacy=text.legacy) for text in texts), default_allow=False)
        if _is_for_dns(desired):
            return "node" not in _hidden_kinds(rights)  # every answer has a node's address
        if desired.node_identities:
            return rights.node_write(desired.node_identities[0].node_name)
        return rights.acl_write() and rights.operator_write()


def _is_for_dns(token: ACLToken) -> bool:
    return any(link.id == DNS_POLICY.id for link in token.policies or ())


def _links(token: ACLToken) -> tuple[object, ...]:
    ids = {link.id for link in token.policies or ()} | {link.id for link in token.roles or ()}
    return ids, set(token.node_identities or ()), token.rules


def _hidden_kinds(rights: Authorizer) -> list[str]:
    """Return the kinds of DNS of which no name is readable."""
    rules = (rights.nodes, rights.services, rights.queries)
    return [kind for kind, names in zip(DNS_KINDS, rules, strict=True) if names.highest_level_under("") < READ]


def _rules_with_answers(text: str) -> Iterator[str]:
    """Yield a policy's rules, changed so that each kind of which it hides every name is readable by default."""
    rules = parse_rules(text)
    named = {kind: list(kind_rules) for kind, kind_rules in rules.named.items()}
    for kind in _hidden_kinds(authorizer([rules], default_allow=False)):
        narrower_rules = (rule for rule in named.get(f"{kind}_prefix", ()) if rule.name)
        named[f"{kind}_prefix"] = [Rule("", "read"), *narrower_rules]
    for kind, kind_rules in named.items():
        for rule in kind_rules:
            intentions = f" intentions = {quote(rule.intentions)}" if rule.intentions else ""
            yield f"{kind} {quote(rule.name)} {{ policy = {quote(rule.policy)}{intentions} }}\n"
    for kind, level in rules.unnamed.items():
        yield f"{kind} = {quote(level)}\n"
