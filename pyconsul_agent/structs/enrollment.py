"""Data types of enrollment, by which machines get credentials: stored rows, files, RPC requests and replies.

Ours; only enrolled agents import it.

See docs/internals/decisions/0018-enrollment.md.
Certificates and private keys are PEM, a fingerprint is the SHA-256 of a public key in hex, times are Unix seconds.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent import patterns
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.methods import Empty, Method
from pyconsul_agent.structs.requests import WriteRequest

SERVER, CLIENT = "server", "client"
CONSUL, HTTPS = "consul", "https"
"""The roles of those who hold credentials: a Consul client agent, and a remote user."""
AUDIENCE = "pyconsul://server/"
"""With a fingerprint, the URI in a request that says which server it is for."""
CREDENTIALS_AUDIENCE = "credentials"
"""In place of a server's fingerprint, in the certificate requests of `cluster credentials`."""
SHUT, SPREAD, SWITCH, DROP = "shut", "spread", "switch", "drop"
"""The stages of a rotation, in their order."""
NODE_NAME = patterns.pattern(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
"""What an enrolled node may be called: the name becomes part of its token's rules."""
JOIN_TOKEN_TTL_S_MAX = 10 * 365 * 86400
GENERATION_TAG = "enrolled"
"""The gossip tag with the generation of the trust that a machine has stored."""
PROOF_TAG = "proof"
"""The gossip tag of a machine whose release signs a server's nonce. It is set together with GENERATION_TAG."""
FORMAT = 1
"""The newest format of `enrollment.json` and of the trust that this release reads: see `wire.enrollment`."""


class Authority(GoStruct):
    """A CA of the agents. Clients do not get `key`."""

    certificate: str = wire("Certificate", default="")
    key: str = wire("Key", default="", secret=True)


class Takeover(GoStruct):
    """The terms on which a restored or recovered cluster takes over the machines of the earlier one."""

    authority: str = wire("Authority", default="")
    """The fingerprint of the CA with which it began."""
    recovery: str = wire("Recovery", default="")
    """After `operator recover`, a digest of the servers that went on. Empty after `-restore`."""
    began: int = wire("Began", default=0)
    """The time of the restore, or of the last `cluster takeover`. A machine that has had a leader since then stays."""
    found_down: bool = wire("FoundDown", default=False)
    """Whether the earlier servers' hosts reported that no quorum was running. A timeout does not count."""
    confirmed: int = wire("Confirmed", default=0)
    """When the operator last declared earlier servers lost, by `cluster takeover` or by removing one."""
    earlier_servers: tuple[str, ...] = wire("EarlierServers", default=())
    """The fingerprints of the earlier servers that have not been removed."""
    barred: tuple[str, ...] = wire("Barred", default=())
    """Names that the cluster did not know when they were removed, in lower case."""


class Trust(GoStruct):
    """What the machines of a cluster share. Each change has the next `generation`."""

    format: int = wire("Format", default=FORMAT)
    cluster: str = wire("Cluster", default="")
    """The fingerprint of its founder."""
    generation: int = wire("Generation", default=0)
    datacenter: str = wire("Datacenter", default="")
    domain: str = wire("Domain", default="")
    begins: int = wire("Begins", default=0)
    """When all its certificates begin."""
    authorities: tuple[Authority, ...] = wire("Authorities", default=())
    """The first signs, the last is the newest."""
    succession: tuple[str, ...] = wire("Succession", default=())
    """The first CA, and each later one signed by the one that signed at that time."""
    gossip_keys: tuple[str, ...] = wire("GossipKeys", default=(), secret=True)
    """In hex. The first encrypts, the last is the newest."""
    seeds: tuple[str, ...] = wire("Seeds", default=(), secret=True)
    """Of the secrets of tokens; the last is in use."""
    servers: tuple[str, ...] = wire("Servers", default=())
    removed: tuple[str, ...] = wire("Removed", default=())
    """Both are fingerprints."""
    leaving: tuple[str, ...] = wire("Leaving", default=())
    """The names of the machines whose removal is under way."""
    stage: str = wire("Stage", default="")
    removal: str = wire("Removal", default="")
    """SERVER or CLIENT while the rotation is that of a removal."""
    restored: int = wire("Restored", default=0)
    """The generation with which `-init -restore` or `operator recover` last began the cluster anew."""
    takeover: Takeover = wire("Takeover", default=Takeover())


class Machine(GoStruct):
    """An enrolled machine, with the fingerprint of its key and the ID of the token that it came with."""

    name: str = wire("Name", default="")
    role: str = wire("Role", default="")
    fingerprint: str = wire("Fingerprint", default="")
    join_token: str = wire("JoinToken", default="")
    ends: int = wire("Ends", default=0, json_omit=True)
    holds: str = wire("Holds", default="", json_omit=True)
    """Only of credentials: when their files end, and a digest of the cluster's secrets in them."""
    signs_nonce: bool = wire("SignsNonce", default=False, json_omit=True)
    """Whether it has signed a server's nonce. From then on, a request without one may be a replay."""


class StoredJoinToken(GoStruct):
    """What servers know of a join token. `uses_max` 0 is any number."""

    id: str = wire("ID", default="")
    role: str = wire("Role", default="")
    digest: str = wire("Digest", default="", secret=True)
    ends: int = wire("Ends", default=0)
    uses_max: int = wire("UsesMax", default=0)


class Grant(GoStruct):
    """What one machine holds."""

    role: str = wire("Role", default="")
    certificate: str = wire("Certificate", default="")
    lifetime_s: int = wire("Lifetime", default=0)
    ends: int = wire("Ends", default=0)
    agent_token: str = wire("AgentToken", default="", secret=True)
    dns_token: str = wire("DNSToken", default="", secret=True)
    trust: Trust = wire("Trust", default=Trust())


class Identity(GoStruct):
    """`enrollment.json`. `founding`: this server has made the trust, and has not seen it in the state yet."""

    format: int = wire("Format", default=FORMAT)
    name: str = wire("Name", default="")
    grant: Grant = wire("Grant", default=Grant())
    servers: tuple[str, ...] = wire("Servers", default=())
    """`host:port` of their server ports."""
    founding: bool = wire("Founding", default=False)
    join_tokens: tuple[StoredJoinToken, ...] = wire("JoinTokens", default=())
    """Those of `cluster prepare`, which a founder writes to the state."""
    restored_from: str = wire("RestoredFrom", default="")
    """The archive of `-restore`."""
    is_trial: bool = wire("Trial", default=False, json_omit=True)
    is_recovering: bool = wire("Recovering", default=False, json_omit=True)
    """Whether the survivors of `operator recover` have yet to agree on a trust and store it in the state."""


class Span(GoStruct):
    """A period in which a machine had a leader, in milliseconds since 1970 by its own clock."""

    first_ms: int = wire("First", default=0)
    last_ms: int = wire("Last", default=0)


# --- calls without a certificate ------------------------------------------------------------------------------------


class Greeting(GoStruct):
    """What a server tells anybody."""

    succession: tuple[str, ...] = wire("Succession", default=())
    now: int = wire("Now", default=0)
    begins: int = wire("Begins", default=0)
    """That of its trust, which tells two clusters of one `init.secret` apart."""
    restored: int = wire("Restored", default=0)
    has_leader: bool = wire("Leader", default=False)
    nonce: str = wire("Nonce", default="")
    """Valid for one request on this connection. Servers of 0.3.0 send none of the fields from here on."""
    takeover: Takeover = wire("Takeover", default=Takeover())
    has_followers: bool = wire("Followers", default=False)
    """Whether any machine has joined this cluster since its restore."""
    leader_spans: tuple[Span, ...] = wire("LeaderSpans", default=())


class GrantRequest(GoStruct):
    """`generation` is that of the machine. With `wait_ms` it wants a grant only if a later one comes in that time."""

    name: str = wire("Name", default="")
    csr: str = wire("CSR", default="")
    secret: bytes = wire("Secret", default=b"", secret=True)
    agent_token: str = wire("AgentToken", default="", secret=True)
    generation: int = wire("Generation", default=0)
    wait_ms: int = wire("Wait", default=0)
    objects: bool = wire("Objects", default=False)
    """Instead of asking for a grant, reports to a restored server that the earlier cluster is alive."""
    recovery: str = wire("Recovery", default="")
    """Set by a survivor of `operator recover` that asks another one: see `Takeover.recovery`."""


class GrantReply(GoStruct):
    """A grant; or a refusal, which asking again does not change; or neither, when the wait brought nothing."""

    grant: Grant | None = wire("Grant", default=None)
    refusal: str = wire("Refusal", default="")
    is_removed: bool = wire("Removed", default=False)


GREET = Method("Enrollment.Greet", Empty, Greeting)
GRANT = Method("Enrollment.Grant", GrantRequest, GrantReply)


# --- calls that the leader answers ----------------------------------------------------------------------------------


class AdmitRequest(WriteRequest):
    """For a machine with an unknown key, which brings a join token's secret or its own token."""

    name: str = wire("Name", default="")
    agent_token: str = wire("AgentToken", default="", secret=True)
    fingerprint: str = wire("Fingerprint", default="")
    secret: bytes = wire("Secret", default=b"", secret=True)
    signs_nonce: bool = wire("SignsNonce", default=False)


class OperatorRequest(WriteRequest):
    """`subject` is a role, the ID of a token, a node's name, or what is to be rotated."""

    subject: str = wire("Subject", default="")
    ttl_s: int = wire("TTL", default=0)
    uses: int = wire("Uses", default=0)
    role: str = wire("Role", default="")
    csr: str = wire("CSR", default="")


class Credentials(GoStruct):
    """The content of the files of `cluster credentials`. The gossip key, in base64, and tokens are for agents."""

    datacenter: str = wire("Datacenter", default="")
    domain: str = wire("Domain", default="")
    authority: str = wire("Authority", default="")
    certificate: str = wire("Certificate", default="")
    ends: int = wire("Ends", default=0)
    servers: tuple[str, ...] = wire("Servers", default=())
    gossip_key: str = wire("GossipKey", default="", secret=True)
    agent_token: str = wire("AgentToken", default="", secret=True)
    dns_token: str = wire("DNSToken", default="", secret=True)


class JoinTokenInfo(GoStruct):
    """A join token as operators see it; `token` only when it is made."""

    id: str = wire("ID", default="")
    role: str = wire("Role", default="")
    ends: int = wire("Ends", default=0)
    uses: int = wire("Uses", default=0)
    uses_max: int = wire("UsesMax", default=0)
    token: str = wire("Token", default="", secret=True, json_omit=True)


class JoinTokens(GoStruct):
    """Those that have not ended."""

    tokens: tuple[JoinTokenInfo, ...] = wire("Tokens", default=())


class MachineProgress(GoStruct):
    """`is_current`: it has stored the newest generation. Credentials have `ends`, and are current until then."""

    name: str = wire("Name", default="")
    role: str = wire("Role", default="")
    is_alive: bool = wire("Alive", default=False)
    is_current: bool = wire("Current", default=False)
    ends: int = wire("Ends", default=0, json_omit=True)


class Progress(GoStruct):
    """`exposed_tokens`: at a server's removal, the descriptions of the operator's own tokens by their accessors."""

    generation: int = wire("Generation", default=0)
    stage: str = wire("Stage", default="")
    machines: tuple[MachineProgress, ...] = wire("Machines", default=())
    exposed_tokens: Mapping[str, str] | None = wire("ExposedTokens", default=None)
    replaces_backup_key: bool = wire("ReplacesBackupKey", default=False)
    """Only a leader of release 0.3.0 sets it."""
    knew_backup_key: bool = wire("KnewBackupKey", default=False)
    revoked_tokens: tuple[str, ...] = wire("RevokedTokens", default=())
    """The IDs of the join tokens that were still good before this removal."""


PROGRESS = Method("Enrollment.Progress", OperatorRequest, Progress)
REMOVE = Method("Enrollment.Remove", OperatorRequest, Progress, write=True)
ROTATE = Method("Enrollment.Rotate", OperatorRequest, Progress, write=True)
TAKE_OVER = Method("Enrollment.TakeOver", OperatorRequest, Progress, write=True)
ISSUE = Method("Enrollment.Issue", OperatorRequest, Credentials, write=True)
ADMIT = Method("Enrollment.Admit", AdmitRequest, GrantReply, write=True)
TOKEN_CREATE = Method("Enrollment.TokenCreate", OperatorRequest, JoinTokenInfo, write=True)
TOKEN_LIST = Method("Enrollment.TokenList", OperatorRequest, JoinTokens)
TOKEN_REVOKE = Method("Enrollment.TokenRevoke", OperatorRequest, JoinTokenInfo, write=True)
