"""Parses a DNS name into a plan: the look-up that must be made, or the answer that needs none. Pure.

The rules are those of Consul 1.10, and of later versions where they are presented.
"""

from __future__ import annotations

import ipaddress
import re

from pyconsul_agent import patterns
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.resolve import packed_address
from pyconsul_agent.record import Record as BaseRecord
from pyconsul_agent.record import replace
from pyconsul_agent.wire.dns import AAAA, ANY, AXFR, DS, NS, SOA, SRV, A, Record

KINDS = frozenset({"service", "connect", "ingress", "node", "query", "addr"})
LATER_KINDS = KINDS | {"virtual"}
LOCAL, NEAREST, TAGGED = PLACES = ("local", "nearest", "tagged")
"""Kinds of ours. They count only in names that mean nothing else: in `web.service.local` the word is a datacenter."""

_LABEL = patterns.pattern(r"(?:\\.|[^\\.])+")


class Refuse(BaseRecord):
    """Outside of every zone and no recursor to ask."""


class Recurse(BaseRecord):
    """Pass through to the recursors."""


class Reverse(BaseRecord):
    """An address, by a name below `arpa.`; `address` is None when the name spells none."""

    address: str | None


class Apex(BaseRecord):
    """SOA or NS of the zone."""

    type: int


class Unsupported(BaseRecord):
    """Zone transfer."""


class Absent(BaseRecord):
    """No name of ours."""


class Branch(BaseRecord):
    """A name without records that has names below it (RFC 8020), if `datacenter` exists."""

    datacenter: str


class Literal(BaseRecord):
    """An address that is spelled in the name; empty `records` answer with nothing at all."""

    records: tuple[Record, ...]
    additional: tuple[Record, ...] = ()


class NodeLookup(BaseRecord):
    """A node, in `datacenter`."""

    node: str
    datacenter: str


class ServiceLookup(BaseRecord):
    """Instances of a service, with `tag` unless it is empty."""

    service: str
    tag: str
    datacenter: str
    connect: bool = False
    ingress: bool = False
    port: str = ""
    """Only instances with a port of this name, and that port."""
    place: str = ""
    """One of PLACES."""

    @property
    def tags(self) -> tuple[str, ...]:
        """Those that an instance must have. Only below `tagged` does a dot separate them."""
        return () if not self.tag else tuple(_labels(self.tag)) if self.place == TAGGED else (self.tag,)


class VirtualLookup(BaseRecord):
    """The virtual IP of a service in the mesh."""

    service: str
    datacenter: str


class PeerLookup(BaseRecord):
    """One of those three lookups, among the rows that were imported from a cluster peer."""

    peer: str
    lookup: NodeLookup | ServiceLookup | VirtualLookup


class QueryLookup(BaseRecord):
    """A prepared query, by name or id."""

    query: str
    datacenter: str


Plan = (
    Refuse
    | Recurse
    | Reverse
    | Apex
    | Unsupported
    | Absent
    | Literal
    | NodeLookup
    | ServiceLookup
    | QueryLookup
    | VirtualLookup
    | PeerLookup
    | Branch
)

_ABSENT = Absent()


def plan(name: str, type_: int, config: DNSConfig) -> Plan:
    """What to do for a question. `name` is lower case with a final dot."""
    if type_ == DS and config.recursors:  # it belongs to the parent zone
        return Recurse()
    if _left_of("arpa.", name) is not None:
        return Reverse(reverse_address(name))
    zone = zone_of(name, config)
    body = _left_of(zone, name) if zone else None
    if body is None:
        return Recurse() if config.recursors else Refuse()
    if type_ in (SOA, NS):
        return Apex(type_)
    if type_ == AXFR:
        return Unsupported()
    if body.endswith("peer") and config.presented.dns_later_names and (of_peer := _at_peer(body, type_, config)):
        return of_peer
    plan = _by_kind(body, type_, under(zone, config))
    if plan is _ABSENT:
        plan = _by_place(_labels(body), config)
    if plan is _ABSENT and body.startswith("_") and isinstance(for_srv := _by_kind(body, SRV, config), ServiceLookup):
        return Branch(for_srv.datacenter)  # `_web._tcp`, which a resolver may first ask for another type
    if plan is _ABSENT or body.startswith("_tcp."):
        return _branch(_labels(body), config) or plan
    if isinstance(plan, Literal) and config.presented.dns_typed_addresses and type_ != ANY:
        return plan if all(record.type == type_ for record in plan.records) else Literal((), plan.records)
    return plan


def is_by_distance(plan: Plan) -> bool:
    """Whether network coordinates decide over the answer."""
    return isinstance(plan, ServiceLookup) and plan.place == NEAREST


def under(zone: str, config: DNSConfig) -> DNSConfig:
    """The configuration by which names in the answers to a question in `zone` are made."""
    if zone == config.domain or not config.presented.dns_answers_in_asked_domain:
        return config
    return replace(config, domain=zone)


def in_zone(name: str, config: DNSConfig) -> bool:
    """Whether a lower-case name is below one of the agent's domains."""
    return any(name.endswith(f".{domain}") for domain in (config.domain, config.alt_domain) if domain)


def zone_of(name: str, config: DNSConfig) -> str:
    """The agent's domain that a lower-case name belongs to, the longer one if both do; "" outside."""
    for domain in sorted((config.domain, config.alt_domain), key=len, reverse=True):
        if domain and _left_of(domain, name) is not None:
            return domain
    return ""


def _left_of(domain: str, name: str) -> str | None:
    """What of the name is left of a domain, "" when it is the domain itself; None when it is not below it."""
    if name == domain:
        return ""
    body = name[: -len(domain) - 1]
    if not name.endswith(f".{domain}") or (len(body) - len(body.rstrip("\\"))) % 2:  # that dot belongs to a label
        return None
    return body


def _labels(body: str) -> list[str]:
    """Labels of a name in presentation form, where a backslash takes a dot's meaning away."""
    return _LABEL.findall(body) if "\\" in body else body.split(".")


def _by_kind(body: str, type_: int, config: DNSConfig) -> Plan:
    labels, later = _labels(body), config.presented.dns_later_names
    kinds = LATER_KINDS if later else KINDS
    datacenter = _take_qualifier(labels, "dc") if later else ""
    port = _take_qualifier(labels, "port") if config.presented.named_ports else ""
    for at in range(len(labels) - 1, -1, -1):
        label = labels[at]
        if label in kinds:
            kind, parts, suffix = label, labels[:at], labels[at + 1 :]
            break
        if type_ == SRV and label.startswith("_"):
            kind, parts, suffix = "service", labels[: at + 1], labels[at + 1 :]
            break
    else:
        return _ABSENT
    if kind == "addr":
        return _literal(parts, body, config)
    if not parts or len(suffix) > (0 if datacenter else 1) or (port and kind != "service"):
        return _ABSENT
    datacenter = suffix[0] if suffix else datacenter or config.datacenter
    if kind == "virtual":
        if suffix:  # a bare label there names a peer
            return PeerLookup(suffix[0], VirtualLookup(parts[-1], config.datacenter))
        return VirtualLookup(parts[-1], datacenter)
    if kind == "node":
        return NodeLookup(".".join(parts), datacenter)
    if kind == "query":
        if later and len(parts) > 1 and parts[0].startswith("_") and parts[-1].startswith("_"):
            parts = [parts[0][1:], *parts[1:-1]]
        return QueryLookup(".".join(parts), datacenter)
    if kind == "service":
        return _service(parts, datacenter, port)
    return ServiceLookup(parts[-1], "", datacenter, connect=kind == "connect", ingress=kind == "ingress")


def _at_peer(body: str, type_: int, config: DNSConfig) -> Plan | None:
    """Plan `<name>.<peer>.peer`, and the names above it. Return None if the name has another meaning."""
    *labels, last = _labels(body)
    inner = labels[:-1]
    names_datacenter = bool(inner) and labels[-1] in LATER_KINDS and inner[-1] not in LATER_KINDS  # web.service.peer
    if last != "peer" or names_datacenter or inner[1:] == ["addr"]:
        return None
    if inner in ([], ["service"], ["_tcp", "service"], ["_tcp"], ["node"], ["virtual"]):
        return Branch(config.datacenter)
    if inner[-1] not in LATER_KINDS and not inner[-1].startswith("_"):
        return _ABSENT
    lookup = _by_kind(".".join(inner), type_, config)
    return PeerLookup(labels[-1], lookup) if isinstance(lookup, NodeLookup | ServiceLookup | VirtualLookup) else _ABSENT


def _by_place(labels: list[str], config: DNSConfig) -> Plan:
    """`[<tags>.]<service>.<place>[.<dc>[.dc]]`, also as in RFC 2782; only `tagged` may name another datacenter."""
    datacenter = config.datacenter
    if labels[-1] == "dc" and labels[-3:-2] and labels[-3] in PLACES:
        datacenter, labels = labels[-2], labels[:-2]
    elif labels[-1] not in PLACES:
        datacenter, labels = labels[-1], labels[:-1]
    if len(labels) < 2 or labels[-1] not in PLACES:
        return _ABSENT
    lookup = replace(_service(labels[:-1], datacenter, ""), place=labels[-1])
    if lookup.place == TAGGED:
        return lookup if lookup.tag else Branch(datacenter)
    return lookup if datacenter == config.datacenter else _ABSENT


def _branch(labels: list[str], config: DNSConfig) -> Branch | None:
    """`[_tcp.][<kind>][.<dc>[.dc]]`, which is what remains of a name of ours without its service, node or query."""
    later = config.presented.dns_later_names
    if config.presented.named_ports:
        labels = _without_port(labels)
    if labels[:1] == ["_tcp"]:
        labels = labels[1:]
    if labels and (labels[0] in (LATER_KINDS if later else KINDS) or labels[0] in PLACES):
        labels = labels[1:]
    if later and labels[-1:] == ["dc"]:
        labels = labels[:-1]
    return None if len(labels) > 1 else Branch("".join(labels) or config.datacenter)


def _without_port(labels: list[str]) -> list[str]:
    """The labels without the `[<name>.]port` that stands last, or before `<dc>.dc`."""
    end = len(labels) - (2 if labels[-1:] == ["dc"] else 0)
    return labels[: max(end - 2, 0)] + labels[end:] if end > 0 and labels[end - 1] == "port" else labels


def _take_qualifier(labels: list[str], word: str) -> str:
    """Remove a final `<value>.<word>` and return the value. In `web.service.dc` the word itself is a datacenter."""
    if labels[-1:] != [word] or not any(label in LATER_KINDS or label.startswith("_") for label in labels[1:-2]):
        return ""
    labels.pop()
    return labels.pop()


def _service(parts: list[str], datacenter: str, port: str) -> ServiceLookup:
    if len(parts) == 2 and parts[0].startswith("_") and parts[1].startswith("_"):
        tag = parts[1][1:]
        return ServiceLookup(parts[0][1:], "" if tag == "tcp" else tag, datacenter, port=port)
    return ServiceLookup(parts[-1], ".".join(parts[:-1]), datacenter, port=port)


def _literal(parts: list[str], body: str, config: DNSConfig) -> Plan:
    if len(parts) != 1:
        return _ABSENT
    digits = parts[0]
    type_ = {4: A, 16: AAAA}.get(len(digits) // 2)
    if type_ is None:
        return Literal(())
    if len(digits) % 2 or not re.fullmatch("[0-9a-f]+", digits):
        return _ABSENT
    return Literal((Record(f"{body}.{config.domain}", type_, config.node_ttl_s, (bytes.fromhex(digits),)),))


def reverse_address(name: str) -> str | None:
    """The address of a name below `in-addr.arpa.` or `ip6.arpa.`, in its usual spelling; None if it spells none."""
    labels = name.split(".")[:-1]
    if labels[-2:] == ["in-addr", "arpa"]:
        address = ".".join(reversed(labels[:-2]))
        return address if packed_address(address) is not None and ":" not in address else None
    if labels[-2:] == ["ip6", "arpa"] and len(labels) == 34 and all(re.fullmatch("[0-9a-f]", x) for x in labels[:-2]):
        return str(ipaddress.IPv6Address(int("".join(reversed(labels[:-2])), 16)))
    return None
