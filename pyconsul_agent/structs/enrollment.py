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
"""The prefix of the URI that names, by fingerprint, the server that a request is meant for."""
CREDENTIALS_AUDIENCE = "credentials"
"""In place of a server's fingerprint, in the certificate requests of `cluster credentials`."""
SHUT, SPREAD, SWITCH, DROP = "shut", "spread", "switch", "drop"
"""The stages of a rotation, in their order."""
NODE_NAME = patterns.pattern(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
"""The valid names of enrolled nodes. They are restricted because the name becomes part of the token's rules."""
JOIN_TOKEN_TTL_S_MAX = 10 * 365 * 86400
GENERATION_TAG = "enrolled"
"""The gossip tag with the generation of the trust that a machine has stored."""
PROOF_TAG = "proof"
"""The gossip tag of a machine whose release signs a server's nonce. It is set together with GENERATION_TAG."""
EPHEMERAL = "ephemeral"
"""Like a role, the first label of a name in the certificate of an ephemeral machine."""
RETIRE_AFTER_S_MIN, RETIRE_AFTER_S_MAX = 1, 365 * 86400
NEXT_KEY_FILE = "enrollment.next-key"
"""The new private key of a retired ephemeral machine, until it is enrolled."""
UNDECIDED = "it is not certain yet that the machine is gone"
"""Part of the error that a caller should retry: gossip needs a few seconds to notice a crash."""
FORMAT = 1
"""The newest format of `enrollment.json` and of the trust that this release reads: see `wire.enrollment`."""


class Authority(GoStruct):
    """A CA of the agents. Clients do not get `key`."""

    certificate: str = wire("Certificate", default="")
    key: str = wire("Key", default="", secret=True)


class Takeover(GoStruct):
    """The terms on which a restored or recovered cluster takes over the machines of the earlier one."""

    authority: str = wire("Authority", default="")
    """The fingerprint of the CA with which the new cluster started."""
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
    """The trust material that a cluster's machines share. Each change increments `generation`."""

    format: int = wire("Format", default=FORMAT)
    cluster: str = wire("Cluster", default="")
    """The fingerprint of the cluster's founding server."""
    generation: int = wire("Generation", default=0)
    datacenter: str = wire("Datacenter", default="")
    domain: str = wire("Domain", default="")
    begins: int = wire("Begins", default=0)
    """The start of validity for all of the cluster's certificates."""
    authorities: tuple[Authority, ...] = wire("Authorities", default=())
    """The CAs. The first one signs, and the last one is the newest."""
    succession: tuple[str, ...] = wire("Succession", default=())
    """The first CA, and each later one signed by the one that signed at that time."""
    gossip_keys: tuple[str, ...] = wire("GossipKeys", default=(), secret=True)
    """The gossip keys in hex. The first one encrypts, and the last one is the newest."""
    seeds: tuple[str, ...] = wire("Seeds", default=(), secret=True)
    """The seeds from which token secrets are derived. The last one is in use."""
    servers: tuple[str, ...] = wire("Servers", default=())
    removed: tuple[str, ...] = wire("Removed", default=())
    """The fingerprints of removed keys. `servers` holds fingerprints too."""
    leaving: tuple[str, ...] = wire("Leaving", default=())
    """The names of the machines whose removal is under way."""
    stage: str = wire("Stage", default="")
    removal: str = wire("Removal", default="")
    """SERVER or CLIENT while the rotation is that of a removal."""
    restored: int = wire("Restored", default=0)
    """The generation with which `-init -restore` or `operator recover` last began the cluster anew."""
    takeover: Takeover = wire("Takeover", default=Takeover())
    admin_salt: str = wire("AdminSalt", default="", secret=True, json_omit=True)
    """Changed by `cluster rotate admin`. With the last seed, it determines `admin.token`."""
    horizon: int = wire("Horizon", default=0, json_omit=True)
    """The generation that last dropped old keys from `removed`; 0 if none did."""
    lasting: tuple[str, ...] = wire("Lasting", default=(), json_omit=True)
    """The keys in `removed` that are not dropped: those of servers and of `cluster credentials`."""


class Machine(GoStruct):
    """An enrolled machine, with the fingerprint of its key and the ID of the token that it came with."""

    name: str = wire("Name", default="")
    role: str = wire("Role", default="")
    fingerprint: str = wire("Fingerprint", default="")
    join_token: str = wire("JoinToken", default="")
    ends: int = wire("Ends", default=0, json_omit=True)
    holds: str = wire("Holds", default="", json_omit=True)
    """For credentials only: a digest of the cluster secrets in their files. `ends` is when those files expire."""
    signs_nonce: bool = wire("SignsNonce", default=False, json_omit=True)
    """Whether it has signed a server's nonce. From then on, a request without one may be a replay."""
    retire_after_s: int = wire("RetireAfter", default=0, json_omit=True)
    """How long an ephemeral machine may be absent. 0 for all other machines."""
    last_contact: int = wire("LastContact", default=0, json_omit=True)
    release: str = wire("Release", default="", json_omit=True)
    """The machine's release.

    It is stored with `last_contact` when the machine goes absent, since gossip forgets both.
    """


class Departures(GoStruct):
    """What remains of the retired machines. Unlike a change of the trust, a change of it is sent to no client."""

    count: int = wire("Count", default=0)
    """Grows with each retirement and each ephemeral token, so that a restored state can be recognized as older."""
    names: tuple[str, ...] = wire("Names", default=())
    """The last names that an operator has retired, in lower case."""
    gossip_key: str = wire("GossipKey", default="")
    """A digest of the newest gossip key that a retired machine may know."""


class StoredJoinToken(GoStruct):
    """The servers' record of a join token. A `uses_max` of 0 means unlimited."""

    id: str = wire("ID", default="")
    role: str = wire("Role", default="")
    digest: str = wire("Digest", default="", secret=True)
    ends: int = wire("Ends", default=0)
    uses_max: int = wire("UsesMax", default=0)
    spent: int = wire("Spent", default=0, json_omit=True)
    """Uses that no machine's row records any more. An ephemeral token gets its uses back instead."""
    retire_after_s: int = wire("RetireAfter", default=0, json_omit=True)
    """Greater than 0 for an ephemeral token."""


class Grant(GoStruct):
    """The credentials and trust that one machine holds."""

    role: str = wire("Role", default="")
    certificate: str = wire("Certificate", default="")
    lifetime_s: int = wire("Lifetime", default=0)
    ends: int = wire("Ends", default=0)
    agent_token: str = wire("AgentToken", default="", secret=True)
    dns_token: str = wire("DNSToken", default="", secret=True)
    trust: Trust = wire("Trust", default=Trust())
    voucher: str = wire("Voucher", default="", secret=True, json_omit=True)
    """A client's proof of its enrollment: see `runtime.enrollment.vouchers`."""


class Identity(GoStruct):
    """`enrollment.json`. `founding`: this server has made the trust, and has not seen it in the state yet."""

    format: int = wire("Format", default=FORMAT)
    name: str = wire("Name", default="")
    grant: Grant = wire("Grant", default=Grant())
    servers: tuple[str, ...] = wire("Servers", default=())
    """The `host:port` address of each server's server port."""
    founding: bool = wire("Founding", default=False)
    join_tokens: tuple[StoredJoinToken, ...] = wire("JoinTokens", default=())
    """The join tokens from `cluster prepare`, which a founding server writes to the state."""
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
    """The information that a server gives to any caller."""

    succession: tuple[str, ...] = wire("Succession", default=())
    now: int = wire("Now", default=0)
    begins: int = wire("Begins", default=0)
    """The `begins` of the server's trust, which distinguishes two clusters created from one `init.secret`."""
    restored: int = wire("Restored", default=0)
    has_leader: bool = wire("Leader", default=False)
    nonce: str = wire("Nonce", default="")
    """Valid for one request on this connection. Servers of 0.3.0 send none of the fields from here on."""
    takeover: Takeover = wire("Takeover", default=Takeover())
    has_followers: bool = wire("Followers", default=False)
    """Whether any machine has joined this cluster since its restore."""
    leader_spans: tuple[Span, ...] = wire("LeaderSpans", default=())


class GrantRequest(GoStruct):
    """A request for a grant.

    `generation` is the machine's; with `wait_ms`, only a newer grant within that time is wanted.
    """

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
    voucher: str = wire("Voucher", default="", secret=True)
    promotes: bool = wire("Promotes", default=False)
    """Set by an enrolled client that brings a join token for servers."""


class GrantReply(GoStruct):
    """A grant, a permanent refusal, or neither if the wait timed out."""

    grant: Grant | None = wire("Grant", default=None)
    refusal: str = wire("Refusal", default="")
    is_removed: bool = wire("Removed", default=False)
    is_retired: bool = wire("Retired", default=False)
    """The machine is ephemeral, and should enroll again with a new key."""


GREET = Method("Enrollment.Greet", Empty, Greeting)
GRANT = Method("Enrollment.Grant", GrantRequest, GrantReply)


# --- calls that the leader answers ----------------------------------------------------------------------------------


class AdmitRequest(WriteRequest):
    """A request to admit a machine with an unknown key, which presents a join token's secret or its own token."""

    name: str = wire("Name", default="")
    agent_token: str = wire("AgentToken", default="", secret=True)
    fingerprint: str = wire("Fingerprint", default="")
    secret: bytes = wire("Secret", default=b"", secret=True)
    signs_nonce: bool = wire("SignsNonce", default=False)
    voucher: str = wire("Voucher", default="", secret=True)
    promotes: bool = wire("Promotes", default=False)


class OperatorRequest(WriteRequest):
    """`subject` is a role, the ID of a token, a node's name, or what is to be rotated."""

    subject: str = wire("Subject", default="")
    ttl_s: int = wire("TTL", default=0)
    uses: int = wire("Uses", default=0)
    role: str = wire("Role", default="")
    csr: str = wire("CSR", default="")
    retire_after_s: int = wire("RetireAfter", default=0)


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
    """A join token as operators see it. `token` is set only at creation."""

    id: str = wire("ID", default="")
    role: str = wire("Role", default="")
    ends: int = wire("Ends", default=0)
    uses: int = wire("Uses", default=0)
    uses_max: int = wire("UsesMax", default=0)
    token: str = wire("Token", default="", secret=True, json_omit=True)
    retire_after_s: int = wire("RetireAfter", default=0, json_omit=True)


class JoinTokens(GoStruct):
    """The join tokens that have not expired."""

    tokens: tuple[JoinTokenInfo, ...] = wire("Tokens", default=())


class MachineProgress(GoStruct):
    """`is_current`: it has stored the newest generation. Credentials have `ends`, and are current until then."""

    name: str = wire("Name", default="")
    role: str = wire("Role", default="")
    is_alive: bool = wire("Alive", default=False)
    is_current: bool = wire("Current", default=False)
    ends: int = wire("Ends", default=0, json_omit=True)
    release: str = wire("Release", default="", json_omit=True)
    last_contact: int = wire("LastContact", default=0, json_omit=True)
    join_token: str = wire("JoinToken", default="", json_omit=True)
    retire_after_s: int = wire("RetireAfter", default=0, json_omit=True)


class Retired(GoStruct):
    """The result of `cluster retire` for one machine. `role` is empty if it had been retired before."""

    name: str = wire("Name", default="")
    role: str = wire("Role", default="")


class RemovalPlan(GoStruct):
    """What `cluster remove` would do. `role` is empty if the removal is under way."""

    name: str = wire("Name", default="")
    role: str = wire("Role", default="")
    is_alive: bool = wire("Alive", default=False)
    revoked_tokens: tuple[str, ...] = wire("RevokedTokens", default=())
    ended_credentials: tuple[str, ...] = wire("EndedCredentials", default=())
    """The names of the other holders of `cluster credentials` that would need new files."""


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
    """The IDs of the join tokens that were still valid before this removal."""
    exposed_peerings: tuple[str, ...] = wire("ExposedPeerings", default=())
    """At a server's removal, the names of the peerings whose secrets it knew."""


PROGRESS = Method("Enrollment.Progress", OperatorRequest, Progress)
REMOVE = Method("Enrollment.Remove", OperatorRequest, Progress, write=True)
PLAN_REMOVAL = Method("Enrollment.PlanRemoval", OperatorRequest, RemovalPlan)
RETIRE = Method("Enrollment.Retire", OperatorRequest, Retired, write=True)
ROTATE = Method("Enrollment.Rotate", OperatorRequest, Progress, write=True)
TAKE_OVER = Method("Enrollment.TakeOver", OperatorRequest, Progress, write=True)
ISSUE = Method("Enrollment.Issue", OperatorRequest, Credentials, write=True)
ADMIT = Method("Enrollment.Admit", AdmitRequest, GrantReply, write=True)
TOKEN_CREATE = Method("Enrollment.TokenCreate", OperatorRequest, JoinTokenInfo, write=True)
EPHEMERAL_TOKEN_CREATE = Method("Enrollment.EphemeralTokenCreate", OperatorRequest, JoinTokenInfo, write=True)
"""A method of its own, because a leader of 0.3.0 would ignore `RetireAfter` and create an ordinary token."""
TOKEN_LIST = Method("Enrollment.TokenList", OperatorRequest, JoinTokens)
TOKEN_REVOKE = Method("Enrollment.TokenRevoke", OperatorRequest, JoinTokenInfo, write=True)
