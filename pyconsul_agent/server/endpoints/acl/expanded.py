"""Implements `?expanded`, which returns a token together with everything that determines its permissions."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from pyconsul_agent.acl.settings import ACLSettings
from pyconsul_agent.acl.templates import TEMPLATES, node_identity_rules, render, service_identity_rules
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import acl_reads
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole, ACLToken
from pyconsul_agent.structs.acl_requests import ACLTokenResponse


def expand_token(
    store: Store, settings: ACLSettings, node_name: str, watch: WatchSet, reply: ACLTokenResponse
) -> ACLTokenResponse:
    """Add the token's roles, the policies of the token and those roles, and this server's defaults to the reply."""
    if reply.token is None:
        return reply
    role_index, roles = acl_reads.roles(store, watch, [link.id for link in reply.token.roles or ()])
    owners: list[ACLToken | ACLRole] = [reply.token, *roles]
    policy_ids = dict.fromkeys(link.id for owner in owners for link in owner.policies or ())
    policy_index, policies = acl_reads.policies(store, watch, policy_ids)
    synthetic_policies = dict.fromkeys(policy for owner in owners for policy in _synthetic_policies(owner))
    return replace(
        reply,
        index=max(reply.index, role_index, policy_index),
        expanded_policies=(*policies, *synthetic_policies) or None,
        expanded_roles=tuple(roles) or None,
        default_policy=settings.default_policy,
        down_policy=settings.down_policy,
        resolved_by_agent=node_name,
    )


def _synthetic_policies(owner: ACLToken | ACLRole) -> Iterator[ACLPolicy]:
    for service in owner.service_identities or ():
        name = service.service_name
        yield _synthetic_policy(f'service identity "{name}"', service_identity_rules(name), service.datacenters)
    for node in owner.node_identities or ():
        yield _synthetic_policy(
            f'node identity "{node.node_name}"', node_identity_rules(node.node_name), (node.datacenter,)
        )
    for templated_policy in owner.templated_policies or ():
        if template := TEMPLATES.get(templated_policy.template_name):
            yield _synthetic_policy(
                f'template "{template.name}"', render(template, templated_policy.variable), templated_policy.datacenters
            )


def _synthetic_policy(source: str, rules: str, datacenters: tuple[str, ...] | None) -> ACLPolicy:
    identity = hashlib.blake2b(rules.encode(), digest_size=16).hexdigest()
    return ACLPolicy(
        id=identity,
        name=f"synthetic-policy-{identity}",
        description=f"synthetic policy for {source}",
        rules=rules,
        datacenters=datacenters,
    )
