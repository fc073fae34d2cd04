"""Builds the resource records that answer a DNS question, following the rules of Consul 1.10.

This module does no I/O. The caller supplies the catalog rows and any resolved host names.
"""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from struct import Struct

from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import MutableRecord, replace
from pyconsul_agent.query.addresses import ANY_FAMILY, host_address, service_endpoint
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck
from pyconsul_agent.wire.dns import (
    AAAA,
    ANY,
    CNAME,
    NS,
    PTR,
    SOA,
    SRV,
    TXT,
    A,
    CannotPack,
    Message,
    Record,
    pack,
    txt_rdata,
)
from pyconsul_agent.wire.go.gotypes import parse_duration

NODE_TYPES = frozenset({A, AAAA, ANY, TXT})
ANY_FAMILY_TYPES = frozenset({ANY, SRV, NS, TXT})
"""The query types that accept both address families. Otherwise, A accepts only IPv4 and AAAA only IPv6."""

TYPE_BY_SIZE = {4: A, 16: AAAA}

NAME_SERVERS_MAX = 3
NON_EDNS_HOST_RECORDS_MAX = 5
UNHEALTHY_STATUSES = ("critical", "maintenance")
"""The check statuses that exclude an instance. A Consul leader stores "maintenance" for imported instances."""
ADDRESS_CACHE_MAX = 4096
ALIAS_KEY = "alias"

_INVALID_LABEL_CHARACTER = patterns.pattern(r"[^A-Za-z0-9\-]")
_IPV4_PATTERN = patterns.pattern(r"\.".join(["(?:1[0-9][0-9]|2[0-4][0-9]|25[0-5]|[1-9]?[0-9])"] * 4))
_SRV_FIELDS = Struct("!3H")
_SOA_FIELDS = Struct("!5I")

ResolvedHosts = Mapping[str, Sequence[Record]]
"""A mapping from a host name with a trailing dot to the records it resolves to."""


# --- addresses ------------------------------------------------------------------------------------------------------


@functools.lru_cache(maxsize=ADDRESS_CACHE_MAX)
def packed_address(address: str) -> bytes | None:
    """Return a numeric address as bytes (IPv4-mapped addresses as IPv4), or None for a host name."""
    if _IPV4_PATTERN.fullmatch(address):
        return bytes(map(int, address.split(".")))
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return None
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.scope_id is not None:
            return None
        if ip.ipv4_mapped is not None:
            return ip.ipv4_mapped.packed
    return ip.packed


def address_records(owner: str, packed_address: bytes, type_: int, ttl: int) -> list[Record]:
    """Return the address as an A or AAAA record, if the query type accepts it."""
    record_type = TYPE_BY_SIZE[len(packed_address)]
    if type_ == record_type or type_ in ANY_FAMILY_TYPES:
        return [Record(owner, record_type, ttl, (packed_address,))]
    return []


_IP_VERSION_BY_TYPE = {A: 4, AAAA: 6}


def _uses_wan_address(datacenter: str, config: DNSConfig) -> bool:
    return config.translate_wan_addresses and datacenter != config.datacenter


def node_address(node: Node, type_: int, datacenter: str, config: DNSConfig) -> str:
    """Return a node's address after address translation."""
    if not node.tagged_addresses:
        return node.address
    return host_address(
        node.address,
        node.tagged_addresses,
        _IP_VERSION_BY_TYPE.get(type_, ANY_FAMILY),
        wan=_uses_wan_address(datacenter, config),
    )


def service_address(row: CheckServiceNode, type_: int, datacenter: str, config: DNSConfig) -> tuple[str, int]:
    """Return an instance's own address (possibly empty) and port after address translation."""
    service = row.service
    assert service is not None, "Health.ServiceNodes rows must have a service"
    tagged_addresses = service.tagged_addresses
    if not tagged_addresses:
        return service.address, service.port
    family = _IP_VERSION_BY_TYPE.get(type_, ANY_FAMILY)
    return service_endpoint(
        service.address, service.port, tagged_addresses, family, wan=_uses_wan_address(datacenter, config)
    )


@functools.lru_cache(maxsize=ADDRESS_CACHE_MAX)
def is_encodable_name(name: str) -> bool:
    """Return True if the name can be encoded in a DNS record."""
    try:
        pack(Message(0, 0, (name, A, 1)), compress=False)
    except CannotPack:
        return False
    return True


def fqdn(host: str) -> str:
    """Return the host name with a trailing dot."""
    return host if host.endswith(".") else f"{host}."


# --- nodes ----------------------------------------------------------------------------------------------------------


class AnswerRecords(MutableRecord):
    """The answer and additional sections of a reply."""

    answers: list[Record]
    additional: list[Record]


def node_host(node: Node, type_: int, datacenter: str, config: DNSConfig) -> str | None:
    """Return the host name to resolve, or None if the node's address is numeric."""
    address = node_address(node, type_, datacenter, config)
    return fqdn(address) if packed_address(address) is None else None


def node_records(
    node: Node, owner: str, type_: int, datacenter: str, config: DNSConfig, resolved_hosts: ResolvedHosts
) -> list[Record]:
    """Return a node's address records, or a CNAME followed by the records it resolves to."""
    address = node_address(node, type_, datacenter, config)
    packed_ip = packed_address(address)
    if packed_ip is not None:
        return address_records(owner, packed_ip, type_, config.node_ttl_s)
    host = fqdn(address)
    return [Record(owner, CNAME, config.node_ttl_s, (host,)), *resolved_hosts.get(host, ())]


def meta_records(node: Node, owner: str, ttl: int) -> list[Record]:
    """Return the node's metadata as TXT records, omitting pairs that are too long for a record."""
    records = []
    for key, value in (node.meta or {}).items():
        with suppress(CannotPack):
            records.append(Record(owner, TXT, ttl, txt_rdata(meta_text(key, value))))
    return records


def meta_text(key: str, value: str) -> str:
    """Format a node metadata pair as in RFC 1464. For keys that start with `rfc1035-`, return only the value."""
    if key.lower().startswith("rfc1035-"):
        return value
    core = key.replace("`", "``").replace("=", "`=")
    start = len(core) - len(core.lstrip(" "))
    core = core.lstrip(" ")
    end = len(core) - len(core.rstrip(" "))
    return f"{'` ' * start}{core.rstrip(' ')}{'` ' * end}={value.replace('`', '``')}"


def node_answer(
    node: Node, owner: str, type_: int, datacenter: str, config: DNSConfig, resolved_hosts: ResolvedHosts
) -> AnswerRecords:
    """Build the records for a node query whose type is in NODE_TYPES."""
    addresses = node_records(node, owner, type_, datacenter, config, resolved_hosts) if type_ != TXT else []
    if type_ in (ANY, TXT):
        return AnswerRecords([*addresses, *meta_records(node, owner, config.node_ttl_s)], [])
    return AnswerRecords(
        addresses, meta_records(node, owner, config.node_ttl_s) if config.node_meta_txt and node.meta else []
    )


# --- services -------------------------------------------------------------------------------------------------------


def healthy_instances(rows: Iterable[CheckServiceNode], *, only_passing: bool) -> list[CheckServiceNode]:
    """Return the instances with no critical check or, with `only_passing`, those whose checks all pass."""
    healthy_rows: list[CheckServiceNode] = []
    for row in rows:
        for check in row.checks or ():
            if check.status in UNHEALTHY_STATUSES or (only_passing and check.status != "passing"):
                break
        else:
            healthy_rows.append(row)
    return healthy_rows


def with_named_port(rows: Iterable[CheckServiceNode], name: str) -> list[CheckServiceNode]:
    """Return the instances that have a port with this lowercase name, using that port for all their addresses."""
    matching_rows = []
    for row in rows:
        service = row.service
        assert service is not None, "Health.ServiceNodes rows must have a service"
        if port := next((port.port for port in service.ports or () if port.name.lower() == name), 0):
            tagged_addresses = {
                tag: replace(address, port=port) for tag, address in (service.tagged_addresses or {}).items()
            }
            matching_rows.append(replace(row, service=replace(service, port=port, tagged_addresses=tagged_addresses)))
    return matching_rows


def service_ttl(service: str, config: DNSConfig) -> int:
    """Return a service's TTL in seconds, from its exact name or else the longest matching `prefix*` pattern."""
    ttls = config.service_ttl_s
    if service in ttls:
        return ttls[service]
    patterns = [key for key in ttls if key.endswith("*") and service.startswith(key[:-1])]
    return ttls[max(patterns, key=len)] if patterns else 0


def weight(row: CheckServiceNode) -> int:
    """Return an instance's weight for the status of its checks, truncated to 16 bits."""
    service = row.service
    assert service is not None, "Health.ServiceNodes rows must have a service"
    state = _worst_status([check for check in row.checks or () if check.service_name in ("", service.service)])
    weights = service.weights
    if state in ("passing", "warning"):
        if weights is None:
            return 1
        return (weights.passing if state == "passing" else weights.warning) & 0xFFFF
    return 0 if state == "critical" else 1


def _worst_status(checks: Sequence[HealthCheck]) -> str:
    """Return the worst status of the checks. Maintenance counts as critical, and a nonstandard status as ""."""
    worst_status = "passing"
    for check in checks:
        if check.check_id == "_node_maintenance" or check.check_id.startswith("_service_maintenance:"):
            return "critical"
        if check.status not in ("passing", "warning", "critical"):
            return ""
        if check.status == "critical" or (check.status == "warning" and worst_status == "passing"):
            worst_status = check.status
    return worst_status


class RecordContext(MutableRecord):
    """The inputs shared by the records of all instances. `name` is the queried name in its original letter case."""

    name: str
    type: int
    datacenter: str
    ttl: int
    has_edns: bool
    config: DNSConfig
    is_ranked: bool = False
    """True if the order of the nodes matters, in which case each gets its own SRV priority."""
    omitted: tuple[CheckServiceNode, str] | None = None
    """An output: the last instance that was left out because its address is invalid, and that address."""


class _Location(MutableRecord):
    """An instance's location: a packed address with its SRV target name, or a host name.

    The name is empty if the host is not a valid DNS name. compat: in Consul, such a host breaks replies for its whole
    service.
    """

    target: str
    packed: bytes | None


def _instance_ip(row: CheckServiceNode, context: RecordContext) -> bytes | None:
    """Return an instance's address as bytes, or None if it is a host name."""
    assert row.node is not None, "Health.ServiceNodes rows must have a node"
    service_host, _ = service_address(row, context.type, context.datacenter, context.config)
    return packed_address(service_host or node_address(row.node, context.type, context.datacenter, context.config))


def _locate_instance(row: CheckServiceNode, context: RecordContext) -> _Location:
    node = row.node
    config = context.config
    assert node is not None, "Health.ServiceNodes rows must have a node"
    service_host, _ = service_address(row, context.type, context.datacenter, config)
    node_addr = node_address(node, context.type, context.datacenter, config)
    address = service_host or node_addr
    packed_ip = packed_address(address)
    if packed_ip is None:
        host = fqdn(address)
        packed_node_address = packed_address(node_addr)
        if (
            service_host
            and host == context.name
            and packed_node_address is not None
            and is_encodable_name(_node_fqdn(node, context))
        ):
            return _Location(_node_fqdn(node, context), packed_node_address)
        if is_encodable_name(host):
            return _Location(host, None)
        context.omitted = row, address
        return _Location("", None)
    if not service_host and node_addr == node.address and is_encodable_name(name := _node_fqdn(node, context)):
        return _Location(name, packed_ip)
    return _Location(f"{packed_ip.hex()}.addr.{context.datacenter}.{config.domain}", packed_ip)


def _node_fqdn(node: Node, context: RecordContext) -> str:
    return f"{node.node}.node.{context.datacenter}.{context.config.domain}"


def hosts_to_resolve(rows: Iterable[CheckServiceNode], context: RecordContext) -> list[str]:
    """Return the distinct host names to resolve before these instances' records can be built. See `_Location`."""
    locations = [_locate_instance(row, context) for row in rows if _instance_ip(row, context) is None]
    return list(dict.fromkeys(location.target for location in locations if location.packed is None))


def _resolved_host_records(host: str, context: RecordContext, resolved_hosts: ResolvedHosts) -> list[Record]:
    """Return the records a host name resolves to, for a service reply. Each record keeps its own TTL."""
    records = [record for record in resolved_hosts.get(host, ()) if record.type in (CNAME, A, AAAA)]
    return records if context.has_edns else records[:NON_EDNS_HOST_RECORDS_MAX]


def answer_key(row: CheckServiceNode, context: RecordContext) -> object:
    """Return a key shared by instances that yield the same answer: None for no answer, or ALIAS_KEY for a CNAME."""
    if context.type == SRV:
        return row.node and row.node.node, service_address(row, SRV, context.datacenter, context.config)
    location = _locate_instance(row, context)
    if (packed_ip := location.packed) is None:
        return ALIAS_KEY if location.target else None
    return packed_ip if context.type in ANY_FAMILY_TYPES or context.type == TYPE_BY_SIZE[len(packed_ip)] else None


def service_answer(
    rows: Sequence[CheckServiceNode],
    context: RecordContext,
    resolved_hosts: ResolvedHosts,
    ranks: dict[str, int] | None = None,
) -> AnswerRecords:
    """Build the records for a service query from healthy instances, in the given order.

    `ranks` holds the SRV priorities of nodes in earlier parts of the same reply, and is updated with this part's.
    """
    if context.type == SRV:
        return _srv_answer(rows, context, resolved_hosts, {} if ranks is None else ranks)
    return _address_answer(rows, context, resolved_hosts)


def _address_answer(
    rows: Sequence[CheckServiceNode], context: RecordContext, resolved_hosts: ResolvedHosts
) -> AnswerRecords:
    answers: list[Record] = []
    alias_records: list[Record] = []
    seen_records: set[Record] = set()
    record_count = 0
    for row in rows:
        packed_ip = _instance_ip(row, context) or _locate_instance(row, context).packed
        if packed_ip is None:
            alias_records = alias_records or _alias_records(row, context, resolved_hosts)
            continue
        for record in address_records(context.name, packed_ip, context.type, context.ttl):
            if record in seen_records:
                continue
            seen_records.add(record)
            answers.append(record)
            record_count += 1
        if record_count and record_count == context.config.a_record_limit:
            break
    return AnswerRecords(answers or alias_records, [])


def _alias_records(row: CheckServiceNode, context: RecordContext, resolved_hosts: ResolvedHosts) -> list[Record]:
    """Return the CNAME record for an instance's host name, followed by the records that the name resolves to."""
    host = _locate_instance(row, context).target
    if not host:
        return []
    return [Record(context.name, CNAME, context.ttl, (host,)), *_resolved_host_records(host, context, resolved_hosts)]


def _srv_answer(
    rows: Sequence[CheckServiceNode], context: RecordContext, resolved_hosts: ResolvedHosts, ranks: dict[str, int]
) -> AnswerRecords:
    records = AnswerRecords([], [])
    seen_keys: set[tuple[str, str, int]] = set()
    for row in rows:
        node = row.node
        assert node is not None, "Health.ServiceNodes rows must have a node"
        address, port = service_address(row, SRV, context.datacenter, context.config)
        key = (node.node, address, port)
        if key in seen_keys:
            continue
        seen_keys.add(key)
        location = _locate_instance(row, context)
        if not location.target:
            continue
        priority = min(ranks.setdefault(node.node, len(ranks) + 1), 0xFFFF) if context.is_ranked else 1
        srv_fields = _SRV_FIELDS.pack(priority, weight(row), port & 0xFFFF)
        records.answers.append(Record(context.name, SRV, context.ttl, (srv_fields, location.target)))
        if location.packed is None:
            records.additional += _resolved_host_records(location.target, context, resolved_hosts)
        else:
            records.additional += address_records(location.target, location.packed, SRV, context.ttl)
        if context.config.node_meta_txt and node.meta and is_encodable_name(name := _node_fqdn(node, context)):
            records.additional += meta_records(node, name, context.ttl)
    return records


# --- the zone itself, and reverse names -----------------------------------------------------------------------------


def soa(zone: str, config: DNSConfig, unix_seconds: int) -> Record:
    """Return the SOA record of `zone`, one of the agent's domains. Its serial is the current time."""
    soa_numbers = _SOA_FIELDS.pack(
        unix_seconds & 0xFFFFFFFF,
        config.soa_refresh_s,
        config.soa_retry_s,
        config.soa_expire_s,
        config.soa_min_ttl_s,
    )
    data = (f"ns.{zone}", f"hostmaster.{zone}", soa_numbers)
    return Record(zone, SOA, config.soa_min_ttl_s, data)


def name_servers(rows: Iterable[CheckServiceNode]) -> list[Node]:
    """Return up to NAME_SERVERS_MAX servers whose node names are valid in DNS."""
    nodes = [row.node for row in rows if row.node is not None and not _INVALID_LABEL_CHARACTER.search(row.node.node)]
    return nodes[:NAME_SERVERS_MAX]


def name_server_records(
    nodes: Sequence[Node], zone: str, config: DNSConfig, resolved_hosts: ResolvedHosts
) -> AnswerRecords:
    """Return the NS records of `zone` and their glue."""
    records = AnswerRecords([], [])
    for node in nodes:
        name = f"{node.node}.node.{config.datacenter}.{config.domain}".lower()
        records.answers.append(Record(zone, NS, config.node_ttl_s, (name,)))
        records.additional += node_records(node, name, ANY, config.datacenter, config, resolved_hosts)
    return records


def ptr_record(owner: str, name: str, kind: str, datacenter: str, config: DNSConfig) -> Record | None:
    """Return the PTR record for a reverse name, or None if `name` cannot be encoded in DNS."""
    target = f"{name}.{kind}.{datacenter}.{config.domain}"
    return Record(owner, PTR, config.node_ttl_s, (target,)) if is_encodable_name(target) else None


def is_same_address(text: str, address: str) -> bool:
    """Return True if both strings denote the same numeric address."""
    packed_ip = packed_address(text)
    return packed_ip is not None and packed_ip == packed_address(address)


def whole_seconds(text: str) -> int | None:
    """Parse a TTL such as "1m30s" or "0s" into whole seconds, rounding down. Return None if invalid or negative."""
    try:
        ttl = parse_duration(text)
    except ValueError:
        return None
    return ttl // NANOSECONDS_PER_SECOND if ttl >= 0 else None
