"""Rewrites `Contains` and `IgnoreCase` of intentions as regular expressions, for agents that do not know them.

Consul 1.16 drops both fields when it decodes an intention. Its sidecars would then skip a `Contains` condition, which
widens an allow permission, and compare case-sensitively, which narrows a deny permission.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.config_kinds import ConfigEntry
from pyconsul_agent.structs.intention import (
    Intention,
    IntentionHTTPHeaderPermission,
    IntentionPermission,
    ServiceIntentionsConfigEntry,
    SourceIntention,
    newer_header_field,
)

ANY_BYTES = r"\C*"
"""A pattern that matches any bytes.

RE2's `.` does not match invalid UTF-8, so a single invalid byte in a header would bypass a deny rule.
"""
TEXT_CHARACTERS_MAX = 64
"""The maximum text length that fits within Envoy's default regex size limit.

If Envoy rejected the listener, it would keep using the old rules.
"""


def source_for_older_agents[Source: (Intention, SourceIntention)](source: Source) -> Source:
    """Return an equivalent intention without `Contains` and `IgnoreCase`, or a deny intention if none exists."""
    if not newer_header_field(source.permissions or ()):
        return source
    try:
        return replace(source, permissions=tuple(_rewrite_permissions(source.permissions or ())))
    except ValueError:
        return replace(source, action="deny", permissions=None)


def entry_for_older_agents(entry: ConfigEntry) -> ConfigEntry:
    """Rewrite the sources of a `service-intentions` entry. Any other entry is returned as it is."""
    if not isinstance(entry, ServiceIntentionsConfigEntry) or not entry.sources:
        return entry
    return replace(entry, sources=tuple(map(source_for_older_agents, entry.sources)))


def _rewrite_permissions(permissions: Iterable[IntentionPermission]) -> Iterable[IntentionPermission]:
    for permission in permissions:
        if permission.http is not None and permission.http.header:
            yield replace(
                permission, http=replace(permission.http, header=tuple(map(_as_regex, permission.http.header)))
            )
        else:
            yield permission


def _as_regex(header: IntentionHTTPHeaderPermission) -> IntentionHTTPHeaderPermission:
    """Rewrite a header condition as a regex. Raises ValueError if no regex expresses it in every Envoy."""
    text = header.exact or header.prefix or header.suffix or header.contains
    if not text or not (header.contains or header.ignore_case):
        return replace(header, ignore_case=False)
    if not text.isascii() or len(text) > TEXT_CHARACTERS_MAX:
        raise ValueError(text)
    leading_pattern = ANY_BYTES if header.suffix or header.contains else ""
    trailing_pattern = ANY_BYTES if header.prefix or header.contains else ""
    literal = "".join(_character_regex(character, ignore_case=header.ignore_case) for character in text)
    return replace(
        header,
        exact="",
        prefix="",
        suffix="",
        contains="",
        ignore_case=False,
        regex=leading_pattern + literal + trailing_pattern,
    )


def _character_regex(character: str, *, ignore_case: bool) -> str:
    """Return the regex for one character.

    Envoy folds only ASCII case, while `(?i)` also matches `k` to the Kelvin sign.
    """
    if ignore_case and character.isalpha():
        return f"[{character.lower()}{character.upper()}]"
    return character if character.isalnum() else rf"\x{ord(character):02x}"
