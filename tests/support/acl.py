"""Agents with ACLs on and default deny, of either make."""

MANAGEMENT = "5ecbe700-aaaa-4bbb-8ccc-000000000001"
"""The secret of their management token, which they use themselves too."""

DEFAULT_DENY = (
    '-hcl=primary_datacenter = "dc1" acl { enabled = true default_policy = "deny" '
    f'tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
)
"""Their flag."""
