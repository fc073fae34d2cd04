"""Expands go-sockaddr templates in configured addresses, such as `{{ GetInterfaceIP "eth0" }}`. Performs no I/O.

A template is a pipeline: a source produces this host's addresses, and later steps filter or format them.
`template_language.py` has the syntax, and this module has the functions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface, ip_interface, ip_network

from pyconsul_agent.config.addresses import PRIVATE_NETWORKS
from pyconsul_agent.config.template_language import Functions, Refused, as_text, render
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.go.regexp import BadRegexp, compile_regexp

TEMPLATE_CHARACTERS_MAX = 4096

NETWORKS_BY_RFC = {
    "1918": ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"),
    "4193": ("fc00::/7",),
    "6598": ("100.64.0.0/10",),
    "6890": (
        *map(str, PRIVATE_NETWORKS),
        "127.0.0.0/8",
        "198.18.0.0/15",
        "198.51.100.0/24",
        "203.0.113.0/24",
        "240.0.0.0/4",
        "::1/128",
        "::/128",
        "64:ff9b::/96",
        "100::/64",
        "2001::/23",
        "2001:db8::/32",
        "2002::/16",
        "fc00::/7",
        "fe80::/10",
    ),
}
"""The networks that `include "rfc"` supports, by RFC number."""


class Candidate:
    """An address that a template may choose."""

    def __init__(self, interface_address: InterfaceAddress) -> None:
        self.interface_address = interface_address
        length = f"/{interface_address.prefix_length}" if interface_address.prefix_length else ""
        self.ip: IPv4Interface | IPv6Interface = ip_interface(interface_address.ip + length)

    def __str__(self) -> str:
        return str(self.ip.ip)

    def is_in(self, networks: Iterable[str]) -> bool:
        """Return True if the address is in any of the networks."""
        return any(self.ip in ip_network(network) for network in networks)

    @property
    def forwardable(self) -> bool:
        """Return True if the address is routable. Routed hosts have such addresses on the loopback interface."""
        return not (self.ip.is_loopback or self.ip.is_link_local)


def expand(text: str, addresses: Sequence[InterfaceAddress]) -> str:
    """Return `text` with its templates replaced by their results. Raises ConfigError for unsupported templates."""
    if "{{" not in text:
        return text
    if len(text) > TEMPLATE_CHARACTERS_MAX:
        raise ConfigError("address template is too long")
    candidates = _group_by_interface(addresses)
    try:
        return render(text, _functions(candidates), candidates)
    except Refused as reason:
        quoted_text = quote(text)
        raise ConfigError(
            f"error parsing {quoted_text}: unable to parse template {quoted_text}: template: sockaddr.Parse:1: {reason}"
        ) from None


def _group_by_interface(addresses: Sequence[InterfaceAddress]) -> list[Candidate]:
    """Return the addresses grouped by interface."""
    names = [address.interface for address in addresses]
    return [Candidate(address) for address in sorted(addresses, key=lambda address: names.index(address.interface))]


def _functions(addresses: list[Candidate]) -> Functions:
    return {
        **{name: partial(_call_source, source, addresses) for name, source in _SOURCE_FUNCTIONS.items()},
        **{name: partial(_call_step, step) for name, step in _PIPELINE_FUNCTIONS.items()},
        "or": lambda first, *others: next(filter(None, (first, *others)), first),
        "not": lambda value: not value,
        "eq": lambda first, *others: as_text(first) in map(as_text, others),
        "ne": lambda first, second: as_text(first) != as_text(second),
        "print": lambda *values: "".join(map(as_text, values)),
        "printf": _printf,
    }


def _call_source(source: Callable[..., object], addresses: list[Candidate], *arguments: object) -> object:
    return source(addresses, *map(as_text, arguments))


def _call_step(step: Callable[..., object], *arguments: object) -> object:
    """Call a step, whose last argument is one address or a list of them. Raises TypeError for other arguments."""
    addresses = arguments[-1] if arguments else None
    if isinstance(addresses, Candidate):
        addresses = [addresses]
    if not isinstance(addresses, list):
        raise TypeError("expected addresses")
    return step(addresses, *map(as_text, arguments[:-1]))


def _printf(layout: object, *values: object) -> str:
    first, *texts = re.split("%[sdv]", as_text(layout))
    if not len(values) == len(texts) == as_text(layout).count("%"):
        raise Refused("printf supports only %s, %d and %v, with one argument for each")
    return first + "".join(as_text(value) + text for value, text in zip(values, texts, strict=True))


# --- sources -------------------------------------------------------------------------------------------------------


def _first(candidates: list[Candidate]) -> list[Candidate]:
    return candidates[:1]


def _sort_by_preference(candidates: list[Candidate]) -> list[Candidate]:
    """Sort the addresses in go-sockaddr's order of preference."""
    return _sort(candidates, "default,type,size")


def _private_addresses(addresses: list[Candidate]) -> list[Candidate]:
    return _sort_by_preference(
        [candidate for candidate in addresses if candidate.forwardable and candidate.is_in(NETWORKS_BY_RFC["6890"])]
    )


def _public_addresses(addresses: list[Candidate]) -> list[Candidate]:
    return _sort_by_preference(
        [candidate for candidate in addresses if candidate.forwardable and not candidate.is_in(NETWORKS_BY_RFC["6890"])]
    )


def _interface_addresses(addresses: list[Candidate], name: str) -> list[Candidate]:
    """Return the routable addresses of the interface with this name, or else of those that match it as a pattern.

    compat: Consul always reads the name as a pattern, so `eth1` can select the address of `eth10`.
    """
    named = [candidate for candidate in addresses if candidate.interface_address.interface == name]
    matches = named or _include(addresses, "name", name)
    return _sort([candidate for candidate in matches if candidate.forwardable], "type,size")


_SOURCE_FUNCTIONS: dict[str, Callable[..., list[Candidate]]] = {
    "GetPrivateIP": lambda addresses: _first(_private_addresses(addresses)),
    "GetPrivateIPs": _private_addresses,
    "GetPublicIP": lambda addresses: _first(_public_addresses(addresses)),
    "GetPublicIPs": _public_addresses,
    "GetInterfaceIP": lambda addresses, name: _first(_interface_addresses(addresses, name)),
    "GetInterfaceIPs": _interface_addresses,
    "GetAllInterfaces": list,
    "GetPrivateInterfaces": _private_addresses,
    "GetPublicInterfaces": _public_addresses,
    "GetDefaultInterfaces": lambda addresses: [
        candidate for candidate in addresses if candidate.interface_address.is_default_route
    ],
}


# --- steps ---------------------------------------------------------------------------------------------------------


def _matches(candidate: Candidate, selector: str, pattern: str) -> bool:
    selector = selector.lower()
    if selector in ("name", "address"):
        text = candidate.interface_address.interface if selector == "name" else candidate.interface_address.ip
        return _contains_match(pattern, text)
    if selector in ("type", "network", "rfc", "size") and "|" in pattern:
        return any(_matches(candidate, selector, alternative) for alternative in pattern.split("|"))
    if selector == "size":
        return candidate.ip.network.prefixlen == _parse_number(pattern)
    if selector == "type":
        kinds = {"ipv4": (4,), "ipv6": (6,), "ip": (4, 6), "unix": ()}
        if pattern.lower() not in kinds:
            raise Refused(f"unsupported type {quote(pattern)}")
        return candidate.ip.version in kinds[pattern.lower()]
    if selector == "network":
        try:
            return candidate.ip in ip_network(pattern, strict=False)
        except ValueError:
            raise Refused(f"unable to parse {quote(pattern)} as a network") from None
    if selector == "rfc" and pattern in NETWORKS_BY_RFC:
        return candidate.is_in(NETWORKS_BY_RFC[pattern])
    if selector in ("flag", "flags"):
        return all(_has_flag(candidate, flag) for flag in pattern.lower().split("|"))
    raise Refused(f"unsupported selector {quote(selector)} {quote(pattern)}")


def _has_flag(candidate: Candidate, flag: str) -> bool:
    flags = {
        "up": True,
        "loopback": candidate.interface_address.is_loopback,
        "forwardable": candidate.forwardable,
        "global unicast": not (candidate.ip.is_loopback or candidate.ip.is_link_local or candidate.ip.is_multicast),
        "link-local unicast": candidate.ip.is_link_local,
    }
    if flag not in flags:
        raise Refused(f"Unknown interface flag: {quote(flag)}")
    return flags[flag]


def _contains_match(pattern: str, text: str) -> bool:
    try:
        return compile_regexp(pattern).matches(text)
    except BadRegexp as error:
        raise Refused(f"bad pattern {quote(pattern)}: {error}") from None


def _include(addresses: list[Candidate], selector: str, pattern: str) -> list[Candidate]:
    return [candidate for candidate in addresses if _matches(candidate, selector, pattern)]


def _exclude(addresses: list[Candidate], selector: str, pattern: str) -> list[Candidate]:
    return [candidate for candidate in addresses if not _matches(candidate, selector, pattern)]


_SORT_KEYS: dict[str, Callable[[Candidate], tuple[object, ...]]] = {
    "name": lambda candidate: (candidate.interface_address.interface,),
    "address": lambda candidate: (candidate.ip.version, int(candidate.ip.ip)),
    "default": lambda candidate: (not candidate.interface_address.is_default_route,),
    "private": lambda candidate: (not candidate.is_in(NETWORKS_BY_RFC["6890"]),),
    "port": lambda candidate: (),
    "size": lambda candidate: (-candidate.ip.network.num_addresses,),
    "type": lambda candidate: (candidate.ip.version,),
}
"""The sort keys that `sort` supports. The largest network has the smallest `size`."""


def _sort(addresses: list[Candidate], selectors: str) -> list[Candidate]:
    result = list(addresses)
    for selector in reversed(selectors.split(",")):
        name = selector.strip().lstrip("+-").lower()
        if name not in _SORT_KEYS:
            raise Refused(f"unsupported sort clause {quote(selector)}")
        sorted_addresses = sorted(result, key=_SORT_KEYS[name], reverse=selector.strip().startswith("-"))
        result = _keep_family_positions(result, sorted_addresses) if name == "size" else sorted_addresses
    return result


def _keep_family_positions(original_order: list[Candidate], sorted_candidates: list[Candidate]) -> list[Candidate]:
    """Return `sorted_candidates`, but keep the IPv4 and IPv6 positions of `original_order`.

    go-sockaddr does not compare the sizes of networks from different families.
    """
    families = {
        version: iter([candidate for candidate in sorted_candidates if candidate.ip.version == version])
        for version in (4, 6)
    }
    return [next(families[candidate.ip.version]) for candidate in original_order]


def _unique(addresses: list[Candidate], name: str) -> list[Candidate]:
    """Return the first address for each interface name or IP."""
    return list({_attribute_text(candidate, name): candidate for candidate in reversed(addresses)}.values())[::-1]


def _attribute_text(candidate: Candidate, name: str) -> str:
    texts = {"address": candidate.interface_address.ip, "name": candidate.interface_address.interface}
    if name not in texts:
        raise Refused(f"unsupported attribute name {quote(name)}")
    return texts[name]


def _attribute(addresses: list[Candidate], name: str) -> str:
    return _join(addresses[:1], name, "")


def _join(addresses: list[Candidate], name: str, separator: str) -> str:
    return separator.join(_attribute_text(candidate, name) for candidate in addresses)


def _limit(addresses: list[Candidate], count: str) -> list[Candidate]:
    return addresses[: _parse_number(count)]


def _offset(addresses: list[Candidate], count: str) -> list[Candidate]:
    if abs(_parse_number(count)) > len(addresses):
        raise Refused(f"offset ({count}) exceeds the number of interfaces ({len(addresses)})")
    return addresses[_parse_number(count) :]


def _parse_number(text: str) -> int:
    if not re.fullmatch(r"[+-]?\d{1,9}", text):
        raise Refused(f"expected integer; found {quote(text)}")
    return int(text)


def _math(addresses: list[Candidate], operation: str, change: str) -> list[Candidate]:
    """Return the addresses at an offset from each address, or from the boundary of its network."""
    if operation not in ("address", "network"):
        raise Refused(f"unsupported math operation: {quote(operation)}")
    steps = _parse_number(change)
    try:
        return [
            Candidate(
                replace(candidate.interface_address, ip=str(_math_base_address(candidate, operation, steps) + steps))
            )
            for candidate in addresses
        ]
    except ValueError:
        raise Refused(f"applying the offset {change} does not produce a valid address") from None


def _math_base_address(candidate: Candidate, operation: str, steps: int) -> IPv4Address | IPv6Address:
    """Return the address that `math` counts from. Negative network offsets count back from the end."""
    network = candidate.ip.network
    return candidate.ip.ip if operation == "address" else network[0] if steps >= 0 else network[-1] + 1


_PIPELINE_FUNCTIONS: dict[str, Callable[..., list[Candidate] | str]] = {
    "include": _include,
    "exclude": _exclude,
    "sort": _sort,
    "unique": _unique,
    "limit": _limit,
    "offset": _offset,
    "math": _math,
    "attr": _attribute,
    "join": _join,
}
