"""The `acl` block of the configuration, in the form that servers and clients use."""

from __future__ import annotations

from pyconsul_agent.primitives.record import Record, field


class ACLSettings(Record, kw_only=True):
    """The ACL settings. An agent with ACLs disabled has no settings object."""

    default_policy: str = "allow"
    """The policy that applies when no rule matches: `allow` or `deny`."""
    down_policy: str = "extend-cache"
    """The policy that applies while the servers that resolve tokens are unreachable."""
    token_ttl_s: float = 30.0
    policy_ttl_s: float = 30.0
    role_ttl_s: float = 30.0
    """How long tokens, policies and roles fetched from servers are cached."""
    key_list_policy: bool = False
    """Whether listing keys requires the separate `list` permission."""
    token_replication: bool = False
    """Whether a secondary datacenter replicates tokens, which also allows it to have local tokens."""
    initial_management: str = field(default="", repr=False)
    """The configured secret of the first management token (`acl.tokens.initial_management`, formerly `master`)."""

    @property
    def default_allow(self) -> bool:
        """Whether access is allowed when no rule matches."""
        return self.default_policy == "allow"
