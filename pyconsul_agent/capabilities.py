"""What each pyconsul release and each Consul version supports. Features ask by the name of a `Capability`.

No other module interprets a release number or a capability tag. `version.py` describes Consul's versions row by row;
`VersionGate` checks those rows against the servers.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol

from pyconsul_agent.errors import Unsupported
from pyconsul_agent.patterns import pattern
from pyconsul_agent.version import (
    CONSUL_VERSION,
    REFERENCE,
    ROWS_WITH_MESH_FIELDS,
    VERSION,
    Presented,
    first_version_with,
    introduced_in,
    presented_for_release,
)

Release = tuple[int, int, int]

OLDEST_RELEASE: Release = (0, 2, 0)
"""The oldest pyconsul release that may share a cluster with this one."""

RELEASE_TAG = "pyconsul"
"""The gossip tag with an agent's release. 0.2.0 sets it to "1" if it presents a later Consul, and else omits it."""
CAPABILITIES_TAG = "pyconsul_can"
"""The gossip tag with an agent's comma-separated capability names. It is hidden from member lists."""
PROOF_TAG = "proof"
"""The gossip tag of an enrolled machine that signs a server's nonce."""

_VERSION_NUMBER = pattern(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})")


class Support(NamedTuple):
    """Who has a capability: pyconsul from `release` on, and an agent that presents Consul `consul` or later.

    A capability with a `tag` is recognized by that name in CAPABILITIES_TAG, and not by the agent's release. Give a
    tag to every new capability that other agents ask for, because a main between two releases still reports the
    earlier one.
    """

    description: str
    release: Release
    tag: str = ""
    consul: tuple[int, ...] | None = None


class Capability(enum.Enum):
    """A feature that some agents in a cluster may lack."""

    PRE_VOTE = Support("Raft pre-votes", OLDEST_RELEASE, consul=(1, 21, 0))
    SYSTEM_METADATA = Support("snapshots with system metadata", OLDEST_RELEASE, consul=(1, 9, 0))
    REPORTS = Support("responses to gossip probes, with findings and the clock", (0, 3, 0))
    ADMIN_ROTATION = Support("replacing admin.token", (0, 4, 0))
    EPHEMERAL_MACHINES = Support("an ephemeral token", (0, 4, 0))
    HEALTH_PROBES = Support("checks of commits, links and disk writes", (0, 4, 0))
    PEERING = Support("cluster peering", (0, 4, 0), consul=(1, 14, 0))
    REMEMBERED_ADDRESS = Support("a name and an address stored with the enrollment", (0, 4, 0))
    REMOTE_MAINTENANCE = Support("maintenance and deregistration from another machine", (0, 4, 0))
    SIGNED_NONCES = Support("enrollment requests that cannot be replayed", (0, 4, 0))
    TRIMMED_REMOVALS = Support("a bounded list of revoked machine keys", (0, 4, 0))
    KEPT_SOCKETS = Support("taking over the sockets of its previous process", (0, 8, 0))
    KEY_EXPIRY = Support("expiring keys", (0, 4, 0), tag="expiry")
    HISTORY_PREFIXES = Support("the cluster-wide list of kept prefixes", (0, 4, 0), tag="prefixes")
    VIRTUAL_IPS = Support("virtual IPs", (0, 4, 0), tag="vips", consul=introduced_in("virtual_ips"))
    MESH_FIELDS = Support("the mesh fields of Consul 1.17 and later", (0, 4, 0), tag="meshfields")
    PROBLEMS = Support("remembering missing services and machines", (0, 5, 0), tag="problems")
    SYNC_REQUESTS = Support("reporting its checks when the leader asks", (0, 8, 0), tag="sync")
    ORPHANED_CHECKS = Support("statuses of checks whose tokens were deleted", (0, 9, 0), tag="orphans")
    CONSUL_MARKER = Support("a marker that keeps Consul out of its data directory", (0, 11, 0))
    SECRET_FILES = Support("keys that name the file of a secret", (0, 11, 0))


ANNOUNCED = tuple(capability.value.tag for capability in Capability if capability.value.tag)
"""The names that a server of this release lists in CAPABILITIES_TAG."""
ANNOUNCED_BY_CLIENTS = (Capability.SYNC_REQUESTS.value.tag,)


class Agent(Protocol):
    """A gossip member."""

    @property
    def tags(self) -> Mapping[str, str]: ...


class Server(Protocol):
    """A server as gossip describes it."""

    @property
    def name(self) -> str: ...
    @property
    def short_name(self) -> str: ...
    @property
    def build(self) -> Release: ...
    @property
    def is_ours(self) -> bool: ...
    @property
    def capabilities(self) -> frozenset[Capability]: ...


def parse_version(text: str) -> Release | None:
    """Parse the first version number in a text, such as a `build` tag.

    >>> parse_version("1.10.11:abcdef")
    (1, 10, 11)
    """
    match = _VERSION_NUMBER.search(text)
    return None if match is None else (int(match[1]), int(match[2]), int(match[3]))


def is_pyconsul(tags: Mapping[str, str]) -> bool:
    """Return whether an agent runs pyconsul. Without RELEASE_TAG, a `build` tag that lacks a revision shows it."""
    return RELEASE_TAG in tags or tags.get("build") == f"{CONSUL_VERSION}:"


def announced_release(tags: Mapping[str, str]) -> str:
    """Return an agent's pyconsul release for display, or "" for Consul and for releases that do not announce it."""
    release = tags.get(RELEASE_TAG, "")
    return "" if release == "1" else release


def presented_version(tags: Mapping[str, str]) -> str:
    """Return the Consul version that an agent reports, for display."""
    return tags.get("build", "").partition(":")[0]


def is_older_release(release: Release) -> bool:
    """Return whether a pyconsul release is older than this one."""
    return release < (parse_version(VERSION) or OLDEST_RELEASE)


def release_by_enrollment(*, signs_nonce: bool) -> Release:
    """Return the earliest release that an absent machine can run, from what its enrollment has recorded."""
    return (0, 4, 0) if signs_nonce else (0, 3, 0)


def release_supports(release: Release, capability: Capability) -> bool:
    """Return whether a pyconsul release has a capability."""
    return release >= capability.value.release


def supports(agent: Agent, capability: Capability) -> bool:
    """Return whether a gossip member has a capability."""
    return capability in capabilities_of(agent.tags)


def capabilities_of(tags: Mapping[str, str]) -> frozenset[Capability]:
    """Return the capabilities that an agent's gossip tags show."""
    release = tags.get(RELEASE_TAG, "") if is_pyconsul(tags) else None
    return _derive_capabilities(release, tags.get(CAPABILITIES_TAG, ""), tags.get("build", ""), PROOF_TAG in tags)


@lru_cache(maxsize=64)
def _derive_capabilities(
    release: str | None, announced_tags: str, build: str, has_proof: bool
) -> frozenset[Capability]:
    own_release = None if release is None else parse_version(release) or OLDEST_RELEASE
    consul_version = parse_version(build) or (0, 0, 0)

    def has(capability: Capability) -> bool:
        support = capability.value
        if capability is Capability.SIGNED_NONCES:
            return has_proof
        if support.consul is not None and consul_version >= support.consul:
            return True
        if support.tag:
            return support.tag in announced_tags.split(",")
        return own_release is not None and release_supports(own_release, capability)

    return frozenset(filter(has, Capability))


def servers_lacking(servers: Iterable[Server], capability: Capability) -> list[str]:
    """Return the sorted names of the servers that lack a capability."""
    return sorted({server.short_name for server in servers if capability not in server.capabilities})


def require_on_all_servers(servers: Iterable[Server], capability: Capability, problem: str) -> None:
    """Raise Unsupported if a server lacks a capability. The message starts with `problem`, and names the servers."""
    if names := servers_lacking(servers, capability):
        raise Unsupported(f"{problem}: these servers run Consul or an older pyconsul: {', '.join(names)}")


class VersionGate(NamedTuple):
    """Decides whether an added feature can be used now.

    `servers` returns the servers in this datacenter that have not left. A feature is unavailable until the presented
    version and every server support it.
    """

    presented: Presented = REFERENCE
    servers: Callable[[], Iterable[Server]] = tuple

    def refusal(self, row: str, feature_name: str) -> str | None:
        """Return an error if `feature_name`, which needs the given `Presented` feature, is unavailable, or None."""
        if not getattr(self.presented, row):
            return (
                f"{feature_name} needs present_version {first_version_with(row)}, "
                f"but this agent has {self.presented.version}"
            )
        return self.lacking_server(row, feature_name)

    def lacking_server(self, row: str, feature: str) -> str | None:
        """Return an error naming a server that cannot store `feature`, or None if all servers can.

        The result does not depend on the version that this agent presents.
        """
        for server in self.servers():
            if not server.is_ours and not getattr(server_release := presented_for_release(server.build), row):
                return f"{feature} is not supported by server {server.name}, which is Consul {server_release.version}"
            if server.is_ours and row in ROWS_WITH_MESH_FIELDS and Capability.MESH_FIELDS not in server.capabilities:
                return (
                    f"{feature} is not supported by server {server.name}, which is an older pyconsul; upgrade it first"
                )
        return None

    def own_refusal(self, feature: str) -> str | None:
        """Return an error message if `feature`, which only pyconsul servers can store, is unavailable, or else None."""
        consul_server = next((server.name for server in self.servers() if not server.is_ours), "")
        return f"{feature} is not supported by server {consul_server}, which is Consul" if consul_server else None


REFERENCE_GATE = VersionGate()
