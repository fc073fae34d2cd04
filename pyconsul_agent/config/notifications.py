"""Parses the `notifications` blocks. Error messages never include a URL, because the URLs are secrets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from pyconsul_agent.errors import ConfigError
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.structs.diagnosis import SEVERITIES, WARNING
from pyconsul_agent.structs.notifications import FORMATS, Receiver
from pyconsul_agent.wire.go.gotypes import parse_duration

KEYS = ("url", "format", "after", "severity", "services")
RECEIVERS_MAX = 16
AFTER_S_MAX = 86_400


def parse_receivers(blocks: Sequence[Mapping[str, Any]]) -> tuple[Receiver, ...]:
    """Parse the notification receivers. Raises ConfigError that names the invalid block and key."""
    if len(blocks) > RECEIVERS_MAX:
        raise ConfigError(f"notifications: there are more than {RECEIVERS_MAX} receivers")
    receivers = []
    for number, block in enumerate(blocks):
        try:
            receivers.append(_receiver(number, {key.lower(): value for key, value in block.items()}))
        except ValueError as error:
            raise ConfigError(f"notifications[{number}]: {error}") from None
    return tuple(receivers)


def _receiver(number: int, block: Mapping[str, Any]) -> Receiver:
    if unknown := sorted(block.keys() - set(KEYS)):
        name = f" {unknown[0]!r}" if unknown[0].replace("-", "_").isidentifier() else ""  # it may be a misplaced URL
        raise ValueError(f"unknown key{name}; the keys are {', '.join(KEYS)}")
    url, services = block.get("url"), block.get("services", [])
    if not isinstance(url, str):
        raise ValueError("url is required")
    if not isinstance(services, list | tuple) or not all(isinstance(name, str) and name for name in services):
        raise ValueError('services must be a list of names, such as ["web"]')
    return Receiver(
        label=f"notifications[{number}] ({_host_of(url)})",
        url=url,
        format=_one_of(block, "format", FORMATS, "json"),
        after_s=_after_s(block.get("after", "30s")),
        severity=_one_of(block, "severity", SEVERITIES, WARNING),
        services=tuple(services),
    )


def _host_of(url: str) -> str:
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.port != 0 and url.isprintable() and " " not in url
    except ValueError:
        raise ValueError("url has an invalid host or port") from None
    if not is_valid or not parts.hostname:
        raise ValueError("url must start with http:// or https://, include a host, and contain no spaces")
    return parts.hostname


def _one_of(block: Mapping[str, Any], key: str, allowed: Sequence[str], default: str) -> str:
    value = block.get(key, default)
    if not isinstance(value, str) or value not in allowed:
        raise ValueError(f"{key} must be one of {', '.join(allowed)}")
    return value


def _after_s(text: object) -> float:
    try:
        after_s = parse_duration(text) / NANOSECONDS_PER_SECOND if isinstance(text, str) else -1.0
    except ValueError:
        after_s = -1.0
    if not 0 <= after_s <= AFTER_S_MAX:
        raise ValueError('after must be a duration from "0s" to "24h", such as "30s"')
    return after_s
