"""Settings for pyconsul or Consul agents with default-deny ACLs."""

MANAGEMENT = "5ecbe700-aaaa-4bbb-8ccc-000000000001"
"""The secret of the management token, which is also the agents' own token."""

DEFAULT_DENY = (
    '-hcl=primary_datacenter = "dc1" acl { enabled = true default_policy = "deny" '
    f'tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
)
"""The flag that enables default-deny ACLs."""
