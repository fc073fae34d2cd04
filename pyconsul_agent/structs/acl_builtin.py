"""The built-in ACL policies and the anonymous token, under their reserved IDs."""

from __future__ import annotations

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.acl import ACLPolicy

RESERVED_ID_PREFIX = "00000000-0000-0000-0000-0000000000"
"""The prefix of the IDs reserved for built-in rows."""

ANONYMOUS_ID = "00000000-0000-0000-0000-000000000002"


def _rules_for_everything(level: str, *extra_resources: str) -> str:
    """Return rules that grant `level` on everything.

    `extra_resources` adds resources that otherwise follow `operator`.
    """

    def prefix(name: str, *extra_keywords: str) -> str:
        lines = "".join(f'\t{word} = "{level}"\n' for word in ("policy", *extra_keywords))
        return f'{name}_prefix "" {{\n{lines}}}\n'

    text = (
        f'\nacl = "{level}"\n'
        + "".join(map(prefix, ("agent", "event", "key")))
        + f'keyring = "{level}"\n'
        + prefix("node")
        + "".join(f'{resource} = "{level}"\n' for resource in ("operator", *extra_resources))
        + prefix("query")
        + prefix("service", "intentions")
        + prefix("session")
    )
    return text.rstrip("\n")


MANAGEMENT_POLICY = ACLPolicy(
    id="00000000-0000-0000-0000-000000000001",
    name="global-management",
    description="Builtin Policy that grants unlimited access",
    rules=_rules_for_everything("write"),
)
"""The management policy.

Its rules must match byte for byte: Consul leaders replace any others, and replication compares their hash.
"""

NEWER_MANAGEMENT_POLICY = replace(
    MANAGEMENT_POLICY,
    description="A built-in policy that grants read and write access to all Consul features",
    rules=_rules_for_everything("write", "mesh", "peering"),
)
"""The management policy as worded in Consul 1.16. It grants the same permissions."""

READ_ONLY_POLICY = ACLPolicy(
    id="00000000-0000-0000-0000-000000000002",
    name="builtin/global-read-only",
    description="A built-in policy that grants read-only access to all Consul features",
    rules=_rules_for_everything("read", "mesh", "peering"),
)
"""The read-only policy of Consul 1.16. It needs a Consul version that allows the slash in its name."""

BUILTIN_POLICIES = {policy.id: policy for policy in (MANAGEMENT_POLICY, READ_ONLY_POLICY)}


def matches_builtin_rules(rules: str, builtin: ACLPolicy) -> bool:
    """Return whether `rules` match a built-in policy from this or a later Consul version.

    They match if they contain every line of the Consul 1.10 policy.
    """
    level = "read" if builtin.id == READ_ONLY_POLICY.id else "write"
    lines = iter(rules.splitlines())
    return all(line in lines for line in _rules_for_everything(level).splitlines()) and '"deny"' not in rules
