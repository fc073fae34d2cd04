"""Consul's conventions on top of serf: the agents' tags, the names in the WAN pool, and the rules for joining.

Pure functions on members. Protocol: docs/internals/gossip.md, section 14.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.capabilities import (
    RELEASE_TAG,
    is_pyconsul,
    parse_version,
)
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.structs.member import Member, MemberStatus

ROLE_SERVER, ROLE_CLIENT = "consul", "node"
ACLS_OFF = "0"
ACLS_ON = "1"
GRPC_PORT_TAGS = ("grpc_port", "grpc_tls_port")
UNIQUE_ID_VERSION_MIN = (0, 8, 5)
"""The first build in which two members of a joining list may not share an ID."""
WAN_PORT = 8302
"""The default WAN port. On another port, a WAN member is indistinguishable from a server without a WAN pool."""

_INTEGER_PATTERN = patterns.pattern(r"[+-]?[0-9]{1,18}")
_FEATURE_PREFIX, _SEGMENT_PREFIX = "ft_", "sl_"


class AgentTags(Record, kw_only=True):
    """The tags common to servers and clients. `build` is "<version>:<revision>", always with the colon."""

    datacenter: str
    node_id: str
    build: str
    segment: str = ""
    acls: str = ACLS_OFF
    protocol: int = 2
    protocol_min: int = 2
    protocol_max: int = 3
    release: str = ""


class ServerTags(AgentTags, kw_only=True):
    """The additional tags of a server. A `wan_join_port` of 0 means that it has no WAN pool."""

    port: int
    raft_protocol: int = 3
    bootstrap: bool = False
    expect: int = 0
    read_replica: bool = False
    use_tls: bool = False
    wan_join_port: int = 0
    grpc_port: int = 0
    grpc_tls_port: int = 0


def server_tags(options: ServerTags, *, wan: bool = False) -> dict[str, str]:
    """Return a server's tags for its LAN pool, or for the WAN pool."""
    tags = _agent_tags(options, ROLE_SERVER)
    tags |= {
        "raft_vsn": str(options.raft_protocol),
        "port": str(options.port),
        "acls": options.acls,
        "ft_fs": "1",
        "ft_si": "1",
    }
    if options.bootstrap or options.expect == 1:
        tags["bootstrap"] = "1"
    elif options.expect:
        tags["expect"] = str(options.expect)
    if options.read_replica:
        tags |= {"nonvoter": "1", "read_replica": "1"}
    if options.use_tls:
        tags["use_tls"] = "1"
    ports = zip(GRPC_PORT_TAGS, (options.grpc_port, options.grpc_tls_port), strict=True)
    tags |= {name: str(port) for name, port in ports if port > 0}
    if options.wan_join_port > 0 and not wan:
        tags["wan_join_port"] = str(options.wan_join_port)
    return tags


def client_tags(options: AgentTags, *, reconnect_timeout: str = "") -> dict[str, str]:
    """Return a client's tags. `reconnect_timeout` is a Go duration ("30m") or empty."""
    tags = _agent_tags(options, ROLE_CLIENT)
    if reconnect_timeout:
        tags["rc_tm"] = reconnect_timeout
    return tags


def _agent_tags(options: AgentTags, role: str) -> dict[str, str]:
    return {
        "role": role,
        "dc": options.datacenter,
        "segment": options.segment,
        "id": options.node_id,
        "vsn": str(options.protocol),
        "vsn_min": str(options.protocol_min),
        "vsn_max": str(options.protocol_max),
        "build": options.build,
        **({RELEASE_TAG: options.release} if options.release else {}),
    }


# --- reading members ----------------------------------------------------------------------------------------------


class ServerInfo(Record, kw_only=True):
    """A member that is a server. `address` is its gossip IP, `port` its RPC port, `wan_join_port` 0 when unknown."""

    name: str
    id: str
    address: str
    port: int
    datacenter: str
    segment: str = ""
    wan_join_port: int = 0
    bootstrap: bool = False
    expect: int = 0
    build: tuple[int, int, int] = (0, 0, 0)
    is_ours: bool = False
    """Whether the server runs pyconsul."""
    protocol: int = 0
    raft_version: int = 0
    acls: str = ""
    is_read_replica: bool = False
    use_tls: bool = False
    status: MemberStatus = MemberStatus.NONE
    features: dict[str, int] = field(default_factory=dict)

    @property
    def short_name(self) -> str:
        """The node name, without the datacenter suffix that it has in the WAN pool."""
        return short_name(self.name, self.datacenter)


def parse_server(member: Member) -> ServerInfo | None:
    """Parse a member as a server. Return None if it is not a server or its tags are invalid."""
    tags = member.tags
    if tags.get("role") != ROLE_SERVER:
        return None
    build = parse_version(tags.get("build", ""))
    port = _parse_int(tags.get("port"))
    protocol = _parse_int(tags.get("vsn"))
    if build is None or port is None or protocol is None:
        return None
    optional_ints: dict[str, int] = {}
    for name in ("expect", "raft_vsn", "wan_join_port"):
        number = _parse_int(tags[name]) if name in tags else 0
        if number is None:
            return None
        optional_ints[name] = number
    features: dict[str, int] = {}
    for name, text in tags.items():
        if name.startswith(_FEATURE_PREFIX):
            number = _parse_int(text)
            if number is None:
                return None
            features[name.removeprefix(_FEATURE_PREFIX)] = number
        elif name.startswith(_SEGMENT_PREFIX) and _parse_int(text.rpartition(":")[2]) is None:
            return None
    return ServerInfo(
        name=member.name,
        id=tags.get("id", ""),
        address=member.address,
        port=port,
        datacenter=tags.get("dc", ""),
        segment=tags.get("segment", ""),
        wan_join_port=optional_ints["wan_join_port"],
        bootstrap="bootstrap" in tags,
        expect=optional_ints["expect"],
        build=build,
        is_ours=is_pyconsul(tags),
        protocol=protocol,
        raft_version=optional_ints["raft_vsn"],
        acls=tags.get("acls", ""),
        is_read_replica="read_replica" in tags or "nonvoter" in tags,
        use_tls="use_tls" in tags,
        status=member.status,
        features=features,
    )


def grpc_ports(member: Member) -> dict[str, str]:
    """Return the gRPC ports that a newer server announces, by tag."""
    return {name: str(port) for name in GRPC_PORT_TAGS if (port := _parse_int(member.tags.get(name)) or 0) > 0}


def client_datacenter(member: Member) -> str | None:
    """Return a client agent's datacenter, or None if `member` is not a client."""
    return member.tags.get("dc", "") if member.tags.get("role") == ROLE_CLIENT else None


def _parse_int(text: str | None) -> int | None:
    return int(text) if text is not None and text.isascii() and _INTEGER_PATTERN.fullmatch(text) else None


# --- names in the WAN pool ------------------------------------------------------------------------------------------


def wan_name(node: str, datacenter: str) -> str:
    """Return a server's name in the WAN pool, adding the datacenter suffix unless it is already there."""
    suffix = "." + datacenter
    return node if node.endswith(suffix) else node + suffix


def short_name(name: str, datacenter: str) -> str:
    """Strip the datacenter suffix from a WAN pool name. This is the inverse of `wan_name`."""
    return name.removesuffix("." + datacenter)


# --- who may join -----------------------------------------------------------------------------------------------------


class LanRules(Record):
    """The admission rules for the LAN pool of agent `name`. Call it with the members that are about to be merged."""

    name: str
    node_id: str
    datacenter: str
    segment: str = ""

    def __call__(self, members: Sequence[Member]) -> str | None:
        """Return the reason to refuse the whole list, or None."""
        seen_ids: dict[str, str] = {}
        for member in members:
            node_id = member.tags.get("id", "")
            if node_id:
                if member.status is MemberStatus.LEFT:
                    continue
                # compat: a failed member never conflicts. Otherwise a renamed agent could not rejoin, and no agent
                # could join members that remember its old name.
                is_failed = member.status is MemberStatus.FAILED
                reason = None if is_failed else self._id_conflict(member, node_id, seen_ids)
                if reason is not None:
                    return reason
            reason = self._placement_error(member)
            if reason is not None:
                return reason
        return None

    def _id_conflict(self, member: Member, node_id: str, names_by_id: dict[str, str]) -> str | None:
        text = f"Member '{member.name}' has conflicting node ID '{node_id}' with"
        if node_id == self.node_id and member.name != self.name:
            return f"{text} this agent's ID"
        build = parse_version(member.tags.get("build", ""))
        if build is None or build < UNIQUE_ID_VERSION_MIN:
            return None
        other_name = names_by_id.setdefault(node_id, member.name)
        return f"{text} member '{other_name}'" if other_name != member.name else None

    def _placement_error(self, member: Member) -> str | None:
        server = parse_server(member)
        client_dc = client_datacenter(member)
        datacenter = server.datacenter if server is not None else client_dc
        if datacenter is None:
            return None
        if datacenter != self.datacenter:
            return f"Member '{member.name}' part of wrong datacenter '{datacenter}'"
        # compat: Consul accepts the member. The two pools then merge permanently, and every later join fails on
        # duplicate IDs.
        if server and member.port == WAN_PORT and server.short_name != server.name and not server.wan_join_port:
            return (
                f"Member '{member.name}' belongs to the WAN pool: join its LAN port (8301 by default), not {WAN_PORT}"
            )
        segment = member.tags.get("segment", "")
        if segment != self.segment:
            return f"Member '{member.name}' part of wrong segment '{segment}' (expected '{self.segment}')"
        return None


def wan_rules(members: Sequence[Member]) -> str | None:
    """Return why these members may not join the WAN pool, which admits only servers, or None."""
    for member in members:
        if parse_server(member) is None:
            return f"Member '{member.name}' is not a server"
    return None
