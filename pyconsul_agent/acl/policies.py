"""Collects the policies that apply to a token, and caches one authorizer for each distinct set of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

from pyconsul_agent.acl.authorizer import Authorizer, authorizer
from pyconsul_agent.acl.rules import parse_rules
from pyconsul_agent.acl.templates import (
    TEMPLATES,
    agent_recovery_rules,
    node_identity_rules,
    render,
    service_identity_rules,
)
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole, ACLToken
from pyconsul_agent.structs.acl_builtin import MANAGEMENT_POLICY
from pyconsul_agent.structs.base import unix_ns
from pyconsul_agent.structs.slices import SLICE_ROWS, Steps, run_steps

CACHED_POLICIES_MAX = 2048
"""The size of the LRU cache of parsed policies."""

CACHED_AUTHORIZERS_MAX = 2048
"""The size of the LRU cache of authorizers, which has one entry for each distinct set of policies."""

MANAGEMENT = "management"
"""The type of legacy token, from before Consul 1.4, that has all permissions."""


class PolicyText(NamedTuple):
    """A policy's source text. If `legacy` is set, every rule is a prefix rule."""

    rules: str
    legacy: bool = False


class AuthorizerCache:
    """Caches authorizers by their policy texts, so that equal content is parsed and merged only once."""

    def __init__(self, *, default_allow: bool) -> None:
        self.default_allow = default_allow
        self._parse = lru_cache(CACHED_POLICIES_MAX)(parse_rules)
        self._authorizers = BoundedCache[tuple[PolicyText, ...], Authorizer](CACHED_AUTHORIZERS_MAX)

    def authorizer_for(self, policies: Iterable[PolicyText]) -> Authorizer:
        """Return the authorizer for these policies. Raises RPCError if one cannot be parsed."""
        return run_steps(self.build_in_steps(policies))

    def build_in_steps(self, policies: Iterable[PolicyText]) -> Steps[Authorizer]:
        """Build the authorizer for these policies, yielding periodically so that other work can run."""
        texts = tuple(dict.fromkeys(policies))
        if (cached_authorizer := self._authorizers.get_and_touch(texts)) is not None:
            return cached_authorizer
        parsed_policies = []
        for count, policy in enumerate(texts, start=1):
            parsed_policies.append(self._parse(policy.rules, legacy=policy.legacy))
            if not count % SLICE_ROWS:
                yield
        return self._authorizers.put(texts, authorizer(parsed_policies, default_allow=self.default_allow))

    def is_slow(self, policies: Sequence[PolicyText]) -> bool:
        """Return whether building the authorizer would take more than one step of `build_in_steps`."""
        return len(policies) > SLICE_ROWS and tuple(dict.fromkeys(policies)) not in self._authorizers


def effective_policies(
    token: ACLToken,
    *,
    role: Callable[[str], ACLRole | None],
    policy: Callable[[str], ACLPolicy | None],
    datacenter: str,
) -> list[PolicyText]:
    """Return the policies that apply to a token in this datacenter: its own, its roles', and those of all identities.

    `role` and `policy` look rows up by ID. Links to deleted rows are ignored.
    """
    policy_texts: list[PolicyText] = []
    if token.type == MANAGEMENT:
        policy_texts.append(PolicyText(MANAGEMENT_POLICY.rules))
    elif token.rules:
        policy_texts.append(PolicyText(token.rules, legacy=True))
    roles = [role(link.id) for link in token.roles or ()]
    for owner in (token, *roles):
        if owner is None:
            continue
        for link in owner.policies or ():
            row = policy(link.id)
            if row is not None and (not row.datacenters or datacenter in row.datacenters):
                policy_texts.append(PolicyText(row.rules))
        policy_texts += [
            PolicyText(service_identity_rules(service.service_name))
            for service in owner.service_identities or ()
            if not service.datacenters or datacenter in service.datacenters
        ]
        policy_texts += [
            PolicyText(node_identity_rules(node.node_name))
            for node in owner.node_identities or ()
            if node.datacenter == datacenter
        ]
        policy_texts += [
            PolicyText(render(TEMPLATES[templated_policy.template_name], templated_policy.variable))
            for templated_policy in owner.templated_policies or ()
            if templated_policy.template_name in TEMPLATES
            and (not templated_policy.datacenters or datacenter in templated_policy.datacenters)
        ]
    return policy_texts


def recovery_authorizer(node: str) -> Authorizer:
    """Return the authorizer for an agent's recovery token.

    Anything that the token's rules do not grant is denied, regardless of the default policy.
    """
    return authorizer([parse_rules(agent_recovery_rules(node))], default_allow=False)


NEVER_NS = 2**63
"""The expiration time, in Unix nanoseconds, of tokens that never expire."""


def expires_ns(token: ACLToken) -> int:
    """Return a token's expiration time in Unix nanoseconds. An expired token is treated as unknown."""
    expiration_time = token.expiration_time
    if expiration_time is None or expiration_time.is_zero:
        return NEVER_NS
    return unix_ns(expiration_time)
