"""Validates `enrollment.https_names`."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.hostport import is_ip
from pyconsul_agent.structs.enrollment import CLIENT, EPHEMERAL, HTTPS, SERVER

NAMES_MAX = 32
NAME_LENGTH_MAX = 253
HOST_NAME_PATTERN = patterns.pattern(r"(\*\.)?([A-Za-z0-9_-]{1,63}\.)*[A-Za-z0-9_-]{1,63}")


def check_https_names(names: Sequence[str], datacenter: str, domain: str) -> None:
    """Raise ConfigError for a name that is malformed, or that would let a client impersonate a server."""
    if len(names) > NAMES_MAX:
        raise ConfigError(f"enrollment.https_names has {len(names)} names, and the limit is {NAMES_MAX}")
    for name in names:
        if _is_address(name):
            continue
        is_mistyped_address = name.rpartition(".")[2].isdecimal()
        if len(name) > NAME_LENGTH_MAX or not HOST_NAME_PATTERN.fullmatch(name) or is_mistyped_address:
            raise ConfigError(
                f"enrollment.https_names: {name!r} is not a DNS name or an IP address; write it in ASCII, without a "
                "scheme, port or trailing dot"
            )
        if _matches_role(name.lower(), datacenter.lower(), domain.strip(".").lower()):
            raise ConfigError(
                f"enrollment.https_names: {name!r} is reserved, since such names are used to prove an agent's role"
            )


def _is_address(name: str) -> bool:
    return is_ip(name) and "%" not in name  # a certificate cannot hold an IPv6 zone


def _matches_role(name: str, datacenter: str, domain: str) -> bool:
    """Return True if the name matches ROLE.DATACENTER.DOMAIN or NODE.server.DATACENTER.DOMAIN."""
    if not name.endswith(f".{domain}"):
        return False
    labels = name.removesuffix(f".{domain}").split(".")
    return labels[-1] == datacenter and len(labels) >= 2 and labels[-2] in ("*", SERVER, CLIENT, HTTPS, EPHEMERAL)
