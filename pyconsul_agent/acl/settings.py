"""The `acl` block of the configuration, as servers and clients want it."""

from __future__ import annotations

from pyconsul_agent.record import Record, field


class ACLSettings(Record, kw_only=True):
    """How access is judged. Without these, ACLs are off."""

    default_policy: str = "allow"
    """What holds where no rule says anything: `allow` or `deny`."""
    down_policy: str = "extend-cache"
    """What holds while those who know tokens cannot be asked."""
    token_ttl_s: float = 30.0
    policy_ttl_s: float = 30.0
    role_ttl_s: float = 30.0
    """How long answers of others are kept."""
    key_list_policy: bool = False
    """Whether listing keys takes a permission of its own."""
    token_replication: bool = False
    """Whether a secondary datacenter copies tokens, and so may have some of its own."""
    initial_management: str = field(default="", repr=False)
    """The secret of the first management token, if it is chosen (`acl.tokens.initial_management`, once `master`)."""

    @property
    def default_allow(self) -> bool:
        """Whether everything is allowed that no rule forbids."""
        return self.default_policy == "allow"
